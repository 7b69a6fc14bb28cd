//! Decodes stored values, and names the fields in which a stored [`Json`](super::Json) differs from the reader's type.

use std::cell::{Cell, RefCell};

use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::native::decode_payload;
use serde::de::DeserializeOwned;

use super::position::Position;
use super::tracker::Tracker;
use super::{MARKER, errors};
use crate::public_types::readable::why_not;
use crate::supervisor::catch;

thread_local! {
    /// While [`watch_ignored_fields`] runs, whether a `Json` has ignored a field.
    static HAS_IGNORED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Decodes a value that was encoded with `encode_value`.
///
/// # Errors
/// Returns the reason if the bytes are not a valid `T`. If `T` is a `Json`, the reason names the field. It never quotes
/// a value or the key of a map.
pub fn decode_value<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    // The message of a panic may quote a value.
    let decoded = catch(|| decode_payload(bytes)).map_err(|_| "the type's `Deserialize` panicked")?;
    decoded.map_err(|error| {
        explain::<T>(bytes).or_else(|| why_not::<T>(bytes)).unwrap_or_else(|| error.to_string())
    })
}

/// Returns the paths of the first few fields in an encoded `Json` that `S` ignores, such as `items.*.discount`. The
/// result is empty if `S` cannot decode the bytes.
///
/// Misses the fields that serde buffers before it drops them: in an untagged or internally tagged enum, and beside or
/// inside a flattened struct.
pub fn unknown_fields<S: DeserializeOwned>(bytes: &[u8]) -> Vec<String> {
    text_of(bytes).map_or_else(Vec::new, |text| ignored_fields::<S>(&text))
}

fn ignored_fields<S: DeserializeOwned>(text: &str) -> Vec<String> {
    match read_tracked::<S>(text) {
        Some((Ok(()), position)) => position.ignored,
        _ => Vec::new(),
    }
}

/// Decodes a value, and also returns whether any `Json` in it has [ignored](unknown_fields) a field.
pub(crate) fn watch_ignored_fields<T: DeserializeOwned>(
    bytes: &[u8],
) -> (Result<Result<T, WireError>, String>, bool) {
    let outer = HAS_IGNORED.replace(Some(false));
    let decoded = catch(|| decode_payload(bytes));
    (decoded, HAS_IGNORED.replace(outer) == Some(true))
}

/// Called for each text that a `Json` reads.
#[inline]
pub(super) fn note_ignored_fields<T: DeserializeOwned>(text: &str) {
    if HAS_IGNORED.get() == Some(false) {
        HAS_IGNORED.set(Some(!ignored_fields::<T>(text).is_empty()));
    }
}

/// Reads an encoded `Json` again, to find the field at which decoding fails.
#[cold]
fn explain<T: DeserializeOwned>(bytes: &[u8]) -> Option<String> {
    let (result, position) = read_tracked::<T>(&text_of(bytes)?)?;
    let error = result.err()?;

    let cause = errors::redacted(&error);
    let path = position.path();
    if path.is_empty() {
        return Some(cause);
    }
    Some(format!("field `{path}`: {cause}"))
}

/// Returns the text of an encoded `Json`, or `None` for other bytes.
fn text_of(bytes: &[u8]) -> Option<String> {
    let (marker, text) = decode_payload::<(char, String)>(bytes).ok()?;
    (marker == MARKER).then_some(text)
}

/// Reads a text, and returns the outcome and the position at which reading ended. Returns `None` after a panic.
fn read_tracked<T: DeserializeOwned>(text: &str) -> Option<(serde_json::Result<()>, Position)> {
    let position = RefCell::default();
    let mut reader = serde_json::Deserializer::from_str(text);
    // `T` can read the bare text, because `Json` is transparent in a human-readable format.
    let tracker = Tracker::new(&mut reader, &position);
    let value_result = catch(|| T::deserialize(tracker).map(drop)).ok()?;

    // Nothing but whitespace may follow the value.
    let result = value_result.and_then(|()| reader.end());
    Some((result, position.into_inner()))
}
