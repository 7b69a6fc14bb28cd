//! The timer queue: one timer for each key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// Timers in the order in which they are due, one for each key. Those due at the same moment are in
/// the order of their keys.
#[derive(Clone, Debug)]
pub struct TimerQueue<K> {
    timers: BTreeMap<K, Instant>,
    order: BTreeSet<(Instant, K)>,
}

impl<K> Default for TimerQueue<K> {
    fn default() -> Self {
        Self { timers: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<K: Ord + Clone> TimerQueue<K> {
    /// Sets the timer of `key`, and replaces the one that it has.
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

    /// When the timer of `key` is due, if it has one.
    pub fn get(&self, key: &K) -> Option<Instant> {
        self.timers.get(key).copied()
    }

    /// The number of timers.
    pub fn len(&self) -> usize {
        self.timers.len()
    }

    /// Whether there is no timer.
    pub fn is_empty(&self) -> bool {
        self.timers.is_empty()
    }

    /// When the first timer is due.
    pub fn next_due(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// The key of the first timer, due or not.
    pub fn first(&self) -> Option<&K> {
        self.order.first().map(|(_, key)| key)
    }

    /// The key of the first timer, if that is due at `now`.
    pub fn first_due(&self, now: Instant) -> Option<&K> {
        self.order.first().filter(|(at, _)| *at <= now).map(|(_, key)| key)
    }

    /// Takes the first timer out if it is due at `now`.
    pub fn pop_due(&mut self, now: Instant) -> Option<K> {
        self.first_due(now)?;
        self.pop()
    }

    /// Takes the first timer out, due or not.
    pub fn pop(&mut self) -> Option<K> {
        let (_, key) = self.order.pop_first()?;
        self.timers.remove(&key);
        self.shrink();
        Some(key)
    }

    /// Frees the memory of an empty queue. An emptied map keeps a node of eleven places, and in a
    /// calm cluster most queues are empty.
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
    fn timers_come_when_they_are_due_one_for_each_key() {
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
