//! The codec for stream-only messages: payload addresses, key rotation, link handshakes and push/pull
//! headers.

use bincode::{BorrowDecode, Encode};
use zeroize::Zeroizing;

use super::{WireId, append, exactly, first, kind};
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

/// Encodes a value into a buffer with an initial capacity of `usual` bytes.
fn written(value: impl Encode, usual: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(usual);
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
    written(wire, 64)
}

/// Decodes the address that precedes an application payload, and returns it with the number of bytes
/// consumed.
///
/// # Errors
/// Returns a [`WireError`] if the address is malformed.
pub fn decode_address(bytes: &[u8]) -> Result<(PayloadAddress, usize), WireError> {
    let (wire, used) = first(bytes)?;
    let address = match wire {
        WirePayloadAddress::Direct { from, to } => {
            PayloadAddress::Direct { from: from.checked()?, to: to.checked()? }
        }
        WirePayloadAddress::Broadcast { origin, id, kind: text } => {
            PayloadAddress::Broadcast { origin: origin.checked()?, id, kind: kind(text)? }
        }
    };
    Ok((address, used))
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
    refused: &'a str,
}

const ENCRYPTION_MODES: [EncryptionMode; 3] =
    [EncryptionMode::Off, EncryptionMode::Outgoing, EncryptionMode::Required];

fn sealing(byte: u8) -> Result<EncryptionMode, WireError> {
    ENCRYPTION_MODES.get(usize::from(byte)).copied().ok_or(WireError::Kind)
}

fn label(text: &str) -> Result<String, WireError> {
    if text.len() <= MAX_LABEL { Ok(text.to_owned()) } else { Err(WireError::Label) }
}

/// Encodes a key rotation command. The buffer is zeroed when dropped, because it may contain a key.
pub fn encode_order(ordered: &AddressedCommand) -> Zeroizing<Vec<u8>> {
    let order = match &ordered.order {
        RotationCommand::Tell => WireCommand::Tell,
        RotationCommand::Install(key) => WireCommand::Install(key.as_bytes()),
        RotationCommand::Use(id) => WireCommand::Use(id.to_bytes()),
        RotationCommand::Keep(id) => WireCommand::Keep(id.to_bytes()),
        RotationCommand::Hear(label) => WireCommand::Hear(label),
        RotationCommand::Say(label) => WireCommand::Say(label),
        RotationCommand::HearOnly(label) => WireCommand::HearOnly(label),
        RotationCommand::Seal(sealing) => WireCommand::Seal(*sealing as u8),
    };
    // Allocate the full capacity, because a reallocation would leave a copy of the key in memory.
    let wire = WireAddressedCommand { from: (&ordered.from).into(), to: (&ordered.to).into(), order };
    Zeroizing::new(written(wire, MAX_ORDER))
}

/// Decodes a key rotation command.
///
/// # Errors
/// Returns a [`WireError`] if the command is malformed.
pub fn decode_order(bytes: &[u8]) -> Result<AddressedCommand, WireError> {
    let WireAddressedCommand { from, to, order } = exactly(bytes)?;
    let order = match order {
        WireCommand::Tell => RotationCommand::Tell,
        WireCommand::Install(key) => {
            RotationCommand::Install(Key::from_bytes(key).map_err(|_| WireError::Malformed)?)
        }
        WireCommand::Use(id) => RotationCommand::Use(KeyId::from_bytes(id)),
        WireCommand::Keep(id) => RotationCommand::Keep(KeyId::from_bytes(id)),
        WireCommand::Hear(text) => RotationCommand::Hear(label(text)?),
        WireCommand::Say(text) => RotationCommand::Say(label(text)?),
        WireCommand::HearOnly(text) => RotationCommand::HearOnly(label(text)?),
        WireCommand::Seal(byte) => RotationCommand::Seal(sealing(byte)?),
    };
    Ok(AddressedCommand { from: from.checked()?, to: to.checked()?, order })
}

/// Encodes the status of a key rotation.
pub fn encode_standing(standing: &RotationStatus) -> Vec<u8> {
    let wire = WireStatus {
        id: (&standing.id).into(),
        keys: standing.keys.iter().map(|id| id.to_bytes()).collect(),
        sealing: standing.sealing as u8,
        label: &standing.label,
        hears: standing.hears.iter().map(String::as_str).collect(),
        refused: standing.refused.as_deref().unwrap_or_default(),
    };
    written(wire, 256)
}

/// Decodes the status of a key rotation.
///
/// # Errors
/// Returns a [`WireError`] if the status is malformed.
pub fn decode_standing(bytes: &[u8]) -> Result<RotationStatus, WireError> {
    let wire: WireStatus<'_> = exactly(bytes)?;
    Ok(RotationStatus {
        id: wire.id.checked()?,
        keys: wire.keys.into_iter().map(KeyId::from_bytes).collect(),
        sealing: sealing(wire.sealing)?,
        label: label(wire.label)?,
        hears: wire.hears.into_iter().map(label).collect::<Result<_, _>>()?,
        refused: (!wire.refused.is_empty()).then(|| wire.refused.to_owned()),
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
    lanes: Vec<(u64, u64)>,
    answers: u64,
    longest_answer: u32,
}

/// Encodes the handshake of a link.
pub fn encode_hello(hello: &Hello) -> Vec<u8> {
    let wire = WireHello {
        from: (&hello.from).into(),
        to: (&hello.to).into(),
        link: hello.link,
        carrier: hello.carrier as u8,
        connection: hello.connection,
        welcomed: hello.welcomed,
        lanes: hello.lanes.iter().map(|sent| (sent.first, sent.next)).collect(),
        answers: hello.answers,
        longest_answer: hello.longest_answer,
    };
    written(wire, 128)
}

/// Decodes the handshake of a link.
///
/// # Errors
/// Returns a [`WireError`] if the handshake is malformed.
pub fn decode_hello(bytes: &[u8]) -> Result<Hello, WireError> {
    let wire: WireHello<'_> = exactly(bytes)?;
    Ok(Hello {
        from: wire.from.checked()?,
        to: wire.to.checked()?,
        carrier: *Carrier::ALL.get(usize::from(wire.carrier)).ok_or(WireError::Kind)?,
        link: wire.link,
        connection: wire.connection,
        welcomed: wire.welcomed,
        lanes: wire.lanes.into_iter().map(|(first, next)| SentRange { first, next }).collect(),
        answers: wire.answers,
        longest_answer: wire.longest_answer,
    })
}

#[derive(Encode, BorrowDecode)]
struct WireWelcome {
    lanes: Vec<(Option<u64>, Vec<u8>)>,
    ordered: u32,
    message: u32,
}

/// Encodes the response to a link handshake.
pub fn encode_welcome(answer: &Result<Welcome, Refusal>) -> Vec<u8> {
    let wire = answer.as_ref().map_err(Refusal::to_wire).map(|welcome| {
        let lanes = welcome.lanes.iter().map(|heard| {
            let mut refused = Vec::new();
            append_refused(&heard.refused, &mut refused);
            (heard.next, refused)
        });
        let Limits { ordered, message } = welcome.limits;
        WireWelcome { lanes: lanes.collect(), ordered, message }
    });
    written(wire, 128)
}

/// Decodes the response to a link handshake.
///
/// # Errors
/// Returns a [`WireError`] if the response is malformed.
pub fn decode_welcome(bytes: &[u8]) -> Result<Result<Welcome, Refusal>, WireError> {
    Ok(match exactly::<Result<WireWelcome, WireRefusal<'_>>>(bytes)? {
        Ok(WireWelcome { lanes, ordered, message }) => {
            let heard =
                |(next, list): (Option<u64>, Vec<u8>)| Ok(ReceivedRange { next, refused: refused(&list)? });
            let lanes = lanes.into_iter().map(heard).collect::<Result<_, WireError>>()?;
            Ok(Welcome { lanes, limits: Limits { ordered, message } })
        }
        Err((code, text)) => Err(Refusal::from_wire(code, text)),
    })
}

#[derive(Encode, BorrowDecode)]
struct WireStateHeader<'a> {
    from: WireId<'a>,
    versions: [u8; 6],
    /// The type of exchange:
    ///
    /// - 0: a regular push/pull.
    /// - 1: a join.
    /// - 2: a tentative join.
    /// - 3: the sender lists the members it knows, in place of the application state.
    /// - 4: the sender includes a summary of its member table, in place of the application state.
    /// - 5: the sender lists the names of the members it wants, with a 4-byte length prefix, before the
    ///   application state.
    join: u8,
    members: u32,
    user_len: u32,
}

/// The step of a [differential sync](crate::sync::differences) that a push/pull message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::wire) enum Step {
    Summary = 4,
    Wanted = 5,
}

/// Encodes a push/pull header or a refusal, and appends it to `out`.
pub fn encode_reply(reply: &Result<StateHeader, Refusal>, out: &mut Vec<u8>) {
    encode_reply_in(None, reply, out);
}

/// Like [`encode_reply`], but with an optional differential sync step.
pub(in crate::wire) fn encode_reply_in(
    step: Option<Step>,
    reply: &Result<StateHeader, Refusal>,
    out: &mut Vec<u8>,
) {
    let wire = reply.as_ref().map_err(Refusal::to_wire).map(|header| WireStateHeader {
        from: (&header.from).into(),
        versions: header.versions.to_bytes(),
        join: match (step, header.join, header.tentative) {
            (None, false, false) => 0,
            (None, true, false) => 1,
            (None, true, true) => 2,
            (None, false, true) => 3,
            (Some(step), ..) => step as u8,
        },
        members: header.members,
        user_len: header.user_len,
    });
    append(wire, out);
}

/// Decodes a push/pull header or a refusal, and returns it with the number of bytes consumed.
///
/// # Errors
/// Returns a [`WireError`] if the input is malformed.
pub fn decode_reply(bytes: &[u8]) -> Result<(Result<StateHeader, Refusal>, usize), WireError> {
    match decode_reply_and_step(bytes)? {
        (reply, None, used) => Ok((reply, used)),
        (_, Some(_), _) => Err(WireError::Malformed),
    }
}

/// The result of decoding the start of a push/pull message. The fields are:
///
/// 1. The header, or the peer's refusal.
/// 2. The step of the differential sync, if there is one.
/// 3. The number of bytes consumed.
type ReplyAndStep = (Result<StateHeader, Refusal>, Option<Step>, usize);

/// Like [`decode_reply`], but also accepts and returns a differential sync step.
pub(in crate::wire) fn decode_reply_and_step(bytes: &[u8]) -> Result<ReplyAndStep, WireError> {
    let (wire, used): (Result<WireStateHeader<'_>, WireRefusal<'_>>, _) = first(bytes)?;
    let header = match wire {
        Ok(header) => header,
        Err((code, text)) => return Ok((Err(Refusal::from_wire(code, text)), None, used)),
    };
    let from = header.from.checked()?;
    let (join, tentative, step) = match header.join {
        0 => (false, false, None),
        1 => (true, false, None),
        2 => (true, true, None),
        3 => (false, true, None),
        4 => (false, false, Some(Step::Summary)),
        5 => (false, false, Some(Step::Wanted)),
        _ => return Err(WireError::Malformed),
    };
    let (versions, members, user_len) =
        (Versions::from_bytes(header.versions), header.members, header.user_len);
    Ok((Ok(StateHeader { from, versions, join, tentative, members, user_len }), step, used))
}
