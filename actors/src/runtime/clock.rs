//! The node's monotonic clock, which tests can pause.

use std::time::{Duration, Instant};

/// The limit for durations that are added to an instant, which avoids an overflow.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Returns the current time of tokio's clock, which a test may have paused.
#[inline]
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns whether a test has paused the clock of the current runtime, which tokio does not report. Prefer
/// [`is_clock_paused`](crate::internal::is_clock_paused), which usually knows that already.
pub(crate) fn is_paused() -> bool {
    // Enough for a clock with steps of 10 ms. The limit is for simulators that also stop the system's clock.
    const MAX_READINGS: usize = 1 << 22;

    // Wait until the system's clock has advanced, and check whether tokio's clock has advanced too.
    let tokio_start = now();
    let system_start = Instant::now();
    for _ in 0..MAX_READINGS {
        if Instant::now() > system_start {
            break;
        }
    }
    now() == tokio_start
}

/// Returns the instant that is `duration` from now. The duration is capped at 30 years.
pub fn after(duration: Duration) -> Instant {
    now() + duration.min(MAX_DURATION)
}

/// The clock whose readings a node sends to its peers. It counts milliseconds since the node started.
pub(crate) struct NodeClock {
    started_at: Instant,
}

impl NodeClock {
    pub(crate) fn start() -> Self {
        Self { started_at: now() }
    }

    /// Returns the milliseconds since the node started.
    pub(crate) fn read(&self) -> u64 {
        now().saturating_duration_since(self.started_at).as_millis() as u64
    }

    /// Returns the instant at which the clock shows `reading`.
    #[inline]
    pub(crate) fn instant_of(&self, reading: u64) -> Instant {
        self.started_at + Duration::from_millis(reading).min(MAX_DURATION)
    }
}
