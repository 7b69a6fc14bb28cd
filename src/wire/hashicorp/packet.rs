//! The packet codec for the HashiCorp format.

use super::encryption::{EncryptionVersion, HashiCorpEncryption, overhead};
use super::framing::{
    checked, each_message, expanded, put_checksum, put_compound, put_compressed, put_label, split_label,
};
use super::messages::kind;
use crate::config::Config;
use crate::keyring::Key;
use crate::wire::WireError;
use crate::wire::packet::header::CRC;
use crate::wire::packet::packing::{MAX_PARTS, PacketMessages};

old_names!(wire::hashicorp::packet);

/// Size of the header of an encrypted stream message, in bytes. The header holds the message kind and the
/// length.
const ENCRYPTED_HEADER_LEN: usize = 5;

/// Maximum payload size that HashiCorp's memberlist accepts on a stream, in bytes. The limit applies to
/// application messages, application states and encrypted messages. For an encrypted message, the size
/// includes the encryption overhead.
pub const MAX_TAKEN: usize = 20 << 20;

/// Size of the header of a large application message, in bytes. The header consists of the kind byte and a
/// MessagePack map that holds the payload length.
const USER_HEADER_LEN: usize = 18;

/// Returns the maximum size of an application message that memberlist accepts on a stream, in bytes.
/// `protocol` is the sender's protocol version, and `sealed` is whether the message is encrypted.
pub fn max_message(protocol: u8, sealed: bool) -> usize {
    if sealed { EncryptionVersion::of(protocol).room(MAX_TAKEN) - USER_HEADER_LEN } else { MAX_TAKEN }
}

/// Whether incoming data must be encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncryptionRule {
    /// Only encrypted data is accepted.
    Only,
    /// Both encrypted and plaintext data are accepted.
    Or,
}

/// A node's packet codec for the HashiCorp format.
#[derive(Debug)]
pub struct HashiCorpCodec {
    encryption: HashiCorpEncryption,
    version: EncryptionVersion,
    checksum: bool,
    compress: bool,
    messages: Vec<u8>,
}

impl HashiCorpCodec {
    /// Creates a codec from a node's settings. `salt` is the nonce prefix, and must be chosen randomly each
    /// time the node starts.
    pub fn new(config: &Config, keys: &[Key], salt: u64) -> Self {
        Self {
            encryption: HashiCorpEncryption::new(keys, salt),
            version: EncryptionVersion::of(config.hashicorp_protocol),
            // Checksums require protocol version 5, because older nodes may not support them.
            checksum: config.packet_checksum && config.hashicorp_protocol >= 5,
            compress: config.compress_packets,
            messages: Vec::new(),
        }
    }

    /// Replaces the salt, which is the random prefix of this node's nonces.
    pub fn set_salt(&mut self, salt: u64) {
        self.encryption.set_salt(salt);
    }

    /// Replaces the keys.
    pub fn set_keys(&mut self, keys: &[Key]) {
        self.encryption.set_keys(keys);
    }

    /// Returns the maximum overhead of a packet in bytes, excluding the label.
    pub fn overhead(&self) -> usize {
        // A compound message has a kind byte before the count.
        1 + CRC + 1 + overhead(self.version)
    }

    /// Writes a packet to `out`. `body` is a message count followed by the messages.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if encryption fails.
    pub fn wrap(
        &mut self,
        label: &[u8],
        seal: bool,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let parts = PacketMessages::of(body)?.collect::<Result<Vec<_>, _>>()?;
        self.messages.clear();
        put_compound(&parts, &mut self.messages).ok_or(WireError::TooLong)?;
        if self.compress {
            let at = self.messages.len();
            let packed = self.messages.clone();
            if put_compressed(&packed, &mut self.messages) {
                self.messages.drain(..at);
            } else {
                self.messages.truncate(at);
            }
        }
        out.clear();
        put_label(label, out);
        let at = out.len();
        if self.checksum {
            put_checksum(&self.messages, out);
        }
        out.extend_from_slice(&self.messages);
        if seal { self.encryption.seal(self.version, label, at, out).ok_or(WireError::Seal) } else { Ok(()) }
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
    pub fn unwrap(
        &mut self,
        packet: &mut [u8],
        hears: impl FnOnce(&[u8]) -> bool,
        taken: EncryptionRule,
        body: &mut Vec<u8>,
    ) -> Result<bool, WireError> {
        let (label, rest) = split_label(packet)?;
        if !hears(label) {
            return Err(WireError::Label);
        }
        let (label, at) = (label.to_vec(), packet.len() - rest.len());
        let inside = &mut packet[at..];
        let opened = if self.encryption.has_key() {
            self.encryption.open(&label, inside).map(|opened| opened.len())
        } else {
            Err(WireError::Unsealed)
        };
        let (sealed, inside) = match opened {
            Ok(len) => (true, &packet[at + HashiCorpEncryption::HEAD..at + HashiCorpEncryption::HEAD + len]),
            Err(error) if self.encryption.has_key() && taken == EncryptionRule::Only => return Err(error),
            // Drop replays even if plaintext packets are accepted.
            Err(WireError::Replayed) => return Err(WireError::Replayed),
            Err(_) => (false, &packet[at..]),
        };
        body.clear();
        body.push(0);
        let mut whole = true;
        let end = each_message(checked(inside)?, |message| match u16::try_from(message.len()) {
            Ok(len) if usize::from(body[0]) < MAX_PARTS => {
                body[0] += 1;
                body.extend_from_slice(&len.to_le_bytes());
                body.extend_from_slice(message);
            }
            _ => whole = false,
        });
        if body[0] == 0 {
            return Err(end.err().unwrap_or(WireError::TooLong));
        }
        if end.is_err() || !whole {
            body.push(0);
        }
        Ok(sealed)
    }

    /// Prepares a message for a stream that was opened with `label`. The message is compressed if `compress`
    /// is set, and encrypted if `seal` is set.
    ///
    /// # Errors
    /// Returns [`WireError::TooLong`] or [`WireError::Seal`].
    pub fn wrap_message(
        &mut self,
        label: &[u8],
        seal: bool,
        compress: bool,
        mut message: Vec<u8>,
    ) -> Result<Vec<u8>, WireError> {
        if compress {
            let mut packed = Vec::new();
            if put_compressed(&message, &mut packed) {
                message = packed;
            }
        }
        if !seal {
            return Ok(message);
        }
        let mut out = Vec::with_capacity(ENCRYPTED_HEADER_LEN + message.len() + overhead(self.version));
        out.resize(ENCRYPTED_HEADER_LEN, 0);
        out.extend_from_slice(&message);
        // The length is authenticated, so it must be known first.
        let sealed = self.version.sealed_len(message.len());
        let len = u32::try_from(sealed).map_err(|_| WireError::TooLong)?;
        out[0] = kind::ENCRYPT;
        out[1..ENCRYPTED_HEADER_LEN].copy_from_slice(&len.to_be_bytes());
        let around = [&out[..ENCRYPTED_HEADER_LEN], label].concat();
        self.encryption.seal(self.version, &around, ENCRYPTED_HEADER_LEN, &mut out).ok_or(WireError::Seal)?;
        Ok(out)
    }

    /// Decrypts and decompresses a stream message. `max` limits the decompressed size, in bytes. Returns the
    /// message and whether it was encrypted.
    ///
    /// # Errors
    /// Returns the reason if the message must be dropped.
    pub fn unwrap_message(
        &mut self,
        label: &[u8],
        taken: EncryptionRule,
        mut bytes: Vec<u8>,
        max: usize,
    ) -> Result<(Vec<u8>, bool), WireError> {
        let sealed = bytes.first() == Some(&kind::ENCRYPT);
        let message = match (sealed, self.encryption.has_key()) {
            (true, false) => return Err(WireError::Sealed),
            (false, true) if taken == EncryptionRule::Only => return Err(WireError::Unsealed),
            (false, _) => &bytes[..],
            (true, true) => {
                let (head, rest) =
                    bytes.split_at_mut_checked(ENCRYPTED_HEADER_LEN).ok_or(WireError::Truncated)?;
                self.encryption.open(&[head, label].concat(), rest)?
            }
        };
        let message = expanded(message, max)?.into_owned();
        if message.is_empty() { Err(WireError::Empty) } else { Ok((message, sealed)) }
    }
}
