//! Checks, before a message is sent, that the receiver will be able to decode it.
//!
//! bincode can encode some types that it cannot decode. The `Deserialize` of such a type requires a
//! self-describing format. The receiver could report the failure only as a type mismatch, so the sender
//! decodes a sample of its own messages.
//!
//! Messages of each type are grouped into *sample classes* by their first byte and their length. This tends
//! to put different enum variants into different classes. The sender decodes the first message in each class.

use std::any::TypeId;
use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasherDefault, Hasher};

use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::native::Unreadable;
use serde::de::DeserializeOwned;

use crate::public_types::AskError;
use crate::public_types::json::errors::is_decoding_error;
use crate::supervisor::catch;

/// The number of sample classes per message type. A sample class is a group of similar messages, and the
/// sender test-decodes the first message in each class. One bit of a `u64` tracks each class.
const SAMPLE_CLASSES: usize = u64::BITS as usize;

/// Maximum size, in bytes, of a message that the sender test-decodes. Larger messages are slow to decode, and
/// reveal no more problems than small messages. The limit does not apply until one message of the same type
/// has passed the test.
const MAX_SAMPLE_BYTES: usize = 4096;

/// A pass-through hasher for `TypeId`, which is already a hash. With this hasher, a lookup takes 3 ns. With a
/// general-purpose hasher or a tree, a lookup would take as long as encoding a short message.
#[derive(Default)]
struct TypeIdHasher {
    hash: u64,
}

impl Hasher for TypeIdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.hash = self.hash.rotate_left(8) ^ u64::from(*byte);
        }
    }

    #[inline]
    fn write_u64(&mut self, hash: u64) {
        self.hash = hash;
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.hash
    }
}

thread_local! {
    /// For each message type, a bitmask of the sample classes that this thread has already test-decoded. A mask of 0
    /// means that the thread has used the type, but has not test-decoded any message of it.
    static CHECKED_CLASSES: RefCell<HashMap<TypeId, u64, BuildHasherDefault<TypeIdHasher>>> =
        const { RefCell::new(HashMap::with_hasher(BuildHasherDefault::new())) };
}

/// Checks that an encoded message can be decoded. Messages of one type are grouped by first byte and length,
/// and each thread checks only the first message of each group.
///
/// Returns true if this is the first message of its type that this thread has checked.
///
/// # Errors
/// Returns the reason why no node could decode the message.
#[inline]
pub(crate) fn check<T: DeserializeOwned + 'static>(bytes: &[u8]) -> Result<bool, String> {
    let id = TypeId::of::<T>();
    let lookup = CHECKED_CLASSES.try_with(|types| types.borrow().get(&id).copied().unwrap_or_default());
    // The thread-local is unavailable while the thread exits.
    let Ok(checked_classes) = lookup else { return Ok(false) };

    let class_bit = sample_class_bit(bytes);
    if checked_classes & class_bit != 0 {
        return Ok(false);
    }

    let is_first_of_type = checked_classes == 0;
    if !is_first_of_type && bytes.len() > MAX_SAMPLE_BYTES {
        return Ok(false);
    }

    test_decode::<T>(bytes, class_bit)?;
    Ok(is_first_of_type)
}

/// Returns the bit that stands for the sample class of an encoded message.
#[inline]
fn sample_class_bit(bytes: &[u8]) -> u64 {
    // Variants of an enum differ in the first byte, optional fields in the length. Without the factor, the next
    // variant and a message that is one byte longer would share a class.
    let first_byte = bytes.first().copied().unwrap_or_default();
    let hash = usize::from(first_byte) * 7 + bytes.len();
    1 << (hash % SAMPLE_CLASSES)
}

/// Decodes a message, and marks its sample class as checked unless no node could decode the message.
#[cold]
fn test_decode<T: DeserializeOwned + 'static>(bytes: &[u8], class_bit: u64) -> Result<(), String> {
    // `Deserialize` is application code, and may panic. A panic does not fail the check.
    let diagnosis = catch(|| codec::diagnose::<T>(bytes)).unwrap_or(Ok(None));
    match diagnosis {
        Ok(Some(cause)) => {
            return Err(format!("{} ({})", describe_unsupported(cause), std::any::type_name::<T>()));
        }
        // A `Json` value cannot decode its own text.
        Err(message) if is_decoding_error(&message) => {
            return Err(format!("the value cannot be read back: {message}"));
        }
        // Decoding has succeeded, or has failed for a reason that is unrelated to the format.
        Ok(None) | Err(_) => {}
    }

    let _ = CHECKED_CLASSES.try_with(|types| {
        *types.borrow_mut().entry(TypeId::of::<T>()).or_default() |= class_bit;
    });
    Ok(())
}

/// Records that this thread has used the message type `T`. Returns `true` on the first use of the type.
pub(crate) fn is_new<T: 'static>() -> bool {
    let was_added = CHECKED_CLASSES.try_with(|types| match types.borrow_mut().entry(TypeId::of::<T>()) {
        Entry::Vacant(entry) => {
            entry.insert(0);
            true
        }
        Entry::Occupied(_) => false,
    });
    was_added.unwrap_or(true)
}

/// Decodes the response to a request.
pub(crate) fn decode_response<R: DeserializeOwned>(bytes: &[u8]) -> Result<R, AskError> {
    codec::decode_payload(bytes).map_err(|error| {
        let reason = why_not::<R>(bytes).unwrap_or_else(|| error.to_string());
        AskError::Reply(reason)
    })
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
