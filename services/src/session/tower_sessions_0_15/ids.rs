//! The format of the session IDs for `tower-sessions`.
//!
//! An ID has 88 random bits. The other 40 bits hold the creation time and the first TTL, masked with a hash of the
//! random bits and the cookie key. A replica that lacks a session can therefore tell whether its ID is made up, has
//! expired, or may be valid elsewhere. Version 0.1.4 issues 128 random bits, which look made up.

use std::time::Duration;

use tower_sessions_core::session::Id as SessionId;

use crate::session::cookie_key::Secret;
use crate::session::id::{Hash, Id, Session, hash};
use crate::session::lookup::Key;
use crate::session::options::{MAX_CLOCK_SKEW, microseconds};
use crate::session::sessions::Sessions;

const RANDOM_LEN: usize = 11;

/// The unit of the creation time, in microseconds.
const MINUTE: u64 = 60_000_000;

/// The TTL is stored as a logarithm, with this number of steps for each doubling.
const TTL_STEPS: f64 = 8.0;

/// Creates an ID, in the lineage of `parent`.
pub(super) fn issue(sessions: &Sessions, parent: Option<&Session>, ttl: Duration) -> (SessionId, Session) {
    let now = sessions.now();
    let minute = (now.div_ceil(MINUTE) as u32).to_le_bytes();
    let ttl = (ttl.min(sessions.options.max_lifetime).as_secs_f64().log2() * TTL_STEPS) as u8;

    let mut bytes = sessions.random.bytes();
    bytes[RANDOM_LEN] = ttl;
    bytes[RANDOM_LEN + 1..].copy_from_slice(&minute);
    let id = SessionId(i128::from_le_bytes(mask(bytes, &sessions.cookie_key.likely())));

    let key = id.hash();
    let lineage = parent.map_or(key, |parent| parent.id.lineage);
    (id, Session { key, id: Id { lineage, ..Id::first(key, now) } })
}

/// Applies or removes the mask.
fn mask(mut bytes: [u8; 16], secret: &Secret) -> [u8; 16] {
    let (random, facts) = bytes.split_at_mut(RANDOM_LEN);
    for (byte, mask) in facts.iter_mut().zip(hash([&secret[..], random].concat())) {
        *byte ^= mask;
    }
    bytes
}

/// Returns the creation time in an unmasked ID, unless the ID is implausible or its first TTL has passed.
fn creation_time(bytes: [u8; 16], sessions: &Sessions) -> Option<u64> {
    let created = u64::from(u32::from_le_bytes(*bytes.last_chunk()?)) * MINUTE;
    let ttl = Duration::from_secs((f64::from(bytes[RANDOM_LEN]) / TTL_STEPS).exp2() as u64);

    let lifetime = created.saturating_sub(MAX_CLOCK_SKEW)..created + microseconds(ttl);
    (ttl <= sessions.options.max_lifetime && lifetime.contains(&sessions.now())).then_some(created)
}

impl Key for SessionId {
    fn hash(&self) -> Hash {
        hash(self.0.to_le_bytes())
    }

    /// The ID does not reveal the lineage of a renewed session.
    fn id(&self, sessions: &Sessions) -> Option<Id> {
        let secrets = sessions.cookie_key.all();
        let mut unmasked = secrets.iter().map(|secret| mask(self.0.to_le_bytes(), secret));
        let created = unmasked.find_map(|bytes| creation_time(bytes, sessions))?;
        Some(Id::first(self.hash(), created))
    }
}
