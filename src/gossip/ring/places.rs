//! A list of members sorted by their position ("place") on the [hash ring](super).
//!
//! In a large cluster, the list is updated incrementally. Sorting 50,000 members takes milliseconds, and a
//! cluster of that size changes about once per second.

use std::ops::Deref;
use std::sync::Arc;

use super::place;
use crate::membership::{Member, MemberMap, View};

/// Maximum number of membership changes that are applied incrementally to the sorted list of members. On
/// average, each change moves half of the list's entries. Beyond this limit, rebuilding the list is therefore
/// faster.
const MAX_CHANGES: usize = 128;

/// A subset of a view's peers, sorted by ring position.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// Each member with its position.
    list: Vec<(u64, Arc<Member>)>,
    /// The member map from which the sorted list of members was built. Keeping the map allows incremental
    /// updates. It is `None` if the map is too small to justify the memory.
    members: Option<MemberMap>,
}

impl Places {
    /// Updates this list of members so that it contains the peers in `view` that satisfy `is_wanted`. That
    /// predicate must be the same on every call.
    pub(crate) fn update(&mut self, view: &View, is_wanted: impl Fn(&Member) -> bool) {
        let members = view.members();
        let previous_members = self.members.take();
        let changes =
            previous_members.as_ref().and_then(|previous| members.changes_since(previous, MAX_CHANGES));

        let is_listed = |member: &&Arc<Member>| member.name() != view.local().name() && is_wanted(member);
        if let Some([removed, added]) = changes {
            for member in removed.into_iter().filter(is_listed) {
                self.remove(member);
            }
            for member in added.into_iter().filter(is_listed) {
                self.insert(member);
            }
        } else {
            let listed = members.iter().filter(is_listed);
            self.list = listed.map(|member| (place(&member.id), member.clone())).collect();
            self.list.sort_unstable_by_key(|(place, _)| *place);
        }

        if members.is_large() {
            self.members = Some(members.clone());
        }
    }

    /// Frees this list of members if the cluster is small, because the list is then cheap to rebuild. The
    /// list is empty until the next [`Self::update`].
    pub(crate) fn free_if_small(&mut self) {
        let is_small = self.members.is_none();
        if is_small {
            self.list = Vec::new();
        }
    }

    /// Returns the number of members whose ring position is below `place`.
    pub(crate) fn rank(&self, place: u64) -> usize {
        self.list.partition_point(|(listed_place, _)| *listed_place < place)
    }

    fn insert(&mut self, member: &Arc<Member>) {
        let place = place(&member.id);
        let index = self.rank(place);
        self.list.insert(index, (place, member.clone()));
    }

    fn remove(&mut self, member: &Arc<Member>) {
        // Several members can have the same position, so the record may come after `start`.
        let start = self.rank(place(&member.id));
        let offset = self.list[start..].iter().position(|(_, listed)| Arc::ptr_eq(listed, member));
        if let Some(offset) = offset {
            self.list.remove(start + offset);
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
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn incremental_update_matches_a_rebuild_and_visits_only_changes() {
        let (mut rng, now) = (Xoshiro256PlusPlus::seed_from_u64(1), Instant::now());
        let member = |i: u32, run, state| {
            let id = NodeId::new(format!("m{i}"), run);
            Arc::new(Member::new(id, ([10, 0, 0, 1], 1).into(), 1, now).with_state(state, 1, now))
        };
        let (local, mut map, mut places) =
            (member(0, 1, MemberState::Alive), MemberMap::new(7), Places::default());
        let (looks, mut followed) = (Cell::new(0), 0);
        let wanted = |member: &Member| {
            looks.update(|looks| looks + 1);
            member.state == MemberState::Alive
        };
        // The map grows past the threshold for incremental updates, and then doubles its page count.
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
            let (view, mut rebuilt) = (View::new(rev, local.clone(), map.clone()), Places::default());
            looks.set(0);
            places.update(&view, wanted);
            followed += usize::from(changes > 0 && map.is_large() && looks.get() <= 2 * changes);
            rebuilt.update(&view, wanted);
            assert_eq!(places.len(), rebuilt.len());
            assert!(places.iter().zip(rebuilt.iter()).all(|(a, b)| a.0 == b.0 && Arc::ptr_eq(&a.1, &b.1)));
        }
        assert!(followed > 50 && map.len() > 1024, "{followed}, {}", map.len());
    }
}
