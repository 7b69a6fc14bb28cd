//! Errors for invalid schedules.

use super::field::Field;

const MAX_QUOTED_CHARS: usize = 80;

/// An invalid cron expression, interval or time zone.
///
/// The message quotes the schedule and explains how to correct it. If the input is a whole crontab line, the
/// message omits the command, because a command may contain a secret.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid schedule {input:?}: {problem}")]
#[non_exhaustive]
pub struct ScheduleError {
    input: String,
    problem: Problem,
}

actix_memberlist::internal::debug_as_display!(ScheduleError);

impl ScheduleError {
    pub(super) fn new(input: &str, problem: Problem) -> Self {
        Self { input: shorten(input), problem }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error("the expression is empty; use five fields such as `0 3 * * *`, or a shortcut such as `@daily`")]
    Empty,
    #[error("the expression is too long: {len} bytes (max {max}); use ranges and steps instead of lists")]
    TooLong { len: usize, max: usize },
    #[error(
        "expected 5 fields (minute, hour, day of month, month, day of week), or 6 with the second first, but \
         found {0}; separate fields with spaces, as in `0 3 * * *`"
    )]
    FieldCount(usize),
    #[error(
        "expected 5 or 6 fields, but found 7; omit the year, and write days of the week as names such as \
         `MON`, because 1 is Monday here, but Sunday in Quartz and in the `cron` crate"
    )]
    YearField,
    #[error(
        "the input contains text that is not part of a schedule (omitted here because it may be secret); \
         remove the command, user name and variables of a crontab line, or correct the day of week if it is \
         the sixth field"
    )]
    ExtraText,
    #[error(
        "six fields start with the second, so `?` is allowed only in the two day fields; if this is an AWS \
         expression, remove the last field (the year) and write days of the week as names"
    )]
    AwsStyle,
    #[error(
        "the day of week is ambiguous, because this looks like a Quartz expression, where 1 is Sunday; write \
         a name such as `MON` instead of a number"
    )]
    QuartzWeekday,
    #[error("`@reboot` is not a time; run the work when the application starts instead")]
    Reboot,
    #[error(
        "unknown shortcut; use @hourly, @daily, @midnight, @weekly, @monthly, @yearly, @annually, or an \
         interval such as `@every 1h30m`"
    )]
    UnknownShortcut,
    #[error("the {} field has the invalid value {value:?}; use {}", field.name, field.allowed)]
    Value { field: &'static Field, value: String },
    #[error(
        "the {} field has the invalid step {step:?}; use a step from 1 to {}, or an interval such as \
         `@every 90m`",
        field.name,
        field.max_step()
    )]
    Step { field: &'static Field, step: String },
    #[error("the {} field has a range that runs backwards; replace it with `{replacement}`", field.name)]
    Backwards { field: &'static Field, replacement: String },
    #[error("the expression is not supported: {0}")]
    Unsupported(String),
    #[error(
        "the expression never occurs; choose a day that exists in the month (`L` is the last day) and a time \
         that exists on that day"
    )]
    NeverOccurs,
    #[error(
        "the interval is malformed; use the units w, d, h, m, s and ms in that order, as in `@every 1h30m`"
    )]
    MalformedInterval,
    #[error("months and years vary in length; use days, or a shortcut such as `@monthly`")]
    IntervalInMonths,
    #[error("the interval is out of range; use at least 100 ms and at most 100 years")]
    IntervalOutOfRange,
    #[error("an interval has no time zone; remove the zone, or use a cron expression such as `0 3 * * *`")]
    IntervalInZone,
    #[error("unknown time zone {0:?}; use an IANA name such as \"Europe/Berlin\" or \"UTC\"")]
    UnknownZone(String),
    #[error("unknown time zone {name:?}; did you mean {nearest:?}?")]
    MisspelledZone { name: String, nearest: String },
    #[error("the schedule already has a time zone, which conflicts with {0:?}; set the zone only once")]
    ConflictingZone(String),
}

/// Truncates user input so that it can be quoted in an error message.
pub(super) fn shorten(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}
