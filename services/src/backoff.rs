//! The delay before a job or a host of keyed actors is restarted.

use std::time::Duration;

/// Exponential backoff for restarts. The delay doubles with each failure. It is reset once the job or host
/// has stayed up for as long as the maximum delay.
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    pub(crate) fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// Returns how long to wait before restarting a job or host that failed after running for `uptime`.
    pub(crate) fn after_failure(&mut self, uptime: Duration) -> Duration {
        let delay = if uptime >= self.max { self.first } else { self.next };
        self.next = (delay * 2).min(self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum_and_is_reset_by_a_long_run() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let delays =
            [0, 0, 0, 4, 5, 0].map(|uptime| backoff.after_failure(Duration::from_secs(uptime)).as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 1, 2]);
    }
}
