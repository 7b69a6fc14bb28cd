//! The frames that follow the handshake on a [link](crate::link) connection. The codec is hand-written,
//! because every application message passes through it.
//!
//! ```text
//! sender to receiver:
//!   length 1 lane number(8) kind payload              message; kind is a length and a string
//!   length 2 lane number(8) kind within(4) payload    request with a timeout in ms
//!   length 3 lane number(8) payload                   broadcast: its address, then its bytes
//!   length 4 number(8)                                ack of all responses below this number
//!   length 5 token(8)                                 ping
//!   length 7 lane number(8) kind until(8) payload     request with a deadline in the receiver's clock (version 3)
//!   length 8 kind schema                              schema of the following messages of this kind (version 3)
//!   length 9 trace(16) span(8) flags                  trace context of the next message (version 4)
//! receiver to sender:
//!   length 16 lane number(8) { number(8) receipt }    ack of all messages below, listing the rejected ones
//!   length 17 number(8) lane request(8) how payload   response
//!   length 18 token(8)                                pong
//!   length 19 kind                                    pause messages of this kind (version 2)
//!   length 20 kind                                    resume messages of this kind (version 2)
//!   length 21 now(8)                                  the receiver's clock in ms (version 3)
//!   length 22 kind schema                             the handler's schema, if it differs (version 3)
//! both directions:
//!   length 6 why                                      close, with a refusal code
//! ```

use super::message::{MAX_KIND, Receipt};
use super::{WireError, take};

mod clock;
mod handshake;
mod message_frame;
mod trace;

pub use self::clock::ClockFrame;
pub use self::handshake::{
    Answer, Carrier, ConnectionId, Hello, Lane, Limits, ReceivedRange, SentRange, Welcome,
};
pub use self::message_frame::{DeliveryMode, MessageFrame};
pub use self::trace::TraceFrame;

old_names!(wire::link);

/// Size of a frame's length prefix, in bytes.
pub const LENGTH: usize = 4;

/// Maximum size of a link frame in bytes, including its length prefix but excluding its payload.
pub const MAX_AROUND: usize = LENGTH + 1 + 1 + 8 + 1 + MAX_KIND + 8;

/// A frame on a link connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// An application message.
    Message {
        /// The message's lane.
        lane: Lane,
        /// The message's sequence number in the lane.
        number: u64,
        /// Whether this is a one-way message, a request or a broadcast.
        what: MessageKind<'a>,
        /// The payload.
        payload: &'a [u8],
    },
    /// Acknowledges all responses whose sequence numbers are lower than this value.
    Answered(u64),
    /// A keepalive ping. The value is a token that the peer echoes in its pong.
    Ping(u64),
    /// The response to a ping, which echoes the token.
    Pong(u64),
    /// Acknowledges all messages in the lane whose sequence numbers are lower than `next`. The frame also
    /// lists the messages that the receiver rejected. Use [`refused`] to decode that list.
    Ack {
        /// The acknowledged lane.
        lane: Lane,
        /// The next expected sequence number.
        next: u64,
        /// The encoded list of rejected messages.
        refused: &'a [u8],
    },
    /// The response to a request.
    Answer {
        /// The response's own sequence number.
        number: u64,
        /// The lane of the request.
        lane: Lane,
        /// The sequence number of the request.
        question: u64,
        /// Whether the payload is a result or an error.
        how: AnswerKind,
        /// The payload.
        payload: &'a [u8],
    },
    /// Closes the connection. The value is the code of a [`Refusal`](super::state::Refusal), which gives the
    /// reason.
    Bye(u8),
}

/// How a message on a link is delivered: as a one-way message, a request or a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind<'a> {
    /// A one-way message, with the name of its message type. The name is empty for untyped bytes.
    Tell(&'a str),
    /// A request, with the name of its message type and its timeout in milliseconds.
    Ask(&'a str, u32),
    /// A broadcast. Its payload begins with an encoded
    /// [`PayloadAddress`](super::message::PayloadAddress).
    Broadcast,
}

/// The outcome that a response reports: a result from the handler, or a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// The handler's result.
    Reply,
    /// There is no result, because the handler stopped or panicked.
    HandlerGone,
    /// The handler's result could not be sent. The response's payload holds the reason.
    Unfit,
}

impl AnswerKind {
    /// Decodes the kind from its byte.
    pub fn of(byte: u8) -> Option<Self> {
        [Self::Reply, Self::HandlerGone, Self::Unfit].get(usize::from(byte)).copied()
    }
}

/// Appends a frame without its payload. `payload` is the payload's length in bytes, and the caller must
/// append the payload next.
pub fn begin(frame: &Frame<'_>, payload: usize, out: &mut Vec<u8>) {
    let at = out.len();
    out.extend_from_slice(&[0; LENGTH]);
    match *frame {
        Frame::Message { lane, number, what, .. } => {
            let (mode, name) = match what {
                MessageKind::Tell(name) => (DeliveryMode::OneWay, name),
                MessageKind::Ask(name, within) => (DeliveryMode::RequestWithin(within), name),
                MessageKind::Broadcast => (DeliveryMode::Broadcast, ""),
            };
            out.truncate(at);
            MessageFrame { lane, number, mode, name: name.as_bytes(), payload: &[] }.begin(payload, out);
        }
        Frame::Answered(number) => numbered(4, number, out),
        Frame::Ping(token) => numbered(5, token, out),
        Frame::Bye(why) => out.extend_from_slice(&[6, why]),
        Frame::Ack { lane, next, refused } => {
            out.extend_from_slice(&[16, lane.byte()]);
            out.extend_from_slice(&next.to_le_bytes());
            out.extend_from_slice(refused);
        }
        Frame::Answer { number, lane, question, how, .. } => {
            numbered(17, number, out);
            out.push(lane.byte());
            out.extend_from_slice(&question.to_le_bytes());
            out.push(how as u8);
        }
        Frame::Pong(token) => numbered(18, token, out),
    }
    end(at, payload, out);
}

/// Fills in the length prefix of the frame that starts at offset `at`. The length includes `payload` bytes
/// that the caller has yet to append.
fn end(at: usize, payload: usize, out: &mut [u8]) {
    let len = (out.len() - at - LENGTH + payload) as u32;
    out[at..at + LENGTH].copy_from_slice(&len.to_le_bytes());
}

/// A flow control frame. Sent only to peers that support [version 2](super::Wire::has_version_2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FlowControl<'a> {
    /// Asks the peer to stop sending messages of the named type, because the handler's queue is full.
    Pause(&'a str),
    /// Allows the peer to resume sending messages of the named type.
    Resume(&'a str),
}

impl<'a> FlowControl<'a> {
    const PAUSE: u8 = 19;
    const RESUME: u8 = 20;

    /// Appends the frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Pause(kind) => write_kind_frame(kind, Self::PAUSE, &[], out),
            Self::Resume(kind) => write_kind_frame(kind, Self::RESUME, &[], out),
        }
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any
    /// other type of [`Frame`].
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&byte, mut rest) = bytes.split_first()?;
        let of = match byte {
            Self::PAUSE => Self::Pause,
            Self::RESUME => Self::Resume,
            _ => return None,
        };
        let kind = name(&mut rest);
        Some(if rest.is_empty() { kind.map(of) } else { kind.and(Err(WireError::Trailing)) })
    }
}

/// A frame that carries the [schema](super::schema::Schema) of a message type. Sent only to peers that
/// support [version 3](super::Wire::has_version_3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TypeFrame<'a> {
    /// Announces the schema of the messages that the sender will send to the named handler from now on.
    Sent(&'a str, &'a [u8]),
    /// Reports the schema that the named handler expects for its messages. The receiver sends this frame if
    /// the sender has announced a different schema.
    Served(&'a str, &'a [u8]),
}

impl<'a> TypeFrame<'a> {
    const SENT: u8 = 8;
    const SERVED: u8 = 22;

    /// Appends the frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Sent(kind, schema) => write_kind_frame(kind, Self::SENT, schema, out),
            Self::Served(kind, schema) => write_kind_frame(kind, Self::SERVED, schema, out),
        }
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any
    /// other type of [`Frame`].
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&byte, mut rest) = bytes.split_first()?;
        let of = match byte {
            Self::SENT => Self::Sent,
            Self::SERVED => Self::Served,
            _ => return None,
        };
        Some(name(&mut rest).map(|kind| of(kind, rest)))
    }
}

/// Appends a frame that consists of the frame type code `byte`, the message type name `kind`, and the
/// remaining content `rest`.
fn write_kind_frame(kind: &str, byte: u8, rest: &[u8], out: &mut Vec<u8>) {
    let at = out.len();
    out.extend_from_slice(&[0; LENGTH]);
    out.push(byte);
    named(kind, out);
    out.extend_from_slice(rest);
    end(at, 0, out);
}

fn numbered(kind: u8, number: u64, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(&number.to_le_bytes());
}

fn named(kind: &str, out: &mut Vec<u8>) {
    debug_assert!(kind.len() <= MAX_KIND);
    out.push(kind.len() as u8);
    out.extend_from_slice(kind.as_bytes());
}

/// Encodes a delivery receipt as a byte.
pub fn encode_receipt(receipt: Receipt) -> u8 {
    receipt as u8
}

/// Decodes a delivery receipt.
///
/// # Errors
/// Returns [`WireError::Kind`] for an unknown receipt.
pub fn decode_receipt(byte: u8) -> Result<Receipt, WireError> {
    [Receipt::Taken, Receipt::NoHandler, Receipt::Busy, Receipt::NotMe, Receipt::Undecodable]
        .get(usize::from(byte))
        .copied()
        .ok_or(WireError::Kind)
}

/// Appends the list of rejected messages to an ack frame.
pub fn append_refused(refused: &[(u64, Receipt)], out: &mut Vec<u8>) {
    for (number, receipt) in refused {
        out.extend_from_slice(&number.to_le_bytes());
        out.push(encode_receipt(*receipt));
    }
}

/// Decodes the list of rejected messages in an ack frame.
///
/// # Errors
/// Returns a [`WireError`] if the list is malformed.
pub fn refused(bytes: &[u8]) -> Result<Vec<(u64, Receipt)>, WireError> {
    let (each, rest) = bytes.as_chunks::<9>();
    if !rest.is_empty() {
        return Err(WireError::Malformed);
    }
    each.iter()
        .map(|[number @ .., receipt]| Ok((u64::from_le_bytes(*number), decode_receipt(*receipt)?)))
        .collect()
}

/// Decodes a frame that occupies all of `bytes`, excluding the length prefix.
///
/// # Errors
/// Returns a [`WireError`] if the frame is malformed.
pub fn read(bytes: &[u8]) -> Result<Frame<'_>, WireError> {
    let (&kind, mut rest) = bytes.split_first().ok_or(WireError::Empty)?;
    let rest = &mut rest;
    let frame = match kind {
        1..=3 => {
            let frame = MessageFrame::read_fields(kind, std::mem::take(rest))?;
            let what = match frame.mode {
                DeliveryMode::OneWay => MessageKind::Tell(frame.name_text()?),
                DeliveryMode::RequestWithin(within) => MessageKind::Ask(frame.name_text()?, within),
                DeliveryMode::Broadcast => MessageKind::Broadcast,
                DeliveryMode::RequestUntil(_) => return Err(WireError::Kind),
            };
            Frame::Message { lane: frame.lane, number: frame.number, what, payload: frame.payload }
        }
        4 => Frame::Answered(number(rest)?),
        5 => Frame::Ping(number(rest)?),
        6 => Frame::Bye(byte(rest)?),
        16 => Frame::Ack { lane: lane(rest)?, next: number(rest)?, refused: std::mem::take(rest) },
        17 => {
            let (number, lane, question) = (number(rest)?, lane(rest)?, self::number(rest)?);
            let how = AnswerKind::of(byte(rest)?).ok_or(WireError::Kind)?;
            Frame::Answer { number, lane, question, how, payload: std::mem::take(rest) }
        }
        18 => Frame::Pong(number(rest)?),
        _ => return Err(WireError::Kind),
    };
    if rest.is_empty() { Ok(frame) } else { Err(WireError::Trailing) }
}

/// Reads a length-prefixed message kind.
fn name<'a>(rest: &mut &'a [u8]) -> Result<&'a str, WireError> {
    std::str::from_utf8(name_bytes(rest)?).map_err(|_| WireError::Name)
}

#[inline]
fn name_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], WireError> {
    let len = usize::from(byte(rest)?);
    if len > MAX_KIND {
        return Err(WireError::Kind);
    }
    take(rest, len)
}

#[inline]
fn byte(rest: &mut &[u8]) -> Result<u8, WireError> {
    take(rest, 1).map(|bytes| bytes[0])
}

#[inline]
fn number(rest: &mut &[u8]) -> Result<u64, WireError> {
    take(rest, 8)?.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)).ok_or(WireError::Truncated)
}

#[inline]
fn lane(rest: &mut &[u8]) -> Result<Lane, WireError> {
    Lane::of(byte(rest)?).ok_or(WireError::Kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames() -> Vec<Frame<'static>> {
        let of = |what| Frame::Message { lane: Lane::Ordered, number: 300, what, payload: b"payload" };
        vec![
            of(MessageKind::Tell("cache.lookup/1")),
            of(MessageKind::Tell("")),
            of(MessageKind::Ask("k", 5000)),
            of(MessageKind::Broadcast),
            Frame::Answered(7),
            Frame::Ping(1),
            Frame::Pong(u64::MAX),
            Frame::Bye(5),
            Frame::Ack { lane: Lane::Bulk, next: 9, refused: &[3, 0, 0, 0, 0, 0, 0, 0, 2] },
            Frame::Answer {
                number: 1,
                lane: Lane::Urgent,
                question: 2,
                how: AnswerKind::Unfit,
                payload: b"x",
            },
        ]
    }

    fn encoded(frame: &Frame<'_>) -> Vec<u8> {
        let payload = match frame {
            Frame::Message { payload, .. } | Frame::Answer { payload, .. } => payload,
            _ => &b""[..],
        };
        let mut out = vec![9];
        begin(frame, payload.len(), &mut out);
        out.extend_from_slice(payload);
        out.split_off(1)
    }

    #[test]
    fn flow_control_frames_round_trip() {
        for flow in [FlowControl::Pause("cache.lookup/1"), FlowControl::Resume("")] {
            let mut out = vec![9];
            flow.write(&mut out);
            let (len, body) = out[1..].split_first_chunk().unwrap();
            assert_eq!(u32::from_le_bytes(*len) as usize, body.len());
            assert_eq!((FlowControl::read(body), read(body)), (Some(Ok(flow)), Err(WireError::Kind)));
            assert_eq!(FlowControl::read(&[body, b"x"].concat()), Some(Err(WireError::Trailing)));
            assert!(matches!(FlowControl::read(&body[..1]), Some(Err(_))));
        }
        for frame in frames() {
            assert_eq!(FlowControl::read(&encoded(&frame)[LENGTH..]), None);
        }
    }

    #[test]
    fn type_frames_round_trip() {
        for of in [TypeFrame::Sent("cache.lookup/1", b"schema"), TypeFrame::Served("", b"")] {
            let mut out = vec![9];
            of.write(&mut out);
            let (len, body) = out[1..].split_first_chunk().unwrap();
            assert_eq!(u32::from_le_bytes(*len) as usize, body.len());
            assert_eq!((TypeFrame::read(body), read(body)), (Some(Ok(of)), Err(WireError::Kind)));
            assert_eq!((FlowControl::read(body), TypeFrame::read(&[])), (None, None));
            assert!(matches!(TypeFrame::read(&body[..1]), Some(Err(_))));
        }
        for frame in frames() {
            assert_eq!(TypeFrame::read(&encoded(&frame)[LENGTH..]), None);
        }
    }

    #[test]
    fn frames_round_trip_with_correct_length() {
        for frame in frames() {
            let bytes = encoded(&frame);
            let (len, body) = bytes.split_first_chunk().unwrap();
            assert_eq!(u32::from_le_bytes(*len) as usize, body.len());
            assert_eq!(read(body), Ok(frame));
            assert!(bytes.len() <= MAX_AROUND + 7);
        }
        let mut out = Vec::new();
        let some = [(3, Receipt::Busy), (9, Receipt::Undecodable)];
        append_refused(&some, &mut out);
        assert_eq!(refused(&out), Ok(some.to_vec()));
        assert_eq!(refused(&out[1..]), Err(WireError::Malformed));
    }

    #[test]
    fn frames_that_are_cut_or_changed_never_panic() {
        for frame in frames() {
            let bytes = encoded(&frame).split_off(LENGTH);
            for len in 0..bytes.len() {
                let cut = read(&bytes[..len]);
                let cannot_know =
                    matches!(frame, Frame::Message { .. } | Frame::Answer { .. } | Frame::Ack { .. });
                assert!(cut.is_err() || cannot_know, "{cut:?}");
            }
            for at in 0..bytes.len() {
                for value in 0..=255 {
                    let mut bytes = bytes.clone();
                    bytes[at] = value;
                    let _ = read(&bytes);
                }
            }
        }
        assert_eq!(read(&[]), Err(WireError::Empty));
    }

    #[test]
    fn all_versions_of_the_frames_stay_readable() {
        let mut all: Vec<u8> = frames().iter().flat_map(encoded).collect();
        for flow in [FlowControl::Pause("k"), FlowControl::Resume("")] {
            flow.write(&mut all);
        }
        for of in [TypeFrame::Sent("k", b"ab"), TypeFrame::Served("k", b"c")] {
            of.write(&mut all);
        }
        assert_eq!(hex::encode(all), GOLDEN);
    }

    const GOLDEN: &str = "2000000001012c010000000000000e63616368652e6c6f6f6b75702f317061796c6f6164\
        1200000001012c01000000000000007061796c6f6164\
        1700000002012c01000000000000016b881300007061796c6f6164\
        1100000003012c010000000000007061796c6f6164\
        09000000040700000000000000\
        09000000050100000000000000\
        0900000012ffffffffffffffff\
        020000000605\
        1300000010020900000000000000030000000000000002\
        140000001101000000000000000002000000000000000278\
        0300000013016b\
        020000001400\
        0500000008016b6162\
        0400000016016b63";
}
