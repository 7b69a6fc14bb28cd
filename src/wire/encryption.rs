//! AES-GCM encryption of packets and streams. Each node instance and each stream has its own key, derived
//! from the cluster key.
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

use std::cmp::Reverse;

use aes_gcm::aead::AeadInOut;
use aes_gcm::aes::cipher::typenum::U12;
use aes_gcm::aes::{Aes128, Aes192, Aes256};
use aes_gcm::{AesGcm, KeyInit, Nonce, Tag};
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::WireError;
use crate::internal::SortedMap;
use crate::keyring::{Key, KeyId};

mod replay;

pub use replay::{ReplayWindow, WINDOW};

old_names!(wire::encryption);

/// Size of the encryption header that precedes an encrypted body, in bytes.
pub const SEAL_HEAD: usize = 20;

/// Size of the authentication tag that follows an encrypted body, in bytes.
pub const TAG: usize = 16;

/// Maximum plaintext size of a stream record, in bytes.
pub const MAX_RECORD: usize = 16 * 1024;

/// Maximum number of replay windows for senders outside the cluster.
const MAX_UNKNOWN_SENDERS: usize = 1024;

/// An initialized AES-GCM cipher.
pub(super) enum Cipher {
    Aes128(Box<AesGcm<Aes128, U12>>),
    Aes192(Box<AesGcm<Aes192, U12>>),
    Aes256(Box<AesGcm<Aes256, U12>>),
}

impl Cipher {
    pub(super) fn new(key: &[u8]) -> Option<Self> {
        Some(match key.len() {
            16 => Self::Aes128(Box::new(AesGcm::new_from_slice(key).ok()?)),
            24 => Self::Aes192(Box::new(AesGcm::new_from_slice(key).ok()?)),
            _ => Self::Aes256(Box::new(AesGcm::new_from_slice(key).ok()?)),
        })
    }

    pub(super) fn seal(&self, nonce: [u8; 12], aad: &[u8], body: &mut [u8]) -> Option<[u8; TAG]> {
        let (nonce, body) = (Nonce::from(nonce), body.into());
        let tag = match self {
            Self::Aes128(cipher) => cipher.encrypt_inout_detached(&nonce, aad, body),
            Self::Aes192(cipher) => cipher.encrypt_inout_detached(&nonce, aad, body),
            Self::Aes256(cipher) => cipher.encrypt_inout_detached(&nonce, aad, body),
        };
        tag.ok().map(Into::into)
    }

    /// Decrypts `body` in place and returns whether the tag is valid. Leaves `body` unchanged on failure.
    pub(super) fn open(&self, nonce: [u8; 12], aad: &[u8], body: &mut [u8], tag: [u8; TAG]) -> bool {
        let (nonce, body, tag) = (Nonce::from(nonce), body.into(), Tag::from(tag));
        match self {
            Self::Aes128(cipher) => cipher.decrypt_inout_detached(&nonce, aad, body, &tag),
            Self::Aes192(cipher) => cipher.decrypt_inout_detached(&nonce, aad, body, &tag),
            Self::Aes256(cipher) => cipher.decrypt_inout_detached(&nonce, aad, body, &tag),
        }
        .is_ok()
    }
}

/// A cluster key from which packet and stream keys are derived.
struct DerivationKey {
    id: KeyId,
    len: usize,
    root: Hkdf<Sha256>,
}

impl DerivationKey {
    fn of(key: &Key) -> Self {
        Self { id: key.id(), len: key.as_bytes().len(), root: key.root() }
    }

    fn derive(&self, info: &[&[u8]]) -> Option<Zeroizing<[u8; 32]>> {
        let mut derived = Zeroizing::new([0; 32]);
        self.root.expand_multi_info(info, &mut derived[..self.len]).ok()?;
        Some(derived)
    }

    fn packets_of(&self, run: u64) -> Option<Zeroizing<[u8; 32]>> {
        self.derive(&[b"packets", &run.to_le_bytes()])
    }
}

fn nonce(first: u8, counter: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[0] = first;
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    nonce
}

/// The derived key and replay window of one sending instance.
struct Sender {
    key: KeyId,
    derived: Zeroizing<[u8; 32]>,
    window: ReplayWindow,
    /// The value of the `Encryption::opened` counter when this sender's latest packet was decrypted. Used to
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
    roots: Vec<DerivationKey>,
    /// This node's instance ID and the cipher for its outgoing packets. The cipher's key is derived from the
    /// primary key.
    own: Option<(u64, Cipher)>,
    counter: u64,
    senders: SortedMap<u64, Sender>,
    /// The number of cluster members in `senders`, as counted at the last eviction of replay windows.
    member_senders: usize,
    opened: u64,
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
        let roots = keys.iter().map(DerivationKey::of).collect();
        Self { roots, own: None, counter: 0, senders: SortedMap::new(), member_senders: 0, opened: 0 }
    }

    /// Replaces the keys. Replay windows and counters are kept.
    pub fn set_keys(&mut self, keys: &[Key]) {
        self.roots = keys.iter().map(DerivationKey::of).collect();
        self.own = None;
    }

    /// Returns whether at least one key is installed.
    pub fn has_key(&self) -> bool {
        !self.roots.is_empty()
    }

    /// Returns whether the key with this ID is installed.
    pub fn has(&self, id: KeyId) -> bool {
        self.root(id).is_some()
    }

    /// Returns the ID of the primary key.
    pub fn primary(&self) -> Option<KeyId> {
        self.roots.first().map(|root| root.id)
    }

    /// Increments this node's nonce counter and returns the new value. No value is returned twice.
    pub fn count(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn root(&self, id: KeyId) -> Option<&DerivationKey> {
        self.roots.iter().find(|root| root.id == id)
    }

    /// Encrypts a packet in place. The first `head` bytes of `packet` stay in plaintext, and the remaining
    /// bytes are encrypted.
    ///
    /// `own` is this node's instance ID. `to` is the receiver's instance ID, or `None` if any node may
    /// decrypt the packet. Returns `None` if no key is installed.
    #[doc(alias = "encrypt")]
    pub fn seal(&mut self, own: u64, to: Option<u64>, head: usize, packet: &mut Vec<u8>) -> Option<()> {
        let root = self.roots.first()?;
        if self.own.as_ref().is_none_or(|(run, _)| *run != own) {
            let derived = root.packets_of(own)?;
            self.own = Some((own, Cipher::new(&derived[..root.len])?));
        }
        let seal = Opening { key: root.id, half: self.half(own) };
        let (_, cipher) = self.own.as_ref()?;
        let body = packet.len() - head;
        packet.extend_from_slice(&[0; SEAL_HEAD]);
        packet.copy_within(head..head + body, head + SEAL_HEAD);
        packet[head..head + SEAL_HEAD].copy_from_slice(&seal.to_bytes());
        let (aad, body) = packet.split_at_mut(head + SEAL_HEAD);
        let tag = with_receiver(aad, to, |aad| cipher.seal(nonce(0, seal.half.number), aad, body))?;
        packet.extend_from_slice(&tag);
        Some(())
    }

    /// Decrypts a packet in place and returns its origin. The plaintext body lies between the encryption
    /// header and the tag.
    ///
    /// `own` is this node's instance ID, and `runs` enumerates the instance IDs of the members.
    ///
    /// # Errors
    /// Returns [`WireError::Sealed`] if the packet's key is not installed, and [`WireError::Seal`] if
    /// authentication fails. Can also return [`WireError::Replayed`], [`WireError::Reflected`] or
    /// [`WireError::Truncated`].
    pub fn open(
        &mut self,
        own: u64,
        addressed: bool,
        head: usize,
        packet: &mut [u8],
        runs: impl FnOnce(&mut dyn FnMut(u64)),
    ) -> Result<PacketOrigin, WireError> {
        let seal = packet.get(head..).and_then(|rest| rest.first_chunk::<SEAL_HEAD>());
        let &seal = seal.ok_or(WireError::Truncated)?;
        let Opening { key, half: KeyShare { run: by, number: counter } } = Opening::read(seal);
        let root = self.root(key).ok_or(WireError::Sealed)?;
        if by == own {
            return Err(WireError::Reflected);
        }
        let known = self.senders.get(&by);
        if known.is_some_and(|sender| !sender.window.is_new(counter)) {
            return Err(WireError::Replayed);
        }
        let derived = match known {
            Some(sender) if sender.key == key => sender.derived.clone(),
            _ => root.packets_of(by).ok_or(WireError::Seal)?,
        };
        let cipher = Cipher::new(&derived[..root.len]).ok_or(WireError::Seal)?;
        let (aad, rest) = packet.split_at_mut(head + SEAL_HEAD);
        let (body, tag) = rest.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;
        let to = addressed.then_some(own);
        if !with_receiver(aad, to, |aad| cipher.open(nonce(0, counter), aad, body, *tag)) {
            return Err(WireError::Seal);
        }
        self.opened += 1;
        let last_used = self.opened;
        match self.senders.get_mut(&by) {
            Some(sender) => {
                sender.window.note(counter);
                sender.last_used = last_used;
                if sender.key != key {
                    (sender.key, sender.derived) = (key, derived);
                }
            }
            None => {
                self.evict_unknown_senders(runs);
                let mut window = ReplayWindow::default();
                window.note(counter);
                self.senders.insert(by, Sender { key, derived, window, last_used });
            }
        }
        Ok(PacketOrigin { by, addressed })
    }

    /// Returns whether the packet was encrypted for instance `run`. Does not update the replay window.
    pub(super) fn is_for(&self, run: u64, head: usize, packet: &mut [u8]) -> bool {
        let mut opens = || {
            let (aad, rest) = packet.split_at_mut_checked(head + SEAL_HEAD)?;
            let (body, tag) = rest.split_last_chunk_mut::<TAG>()?;
            let Opening { key, half } = Opening::read(*aad.last_chunk()?);
            let root = self.root(key)?;
            let cipher = Cipher::new(&root.packets_of(half.run)?[..root.len])?;
            let nonce = nonce(0, half.number);
            Some(with_receiver(aad, Some(run), |aad| cipher.open(nonce, aad, body, *tag)))
        };
        opens().unwrap_or_default()
    }

    /// Limits the number of replay windows for senders outside the cluster. If there are too many, evicts the
    /// least recently used windows.
    fn evict_unknown_senders(&mut self, runs: impl FnOnce(&mut dyn FnMut(u64))) {
        if self.senders.len() < self.member_senders + MAX_UNKNOWN_SENDERS {
            return;
        }
        let mut members = Vec::new();
        runs(&mut |run| members.push(run));
        members.sort_unstable();
        let unknown = self.senders.iter().filter(|(run, _)| members.binary_search(run).is_err());
        let mut unknown: Vec<_> = unknown.map(|(run, sender)| (Reverse(sender.last_used), *run)).collect();
        self.member_senders = self.senders.len() - unknown.len();
        // Free half of the capacity, so that the members are not enumerated for every new sender.
        unknown.sort_unstable();
        unknown.iter().skip(MAX_UNKNOWN_SENDERS / 2).for_each(|(_, run)| drop(self.senders.remove(run)));
    }

    /// Returns this node's contribution to the encryption key of a new stream. `own` is this node's instance
    /// ID.
    pub fn half(&mut self, own: u64) -> KeyShare {
        KeyShare { run: own, number: self.count() }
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
        let root = self.root(opening.key)?;
        let derived = root.derive(&[b"stream", &opening.half.to_bytes(), &accepted.to_bytes(), label])?;
        let cipher = Cipher::new(&derived[..root.len])?;
        Some(StreamEncryption { cipher, end, sealed: 0, opened: 0 })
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

    /// Encodes the share.
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        (u128::from(self.number) << 64 | u128::from(self.run)).to_le_bytes()
    }

    /// Decodes the output of [`KeyShare::to_bytes`].
    pub fn read(bytes: [u8; Self::LEN]) -> Self {
        let both = u128::from_le_bytes(bytes);
        Self { run: both as u64, number: (both >> 64) as u64 }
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
        bytes[..4].copy_from_slice(&self.key.0);
        bytes[4..].copy_from_slice(&self.half.to_bytes());
        bytes
    }

    /// Decodes the output of [`Opening::to_bytes`].
    pub fn read(bytes: [u8; SEAL_HEAD]) -> Self {
        let [a, b, c, d, rest @ ..] = bytes;
        Self { key: KeyId([a, b, c, d]), half: KeyShare::read(rest) }
    }
}

/// Appends the receiver's instance ID `to` to the associated data `aad`, and calls `act` with the result.
fn with_receiver<T>(aad: &[u8], to: Option<u64>, act: impl FnOnce(&[u8]) -> T) -> T {
    let mut all = smallvec::SmallVec::<[u8; 320]>::from_slice(aad);
    all.extend_from_slice(&to.unwrap_or_default().to_le_bytes());
    act(&all)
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
    sealed: u64,
    opened: u64,
}

impl std::fmt::Debug for StreamEncryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamEncryption").field("end", &self.end).finish_non_exhaustive()
    }
}

impl StreamEncryption {
    fn direction(end: StreamEnd) -> u8 {
        match end {
            StreamEnd::Dialled => 1,
            StreamEnd::Accepted => 2,
        }
    }

    /// Encrypts up to [`MAX_RECORD`] bytes of `body` and appends them to `out` as a record with a two-byte
    /// length prefix. Returns the number of bytes of `body` consumed.
    ///
    /// # Errors
    /// Returns [`WireError::Seal`] if the cipher fails, which does not happen in practice.
    pub fn seal(&mut self, body: &[u8], out: &mut Vec<u8>) -> Result<usize, WireError> {
        let body = &body[..body.len().min(MAX_RECORD)];
        let len = (body.len() + TAG) as u16;
        out.extend_from_slice(&len.to_le_bytes());
        let start = out.len();
        out.extend_from_slice(body);
        let nonce = nonce(Self::direction(self.end), self.sealed);
        let tag = self.cipher.seal(nonce, &len.to_le_bytes(), &mut out[start..]).ok_or(WireError::Seal)?;
        self.sealed += 1;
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
        let len = u16::try_from(record.len()).map_err(|_| WireError::TooLong)?;
        let other = if self.end == StreamEnd::Dialled { StreamEnd::Accepted } else { StreamEnd::Dialled };
        let nonce = nonce(Self::direction(other), self.opened);
        let (body, tag) = record.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;
        if !self.cipher.open(nonce, &len.to_le_bytes(), body, *tag) {
            return Err(WireError::Seal);
        }
        self.opened += 1;
        record.truncate(record.len() - TAG);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
