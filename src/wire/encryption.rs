//! Encryption of packets and streams: AES-GCM under keys that are derived from the cluster's key,
//! one for each instance of a node and one for each stream.
//!
//! ```text
//! packet:  … flags  key id (4)  instance (8)  counter (8)   encrypted body   tag (16)
//! ```
//!
//! A packet's key is derived (HKDF, RFC 5869) from the cluster's key and the sender's instance, and
//! its nonce is the sender's counter, so no two packets of a cluster share both. Everything in
//! front of the body is authenticated with it, and so is the instance that the packet is for: it
//! opens at no other node, nor at the same node after a restart. A [`ReplayWindow`] catches the
//! remaining replays. An attacker who holds a packet back can still deliver it late, until its
//! sender has encrypted [`WINDOW`] more.
//!
//! A stream's key is derived from its label and from the instances and counters of both ends, so a
//! recorded stream never opens again, nor under another label. A stream is cut into records, whose
//! nonces number them for each direction.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use aes_gcm::aead::AeadInOut;
use aes_gcm::aes::cipher::typenum::U12;
use aes_gcm::aes::{Aes128, Aes192, Aes256};
use aes_gcm::{AesGcm, KeyInit, Nonce, Tag};
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::WireError;
use crate::keyring::{Key, KeyId};

mod replay;

pub use replay::{ReplayWindow, WINDOW};

old_names!(wire::encryption);

/// Bytes in front of an encrypted body.
pub const SEAL_HEAD: usize = 20;

/// Bytes of the authentication tag behind an encrypted body.
pub const TAG: usize = 16;

/// Most bytes of a stream that are encrypted together.
pub const MAX_RECORD: usize = 16 * 1024;

/// Instances that have a replay window although they are no members, beside as many as there are
/// members.
const SPARE_RUNS: usize = 1024;

/// An AES key that is ready to encrypt and decrypt.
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

    pub(super) fn seal(&self, nonce: [u8; 12], around: &[u8], body: &mut [u8]) -> Option<[u8; TAG]> {
        let (nonce, body) = (Nonce::from(nonce), body.into());
        let tag = match self {
            Self::Aes128(cipher) => cipher.encrypt_inout_detached(&nonce, around, body),
            Self::Aes192(cipher) => cipher.encrypt_inout_detached(&nonce, around, body),
            Self::Aes256(cipher) => cipher.encrypt_inout_detached(&nonce, around, body),
        };
        tag.ok().map(Into::into)
    }

    /// Decrypts in place and returns whether the tag was right; if not, the body is unchanged.
    pub(super) fn open(&self, nonce: [u8; 12], around: &[u8], body: &mut [u8], tag: [u8; TAG]) -> bool {
        let (nonce, body, tag) = (Nonce::from(nonce), body.into(), Tag::from(tag));
        match self {
            Self::Aes128(cipher) => cipher.decrypt_inout_detached(&nonce, around, body, &tag),
            Self::Aes192(cipher) => cipher.decrypt_inout_detached(&nonce, around, body, &tag),
            Self::Aes256(cipher) => cipher.decrypt_inout_detached(&nonce, around, body, &tag),
        }
        .is_ok()
    }
}

/// A cluster key, from which the keys of packets and streams are derived.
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

/// The key and the replay window of one instance that sends encrypted packets.
struct Sender {
    key: KeyId,
    derived: Zeroizing<[u8; 32]>,
    window: ReplayWindow,
    /// When its last packet came, as the number of packets decrypted by then.
    heard: u64,
}

/// The sender of an encrypted packet, and whether it was for one receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketOrigin {
    /// The instance that encrypted it.
    pub by: u64,
    /// Whether it opens at this instance alone. A sender that does not know the receiver's instance
    /// encrypts for all.
    pub addressed: bool,
}

/// The packet encryption of a node, with a replay window for each sender.
pub struct Encryption {
    roots: Vec<DerivationKey>,
    /// The cipher of this node's own packets, under the primary key.
    own: Option<(u64, Cipher)>,
    counter: u64,
    senders: BTreeMap<u64, Sender>,
    /// The number of senders that were members when room was last made.
    of_members: usize,
    opened: u64,
}

impl std::fmt::Debug for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encryption").field("senders", &self.senders.len()).finish_non_exhaustive()
    }
}

impl Encryption {
    /// With these keys, the primary one first. Without any it decrypts nothing.
    pub fn new(keys: &[Key]) -> Self {
        let roots = keys.iter().map(DerivationKey::of).collect();
        Self { roots, own: None, counter: 0, senders: BTreeMap::new(), of_members: 0, opened: 0 }
    }

    /// Replaces the keys. Replay windows and counters stay.
    pub fn set_keys(&mut self, keys: &[Key]) {
        self.roots = keys.iter().map(DerivationKey::of).collect();
        self.own = None;
    }

    /// Whether there is a key.
    pub fn has_key(&self) -> bool {
        !self.roots.is_empty()
    }

    /// Whether there is a key of that id.
    pub fn has(&self, id: KeyId) -> bool {
        self.root(id).is_some()
    }

    /// The id of the primary key, which encrypts.
    pub fn primary(&self) -> Option<KeyId> {
        self.roots.first().map(|root| root.id)
    }

    /// The next counter, which this object returns only once.
    pub fn count(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn root(&self, id: KeyId) -> Option<&DerivationKey> {
        self.roots.iter().find(|root| root.id == id)
    }

    /// Encrypts a packet in place: `packet` holds everything up to `head` in clear, then the body.
    /// `to` is the instance that it is for, or `None` for any. Returns `None` without a key.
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
        let (around, body) = packet.split_at_mut(head + SEAL_HEAD);
        let tag = with_run(around, to, |around| cipher.seal(nonce(0, seal.half.number), around, body))?;
        packet.extend_from_slice(&tag);
        Some(())
    }

    /// Decrypts a packet in place and returns its sender; the body is what lies between the
    /// encryption header and the tag. `own` is this node's instance, `runs` lists those of the
    /// members.
    ///
    /// # Errors
    /// [`WireError::Sealed`] without that key, [`WireError::Seal`], [`WireError::Replayed`],
    /// [`WireError::Reflected`], [`WireError::Truncated`].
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
        let (around, rest) = packet.split_at_mut(head + SEAL_HEAD);
        let (body, tag) = rest.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;
        let to = addressed.then_some(own);
        if !with_run(around, to, |around| cipher.open(nonce(0, counter), around, body, *tag)) {
            return Err(WireError::Seal);
        }
        self.opened += 1;
        let heard = self.opened;
        match self.senders.get_mut(&by) {
            Some(sender) => {
                sender.window.note(counter);
                sender.heard = heard;
                if sender.key != key {
                    (sender.key, sender.derived) = (key, derived);
                }
            }
            None => {
                self.make_room(runs);
                let mut window = ReplayWindow::default();
                window.note(counter);
                self.senders.insert(by, Sender { key, derived, window, heard });
            }
        }
        Ok(PacketOrigin { by, addressed })
    }

    /// Whether a packet opens for that instance. This leaves the replay window as it is.
    pub(super) fn is_for(&self, run: u64, head: usize, packet: &mut [u8]) -> bool {
        let mut opens = || {
            let (around, rest) = packet.split_at_mut_checked(head + SEAL_HEAD)?;
            let (body, tag) = rest.split_last_chunk_mut::<TAG>()?;
            let Opening { key, half } = Opening::read(*around.last_chunk()?);
            let root = self.root(key)?;
            let cipher = Cipher::new(&root.packets_of(half.run)?[..root.len])?;
            let nonce = nonce(0, half.number);
            Some(with_run(around, Some(run), |around| cipher.open(nonce, around, body, *tag)))
        };
        opens().unwrap_or_default()
    }

    /// Drops the replay windows of instances that are no members and were silent for the longest
    /// time, when there are too many.
    fn make_room(&mut self, runs: impl FnOnce(&mut dyn FnMut(u64))) {
        if self.senders.len() < self.of_members + SPARE_RUNS {
            return;
        }
        let mut members = Vec::new();
        runs(&mut |run| members.push(run));
        members.sort_unstable();
        let strangers = self.senders.iter().filter(|(run, _)| members.binary_search(run).is_err());
        let mut strangers: Vec<_> = strangers.map(|(run, sender)| (Reverse(sender.heard), *run)).collect();
        self.of_members = self.senders.len() - strangers.len();
        // Half of the room is free afterwards, so that not each new sender has all members listed.
        strangers.sort_unstable();
        strangers.iter().skip(SPARE_RUNS / 2).for_each(|(_, run)| drop(self.senders.remove(run)));
    }

    /// This node's share of a new stream's key.
    pub fn half(&mut self, own: u64) -> KeyShare {
        KeyShare { run: own, number: self.count() }
    }

    /// The number of instances with a replay window.
    pub fn senders(&self) -> usize {
        self.senders.len()
    }

    /// The encryption of a stream that began with `opening` under that label, and to whose key the
    /// other end has added `accepted`. Returns `None` without that key.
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

/// One end's share of a stream's key. No two are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyShare {
    /// The instance of that end.
    pub run: u64,
    /// A counter that this instance uses once.
    pub number: u64,
}

impl KeyShare {
    /// Bytes on the wire.
    pub const LEN: usize = 16;

    /// The share as it goes on the wire.
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        (u128::from(self.number) << 64 | u128::from(self.run)).to_le_bytes()
    }

    /// Reads what [`KeyShare::to_bytes`] has written.
    pub fn read(bytes: [u8; Self::LEN]) -> Self {
        let both = u128::from_le_bytes(bytes);
        Self { run: both as u64, number: (both >> 64) as u64 }
    }
}

/// The header of an encrypted stream, from the end that dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    /// The cluster key from which the stream's key is derived.
    pub key: KeyId,
    /// The dialling end's share of the key.
    pub half: KeyShare,
}

impl Opening {
    /// The header as it goes on the wire.
    pub fn to_bytes(self) -> [u8; SEAL_HEAD] {
        let mut bytes = [0; SEAL_HEAD];
        bytes[..4].copy_from_slice(&self.key.0);
        bytes[4..].copy_from_slice(&self.half.to_bytes());
        bytes
    }

    /// Reads what [`Opening::to_bytes`] has written.
    pub fn read(bytes: [u8; SEAL_HEAD]) -> Self {
        let [a, b, c, d, rest @ ..] = bytes;
        Self { key: KeyId([a, b, c, d]), half: KeyShare::read(rest) }
    }
}

/// Adds the instance that a packet is for to the bytes that are authenticated with it.
fn with_run<T>(around: &[u8], to: Option<u64>, act: impl FnOnce(&[u8]) -> T) -> T {
    let mut all = smallvec::SmallVec::<[u8; 320]>::from_slice(around);
    all.extend_from_slice(&to.unwrap_or_default().to_le_bytes());
    act(&all)
}

/// The end of a stream that a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The end that has dialled.
    Dialled,
    /// The end that was dialled.
    Accepted,
}

/// The encryption of the records of one stream, in both directions.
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

    /// Appends a record to `out`: its length in two bytes, then at most [`MAX_RECORD`] bytes of
    /// `body`, encrypted. Returns how many bytes of `body` that were.
    ///
    /// # Errors
    /// [`WireError::Seal`], which does not happen.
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

    /// Decrypts a record in place; its length has been taken off. The body is what is left.
    ///
    /// # Errors
    /// [`WireError::Seal`], [`WireError::Truncated`].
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
