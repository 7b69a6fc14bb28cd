//! The codec for application-defined types: bincode through serde, with limits that make it safe to decode a
//! peer's bytes.

use bincode::config;
use bincode::error::{DecodeError, EncodeError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::bounds::Bounded;
pub use self::checked::Checked;
use crate::wire::WireError;

mod bounds;
mod checked;
pub mod features;

/// Maximum memory, in bytes, that a payload may require.
const MAX_MEMORY: usize = 1 << 30;

/// Maximum number of list and map elements that a payload of any size may declare.
const MAX_ELEMENTS: usize = 1 << 30;

/// The number of list and map elements that a payload may declare for each of its bytes, before rounding.
const MAX_ELEMENTS_PER_BYTE: usize = 16;

/// Encodes a value and appends it to `out`.
///
/// # Errors
/// Returns an error message if `Serialize` fails, or if the encoding could not be decoded again. `out` is
/// unchanged on error.
pub fn encode_payload(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), String> {
    let start = out.len();
    match bincode::serde::encode_into_std_write(Checked::<_, false>::new(value), out, config::standard()) {
        Ok(_) => Ok(()),
        Err(error) => {
            out.truncate(start);
            Err(describe(error))
        }
    }
}

/// Returns the message that the application sees for an encoding error.
fn describe(error: EncodeError) -> String {
    match error {
        EncodeError::OtherString(text) => text,
        EncodeError::Other(text) => text.to_owned(),
        EncodeError::Serde(_) => {
            "bincode requires the length of a list or map in advance, which serde's `flatten` does not provide; wrap the value in `Json`"
                .to_owned()
        }
        error => error.to_string(),
    }
}

/// Decodes a value that occupies all of `bytes`.
///
/// Decoding is subject to these limits:
///
/// - The input may declare 16 times as many elements as it has bytes. This limit is rounded up to 2^16, 2^20,
///   2^24 or 2^30, and never exceeds 2^30.
/// - Its strings and numbers may require at most 1 GiB.
/// - A list preallocates memory for at most 64 elements, regardless of its declared length.
/// - Nesting is limited to 128 levels.
///
/// # Errors
/// Returns [`WireError::Malformed`] if the input is invalid or exceeds these limits.
pub fn decode_payload<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let (value, consumed) = read_payload(bytes).map_err(|_| WireError::Malformed)?;
    if consumed == bytes.len() { Ok(value) } else { Err(WireError::Malformed) }
}

/// Decodes a value within the limits of [`decode_payload`], and returns it with the number of bytes consumed.
fn read_payload<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), DecodeError> {
    // Round the element limit up to the next of four steps.
    let max_elements = match bytes.len() * MAX_ELEMENTS_PER_BYTE {
        0..=0x1_0000 => 0x1_0000,
        0x1_0001..=0x10_0000 => 0x10_0000,
        0x10_0001..=0x100_0000 => 0x100_0000,
        _ => MAX_ELEMENTS,
    };

    // bincode's limit is part of the decoder's type, so each further limit would compile `T`'s decoder again.
    // One limit is enough, because strings are borrowed, and a number has at most 16 times its encoded size.
    let config = config::standard().with_limit::<MAX_MEMORY>();
    bincode::serde::seed_decode_from_slice(Bounded::new(max_elements), bytes, config)
}

/// The reason why a type can never be decoded from the bincode payload format, regardless of the input.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unreadable {
    /// The type requires a self-describing format, which bincode is not.
    #[error(
        "the type requires a self-describing format, as with `serde_json::Value` or serde's `tag`, `untagged` and `flatten`"
    )]
    Undescribed,
    /// The type deserializes different fields than it serializes.
    #[error(
        "the type deserializes different fields than it serializes, as with serde's `skip_serializing`, `skip_deserializing` or `deserialize_with`"
    )]
    Uneven,
}

crate::debug_as_display!(Unreadable);

/// Checks whether the bincode payload format supports `T`. The check tries to decode `bytes`, which must be
/// an encoded `T`.
///
/// Returns the reason if `T` is unsupported. Returns `None` if decoding succeeds. Also returns `None` if
/// decoding fails for a reason unrelated to the format.
pub fn unreadable<T: DeserializeOwned>(bytes: &[u8]) -> Option<Unreadable> {
    diagnose::<T>(bytes).ok().flatten()
}

/// Like [`unreadable`], but also reports errors from the type's own `Deserialize` implementation.
///
/// # Errors
/// Returns the error message from `Deserialize`, which may quote the value.
pub fn diagnose<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<Unreadable>, String> {
    match read_payload::<T>(bytes) {
        Ok((_, consumed)) if consumed == bytes.len() => Ok(None),
        // A type whose `Deserialize` reads no bytes is only meant to be sent, so it is not reported.
        Ok((_, 0)) => Ok(None),
        // The type has read fewer bytes than it wrote, or has tried to read more.
        Ok(_) | Err(DecodeError::UnexpectedEnd { .. }) => Ok(Some(Unreadable::Uneven)),
        // The type has called a method that bincode does not support, such as `deserialize_any`.
        Err(DecodeError::Serde(_)) => Ok(Some(Unreadable::Undescribed)),
        Err(DecodeError::OtherString(message)) => Err(message),
        Err(_) => Ok(None),
    }
}
