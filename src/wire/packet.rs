//! The packet codec: it puts a node's label, encryption, checksum and compression around the
//! messages that it sends, and checks and removes those of received packets. It begins and admits
//! streams by the same rules.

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

/// The length up to which a node can change its label at run time, if none of its first labels is
/// longer.
pub const SPARE_LABEL: usize = 32;

/// Labels at most that a node accepts besides its own.
pub const MAX_LABELS: usize = 16;

/// The labels of a node: its own, and others that it accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Labels {
    /// The label that it sends; an empty one is none.
    pub own: String,
    /// Other labels that it accepts.
    pub accepted: Vec<String>,
}

impl Labels {
    /// The label `own` alone.
    pub fn new(own: impl Into<String>) -> Self {
        Self { own: own.into(), accepted: Vec::new() }
    }

    /// Checks that no label is too long, and that there are not too many.
    ///
    /// # Errors
    /// [`ConfigError`] names the field.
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

    /// Whether packets and streams with that label are accepted.
    pub fn hears(&self, label: &[u8]) -> bool {
        self.own.as_bytes() == label || self.accepted.iter().any(|accepted| accepted.as_bytes() == label)
    }

    /// The length of the longest label.
    pub fn longest(&self) -> usize {
        self.accepted.iter().map(String::len).max().unwrap_or(0).max(self.own.len())
    }
}

/// The content of a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unwrapped<'a> {
    /// A count and the messages: see [`PacketMessages`](packing::PacketMessages).
    pub body: &'a [u8],
    /// Who encrypted it, if it was encrypted.
    pub sealed: Option<PacketOrigin>,
}

/// The first bytes of a stream that a node dials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamPreamble {
    /// Without encryption. The stream's kind follows these bytes.
    Plain(Vec<u8>),
    /// On HashiCorp's wire, where each message has its kind and is encrypted by itself.
    HashiCorp,
    /// With encryption. The other end answers with its share of the key, then the kind follows in
    /// the first record.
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
    /// The codec of HashiCorp's wire, on that wire alone.
    hashicorp: Option<HashiCorpCodec>,
}

impl PacketCodec {
    /// A codec with the settings of a node. `ring` holds its keys; a node without a keyring never
    /// gets one later.
    ///
    /// # Errors
    /// [`Labels::check`].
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

    /// Sets the random number at which nonces start, on a wire that [needs
    /// one](Wire::has_random_nonces).
    pub fn salted(mut self, salt: u64) -> Self {
        if let Some(hashicorp) = &mut self.hashicorp {
            hashicorp.set_salt(salt);
        }
        self
    }

    /// Replaces the labels, the keys and the encryption mode.
    ///
    /// # Errors
    /// [`Labels::check`]; then nothing has changed.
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

    /// Most bytes around the body of a packet.
    pub fn overhead(&self) -> usize {
        self.overhead
    }

    /// Fewest bytes around the body of a packet: its header, and what encryption or the checksum adds.
    pub fn least_overhead(&self) -> usize {
        let seal = match self.seals_out() {
            true => SEAL_HEAD + TAG,
            false if self.checksum => CRC,
            false => 0,
        };
        self.envelope.len() + seal
    }

    /// Whether outgoing packets are encrypted.
    pub fn seals_out(&self) -> bool {
        self.encryption.has_key() && self.mode >= EncryptionMode::Outgoing
    }

    /// Whether received packets must be encrypted.
    pub fn requires_seals(&self) -> bool {
        self.encryption.has_key() && self.mode == EncryptionMode::Required
    }

    /// Whether this node has a key and accepts packets without encryption all the same.
    pub fn is_open(&self) -> bool {
        self.encryption.has_key() && self.mode != EncryptionMode::Required
    }

    /// The packet encryption.
    pub fn seals(&mut self) -> &mut Encryption {
        &mut self.encryption
    }

    /// Writes the packet around `body` into `out`. `own` is this node's instance, `to` that of the
    /// receiver, if it is known.
    ///
    /// # Errors
    /// [`WireError::Seal`] if it cannot be encrypted.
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

    /// Checks a received packet and decrypts it in place; `runs` lists the instances of the members.
    ///
    /// # Errors
    /// The reason why it is dropped.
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
            // The wire says neither by whom nor for whom.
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

    /// Whether a packet that [does not decrypt](WireError::Seal) does so for that instance, usually
    /// an earlier one of this node. Its content is not to be used.
    pub fn is_for(&self, run: u64, packet: &mut [u8]) -> bool {
        let head = PacketHeader::of(packet).ok().filter(|head| head.flags & SEALED != 0).map(|head| head.len);
        self.hashicorp.is_none() && head.is_some_and(|head| self.encryption.is_for(run, head, packet))
    }

    /// Begins a stream to dial, encrypted if outgoing packets are.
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

    /// Begins a stream that is always encrypted, with the key of that id and perhaps another label
    /// than this node's.
    pub fn open_sealed(&mut self, own: u64, key: KeyId, label: Option<&Envelope>) -> StreamPreamble {
        let mut head = Vec::new();
        label.unwrap_or(&self.envelope).begin(SEALED, &mut head);
        let opening = Opening { key, half: self.encryption.half(own) };
        head.extend_from_slice(&opening.to_bytes());
        StreamPreamble::Sealed(head, opening)
    }

    /// A message as it goes over a stream of HashiCorp's wire that was dialled with that label.
    ///
    /// # Errors
    /// [`WireError::TooLong`], [`WireError::Seal`], [`WireError::Foreign`] on any other wire.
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

    /// The message in the bytes received from such a stream, of at most `max` bytes, and whether it
    /// was encrypted.
    ///
    /// # Errors
    /// The reason why it is dropped.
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

    /// The label that this node sends.
    pub fn label(&self) -> &str {
        &self.labels.own
    }

    /// Whether packets and streams with that label are accepted.
    pub fn hears(&self, label: &[u8]) -> bool {
        self.labels.hears(label)
    }

    /// Decides whether a stream with that header is served, and returns whether it is encrypted.
    ///
    /// # Errors
    /// [`WireError::Label`], [`WireError::Unsealed`], [`WireError::Flags`], [`WireError::Sealed`].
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
