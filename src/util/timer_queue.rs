//! A timer queue with one timer per key.

use std::time::Instant;

use crate::internal::{SortedMap, SortedSet};

/// A queue of timers ordered by deadline, with at most one timer per key. Timers with equal deadlines are
/// ordered by key.
#[derive(Clone, Debug)]
pub struct TimerQueue<K> {
    /// The deadline of each key.
    timers: SortedMap<K, Instant>,
    /// The same timers, earliest first.
    order: SortedSet<(Instant, K)>,
}

impl<K> Default for TimerQueue<K> {
    fn default() -> Self {
        Self { timers: SortedMap::new(), order: SortedSet::new() }
    }
}

impl<K: Ord + Clone> TimerQueue<K> {
    /// Sets the timer for `key`, replacing any existing timer.
    pub fn set(&mut self, key: K, deadline: Instant) {
        if let Some(old_deadline) = self.timers.insert(key.clone(), deadline) {
            self.order.remove(&(old_deadline, key.clone()));
        }
        self.order.insert((deadline, key));
    }

    /// Cancels the timer of `key`.
    pub fn cancel(&mut self, key: &K) {
        if let Some(deadline) = self.timers.remove(key) {
            self.order.remove(&(deadline, key.clone()));
            self.free_if_empty();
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
        self.order.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the key of the earliest timer, whether or not it is due.
    pub fn first(&self) -> Option<&K> {
        self.order.first().map(|(_, key)| key)
    }

    /// Returns the key of the earliest timer if it is due at `now`.
    pub(crate) fn first_due(&self, now: Instant) -> Option<&K> {
        self.order.first().filter(|(deadline, _)| *deadline <= now).map(|(_, key)| key)
    }

    /// Removes the earliest timer and returns its key, if it is due at `now`.
    pub fn pop_due(&mut self, now: Instant) -> Option<K> {
        let is_due = self.first_due(now).is_some();
        if is_due { self.pop() } else { None }
    }

    /// Removes the earliest timer and returns its key, whether or not it is due.
    pub fn pop(&mut self) -> Option<K> {
        let (_, key) = self.order.pop_first()?;
        self.timers.remove(&key);
        self.free_if_empty();
        Some(key)
    }

    /// Frees the queue's memory if the queue is empty. An emptied map would otherwise keep one
    /// allocation. That memory adds up, because most queues are empty in an idle cluster.
    fn free_if_empty(&mut self) {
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
