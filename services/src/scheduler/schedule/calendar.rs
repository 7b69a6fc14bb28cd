//! Finds the occurrences of a cron expression in a time zone.
//!
//! Times of type `u64` are milliseconds since 1970, and times of type `i64` are seconds since 1970.

use std::cmp::Ordering;
use std::{fmt, iter};

use croner::parser::{CronParser, FixedTimeRule};
use croner::{Cron, JobType};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use super::END_OF_CALENDAR;
use super::error::Problem;
use super::field;
use super::zone::Zone;

const MILLIS_PER_SECOND: u64 = 1_000;

/// The number of occurrences above which a count is an estimate.
const MAX_EXACT_COUNT: usize = 10_000;

/// The period after which dates fall on the same weekdays again (28 years), plus a margin. The 28-year cycle
/// holds except across the turn of a century.
const CALENDAR_CYCLE_MILLIS: u64 = 29 * 366 * 86_400_000;

pub(super) struct Calendar {
    /// The fields of the cron expression, in canonical form.
    fields: String,
    cron: Cron,
    /// Whether the second, minute and hour fields contain neither `*` nor a step. If the clock skips a fixed time,
    /// that time occurs at the moment of the change. If the clock repeats it, only the first pass counts.
    has_fixed_times: bool,
    zone: Option<Zone>,
    /// An explanation of the expression, if it is easy to misread. It depends on how the expression was written,
    /// so comparisons ignore it.
    pub(super) ambiguity: Option<String>,
}

impl Calendar {
    pub(super) fn new(
        fields: String,
        zone: Option<Zone>,
        ambiguity: Option<String>,
    ) -> Result<Self, Problem> {
        let cron = CronParser::builder()
            .dom_and_dow(must_match_both_day_fields(&fields))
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

    /// Returns the first occurrence strictly after `time`.
    pub(super) fn after(&self, time: u64) -> Option<u64> {
        if time >= END_OF_CALENDAR {
            return None;
        }

        // Occurrences are whole seconds, so the search begins at the next whole second.
        let from = i64::try_from(time / MILLIS_PER_SECOND + 1).ok()?;
        let next_second = match &self.zone {
            Some(zone) => self.first_in_zone(&zone.rules, from)?,
            None => self.first_at_offset(Offset::UTC, from)?,
        };
        let next = u64::try_from(next_second).ok()? * MILLIS_PER_SECOND;
        (next <= END_OF_CALENDAR).then_some(next)
    }

    /// Returns the first occurrence at or after `from`.
    ///
    /// This searches from one clock change to the next, instead of passing the zone to croner. croner drops a
    /// fixed time if the skipped hour is the last of its day (America/Nuuk), and it steps through a skipped
    /// hour second by second.
    fn first_in_zone(&self, zone: &TimeZone, mut from: i64) -> Option<i64> {
        // A change exactly at `from` must be visited, because skipped times occur at that moment.
        let start = timestamp(from - 1)?;
        let mut offset = zone.to_offset(start);

        if self.has_fixed_times {
            from = skip_second_pass(zone, offset, from)?;
        }

        // Each pass searches the period before `change`, in which the clock has `offset`.
        for change in zone.following(start) {
            let next = self.first_at_offset(offset, from)?;
            let changes_at = change.timestamp().as_second();
            if next < changes_at {
                return Some(next);
            }

            from = changes_at;
            if self.has_fixed_times {
                // The shift is positive if the clock skips times, and negative if it repeats them.
                let shift = i64::from(change.offset().seconds() - offset.seconds());
                let is_next_skipped = next < changes_at + shift;
                if is_next_skipped {
                    return Some(changes_at);
                }

                // A fixed time does not occur again in the second pass.
                let repeated_seconds = (-shift).max(0);
                from += repeated_seconds;
            }
            offset = change.offset();
        }
        self.first_at_offset(offset, from)
    }

    /// Returns the first occurrence at or after `from`, for a clock that stays at `offset`.
    fn first_at_offset(&self, offset: Offset, from: i64) -> Option<i64> {
        let local_from = offset.to_datetime(timestamp(from)?);
        let is_inclusive = true;
        let local_next = self.cron.find_next_occurrence(&local_from, is_inclusive).ok()?;
        let next = offset.to_timestamp(local_next).ok()?;
        Some(next.as_second())
    }

    /// Returns the occurrences in `(after, until]`.
    fn between(&self, after: u64, until: u64) -> impl Iterator<Item = u64> {
        let occurrences = iter::successors(self.after(after), |&time| self.after(time));
        occurrences.take_while(move |&time| time <= until)
    }

    /// Counts the occurrences in `(after, until]`. A count above [`MAX_EXACT_COUNT`] is an estimate.
    pub(super) fn count(&self, after: u64, until: u64) -> u64 {
        let times: Vec<u64> = self.between(after, until).take(MAX_EXACT_COUNT + 1).collect();
        let counted = times.len() as u64;
        match times[..] {
            [first, .., last] if times.len() > MAX_EXACT_COUNT => {
                // Assume that the rest of the period has the same density of occurrences.
                let estimated_rest = (until - last) * (counted - 1) / (last - first);
                counted + estimated_rest
            }
            _ => counted,
        }
    }

    /// Returns the `n`-th latest occurrence in `(after, until]`, by moving a search window backwards from
    /// `until`. Each window is searched forwards, so that the result is consistent with the `after` method.
    pub(super) fn nth_latest(&self, mut after: u64, mut until: u64, n: u32) -> Option<u64> {
        // The result is always the `missing`-th latest occurrence in what remains of `(after, until]`.
        let mut missing = n as usize;
        let mut window_width = MILLIS_PER_SECOND;
        while after < until {
            let window_start = until.saturating_sub(window_width).max(after);
            let times: Vec<u64> = self.between(window_start, until).take(missing.saturating_add(1)).collect();
            match times.len().cmp(&missing) {
                Ordering::Equal => return times.first().copied(),
                // The result is before this window.
                Ordering::Less => {
                    missing -= times.len();
                    until = window_start;
                    window_width = window_width.saturating_mul(2);
                }
                // The result is inside this window. Halving avoids a scan of the whole window, which may hold
                // millions of occurrences.
                Ordering::Greater => {
                    after = window_start;
                    window_width = (until - window_start) / 2;
                }
            }
        }
        None
    }

    fn zone_name(&self) -> Option<&str> {
        self.zone.as_ref().map(|zone| zone.name.as_str())
    }
}

/// Returns the end of the second pass of repeated times if `from` is within that pass, and otherwise `from`. A fixed
/// time has already occurred in the first pass. `offset` is the clock's offset just before `from`.
fn skip_second_pass(zone: &TimeZone, offset: Offset, from: i64) -> Option<i64> {
    let Some(last_change) = zone.preceding(timestamp(from)?).next() else { return Some(from) };
    let changed_at = last_change.timestamp().as_second();
    let offset_before = zone.to_offset(timestamp(changed_at - 1)?);

    // This is negative if the change has skipped times, and then has no effect.
    let repeated_seconds = i64::from(offset_before.seconds() - offset.seconds());
    Some(from.max(changed_at + repeated_seconds))
}

/// Returns whether a day must match both the day of month and the day of week.
///
/// In a crontab, that is the case if either field starts with `*`. croner applies this rule to `*`, but not to `*/2`.
fn must_match_both_day_fields(fields: &str) -> bool {
    field::day_fields(fields)
        .is_some_and(|days| days.of_month.starts_with('*') || days.of_week.starts_with('*'))
}

fn timestamp(second: i64) -> Option<Timestamp> {
    Timestamp::from_second(second).ok()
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
