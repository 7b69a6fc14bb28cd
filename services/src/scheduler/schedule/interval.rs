//! Schedules that occur at the multiples of an interval. All times are milliseconds since 1970.

use std::fmt;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use super::END_OF_CALENDAR;
use super::error::Problem;

const DAY_MILLIS: u128 = 86_400_000;
const MIN_MILLIS: u128 = 100;
/// The maximum interval (100 years), in milliseconds.
const MAX_MILLIS: u128 = 36_525 * DAY_MILLIS;

/// The units of the canonical form, with their lengths in milliseconds.
const UNITS: [(&str, u128); 5] =
    [("d", DAY_MILLIS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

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
        // The `humantime` crate is unsuitable: it reads the `M` in `1H30M` as months, and panics on some large values.
        let span: Span = text.to_ascii_lowercase().parse().map_err(|_| Problem::MalformedInterval)?;
        // Only months and years have no fixed length.
        let signed_duration =
            span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| Problem::IntervalInMonths)?;
        let duration = Duration::try_from(signed_duration).map_err(|_| Problem::IntervalOutOfRange)?;

        let interval = Self::new(duration);
        interval.check()?;
        Ok(interval)
    }

    pub(super) fn check(self) -> Result<(), Problem> {
        if self.period().is_some() { Ok(()) } else { Err(Problem::IntervalOutOfRange) }
    }

    /// Returns the first occurrence strictly after `time`.
    pub(super) fn after(self, time: u64) -> Option<u64> {
        let period = self.period()?;
        let next_index = time / period + 1;
        let next = next_index.checked_mul(period)?;
        (next <= END_OF_CALENDAR).then_some(next)
    }

    /// Counts the occurrences in `(after, until]`.
    pub(super) fn count(self, after: u64, until: u64) -> u64 {
        let Some(period) = self.period() else { return 0 };
        (until / period).saturating_sub(after / period)
    }

    /// Returns the `n`-th latest occurrence in `(after, until]`, where 1 is the latest.
    pub(super) fn nth_latest(self, after: u64, until: u64, n: u32) -> Option<u64> {
        let period = self.period()?;
        let next_index = until / period + 1;
        let index = next_index.checked_sub(n.into())?;
        let time = index * period;
        (time > after).then_some(time)
    }

    /// Returns the interval in milliseconds, or `None` if it is out of range.
    fn period(self) -> Option<u64> {
        if !(MIN_MILLIS..=MAX_MILLIS).contains(&self.millis) {
            return None;
        }
        u64::try_from(self.millis).ok()
    }
}

// Implemented by hand because this is a stored format, which must not change with a dependency.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.millis == 0 {
            return f.write_str("@every 0s");
        }

        f.write_str("@every")?;
        let mut rest = self.millis;
        for (unit, unit_millis) in UNITS {
            if rest >= unit_millis {
                write!(f, " {}{unit}", rest / unit_millis)?;
                rest %= unit_millis;
            }
        }
        Ok(())
    }
}
