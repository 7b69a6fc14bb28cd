//! Explains the expressions that mean something else in Rust's `cron` crate.
//!
//! That crate also starts six fields with the second, so its expressions are accepted when they are copied.
//! However, it numbers Sunday as 1, and requires a day to match both day fields.

use super::field::has_weekday_number;

const WEEKDAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const ORDINALS: [&str; 5] = ["first", "second", "third", "fourth", "fifth"];

/// Returns the meaning of an expression's day fields, if the `cron` crate would read them differently.
pub(super) fn ambiguity(written: &[&str], canonical: &str) -> Option<String> {
    let [_, _, _, _, _, written_weekdays] = written else { return None };
    let mut fields = canonical.rsplit(' ');
    let (weekdays, days) = (fields.next()?, fields.nth(1)?);
    let names = weekdays.split(',').map(spell_out).collect::<Option<Vec<_>>>()?.join(", ");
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
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Names the days of one item in a canonical day-of-week field.
fn spell_out(item: &str) -> Option<String> {
    let name = |day: usize| WEEKDAYS[day % WEEKDAYS.len()];
    if let Some((day, nth)) = item.split_once('#') {
        let ordinal = ORDINALS.get(nth.parse::<usize>().ok()?.checked_sub(1)?)?;
        return Some(format!("the {ordinal} {}", name(day.parse().ok()?)));
    }
    if let Some(day) = item.strip_suffix('L') {
        return Some(format!("the last {}", name(day.parse().ok()?)));
    }
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let (start, end) =
        if range == "*" { ("0", "6") } else { range.split_once('-').unwrap_or((range, range)) };
    let days = (start.parse().ok()?..=end.parse().ok()?).step_by(step.parse().ok()?);
    Some(days.map(name).collect::<Vec<_>>().join(", "))
}
