//! The revocations: the records of ended sessions, in a shared set. All times are microseconds since 1970.
//!
//! A revoked key whose lineage is not revoked has been renewed.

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
        Self::Session(notice_hash(id))
    }

    /// Encodes the revocation as the set does. Each read of a session needs up to three such keys, for which
    /// serde is too slow.
    pub(super) fn encode(&self) -> [u8; 17] {
        let (variant, hash) = match self {
            Self::Session(hash) => (0, hash),
            Self::Lineage(hash) => (1, hash),
        };

        let mut encoded = [0; 17];
        encoded[0] = variant;
        encoded[1..].copy_from_slice(hash);
        encoded
    }
}

/// Returns the hash in a [notice of a new key](Revocation::notice_of_new_key), which no session has.
fn notice_hash(id: &Id) -> Hash {
    hash(id.session)
}

pub(super) struct Revocations {
    pub(super) set: SharedSet<Revocation>,
    /// This replica's copy of `set`, with encoded keys.
    pub(super) local_copy: LocalCopy,
    pub(super) allow_lists: AllowLists,
    /// The revocations of single sessions that have just reached this replica.
    arrivals: Recent<Hash>,
}

impl Revocations {
    pub(super) fn new(set: SharedSet<Revocation>, allow_lists: AllowLists) -> Self {
        Self { local_copy: LocalCopy::of_set(&set), set, allow_lists, arrivals: Recent::new(IN_FLIGHT_TIME) }
    }

    /// Returns whether a revocation or an allow list has ended the session with this key. The records of version
    /// 0.1.3 have no `id`.
    pub(super) fn have_ended(&self, key: Hash, id: Option<&Id>) -> bool {
        let by_key = Revocation::Session(key).encode();
        let Some(id) = id else { return self.local_copy.contains_any(&[by_key]) };

        let by_lineage = Revocation::Lineage(id.lineage).encode();
        let by_id = Revocation::Session(id.session).encode();
        // With `tower-sessions`, `by_id` equals `by_key`, which saves a lookup.
        let candidates: &[_] =
            if id.session == key { &[by_key, by_lineage] } else { &[by_key, by_lineage, by_id] };
        self.local_copy.contains_any(candidates) || self.allow_lists.excludes(key, id.created)
    }

    fn is_lineage_revoked(&self, id: &Id) -> bool {
        self.set.contains(&Revocation::Lineage(id.lineage))
    }

    /// Returns the revocation of a single session, or the tombstone that remains if a logout has replaced it.
    pub(super) fn of_session(&self, session: Hash) -> Option<Write> {
        self.local_copy.get(&Revocation::Session(session).encode())
    }

    /// Returns whether a renewal has revoked this key within the last hour. Its request may still be about to
    /// issue the new key.
    pub(super) fn may_be_renewing(&self, id: &Id) -> bool {
        self.recent_revocation_time(id.session).is_some() && !self.is_lineage_revoked(id)
    }

    /// Returns whether a session was renewed within the last [`IN_FLIGHT_TIME`], so that its client may already
    /// have the new key. Either the revocation of the old key or a notice of the new key shows that.
    pub(super) fn was_just_renewed(&self, id: &Id) -> bool {
        let was_just_replaced = self.was_just_revoked(id.session) && !self.is_lineage_revoked(id);
        was_just_replaced || self.was_just_revoked(notice_hash(id))
    }

    /// Like [`was_just_renewed`](Self::was_just_renewed), but for the last hour.
    pub(super) fn was_renewed(&self, id: &Id) -> bool {
        self.may_be_renewing(id) || self.recent_revocation_time(notice_hash(id)).is_some()
    }

    /// Returns whether a session's revocation was written, or has arrived, within the last [`IN_FLIGHT_TIME`].
    fn was_just_revoked(&self, session: Hash) -> bool {
        let Some(time) = self.recent_revocation_time(session) else { return false };

        // The timestamp covers a revocation whose arrival is not recorded, as on a replica that has just started.
        let age = self.local_copy.now().checked_sub(time);
        let was_just_written = age.is_some_and(|age| age < microseconds(IN_FLIGHT_TIME));
        was_just_written || self.arrivals.contains(session)
    }

    /// Returns the timestamp of a session's revocation, unless it is older than [`MAX_CLOCK_SKEW`], which is an hour.
    /// A younger revocation may just have been written by a replica whose clock is behind.
    fn recent_revocation_time(&self, session: Hash) -> Option<u64> {
        let revocation = self.of_session(session).filter(|write| write.value().is_some())?;
        let age = self.local_copy.now().saturating_sub(revocation.time());
        (age < MAX_CLOCK_SKEW).then_some(revocation.time())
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
