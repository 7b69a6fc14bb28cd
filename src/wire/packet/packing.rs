//! Several messages in one packet.
//!
//! ```text
//! count  (length (2)  message)*
//! ```

use bytes::Bytes;

use super::header::Envelope;
use crate::membership::NodeId;
use crate::wire::bundle::Bundle;
use crate::wire::hashicorp::messages::kind;
use crate::wire::message::Message;
use crate::wire::native::DoesNotFit;
use crate::wire::{Wire, WireError, native};

old_names!(wire::packet::packing);

/// Bytes around each message of a packet.
pub const PART_OVERHEAD: usize = 2;

/// Most messages in one packet.
pub const MAX_PARTS: usize = 255;

/// The messages of a packet, one after the other. An error ends them.
#[derive(Debug)]
pub struct PacketMessages<'a> {
    left: u8,
    rest: &'a [u8],
}

impl<'a> PacketMessages<'a> {
    /// Reads the body of a packet.
    ///
    /// # Errors
    /// [`WireError::Truncated`], [`WireError::Empty`].
    pub fn of(body: &'a [u8]) -> Result<Self, WireError> {
        let (&left, rest) = body.split_first().ok_or(WireError::Truncated)?;
        if left == 0 { Err(WireError::Empty) } else { Ok(Self { left, rest }) }
    }
}

impl Envelope {
    /// The messages of a packet that is neither encrypted nor compressed.
    ///
    /// # Errors
    /// What is wrong with its header.
    pub fn parts<'a>(&self, packet: &'a [u8]) -> Result<PacketMessages<'a>, WireError> {
        PacketMessages::of(self.strip(packet)?)
    }
}

impl<'a> Iterator for PacketMessages<'a> {
    type Item = Result<&'a [u8], WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return if std::mem::take(&mut self.rest).is_empty() {
                None
            } else {
                Some(Err(WireError::Trailing))
            };
        }
        let part = self
            .rest
            .split_first_chunk::<2>()
            .and_then(|(len, rest)| rest.split_at_checked(usize::from(u16::from_le_bytes(*len))));
        match part {
            Some((part, rest)) => {
                (self.left, self.rest) = (self.left - 1, rest);
                Some(Ok(part))
            }
            None => {
                (self.left, self.rest) = (0, &[]);
                Some(Err(WireError::Truncated))
            }
        }
    }
}

/// A packet that is being filled with messages.
#[derive(Debug)]
pub struct Packer<'a> {
    wire: Wire,
    buf: &'a mut [u8],
    count_at: usize,
    len: usize,
    /// Bytes at the end that are kept free.
    kept: usize,
}

impl<'a> Packer<'a> {
    /// Begins a packet of at most `buf.len()` bytes, which must have room for the header.
    pub fn new(envelope: &Envelope, buf: &'a mut [u8]) -> Self {
        let count_at = envelope.len();
        buf[..count_at].copy_from_slice(envelope.as_bytes());
        buf[count_at] = 0;
        Self { wire: Wire::Native, buf, count_at, len: count_at + 1, kept: 0 }
    }

    /// Begins the body of a packet, of at most `buf.len()` bytes, at least one.
    pub fn body(buf: &'a mut [u8]) -> Self {
        buf[0] = 0;
        Self { wire: Wire::Native, buf, count_at: 0, len: 1, kept: 0 }
    }

    /// Writes the messages for that wire.
    pub fn speaking(self, wire: Wire) -> Self {
        Self { wire, ..self }
    }

    /// Keeps the last bytes free, in place of those that were kept before.
    pub fn keep_free(&mut self, bytes: usize) {
        self.kept = bytes;
    }

    /// The room that is left for messages, each with [`PART_OVERHEAD`].
    pub fn room(&self) -> usize {
        let is_full = usize::from(self.buf[self.count_at]) == MAX_PARTS;
        if is_full { 0 } else { self.buf.len().saturating_sub(self.len + self.kept) }
    }

    /// Adds a message and returns whether it fitted.
    pub fn push(&mut self, message: &Message) -> bool {
        let wire = self.wire;
        self.write_part(|room| wire.encode(message, room))
    }

    /// Adds an encoded message and returns whether it fitted.
    pub fn push_encoded(&mut self, message: &[u8]) -> bool {
        let at = self.len + PART_OVERHEAD;
        if self.room() < PART_OVERHEAD + message.len() {
            return false;
        }
        self.buf[at..at + message.len()].copy_from_slice(message);
        self.close_part(message.len())
    }

    /// Adds encoded application messages as a [`Direct`](crate::wire::message::Direct), and returns
    /// whether they fitted. On a wire where each is a message of its own, those that fitted have
    /// been added.
    pub fn push_direct(&mut self, from: &NodeId, to: Option<&NodeId>, parts: &[u8]) -> bool {
        if self.wire == Wire::HashiCorp {
            let Ok(bundle) = Bundle::read(parts) else { return false };
            return bundle.parts().all(|(kind, bytes)| {
                kind.is_empty() && self.push_encoded(&[&[kind::USER], &bytes[..]].concat())
            });
        }
        self.write_part(|room| native::encode_direct(from, to, parts, room))
    }

    /// Adds what `write` puts at the front of the room that is left.
    fn write_part(&mut self, write: impl FnOnce(&mut [u8]) -> Result<usize, DoesNotFit>) -> bool {
        let (at, room) = (self.len + PART_OVERHEAD, self.room());
        room >= PART_OVERHEAD
            && write(&mut self.buf[at..][..room - PART_OVERHEAD]).is_ok_and(|len| self.close_part(len))
    }

    fn close_part(&mut self, len: usize) -> bool {
        let Ok(short) = u16::try_from(len) else { return false };
        self.buf[self.len..self.len + PART_OVERHEAD].copy_from_slice(&short.to_le_bytes());
        self.buf[self.count_at] += 1;
        self.len += PART_OVERHEAD + len;
        true
    }

    /// The length so far.
    #[allow(clippy::len_without_is_empty, reason = "there is a count of messages even in an empty packet")]
    pub fn len(&self) -> usize {
        self.len
    }

    /// The number of messages so far.
    pub fn count(&self) -> usize {
        usize::from(self.buf[self.count_at])
    }

    /// A copy of the packet, unless it is empty.
    pub fn finish(self) -> Option<Bytes> {
        self.written().map(Bytes::copy_from_slice)
    }

    /// The packet in its buffer, unless it is empty.
    pub fn written(self) -> Option<&'a [u8]> {
        (self.count() > 0).then_some(&self.buf[..self.len])
    }
}

#[cfg(test)]
mod tests;
