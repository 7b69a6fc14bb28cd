//! Backoff for anti-entropy.
//!
//! If a node's view differs from its peers' views, the node has missed updates, so it starts a push/pull. The
//! first exchange is immediate. Later exchanges back off as long as they deliver no updates.
//!
//! The backoff is needed because some differences are permanent. For example, an application may reject a
//! member. Or two nodes with the same name may have joined opposite sides of a partition.

use std::time::{Duration, Instant};

use crate::config::Config;
use crate::internal::Backoff;

/// The minimum delay between two anti-entropy exchanges is `push_pull_interval` divided by this number.
const MIN_DELAY_DIVISOR: u32 = 6;

/// Exponential backoff for the push/pull exchanges that a view mismatch triggers.
#[derive(Debug)]
pub struct AntiEntropyBackoff {
    /// Earliest time at which the next anti-entropy push/pull may start.
    next: Instant,
    /// Minimum delay between the next anti-entropy push/pull and the one after it.
    wait: Backoff,
}

impl AntiEntropyBackoff {
    /// Creates a backoff that allows the first exchange immediately.
    pub fn new(config: &Config, now: Instant) -> Self {
        Self { next: now, wait: initial_backoff(config) }
    }

    /// Returns `true` if an anti-entropy push/pull may start now, and in that case advances the backoff.
    ///
    /// The delay doubles with each exchange, from a sixth of `push_pull_interval` up to the [interval of the
    /// periodic push/pull](Config::push_pull_pace).
    pub fn begins(&mut self, config: &Config, member_count: usize, now: Instant) -> bool {
        if now < self.next {
            return false;
        }

        self.wait.set_max(config.push_pull_pace(member_count));
        let delay = self.wait.next_delay();
        self.next = now + delay;
        true
    }

    /// Resets the backoff. Call this when a push/pull has delivered missed updates, because another push/pull
    /// may deliver more.
    pub fn helped(&mut self, config: &Config, now: Instant) {
        self.wait = initial_backoff(config);
        self.next = self.next.min(now + shortest_pause(config));
    }
}

fn initial_backoff(config: &Config) -> Backoff {
    Backoff::new(shortest_pause(config), config.push_pull_interval)
}

/// Returns the minimum delay between two anti-entropy exchanges.
pub fn shortest_pause(config: &Config) -> Duration {
    config.push_pull_interval / MIN_DELAY_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unhelpful_exchanges_back_off_to_the_periodic_interval() {
        let (config, start) = (Config::lan(), Instant::now());
        let mut backoff = AntiEntropyBackoff::new(&config, start);
        let begun = |backoff: &mut AntiEntropyBackoff, from: u64, seconds: u64| {
            let at = |second: &u64| backoff.begins(&config, 200, start + Duration::from_secs(*second));
            (from..from + seconds).filter(at).collect::<Vec<_>>()
        };
        // With 200 members, the periodic push/pull runs every two minutes.
        assert_eq!(begun(&mut backoff, 0, 500), [0, 5, 15, 35, 75, 155, 275, 395]);
        // The last exchange, started at 395 s, turns out to deliver updates.
        backoff.helped(&config, start + Duration::from_secs(500));
        assert_eq!(begun(&mut backoff, 501, 30), [505, 510, 520]);
    }
}
