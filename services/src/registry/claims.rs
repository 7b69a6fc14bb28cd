//! Priority numbers of claims. A *claim* is a registration that owns its name exclusively. If two actors claim the same
//! name, the claim with the lower number wins on all nodes.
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

use actix_memberlist::{Member, MemberEvent, MemberState, NodeId, View};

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
    pub(crate) priority: u64,
    /// The node that held the claim, if known.
    pub(crate) node: Option<NodeId>,
    pub(crate) ended_at: Instant,
    /// Whether the claim ended because its node died, as opposed to a graceful release.
    pub(crate) has_died: bool,
    /// When the claim's node became unresponsive, if the node died and that time is known.
    pub(crate) unresponsive_since: Option<Instant>,
}

/// The priority numbers for a new claim.
pub(crate) struct Priorities {
    /// The number with which the claim is registered.
    pub(crate) initial: u64,
    /// The number that replaces `initial` if this node turns out to be on the minority side of a partition.
    pub(crate) minority: u64,
}

/// Tracks which members this node can reach.
#[derive(Debug)]
pub(crate) struct Reachability {
    /// When this node started tracking the reachability of members.
    started_at: Instant,
    /// The number of members that are alive and not suspected, including this node.
    reachable: usize,
    /// The number of members that have not left: alive, suspected or dead.
    members: usize,
    /// When this node last had evidence that any peer can reach it, which is usually a ping response.
    last_contact: Option<Instant>,
    /// When each peer last responded to a ping.
    last_responses: BTreeMap<NodeId, Instant>,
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
    pub(crate) was_lost_since: Option<Instant>,
}

impl Reachability {
    pub(crate) fn new(view: &View, now: Instant) -> Self {
        let mut reachability = Self {
            started_at: now,
            reachable: 0,
            members: 0,
            last_contact: None,
            last_responses: BTreeMap::new(),
            lost: lost_members(view),
        };
        reachability.count_members(view);
        reachability
    }

    fn count_members(&mut self, view: &View) {
        self.reachable = view.count(MemberState::Alive);
        self.members = self.reachable + view.count(MemberState::Suspect) + view.count(MemberState::Dead);
    }

    /// Applies a membership event. The result shows whether the event has revealed a partition, and whether a lost
    /// member has returned.
    pub(crate) fn apply_event(
        &mut self,
        event: &MemberEvent,
        view: &View,
        now: Instant,
    ) -> ReachabilityChange {
        // Confirmations of the death show that peers have reached this node since the member became
        // unresponsive, even if all of this node's recent pings went to lost members.
        if let MemberEvent::Dead { why: accusation, .. } = event
            && (accusation.evidence.is_silence() || !accusation.confirmed_by.is_empty())
        {
            self.last_contact = Some(now);
        }

        let was_lost_since = self.update_lost_members(event, view, now);

        let had_half = self.has_at_least_half();
        self.count_members(view);
        let has_become_minority = had_half && !self.has_at_least_half();
        let partitioned_since = has_become_minority.then(|| self.last_response_of_lost_members());
        ReachabilityChange { partitioned_since, was_lost_since }
    }

    /// Updates `lost`. If the event shows that a lost member has returned, returns since when it was lost.
    fn update_lost_members(&mut self, event: &MemberEvent, view: &View, now: Instant) -> Option<Instant> {
        match event {
            MemberEvent::Snapshot(_) => self.lost = lost_members(view),
            MemberEvent::Reaped { id, .. } => {
                self.lost.remove(id);
            }
            _ => {
                let member = event.member()?;
                if !is_lost(member.state) {
                    return self.clear_lost(&member.id);
                }
                self.mark_lost(member, now);
            }
        }
        None
    }

    /// Records that a member is suspected or dead, unless it is lost already.
    fn mark_lost(&mut self, member: &Member, now: Instant) {
        let was_suspected = member.state == MemberState::Suspect;
        self.lost.entry(member.id.clone()).or_insert(LostMember { since: now, was_suspected });
    }

    /// Records that a member is not lost, and forgets its other instances. Returns since when it was lost.
    fn clear_lost(&mut self, member: &NodeId) -> Option<Instant> {
        let lost_since = self.lost.get(member).map(|lost| lost.since);

        let first_instance = NodeId::new(member.shared_name().clone(), 0);
        let last_instance = NodeId::new(member.shared_name().clone(), u64::MAX);
        while let Some((instance, _)) = self.lost.range(&first_instance..=&last_instance).next() {
            self.lost.remove(&instance.clone());
        }
        lost_since
    }

    /// Returns when any lost member last responded, or when tracking started if none ever has.
    fn last_response_of_lost_members(&self) -> Instant {
        let responses = self.lost.keys().filter_map(|id| self.last_responses.get(id));
        responses.max().copied().unwrap_or(self.started_at)
    }

    /// Records a ping response from a peer.
    pub(crate) fn record_response(&mut self, member: &NodeId, now: Instant) {
        self.last_contact = Some(now);
        if let Some(last_response) = self.last_responses.get_mut(member) {
            *last_response = now;
        } else {
            self.last_responses.insert(member.clone(), now);
        }
    }

    /// Returns when a peer last responded to a ping.
    pub(crate) fn last_response(&self, member: &NodeId) -> Option<Instant> {
        self.last_responses.get(member).copied()
    }

    /// Drops the response times of members that are no longer known.
    pub(crate) fn retain_members(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.last_responses.retain(|id, _| is_known(id));
    }

    /// Returns when a member became unresponsive, or `None` if this node never saw the member in the
    /// suspected state.
    pub(crate) fn unresponsive_since(&self, id: &NodeId) -> Option<Instant> {
        self.lost.get(id).filter(|lost| lost.was_suspected).map(|lost| lost.since)
    }

    /// Returns whether at least half of the members are reachable.
    fn has_at_least_half(&self) -> bool {
        2 * self.reachable >= self.members
    }

    /// Returns whether more than half of the members are reachable.
    pub(crate) fn has_majority(&self) -> bool {
        2 * self.reachable > self.members
    }

    /// Returns the priority numbers for a new claim, according to the table at the top of this file. `start_time` is
    /// the node's start time, and `previous` is the previous claim of the name.
    pub(crate) fn priorities(&self, start_time: u64, previous: Option<&EndedClaim>) -> Priorities {
        let majority = match previous {
            None => start_time,
            Some(previous) if previous.has_died => previous.priority.saturating_sub(DEATH_STEP),
            Some(previous) => previous.priority.saturating_sub(GRACEFUL_STEP),
        };
        let minority = match previous {
            None => start_time.saturating_add(FIRST_MINORITY_PENALTY),
            Some(previous) => previous.priority.saturating_add(MINORITY_PENALTY),
        };

        let is_on_majority_side = self.has_at_least_half() && self.has_had_contact_since(previous);
        let initial = if is_on_majority_side { majority } else { minority };
        Priorities { initial, minority }
    }

    /// Returns whether this node has received a ping response since the node of the `previous` claim became
    /// unresponsive. Without such a response, this node is partitioned, even though its membership view does not
    /// show that yet.
    ///
    /// Always returns `true` if there are at most two members, because no other peer could respond then. Also
    /// returns `true` if the time at which the claim's node became unresponsive is unknown.
    fn has_had_contact_since(&self, previous: Option<&EndedClaim>) -> bool {
        if self.members <= 2 {
            return true;
        }
        let Some(unresponsive_since) = previous.and_then(|claim| claim.unresponsive_since) else {
            return true;
        };
        self.last_contact.is_some_and(|last_contact| last_contact > unresponsive_since)
    }
}

fn is_lost(state: MemberState) -> bool {
    matches!(state, MemberState::Suspect | MemberState::Dead)
}

fn lost_members(view: &View) -> BTreeMap<NodeId, LostMember> {
    let mut lost = BTreeMap::new();
    for member in view.all().filter(|member| is_lost(member.state)) {
        let was_suspected = member.state == MemberState::Suspect;
        lost.insert(member.id.clone(), LostMember { since: member.since, was_suspected });
    }
    lost
}

/// The most recently ended claim of each name. The priority number of the next claim is derived from it.
#[derive(Debug, Default)]
pub(crate) struct EndedClaims {
    by_key: BTreeMap<ClaimKey, EndedClaim>,
}

impl EndedClaims {
    pub(crate) fn get(&self, key: &ClaimKey) -> Option<&EndedClaim> {
        self.by_key.get(key)
    }

    /// Updates the ended claims when a new claim appears.
    ///
    /// The same node may have just ended a claim of this name with a lower priority number. In that case the
    /// claim was only [renumbered](crate::registry::shared::Registry::renumber_claims), so the record of its end
    /// is dropped.
    pub(crate) fn on_new_claim(&mut self, key: &ClaimKey, priority: u64, node: &NodeId) {
        let Some(previous) = self.get(key) else { return };
        let was_renumbered = previous.priority < priority && previous.node.as_ref() == Some(node);
        if was_renumbered {
            self.by_key.remove(key);
        }
    }

    /// Records that the winning claim for the name and KIND in `key` has ended.
    pub(crate) fn record_end(&mut self, key: ClaimKey, ended: EndedClaim) {
        self.by_key.insert(key, ended);
        if self.by_key.len() > MAX_ENDED {
            self.evict_older_half();
        }
    }

    /// Evicts many claims in one pass, so that evictions are rare.
    fn evict_older_half(&mut self) {
        let mut end_times: Vec<Instant> = self.by_key.values().map(|claim| claim.ended_at).collect();
        let (_, median, _) = end_times.select_nth_unstable(MAX_ENDED / 2);

        // Many claims may have ended exactly at the median time, and no more than half must be evicted.
        let mut left_to_evict = MAX_ENDED / 2;
        self.by_key.retain(|_, claim| {
            if claim.ended_at > *median || left_to_evict == 0 {
                return true;
            }
            left_to_evict -= 1;
            false
        });
    }

    /// Stores an ended claim that a peer has reported. Does nothing if a claim with an equal or lower
    /// priority number is already stored for `key`, because the numbers decrease with each successor on the
    /// majority side.
    pub(crate) fn learn(&mut self, key: ClaimKey, ended: EndedClaim) {
        if self.get(&key).is_none_or(|known| ended.priority < known.priority) {
            self.record_end(key, ended);
        }
    }

    pub(crate) fn forget_expired(&mut self, now: Instant) {
        self.by_key.retain(|_, claim| now.saturating_duration_since(claim.ended_at) < RETENTION);
    }

    /// Returns the claims that ended at or after `time`, in key order. Iteration starts after the key
    /// `after`.
    pub(crate) fn since(
        &self,
        after: Option<&ClaimKey>,
        time: Option<Instant>,
    ) -> impl Iterator<Item = (&ClaimKey, &EndedClaim)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let claims = self.by_key.range::<ClaimKey, _>((start, Bound::Unbounded));
        claims.filter(move |(_, claim)| time.is_none_or(|time| claim.ended_at >= time))
    }
}

/// Returns the name and KIND that an entry claims.
pub(crate) fn key_of(entry: &Entry) -> ClaimKey {
    (entry.record.name.clone(), entry.record.kind.clone())
}

#[cfg(test)]
mod tests;
