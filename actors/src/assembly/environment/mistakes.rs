//! Recognizes likely mistakes in variables. Applications and the agent use the same rules.

use std::ffi::OsStr;
use std::str::FromStr;

use memberlist_protocol::keyring::{Key, KeyError};

pub(super) const PREFIX: &str = "MEMBERLIST_";

/// The variables of a node, its shutdown, the admin server, the CLI and tests, without their prefix.
const KNOWN_SUFFIXES: &str = "NAME BIND ADVERTISE JOIN LABEL KEY KEY_FILE KEYRING_FILE REJOIN_FILE PRESET \
    TCP_ONLY BOOTSTRAP DRAIN_DELAY SHUTDOWN_DEADLINE HTTP NODE SOCKET URL TOKEN TOKEN_FILE TEST_SEED";

/// Returns whether a variable has the prefix `MEMBERLIST_`, although an application does not read it.
pub fn is_unknown_variable(name: &str, value: &OsStr) -> bool {
    let Some(suffix) = name.strip_prefix(PREFIX) else { return false };
    !KNOWN_SUFFIXES.split(' ').any(|known| known == suffix) && !is_service_link(name, value)
}

/// Kubernetes adds variables for each Service, whose name may also start with "memberlist".
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let is_url = |scheme: &str| value.as_encoded_bytes().starts_with(scheme.as_bytes());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        || (name.ends_with("_PORT") && ["tcp://", "udp://", "sctp://"].into_iter().any(is_url))
}

/// Returns the quote that encloses a value, or the whitespace at one of its ends.
///
/// Names, labels and paths are used literally. A stray character from an env file could therefore split the
/// cluster, or create a file with the wrong name.
pub fn stray_character(value: &str) -> Option<char> {
    let (first, last) = (value.chars().next()?, value.chars().next_back()?);
    let quote = (first == last && matches!(first, '"' | '\'')).then_some(first);
    [last, first].into_iter().find(|c| c.is_whitespace()).or(quote)
}

/// A key that was read from a variable or a file.
#[derive(Debug)]
pub struct WrittenKey {
    /// The key.
    pub key: Key,
    is_phrase: bool,
}

impl WrittenKey {
    /// Logs a warning if the key is probably a placeholder or a password that happens to be valid base64.
    pub fn warn_if_phrase(&self) {
        if self.is_phrase {
            tracing::warn!(
                "the cluster key looks like a phrase, which others may guess; generate a key with `openssl \
                 rand -hex 32`"
            );
        }
    }
}

impl FromStr for WrittenKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        // Two in five characters of random base64 are lowercase letters. Words have none, or many more.
        let characters = text.chars().filter(|&c| c.is_ascii_alphanumeric() || c == '+' || c == '/').count();
        let lowercase = text.chars().filter(char::is_ascii_lowercase).count();
        let has_words = lowercase == 0 || lowercase * 10 >= characters * 7;
        let is_phrase = has_words && !text.contains('=') && Key::from_hex(text).is_err();
        Ok(Self { key: text.parse()?, is_phrase })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phrases_are_distinguished_from_generated_keys() {
        let is_phrase = |text: &str| text.parse::<WrittenKey>().unwrap().is_phrase;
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
}
