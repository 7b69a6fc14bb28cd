//! The longest recent stall of the node's thread.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;

/// How long a stall is reported. This covers the usual scrape intervals.
const WINDOW: Duration = Duration::from_secs(60);

/// The recent stalls that no later stall has exceeded, with the times at which they ended. The oldest is therefore
/// the longest.
#[derive(Debug, Default)]
pub(crate) struct RecentStalls(Mutex<VecDeque<(Instant, Duration)>>);

impl RecentStalls {
    pub(crate) fn record(&self, duration: Duration, now: Instant) {
        let mut stalls = lock(&self.0);
        stalls.retain(|(at, earlier)| *earlier > duration && now < *at + WINDOW);
        stalls.push_back((now, duration));
    }

    pub(crate) fn longest(&self, now: Instant) -> Duration {
        lock(&self.0)
            .iter()
            .find(|(at, _)| now < *at + WINDOW)
            .map_or(Duration::ZERO, |(_, longest)| *longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_stall_is_reported_for_one_minute() {
        let (stalls, start) = (RecentStalls::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for (second, millis) in [(0, 5), (10, 300), (20, 7), (30, 40), (40, 2)] {
            stalls.record(Duration::from_millis(millis), at(second));
        }
        let longest = [40, 69, 70, 90, 100].map(|second| stalls.longest(at(second)).as_millis());
        assert_eq!(longest, [300, 300, 40, 2, 0]);
    }
}
