//! The probe order. Each pass probes every member once, and the order is reshuffled between passes.

use std::sync::Arc;

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use crate::membership::{Member, View};

/// The order in which members are probed during the current pass over the member list.
#[derive(Debug, Default)]
pub(super) struct ProbeOrder {
    /// The members to probe, identified by short hashes of their names
    /// ([marks](crate::membership::member_map::MemberMap::mark)) to save memory.
    pub(super) marks: Vec<u32>,
    next: usize,
}

impl ProbeOrder {
    /// Inserts a new member at a random position in the probe order, so that the member is probed soon.
    pub(super) fn insert(&mut self, mark: u32, members: usize, rng: &mut impl Rng) {
        // Bound the length, because member churn leaves stale entries until the next shuffle.
        if self.marks.len() < 2 * members + 16 {
            if self.marks.len() == self.marks.capacity() {
                self.marks.reserve_exact(16 + members / 8);
            }
            self.marks.push(mark);
            let (last, place) = (self.marks.len() - 1, rng.random_range(0..self.marks.len()));
            self.marks.swap(last, place);
        }
    }

    /// Returns the next member to probe. Alive and suspect members are eligible. So are members whose return
    /// to the cluster is delayed by flap damping. Once every member has been probed, the members of `view`
    /// are shuffled into a new order.
    pub(super) fn next(&mut self, view: &View, rng: &mut impl Rng) -> Option<Arc<Member>> {
        // A push/pull can add hundreds of members without calling `insert`. Start a new pass so that they are
        // probed soon.
        if self.marks.len() + 1 < view.alive_count() {
            self.marks.clear();
        }
        for _ in 0..2 {
            while let Some(&mark) = self.marks.get(self.next) {
                let marked = view.members().marked(mark);
                // If two members' names have the same hash, the hash appears twice in the order, once per
                // member.
                let nth = match marked.len() {
                    0 | 1 => 0,
                    len => self.marks[..self.next].iter().filter(|other| **other == mark).count() % len,
                };
                self.next += 1;
                let wanted = |m: &&&Arc<Member>| {
                    (m.state.is_present() || view.is_on_probation(m.name())) && m.id != view.local().id
                };
                if let Some(member) = marked.get(nth).filter(wanted) {
                    return Some(Arc::clone(member));
                }
            }
            let local = view.local().name();
            let present = view.alive().map(|m| m.name()).filter(|name| *name != local);
            let watched = view.on_probation().map(|name| &**name);
            self.marks = present.chain(watched).map(|name| view.members().mark(name)).collect();
            self.marks.shuffle(rng);
            self.next = 0;
        }
        None
    }
}
