//! Members in the order of their places on the ring. In a large cluster the list follows the changes of the
//! view: to sort 50,000 members takes milliseconds, and one of them changes each second.

use std::ops::Deref;
use std::sync::Arc;

use super::place;
use crate::membership::{Member, MemberMap, View};

/// The most changes that are followed. Each moves half of the list, so more take longer than a new one.
const MAX_CHANGES: usize = 128;

/// Some members of a view with their places, in order, without the local node.
#[derive(Debug, Default)]
pub(crate) struct Places {
    list: Vec<(u64, Arc<Member>)>,
    /// The table that the list stems from, if that is large enough to be worth the memory of a copy.
    of: Option<MemberMap>,
}

impl Places {
    /// Updates the list to the members of a view for which `wanted` holds, which has to be the same test in
    /// each call.
    pub(crate) fn follow(&mut self, view: &View, wanted: impl Fn(&Member) -> bool) {
        let is_listed = |member: &&Arc<Member>| member.name() != view.local().name() && wanted(member);
        let (old, new) = (self.of.take(), view.members());
        match old.as_ref().and_then(|old| new.changes_since(old, MAX_CHANGES)) {
            Some([gone, come]) => {
                gone.into_iter().filter(is_listed).for_each(|member| self.remove(member));
                come.into_iter().filter(is_listed).for_each(|member| self.insert(member));
            }
            None => {
                self.list = new.iter().filter(is_listed).map(|m| (place(&m.id), m.clone())).collect();
                self.list.sort_unstable_by_key(|(place, _)| *place);
            }
        }
        self.of = new.is_large().then(|| new.clone());
    }

    /// Frees the list, unless that would make the next update slow.
    pub(crate) fn free_if_small(&mut self) {
        if self.of.is_none() {
            self.list = Vec::new();
        }
    }

    /// The number of members before that place.
    pub(crate) fn rank(&self, place: u64) -> usize {
        self.list.partition_point(|(at, _)| *at < place)
    }

    fn insert(&mut self, member: &Arc<Member>) {
        let place = place(&member.id);
        self.list.insert(self.rank(place), (place, member.clone()));
    }

    fn remove(&mut self, member: &Arc<Member>) {
        let first = self.rank(place(&member.id));
        if let Some(at) = self.list[first..].iter().position(|(_, listed)| Arc::ptr_eq(listed, member)) {
            self.list.remove(first + at);
        }
    }
}

impl Deref for Places {
    type Target = [(u64, Arc<Member>)];

    fn deref(&self) -> &Self::Target {
        &self.list
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Instant;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::membership::{MemberState, NodeId};

    #[test]
    fn list_that_follows_changes_is_the_one_made_anew_and_looks_only_at_them() {
        let (mut rng, now) = (Xoshiro256PlusPlus::seed_from_u64(1), Instant::now());
        let member = |i: u32, run, state| {
            let id = NodeId::new(format!("m{i}"), run);
            Arc::new(Member::new(id, ([10, 0, 0, 1], 1).into(), 1, now).turned(state, 1, now))
        };
        let (local, mut map, mut places) =
            (member(0, 1, MemberState::Alive), MemberMap::new(7), Places::default());
        let (looks, mut followed) = (Cell::new(0), 0);
        let wanted = |member: &Member| {
            looks.update(|looks| looks + 1);
            member.state == MemberState::Alive
        };
        // The table grows past the size at which changes are followed, and doubles its pages after that.
        for rev in 0..150 {
            let changes = [0, 1, 5, 20, 150][rng.random_range(0..5)];
            for _ in 0..changes {
                let i = rng.random_range(0..2000);
                match rng.random_range(0..6) {
                    0 => map.remove(&format!("m{i}")),
                    1 => map.put(member(i, 1, MemberState::Suspect)),
                    _ => map.put(member(i, rng.random_range(1..3), MemberState::Alive)),
                };
            }
            let (view, mut anew) = (View::new(rev, local.clone(), map.clone()), Places::default());
            looks.set(0);
            places.follow(&view, wanted);
            followed += usize::from(changes > 0 && map.is_large() && looks.get() <= 2 * changes);
            anew.follow(&view, wanted);
            assert_eq!(places.len(), anew.len());
            assert!(places.iter().zip(anew.iter()).all(|(a, b)| a.0 == b.0 && Arc::ptr_eq(&a.1, &b.1)));
        }
        assert!(followed > 50 && map.len() > 1024, "{followed}, {}", map.len());
    }
}
