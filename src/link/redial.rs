//! The reconnect backoff of a link.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use crate::internal::Backoff;

/// Upper bound of the random reconnection delay after the first failure. The bound doubles with each further
/// failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum delay between reconnection attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The backoff is reset if a connection stayed up for at least this long before it failed.
const RESET_AFTER: Duration = Duration::from_secs(10);

/// Exponential backoff with full jitter for reconnects. The jitter prevents senders that lost the same peer
/// from all reconnecting at the same time.
#[derive(Clone, Debug)]
pub struct RedialBackoff {
    /// The upper bound of the next random delay.
    bound: Backoff,
    due: Option<Instant>,
}

impl Default for RedialBackoff {
    fn default() -> Self {
        Self { bound: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), due: None }
    }
}

impl RedialBackoff {
    /// Returns the time of the next connection attempt, or `None` if no backoff is in progress.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Starts a backoff after a failed connection attempt or a lost connection. For a lost connection,
    /// `connected_at` is the time at which it was established. For a failed attempt, it is `None`.
    pub fn failed(&mut self, connected_at: Option<Instant>, now: Instant, rng: &mut impl Rng) {
        let was_stable =
            connected_at.is_some_and(|since| now.saturating_duration_since(since) >= RESET_AFTER);
        if was_stable {
            self.bound.reset();
        }

        let max_delay = self.bound.next_delay();
        let delay = max_delay.mul_f64(rng.random::<f64>());
        self.due = Some(now + delay);
    }

    /// Resets the backoff and makes any pending reconnection attempt due immediately. Call this when the peer
    /// is known to be reachable again.
    #[doc(alias = "reset")]
    pub fn hurry(&mut self, now: Instant) {
        self.bound.reset();
        self.due = self.due.map(|due| due.min(now));
    }

    /// Records that a connection attempt has started.
    pub fn begin(&mut self) {
        self.due = None;
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::Xoshiro256PlusPlus;

    use super::*;

    fn after_failures(failures: u32) -> RedialBackoff {
        let mut redial = RedialBackoff::default();
        for _ in 0..failures {
            redial.bound.next_delay();
        }
        redial
    }

    #[test]
    fn backoff_doubles_to_the_maximum_and_resets_after_a_stable_connection() {
        let (mut rng, start) = (Xoshiro256PlusPlus::seed_from_u64(1), Instant::now());
        let longest = |failures: u32, up: Option<Duration>, rng: &mut Xoshiro256PlusPlus| {
            let now = start + Duration::from_secs(100);
            let one = |_| {
                let mut redial = after_failures(failures);
                redial.failed(up.map(|up| now - up), now, rng);
                redial.due().unwrap() - now
            };
            (0..2000).map(one).max().unwrap().as_millis().next_multiple_of(50)
        };
        let all: Vec<_> = (0..9).map(|failures| longest(failures, None, &mut rng)).collect();
        assert_eq!(all, [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000]);
        assert_eq!(longest(8, Some(Duration::from_secs(9)), &mut rng), 5000);
        assert_eq!(longest(8, Some(RESET_AFTER), &mut rng), 100);
    }

    #[test]
    fn peer_that_is_seen_again_is_dialled_at_once() {
        let (mut rng, now) = (Xoshiro256PlusPlus::seed_from_u64(1), Instant::now());
        let mut redial = after_failures(9);
        redial.failed(None, now, &mut rng);
        redial.hurry(now);
        assert_eq!(redial.due(), Some(now));
        redial.begin();
        assert_eq!(redial.due(), None);
    }
}
