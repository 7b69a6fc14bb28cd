//! The packet codec. It applies the label, encryption, checksum and compression to outgoing packets. It
//! verifies and removes these layers on incoming packets. Streams follow the same rules for labels and
//! encryption.

use self::header::{ADDRESSED, CHECKSUM, COMPRESSED, CRC, Envelope, PacketHeader, SEALED, checked};
use super::encryption::{Encryption, Opening, PacketOrigin, SEAL_HEAD, TAG};
use super::hashicorp::packet::{EncryptionRule, HashiCorpCodec};
use super::{Wire, WireError, compression};
use crate::config::{Config, ConfigError};
use crate::keyring::{EncryptionMode, Key, KeyId};
use crate::membership::NodeId;

old_names!(wire::packet);

pub mod header;
pub mod packing;

/// Minimum space reserved for the cluster label in each packet, in bytes. If a longer label is configured at
/// startup, that label's length is reserved instead. A label that is set at runtime must fit in the reserved
/// space.
pub const SPARE_LABEL: usize = 32;

/// Maximum number of labels that a node accepts in addition to its own.
pub const MAX_LABELS: usize = 16;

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
        self.accepted.iter().map(String::len).max().unwrap_or(0).max(self.own.len())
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
    checksum: bool,
    compress: bool,
    overhead: usize,
    packing: Vec<u8>,
    /// The HashiCorp codec, if the node uses that format.
    hashicorp: Option<HashiCorpCodec>,
}

impl PacketCodec {
    /// Creates a codec from a node's settings. `ring` holds the node's encryption keys. If the node may
    /// install keys later, `ring` must be `Some`, so that packets reserve space for the encryption overhead.
    ///
    /// # Errors
    /// Returns the error of [`Labels::check`].
    pub fn new(
        config: &Config,
        labels: Labels,
        ring: Option<&[Key]>,
        mode: EncryptionMode,
    ) -> Result<Self, ConfigError> {
        labels.check()?;
        let label = labels.longest().max(SPARE_LABEL) + 2;
        let checksum = if config.packet_checksum { CRC } else { 0 };
        let around = if ring.is_some() { SEAL_HEAD + TAG } else { checksum };
        let hashicorp = (config.wire == Wire::HashiCorp)
            .then(|| HashiCorpCodec::new(config, ring.unwrap_or_default(), 0));
        let around = hashicorp.as_ref().map_or(around, HashiCorpCodec::overhead);
        Ok(Self {
            envelope: Envelope::new(&labels.own)?,
            labels,
            mode,
            encryption: Encryption::new(ring.unwrap_or_default()),
            checksum: config.packet_checksum,
            compress: config.compress_packets,
            overhead: 2 + label + around,
            packing: Vec::new(),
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
        (self.labels, self.mode) = (labels, mode);
        self.encryption.set_keys(keys);
        if let Some(hashicorp) = &mut self.hashicorp {
            hashicorp.set_keys(keys);
        }
        Ok(())
    }

    /// Returns the maximum overhead of a packet, in bytes.
    pub fn overhead(&self) -> usize {
        self.overhead
    }

    /// Returns the minimum overhead of a packet in bytes: the header, plus the encryption or checksum
    /// overhead.
    pub fn least_overhead(&self) -> usize {
        let seal = match self.seals_out() {
            true => SEAL_HEAD + TAG,
            false if self.checksum => CRC,
            false => 0,
        };
        self.envelope.len() + seal
    }

    /// Returns whether outgoing packets are encrypted.
    pub fn seals_out(&self) -> bool {
        self.encryption.has_key() && self.mode >= EncryptionMode::Outgoing
    }

    /// Returns whether incoming packets must be encrypted.
    pub fn requires_seals(&self) -> bool {
        self.encryption.has_key() && self.mode == EncryptionMode::Required
    }

    /// Returns whether this node has a key but still accepts unencrypted packets.
    pub fn is_open(&self) -> bool {
        self.encryption.has_key() && self.mode != EncryptionMode::Required
    }

    /// Returns the packet encryption state.
    pub fn seals(&mut self) -> &mut Encryption {
        &mut self.encryption
    }

    /// Writes a packet containing `body` to `out`. `own` is this node's instance ID, and `to` is the
    /// receiver's instance ID, if known.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if encryption fails.
    pub fn wrap(
        &mut self,
        own: u64,
        to: Option<u64>,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let seals_out = self.seals_out();
        if let Some(hashicorp) = &mut self.hashicorp {
            return hashicorp.wrap(self.labels.own.as_bytes(), seals_out, body, out);
        }
        out.clear();
        self.packing.clear();
        let packed = self.compress && compression::pack(body, &mut self.packing);
        let (body, compressed) = if packed { (&self.packing[..], COMPRESSED) } else { (body, 0) };
        if seals_out {
            let addressed = if to.is_some() { ADDRESSED } else { 0 };
            self.envelope.begin(SEALED | addressed | compressed, out);
            let head = out.len();
            out.extend_from_slice(body);
            return self.encryption.seal(own, to, head, out).ok_or(WireError::Seal);
        }
        if self.checksum {
            self.envelope.begin(CHECKSUM | compressed, out);
            out.extend_from_slice(&crc32fast::hash(body).to_le_bytes());
        } else {
            self.envelope.begin(compressed, out);
        }
        out.extend_from_slice(body);
        Ok(())
    }

    /// Validates an incoming packet and decrypts it in place. The callback `runs` enumerates the instance IDs
    /// of the cluster's members.
    ///
    /// # Errors
    /// Returns the reason if the packet must be dropped.
    pub fn unwrap<'a>(
        &'a mut self,
        own: u64,
        packet: &'a mut [u8],
        runs: impl FnOnce(&mut dyn FnMut(u64)),
    ) -> Result<Unwrapped<'a>, WireError> {
        let taken = if self.requires_seals() { EncryptionRule::Only } else { EncryptionRule::Or };
        if let Some(hashicorp) = &mut self.hashicorp {
            let hears = |label: &[u8]| self.labels.hears(label);
            let sealed = hashicorp.unwrap(packet, hears, taken, &mut self.packing)?;
            // This format identifies neither the sender nor the receiver.
            let by_somebody = PacketOrigin { by: NodeId::ANY_RUN, addressed: true };
            return Ok(Unwrapped { body: &self.packing, sealed: sealed.then_some(by_somebody) });
        }
        let PacketHeader { label, flags, len } = PacketHeader::of(packet)?;
        if !self.labels.hears(label) {
            return Err(WireError::Label);
        }
        let (sealed, body) = if flags & SEALED != 0 {
            let sealed = self.encryption.open(own, flags & ADDRESSED != 0, len, packet, runs)?;
            (Some(sealed), &packet[len + SEAL_HEAD..packet.len() - TAG])
        } else if self.requires_seals() {
            return Err(WireError::Unsealed);
        } else if flags & CHECKSUM != 0 {
            (None, checked(&packet[len..])?)
        } else {
            (None, &packet[len..])
        };
        if flags & COMPRESSED == 0 {
            return Ok(Unwrapped { body, sealed });
        }
        self.packing.clear();
        compression::unpack(body, &mut self.packing)?;
        Ok(Unwrapped { body: &self.packing, sealed })
    }

    /// Returns whether `packet` was encrypted for the instance ID `run`. Call this for a packet that [failed
    /// to decrypt](WireError::Seal), typically to recognize packets that were meant for this node before it
    /// restarted.
    ///
    /// The packet's content must not be used after this call.
    pub fn is_for(&self, run: u64, packet: &mut [u8]) -> bool {
        let head = PacketHeader::of(packet).ok().filter(|head| head.flags & SEALED != 0).map(|head| head.len);
        self.hashicorp.is_none() && head.is_some_and(|head| self.encryption.is_for(run, head, packet))
    }

    /// Returns the first bytes to send on an outbound stream. The stream is encrypted if this node encrypts
    /// its outgoing packets.
    pub fn open_stream(&mut self, own: u64) -> StreamPreamble {
        if self.hashicorp.is_some() {
            return StreamPreamble::HashiCorp;
        }
        if self.seals_out()
            && let Some(key) = self.encryption.primary()
        {
            return self.open_sealed(own, key, None);
        }
        let mut head = Vec::new();
        self.envelope.begin(0, &mut head);
        StreamPreamble::Plain(head)
    }

    /// Returns the preamble of an encrypted outbound stream. The stream uses `key`, regardless of this node's
    /// encryption mode. `label` overrides this node's label.
    pub fn open_sealed(&mut self, own: u64, key: KeyId, label: Option<&Envelope>) -> StreamPreamble {
        let mut head = Vec::new();
        label.unwrap_or(&self.envelope).begin(SEALED, &mut head);
        let opening = Opening { key, half: self.encryption.half(own) };
        head.extend_from_slice(&opening.to_bytes());
        StreamPreamble::Sealed(head, opening)
    }

    /// Encodes a message for a HashiCorp-format stream that was opened with `label`.
    ///
    /// # Errors
    /// Returns [`WireError::TooLong`] or [`WireError::Seal`], or [`WireError::Foreign`] if the node uses the
    /// native format.
    pub fn wrap_message(
        &mut self,
        label: &[u8],
        compress: bool,
        message: Vec<u8>,
    ) -> Result<Vec<u8>, WireError> {
        let seal = self.seals_out();
        let hashicorp = self.hashicorp.as_mut().ok_or(WireError::Foreign)?;
        hashicorp.wrap_message(label, seal, compress, message)
    }

    /// Decodes a message of at most `max` bytes from a HashiCorp-format stream. Returns the message and
    /// whether it was encrypted.
    ///
    /// # Errors
    /// Returns the reason if the message must be dropped.
    pub fn unwrap_message(
        &mut self,
        label: &[u8],
        bytes: Vec<u8>,
        max: usize,
    ) -> Result<(Vec<u8>, bool), WireError> {
        let taken = if self.requires_seals() { EncryptionRule::Only } else { EncryptionRule::Or };
        let hashicorp = self.hashicorp.as_mut().ok_or(WireError::Foreign)?;
        hashicorp.unwrap_message(label, taken, bytes, max)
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
    pub fn admit_stream(&self, head: PacketHeader<'_>) -> Result<bool, WireError> {
        if !self.labels.hears(head.label) {
            return Err(WireError::Label);
        }
        match head.flags {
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
