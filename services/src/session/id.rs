//! The hashes by which replicas refer to a session. None of them grants access to the session.
//!
//! The client's cookie holds a secret *key*.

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

/// The size of an [`Id`] before its conversion to Base64: two hashes and a time.
const ID_LEN: usize = 2 * size_of::<Hash>() + size_of::<u64>();

/// Identifies a session in revocations, the records of ended sessions.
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
        let mut bytes = [0; ID_LEN];
        if BASE64_NOPAD.decode_len(text.len()) != Ok(ID_LEN) {
            return None;
        }
        BASE64_NOPAD.decode_mut(text.as_bytes(), &mut bytes).ok()?;

        let (session, rest) = bytes.split_first_chunk()?;
        let (lineage, created) = rest.split_first_chunk()?;
        let created = u64::from_le_bytes(created.try_into().ok()?);
        Some(Self { session: *session, lineage: *lineage, created })
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        let parts: [&[u8]; 3] = [&id.session, &id.lineage, &id.created.to_le_bytes()];
        BASE64_NOPAD.encode(&parts.concat())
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

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a session ID")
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

impl Session {
    /// Returns whether the client's key reveals the lineage, as a key of `actix-session` does. A key of
    /// `tower-sessions` has no parts, so its hash also serves as [`Id::session`].
    pub(super) fn has_lineage_in_key(&self) -> bool {
        self.key != self.id.session
    }
}
