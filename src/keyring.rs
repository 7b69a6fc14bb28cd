//! The keyring: the primary key, with which a node encrypts, and others with which it only decrypts.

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

old_names!(keyring);

/// Most keys of a ring.
pub const MAX_KEYS: usize = 16;

/// The salt of all keys that are derived from a cluster's key (RFC 5869, section 2.2).
const SALT: &[u8] = b"actix-memberlist wire 1";

/// A cluster's key, of 16, 24 or 32 bytes: AES-128, AES-192 or AES-256.
///
/// It is wiped from memory when dropped. `Debug` and logs show its [`KeyId`] alone. Generate it at
/// random, as with `openssl rand -hex 32`: an attacker can try passwords against recorded packets.
///
/// Every node with the key is a member of the cluster, and is believed under any name. Encryption
/// keeps others from reading, changing or replaying what members send, but it does not tell one
/// member from another. An attacker who gets the key can also read what was recorded before, so
/// change it now and then.
///
/// No two packets or streams use the same key and nonce, because each start of a node draws a
/// number of 64 bits, its instance, and counts from there: 2^32 starts under one key share an
/// instance with a probability of one half. A program that continues twice from one copy of its
/// memory, like a virtual machine from a snapshot, breaks that.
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
    /// All clones share one copy, because a value that moves leaves its bytes behind.
    bytes: Arc<Zeroizing<[u8; 32]>>,
    len: usize,
    id: KeyId,
}

/// The public name of a key: four bytes that are derived from it and reveal nothing else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KeyId(pub(crate) [u8; 4]);

impl KeyId {
    /// The id with these bytes.
    pub fn from_bytes(bytes: [u8; 4]) -> Self {
        Self(bytes)
    }

    /// The four bytes.
    pub fn to_bytes(self) -> [u8; 4] {
        self.0
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

/// Takes the same time wherever two keys differ.
impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        let differ = self.bytes.iter().zip(other.bytes.iter()).fold(0, |differ, (a, b)| differ | (a ^ b));
        (differ == 0) & (self.len == other.len)
    }
}

impl Eq for Key {}

impl Key {
    /// The key with these bytes.
    ///
    /// # Errors
    /// [`KeyError::Length`] unless there are 16, 24 or 32 of them.
    pub fn from_bytes(key: &[u8]) -> Result<Self, KeyError> {
        if !matches!(key.len(), 16 | 24 | 32) {
            return Err(KeyError::Length(key.len()));
        }
        let mut bytes = Arc::new(Zeroizing::new([0; 32]));
        if let Some(bytes) = Arc::get_mut(&mut bytes) {
            bytes[..key.len()].copy_from_slice(key);
        }
        let mut id = [0; 4];
        Self::extract(key).expand(b"id", &mut id).map_err(|_| KeyError::Length(key.len()))?;
        Ok(Self { bytes, len: key.len(), id: KeyId(id) })
    }

    /// Reads a key from 32, 48 or 64 hexadecimal digits, such as those of `openssl rand -hex 32`.
    /// Colons, hyphens and blanks between them are ignored. [`parse`](str::parse) also reads
    /// base64.
    ///
    /// # Errors
    /// [`KeyError::Hex`] or [`KeyError::Length`]. Neither repeats any of it.
    pub fn from_hex(digits: &str) -> Result<Self, KeyError> {
        let digits = clean(digits);
        let digits = digits.strip_prefix("0x").or(digits.strip_prefix("0X")).unwrap_or(digits);
        let (mut bytes, mut len) = (Zeroizing::new([0; 32]), 0);
        // A group with an odd number of digits has lost one.
        for group in digits.split(is_between) {
            for pair in group.as_bytes().chunks(2) {
                let digit = |at: usize| {
                    pair.get(at).and_then(|byte| char::from(*byte).to_digit(16)).ok_or(KeyError::Hex)
                };
                let byte = (digit(0)? << 4 | digit(1)?) as u8;
                if let Some(place) = bytes.get_mut(len) {
                    *place = byte;
                }
                len += 1;
            }
        }
        Self::from_bytes(bytes.get(..len).ok_or(KeyError::Length(len))?)
    }

    /// Reads a key from hexadecimal digits, or from base64 in either alphabet, with or without padding.
    fn read(text: &str) -> Result<Self, KeyError> {
        match Self::from_hex(text) {
            Err(KeyError::Hex) if !text.chars().all(|c| c.is_ascii_hexdigit() || is_between(c)) => {}
            read => return read,
        }
        let digits = text.trim_end_matches('=');
        let base64 = if digits.contains(['-', '_']) { BASE64URL_NOPAD } else { BASE64_NOPAD };
        let len = base64.decode_len(digits.len()).map_err(|_| KeyError::Text)?;
        // Without padding the text could be any word.
        let wrong = if digits.len() < text.len() { KeyError::Length(len) } else { KeyError::Text };
        let mut bytes = Zeroizing::new([0; 32]);
        let key = bytes.get_mut(..len).ok_or(wrong)?;
        base64.decode_mut(digits.as_bytes(), key).map_err(|_| KeyError::Text)?;
        Self::from_bytes(key).map_err(|_| wrong)
    }

    /// The id of the key.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// The bytes of the key. They are all that it takes to be a member.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn extract(bytes: &[u8]) -> Hkdf<Sha256> {
        Hkdf::new(Some(SALT), bytes)
    }

    /// The key derivation that starts from this key.
    pub(crate) fn root(&self) -> Hkdf<Sha256> {
        Self::extract(self.as_bytes())
    }
}

/// Whether a character may stand between hexadecimal digits.
fn is_between(c: char) -> bool {
    c.is_whitespace() || c == ':' || c == '-'
}

/// Reads a key as tools print it: in hexadecimal digits, as [`Key::from_hex`] does, or in base64,
/// as `serf keygen`, `consul keygen` and `openssl rand -base64 32` do. A text that could be either
/// is read as hexadecimal digits.
impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let text = clean(text);
        let key = Self::read(text)?;
        // A password of 32 characters is base64 as well. Of 22 random ones at least one is a
        // capital letter, except once in a hundred thousand times.
        let is_drawn = text.ends_with('=') || text.contains(|c: char| c.is_ascii_uppercase());
        if is_drawn || Self::from_hex(text).is_ok() { Ok(key) } else { Err(KeyError::Text) }
    }
}

/// The reason why a key, or an operation with one, is refused.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// It is not in the ring.
    #[error("the key is not in the keyring; install it first")]
    Unknown,
    /// It is the primary key: another one has to be used first.
    #[error("cannot remove the primary key; switch to another key first")]
    IsPrimary,
    /// Another length than 16, 24 or 32 bytes.
    #[error(
        "invalid key length: {0} bytes (allowed: 16, 24 or 32); generate a key with `openssl rand -hex 32`"
    )]
    Length(usize),
    /// These are no hexadecimal digits, or an odd number of them.
    #[error(
        "invalid key: expected two hexadecimal digits for each byte; generate a key with `openssl rand -hex 32`"
    )]
    Hex,
    /// Neither hexadecimal digits nor base64, like a password.
    #[error(
        "invalid key: expected 16, 24 or 32 random bytes in hexadecimal digits or base64; generate a key with \
         `openssl rand -hex 32`"
    )]
    Text,
    /// The ring is full, with [`MAX_KEYS`] keys.
    #[error("the keyring is full (max {MAX_KEYS} keys); remove an unused key first")]
    Full,
    /// Another key of the ring has the same id, which happens once in four thousand million times.
    #[error("another key in the keyring has the same id; generate a new key")]
    SameId,
    /// The keyring file cannot be written.
    #[error("the keys are unchanged, because the keyring file cannot be written: {0}")]
    NotKept(io::ErrorKind),
}

crate::debug_as_display!(KeyError);

/// The keys of a node. The first is the primary one, which encrypts; all of them decrypt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    ring: Vec<Key>,
    /// Keys that were sent under another key of the ring, in either direction.
    travelled: Vec<KeyId>,
}

impl Keys {
    /// A ring of one key.
    pub fn new(primary: Key) -> Self {
        Self { ring: vec![primary], travelled: Vec::new() }
    }

    /// The primary key, which encrypts.
    pub fn primary(&self) -> &Key {
        &self.ring[0]
    }

    /// All keys, the primary one first.
    pub fn list(&self) -> &[Key] {
        &self.ring
    }

    /// The key with that id.
    pub fn find(&self, id: KeyId) -> Option<&Key> {
        self.ring.iter().find(|key| key.id == id)
    }

    /// Adds a key for decryption. Adding it again changes nothing.
    ///
    /// # Errors
    /// [`KeyError::Full`], [`KeyError::SameId`].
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

    /// Adds a key that is sent to or by this node under another key. An attacker with that other
    /// key may learn it.
    ///
    /// # Errors
    /// Those of [`install`](Self::install).
    pub fn learn(&mut self, key: Key) -> Result<(), KeyError> {
        let (id, known) = (key.id, self.find(key.id).is_some());
        self.install(key)?;
        if !known {
            self.travelled.push(id);
        }
        Ok(())
    }

    /// Whether the key with that id is there and was [learnt](Self::learn), not installed by hand.
    pub fn has_travelled(&self, id: KeyId) -> bool {
        self.travelled.contains(&id)
    }

    /// Makes the key with that id the primary one.
    ///
    /// # Errors
    /// [`KeyError::Unknown`].
    pub fn use_key(&mut self, id: KeyId) -> Result<(), KeyError> {
        let place = self.ring.iter().position(|key| key.id == id).ok_or(KeyError::Unknown)?;
        self.ring[..=place].rotate_right(1);
        Ok(())
    }

    /// Removes a key. Removing one that is not there changes nothing.
    ///
    /// # Errors
    /// [`KeyError::IsPrimary`].
    pub fn remove(&mut self, id: KeyId) -> Result<(), KeyError> {
        if self.primary().id == id {
            return Err(KeyError::IsPrimary);
        }
        self.ring.retain(|key| key.id != id);
        self.travelled.retain(|travelled| *travelled != id);
        Ok(())
    }
}

/// The encryption mode of a node that has keys. The three modes, one after the other on all nodes,
/// take a running cluster from plain packets to encrypted ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EncryptionMode {
    /// Nothing is encrypted. Both plain and encrypted packets are accepted.
    Off,
    /// Outgoing packets are encrypted. Both plain and encrypted ones are accepted.
    Outgoing,
    /// Outgoing packets are encrypted, and only encrypted ones are accepted.
    #[default]
    Required,
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn key(n: u8) -> Key {
        Key::from_bytes(&[n; 32]).unwrap()
    }

    #[test]
    fn keys_of_each_length_of_aes_are_taken_and_no_others() {
        for len in 0..70 {
            let bytes = vec![7; len];
            let taken = matches!(len, 16 | 24 | 32);
            assert_eq!(Key::from_bytes(&bytes).is_ok(), taken, "{len}");
            assert_eq!(Key::from_hex(&hex::encode(&bytes)).is_ok(), taken, "{len}");
            assert_eq!(Key::from_hex(&hex::encode(&bytes)).ok(), Key::from_bytes(&bytes).ok());
        }
        assert_eq!(Key::from_hex("zz"), Err(KeyError::Hex));
        assert_eq!(Key::from_hex(&"7".repeat(33)), Err(KeyError::Hex));
    }

    #[test]
    fn a_key_is_read_as_tools_print_it_and_a_password_is_none() {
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
    fn keys_are_read_from_base64_and_hex_and_nothing_panics() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..20_000 {
            let bytes: Vec<u8> = (0..[16, 24, 32][rng.random_range(0..3)]).map(|_| rng.random()).collect();
            let key = Key::from_bytes(&bytes);
            assert_eq!(data_encoding::BASE64.encode(&bytes).parse(), key);
            assert_eq!(hex::encode_upper(&bytes).parse(), key);
            let text: String = (0..rng.random_range(0..90)).map(|_| rng.random_range(' '..='é')).collect();
            let _ = text.parse::<Key>();
        }
    }

    #[test]
    fn a_key_is_never_shown() {
        let key = key(0xAB);
        let shown = format!("{key:?} {:?} {:?}", Keys::new(key.clone()), KeyError::Length(3));
        // Neither in one piece nor byte by byte.
        let digits: String = shown.to_lowercase().chars().filter(char::is_ascii_alphanumeric).collect();
        assert!(!digits.contains("abab") && !digits.contains("171171"), "{shown}");
        assert!(shown.contains(&key.id().to_string()));
    }

    #[test]
    fn keys_of_one_beginning_and_different_lengths_are_different() {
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
        assert_eq!(ring.install(key(3)), Ok(()), "it is there already");
    }
}
