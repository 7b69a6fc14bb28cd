//! The hashes by which replicas refer to a session. None of them grants access to the session.

use std::fmt;

use data_encoding::BASE64_NOPAD;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use sha2::{Digest, Sha256};

/// A SHA-256 hash, truncated to 128 bits.
pub(super) type Hash = [u8; 16];

pub(super) fn hash(bytes: impl AsRef<[u8]>) -> Hash {
    let digest = Sha256::digest(bytes);
    std::array::from_fn(|index| digest[index])
}

/// Identifies a session in revocations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub(super) struct Id {
    /// Changes when the session is renewed.
    pub(super) session: Hash,
    /// Stays the same when the session is renewed.
    pub(super) lineage: Hash,
    /// The time of the login or of the renewal, in microseconds since 1970.
    pub(super) created: u64,
}

impl Id {
    /// Returns the ID of a session of `tower-sessions` that was never renewed.
    pub(super) fn first(key: Hash, created: u64) -> Self {
        Self { session: key, lineage: key, created }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 40];
        if BASE64_NOPAD.decode_len(text.len()) != Ok(bytes.len()) {
            return None;
        }
        BASE64_NOPAD.decode_mut(text.as_bytes(), &mut bytes).ok()?;

        let (session, rest) = bytes.split_first_chunk()?;
        let (lineage, created) = rest.split_first_chunk()?;
        Some(Self {
            session: *session,
            lineage: *lineage,
            created: u64::from_le_bytes(created.try_into().ok()?),
        })
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        BASE64_NOPAD.encode(&[&id.session, &id.lineage, &id.created.to_le_bytes()[..]].concat())
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(IdVisitor)
    }
}

struct IdVisitor;

impl Visitor<'_> for IdVisitor {
    type Value = Id;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a session ID")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Id, E> {
        Id::parse(text).ok_or_else(|| E::custom("malformed session ID"))
    }
}

/// One key of a session.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Session {
    /// The hash of the secret that the client holds.
    pub(super) key: Hash,
    pub(super) id: Id,
}
