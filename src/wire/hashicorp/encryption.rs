//! Encryption in the HashiCorp format. Messages are encrypted with AES-GCM, directly under the cluster key.
//! Each message has a unique nonce. The cluster label is authenticated as associated data.
//!
//! ```text
//! version (1)  nonce (12)  encrypted bytes  tag (16)
//! ```
//!
//! Encryption version 0, used by protocol version 1, pads the plaintext to whole blocks. The version byte is
//! not authenticated.
//!
//! The format does not identify the sender, the receiver or the time of a packet, so recorded packets can be
//! replayed. As a weak defence, the node remembers the last [`RECENT`] nonces. The native format has stronger
//! replay protection.

use std::collections::{BTreeSet, VecDeque};

use crate::keyring::Key;
use crate::wire::WireError;
use crate::wire::encryption::{Cipher, TAG};

old_names!(wire::hashicorp::encryption);

/// Number of recent nonces remembered to detect replays.
pub const RECENT: usize = 4096;

/// Size of a nonce, in bytes.
const NONCE: usize = 12;

/// Size of the header before the ciphertext, in bytes.
const HEAD: usize = 1 + NONCE;

/// The block size, in bytes, to which encryption version 0 pads the plaintext.
const BLOCK: usize = 16;

/// Returns the maximum number of bytes that encryption adds to a message.
pub const fn overhead(version: EncryptionVersion) -> usize {
    HEAD + TAG + if version as u8 == 0 { BLOCK } else { 0 }
}

/// The version of memberlist's encryption format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncryptionVersion {
    /// Version 0, with padding.
    Padded = 0,
    /// Version 1, without padding.
    Bare = 1,
}

impl EncryptionVersion {
    /// Returns the encryption version that a protocol version uses.
    pub fn of(protocol: u8) -> Self {
        if protocol == 1 { Self::Padded } else { Self::Bare }
    }

    /// Returns the encrypted size of `len` bytes of plaintext.
    pub fn sealed_len(self, len: usize) -> usize {
        let padding = if self == Self::Padded { BLOCK - len % BLOCK } else { 0 };
        HEAD + len + padding + TAG
    }

    /// Returns the maximum plaintext size whose encrypted size is at most `len`.
    pub fn room(self, len: usize) -> usize {
        let inside = len.saturating_sub(HEAD + TAG);
        // Padding has at least one byte.
        if self == Self::Padded { (inside / BLOCK * BLOCK).saturating_sub(1) } else { inside }
    }
}

/// A node's encryption state for the HashiCorp format.
pub struct HashiCorpEncryption {
    ciphers: Vec<Cipher>,
    /// A random nonce prefix chosen at startup, so that nodes do not use the same nonces.
    salt: u64,
    sealed: u64,
    recent: BTreeSet<[u8; NONCE]>,
    in_order: VecDeque<[u8; NONCE]>,
}

impl std::fmt::Debug for HashiCorpEncryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HashiCorpEncryption").field("keys", &self.ciphers.len()).finish_non_exhaustive()
    }
}

impl HashiCorpEncryption {
    /// Size of the header before the ciphertext, in bytes.
    pub const HEAD: usize = HEAD;

    /// Creates the encryption state from `keys`. The first key is the primary key. `salt` is the nonce
    /// prefix, and must be chosen randomly each time the node starts.
    pub fn new(keys: &[Key], salt: u64) -> Self {
        let mut seals =
            Self { ciphers: Vec::new(), salt, sealed: 0, recent: BTreeSet::new(), in_order: VecDeque::new() };
        seals.set_keys(keys);
        seals
    }

    /// Replaces the salt, which is the random prefix of this node's nonces.
    pub fn set_salt(&mut self, salt: u64) {
        self.salt = salt;
    }

    /// Replaces the keys.
    pub fn set_keys(&mut self, keys: &[Key]) {
        self.ciphers = keys.iter().filter_map(|key| Cipher::new(key.as_bytes())).collect();
    }

    /// Returns whether at least one key is installed.
    pub fn has_key(&self) -> bool {
        !self.ciphers.is_empty()
    }

    /// Returns the next nonce: the salt followed by a 32-bit counter. Counter overflow carries into the salt.
    fn nonce(&mut self) -> [u8; NONCE] {
        let mut nonce = [0; NONCE];
        nonce[..8].copy_from_slice(&self.salt.wrapping_add(self.sealed >> 32).to_be_bytes());
        nonce[8..].copy_from_slice(&(self.sealed as u32).to_be_bytes());
        self.sealed += 1;
        nonce
    }

    /// Encrypts `out[at..]` in place, with `around` as associated data. Returns `None` if there is no key.
    pub fn seal(
        &mut self,
        version: EncryptionVersion,
        around: &[u8],
        at: usize,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let nonce = self.nonce();
        let cipher = self.ciphers.first()?;
        if version == EncryptionVersion::Padded {
            let padding = BLOCK - (out.len() - at) % BLOCK;
            out.resize(out.len() + padding, padding as u8);
        }
        let len = out.len() - at;
        out.resize(out.len() + HEAD, 0);
        out.copy_within(at..at + len, at + HEAD);
        out[at] = version as u8;
        out[at + 1..at + HEAD].copy_from_slice(&nonce);
        let tag = cipher.seal(nonce, around, &mut out[at + HEAD..])?;
        out.extend_from_slice(&tag);
        Some(())
    }

    /// Decrypts `sealed` in place and returns the plaintext.
    ///
    /// # Errors
    /// - [`WireError::Truncated`] if the input is too short.
    /// - [`WireError::WireVersion`] if the encryption version is unknown.
    /// - [`WireError::Sealed`] if no key decrypts the input.
    /// - [`WireError::Seal`] if the padding is invalid.
    /// - [`WireError::Replayed`] if the nonce was seen recently.
    pub fn open<'a>(&mut self, around: &[u8], sealed: &'a mut [u8]) -> Result<&'a mut [u8], WireError> {
        let (head, rest) = sealed.split_first_chunk_mut::<HEAD>().ok_or(WireError::Truncated)?;
        let (body, tag) = rest.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;
        let [version, nonce @ ..] = *head;
        if version > EncryptionVersion::Bare as u8 {
            return Err(WireError::WireVersion);
        }
        if self.recent.contains(&nonce) {
            return Err(WireError::Replayed);
        }
        if !self.ciphers.iter().any(|cipher| cipher.open(nonce, around, body, *tag)) {
            return Err(WireError::Sealed);
        }
        self.note(nonce);
        if version == EncryptionVersion::Bare as u8 {
            return Ok(body);
        }
        let padding = usize::from(body.last().copied().unwrap_or_default());
        let len = body.len().checked_sub(padding).filter(|_| (1..=BLOCK).contains(&padding));
        Ok(&mut body[..len.ok_or(WireError::Seal)?])
    }

    fn note(&mut self, nonce: [u8; NONCE]) {
        if self.in_order.len() == RECENT
            && let Some(oldest) = self.in_order.pop_front()
        {
            self.recent.remove(&oldest);
        }
        self.recent.insert(nonce);
        self.in_order.push_back(nonce);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8, len: usize) -> Key {
        Key::from_bytes(&vec![n; len]).unwrap()
    }

    #[test]
    fn each_key_size_and_version_opens_at_another_node_once() {
        for (len, version) in
            [(16, EncryptionVersion::Bare), (24, EncryptionVersion::Bare), (32, EncryptionVersion::Padded)]
        {
            let keys = [key(1, len), key(2, len)];
            let (mut one, mut other) =
                (HashiCorpEncryption::new(&keys, 5), HashiCorpEncryption::new(&[key(9, 16), key(1, len)], 6));
            for body in [&b""[..], b"body", &[7; 16]] {
                let mut out = [b"in front", body].concat();
                one.seal(version, b"label", 8, &mut out).unwrap();
                assert!(out.len() <= 8 + body.len() + overhead(version));
                let mut sealed = out.split_off(8);
                assert_eq!(other.open(b"town", &mut sealed.clone()), Err(WireError::Sealed));
                assert_eq!(other.open(b"label", &mut sealed.clone()).as_deref(), Ok(body));
                assert_eq!(other.open(b"label", &mut sealed), Err(WireError::Replayed));
            }
        }
    }

    #[test]
    fn room_is_the_most_that_fits_after_encryption() {
        for version in [EncryptionVersion::Bare, EncryptionVersion::Padded] {
            for len in 50..100 {
                let room = version.room(len);
                assert!(version.sealed_len(room) <= len && version.sealed_len(room + 1) > len, "{len}");
            }
        }
    }

    #[test]
    fn nonces_never_repeat_and_only_the_last_are_remembered() {
        let mut seals = HashiCorpEncryption::new(&[key(1, 16)], u64::MAX);
        seals.sealed = u64::from(u32::MAX) - 5;
        let mut all = BTreeSet::new();
        assert!((0..10).all(|_| all.insert(seals.nonce())));
        for i in 0..2 * RECENT as u32 {
            let mut nonce = [0; NONCE];
            nonce[..4].copy_from_slice(&i.to_be_bytes());
            seals.note(nonce);
        }
        assert_eq!((seals.recent.len(), seals.in_order.len()), (RECENT, RECENT));
    }

    #[test]
    fn encrypted_bytes_cut_changed_or_badly_padded_are_errors() {
        let mut seals = HashiCorpEncryption::new(&[key(1, 16)], 1);
        let mut out = Vec::new();
        seals.seal(EncryptionVersion::Bare, b"", 0, &mut out).unwrap();
        for cut in 0..out.len() {
            assert!(seals.open(b"", &mut out[..cut].to_vec()).is_err());
        }
        for at in 0..out.len() {
            let mut changed = out.clone();
            changed[at] ^= 1;
            assert!(seals.open(b"", &mut changed).is_err(), "{at}");
        }
        // Correctly encrypted, but the padding is missing, too long or zero.
        for body in [&b""[..], &[17; 16], &[0; 16], &[9; 8]] {
            let mut out = body.to_vec();
            seals.seal(EncryptionVersion::Bare, b"", 0, &mut out).unwrap();
            out[0] = 0;
            assert_eq!(seals.open(b"", &mut out), Err(WireError::Seal), "{body:?}");
        }
    }
}
