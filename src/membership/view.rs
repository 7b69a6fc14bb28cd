//! The view: a node's knowledge of its cluster at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use crate::membership::{Member, MemberMap, MemberState, Name, NodeId, canonical};
use crate::wire::message::Alive;

old_names!(membership::view);

/// A node's knowledge of its cluster at one moment. It never changes; the node makes a new view
/// when it learns more.
#[derive(Clone, Debug)]
pub struct View {
    rev: u64,
    local: Arc<Member>,
    members: MemberMap,
    /// The dead members that are on probation, each with the end of its probation.
    probations: Arc<BTreeMap<Name, Instant>>,
    /// The suspects whose hosts are silent.
    unreachable: Arc<BTreeSet<Name>>,
    oldest: Option<Arc<Member>>,
    /// When the table will have been stable for so long that nodes with the same updates have the
    /// same digest.
    settled: Option<Instant>,
}

impl View {
    /// The view after event number `rev`.
    pub fn new(rev: u64, local: Arc<Member>, members: MemberMap) -> Self {
        let (probations, unreachable) = Default::default();
        Self { rev, local, members, probations, unreachable, oldest: None, settled: None }
    }

    /// The same view, with a digest from the time `at` on.
    #[must_use]
    pub fn settled(self, at: Option<Instant>) -> Self {
        Self { settled: at, ..self }
    }

    /// The same view, with the members on probation, and when that ends unless they are accused again.
    #[must_use]
    pub fn with_probations(self, probations: Arc<BTreeMap<Name, Instant>>) -> Self {
        Self { probations, ..self }
    }

    /// The same view, with the unreachable members.
    #[must_use]
    pub(crate) fn with_unreachable(self, unreachable: Arc<BTreeSet<Name>>) -> Self {
        Self { unreachable, ..self }
    }

    /// The same view, with the names of members on probation. [`View::with_probations`] also takes
    /// the ends.
    #[must_use]
    pub fn with_watched(self, watched: Arc<BTreeSet<Name>>) -> Self {
        let over = self.local.since;
        self.with_probations(Arc::new(watched.iter().map(|name| (name.clone(), over)).collect()))
    }

    /// The same view, with the oldest member.
    #[doc(hidden)]
    #[must_use]
    pub fn with_oldest(self, oldest: Option<Arc<Member>>) -> Self {
        Self { oldest, ..self }
    }

    /// The present member that was started first. All nodes with the same view agree on it, so it
    /// can be the leader where two leaders for a moment do no harm. Suspects count until they are
    /// dead. There is none among nodes that do not [say](Member::started) when they were started.
    ///
    /// The start times are from the members' own clocks. A wrong clock makes its node older or
    /// younger on all nodes alike.
    pub fn oldest(&self) -> Option<&Arc<Member>> {
        self.oldest.as_ref()
    }

    /// The number of the last event that the view includes.
    pub fn rev(&self) -> u64 {
        self.rev
    }

    /// This node itself.
    pub fn local(&self) -> &Arc<Member> {
        &self.local
    }

    /// The member of that name, in any state.
    pub fn get(&self, name: &str) -> Option<&Arc<Member>> {
        self.members.get(name)
    }

    /// The present members, this node included: alive ones, and suspects, which may still refute.
    /// In no particular order.
    pub fn alive(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.all().filter(|m| m.state.is_present())
    }

    /// All members in the table, dead and left ones included. In no particular order.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.members.iter()
    }

    /// The number of members that [`View::alive`] returns, without iterating.
    pub fn alive_count(&self) -> usize {
        self.members.present()
    }

    /// The number of members in `state`, without iterating.
    pub fn count(&self, state: MemberState) -> usize {
        self.members.count(state)
    }

    /// The number of present members that come before `id` in the order of names; `None` if `id` is
    /// not present. It is the same on all nodes with the same view, so it can stagger work among
    /// nodes.
    pub fn rank(&self, id: &NodeId) -> Option<usize> {
        let own = self.get(id.name()).filter(|m| m.id == *id && m.state.is_present())?;
        Some(self.alive().filter(|m| m.name() < own.name()).count())
    }

    /// Whether the member of that name is on probation, a quarantine: it is dead and sends messages
    /// again, but counts as alive only after a while without a well-founded accusation, because it
    /// has died again too soon, or was accused too often
    /// ([`Config::flap_probation`](crate::config::Config::flap_probation)).
    pub fn is_on_probation(&self, name: &str) -> bool {
        self.probations.contains_key(name)
    }

    /// When the member of that name counts as alive again, if it is on probation and not accused
    /// until then.
    pub fn probation_end(&self, name: &str) -> Option<Instant> {
        self.probations.get(name).copied()
    }

    /// The names of members on probation.
    pub fn on_probation(&self) -> impl ExactSizeIterator<Item = &Name> {
        self.probations.keys()
    }

    /// Whether the member of that name is unreachable: its host answered no ping and took no
    /// connection, not even of the other members that tried. That is known within about a second.
    /// It is a suspect, and dead unless it answers within
    /// [`Config::frozen_host_limit`](crate::config::Config::frozen_host_limit). Until then send
    /// requests to others.
    pub fn is_unreachable(&self, name: &str) -> bool {
        self.unreachable.contains(name)
    }

    /// The names of the unreachable members.
    pub fn unreachable(&self) -> impl ExactSizeIterator<Item = &Name> {
        self.unreachable.iter()
    }

    /// Whether an alive message is an echo, of which gossip brings many: it has nothing new about a
    /// member that is alive. It changes nothing, and
    /// [`Members::alive`](crate::membership::table::Members::alive) drops it as
    /// [stale](crate::membership::table::UpdateDropReason::Stale).
    pub fn is_echo(&self, news: &Alive) -> bool {
        self.get(news.id.name()).is_some_and(|record| {
            record.state == MemberState::Alive
                && record.id == news.id
                && record.incarnation >= news.incarnation
                && record.addr == canonical(news.addr)
                && record.versions == news.versions
                && record.id != self.local.id
        })
    }

    /// The [digest](MemberMap::digest) of the table, if the table has been stable for as long as
    /// updates take to spread ([`Config::settling_time`](crate::config::Config::settling_time)). If
    /// two nodes have different digests, gossip alone will not make them agree.
    pub fn digest(&self, now: Instant) -> Option<u32> {
        self.settled.filter(|at| now >= *at).map(|_| self.members.digest())
    }

    /// The members by name.
    pub fn members(&self) -> &MemberMap {
        &self.members
    }

    /// [`View::members`] by its earlier name.
    pub fn roster(&self) -> &MemberMap {
        self.members()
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
    fn rank_is_the_place_among_those_that_count() {
        let mut members = roster(3);
        members.put(member(0, MemberState::Dead));
        let view = View::new(1, member(1, MemberState::Alive), members);
        let rank = |name: &str, run| view.rank(&NodeId::new(name, run));
        assert_eq!(rank("n1", 7), Some(0));
        assert_eq!(rank("n2", 7), Some(1));
        assert_eq!(rank("n0", 7), None, "dead");
        assert_eq!(rank("n1", 8), None, "another run");
    }
}
