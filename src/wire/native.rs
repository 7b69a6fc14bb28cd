//! The codec for the native wire format.
//!
//! The bincode crate is unmaintained. Only this module uses it, so that it can be replaced in one place.
//!
//! Decoded values borrow from the input until they are validated. A length declared by a peer therefore never
//! causes an allocation.
//!
//! # Adding a message kind
//!
//! A node that receives an unknown kind drops the rest of the packet. To add a kind compatibly:
//!
//! 1. Add it after the last existing kind, including the kinds of relayed broadcasts.
//! 2. Raise `protocol.max`.
//! 3. Send it only to members that support the new version.
//! 4. Add a golden-byte test.

use std::borrow::Cow;
use std::net::SocketAddr;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::de::BorrowDecoder;
use bincode::enc::Encoder;
use bincode::enc::write::Writer;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Encode, config};
use bytes::Bytes;

mod payload;
mod relay;
mod streams;

pub use self::payload::{Unreadable, decode_payload, diagnose, encode_payload, unreadable};
pub use self::relay::{RELAY_OVERHEAD, decode_relay, encode_graft, encode_i_have, encode_relay};
pub(super) use self::streams::{Step, decode_reply_and_step, encode_reply_in};
pub use self::streams::{
    decode_address, decode_hello, decode_order, decode_reply, decode_standing, decode_welcome,
    encode_address, encode_hello, encode_order, encode_reply, encode_standing, encode_welcome,
};
use super::WireError;
use super::bundle::Bundle;
pub use super::link::{decode_receipt, encode_receipt};
use super::message::{
    Ack, Alive, Dead, Direct, IndirectPing, MAX_KIND, Message, Nack, Ping, Remembered, Suspect,
    UserBroadcast, Wait,
};
use crate::membership::member::MAX_META;
use crate::membership::{Evidence, MemberState, Name, NodeId, PackedTags, Versions, check_name};

/// Maximum amount of memory that decoding one message may require, in bytes. This is far more than any valid
/// message needs.
const DECODE_LIMIT: usize = 256 * 1024;

type Config = Configuration<LittleEndian, Varint, Limit<DECODE_LIMIT>>;

const CONFIG: Config = config::standard().with_limit::<DECODE_LIMIT>();

/// The error returned when an encoded message does not fit in the available space.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the message does not fit into the remaining space")]
pub struct DoesNotFit;

crate::debug_as_display!(DoesNotFit);

#[derive(Clone, Copy, Encode, BorrowDecode)]
struct WireId<'a> {
    name: &'a str,
    run: [u8; 8],
}

impl<'a> From<&'a NodeId> for WireId<'a> {
    fn from(id: &'a NodeId) -> Self {
        Self { name: id.name(), run: id.run().to_le_bytes() }
    }
}

impl<'a> WireId<'a> {
    /// The value that is encoded in place of a missing node ID. It is unambiguous because a valid node name
    /// is never empty.
    const NONE: Self = Self { name: "", run: [0; 8] };

    fn from_option(id: Option<&'a NodeId>) -> Self {
        id.map_or(Self::NONE, Self::from)
    }

    fn into_option(self) -> Result<Option<NodeId>, WireError> {
        if self.name.is_empty() { Ok(None) } else { self.checked().map(Some) }
    }
}

impl WireId<'_> {
    fn checked(self) -> Result<NodeId, WireError> {
        Ok(NodeId::new(name(self.name)?, u64::from_le_bytes(self.run)))
    }
}

fn name(text: &str) -> Result<Name, WireError> {
    check_name(text).map_err(|_| WireError::Name)?;
    Ok(text.into())
}

fn kind(text: &str) -> Result<Cow<'static, str>, WireError> {
    match text.len() {
        0 => Ok("".into()),
        1..=MAX_KIND => Ok(text.to_owned().into()),
        _ => Err(WireError::Name),
    }
}

fn ack(seq: u32, payload: &[u8], digest: Option<u32>) -> Result<Ack, WireError> {
    if payload.len() > Ack::MAX_PAYLOAD {
        return Err(WireError::Meta);
    }
    Ok(Ack { seq, payload: Bytes::copy_from_slice(payload), digest })
}

#[derive(Clone, Copy, Encode, BorrowDecode)]
struct WireEvidence {
    kind: u8,
    details: [u8; 3],
}

/// The flag that marks [`Evidence::Silent`].
const SILENT: u8 = 4;

impl From<Evidence> for WireEvidence {
    fn from(evidence: Evidence) -> Self {
        let kind = match evidence {
            Evidence::NoAnswer { .. } | Evidence::Silent { .. } => 0,
            Evidence::Refused => 1,
            Evidence::PushPull => 2,
            // `Unreachable` is only used locally.
            Evidence::Hearsay | Evidence::Unreachable { .. } => 3,
            Evidence::ForceLeave => 4,
            Evidence::Announced => 5,
            Evidence::Replaced => 6,
            Evidence::Probation => 7,
        };
        let details = match evidence {
            Evidence::NoAnswer { direct, helpers, nacks, healthy } => {
                [u8::from(direct) | u8::from(healthy) << 1, helpers, nacks]
            }
            // Older versions decode this as `NoAnswer` with a nack from every helper.
            Evidence::Silent { helpers } => [1 | 2 | SILENT, helpers, helpers],
            _ => [0; 3],
        };
        Self { kind, details }
    }
}

impl From<WireEvidence> for Evidence {
    /// Decodes the evidence for a suspicion. A later version may send an unknown kind of evidence, which is
    /// decoded as `Hearsay`.
    fn from(WireEvidence { kind, details: [flags, helpers, nacks] }: WireEvidence) -> Self {
        match kind {
            0 if flags & SILENT != 0 => Self::Silent { helpers: nacks },
            0 => Self::NoAnswer { direct: flags & 1 != 0, helpers, nacks, healthy: flags & 2 != 0 },
            1 => Self::Refused,
            2 => Self::PushPull,
            4 => Self::ForceLeave,
            5 => Self::Announced,
            6 => Self::Replaced,
            7 => Self::Probation,
            _ => Self::Hearsay,
        }
    }
}

#[derive(Encode, BorrowDecode)]
struct WireAlive<'a> {
    id: WireId<'a>,
    incarnation: u32,
    addr: SocketAddr,
    tags: WireTags<'a>,
    meta: &'a [u8],
    versions: [u8; 6],
}

/// The encoded form of a member's tags. The member's start time and its tags are packed together into one
/// byte string.
enum WireTags<'a> {
    Written(&'a PackedTags),
    Read(&'a [u8]),
}

impl Encode for WireTags<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        match self {
            Self::Written(tags) => {
                let (start, tags) = (tags.start_on_wire(), tags.as_bytes());
                let start = start.as_ref().map_or(&[][..], |start| start);
                ((start.len() + tags.len()) as u64).encode(encoder)?;
                encoder.writer().write(start)?;
                encoder.writer().write(tags)
            }
            Self::Read(bytes) => bytes.encode(encoder),
        }
    }
}

impl<'de, C> BorrowDecode<'de, C> for WireTags<'de> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        <&[u8]>::borrow_decode(decoder).map(Self::Read)
    }
}

impl<'a> From<&'a Alive> for WireAlive<'a> {
    fn from(m: &'a Alive) -> Self {
        Self {
            id: (&m.id).into(),
            incarnation: m.incarnation,
            addr: m.addr,
            tags: WireTags::Written(&m.tags),
            meta: &m.meta,
            versions: m.versions.to_bytes(),
        }
    }
}

impl WireAlive<'_> {
    fn checked(self) -> Result<Alive, WireError> {
        let tags = match self.tags {
            WireTags::Read(tags) if tags.len() + self.meta.len() <= MAX_META => PackedTags::from_wire(tags),
            _ => None,
        };
        Ok(Alive {
            id: self.id.checked()?,
            incarnation: self.incarnation,
            addr: self.addr,
            tags: tags.ok_or(WireError::Meta)?,
            meta: Bytes::copy_from_slice(self.meta),
            versions: Versions::from_bytes(self.versions),
        })
    }
}

/// The wire representation of a message in the native format. The variant order is part of the wire format,
/// because each variant's index is its kind code. The next kind codes after the last variant are reserved for
/// [relayed broadcasts](super::relay).
#[derive(Encode, BorrowDecode)]
enum WireMessage<'a> {
    Ping {
        seq: u32,
        target: WireId<'a>,
        from: WireId<'a>,
    },
    IndirectPing {
        seq: u32,
        target: WireId<'a>,
        addr: SocketAddr,
        from: WireId<'a>,
    },
    Ack {
        seq: u32,
        payload: &'a [u8],
    },
    Nack {
        seq: u32,
    },
    Suspect {
        id: WireId<'a>,
        incarnation: u32,
        from: &'a str,
        evidence: WireEvidence,
    },
    Alive(WireAlive<'a>),
    Dead {
        id: WireId<'a>,
        incarnation: u32,
        from: &'a str,
        by: &'a str,
        /// The names of the confirming members. Unused entries are empty strings.
        confirmed_by: [&'a str; Dead::MAX_CONFIRMATIONS],
        evidence: WireEvidence,
    },
    User {
        origin: WireId<'a>,
        id: u64,
        kind: &'a str,
        bytes: &'a [u8],
    },
    Direct {
        from: WireId<'a>,
        /// The receiver. An empty name means that any node may accept the message.
        to: WireId<'a>,
        parts: &'a [u8],
    },
    Wait {
        from: WireId<'a>,
        to: WireId<'a>,
        millis: u8,
    },
    /// An ack that includes a digest of the live members in the sender's view.
    AckWithDigest {
        seq: u32,
        digest: u32,
        payload: &'a [u8],
    },
}

impl<'a> From<&'a Message> for WireMessage<'a> {
    fn from(message: &'a Message) -> Self {
        match message {
            Message::Ping(m) => Self::Ping { seq: m.seq, target: (&m.target).into(), from: (&m.from).into() },
            Message::IndirectPing(m) => Self::IndirectPing {
                seq: m.seq,
                target: (&m.target).into(),
                addr: m.addr,
                from: (&m.from).into(),
            },
            Message::Ack(Ack { seq, payload, digest: None }) => Self::Ack { seq: *seq, payload },
            Message::Ack(Ack { seq, payload, digest: Some(digest) }) => {
                Self::AckWithDigest { seq: *seq, digest: *digest, payload }
            }
            Message::Nack(m) => Self::Nack { seq: m.seq },
            Message::Suspect(m) => Self::Suspect {
                id: (&m.id).into(),
                incarnation: m.incarnation,
                from: &m.from,
                evidence: m.evidence.into(),
            },
            Message::Alive(m) => Self::Alive(m.into()),
            Message::Dead(m) => Self::Dead {
                id: (&m.id).into(),
                incarnation: m.incarnation,
                from: &m.from,
                by: &m.by,
                confirmed_by: std::array::from_fn(|i| m.confirmed_by.get(i).map_or("", |name| name)),
                evidence: m.evidence.into(),
            },
            Message::User(m) => {
                Self::User { origin: (&m.origin).into(), id: m.id, kind: &m.kind, bytes: &m.bytes }
            }
            Message::Direct(m) => Self::Direct {
                from: (&m.from).into(),
                to: WireId::from_option(m.to.as_ref()),
                parts: m.parts.as_bytes(),
            },
            Message::Wait(m) => Self::Wait { from: (&m.from).into(), to: (&m.to).into(), millis: m.millis },
        }
    }
}

impl WireMessage<'_> {
    fn checked(self) -> Result<Message, WireError> {
        Ok(match self {
            Self::Ping { seq, target, from } => {
                let target = target.into_option()?.unwrap_or_else(NodeId::anybody);
                Message::Ping(Ping { seq, target, from: from.checked()? })
            }
            Self::IndirectPing { seq, target, addr, from } => Message::IndirectPing(IndirectPing {
                seq,
                target: target.checked()?,
                addr,
                from: from.checked()?,
            }),
            Self::Ack { seq, payload } => Message::Ack(ack(seq, payload, None)?),
            Self::AckWithDigest { seq, digest, payload } => Message::Ack(ack(seq, payload, Some(digest))?),
            Self::Nack { seq } => Message::Nack(Nack { seq }),
            Self::Suspect { id, incarnation, from, evidence } => Message::Suspect(Suspect {
                id: id.checked()?,
                incarnation,
                from: name(from)?,
                evidence: evidence.into(),
            }),
            Self::Alive(m) => Message::Alive(m.checked()?),
            Self::Dead { id, incarnation, from, by, confirmed_by, evidence } => {
                let named = confirmed_by.into_iter().filter(|text| !text.is_empty());
                Message::Dead(Dead {
                    id: id.checked()?,
                    incarnation,
                    from: name(from)?,
                    by: name(by)?,
                    confirmed_by: named.map(name).collect::<Result<_, _>>()?,
                    evidence: evidence.into(),
                })
            }
            Self::User { origin, id, kind: text, bytes } => Message::User(UserBroadcast {
                origin: origin.checked()?,
                id,
                kind: kind(text)?,
                bytes: Bytes::copy_from_slice(bytes),
            }),
            Self::Direct { from, to, parts } => Message::Direct(Direct {
                from: from.checked()?,
                to: to.into_option()?,
                parts: Bundle::read(parts)?,
            }),
            Self::Wait { from, to, millis } => {
                Message::Wait(Wait { from: from.checked()?, to: to.checked()?, millis })
            }
        })
    }
}

/// Encodes a message at the start of `room` and returns the encoded length.
///
/// # Errors
/// Returns [`DoesNotFit`] if `room` is too small.
pub fn encode(message: &Message, room: &mut [u8]) -> Result<usize, DoesNotFit> {
    bincode::encode_into_slice(WireMessage::from(message), room, CONFIG).map_err(|_| DoesNotFit)
}

/// Encodes a [`Direct`] message at the start of `room`, and returns the encoded length. `parts` holds the
/// application messages, which must already be encoded.
///
/// # Errors
/// Returns [`DoesNotFit`] if `room` is too small.
pub fn encode_direct(
    from: &NodeId,
    to: Option<&NodeId>,
    parts: &[u8],
    room: &mut [u8],
) -> Result<usize, DoesNotFit> {
    let wire = WireMessage::Direct { from: from.into(), to: WireId::from_option(to), parts };
    bincode::encode_into_slice(wire, room, CONFIG).map_err(|_| DoesNotFit)
}

/// Returns the maximum overhead of a [`Direct`] message in bytes, given the lengths of the sender's and
/// receiver's names. Pass 0 for an absent name.
pub const fn around_direct(from: usize, to: usize) -> usize {
    /// Bytes needed for the message kind, two instance IDs, and three length prefixes (one for each name and
    /// one for the bundle).
    const REST: usize = 1 + 2 * 8 + 3 * 3;
    REST + from + to
}

/// Encodes a message into a new buffer.
///
/// # Errors
/// Returns [`DoesNotFit`] if the encoding exceeds `max` bytes.
pub fn encoded(message: &Message, max: usize) -> Result<Bytes, DoesNotFit> {
    let bytes = bincode::encode_to_vec(WireMessage::from(message), CONFIG).map_err(|_| DoesNotFit)?;
    if bytes.len() > max { Err(DoesNotFit) } else { Ok(bytes.into()) }
}

/// Decodes a message that occupies all of `bytes`.
///
/// # Errors
/// Returns a [`WireError`] if the message is malformed.
pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
    exactly::<WireMessage<'_>>(bytes)?.checked()
}

#[derive(Encode, BorrowDecode)]
struct WireRemembered<'a> {
    state: u8,
    alive: WireAlive<'a>,
}

/// Encodes one member of a push/pull state and appends it to `out`.
pub fn encode_remembered(remembered: &Remembered, out: &mut Vec<u8>) {
    let state = remembered.state as u8;
    append(WireRemembered { state, alive: (&remembered.alive).into() }, out);
}

/// Decodes the next member of a push/pull state, and returns the member and the number of bytes consumed.
///
/// # Errors
/// Returns a [`WireError`] if the entry is malformed.
pub fn decode_remembered(bytes: &[u8]) -> Result<(Remembered, usize), WireError> {
    let (wire, used): (WireRemembered<'_>, _) = first(bytes)?;
    let state = *MemberState::ALL.get(usize::from(wire.state)).ok_or(WireError::Kind)?;
    Ok((Remembered { alive: wire.alive.checked()?, state }, used))
}

fn exactly<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, WireError> {
    let (value, used) = first(bytes)?;
    if used == bytes.len() { Ok(value) } else { Err(WireError::Trailing) }
}

fn first<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<(T, usize), WireError> {
    bincode::borrow_decode_from_slice(bytes, CONFIG).map_err(|error| match error {
        DecodeError::UnexpectedEnd { .. } => WireError::Truncated,
        DecodeError::LimitExceeded => WireError::Claim,
        DecodeError::UnexpectedVariant { .. } => WireError::Kind,
        _ => WireError::Malformed,
    })
}

/// Appends the encoding of `value`. Writing to a `Vec` cannot fail.
fn append(value: impl Encode, out: &mut Vec<u8>) {
    let _ = bincode::encode_into_std_write(value, out, CONFIG);
}
