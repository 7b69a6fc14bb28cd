//! The first bytes of each packet and stream.
//!
//! ```text
//! packet:  B1 [F4 length label] flags  [encryption header, or checksum]  count (length message)*  [tag]
//! stream:  B1 [F4 length label] flags  [encryption header]  kind  (length bytes)*
//! ```
//!
//! The flags say what else there is: 1 [encryption](crate::wire::encryption), 2 a checksum
//! (CRC-32), 4 [compression](crate::wire::compression), 8 encryption for one receiver alone. A
//! count is one byte, a length two in packets and four in streams, the lowest byte first. A
//! stream's length with its highest bit set is followed by compressed blocks.
//!
//! Later versions of the wire begin with `B2` to `BF`. A packet of one is dropped, a stream of one is
//! [answered](crate::wire::stream::OTHER_WIRE).

use std::ops::RangeInclusive;

use smallvec::SmallVec;

use crate::config::ConfigError;
use crate::wire::WireError;

old_names!(wire::packet::header);

/// The first byte of everything on this wire, which is version 1.
pub const WIRE: u8 = 0xB1;

/// The first bytes that later versions will have.
const LATER: RangeInclusive<u8> = 0xB2..=0xBF;

/// The first byte of a TLS connection.
const TLS: u8 = 0x16;

/// Checks that a first byte is that of this wire.
///
/// # Errors
/// [`WireError::WireVersion`], [`WireError::ForeignMemberlist`], [`WireError::Tls`] or
/// [`WireError::Foreign`].
pub fn check_wire(first: u8) -> Result<(), WireError> {
    match first {
        WIRE => Ok(()),
        _ if LATER.contains(&first) => Err(WireError::WireVersion),
        0..=LAST_OF_MEMBERLIST | LABEL => Err(WireError::ForeignMemberlist),
        TLS => Err(WireError::Tls),
        _ => Err(WireError::Foreign),
    }
}

/// The byte in front of a label.
pub const LABEL: u8 = 244;

/// Longest label, in bytes.
pub const MAX_LABEL: usize = 255;

/// The highest first byte of HashiCorp's messages, apart from its label (which is 244 too).
const LAST_OF_MEMBERLIST: u8 = 13;

/// Bytes of a checksum.
pub(in crate::wire) const CRC: usize = 4;

/// Flag: the body is encrypted.
pub const SEALED: u8 = 1;
/// Flag: a checksum of the body, CRC-32.
pub const CHECKSUM: u8 = 2;
/// Flag: the body is compressed, before any encryption.
pub const COMPRESSED: u8 = 4;
/// Flag of an encrypted packet: it is for one receiver alone.
pub const ADDRESSED: u8 = 8;

/// The header that a cluster's packets and streams share: the first byte, the label, and flags.
#[derive(Clone, Debug)]
pub struct Envelope {
    head: SmallVec<[u8; 16]>,
}

impl Envelope {
    /// The header for the cluster `label`; an empty label is none.
    ///
    /// # Errors
    /// [`ConfigError`] when the label is longer than [`MAX_LABEL`] bytes.
    pub fn new(label: &str) -> Result<Self, ConfigError> {
        let mut head = SmallVec::from_slice(&[WIRE]);
        if !label.is_empty() {
            let len = u8::try_from(label.len()).map_err(|_| {
                ConfigError::new(
                    "label",
                    format!("{} bytes long", label.len()),
                    format!("at most {MAX_LABEL} bytes"),
                )
            })?;
            head.extend_from_slice(&[LABEL, len]);
            head.extend_from_slice(label.as_bytes());
        }
        head.push(0);
        Ok(Self { head })
    }

    /// Bytes in front of a stream's kind.
    pub fn len(&self) -> usize {
        self.head.len()
    }

    /// Always false: there is a first byte.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// The room for messages in a packet of `size` bytes.
    pub fn room(&self, size: usize) -> usize {
        size.saturating_sub(self.head.len() + 1)
    }

    /// The header with no flag set.
    pub(in crate::wire) fn as_bytes(&self) -> &[u8] {
        &self.head
    }

    /// The body of a packet with this label that is neither encrypted nor compressed.
    ///
    /// # Errors
    /// What is wrong with its header.
    pub fn strip<'a>(&self, bytes: &'a [u8]) -> Result<&'a [u8], WireError> {
        let PacketHeader { label, flags, len } = PacketHeader::of(bytes)?;
        if label != self.label() {
            return Err(WireError::Label);
        }
        match flags {
            0 => Ok(&bytes[len..]),
            CHECKSUM => checked(&bytes[len..]),
            _ if flags & SEALED != 0 => Err(WireError::Sealed),
            _ => Err(WireError::Compressed),
        }
    }

    /// The label.
    pub fn label(&self) -> &[u8] {
        self.head.get(3..self.head.len() - 1).unwrap_or_default()
    }

    /// Appends the header with these flags to `out`.
    pub(in crate::wire) fn begin(&self, flags: u8, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.head[..self.head.len() - 1]);
        out.push(flags);
    }
}

/// Checks a checksum and returns the bytes behind it.
pub(in crate::wire) fn checked(bytes: &[u8]) -> Result<&[u8], WireError> {
    let (sum, body) = bytes.split_first_chunk::<CRC>().ok_or(WireError::Truncated)?;
    if crc32fast::hash(body).to_le_bytes() == *sum { Ok(body) } else { Err(WireError::Checksum) }
}

/// The header of a received packet or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketHeader<'a> {
    /// The label.
    pub label: &'a [u8],
    /// The flags, all of them known ones.
    pub flags: u8,
    /// The length of the header in bytes.
    pub len: usize,
}

impl<'a> PacketHeader<'a> {
    /// Reads the header of a packet or stream.
    ///
    /// # Errors
    /// Those of [`check_wire`], [`WireError::Truncated`], [`WireError::Flags`].
    pub fn of(bytes: &'a [u8]) -> Result<Self, WireError> {
        let &first = bytes.first().ok_or(WireError::Truncated)?;
        check_wire(first)?;
        let (label, len) = match bytes.get(1) {
            Some(&LABEL) => {
                let &len = bytes.get(2).ok_or(WireError::Truncated)?;
                if len == 0 {
                    return Err(WireError::Label);
                }
                let end = 3 + usize::from(len);
                (bytes.get(3..end).ok_or(WireError::Truncated)?, end + 1)
            }
            _ => (&bytes[..0], 2),
        };
        let &flags = bytes.get(len - 1).ok_or(WireError::Truncated)?;
        let alone = flags & (SEALED | ADDRESSED) == ADDRESSED;
        let twice = flags & SEALED != 0 && flags & CHECKSUM != 0;
        if flags & !(SEALED | CHECKSUM | COMPRESSED | ADDRESSED) != 0 || alone || twice {
            return Err(WireError::Flags);
        }
        Ok(Self { label, flags, len })
    }
}
