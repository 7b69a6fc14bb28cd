//! Finds the occurrences of a cron expression in a time zone.

use std::{fmt, iter};

use croner::parser::{CronParser, FixedTimeRule};
use croner::{Cron, JobType};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use super::END_OF_CALENDAR;
use super::error::Problem;
use super::zone::Zone;

const MAX_EXACT_COUNT: usize = 10_000;

/// The period after which dates fall on the same weekdays again (28 years), plus a margin. The 28-year cycle
/// holds except across the turn of a century.
const CALENDAR_CYCLE_MILLIS: u64 = 29 * 366 * 86_400_000;

pub(super) struct Calendar {
    /// The fields of the cron expression, in canonical form.
    fields: String,
    cron: Cron,
    has_fixed_times: bool,
    zone: Option<Zone>,
    /// Depends on how the expression was written, so comparisons ignore it.
    pub(super) ambiguity: Option<String>,
}

impl Calendar {
    pub(super) fn new(
        fields: String,
        zone: Option<Zone>,
        ambiguity: Option<String>,
    ) -> Result<Self, Problem> {
        // In a crontab, a day must match both day fields if either starts with `*`. croner applies this rule
        // to `*`, but not to `*/2`.
        let mut day_fields = fields.rsplit(' ').step_by(2).take(2);
        let cron = CronParser::builder()
            .dom_and_dow(day_fields.any(|field| field.starts_with('*')))
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build()
            .parse(&fields)
            .map_err(|error| Problem::Unsupported(error.to_string()))?;
        let has_fixed_times = cron.determine_job_type() == JobType::FixedTime;
        let calendar = Self { fields, cron, has_fixed_times, zone, ambiguity };
        // Check that the expression occurs at all. Start near the end of the calendar, because a search that
        // finds nothing scans all the way to the end.
        calendar.after(END_OF_CALENDAR - CALENDAR_CYCLE_MILLIS).ok_or(Problem::NeverOccurs)?;
        Ok(calendar)
    }

    pub(super) fn in_zone(&self, zone: Zone) -> Result<Self, Problem> {
        if self.zone.as_ref().is_some_and(|current| current.name != zone.name) {
            return Err(Problem::ConflictingZone(zone.name));
        }
        Self::new(self.fields.clone(), Some(zone), self.ambiguity.clone())
    }

    pub(super) fn rules(&self) -> TimeZone {
        self.zone.as_ref().map_or(TimeZone::UTC, |zone| zone.rules.clone())
    }

    pub(super) fn after(&self, time: u64) -> Option<u64> {
        if time >= END_OF_CALENDAR {
            return None;
        }
        let from = i64::try_from(time / 1_000 + 1).ok()?;
        let second = match &self.zone {
            Some(zone) => self.first_in_zone(&zone.rules, from),
            None => self.first_at_offset(Offset::UTC, from),
        };
        Some(u64::try_from(second?).ok()? * 1_000).filter(|&next| next <= END_OF_CALENDAR)
    }

    /// Returns the first occurrence at or after `from`, in seconds since 1970.
    ///
    /// This searches from one clock change to the next, instead of passing the zone to croner. croner drops a
    /// fixed time if the skipped hour is the last of its day (America/Nuuk), and it steps through a skipped
    /// hour second by second.
    fn first_in_zone(&self, zone: &TimeZone, mut from: i64) -> Option<i64> {
        // A change exactly at `from` must be visited, because skipped times occur at that moment.
        let start = Timestamp::from_second(from - 1).ok()?;
        let mut offset = zone.to_offset(start);
        if self.has_fixed_times
            && let Some(change) = zone.preceding(Timestamp::from_second(from).ok()?).next()
        {
            let at = change.timestamp().as_second();
            let repeated = zone.to_offset(Timestamp::from_second(at - 1).ok()?).seconds() - offset.seconds();
            from = from.max(at + i64::from(repeated));
        }
        for change in zone.following(start) {
            let next = self.first_at_offset(offset, from)?;
            let at = change.timestamp().as_second();
            if next < at {
                return Some(next);
            }
            // The shift is positive if the clock skips times, and negative if it repeats them.
            let shift = i64::from(change.offset().seconds() - offset.seconds());
            if self.has_fixed_times && next < at + shift {
                return Some(at);
            }
            from = if self.has_fixed_times { at.max(at - shift) } else { at };
            offset = change.offset();
        }
        self.first_at_offset(offset, from)
    }

    fn first_at_offset(&self, offset: Offset, from: i64) -> Option<i64> {
        let local = offset.to_datetime(Timestamp::from_second(from).ok()?);
        let next = self.cron.find_next_occurrence(&local, true).ok()?;
        Some(offset.to_timestamp(next).ok()?.as_second())
    }

    fn between(&self, after: u64, until: u64) -> impl Iterator<Item = u64> {
        iter::successors(self.after(after), |&time| self.after(time)).take_while(move |&time| time <= until)
    }

    pub(super) fn count(&self, after: u64, until: u64) -> u64 {
        let times: Vec<u64> = self.between(after, until).take(MAX_EXACT_COUNT + 1).collect();
        let counted = times.len() as u64;
        match times[..] {
            [first, .., last] if times.len() > MAX_EXACT_COUNT => {
                counted + (until - last) * (counted - 1) / (last - first)
            }
            _ => counted,
        }
    }

    /// Returns the `n`-th latest occurrence in `(after, until]`, by moving a search window backwards from
    /// `until`. Each window is searched forwards, so that the result is consistent with the `after` method.
    pub(super) fn nth_latest(&self, mut after: u64, mut until: u64, n: u32) -> Option<u64> {
        let mut missing = n as usize;
        let mut width = 1_000;
        while after < until {
            let start = until.saturating_sub(width).max(after);
            let times: Vec<u64> = self.between(start, until).take(missing.saturating_add(1)).collect();
            if times.len() == missing {
                return times.first().copied();
            } else if times.len() < missing {
                missing -= times.len();
                until = start;
                width = width.saturating_mul(2);
            } else {
                // Halving avoids a scan of the whole window, which may hold millions of occurrences.
                after = start;
                width = (until - start) / 2;
            }
        }
        None
    }

    fn zone_name(&self) -> Option<&str> {
        self.zone.as_ref().map(|zone| zone.name.as_str())
    }
}

impl PartialEq for Calendar {
    fn eq(&self, other: &Self) -> bool {
        self.fields == other.fields && self.zone_name() == other.zone_name()
    }
}

impl Eq for Calendar {}

impl fmt::Display for Calendar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(zone) = self.zone_name() {
            write!(f, "CRON_TZ={zone} ")?;
        }
        f.write_str(&self.fields)
    }
}

impl fmt::Debug for Calendar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}
