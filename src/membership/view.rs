//! Immutable snapshots of cluster membership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use crate::membership::{Member, MemberMap, MemberState, Name, NodeId, canonical};
use crate::wire::message::Alive;

/// An immutable snapshot of the cluster's membership, as seen by the local node.
///
/// A view does not reflect later changes. The node creates a new view whenever the membership changes.
#[derive(Clone, Debug)]
#[doc(alias = "snapshot")]
pub struct View {
    rev: u64,
    local: Arc<Member>,
    members: MemberMap,
    /// The members that flap damping has put on probation, each with the time at which its probation ends.
    probations: Arc<BTreeMap<Name, Instant>>,
    /// The flapping members that are not on probation, each with the time at which its report ends.
    flapping: Arc<BTreeMap<Name, Instant>>,
    /// The dead members that the node knows only from before its restart.
    restored: Arc<BTreeSet<Name>>,
    /// The suspects whose hosts are unreachable.
    unreachable: Arc<BTreeSet<Name>>,
    oldest: Option<Arc<Member>>,
    /// Earliest time at which this view's digest can be compared with a peer's digest. By then, the latest
    /// membership change should have reached all nodes.
    settled: Option<Instant>,
}

impl View {
    /// Creates a view that includes all events up to revision `rev`.
    pub fn new(rev: u64, local: Arc<Member>, members: MemberMap) -> Self {
        Self {
            rev,
            local,
            members,
            probations: Arc::default(),
            flapping: Arc::default(),
            restored: Arc::default(),
            unreachable: Arc::default(),
            oldest: None,
            settled: None,
        }
    }

    /// Sets the earliest time at which [`View::digest`] returns a digest. `None` disables the digest.
    #[must_use]
    pub fn settled(self, settled: Option<Instant>) -> Self {
        Self { settled, ..self }
    }

    /// Sets the members that flap damping has put on probation, each with the time at which its probation is
    /// due to end.
    #[must_use]
    pub fn with_probations(self, probations: Arc<BTreeMap<Name, Instant>>) -> Self {
        Self { probations, ..self }
    }

    #[must_use]
    pub(crate) fn with_flapping(self, flapping: Arc<BTreeMap<Name, Instant>>) -> Self {
        Self { flapping, ..self }
    }

    #[must_use]
    pub(crate) fn with_restored(self, restored: Arc<BTreeSet<Name>>) -> Self {
        Self { restored, ..self }
    }

    /// Returns the dead members that the node knows only from before its restart.
    pub(crate) fn restored(&self) -> &BTreeSet<Name> {
        &self.restored
    }

    /// Returns `true` if the node has learned of a peer since it started, whatever that peer's state is now.
    pub fn has_met_peers(&self) -> bool {
        // The map always contains the local node.
        self.members.len() > 1 + self.restored.len()
    }

    /// Sets the unreachable members.
    #[must_use]
    pub(crate) fn with_unreachable(self, unreachable: Arc<BTreeSet<Name>>) -> Self {
        Self { unreachable, ..self }
    }

    /// Sets the oldest member.
    #[must_use]
    pub(crate) fn with_oldest(self, oldest: Option<Arc<Member>>) -> Self {
        Self { oldest, ..self }
    }

    /// Returns the alive or suspect member that started first.
    ///
    /// All nodes with the same view agree on the oldest member. It can therefore serve as a leader, provided
    /// that briefly having two leaders is harmless. Members without a known [start time](Member::started) are
    /// ignored, and the result is `None` if no member has a start time.
    ///
    /// Each member reports its start time from its own clock. Clock skew can make a member appear older or
    /// younger, but all nodes still agree on the result.
    pub fn oldest(&self) -> Option<&Arc<Member>> {
        self.oldest.as_ref()
    }

    /// Returns the revision of the last event that this view includes.
    #[doc(alias = "revision")]
    pub fn rev(&self) -> u64 {
        self.rev
    }

    /// Returns the local node's record.
    pub fn local(&self) -> &Arc<Member> {
        &self.local
    }

    /// Returns the member with the given name, in any state.
    pub fn get(&self, name: &str) -> Option<&Arc<Member>> {
        self.members.get(name)
    }

    /// Iterates over the alive and suspect members, including the local node, in arbitrary order. Suspects
    /// are included because they may still refute.
    pub fn alive(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.all().filter(|member| member.state.is_present())
    }

    /// Iterates over all members, including dead and left members, in arbitrary order.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.members.iter()
    }

    /// Returns the number of alive and suspect members, in constant time.
    pub fn alive_count(&self) -> usize {
        self.members.present()
    }

    /// Returns the number of members in `state`, in constant time.
    pub fn count(&self, state: MemberState) -> usize {
        self.members.count(state)
    }

    /// Sorts the alive and suspect members by name, and returns the zero-based position of `id` in that
    /// order. Returns `None` if `id` is not an alive or suspect member.
    ///
    /// All nodes with the same view compute the same rank, so the rank can be used to stagger work across
    /// nodes.
    pub fn rank(&self, id: &NodeId) -> Option<usize> {
        let member = self.get(id.name())?;
        if member.id != *id || member.state.is_gone() {
            return None;
        }
        let predecessors = self.alive().filter(|other| other.name() < member.name());
        Some(predecessors.count())
    }

    /// Returns `true` if flap damping has put the named member on probation.
    ///
    /// A member goes on probation if it is declared dead again soon after returning, or is suspected too
    /// often. Although the member is running, it remains listed as dead until
    /// [`Config::flap_probation`](crate::config::Config::flap_probation) has passed without a well-founded
    /// suspicion.
    #[doc(alias("flap damping", "quarantine"))]
    pub fn is_on_probation(&self, name: &str) -> bool {
        self.probations.contains_key(name)
    }

    /// Returns the time at which the named member's flap damping probation ends, or `None` if the member is
    /// not on probation. A new suspicion extends the probation.
    pub fn probation_end(&self, name: &str) -> Option<Instant> {
        self.probations.get(name).copied()
    }

    /// Iterates over the names of the members that flap damping has put on probation.
    pub fn on_probation(&self) -> impl ExactSizeIterator<Item = &Name> {
        self.probations.keys()
    }

    /// Iterates over the names of the members that are running again after repeated failures.
    ///
    /// These are the members [on probation](Self::is_on_probation), and for 50 s after their return the
    /// flapping members that count as alive: a process in a crash loop, or a member of a cluster that is too
    /// small for probation.
    #[doc(alias = "crash loop")]
    pub fn flapping(&self) -> impl Iterator<Item = &Name> {
        self.probations.keys().chain(self.flapping.keys())
    }

    /// Returns `true` if the named member is [flapping](Self::flapping).
    pub fn is_flapping(&self, name: &str) -> bool {
        self.is_on_probation(name) || self.flapping.contains_key(name)
    }

    /// Returns `true` if the named member's host is unreachable. Requests should then go to other members.
    ///
    /// A host is unreachable if several members got no response to either their pings or their connection
    /// attempts. Detection takes about one second. A member with an unreachable host is suspect. It is
    /// declared dead unless it responds within
    /// [`Config::frozen_host_limit`](crate::config::Config::frozen_host_limit).
    pub fn is_unreachable(&self, name: &str) -> bool {
        self.unreachable.contains(name)
    }

    /// Iterates over the names of the [unreachable](Self::is_unreachable) members.
    pub fn unreachable(&self) -> impl ExactSizeIterator<Item = &Name> {
        self.unreachable.iter()
    }

    /// Returns `true` if an alive message contains nothing new about a member that is already alive.
    ///
    /// Gossip delivers many such duplicates. [`Members::alive`](crate::membership::table::Members::alive)
    /// would drop the message as [stale](crate::membership::table::UpdateDropReason::Stale).
    #[doc(alias = "is_duplicate")]
    pub fn is_echo(&self, alive: &Alive) -> bool {
        let Some(record) = self.get(alive.id.name()) else { return false };
        record.state == MemberState::Alive
            && record.id == alive.id
            && record.incarnation >= alive.incarnation
            && record.addr == canonical(alive.addr)
            && record.versions == alive.versions
            && record.id != self.local.id
    }

    /// Returns the [digest](MemberMap::digest) of the membership, or `None` if the membership changed within
    /// the last [`Config::settling_time`](crate::config::Config::settling_time).
    ///
    /// After that time, all updates should have finished spreading. If two nodes still have different
    /// digests, gossip alone will not reconcile them.
    pub fn digest(&self, now: Instant) -> Option<u32> {
        let has_settled = self.settled.is_some_and(|settled| now >= settled);
        has_settled.then(|| self.members.digest())
    }

    /// Returns the map of all members.
    pub fn members(&self) -> &MemberMap {
        &self.members
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::membership::member_map::tests::{member, roster};

    #[test]
    fn a_view_has_a_digest_once_it_has_settled() {
        let (now, second) = (Instant::now(), std::time::Duration::from_secs(1));
        let view = View::new(1, member(1, MemberState::Alive), roster(3));
        assert_eq!(view.digest(now), None);
        let view = view.settled(Some(now + second));
        assert_eq!([now, now + second].map(|at| view.digest(at)), [None, Some(view.members().digest())]);
    }

    #[test]
    fn rank_is_the_position_among_present_members() {
        let mut members = roster(3);
        members.put(member(0, MemberState::Dead));
        let view = View::new(1, member(1, MemberState::Alive), members);
        let rank = |name: &str, run| view.rank(&NodeId::new(name, run));
        assert_eq!(rank("n1", 7), Some(0));
        assert_eq!(rank("n2", 7), Some(1));
        assert_eq!(rank("n0", 7), None, "dead");
        assert_eq!(rank("n1", 8), None, "another instance");
    }
}
