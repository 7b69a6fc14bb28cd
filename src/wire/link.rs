//! The frames that follow the handshake on a [link](crate::link) connection. The codec is hand-written,
//! because every application message passes through it.
//!
//! A *link* is the reliable, ordered channel to one peer. A *lane* is a priority class within a link, and
//! numbers its messages separately. A *kind* is the name of a message type. Each frame has a four-byte
//! length, a one-byte code and its fields. The numbers in parentheses are sizes in bytes, and integers are
//! little-endian.
//!
//! ```text
//! sender to receiver:
//!   length 1 lane number(8) kind payload              message; kind is a length and a string
//!   length 3 lane number(8) payload                   broadcast: its address, then its bytes
//!   length 4 number(8)                                ack of all responses below this number
//!   length 5 token(8)                                 ping
//!   length 7 lane number(8) kind until(8) payload     request with a deadline in the receiver's clock
//!   length 8 kind schema                              schema of the following messages of this kind
//!   length 9 trace(16) span(8) flags                  trace context of the next message
//!   length 10 kind                                    which actor handles this kind?
//! receiver to sender:
//!   length 16 lane number(8) { number(8) receipt }    ack of all messages below, listing the rejected ones
//!   length 17 number(8) lane request(8) how payload   response
//!   length 18 token(8)                                pong
//!   length 19 kind                                    pause messages of this kind
//!   length 20 kind                                    resume messages of this kind
//!   length 21 now(8)                                  the receiver's clock in ms
//!   length 22 kind schema                             the handler's schema, if it differs
//!   length 23 actor(8)                                answer: the actor with this number
//!   length 24                                         answer: no actor that it shares with another kind
//!   length 25                                         answer: none yet, because the receiver is starting
//!   length 26                                         the answers so far are outdated
//! both directions:
//!   length 6 why                                      close, with a refusal code
//! ```
//!
//! [`Frame`] and [`read`] cover the acknowledgements, the responses, and the frames that maintain the connection. The
//! other frames have types of their own: [`MessageFrame`], [`FlowControl`], [`TypeFrame`], [`TraceFrame`] and
//! [`ActorFrame`]. The `read` function of such a type returns `None` for any other frame, so a receiver tries them in
//! turn.

use super::message::{MAX_KIND, Receipt};
use super::{WireError, take};

mod actor_frame;
mod handshake;
mod message_frame;
mod trace;

pub use self::actor_frame::{ActorFrame, ServedBy};
pub use self::handshake::{
    Answer, Carrier, ConnectionId, Hello, Lane, Limits, ReceivedRange, SentRange, Welcome,
};
pub use self::message_frame::{DeliveryMode, MessageFrame};
pub use self::trace::TraceFrame;

/// Size of a frame's length prefix, in bytes.
pub const LENGTH: usize = 4;

/// Maximum size of a link frame in bytes, including its length prefix but excluding its payload.
// A request with a deadline: length, code, lane, number, kind length, kind and deadline.
pub const MAX_AROUND: usize = LENGTH + 1 + 1 + 8 + 1 + MAX_KIND + 8;

// The codes of the variants of `Frame`.
const ANSWERED: u8 = 4;
const PING: u8 = 5;
const BYE: u8 = 6;
const ACK: u8 = 16;
const ANSWER: u8 = 17;
const PONG: u8 = 18;
const CLOCK: u8 = 21;

/// Size of one entry in a list of rejected messages, in bytes: a sequence number and a receipt.
const REFUSED_ENTRY_LEN: usize = 8 + 1;

/// A frame on a link connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// Acknowledges all responses whose sequence numbers are lower than this value.
    Answered(u64),
    /// A keepalive ping. The value is a token that the peer echoes in its pong.
    Ping(u64),
    /// The response to a ping, which echoes the token.
    Pong(u64),
    /// A reading of the receiver's clock, in milliseconds from an arbitrary origin. It follows the welcome and each
    /// pong, so that the sender can express the deadlines of its requests on that clock.
    Clock(u64),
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

/// Appends a frame without its payload. The caller must append the payload of `payload_len` bytes next.
pub fn begin(frame: &Frame<'_>, payload_len: usize, out: &mut Vec<u8>) {
    let start = out.len();
    match *frame {
        Frame::Answered(number) => {
            start_frame(ANSWERED, out);
            write_u64(number, out);
        }
        Frame::Ping(token) => {
            start_frame(PING, out);
            write_u64(token, out);
        }
        Frame::Pong(token) => {
            start_frame(PONG, out);
            write_u64(token, out);
        }
        Frame::Clock(reading) => {
            start_frame(CLOCK, out);
            write_u64(reading, out);
        }
        Frame::Ack { lane, next, refused } => {
            start_frame(ACK, out);
            out.push(lane.byte());
            write_u64(next, out);
            out.extend_from_slice(refused);
        }
        Frame::Answer { number, lane, question: request_number, how: outcome, .. } => {
            start_frame(ANSWER, out);
            write_u64(number, out);
            out.push(lane.byte());
            write_u64(request_number, out);
            out.push(outcome as u8);
        }
        Frame::Bye(refusal_code) => {
            start_frame(BYE, out);
            out.push(refusal_code);
        }
    }
    finish_frame(start, payload_len, out);
}

/// Appends a placeholder for a frame's length prefix, and the frame's `code`.
#[inline]
fn start_frame(code: u8, out: &mut Vec<u8>) {
    out.extend_from_slice(&[0, 0, 0, 0, code]);
}

/// Fills in the length prefix of the frame that starts at offset `start`. The length includes `payload_len`
/// bytes that the caller has yet to append.
fn finish_frame(start: usize, payload_len: usize, out: &mut [u8]) {
    let len = (out.len() - start - LENGTH + payload_len) as u32;
    out[start..start + LENGTH].copy_from_slice(&len.to_le_bytes());
}

#[inline]
fn write_u64(number: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(&number.to_le_bytes());
}

/// A flow control frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
            Self::Pause(kind) => write_kind_frame(Self::PAUSE, kind, &[], out),
            Self::Resume(kind) => write_kind_frame(Self::RESUME, kind, &[], out),
        }
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any
    /// other type of [`Frame`].
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&code, fields) = bytes.split_first()?;
        match code {
            Self::PAUSE => Some(Self::read_fields(fields).map(Self::Pause)),
            Self::RESUME => Some(Self::read_fields(fields).map(Self::Resume)),
            _ => None,
        }
    }

    /// Reads the message kind, which is the only field.
    fn read_fields(mut rest: &'a [u8]) -> Result<&'a str, WireError> {
        let kind = read_kind(&mut rest)?;
        if rest.is_empty() { Ok(kind) } else { Err(WireError::Trailing) }
    }
}

/// A frame that carries the [schema](super::schema::Schema) of a message type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
            Self::Sent(kind, schema) => write_kind_frame(Self::SENT, kind, schema, out),
            Self::Served(kind, schema) => write_kind_frame(Self::SERVED, kind, schema, out),
        }
    }

    /// Decodes a frame that occupies all of `bytes`, excluding the length prefix. Returns `None` for any
    /// other type of [`Frame`].
    pub fn read(bytes: &'a [u8]) -> Option<Result<Self, WireError>> {
        let (&code, fields) = bytes.split_first()?;
        matches!(code, Self::SENT | Self::SERVED).then(|| Self::read_fields(code, fields))
    }

    fn read_fields(code: u8, mut rest: &'a [u8]) -> Result<Self, WireError> {
        let kind = read_kind(&mut rest)?;
        let schema = rest;
        if code == Self::SENT { Ok(Self::Sent(kind, schema)) } else { Ok(Self::Served(kind, schema)) }
    }
}

/// Appends a frame whose fields are a message `kind` and further `content`.
fn write_kind_frame(code: u8, kind: &str, content: &[u8], out: &mut Vec<u8>) {
    debug_assert!(kind.len() <= MAX_KIND);
    let start = out.len();
    start_frame(code, out);
    out.push(kind.len() as u8);
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(content);
    finish_frame(start, 0, out);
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
    let receipts = [Receipt::Taken, Receipt::NoHandler, Receipt::Busy, Receipt::NotMe, Receipt::Undecodable];
    receipts.get(usize::from(byte)).copied().ok_or(WireError::Kind)
}

/// Appends the list of rejected messages to an ack frame.
pub fn append_refused(refused: &[(u64, Receipt)], out: &mut Vec<u8>) {
    for (number, receipt) in refused {
        write_u64(*number, out);
        out.push(encode_receipt(*receipt));
    }
}

/// Decodes the list of rejected messages in an ack frame.
///
/// # Errors
/// Returns a [`WireError`] if the list is malformed.
pub fn refused(bytes: &[u8]) -> Result<Vec<(u64, Receipt)>, WireError> {
    let (entries, incomplete_entry) = bytes.as_chunks::<REFUSED_ENTRY_LEN>();
    if !incomplete_entry.is_empty() {
        return Err(WireError::Malformed);
    }
    entries.iter().map(decode_refused_entry).collect()
}

fn decode_refused_entry(entry: &[u8; REFUSED_ENTRY_LEN]) -> Result<(u64, Receipt), WireError> {
    let [number @ .., receipt] = *entry;
    Ok((u64::from_le_bytes(number), decode_receipt(receipt)?))
}

/// Decodes a frame that occupies all of `bytes`, excluding the length prefix.
///
/// # Errors
/// Returns a [`WireError`] if the frame is malformed.
pub fn read(bytes: &[u8]) -> Result<Frame<'_>, WireError> {
    let (&code, mut rest) = bytes.split_first().ok_or(WireError::Empty)?;

    let frame = match code {
        // These two frames extend to the end of the input.
        ACK => return read_ack(rest),
        ANSWER => return read_response(rest),
        ANSWERED => Frame::Answered(read_u64(&mut rest)?),
        PING => Frame::Ping(read_u64(&mut rest)?),
        PONG => Frame::Pong(read_u64(&mut rest)?),
        CLOCK => Frame::Clock(read_u64(&mut rest)?),
        BYE => Frame::Bye(read_u8(&mut rest)?),
        _ => return Err(WireError::Kind),
    };
    if rest.is_empty() { Ok(frame) } else { Err(WireError::Trailing) }
}

#[inline]
fn read_ack(mut rest: &[u8]) -> Result<Frame<'_>, WireError> {
    let lane = read_lane(&mut rest)?;
    let next = read_u64(&mut rest)?;
    Ok(Frame::Ack { lane, next, refused: rest })
}

#[inline]
fn read_response(mut rest: &[u8]) -> Result<Frame<'_>, WireError> {
    let number = read_u64(&mut rest)?;
    let lane = read_lane(&mut rest)?;
    let request_number = read_u64(&mut rest)?;
    let outcome = AnswerKind::of(read_u8(&mut rest)?).ok_or(WireError::Kind)?;
    Ok(Frame::Answer { number, lane, question: request_number, how: outcome, payload: rest })
}

/// Reads a length-prefixed message kind.
fn read_kind<'a>(rest: &mut &'a [u8]) -> Result<&'a str, WireError> {
    let kind = read_kind_bytes(rest)?;
    std::str::from_utf8(kind).map_err(|_| WireError::Name)
}

/// Like [`read_kind`], but does not check that the kind is UTF-8.
#[inline]
fn read_kind_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], WireError> {
    let len = usize::from(read_u8(rest)?);
    if len > MAX_KIND {
        return Err(WireError::Kind);
    }
    take(rest, len)
}

#[inline]
fn read_u8(rest: &mut &[u8]) -> Result<u8, WireError> {
    let bytes = take(rest, 1)?;
    Ok(bytes[0])
}

#[inline]
fn read_u64(rest: &mut &[u8]) -> Result<u64, WireError> {
    let bytes = take(rest, 8)?.first_chunk().ok_or(WireError::Truncated)?;
    Ok(u64::from_le_bytes(*bytes))
}

#[inline]
fn read_lane(rest: &mut &[u8]) -> Result<Lane, WireError> {
    Lane::of(read_u8(rest)?).ok_or(WireError::Kind)
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    fn frames() -> Vec<Frame<'static>> {
        vec![
            Frame::Answered(7),
            Frame::Ping(1),
            Frame::Pong(u64::MAX),
            Frame::Clock(258),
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

    /// Encodes `frame` after an existing byte, so that it does not start at offset 0, and returns only the
    /// frame.
    fn encoded(frame: &Frame<'_>) -> Vec<u8> {
        let payload = match frame {
            Frame::Answer { payload, .. } => payload,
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
    }

    #[test]
    fn list_of_rejected_messages_round_trips() {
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
                let cannot_know = matches!(frame, Frame::Answer { .. } | Frame::Ack { .. });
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
    fn frames_keep_their_bytes() {
        let mut all: Vec<u8> = frames().iter().flat_map(encoded).collect();
        for flow in [FlowControl::Pause("k"), FlowControl::Resume("")] {
            flow.write(&mut all);
        }
        for of in [TypeFrame::Sent("k", b"ab"), TypeFrame::Served("k", b"c")] {
            of.write(&mut all);
        }
        assert_eq!(HEXLOWER.encode(&all), GOLDEN);
    }

    const GOLDEN: &str = "09000000040700000000000000\
        09000000050100000000000000\
        0900000012ffffffffffffffff\
        09000000150201000000000000\
        020000000605\
        1300000010020900000000000000030000000000000002\
        140000001101000000000000000002000000000000000278\
        0300000013016b\
        020000001400\
        0500000008016b6162\
        0400000016016b63";
}
