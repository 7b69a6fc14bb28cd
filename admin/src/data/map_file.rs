//! The file that holds an exported map: one JSON object, with a line for each entry.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// The maximum size of a file, in bytes.
pub(crate) const MAX_FILE: usize = 64 << 20;

/// The length up to which an error quotes a key, in characters.
const MAX_QUOTED_KEY: usize = 100;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The text of each key, and the JSON of its value.
pub(super) type Entries = BTreeMap<String, Box<RawValue>>;

/// Returns the text of the file for these entries.
pub(super) fn write(entries: &Entries) -> String {
    let mut lines = Vec::with_capacity(entries.len());
    for (key, value) in entries {
        let key_json = serde_json::Value::from(key.as_str());
        lines.push(format!("\n  {key_json}: {value}"));
    }
    let body = lines.join(",");
    format!("{{{body}\n}}\n")
}

/// An entry that was read from a file.
pub(super) struct FileEntry<'f> {
    /// The line on which the value begins, counted from 1.
    pub(super) line: usize,
    pub(super) key: String,
    pub(super) value: &'f RawValue,
}

impl FileEntry<'_> {
    /// Returns the position of the entry for an error message.
    pub(super) fn position(&self) -> String {
        format!("line {}, key {}", self.line, quoted(&self.key))
    }
}

/// Shortens and quotes a key for an error message.
pub(super) fn quoted(key: &str) -> String {
    let shortened: String = key.chars().take(MAX_QUOTED_KEY).collect();
    format!("{shortened:?}")
}

/// Returns the entries in the order of the file, including repeated keys.
pub(super) fn read(text: &str) -> Result<Vec<FileEntry<'_>>, String> {
    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    check_starts_with_object(text)?;
    let Pairs(pairs) = serde_json::from_str(text).map_err(|error| describe_syntax_error(&error))?;

    let mut entries = Vec::with_capacity(pairs.len());
    let mut line = 1;
    let mut previous_offset = 0;
    for (key, value) in pairs {
        // The value is a slice of the text, so its address gives its offset.
        let offset = value.get().as_ptr().addr() - text.as_ptr().addr();
        line += count_line_breaks(&text[previous_offset..offset]);
        previous_offset = offset;
        entries.push(FileEntry { line, key, value });
    }
    Ok(entries)
}

fn check_starts_with_object(text: &str) -> Result<(), String> {
    let content = text.trim_start();
    if content.is_empty() {
        return Err("the file is empty; a map without entries is written as {}".to_owned());
    }
    if !content.starts_with('{') {
        let leading_whitespace = &text[..text.len() - content.len()];
        let line = 1 + count_line_breaks(leading_whitespace);
        return Err(format!("line {line}: expected a JSON object of keys and values, as `export` writes it"));
    }
    Ok(())
}

fn count_line_breaks(text: &str) -> usize {
    text.matches('\n').count()
}

fn describe_syntax_error(error: &serde_json::Error) -> String {
    let reason = without_position(error);
    format!("line {}, column {}: invalid JSON: {reason}", error.line(), error.column())
}

/// Returns the message of an error without the line and column that `serde_json` appends.
pub(super) fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    text.strip_suffix(&position).unwrap_or(&text).to_owned()
}

/// The members of a JSON object, as a list. A map would hide a repeated key.
///
/// An empty list serves as the visitor that collects the members.
struct Pairs<'f>(Vec<(String, &'f RawValue)>);

impl<'de> Deserialize<'de> for Pairs<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Pairs<'de> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let Self(mut pairs) = self;
        while let Some(pair) = map.next_entry()? {
            pairs.push(pair);
        }
        Ok(Self(pairs))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn sample() -> String {
        let mut entries = Entries::new();
        for (key, json) in [("a\n\"é", "1"), ("b", r#"{"x":[340282366920938463463374607431768211455]}"#)] {
            let value = RawValue::from_string(json.to_owned()).unwrap();
            entries.insert(key.to_owned(), value);
        }
        write(&entries)
    }

    #[test]
    fn written_file_is_read_back_exactly_with_its_lines() {
        let text = format!("\u{feff}{}", sample().replace('\n', "\r\n"));
        let entries = read(&text).unwrap();
        let entries: Vec<_> =
            entries.iter().map(|entry| (entry.line, &*entry.key, entry.value.get())).collect();
        assert_eq!(
            entries,
            [(2, "a\n\"é", "1"), (3, "b", r#"{"x":[340282366920938463463374607431768211455]}"#)]
        );
        assert!(read(&write(&Entries::new())).unwrap().is_empty());
    }

    #[test]
    fn every_truncation_is_refused() {
        let text = sample();
        for (end, _) in text.trim_end().char_indices().skip(1) {
            assert!(read(&text[..end]).err().unwrap().starts_with("line "), "{end}");
        }
    }

    #[test]
    fn no_damage_causes_a_panic() {
        let text = sample();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..5000 {
            let mut bytes = text.clone().into_bytes();
            bytes[rng.random_range(0..text.len())] = rng.random();
            if let Err(error) = read(&String::from_utf8_lossy(&bytes)) {
                assert!(error.starts_with("line "), "{error}");
            }
        }
    }
}
