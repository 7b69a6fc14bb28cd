//! What all parsers of text from people share: settings, keys and addresses as they are typed, and
//! as shells, editors and other tools leave them.

use std::fmt;
use std::fmt::Display;
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de;
use serde::de::{Deserializer, Visitor};

use crate::util::text::{Shown, list};

/// Most of a text that an error repeats, in characters.
const QUOTED: usize = 80;

/// The error for a text that cannot be read, which shows the right form.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

crate::debug_as_display!(ParseError);

impl ParseError {
    pub(crate) fn new(text: &str, why: impl Display) -> Self {
        Self(format!("\"{}\" {why}", Shown(text, QUOTED)))
    }
}

/// Whether a character may surround a value without meaning: blanks, line ends, a byte-order mark,
/// quotes.
pub(crate) fn is_around(c: char) -> bool {
    c.is_whitespace() || "\u{feff}\u{200b}\"'“”‘’".contains(c)
}

/// The text without such characters around it.
pub(crate) fn clean(text: &str) -> &str {
    text.trim_matches(is_around)
}

/// Finds the one of `all` that a text names, in large or small letters. `kind` says what they are.
pub(crate) fn choose<T: Copy>(text: &str, kind: &str, all: &[(&str, T)]) -> Result<T, ParseError> {
    let named = all.iter().find(|(name, _)| name.eq_ignore_ascii_case(clean(text)));
    named.map(|(_, one)| *one).ok_or_else(|| {
        let names = list(all.iter().map(|(name, _)| name));
        ParseError::new(text, format_args!("is no {kind}: there are {names}"))
    })
}

/// Makes the type `$name`, which may wrap an `$inner` value, readable from a settings file by its
/// `FromStr`.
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

/// Reads a value of a settings file from its text, or from a number without quotes.
pub(crate) fn deserialize<'de, T, D>(from: D, expected: &'static str) -> Result<T, D::Error>
where
    T: FromStr<Err: Display>,
    D: Deserializer<'de>,
{
    struct Reader<T>(&'static str, PhantomData<T>);

    impl<T: FromStr<Err: Display>> Visitor<'_> for Reader<T> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
            text.parse().map_err(E::custom)
        }

        fn visit_u64<E: de::Error>(self, n: u64) -> Result<T, E> {
            self.visit_str(&n.to_string())
        }

        fn visit_i64<E: de::Error>(self, n: i64) -> Result<T, E> {
            self.visit_str(&n.to_string())
        }

        fn visit_f64<E: de::Error>(self, n: f64) -> Result<T, E> {
            self.visit_str(&n.to_string())
        }
    }

    let reader = Reader(expected, PhantomData);
    // A binary format does not say what comes next.
    if from.is_human_readable() { from.deserialize_any(reader) } else { from.deserialize_str(reader) }
}
