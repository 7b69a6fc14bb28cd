//! The duplicate filter of application broadcasts: each is handled and forwarded once.
//!
//! The sender of a packet chooses the origin that it names. So members and other origins are kept
//! apart, and invented origins push out only each other.

use std::collections::BTreeMap;

use crate::membership::NodeId;
use crate::util::number_window::NumberWindow;

old_names!(gossip::duplicates);

/// The seen numbers among the last 4,096 broadcasts of one origin.
type SeenNumbers = Box<NumberWindow<64>>;

/// Most members that are remembered as origins.
const MEMBERS: usize = 4096;

/// Most other origins that are remembered: nodes whose broadcasts came before the news that they
/// have joined, and former members.
const STRANGERS: usize = 256;

/// The kind of an origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginKind {
    /// An instance that is a member of the cluster.
    Member,
    /// An origin that this node does not know.
    Stranger,
}

/// The broadcasts that have been seen, by origin and number.
#[derive(Debug)]
pub struct DuplicateFilter {
    members: KnownOrigins,
    strangers: KnownOrigins,
}

impl Default for DuplicateFilter {
    fn default() -> Self {
        Self { members: KnownOrigins::new(MEMBERS), strangers: KnownOrigins::new(STRANGERS) }
    }
}

impl DuplicateFilter {
    /// Whether the broadcast `id` of `origin` is new. From then on it counts as seen.
    pub fn is_new(&mut self, origin: &NodeId, standing: OriginKind, id: u64) -> bool {
        let window = match self.members.take(origin) {
            Some(window) => Some((window, OriginKind::Member)),
            None => self.strangers.take(origin).map(|window| (window, standing)),
        };
        let (mut window, among) = window.unwrap_or_else(|| (Box::new(NumberWindow::new(id)), standing));
        let new = window.is_new(id);
        if new {
            window.note(id);
        }
        match among {
            OriginKind::Member => self.members.put(origin.clone(), window),
            OriginKind::Stranger => self.strangers.put(origin.clone(), window),
        }
        new
    }

    /// Whether the broadcast `id` of `origin` was seen, or is too old to tell.
    pub fn has_seen(&self, origin: &NodeId, id: u64) -> bool {
        let known = [&self.members, &self.strangers].into_iter().find_map(|known| known.windows.get(origin));
        known.is_some_and(|(_, window)| !window.is_new(id))
    }
}

/// The seen numbers of a bounded number of origins. The origin that has been silent the longest is
/// dropped first.
#[derive(Debug)]
struct KnownOrigins {
    windows: BTreeMap<NodeId, (u64, SeenNumbers)>,
    by_age: BTreeMap<u64, NodeId>,
    age: u64,
    max: usize,
}

impl KnownOrigins {
    fn new(max: usize) -> Self {
        Self { windows: BTreeMap::new(), by_age: BTreeMap::new(), age: 0, max }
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
        assert!(!seen.of(&a, 4095), "too old to tell");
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
    fn made_up_origins_push_out_each_other_and_no_member() {
        let (mut seen, member) = (DuplicateFilter::default(), NodeId::new("member", 1));
        assert!(seen.of(&member, 1));
        for i in 0..10 * MEMBERS as u64 {
            assert!(seen.is_new(&NodeId::new("made up", i), OriginKind::Stranger, 1));
        }
        assert!(!seen.of(&member, 1), "it is still known");
        assert_eq!((seen.members.windows.len(), seen.strangers.windows.len()), (1, STRANGERS));
        assert_eq!(seen.strangers.by_age.len(), STRANGERS);
    }

    #[test]
    fn known_members_are_bounded_and_the_longest_silent_goes_first() {
        let mut seen = DuplicateFilter::default();
        let origin = |i: usize| NodeId::new("a", i as u64);
        for i in 0..MEMBERS {
            assert!(seen.of(&origin(i), 1));
        }
        assert!(!seen.of(&origin(0), 1), "heard again");
        assert!(seen.of(&origin(MEMBERS), 1));
        assert_eq!((seen.members.windows.len(), seen.members.by_age.len()), (MEMBERS, MEMBERS));
        assert!(!seen.of(&origin(0), 1));
        assert!(seen.of(&origin(1), 1), "the longest silent was forgotten");
    }

    #[test]
    fn seen_broadcasts_stay_seen_when_a_stranger_becomes_a_member() {
        let (mut seen, a) = (DuplicateFilter::default(), NodeId::new("a", 1));
        assert!(seen.is_new(&a, OriginKind::Stranger, 1));
        assert!(!seen.is_new(&a, OriginKind::Member, 1));
        assert_eq!(seen.strangers.windows.len(), 0);
        assert!(!seen.is_new(&a, OriginKind::Stranger, 1));
        assert_eq!(seen.members.windows.len(), 1);
    }
}
