//! The entries of a session in the shared map. All times are microseconds since 1970.

use actix_memberlist::{Json, SharedMap};
use serde::{Deserialize, Serialize};

use super::key::Hash;

pub(super) type State = serde_json::Map<String, serde_json::Value>;

pub(super) type Records = SharedMap<(Hash, Slot), Json<Record>>;

/// Selects one of the two map entries of a session. One entry holds state updates, and the other holds TTL
/// extensions. A TTL extension must write the session's state again, because map entries expire. If a session
/// had only one entry, that write could overwrite a concurrent state update.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Slot {
    Update,
    Extension,
}

pub(super) const SLOTS: [Slot; 2] = [Slot::Update, Slot::Extension];

/// The stored state and expiry of a session. Later releases may add fields, provided that they have a
/// default.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) state: State,
    /// The time of the `save` or `update` call that set the session's state.
    pub(super) changed: u64,
    /// The time of the store call that last set the session's expiry time.
    pub(super) written: u64,
    pub(super) expires: u64,
}

impl Record {
    /// Reads and merges the entries of a session. Returns the most recently written state and expiry, even if
    /// the session has expired.
    pub(super) fn read(records: &Records, session: Hash) -> Option<Self> {
        SLOTS
            .into_iter()
            .filter_map(|slot| records.get(&(session, slot)))
            .map(Json::into_inner)
            .reduce(Self::merge)
    }

    fn merge(self, other: Self) -> Self {
        let (written, expires) = (self.written, self.expires).max((other.written, other.expires));
        let latest = if other.changed > self.changed { other } else { self };
        Self { written, expires, ..latest }
    }

    /// Returns a timestamp for the next write that is later than this record's timestamp, even if the local
    /// clock is behind.
    pub(super) fn next_write(&self, now: u64) -> u64 {
        now.max(self.written.saturating_add(1))
    }
}
