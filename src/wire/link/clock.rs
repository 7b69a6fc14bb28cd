//! Frames for request deadlines. The receiver reports its clock to the sender, and the sender expresses
//! deadlines in terms of that clock.

use super::message_frame::REQUEST_UNTIL;
use super::{DeliveryMode, Lane, MessageFrame, finish_frame, read_u64, start_frame, write_u64};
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
    /// The frame code of [`Self::Now`].
    const NOW: u8 = 21;

    /// Appends the frame without its payload. The caller must append the payload of `payload_len` bytes next.
    pub fn begin(&self, payload_len: usize, out: &mut Vec<u8>) {
        match *self {
            Self::Request { lane, number, kind, until, .. } => {
                let mode = DeliveryMode::RequestUntil(until);
                let frame = MessageFrame { lane, number, mode, name: kind.as_bytes(), payload: &[] };
                frame.begin(payload_len, out);
            }
            Self::Now(now) => {
                let start = out.len();
                start_frame(Self::NOW, out);
                write_u64(now, out);
                finish_frame(start, payload_len, out);
            }
        }
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any
    /// other type of [`Frame`](super::Frame).
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&code, fields) = bytes.split_first()?;
        match code {
            REQUEST_UNTIL => Some(Self::read_request(fields)),
            Self::NOW => Some(Self::read_now(fields)),
            _ => None,
        }
    }

    fn read_request(fields: &'a [u8]) -> Result<Self, WireError> {
        let frame = MessageFrame::read_fields(REQUEST_UNTIL, fields)?;
        let DeliveryMode::RequestUntil(until) = frame.mode else { return Err(WireError::Kind) };
        let kind = frame.name_text()?;
        Ok(Self::Request { lane: frame.lane, number: frame.number, kind, until, payload: frame.payload })
    }

    fn read_now(mut rest: &[u8]) -> Result<Self, WireError> {
        let now = read_u64(&mut rest)?;
        if rest.is_empty() { Ok(Self::Now(now)) } else { Err(WireError::Trailing) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FlowControl, Frame, LENGTH, MAX_AROUND, read};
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
