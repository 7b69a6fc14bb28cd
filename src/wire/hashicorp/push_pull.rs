//! The memberlist messages that are specific to streams: push/pull states, large application messages and
//! compressed messages.

use serde::Serialize;

use super::messages::{MemberRecord, kind, put_bytes, put_key, put_number, put_text};
use super::msgpack::{boolean, fields, number, put_bool, put_map, put_signed, put_unsigned, raw, set};
use crate::wire::WireError;

/// The header of a push/pull state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PushPullHeader {
    /// The number of members that follow.
    pub nodes: u32,
    /// Size of the application state that follows the members, in bytes.
    pub user_state_len: u32,
    /// Whether the exchange is a join.
    pub join: bool,
    /// Whether the header's integers use MessagePack's unsigned encoding, as in older memberlist versions.
    #[serde(skip)]
    pub old: bool,
}

/// Returns whether the next MessagePack value in `rest` is marked as an unsigned integer.
fn is_unsigned(rest: &[u8]) -> bool {
    matches!(rest, [0xcc..=0xcf, ..])
}

fn put_count(name: &str, number: u32, old: bool, out: &mut Vec<u8>) {
    put_key(name, out);
    if old { put_unsigned(number, out) } else { put_signed(number, out) }
}

impl PushPullHeader {
    /// Appends the encoded header, including its kind byte.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(kind::PUSH_PULL);
        put_map(3, out);
        put_key("Join", out);
        put_bool(self.join, out);
        put_count("Nodes", self.nodes, self.old, out);
        put_count("UserStateLen", self.user_state_len, self.old, out);
    }

    /// Decodes the header that follows the kind byte.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the header is malformed.
    pub fn read(rest: &mut &[u8]) -> Result<Self, WireError> {
        let mut head = Self::default();
        fields(rest, |key, rest| {
            head.old |= is_unsigned(rest);
            match key {
                b"Join" => set(&mut head.join, boolean(rest)),
                b"Nodes" => set(&mut head.nodes, number(rest)),
                b"UserStateLen" => set(&mut head.user_state_len, number(rest)),
                _ => Ok(false),
            }
        })?;
        Ok(head)
    }
}

/// A member in a push/pull state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StateMember<'a> {
    /// The member's name, address and metadata.
    #[serde(flatten)]
    pub record: MemberRecord<'a>,
    /// The member's state in the sender's view: 0 alive, 1 suspect, 2 dead, 3 left.
    pub state: u32,
}

impl<'a> StateMember<'a> {
    /// Appends the encoded member.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.record.begin(7, out);
        put_text("Name", self.record.node, out);
        put_number("Port", self.record.port.into(), out);
        put_key("State", out);
        put_signed(self.state, out);
        put_bytes("Vsn", self.record.vsn, out);
    }

    /// Decodes the next member.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the entry is malformed.
    pub fn read(rest: &mut &'a [u8]) -> Result<Self, WireError> {
        let mut listed = Self::default();
        fields(rest, |key, rest| match key {
            b"State" => set(&mut listed.state, number(rest)),
            _ => listed.record.field(b"Name", key, rest),
        })?;
        Ok(listed)
    }
}

/// An application message on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserMessage<'a> {
    /// The payload.
    pub bytes: &'a [u8],
    /// Whether the length is encoded as unsigned. See [`PushPullHeader::old`].
    pub old: bool,
}

impl<'a> UserMessage<'a> {
    /// Decodes the message that follows the kind byte.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the message is malformed.
    pub fn read(mut rest: &'a [u8]) -> Result<Self, WireError> {
        let (len, old) = user_len(&mut rest)?;
        Ok(Self { bytes: rest.get(..len as usize).ok_or(WireError::Truncated)?, old })
    }

    /// Appends the encoded message, including its kind byte.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(kind::USER);
        put_map(1, out);
        put_count("UserMsgLen", self.bytes.len() as u32, self.old, out);
        out.extend_from_slice(self.bytes);
    }
}

/// Reads the length header of an application message. Also returns whether the length was encoded as
/// unsigned.
pub(super) fn user_len(rest: &mut &[u8]) -> Result<(u32, bool), WireError> {
    let (mut len, mut old) = (0, false);
    fields(rest, |key, rest| match key {
        b"UserMsgLen" => {
            old = is_unsigned(rest);
            set(&mut len, number(rest))
        }
        _ => Ok(false),
    })?;
    Ok((len, old))
}

/// Appends a memberlist "compress" message whose content is the already compressed data `lzw`.
pub(super) fn put_compressed(lzw: &[u8], out: &mut Vec<u8>) {
    out.push(kind::COMPRESS);
    put_map(2, out);
    put_number("Algo", 0, out);
    put_bytes("Buf", Some(lzw), out);
}

/// Returns the compressed bytes of a message. `rest` starts after the kind byte.
pub(super) fn compressed<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], WireError> {
    let (mut algorithm, mut lzw) = (0_u8, None);
    fields(rest, |key, rest| match key {
        b"Algo" => set(&mut algorithm, number(rest)),
        b"Buf" => set(&mut lzw, raw(rest)),
        _ => Ok(false),
    })?;
    if algorithm == 0 { Ok(lzw.unwrap_or_default()) } else { Err(WireError::Compressed) }
}
