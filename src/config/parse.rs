//! Shared helpers for parsing user-supplied settings, keys and addresses. The parsers tolerate the quotes and
//! whitespace that shells and editors add.

use std::fmt;
use std::fmt::Display;
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de;
use serde::de::{Deserializer, Visitor};

use crate::util::text::{Shown, list};

/// Maximum length of the input quoted in an error, in characters.
const MAX_QUOTED_CHARS: usize = 80;

/// The error returned when a value cannot be parsed. The message shows the expected format.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

crate::debug_as_display!(ParseError);

impl ParseError {
    pub(crate) fn new(text: &str, why: impl Display) -> Self {
        Self(format!("\"{}\" {why}", Shown(text, MAX_QUOTED_CHARS)))
    }
}

/// Returns whether a character is ignored around a value: whitespace, a byte-order mark or a quote.
pub(crate) fn is_padding(character: char) -> bool {
    character.is_whitespace() || "\u{feff}\u{200b}\"'“”‘’".contains(character)
}

/// Strips surrounding whitespace, byte-order marks and quotes.
pub(crate) fn clean(text: &str) -> &str {
    text.trim_matches(is_padding)
}

/// Looks up `text` among the names of the `choices`, ignoring case, and returns the matching value. `kind`
/// describes the values in the error message.
pub(crate) fn choose<T: Copy>(text: &str, kind: &str, choices: &[(&str, T)]) -> Result<T, ParseError> {
    if let Some((_, value)) = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(clean(text))) {
        return Ok(*value);
    }
    let names = list(choices.iter().map(|(name, _)| name));
    Err(ParseError::new(text, format_args!("is not a valid {kind}: the choices are {names}")))
}

/// Parses an on/off setting, such as `true`, `0` or `Yes`.
///
/// # Errors
/// Returns a [`ParseError`] that lists the accepted words.
pub fn switch(text: &str) -> Result<bool, ParseError> {
    let on = ["true", "1", "yes", "on"].map(|word| (word, true));
    let off = ["false", "0", "no", "off"].map(|word| (word, false));
    choose(text, "on/off value", &[on, off].concat())
}

/// Implements `Deserialize` for `$name` through its `FromStr`. If `$name` wraps an `$inner` value, also
/// implements the conversion to `$inner`.
macro_rules! read_from_text {
    ($name:ident($inner:ty), $expected:literal) => {
        impl From<$name> for $inner {
            fn from(value: $name) -> Self {
                value.0
            }
        }

        read_from_text!($name, $expected);
    };
    ($name:ident, $expected:literal) => {
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                crate::config::parse::deserialize(from, $expected)
            }
        }
    };
}

pub(super) use read_from_text;

/// Deserializes a value from a string or an unquoted number.
pub(crate) fn deserialize<'de, T, D>(from: D, expected: &'static str) -> Result<T, D::Error>
where
    T: FromStr<Err: Display>,
    D: Deserializer<'de>,
{
    let visitor = TextVisitor { expected, value: PhantomData };
    // Binary formats are not self-describing.
    if from.is_human_readable() { from.deserialize_any(visitor) } else { from.deserialize_str(visitor) }
}

/// Parses a `T` from a string, or from the digits of a number.
struct TextVisitor<T> {
    expected: &'static str,
    value: PhantomData<T>,
}

impl<T: FromStr<Err: Display>> Visitor<'_> for TextVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.expected)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }
}
