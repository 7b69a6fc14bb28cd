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
struct TypeIdHasher(u64);

impl Hasher for TypeIdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.0 = self.0.rotate_left(8) ^ u64::from(*byte));
    }

    #[inline]
    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

thread_local! {
    /// Records which sample classes this thread has already test-decoded. A sample class is a group of
    /// messages of one type with a similar first byte and length. Each message type has a bitmask with one
    /// bit per class.
    static READ_BACK: RefCell<HashMap<TypeId, u64, BuildHasherDefault<TypeIdHasher>>> =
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
    // Variants of an enum differ in the first byte, optional fields in the length.
    let first = bytes.first().copied().unwrap_or_default();
    let class = 1 << ((usize::from(first) * 7 + bytes.len()) % SAMPLE_CLASSES);
    let id = TypeId::of::<T>();
    // The thread-local is unavailable while the thread exits.
    let known = READ_BACK.try_with(|types| types.borrow().get(&id).copied().unwrap_or_default());
    if known.map_or(true, |known| known & class != 0 || known != 0 && bytes.len() > MAX_SAMPLE_BYTES) {
        return Ok(false);
    }
    read_back::<T>(bytes, class).map(|()| known == Ok(0))
}

#[cold]
fn read_back<T: DeserializeOwned + 'static>(bytes: &[u8], class: u64) -> Result<(), String> {
    // `Deserialize` is application code, and may panic.
    match catch(|| codec::diagnose::<T>(bytes)) {
        Ok(Ok(Some(why))) => return Err(format!("{} ({})", unsupported(why), std::any::type_name::<T>())),
        Ok(Err(why)) if is_decoding_error(&why) => {
            return Err(format!("the value cannot be read back: {why}"));
        }
        _ => {}
    }
    let _ = READ_BACK.try_with(|types| *types.borrow_mut().entry(TypeId::of::<T>()).or_default() |= class);
    Ok(())
}

/// Records that this thread has used the message type `T`. Returns `true` on the first use of the type.
pub(crate) fn is_new<T: 'static>() -> bool {
    let add = |types: &RefCell<HashMap<_, _, _>>| match types.borrow_mut().entry(TypeId::of::<T>()) {
        Entry::Vacant(new) => *new.insert(0) == 0,
        Entry::Occupied(_) => false,
    };
    READ_BACK.try_with(add).unwrap_or(true)
}

/// Decodes the response to a request.
pub(crate) fn decode_response<R: DeserializeOwned>(bytes: &[u8]) -> Result<R, AskError> {
    codec::decode_payload(bytes).map_err(|error| {
        let why = why_not::<R>(bytes).unwrap_or_else(|| error.to_string());
        AskError::Reply(why)
    })
}

/// Explains why `bytes` cannot be decoded as `T`. An explanation is available if bincode does not support the
/// type, or if a [`Json`](crate::Json) value failed to decode. Returns `None` for any other decoding failure.
pub(crate) fn why_not<T: DeserializeOwned>(bytes: &[u8]) -> Option<String> {
    match catch(|| codec::diagnose::<T>(bytes)).ok()? {
        // Other failures may simply mean that the bytes encode a different type.
        Ok(why) => why.filter(|why| *why == Unreadable::Undescribed).map(unsupported),
        // Errors of the application's own `Deserialize` may quote values.
        Err(why) => is_decoding_error(&why).then_some(why),
    }
}

fn unsupported(why: Unreadable) -> String {
    // The remedy for `Uneven` is to fix the type's attributes.
    let remedy = if why == Unreadable::Undescribed { "; wrap it in `Json`" } else { "" };
    format!("bincode cannot decode this type: {why}{remedy}")
}
