//! Parses the encryption keys in an environment variable or a key file. Applications and the CLI's agent use the same
//! rules.

use std::str::FromStr;

use memberlist_protocol::keyring::{Key, KeyError, Keys};

use crate::security::Keyring;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The share of lowercase letters from which a key looks like words. In random base64, the share is about 40 %.
const MIN_LOWERCASE_PERCENT_OF_PHRASE: usize = 70;

/// One key, or keys separated by commas, of which the first encrypts.
#[derive(Debug)]
pub struct WrittenKeys {
    keys: Keys,
    /// Whether a key looks like words that a person has typed, rather than random bytes.
    has_phrase: bool,
}

impl WrittenKeys {
    /// Returns the key that encrypts.
    pub fn primary(&self) -> &Key {
        self.keys.primary()
    }

    /// Returns a new keyring with all keys.
    pub fn keyring(&self) -> Keyring {
        Keyring::of(self.keys.clone())
    }

    /// Logs a warning if a key is probably a placeholder or a password that happens to be valid base64.
    pub fn warn_if_phrase(&self) {
        if self.has_phrase {
            tracing::warn!(
                "the cluster key looks like a phrase, which others may guess; generate a key with `openssl \
                 rand -hex 32`"
            );
        }
    }

    fn parse_single(text: &str) -> Result<Self, KeyError> {
        let key = text.parse()?;
        Ok(Self { keys: Keys::new(key), has_phrase: is_phrase(text) })
    }

    /// Parses one key from each text. `texts` must not be empty.
    fn parse_list(texts: &[&str]) -> Result<Self, String> {
        let explain = |index: usize, error| format!("key {} of {}: {error}", index + 1, texts.len());
        let mut parsed = Self::parse_single(texts[0]).map_err(|error| explain(0, error))?;
        for (index, text) in texts.iter().enumerate().skip(1) {
            parsed.add(text).map_err(|error| explain(index, error))?;
        }
        Ok(parsed)
    }

    fn add(&mut self, text: &str) -> Result<(), KeyError> {
        let key = text.parse()?;
        self.keys.install(key)?;
        self.has_phrase |= is_phrase(text);
        Ok(())
    }
}

impl FromStr for WrittenKeys {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts: Vec<_> = text
            .split(',')
            .map(|part| part.trim_matches(is_padding))
            .filter(|part| !part.is_empty())
            .collect();
        // Without any key between the commas, the error for a single key describes the text.
        let is_list = text.contains(',') && !parts.is_empty();
        if is_list {
            Self::parse_list(&parts)
        } else {
            Self::parse_single(text).map_err(|error| error.to_string())
        }
    }
}

fn is_padding(character: char) -> bool {
    character.is_whitespace() || matches!(character, '"' | '\'' | BYTE_ORDER_MARK)
}

/// Returns whether a key looks like words. Words have either no lowercase letters, or many more than random base64.
fn is_phrase(text: &str) -> bool {
    let is_base64 = |character: &char| character.is_ascii_alphanumeric() || matches!(character, '+' | '/');
    let base64_count = text.chars().filter(is_base64).count();
    let lowercase_count = text.chars().filter(char::is_ascii_lowercase).count();
    let is_mostly_lowercase = lowercase_count * 100 >= base64_count * MIN_LOWERCASE_PERCENT_OF_PHRASE;
    let has_words = lowercase_count == 0 || is_mostly_lowercase;

    // Base64 padding and hexadecimal digits indicate a generated key.
    has_words && !text.contains('=') && Key::from_hex(text).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phrases_are_distinguished_from_generated_keys() {
        let is_phrase = |text: &str| text.parse::<WrittenKeys>().unwrap().has_phrase;
        assert!(
            ["CHANGE_ME_TO_A_RANDOM_SECRET_KEY", "MySuperSecretClusterKeyForProd12"]
                .into_iter()
                .all(is_phrase)
        );
        for generated in [
            "8f1c5be2a97d4e0b6c3f2a1d9e8b7c60\r\n",
            "\"8F1C5BE2A97D4E0B6C3F2A1D9E8B7C60\"",
            "r7WmK2cXq9Bd4Tn0Lh/vZg==",
            "Zk3v9QxT0bLw7HcR-2mNyU5aJe_8GdPs",
        ] {
            assert!(!is_phrase(generated), "{generated}");
        }
    }

    #[test]
    fn first_key_of_a_list_encrypts() {
        let old = "1a".repeat(32);
        let new = "2b".repeat(32);
        let read = |text: String| text.parse::<WrittenKeys>().map(|keys| keys.keyring().list());
        let both = vec![new.parse::<Key>().unwrap(), old.parse().unwrap()];
        for separator in [",", ", ", ",\r\n", "\",\""] {
            assert_eq!(read(format!("\"{new}{separator}{old}\"\n")).unwrap(), both, "{separator:?}");
        }
        // A template may leave the second key empty.
        assert_eq!(read(format!("{new},")).unwrap(), both[..1]);
        assert_eq!(read(format!("{new},{new}")).unwrap(), both[..1]);
        let error = read(format!("{new},{}", &old[2..])).unwrap_err();
        assert!(error.starts_with("key 2 of 2: invalid key length: 31"), "{error}");
    }

    #[test]
    fn key_whose_digits_are_wrapped_stays_one_key() {
        let half = "3c".repeat(16);
        let keys: WrittenKeys = format!("{half}\n{half}\n").parse().unwrap();
        assert_eq!(keys.keyring().list(), [half.repeat(2).parse::<Key>().unwrap()]);
        let extended: WrittenKeys = format!("{half} {half},{}", "4d".repeat(16)).parse().unwrap();
        assert_eq!((extended.primary(), extended.keyring().list().len()), (keys.primary(), 2));
    }
}
