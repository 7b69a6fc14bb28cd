//! Exponential backoff.

use std::time::Duration;

/// A delay that doubles with each failure, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff whose first delay is `first`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// Returns how long to wait after a failure, and doubles the following delay.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }

    /// Returns how long to wait before restarting something that failed after running for `uptime`. An uptime
    /// as long as the maximum delay resets the backoff.
    pub fn restart_delay(&mut self, uptime: Duration) -> Duration {
        if uptime >= self.max {
            self.reset();
        }
        self.next_delay()
    }

    /// Returns the delay after a number of doublings, for callers that count their failures themselves.
    pub fn delay_after(&self, doublings: u32) -> Duration {
        let factor = 2u32.saturating_pow(doublings);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Changes the maximum, which also applies to the next delay.
    pub fn set_max(&mut self, max: Duration) {
        self.max = max;
        self.next = self.next.min(max);
    }

    /// Returns to the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

    #[test]
    fn delay_doubles_up_to_the_maximum_and_is_reset_by_a_long_run() {
        let mut backoff = BACKOFF;
        let delays =
            [0, 0, 0, 4, 5, 0].map(|uptime| backoff.restart_delay(Duration::from_secs(uptime)).as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 1, 2]);
    }

    #[test]
    fn lower_maximum_shortens_the_next_delay() {
        let mut backoff = BACKOFF;
        assert_eq!([(); 3].map(|()| backoff.next_delay().as_secs()), [1, 2, 4]);
        backoff.set_max(Duration::from_secs(3));
        assert_eq!([(); 2].map(|()| backoff.next_delay().as_secs()), [3, 3]);
    }

    #[test]
    fn delays_do_not_overflow() {
        assert_eq!(
            [0, 2, 3, u32::MAX].map(|doublings| BACKOFF.delay_after(doublings).as_secs()),
            [1, 4, 5, 5]
        );
        let mut backoff = Backoff::new(Duration::MAX, Duration::MAX);
        assert_eq!([(); 2].map(|()| backoff.next_delay()), [Duration::MAX; 2]);
    }
}
