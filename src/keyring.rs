//! Encryption keys. A keyring has a primary key, which encrypts and decrypts, and secondary keys, which only
//! decrypt.

use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use data_encoding::{BASE64_NOPAD, BASE64URL_NOPAD};
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

use crate::config::parse::clean;

mod text;

pub use text::KeysError;

/// Maximum number of keys in a keyring.
pub const MAX_KEYS: usize = 16;

/// The HKDF salt for all keys derived from a cluster key (RFC 5869, section 2.2).
const SALT: &[u8] = b"actix-memberlist wire 1";

/// A cluster encryption key of 16, 24 or 32 bytes, for AES-128, AES-192 or AES-256.
///
/// The key is zeroed when dropped, and `Debug` shows only its [`KeyId`]. Generate keys randomly, for example
/// with `openssl rand -hex 32`, because an attacker can test password guesses against recorded packets.
///
/// # Security
///
/// Any node that has the key can join the cluster and impersonate any member. Encryption prevents outsiders
/// from reading, modifying or replaying traffic, but does not authenticate individual members. An attacker
/// who obtains the key can also decrypt previously recorded traffic, so rotate keys periodically.
///
/// Packets and streams never reuse a key and nonce, because each start of a node picks a random 64-bit
/// instance ID and uses a counter within that instance. After 2^32 starts with one key, two instances share
/// an ID with a probability of about one half. The guarantee does not hold if a process is resumed twice from
/// the same memory image, such as a VM snapshot.
///
/// # Examples
///
/// ```
/// # use memberlist_protocol::keyring::{Key, KeyError};
/// let key: Key = "000102030405060708090a0b0c0d0e0f".parse()?;
/// assert_eq!("AAECAwQFBgcICQoLDA0ODw==".parse(), Ok(key.clone()));
/// assert_eq!(format!("{key:?}"), format!("Key({})", key.id()));
/// assert_eq!(Key::from_bytes(&[1; 20]), Err(KeyError::Length(20)));
/// # Ok::<(), KeyError>(())
/// ```
#[derive(Clone)]
pub struct Key {
    /// The key material. All clones share one allocation, because moving the bytes would leave copies in
    /// memory. Only the first `len` bytes are used, and the rest are zero.
    bytes: Arc<Zeroizing<[u8; 32]>>,
    len: usize,
    id: KeyId,
}

/// The public identifier of a key: four bytes that are derived from the key and reveal nothing else about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KeyId(pub(crate) [u8; 4]);

impl KeyId {
    /// Creates an ID from its bytes.
    pub fn from_bytes(bytes: [u8; 4]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of the ID.
    pub fn to_bytes(self) -> [u8; 4] {
        self.0
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

/// Compares keys in constant time.
impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        let pairs = self.bytes.iter().zip(other.bytes.iter());
        let differing_bits = pairs.fold(0, |bits, (left, right)| bits | (left ^ right));
        (differing_bits == 0) & (self.len == other.len)
    }
}

impl Eq for Key {}

impl Key {
    /// Creates a key from raw bytes.
    ///
    /// # Errors
    /// Returns [`KeyError::Length`] unless `key` is 16, 24 or 32 bytes long.
    pub fn from_bytes(key: &[u8]) -> Result<Self, KeyError> {
        if !matches!(key.len(), 16 | 24 | 32) {
            return Err(KeyError::Length(key.len()));
        }

        // The key is copied into its final place, so that no copy remains on the stack. `get_mut` always succeeds
        // on a new `Arc`.
        let mut bytes = Arc::new(Zeroizing::new([0; 32]));
        if let Some(bytes) = Arc::get_mut(&mut bytes) {
            bytes[..key.len()].copy_from_slice(key);
        }

        // `expand` fails only for an output of thousands of bytes.
        let mut id = [0; 4];
        Self::extract(key).expand(b"id", &mut id).map_err(|_| KeyError::Length(key.len()))?;
        Ok(Self { bytes, len: key.len(), id: KeyId(id) })
    }

    /// Parses a key from 32, 48 or 64 hexadecimal digits, such as the output of `openssl rand -hex 32`.
    ///
    /// Colons, hyphens and whitespace between bytes are ignored. Use [`parse`](str::parse) to also accept
    /// base64.
    ///
    /// # Errors
    /// Returns [`KeyError::Hex`] or [`KeyError::Length`]. Neither error contains any part of the input.
    pub fn from_hex(digits: &str) -> Result<Self, KeyError> {
        let digits = clean(digits);
        let digits = digits.strip_prefix("0x").or(digits.strip_prefix("0X")).unwrap_or(digits);

        let mut bytes = Zeroizing::new([0; 32]);
        let mut len = 0;
        for group in digits.split(is_separator) {
            for pair in group.as_bytes().chunks(2) {
                let byte = parse_hex_byte(pair).ok_or(KeyError::Hex)?;
                // Excess bytes are only counted, for the error.
                if len < bytes.len() {
                    bytes[len] = byte;
                }
                len += 1;
            }
        }

        let key = bytes.get(..len).ok_or(KeyError::Length(len))?;
        Self::from_bytes(key)
    }

    /// Parses a key from hexadecimal, or else from base64. Text that has only hexadecimal digits and separators is
    /// never read as base64, so that a mistyped hexadecimal key is an error instead of a different key.
    fn from_hex_or_base64(text: &str) -> Result<Self, KeyError> {
        let looks_like_hex =
            text.chars().all(|character| character.is_ascii_hexdigit() || is_separator(character));
        match Self::from_hex(text) {
            Err(KeyError::Hex) if !looks_like_hex => Self::from_base64(text),
            result => result,
        }
    }

    /// Parses a key from standard or URL-safe base64, with optional padding.
    fn from_base64(text: &str) -> Result<Self, KeyError> {
        let digits = text.trim_end_matches('=');
        let base64 = if digits.contains(['-', '_']) { BASE64URL_NOPAD } else { BASE64_NOPAD };
        let len = base64.decode_len(digits.len()).map_err(|_| KeyError::Text)?;

        // Without padding, the input may not have been meant as base64.
        let has_padding = digits.len() < text.len();
        let wrong_length = if has_padding { KeyError::Length(len) } else { KeyError::Text };

        let mut bytes = Zeroizing::new([0; 32]);
        let key = bytes.get_mut(..len).ok_or(wrong_length)?;
        base64.decode_mut(digits.as_bytes(), key).map_err(|_| KeyError::Text)?;
        Self::from_bytes(key).map_err(|_| wrong_length)
    }

    /// Returns the key's public ID.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the secret bytes of the key. Anyone who has them can join the cluster.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Runs the extract step of HKDF (RFC 5869, section 2.2).
    fn extract(bytes: &[u8]) -> Hkdf<Sha256> {
        Hkdf::new(Some(SALT), bytes)
    }

    /// Returns the HKDF state from which subkeys are derived.
    pub(crate) fn root(&self) -> Hkdf<Sha256> {
        Self::extract(self.as_bytes())
    }
}

/// Returns whether a character is allowed as a separator between hexadecimal digits.
fn is_separator(character: char) -> bool {
    character.is_whitespace() || matches!(character, ':' | '-')
}

/// Returns `None` unless `digits` has exactly two hexadecimal digits.
fn parse_hex_byte(digits: &[u8]) -> Option<u8> {
    let [high, low] = *digits else { return None };
    let high = char::from(high).to_digit(16)?;
    let low = char::from(low).to_digit(16)?;
    Some((high << 4 | low) as u8)
}

/// Parses a key from hexadecimal (see [`Key::from_hex`]) or from base64, as printed by `serf keygen`,
/// `consul keygen` and `openssl rand -base64 32`. A string that is valid in both encodings is parsed as
/// hexadecimal.
impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let text = clean(text);
        let key = Self::from_hex_or_base64(text)?;

        // Reject passwords, which can also be valid base64. This rarely rejects a real key, because only
        // about 1 in 100,000 random keys of 22 or more characters has no uppercase letter.
        let looks_random = text.ends_with('=') || text.bytes().any(|byte| byte.is_ascii_uppercase());
        let is_password = !looks_random && Self::from_hex(text).is_err();
        if is_password { Err(KeyError::Text) } else { Ok(key) }
    }
}

/// The error returned for an invalid key or a failed keyring operation.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The key is not in the keyring.
    #[error("the key is not in the keyring; install it first")]
    Unknown,
    /// The primary key cannot be removed. Switch to another key first.
    #[error("cannot remove the primary key; switch to another key first")]
    IsPrimary,
    /// The key is not 16, 24 or 32 bytes long.
    #[error(
        "invalid key length: {0} bytes (allowed: 16, 24 or 32); generate a key with `openssl rand -hex 32`"
    )]
    Length(usize),
    /// The input has non-hexadecimal characters or an odd number of digits.
    #[error(
        "invalid key: expected two hexadecimal digits for each byte; generate a key with `openssl rand -hex 32`"
    )]
    Hex,
    /// The input is neither hexadecimal nor base64, or looks like a password.
    #[error(
        "invalid key: expected 16, 24 or 32 random bytes in hexadecimal digits or base64; generate a key with \
         `openssl rand -hex 32`"
    )]
    Text,
    /// The keyring already has [`MAX_KEYS`] keys.
    #[error("the keyring is full (max {MAX_KEYS} keys); remove an unused key first")]
    Full,
    /// A different key in the keyring has the same ID. The probability is one in four billion per pair of
    /// keys.
    #[error("another key in the keyring has the same id; generate a new key")]
    SameId,
    /// The keyring file cannot be written.
    #[error("the keys are unchanged, because the keyring file cannot be written: {0}")]
    NotKept(io::ErrorKind),
}

crate::debug_as_display!(KeyError);

/// A node's keyring. The first key is the primary key, which encrypts. Every key can decrypt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    ring: Vec<Key>,
    /// IDs of the keys that were transmitted over the network, for example during a key rotation. In transit,
    /// each of these keys was encrypted with an existing cluster key.
    travelled: Vec<KeyId>,
}

impl Keys {
    /// Creates a keyring that contains only the primary key.
    pub fn new(primary: Key) -> Self {
        Self { ring: vec![primary], travelled: Vec::new() }
    }

    /// Returns the primary key, which encrypts outgoing traffic.
    pub fn primary(&self) -> &Key {
        &self.ring[0]
    }

    /// Returns all keys, starting with the primary key.
    pub fn list(&self) -> &[Key] {
        &self.ring
    }

    /// Returns the key with the given ID.
    pub fn find(&self, id: KeyId) -> Option<&Key> {
        self.ring.iter().find(|key| key.id == id)
    }

    /// Adds a key for decryption. This operation is idempotent.
    ///
    /// # Errors
    /// Returns [`KeyError::Full`] or [`KeyError::SameId`].
    pub fn install(&mut self, key: Key) -> Result<(), KeyError> {
        match self.find(key.id) {
            Some(known) if *known == key => Ok(()),
            Some(_) => Err(KeyError::SameId),
            None if self.ring.len() >= MAX_KEYS => Err(KeyError::Full),
            None => {
                self.ring.push(key);
                Ok(())
            }
        }
    }

    /// Adds a key and records that it was transmitted over the network. In transit, the new key was encrypted
    /// with an existing key, so an attacker who has that existing key may know the new key too.
    ///
    /// # Errors
    /// Returns the same errors as [`install`](Self::install).
    pub fn learn(&mut self, key: Key) -> Result<(), KeyError> {
        let id = key.id;
        let is_new = self.find(id).is_none();
        self.install(key)?;
        if is_new {
            self.travelled.push(id);
        }
        Ok(())
    }

    /// Returns whether the key with this ID was added by [`learn`](Self::learn) rather than installed
    /// locally.
    pub fn has_travelled(&self, id: KeyId) -> bool {
        self.travelled.contains(&id)
    }

    /// Makes the key with this ID the primary key.
    ///
    /// # Errors
    /// Returns [`KeyError::Unknown`] if the key is not in the keyring.
    pub fn use_key(&mut self, id: KeyId) -> Result<(), KeyError> {
        let index = self.ring.iter().position(|key| key.id == id).ok_or(KeyError::Unknown)?;
        // Move the key to the front, and keep the order of the other keys.
        self.ring[..=index].rotate_right(1);
        Ok(())
    }

    /// Removes a key. Does nothing if the key is not in the keyring.
    ///
    /// # Errors
    /// Returns [`KeyError::IsPrimary`] for the primary key.
    pub fn remove(&mut self, id: KeyId) -> Result<(), KeyError> {
        if self.primary().id == id {
            return Err(KeyError::IsPrimary);
        }
        self.ring.retain(|key| key.id != id);
        self.travelled.retain(|travelled| *travelled != id);
        Ok(())
    }
}

/// The encryption mode of a node that has keys.
///
/// To enable encryption in a running cluster, move all nodes through the three modes in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EncryptionMode {
    /// Sends plaintext, and accepts both plaintext and encrypted packets.
    Off,
    /// Encrypts outgoing packets, and accepts both plaintext and encrypted packets.
    Outgoing,
    /// Encrypts outgoing packets, and accepts only encrypted packets.
    #[default]
    Required,
}

#[cfg(test)]
mod tests {
    use data_encoding::{HEXLOWER, HEXUPPER};
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn key(n: u8) -> Key {
        Key::from_bytes(&[n; 32]).unwrap()
    }

    #[test]
    fn different_key_with_an_installed_id_is_refused() {
        let mut keys = Keys::new(key(1));
        let colliding = Key { id: key(1).id, ..key(2) };
        assert_eq!(keys.install(colliding), Err(KeyError::SameId));
        assert_eq!(keys.list(), [key(1)]);
    }

    #[test]
    fn only_aes_key_lengths_are_accepted() {
        for len in 0..70 {
            let bytes = vec![7; len];
            let taken = matches!(len, 16 | 24 | 32);
            assert_eq!(Key::from_bytes(&bytes).is_ok(), taken, "{len}");
            assert_eq!(Key::from_hex(&HEXLOWER.encode(&bytes)).is_ok(), taken, "{len}");
            assert_eq!(Key::from_hex(&HEXLOWER.encode(&bytes)).ok(), Key::from_bytes(&bytes).ok());
        }
        assert_eq!(Key::from_hex("zz"), Err(KeyError::Hex));
        assert_eq!(Key::from_hex(&"7".repeat(33)), Err(KeyError::Hex));
    }

    #[test]
    fn key_encodings_are_parsed_and_passwords_rejected() {
        let hex = "f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff";
        let key = Key::from_hex(hex);
        for text in [
            "8PHy8/T19vf4+fr7/P3+/w==",
            "8PHy8_T19vf4-fr7_P3-_w",
            "F0-F1-F2-F3-F4-F5-F6-F7-F8-F9-FA-FB-FC-FD-FE-FF",
        ] {
            assert_eq!(text.parse(), key, "{text}");
        }
        for (text, error) in [
            ("", KeyError::Length(0)),
            ("AAECAwQFBgcICQoLDA0O", KeyError::Text),
            ("AAECAwQFBgcICQoLDA0OD===", KeyError::Text),
            ("AAECAwQFBgcICQoLDA0=", KeyError::Length(14)),
            ("correct-horse-battery-staple-oak", KeyError::Text),
            ("0:1:2:3:4:5:6:7:8:9:a:b:c:d:e:f:0:1:2:3:4:5:6:7:8:9:a:b:c:d:e:f", KeyError::Hex),
            ("F0F1F2F3F4F5F6F7F8F9FAFBFCFDFEFF0102030405A", KeyError::Hex),
        ] {
            assert_eq!(text.parse::<Key>(), Err(error), "{text}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn keys_are_read_from_base64_and_hex_and_nothing_panics() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..20_000 {
            let bytes: Vec<u8> = (0..[16, 24, 32][rng.random_range(0..3)]).map(|_| rng.random()).collect();
            let key = Key::from_bytes(&bytes);
            assert_eq!(data_encoding::BASE64.encode(&bytes).parse(), key);
            assert_eq!(HEXUPPER.encode(&bytes).parse(), key);
            let text: String = (0..rng.random_range(0..90)).map(|_| rng.random_range(' '..='é')).collect();
            let _ = text.parse::<Key>();
        }
    }

    #[test]
    fn a_key_is_never_shown() {
        let key = key(0xAB);
        let shown = format!("{key:?} {:?} {:?}", Keys::new(key.clone()), KeyError::Length(3));
        // The key must appear neither as a hex string nor as a list of bytes.
        let digits: String = shown.to_lowercase().chars().filter(char::is_ascii_alphanumeric).collect();
        assert!(!digits.contains("abab") && !digits.contains("171171"), "{shown}");
        assert!(shown.contains(&key.id().to_string()));
    }

    #[test]
    fn keys_with_same_prefix_and_different_lengths_differ() {
        let [short, long] = [16, 32].map(|len| Key::from_bytes(&vec![0; len]).unwrap());
        assert_ne!(short, long);
        assert_ne!(short.id(), long.id());
    }

    #[test]
    fn a_ring_installs_uses_and_removes() {
        let mut ring = Keys::new(key(1));
        ring.install(key(2)).unwrap();
        ring.install(key(3)).unwrap();
        ring.install(key(2)).unwrap();
        assert_eq!(ring.list(), [key(1), key(2), key(3)]);
        assert_eq!(ring.remove(key(1).id()), Err(KeyError::IsPrimary));
        assert_eq!(ring.use_key(key(9).id()), Err(KeyError::Unknown));
        ring.use_key(key(3).id()).unwrap();
        assert_eq!(ring.list(), [key(3), key(1), key(2)]);
        ring.remove(key(1).id()).unwrap();
        ring.remove(key(9).id()).unwrap();
        assert_eq!(ring.list(), [key(3), key(2)]);
    }

    #[test]
    fn a_ring_is_bounded() {
        let mut ring = Keys::new(key(0));
        for n in 1..MAX_KEYS {
            ring.install(key(n as u8)).unwrap();
        }
        assert_eq!(ring.install(key(99)), Err(KeyError::Full));
        assert_eq!(ring.install(key(3)), Ok(()), "already installed");
    }
}
