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

/// The text of each key, and the JSON of its value.
pub(super) type Entries = BTreeMap<String, Box<RawValue>>;

pub(super) fn write(entries: &Entries) -> String {
    let line =
        |(key, value): (&String, &RawValue)| format!("\n  {}: {value}", serde_json::Value::from(&**key));
    let lines: Vec<_> = entries.iter().map(|(key, value)| line((key, value))).collect();
    format!("{{{}\n}}\n", lines.join(","))
}

pub(super) struct FileEntry<'f> {
    pub(super) line: usize,
    pub(super) key: String,
    pub(super) value: &'f RawValue,
}

impl FileEntry<'_> {
    /// Returns the position of the entry for an error message.
    pub(super) fn place(&self) -> String {
        format!("line {}, key {}", self.line, quoted(&self.key))
    }
}

pub(super) fn quoted(key: &str) -> String {
    format!("{:?}", key.chars().take(MAX_QUOTED_KEY).collect::<String>())
}

/// Returns the entries in the order of the file, including repeated keys.
pub(super) fn read(text: &str) -> Result<Vec<FileEntry<'_>>, String> {
    let text = text.trim_start_matches('\u{feff}');
    let start = text.trim_start();
    if start.is_empty() {
        return Err("the file is empty; a map without entries is written as {}".to_owned());
    }
    if !start.starts_with('{') {
        let line = 1 + line_breaks(&text[..text.len() - start.len()]);
        return Err(format!("line {line}: expected a JSON object of keys and values, as `export` writes it"));
    }
    let Pairs(pairs) = serde_json::from_str(text).map_err(|error| {
        format!(
            "line {}, column {}: invalid JSON: {}",
            error.line(),
            error.column(),
            without_position(&error)
        )
    })?;
    let (mut line, mut counted) = (1, 0);
    let mut entries = Vec::with_capacity(pairs.len());
    for (key, value) in pairs {
        // The value is a slice of the text.
        let offset = value.get().as_ptr().addr() - text.as_ptr().addr();
        line += line_breaks(&text[std::mem::replace(&mut counted, offset)..offset]);
        entries.push(FileEntry { line, key, value });
    }
    Ok(entries)
}

fn line_breaks(text: &str) -> usize {
    text.matches('\n').count()
}

pub(super) fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    text.strip_suffix(&position).unwrap_or(&text).to_owned()
}

/// The members of a JSON object. A map would hide a repeated key.
struct Pairs<'f>(Vec<(String, &'f RawValue)>);

impl<'de> Deserialize<'de> for Pairs<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Pairs<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(pair) = map.next_entry()? {
            self.0.push(pair);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn sample() -> String {
        let entry =
            |(key, value): (&str, &str)| (key.to_owned(), RawValue::from_string(value.to_owned()).unwrap());
        write(
            &[("a\n\"é", "1"), ("b", r#"{"x":[340282366920938463463374607431768211455]}"#)].map(entry).into(),
        )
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
    fn every_truncation_is_refused_and_no_damage_causes_a_panic() {
        let text = sample();
        for (end, _) in text.trim_end().char_indices().skip(1) {
            assert!(read(&text[..end]).err().unwrap().starts_with("line "), "{end}");
        }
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
