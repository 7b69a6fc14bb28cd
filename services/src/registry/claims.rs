//! Priority numbers of claims. If two actors claim the same name, the claim with the lower number wins on all
//! nodes.
//!
//! The claiming node derives the number from how many members it can reach. After a partition heals, the side
//! that had at least half of the members therefore keeps the claim. If the claiming node was paused and
//! another node took over the name, that other node keeps the claim.
//!
//! | previous claim | at least half reachable | fewer than half reachable |
//! |---|---|---|
//! | none | the node's start time, in seconds | start time + 2^40 |
//! | ended gracefully | previous number - 1 | previous number + 1,000 |
//! | its node died | previous number - 1,000 | previous number + 1,000 |

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::{MemberEvent, MemberState, NodeId, View};

use super::entry::Entry;

/// A name and a message KIND. One actor at a time can claim each pair.
pub(crate) type ClaimKey = (Arc<str>, Arc<str>);

/// The amount by which a claim's priority number decreases after a graceful release. The next claim of the
/// name gets the previous number minus this step. If the previous claim's node died, `DEATH_STEP` applies
/// instead.
const GRACEFUL_STEP: u64 = 1;
const DEATH_STEP: u64 = 1000;

/// The penalty for claiming a name while fewer than half of the members are reachable. It is added to the
/// previous claim's priority number, so that the new claim loses conflicts (the lower number wins). If there
/// was no previous claim, `FIRST_MINORITY_PENALTY` is added to the node's start time instead.
const MINORITY_PENALTY: u64 = 1000;
const FIRST_MINORITY_PENALTY: u64 = 1 << 40;

/// The maximum amount by which two nodes are assumed to disagree about the time at which a claim ended.
pub(crate) const END_TIME_TOLERANCE: Duration = Duration::from_secs(5);

/// The maximum number of ended claims to remember. Each is remembered for at most `RETENTION`.
const MAX_ENDED: usize = 1 << 16;
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The most recent claim of a name, after it has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedClaim {
    pub(crate) number: u64,
    /// The node that held the claim, if known.
    pub(crate) node: Option<NodeId>,
    pub(crate) at: Instant,
    /// Whether the claim ended because its node died, as opposed to a graceful release.
    pub(crate) died: bool,
    /// When the claim's node became unresponsive, if the node died and that time is known.
    pub(crate) unresponsive_since: Option<Instant>,
}

/// Tracks which members this node can reach.
#[derive(Debug)]
pub(crate) struct Reachability {
    /// When this node started tracking the reachability of members.
    began: Instant,
    /// The number of members that are alive and not suspected, including this node.
    reachable: usize,
    /// The number of members that have not left: alive, suspected or dead.
    members: usize,
    /// When this node last received a ping response from any peer. `answers` has that time for each peer.
    answered: Option<Instant>,
    answers: BTreeMap<NodeId, Instant>,
    lost: BTreeMap<NodeId, LostMember>,
}

/// A member that is suspected or dead.
#[derive(Clone, Copy, Debug)]
struct LostMember {
    since: Instant,
    /// Whether this node saw the member become suspected. If `false`, this node only learned of its death
    /// from a peer.
    was_suspected: bool,
}

/// The effect of a membership change on claims.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ReachabilityChange {
    /// The estimated start of a partition: the last time that any of the suspected or dead members responded
    /// to this node. Set only if this membership change leaves fewer than half of the members reachable.
    pub(crate) partitioned_since: Option<Instant>,
    /// When a member that is alive again was first suspected or declared dead. `None` if this membership
    /// change did not revive a member.
    pub(crate) returned: Option<Instant>,
}

impl Reachability {
    pub(crate) fn new(view: &View, at: Instant) -> Self {
        let (answers, lost) = Default::default();
        let mut reachability = Self { began: at, reachable: 0, members: 0, answered: None, answers, lost };
        reachability.count(view);
        for member in view.all().filter(|member| is_lost(member.state)) {
            let was_suspected = member.state == MemberState::Suspect;
            reachability.lost.insert(member.id.clone(), LostMember { since: member.since, was_suspected });
        }
        reachability
    }

    fn count(&mut self, view: &View) {
        self.reachable = view.count(MemberState::Alive);
        self.members = self.reachable + view.count(MemberState::Suspect) + view.count(MemberState::Dead);
    }

    /// Applies a membership event.
    pub(crate) fn apply_event(
        &mut self,
        event: &MemberEvent,
        view: &View,
        at: Instant,
    ) -> ReachabilityChange {
        let had_half = self.has_half();
        let mut returned = None;
        // Confirmations of the death show that peers have reached this node since the member became
        // unresponsive, even if all of this node's recent pings went to lost members.
        if let MemberEvent::Dead { why, .. } = event
            && (why.evidence.is_silence() || !why.confirmed_by.is_empty())
        {
            self.answered = Some(at);
        }
        match event {
            MemberEvent::Snapshot(_) => self.lost = Self::new(view, at).lost,
            MemberEvent::Reaped { id, .. } => drop(self.lost.remove(id)),
            event => {
                if let Some(member) = event.member() {
                    if is_lost(member.state) {
                        let was_suspected = member.state == MemberState::Suspect;
                        self.lost.entry(member.id.clone()).or_insert(LostMember { since: at, was_suspected });
                    } else {
                        returned = self.lost.get(&member.id).map(|lost| lost.since);
                        let [first, last] =
                            [0, u64::MAX].map(|run| NodeId::new(member.id.shared_name().clone(), run));
                        while let Some((id, _)) = self.lost.range(&first..=&last).next() {
                            self.lost.remove(&id.clone());
                        }
                    }
                }
            }
        }
        self.count(view);
        let answers = self.lost.keys().filter_map(|id| self.answers.get(id));
        let partitioned_since =
            (had_half && !self.has_half()).then(|| answers.max().copied().unwrap_or(self.began));
        ReachabilityChange { partitioned_since, returned }
    }

    /// Records a ping response from a peer.
    pub(crate) fn answered(&mut self, member: &NodeId, at: Instant) {
        self.answered = Some(at);
        match self.answers.get_mut(member) {
            Some(last) => *last = at,
            None => drop(self.answers.insert(member.clone(), at)),
        }
    }

    /// Returns when a peer last responded to a ping.
    pub(crate) fn last_answer(&self, member: &NodeId) -> Option<Instant> {
        self.answers.get(member).copied()
    }

    /// Drops the response times of members that are no longer known.
    pub(crate) fn forget(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.answers.retain(|id, _| is_known(id));
    }

    /// Returns when a member became unresponsive, or `None` if this node never saw the member in the
    /// suspected state.
    pub(crate) fn unresponsive_since(&self, id: &NodeId) -> Option<Instant> {
        self.lost.get(id).filter(|lost| lost.was_suspected).map(|lost| lost.since)
    }

    fn has_half(&self) -> bool {
        2 * self.reachable >= self.members
    }

    /// Returns whether more than half of the members are reachable.
    pub(crate) fn has_majority(&self) -> bool {
        2 * self.reachable > self.members
    }

    /// Returns two priority numbers for a new claim. The first is the number to use now. The second replaces
    /// it if this node turns out to be on the minority side of a partition. The lower number wins a conflict.
    /// `started` is the node's start time.
    pub(crate) fn number(&self, started: u64, last: Option<&EndedClaim>) -> (u64, u64) {
        let (majority, minority) = match last {
            None => (started, started.saturating_add(FIRST_MINORITY_PENALTY)),
            Some(EndedClaim { number, died, .. }) => {
                let step = if *died { DEATH_STEP } else { GRACEFUL_STEP };
                (number.saturating_sub(step), number.saturating_add(MINORITY_PENALTY))
            }
        };
        (if self.has_half() && self.is_in_touch(last) { majority } else { minority }, minority)
    }

    /// Returns whether this node has received a ping response since the previous claim's node became
    /// unresponsive. `last` is the previous claim. Without such a response, this node is partitioned, even
    /// though its membership view does not show that yet.
    ///
    /// Always returns `true` if there are at most two members. Also returns `true` if the time at which the
    /// claim's node became unresponsive is unknown.
    fn is_in_touch(&self, last: Option<&EndedClaim>) -> bool {
        let unresponsive_since = last.and_then(|last| last.unresponsive_since);
        self.members <= 2
            || unresponsive_since.is_none_or(|unresponsive_since| self.answered > Some(unresponsive_since))
    }
}

fn is_lost(state: MemberState) -> bool {
    matches!(state, MemberState::Suspect | MemberState::Dead)
}

/// The most recently ended claim of each name. The priority number of the next claim is derived from it.
#[derive(Debug, Default)]
pub(crate) struct EndedClaims(BTreeMap<ClaimKey, EndedClaim>);

impl EndedClaims {
    pub(crate) fn get(&self, key: &ClaimKey) -> Option<&EndedClaim> {
        self.0.get(key)
    }

    /// Updates the ended claims when a new claim appears.
    ///
    /// The same node may have just ended a claim of this name with a lower priority number. In that case the
    /// claim was only [renumbered](crate::registry::inner::Inner::renumber_claims), so the record of its end
    /// is dropped.
    pub(crate) fn on_new_claim(&mut self, key: &ClaimKey, number: u64, node: &NodeId) {
        if self.get(key).is_some_and(|last| last.number < number && last.node.as_ref() == Some(node)) {
            self.0.remove(key);
        }
    }

    /// Records that the winning claim for the name and KIND in `key` has ended.
    pub(crate) fn record_end(&mut self, key: ClaimKey, ended: EndedClaim) {
        self.0.insert(key, ended);
        if self.0.len() > MAX_ENDED {
            // Evict the older half in one pass, so that evictions are rare.
            let mut times: Vec<Instant> = self.0.values().map(|ended| ended.at).collect();
            let middle = *times.select_nth_unstable(MAX_ENDED / 2).1;
            let mut surplus = MAX_ENDED / 2;
            self.0.retain(|_, ended| {
                let is_evicted = ended.at <= middle && surplus > 0;
                surplus -= usize::from(is_evicted);
                !is_evicted
            });
        }
    }

    /// Stores an ended claim that a peer has reported. Does nothing if a claim with an equal or lower
    /// priority number is already stored for `key`.
    pub(crate) fn learn(&mut self, key: ClaimKey, ended: EndedClaim) {
        if self.get(&key).is_none_or(|known| ended.number < known.number) {
            self.record_end(key, ended);
        }
    }

    pub(crate) fn forget(&mut self, at: Instant) {
        self.0.retain(|_, ended| at.saturating_duration_since(ended.at) < RETENTION);
    }

    /// Returns the claims that ended at or after `time`, in key order. Iteration starts after the key
    /// `after`.
    pub(crate) fn since(
        &self,
        after: Option<&ClaimKey>,
        time: Option<Instant>,
    ) -> impl Iterator<Item = (&ClaimKey, &EndedClaim)> {
        let begin = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.0
            .range::<ClaimKey, _>((begin, Bound::Unbounded))
            .filter(move |(_, ended)| time.is_none_or(|time| ended.at >= time))
    }
}

/// Returns the name and KIND that an entry claims.
pub(crate) fn key_of(entry: &Entry) -> ClaimKey {
    (entry.record.name.clone(), entry.record.kind.clone())
}

#[cfg(test)]
mod tests;
