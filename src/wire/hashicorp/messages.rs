//! The packet messages of HashiCorp's memberlist, with all their fields. Decoding and re-encoding a message
//! yields the same bytes.

use std::borrow::Cow;

use serde::{Serialize, Serializer};

use super::msgpack::{boolean, fields, number, put_bool, put_map, put_raw, put_unsigned, raw, set, text};
use crate::wire::WireError;

/// The message kinds, which are the first byte of each message.
pub mod kind {
    /// A ping.
    pub const PING: u8 = 0;
    /// A request for an indirect ping.
    pub const INDIRECT_PING: u8 = 1;
    /// An ack of a direct or indirect ping.
    pub const ACK: u8 = 2;
    /// A suspect message.
    pub const SUSPECT: u8 = 3;
    /// An alive message.
    pub const ALIVE: u8 = 4;
    /// A dead or leave message.
    pub const DEAD: u8 = 5;
    /// A push/pull state. Sent only on streams.
    pub const PUSH_PULL: u8 = 6;
    /// A compound message, which contains several messages.
    pub const COMPOUND: u8 = 7;
    /// An application message.
    pub const USER: u8 = 8;
    /// A compressed message.
    pub const COMPRESS: u8 = 9;
    /// An encrypted message. Sent only on streams.
    pub const ENCRYPT: u8 = 10;
    /// A nack: the target of an indirect ping has not answered yet.
    pub const NACK: u8 = 11;
    /// A checksum followed by a message.
    pub const HAS_CRC: u8 = 12;
    /// An error response on a stream.
    pub const ERROR: u8 = 13;
}

/// The sender of a ping. Empty fields are omitted from the encoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PingSource<'a> {
    /// The sender's IP address, as 4 or 16 bytes.
    #[serde(serialize_with = "shown", skip_serializing_if = "is_nothing")]
    pub addr: Option<&'a [u8]>,
    /// The sender's port.
    pub port: u16,
    /// The sender's name.
    pub node: &'a str,
}

/// A member in memberlist's representation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MemberRecord<'a> {
    /// The member's name.
    pub node: &'a str,
    /// The member's incarnation.
    pub incarnation: u32,
    /// The member's IP address, as 4 or 16 bytes. Memberlist treats the two forms of an IPv4 address as
    /// different addresses.
    #[serde(serialize_with = "shown")]
    pub addr: Option<&'a [u8]>,
    /// The member's port. 0 means the receiver's own port.
    pub port: u16,
    /// The member's metadata.
    #[serde(serialize_with = "shown")]
    pub meta: Option<&'a [u8]>,
    /// Six version numbers. The first three are the minimum, maximum and current version of the memberlist
    /// protocol. The last three are the same values for the application's protocol.
    #[serde(serialize_with = "shown")]
    pub vsn: Option<&'a [u8]>,
}

/// A memberlist message, borrowed from its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "message", rename_all = "snake_case")]
pub enum RawMessage<'a> {
    /// A ping.
    Ping {
        /// The sequence number, which the ack echoes.
        seq: u32,
        /// The target's name.
        node: &'a str,
        /// The sender.
        source: PingSource<'a>,
    },
    /// A request to ping another member.
    IndirectPing {
        /// The sequence number, which the ack or nack echoes.
        seq: u32,
        /// The target's name.
        node: &'a str,
        /// The target's IP address, as 4 or 16 bytes.
        #[serde(serialize_with = "shown")]
        target: Option<&'a [u8]>,
        /// The target's port.
        port: u16,
        /// Whether the sender wants a nack if the target does not answer.
        nack: bool,
        /// The sender.
        source: PingSource<'a>,
    },
    /// The response to a ping.
    Ack {
        /// The sequence number of the ping.
        seq: u32,
        /// An application-defined payload.
        #[serde(serialize_with = "shown")]
        payload: Option<&'a [u8]>,
    },
    /// A report that the target of an indirect ping has not answered yet. The member that was asked to ping
    /// the target sends this report.
    Nack {
        /// The sequence number of the indirect ping.
        seq: u32,
    },
    /// A report that a member is suspected to have failed.
    Suspect {
        /// The name of the suspected member.
        node: &'a str,
        /// The suspected member's incarnation.
        incarnation: u32,
        /// The name of the node that raised the suspicion.
        from: &'a str,
    },
    /// An announcement that a member is alive.
    Alive(MemberRecord<'a>),
    /// A report that a member is dead. If `from` equals `node`, the message instead means that the member has
    /// left.
    Dead {
        /// The member's name.
        node: &'a str,
        /// The member's incarnation.
        incarnation: u32,
        /// The name of the node that declared the member dead, or the member's own name if it left.
        from: &'a str,
    },
    /// An application message.
    User {
        /// The payload.
        #[serde(serialize_with = "shown_bytes")]
        bytes: &'a [u8],
    },
    /// An error response on a stream.
    Error {
        /// The human-readable error message.
        error: &'a str,
    },
}

fn is_nothing(bytes: &Option<&[u8]>) -> bool {
    bytes.is_none()
}

/// Formats bytes for display: as text if they are printable UTF-8, and otherwise as hexadecimal with a `0x`
/// prefix.
pub fn readable(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.into(),
        _ => format!("0x{}", hex::encode(bytes)).into(),
    }
}

fn shown_bytes<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&readable(bytes))
}

fn shown<S: Serializer>(bytes: &Option<&[u8]>, to: S) -> Result<S::Ok, S::Error> {
    match bytes {
        Some(bytes) => shown_bytes(bytes, to),
        None => to.serialize_none(),
    }
}

pub(super) fn put_key(name: &str, out: &mut Vec<u8>) {
    put_raw(Some(name.as_bytes()), out);
}

pub(super) fn put_text(name: &str, text: &str, out: &mut Vec<u8>) {
    put_key(name, out);
    put_raw(Some(text.as_bytes()), out);
}

pub(super) fn put_bytes(name: &str, bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    put_key(name, out);
    put_raw(bytes, out);
}

pub(super) fn put_number(name: &str, number: u32, out: &mut Vec<u8>) {
    put_key(name, out);
    put_unsigned(number, out);
}

impl<'a> PingSource<'a> {
    fn count(&self) -> u32 {
        let there = [self.addr.is_some_and(|addr| !addr.is_empty()), self.port != 0, !self.node.is_empty()];
        there.into_iter().map(u32::from).sum()
    }

    fn write(&self, out: &mut Vec<u8>) {
        if let Some(addr) = self.addr.filter(|addr| !addr.is_empty()) {
            put_bytes("SourceAddr", Some(addr), out);
        }
        if !self.node.is_empty() {
            put_text("SourceNode", self.node, out);
        }
        if self.port != 0 {
            put_number("SourcePort", self.port.into(), out);
        }
    }

    fn field(&mut self, key: &[u8], rest: &mut &'a [u8]) -> Result<bool, WireError> {
        match key {
            b"SourceAddr" => set(&mut self.addr, raw(rest)),
            b"SourceNode" => set(&mut self.node, text(rest)),
            b"SourcePort" => set(&mut self.port, number(rest)),
            _ => Ok(false),
        }
    }
}

impl<'a> MemberRecord<'a> {
    /// Starts encoding this member as a MessagePack map with `fields` entries. Writes the map header and all
    /// entries that come before the member's name. The name is not written, because alive messages and
    /// push/pull states use different map keys for it.
    pub(super) fn begin(&self, fields: u32, out: &mut Vec<u8>) {
        put_map(fields, out);
        put_bytes("Addr", self.addr, out);
        put_number("Incarnation", self.incarnation, out);
        put_bytes("Meta", self.meta, out);
    }

    pub(super) fn field(&mut self, name: &[u8], key: &[u8], rest: &mut &'a [u8]) -> Result<bool, WireError> {
        match key {
            b"Addr" => set(&mut self.addr, raw(rest)),
            b"Incarnation" => set(&mut self.incarnation, number(rest)),
            b"Meta" => set(&mut self.meta, raw(rest)),
            b"Port" => set(&mut self.port, number(rest)),
            b"Vsn" => set(&mut self.vsn, raw(rest)),
            _ if key == name => set(&mut self.node, text(rest)),
            _ => Ok(false),
        }
    }
}

impl<'a> RawMessage<'a> {
    /// Appends the encoded message, including its kind byte.
    pub fn write(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Ping { seq, node, source } => {
                out.push(kind::PING);
                put_map(2 + source.count(), out);
                put_text("Node", node, out);
                put_number("SeqNo", seq, out);
                source.write(out);
            }
            Self::IndirectPing { seq, node, target, port, nack, source } => {
                out.push(kind::INDIRECT_PING);
                put_map(5 + source.count(), out);
                put_key("Nack", out);
                put_bool(nack, out);
                put_text("Node", node, out);
                put_number("Port", port.into(), out);
                put_number("SeqNo", seq, out);
                source.write(out);
                put_bytes("Target", target, out);
            }
            Self::Ack { seq, payload } => {
                out.push(kind::ACK);
                put_map(2, out);
                put_bytes("Payload", payload, out);
                put_number("SeqNo", seq, out);
            }
            Self::Nack { seq } => {
                out.push(kind::NACK);
                put_map(1, out);
                put_number("SeqNo", seq, out);
            }
            Self::Suspect { node, incarnation, from } => {
                write_suspect_or_dead(kind::SUSPECT, node, incarnation, from, out)
            }
            Self::Dead { node, incarnation, from } => {
                write_suspect_or_dead(kind::DEAD, node, incarnation, from, out)
            }
            Self::Alive(record) => {
                out.push(kind::ALIVE);
                record.begin(6, out);
                put_text("Node", record.node, out);
                put_number("Port", record.port.into(), out);
                put_bytes("Vsn", record.vsn, out);
            }
            Self::User { bytes } => {
                out.push(kind::USER);
                out.extend_from_slice(bytes);
            }
            Self::Error { error } => {
                out.push(kind::ERROR);
                put_map(1, out);
                put_text("Error", error, out);
            }
        }
    }

    /// Decodes the first message in `bytes`. Trailing bytes are ignored, as in memberlist.
    ///
    /// # Errors
    /// Returns [`WireError::Kind`] for an unsupported kind, or another [`WireError`] if the message is
    /// malformed.
    pub fn read(bytes: &'a [u8]) -> Result<Self, WireError> {
        let (&kind, mut rest) = bytes.split_first().ok_or(WireError::Empty)?;
        let rest = &mut rest;
        match kind {
            kind::PING => Self::read_ping(rest),
            kind::INDIRECT_PING => Self::read_indirect_ping(rest),
            kind::ACK | kind::NACK => Self::read_ack_or_nack(kind, rest),
            kind::SUSPECT | kind::DEAD => Self::read_suspect_or_dead(kind, rest),
            kind::ALIVE => {
                let mut record = MemberRecord::default();
                fields(rest, |key, rest| record.field(b"Node", key, rest))?;
                Ok(Self::Alive(record))
            }
            kind::USER => Ok(Self::User { bytes: rest }),
            kind::ERROR => {
                let mut error = "";
                fields(rest, |key, rest| match key {
                    b"Error" => set(&mut error, text(rest)),
                    _ => Ok(false),
                })?;
                Ok(Self::Error { error })
            }
            _ => Err(WireError::Kind),
        }
    }

    fn read_ping(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let (mut seq, mut node, mut source) = (0, "", PingSource::default());
        fields(rest, |key, rest| match key {
            b"SeqNo" => set(&mut seq, number(rest)),
            b"Node" => set(&mut node, text(rest)),
            _ => source.field(key, rest),
        })?;
        Ok(Self::Ping { seq, node, source })
    }

    fn read_indirect_ping(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let (mut seq, mut node, mut source) = (0, "", PingSource::default());
        let (mut target, mut port, mut nack) = (None, 0, false);
        fields(rest, |key, rest| match key {
            b"SeqNo" => set(&mut seq, number(rest)),
            b"Node" => set(&mut node, text(rest)),
            b"Port" => set(&mut port, number(rest)),
            b"Nack" => set(&mut nack, boolean(rest)),
            b"Target" => set(&mut target, raw(rest)),
            _ => source.field(key, rest),
        })?;
        Ok(Self::IndirectPing { seq, node, target, port, nack, source })
    }

    fn read_ack_or_nack(kind: u8, rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let (mut seq, mut payload) = (0, None);
        fields(rest, |key, rest| match key {
            b"SeqNo" => set(&mut seq, number(rest)),
            b"Payload" => set(&mut payload, raw(rest)),
            _ => Ok(false),
        })?;
        Ok(if kind == kind::ACK { Self::Ack { seq, payload } } else { Self::Nack { seq } })
    }

    fn read_suspect_or_dead(kind: u8, rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let (mut node, mut from, mut incarnation) = ("", "", 0);
        fields(rest, |key, rest| match key {
            b"Incarnation" => set(&mut incarnation, number(rest)),
            b"Node" => set(&mut node, text(rest)),
            b"From" => set(&mut from, text(rest)),
            _ => Ok(false),
        })?;
        Ok(if kind == kind::SUSPECT {
            Self::Suspect { node, incarnation, from }
        } else {
            Self::Dead { node, incarnation, from }
        })
    }
}

fn write_suspect_or_dead(kind: u8, node: &str, incarnation: u32, from: &str, out: &mut Vec<u8>) {
    out.push(kind);
    put_map(3, out);
    put_text("From", from, out);
    put_number("Incarnation", incarnation, out);
    put_text("Node", node, out);
}
