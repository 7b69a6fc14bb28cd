//! When a scheduled job is due: a cron expression or a fixed interval.

mod calendar;
mod dialects;
mod error;
mod field;
mod input;
mod interval;
#[cfg(test)]
mod tests;
mod zone;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::calendar::Calendar;
use self::error::Problem;
pub use self::error::ScheduleError;
use self::input::Input;
use self::interval::Interval;
use self::zone::Zone;

/// The latest time at which a schedule can occur: 4999-01-01 UTC, in milliseconds since 1970. The limit
/// exists because the `croner` crate stops searching in the year 5000.
const END_OF_CALENDAR: u64 = 95_586_048_000_000;

/// The times at which a job is due: a cron expression or a fixed interval.
///
/// ```
/// use std::time::Duration;
///
/// use actix_memberlist_services::Schedule;
///
/// let nightly = Schedule::cron("0 3 * * *")?.in_zone("Europe/Berlin")?;
/// assert_eq!(nightly.to_string(), "CRON_TZ=Europe/Berlin 0 3 * * *");
///
/// let frequent = Schedule::every(Duration::from_secs(90));
/// assert_eq!(frequent, "@every 1m 30s".parse()?);
/// # Ok::<(), actix_memberlist_services::ScheduleError>(())
/// ```
///
/// `Display` and `Serialize` write a canonical string, which `FromStr` and `Deserialize` read back. Two
/// schedules are equal if their canonical strings are equal. Clones are cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Kind);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    Cron(Arc<Calendar>),
    Every(Interval),
}

impl Schedule {
    /// Parses a cron expression. Times are in UTC unless the expression starts with `CRON_TZ=<zone>` or
    /// `TZ=<zone>`, or you call [`in_zone`](Self::in_zone).
    ///
    /// | field | values |
    /// |---|---|
    /// | second (optional) | 0-59 |
    /// | minute | 0-59 |
    /// | hour | 0-23 |
    /// | day of month | 1-31, `L` (last day), `15W` (weekday nearest to the 15th), `LW` (last weekday) |
    /// | month | 1-12, or names such as `JAN` |
    /// | day of week | 0-7 (0 and 7 are Sunday), names such as `MON`, `FRI#2` (second Friday), `FRIL` (last Friday) |
    ///
    /// Each field accepts `*`, lists (`1,15`), ranges (`1-5`) and steps (`*/10`, `5/10`, `0-30/10`). The
    /// shortcuts are `@hourly`, `@daily`, `@midnight`, `@weekly`, `@monthly`, `@yearly` and `@annually`.
    /// `@every 1h30m` is the same as [`every`](Self::every). Case, surrounding quotes and a trailing
    /// `# comment` are ignored.
    ///
    /// The two day fields combine as in a crontab. If neither starts with `*`, a day must match at least one
    /// of them. Otherwise, a day must match both.
    ///
    /// The `cron` crate numbers the days of the week from 1 for Sunday, and always requires both day fields
    /// to match. A job logs a warning if its expression has six fields and would mean something else there.
    ///
    /// Kubernetes differs if one day field is like `*/2` and the other has a value, as in `0 3 */2 * MON`. It
    /// selects the days that match either field, whereas this library requires both.
    ///
    /// # Errors
    ///
    /// Fails if the expression is malformed, names an unknown time zone, or never occurs (`0 0 30 2 *`).
    pub fn cron(expression: &str) -> Result<Self, ScheduleError> {
        let input = Input::new(expression);
        Self::parse(&input).map_err(|problem| ScheduleError::new(&input.quotable(), problem))
    }

    fn parse(input: &Input) -> Result<Self, Problem> {
        input.check()?;
        if let Some(text) = input.interval() {
            if input.zone().is_some() {
                return Err(Problem::IntervalInZone);
            }
            let interval = Interval::parse(&text)?;
            return Ok(Self(Kind::Every(interval)));
        }

        let zone = input.zone().map(Zone::find).transpose()?;
        let written_fields = input.fields()?;
        let canonical_fields = field::canonical_fields(&written_fields)?;
        let ambiguity = dialects::ambiguity(&written_fields, &canonical_fields);
        Calendar::new(canonical_fields, zone, ambiguity).map(Self::from_calendar)
    }

    fn from_calendar(calendar: Calendar) -> Self {
        Self(Kind::Cron(Arc::new(calendar)))
    }

    fn kind(&self) -> &Kind {
        let Self(kind) = self;
        kind
    }

    /// Returns a schedule that occurs at each multiple of `interval` since 1970 UTC. All replicas therefore
    /// agree on the occurrences, regardless of when they started.
    ///
    /// The interval is rounded down to whole milliseconds. It must be at least 100 ms and at most 100 years.
    /// Otherwise, the schedule has no occurrences, and scheduling a job with it fails.
    pub fn every(interval: Duration) -> Self {
        Self(Kind::Every(Interval::new(interval)))
    }

    /// Sets the time zone of a cron expression. `zone` is a case-insensitive IANA name such as
    /// `Europe/Berlin`.
    ///
    /// The zone's rules come from the system's time zone database. If the system lacks the zone, they come
    /// from a copy that is bundled with this crate.
    ///
    /// # Daylight saving time
    ///
    /// An expression has fixed times if its second, minute and hour fields contain neither `*` nor a step. If
    /// the clock skips a fixed time, that time occurs at the moment of the change. If the clock repeats a
    /// fixed time, only the first pass counts.
    ///
    /// Any other expression, such as `*/15 * * * *`, follows the clock: it has no occurrences in a skipped
    /// hour, and occurs in both passes of a repeated hour.
    ///
    /// # Errors
    ///
    /// Fails in these cases:
    ///
    /// - The zone is unknown.
    /// - The schedule is an interval.
    /// - The schedule already has a different zone.
    /// - The expression never occurs in the zone.
    pub fn in_zone(self, zone: &str) -> Result<Self, ScheduleError> {
        let calendar = match self.kind() {
            Kind::Cron(calendar) => Zone::find(zone).and_then(|zone| calendar.in_zone(zone)),
            Kind::Every(_) => Err(Problem::IntervalInZone),
        };
        calendar.map(Self::from_calendar).map_err(|problem| self.error(problem))
    }

    /// Returns the first occurrence strictly after `time`, or `None` if there is none before the year 4999.
    ///
    /// A time before 1970 is treated as the start of 1970.
    pub fn next_after(&self, time: SystemTime) -> Option<SystemTime> {
        let since_1970 = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let millis = u64::try_from(since_1970.as_millis()).ok()?;
        let next = self.after(millis)?;
        UNIX_EPOCH.checked_add(Duration::from_millis(next))
    }

    /// Returns an error if the interval is out of range. The check is separate because [`every`](Self::every)
    /// cannot return an error.
    pub(crate) fn check(&self) -> Result<(), ScheduleError> {
        match self.kind() {
            Kind::Cron(_) => Ok(()),
            Kind::Every(interval) => interval.check().map_err(|problem| self.error(problem)),
        }
    }

    /// Returns an explanation of the expression, if its author may have meant other days.
    pub(crate) fn ambiguity(&self) -> Option<&str> {
        match self.kind() {
            Kind::Cron(calendar) => calendar.ambiguity.as_deref(),
            Kind::Every(_) => None,
        }
    }

    /// Formats the first occurrence after `time` for people: with its weekday, in the schedule's time zone.
    pub(crate) fn describe_next(&self, time: u64) -> Option<String> {
        let zone = match self.kind() {
            Kind::Cron(calendar) => calendar.rules(),
            Kind::Every(_) => TimeZone::UTC,
        };
        let next_millis = i64::try_from(self.after(time)?).ok()?;
        let next = Timestamp::from_millisecond(next_millis).ok()?;
        Some(next.to_zoned_datetime(zone).strftime("%A %Y-%m-%d %H:%M:%S %Z").to_string())
    }

    /// Returns the first occurrence strictly after `time`. All `u64` times are milliseconds since 1970.
    pub(crate) fn after(&self, time: u64) -> Option<u64> {
        match self.kind() {
            Kind::Cron(calendar) => calendar.after(time),
            Kind::Every(interval) => interval.after(time),
        }
    }

    /// Counts the occurrences in `(after, until]`. For a cron expression, a count above 10,000 is an
    /// estimate.
    pub(crate) fn count(&self, after: u64, until: u64) -> u64 {
        let until = until.min(END_OF_CALENDAR);
        match self.kind() {
            Kind::Cron(calendar) => calendar.count(after, until),
            Kind::Every(interval) => interval.count(after, until),
        }
    }

    /// Returns the `n`-th latest occurrence in `(after, until]`, where 1 is the latest. The cost grows with
    /// `n`.
    pub(crate) fn nth_latest(&self, after: u64, until: u64, n: u32) -> Option<u64> {
        if n == 0 {
            return None;
        }
        let until = until.min(END_OF_CALENDAR);
        match self.kind() {
            Kind::Cron(calendar) => calendar.nth_latest(after, until, n),
            Kind::Every(interval) => interval.nth_latest(after, until, n),
        }
    }

    fn error(&self, problem: Problem) -> ScheduleError {
        ScheduleError::new(&self.to_string(), problem)
    }
}

// Job records store this string, so later releases must write and read it unchanged.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind() {
            Kind::Cron(calendar) => calendar.fmt(f),
            Kind::Every(interval) => interval.fmt(f),
        }
    }
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(expression: &str) -> Result<Self, ScheduleError> {
        Self::cron(expression)
    }
}

impl Serialize for Schedule {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Schedule {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let expression = String::deserialize(deserializer)?;
        expression.parse().map_err(serde::de::Error::custom)
    }
}
