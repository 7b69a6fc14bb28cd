//! Converts between the text that operators type and the types of an exposed map.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::internal::LocalCopy;
use actix_memberlist::{FlushReport, Shareable, SharedMap};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::error::DataError;
use super::map_file::{self, Entries, quoted, without_position};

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

/// A shared map of any types.
pub(super) trait ExposedMap: Send + Sync {
    fn is_synced(&self) -> bool;
    /// Returns the readable entries, and the number of the other entries.
    fn entries(&self) -> (Entries, usize);
    fn get(&self, key: &str) -> Result<Box<RawValue>, DataError>;
    fn set(&self, key: &str, value: &str) -> Result<Counts, DataError>;
    fn delete(&self, key: &str) -> Result<Counts, DataError>;
    fn import(&self, file: &str, removes_others: bool, run: Run) -> Result<Counts, DataError>;
    fn flush(&self, within: Duration) -> BoxFuture<'_, FlushReport>;
}

impl<K: Shareable + Clone, V: Shareable> ExposedMap for SharedMap<K, V> {
    fn is_synced(&self) -> bool {
        self.sync_state().is_synced()
    }

    fn entries(&self) -> (Entries, usize) {
        let (copy, mut entries, mut unreadable) = (LocalCopy::of_map(self), Entries::new(), 0);
        for write in copy.entries() {
            let key = copy.decode::<K>(write.key()).and_then(|key| key_text(&key));
            let value = write.value().and_then(|value| to_raw_value(&copy.decode::<V>(value)?).ok());
            // For example, JSON has no NaN, so an import could not restore that value.
            let value = value.filter(|value| from_json::<V>(value.get()).is_ok());
            // Two keys can have the same text, such as `None` and `Some("null")`.
            let is_listed = key.zip(value).is_some_and(|(key, value)| entries.insert(key, value).is_none());
            unreadable += usize::from(!is_listed);
        }
        (entries, unreadable)
    }

    fn get(&self, text: &str) -> Result<Box<RawValue>, DataError> {
        let key = existing_key(self, text)?;
        let value = SharedMap::get(self, &key).and_then(|value| to_raw_value(&value).ok());
        value
            .ok_or_else(|| DataError::Refused(format!("this node cannot read the value of {}", quoted(text))))
    }

    fn set(&self, key: &str, value: &str) -> Result<Counts, DataError> {
        let invalid = |why| DataError::Invalid(format!("key {}: {why}", quoted(key)));
        let (typed_key, value) = (parse_key(key).map_err(invalid)?, parse_value(value).map_err(invalid)?);
        self.insert(typed_key, value).map_err(|error| DataError::Refused(error.to_string()))?;
        Ok(Counts { written: 1, ..Counts::default() })
    }

    fn delete(&self, key: &str) -> Result<Counts, DataError> {
        let key = existing_key(self, key)?;
        self.remove(&key).map_err(|error| DataError::Refused(error.to_string()))?;
        Ok(Counts { removed: 1, ..Counts::default() })
    }

    fn import(&self, file: &str, removes_others: bool, run: Run) -> Result<Counts, DataError> {
        let invalid = |why| DataError::Invalid(format!("{why}; nothing was imported"));
        let (entries, copy) = (map_file::read(file).map_err(invalid)?, LocalCopy::of_map(self));
        let (mut lines, mut insertions) = (BTreeMap::new(), Vec::new());
        for entry in &entries {
            let invalid = |why| invalid(format!("{}: {why}", entry.place()));
            let key: K = parse_key(&entry.key).map_err(invalid)?;
            if let Some(line) = lines.insert(key_text(&key), entry.line) {
                return Err(invalid(format!("the key is already on line {line}")));
            }
            insertions.push((key, Some(from_json::<V>(entry.value.get()).map_err(invalid)?)));
        }
        let imported: BTreeSet<_> = lines.into_keys().collect();
        let keys = copy.entries().into_iter().filter_map(|write| copy.decode::<K>(write.key()));
        let mut changes: Vec<_> =
            keys.filter(|key| !imported.contains(&key_text(key))).map(|key| (key, None)).collect();
        let kept = if removes_others { 0 } else { changes.drain(..).count() };
        let is_unchanged = |(key, new): &&(K, Option<V>)| {
            SharedMap::get(self, key).is_some_and(|old| is_same_json(&Some(old), new))
        };
        let unchanged = insertions.iter().filter(is_unchanged).count();
        let counts = Counts { written: insertions.len(), unchanged, removed: changes.len(), kept };

        // The removals come first, because they make room.
        changes.extend(insertions);
        let place = |index: usize| {
            index.checked_sub(counts.removed).map_or("a removal".to_owned(), |index| entries[index].place())
        };
        copy.check_changes(&changes).map_err(|(index, error)| {
            DataError::Refused(format!("{}: {error}; nothing was imported", place(index)))
        })?;
        if run == Run::Dry {
            return Ok(counts);
        }

        // Unchanged entries are written too, which restarts their TTL and overrides writes that have not arrived yet.
        for (index, (key, value)) in changes.into_iter().enumerate() {
            let result = match value {
                Some(value) => self.insert(key, value),
                None => self.remove(&key),
            };
            result.map_err(|error| {
                DataError::Incomplete(format!(
                    "{}: {error}; the import stopped after {index} changes",
                    place(index)
                ))
            })?;
        }
        Ok(counts)
    }

    fn flush(&self, within: Duration) -> BoxFuture<'_, FlushReport> {
        Box::pin(SharedMap::flush(self, within))
    }
}

fn existing_key<K: Shareable + Clone, V: Shareable>(
    map: &SharedMap<K, V>,
    text: &str,
) -> Result<K, DataError> {
    let key = parse_key(text).map_err(|why| DataError::Invalid(format!("key {}: {why}", quoted(text))))?;
    let missing = || DataError::NotFound(format!("the map has no key {}", quoted(text)));
    map.contains_key(&key).then_some(key).ok_or_else(missing)
}

/// Equal hash maps can have different texts, whereas a `Value` cannot hold the largest numbers.
fn is_same_json<V: Serialize>(one: &V, other: &V) -> bool {
    match [one, other].map(serde_json::to_value) {
        [Ok(one), Ok(other)] => one == other,
        _ => matches!([one, other].map(serde_json::to_string), [Ok(one), Ok(other)] if one == other),
    }
}

/// Returns a string key as it is, and any other key as JSON.
fn key_text<K: Serialize>(key: &K) -> Option<String> {
    let json = serde_json::to_string(key).ok()?;
    Some(serde_json::from_str(&json).unwrap_or(json))
}

/// The inverse of [`key_text`].
fn parse_key<K: DeserializeOwned>(text: &str) -> Result<K, String> {
    from_string(text).or_else(|error| if is_json(text) { from_json(text) } else { Err(error) })
}

/// Reads a value from the command line. Text that is not JSON of the right type is a string, without any unquoting.
fn parse_value<V: DeserializeOwned>(text: &str) -> Result<V, String> {
    if is_json(text) && !text.trim_start().starts_with('"') {
        from_json(text).or_else(|error| from_string(text).map_err(|_| error))
    } else {
        from_string(text)
    }
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

fn from_string<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    from_json(&Value::from(text).to_string())
}

/// Fails if the type would ignore a field, because the field's name is probably misspelt.
fn from_json<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    let mut ignored = None;
    let note = |path: serde_ignored::Path<'_>| _ = ignored.get_or_insert_with(|| path.to_string());
    let value = serde_ignored::deserialize(&mut serde_json::Deserializer::from_str(json), note);
    match (value, ignored) {
        (_, Some(field)) => Err(format!("unknown field {}", quoted(&field))),
        (value, None) => value.map_err(|error| without_position(&error)),
    }
}
