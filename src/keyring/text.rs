//! The keyring file format.
//!
//! As in Serf and Consul, the file is a JSON array of base64 keys. The primary key comes first. During a key
//! rotation, the file also records which keys were sent over the network, so that the rotation can resume
//! after a restart:
//!
//! ```text
//! ["mfaeolKZ..=", "T9jncgl9..="]        {"keys": ["mfaeolKZ..=", "T9jncgl9..="], "travelled": ["89abcdef"]}
//! ```
//!
//! A hand-written file may instead have one key per line, in base64 or hexadecimal, with `#` comments.

use std::borrow::Cow;

use data_encoding::{BASE64, HEXLOWER};
use serde::Deserialize;
use zeroize::Zeroizing;

use super::{Key, KeyError, KeyId, Keys, MAX_KEYS};
use crate::config::parse::clean;

/// The error returned when a keyring file cannot be parsed. The error never contains the file's content.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeysError {
    /// The file contains no keys.
    #[error("the list of keys is empty")]
    Empty,
    /// The file is neither UTF-8 nor UTF-16.
    #[error("the list of keys is not UTF-8 text")]
    NoText,
    /// The file starts like JSON but is not a list of keys.
    #[error("the list of keys is not a JSON array of strings: see line {line}, column {column}")]
    Json {
        /// The line of the file at which the JSON error occurred, starting at 1.
        line: usize,
        /// The column at which the JSON error occurred, starting at 1.
        column: usize,
    },
    /// A key in the file is neither base64 nor hexadecimal. Contains the key's position in the file, starting
    /// at 1.
    #[error("key {0} of the list is neither base64 nor hexadecimal")]
    Written(usize),
    /// A key in the file is invalid or cannot be added to the keyring. Contains the key's position in the
    /// file, starting at 1, and the reason.
    #[error("cannot use key {0} of the list: {1}")]
    Key(usize, KeyError),
}

crate::debug_as_display!(KeysError);

/// A JSON string, which is borrowed unless it contains escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The content of a keyring file. The JSON has this structure only while a key rotation is in progress.
#[derive(Deserialize)]
struct Content<'a> {
    #[serde(borrow)]
    keys: Vec<Text<'a>>,
    /// IDs of the keys that were sent over the network.
    travelled: Vec<Text<'a>>,
}

impl<'a> Content<'a> {
    /// Parses a JSON object, a JSON array, or one key per line.
    fn parse(text: &'a str) -> Result<Self, serde_json::Error> {
        if text.starts_with('{') {
            return serde_json::from_str(text);
        }

        let keys = if text.starts_with('[') {
            serde_json::from_str(text)?
        } else {
            let without_comments = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
            without_comments.filter(|line| !line.is_empty()).map(|line| Text(line.into())).collect()
        };
        Ok(Self { keys, travelled: Vec::new() })
    }
}

impl Keys {
    /// Encodes the keyring in the keyring file format. The string is zeroed when dropped.
    pub fn encode(&self) -> Zeroizing<String> {
        // Allocate the full capacity, because a reallocation would leave a copy of the keys in memory.
        let mut text = Zeroizing::new(String::with_capacity(64 + MAX_KEYS * 80));
        // If only one key is left, the old key that encrypted it in transit has been removed, so the rotation
        // is over.
        let is_rotating = self.ring.len() > 1 && !self.travelled.is_empty();

        text.push_str(if is_rotating { "{\n\"keys\": [\n" } else { "[\n" });
        for (index, key) in self.ring.iter().enumerate() {
            text.push_str(if index == 0 { "  \"" } else { ",\n  \"" });
            append_key(&mut text, key);
            text.push('"');
        }
        text.push_str("\n]");

        if is_rotating {
            let ids: Vec<_> = self.travelled.iter().map(|id| format!("\"{id}\"")).collect();
            text.push_str(&format!(",\n\"travelled\": [{}]\n}}", ids.join(", ")));
        }
        text.push('\n');
        text
    }

    /// Parses a keyring file that was written by [`encode`](Self::encode) or by hand.
    ///
    /// # Errors
    /// Returns a [`KeysError`] if the file is empty or malformed, or contains an invalid key.
    pub fn decode(bytes: &[u8]) -> Result<Self, KeysError> {
        let text = decode_text(bytes)?;
        let text = text.trim_start_matches('\u{feff}').trim();
        let content = Content::parse(text)
            .map_err(|error| KeysError::Json { line: error.line(), column: error.column() })?;

        let (primary, secondary) = content.keys.split_first().ok_or(KeysError::Empty)?;
        let mut keys = Self::new(parse_key(primary, 1)?);
        for (position, text) in (2..).zip(secondary) {
            let key = parse_key(text, position)?;
            keys.install(key).map_err(|why| KeysError::Key(position, why))?;
        }

        let has_travelled = |id: &KeyId| content.travelled.iter().any(|Text(text)| *text == id.to_string());
        keys.travelled = keys.ring.iter().map(Key::id).filter(has_travelled).collect();
        Ok(keys)
    }
}

/// Appends a key in base64, or in hexadecimal if its base64 would be misread.
fn append_key(text: &mut String, key: &Key) {
    let start = text.len();
    BASE64.encode_append(key.as_bytes(), text);

    // The base64 of a 24-byte key can also be valid hexadecimal, which the parser tries first.
    let reads_back = Key::from_hex_or_base64(&text[start..]).as_ref() == Ok(key);
    if !reads_back {
        text.truncate(start);
        HEXLOWER.encode_append(key.as_bytes(), text);
    }
}

/// `position` is the key's position in the file, for the error.
fn parse_key(Text(text): &Text<'_>, position: usize) -> Result<Key, KeysError> {
    Key::from_hex_or_base64(clean(text)).map_err(|why| match why {
        KeyError::Hex | KeyError::Text => KeysError::Written(position),
        why => KeysError::Key(position, why),
    })
}

/// Decodes a file as UTF-8 or UTF-16. UTF-16 is supported because some editors save in that encoding.
///
/// Some file systems leave zeros after an interrupted write, so a file that contains only zero bytes is
/// treated as empty.
fn decode_text(bytes: &[u8]) -> Result<Zeroizing<String>, KeysError> {
    if bytes.iter().all(|byte| *byte == 0) {
        return Err(KeysError::Empty);
    }

    // UTF-16 begins with a byte-order mark.
    match bytes {
        [0xff, 0xfe, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(bytes).map_err(|_| KeysError::NoText)?;
            Ok(Zeroizing::new(text.to_owned()))
        }
    }
}

fn decode_utf16(bytes: &[u8], read_unit: fn([u8; 2]) -> u16) -> Result<Zeroizing<String>, KeysError> {
    let (pairs, _) = bytes.as_chunks();
    let units = pairs.iter().copied().map(read_unit);
    // The capacity is ample, because a reallocation would leave a copy of the keys in memory.
    let mut text = Zeroizing::new(String::with_capacity(bytes.len() * 2));
    for character in char::decode_utf16(units) {
        text.push(character.map_err(|_| KeysError::NoText)?);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(n: u8) -> [u8; 32] {
        std::array::from_fn(|i| n.wrapping_mul(31).wrapping_add(i as u8))
    }

    fn ring(n: u8) -> Keys {
        let mut keys = Keys::new(Key::from_bytes(&bytes(1)).unwrap());
        for number in 2..=n {
            keys.install(Key::from_bytes(&bytes(number)).unwrap()).unwrap();
        }
        keys
    }

    #[test]
    fn keys_are_written_as_serf_and_consul_write_them() {
        let keys: Vec<String> = serde_json::from_str(&ring(3).encode()).unwrap();
        assert_eq!(keys, [1, 2, 3].map(|n| BASE64.encode(&bytes(n))));
        assert_eq!(Keys::decode(ring(3).encode().as_bytes()), Ok(ring(3)));
    }

    /// `Key::from_str` rejects all-lowercase base64 as a likely password, but the keyring file parser must
    /// accept it.
    #[test]
    fn key_with_lowercase_base64_round_trips() {
        let text = "abcdefghijklmnopqrstuvwxyzabcdef";
        assert_eq!(text.parse::<Key>(), Err(KeyError::Text));
        let keys = Keys::new(Key::from_bytes(&BASE64.decode(text.as_bytes()).unwrap()).unwrap());
        assert!(keys.encode().contains(text));
        assert_eq!(Keys::decode(keys.encode().as_bytes()), Ok(keys));
    }

    #[test]
    fn key_with_hex_like_base64_round_trips() {
        let keys = Keys::new(Key::from_bytes(&BASE64.decode(&[b'7'; 32]).unwrap()).unwrap());
        assert_eq!(Keys::decode(keys.encode().as_bytes()), Ok(keys));
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn keyring_file_records_transmitted_keys_during_rotation() {
        let mut keys = ring(1);
        let new = Key::from_bytes(&bytes(9)).unwrap();
        keys.learn(new.clone()).unwrap();
        keys.use_key(new.id()).unwrap();
        let read = Keys::decode(keys.encode().as_bytes()).unwrap();
        assert_eq!(read, keys);
        assert!(read.has_travelled(new.id()) && !read.has_travelled(ring(1).primary().id()));
        keys.remove(ring(1).primary().id()).unwrap();
        assert!(keys.encode().starts_with('['), "back to the array format");
        assert_eq!(Keys::decode(keys.encode().as_bytes()).unwrap().list(), [new]);
        for n in 1..=255 {
            let mut full = ring(1);
            (2..17).for_each(|m| full.learn(Key::from_bytes(&[n, m].repeat(16)).unwrap()).unwrap());
            assert!(full.encode().capacity() == ring(1).encode().capacity(), "the buffer was reallocated");
        }
    }

    #[test]
    fn keyring_file_accepts_hand_written_formats() {
        let (one, two) = (bytes(1), bytes(2));
        let (b1, b2, h1, h2) =
            (BASE64.encode(&one), BASE64.encode(&two), HEXLOWER.encode(&one), HEXLOWER.encode(&two));
        let url = data_encoding::BASE64URL_NOPAD.encode(&two);
        let utf16 = |text: &str, word: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{text}").encode_utf16().flat_map(word).collect()
        };
        for text in [
            format!("[\"{b1}\",\"{b2}\"]").into_bytes(),
            format!("\u{feff}[\r\n  \"{b1}\",\r\n  \"{b2}\"\r\n]\r\n").into_bytes(),
            format!("[\"{}\", \"{b2}\"]", b1.replace('/', "\\/")).into_bytes(),
            format!("[\"{h1}\", \"{url}\", \"{b2}\"]").into_bytes(),
            format!("# in use\n{h1}\n\n  {}  # the next one\r\n", h2.to_uppercase()).into_bytes(),
            format!("{b1}\n{}", b2.trim_end_matches('=')).into_bytes(),
            utf16(&format!("{h1}\r\n{h2}\r\n"), u16::to_le_bytes),
            utf16(&format!("[\"{b1}\",\"{b2}\"]"), u16::to_be_bytes),
        ] {
            assert_eq!(Keys::decode(&text), Ok(ring(2)), "{}", String::from_utf8_lossy(&text));
        }
    }

    #[test]
    fn keyring_file_errors_give_position_but_not_key() {
        let (b1, h1) = (BASE64.encode(&bytes(1)), HEXLOWER.encode(&bytes(1)));
        let (short, shorter) = (format!("{h1}\n{}", &h1[..40]), BASE64.encode(&bytes(1)[..20]));
        let many: Vec<_> = (0..17).map(|n| HEXLOWER.encode(&bytes(n))).collect();
        let cases = [
            (String::new(), KeysError::Empty),
            (" \r\n# none\n".into(), KeysError::Empty),
            ("\0\0\0".into(), KeysError::Empty),
            ("[]".into(), KeysError::Empty),
            (format!("[\"{b1}\","), KeysError::Json { line: 1, column: 48 }),
            (format!("[\n\"{b1}\",\n]"), KeysError::Json { line: 3, column: 1 }),
            (format!("[\"{b1}\", 7]"), KeysError::Json { line: 1, column: 50 }),
            (format!("{{\"{b1}\": 1}}"), KeysError::Json { line: 1, column: 51 }),
            (format!("{h1}\n{h1}x"), KeysError::Written(2)),
            (format!("key = {b1}"), KeysError::Written(1)),
            (short, KeysError::Key(2, KeyError::Length(20))),
            (shorter, KeysError::Key(1, KeyError::Length(20))),
            (many.join("\n"), KeysError::Key(17, KeyError::Full)),
        ];
        for (text, expected) in cases {
            let error = Keys::decode(text.as_bytes()).unwrap_err();
            let shown = format!("{error} {error:?}");
            assert!(!shown.contains(&b1[..6]) && !shown.contains(&h1[..6]), "{shown}");
            match (&error, &expected) {
                (KeysError::Json { line, .. }, KeysError::Json { line: there, .. }) => {
                    assert_eq!(line, there);
                }
                _ => assert_eq!(error, expected, "{text}"),
            }
        }
        assert_eq!(Keys::decode(&[0xff, 0x00, 0xd8]), Err(KeysError::NoText));
    }
}
