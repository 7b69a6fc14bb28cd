//! A check that the receiver will be able to read a message.
//!
//! bincode, the wire's format, writes some types that it cannot read: those whose `Deserialize` expects
//! the bytes to describe their types. The receiver of such a message can only say that it is not of the
//! type. So the sender reads back the first message of each type, and the first one that looks
//! different, such as another variant of an enum.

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

/// The number of different looks of one type's messages that are distinguished: a bit for each.
const LOOKS: usize = u64::BITS as usize;

/// The longest message of a known type that is still read back: longer ones take time, and short ones show as much.
const LONG: usize = 4096;

/// A hasher that returns the id of a type, which is a hash already. A look-up costs 3 ns so; a tree or another hash takes as
/// long as to write a short message.
#[derive(Default)]
struct TypeIdHasher(u64);

impl Hasher for TypeIdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.0 = self.0.rotate_left(8) ^ u64::from(*byte));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

thread_local! {
    /// The looks of the messages that this thread has read back, by type.
    static READ_BACK: RefCell<HashMap<TypeId, u64, BuildHasherDefault<TypeIdHasher>>> = RefCell::default();
}

/// Reads a message back if none of its type has looked like it. Returns whether it is the first one of its type on this thread.
///
/// # Errors
/// The reason why no node can read it.
pub(crate) fn check<T: DeserializeOwned + 'static>(bytes: &[u8]) -> Result<bool, String> {
    // Variants of an enum differ in the first byte, optional fields in the length.
    let first = bytes.first().copied().unwrap_or_default();
    let look = 1 << ((usize::from(first) * 7 + bytes.len()) % LOOKS);
    let id = TypeId::of::<T>();
    // The table is gone when the thread is ending.
    let known = READ_BACK.try_with(|types| types.borrow().get(&id).copied().unwrap_or_default());
    if known.map_or(true, |known| known & look != 0 || known != 0 && bytes.len() > LONG) {
        return Ok(false);
    }
    // The type's `Deserialize` is the program's, and may panic here.
    match catch(|| codec::diagnose::<T>(bytes)) {
        Ok(Ok(Some(why))) => return Err(format!("{} ({})", unsupported(why), std::any::type_name::<T>())),
        Ok(Err(why)) if is_decoding_error(&why) => {
            return Err(format!("the value cannot be read back: {why}"));
        }
        _ => {}
    }
    let _ = READ_BACK.try_with(|types| *types.borrow_mut().entry(id).or_default() |= look);
    Ok(known == Ok(0))
}

/// Whether a type is new on this thread.
pub(crate) fn is_new<T: 'static>() -> bool {
    let add = |types: &RefCell<HashMap<_, _, _>>| match types.borrow_mut().entry(TypeId::of::<T>()) {
        Entry::Vacant(new) => *new.insert(0) == 0,
        Entry::Occupied(_) => false,
    };
    READ_BACK.try_with(add).unwrap_or(true)
}

/// Reads the answer to a request.
pub(crate) fn decode_response<R: DeserializeOwned>(bytes: &[u8]) -> Result<R, AskError> {
    codec::decode_payload(bytes).map_err(|error| {
        let why = why_not::<R>(bytes).unwrap_or_else(|| error.to_string());
        AskError::Reply(why)
    })
}

/// The reason why bytes could not be read, if it lies in the type or in a [`Json`](crate::Json) value.
pub(crate) fn why_not<T: DeserializeOwned>(bytes: &[u8]) -> Option<String> {
    match catch(|| codec::diagnose::<T>(bytes)).ok()? {
        // Other failures may also mean that the bytes are of another type.
        Ok(why) => why.filter(|why| *why == Unreadable::Undescribed).map(unsupported),
        // Errors of the application's own `Deserialize` may quote values.
        Err(why) => is_decoding_error(&why).then_some(why),
    }
}

fn unsupported(why: Unreadable) -> String {
    // The remedy for `Uneven` is to fix the type's attributes.
    let remedy = if why == Unreadable::Undescribed { "; wrap it in `Json`" } else { "" };
    format!("bincode, the wire's format, cannot read it back: {why}{remedy}")
}
