//! The node's monotonic clock, which tests can pause.

use std::time::{Duration, Instant};

/// The limit for durations that are added to an instant, which avoids an overflow.
pub(crate) const FAR: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Returns the current time of tokio's clock, which a test may have paused.
#[inline]
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns whether a test has paused the clock of the current runtime, which tokio does not report. Prefer
/// [`is_clock_paused`](crate::internal::is_clock_paused), which usually knows the answer.
pub(crate) fn is_paused() -> bool {
    // Enough for a clock with steps of 10 ms. The limit is for simulators that also stop the system's clock.
    const MAX_READINGS: usize = 1 << 22;

    let before = now();
    let real = Instant::now();
    let _ = (0..MAX_READINGS).find(|_| Instant::now() > real);
    now() == before
}

/// Returns the instant that is `time` from now. The duration is capped at 30 years.
pub fn after(time: Duration) -> Instant {
    now() + time.min(FAR)
}

/// The clock whose readings a node sends to its peers. It counts milliseconds since the node started.
pub(crate) struct NodeClock(Instant);

impl NodeClock {
    pub(crate) fn start() -> Self {
        Self(now())
    }

    /// Returns the milliseconds since the node started.
    pub(crate) fn read(&self) -> u64 {
        now().saturating_duration_since(self.0).as_millis() as u64
    }

    /// Returns the instant at which the clock shows `reading`.
    #[inline]
    pub(crate) fn instant_of(&self, reading: u64) -> Instant {
        self.0 + Duration::from_millis(reading).min(FAR)
    }
}
