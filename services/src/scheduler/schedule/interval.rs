//! Schedules that occur at the multiples of an interval.

use std::fmt;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use super::END_OF_CALENDAR;
use super::error::Problem;

const DAY_MILLIS: u128 = 86_400_000;
const MIN_MILLIS: u128 = 100;
/// The maximum interval (100 years), in milliseconds.
const MAX_MILLIS: u128 = 36_525 * DAY_MILLIS;

/// The interval of a schedule. The value is not validated on construction, and an out-of-range interval has
/// no occurrences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Interval {
    millis: u128,
}

impl Interval {
    pub(super) fn new(interval: Duration) -> Self {
        Self { millis: interval.as_millis() }
    }

    pub(super) fn parse(text: &str) -> Result<Self, Problem> {
        // Not humantime, which reads the `M` in `1H30M` as months, and panics on some large values.
        let span: Span = text.to_ascii_lowercase().parse().map_err(|_| Problem::MalformedInterval)?;
        // Only months and years have no fixed length.
        let duration =
            span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| Problem::IntervalInMonths)?;
        let interval = Self::new(duration.try_into().map_err(|_| Problem::IntervalOutOfRange)?);
        interval.check()?;
        Ok(interval)
    }

    pub(super) fn check(self) -> Result<(), Problem> {
        self.period().map(drop).ok_or(Problem::IntervalOutOfRange)
    }

    pub(super) fn after(self, time: u64) -> Option<u64> {
        let period = self.period()?;
        (time / period + 1).checked_mul(period).filter(|&next| next <= END_OF_CALENDAR)
    }

    pub(super) fn count(self, after: u64, until: u64) -> u64 {
        self.period().map_or(0, |period| (until / period).saturating_sub(after / period))
    }

    pub(super) fn nth_latest(self, after: u64, until: u64, n: u32) -> Option<u64> {
        let period = self.period()?;
        let index = (until / period + 1).checked_sub(n.into())?;
        Some(index * period).filter(|&time| time > after)
    }

    fn period(self) -> Option<u64> {
        u64::try_from(self.millis).ok().filter(|_| (MIN_MILLIS..=MAX_MILLIS).contains(&self.millis))
    }
}

// Implemented by hand because this is a stored format, which must not change with a dependency.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.millis == 0 { "@every 0s" } else { "@every" })?;
        let mut rest = self.millis;
        for (unit, millis) in [("d", DAY_MILLIS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)] {
            if rest >= millis {
                write!(f, " {}{unit}", rest / millis)?;
                rest %= millis;
            }
        }
        Ok(())
    }
}
