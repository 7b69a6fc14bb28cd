//! The duplicate filter, which ensures that each application broadcast is handled and forwarded once.
//!
//! A sender can forge the origin of a broadcast. The filter therefore tracks members and unknown origins in
//! separate caches, so that forged origins cannot evict the entries of real members.

use crate::internal::SortedMap;
use crate::membership::NodeId;
use crate::util::number_window::NumberWindow;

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
    /// Marks the broadcast with the sequence number `number` from the node `origin` as seen. Returns `true`
    /// if it had not been seen before.
    pub fn is_new(&mut self, origin: &NodeId, kind: OriginKind, number: u64) -> bool {
        // An origin can move from the cache of unknown origins to the cache of members, but never back.
        let member_window = self.members.take(origin);
        let is_member = member_window.is_some() || kind == OriginKind::Member;
        let known_window = member_window.or_else(|| self.unknown.take(origin));
        let mut window = known_window.unwrap_or_else(|| Box::new(NumberWindow::new(number)));

        let is_new = window.is_new(number);
        if is_new {
            window.mark_seen(number);
        }

        let cache = if is_member { &mut self.members } else { &mut self.unknown };
        cache.put(origin.clone(), window);
        is_new
    }

    /// Returns `true` if the broadcast with the sequence number `number` from the node `origin` has been
    /// seen, or is too old to be tracked.
    pub fn has_seen(&self, origin: &NodeId, number: u64) -> bool {
        let entry = self.members.windows.get(origin).or_else(|| self.unknown.windows.get(origin));
        entry.is_some_and(|(_, window)| !window.is_new(number))
    }
}

/// An LRU cache that maps each origin node to the broadcast sequence numbers that have been seen from it.
#[derive(Debug)]
struct KnownOrigins {
    /// For each origin, the value of `age` at its last use, and its sequence numbers.
    windows: SortedMap<NodeId, (u64, SeenNumbers)>,
    /// The origins by their last use, starting with the least recently used origin.
    by_age: SortedMap<u64, NodeId>,
    /// A logical clock, which advances with each use of the cache.
    age: u64,
    /// Maximum number of origins.
    max: usize,
}

impl KnownOrigins {
    fn new(max: usize) -> Self {
        Self { windows: SortedMap::new(), by_age: SortedMap::new(), age: 0, max }
    }

    fn take(&mut self, origin: &NodeId) -> Option<SeenNumbers> {
        let (last_use, window) = self.windows.remove(origin)?;
        self.by_age.remove(&last_use);
        Some(window)
    }

    /// Inserts `origin` as the most recently used entry. A full cache first evicts its least recently used
    /// entry.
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
        /// Receives a broadcast from a member, and returns whether the broadcast is new.
        fn accepts(&mut self, origin: &NodeId, number: u64) -> bool {
            self.is_new(origin, OriginKind::Member, number)
        }
    }

    #[test]
    fn a_broadcast_is_new_once_for_each_origin_and_run() {
        let mut seen = DuplicateFilter::default();
        let (a, b) = (NodeId::new("a", 1), NodeId::new("a", 2));
        for id in [5, 3, 4, 6, 100, 7, 4000] {
            assert!(seen.accepts(&a, id), "{id}");
            assert!(!seen.accepts(&a, id), "{id}");
        }
        assert!(seen.accepts(&b, 5));
        assert!(seen.has_seen(&a, 100) && !seen.has_seen(&a, 101) && !seen.has_seen(&NodeId::new("b", 1), 5));
        assert!(seen.accepts(&a, 8191));
        assert!(!seen.accepts(&a, 4095), "older than the window");
        assert!(seen.accepts(&a, 4096) && seen.accepts(&a, u64::MAX) && !seen.accepts(&a, u64::MAX));
    }

    #[test]
    fn window_that_moves_on_forgets_only_its_oldest_numbers() {
        let mut seen = DuplicateFilter::default();
        let a = NodeId::new("a", 1);
        for id in (0..3 * WINDOW).step_by(3) {
            assert!(seen.accepts(&a, id));
        }
        for id in 2 * WINDOW..3 * WINDOW {
            assert_eq!(seen.accepts(&a, id), id % 3 != 0, "{id}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn forged_origins_do_not_evict_members() {
        let (mut seen, member) = (DuplicateFilter::default(), NodeId::new("member", 1));
        assert!(seen.accepts(&member, 1));
        for i in 0..10 * MAX_MEMBERS as u64 {
            assert!(seen.is_new(&NodeId::new("made up", i), OriginKind::Stranger, 1));
        }
        assert!(!seen.accepts(&member, 1), "the member must not be evicted");
        assert_eq!((seen.members.windows.len(), seen.unknown.windows.len()), (1, MAX_UNKNOWN_ORIGINS));
        assert_eq!(seen.unknown.by_age.len(), MAX_UNKNOWN_ORIGINS);
    }

    #[test]
    fn least_recently_seen_member_is_evicted() {
        let mut seen = DuplicateFilter::default();
        let origin = |i: usize| NodeId::new("a", i as u64);
        for i in 0..MAX_MEMBERS {
            assert!(seen.accepts(&origin(i), 1));
        }
        assert!(!seen.accepts(&origin(0), 1), "the duplicate refreshes the entry");
        assert!(seen.accepts(&origin(MAX_MEMBERS), 1));
        assert_eq!((seen.members.windows.len(), seen.members.by_age.len()), (MAX_MEMBERS, MAX_MEMBERS));
        assert!(!seen.accepts(&origin(0), 1));
        assert!(seen.accepts(&origin(1), 1), "the least recently seen origin was evicted");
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
