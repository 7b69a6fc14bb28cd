//! Packing of several messages into one packet. Each message, with its length prefix, is a *part* of the
//! packet.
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

/// Overhead per message in a packet, in bytes.
pub const PART_OVERHEAD: usize = 2;

/// Maximum number of messages in a packet.
pub const MAX_PARTS: usize = 255;

/// An iterator over the messages of a packet. Iteration ends after the first error.
#[derive(Debug)]
pub struct PacketMessages<'a> {
    /// The number of messages that have not been read yet.
    remaining: u8,
    rest: &'a [u8],
}

impl<'a> PacketMessages<'a> {
    /// Starts iterating over a packet body.
    ///
    /// # Errors
    /// Returns [`WireError::Truncated`] or [`WireError::Empty`] if the body has no messages.
    pub fn of(body: &'a [u8]) -> Result<Self, WireError> {
        let (&count, rest) = body.split_first().ok_or(WireError::Truncated)?;
        if count == 0 { Err(WireError::Empty) } else { Ok(Self { remaining: count, rest }) }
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
        if self.remaining == 0 {
            let trailing = std::mem::take(&mut self.rest);
            return if trailing.is_empty() { None } else { Some(Err(WireError::Trailing)) };
        }

        let Some((message, rest)) = split_message(self.rest) else {
            self.remaining = 0;
            self.rest = &[];
            return Some(Err(WireError::Truncated));
        };
        self.remaining -= 1;
        self.rest = rest;
        Some(Ok(message))
    }
}

/// Splits `bytes` into the first message and the bytes after it. Returns `None` if the message is incomplete.
#[inline]
fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk::<PART_OVERHEAD>()?;
    let len = u16::from_le_bytes(*len);
    rest.split_at_checked(usize::from(len))
}

/// A builder that fills a packet with messages.
#[derive(Debug)]
pub struct Packer<'a> {
    wire: Wire,
    buffer: &'a mut [u8],
    /// The offset of the byte that holds the message count.
    count_offset: usize,
    /// Number of bytes written so far.
    len: usize,
    /// Number of bytes at the end of the buffer that must be left free.
    reserved: usize,
}

impl<'a> Packer<'a> {
    /// Starts a packet of at most `buffer.len()` bytes. `buffer` must be large enough for the header.
    pub fn new(envelope: &Envelope, buffer: &'a mut [u8]) -> Self {
        let count_offset = envelope.len();
        buffer[..count_offset].copy_from_slice(envelope.as_bytes());
        buffer[count_offset] = 0;
        Self { wire: Wire::Native, buffer, count_offset, len: count_offset + 1, reserved: 0 }
    }

    /// Starts a packet body of at most `buffer.len()` bytes. `buffer` must not be empty.
    pub fn body(buffer: &'a mut [u8]) -> Self {
        buffer[0] = 0;
        Self { wire: Wire::Native, buffer, count_offset: 0, len: 1, reserved: 0 }
    }

    /// Sets the wire format in which messages are encoded.
    pub fn speaking(self, wire: Wire) -> Self {
        Self { wire, ..self }
    }

    /// Keeps the last `bytes` bytes of the packet free, replacing any earlier reservation.
    pub(crate) fn keep_free(&mut self, bytes: usize) {
        self.reserved = bytes;
    }

    /// Returns the remaining space in bytes. Each message also needs [`PART_OVERHEAD`] bytes.
    pub fn room(&self) -> usize {
        let is_full = usize::from(self.buffer[self.count_offset]) == MAX_PARTS;
        if is_full { 0 } else { self.buffer.len().saturating_sub(self.len + self.reserved) }
    }

    /// Adds a message if it fits, and returns whether it was added.
    pub fn push(&mut self, message: &Message) -> bool {
        let wire = self.wire;
        self.write_part(|buffer| wire.encode(message, buffer))
    }

    /// Adds an encoded message if it fits, and returns whether it was added.
    pub fn push_encoded(&mut self, message: &[u8]) -> bool {
        if self.room() < PART_OVERHEAD + message.len() {
            return false;
        }
        let start = self.len + PART_OVERHEAD;
        self.buffer[start..start + message.len()].copy_from_slice(message);
        self.commit_part(message.len())
    }

    /// Adds encoded application messages as a [`Direct`](crate::wire::message::Direct) message. Returns
    /// whether all of them fit.
    ///
    /// With the HashiCorp format, the messages are added one by one. Some of them may therefore have been
    /// added even if the result is `false`.
    pub fn push_direct(&mut self, from: &NodeId, to: Option<&NodeId>, parts: &[u8]) -> bool {
        match self.wire {
            Wire::Native => self.write_part(|buffer| native::encode_direct(from, to, parts, buffer)),
            Wire::HashiCorp => self.push_hashicorp_user_messages(parts),
        }
    }

    /// Adds each message of an encoded bundle separately. Stops and returns `false` at the first message that
    /// does not fit, or that has a kind, which the HashiCorp format cannot express.
    fn push_hashicorp_user_messages(&mut self, parts: &[u8]) -> bool {
        let Ok(bundle) = Bundle::read(parts) else { return false };
        for (message_kind, payload) in bundle.parts() {
            if !message_kind.is_empty() {
                return false;
            }
            let message = [&[kind::USER], &payload[..]].concat();
            if !self.push_encoded(&message) {
                return false;
            }
        }
        true
    }

    /// Calls `write` to encode one message into the packet's remaining space. Returns whether the message was
    /// added.
    fn write_part(&mut self, write: impl FnOnce(&mut [u8]) -> Result<usize, DoesNotFit>) -> bool {
        let Some(max_len) = self.room().checked_sub(PART_OVERHEAD) else { return false };
        let start = self.len + PART_OVERHEAD;
        match write(&mut self.buffer[start..][..max_len]) {
            Ok(len) => self.commit_part(len),
            Err(DoesNotFit) => false,
        }
    }

    /// Completes the part whose message of `len` bytes has just been written: fills in its length prefix, and
    /// counts it. Returns `false` if the length does not fit in the prefix.
    fn commit_part(&mut self, len: usize) -> bool {
        let Ok(prefix) = u16::try_from(len) else { return false };
        self.buffer[self.len..self.len + PART_OVERHEAD].copy_from_slice(&prefix.to_le_bytes());
        self.buffer[self.count_offset] += 1;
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
        usize::from(self.buffer[self.count_offset])
    }

    /// Returns a copy of the packet, or `None` if it has no messages.
    pub fn finish(self) -> Option<Bytes> {
        self.written().map(Bytes::copy_from_slice)
    }

    /// Returns the packet as a slice of the buffer, or `None` if it has no messages.
    pub fn written(self) -> Option<&'a [u8]> {
        (self.count() > 0).then_some(&self.buffer[..self.len])
    }
}

#[cfg(test)]
mod tests;
