//! The frames that carry application messages over a link. The [parent module](super) shows their layout.

use super::{LENGTH, Lane, read_kind_bytes, read_lane, read_u64};
use crate::wire::WireError;
use crate::wire::message::MAX_KIND;

// The frame code for each `DeliveryMode`.
const ONE_WAY: u8 = 1;
const BROADCAST: u8 = 3;
const REQUEST: u8 = 7;

/// The size of the fields that begin every such frame: its length, its code, the lane and the sequence
/// number.
const FIXED_FIELDS: usize = LENGTH + 1 + 1 + 8;

/// A frame with an application message.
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
    /// The message is a request with a deadline, in milliseconds on the receiver's clock.
    Request(u64),
    /// The message is a broadcast, whose payload begins with its address.
    Broadcast,
}

impl<'a> MessageFrame<'a> {
    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any other
    /// type of frame.
    #[inline]
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&code, fields) = bytes.split_first()?;
        let is_message = matches!(code, ONE_WAY | BROADCAST | REQUEST);
        is_message.then(|| Self::read_fields(code, fields))
    }

    /// Decodes the fields that follow `code`, which must be the code of a message frame.
    #[inline]
    fn read_fields(code: u8, mut rest: &'a [u8]) -> Result<Self, WireError> {
        let lane = read_lane(&mut rest)?;
        let number = read_u64(&mut rest)?;
        let name = if code == BROADCAST { &[] } else { read_kind_bytes(&mut rest)? };

        let mode = match code {
            ONE_WAY => DeliveryMode::OneWay,
            REQUEST => DeliveryMode::Request(read_u64(&mut rest)?),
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
            DeliveryMode::Request(_) => (REQUEST, name_field_len + size_of::<u64>()),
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
        if let DeliveryMode::Request(deadline) = self.mode {
            out.extend_from_slice(&deadline.to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    /// Each mode with a handler name, and its golden bytes.
    const FRAMES: [(DeliveryMode, &str, &str); 4] = [
        (
            DeliveryMode::OneWay,
            "cache.lookup/1",
            "2000000001012c010000000000000e63616368652e6c6f6f6b75702f317061796c6f6164",
        ),
        (DeliveryMode::OneWay, "", "1200000001012c01000000000000007061796c6f6164"),
        (
            DeliveryMode::Request(1 << 40),
            "k",
            "1b00000007012c01000000000000016b00000000000100007061796c6f6164",
        ),
        (DeliveryMode::Broadcast, "", "1100000003012c010000000000007061796c6f6164"),
    ];

    #[test]
    fn message_frames_keep_their_bytes_and_need_their_whole_header() {
        for (mode, name, golden) in FRAMES {
            let frame = MessageFrame {
                lane: Lane::Ordered,
                number: 300,
                mode,
                name: name.as_bytes(),
                payload: b"payload",
            };
            let mut bytes = Vec::new();
            frame.begin(frame.payload.len(), &mut bytes);
            let header_len = bytes.len();
            bytes.extend_from_slice(frame.payload);

            assert_eq!(HEXLOWER.encode(&bytes), golden);
            assert_eq!(MessageFrame::read(&bytes[LENGTH..]), Some(Ok(frame)));
            for end in LENGTH + 1..header_len {
                assert_eq!(MessageFrame::read(&bytes[LENGTH..end]), Some(Err(WireError::Truncated)));
            }
        }
    }
}
