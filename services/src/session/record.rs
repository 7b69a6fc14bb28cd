//! The entries of a session in the shared map. All times are microseconds since 1970.

use actix_memberlist::{Json, SharedMap};
use serde::{Deserialize, Serialize};

use super::key::Hash;

pub(super) type State = serde_json::Map<String, serde_json::Value>;

pub(super) type Records = SharedMap<(Hash, Slot), Json<Record>>;

/// A session has up to two entries. An extension of the TTL has to write the state again, because entries expire. In a
/// single entry, that write would replace a concurrent update.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Slot {
    Update,
    Extension,
}

pub(super) const SLOTS: [Slot; 2] = [Slot::Update, Slot::Extension];

/// Later releases may add fields that have a default.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) state: State,
    /// The time of the `save` or `update` that has set the state.
    pub(super) changed: u64,
    /// The time of the call that has set the expiry.
    pub(super) written: u64,
    pub(super) expires: u64,
}

impl Record {
    /// Returns the latest state of a session with its latest expiry, which may have passed.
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

    /// Returns a time for the next write that outranks this record, even if this replica's clock is behind.
    pub(super) fn next_write(&self, now: u64) -> u64 {
        now.max(self.written.saturating_add(1))
    }
}
