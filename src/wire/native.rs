//! The codec for the native wire format.
//!
//! The bincode crate is unmaintained. Only this module uses it, so that it can be replaced in one place.
//!
//! Each message has a private `Wire..` type that defines its layout. Decoding takes two steps: bincode fills
//! in the `Wire..` type, and `validate` converts that type to the public one. Decoded values borrow from the
//! input until they are validated. A length declared by a peer therefore never causes an allocation.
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

pub use self::payload::{
    Checked, Unreadable, decode_payload, diagnose, encode_payload, features, unreadable,
};
pub use self::relay::{RELAY_OVERHEAD, decode_relay, encode_graft, encode_i_have, encode_relay};
pub(super) use self::streams::{
    DecodedResponse, SyncStep, decode_response_with_step, encode_response_with_step,
};
pub use self::streams::{
    decode_address, decode_hello, decode_order, decode_standing, decode_welcome, encode_address,
    encode_hello, encode_order, encode_reply, encode_standing, encode_welcome,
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

/// The encoded form of a [`NodeId`].
#[derive(Clone, Copy, Encode, BorrowDecode)]
struct WireId<'a> {
    name: &'a str,
    /// The instance ID, in little-endian order.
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

    fn validate(self) -> Result<NodeId, WireError> {
        let name = validate_name(self.name)?;
        Ok(NodeId::new(name, u64::from_le_bytes(self.run)))
    }

    fn validate_optional(self) -> Result<Option<NodeId>, WireError> {
        if self.name.is_empty() { Ok(None) } else { self.validate().map(Some) }
    }
}

fn validate_name(name: &str) -> Result<Name, WireError> {
    check_name(name).map_err(|_| WireError::Name)?;
    Ok(name.into())
}

/// Validates the kind of an application message. The kind is empty for untyped bytes.
fn validate_kind(kind: &str) -> Result<Cow<'static, str>, WireError> {
    match kind.len() {
        0 => Ok(Cow::Borrowed("")),
        1..=MAX_KIND => Ok(Cow::Owned(kind.to_owned())),
        _ => Err(WireError::Name),
    }
}

fn validate_ack(seq: u32, payload: &[u8], digest: Option<u32>) -> Result<Ack, WireError> {
    if payload.len() > Ack::MAX_PAYLOAD {
        return Err(WireError::Meta);
    }
    Ok(Ack { seq, payload: Bytes::copy_from_slice(payload), digest })
}

/// Validates the names of the members that confirmed a suspicion. Skips the unused entries, which are empty.
fn validate_confirmations(names: [&str; Dead::MAX_CONFIRMATIONS]) -> Result<Vec<Name>, WireError> {
    names.into_iter().filter(|name| !name.is_empty()).map(validate_name).collect()
}

/// The encoded form of [`Evidence`].
#[derive(Clone, Copy, Encode, BorrowDecode)]
struct WireEvidence {
    kind: u8,
    /// For a failed probe (kind 0): the flags below, the number of helpers, and the number of nacks. A *helper* is
    /// a member that was asked to ping the target indirectly. All zero for the other kinds.
    details: [u8; 3],
}

/// The flag for the field `direct` of [`Evidence::NoAnswer`].
const DIRECT: u8 = 1;
/// The flag for the field `healthy` of [`Evidence::NoAnswer`].
const HEALTHY: u8 = 2;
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
                let direct_flag = if direct { DIRECT } else { 0 };
                let healthy_flag = if healthy { HEALTHY } else { 0 };
                [direct_flag | healthy_flag, helpers, nacks]
            }
            // This has the kind of `NoAnswer`, with a further flag and a nack from every helper.
            Evidence::Silent { helpers } => [DIRECT | HEALTHY | SILENT, helpers, helpers],
            _ => [0; 3],
        };
        Self { kind, details }
    }
}

impl From<WireEvidence> for Evidence {
    /// Decodes the evidence for a suspicion. A later version may send an unknown kind of evidence, which is
    /// decoded as `Hearsay`.
    fn from(wire: WireEvidence) -> Self {
        let [flags, helpers, nacks] = wire.details;
        match wire.kind {
            // `Silent` is encoded with a nack from every helper, so the two numbers are equal.
            0 if flags & SILENT != 0 => Self::Silent { helpers: nacks },
            0 => {
                Self::NoAnswer { direct: flags & DIRECT != 0, helpers, nacks, healthy: flags & HEALTHY != 0 }
            }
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

/// The encoded form of [`Alive`].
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
    /// Tags that are about to be encoded.
    Outgoing(&'a PackedTags),
    /// A received byte string, which has not been validated yet.
    Incoming(&'a [u8]),
}

impl Encode for WireTags<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        match self {
            Self::Outgoing(packed) => {
                let start_time = packed.start_on_wire();
                let start_time: &[u8] = match &start_time {
                    Some(bytes) => bytes,
                    None => &[],
                };
                let tags = packed.as_bytes();

                // bincode's layout of a byte string: the length, then the bytes.
                let len = (start_time.len() + tags.len()) as u64;
                len.encode(encoder)?;
                encoder.writer().write(start_time)?;
                encoder.writer().write(tags)
            }
            Self::Incoming(bytes) => bytes.encode(encoder),
        }
    }
}

impl<'de, C> BorrowDecode<'de, C> for WireTags<'de> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        <&[u8]>::borrow_decode(decoder).map(Self::Incoming)
    }
}

impl<'a> From<&'a Alive> for WireAlive<'a> {
    fn from(alive: &'a Alive) -> Self {
        Self {
            id: WireId::from(&alive.id),
            incarnation: alive.incarnation,
            addr: alive.addr,
            tags: WireTags::Outgoing(&alive.tags),
            meta: &alive.meta,
            versions: alive.versions.to_bytes(),
        }
    }
}

impl WireAlive<'_> {
    fn validate(self) -> Result<Alive, WireError> {
        let tags = match self.tags {
            WireTags::Incoming(tags) if tags.len() + self.meta.len() <= MAX_META => {
                PackedTags::from_wire(tags)
            }
            // The tags and metadata are too large. `Outgoing` does not occur in a decoded value.
            _ => None,
        };

        Ok(Alive {
            id: self.id.validate()?,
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
            Message::Ping(Ping { seq, target, from }) => {
                Self::Ping { seq: *seq, target: target.into(), from: from.into() }
            }
            Message::IndirectPing(IndirectPing { seq, target, addr, from }) => {
                Self::IndirectPing { seq: *seq, target: target.into(), addr: *addr, from: from.into() }
            }
            Message::Ack(Ack { seq, payload, digest: None }) => Self::Ack { seq: *seq, payload },
            Message::Ack(Ack { seq, payload, digest: Some(digest) }) => {
                Self::AckWithDigest { seq: *seq, digest: *digest, payload }
            }
            Message::Nack(Nack { seq }) => Self::Nack { seq: *seq },
            Message::Suspect(suspect) => Self::Suspect {
                id: WireId::from(&suspect.id),
                incarnation: suspect.incarnation,
                from: &suspect.from,
                evidence: suspect.evidence.into(),
            },
            Message::Alive(alive) => Self::Alive(alive.into()),
            Message::Dead(dead) => Self::Dead {
                id: WireId::from(&dead.id),
                incarnation: dead.incarnation,
                from: &dead.from,
                by: &dead.by,
                confirmed_by: pad_confirmations(&dead.confirmed_by),
                evidence: dead.evidence.into(),
            },
            Message::User(UserBroadcast { origin, id, kind, bytes }) => {
                Self::User { origin: origin.into(), id: *id, kind, bytes }
            }
            Message::Direct(Direct { from, to, parts }) => Self::Direct {
                from: from.into(),
                to: WireId::from_option(to.as_ref()),
                parts: parts.as_bytes(),
            },
            Message::Wait(Wait { from, to, millis }) => {
                Self::Wait { from: from.into(), to: to.into(), millis: *millis }
            }
        }
    }
}

/// Returns the names of the confirming members as an array, in which unused entries are empty.
fn pad_confirmations(names: &[Name]) -> [&str; Dead::MAX_CONFIRMATIONS] {
    std::array::from_fn(|index| match names.get(index) {
        Some(name) => &**name,
        None => "",
    })
}

impl WireMessage<'_> {
    fn validate(self) -> Result<Message, WireError> {
        let message = match self {
            Self::Ping { seq, target, from } => {
                // A ping with an empty target name is meant for any node.
                let target = target.validate_optional()?.unwrap_or_else(NodeId::anybody);
                Message::Ping(Ping { seq, target, from: from.validate()? })
            }
            Self::IndirectPing { seq, target, addr, from } => Message::IndirectPing(IndirectPing {
                seq,
                target: target.validate()?,
                addr,
                from: from.validate()?,
            }),
            Self::Ack { seq, payload } => Message::Ack(validate_ack(seq, payload, None)?),
            Self::AckWithDigest { seq, digest, payload } => {
                Message::Ack(validate_ack(seq, payload, Some(digest))?)
            }
            Self::Nack { seq } => Message::Nack(Nack { seq }),
            Self::Suspect { id, incarnation, from, evidence } => Message::Suspect(Suspect {
                id: id.validate()?,
                incarnation,
                from: validate_name(from)?,
                evidence: evidence.into(),
            }),
            Self::Alive(alive) => Message::Alive(alive.validate()?),
            Self::Dead { id, incarnation, from, by, confirmed_by, evidence } => Message::Dead(Dead {
                id: id.validate()?,
                incarnation,
                from: validate_name(from)?,
                by: validate_name(by)?,
                confirmed_by: validate_confirmations(confirmed_by)?,
                evidence: evidence.into(),
            }),
            Self::User { origin, id, kind, bytes } => Message::User(UserBroadcast {
                origin: origin.validate()?,
                id,
                kind: validate_kind(kind)?,
                bytes: Bytes::copy_from_slice(bytes),
            }),
            Self::Direct { from, to, parts } => Message::Direct(Direct {
                from: from.validate()?,
                to: to.validate_optional()?,
                parts: Bundle::read(parts)?,
            }),
            Self::Wait { from, to, millis } => {
                Message::Wait(Wait { from: from.validate()?, to: to.validate()?, millis })
            }
        };
        Ok(message)
    }
}

/// Encodes a message at the start of `buffer` and returns the encoded length.
///
/// # Errors
/// Returns [`DoesNotFit`] if `buffer` is too small.
pub fn encode(message: &Message, buffer: &mut [u8]) -> Result<usize, DoesNotFit> {
    bincode::encode_into_slice(WireMessage::from(message), buffer, CONFIG).map_err(|_| DoesNotFit)
}

/// Encodes a [`Direct`] message at the start of `buffer`, and returns the encoded length. `parts` holds the
/// application messages, which must already be encoded.
///
/// # Errors
/// Returns [`DoesNotFit`] if `buffer` is too small.
pub fn encode_direct(
    from: &NodeId,
    to: Option<&NodeId>,
    parts: &[u8],
    buffer: &mut [u8],
) -> Result<usize, DoesNotFit> {
    let wire = WireMessage::Direct { from: from.into(), to: WireId::from_option(to), parts };
    bincode::encode_into_slice(wire, buffer, CONFIG).map_err(|_| DoesNotFit)
}

/// Returns the maximum overhead of a [`Direct`] message in bytes, given the lengths of the sender's and
/// receiver's names. Pass 0 for an absent name.
pub const fn around_direct(sender_name_len: usize, receiver_name_len: usize) -> usize {
    /// Bytes needed for the message kind, two instance IDs, and three length prefixes (one for each name and
    /// one for the bundle).
    const FIXED_OVERHEAD: usize = 1 + 2 * 8 + 3 * 3;
    FIXED_OVERHEAD + sender_name_len + receiver_name_len
}

/// Encodes a message into a new buffer.
///
/// # Errors
/// Returns [`DoesNotFit`] if the encoding exceeds `max_size` bytes.
pub fn encoded(message: &Message, max_size: usize) -> Result<Bytes, DoesNotFit> {
    let bytes = bincode::encode_to_vec(WireMessage::from(message), CONFIG).map_err(|_| DoesNotFit)?;
    if bytes.len() > max_size { Err(DoesNotFit) } else { Ok(bytes.into()) }
}

/// Decodes a message that occupies all of `bytes`.
///
/// # Errors
/// Returns a [`WireError`] if the message is malformed.
pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
    decode_exact::<WireMessage<'_>>(bytes)?.validate()
}

/// The encoded form of one member in a push/pull state.
#[derive(Encode, BorrowDecode)]
struct WireRemembered<'a> {
    /// An index into [`MemberState::ALL`].
    state: u8,
    alive: WireAlive<'a>,
}

/// Encodes one member of a push/pull state and appends it to `out`.
pub(crate) fn encode_remembered(remembered: &Remembered, out: &mut Vec<u8>) {
    let wire = WireRemembered { state: remembered.state as u8, alive: WireAlive::from(&remembered.alive) };
    append(wire, out);
}

/// Decodes the next member of a push/pull state, and returns the member and the number of bytes consumed.
///
/// # Errors
/// Returns a [`WireError`] if the entry is malformed.
pub fn decode_remembered(bytes: &[u8]) -> Result<(Remembered, usize), WireError> {
    let (wire, consumed) = decode_prefix::<WireRemembered<'_>>(bytes)?;
    let state = *MemberState::ALL.get(usize::from(wire.state)).ok_or(WireError::Kind)?;
    let alive = wire.alive.validate()?;
    Ok((Remembered { alive, state }, consumed))
}

/// Decodes a value that occupies all of `bytes`.
fn decode_exact<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, WireError> {
    let (value, consumed) = decode_prefix(bytes)?;
    if consumed == bytes.len() { Ok(value) } else { Err(WireError::Trailing) }
}

/// Decodes the value at the start of `bytes`, and returns it with the number of bytes consumed.
fn decode_prefix<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<(T, usize), WireError> {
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
