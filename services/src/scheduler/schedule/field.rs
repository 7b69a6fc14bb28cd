//! Validates the fields of a cron expression and writes them in canonical form.
//!
//! Only the canonical form is passed to the `croner` crate, for three reasons:
//!
//! - The errors of `croner` do not name the invalid field.
//! - `croner` rejects full month and weekday names.
//! - The stored format must not depend on the version of `croner`.

use super::error::{Problem, shorten};
use super::input::MAX_INPUT_BYTES;

/// The maximum length of a canonical cron expression, in bytes. The canonical form can be longer than the
/// input, and must still fit the input limit after a time zone prefix is added.
const MAX_CANONICAL_BYTES: usize = MAX_INPUT_BYTES - 100;

/// The minimum length of an abbreviated month or weekday name.
const MIN_NAME_LEN: usize = 3;

/// The rules for one field of a cron expression.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) min: u8,
    pub(super) max: u8,
    /// The valid values, as an error message describes them.
    pub(super) allowed: &'static str,
    /// The names that this cron field accepts in place of numbers, such as month names. The first name stands
    /// for the value `min`.
    names: &'static [&'static str],
}

const SECOND: Field = Field { name: "second", min: 0, max: 59, allowed: "0-59", names: &[] };
const MINUTE: Field = Field { name: "minute", ..SECOND };
const HOUR: Field = Field { name: "hour", min: 0, max: 23, allowed: "0-23", names: &[] };
const DAY: Field =
    Field { name: "day of month", min: 1, max: 31, allowed: "1-31, or L for the last day", names: &[] };
const MONTH: Field = Field {
    name: "month",
    min: 1,
    max: 12,
    allowed: "1-12 or JAN-DEC",
    names: &[
        "JANUARY",
        "FEBRUARY",
        "MARCH",
        "APRIL",
        "MAY",
        "JUNE",
        "JULY",
        "AUGUST",
        "SEPTEMBER",
        "OCTOBER",
        "NOVEMBER",
        "DECEMBER",
    ],
};
const WEEKDAY: Field = Field {
    name: "day of week",
    min: 0,
    max: 6,
    allowed: "0-7 (0 and 7 are Sunday) or SUN-SAT",
    names: &["SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY"],
};

const EARLY_SUNDAY: u8 = 0;

/// The alternative weekday number for Sunday, which lets a range end on Sunday.
const LATE_SUNDAY: u8 = 7;

/// How often a weekday can occur in one month.
const MAX_WEEKDAY_ORDINAL: u8 = 5;

/// Returns the cron expression in canonical form: names are replaced by numbers, and the seconds field is
/// omitted if it is `0`.
pub(super) fn canonical_fields(words: &[&str]) -> Result<String, Problem> {
    let fields = fields_for(words)?;
    let mut canonical_words = Vec::new();
    for (field, word) in fields.iter().zip(words) {
        let canonical_word = field.canonical_list(word)?;
        let is_zero_second = **field == SECOND && canonical_word == "0";
        if !is_zero_second {
            canonical_words.push(canonical_word);
        }
    }

    let text = canonical_words.join(" ");
    if text.len() > MAX_CANONICAL_BYTES {
        return Err(Problem::TooLong { len: text.len(), max: MAX_CANONICAL_BYTES });
    }
    Ok(text)
}

/// Returns the field that each word stands for. Rejects the expressions of other cron dialects.
fn fields_for(words: &[&str]) -> Result<&'static [&'static Field], Problem> {
    match words {
        [_, _, _, _, _] => Ok(&[&MINUTE, &HOUR, &DAY, &MONTH, &WEEKDAY]),
        // AWS cron expressions have six fields with the year last, and require `?` in the third or fifth
        // field.
        [_, _, "?", _, _, _] | [_, _, _, _, "?", _] => Err(Problem::AwsStyle),
        // This looks like a Quartz expression, in which 1 is Sunday.
        [_, _, _, "?", _, weekdays] if has_weekday_number(weekdays) => Err(Problem::QuartzWeekday),
        [_, _, _, _, _, _] => Ok(&[&SECOND, &MINUTE, &HOUR, &DAY, &MONTH, &WEEKDAY]),
        [_, _, _, _, _, _, _] => Err(Problem::YearField),
        _ => Err(Problem::FieldCount(words.len())),
    }
}

/// The two fields of an expression that select days.
pub(super) struct DayFields<'e> {
    pub(super) of_month: &'e str,
    pub(super) of_week: &'e str,
}

/// Returns the day fields of an expression in canonical form.
pub(super) fn day_fields(canonical: &str) -> Option<DayFields<'_>> {
    let mut fields_from_end = canonical.rsplit(' ');
    let of_week = fields_from_end.next()?;
    let _month = fields_from_end.next()?;
    let of_month = fields_from_end.next()?;
    Some(DayFields { of_month, of_week })
}

/// Returns whether a field gives a weekday as a number. Digits after `#` or `/` are not weekdays.
pub(super) fn has_weekday_number(field: &str) -> bool {
    field.split([',', '-']).any(|item| item.starts_with(|first: char| first.is_ascii_digit()))
}

/// Returns whether `word` looks like a cron field rather than part of a shell command. Values may be out of
/// range.
pub(super) fn resembles_field(word: &str) -> bool {
    let is_digit_or_symbol = |character: char| character.is_ascii_digit() || "*?,-/#".contains(character);
    word.to_ascii_uppercase().split(is_digit_or_symbol).all(may_appear_in_field)
}

/// Returns whether a sequence of upper-case letters has a meaning in a cron field.
fn may_appear_in_field(letters: &str) -> bool {
    let is_name = |name: &str| MONTH.parse_name(name).is_some() || WEEKDAY.parse_name(name).is_some();
    matches!(letters, "" | "L" | "W" | "LW")
        || is_name(letters)
        || letters.strip_suffix('L').is_some_and(is_name)
}

impl Field {
    /// Returns the largest step allowed in this field. A larger step would be misleading: `*/90` in the
    /// minute field would match every hour, not every 90 minutes.
    pub(super) fn max_step(&self) -> u8 {
        self.max - self.min + 1
    }

    /// Returns the canonical form of this field's word, which is a comma-separated list of items.
    fn canonical_list(&'static self, word: &str) -> Result<String, Problem> {
        let items: Vec<_> =
            word.split(',').map(|item| self.canonical_item(item)).collect::<Result<_, _>>()?;
        Ok(items.join(","))
    }

    /// Returns the canonical form of one item, such as `5`, `MON-FRI`, `*/10` or `FRI#2`.
    fn canonical_item(&'static self, item: &str) -> Result<String, Problem> {
        if let Some(day) = self.canonical_relative_day(&item.to_ascii_uppercase()) {
            return Ok(day);
        }

        let (range, step) = match item.split_once('/') {
            Some((range, step)) => (range, Some(self.parse_step(step)?)),
            None => (item, None),
        };
        if matches!(range, "*" | "?") {
            return Ok(format!("*{}", step_suffix(step)));
        }

        let parse_value =
            |text| self.parse_value(text).ok_or_else(|| Problem::Value { field: self, value: shorten(item) });
        if let Some((start, end)) = range.split_once('-') {
            let start = parse_value(start)?;
            let end = parse_value(end)?;
            return self.canonical_range(start, end, step);
        }

        let value = parse_value(range)?;
        if step.is_none() {
            return Ok(self.normalize(value).to_string());
        }

        // A value with a step, such as `5/10`, is a range up to the field's maximum. If that range is the whole field,
        // it is written as `*`. The day fields are an exception, because `*` would change how they combine.
        let is_day_field = *self == DAY || *self == WEEKDAY;
        if value == self.min && !is_day_field {
            return Ok(format!("*{}", step_suffix(step)));
        }
        self.canonical_range(self.normalize(value), self.max, step)
    }

    fn canonical_range(
        &'static self,
        mut start: u8,
        mut end: u8,
        step: Option<u8>,
    ) -> Result<String, Problem> {
        // Sunday has two numbers, so choose the one with which the range runs forwards.
        if *self == WEEKDAY {
            if start == LATE_SUNDAY && end < LATE_SUNDAY {
                start = EARLY_SUNDAY;
            } else if start > EARLY_SUNDAY && end == EARLY_SUNDAY {
                end = LATE_SUNDAY;
            }
        }

        if start > end {
            return Err(Problem::Backwards { field: self, replacement: self.wrap_around(start, end, step) });
        }
        Ok(format!("{start}-{end}{}", step_suffix(step)))
    }

    /// Writes a range that passes the field's highest value as a list.
    fn wrap_around(&self, start: u8, end: u8, step: Option<u8>) -> String {
        let step = step.unwrap_or(1);
        if step == 1 {
            return format!("{start}-{},{}-{end}", self.max, self.min);
        }

        let values = (start..=self.max).chain(self.min..=end).step_by(step.into());
        let items: Vec<_> = values.map(|value| value.to_string()).collect();
        items.join(",")
    }

    /// Returns the canonical form of an item that selects a different date in each month, or `None` for any other
    /// item.
    fn canonical_relative_day(&self, item: &str) -> Option<String> {
        if *self == DAY {
            canonical_relative_day_of_month(item)
        } else if *self == WEEKDAY {
            canonical_relative_weekday(item)
        } else {
            None
        }
    }

    fn parse_step(&'static self, text: &str) -> Result<u8, Problem> {
        match parse_number(text) {
            Some(step) if (1..=self.max_step()).contains(&step) => Ok(step),
            _ => Err(Problem::Step { field: self, step: shorten(text) }),
        }
    }

    /// Parses a number or a name. Returns `None` if it is not valid in this field.
    fn parse_value(&self, text: &str) -> Option<u8> {
        let max = if *self == WEEKDAY { LATE_SUNDAY } else { self.max };
        let value = parse_number(text).or_else(|| self.parse_name(&text.to_ascii_uppercase()))?;
        (self.min..=max).contains(&value).then_some(value)
    }

    /// Returns the number of a month or weekday name. Accepts any abbreviation of three or more letters, such
    /// as `TUES` and `SEPT`.
    fn parse_name(&self, text: &str) -> Option<u8> {
        if text.len() < MIN_NAME_LEN {
            return None;
        }
        let (_, value) = self.names.iter().zip(self.min..).find(|(name, _)| name.starts_with(text))?;
        Some(value)
    }

    /// Normalizes a value that is not part of a range, by writing weekday 7 (Sunday) as 0.
    fn normalize(&self, value: u8) -> u8 {
        if *self == WEEKDAY && value == LATE_SUNDAY { EARLY_SUNDAY } else { value }
    }
}

/// Accepts `L` (the last day), `LW` (the last weekday) and items such as `15W` (the weekday nearest to the 15th).
fn canonical_relative_day_of_month(item: &str) -> Option<String> {
    if matches!(item, "L" | "LW") {
        return Some(item.to_owned());
    }
    let day = DAY.parse_value(item.strip_suffix('W')?)?;
    Some(format!("{day}W"))
}

/// Accepts items such as `FRI#2` (the second Friday) and `FRIL` (the last Friday).
fn canonical_relative_weekday(item: &str) -> Option<String> {
    let (weekday, suffix) = if let Some((weekday, ordinal)) = item.split_once('#') {
        let ordinal = parse_number(ordinal).filter(|ordinal| (1..=MAX_WEEKDAY_ORDINAL).contains(ordinal))?;
        (weekday, format!("#{ordinal}"))
    } else {
        (item.strip_suffix('L')?, "L".to_owned())
    };

    let weekday = WEEKDAY.normalize(WEEKDAY.parse_value(weekday)?);
    Some(format!("{weekday}{suffix}"))
}

/// Returns the `/step` part of an item. The canonical form omits a step of 1.
fn step_suffix(step: Option<u8>) -> String {
    match step {
        Some(step) if step > 1 => format!("/{step}"),
        _ => String::new(),
    }
}

/// Parses a number. Unlike `str::parse`, this rejects a leading `+`.
fn parse_number(text: &str) -> Option<u8> {
    if text.starts_with('+') { None } else { text.parse().ok() }
}
