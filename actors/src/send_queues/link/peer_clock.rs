//! An estimate of the clock of a link's peer. The deadline of a request is sent as a time of that
//! clock, so that a request that was delayed on its way does not begin late.

use std::time::{Duration, Instant};

/// The part of a span by which two clocks may measure it differently: each runs up to 0.5 ‰ fast or
/// slow.
const DRIFT: u32 = 1000;

/// A lower bound of a peer's clock, in milliseconds. The clock may show more: each reading was on
/// its way for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerClock {
    shown: u64,
    /// The time at which that reading arrived.
    at: Instant,
}

impl PeerClock {
    /// The clock of a peer whose first reading has just arrived.
    pub(super) fn new(shown: u64, at: Instant) -> Self {
        Self { shown, at }
    }

    /// The lower bound at that time.
    pub(super) fn at(&self, time: Instant) -> u64 {
        let since = time.saturating_duration_since(self.at);
        let before = self.at.saturating_duration_since(time);
        let (since, before) = ((since - since / DRIFT).as_millis(), before.as_micros().div_ceil(1000));
        self.shown.saturating_add(since as u64).saturating_sub(before as u64)
    }

    /// Applies a reading that came with the answer to a ping. The old bound is kept as far as the
    /// reading allows: a clock that stood still while its machine was suspended shows less.
    pub(super) fn update(&mut self, shown: u64, at: Instant, round_trip: Duration) {
        let latest = shown.saturating_add(round_trip.as_millis() as u64 + 1);
        *self = Self { shown: self.at(at).clamp(shown, latest), at };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_clock_is_never_ahead_and_at_most_a_round_trip_behind() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        // The clock shows 5,000 at the start. Each reading takes a while to arrive.
        let mut clock = PeerClock::new(5000, start + ms(300));
        assert_eq!((clock.at(start + ms(300)), clock.at(start + ms(1300))), (5000, 5999));
        assert_eq!(clock.at(start + ms(200)), 4900);
        clock.update(15_000, start + ms(10_002), ms(4));
        assert_eq!(clock.at(start + ms(10_002)), 15_000, "a quick word is better");
        clock.update(25_000, start + ms(20_500), ms(900));
        assert_eq!(clock.at(start + ms(20_500)), 25_487, "a slow one changes little");
        clock.update(25_100, start + ms(30_000), ms(4));
        assert_eq!(clock.at(start + ms(30_000)), 25_105, "the machine was suspended");
    }
}
