//! Parsing of sizes in bytes.

use std::fmt;
use std::fmt::Display;
use std::str::FromStr;

use crate::config::parse::{ParseError, clean, read_from_text};

/// A size in bytes parsed from a string, such as `1400`, `64 KiB` or `20 MB`. Units are case-insensitive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Size(pub usize);

impl Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Size {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let size = clean(text);
        let unit_start = size.find(char::is_alphabetic).unwrap_or(size.len());
        let number = size[..unit_start].trim();
        let unit = size[unit_start..].to_lowercase();

        if matches!(unit.as_str(), "k" | "m" | "g") {
            let unit = unit.to_uppercase();
            let why = format!(
                "has an ambiguous unit: write \"{number}{unit}B\" (power of 1000) or \
                 \"{number}{unit}iB\" (power of 1024)"
            );
            return Err(ParseError::new(text, why));
        }

        whole_bytes(number, &unit).map(Self).ok_or_else(|| {
            let why =
                "is not a valid size: expected a number of bytes such as 1400, \"64 KiB\" or \"20 MiB\"";
            ParseError::new(text, why)
        })
    }
}

/// Returns `None` unless the number and the lowercase unit amount to a whole number of bytes.
fn whole_bytes(number: &str, unit: &str) -> Option<usize> {
    let unit_bytes = match unit {
        "" | "b" | "byte" | "bytes" => 1.0,
        "kb" => 1e3,
        "mb" => 1e6,
        "gb" => 1e9,
        "kib" => 1024.0,
        "mib" => 1024.0 * 1024.0,
        "gib" => 1024.0 * 1024.0 * 1024.0,
        _ => return None,
    };

    // `f64` is exact up to 2^53, which exceeds the range of every setting.
    let bytes = number.parse::<f64>().ok()? * unit_bytes;
    (bytes >= 0.0 && bytes.fract() == 0.0).then_some(bytes as usize)
}

read_from_text!(Size(usize), "a number of bytes such as 1400 or \"20 MiB\"");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_with_units_and_ambiguous_ones_refused() {
        for (text, expected) in
            [("1.5 mib", 3 << 19), ("20MB", 20_000_000), ("1 GiB", 1 << 30), ("7 bytes", 7), ("0", 0)]
        {
            assert_eq!(text.parse(), Ok(Size(expected)), "{text}");
        }
        for (text, reason) in [
            ("64k", "\"64KB\" (power of 1000) or \"64KiB\""),
            ("", "not a valid size"),
            ("-1", "not a valid size"),
            ("1,400", "not a valid size"),
            ("0.3 KiB", "not a valid size"),
            ("inf", "not a valid size"),
            ("1e3", "not a valid size"),
        ] {
            let error = text.parse::<Size>().expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn sizes_round_trip() {
        for size in (0..53).flat_map(|bits| [(1 << bits) - 1, 1 << bits]).map(Size) {
            assert_eq!(size.to_string().parse(), Ok(size));
        }
    }
}
