//! Remembers what has just happened on this replica. It uses the monotonic clock, so clock skew has no effect.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Mutex;
use std::time::Duration;

use actix_memberlist::internal::lock;
use tokio::time::Instant;

/// The number of events beyond which the oldest are forgotten early. The default budget for revocations allows 75
/// events a second.
const MAX_EVENTS: usize = 1 << 14;

/// The events of type `T` that have happened within the last `period`, each with details of type `D`.
pub(super) struct Recent<T, D = ()> {
    period: Duration,
    events: Mutex<Events<T, D>>,
}

struct Events<T, D> {
    details: HashMap<T, D>,
    /// When each event first happened, oldest first.
    by_age: VecDeque<(Instant, T)>,
}

impl<T: Copy + Eq + Hash, D: Copy> Recent<T, D> {
    pub(super) fn new(period: Duration) -> Self {
        let events = Events { details: HashMap::new(), by_age: VecDeque::new() };
        Self { period, events: Mutex::new(events) }
    }

    pub(super) fn insert_with(&self, event: T, details: D) {
        let mut events = lock(&self.events);
        events.forget_old(self.period);

        let is_new = events.details.insert(event, details).is_none();
        if is_new {
            events.by_age.push_back((Instant::now(), event));
        }
    }

    pub(super) fn get(&self, event: T) -> Option<D> {
        let mut events = lock(&self.events);
        events.forget_old(self.period);
        events.details.get(&event).copied()
    }
}

impl<T: Copy + Eq + Hash> Recent<T> {
    pub(super) fn insert(&self, event: T) {
        self.insert_with(event, ());
    }

    pub(super) fn contains(&self, event: T) -> bool {
        self.get(event).is_some()
    }
}

impl<T: Copy + Eq + Hash, D> Events<T, D> {
    fn forget_old(&mut self, period: Duration) {
        while let Some(&(time, event)) = self.by_age.front()
            && (time.elapsed() >= period || self.by_age.len() > MAX_EVENTS)
        {
            self.by_age.pop_front();
            self.details.remove(&event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_event_is_forgotten_after_the_period_or_beyond_the_limit() {
        let recent = Recent::new(Duration::from_secs(10));
        for event in 0..MAX_EVENTS {
            recent.insert(event);
        }
        assert!(recent.contains(0));
        recent.insert(MAX_EVENTS);
        assert!(!recent.contains(0));

        tokio::time::advance(Duration::from_secs(9)).await;
        assert!(recent.contains(1));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!recent.contains(1));
    }
}
