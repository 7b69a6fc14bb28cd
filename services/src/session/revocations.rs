//! The records of ended sessions. All times are microseconds since 1970.

use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, Write, tolerating_lag};
use actix_memberlist::{MapEvent, SharedSet};
use serde::{Deserialize, Serialize};

use super::allow_lists::AllowLists;
use super::id::{Hash, Id, hash};
use super::options::{MAX_CLOCK_SKEW, microseconds};
use super::recent::Recent;

/// For how long after a renewal a request with the old key counts as one that was sent before the renewal.
const IN_FLIGHT_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Revocation {
    /// Ends one session, but not its renewals. The hash is that of the session's ID, or of its key.
    Session(Hash),
    /// Ends a session and all its renewals.
    Lineage(Hash),
}

impl Revocation {
    /// Returns a revocation that ends nothing, and announces that the client of `id` is getting a new key.
    pub(super) fn notice_of_new_key(id: &Id) -> Self {
        Self::Session(hash(id.session))
    }

    /// Returns the key that the set encodes. Each read of a session needs up to three, for which serde is too slow.
    pub(super) fn key(&self) -> [u8; 17] {
        let (variant, hash) = match self {
            Self::Session(hash) => (0, hash),
            Self::Lineage(hash) => (1, hash),
        };
        let mut key = [variant; 17];
        key[1..].copy_from_slice(hash);
        key
    }
}

pub(super) struct Revocations {
    pub(super) set: SharedSet<Revocation>,
    pub(super) copy: LocalCopy,
    pub(super) allow_lists: AllowLists,
    /// The revocations of single sessions that have just reached this replica.
    arrivals: Recent<Hash>,
}

impl Revocations {
    pub(super) fn new(set: SharedSet<Revocation>, allow_lists: AllowLists) -> Self {
        Self { copy: LocalCopy::of_set(&set), set, allow_lists, arrivals: Recent::new(IN_FLIGHT_TIME) }
    }

    /// Returns whether the session with this key was ended. Version 0.1.3 stores no `id` in its records.
    pub(super) fn has_ended(&self, key: Hash, id: Option<&Id>) -> bool {
        let of_key = Revocation::Session(key).key();
        let Some(id) = id else { return self.copy.contains_any(&[of_key]) };

        let keys = [of_key, Revocation::Lineage(id.lineage).key(), Revocation::Session(id.session).key()];
        let distinct = if id.session == key { &keys[..2] } else { &keys };
        self.copy.contains_any(distinct) || self.allow_lists.excludes(key, id.created)
    }

    pub(super) fn has_lineage(&self, id: &Id) -> bool {
        self.set.contains(&Revocation::Lineage(id.lineage))
    }

    /// Returns the revocation of a single session, or the tombstone that remains if a logout has replaced it.
    pub(super) fn of_session(&self, session: Hash) -> Option<Write> {
        self.copy.get(&Revocation::Session(session).key())
    }

    /// Returns whether a request may still be about to issue a new key for this session.
    pub(super) fn may_be_renewing(&self, id: &Id) -> bool {
        self.recent_time(id.session).is_some() && !self.has_lineage(id)
    }

    /// Returns whether a session was renewed a moment ago, so that its client may already have the new key.
    pub(super) fn was_just_renewed(&self, id: &Id) -> bool {
        self.is_new(id.session) && !self.has_lineage(id) || self.is_new(hash(id.session))
    }

    /// Like [`was_just_renewed`](Self::was_just_renewed), but for the last hour.
    pub(super) fn was_renewed(&self, id: &Id) -> bool {
        self.may_be_renewing(id) || self.recent_time(hash(id.session)).is_some()
    }

    fn is_new(&self, session: Hash) -> bool {
        let Some(time) = self.recent_time(session) else { return false };
        // The timestamp covers a revocation whose arrival is not recorded, as on a replica that has just started.
        let age = self.copy.now().checked_sub(time);
        age.is_some_and(|age| age < microseconds(IN_FLIGHT_TIME)) || self.arrivals.contains(session)
    }

    /// Returns the timestamp of a session's revocation, unless it is too old to be the current time of any replica.
    fn recent_time(&self, session: Hash) -> Option<u64> {
        let time = self.of_session(session).filter(|write| write.value().is_some())?.time();
        (self.copy.now().saturating_sub(time) < MAX_CLOCK_SKEW).then_some(time)
    }

    /// Records when each revocation arrives, because its timestamp comes from another clock. Runs until the node stops.
    pub(super) async fn record_arrivals(&self) {
        let mut events = tolerating_lag(self.set.events());
        while let Some(event) = events.recv().await {
            if let MapEvent::Written(Revocation::Session(session)) = event {
                self.arrivals.insert(session);
            }
        }
    }
}
