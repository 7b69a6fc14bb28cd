//! Remembers what has just happened on this replica. It uses the monotonic clock, so clock skew has no effect.

use std::collections::{HashSet, VecDeque};
use std::hash::Hash;
use std::sync::Mutex;
use std::time::Duration;

use actix_memberlist::internal::lock;
use tokio::time::Instant;

/// The number of events beyond which the oldest are forgotten early. The default budget for revocations allows 75
/// events a second.
const MAX_EVENTS: usize = 1 << 14;

pub(super) struct Recent<T> {
    period: Duration,
    events: Mutex<Events<T>>,
}

struct Events<T> {
    all: HashSet<T>,
    by_age: VecDeque<(Instant, T)>,
}

impl<T: Copy + Eq + Hash> Recent<T> {
    pub(super) fn new(period: Duration) -> Self {
        let events = Events { all: HashSet::new(), by_age: VecDeque::new() };
        Self { period, events: Mutex::new(events) }
    }

    pub(super) fn insert(&self, event: T) {
        let mut events = lock(&self.events);
        events.forget_old(self.period);
        if events.all.insert(event) {
            events.by_age.push_back((Instant::now(), event));
        }
    }

    pub(super) fn contains(&self, event: T) -> bool {
        let mut events = lock(&self.events);
        events.forget_old(self.period);
        events.all.contains(&event)
    }
}

impl<T: Copy + Eq + Hash> Events<T> {
    fn forget_old(&mut self, period: Duration) {
        while let Some(&(time, event)) = self.by_age.front()
            && (time.elapsed() >= period || self.by_age.len() > MAX_EVENTS)
        {
            self.by_age.pop_front();
            self.all.remove(&event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_event_is_forgotten_after_the_period_or_beyond_the_limit() {
        let recent = Recent::new(Duration::from_secs(10));
        (0..MAX_EVENTS).for_each(|event| recent.insert(event));
        assert!(recent.contains(0));
        recent.insert(MAX_EVENTS);
        assert!(!recent.contains(0));

        tokio::time::advance(Duration::from_secs(9)).await;
        assert!(recent.contains(1));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!recent.contains(1));
    }
}
