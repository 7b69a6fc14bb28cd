//! The header of native packets and streams.
//!
//! ```text
//! packet:  B1 [F4 length label] flags  [encryption header, or checksum]  count (length message)*  [tag]
//! stream:  B1 [F4 length label] flags  [encryption header]  kind  (length bytes)*
//! ```
//!
//! The flags are 1 for [encryption](crate::wire::encryption), 2 for a CRC-32 checksum, 4 for
//! [compression](crate::wire::compression), and 8 if the packet is encrypted for a single receiver.
//!
//! The count is one byte. Lengths are little-endian, with two bytes in packets and four in streams. If the
//! highest bit of a stream length is set, compressed blocks follow.
//!
//! The first bytes `B2` to `BF` are reserved for later versions of the format. Such packets are dropped, and
//! such streams get an [error response](crate::wire::stream::OTHER_WIRE).

use std::ops::RangeInclusive;

use smallvec::SmallVec;

use crate::config::ConfigError;
use crate::wire::WireError;

/// The first byte of every packet and stream in version 1 of the native format.
pub const WIRE: u8 = 0xB1;

/// The values of a packet's first byte that are reserved for later versions of the native format.
const LATER_VERSIONS: RangeInclusive<u8> = 0xB2..=0xBF;

/// The first byte of a TLS connection.
const TLS: u8 = 0x16;

/// Checks that `first`, the first byte of a packet or stream, identifies the native format.
///
/// # Errors
/// Returns [`WireError::WireVersion`], [`WireError::ForeignMemberlist`], [`WireError::Tls`] or
/// [`WireError::Foreign`], depending on the protocol detected.
pub fn check_wire(first: u8) -> Result<(), WireError> {
    match first {
        WIRE => Ok(()),
        _ if LATER_VERSIONS.contains(&first) => Err(WireError::WireVersion),
        0..=LAST_MEMBERLIST_KIND | LABEL => Err(WireError::ForeignMemberlist),
        TLS => Err(WireError::Tls),
        _ => Err(WireError::Foreign),
    }
}

/// The marker byte that precedes a label.
pub const LABEL: u8 = 244;

/// Maximum length of a label, in bytes.
pub const MAX_LABEL: usize = 255;

/// The offset of the label's text in a header. The format byte, the marker and the length come before it.
const LABEL_START: usize = 3;

/// The highest message kind byte that HashiCorp's memberlist uses. This excludes the label marker, 244, which
/// the native format uses too.
const LAST_MEMBERLIST_KIND: u8 = 13;

/// Size of a checksum, in bytes.
pub(in crate::wire) const CRC: usize = 4;

/// The header flag that indicates an encrypted body.
pub const SEALED: u8 = 1;
/// The header flag that indicates a CRC-32 checksum before the body.
pub(crate) const CHECKSUM: u8 = 2;
/// The header flag that indicates a compressed body. Compression is applied before encryption.
pub const COMPRESSED: u8 = 4;
/// The header flag for a packet that only one specific receiver can decrypt.
pub const ADDRESSED: u8 = 8;

/// The header shared by a cluster's packets and streams: the format byte, the label and the flags.
#[derive(Clone, Debug)]
pub struct Envelope {
    /// The encoded header. The last byte holds the flags, and is 0.
    bytes: SmallVec<u8, 16>,
}

impl Envelope {
    /// Creates the header for a cluster `label`. An empty string means no label.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if the label is longer than [`MAX_LABEL`] bytes.
    pub fn new(label: &str) -> Result<Self, ConfigError> {
        let Ok(label_len) = u8::try_from(label.len()) else {
            let value = format!("{} bytes long", label.len());
            return Err(ConfigError::new("label", value, format!("at most {MAX_LABEL} bytes")));
        };

        let mut bytes = SmallVec::from(&[WIRE]);
        if !label.is_empty() {
            bytes.extend(&[LABEL, label_len]);
            bytes.extend(label.as_bytes());
        }
        let no_flags = 0;
        bytes.push(no_flags);
        Ok(Self { bytes })
    }

    /// Returns the length of the header, in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns `false`, because a header is never empty.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Returns the space available for messages in a packet of `size` bytes.
    pub fn room(&self, size: usize) -> usize {
        // The message count takes one byte.
        size.saturating_sub(self.bytes.len() + 1)
    }

    /// Returns the header with no flags set.
    pub(in crate::wire) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Removes the header from a packet and returns the body. The packet must have this envelope's cluster
    /// label, and must be neither encrypted nor compressed.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the header or checksum is invalid, or if the packet is encrypted or
    /// compressed.
    pub fn strip<'a>(&self, bytes: &'a [u8]) -> Result<&'a [u8], WireError> {
        let PacketHeader { label, flags, len } = PacketHeader::of(bytes)?;
        if label != self.label() {
            return Err(WireError::Label);
        }
        match flags {
            0 => Ok(&bytes[len..]),
            CHECKSUM => strip_checksum(&bytes[len..]),
            _ if flags & SEALED != 0 => Err(WireError::Sealed),
            _ => Err(WireError::Compressed),
        }
    }

    /// Returns the label.
    pub fn label(&self) -> &[u8] {
        let flags_offset = self.bytes.len() - 1;
        self.bytes.get(LABEL_START..flags_offset).unwrap_or_default()
    }

    /// Appends the header with these flags to `out`.
    pub(in crate::wire) fn write(&self, flags: u8, out: &mut Vec<u8>) {
        let flags_offset = self.bytes.len() - 1;
        out.extend_from_slice(&self.bytes[..flags_offset]);
        out.push(flags);
    }
}

/// Verifies the checksum and returns the bytes that follow it.
pub(in crate::wire) fn strip_checksum(bytes: &[u8]) -> Result<&[u8], WireError> {
    let (checksum, body) = bytes.split_first_chunk::<CRC>().ok_or(WireError::Truncated)?;
    if crc32fast::hash(body).to_le_bytes() == *checksum { Ok(body) } else { Err(WireError::Checksum) }
}

/// The header of a received packet or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketHeader<'a> {
    /// The label.
    pub label: &'a [u8],
    /// The flags. Unknown flags are rejected during parsing.
    pub flags: u8,
    /// The length of the header in bytes.
    pub len: usize,
}

impl<'a> PacketHeader<'a> {
    /// Parses the header of a packet or stream.
    ///
    /// # Errors
    /// Returns the errors of [`check_wire`], or [`WireError::Truncated`], [`WireError::Label`] or
    /// [`WireError::Flags`].
    pub fn of(bytes: &'a [u8]) -> Result<Self, WireError> {
        let &first = bytes.first().ok_or(WireError::Truncated)?;
        check_wire(first)?;

        let has_label = bytes.get(1) == Some(&LABEL);
        let (label, flags_offset) = if has_label {
            let &label_len = bytes.get(2).ok_or(WireError::Truncated)?;
            if label_len == 0 {
                return Err(WireError::Label);
            }
            let label_end = LABEL_START + usize::from(label_len);
            let label = bytes.get(LABEL_START..label_end).ok_or(WireError::Truncated)?;
            (label, label_end)
        } else {
            (&bytes[..0], 1)
        };

        let &flags = bytes.get(flags_offset).ok_or(WireError::Truncated)?;
        let has_unknown_flag = flags & !(SEALED | CHECKSUM | COMPRESSED | ADDRESSED) != 0;
        let is_addressed_plaintext = flags & (SEALED | ADDRESSED) == ADDRESSED;
        let is_encrypted_with_checksum = flags & SEALED != 0 && flags & CHECKSUM != 0;
        if has_unknown_flag || is_addressed_plaintext || is_encrypted_with_checksum {
            return Err(WireError::Flags);
        }
        Ok(Self { label, flags, len: flags_offset + 1 })
    }
}
