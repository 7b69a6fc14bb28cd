//! Explains the expressions that mean something else in Rust's `cron` crate.
//!
//! That crate also starts six fields with the second, so its expressions are accepted when they are copied.
//! However, it numbers Sunday as 1, and requires a day to match both day fields.

use super::field::{DayFields, day_fields, has_weekday_number};

const WEEKDAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const ORDINALS: [&str; 5] = ["first", "second", "third", "fourth", "fifth"];

/// Returns the meaning of an expression's day fields, if the `cron` crate would read them differently.
///
/// `written` has the fields as the user wrote them, and `canonical` is the expression in canonical form.
pub(super) fn ambiguity(written: &[&str], canonical: &str) -> Option<String> {
    // Only an expression with six fields can have been copied from the `cron` crate.
    let [_, _, _, _, _, written_weekdays] = written else { return None };
    let DayFields { of_month: days, of_week: weekdays } = day_fields(canonical)?;
    let names: Vec<_> = weekdays.split(',').map(spell_out).collect::<Option<_>>()?;
    let names = names.join(", ");

    let mut sentences = Vec::new();
    if has_weekday_number(written_weekdays) {
        sentences.push(format!(
            "The day of week `{written_weekdays}` means {names}, because 0 is Sunday. In the `cron` crate, 1 \
             is Sunday. Write names such as `MON` instead."
        ));
    }
    if !days.starts_with('*') && !weekdays.starts_with('*') {
        sentences.push(format!(
            "The job runs on the days {days} of the month, and also on {names}. In the `cron` crate, a day \
             must match both fields. Write `MON#1` for the first Monday, or omit the seconds to \
             keep this meaning without a warning."
        ));
    }
    if sentences.is_empty() { None } else { Some(sentences.join(" ")) }
}

/// Names the days of one item in a canonical day-of-week field, such as `5#2`, `5L`, `1-5/2` or `3`.
fn spell_out(item: &str) -> Option<String> {
    if let Some((day, position)) = item.split_once('#') {
        let position: usize = position.parse().ok()?;
        let ordinal = ORDINALS.get(position.checked_sub(1)?)?;
        let name = weekday_name(day.parse().ok()?);
        return Some(format!("the {ordinal} {name}"));
    }
    if let Some(day) = item.strip_suffix('L') {
        let name = weekday_name(day.parse().ok()?);
        return Some(format!("the last {name}"));
    }

    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let (start, end) = match range.split_once('-') {
        Some(bounds) => bounds,
        None if range == "*" => ("0", "6"),
        None => (range, range),
    };
    let start: usize = start.parse().ok()?;
    let end: usize = end.parse().ok()?;
    let step: usize = step.parse().ok()?;

    let names: Vec<_> = (start..=end).step_by(step).map(weekday_name).collect();
    Some(names.join(", "))
}

/// Both 0 and 7 are Sunday.
fn weekday_name(day: usize) -> &'static str {
    WEEKDAYS[day % WEEKDAYS.len()]
}
