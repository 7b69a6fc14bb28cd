//! The format of the session IDs for `tower-sessions`.
//!
//! An ID has 88 random bits, and 40 bits for the creation time and the first TTL. Two Feistel rounds with the cookie key
//! scramble them, so that a made-up or altered ID has an implausible time. A replica that lacks a session can therefore
//! tell whether it may be valid elsewhere. Version 0.1.4 issues 128 random bits, which look made up.

use std::ops::Range;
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
    let id = SessionId(i128::from_le_bytes(scramble(bytes, &sessions.cookie_key.likely())));

    let key = id.hash();
    let lineage = parent.map_or(key, |parent| parent.id.lineage);
    (id, Session { key, id: Id { lineage, ..Id::first(key, now) } })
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

fn mix(part: &mut [u8], other: &[u8], secret: &Secret) {
    for (byte, mask) in part.iter_mut().zip(hash([&secret[..], other].concat())) {
        *byte ^= mask;
    }
}

/// Returns the time from the creation of an ID until the end of its first TTL, unless that is implausible.
fn first_period(id: SessionId, sessions: &Sessions) -> Option<Range<u64>> {
    let max_lifetime = microseconds(sessions.options.max_lifetime);
    sessions.cookie_key.all().iter().find_map(|secret| {
        let bytes = unscramble(id.0.to_le_bytes(), secret);
        let created = u64::from(u32::from_le_bytes(*bytes.last_chunk()?)) * MINUTE;
        let ttl = microseconds(Duration::from_secs((f64::from(bytes[RANDOM_LEN]) / TTL_STEPS).exp2() as u64));

        let lifetime = created.saturating_sub(MAX_CLOCK_SKEW)..created + max_lifetime;
        (ttl <= max_lifetime && lifetime.contains(&sessions.now())).then_some(created..created + ttl)
    })
}

impl Key for SessionId {
    fn hash(&self) -> Hash {
        hash(self.0.to_le_bytes())
    }

    /// The ID does not reveal the lineage of a renewed session.
    fn id(&self, sessions: &Sessions) -> Option<Id> {
        Some(Id::first(self.hash(), first_period(*self, sessions)?.start))
    }

    fn is_past_first_ttl(&self, sessions: &Sessions) -> bool {
        first_period(*self, sessions).is_none_or(|period| period.end <= sessions.now())
    }
}
