//! The codec for stream-only messages: payload addresses, key rotation, link handshakes and push/pull
//! headers.
//!
//! Each private `Wire..` type defines the layout of one public type, where its fields are documented. The
//! order of fields and variants is part of the wire format.
//!
//! In the names of functions, an *order* is a key rotation command, and a *standing* is the status in response to it. A
//! *reply* is the start of a push/pull message: either a header or a refusal.

use bincode::{BorrowDecode, Encode};
use zeroize::Zeroizing;

use super::{WireId, append, decode_exact, decode_prefix, validate_kind};
use crate::keyring::{EncryptionMode, Key, KeyId};
use crate::membership::Versions;
use crate::wire::WireError;
use crate::wire::key_rotation::{AddressedCommand, MAX_ORDER, RotationCommand, RotationStatus};
use crate::wire::link::{Carrier, Hello, Limits, ReceivedRange, SentRange, Welcome, append_refused, refused};
use crate::wire::message::{PayloadAddress, StateHeader};
use crate::wire::packet::header::MAX_LABEL;
use crate::wire::refusal::Refusal;

/// The code and message of a [`Refusal`].
type WireRefusal<'a> = (u8, &'a str);

/// Encodes a value into a new buffer with an initial `capacity` in bytes.
fn encode_with_capacity(value: impl Encode, capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(capacity);
    append(value, &mut out);
    out
}

#[derive(Encode, BorrowDecode)]
enum WirePayloadAddress<'a> {
    Direct { from: WireId<'a>, to: WireId<'a> },
    Broadcast { origin: WireId<'a>, id: u64, kind: &'a str },
}

/// Encodes the address that precedes an application payload on a stream.
pub fn encode_address(address: &PayloadAddress) -> Vec<u8> {
    let wire = match address {
        PayloadAddress::Direct { from, to } => {
            WirePayloadAddress::Direct { from: from.into(), to: to.into() }
        }
        PayloadAddress::Broadcast { origin, id, kind } => {
            WirePayloadAddress::Broadcast { origin: origin.into(), id: *id, kind }
        }
    };
    encode_with_capacity(wire, 64)
}

/// Decodes the address that precedes an application payload, and returns it with the number of bytes
/// consumed.
///
/// # Errors
/// Returns a [`WireError`] if the address is malformed.
pub fn decode_address(bytes: &[u8]) -> Result<(PayloadAddress, usize), WireError> {
    let (wire, consumed) = decode_prefix(bytes)?;
    let address = match wire {
        WirePayloadAddress::Direct { from, to } => {
            PayloadAddress::Direct { from: from.validate()?, to: to.validate()? }
        }
        WirePayloadAddress::Broadcast { origin, id, kind } => {
            PayloadAddress::Broadcast { origin: origin.validate()?, id, kind: validate_kind(kind)? }
        }
    };
    Ok((address, consumed))
}

#[derive(Encode, BorrowDecode)]
enum WireCommand<'a> {
    Tell,
    Install(&'a [u8]),
    Use([u8; 4]),
    Keep([u8; 4]),
    Hear(&'a str),
    Say(&'a str),
    HearOnly(&'a str),
    Seal(u8),
}

#[derive(Encode, BorrowDecode)]
struct WireAddressedCommand<'a> {
    from: WireId<'a>,
    to: WireId<'a>,
    order: WireCommand<'a>,
}

#[derive(Encode, BorrowDecode)]
struct WireStatus<'a> {
    id: WireId<'a>,
    keys: Vec<[u8; 4]>,
    sealing: u8,
    label: &'a str,
    hears: Vec<&'a str>,
    /// The reason why the command was rejected. Empty if it was accepted.
    refused: &'a str,
}

/// The encryption modes, indexed by their wire code.
const ENCRYPTION_MODES: [EncryptionMode; 3] =
    [EncryptionMode::Off, EncryptionMode::Outgoing, EncryptionMode::Required];

fn validate_mode(code: u8) -> Result<EncryptionMode, WireError> {
    ENCRYPTION_MODES.get(usize::from(code)).copied().ok_or(WireError::Kind)
}

fn validate_label(label: &str) -> Result<String, WireError> {
    if label.len() <= MAX_LABEL { Ok(label.to_owned()) } else { Err(WireError::Label) }
}

/// Encodes a key rotation command. The buffer is zeroed when dropped, because it may contain a key.
pub fn encode_order(addressed: &AddressedCommand) -> Zeroizing<Vec<u8>> {
    let AddressedCommand { from, to, order: command } = addressed;
    let command = match command {
        RotationCommand::Tell => WireCommand::Tell,
        RotationCommand::Install(key) => WireCommand::Install(key.as_bytes()),
        RotationCommand::Use(id) => WireCommand::Use(id.to_bytes()),
        RotationCommand::Keep(id) => WireCommand::Keep(id.to_bytes()),
        RotationCommand::Hear(label) => WireCommand::Hear(label),
        RotationCommand::Say(label) => WireCommand::Say(label),
        RotationCommand::HearOnly(label) => WireCommand::HearOnly(label),
        RotationCommand::Seal(mode) => WireCommand::Seal(*mode as u8),
    };
    let wire = WireAddressedCommand { from: from.into(), to: to.into(), order: command };

    // Allocate the full capacity, because a reallocation would leave a copy of the key in memory.
    Zeroizing::new(encode_with_capacity(wire, MAX_ORDER))
}

/// Decodes a key rotation command.
///
/// # Errors
/// Returns a [`WireError`] if the command is malformed.
pub fn decode_order(bytes: &[u8]) -> Result<AddressedCommand, WireError> {
    let WireAddressedCommand { from, to, order: command } = decode_exact(bytes)?;

    let command = match command {
        WireCommand::Tell => RotationCommand::Tell,
        WireCommand::Install(key) => {
            let key = Key::from_bytes(key).map_err(|_| WireError::Malformed)?;
            RotationCommand::Install(key)
        }
        WireCommand::Use(id) => RotationCommand::Use(KeyId::from_bytes(id)),
        WireCommand::Keep(id) => RotationCommand::Keep(KeyId::from_bytes(id)),
        WireCommand::Hear(label) => RotationCommand::Hear(validate_label(label)?),
        WireCommand::Say(label) => RotationCommand::Say(validate_label(label)?),
        WireCommand::HearOnly(label) => RotationCommand::HearOnly(validate_label(label)?),
        WireCommand::Seal(mode) => RotationCommand::Seal(validate_mode(mode)?),
    };
    Ok(AddressedCommand { from: from.validate()?, to: to.validate()?, order: command })
}

/// Encodes the status of a key rotation.
pub fn encode_standing(status: &RotationStatus) -> Vec<u8> {
    let wire = WireStatus {
        id: WireId::from(&status.id),
        keys: status.keys.iter().map(|id| id.to_bytes()).collect(),
        sealing: status.sealing as u8,
        label: &status.label,
        hears: status.hears.iter().map(String::as_str).collect(),
        refused: status.refused.as_deref().unwrap_or_default(),
    };
    encode_with_capacity(wire, 256)
}

/// Decodes the status of a key rotation.
///
/// # Errors
/// Returns a [`WireError`] if the status is malformed.
pub fn decode_standing(bytes: &[u8]) -> Result<RotationStatus, WireError> {
    let wire: WireStatus<'_> = decode_exact(bytes)?;
    Ok(RotationStatus {
        id: wire.id.validate()?,
        keys: wire.keys.into_iter().map(KeyId::from_bytes).collect(),
        sealing: validate_mode(wire.sealing)?,
        label: validate_label(wire.label)?,
        hears: wire.hears.into_iter().map(validate_label).collect::<Result<_, _>>()?,
        refused: if wire.refused.is_empty() { None } else { Some(wire.refused.to_owned()) },
    })
}

#[derive(Encode, BorrowDecode)]
struct WireHello<'a> {
    from: WireId<'a>,
    to: WireId<'a>,
    link: u64,
    carrier: u8,
    connection: u64,
    welcomed: u64,
    /// The `first` and `next` of each [`SentRange`].
    lanes: Vec<(u64, u64)>,
    answers: u64,
    longest_answer: u32,
}

/// Encodes the handshake of a link.
pub fn encode_hello(hello: &Hello) -> Vec<u8> {
    let wire = WireHello {
        from: WireId::from(&hello.from),
        to: WireId::from(&hello.to),
        link: hello.link,
        carrier: hello.carrier as u8,
        connection: hello.connection,
        welcomed: hello.welcomed,
        lanes: hello.lanes.iter().map(|sent| (sent.first, sent.next)).collect(),
        answers: hello.answers,
        longest_answer: hello.longest_answer,
    };
    encode_with_capacity(wire, 128)
}

/// Decodes the handshake of a link.
///
/// # Errors
/// Returns a [`WireError`] if the handshake is malformed.
pub fn decode_hello(bytes: &[u8]) -> Result<Hello, WireError> {
    let wire: WireHello<'_> = decode_exact(bytes)?;
    Ok(Hello {
        from: wire.from.validate()?,
        to: wire.to.validate()?,
        carrier: *Carrier::ALL.get(usize::from(wire.carrier)).ok_or(WireError::Kind)?,
        link: wire.link,
        connection: wire.connection,
        welcomed: wire.welcomed,
        lanes: wire.lanes.into_iter().map(|(first, next)| SentRange { first, next }).collect(),
        answers: wire.answers,
        longest_answer: wire.longest_answer,
    })
}

/// A [`ReceivedRange`]: the next expected sequence number, and the encoded list of rejected messages.
type WireReceivedRange = (Option<u64>, Vec<u8>);

#[derive(Encode, BorrowDecode)]
struct WireWelcome {
    lanes: Vec<WireReceivedRange>,
    ordered: u32,
    message: u32,
}

fn encode_received_range(range: &ReceivedRange) -> WireReceivedRange {
    let mut rejected = Vec::new();
    append_refused(&range.refused, &mut rejected);
    (range.next, rejected)
}

fn decode_received_range((next, rejected): WireReceivedRange) -> Result<ReceivedRange, WireError> {
    Ok(ReceivedRange { next, refused: refused(&rejected)? })
}

/// Encodes the response to a link handshake.
pub fn encode_welcome(response: &Result<Welcome, Refusal>) -> Vec<u8> {
    let wire = match response {
        Ok(welcome) => Ok(WireWelcome {
            lanes: welcome.lanes.iter().map(encode_received_range).collect(),
            ordered: welcome.limits.ordered,
            message: welcome.limits.message,
        }),
        Err(refusal) => Err(refusal.to_wire()),
    };
    encode_with_capacity(wire, 128)
}

/// Decodes the response to a link handshake.
///
/// # Errors
/// Returns a [`WireError`] if the response is malformed.
pub fn decode_welcome(bytes: &[u8]) -> Result<Result<Welcome, Refusal>, WireError> {
    let wire: Result<WireWelcome, WireRefusal<'_>> = decode_exact(bytes)?;
    let response = match wire {
        Ok(WireWelcome { lanes, ordered, message }) => {
            let lanes = lanes.into_iter().map(decode_received_range).collect::<Result<_, _>>()?;
            Ok(Welcome { lanes, limits: Limits { ordered, message } })
        }
        Err((code, reason)) => Err(Refusal::from_wire(code, reason)),
    };
    Ok(response)
}

#[derive(Encode, BorrowDecode)]
struct WireStateHeader<'a> {
    from: WireId<'a>,
    versions: [u8; 6],
    /// The type of exchange: one of the constants below.
    join: u8,
    members: u32,
    user_len: u32,
}

/// A regular push/pull.
const REGULAR: u8 = 0;
/// A join.
const JOIN: u8 = 1;
/// A join that the joining node's application can still reject.
const TENTATIVE_JOIN: u8 = 2;
/// The sender lists the members it knows, in place of the application state. A [`StateHeader`] expresses this
/// as `tentative` without `join`.
const KNOWN_MEMBERS: u8 = 3;
/// The sender includes a summary of its member table, in place of the application state.
const SUMMARY: u8 = 4;
/// The sender lists the names of the members it wants, with a 4-byte length prefix, before the application
/// state.
const WANTED_MEMBERS: u8 = 5;

/// The step of a [differential sync](crate::sync::differences) that a push/pull message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wire) enum SyncStep {
    Summary,
    Wanted,
}

/// Encodes a push/pull header or a refusal, and appends it to `out`.
pub fn encode_reply(response: &Result<StateHeader, Refusal>, out: &mut Vec<u8>) {
    encode_response_with_step(response, None, out);
}

/// Like [`encode_reply`], but with an optional differential sync step.
pub(in crate::wire) fn encode_response_with_step(
    response: &Result<StateHeader, Refusal>,
    step: Option<SyncStep>,
    out: &mut Vec<u8>,
) {
    let wire = match response {
        Ok(header) => Ok(WireStateHeader {
            from: WireId::from(&header.from),
            versions: header.versions.to_bytes(),
            join: exchange_type(header, step),
            members: header.members,
            user_len: header.user_len,
        }),
        Err(refusal) => Err(refusal.to_wire()),
    };
    append(wire, out);
}

/// Combines the header's `join` and `tentative` flags and the sync step into the one byte that encodes them.
fn exchange_type(header: &StateHeader, step: Option<SyncStep>) -> u8 {
    match step {
        Some(SyncStep::Summary) => SUMMARY,
        Some(SyncStep::Wanted) => WANTED_MEMBERS,
        None if header.join && header.tentative => TENTATIVE_JOIN,
        None if header.join => JOIN,
        None if header.tentative => KNOWN_MEMBERS,
        None => REGULAR,
    }
}

/// The result of decoding the start of a push/pull message.
pub(in crate::wire) struct DecodedResponse {
    /// The header, or the peer's refusal.
    pub(in crate::wire) response: Result<StateHeader, Refusal>,
    /// The step of the differential sync, if there is one.
    pub(in crate::wire) step: Option<SyncStep>,
    /// The number of bytes consumed.
    pub(in crate::wire) consumed: usize,
}

/// Decodes a push/pull header or a refusal.
pub(in crate::wire) fn decode_response_with_step(bytes: &[u8]) -> Result<DecodedResponse, WireError> {
    let (wire, consumed) = decode_prefix::<Result<WireStateHeader<'_>, WireRefusal<'_>>>(bytes)?;
    let wire = match wire {
        Ok(header) => header,
        Err((code, reason)) => {
            let refusal = Refusal::from_wire(code, reason);
            return Ok(DecodedResponse { response: Err(refusal), step: None, consumed });
        }
    };

    let from = wire.from.validate()?;
    let exchange_type = wire.join;
    let step = match exchange_type {
        REGULAR | JOIN | TENTATIVE_JOIN | KNOWN_MEMBERS => None,
        SUMMARY => Some(SyncStep::Summary),
        WANTED_MEMBERS => Some(SyncStep::Wanted),
        _ => return Err(WireError::Malformed),
    };

    let header = StateHeader {
        from,
        versions: Versions::from_bytes(wire.versions),
        join: matches!(exchange_type, JOIN | TENTATIVE_JOIN),
        tentative: matches!(exchange_type, TENTATIVE_JOIN | KNOWN_MEMBERS),
        members: wire.members,
        user_len: wire.user_len,
    };
    Ok(DecodedResponse { response: Ok(header), step, consumed })
}
