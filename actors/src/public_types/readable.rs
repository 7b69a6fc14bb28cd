//! Encodes values, and checks that a reader with the same type would get them back.
//!
//! Any value with a new [feature](features), such as a variant, is decoded again, and must keep its features. A value
//! that will be stored is always decoded, because no reader could report a failure to its writer.

use std::any::type_name;

use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::native::Unreadable;
use memberlist_protocol::wire::native::features::{self, Features};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::public_types::json::errors::is_decoding_error;
use crate::supervisor::catch;

/// A further check of a type, which is not repeated for every value.
type CheckType = fn() -> Result<(), String>;

/// Encodes a `T`, or a reference that is written like one, into the empty buffer `out`.
///
/// # Errors
/// Returns the reason if the value cannot be encoded, or if it would be read back as another value.
#[inline]
pub fn write_faithfully<T: Serialize + DeserializeOwned>(
    value: &impl Serialize,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    write_with_check::<T>(value, out, || Ok(()))
}

/// Works like [`write_faithfully`], and calls `check_type` until it has succeeded on this thread.
#[inline]
pub(crate) fn write_with_check<T: Serialize + DeserializeOwned>(
    value: &impl Serialize,
    out: &mut Vec<u8>,
    check_type: CheckType,
) -> Result<(), String> {
    let root = type_name::<T>().as_ptr().addr() ^ (check_type as usize).rotate_left(16);
    let (encoded, has_new_feature) = features::watch(root, || codec::encode_payload(value, out));
    encoded?;
    if has_new_feature { verify::<T>(root, features_of(root, value), out, check_type) } else { Ok(()) }
}

/// Returns a function that checks the encoding of `value` as [`write_faithfully`] does, but no longer needs the value.
pub fn check_later<T: Serialize + DeserializeOwned>(
    value: &T,
) -> impl FnOnce(&[u8]) -> Result<(), String> + use<T> {
    let root = type_name::<T>().as_ptr().addr();
    let written = features_of(root, value);
    move |bytes| verify::<T>(root, written, bytes, || Ok(()))
}

/// Checks that decoding `bytes` keeps the features that were `written` to them.
#[cold]
fn verify<T: Serialize + DeserializeOwned>(
    root: usize,
    written: Features,
    bytes: &[u8],
    check_type: CheckType,
) -> Result<(), String> {
    match catch(|| codec::decode_payload::<T>(bytes)) {
        Ok(Ok(decoded)) => {
            if let Some((owner, lost)) = written.misread_in(&features_of(root, &decoded)) {
                return Err(format!("in {owner}, {lost}"));
            }
            if !written.has_json && keeps_changing(&decoded, bytes.len()) {
                return Err(format!("{} ({})", describe_unsupported(Unreadable::Uneven), type_name::<T>()));
            }
        }
        Ok(Err(_)) if !matches!(catch(|| codec::decode_payload::<T>(&[])), Ok(Ok(_))) => {
            return Err(why_unreadable::<T>(bytes));
        }
        // A type that is only meant to be sent reads nothing, or panics.
        Ok(Err(_)) | Err(_) => {}
    }

    check_type()?;
    written.mark_verified();
    Ok(())
}

/// Returns whether a value that was decoded from `len` bytes changes its size in two round trips. A type that
/// normalizes its values changes them only once, but one that reads another structure than it writes never settles.
fn keeps_changing<T: Serialize + DeserializeOwned>(decoded: &T, len: usize) -> bool {
    let encode = |value: &T| {
        let mut bytes = Vec::new();
        codec::encode_payload(value, &mut bytes).map(|()| bytes)
    };
    let Ok(Ok(second)) = catch(|| encode(decoded)) else { return false };
    let third = || encode(&codec::decode_payload(&second).ok()?).ok();
    second.len() != len && catch(third).ok().flatten().is_none_or(|third| third.len() != second.len())
}

#[cold]
fn features_of(root: usize, value: &impl Serialize) -> Features {
    Features::of(root, || drop(catch(|| codec::encode_payload(value, &mut Vec::new()))))
}

/// Encodes a value that will be stored into the empty buffer `out`.
///
/// # Errors
/// Returns the reason if the value cannot be encoded, or if it would not be read back as it is.
pub(crate) fn write_stored<T: Serialize + DeserializeOwned>(
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    write_faithfully::<T>(value, out)?;
    match catch(|| codec::decode_payload::<T>(out).map(drop)) {
        Ok(Ok(())) => Ok(()),
        _ => Err(why_unreadable::<T>(out)),
    }
}

/// Explains why a type cannot decode its own `bytes`. The text quotes no value.
#[cold]
fn why_unreadable<T: DeserializeOwned>(bytes: &[u8]) -> String {
    let name = type_name::<T>();
    match catch(|| codec::diagnose::<T>(bytes)) {
        Ok(Ok(Some(cause))) => format!("{} ({name})", describe_unsupported(cause)),
        Ok(Err(message)) if is_decoding_error(&message) => {
            format!("the value cannot be read back: {message}")
        }
        _ => format!(
            "the value cannot be read back: {name} rejects it; if the value is valid, move the variants that serde \
             skips to the end of their enum"
        ),
    }
}

/// Explains why `bytes` cannot be decoded as `T`. An explanation is available if bincode does not support the
/// type, or if a [`Json`](crate::Json) value failed to decode. Returns `None` for any other decoding failure.
pub(crate) fn why_not<T: DeserializeOwned>(bytes: &[u8]) -> Option<String> {
    let diagnosis = catch(|| codec::diagnose::<T>(bytes)).ok()?;
    match diagnosis {
        Ok(Some(cause @ Unreadable::Undescribed)) => Some(describe_unsupported(cause)),
        Err(message) if is_decoding_error(&message) => Some(message),
        // Other failures may simply mean that the bytes encode a different type.
        Ok(_) => None,
        // Errors of the application's own `Deserialize` may quote values.
        Err(_) => None,
    }
}

fn describe_unsupported(cause: Unreadable) -> String {
    // `Json` helps only a type that needs a self-describing format. For `Uneven`, the type's attributes must be fixed.
    let remedy = if cause == Unreadable::Undescribed { "; wrap it in `Json`" } else { "" };
    format!("bincode cannot decode this type: {cause}{remedy}")
}
