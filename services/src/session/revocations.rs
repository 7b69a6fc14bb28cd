//! The records of ended sessions. All times are microseconds since 1970.

use actix_memberlist::SharedSet;
use actix_memberlist::internal::{LocalCopy, encode_value};
use serde::{Deserialize, Serialize};

use super::allow_lists::AllowLists;
use super::id::{Hash, Id};

/// For how long after a renewal a request with the old key counts as one that was sent before the renewal.
const IN_FLIGHT_TIME: u64 = 10_000_000;

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Revocation {
    /// Ends one session, but not its renewals. The hash is that of the session's ID, or of its key.
    Session(Hash),
    /// Ends a session and all its renewals.
    Lineage(Hash),
}

pub(super) struct Revocations {
    pub(super) set: SharedSet<Revocation>,
    pub(super) copy: LocalCopy,
    pub(super) allow_lists: AllowLists,
}

impl Revocations {
    /// Returns whether the session with this key was ended. Version 0.1.3 stores no `id` in its records.
    pub(super) fn has_ended(&self, key: Hash, id: Option<&Id>) -> bool {
        self.set.contains(&Revocation::Session(key))
            || id.is_some_and(|id| {
                id.session != key && self.set.contains(&Revocation::Session(id.session))
                    || self.set.contains(&Revocation::Lineage(id.lineage))
                    || self.allow_lists.excludes(key, id.created)
            })
    }

    /// Returns whether a session was renewed a moment ago, so that its client may already have the new key.
    pub(super) fn was_just_renewed(&self, session: Hash, lineage: Hash) -> bool {
        let mut write = None;
        let _ = encode_value(&Revocation::Session(session), &mut |key| write = self.copy.get(key));
        write.is_some_and(|write| {
            write.value().is_some() && self.copy.now().saturating_sub(write.time()) < IN_FLIGHT_TIME
        }) && !self.set.contains(&Revocation::Lineage(lineage))
    }
}
