//! The longest recent stall of the node's thread. A stall is a time during which one actor or task keeps that thread.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;

/// How long a stall is reported. This covers the usual scrape intervals.
const WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct RecentStalls {
    /// The recent stalls that are longer than all later stalls, oldest first. The oldest is therefore the longest.
    stalls: Mutex<VecDeque<Stall>>,
}

#[derive(Debug)]
struct Stall {
    duration: Duration,
    ended_at: Instant,
}

impl Stall {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.ended_at + WINDOW
    }
}

impl RecentStalls {
    pub(crate) fn record(&self, duration: Duration, now: Instant) {
        let mut stalls = lock(&self.stalls);
        // Forget the shorter and equal stalls. They expire before the new stall, so none can be the longest again.
        stalls.retain(|earlier| earlier.duration > duration && earlier.is_recent(now));
        stalls.push_back(Stall { duration, ended_at: now });
    }

    pub(crate) fn longest(&self, now: Instant) -> Duration {
        let stalls = lock(&self.stalls);
        let longest = stalls.iter().find(|stall| stall.is_recent(now));
        longest.map_or(Duration::ZERO, |stall| stall.duration)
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
