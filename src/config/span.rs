//! Parsing of durations.

use std::fmt;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::parse::{ParseError, clean, read_from_text};

/// A duration parsed from a string, such as `200ms`, `1m 30s` or `3days`. Units are case-insensitive, except
/// that `M` is rejected as ambiguous.
///
/// ```
/// # use memberlist_protocol::config::Span;
/// assert_eq!("0.5 S".parse::<Span>()?.0.as_millis(), 500);
/// assert!("5M".parse::<Span>().is_err(), "minutes or months");
/// # Ok::<(), memberlist_protocol::config::parse::ParseError>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "duration")]
pub struct Span(pub Duration);

impl Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

impl FromStr for Span {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        parse_terms(clean(text)).map(Self).map_err(|why| {
            ParseError::new(text, format!("is not a valid duration such as \"200ms\" or \"1m 30s\": {why}"))
        })
    }
}

/// Adds up one or more terms, each of which is a number with its unit.
fn parse_terms(text: &str) -> Result<Duration, String> {
    // Zero is the only duration that needs no unit.
    if text == "0" {
        return Ok(Duration::ZERO);
    }

    let mut sum = Duration::ZERO;
    let mut rest = text;
    loop {
        let (number, after_number) = split_before(rest, char::is_alphabetic);
        let (unit, after_unit) = split_before(after_number, |character| !character.is_alphabetic());
        let term = parse_term(number.trim(), unit)?;
        sum = sum.checked_add(term).ok_or("the duration is too long")?;

        rest = after_unit.trim_start();
        if rest.is_empty() {
            return Ok(sum);
        }
    }
}

/// Splits `text` before the first character that matches, or at its end.
fn split_before(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(matches).unwrap_or(text.len()))
}

/// Parses a single number with its unit.
fn parse_term(number: &str, unit: &str) -> Result<Duration, String> {
    if number.contains(',') {
        return Err("use a decimal point instead of a comma".into());
    }
    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if unit.is_empty() && is_number {
        return Err(format!("{number} has no unit: write \"{number}s\" for seconds"));
    }
    if unit == "M" {
        return Err(format!("M could be minutes or months: write \"{number}m\" or \"{number}months\""));
    }
    // Spaces may only separate thousands.
    if number.split_whitespace().skip(1).any(|digits| digits.len() != 3) {
        return Err("unexpected space in a number".into());
    }

    // Replace the Greek letter mu (U+03BC) with the micro sign (U+00B5), which looks the same.
    let unit = unit.to_lowercase().replace('μ', "µ");
    humantime::parse_duration(&format!("{number}{unit}")).map_err(|error| match error {
        humantime::DurationError::UnknownUnit { .. } => {
            "unknown unit (expected ns, us, ms, s, m, h, days, weeks, months or years)".into()
        }
        error => error.to_string(),
    })
}

read_from_text!(Span(Duration), "a duration such as \"5s\"");

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    Span::deserialize(from).map(Duration::from)
}

pub(crate) fn serialize<S: Serializer>(span: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&Span(*span))
}

impl From<Span> for Option<Duration> {
    fn from(span: Span) -> Self {
        Some(span.0)
    }
}

pub(crate) fn serialize_option<S: Serializer>(span: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
    let text = span.map(|duration| Span(duration).to_string());
    text.serialize(to)
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn read(text: &str) -> Result<u128, String> {
        text.parse::<Span>().map(|span| span.0.as_nanos()).map_err(|error| error.to_string())
    }

    #[test]
    fn units_ignore_case_and_whitespace() {
        let second = 1_000_000_000;
        for (text, expected) in [
            ("1MIN 30 Sec", 90 * second),
            ("1m30s", 90 * second),
            ("1 000 ms", second),
            ("2 Months", 2 * 2_630_016 * second),
            ("5μs", 5000),
            ("5µs", 5000),
            ("0s", 0),
            ("\u{feff}'5s'\r\n", 5 * second),
        ] {
            assert_eq!(read(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn ambiguous_duration_is_rejected_with_reason() {
        for (text, reason) in [
            ("", "empty"),
            ("1m 5", "write \"5s\""),
            ("1h 5M", "\"5months\""),
            ("1 30s", "space in a number"),
            ("1,5h", "comma"),
            ("-5s", "expected number"),
            ("soon", "expected number"),
            ("1:30", "invalid character"),
            ("5 S5", "write \"5s\""),
            // humantime panics at this sum.
            ("18446744073709551615s 1000ms", "too long"),
            ("99999999999999999999y", "too large"),
        ] {
            let error = read(text).expect_err(text);
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn durations_round_trip_and_never_panic() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..20_000 {
            let span = Span(Duration::from_nanos(rng.random::<u64>() >> rng.random_range(0..64)));
            assert_eq!(span.to_string().parse(), Ok(span), "{span}");
            let some = [
                "9",
                "0",
                "18446744073709551615",
                ".",
                ",",
                " ",
                "m",
                "M",
                "s",
                "MS",
                "ns",
                "y",
                "µ",
                "-",
                "é",
            ];
            let text: String =
                (0..rng.random_range(0..8)).map(|_| some[rng.random_range(0..some.len())]).collect();
            let _ = read(&text);
        }
    }
}
