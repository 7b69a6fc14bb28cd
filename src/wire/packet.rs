//! The packet codec. It applies the label, encryption, checksum and compression to outgoing packets. It
//! verifies and removes these layers on incoming packets. Streams follow the same rules for labels and
//! encryption.
//!
//! The *label* is the cluster's name: nodes with different labels ignore each other. To *seal* means to
//! encrypt and authenticate. An *instance ID* is a random number that distinguishes the restarts of a node.
//! See [`header`] for the layout of a packet.
//!
//! [`PacketCodec`] implements the native format itself, and delegates the HashiCorp format to a `HashiCorpCodec`.

use self::header::{ADDRESSED, CHECKSUM, COMPRESSED, CRC, Envelope, PacketHeader, SEALED, strip_checksum};
use super::encryption::{Encryption, Opening, PacketOrigin, SEAL_HEAD, TAG};
use super::hashicorp::packet::{EncryptionRule, HashiCorpCodec};
use super::{Wire, WireError, compression};
use crate::config::{Config, ConfigError};
use crate::keyring::{EncryptionMode, Key, KeyId};
use crate::membership::{NodeId, Versions};

pub mod header;
pub mod packing;

/// Minimum space reserved for the cluster label in each packet, in bytes. If a longer label is configured at
/// startup, that label's length is reserved instead. A label that is set at runtime must fit in the reserved
/// space.
pub const SPARE_LABEL: usize = 32;

/// Maximum number of labels that a node accepts in addition to its own.
pub(crate) const MAX_LABELS: usize = 16;

/// Size of a packet header without the label's text, in bytes: the format byte, the label's marker and
/// length, and the flags.
const HEADER_WITHOUT_LABEL: usize = 4;

/// A node's own cluster label and the other labels that it accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Labels {
    /// The label of outgoing traffic. Empty for no label.
    pub own: String,
    /// The cluster labels that are accepted on incoming traffic in addition to `own`.
    pub accepted: Vec<String>,
}

impl Labels {
    /// Creates a label configuration that uses `own` for outgoing traffic and accepts no other label.
    pub fn new(own: impl Into<String>) -> Self {
        Self { own: own.into(), accepted: Vec::new() }
    }

    /// Checks the length and number of the labels.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the invalid field.
    pub fn check(&self) -> Result<(), ConfigError> {
        // Creating an envelope checks the length of its label.
        Envelope::new(&self.own)?;
        for label in &self.accepted {
            Envelope::new(label).map_err(|error| ConfigError { field: "accept_labels", ..error })?;
        }

        if self.accepted.len() > MAX_LABELS {
            let value = format!("{} labels", self.accepted.len());
            return Err(ConfigError::new("accept_labels", value, format!("at most {MAX_LABELS}")));
        }
        Ok(())
    }

    /// Returns whether packets and streams with this label are accepted.
    pub fn hears(&self, label: &[u8]) -> bool {
        self.own.as_bytes() == label || self.accepted.iter().any(|accepted| accepted.as_bytes() == label)
    }

    /// Returns the length of the longest label, in bytes.
    pub fn longest(&self) -> usize {
        let longest_accepted = self.accepted.iter().map(String::len).max().unwrap_or(0);
        longest_accepted.max(self.own.len())
    }
}

/// The content of a received packet, after decryption and decompression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unwrapped<'a> {
    /// The message count followed by the messages. See [`PacketMessages`](packing::PacketMessages).
    pub body: &'a [u8],
    /// The packet's origin, if the packet was encrypted.
    pub sealed: Option<PacketOrigin>,
}

/// The first bytes of an outbound stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamPreamble {
    /// The preamble of an unencrypted stream. The stream kind is sent after these bytes.
    Plain(Vec<u8>),
    /// A stream in the HashiCorp format. Each message on such a stream has its own kind byte and is encrypted
    /// separately.
    HashiCorp,
    /// The preamble of an encrypted stream. The peer responds with its contribution to the stream key. This
    /// node then sends the stream kind in the first encrypted record.
    Sealed(Vec<u8>, Opening),
}

/// The packet codec of a node.
#[derive(Debug)]
pub struct PacketCodec {
    envelope: Envelope,
    labels: Labels,
    mode: EncryptionMode,
    encryption: Encryption,
    adds_checksum: bool,
    compresses: bool,
    max_overhead: usize,
    /// A reused buffer for the body of the current packet, after compression or decompression.
    scratch: Vec<u8>,
    /// The HashiCorp codec, if the node uses that format.
    hashicorp: Option<HashiCorpCodec>,
}

impl PacketCodec {
    /// Creates a codec from a node's settings. `keyring` holds the node's encryption keys. If the node may
    /// install keys later, `keyring` must be `Some`, so that packets reserve space for the encryption
    /// overhead.
    ///
    /// # Errors
    /// Returns the error of [`Labels::check`].
    pub fn new(
        config: &Config,
        labels: Labels,
        keyring: Option<&[Key]>,
        mode: EncryptionMode,
    ) -> Result<Self, ConfigError> {
        labels.check()?;
        let keys = keyring.unwrap_or_default();
        let hashicorp = match config.wire {
            Wire::Native => None,
            // `salted` sets the real salt.
            Wire::HashiCorp => Some(HashiCorpCodec::new(config, keys, 0)),
        };

        let reserved_label_len = labels.longest().max(SPARE_LABEL);
        let body_overhead = match &hashicorp {
            Some(hashicorp) => hashicorp.overhead(),
            // A packet has either encryption or a checksum, and encryption has the larger overhead.
            None if keyring.is_some() => SEAL_HEAD + TAG,
            None if config.packet_checksum => CRC,
            None => 0,
        };

        Ok(Self {
            envelope: Envelope::new(&labels.own)?,
            labels,
            mode,
            encryption: Encryption::new(keys),
            adds_checksum: config.packet_checksum,
            compresses: config.compress_packets,
            max_overhead: HEADER_WITHOUT_LABEL + reserved_label_len + body_overhead,
            scratch: Vec::new(),
            hashicorp,
        })
    }

    /// Sets the random nonce prefix, for formats that [require it](Wire::has_random_nonces).
    pub fn salted(mut self, salt: u64) -> Self {
        if let Some(hashicorp) = &mut self.hashicorp {
            hashicorp.set_salt(salt);
        }
        self
    }

    /// Replaces the labels, the keys and the encryption mode.
    ///
    /// # Errors
    /// Returns the error of [`Labels::check`], and leaves the codec unchanged.
    pub fn change(&mut self, labels: Labels, keys: &[Key], mode: EncryptionMode) -> Result<(), ConfigError> {
        labels.check()?;
        self.envelope = Envelope::new(&labels.own)?;
        self.labels = labels;

        self.mode = mode;
        self.encryption.set_keys(keys);
        if let Some(hashicorp) = &mut self.hashicorp {
            hashicorp.set_keys(keys);
        }
        Ok(())
    }

    /// Returns the maximum overhead of a packet, in bytes.
    pub fn overhead(&self) -> usize {
        self.max_overhead
    }

    /// Returns the minimum overhead of a packet in bytes: the header, plus the encryption or checksum
    /// overhead.
    pub fn least_overhead(&self) -> usize {
        let body_overhead = if self.seals_out() {
            SEAL_HEAD + TAG
        } else if self.adds_checksum {
            CRC
        } else {
            0
        };
        self.envelope.len() + body_overhead
    }

    /// Returns whether outgoing packets are encrypted.
    pub fn seals_out(&self) -> bool {
        self.encryption.has_key() && self.mode >= EncryptionMode::Outgoing
    }

    /// Returns whether incoming packets must be encrypted.
    pub fn requires_seals(&self) -> bool {
        self.encryption.has_key() && self.mode == EncryptionMode::Required
    }

    /// Returns [`requires_seals`](Self::requires_seals) in the form that the HashiCorp codec takes.
    #[inline]
    fn encryption_rule(&self) -> EncryptionRule {
        if self.requires_seals() { EncryptionRule::Only } else { EncryptionRule::Or }
    }

    /// Returns whether this node has a key but still accepts unencrypted packets.
    pub fn is_open(&self) -> bool {
        self.encryption.has_key() && self.mode != EncryptionMode::Required
    }

    /// Returns the packet encryption state.
    pub fn seals(&mut self) -> &mut Encryption {
        &mut self.encryption
    }

    /// Writes a packet containing `body` to `out`. `receiver` is the receiver's instance ID, if known.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if encryption fails.
    pub fn wrap(
        &mut self,
        local_instance: u64,
        receiver: Option<u64>,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        self.wrap_for(local_instance, receiver, None, body, out)
    }

    /// Like [`wrap`](Self::wrap), but also takes the receiver's versions, if known. In HashiCorp's format, they decide
    /// whether the packet gets a checksum.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if encryption fails.
    pub fn wrap_for(
        &mut self,
        local_instance: u64,
        receiver: Option<u64>,
        receiver_versions: Option<Versions>,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let should_encrypt = self.seals_out();
        if let Some(hashicorp) = &mut self.hashicorp {
            return hashicorp.wrap(receiver_versions, self.labels.own.as_bytes(), should_encrypt, body, out);
        }
        out.clear();

        self.scratch.clear();
        let is_compressed = self.compresses && compression::pack(body, &mut self.scratch);
        let body = if is_compressed { &self.scratch[..] } else { body };
        let compressed_flag = if is_compressed { COMPRESSED } else { 0 };

        if should_encrypt {
            let addressed_flag = if receiver.is_some() { ADDRESSED } else { 0 };
            self.envelope.write(SEALED | addressed_flag | compressed_flag, out);
            let header_len = out.len();
            out.extend_from_slice(body);
            return self.encryption.seal(local_instance, receiver, header_len, out).ok_or(WireError::Seal);
        }

        if self.adds_checksum {
            self.envelope.write(CHECKSUM | compressed_flag, out);
            out.extend_from_slice(&crc32fast::hash(body).to_le_bytes());
        } else {
            self.envelope.write(compressed_flag, out);
        }
        out.extend_from_slice(body);
        Ok(())
    }

    /// Validates an incoming packet and decrypts it in place. The callback `list_members` enumerates the
    /// instance IDs of the cluster's members.
    ///
    /// # Errors
    /// Returns the reason if the packet must be dropped.
    pub fn unwrap<'a>(
        &'a mut self,
        local_instance: u64,
        packet: &'a mut [u8],
        list_members: impl FnOnce(&mut dyn FnMut(u64)),
    ) -> Result<Unwrapped<'a>, WireError> {
        let rule = self.encryption_rule();
        if let Some(hashicorp) = &mut self.hashicorp {
            let accepts_label = |label: &[u8]| self.labels.hears(label);
            let is_encrypted = hashicorp.unwrap(packet, accepts_label, rule, &mut self.scratch)?;
            // This format identifies neither the sender nor the receiver. `addressed` is still true, because the
            // transport would otherwise treat every encrypted packet as replayable.
            let anonymous = PacketOrigin { by: NodeId::ANY_RUN, addressed: true };
            return Ok(Unwrapped { body: &self.scratch, sealed: is_encrypted.then_some(anonymous) });
        }

        let PacketHeader { label, flags, len: header_len } = PacketHeader::of(packet)?;
        if !self.labels.hears(label) {
            return Err(WireError::Label);
        }

        let (origin, body) = if flags & SEALED != 0 {
            let is_addressed = flags & ADDRESSED != 0;
            let origin =
                self.encryption.open(local_instance, is_addressed, header_len, packet, list_members)?;
            let plaintext = &packet[header_len + SEAL_HEAD..packet.len() - TAG];
            (Some(origin), plaintext)
        } else if self.requires_seals() {
            return Err(WireError::Unsealed);
        } else if flags & CHECKSUM != 0 {
            (None, strip_checksum(&packet[header_len..])?)
        } else {
            (None, &packet[header_len..])
        };

        if flags & COMPRESSED == 0 {
            return Ok(Unwrapped { body, sealed: origin });
        }
        self.scratch.clear();
        compression::unpack(body, &mut self.scratch)?;
        Ok(Unwrapped { body: &self.scratch, sealed: origin })
    }

    /// Returns whether `packet` was encrypted for the instance ID `instance`. Call this for a packet that
    /// [failed to decrypt](WireError::Seal), typically to recognize packets that were meant for this node
    /// before it restarted.
    ///
    /// The packet's content must not be used after this call.
    pub fn is_for(&self, instance: u64, packet: &mut [u8]) -> bool {
        if self.hashicorp.is_some() {
            return false;
        }
        let Ok(PacketHeader { flags, len: header_len, .. }) = PacketHeader::of(packet) else { return false };
        flags & SEALED != 0 && self.encryption.is_for(instance, header_len, packet)
    }

    /// Returns the first bytes to send on an outbound stream. The stream is encrypted if this node encrypts
    /// its outgoing packets.
    pub fn open_stream(&mut self, local_instance: u64) -> StreamPreamble {
        if self.hashicorp.is_some() {
            return StreamPreamble::HashiCorp;
        }
        if self.seals_out()
            && let Some(key) = self.encryption.primary()
        {
            return self.open_sealed(local_instance, key, None);
        }

        let no_flags = 0;
        let mut preamble = Vec::new();
        self.envelope.write(no_flags, &mut preamble);
        StreamPreamble::Plain(preamble)
    }

    /// Returns the preamble of an encrypted outbound stream. The stream uses `key`, regardless of this node's
    /// encryption mode. `label` overrides this node's label.
    pub fn open_sealed(
        &mut self,
        local_instance: u64,
        key: KeyId,
        label: Option<&Envelope>,
    ) -> StreamPreamble {
        let envelope = label.unwrap_or(&self.envelope);
        let mut preamble = Vec::new();
        envelope.write(SEALED, &mut preamble);

        let key_share = self.encryption.half(local_instance);
        let opening = Opening { key, half: key_share };
        preamble.extend_from_slice(&opening.to_bytes());
        StreamPreamble::Sealed(preamble, opening)
    }

    /// Encodes a message for a HashiCorp-format stream that was opened with `label`.
    ///
    /// # Errors
    /// Returns [`WireError::TooLong`] or [`WireError::Seal`], or [`WireError::Foreign`] if the node uses the
    /// native format.
    pub fn wrap_message(
        &mut self,
        label: &[u8],
        should_compress: bool,
        message: Vec<u8>,
    ) -> Result<Vec<u8>, WireError> {
        let should_encrypt = self.seals_out();
        let hashicorp = self.hashicorp.as_mut().ok_or(WireError::Foreign)?;
        hashicorp.wrap_message(label, should_encrypt, should_compress, message)
    }

    /// Decodes a message of at most `max_size` bytes from a HashiCorp-format stream. Returns the message and
    /// whether it was encrypted.
    ///
    /// # Errors
    /// Returns the reason if the message must be dropped.
    pub fn unwrap_message(
        &mut self,
        label: &[u8],
        bytes: Vec<u8>,
        max_size: usize,
    ) -> Result<(Vec<u8>, bool), WireError> {
        let rule = self.encryption_rule();
        let hashicorp = self.hashicorp.as_mut().ok_or(WireError::Foreign)?;
        hashicorp.unwrap_message(label, rule, bytes, max_size)
    }

    /// Returns the label of outgoing traffic.
    pub fn label(&self) -> &str {
        &self.labels.own
    }

    /// Returns whether packets and streams with this label are accepted.
    pub fn hears(&self, label: &[u8]) -> bool {
        self.labels.hears(label)
    }

    /// Checks the header of an inbound stream, and returns whether the stream is encrypted.
    ///
    /// # Errors
    /// Returns [`WireError::Label`], [`WireError::Unsealed`], [`WireError::Flags`] or [`WireError::Sealed`]
    /// if the stream must be rejected.
    pub fn admit_stream(&self, header: PacketHeader<'_>) -> Result<bool, WireError> {
        if !self.labels.hears(header.label) {
            return Err(WireError::Label);
        }
        match header.flags {
            0 if self.requires_seals() => Err(WireError::Unsealed),
            0 => Ok(false),
            SEALED if self.encryption.has_key() => Ok(true),
            SEALED => Err(WireError::Sealed),
            _ => Err(WireError::Flags),
        }
    }
}

#[cfg(test)]
mod tests;
