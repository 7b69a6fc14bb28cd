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

/// Number of recent nonces remembered to detect replays.
pub const RECENT: usize = 4096;

/// Size of a nonce, in bytes.
const NONCE: usize = 12;

/// Size of the header before the ciphertext, in bytes.
const HEAD: usize = 1 + NONCE;

/// The block size, in bytes, to which encryption version 0 pads the plaintext.
const BLOCK: usize = 16;

/// Returns the number of bytes that encryption version 0 appends to `len` bytes of plaintext: 1 to [`BLOCK`].
/// Each padding byte holds this number, as in PKCS #7.
fn padding_len(len: usize) -> usize {
    BLOCK - len % BLOCK
}

/// Returns the maximum number of bytes that encryption adds to a message.
pub const fn overhead(version: EncryptionVersion) -> usize {
    match version {
        EncryptionVersion::Padded => HEAD + BLOCK + TAG,
        EncryptionVersion::Bare => HEAD + TAG,
    }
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
    pub(crate) fn sealed_len(self, len: usize) -> usize {
        let padding = if self == Self::Padded { padding_len(len) } else { 0 };
        HEAD + len + padding + TAG
    }

    /// Returns the maximum plaintext size whose encrypted size is at most `len`.
    pub fn room(self, len: usize) -> usize {
        let max_ciphertext_len = len.saturating_sub(HEAD + TAG);
        match self {
            Self::Bare => max_ciphertext_len,
            Self::Padded => {
                let whole_blocks = max_ciphertext_len / BLOCK;
                // Padding has at least one byte.
                (whole_blocks * BLOCK).saturating_sub(1)
            }
        }
    }
}

/// A node's encryption state for the HashiCorp format.
pub struct HashiCorpEncryption {
    /// One cipher for each key, starting with the primary key.
    ciphers: Vec<Cipher>,
    /// A random nonce prefix chosen at startup, so that nodes do not use the same nonces.
    salt: u64,
    nonce_counter: u64,
    /// The nonces of the last [`RECENT`] decrypted messages.
    recent_nonces: BTreeSet<[u8; NONCE]>,
    /// The same nonces, oldest first.
    eviction_queue: VecDeque<[u8; NONCE]>,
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
        let mut encryption = Self {
            ciphers: Vec::new(),
            salt,
            nonce_counter: 0,
            recent_nonces: BTreeSet::new(),
            eviction_queue: VecDeque::new(),
        };
        encryption.set_keys(keys);
        encryption
    }

    /// Replaces the salt, which is the random prefix of this node's nonces.
    pub(crate) fn set_salt(&mut self, salt: u64) {
        self.salt = salt;
    }

    /// Replaces the keys.
    pub(crate) fn set_keys(&mut self, keys: &[Key]) {
        self.ciphers = keys.iter().filter_map(|key| Cipher::new(key.as_bytes())).collect();
    }

    /// Returns whether at least one key is installed.
    pub fn has_key(&self) -> bool {
        !self.ciphers.is_empty()
    }

    /// Returns the next nonce: the salt followed by a 32-bit counter. Counter overflow carries into the salt.
    fn next_nonce(&mut self) -> [u8; NONCE] {
        let prefix = self.salt.wrapping_add(self.nonce_counter >> 32);
        let counter = self.nonce_counter as u32;
        self.nonce_counter += 1;

        let mut nonce = [0; NONCE];
        nonce[..8].copy_from_slice(&prefix.to_be_bytes());
        nonce[8..].copy_from_slice(&counter.to_be_bytes());
        nonce
    }

    /// Encrypts `out[start..]` in place, and also authenticates the `associated` data. Returns `None` if
    /// there is no key.
    pub fn seal(
        &mut self,
        version: EncryptionVersion,
        associated: &[u8],
        start: usize,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let nonce = self.next_nonce();
        let cipher = self.ciphers.first()?;

        if version == EncryptionVersion::Padded {
            let padding = padding_len(out.len() - start);
            out.resize(out.len() + padding, padding as u8);
        }

        // Insert the version and the nonce before the plaintext.
        let plaintext_end = out.len();
        let body_start = start + HEAD;
        out.resize(plaintext_end + HEAD, 0);
        out.copy_within(start..plaintext_end, body_start);
        out[start] = version as u8;
        out[start + 1..body_start].copy_from_slice(&nonce);

        let tag = cipher.seal(nonce, associated, &mut out[body_start..])?;
        out.extend_from_slice(&tag);
        Some(())
    }

    /// Decrypts `sealed` in place, verifies it together with the `associated` data, and returns the
    /// plaintext.
    ///
    /// # Errors
    /// - [`WireError::Truncated`] if the input is too short.
    /// - [`WireError::WireVersion`] if the encryption version is unknown.
    /// - [`WireError::Sealed`] if no key decrypts the input.
    /// - [`WireError::Seal`] if the padding is invalid.
    /// - [`WireError::Replayed`] if the nonce was seen recently.
    pub fn open<'a>(&mut self, associated: &[u8], sealed: &'a mut [u8]) -> Result<&'a mut [u8], WireError> {
        let (header, rest) = sealed.split_first_chunk_mut::<HEAD>().ok_or(WireError::Truncated)?;
        let (body, tag) = rest.split_last_chunk_mut::<TAG>().ok_or(WireError::Truncated)?;
        let [version, nonce @ ..] = *header;
        if version > EncryptionVersion::Bare as u8 {
            return Err(WireError::WireVersion);
        }
        if self.recent_nonces.contains(&nonce) {
            return Err(WireError::Replayed);
        }

        // The format does not identify the key, so try each one. A failed attempt leaves `body` unchanged.
        let is_decrypted = self.ciphers.iter().any(|cipher| cipher.open(nonce, associated, body, *tag));
        if !is_decrypted {
            return Err(WireError::Sealed);
        }
        // The nonce is remembered only now, so that forged messages cannot evict the nonces of real ones.
        self.remember_nonce(nonce);

        if version == EncryptionVersion::Bare as u8 { Ok(body) } else { strip_padding(body) }
    }

    fn remember_nonce(&mut self, nonce: [u8; NONCE]) {
        if self.eviction_queue.len() == RECENT
            && let Some(oldest) = self.eviction_queue.pop_front()
        {
            self.recent_nonces.remove(&oldest);
        }
        self.recent_nonces.insert(nonce);
        self.eviction_queue.push_back(nonce);
    }
}

/// Removes the padding of encryption version 0, whose length is in the last byte.
fn strip_padding(plaintext: &mut [u8]) -> Result<&mut [u8], WireError> {
    let &last_byte = plaintext.last().ok_or(WireError::Seal)?;
    let padding = usize::from(last_byte);
    if !(1..=BLOCK).contains(&padding) {
        return Err(WireError::Seal);
    }

    let len = plaintext.len().checked_sub(padding).ok_or(WireError::Seal)?;
    Ok(&mut plaintext[..len])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8, len: usize) -> Key {
        Key::from_bytes(&vec![byte; len]).unwrap()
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
    fn nonces_do_not_repeat_when_the_counter_overflows() {
        let mut seals = HashiCorpEncryption::new(&[key(1, 16)], u64::MAX);
        seals.nonce_counter = u64::from(u32::MAX) - 5;
        let mut all = BTreeSet::new();
        assert!((0..10).all(|_| all.insert(seals.next_nonce())));
    }

    #[test]
    fn only_the_last_nonces_are_remembered() {
        let mut seals = HashiCorpEncryption::new(&[key(1, 16)], u64::MAX);
        for i in 0..2 * RECENT as u32 {
            let mut nonce = [0; NONCE];
            nonce[..4].copy_from_slice(&i.to_be_bytes());
            seals.remember_nonce(nonce);
        }
        assert_eq!((seals.recent_nonces.len(), seals.eviction_queue.len()), (RECENT, RECENT));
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
