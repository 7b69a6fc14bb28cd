//! The back-off of anti-entropy. A node whose view differs from that of other members has missed
//! updates, and starts a push/pull: at once, and then less and less often if that does not help.
//!
//! Some differences stay, as when an application refuses a member, or two halves of a cluster each
//! have a node of one name. They must not make all nodes exchange states for ever.

use std::time::{Duration, Instant};

use crate::config::Config;

old_names!(sync::anti_entropy);

/// The back-off between the exchanges that a difference between two members' views causes.
#[derive(Debug)]
pub struct AntiEntropyBackoff {
    /// The earliest time of the next exchange.
    next: Instant,
    /// The pause between the next exchange and the one after it.
    wait: Duration,
}

impl AntiEntropyBackoff {
    /// A back-off that allows the first exchange at once.
    pub fn new(config: &Config, now: Instant) -> Self {
        Self { next: now, wait: shortest_pause(config) }
    }

    /// Whether an exchange may start now; if so, it counts as started. Each one waits twice as long
    /// as the one before, from a sixth of `push_pull_interval` up to the
    /// [pace](Config::push_pull_pace) of regular exchanges.
    pub fn begins(&mut self, config: &Config, members: usize, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + self.wait;
        self.wait = (2 * self.wait).min(config.push_pull_pace(members));
        true
    }

    /// Notes that an exchange has brought updates, so that another one soon may bring more.
    pub fn helped(&mut self, config: &Config, now: Instant) {
        self.wait = shortest_pause(config);
        self.next = self.next.min(now + self.wait);
    }
}

/// The shortest pause between two exchanges that a node begins because it has missed updates.
pub fn shortest_pause(config: &Config) -> Duration {
    config.push_pull_interval / 6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exchanges_that_do_not_help_become_as_rare_as_the_others_are() {
        let (config, start) = (Config::lan(), Instant::now());
        let mut settling = AntiEntropyBackoff::new(&config, start);
        let begun = |settling: &mut AntiEntropyBackoff, from: u64, seconds: u64| {
            let at = |second: &u64| settling.begins(&config, 200, start + Duration::from_secs(*second));
            (from..from + seconds).filter(at).collect::<Vec<_>>()
        };
        // 200 members exchange states every two minutes.
        assert_eq!(begun(&mut settling, 0, 500), [0, 5, 15, 35, 75, 155, 275, 395]);
        // The last exchange, at 395 s, brings updates a little later.
        settling.helped(&config, start + Duration::from_secs(500));
        assert_eq!(begun(&mut settling, 501, 30), [505, 510, 520]);
    }
}
