//! The clock of a node: real time, or a test's.

use std::time::{Duration, Instant};

/// The current time of tokio's clock, which a test may have paused.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The moment after `time`, or one in 30 years if it is later than that: clocks overflow.
pub(crate) fn after(time: Duration) -> Instant {
    const FAR: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
    now() + time.min(FAR)
}

/// The clock whose time a node sends to its peers: the milliseconds since its start.
pub(crate) struct NodeClock(Instant);

impl NodeClock {
    pub(crate) fn start() -> Self {
        Self(now())
    }

    /// The milliseconds since its start.
    pub(crate) fn read(&self) -> u64 {
        now().saturating_duration_since(self.0).as_millis() as u64
    }

    /// The time that is left until it shows `until`, in whole milliseconds.
    pub(crate) fn left(&self, until: u64) -> u32 {
        let left = Duration::from_millis(until).saturating_sub(now().saturating_duration_since(self.0));
        u32::try_from(left.as_millis()).unwrap_or(u32::MAX)
    }
}
