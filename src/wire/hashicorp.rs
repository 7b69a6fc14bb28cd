//! A byte-compatible codec for HashiCorp's memberlist, which lets a node join Consul, Serf and Alertmanager
//! clusters.
//!
//! This format cannot express some native features. See [`Wire`](super::Wire) for the differences.
//!
//! This file converts between this library's [`Message`] and memberlist's [`RawMessage`]. The submodules
//! encode the bytes. Memberlist has no tags, so they travel in a member's metadata, in the encoding that Serf
//! uses.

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

pub mod encryption;
pub mod framing;
pub mod messages;
mod msgpack;
pub(crate) mod packet;
pub mod push_pull;
pub mod stream;
#[cfg(test)]
mod tests;

/// The memberlist protocol versions that this codec supports.
pub(crate) const PROTOCOLS: std::ops::RangeInclusive<u8> = 1..=5;

/// The magic byte that precedes Serf's tags in the metadata.
const SERF_TAGS_MAGIC: u8 = 255;

/// Converts a received name to an ID that matches any instance of the node, because this format has no
/// instance IDs.
fn decode_id(name: &str) -> Result<NodeId, WireError> {
    check_name(name).map_err(|_| WireError::Name)?;
    Ok(NodeId::new(name, NodeId::ANY_RUN))
}

/// Like [`decode_id`], but an empty name matches any node.
fn decode_optional_id(name: &str) -> Result<NodeId, WireError> {
    if name.is_empty() { Ok(NodeId::anybody()) } else { decode_id(name) }
}

fn decode_addr(octets: Option<&[u8]>, port: u16) -> Result<SocketAddr, WireError> {
    let octets = octets.unwrap_or_default();
    if let Ok(ipv4) = <[u8; 4]>::try_from(octets) {
        Ok(SocketAddr::from((ipv4, port)))
    } else if let Ok(ipv6) = <[u8; 16]>::try_from(octets) {
        Ok(SocketAddr::from((ipv6, port)))
    } else {
        Err(WireError::Malformed)
    }
}

/// Returns the octets of an IP address in a 16-byte buffer, and the number of octets used (4 or 16).
fn ip_octets(addr: SocketAddr) -> ([u8; 16], usize) {
    match addr {
        SocketAddr::V6(addr) => (addr.ip().octets(), 16),
        SocketAddr::V4(addr) => {
            let mut octets = [0; 16];
            octets[..4].copy_from_slice(&addr.ip().octets());
            (octets, 4)
        }
    }
}

/// Converts empty bytes to `None`, which is encoded as MessagePack's nil.
fn nil_if_empty(bytes: &[u8]) -> Option<&[u8]> {
    if bytes.is_empty() { None } else { Some(bytes) }
}

/// Encodes tags as metadata in Serf's format.
pub fn tags_as_meta(tags: &Tags) -> Vec<u8> {
    if tags.is_empty() {
        return Vec::new();
    }

    let mut out = vec![SERF_TAGS_MAGIC];
    msgpack::put_map(tags.len() as u32, &mut out);
    for (name, value) in tags {
        msgpack::put_raw(Some(name.as_bytes()), &mut out);
        msgpack::put_raw(Some(value.as_bytes()), &mut out);
    }
    out
}

/// Decodes tags from metadata in Serf's format. Returns no tags for metadata in any other format.
pub fn tags_of_meta(meta: &[u8]) -> Tags {
    let [SERF_TAGS_MAGIC, map @ ..] = meta else { return Tags::new() };
    decode_tags(map).unwrap_or_default()
}

/// Decodes a MessagePack map of strings that occupies all of `rest`.
fn decode_tags(mut rest: &[u8]) -> Result<Tags, WireError> {
    let count = msgpack::read_map_len(&mut rest)?;
    let mut tags = Tags::new();
    for _ in 0..count {
        let name = msgpack::read_text(&mut rest)?;
        let value = msgpack::read_text(&mut rest)?;
        tags.insert(name.to_owned(), value.to_owned());
    }
    if rest.is_empty() { Ok(tags) } else { Err(WireError::Trailing) }
}

/// Converts `alive` to a memberlist record and passes the record to `write`. The record cannot be returned,
/// because it borrows from temporary buffers.
fn with_member_record(alive: &Alive, write: impl FnOnce(MemberRecord<'_>)) {
    let (octets, octet_count) = ip_octets(alive.addr);
    // Existing metadata is sent unchanged, because a member compares it byte by byte with its own metadata.
    let encoded_tags;
    let meta = if alive.meta.is_empty() {
        encoded_tags = tags_as_meta(&alive.tags.unpack());
        &encoded_tags[..]
    } else {
        &alive.meta[..]
    };

    write(MemberRecord {
        node: alive.id.name(),
        incarnation: alive.incarnation,
        addr: Some(&octets[..octet_count]),
        port: alive.addr.port(),
        meta: nil_if_empty(meta),
        vsn: Some(&alive.versions.to_bytes()),
    });
}

/// Converts a HashiCorp member record to an alive message.
///
/// A member compares its own metadata byte by byte with the metadata that peers gossip about it. The
/// conversion therefore keeps the metadata unchanged, even if the metadata encodes tags.
fn decode_alive(record: &MemberRecord<'_>) -> Result<Alive, WireError> {
    let meta = record.meta.unwrap_or_default();
    if meta.len() > MAX_META {
        return Err(WireError::Meta);
    }
    let versions = decode_versions(record.vsn.unwrap_or_default())?;

    Ok(Alive {
        id: decode_id(record.node)?,
        incarnation: record.incarnation,
        addr: decode_addr(record.addr, record.port)?,
        tags: PackedTags::pack(&tags_of_meta(meta)),
        meta: Bytes::copy_from_slice(meta),
        versions,
    })
}

/// Decodes the six numbers of [`MemberRecord::vsn`]. If the application's three are incomplete, they count as
/// 0.
fn decode_versions(numbers: &[u8]) -> Result<Versions, WireError> {
    if let Some(all) = numbers.first_chunk::<6>() {
        return Ok(Versions::from_bytes(*all));
    }
    let &[min, max, current] = numbers.first_chunk().ok_or(WireError::Malformed)?;
    Ok(Versions::from_bytes([min, max, current, 0, 0, 0]))
}

/// Returns the fields that identify the sender of a ping. The sender's address is left out, so the receiver
/// responds to the source address of the packet.
fn ping_source(id: &NodeId) -> PingSource<'_> {
    PingSource { node: id.name(), ..PingSource::default() }
}

/// Encodes a message.
///
/// # Errors
/// Returns [`DoesNotFit`] if this format cannot express the message.
pub fn encoded(message: &Message) -> Result<Vec<u8>, DoesNotFit> {
    let mut out = Vec::with_capacity(128);
    match message {
        Message::Ping(Ping { seq, target, from }) => {
            RawMessage::Ping { seq: *seq, node: target.name(), source: ping_source(from) }.write(&mut out);
        }
        Message::IndirectPing(request) => write_indirect_ping(request, &mut out),
        Message::Ack(Ack { seq, payload, .. }) => {
            RawMessage::Ack { seq: *seq, payload: nil_if_empty(payload) }.write(&mut out);
        }
        Message::Nack(Nack { seq }) => RawMessage::Nack { seq: *seq }.write(&mut out),
        Message::Suspect(Suspect { id, incarnation, from, .. }) => {
            RawMessage::Suspect { node: id.name(), incarnation: *incarnation, from }.write(&mut out);
        }
        Message::Alive(alive) => {
            with_member_record(alive, |record| RawMessage::Alive(record).write(&mut out));
        }
        Message::Dead(dead) => write_dead(dead, &mut out),
        Message::User(broadcast) => write_user_message(&broadcast.kind, &broadcast.bytes, &mut out)?,
        Message::Direct(direct) if direct.parts.count() == 1 => {
            let (message_kind, payload) = direct.parts.parts().next().unwrap_or_default();
            write_user_message(message_kind, &payload, &mut out)?;
        }
        // This format has neither bundles of several messages nor flow control.
        Message::Direct(_) | Message::Wait(_) => return Err(DoesNotFit),
    }
    Ok(out)
}

fn write_indirect_ping(request: &IndirectPing, out: &mut Vec<u8>) {
    let (octets, octet_count) = ip_octets(request.addr);
    let message = RawMessage::IndirectPing {
        seq: request.seq,
        node: request.target.name(),
        target: Some(&octets[..octet_count]),
        port: request.addr.port(),
        nack: true,
        source: ping_source(&request.from),
    };
    message.write(out);
}

fn write_dead(dead: &Dead, out: &mut Vec<u8>) {
    // This format expresses "left" as a dead message whose sender is the departing node itself.
    let from = if dead.is_left() { dead.id.name() } else { &dead.from };
    RawMessage::Dead { node: dead.id.name(), incarnation: dead.incarnation, from }.write(out);
}

/// Appends an application message. Fails if the message has a kind, because this format has only untyped
/// bytes.
fn write_user_message(message_kind: &str, payload: &[u8], out: &mut Vec<u8>) -> Result<(), DoesNotFit> {
    if !message_kind.is_empty() {
        return Err(DoesNotFit);
    }
    RawMessage::User { bytes: payload }.write(out);
    Ok(())
}

/// Decodes a message.
///
/// # Errors
/// Returns a [`WireError`] if the message is malformed.
pub fn decode(bytes: &[u8]) -> Result<Message, WireError> {
    let message = match RawMessage::read(bytes)? {
        RawMessage::Ping { seq, node, source } => Message::Ping(Ping {
            seq,
            target: decode_optional_id(node)?,
            from: decode_optional_id(source.node)?,
        }),
        RawMessage::IndirectPing { seq, node, target: octets, port, nack: _, source } => {
            let target = decode_id(node)?;
            // Canonicalize the address, because the sender may use the 4-byte or the 16-byte form.
            let addr = canonical(decode_addr(octets, port)?);
            let from = decode_optional_id(source.node)?;
            Message::IndirectPing(IndirectPing { seq, target, addr, from })
        }
        RawMessage::Ack { seq, payload } => {
            // In this format, the payload is limited only by the packet size.
            let payload = payload.unwrap_or_default();
            Message::Ack(Ack { seq, payload: Bytes::copy_from_slice(payload), digest: None })
        }
        RawMessage::Nack { seq } => Message::Nack(Nack { seq }),
        RawMessage::Suspect { node, incarnation, from } => Message::Suspect(Suspect {
            id: decode_id(node)?,
            incarnation,
            from: decode_id(from)?.shared_name().clone(),
            evidence: Evidence::Hearsay,
        }),
        RawMessage::Dead { node, incarnation, from } => {
            // A member that reports its own death has left.
            let evidence = if node == from { Evidence::Announced } else { Evidence::Hearsay };
            let reporter = decode_id(from)?;
            let id = decode_id(node)?;
            Message::Dead(Dead::declared_by(reporter.shared_name(), &id, incarnation, evidence))
        }
        RawMessage::Alive(record) => Message::Alive(decode_alive(&record)?),
        // A bundle stores the length of a payload in two bytes.
        RawMessage::User { bytes } if bytes.len() > usize::from(u16::MAX) => return Err(WireError::TooLong),
        RawMessage::User { bytes } => {
            Message::Direct(Direct { from: NodeId::anybody(), to: None, parts: Bundle::of("", bytes) })
        }
        RawMessage::Error { .. } => return Err(WireError::Kind),
    };
    Ok(message)
}

/// Encodes one member of a push/pull state and appends it to `out`.
pub fn append_remembered(remembered: &Remembered, out: &mut Vec<u8>) {
    let state = remembered.state as u32;
    with_member_record(&remembered.alive, |record| StateMember { record, state }.write(out));
}

/// Decodes the next member of a push/pull state, and returns the member and the number of bytes consumed. The
/// member is `None` if it has an invalid name, address or state.
///
/// # Errors
/// Returns a [`WireError`] if the entry is malformed.
pub fn decode_remembered(bytes: &[u8]) -> Result<(Option<Remembered>, usize), WireError> {
    let mut rest = bytes;
    let member = match StateMember::read(&mut rest) {
        Ok(entry) => decode_state_member(&entry),
        // The name is not UTF-8. Reading stopped in the middle of the entry, so skip the entry from its
        // start.
        Err(WireError::Name) => {
            rest = bytes;
            msgpack::skip_value(&mut rest)?;
            None
        }
        Err(error) => return Err(error),
    };

    let consumed = bytes.len() - rest.len();
    Ok((member, consumed))
}

fn decode_state_member(entry: &StateMember<'_>) -> Option<Remembered> {
    let state = MemberState::ALL.into_iter().find(|state| *state as u32 == entry.state)?;
    let alive = decode_alive(&entry.record).ok()?;
    Some(Remembered { alive, state })
}

/// Encodes the header of a push/pull state.
pub(super) fn encode_state_header(nodes: u32, user_state_len: u32, join: bool) -> Vec<u8> {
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
pub(super) fn decode_state_header(bytes: &[u8]) -> Result<Result<(PushPullHeader, usize), &str>, WireError> {
    let Some(mut rest) = bytes.strip_prefix(&[kind::PUSH_PULL]) else {
        return match RawMessage::read(bytes)? {
            RawMessage::Error { error } => Ok(Err(error)),
            _ => Err(WireError::Kind),
        };
    };

    let header = PushPullHeader::read(&mut rest)?;
    let consumed = bytes.len() - rest.len();
    Ok(Ok((header, consumed)))
}
