//! The format of session keys, and the hashes that replicas store instead of the keys.
//!
//! A key has 64 alphanumeric characters in three parts:
//!
//! 1. The *lineage*, a random ID that starts with a format marker and stays the same when the session is
//!    renewed.
//! 2. The creation time.
//! 3. A secret.
//!
//! The lineage and the creation time together identify a session in revocations. Neither grants any access.

use std::ops::Range;

use actix_session::storage::{SessionKey, generate_session_key};
use sha2::{Digest, Sha256};

/// The prefix of every session key that this store issues. Without the prefix, part of a key from another
/// store could be misread as a creation time.
const MARKER: &str = "m1";

const LINEAGE_LEN: usize = 20;

/// The position of the creation time within a session key. The time is written in hexadecimal, as
/// microseconds since 1970.
const CREATED: Range<usize> = LINEAGE_LEN..LINEAGE_LEN + 14;

const SECRET_LEN: usize = 30;

/// A SHA-256 hash, truncated to 128 bits.
pub(super) type Hash = [u8; 16];

/// The non-secret part of a session key, which identifies the session.
pub(super) struct SessionId {
    lineage: String,
    /// The session's creation time, in microseconds since 1970.
    pub(super) created: u64,
}

impl SessionId {
    pub(super) fn random(now: u64) -> Self {
        Self { lineage: MARKER.to_owned() + &random_text(LINEAGE_LEN - MARKER.len()), created: now }
    }

    /// Extracts the session ID from a key. Returns `None` if the key does not have this store's format.
    pub(super) fn of(key: &SessionKey) -> Option<Self> {
        let created = u64::from_str_radix(key.as_ref().get(CREATED)?, 16).ok()?;
        let lineage = key.as_ref().get(..LINEAGE_LEN).filter(|lineage| lineage.starts_with(MARKER))?;
        Some(Self { lineage: lineage.to_owned(), created })
    }

    /// Returns the ID that the session gets when it is renewed. The new ID always has a later creation time
    /// than the current ID, even if the local clock is behind.
    pub(super) fn renewed(self, now: u64) -> Self {
        Self { created: now.max(self.created + 1), ..self }
    }

    /// Creates a session key from this ID and a new random secret.
    pub(super) fn issue_key(&self) -> SessionKey {
        // The conversion fails only for keys of several kilobytes.
        (self.prefix() + &random_text(SECRET_LEN)).try_into().unwrap_or_else(|_| generate_session_key())
    }

    pub(super) fn hash(&self) -> Hash {
        hash(self.prefix())
    }

    pub(super) fn lineage_hash(&self) -> Hash {
        hash(&self.lineage)
    }

    fn prefix(&self) -> String {
        format!("{}{:0width$x}", self.lineage, self.created, width = CREATED.len())
    }
}

pub(super) fn hash(text: impl AsRef<str>) -> Hash {
    let digest = Sha256::digest(text.as_ref());
    std::array::from_fn(|index| digest[index])
}

/// Returns up to 64 alphanumeric characters from a cryptographically secure generator.
fn random_text(len: usize) -> String {
    generate_session_key().as_ref().chars().take(len).collect()
}
