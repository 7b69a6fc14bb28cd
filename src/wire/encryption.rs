//! AES-GCM encryption of packets and streams. Each node instance and each stream has its own key, derived
//! from the cluster key. An *instance* (or *run*) is one start of a node, and has a random ID. To *seal*
//! means to encrypt and authenticate, and to *open* means to verify and decrypt.
//!
//! ```text
//! packet:  … flags  key id (4)  instance (8)  counter (8)   encrypted body   tag (16)
//! ```
//!
//! # Packets
//!
//! The packet key is derived from the cluster key and the sender's instance ID (HKDF, RFC 5869). The nonce is
//! the sender's counter, so no two packets in a cluster share both key and nonce.
//!
//! The associated data covers everything before the body, plus the receiver's instance ID. A packet therefore
//! fails authentication at any other node. It also fails at the intended receiver once that node has
//! restarted. A [`ReplayWindow`] rejects the remaining replays. An attacker can still delay a packet until
//! the sender has encrypted [`WINDOW`] further packets.
//!
//! # Streams
//!
//! The derivation of a stream key includes the cluster label. It also includes the instance ID and counter of
//! each end. A recorded stream therefore cannot be replayed or used with another label. A stream is split
//! into records. Each direction numbers its records separately, and a record's number is its nonce.
//!
//! The instance ID and counter that one end contributes are its [`KeyShare`], also called its *half*. The
//! initiator sends its share in an [`Opening`], together with the key ID. The encryption header of a packet
//! has the same three fields, so it is encoded as an [`Opening`] too.

use std::cmp::Reverse;

use aes_gcm::aead::AeadInOut;
use aes_gcm::aes::cipher::typenum::U12;
use aes_gcm::aes::{Aes128, Aes192, Aes256};
use aes_gcm::{AesGcm, KeyInit, Nonce, Tag};
use hkdf::Hkdf;
use sha2::Sha256;
use smallvec::SmallVec;
use zeroize::Zeroizing;

use super::WireError;
use crate::internal::SortedMap;
use crate::keyring::{Key, KeyId};

mod replay;

pub use replay::{ReplayWindow, WINDOW};

/// Size of the encryption header that precedes an encrypted body, in bytes.
pub const SEAL_HEAD: usize = 20;

/// Size of the authentication tag that follows an encrypted body, in bytes.
pub const TAG: usize = 16;

/// Maximum plaintext size of a stream record, in bytes.
pub const MAX_RECORD: usize = 16 * 1024;

/// Maximum number of replay windows for senders outside the cluster.
const MAX_UNKNOWN_SENDERS: usize = 1024;

/// Size of a key ID in the encryption header, in bytes.
const KEY_ID_LEN: usize = 4;

/// Key material, with space for the longest key. A shorter key uses the first bytes.
type DerivedKey = Zeroizing<[u8; 32]>;

/// An initialized AES-GCM cipher.
pub(super) enum Cipher {
    Aes128(Box<AesGcm<Aes128, U12>>),
    Aes192(Box<AesGcm<Aes192, U12>>),
    Aes256(Box<AesGcm<Aes256, U12>>),
}

impl Cipher {
    pub(super) fn new(key: &[u8]) -> Option<Self> {
        let cipher = match key.len() {
            16 => Self::Aes128(Box::new(AesGcm::new_from_slice(key).ok()?)),
            24 => Self::Aes192(Box::new(AesGcm::new_from_slice(key).ok()?)),
            _ => Self::Aes256(Box::new(AesGcm::new_from_slice(key).ok()?)),
        };
        Some(cipher)
    }

    /// Encrypts `body` in place and returns the tag, which also authenticates the `associated` data.
    pub(super) fn seal(&self, nonce: [u8; 12], associated: &[u8], body: &mut [u8]) -> Option<[u8; TAG]> {
        let nonce = Nonce::from(nonce);
        let body = body.into();
        let tag = match self {
            Self::Aes128(cipher) => cipher.encrypt_inout_detached(&nonce, associated, body),
            Self::Aes192(cipher) => cipher.encrypt_inout_detached(&nonce, associated, body),
            Self::Aes256(cipher) => cipher.encrypt_inout_detached(&nonce, associated, body),
        };
        tag.ok().map(Into::into)
    }

    /// Decrypts `body` in place and returns whether the tag is valid. Leaves `body` unchanged on failure.
    pub(super) fn open(&self, nonce: [u8; 12], associated: &[u8], body: &mut [u8], tag: [u8; TAG]) -> bool {
        let nonce = Nonce::from(nonce);
        let body = body.into();
        let tag = Tag::from(tag);
        let result = match self {
            Self::Aes128(cipher) => cipher.decrypt_inout_detached(&nonce, associated, body, &tag),
            Self::Aes192(cipher) => cipher.decrypt_inout_detached(&nonce, associated, body, &tag),
            Self::Aes256(cipher) => cipher.decrypt_inout_detached(&nonce, associated, body, &tag),
        };
        result.is_ok()
    }
}

/// A cluster key from which packet and stream keys are derived.
struct ClusterKey {
    id: KeyId,
    /// The length of this key and of the keys derived from it, in bytes.
    len: usize,
    hkdf: Hkdf<Sha256>,
}

impl ClusterKey {
    fn new(key: &Key) -> Self {
        Self { id: key.id(), len: key.as_bytes().len(), hkdf: key.root() }
    }

    fn derive(&self, info: &[&[u8]]) -> Option<DerivedKey> {
        let mut derived = Zeroizing::new([0; 32]);
        self.hkdf.expand_multi_info(info, &mut derived[..self.len]).ok()?;
        Some(derived)
    }

    /// Derives the key for the packets that the instance `sender` sends.
    fn derive_packet_key(&self, sender: u64) -> Option<DerivedKey> {
        self.derive(&[b"packets", &sender.to_le_bytes()])
    }

    /// Creates the cipher for a key that was derived from this key.
    #[inline]
    fn cipher(&self, derived: &DerivedKey) -> Option<Cipher> {
        Cipher::new(&derived[..self.len])
    }
}

/// The first byte of a nonce, which separates packets and the two directions of a stream.
#[derive(Clone, Copy)]
enum NoncePrefix {
    Packet = 0,
    FromDialler = 1,
    FromAcceptor = 2,
}

fn nonce(prefix: NoncePrefix, counter: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[0] = prefix as u8;
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    nonce
}

/// The derived key and replay window of one sending instance.
struct Sender {
    /// The cluster key from which `packet_key` was derived.
    key_id: KeyId,
    packet_key: DerivedKey,
    window: ReplayWindow,
    /// The value of `Encryption::packets_opened` when this sender's latest packet was decrypted. Used to
    /// evict the least recently used senders.
    last_used: u64,
}

/// The result of authenticating a packet. It identifies the sender, and indicates whether the packet was
/// addressed specifically to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketOrigin {
    /// The instance ID of the sender.
    pub by: u64,
    /// Whether the packet was encrypted for this instance only. This is `false` if the sender did not know
    /// the receiver's instance ID.
    pub addressed: bool,
}

/// A node's packet encryption state, with a replay window for each sender.
pub struct Encryption {
    /// The installed keys, starting with the primary key.
    keys: Vec<ClusterKey>,
    /// This node's instance ID and the cipher for its outgoing packets. The cipher's key is derived from the
    /// primary key.
    outgoing: Option<(u64, Cipher)>,
    nonce_counter: u64,
    /// The senders of received packets, by instance ID.
    senders: SortedMap<u64, Sender>,
    /// The number of cluster members in `senders`, as counted at the last eviction of replay windows.
    member_senders: usize,
    packets_opened: u64,
}

impl std::fmt::Debug for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encryption").field("senders", &self.senders.len()).finish_non_exhaustive()
    }
}

impl Encryption {
    /// Creates the encryption state from `keys`. The first key is the primary key. Without keys, nothing can
    /// be decrypted.
    pub fn new(keys: &[Key]) -> Self {
        Self {
            keys: keys.iter().map(ClusterKey::new).collect(),
            outgoing: None,
            nonce_counter: 0,
            senders: SortedMap::new(),
            member_senders: 0,
            packets_opened: 0,
        }
    }

    /// Replaces the keys. Replay windows and counters are kept.
    pub(crate) fn set_keys(&mut self, keys: &[Key]) {
        self.keys = keys.iter().map(ClusterKey::new).collect();
        self.outgoing = None;
    }

    /// Returns whether at least one key is installed.
    pub fn has_key(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns whether the key with this ID is installed.
    pub fn has(&self, id: KeyId) -> bool {
        self.find_key(id).is_some()
    }

    /// Returns the ID of the primary key.
    pub fn primary(&self) -> Option<KeyId> {
        self.keys.first().map(|key| key.id)
    }

    /// Increments this node's nonce counter and returns the new value. No value is returned twice.
    pub fn count(&mut self) -> u64 {
        self.nonce_counter += 1;
        self.nonce_counter
    }

    fn find_key(&self, id: KeyId) -> Option<&ClusterKey> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// Encrypts a packet in place. The first `header_len` bytes of `packet` stay in plaintext, and the
    /// remaining bytes are encrypted.
    ///
    /// `receiver` is the receiver's instance ID, or `None` if any node may decrypt the packet. Returns `None`
    /// if no key is installed.
    #[doc(alias = "encrypt")]
    pub fn seal(
        &mut self,
        local_instance: u64,
        receiver: Option<u64>,
        header_len: usize,
        packet: &mut Vec<u8>,
    ) -> Option<()> {
        let primary = self.keys.first()?;
        let needs_cipher = self.outgoing.as_ref().is_none_or(|(instance, _)| *instance != local_instance);
        if needs_cipher {
            let packet_key = primary.derive_packet_key(local_instance)?;
            self.outgoing = Some((local_instance, primary.cipher(&packet_key)?));
        }

        // A packet's encryption header has the same layout as the opening of a stream.
        let key_id = primary.id;
        let counter = self.count();
        let encryption_header =
            Opening { key: key_id, half: KeyShare { run: local_instance, number: counter } };
        let (_, cipher) = self.outgoing.as_ref()?;

        // Insert the encryption header before the body.
        let plaintext_end = packet.len();
        let body_start = header_len + SEAL_HEAD;
        packet.extend_from_slice(&[0; SEAL_HEAD]);
        packet.copy_within(header_len..plaintext_end, body_start);
        packet[header_len..body_start].copy_from_slice(&encryption_header.to_bytes());

        let (headers, body) = packet.split_at_mut(body_start);
        let tag = with_associated_data(headers, receiver, |associated| {
            cipher.seal(nonce(NoncePrefix::Packet, counter), associated, body)
        })?;
        packet.extend_from_slice(&tag);
        Some(())
    }

    /// Decrypts a packet in place and returns its origin. The plaintext body lies between the encryption
    /// header and the tag.
    ///
    /// `is_addressed` is whether the packet was encrypted for one receiver. The encryption header starts at
    /// offset `header_len`. `list_members` enumerates the instance IDs of the members, whose replay windows are never
    /// evicted. It is called only when a new sender arrives and the number of windows has reached its limit.
    ///
    /// # Errors
    /// Returns [`WireError::Sealed`] if the packet's key is not installed, and [`WireError::Seal`] if
    /// authentication fails. Can also return [`WireError::Replayed`], [`WireError::Reflected`] or
    /// [`WireError::Truncated`].
    pub fn open(
        &mut self,
        local_instance: u64,
        is_addressed: bool,
        header_len: usize,
        packet: &mut [u8],
        list_members: impl FnOnce(&mut dyn FnMut(u64)),
    ) -> Result<PacketOrigin, WireError> {
        let after_header = packet.get(header_len..).ok_or(WireError::Truncated)?;
        let encryption_header = after_header.first_chunk::<SEAL_HEAD>().ok_or(WireError::Truncated)?;
        let Opening { key: key_id, half } = Opening::read(*encryption_header);
        let KeyShare { run: sender_instance, number: counter } = half;

        let cluster_key = self.find_key(key_id).ok_or(WireError::Sealed)?;
        if sender_instance == local_instance {
            return Err(WireError::Reflected);
        }
        let known_sender = self.senders.get(&sender_instance);
        if known_sender.is_some_and(|sender| !sender.window.is_new(counter)) {
            return Err(WireError::Replayed);
        }

        // The cached key is outdated if the sender has switched to another cluster key.
        let packet_key = match known_sender {
            Some(sender) if sender.key_id == key_id => sender.packet_key.clone(),
            _ => cluster_key.derive_packet_key(sender_instance).ok_or(WireError::Seal)?,
        };
        let cipher = cluster_key.cipher(&packet_key).ok_or(WireError::Seal)?;

        let (headers, rest) = packet.split_at_mut(header_len + SEAL_HEAD);
        let (body, tag) = rest.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;
        let receiver = is_addressed.then_some(local_instance);
        let is_authentic = with_associated_data(headers, receiver, |associated| {
            cipher.open(nonce(NoncePrefix::Packet, counter), associated, body, *tag)
        });
        if !is_authentic {
            return Err(WireError::Seal);
        }

        // The counter is recorded only now, so that a forged packet cannot advance the replay window.
        self.record_packet(sender_instance, counter, key_id, packet_key, list_members);
        Ok(PacketOrigin { by: sender_instance, addressed: is_addressed })
    }

    /// Enters an authenticated packet in its sender's replay window, and caches the packet's key. The first packet
    /// of a sender may evict the windows of other senders.
    #[inline]
    fn record_packet(
        &mut self,
        sender_instance: u64,
        counter: u64,
        key_id: KeyId,
        packet_key: DerivedKey,
        list_members: impl FnOnce(&mut dyn FnMut(u64)),
    ) {
        self.packets_opened += 1;
        let last_used = self.packets_opened;

        if let Some(sender) = self.senders.get_mut(&sender_instance) {
            sender.window.note(counter);
            sender.last_used = last_used;
            if sender.key_id != key_id {
                sender.key_id = key_id;
                sender.packet_key = packet_key;
            }
            return;
        }

        self.evict_unknown_senders(list_members);
        let mut window = ReplayWindow::default();
        window.note(counter);
        self.senders.insert(sender_instance, Sender { key_id, packet_key, window, last_used });
    }

    /// Returns whether the packet was encrypted for the instance `receiver`. If so, the packet is decrypted in
    /// place. Does not update the replay window.
    pub(super) fn is_for(&self, receiver: u64, header_len: usize, packet: &mut [u8]) -> bool {
        self.try_open_as(receiver, header_len, packet) == Some(true)
    }

    /// Decrypts a packet as the instance `receiver` would, and returns whether it is authentic. Returns
    /// `None` if the packet is too short or its key is not installed.
    fn try_open_as(&self, receiver: u64, header_len: usize, packet: &mut [u8]) -> Option<bool> {
        let (headers, rest) = packet.split_at_mut_checked(header_len + SEAL_HEAD)?;
        let (body, tag) = rest.split_last_chunk_mut::<TAG>()?;
        let Opening { key: key_id, half } = Opening::read(*headers.last_chunk()?);
        let KeyShare { run: sender_instance, number: counter } = half;

        let cluster_key = self.find_key(key_id)?;
        let packet_key = cluster_key.derive_packet_key(sender_instance)?;
        let cipher = cluster_key.cipher(&packet_key)?;

        let is_authentic = with_associated_data(headers, Some(receiver), |associated| {
            cipher.open(nonce(NoncePrefix::Packet, counter), associated, body, *tag)
        });
        Some(is_authentic)
    }

    /// Limits the number of replay windows for senders outside the cluster. If there are too many, evicts the
    /// least recently used windows.
    fn evict_unknown_senders(&mut self, list_members: impl FnOnce(&mut dyn FnMut(u64))) {
        // Enumerating the members is expensive, so this check relies on their count at the last eviction.
        if self.senders.len() < self.member_senders + MAX_UNKNOWN_SENDERS {
            return;
        }

        let mut members = Vec::new();
        list_members(&mut |instance| members.push(instance));
        members.sort_unstable();

        let mut unknown_senders: Vec<_> = self
            .senders
            .iter()
            .filter(|(instance, _)| members.binary_search(instance).is_err())
            .map(|(instance, sender)| (Reverse(sender.last_used), *instance))
            .collect();
        self.member_senders = self.senders.len() - unknown_senders.len();

        // Free half of the capacity, so that the members are not enumerated for every new sender. The most
        // recently used senders sort first, and stay.
        unknown_senders.sort_unstable();
        for (_, instance) in unknown_senders.iter().skip(MAX_UNKNOWN_SENDERS / 2) {
            self.senders.remove(instance);
        }
    }

    /// Returns this node's contribution to the encryption key of a new stream.
    pub fn half(&mut self, local_instance: u64) -> KeyShare {
        KeyShare { run: local_instance, number: self.count() }
    }

    /// Returns the number of sending node instances for which a replay window is kept.
    pub fn senders(&self) -> usize {
        self.senders.len()
    }

    /// Derives the encryption state of a stream. The inputs are the cluster label, the header that the
    /// initiator sent (`opening`), and the key share of the accepting node (`accepted`). Returns `None` if
    /// the cluster key named in `opening` is not installed.
    pub fn stream(
        &self,
        label: &[u8],
        opening: Opening,
        accepted: KeyShare,
        end: StreamEnd,
    ) -> Option<StreamEncryption> {
        let cluster_key = self.find_key(opening.key)?;
        let stream_key =
            cluster_key.derive(&[b"stream", &opening.half.to_bytes(), &accepted.to_bytes(), label])?;
        let cipher = cluster_key.cipher(&stream_key)?;
        Some(StreamEncryption { cipher, end, records_sealed: 0, records_opened: 0 })
    }
}

/// One end's input to the derivation of a stream's key. No share is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyShare {
    /// The instance ID of the node that contributes this share.
    pub run: u64,
    /// A value of the contributing node's nonce counter. The node never uses the same value twice.
    pub number: u64,
}

impl KeyShare {
    /// The encoded size, in bytes.
    pub const LEN: usize = 16;

    /// Encodes the share: the instance ID and then the counter, both in little-endian order.
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let combined = u128::from(self.number) << 64 | u128::from(self.run);
        combined.to_le_bytes()
    }

    /// Decodes the output of [`KeyShare::to_bytes`].
    pub fn read(bytes: [u8; Self::LEN]) -> Self {
        let combined = u128::from_le_bytes(bytes);
        Self { run: combined as u64, number: (combined >> 64) as u64 }
    }
}

/// The header that the initiator of an encrypted stream sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    /// The ID of the cluster key from which the stream key is derived.
    pub key: KeyId,
    /// The initiator's key share.
    pub half: KeyShare,
}

impl Opening {
    /// Encodes the header.
    pub fn to_bytes(self) -> [u8; SEAL_HEAD] {
        let mut bytes = [0; SEAL_HEAD];
        bytes[..KEY_ID_LEN].copy_from_slice(&self.key.to_bytes());
        bytes[KEY_ID_LEN..].copy_from_slice(&self.half.to_bytes());
        bytes
    }

    /// Decodes the output of [`Opening::to_bytes`].
    pub fn read(bytes: [u8; SEAL_HEAD]) -> Self {
        let [id_0, id_1, id_2, id_3, share @ ..] = bytes;
        Self { key: KeyId::from_bytes([id_0, id_1, id_2, id_3]), half: KeyShare::read(share) }
    }
}

/// Calls `use_data` with the associated data of a packet: its `headers`, followed by the instance ID of the
/// `receiver`, or by 0 if any node may decrypt the packet.
fn with_associated_data<T>(headers: &[u8], receiver: Option<u64>, use_data: impl FnOnce(&[u8]) -> T) -> T {
    // The inline capacity is enough for headers with the longest label.
    let mut associated = SmallVec::<u8, 320>::from(headers);
    associated.extend(&receiver.unwrap_or(0).to_le_bytes());
    use_data(&associated)
}

/// A node's role in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The node opened the connection.
    Dialled,
    /// The node accepted the connection.
    Accepted,
}

/// The encryption state of one stream, for both directions.
pub struct StreamEncryption {
    cipher: Cipher,
    end: StreamEnd,
    records_sealed: u64,
    records_opened: u64,
}

impl std::fmt::Debug for StreamEncryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamEncryption").field("end", &self.end).finish_non_exhaustive()
    }
}

impl StreamEncryption {
    fn outgoing_nonce(&self) -> [u8; 12] {
        let prefix = match self.end {
            StreamEnd::Dialled => NoncePrefix::FromDialler,
            StreamEnd::Accepted => NoncePrefix::FromAcceptor,
        };
        nonce(prefix, self.records_sealed)
    }

    fn incoming_nonce(&self) -> [u8; 12] {
        let prefix = match self.end {
            StreamEnd::Dialled => NoncePrefix::FromAcceptor,
            StreamEnd::Accepted => NoncePrefix::FromDialler,
        };
        nonce(prefix, self.records_opened)
    }

    /// Encrypts up to [`MAX_RECORD`] bytes of `body` and appends them to `out` as a record with a two-byte
    /// length prefix. Returns the number of bytes of `body` consumed.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if the cipher fails, which does not happen in practice.
    pub fn seal(&mut self, body: &[u8], out: &mut Vec<u8>) -> Result<usize, WireError> {
        let body = &body[..body.len().min(MAX_RECORD)];
        let record_len = (body.len() + TAG) as u16;
        let length_prefix = record_len.to_le_bytes();
        out.extend_from_slice(&length_prefix);
        let body_start = out.len();
        out.extend_from_slice(body);

        let nonce = self.outgoing_nonce();
        let tag = self.cipher.seal(nonce, &length_prefix, &mut out[body_start..]).ok_or(WireError::Seal)?;
        self.records_sealed += 1;
        out.extend_from_slice(&tag);
        Ok(body.len())
    }

    /// Decrypts a record in place. `record` must not include the length prefix, and holds the plaintext
    /// afterwards.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if authentication fails, or [`WireError::Truncated`] if the record is too
    /// short.
    pub fn open(&mut self, record: &mut Vec<u8>) -> Result<(), WireError> {
        let record_len = u16::try_from(record.len()).map_err(|_| WireError::TooLong)?;
        let (body, tag) = record.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;

        let is_authentic = self.cipher.open(self.incoming_nonce(), &record_len.to_le_bytes(), body, *tag);
        if !is_authentic {
            return Err(WireError::Seal);
        }

        self.records_opened += 1;
        record.truncate(record.len() - TAG);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
