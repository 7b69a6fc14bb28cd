//! The frames that carry application messages over a link. The [parent module](super) shows their layout.

use super::{LENGTH, Lane, read_kind_bytes, read_lane, read_u64};
use crate::wire::message::MAX_KIND;
use crate::wire::{WireError, take};

// The frame code for each `DeliveryMode`.
pub(super) const ONE_WAY: u8 = 1;
pub(super) const REQUEST_WITHIN: u8 = 2;
pub(super) const BROADCAST: u8 = 3;
pub(super) const REQUEST_UNTIL: u8 = 7;

/// The size of the fields that begin every such frame: its length, its code, the lane and the sequence
/// number.
const FIXED_FIELDS: usize = LENGTH + 1 + 1 + 8;

/// A frame with an application message, in any version of the protocol.
///
/// The handler's name stays encoded, so that a receiver can decode it once for a series of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageFrame<'a> {
    /// The message's lane.
    pub lane: Lane,
    /// The message's sequence number in the lane.
    pub number: u64,
    /// How the message is delivered.
    pub mode: DeliveryMode,
    /// The encoded [name](crate::wire::handler_name) of the handler. A broadcast has none.
    pub name: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
}

/// How the message in a [`MessageFrame`] is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryMode {
    /// The message has no response.
    OneWay,
    /// The message is a request with a timeout in milliseconds.
    RequestWithin(u32),
    /// The message is a request with a deadline, in milliseconds on the receiver's clock. This mode requires
    /// [version 3](crate::wire::Wire::has_version_3).
    RequestUntil(u64),
    /// The message is a broadcast, whose payload begins with its address.
    Broadcast,
}

impl<'a> MessageFrame<'a> {
    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any other
    /// type of frame.
    #[inline]
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&code, fields) = bytes.split_first()?;
        let is_message = matches!(code, ONE_WAY | REQUEST_WITHIN | BROADCAST | REQUEST_UNTIL);
        is_message.then(|| Self::read_fields(code, fields))
    }

    /// Decodes the fields that follow `code`, which must be the code of a message frame.
    #[inline]
    pub(super) fn read_fields(code: u8, mut rest: &'a [u8]) -> Result<Self, WireError> {
        let lane = read_lane(&mut rest)?;
        let number = read_u64(&mut rest)?;
        let name = if code == BROADCAST { &[] } else { read_kind_bytes(&mut rest)? };

        let mode = match code {
            ONE_WAY => DeliveryMode::OneWay,
            REQUEST_UNTIL => DeliveryMode::RequestUntil(read_u64(&mut rest)?),
            REQUEST_WITHIN => {
                let timeout = take(&mut rest, 4)?.first_chunk().ok_or(WireError::Truncated)?;
                DeliveryMode::RequestWithin(u32::from_le_bytes(*timeout))
            }
            _ => DeliveryMode::Broadcast,
        };
        Ok(Self { lane, number, mode, name, payload: rest })
    }

    /// Returns the handler's name as text.
    ///
    /// # Errors
    /// Returns [`WireError::Name`] if the name is not valid UTF-8.
    pub fn name_text(&self) -> Result<&'a str, WireError> {
        std::str::from_utf8(self.name).map_err(|_| WireError::Name)
    }

    /// Appends the frame without its payload. The caller must append the payload of `payload_len` bytes next.
    #[inline]
    pub fn begin(&self, payload_len: usize, out: &mut Vec<u8>) {
        debug_assert!(self.name.len() <= MAX_KIND);
        let name_field_len = 1 + self.name.len();
        let (code, variable_fields_len) = match self.mode {
            DeliveryMode::OneWay => (ONE_WAY, name_field_len),
            DeliveryMode::RequestWithin(_) => (REQUEST_WITHIN, name_field_len + size_of::<u32>()),
            DeliveryMode::RequestUntil(_) => (REQUEST_UNTIL, name_field_len + size_of::<u64>()),
            DeliveryMode::Broadcast => (BROADCAST, 0),
        };
        // The length prefix does not count itself.
        let len = (FIXED_FIELDS - LENGTH + variable_fields_len + payload_len) as u32;

        let mut fixed = [0; FIXED_FIELDS];
        fixed[..LENGTH].copy_from_slice(&len.to_le_bytes());
        fixed[LENGTH] = code;
        fixed[LENGTH + 1] = self.lane.byte();
        fixed[LENGTH + 2..].copy_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&fixed);

        if self.mode != DeliveryMode::Broadcast {
            out.push(self.name.len() as u8);
            out.extend_from_slice(self.name);
        }
        match self.mode {
            DeliveryMode::RequestWithin(timeout) => out.extend_from_slice(&timeout.to_le_bytes()),
            DeliveryMode::RequestUntil(deadline) => out.extend_from_slice(&deadline.to_le_bytes()),
            DeliveryMode::OneWay | DeliveryMode::Broadcast => {}
        }
    }
}
