//! The packet codec for the HashiCorp format. It applies and removes the layers that
//! [`framing`](super::framing) shows: the cluster label, encryption, the checksum and compression.
//!
//! Callers pass and receive a packet's messages as a *body* in the native layout: a one-byte count, and then
//! each message with a two-byte length. The rest of the library therefore handles both formats alike.

use super::encryption::{EncryptionVersion, HashiCorpEncryption, overhead};
use super::framing::{
    checked, each_message, expanded, put_checksum, put_compound, put_compressed, put_label, split_label,
};
use super::messages::kind;
use crate::config::Config;
use crate::keyring::Key;
use crate::membership::Versions;
use crate::wire::WireError;
use crate::wire::packet::header::CRC;
use crate::wire::packet::packing::{MAX_PARTS, PacketMessages};

/// Size of the header of an encrypted stream message, in bytes. The header holds the message kind and the
/// length.
pub(super) const ENCRYPTED_HEADER_LEN: usize = 5;

/// Maximum payload size that HashiCorp's memberlist accepts on a stream, in bytes. The limit applies to
/// application messages, application states and encrypted messages. For an encrypted message, the size
/// includes the encryption overhead.
pub(crate) const MAX_TAKEN: usize = 20 << 20;

/// Size of the header of a large application message, in bytes. The header consists of the kind byte and a
/// MessagePack map that holds the payload length.
const USER_HEADER_LEN: usize = 18;

/// The first protocol version that supports checksums.
const CHECKSUM_PROTOCOL: u8 = 5;

/// Returns the maximum size of an application message that memberlist accepts on a stream, in bytes.
/// `protocol` is the sender's protocol version.
pub(crate) fn max_message(protocol: u8, is_encrypted: bool) -> usize {
    if is_encrypted { EncryptionVersion::of(protocol).room(MAX_TAKEN) - USER_HEADER_LEN } else { MAX_TAKEN }
}

/// Whether incoming data must be encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EncryptionRule {
    /// Only encrypted data is accepted.
    Only,
    /// Both encrypted and plaintext data are accepted.
    Or,
}

/// A node's packet codec for the HashiCorp format.
#[derive(Debug)]
pub(crate) struct HashiCorpCodec {
    encryption: HashiCorpEncryption,
    version: EncryptionVersion,
    /// Whether packets get a checksum if their receiver supports it.
    allows_checksum: bool,
    /// The protocol version that this node uses, and that every peer therefore supports.
    protocol: u8,
    compresses: bool,
    /// A reused buffer for the messages of the outgoing packet.
    messages: Vec<u8>,
}

impl HashiCorpCodec {
    /// Creates a codec from a node's settings. `salt` is the nonce prefix, and must be chosen randomly each
    /// time the node starts.
    pub(crate) fn new(config: &Config, keys: &[Key], salt: u64) -> Self {
        Self {
            encryption: HashiCorpEncryption::new(keys, salt),
            version: EncryptionVersion::of(config.hashicorp_protocol),
            allows_checksum: config.packet_checksum,
            protocol: config.hashicorp_protocol,
            compresses: config.compress_packets,
            messages: Vec::new(),
        }
    }

    /// Replaces the salt, which is the random prefix of this node's nonces.
    pub(crate) fn set_salt(&mut self, salt: u64) {
        self.encryption.set_salt(salt);
    }

    /// Replaces the keys.
    pub(crate) fn set_keys(&mut self, keys: &[Key]) {
        self.encryption.set_keys(keys);
    }

    /// Returns the maximum overhead of a packet in bytes, excluding the label.
    pub(crate) fn overhead(&self) -> usize {
        let checksum_len = 1 + CRC;
        // A compound message has a kind byte before the count.
        let compound_kind_len = 1;
        checksum_len + compound_kind_len + overhead(self.version)
    }

    /// Writes a packet to `out`. `body` is a message count followed by the messages. `receiver` has the receiver's
    /// versions, if they are known.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if encryption fails.
    pub(crate) fn wrap(
        &mut self,
        receiver: Option<Versions>,
        label: &[u8],
        should_encrypt: bool,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let parts = PacketMessages::of(body)?.collect::<Result<Vec<_>, _>>()?;
        self.messages.clear();
        put_compound(&parts, &mut self.messages).ok_or(WireError::TooLong)?;
        if self.compresses {
            compress_if_shorter(&mut self.messages);
        }

        out.clear();
        put_label(label, out);
        let content_start = out.len();
        let max_protocol = receiver.map_or(self.protocol, |versions| versions.protocol.max);
        if self.allows_checksum && max_protocol >= CHECKSUM_PROTOCOL {
            put_checksum(&self.messages, out);
        }
        out.extend_from_slice(&self.messages);

        if should_encrypt {
            self.encryption.seal(self.version, label, content_start, out).ok_or(WireError::Seal)?;
        }
        Ok(())
    }

    /// Decodes a packet and writes its content to `body`: first a message count, then the messages. Returns
    /// whether the packet was encrypted.
    ///
    /// If the packet has malformed data after some complete messages, those messages are kept. This method
    /// then appends an extra byte to `body`. A parser of `body` therefore sees the complete messages first,
    /// and then an error.
    ///
    /// # Errors
    /// Returns the reason if the whole packet must be dropped.
    pub(crate) fn unwrap(
        &mut self,
        packet: &mut [u8],
        accepts_label: impl FnOnce(&[u8]) -> bool,
        rule: EncryptionRule,
        body: &mut Vec<u8>,
    ) -> Result<bool, WireError> {
        let (label, content) = split_label(packet)?;
        if !accepts_label(label) {
            return Err(WireError::Label);
        }

        // Split the packet again, mutably, because it is decrypted in place.
        let content_start = packet.len() - content.len();
        let label = label.to_vec();
        let content = &mut packet[content_start..];

        if let Some(plaintext) = self.decrypt_packet(&label, content, rule)? {
            write_body(plaintext, body)?;
            Ok(true)
        } else {
            write_body(content, body)?;
            Ok(false)
        }
    }

    /// Decrypts a packet's `content` in place, and returns the plaintext. Returns `None` if the content must
    /// be read as unencrypted. This format does not mark encrypted packets, so only a decryption attempt can
    /// tell.
    fn decrypt_packet<'a>(
        &mut self,
        label: &[u8],
        content: &'a mut [u8],
        rule: EncryptionRule,
    ) -> Result<Option<&'a [u8]>, WireError> {
        if !self.encryption.has_key() {
            return Ok(None);
        }
        match self.encryption.open(label, content) {
            Ok(plaintext) => Ok(Some(plaintext)),
            Err(error) if rule == EncryptionRule::Only => Err(error),
            // Drop replays even if plaintext packets are accepted.
            Err(WireError::Replayed) => Err(WireError::Replayed),
            Err(_) => Ok(None),
        }
    }

    /// Prepares a message for a stream that was opened with `label`. Compression is skipped if it does not
    /// make the message shorter.
    ///
    /// # Errors
    /// Returns [`WireError::TooLong`] or [`WireError::Seal`].
    pub(crate) fn wrap_message(
        &mut self,
        label: &[u8],
        should_encrypt: bool,
        should_compress: bool,
        mut message: Vec<u8>,
    ) -> Result<Vec<u8>, WireError> {
        if should_compress {
            let mut compressed = Vec::new();
            let is_shorter = put_compressed(&message, &mut compressed);
            if is_shorter {
                message = compressed;
            }
        }
        if !should_encrypt {
            return Ok(message);
        }

        // The length is authenticated, so it must be known first.
        let encrypted_len = self.version.sealed_len(message.len());
        let encrypted_len = u32::try_from(encrypted_len).map_err(|_| WireError::TooLong)?;
        let mut out = Vec::with_capacity(ENCRYPTED_HEADER_LEN + message.len() + overhead(self.version));
        out.push(kind::ENCRYPT);
        out.extend_from_slice(&encrypted_len.to_be_bytes());
        out.extend_from_slice(&message);

        let associated = [&out[..ENCRYPTED_HEADER_LEN], label].concat();
        self.encryption
            .seal(self.version, &associated, ENCRYPTED_HEADER_LEN, &mut out)
            .ok_or(WireError::Seal)?;
        Ok(out)
    }

    /// Decrypts and decompresses a stream message. `max_size` limits the decompressed size, in bytes. Returns
    /// the message and whether it was encrypted.
    ///
    /// # Errors
    /// Returns the reason if the message must be dropped.
    pub(crate) fn unwrap_message(
        &mut self,
        label: &[u8],
        rule: EncryptionRule,
        mut bytes: Vec<u8>,
        max_size: usize,
    ) -> Result<(Vec<u8>, bool), WireError> {
        let is_encrypted = bytes.first() == Some(&kind::ENCRYPT);
        let has_key = self.encryption.has_key();
        if is_encrypted && !has_key {
            return Err(WireError::Sealed);
        }
        if !is_encrypted && has_key && rule == EncryptionRule::Only {
            return Err(WireError::Unsealed);
        }

        let plaintext = if is_encrypted {
            let (header, encrypted) =
                bytes.split_at_mut_checked(ENCRYPTED_HEADER_LEN).ok_or(WireError::Truncated)?;
            let associated = [header, label].concat();
            self.encryption.open(&associated, encrypted)?
        } else {
            &bytes[..]
        };

        let message = expanded(plaintext, max_size)?.into_owned();
        if message.is_empty() { Err(WireError::Empty) } else { Ok((message, is_encrypted)) }
    }
}

/// Replaces `message` with its compressed form, if that is shorter.
fn compress_if_shorter(message: &mut Vec<u8>) {
    let original = message.clone();
    // This appends the compressed form, so one of the two forms must be removed again.
    let is_shorter = put_compressed(&original, message);
    if is_shorter {
        message.drain(..original.len());
    } else {
        message.truncate(original.len());
    }
}

/// Converts the decrypted `content` of a packet to a body, as [`HashiCorpCodec::unwrap`] describes.
fn write_body(content: &[u8], body: &mut Vec<u8>) -> Result<(), WireError> {
    // The first byte is the message count.
    body.clear();
    body.push(0);
    let messages = checked(content)?;

    let mut has_dropped_message = false;
    let result = each_message(messages, |message| {
        let count = &mut body[0];
        // A body has one byte for the count, and two bytes for each length.
        if usize::from(*count) < MAX_PARTS
            && let Ok(len) = u16::try_from(message.len())
        {
            *count += 1;
            body.extend_from_slice(&len.to_le_bytes());
            body.extend_from_slice(message);
        } else {
            has_dropped_message = true;
        }
    });

    let count = body[0];
    if count == 0 {
        // Without a decoding error, every message was too long, or a compound message was empty.
        return Err(result.err().unwrap_or(WireError::TooLong));
    }
    if result.is_err() || has_dropped_message {
        // The parser of `body` reports this trailing byte as an error, after the complete messages.
        body.push(0);
    }
    Ok(())
}
