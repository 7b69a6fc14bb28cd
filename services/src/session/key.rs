//! The format of the session keys for `actix-session`.
//!
//! A key has 64 alphanumeric characters in three parts:
//!
//! 1. The lineage's random ID, which starts with a format marker and stays the same when the session is renewed.
//! 2. The creation time.
//! 3. A secret.
//!
//! The lineage and the creation time together identify a session in revocations. Neither grants any access.

use std::ops::Range;

use super::id::{Id, Session, hash};
use super::random::Random;

/// The prefix of every session key that this store issues. Without the prefix, part of a key from another
/// store could be misread as a creation time.
const MARKER: &str = "m1";

const LINEAGE_LEN: usize = 20;

/// The position of the creation time within a session key. The time is written in hexadecimal, as
/// microseconds since 1970.
const CREATED: Range<usize> = LINEAGE_LEN..LINEAGE_LEN + 14;

const SECRET_LEN: usize = 30;

/// The number of random bytes that are drawn at a time. One batch is almost always enough for a secret.
const RANDOM_BATCH_LEN: usize = 48;

const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// The non-secret part of a session key, which identifies the session.
pub(super) struct KeyPrefix {
    lineage: String,
    /// The session's creation time, in microseconds since 1970.
    created: u64,
}

impl KeyPrefix {
    pub(super) fn random(random: &Random, now: u64) -> Self {
        let random_part = random_text(random, LINEAGE_LEN - MARKER.len());
        Self { lineage: MARKER.to_owned() + &random_part, created: now }
    }

    /// Returns the prefix of a key, or `None` if the key does not have this store's format.
    pub(super) fn of(key: &str) -> Option<Self> {
        let created = u64::from_str_radix(key.get(CREATED)?, 16).ok()?;
        let lineage = key.get(..LINEAGE_LEN).filter(|lineage| lineage.starts_with(MARKER))?;
        Some(Self { lineage: lineage.to_owned(), created })
    }

    /// Returns the prefix that the session gets when it is renewed. It always has a later creation time than the
    /// current prefix, even if the local clock is behind.
    pub(super) fn renewed(self, now: u64) -> Self {
        Self { created: now.max(self.created + 1), ..self }
    }

    /// Creates a session key from this prefix and a new random secret.
    pub(super) fn issue_key(&self, random: &Random) -> (String, Session) {
        let key = self.text() + &random_text(random, SECRET_LEN);
        let session = self.session(&key);
        (key, session)
    }

    /// Returns the hashes of `key`, which has this prefix.
    pub(super) fn session(&self, key: &str) -> Session {
        Session { key: hash(key), id: self.id() }
    }

    pub(super) fn id(&self) -> Id {
        Id { session: hash(self.text()), lineage: hash(&self.lineage), created: self.created }
    }

    fn text(&self) -> String {
        format!("{}{:0width$x}", self.lineage, self.created, width = CREATED.len())
    }
}

/// Returns random alphanumeric characters.
fn random_text(random: &Random, len: usize) -> String {
    let mut text = String::with_capacity(len);
    while text.len() < len {
        let bytes = random.bytes::<RANDOM_BATCH_LEN>();
        let missing_len = len - text.len();

        // Skipping the two values beyond the alphabet keeps all characters equally likely.
        let characters = bytes.iter().filter_map(|byte| ALPHABET.get(usize::from(byte % 64)));
        for &character in characters.take(missing_len) {
            text.push(char::from(character));
        }
    }
    text
}
