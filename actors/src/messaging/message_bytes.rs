//! The bytes of an encoded message or response. Each thread reuses the buffers of short messages, because allocating
//! and freeing a buffer would cost more than encoding the message.

use std::cell::RefCell;
use std::fmt;
use std::ops::Deref;

use bytes::Bytes;

use crate::public_types::SendError;
use crate::public_types::peer_message::{PeerMessage, check, collect_bytes, write};

/// The largest buffer that is reused, in bytes. The queues count only a message's length, so a short message must
/// not get a much larger buffer.
const MAX_SHORT_LEN: usize = 256;

/// The number of buffers that a thread keeps. One acknowledgement can release hundreds of messages.
const MAX_SPARE_BUFFERS: usize = 1024;

thread_local! {
    static SPARE_BUFFERS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Encodes a message for a single recipient. A short message usually needs no allocation.
///
/// # Errors
/// Returns [`SendError::Encode`] if the message cannot be encoded.
#[inline]
pub fn encode_message<M: PeerMessage>(msg: &M) -> Result<MessageBytes, SendError> {
    check::<M>();
    collect_bytes(|bytes| write(msg, bytes), |bytes| bytes.into())
}

/// An encoded message or response.
pub struct MessageBytes(Storage);

enum Storage {
    /// A buffer that becomes a spare buffer of the thread that drops it.
    Short(Vec<u8>),
    Shared(Bytes),
}

impl MessageBytes {
    /// Returns bytes that can be shared. Only a short message is copied.
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            Storage::Short(bytes) => Bytes::copy_from_slice(bytes),
            Storage::Shared(bytes) => bytes.clone(),
        }
    }
}

impl From<&[u8]> for MessageBytes {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        if bytes.len() > MAX_SHORT_LEN {
            return Bytes::copy_from_slice(bytes).into();
        }

        let Some(mut buffer) = take_spare_buffer(bytes.len()) else {
            return Self(Storage::Short(bytes.to_vec()));
        };
        buffer.clear();
        buffer.extend_from_slice(bytes);
        Self(Storage::Short(buffer))
    }
}

/// Takes this thread's most recent spare buffer. If that buffer is too small, frees it and returns `None`.
#[inline]
fn take_spare_buffer(min_capacity: usize) -> Option<Vec<u8>> {
    let spare = SPARE_BUFFERS.try_with(|buffers| buffers.borrow_mut().pop()).ok()?;
    spare.filter(|buffer| buffer.capacity() >= min_capacity)
}

impl From<Bytes> for MessageBytes {
    #[inline]
    fn from(bytes: Bytes) -> Self {
        Self(Storage::Shared(bytes))
    }
}

impl From<Vec<u8>> for MessageBytes {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl Clone for MessageBytes {
    fn clone(&self) -> Self {
        match &self.0 {
            Storage::Short(bytes) => bytes.as_slice().into(),
            Storage::Shared(bytes) => bytes.clone().into(),
        }
    }
}

impl Drop for MessageBytes {
    #[inline]
    fn drop(&mut self) {
        let Storage::Short(buffer) = &mut self.0 else { return };
        // The thread-local is unavailable while the thread exits.
        let _ = SPARE_BUFFERS.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            if spare.len() < MAX_SPARE_BUFFERS {
                spare.push(std::mem::take(buffer));
            }
        });
    }
}

impl Deref for MessageBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Short(bytes) => bytes,
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl PartialEq for MessageBytes {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for MessageBytes {}

impl fmt::Debug for MessageBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a message of `len` bytes, each of which has the value `len`.
    fn of(len: usize) -> MessageBytes {
        vec![len as u8; len].as_slice().into()
    }

    fn spare_capacities() -> Vec<usize> {
        SPARE_BUFFERS.with_borrow(|spare| spare.iter().map(Vec::capacity).collect())
    }

    #[test]
    fn reused_buffer_has_only_the_new_message() {
        drop(of(9));
        let shorter = of(3);
        assert_eq!(*shorter, [3; 3]);
        assert!(spare_capacities().is_empty());

        drop(shorter);
        assert_eq!(spare_capacities(), [9]);
        assert_eq!(*of(10), [10; 10]);
        assert_eq!(spare_capacities(), [10]);
    }

    #[test]
    fn spare_buffers_are_limited_in_size_and_number() {
        drop(of(MAX_SHORT_LEN + 1));
        assert!(spare_capacities().is_empty());

        drop(vec![of(MAX_SHORT_LEN); MAX_SPARE_BUFFERS + 1]);
        assert_eq!(spare_capacities(), [MAX_SHORT_LEN; MAX_SPARE_BUFFERS]);
    }
}
