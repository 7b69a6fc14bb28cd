//! A byte-compatible codec for HashiCorp's memberlist, which lets a node join Consul, Serf and Alertmanager
//! clusters.
//!
//! This format cannot express some native features. See [`Wire`](super::Wire) for the differences.

use std::net::SocketAddr;

use bytes::Bytes;

use self::messages::{MemberRecord, PingSource, RawMessage, kind};
use self::push_pull::{PushPullHeader, StateMember};
use super::WireError;
use super::bundle::Bundle;
use super::message::{Ack, Alive, Dead, Direct, IndirectPing, Message, Nack, Ping, Remembered, Suspect};
use super::native::DoesNotFit;
use crate::membership::member::MAX_META;
use crate::membership::{Evidence, MemberState, NodeId, PackedTags, Tags, Versions, canonical, check_name};

old_names!(wire::hashicorp);

pub mod encryption;
pub mod framing;
pub mod messages;
mod msgpack;
pub mod packet;
pub mod push_pull;
pub mod stream;
#[cfg(test)]
mod tests;

/// The memberlist protocol versions that this codec supports.
pub const PROTOCOLS: std::ops::RangeInclusive<u8> = 1..=5;

/// The magic byte that precedes Serf's tags in the metadata.
const TAGS: u8 = 255;

fn id(name: &str) -> Result<NodeId, WireError> {
    check_name(name).map_err(|_| WireError::Name)?;
    Ok(NodeId::new(name, NodeId::ANY_RUN))
}

fn id_or_anybody(name: &str) -> Result<NodeId, WireError> {
    if name.is_empty() { Ok(NodeId::anybody()) } else { id(name) }
}

fn addr(octets: Option<&[u8]>, port: u16) -> Result<SocketAddr, WireError> {
    let octets = octets.unwrap_or_default();
    let four = <[u8; 4]>::try_from(octets).map(|octets| (octets, port).into());
    four.or_else(|_| <[u8; 16]>::try_from(octets).map(|octets| (octets, port).into()))
        .map_err(|_| WireError::Malformed)
}

/// Returns the octets of an IP address in a 16-byte buffer, and the number of octets used (4 or 16).
fn octets(addr: SocketAddr) -> ([u8; 16], usize) {
    match addr {
        SocketAddr::V6(addr) => (addr.ip().octets(), 16),
        SocketAddr::V4(addr) => {
            let mut octets = [0; 16];
            octets[..4].copy_from_slice(&addr.ip().octets());
            (octets, 4)
        }
    }
}

/// Encodes tags as metadata in Serf's format.
pub fn tags_as_meta(tags: &Tags) -> Vec<u8> {
    if tags.is_empty() {
        return Vec::new();
    }
    let mut out = vec![TAGS];
    msgpack::put_map(tags.len() as u32, &mut out);
    for text in tags.iter().flat_map(|(name, value)| [name, value]) {
        msgpack::put_raw(Some(text.as_bytes()), &mut out);
    }
    out
}

/// Decodes tags from metadata in Serf's format. Returns no tags for metadata in any other format.
pub fn tags_of_meta(meta: &[u8]) -> Tags {
    let [TAGS, rest @ ..] = meta else { return Tags::new() };
    let (mut rest, mut tags) = (rest, Tags::new());
    let read = msgpack::map(&mut rest).and_then(|count| {
        for _ in 0..count {
            tags.insert(msgpack::text(&mut rest)?.to_owned(), msgpack::text(&mut rest)?.to_owned());
        }
        Ok(())
    });
    if read.is_ok() && rest.is_empty() { tags } else { Tags::new() }
}

/// Converts `alive` to a memberlist record and passes the record to `then`.
fn record<T>(alive: &Alive, then: impl FnOnce(MemberRecord<'_>) -> T) -> T {
    let (octets, len) = octets(alive.addr);
    let tags = if alive.meta.is_empty() { tags_as_meta(&alive.tags.unpack()) } else { Vec::new() };
    let meta = if alive.meta.is_empty() { &tags[..] } else { &alive.meta[..] };
    then(MemberRecord {
        node: alive.id.name(),
        incarnation: alive.incarnation,
        addr: Some(&octets[..len]),
        port: alive.addr.port(),
        meta: (!meta.is_empty()).then_some(meta),
        vsn: Some(&alive.versions.to_bytes()),
    })
}

/// Converts a HashiCorp member record to an alive message.
///
/// A member compares its own metadata byte by byte with the metadata that peers gossip about it. The
/// conversion therefore keeps the metadata unchanged, even if the metadata encodes tags.
fn alive(record: &MemberRecord<'_>) -> Result<Alive, WireError> {
    let meta = record.meta.unwrap_or_default();
    if meta.len() > MAX_META {
        return Err(WireError::Meta);
    }
    let versions = match *record.vsn.unwrap_or_default() {
        [a, b, c, d, e, f, ..] => [a, b, c, d, e, f],
        [a, b, c, ..] => [a, b, c, 0, 0, 0],
        _ => return Err(WireError::Malformed),
    };
    Ok(Alive {
        id: id(record.node)?,
        incarnation: record.incarnation,
        addr: addr(record.addr, record.port)?,
        tags: PackedTags::pack(&tags_of_meta(meta)),
        meta: Bytes::copy_from_slice(meta),
        versions: Versions::from_bytes(versions),
    })
}

/// Returns the fields that identify the sender of a ping. The sender's address is left out, so the receiver
/// replies to the source address of the packet.
fn source(id: &NodeId) -> PingSource<'_> {
    PingSource { node: id.name(), ..PingSource::default() }
}

/// Encodes a message.
///
/// # Errors
/// Returns [`DoesNotFit`] if this format cannot express the message.
pub fn encoded(message: &Message) -> Result<Vec<u8>, DoesNotFit> {
    let mut bytes = Vec::with_capacity(128);
    let out = &mut bytes;
    match message {
        Message::Ping(m) => {
            RawMessage::Ping { seq: m.seq, node: m.target.name(), source: source(&m.from) }.write(out);
        }
        Message::IndirectPing(m) => {
            let (octets, len) = octets(m.addr);
            RawMessage::IndirectPing {
                seq: m.seq,
                node: m.target.name(),
                target: Some(&octets[..len]),
                port: m.addr.port(),
                nack: true,
                source: source(&m.from),
            }
            .write(out);
        }
        Message::Ack(m) => {
            let payload = (!m.payload.is_empty()).then_some(&m.payload[..]);
            RawMessage::Ack { seq: m.seq, payload }.write(out);
        }
        Message::Nack(m) => RawMessage::Nack { seq: m.seq }.write(out),
        Message::Suspect(m) => {
            RawMessage::Suspect { node: m.id.name(), incarnation: m.incarnation, from: &m.from }.write(out);
        }
        Message::Alive(m) => record(m, |record| RawMessage::Alive(record).write(out)),
        Message::Dead(m) => {
            // This format expresses "left" as a dead message whose sender is the departing node itself.
            let from = if m.is_left() { m.id.name() } else { &m.from };
            RawMessage::Dead { node: m.id.name(), incarnation: m.incarnation, from }.write(out);
        }
        Message::User(m) if m.kind.is_empty() => RawMessage::User { bytes: &m.bytes }.write(out),
        Message::Direct(m) if m.parts.count() == 1 => {
            let (of, bytes) = m.parts.parts().next().unwrap_or_default();
            if !of.is_empty() {
                return Err(DoesNotFit);
            }
            RawMessage::User { bytes: &bytes }.write(out);
        }
        Message::User(_) | Message::Direct(_) | Message::Wait(_) => return Err(DoesNotFit),
    }
    Ok(bytes)
}

/// Decodes a message.
///
/// # Errors
/// Returns a [`WireError`] if the message is malformed.
pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
    Ok(match RawMessage::read(bytes)? {
        RawMessage::Ping { seq, node, source } => {
            Message::Ping(Ping { seq, target: id_or_anybody(node)?, from: id_or_anybody(source.node)? })
        }
        RawMessage::IndirectPing { seq, node, target, port, nack: _, source } => {
            // Canonicalize the address, because the sender may use the 4-byte or the 16-byte form.
            let (target, addr) = (id(node)?, canonical(addr(target, port)?));
            Message::IndirectPing(IndirectPing { seq, target, addr, from: id_or_anybody(source.node)? })
        }
        RawMessage::Ack { seq, payload } => {
            // In this format, the payload is limited only by the packet size.
            let payload = payload.unwrap_or_default();
            Message::Ack(Ack { seq, payload: Bytes::copy_from_slice(payload), digest: None })
        }
        RawMessage::Nack { seq } => Message::Nack(Nack { seq }),
        RawMessage::Suspect { node, incarnation, from } => Message::Suspect(Suspect {
            id: id(node)?,
            incarnation,
            from: id(from)?.shared_name().clone(),
            evidence: Evidence::Hearsay,
        }),
        RawMessage::Dead { node, incarnation, from } => {
            let evidence = if node == from { Evidence::Announced } else { Evidence::Hearsay };
            Message::Dead(Dead::by(id(from)?.shared_name(), &id(node)?, incarnation, evidence))
        }
        RawMessage::Alive(record) => Message::Alive(alive(&record)?),
        RawMessage::User { bytes } if bytes.len() > usize::from(u16::MAX) => return Err(WireError::TooLong),
        RawMessage::User { bytes } => {
            Message::Direct(Direct { from: NodeId::anybody(), to: None, parts: Bundle::of("", bytes) })
        }
        RawMessage::Error { .. } => return Err(WireError::Kind),
    })
}

/// Encodes one member of a push/pull state and appends it to `out`.
pub fn append_remembered(remembered: &Remembered, out: &mut Vec<u8>) {
    record(&remembered.alive, |record| StateMember { record, state: remembered.state as u32 }.write(out));
}

/// Decodes the next member of a push/pull state, and returns the member and the number of bytes consumed. The
/// member is `None` if it has an invalid name, address or state.
///
/// # Errors
/// Returns a [`WireError`] if the entry is malformed.
pub fn decode_remembered(bytes: &[u8]) -> Result<(Option<Remembered>, usize), WireError> {
    let mut rest = bytes;
    let listed = match StateMember::read(&mut rest) {
        Ok(listed) => listed,
        Err(WireError::Name) => {
            rest = bytes;
            msgpack::skip(&mut rest)?;
            return Ok((None, bytes.len() - rest.len()));
        }
        Err(error) => return Err(error),
    };
    let state = MemberState::ALL.into_iter().find(|state| *state as u32 == listed.state);
    let remembered = state.zip(alive(&listed.record).ok()).map(|(state, alive)| Remembered { alive, state });
    Ok((remembered, bytes.len() - rest.len()))
}

/// Encodes the header of a push/pull state.
pub(super) fn head(nodes: u32, user_state_len: u32, join: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(48);
    PushPullHeader { nodes, user_state_len, join, old: false }.write(&mut out);
    out
}

/// Encodes the error message that rejects a stream.
pub fn error(error: &str) -> Vec<u8> {
    let mut out = Vec::new();
    RawMessage::Error { error }.write(&mut out);
    out
}

/// Decodes the header of a push/pull state, and returns the header and the number of bytes consumed. If the
/// peer sent an error message instead of a state, the inner `Err` holds that message.
///
/// # Errors
/// Returns a [`WireError`] if the input is malformed.
pub(super) fn decode_head(bytes: &[u8]) -> Result<Result<(PushPullHeader, usize), &str>, WireError> {
    let [kind::PUSH_PULL, rest @ ..] = bytes else {
        return match RawMessage::read(bytes)? {
            RawMessage::Error { error } => Ok(Err(error)),
            _ => Err(WireError::Kind),
        };
    };
    let mut rest = rest;
    let head = PushPullHeader::read(&mut rest)?;
    Ok(Ok((head, bytes.len() - rest.len())))
}
