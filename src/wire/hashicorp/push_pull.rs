//! The memberlist messages that are specific to streams: push/pull states, large application messages and
//! compressed messages. A push/pull is the exchange of the full membership state between two nodes.
//!
//! Each header and member is a MessagePack map, whose keys are the field names in Go's memberlist.

use serde::Serialize;

use super::messages::{MemberRecord, kind, put_bytes, put_key, put_number, put_text};
use super::msgpack::{
    put_bool, put_map, put_signed, put_unsigned, read_bool, read_fields, read_number, read_raw, read_text,
    store,
};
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
    // The markers of `u8`, `u16`, `u32` and `u64`.
    matches!(rest, [0xcc..=0xcf, ..])
}

/// Appends a map entry with a count or length. See [`PushPullHeader::old`] for the two encodings.
fn put_count(key: &str, count: u32, is_unsigned: bool, out: &mut Vec<u8>) {
    put_key(key, out);
    if is_unsigned { put_unsigned(count, out) } else { put_signed(count, out) }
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
        let mut header = Self::default();
        read_fields(rest, |key, rest| {
            // The encoding is remembered, so that `write` reproduces the same bytes.
            header.old |= is_unsigned(rest);
            match key {
                b"Join" => store(&mut header.join, read_bool(rest)),
                b"Nodes" => store(&mut header.nodes, read_number(rest)),
                b"UserStateLen" => store(&mut header.user_state_len, read_number(rest)),
                _ => Ok(false),
            }
        })?;
        Ok(header)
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
        put_map(7, out);
        self.record.write_fields_before_name(out);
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
        let mut member = Self::default();
        read_fields(rest, |key, rest| match key {
            b"Name" => store(&mut member.record.node, read_text(rest)),
            b"State" => store(&mut member.state, read_number(rest)),
            _ => member.record.read_field(key, rest),
        })?;
        Ok(member)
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
        let (len, is_len_unsigned) = read_user_header(&mut rest)?;
        let bytes = rest.get(..len as usize).ok_or(WireError::Truncated)?;
        Ok(Self { bytes, old: is_len_unsigned })
    }

    /// Appends the encoded message, including its kind byte.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.push(kind::USER);
        put_map(1, out);
        put_count("UserMsgLen", self.bytes.len() as u32, self.old, out);
        out.extend_from_slice(self.bytes);
    }
}

/// Reads the header of an application message. Returns the payload's length, and whether that length was
/// encoded as unsigned.
pub(super) fn read_user_header(rest: &mut &[u8]) -> Result<(u32, bool), WireError> {
    let mut len = 0;
    let mut is_len_unsigned = false;
    read_fields(rest, |key, rest| match key {
        b"UserMsgLen" => {
            is_len_unsigned = is_unsigned(rest);
            store(&mut len, read_number(rest))
        }
        _ => Ok(false),
    })?;
    Ok((len, is_len_unsigned))
}

/// The code of LZW, which is the only supported compression algorithm.
const LZW: u8 = 0;

/// Appends a memberlist "compress" message whose content is the already compressed data `lzw`.
pub(super) fn put_compressed(lzw: &[u8], out: &mut Vec<u8>) {
    out.push(kind::COMPRESS);
    put_map(2, out);
    put_number("Algo", LZW.into(), out);
    put_bytes("Buf", Some(lzw), out);
}

/// Returns the compressed bytes of a message. `rest` starts after the kind byte.
pub(super) fn read_compressed(mut rest: &[u8]) -> Result<&[u8], WireError> {
    let mut algorithm = LZW;
    let mut compressed = None;
    read_fields(&mut rest, |key, rest| match key {
        b"Algo" => store(&mut algorithm, read_number(rest)),
        b"Buf" => store(&mut compressed, read_raw(rest)),
        _ => Ok(false),
    })?;
    if algorithm == LZW { Ok(compressed.unwrap_or_default()) } else { Err(WireError::Compressed) }
}
