//! The packet messages of HashiCorp's memberlist, with all their fields. Decoding and re-encoding a message
//! yields the same bytes.
//!
//! A message is a [`kind`] byte followed by a MessagePack map. The keys are the field names in Go's
//! memberlist, and are written in alphabetical order. When a message is read, missing fields keep their zero
//! values and unknown fields are skipped. The `Serialize` implementations are only for displaying messages.

use std::borrow::Cow;

use data_encoding::HEXLOWER;
use serde::{Serialize, Serializer};

use super::msgpack::{
    put_bool, put_map, put_raw, put_unsigned, read_bool, read_fields, read_number, read_raw, read_text, store,
};
use crate::wire::WireError;

/// The message kinds, which are the first byte of each message.
pub mod kind {
    /// A ping.
    pub const PING: u8 = 0;
    /// A request for an indirect ping.
    pub(crate) const INDIRECT_PING: u8 = 1;
    /// An ack of a direct or indirect ping.
    pub const ACK: u8 = 2;
    /// A suspect message.
    pub(crate) const SUSPECT: u8 = 3;
    /// An alive message.
    pub const ALIVE: u8 = 4;
    /// A dead or leave message.
    pub(crate) const DEAD: u8 = 5;
    /// A push/pull state. Sent only on streams.
    pub const PUSH_PULL: u8 = 6;
    /// A compound message, which contains several messages.
    pub(crate) const COMPOUND: u8 = 7;
    /// An application message.
    pub const USER: u8 = 8;
    /// A compressed message.
    pub const COMPRESS: u8 = 9;
    /// An encrypted message. Sent only on streams.
    pub const ENCRYPT: u8 = 10;
    /// A nack: the target of an indirect ping has not responded yet.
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
    #[serde(serialize_with = "serialize_optional", skip_serializing_if = "Option::is_none")]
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
    #[serde(serialize_with = "serialize_optional")]
    pub addr: Option<&'a [u8]>,
    /// The member's port. 0 means the receiver's own port.
    pub port: u16,
    /// The member's metadata.
    #[serde(serialize_with = "serialize_optional")]
    pub meta: Option<&'a [u8]>,
    /// Six version numbers. The first three are the minimum, maximum and current version of the memberlist
    /// protocol. The last three are the same values for the application's protocol.
    #[serde(serialize_with = "serialize_optional")]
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
        #[serde(serialize_with = "serialize_optional")]
        target: Option<&'a [u8]>,
        /// The target's port.
        port: u16,
        /// Whether the sender wants a nack if the target does not respond.
        nack: bool,
        /// The sender.
        source: PingSource<'a>,
    },
    /// The response to a ping.
    Ack {
        /// The sequence number of the ping.
        seq: u32,
        /// An application-defined payload.
        #[serde(serialize_with = "serialize_optional")]
        payload: Option<&'a [u8]>,
    },
    /// A report that the target of an indirect ping has not responded yet. The member that was asked to ping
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
        #[serde(serialize_with = "serialize_readable")]
        bytes: &'a [u8],
    },
    /// An error response on a stream.
    Error {
        /// The human-readable error message.
        error: &'a str,
    },
}

/// Formats bytes for display: as text if they are printable UTF-8, and otherwise as hexadecimal with a `0x`
/// prefix.
pub fn readable(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.into(),
        _ => format!("0x{}", HEXLOWER.encode(bytes)).into(),
    }
}

fn serialize_readable<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&readable(bytes))
}

fn serialize_optional<S: Serializer>(bytes: &Option<&[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    match bytes {
        Some(bytes) => serialize_readable(bytes, serializer),
        None => serializer.serialize_none(),
    }
}

/// Appends the key of a map entry. The caller must append the value next.
pub(super) fn put_key(key: &str, out: &mut Vec<u8>) {
    put_raw(Some(key.as_bytes()), out);
}

/// Appends a map entry whose value is a string.
pub(super) fn put_text(key: &str, text: &str, out: &mut Vec<u8>) {
    put_key(key, out);
    put_raw(Some(text.as_bytes()), out);
}

/// Appends a map entry whose value is a byte array or nil.
pub(super) fn put_bytes(key: &str, bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    put_key(key, out);
    put_raw(bytes, out);
}

/// Appends a map entry whose value is an unsigned integer.
pub(super) fn put_number(key: &str, number: u32, out: &mut Vec<u8>) {
    put_key(key, out);
    put_unsigned(number, out);
}

impl<'a> PingSource<'a> {
    /// Returns the number of map entries that [`write`](Self::write) appends.
    fn field_count(&self) -> u32 {
        let has_addr = self.addr.is_some_and(|addr| !addr.is_empty());
        let has_node = !self.node.is_empty();
        let has_port = self.port != 0;
        [has_addr, has_node, has_port].into_iter().filter(|is_present| *is_present).count() as u32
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

    /// Reads the value for `key` if it is a field of the source, and returns whether it is.
    fn read_field(&mut self, key: &[u8], rest: &mut &'a [u8]) -> Result<bool, WireError> {
        match key {
            b"SourceAddr" => store(&mut self.addr, read_raw(rest)),
            b"SourceNode" => store(&mut self.node, read_text(rest)),
            b"SourcePort" => store(&mut self.port, read_number(rest)),
            _ => Ok(false),
        }
    }
}

impl<'a> MemberRecord<'a> {
    /// Appends the three map entries that come before the member's name. The name is not written, because
    /// alive messages and push/pull states use different map keys for it.
    pub(super) fn write_fields_before_name(&self, out: &mut Vec<u8>) {
        put_bytes("Addr", self.addr, out);
        put_number("Incarnation", self.incarnation, out);
        put_bytes("Meta", self.meta, out);
    }

    /// Reads the value for `key` if it is a field of the record other than the name, and returns whether it
    /// is.
    pub(super) fn read_field(&mut self, key: &[u8], rest: &mut &'a [u8]) -> Result<bool, WireError> {
        match key {
            b"Addr" => store(&mut self.addr, read_raw(rest)),
            b"Incarnation" => store(&mut self.incarnation, read_number(rest)),
            b"Meta" => store(&mut self.meta, read_raw(rest)),
            b"Port" => store(&mut self.port, read_number(rest)),
            b"Vsn" => store(&mut self.vsn, read_raw(rest)),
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
                put_map(2 + source.field_count(), out);
                put_text("Node", node, out);
                put_number("SeqNo", seq, out);
                source.write(out);
            }
            Self::IndirectPing { seq, node, target, port, nack, source } => {
                out.push(kind::INDIRECT_PING);
                put_map(5 + source.field_count(), out);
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
                write_suspect_or_dead(kind::SUSPECT, node, incarnation, from, out);
            }
            Self::Dead { node, incarnation, from } => {
                write_suspect_or_dead(kind::DEAD, node, incarnation, from, out);
            }
            Self::Alive(record) => {
                out.push(kind::ALIVE);
                put_map(6, out);
                record.write_fields_before_name(out);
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
            kind::ALIVE => Self::read_alive(rest),
            kind::USER => Ok(Self::User { bytes: rest }),
            kind::ERROR => Self::read_error(rest),
            _ => Err(WireError::Kind),
        }
    }

    fn read_ping(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut seq = 0;
        let mut node = "";
        let mut source = PingSource::default();
        read_fields(rest, |key, rest| match key {
            b"SeqNo" => store(&mut seq, read_number(rest)),
            b"Node" => store(&mut node, read_text(rest)),
            _ => source.read_field(key, rest),
        })?;
        Ok(Self::Ping { seq, node, source })
    }

    fn read_indirect_ping(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut seq = 0;
        let mut node = "";
        let mut port = 0;
        let mut nack = false;
        let mut target = None;
        let mut source = PingSource::default();

        read_fields(rest, |key, rest| match key {
            b"SeqNo" => store(&mut seq, read_number(rest)),
            b"Node" => store(&mut node, read_text(rest)),
            b"Port" => store(&mut port, read_number(rest)),
            b"Nack" => store(&mut nack, read_bool(rest)),
            b"Target" => store(&mut target, read_raw(rest)),
            _ => source.read_field(key, rest),
        })?;
        Ok(Self::IndirectPing { seq, node, target, port, nack, source })
    }

    fn read_ack_or_nack(kind: u8, rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut seq = 0;
        let mut payload = None;
        read_fields(rest, |key, rest| match key {
            b"SeqNo" => store(&mut seq, read_number(rest)),
            b"Payload" => store(&mut payload, read_raw(rest)),
            _ => Ok(false),
        })?;
        if kind == kind::ACK { Ok(Self::Ack { seq, payload }) } else { Ok(Self::Nack { seq }) }
    }

    fn read_suspect_or_dead(kind: u8, rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut incarnation = 0;
        let mut node = "";
        let mut from = "";
        read_fields(rest, |key, rest| match key {
            b"Incarnation" => store(&mut incarnation, read_number(rest)),
            b"Node" => store(&mut node, read_text(rest)),
            b"From" => store(&mut from, read_text(rest)),
            _ => Ok(false),
        })?;

        if kind == kind::SUSPECT {
            Ok(Self::Suspect { node, incarnation, from })
        } else {
            Ok(Self::Dead { node, incarnation, from })
        }
    }

    fn read_alive(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut record = MemberRecord::default();
        read_fields(rest, |key, rest| match key {
            b"Node" => store(&mut record.node, read_text(rest)),
            _ => record.read_field(key, rest),
        })?;
        Ok(Self::Alive(record))
    }

    fn read_error(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut error = "";
        read_fields(rest, |key, rest| match key {
            b"Error" => store(&mut error, read_text(rest)),
            _ => Ok(false),
        })?;
        Ok(Self::Error { error })
    }
}

fn write_suspect_or_dead(kind: u8, node: &str, incarnation: u32, from: &str, out: &mut Vec<u8>) {
    out.push(kind);
    put_map(3, out);
    put_text("From", from, out);
    put_number("Incarnation", incarnation, out);
    put_text("Node", node, out);
}
