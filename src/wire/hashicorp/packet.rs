//! The packet codec of HashiCorp's wire.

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

/// Bytes in front of an encrypted message on a stream: its kind and its length.
const SEALED_HEAD: usize = 5;

/// Most bytes that memberlist accepts from a stream: of an application message, of an application's
/// state, and of anything encrypted, including what encryption adds.
pub const MAX_TAKEN: usize = 20 << 20;

/// Bytes in front of a long application message: its kind, and a map with its length.
const USER_HEAD: usize = 18;

/// Most bytes of the application that memberlist accepts in one message over a stream, from a node
/// that speaks this version.
pub fn max_message(protocol: u8, sealed: bool) -> usize {
    if sealed { EncryptionVersion::of(protocol).room(MAX_TAKEN) - USER_HEAD } else { MAX_TAKEN }
}

/// Whether received bytes must be encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncryptionRule {
    /// They must be.
    Only,
    /// They may be plain.
    Or,
}

/// The packet codec of a node on HashiCorp's wire.
#[derive(Debug)]
pub struct HashiCorpCodec {
    encryption: HashiCorpEncryption,
    version: EncryptionVersion,
    checksum: bool,
    compress: bool,
    messages: Vec<u8>,
}

impl HashiCorpCodec {
    /// A codec with the settings of a node. `salt` is a random number, drawn at each start.
    pub fn new(config: &Config, keys: &[Key], salt: u64) -> Self {
        Self {
            encryption: HashiCorpEncryption::new(keys, salt),
            version: EncryptionVersion::of(config.hashicorp_protocol),
            // All nodes of a cluster of version 5 understand checksums.
            checksum: config.packet_checksum && config.hashicorp_protocol >= 5,
            compress: config.compress_packets,
            messages: Vec::new(),
        }
    }

    /// Replaces the salt.
    pub fn set_salt(&mut self, salt: u64) {
        self.encryption.set_salt(salt);
    }

    /// Replaces the keys.
    pub fn set_keys(&mut self, keys: &[Key]) {
        self.encryption.set_keys(keys);
    }

    /// Most bytes around the messages of a packet, apart from the label.
    pub fn overhead(&self) -> usize {
        // A compound has its kind in front of the count.
        1 + CRC + 1 + overhead(self.version)
    }

    /// Writes the packet around `body`, which is a count and messages, into `out`.
    ///
    /// # Errors
    /// [`WireError::Seal`] if it cannot be encrypted.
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

    /// Reads the messages of a packet into `body`, as a count and messages, and returns whether
    /// they were encrypted. If something behind complete messages is broken, `body` has a byte too
    /// many.
    ///
    /// # Errors
    /// The reason why the whole packet is dropped.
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
            // A replay is dropped even where plain packets are accepted.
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

    /// A message as it goes over a stream that was dialled with that label.
    ///
    /// # Errors
    /// [`WireError::TooLong`], [`WireError::Seal`].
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
        let mut out = Vec::with_capacity(SEALED_HEAD + message.len() + overhead(self.version));
        out.resize(SEALED_HEAD, 0);
        out.extend_from_slice(&message);
        // The length is authenticated, so it must be known first.
        let sealed = self.version.sealed_len(message.len());
        let len = u32::try_from(sealed).map_err(|_| WireError::TooLong)?;
        out[0] = kind::ENCRYPT;
        out[1..SEALED_HEAD].copy_from_slice(&len.to_be_bytes());
        let around = [&out[..SEALED_HEAD], label].concat();
        self.encryption.seal(self.version, &around, SEALED_HEAD, &mut out).ok_or(WireError::Seal)?;
        Ok(out)
    }

    /// The message in the bytes received from a stream, of at most `max` bytes, and whether it was
    /// encrypted.
    ///
    /// # Errors
    /// The reason why it is dropped.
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
                let (head, rest) = bytes.split_at_mut_checked(SEALED_HEAD).ok_or(WireError::Truncated)?;
                self.encryption.open(&[head, label].concat(), rest)?
            }
        };
        let message = expanded(message, max)?.into_owned();
        if message.is_empty() { Err(WireError::Empty) } else { Ok((message, sealed)) }
    }
}
