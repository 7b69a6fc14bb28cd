//! Estimates the clock of a link's peer.
//!
//! A request's deadline is sent as a time on the peer's clock. Even if the request is delayed in transit, it
//! therefore does not start after its deadline.

use std::time::{Duration, Instant};

/// Two clocks are assumed to drift apart by at most `1 / DRIFT` of the elapsed time. This allows each clock
/// to run up to 0.05 % fast or slow.
const DRIFT: u64 = 1000;

/// A lower bound on the current value of a peer's clock, in milliseconds. The real value may be higher,
/// because each clock reading takes time to reach this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    reading: u64,
    /// The local time at which the reading of the peer's clock arrived.
    at: Instant,
}

impl PeerClock {
    /// Creates an estimate from the first reading of the peer's clock. `at` is the local time at which the
    /// reading arrived.
    pub(super) fn new(reading: u64, at: Instant) -> Self {
        Self { reading, at }
    }

    /// Returns a lower bound on the value of the peer's clock at the local time `time`.
    pub(super) fn at(&self, time: Instant) -> u64 {
        match time.checked_duration_since(self.at) {
            Some(since) => {
                let nanos = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
                self.reading.saturating_add((nanos - nanos / DRIFT) / 1_000_000)
            }
            None => self.reading.saturating_sub((self.at - time).as_micros().div_ceil(1000) as u64),
        }
    }

    /// Updates the estimate with a reading of the peer's clock. The reading must come from the reply to a
    /// ping.
    ///
    /// The peer's clock may have stopped while the peer's host was suspended, so the previous estimate may be
    /// wrong. It is therefore clamped to the range of values that the new reading allows.
    pub(super) fn update(&mut self, reading: u64, at: Instant, round_trip: Duration) {
        let latest = reading.saturating_add(round_trip.as_millis() as u64 + 1);
        *self = Self { reading: self.at(at).clamp(reading, latest), at };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_clock_is_never_ahead_and_at_most_a_round_trip_behind() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        // The peer's clock reads 5,000 at the start. Each reading arrives after a delay.
        let mut clock = PeerClock::new(5000, start + ms(300));
        assert_eq!((clock.at(start + ms(300)), clock.at(start + ms(1300))), (5000, 5999));
        assert_eq!(clock.at(start + ms(200)), 4900);
        clock.update(15_000, start + ms(10_002), ms(4));
        assert_eq!(clock.at(start + ms(10_002)), 15_000, "a fast reading should improve the bound");
        clock.update(25_000, start + ms(20_500), ms(900));
        assert_eq!(clock.at(start + ms(20_500)), 25_487, "a slow reading should barely change the bound");
        clock.update(25_100, start + ms(30_000), ms(4));
        assert_eq!(clock.at(start + ms(30_000)), 25_105, "the bound should account for a suspended host");
    }
}
