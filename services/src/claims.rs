//! The numbers of claims. If two actors have claimed a name, the claim with the lower number counts
//! on all nodes.
//!
//! The claiming node derives the number from the members that it sees. So after a partition the
//! side that had at least half of the members keeps the claim, and after a pause of the holder its
//! successor does:
//!
//! | the name | at least half in sight | fewer |
//! |---|---|---|
//! | nobody had it | the node's start, in seconds | + 2^40 |
//! | its last claim ended in order | the last number - 1 | + 1,000 |
//! | its holder died | the last number - 1,000 | + 1,000 |

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::{MemberEvent, MemberState, NodeId, View};

use crate::entry::Entry;

/// A name and the KIND of the messages for which one actor at a time can claim it.
pub(crate) type ClaimKey = (Arc<str>, Arc<str>);

/// How far a new claim's number is below that of the last claim, if that ended in order, and if its
/// holder died.
const IN_ORDER: u64 = 1;
const AFTER_DEATH: u64 = 1000;

/// How far a new claim's number is raised if fewer than half of the members are in sight: above the
/// last claim's, or above the node's start if there was no claim.
const BY_FEW: u64 = 1000;
const NEW_BY_FEW: u64 = 1 << 40;

/// How far apart two nodes may date the end of the same claim.
pub(crate) const LEEWAY: Duration = Duration::from_secs(5);

/// How many ended claims are remembered, and for how long.
const MAX_ENDED: usize = 1 << 16;
const KEPT: Duration = Duration::from_secs(24 * 3600);

/// The last claim of a name, which has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedClaim {
    pub(crate) number: u64,
    /// The node that had the claim, if known.
    pub(crate) node: Option<NodeId>,
    pub(crate) at: Instant,
    /// Whether the claim ended by the death of its node. If not, it ended in order.
    pub(crate) died: bool,
    /// Since when the dead node had been silent, if known.
    pub(crate) silent: Option<Instant>,
}

/// The other members as this node sees them.
#[derive(Debug)]
pub(crate) struct Sight {
    /// When this node began to watch the others.
    began: Instant,
    /// Members that are alive and not suspected, this node among them.
    seen: usize,
    /// All members that have not left: alive, suspected or dead.
    members: usize,
    /// When any other member answered last, and when each one did.
    answered: Option<Instant>,
    answers: BTreeMap<NodeId, Instant>,
    lost: BTreeMap<NodeId, Lost>,
}

/// A member that is suspected or dead.
#[derive(Clone, Copy, Debug)]
struct Lost {
    since: Instant,
    /// Whether this node has seen it suspected first. If not, it learned of the death from others.
    was_suspected: bool,
}

/// What a change in the membership means for claims.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SightChange {
    /// Set if this change leaves fewer than half of the members in sight: the time of the last
    /// answer from any lost member.
    pub(crate) cut_off: Option<Instant>,
    /// Set if a lost member is back: since when it was lost.
    pub(crate) back: Option<Instant>,
}

impl Sight {
    pub(crate) fn new(view: &View, at: Instant) -> Self {
        let (answers, lost) = Default::default();
        let mut sight = Self { began: at, seen: 0, members: 0, answered: None, answers, lost };
        sight.count(view);
        for member in view.all().filter(|member| is_lost(member.state)) {
            let was_suspected = member.state == MemberState::Suspect;
            sight.lost.insert(member.id.clone(), Lost { since: member.since, was_suspected });
        }
        sight
    }

    fn count(&mut self, view: &View) {
        self.seen = view.count(MemberState::Alive);
        self.members = self.seen + view.count(MemberState::Suspect) + view.count(MemberState::Dead);
    }

    /// Applies a membership event.
    pub(crate) fn notice(&mut self, event: &MemberEvent, view: &View, at: Instant) -> SightChange {
        let had_half = self.has_half();
        let mut back = None;
        // A verdict with several accusers shows that this node has heard others since the member
        // fell silent, even if all its own pings in these few seconds went to lost members.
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
                        self.lost.entry(member.id.clone()).or_insert(Lost { since: at, was_suspected });
                    } else {
                        back = self.lost.get(&member.id).map(|lost| lost.since);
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
        let cut_off = (had_half && !self.has_half()).then(|| answers.max().copied().unwrap_or(self.began));
        SightChange { cut_off, back }
    }

    /// Records an answer from another member.
    pub(crate) fn answered(&mut self, member: &NodeId, at: Instant) {
        self.answered = Some(at);
        match self.answers.get_mut(member) {
            Some(last) => *last = at,
            None => drop(self.answers.insert(member.clone(), at)),
        }
    }

    /// Drops the answer times of members that are no longer known.
    pub(crate) fn forget(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        self.answers.retain(|id, _| is_known(id));
    }

    /// Since when a member has been silent, if it was suspected.
    pub(crate) fn silent(&self, id: &NodeId) -> Option<Instant> {
        self.lost.get(id).filter(|lost| lost.was_suspected).map(|lost| lost.since)
    }

    fn has_half(&self) -> bool {
        2 * self.seen >= self.members
    }

    /// Whether more than half of the members are in sight.
    pub(crate) fn has_majority(&self) -> bool {
        2 * self.seen > self.members
    }

    /// The number of a new claim by a node that was started at the time `started`, and the number
    /// that the claim gets if fewer than half of the members are in sight.
    pub(crate) fn number(&self, started: u64, last: Option<&EndedClaim>) -> (u64, u64) {
        let (many, few) = match last {
            None => (started, started.saturating_add(NEW_BY_FEW)),
            Some(EndedClaim { number, died, .. }) => {
                let step = if *died { AFTER_DEATH } else { IN_ORDER };
                (number.saturating_sub(step), number.saturating_add(BY_FEW))
            }
        };
        (if self.has_half() && self.is_in_touch(last) { many } else { few }, few)
    }

    /// Whether another member has answered since the last holder fell silent. If there are other
    /// members and none has answered, this node itself is cut off, and its view does not show that
    /// yet.
    fn is_in_touch(&self, last: Option<&EndedClaim>) -> bool {
        let silent = last.and_then(|last| last.silent);
        self.members <= 2 || silent.is_none_or(|silent| self.answered > Some(silent))
    }
}

fn is_lost(state: MemberState) -> bool {
    matches!(state, MemberState::Suspect | MemberState::Dead)
}

/// The last claim of each name, if it has ended. The number of the next claim is derived from it.
#[derive(Debug, Default)]
pub(crate) struct EndedClaims(BTreeMap<ClaimKey, EndedClaim>);

impl EndedClaims {
    pub(crate) fn get(&self, key: &ClaimKey) -> Option<&EndedClaim> {
        self.0.get(key)
    }

    /// Handles a new claim. If the same node has just ended a claim of this name with a lower
    /// number, it only [renumbered](crate::inner::Inner::renumber_claims) that claim, so the ended
    /// one is dropped.
    pub(crate) fn follow(&mut self, key: &ClaimKey, number: u64, node: &NodeId) {
        if self.get(key).is_some_and(|last| last.number < number && last.node.as_ref() == Some(node)) {
            self.0.remove(key);
        }
    }

    /// Records the end of a claim that counted.
    pub(crate) fn note(&mut self, key: ClaimKey, ended: EndedClaim) {
        self.0.insert(key, ended);
        if self.0.len() > MAX_ENDED {
            // Dropping the older half at once makes this rare.
            let mut times: Vec<Instant> = self.0.values().map(|ended| ended.at).collect();
            let middle = *times.select_nth_unstable(MAX_ENDED / 2).1;
            let mut surplus = MAX_ENDED / 2;
            self.0.retain(|_, ended| {
                let goes = ended.at <= middle && surplus > 0;
                surplus -= usize::from(goes);
                !goes
            });
        }
    }

    /// Adds an ended claim that another node remembers, unless the known one has a lower number.
    pub(crate) fn learn(&mut self, key: ClaimKey, ended: EndedClaim) {
        if self.get(&key).is_none_or(|known| ended.number < known.number) {
            self.note(key, ended);
        }
    }

    pub(crate) fn forget(&mut self, at: Instant) {
        self.0.retain(|_, ended| at.saturating_duration_since(ended.at) < KEPT);
    }

    /// The claims after the key `after`, in the order of the keys, that ended at the given time or
    /// later.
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

/// The name and the KIND that an entry claims.
pub(crate) fn key_of(entry: &Entry) -> ClaimKey {
    (entry.record.name.clone(), entry.record.kind.clone())
}

#[cfg(test)]
mod tests;
