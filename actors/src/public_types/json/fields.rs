//! Decodes stored values, and names the fields in which a stored [`Json`](super::Json) differs from the reader's type.

use std::cell::RefCell;

use memberlist_protocol::wire::native::decode_payload;
use serde::de::DeserializeOwned;

use super::position::Position;
use super::tracker::Tracker;
use super::{MARKER, errors};
use crate::public_types::readable::why_not;
use crate::supervisor::catch;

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
    match read_tracked::<S>(bytes) {
        Some((Ok(()), position)) => position.ignored,
        _ => Vec::new(),
    }
}

/// Reads an encoded `Json` again, to find the field at which decoding fails.
#[cold]
fn explain<T: DeserializeOwned>(bytes: &[u8]) -> Option<String> {
    let (result, position) = read_tracked::<T>(bytes)?;
    let error = result.err()?;

    let cause = errors::redacted(&error);
    let path = position.path();
    if path.is_empty() {
        return Some(cause);
    }
    Some(format!("field `{path}`: {cause}"))
}

/// Reads the text of an encoded `Json`, and returns the outcome and the position at which reading ended. Returns
/// `None` for other bytes, and after a panic.
fn read_tracked<T: DeserializeOwned>(bytes: &[u8]) -> Option<(serde_json::Result<()>, Position)> {
    let Ok((MARKER, text)) = decode_payload::<(char, String)>(bytes) else { return None };

    let position = RefCell::default();
    let mut reader = serde_json::Deserializer::from_str(&text);
    // `T` can read the bare text, because `Json` is transparent in a human-readable format.
    let tracker = Tracker::new(&mut reader, &position);
    let value_result = catch(|| T::deserialize(tracker).map(drop)).ok()?;

    // Nothing but whitespace may follow the value.
    let result = value_result.and_then(|()| reader.end());
    Some((result, position.into_inner()))
}
