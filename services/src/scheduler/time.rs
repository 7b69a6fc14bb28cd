//! Wall-clock times in the format that a scheduled job's record uses.

use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A time in milliseconds since 1970, or a duration in milliseconds.
pub(super) type Millis = u64;

pub(super) const SECOND: Millis = 1000;
pub(super) const MINUTE: Millis = 60 * SECOND;
pub(super) const HOUR: Millis = 60 * MINUTE;
pub(super) const DAY: Millis = 24 * HOUR;

/// The latest supported time, in milliseconds since 1970. It is the end of the year 9999, which `SystemTime`
/// can represent on every platform.
const MAX_TIME: Millis = 253_402_300_799_999;

pub(super) fn millis(duration: Duration) -> Millis {
    duration.as_millis().try_into().unwrap_or(Millis::MAX)
}

pub(super) fn duration(millis: Millis) -> Duration {
    Duration::from_millis(millis.min(MAX_TIME))
}

pub(super) fn system_time(time: Millis) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(time.min(MAX_TIME))
}

/// Formats a time for the log, in UTC.
pub(super) fn display(time: Millis) -> impl Display {
    jiff::Timestamp::try_from(system_time(time)).unwrap_or(jiff::Timestamp::MAX)
}
