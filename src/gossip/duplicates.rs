//! The duplicate filter, which ensures that each application broadcast is handled and forwarded once.
//!
//! A sender can forge the origin of a broadcast. The filter therefore tracks members and unknown origins in
//! separate caches, so that forged origins cannot evict the entries of real members.

use crate::internal::SortedMap;
use crate::membership::NodeId;
use crate::util::number_window::NumberWindow;

old_names!(gossip::duplicates);

/// Records which of one sender's latest 4,096 broadcast sequence numbers have been seen.
type SeenNumbers = Box<NumberWindow<64>>;

/// Maximum number of members whose broadcasts are tracked for duplicates.
const MAX_MEMBERS: usize = 4096;

/// Maximum number of non-members whose broadcasts are tracked for duplicates. A non-member can be a former
/// member. It can also be a new node whose broadcast arrived before its alive message.
const MAX_UNKNOWN_ORIGINS: usize = 256;

/// Whether the origin of a broadcast is a known member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginKind {
    /// The origin is a member of the cluster.
    Member,
    /// The origin is unknown to this node.
    Stranger,
}

/// Detects duplicate broadcasts by remembering the sequence numbers that have been seen from each origin
/// node.
#[derive(Debug)]
pub struct DuplicateFilter {
    members: KnownOrigins,
    unknown: KnownOrigins,
}

impl Default for DuplicateFilter {
    fn default() -> Self {
        Self { members: KnownOrigins::new(MAX_MEMBERS), unknown: KnownOrigins::new(MAX_UNKNOWN_ORIGINS) }
    }
}

impl DuplicateFilter {
    /// Marks the broadcast with sequence number `id` from the node `origin` as seen. Returns `true` if it had
    /// not been seen before.
    pub fn is_new(&mut self, origin: &NodeId, kind: OriginKind, id: u64) -> bool {
        let window = match self.members.take(origin) {
            Some(window) => Some((window, OriginKind::Member)),
            None => self.unknown.take(origin).map(|window| (window, kind)),
        };
        let (mut window, among) = window.unwrap_or_else(|| (Box::new(NumberWindow::new(id)), kind));
        let new = window.is_new(id);
        if new {
            window.note(id);
        }
        match among {
            OriginKind::Member => self.members.put(origin.clone(), window),
            OriginKind::Stranger => self.unknown.put(origin.clone(), window),
        }
        new
    }

    /// Returns `true` if the broadcast with sequence number `id` from the node `origin` has been seen, or is
    /// too old to be tracked.
    pub fn has_seen(&self, origin: &NodeId, id: u64) -> bool {
        let known = [&self.members, &self.unknown].into_iter().find_map(|known| known.windows.get(origin));
        known.is_some_and(|(_, window)| !window.is_new(id))
    }
}

/// An LRU cache that maps each origin node to the broadcast sequence numbers that have been seen from it.
#[derive(Debug)]
struct KnownOrigins {
    windows: SortedMap<NodeId, (u64, SeenNumbers)>,
    by_age: SortedMap<u64, NodeId>,
    age: u64,
    max: usize,
}

impl KnownOrigins {
    fn new(max: usize) -> Self {
        Self { windows: SortedMap::new(), by_age: SortedMap::new(), age: 0, max }
    }

    fn take(&mut self, origin: &NodeId) -> Option<SeenNumbers> {
        let (age, window) = self.windows.remove(origin)?;
        self.by_age.remove(&age);
        Some(window)
    }

    fn put(&mut self, origin: NodeId, window: SeenNumbers) {
        if self.windows.len() >= self.max
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.windows.remove(&oldest);
        }
        self.age += 1;
        self.by_age.insert(self.age, origin.clone());
        self.windows.insert(origin, (self.age, window));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: u64 = 4096;

    impl DuplicateFilter {
        fn of(&mut self, origin: &NodeId, id: u64) -> bool {
            self.is_new(origin, OriginKind::Member, id)
        }
    }

    #[test]
    fn a_broadcast_is_new_once_for_each_origin_and_run() {
        let mut seen = DuplicateFilter::default();
        let (a, b) = (NodeId::new("a", 1), NodeId::new("a", 2));
        for id in [5, 3, 4, 6, 100, 7, 4000] {
            assert!(seen.of(&a, id), "{id}");
            assert!(!seen.of(&a, id), "{id}");
        }
        assert!(seen.of(&b, 5));
        assert!(seen.has_seen(&a, 100) && !seen.has_seen(&a, 101) && !seen.has_seen(&NodeId::new("b", 1), 5));
        assert!(seen.of(&a, 8191));
        assert!(!seen.of(&a, 4095), "older than the window");
        assert!(seen.of(&a, 4096) && seen.of(&a, u64::MAX) && !seen.of(&a, u64::MAX));
    }

    #[test]
    fn window_that_moves_on_forgets_only_its_oldest_numbers() {
        let mut seen = DuplicateFilter::default();
        let a = NodeId::new("a", 1);
        for id in (0..3 * WINDOW).step_by(3) {
            assert!(seen.of(&a, id));
        }
        for id in 2 * WINDOW..3 * WINDOW {
            assert_eq!(seen.of(&a, id), id % 3 != 0, "{id}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn forged_origins_do_not_evict_members() {
        let (mut seen, member) = (DuplicateFilter::default(), NodeId::new("member", 1));
        assert!(seen.of(&member, 1));
        for i in 0..10 * MAX_MEMBERS as u64 {
            assert!(seen.is_new(&NodeId::new("made up", i), OriginKind::Stranger, 1));
        }
        assert!(!seen.of(&member, 1), "the member must not be evicted");
        assert_eq!((seen.members.windows.len(), seen.unknown.windows.len()), (1, MAX_UNKNOWN_ORIGINS));
        assert_eq!(seen.unknown.by_age.len(), MAX_UNKNOWN_ORIGINS);
    }

    #[test]
    fn least_recently_seen_member_is_evicted() {
        let mut seen = DuplicateFilter::default();
        let origin = |i: usize| NodeId::new("a", i as u64);
        for i in 0..MAX_MEMBERS {
            assert!(seen.of(&origin(i), 1));
        }
        assert!(!seen.of(&origin(0), 1), "the duplicate refreshes the entry");
        assert!(seen.of(&origin(MAX_MEMBERS), 1));
        assert_eq!((seen.members.windows.len(), seen.members.by_age.len()), (MAX_MEMBERS, MAX_MEMBERS));
        assert!(!seen.of(&origin(0), 1));
        assert!(seen.of(&origin(1), 1), "the least recently seen origin was evicted");
    }

    #[test]
    fn seen_broadcasts_stay_seen_when_the_origin_joins() {
        let (mut seen, a) = (DuplicateFilter::default(), NodeId::new("a", 1));
        assert!(seen.is_new(&a, OriginKind::Stranger, 1));
        assert!(!seen.is_new(&a, OriginKind::Member, 1));
        assert_eq!(seen.unknown.windows.len(), 0);
        assert!(!seen.is_new(&a, OriginKind::Stranger, 1));
        assert_eq!(seen.members.windows.len(), 1);
    }
}
