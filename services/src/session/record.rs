//! The entries of a session in the shared map. All times are microseconds since 1970.
//!
//! A session has up to two entries, one for each [`Slot`]. Each entry holds a whole [`Record`], and a read
//! merges the two records.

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

/// Returns the encoded map key of an entry: the hash of the session's key, followed by the slot.
pub(super) fn entry_key(key: Hash, slot: Slot) -> [u8; 17] {
    let mut encoded = [0; 17];
    encoded[..16].copy_from_slice(&key);
    encoded[16] = slot as u8;
    encoded
}

/// The stored state and expiry of a session. Later releases may add fields, provided that they have a
/// default. The records of version 0.1.3 have only the first four. New fields go last, because of the
/// [layout](super::layout).
///
/// The parameters are the types of the state, the ID and the stamp, which a `RawRecord` leaves unparsed.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record<S = State, I = Id, T = String> {
    pub(super) state: S,
    /// The time of the call that set the session's state.
    pub(super) changed: u64,
    /// The time of the call that last set the session's expiry time.
    pub(super) written: u64,
    pub(super) expires: u64,
    /// The latest expiry of the records that this record overrides, if that is later than `expires`. They would
    /// be valid again if this record were dropped before them. Zero otherwise, so that the field is not stored.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) keep_until: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<I>,
    /// The encoded [`Stamp`](super::stamp::Stamp) of the state. The records of version 0.1.4 lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stamp: Option<T>,
    /// Whether the session is among the first to be [evicted](super::eviction).
    #[serde(default, rename = "unused", skip_serializing_if = "is_default")]
    pub(super) is_unprotected: bool,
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
    pub(super) is_unprotected: bool,
}

impl Summary {
    /// Decodes the value of a map entry.
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        decode_value(value).ok().map(Json::into_inner)
    }
}

impl<S, I: Copy, T> Record<S, I, T> {
    pub(super) fn has_newer_state_than(&self, other: &Self) -> bool {
        self.changed > other.changed
    }

    /// Combines the state that was changed last with the expiry that was written last.
    pub(super) fn merge(self, other: Self) -> Self {
        // If both records were written at the same time, the later expiry wins.
        let is_other_expiry_newer = (other.written, other.expires) > (self.written, self.expires);
        let expiry_source = if is_other_expiry_newer { &other } else { &self };
        let written = expiry_source.written;
        let expires = expiry_source.expires;

        let last_expiry = self.last_expiry().max(other.last_expiry());
        let keep_until = if last_expiry > expires { last_expiry } else { 0 };
        let id = self.id.or(other.id);
        let is_unprotected = self.is_unprotected && other.is_unprotected;

        let state_source = if other.has_newer_state_than(&self) { other } else { self };
        Self { written, expires, keep_until, id, is_unprotected, ..state_source }
    }

    /// Returns the time until which the record must be kept.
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
            is_unprotected: false,
            stamp: None,
        }
    }

    pub(super) fn with_id(self, id: Id) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Sets the expiry, with a timestamp that is later than this record's even if the local clock is behind.
    pub(super) fn with_expiry(self, expires: u64, now: u64) -> Self {
        let written = now.max(self.written.saturating_add(1));
        let keep_until = if self.last_expiry() > expires { self.last_expiry() } else { 0 };
        Self { written, expires, keep_until, ..self }
    }
}
