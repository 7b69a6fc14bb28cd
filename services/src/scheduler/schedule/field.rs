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

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) min: u8,
    pub(super) max: u8,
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

/// The alternative weekday number for Sunday (besides 0), which lets a range end on Sunday.
const LATE_SUNDAY: u8 = 7;

/// Returns the cron expression in canonical form: names are replaced by numbers, and the seconds field is
/// omitted if it is `0`.
pub(super) fn canonical_fields(words: &[&str]) -> Result<String, Problem> {
    let fields: &[&'static Field] = match words {
        [_, _, _, _, _] => &[&MINUTE, &HOUR, &DAY, &MONTH, &WEEKDAY],
        // AWS cron expressions have six fields with the year last, and require `?` in the third or fifth
        // field.
        [_, _, "?", _, _, _] | [_, _, _, _, "?", _] => return Err(Problem::AwsStyle),
        [_, _, _, "?", _, weekdays] if has_weekday_number(weekdays) => return Err(Problem::QuartzWeekday),
        [_, _, _, _, _, _] => &[&SECOND, &MINUTE, &HOUR, &DAY, &MONTH, &WEEKDAY],
        [_, _, _, _, _, _, _] => return Err(Problem::YearField),
        _ => return Err(Problem::FieldCount(words.len())),
    };
    let lists = fields.iter().zip(words).map(|(field, word)| field.list(word));
    let mut lists = lists.collect::<Result<Vec<_>, _>>()?;
    if lists.len() == 6 && lists[0] == "0" {
        lists.remove(0);
    }
    let text = lists.join(" ");
    if text.len() > MAX_CANONICAL_BYTES {
        return Err(Problem::TooLong { len: text.len(), max: MAX_CANONICAL_BYTES });
    }
    Ok(text)
}

/// Returns whether a field gives a weekday as a number. Digits after `#` or `/` are not weekdays.
pub(super) fn has_weekday_number(field: &str) -> bool {
    field.split([',', '-']).any(|item| item.starts_with(|c: char| c.is_ascii_digit()))
}

/// Returns whether `word` looks like a cron field rather than part of a shell command. Values may be out of
/// range.
pub(super) fn resembles_field(word: &str) -> bool {
    let word = word.to_ascii_uppercase();
    let is_name = |name: &str| MONTH.named(name).or(WEEKDAY.named(name)).is_some();
    word.split(|c: char| c.is_ascii_digit() || "*?,-/#".contains(c)).all(|letters| {
        matches!(letters, "" | "L" | "W" | "LW")
            || is_name(letters)
            || letters.strip_suffix('L').is_some_and(is_name)
    })
}

impl Field {
    /// Returns the largest step allowed in this field. A larger step would be misleading: `*/90` in the
    /// minute field would match every hour, not every 90 minutes.
    pub(super) fn max_step(&self) -> u8 {
        self.max - self.min + 1
    }

    fn list(&'static self, word: &str) -> Result<String, Problem> {
        let items = word.split(',').map(|item| self.item(item));
        Ok(items.collect::<Result<Vec<_>, _>>()?.join(","))
    }

    fn item(&'static self, item: &str) -> Result<String, Problem> {
        if let Some(day) = self.relative_day(&item.to_ascii_uppercase()) {
            return Ok(day);
        }
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => (range, Some(self.step(step)?)),
            None => (item, None),
        };
        let suffix = step.filter(|&step| step > 1).map(|step| format!("/{step}")).unwrap_or_default();
        if matches!(range, "*" | "?") {
            return Ok(format!("*{suffix}"));
        }
        let value =
            |text| self.value(text).ok_or_else(|| Problem::Value { field: self, value: shorten(item) });
        let (start, end) = match range.split_once('-') {
            Some((start, end)) => (value(start)?, value(end)?),
            None if step.is_none() => return Ok(self.single(value(range)?).to_string()),
            // In the day fields, `*` would change how the two fields combine.
            None if value(range)? == self.min && ![&DAY, &WEEKDAY].contains(&self) => {
                return Ok(format!("*{suffix}"));
            }
            None => (self.single(value(range)?), self.max),
        };
        let (start, end) = match (start, end) {
            (LATE_SUNDAY, ..LATE_SUNDAY) if *self == WEEKDAY => (0, end),
            (1.., 0) if *self == WEEKDAY => (start, LATE_SUNDAY),
            range => range,
        };
        if start > end {
            return Err(Problem::Backwards { field: self, replacement: self.wrap_around(start, end, step) });
        }
        Ok(format!("{start}-{end}{suffix}"))
    }

    /// Writes a range that passes the field's highest value as a list.
    fn wrap_around(&self, start: u8, end: u8, step: Option<u8>) -> String {
        let Some(step @ 2..) = step else { return format!("{start}-{},{}-{end}", self.max, self.min) };
        let values = (start..=self.max).chain(self.min..=end).step_by(step.into());
        values.map(|value| value.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Parses a cron item that selects a different date in each month: `L`, `LW`, `15W`, `FRI#2` or `FRIL`.
    fn relative_day(&self, item: &str) -> Option<String> {
        if *self == DAY {
            match item {
                "L" | "LW" => Some(item.to_owned()),
                _ => Some(format!("{}W", self.value(item.strip_suffix('W')?)?)),
            }
        } else if *self == WEEKDAY {
            let (day, suffix) = match item.split_once('#') {
                Some((day, nth)) => (day, format!("#{}", number(nth).filter(|nth| (1..=5).contains(nth))?)),
                None => (item.strip_suffix('L')?, "L".to_owned()),
            };
            Some(format!("{}{suffix}", self.single(self.value(day)?)))
        } else {
            None
        }
    }

    fn step(&'static self, text: &str) -> Result<u8, Problem> {
        number(text)
            .filter(|step| (1..=self.max_step()).contains(step))
            .ok_or_else(|| Problem::Step { field: self, step: shorten(text) })
    }

    fn value(&self, text: &str) -> Option<u8> {
        let max = if *self == WEEKDAY { LATE_SUNDAY } else { self.max };
        let value = number(text).or_else(|| self.named(&text.to_ascii_uppercase()))?;
        (self.min..=max).contains(&value).then_some(value)
    }

    /// Returns the number of a month or weekday name. Accepts any abbreviation of three or more letters, such
    /// as `TUES` and `SEPT`.
    fn named(&self, text: &str) -> Option<u8> {
        let mut values = self.names.iter().zip(self.min..);
        values.find(|(name, _)| text.len() >= 3 && name.starts_with(text)).map(|(_, value)| value)
    }

    /// Normalizes a value that is not part of a range, by writing weekday 7 (Sunday) as 0.
    fn single(&self, value: u8) -> u8 {
        if *self == WEEKDAY { value % LATE_SUNDAY } else { value }
    }
}

fn number(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}
