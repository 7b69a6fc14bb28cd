//! The frames on a connection of a [link](crate::link), behind its handshake. They are written by
//! hand, since every message of the application has one.
//!
//! ```text
//! there:  length 1 lane number(8) kind payload        a message; kind: length, text
//!         length 2 lane number(8) kind within(4) payload   a request, to be answered within so many ms
//!         length 3 lane number(8) payload             a broadcast: its address, and its bytes
//!         length 4 number(8)                          answers below this number have arrived
//!         length 5 token(8)                           ping
//!         length 7 lane number(8) kind until(8) payload    a request with a deadline, by the receiver's clock: version 3
//!         length 8 kind schema                        the type of the messages of this kind that follow: version 3
//!         length 9 trace(16) span(8) flags            the trace context of the next message: version 4
//! back:   length 16 lane number(8) { number(8) receipt }   everything below is taken, except these
//!         length 17 number(8) lane request(8) how payload  an answer
//!         length 18 token(8)                          the answer to a ping
//!         length 19 kind                              messages of this kind have to wait: version 2
//!         length 20 kind                              they may go on: version 2
//!         length 21 now(8)                            the receiver's clock, in ms: version 3
//!         length 22 kind schema                       the type that is served there, which is another one: version 3
//! both:   length 6 why                                the end of the connection: a refusal
//! ```

use super::message::{MAX_KIND, Receipt};
use super::{WireError, take};

mod clock;
mod handshake;
mod trace;

pub use self::clock::ClockFrame;
pub use self::handshake::{
    Answer, Carrier, ConnectionId, Hello, Lane, Limits, ReceivedRange, SentRange, Welcome,
};
pub use self::trace::TraceFrame;

old_names!(wire::link);

/// Bytes of a frame's length.
pub const LENGTH: usize = 4;

/// Most bytes around the payload of a frame, its length included.
pub const MAX_AROUND: usize = LENGTH + 1 + 1 + 8 + 1 + MAX_KIND + 8;

/// A frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// A message of the application.
    Message {
        /// Its lane.
        lane: Lane,
        /// Its number in the lane.
        number: u64,
        /// Its kind.
        what: MessageKind<'a>,
        /// The payload.
        payload: &'a [u8],
    },
    /// Answers below this number have arrived.
    Answered(u64),
    /// A ping of the connection, with a token.
    Ping(u64),
    /// The answer to a ping, with its token.
    Pong(u64),
    /// Everything in the lane below `next` has arrived and was taken, except what [`refused`] reads.
    Ack {
        /// Its lane.
        lane: Lane,
        /// The next number that is expected.
        next: u64,
        /// The messages that were not taken.
        refused: &'a [u8],
    },
    /// The answer to a request.
    Answer {
        /// Its number among the answers.
        number: u64,
        /// The lane of the request.
        lane: Lane,
        /// The number of the request.
        question: u64,
        /// Whether there is a result.
        how: AnswerKind,
        /// The payload.
        payload: &'a [u8],
    },
    /// The end of the connection, with the code of a [`Refusal`](super::state::Refusal).
    Bye(u8),
}

/// The kind of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind<'a> {
    /// A message of this type; an empty name stands for bytes without a type.
    Tell(&'a str),
    /// A request of this type, and the milliseconds in which it is to be answered.
    Ask(&'a str, u32),
    /// A broadcast. Its payload begins with an encoded
    /// [`PayloadAddress`](super::message::PayloadAddress).
    Broadcast,
}

/// The kind of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// The handler's result.
    Reply,
    /// No result: the handler has stopped, or panicked.
    HandlerGone,
    /// No result that could be sent; the payload says why.
    Unfit,
}

impl AnswerKind {
    /// The kind with that byte.
    pub fn of(byte: u8) -> Option<Self> {
        [Self::Reply, Self::HandlerGone, Self::Unfit].get(usize::from(byte)).copied()
    }
}

/// Appends a frame without its payload, of which `payload` bytes are to follow.
pub fn begin(frame: &Frame<'_>, payload: usize, out: &mut Vec<u8>) {
    let at = out.len();
    out.extend_from_slice(&[0; LENGTH]);
    match *frame {
        Frame::Message { lane, number, what, .. } => {
            let kind = match what {
                MessageKind::Tell(_) => 1,
                MessageKind::Ask(..) => 2,
                MessageKind::Broadcast => 3,
            };
            out.extend_from_slice(&[kind, lane.byte()]);
            out.extend_from_slice(&number.to_le_bytes());
            if let MessageKind::Tell(kind) | MessageKind::Ask(kind, _) = what {
                named(kind, out);
            }
            if let MessageKind::Ask(_, within) = what {
                out.extend_from_slice(&within.to_le_bytes());
            }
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

/// Writes the length of the frame that begins at `at`, of which `payload` bytes are to follow.
fn end(at: usize, payload: usize, out: &mut [u8]) {
    let len = (out.len() - at - LENGTH + payload) as u32;
    out[at..at + LENGTH].copy_from_slice(&len.to_le_bytes());
}

/// A frame of flow control. Only peers that [understand it](super::Wire::has_version_2) get one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FlowControl<'a> {
    /// Messages of this type have to wait, because their handler's queue is full.
    Pause(&'a str),
    /// Messages of this type may be sent again.
    Resume(&'a str),
}

impl<'a> FlowControl<'a> {
    const PAUSE: u8 = 19;
    const RESUME: u8 = 20;

    /// Appends the frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Pause(kind) => write_about(kind, Self::PAUSE, &[], out),
            Self::Resume(kind) => write_about(kind, Self::RESUME, &[], out),
        }
    }

    /// Reads a frame, without its length, that takes all of `bytes`. Nothing if it is another
    /// [`Frame`].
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

/// A frame about a type of messages, with its [schema](super::schema::Schema). Only peers that
/// [understand it](super::Wire::has_version_3) get one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TypeFrame<'a> {
    /// The type of the messages for this handler that follow.
    Sent(&'a str, &'a [u8]),
    /// The type that this handler takes. It differs from the one that was sent.
    Served(&'a str, &'a [u8]),
}

impl<'a> TypeFrame<'a> {
    const SENT: u8 = 8;
    const SERVED: u8 = 22;

    /// Appends the frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Sent(kind, schema) => write_about(kind, Self::SENT, schema, out),
            Self::Served(kind, schema) => write_about(kind, Self::SERVED, schema, out),
        }
    }

    /// Reads a frame, without its length, that takes all of `bytes`. Nothing if it is another
    /// [`Frame`].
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

/// Appends a frame about the message type `kind`, whose first byte is `byte` and whose last ones
/// are `rest`.
fn write_about(kind: &str, byte: u8, rest: &[u8], out: &mut Vec<u8>) {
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

/// A delivery receipt as a byte.
pub fn encode_receipt(receipt: Receipt) -> u8 {
    receipt as u8
}

/// Reads a receipt.
///
/// # Errors
/// [`WireError::Kind`] for one that this version does not know.
pub fn decode_receipt(byte: u8) -> Result<Receipt, WireError> {
    [Receipt::Taken, Receipt::NoHandler, Receipt::Busy, Receipt::NotMe, Receipt::Undecodable]
        .get(usize::from(byte))
        .copied()
        .ok_or(WireError::Kind)
}

/// Appends the messages that were not taken to an acknowledgement.
pub fn append_refused(refused: &[(u64, Receipt)], out: &mut Vec<u8>) {
    for (number, receipt) in refused {
        out.extend_from_slice(&number.to_le_bytes());
        out.push(encode_receipt(*receipt));
    }
}

/// Reads the messages that were not taken from an acknowledgement.
///
/// # Errors
/// [`WireError`] if it is malformed.
pub fn refused(bytes: &[u8]) -> Result<Vec<(u64, Receipt)>, WireError> {
    let (each, rest) = bytes.as_chunks::<9>();
    if !rest.is_empty() {
        return Err(WireError::Malformed);
    }
    each.iter()
        .map(|[number @ .., receipt]| Ok((u64::from_le_bytes(*number), decode_receipt(*receipt)?)))
        .collect()
}

/// Reads a frame, without its length, that takes all of `bytes`.
///
/// # Errors
/// [`WireError`] if it is malformed.
pub fn read(bytes: &[u8]) -> Result<Frame<'_>, WireError> {
    let (&kind, mut rest) = bytes.split_first().ok_or(WireError::Empty)?;
    let rest = &mut rest;
    let frame = match kind {
        1..=3 => {
            let (lane, number) = (lane(rest)?, number(rest)?);
            let what = match kind {
                1 => MessageKind::Tell(name(rest)?),
                2 => {
                    let name = name(rest)?;
                    let within = take(rest, 4)?.first_chunk().ok_or(WireError::Truncated)?;
                    MessageKind::Ask(name, u32::from_le_bytes(*within))
                }
                _ => MessageKind::Broadcast,
            };
            Frame::Message { lane, number, what, payload: std::mem::take(rest) }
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

/// Reads the name of a type.
fn name<'a>(rest: &mut &'a [u8]) -> Result<&'a str, WireError> {
    let len = usize::from(byte(rest)?);
    if len > MAX_KIND {
        return Err(WireError::Kind);
    }
    std::str::from_utf8(take(rest, len)?).map_err(|_| WireError::Name)
}

fn byte(rest: &mut &[u8]) -> Result<u8, WireError> {
    take(rest, 1).map(|bytes| bytes[0])
}

fn number(rest: &mut &[u8]) -> Result<u64, WireError> {
    take(rest, 8)?.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)).ok_or(WireError::Truncated)
}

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
    fn flow_control_comes_out_as_it_went_in_and_is_no_other_frame() {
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
    fn types_come_out_as_they_went_in_and_are_no_other_frame() {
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
    fn frames_come_out_as_they_went_in_and_their_length_is_right() {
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
