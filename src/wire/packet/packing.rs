//! Packing of several messages into one packet.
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

/// Overhead per message in a packet, in bytes.
pub const PART_OVERHEAD: usize = 2;

/// Maximum number of messages in a packet.
pub const MAX_PARTS: usize = 255;

/// An iterator over the messages of a packet. Iteration ends after the first error.
#[derive(Debug)]
pub struct PacketMessages<'a> {
    left: u8,
    rest: &'a [u8],
}

impl<'a> PacketMessages<'a> {
    /// Starts iterating over a packet body.
    ///
    /// # Errors
    /// Returns [`WireError::Truncated`] or [`WireError::Empty`] if the body has no messages.
    pub fn of(body: &'a [u8]) -> Result<Self, WireError> {
        let (&left, rest) = body.split_first().ok_or(WireError::Truncated)?;
        if left == 0 { Err(WireError::Empty) } else { Ok(Self { left, rest }) }
    }
}

impl Envelope {
    /// Returns the messages of an unencrypted, uncompressed packet.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the header is invalid.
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

/// A builder that fills a packet with messages.
#[derive(Debug)]
pub struct Packer<'a> {
    wire: Wire,
    buf: &'a mut [u8],
    count_at: usize,
    len: usize,
    /// Number of bytes at the end of the buffer that must be left free.
    kept: usize,
}

impl<'a> Packer<'a> {
    /// Starts a packet of at most `buf.len()` bytes. `buf` must be large enough for the header.
    pub fn new(envelope: &Envelope, buf: &'a mut [u8]) -> Self {
        let count_at = envelope.len();
        buf[..count_at].copy_from_slice(envelope.as_bytes());
        buf[count_at] = 0;
        Self { wire: Wire::Native, buf, count_at, len: count_at + 1, kept: 0 }
    }

    /// Starts a packet body of at most `buf.len()` bytes. `buf` must not be empty.
    pub fn body(buf: &'a mut [u8]) -> Self {
        buf[0] = 0;
        Self { wire: Wire::Native, buf, count_at: 0, len: 1, kept: 0 }
    }

    /// Sets the wire format in which messages are encoded.
    pub fn speaking(self, wire: Wire) -> Self {
        Self { wire, ..self }
    }

    /// Keeps the last `bytes` bytes of the packet free, replacing any earlier reservation.
    pub fn keep_free(&mut self, bytes: usize) {
        self.kept = bytes;
    }

    /// Returns the remaining space in bytes. Each message also needs [`PART_OVERHEAD`] bytes.
    pub fn room(&self) -> usize {
        let is_full = usize::from(self.buf[self.count_at]) == MAX_PARTS;
        if is_full { 0 } else { self.buf.len().saturating_sub(self.len + self.kept) }
    }

    /// Adds a message if it fits, and returns whether it was added.
    pub fn push(&mut self, message: &Message) -> bool {
        let wire = self.wire;
        self.write_part(|room| wire.encode(message, room))
    }

    /// Adds an encoded message if it fits, and returns whether it was added.
    pub fn push_encoded(&mut self, message: &[u8]) -> bool {
        let at = self.len + PART_OVERHEAD;
        if self.room() < PART_OVERHEAD + message.len() {
            return false;
        }
        self.buf[at..at + message.len()].copy_from_slice(message);
        self.close_part(message.len())
    }

    /// Adds encoded application messages as a [`Direct`](crate::wire::message::Direct) message. Returns
    /// whether all of them fit.
    ///
    /// With the HashiCorp format, the messages are added one by one. Some of them may therefore have been
    /// added even if the result is `false`.
    pub fn push_direct(&mut self, from: &NodeId, to: Option<&NodeId>, parts: &[u8]) -> bool {
        if self.wire == Wire::HashiCorp {
            let Ok(bundle) = Bundle::read(parts) else { return false };
            return bundle.parts().all(|(kind, bytes)| {
                kind.is_empty() && self.push_encoded(&[&[kind::USER], &bytes[..]].concat())
            });
        }
        self.write_part(|room| native::encode_direct(from, to, parts, room))
    }

    /// Calls `write` to encode one message into the packet's remaining space. Returns whether the message was
    /// added.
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

    /// Returns the current length of the packet, in bytes.
    #[allow(clippy::len_without_is_empty, reason = "even an empty packet has a message count")]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of messages added.
    pub fn count(&self) -> usize {
        usize::from(self.buf[self.count_at])
    }

    /// Returns a copy of the packet, or `None` if it has no messages.
    pub fn finish(self) -> Option<Bytes> {
        self.written().map(Bytes::copy_from_slice)
    }

    /// Returns the packet as a slice of the buffer, or `None` if it has no messages.
    pub fn written(self) -> Option<&'a [u8]> {
        (self.count() > 0).then_some(&self.buf[..self.len])
    }
}

#[cfg(test)]
mod tests;
