//! The monotonic clock of the admin routes.

use std::time::{Duration, Instant};

/// Returns the time on the clock that the node uses, which is virtual in tests.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns the time that has passed since `start`.
pub(crate) fn since(start: Instant) -> Duration {
    now().saturating_duration_since(start)
}
