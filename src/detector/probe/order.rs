//! The probe order. Each pass probes every member once, and the order is reshuffled between passes.

use std::sync::Arc;

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use crate::membership::{Member, View};

/// Number of entries for which even the order of a tiny cluster has spare capacity.
const SPARE_ENTRIES: usize = 16;

/// The order in which members are probed during the current pass over the member list.
#[derive(Debug, Default)]
pub(super) struct ProbeOrder {
    /// The members to probe, identified by short hashes of their names
    /// ([marks](crate::membership::member_map::MemberMap::mark)) to save memory.
    pub(super) marks: Vec<u32>,
    /// The index in `marks` of the next member to probe.
    next: usize,
}

impl ProbeOrder {
    /// Inserts a new member at a random position in the probe order, so that the member is probed soon.
    pub(super) fn insert(&mut self, mark: u32, member_count: usize, rng: &mut impl Rng) {
        // Bound the length, because member churn leaves stale entries until the next shuffle.
        if self.marks.len() >= 2 * member_count + SPARE_ENTRIES {
            return;
        }

        // Grow by an eighth of the cluster, whereas `push` would double the capacity.
        if self.marks.len() == self.marks.capacity() {
            self.marks.reserve_exact(SPARE_ENTRIES + member_count / 8);
        }
        self.marks.push(mark);

        let last_index = self.marks.len() - 1;
        let random_index = rng.random_range(0..self.marks.len());
        self.marks.swap(last_index, random_index);
    }

    /// Returns the next member to probe. Alive and suspect members are eligible. So are members whose return
    /// to the cluster is delayed by flap damping. Once every member has been probed, the members of `view`
    /// are shuffled into a new order.
    pub(super) fn next(&mut self, view: &View, rng: &mut impl Rng) -> Option<Arc<Member>> {
        // A push/pull can add hundreds of members without calling `insert`. Start a new pass so that they are
        // probed soon. The order does not include the local node.
        if self.marks.len() + 1 < view.alive_count() {
            self.marks.clear();
        }

        // Search the rest of the current pass, and then one new pass.
        for _ in 0..2 {
            if let Some(member) = self.next_in_pass(view) {
                return Some(member);
            }
            self.start_pass(view, rng);
        }
        None
    }

    /// Advances to the next eligible member of the current pass.
    fn next_in_pass(&mut self, view: &View) -> Option<Arc<Member>> {
        while let Some(&mark) = self.marks.get(self.next) {
            let member = self.resolve(mark, view);
            self.next += 1;

            if let Some(member) = member
                && is_eligible(member, view)
            {
                return Some(Arc::clone(member));
            }
        }
        None
    }

    /// Returns the member that the next entry, `mark`, stands for. Returns `None` if that member was removed.
    fn resolve<'a>(&self, mark: u32, view: &'a View) -> Option<&'a Arc<Member>> {
        let candidates = view.members().marked(mark);
        if candidates.len() <= 1 {
            return candidates.first().copied();
        }

        // If several names have the same hash, the hash appears in the order once for each of them. Its nth
        // appearance stands for the nth of these members.
        let visited = &self.marks[..self.next];
        let earlier_entries = visited.iter().filter(|other| **other == mark).count();
        Some(candidates[earlier_entries % candidates.len()])
    }

    fn start_pass(&mut self, view: &View, rng: &mut impl Rng) {
        let local_name = view.local().name();
        let peers = view.alive().map(|member| member.name()).filter(|name| *name != local_name);
        let on_probation = view.on_probation().map(|name| &**name);

        self.marks = peers.chain(on_probation).map(|name| view.members().mark(name)).collect();
        self.marks.shuffle(rng);
        self.next = 0;
    }
}

fn is_eligible(member: &Member, view: &View) -> bool {
    let may_be_running = member.state.is_present() || view.is_on_probation(member.name());
    may_be_running && member.id != view.local().id
}
