//! Tombstones, which remember the last incarnation of a removed member for some time. Without them, a stale
//! update from a slow node would bring the member back.

use std::time::{Duration, Instant};

use crate::internal::SortedMap;
use crate::membership::NodeId;
use crate::util::timer_queue::TimerQueue;

/// A set of tombstones with a size limit and a retention time.
#[derive(Debug)]
pub(crate) struct Tombstones {
    /// Maximum number of tombstones.
    max: usize,
    retention: Duration,
    /// The last incarnation of each instance that has a tombstone.
    entries: SortedMap<NodeId, u32>,
    /// Time at which each tombstone was last set.
    order: TimerQueue<NodeId>,
}

impl Tombstones {
    /// Creates an empty set that keeps at most `max` tombstones, each for `retention`.
    pub(crate) fn new(max: usize, retention: Duration) -> Self {
        Self { max, retention, entries: SortedMap::new(), order: TimerQueue::default() }
    }

    /// Creates or refreshes the tombstone for `id` at `incarnation`.
    ///
    /// Refreshing restarts the retention time. A tombstone is first created when a member dies. However, it
    /// is needed mainly later, after the member's record has been removed from the table.
    #[doc(alias = "insert")]
    pub(crate) fn bury(&mut self, id: NodeId, incarnation: u32, now: Instant) {
        let previous_incarnation = self.last(&id);
        if previous_incarnation.is_none() && self.entries.len() >= self.max {
            // A full set is empty only if the limit is zero.
            let Some(oldest) = self.order.pop() else { return };
            self.entries.remove(&oldest);
        }

        let last_incarnation = incarnation.max(previous_incarnation.unwrap_or(0));
        self.entries.insert(id.clone(), last_incarnation);
        self.order.set(id, now);
    }

    /// Returns the last incarnation of `id`, if it has a tombstone.
    pub(crate) fn last(&self, id: &NodeId) -> Option<u32> {
        self.entries.get(id).copied()
    }

    /// Returns `true` if `id` has a tombstone at `incarnation` or higher.
    pub(crate) fn covers(&self, id: &NodeId, incarnation: u32) -> bool {
        self.last(id).is_some_and(|last_incarnation| incarnation <= last_incarnation)
    }

    /// Removes the tombstones that are older than the retention time.
    pub(crate) fn expire(&mut self, now: Instant) {
        while let Some(oldest_time) = self.order.next_due()
            && now.saturating_duration_since(oldest_time) > self.retention
        {
            if let Some(id) = self.order.pop() {
                self.entries.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_covers_earlier_incarnations_and_no_later_ones() {
        let (mut entries, now, x) =
            (Tombstones::new(4, Duration::from_secs(9)), Instant::now(), NodeId::new("x", 1));
        entries.bury(x.clone(), 5, now);
        entries.bury(x.clone(), 3, now);
        assert!(entries.covers(&x, 5) && entries.covers(&x, 4) && !entries.covers(&x, 6));
        assert!(!entries.covers(&NodeId::new("x", 2), 1));
    }

    #[test]
    fn tombstone_that_is_renewed_lasts_from_then_on() {
        let (second, now, x) = (Duration::from_secs(1), Instant::now(), NodeId::new("x", 1));
        let mut entries = Tombstones::new(2, 9 * second);
        entries.bury(x.clone(), 5, now);
        entries.bury(NodeId::new("y", 1), 1, now + second);
        entries.bury(x.clone(), 5, now + 9 * second);
        entries.expire(now + 18 * second);
        assert!(entries.covers(&x, 5) && entries.entries.len() == 1);
        entries.bury(NodeId::new("z", 1), 1, now + 18 * second);
        entries.expire(now + 19 * second);
        assert!(!entries.covers(&x, 5) && entries.entries.len() == 1);
    }

    #[test]
    fn tombstones_are_bounded_in_number_and_in_time() {
        let (mut entries, now) = (Tombstones::new(4, Duration::from_secs(9)), Instant::now());
        for i in 0..100 {
            entries.bury(NodeId::new(format!("n{i}"), 0), 1, now + Duration::from_secs(i));
        }
        assert_eq!(entries.entries.len(), 4);
        assert!(entries.covers(&NodeId::new("n99", 0), 1));
        entries.expire(now + Duration::from_secs(107));
        assert_eq!(entries.entries.len(), 2);
        let mut none = Tombstones::new(0, Duration::ZERO);
        none.bury(NodeId::new("x", 0), 1, now);
        assert!(none.entries.is_empty());
    }
}
