//! Estimates the clock of a link's peer.
//!
//! A request's deadline is sent as a time on the peer's clock. Even if the request is delayed in transit, it
//! therefore does not start after its deadline. The peer reports its clock after each handshake and in each response to
//! a ping.

use std::time::{Duration, Instant};

/// Two clocks are assumed to drift apart by at most `1 / DRIFT_DIVISOR` of the elapsed time. This allows each clock
/// to run up to 0.05 % fast or slow.
const DRIFT_DIVISOR: u64 = 1000;

const NANOS_PER_MILLI: u64 = 1_000_000;
const MICROS_PER_MILLI: u128 = 1000;

/// A lower bound on the current value of a peer's clock, in milliseconds. The real value may be higher,
/// because each clock reading takes time to reach this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    reading: u64,
    /// The local time at which the reading of the peer's clock arrived.
    received_at: Instant,
}

impl PeerClock {
    /// Creates an estimate from the first reading of the peer's clock.
    pub(super) fn new(reading: u64, received_at: Instant) -> Self {
        Self { reading, received_at }
    }

    /// Returns a lower bound on the value of the peer's clock at the local time `time`.
    pub(super) fn reading_at(&self, time: Instant) -> u64 {
        let Some(elapsed) = time.checked_duration_since(self.received_at) else {
            // `time` precedes the reading. Rounding up keeps the result a lower bound.
            let millis_before = (self.received_at - time).as_micros().div_ceil(MICROS_PER_MILLI);
            return self.reading.saturating_sub(millis_before as u64);
        };

        let elapsed_nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        let min_elapsed_on_peer = elapsed_nanos - elapsed_nanos / DRIFT_DIVISOR;
        self.reading.saturating_add(min_elapsed_on_peer / NANOS_PER_MILLI)
    }

    /// Updates the estimate with a reading of the peer's clock. The reading must come from the response to a
    /// ping.
    ///
    /// The peer's clock may have stopped while the peer's host was suspended, so the previous estimate may be
    /// wrong. It is therefore clamped to the range of values that the new reading allows.
    pub(super) fn update(&mut self, reading: u64, received_at: Instant, round_trip: Duration) {
        // The reading is at most one round trip old, rounded up to the next millisecond.
        let max_age = round_trip.as_millis() as u64 + 1;
        let highest_possible = reading.saturating_add(max_age);

        let previous_estimate = self.reading_at(received_at);
        *self = Self { reading: previous_estimate.clamp(reading, highest_possible), received_at };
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
        assert_eq!((clock.reading_at(start + ms(300)), clock.reading_at(start + ms(1300))), (5000, 5999));
        assert_eq!(clock.reading_at(start + ms(200)), 4900);
        clock.update(15_000, start + ms(10_002), ms(4));
        assert_eq!(clock.reading_at(start + ms(10_002)), 15_000, "a fast reading should improve the bound");
        clock.update(25_000, start + ms(20_500), ms(900));
        assert_eq!(
            clock.reading_at(start + ms(20_500)),
            25_487,
            "a slow reading should barely change the bound"
        );
        clock.update(25_100, start + ms(30_000), ms(4));
        assert_eq!(
            clock.reading_at(start + ms(30_000)),
            25_105,
            "the bound should account for a suspended host"
        );
    }
}
