//! The revocations: the records of ended keys, in a shared set. All times are microseconds since 1970.

use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, tolerating_lag};
use actix_memberlist::{MapEvent, ShareError, SharedSet};
use serde::{Deserialize, Serialize};

use super::allow_lists::AllowLists;
use super::id::{Hash, Id, hash};
use super::options::{MAX_CLOCK_SKEW, microseconds};
use super::recent::Recent;

/// For how long after a renewal a request with the old key counts as one that was sent before the renewal.
const IN_FLIGHT_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) enum Revocation {
    /// A logout, which ends the keys that have this [lineage](Id::lineage).
    Logout(Hash),
    /// A renewal, which ends the old key of this session.
    Renewal(Id),
    /// Ends the key with this hash, for a replica that cannot tell the key's lineage.
    Key(Hash),
    /// Ends nothing, but announces that the client of this session is getting a new key.
    NewKey(Id),
}

/// An element of the set, in the format of version 0.1.7. That format has only two variants, and `tower-sessions` has
/// one hash for a key and its session. A replica therefore takes a [`Revocation::Key`] of that framework for a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename = "Revocation")]
pub(super) enum Element {
    Session(Hash),
    Lineage(Hash),
}

impl Revocation {
    pub(super) fn element(self) -> Element {
        match self {
            Self::Logout(lineage) => Element::Lineage(lineage),
            Self::Renewal(id) => Element::Session(id.session),
            Self::Key(key) => Element::Session(key),
            // No session has this hash.
            Self::NewKey(id) => Element::Session(hash(id.session)),
        }
    }

    /// Encodes the element as the set does. Each read of a session needs up to three, for which serde is too slow.
    pub(super) fn encode(self) -> [u8; 17] {
        let (variant, hash) = match self.element() {
            Element::Session(hash) => (0, hash),
            Element::Lineage(hash) => (1, hash),
        };

        let mut encoded = [variant; 17];
        encoded[1..].copy_from_slice(&hash);
        encoded
    }
}

pub(super) struct Revocations {
    pub(super) set: SharedSet<Element>,
    /// This replica's copy of `set`, with encoded keys.
    pub(super) local_copy: LocalCopy,
    pub(super) allow_lists: AllowLists,
    /// The elements that have reached this replica within the last [`IN_FLIGHT_TIME`].
    arrivals: Recent<Element>,
}

impl Revocations {
    pub(super) fn new(set: SharedSet<Element>, allow_lists: AllowLists) -> Self {
        Self { local_copy: LocalCopy::of_set(&set), set, allow_lists, arrivals: Recent::new(IN_FLIGHT_TIME) }
    }

    pub(super) fn insert(&self, revocation: Revocation) -> Result<(), ShareError> {
        self.set.insert(revocation.element())
    }

    /// Returns whether a revocation or an allow list has ended the session with this key. The records of version
    /// 0.1.3 have no `id`.
    pub(super) fn have_ended(&self, key: Hash, id: Option<&Id>) -> bool {
        let by_key = Revocation::Key(key).encode();
        let Some(id) = id else { return self.local_copy.contains_any(&[by_key]) };

        let by_logout = Revocation::Logout(id.lineage).encode();
        let by_renewal = Revocation::Renewal(*id).encode();
        // With `tower-sessions`, `by_renewal` equals `by_key`, which saves a lookup.
        let candidates: &[_] =
            if id.session == key { &[by_key, by_logout] } else { &[by_key, by_logout, by_renewal] };
        self.local_copy.contains_any(candidates) || self.allow_lists.excludes(key, id.created)
    }

    /// Returns whether a key has a revocation of its own, or the tombstone with which a logout has replaced that.
    pub(super) fn has_key(&self, key: Hash) -> bool {
        self.local_copy.get(&Revocation::Key(key).encode()).is_some()
    }

    /// Returns whether a renewal has ended this key, and its request may still be about to issue the new key.
    pub(super) fn may_be_renewing(&self, id: &Id) -> bool {
        // A logout cancels a renewal, because it ends the new key too.
        self.is_recent(Revocation::Renewal(*id))
            && !self.set.contains(&Revocation::Logout(id.lineage).element())
    }

    /// Returns whether the client of a session may have got a new key within the last hour.
    pub(super) fn was_replaced(&self, id: &Id) -> bool {
        self.replacements(id).next().is_some()
    }

    /// Like [`was_replaced`](Self::was_replaced), but for the last [`IN_FLIGHT_TIME`]. A timestamp may come from
    /// another replica's clock, so a revocation also counts if it has just arrived.
    pub(super) fn was_just_replaced(&self, id: &Id) -> bool {
        let in_flight = 0..i128::from(microseconds(IN_FLIGHT_TIME));
        self.replacements(id).any(|revocation| {
            self.age(revocation).is_some_and(|age| in_flight.contains(&age))
                || self.arrivals.contains(revocation.element())
        })
    }

    /// Returns the recent revocations that show that the client of a session gets a new key.
    fn replacements(&self, id: &Id) -> impl Iterator<Item = Revocation> + use<> {
        let renewal = self.may_be_renewing(id).then_some(Revocation::Renewal(*id));
        let notice = Some(Revocation::NewKey(*id)).filter(|notice| self.is_recent(*notice));
        renewal.into_iter().chain(notice)
    }

    /// Returns whether a revocation may just have been made, by a replica whose clock is behind.
    fn is_recent(&self, revocation: Revocation) -> bool {
        self.age(revocation).is_some_and(|age| age < i128::from(MAX_CLOCK_SKEW))
    }

    /// Returns the age of a revocation on this replica's wall clock. It is negative if the writer's clock is ahead.
    pub(super) fn age(&self, revocation: Revocation) -> Option<i128> {
        let write = self.local_copy.get(&revocation.encode()).filter(|write| write.value().is_some())?;
        Some(i128::from(self.local_copy.now()) - i128::from(write.time()))
    }

    /// Runs until the node stops.
    pub(super) async fn record_arrivals(&self) {
        let mut events = tolerating_lag(self.set.events());
        while let Some(event) = events.recv().await {
            if let MapEvent::Written(element @ Element::Session(_)) = event {
                self.arrivals.insert(element);
            }
        }
    }
}
