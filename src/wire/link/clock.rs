//! Frames for request deadlines. The receiver reports its clock to the sender, and the sender expresses
//! deadlines in terms of that clock.

use super::{DeliveryMode, LENGTH, Lane, MessageFrame, end, number, numbered};
use crate::wire::WireError;

/// A frame that contains a time on the receiver's clock. That clock counts milliseconds from an arbitrary
/// origin. These frames are sent only to peers that support [version 3](crate::wire::Wire::has_version_3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClockFrame<'a> {
    /// A request with a deadline. The receiver must not start handling the request after the deadline.
    Request {
        /// The request's lane.
        lane: Lane,
        /// The request's sequence number in the lane.
        number: u64,
        /// The request's message kind.
        kind: &'a str,
        /// The deadline, in milliseconds on the receiver's clock.
        until: u64,
        /// The payload.
        payload: &'a [u8],
    },
    /// The current value of the receiver's clock.
    Now(u64),
}

impl<'a> ClockFrame<'a> {
    const REQUEST: u8 = 7;
    const NOW: u8 = 21;

    /// Appends the frame without its payload. `payload` is the payload's length in bytes, and the caller must
    /// append the payload next.
    pub fn begin(&self, payload: usize, out: &mut Vec<u8>) {
        match *self {
            Self::Request { lane, number, kind, until, .. } => {
                let mode = DeliveryMode::RequestUntil(until);
                MessageFrame { lane, number, mode, name: kind.as_bytes(), payload: &[] }.begin(payload, out);
            }
            Self::Now(now) => {
                let at = out.len();
                out.extend_from_slice(&[0; LENGTH]);
                numbered(Self::NOW, now, out);
                end(at, payload, out);
            }
        }
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any
    /// other type of [`Frame`](super::Frame).
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&byte, mut rest) = bytes.split_first()?;
        match byte {
            Self::REQUEST => Some(Self::request(rest)),
            Self::NOW => Some(match number(&mut rest) {
                Ok(_) if !rest.is_empty() => Err(WireError::Trailing),
                now => now.map(Self::Now),
            }),
            _ => None,
        }
    }

    fn request(fields: &'a [u8]) -> Result<Self, WireError> {
        let frame = MessageFrame::read_fields(Self::REQUEST, fields)?;
        let MessageFrame { lane, number, mode: DeliveryMode::RequestUntil(until), payload, .. } = frame
        else {
            return Err(WireError::Kind);
        };
        Ok(Self::Request { lane, number, kind: frame.name_text()?, until, payload })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FlowControl, Frame, MAX_AROUND, read};
    use super::*;
    use crate::wire::message::MAX_KIND;

    fn request<'a>(kind: &'a str, payload: &'a [u8]) -> ClockFrame<'a> {
        ClockFrame::Request { lane: Lane::Ordered, number: 300, kind, until: 1 << 40, payload }
    }

    fn encoded(frame: &ClockFrame<'_>) -> Vec<u8> {
        let payload = match frame {
            ClockFrame::Request { payload, .. } => payload,
            ClockFrame::Now(_) => &b""[..],
        };
        let mut out = Vec::new();
        frame.begin(payload.len(), &mut out);
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn clock_frames_round_trip() {
        let longest = "k".repeat(MAX_KIND);
        for frame in [request("k", b"payload"), request(&longest, b""), ClockFrame::Now(u64::MAX)] {
            let bytes = encoded(&frame);
            let (len, body) = bytes.split_first_chunk().unwrap();
            assert_eq!(u32::from_le_bytes(*len) as usize, body.len());
            assert!(bytes.len() <= MAX_AROUND + 7);
            assert_eq!((ClockFrame::read(body), read(body)), (Some(Ok(frame)), Err(WireError::Kind)));
            assert_eq!(FlowControl::read(body), None);
            for len in 1..body.len() {
                let cut = ClockFrame::read(&body[..len]).unwrap();
                assert!(
                    cut.is_err()
                        || matches!(cut, Ok(ClockFrame::Request { payload, .. }) if payload.len() < 7)
                );
            }
        }
        let trailing = [&encoded(&ClockFrame::Now(1))[LENGTH..], b"x"].concat();
        assert_eq!(ClockFrame::read(&trailing), Some(Err(WireError::Trailing)));
        let mut ping = Vec::new();
        super::super::begin(&Frame::Ping(1), 0, &mut ping);
        assert_eq!(ClockFrame::read(&ping[LENGTH..]), None);
    }

    #[test]
    fn golden_bytes_of_clock_frames() {
        let all = [encoded(&request("k", b"payload")), encoded(&ClockFrame::Now(258))].concat();
        assert_eq!(
            hex::encode(all),
            "1b00000007012c01000000000000016b00000000000100007061796c6f6164\
             090000001502010000000000\
             00"
        );
    }
}
