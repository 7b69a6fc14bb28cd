//! The entries of a session in the shared map. All times are microseconds since 1970.

use actix_memberlist::internal::decode_value;
use actix_memberlist::{Json, SharedMap};
use serde::{Deserialize, Serialize};

use super::id::{Hash, Id};
use super::state::State;

pub(super) type Records = SharedMap<(Hash, Slot), Json<Record>>;

/// Selects one of the two map entries of a session. One entry holds state updates. The other holds extensions
/// of the TTL, and marks that the session is in use. Both have the whole state, because entries are evicted
/// separately. If a session had only one entry, an extension could overwrite a concurrent update.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Slot {
    Update,
    Extension,
}

pub(super) const SLOTS: [Slot; 2] = [Slot::Update, Slot::Extension];

/// Returns the encoded map key of an entry.
pub(super) fn entry_key(key: Hash, slot: Slot) -> [u8; 17] {
    std::array::from_fn(|index| key.get(index).copied().unwrap_or(slot as u8))
}

/// The stored state and expiry of a session. Later releases may add fields, provided that they have a
/// default. Version 0.1.3 writes only the first four. New fields go last, because of the [layout](super::layout).
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record<S = State, I = Id, T = String> {
    pub(super) state: S,
    /// The time of the call that set the session's state.
    pub(super) changed: u64,
    /// The time of the call that last set the session's expiry time.
    pub(super) written: u64,
    pub(super) expires: u64,
    /// The latest expiry of the records that this record overrides, if that is later than `expires`. They would
    /// be valid again if this record were dropped before them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) keep_until: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<I>,
    /// The encoded [`Stamp`](super::stamp::Stamp) of the state. Version 0.1.4 drops it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stamp: Option<T>,
    /// Whether the session's cookie has never come back, as with a crawler.
    #[serde(default, rename = "unused", skip_serializing_if = "is_default")]
    pub(super) is_unused: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The parts of a [`Record`] that are needed without its state.
#[derive(Deserialize)]
pub(super) struct Summary {
    pub(super) expires: u64,
    #[serde(default)]
    pub(super) keep_until: u64,
    pub(super) id: Option<Id>,
    #[serde(default, rename = "unused")]
    pub(super) is_unused: bool,
}

impl Summary {
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        decode_value(value).ok().map(Json::into_inner)
    }
}

impl<S, I: Copy, T> Record<S, I, T> {
    pub(super) fn overrides(&self, other: &Self) -> bool {
        self.changed > other.changed
    }

    pub(super) fn merge(self, other: Self) -> Self {
        let (written, expires) = (self.written, self.expires).max((other.written, other.expires));
        let (last_expiry, id) = (self.last_expiry().max(other.last_expiry()), self.id.or(other.id));
        let is_unused = self.is_unused && other.is_unused;
        let latest = if other.overrides(&self) { other } else { self };
        Self {
            written,
            expires,
            keep_until: if last_expiry > expires { last_expiry } else { 0 },
            id,
            is_unused,
            ..latest
        }
    }

    pub(super) fn last_expiry(&self) -> u64 {
        self.expires.max(self.keep_until)
    }
}

impl Record {
    pub(super) fn new(id: Id, state: State, now: u64, expires: u64) -> Self {
        Self {
            state,
            changed: now,
            written: now,
            expires,
            keep_until: 0,
            id: Some(id),
            is_unused: false,
            stamp: None,
        }
    }

    /// Returns the record of a session that is in use.
    pub(super) fn used(self, id: Id) -> Self {
        Self { id: Some(id), is_unused: false, ..self }
    }

    /// Sets the expiry, with a timestamp that is later than this record's even if the local clock is behind.
    pub(super) fn expiring(self, expires: u64, now: u64) -> Self {
        let keep_until = if self.last_expiry() > expires { self.last_expiry() } else { 0 };
        Self { written: now.max(self.written.saturating_add(1)), expires, keep_until, ..self }
    }
}
