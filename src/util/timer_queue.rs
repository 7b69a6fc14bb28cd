//! A timer queue with one timer per key.

use std::time::Instant;

use crate::internal::{SortedMap, SortedSet};

/// A queue of timers ordered by deadline, with at most one timer per key. Timers with equal deadlines are
/// ordered by key.
#[derive(Clone, Debug)]
pub struct TimerQueue<K> {
    timers: SortedMap<K, Instant>,
    order: SortedSet<(Instant, K)>,
}

impl<K> Default for TimerQueue<K> {
    fn default() -> Self {
        Self { timers: SortedMap::new(), order: SortedSet::new() }
    }
}

impl<K: Ord + Clone> TimerQueue<K> {
    /// Sets the timer for `key`, replacing any existing timer.
    pub fn set(&mut self, key: K, at: Instant) {
        if let Some(before) = self.timers.insert(key.clone(), at) {
            self.order.remove(&(before, key.clone()));
        }
        self.order.insert((at, key));
    }

    /// Cancels the timer of `key`.
    pub fn cancel(&mut self, key: &K) {
        if let Some(at) = self.timers.remove(key) {
            self.order.remove(&(at, key.clone()));
            self.shrink();
        }
    }

    /// Returns the deadline for `key`, if it has a timer.
    pub fn get(&self, key: &K) -> Option<Instant> {
        self.timers.get(key).copied()
    }

    /// Returns the number of timers.
    pub fn len(&self) -> usize {
        self.timers.len()
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    /// Returns the earliest deadline.
    pub fn next_due(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Returns the key of the earliest timer, whether or not it is due.
    pub fn first(&self) -> Option<&K> {
        self.order.first().map(|(_, key)| key)
    }

    /// Returns the key of the earliest timer if it is due at `now`.
    pub fn first_due(&self, now: Instant) -> Option<&K> {
        self.order.first().filter(|(at, _)| *at <= now).map(|(_, key)| key)
    }

    /// Removes the earliest timer and returns its key, if it is due at `now`.
    pub fn pop_due(&mut self, now: Instant) -> Option<K> {
        self.first_due(now)?;
        self.pop()
    }

    /// Removes the earliest timer and returns its key, whether or not it is due.
    pub fn pop(&mut self) -> Option<K> {
        let (_, key) = self.order.pop_first()?;
        self.timers.remove(&key);
        self.shrink();
        Some(key)
    }

    /// Frees the queue's memory if the queue is empty. An emptied map would otherwise keep one
    /// allocation. That memory adds up, because most queues are empty in an idle cluster.
    fn shrink(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn timers_fire_in_order_once_per_key() {
        let (mut timers, start) = (TimerQueue::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (key, second) in [("b", 2), ("a", 2), ("c", 1), ("d", 9), ("d", 3), ("e", 1)] {
            timers.set(key, at(second));
        }
        timers.cancel(&"e");
        assert_eq!((timers.len(), timers.next_due()), (4, Some(at(1))));
        assert_eq!((timers.pop_due(start), timers.first_due(at(1))), (None, Some(&"c")));
        let due: Vec<_> = std::iter::from_fn(|| timers.pop_due(at(2))).collect();
        assert_eq!(due, ["c", "a", "b"]);
        assert_eq!((timers.get(&"d"), timers.get(&"c")), (Some(at(3)), None));
        assert_eq!((timers.pop(), timers.pop(), timers.next_due()), (Some("d"), None, None));
    }
}
