//! The format of the session IDs for `tower-sessions`.
//!
//! An ID has 88 random bits, and 40 bits for the creation time and the first TTL. Two Feistel rounds with the cookie key
//! scramble them, so that a made-up or altered ID has an implausible time. A replica that lacks a session can therefore
//! tell whether it may be valid elsewhere. The stored sessions of version 0.1.4 have IDs of 128 random
//! bits, which look made up.

use std::ops::Range;
use std::time::Duration;

use tower_sessions_core::session::Id as SessionId;

use crate::session::cookie_key::Secret;
use crate::session::id::{Hash, Id, Session, hash};
use crate::session::lookup::Key;
use crate::session::options::{MAX_CLOCK_SKEW, microseconds};
use crate::session::sessions::Sessions;

// The layout of an ID before it is scrambled.
const RANDOM_LEN: usize = 11;
const TTL_INDEX: usize = RANDOM_LEN;
const CREATED_START: usize = TTL_INDEX + 1;

/// The unit of the creation time, in microseconds.
const MINUTE: u64 = 60_000_000;

/// The TTL is stored as a logarithm, with this number of steps for each doubling.
const TTL_STEPS: f64 = 8.0;

/// Creates an ID. If the ID renews the session `parent`, it continues that session's lineage, so that a logout
/// ends both.
pub(super) fn issue(sessions: &Sessions, parent: Option<&Session>, ttl: Duration) -> (SessionId, Session) {
    let now = sessions.now();
    let created_minute = now.div_ceil(MINUTE) as u32;
    let ttl = ttl.min(sessions.options.max_lifetime);

    let mut bytes = sessions.random.bytes();
    bytes[TTL_INDEX] = encode_ttl(ttl);
    bytes[CREATED_START..].copy_from_slice(&created_minute.to_le_bytes());

    let scrambled = scramble(bytes, &sessions.cookie_key.best_guess());
    let session_id = SessionId(i128::from_le_bytes(scrambled));

    let key = session_id.hash();
    let lineage = parent.map_or(key, |parent| parent.id.lineage);
    let id = Id { session: key, lineage, created: now };
    (session_id, Session { key, id })
}

fn encode_ttl(ttl: Duration) -> u8 {
    (ttl.as_secs_f64().log2() * TTL_STEPS) as u8
}

fn decode_ttl(steps: u8) -> Duration {
    let seconds = (f64::from(steps) / TTL_STEPS).exp2();
    Duration::from_secs(seconds as u64)
}

fn scramble(mut bytes: [u8; 16], secret: &Secret) -> [u8; 16] {
    let (random, times) = bytes.split_at_mut(RANDOM_LEN);
    mix(times, random, secret);
    mix(random, times, secret);
    bytes
}

fn unscramble(mut bytes: [u8; 16], secret: &Secret) -> [u8; 16] {
    let (random, times) = bytes.split_at_mut(RANDOM_LEN);
    mix(random, times, secret);
    mix(times, random, secret);
    bytes
}

/// One Feistel round, which masks `part` with a hash of the secret and `other_part`. Repeating it undoes it.
fn mix(part: &mut [u8], other_part: &[u8], secret: &Secret) {
    let mask = hash([secret.as_slice(), other_part].concat());
    for (byte, mask_byte) in part.iter_mut().zip(mask) {
        *byte ^= mask_byte;
    }
}

/// Returns the time from the creation of an ID until the end of its first TTL, unless that is implausible with
/// every known secret.
fn first_period(id: SessionId, sessions: &Sessions) -> Option<Range<u64>> {
    let max_lifetime = microseconds(sessions.options.max_lifetime);
    for secret in &sessions.cookie_key.all_secrets() {
        let bytes = unscramble(id.0.to_le_bytes(), secret);
        let created_minute = u32::from_le_bytes(*bytes.last_chunk()?);
        let created = u64::from(created_minute) * MINUTE;
        let ttl = microseconds(decode_ttl(bytes[TTL_INDEX]));

        let lifetime = created.saturating_sub(MAX_CLOCK_SKEW)..created + max_lifetime;
        let is_plausible = ttl <= max_lifetime && lifetime.contains(&sessions.now());
        if is_plausible {
            return Some(created..created + ttl);
        }
    }
    None
}

impl Key for SessionId {
    fn hash(&self) -> Hash {
        hash(self.0.to_le_bytes())
    }

    /// The ID does not reveal the lineage of a renewed session.
    fn encoded_id(&self, sessions: &Sessions) -> Option<Id> {
        let created = first_period(*self, sessions)?.start;
        Some(Id::first(self.hash(), created))
    }

    fn is_past_first_ttl(&self, sessions: &Sessions) -> bool {
        first_period(*self, sessions).is_none_or(|period| period.end <= sessions.now())
    }
}
