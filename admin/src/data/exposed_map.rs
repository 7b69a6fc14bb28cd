//! Converts between the text that operators type and the key and value types of a shared map.
//!
//! An application exposes a map to let operators read and change its entries. [`ExposedMap`] erases the map's types:
//! values are JSON, string keys are plain text, and all other keys are JSON too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::internal::LocalCopy;
use actix_memberlist::shared_values::{FlushReport, Shareable};
use actix_memberlist::{ShareError, SharedMap};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::error::DataError;
use super::map_file::{self, Entries, FileEntry, quoted, without_position};

/// The numbers of keys that a change has affected.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) written: usize,
    /// The written keys that already had the imported value.
    pub(super) unchanged: usize,
    pub(super) removed: usize,
    /// The keys that an imported file lacks, and that were not removed.
    pub(super) kept: usize,
}

/// Whether an import changes the map, or only checks the file and counts.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Run {
    Real,
    Dry,
}

/// A key with its new value. `None` removes the key.
type Change<K, V> = (K, Option<V>);

/// A shared map of any types.
pub(super) trait ExposedMap: Send + Sync {
    fn is_synced(&self) -> bool;

    /// Returns the readable entries, and the number of the unreadable entries.
    fn entries(&self) -> (Entries, usize);

    fn get(&self, key_text: &str) -> Result<Box<RawValue>, DataError>;

    fn set(&self, key_text: &str, value_text: &str) -> Result<Counts, DataError>;

    fn delete(&self, key_text: &str) -> Result<Counts, DataError>;

    /// Writes the entries of an exported file, after checking the whole file. If `removes_others` is true, the keys
    /// that the file lacks are removed.
    fn import(&self, file: &str, removes_others: bool, run: Run) -> Result<Counts, DataError>;

    fn flush(&self, timeout: Duration) -> BoxFuture<'_, FlushReport>;
}

impl<K: Shareable + Clone, V: Shareable> ExposedMap for SharedMap<K, V> {
    fn is_synced(&self) -> bool {
        self.sync_state().is_synced()
    }

    fn entries(&self) -> (Entries, usize) {
        let copy = LocalCopy::of_map(self);
        let mut entries = Entries::new();
        let mut unreadable_count = 0;

        for encoded in copy.entries() {
            let key = copy.decode::<K>(encoded.key()).and_then(|key| format_key(&key));
            let value = encoded.value().and_then(|bytes| copy.decode::<V>(bytes));
            let json = value.and_then(|value| restorable_json(&value));
            let Some((key, json)) = key.zip(json) else {
                unreadable_count += 1;
                continue;
            };

            // Two keys can have the same text, such as `None` and `Some("null")`.
            let overwritten = entries.insert(key, json);
            if overwritten.is_some() {
                unreadable_count += 1;
            }
        }
        (entries, unreadable_count)
    }

    fn get(&self, key_text: &str) -> Result<Box<RawValue>, DataError> {
        let key = existing_key(self, key_text)?;
        let json = SharedMap::get(self, &key).and_then(|value| to_raw_value(&value).ok());
        json.ok_or_else(|| {
            DataError::Refused(format!("this node cannot read the value of {}", quoted(key_text)))
        })
    }

    fn set(&self, key_text: &str, value_text: &str) -> Result<Counts, DataError> {
        let key = parse_key(key_text).map_err(|reason| invalid_entry(key_text, &reason))?;
        let value = parse_value(value_text).map_err(|reason| invalid_entry(key_text, &reason))?;
        self.insert(key, value).map_err(|error| DataError::Refused(error.to_string()))?;
        Ok(Counts { written: 1, ..Counts::default() })
    }

    fn delete(&self, key_text: &str) -> Result<Counts, DataError> {
        let key = existing_key(self, key_text)?;
        self.remove(&key).map_err(|error| DataError::Refused(error.to_string()))?;
        Ok(Counts { removed: 1, ..Counts::default() })
    }

    fn import(&self, file: &str, removes_others: bool, run: Run) -> Result<Counts, DataError> {
        let entries = map_file::read(file).map_err(invalid_file)?;
        let ParsedFile { insertions, key_texts } = parse_entries::<K, V>(&entries)?;

        // The removals come first, because they make room.
        let copy = LocalCopy::of_map(self);
        let other_keys = keys_except::<K>(&copy, &key_texts);
        let mut counts = Counts { written: insertions.len(), ..Counts::default() };
        let mut changes: Vec<Change<K, V>> = Vec::new();
        if removes_others {
            counts.removed = other_keys.len();
            changes.extend(other_keys.into_iter().map(|key| (key, None)));
        } else {
            counts.kept = other_keys.len();
        }

        // Unchanged entries are written too, which restarts their TTL and overrides writes that have not arrived yet.
        counts.unchanged = insertions.iter().filter(|(key, value)| has_value(self, key, value)).count();
        changes.extend(insertions.into_iter().map(|(key, value)| (key, Some(value))));

        // `changes` has the removals first, and then the entries in the order of the file.
        let describe_change = |index: usize| {
            if index < counts.removed {
                "a removal".to_owned()
            } else {
                entries[index - counts.removed].position()
            }
        };
        if let Err((index, error)) = copy.check_changes(&changes) {
            let change = describe_change(index);
            return Err(DataError::Refused(format!("{change}: {error}; nothing was imported")));
        }
        if run == Run::Dry {
            return Ok(counts);
        }

        if let Err((index, error)) = apply_changes(self, changes) {
            let change = describe_change(index);
            let message = format!("{change}: {error}; the import stopped after {index} changes");
            return Err(DataError::Incomplete(message));
        }
        Ok(counts)
    }

    fn flush(&self, timeout: Duration) -> BoxFuture<'_, FlushReport> {
        Box::pin(SharedMap::flush(self, timeout))
    }
}

/// The entries of an imported file, converted to the map's types.
struct ParsedFile<K, V> {
    /// The entries, in the order of the file.
    insertions: Vec<(K, V)>,
    /// The text of each key, by which keys are compared. `None` stands for a key that cannot be written as JSON.
    key_texts: BTreeSet<Option<String>>,
}

/// Converts the entries of a file to the map's types. Fails if an entry is invalid or repeats a key.
fn parse_entries<K: Shareable, V: Shareable>(
    entries: &[FileEntry<'_>],
) -> Result<ParsedFile<K, V>, DataError> {
    let mut insertions = Vec::new();
    let mut lines_by_key = BTreeMap::new();
    for entry in entries {
        let invalid = |reason| invalid_file(format!("{}: {reason}", entry.position()));
        let key: K = parse_key(&entry.key).map_err(invalid)?;
        let earlier_line = lines_by_key.insert(format_key(&key), entry.line);
        if let Some(line) = earlier_line {
            return Err(invalid(format!("the key is already on line {line}")));
        }

        let value: V = from_json(entry.value.get()).map_err(invalid)?;
        insertions.push((key, value));
    }
    Ok(ParsedFile { insertions, key_texts: lines_by_key.into_keys().collect() })
}

/// Returns the map's readable keys whose text is not in `key_texts`.
fn keys_except<K: Shareable>(copy: &LocalCopy, key_texts: &BTreeSet<Option<String>>) -> Vec<K> {
    let keys = copy.entries().into_iter().filter_map(|encoded| copy.decode::<K>(encoded.key()));
    keys.filter(|key| !key_texts.contains(&format_key(key))).collect()
}

fn has_value<K: Shareable + Clone, V: Shareable>(map: &SharedMap<K, V>, key: &K, value: &V) -> bool {
    map.get(key).is_some_and(|current| is_same_json(&current, value))
}

/// Applies the changes in order. Stops at the first failure, and returns the index of that change with the error.
fn apply_changes<K: Shareable + Clone, V: Shareable>(
    map: &SharedMap<K, V>,
    changes: Vec<Change<K, V>>,
) -> Result<(), (usize, ShareError)> {
    for (index, (key, value)) in changes.into_iter().enumerate() {
        let outcome = match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
        outcome.map_err(|error| (index, error))?;
    }
    Ok(())
}

/// Parses a key, and fails unless the map contains it.
fn existing_key<K: Shareable + Clone, V: Shareable>(
    map: &SharedMap<K, V>,
    key_text: &str,
) -> Result<K, DataError> {
    let key = parse_key(key_text).map_err(|reason| invalid_entry(key_text, &reason))?;
    if !map.contains_key(&key) {
        return Err(DataError::NotFound(format!("the map has no key {}", quoted(key_text))));
    }
    Ok(key)
}

fn invalid_entry(key_text: &str, reason: &str) -> DataError {
    DataError::Invalid(format!("key {}: {reason}", quoted(key_text)))
}

fn invalid_file(reason: String) -> DataError {
    DataError::Invalid(format!("{reason}; nothing was imported"))
}

/// Returns the JSON of a value, unless an import could not restore the value from it. For example, JSON has no NaN.
fn restorable_json<V: Shareable>(value: &V) -> Option<Box<RawValue>> {
    let json = to_raw_value(value).ok()?;
    let is_restorable = from_json::<V>(json.get()).is_ok();
    is_restorable.then_some(json)
}

fn is_same_json<V: Serialize>(left: &V, right: &V) -> bool {
    // A comparison as `Value` is preferred, because equal hash maps can have different texts.
    if let [Ok(left), Ok(right)] = [left, right].map(serde_json::to_value) {
        return left == right;
    }

    // A `Value` cannot hold the largest numbers, so those are compared as text.
    match [left, right].map(serde_json::to_string) {
        [Ok(left), Ok(right)] => left == right,
        _ => false,
    }
}

/// Returns a string key as it is, and any other key as JSON.
fn format_key<K: Serialize>(key: &K) -> Option<String> {
    let json = serde_json::to_string(key).ok()?;
    let unquoted = serde_json::from_str::<String>(&json);
    Some(unquoted.unwrap_or(json))
}

/// The inverse of [`format_key`].
fn parse_key<K: DeserializeOwned>(text: &str) -> Result<K, String> {
    match from_string(text) {
        Ok(key) => Ok(key),
        Err(_) if is_json(text) => from_json(text),
        Err(error) => Err(error),
    }
}

/// Reads a value from the command line: as JSON if that yields a `V`, and otherwise as a string. Text in quotes is
/// always a string, and keeps its quotes.
fn parse_value<V: DeserializeOwned>(text: &str) -> Result<V, String> {
    let is_quoted = text.trim_start().starts_with('"');
    if is_quoted || !is_json(text) {
        return from_string(text);
    }

    match from_json(text) {
        Ok(value) => Ok(value),
        Err(json_error) => from_string(text).map_err(|_| json_error),
    }
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Deserializes a value from the JSON string that has `text` as its content.
fn from_string<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let json = Value::from(text).to_string();
    from_json(&json)
}

/// Deserializes a value. Fails if the type would ignore a field, because the field's name is probably misspelt.
fn from_json<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    let mut first_ignored_field = None;
    let outcome = serde_ignored::deserialize(&mut deserializer, |path| {
        if first_ignored_field.is_none() {
            first_ignored_field = Some(path.to_string());
        }
    });

    if let Some(field) = first_ignored_field {
        return Err(format!("unknown field {}", quoted(&field)));
    }
    outcome.map_err(|error| without_position(&error))
}
