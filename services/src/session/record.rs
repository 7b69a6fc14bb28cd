//! The entries of a session in the shared map. All times are microseconds since 1970.

use actix_memberlist::internal::{LocalCopy, Policy, Rank, Write, decode_value};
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

/// The end of an encoded record that is unused.
pub(super) const UNUSED_SUFFIX: &[u8] = br#","unused":true}"#;

/// Returns the encoded map key of an entry.
pub(super) fn entry_key(key: Hash, slot: Slot) -> [u8; 17] {
    std::array::from_fn(|index| key.get(index).copied().unwrap_or(slot as u8))
}

/// The order of eviction. Replicas compare their copies by these rules, so the rules must not change.
pub(super) static EVICTION: Policy = Policy::new(rank, other_entry_key);

fn rank(value: &[u8]) -> Rank {
    match Summary::of(value) {
        Some(summary) if summary.is_unused => {
            Rank::Unprotected { expires: summary.expires.max(summary.keep_until) }
        }
        Some(summary) => Rank::Protected { expires: summary.expires.max(summary.keep_until) },
        // A later release may be able to read the entry.
        None => Rank::Protected { expires: u64::MAX },
    }
}

fn other_entry_key(key: &[u8]) -> Vec<u8> {
    let mut other = key.to_vec();
    other.last_mut().into_iter().for_each(|slot| *slot ^= 1);
    other
}

/// The stored state and expiry of a session. Later releases may add fields, provided that they have a
/// default. Version 0.1.3 writes only the first four.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) state: State,
    /// The time of the call that set the session's state.
    pub(super) changed: u64,
    /// The time of the call that last set the session's expiry time.
    pub(super) written: u64,
    pub(super) expires: u64,
    /// The latest expiry of the records that this record overrides, if that is later than `expires`. They would
    /// be valid again if this record were dropped before them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) keep_until: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) id: Option<Id>,
    /// The encoded [`Stamp`](super::stamp::Stamp) of the state. Version 0.1.4 drops it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) stamp: Option<String>,
    /// Whether the session's cookie has never come back, as with a crawler. It stays last, for [`UNUSED_SUFFIX`].
    #[serde(default, rename = "unused", skip_serializing_if = "is_default")]
    pub(super) is_unused: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The parts of a [`Record`] that are needed without its state.
#[derive(Deserialize)]
pub(super) struct Summary {
    expires: u64,
    #[serde(default)]
    keep_until: u64,
    pub(super) id: Option<Id>,
    #[serde(default, rename = "unused")]
    is_unused: bool,
}

impl Summary {
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        decode_value(value).ok().map(Json::into_inner)
    }
}

/// The merged entries of a session, which may have expired.
pub(super) struct Stored {
    pub(super) record: Record,
    /// The time of the latest write to either entry, which decides when the session is evicted.
    pub(super) last_write: u64,
    /// The entry that has provided the state.
    pub(super) source: Write,
}

impl Stored {
    /// Merges the entries of a session. The result has the most recently written state and expiry.
    pub(super) fn merge(copy: &LocalCopy, writes: impl IntoIterator<Item = Write>) -> Option<Self> {
        let decode = |write: Write| {
            let Json(record) = copy.decode(write.value()?)?;
            Some(Self { record, last_write: write.time(), source: write })
        };

        let mut writes = writes.into_iter();
        let first = writes.next()?;
        let Some(second) = writes.next().and_then(decode) else { return decode(first) };

        let last_write = second.last_write.max(first.time());
        if second.includes(&first) {
            return Some(Self { last_write, ..second });
        }

        let Some(first) = decode(first) else { return Some(second) };
        let source = if second.record.overrides(&first.record) { second.source } else { first.source };
        Some(Self { record: first.record.merge(second.record), last_write, source })
    }

    /// Returns true if the other entry of the session adds nothing, which saves a quarter of a read. Only the first
    /// record of a session can be unused, and all later records derive from it.
    fn includes(&self, other: &Write) -> bool {
        let is_superseded = |value: &[u8]| self.record.stamp.is_some() && value.ends_with(UNUSED_SUFFIX);
        other.value() == self.source.value() || other.value().is_some_and(is_superseded)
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

    fn overrides(&self, other: &Self) -> bool {
        self.changed > other.changed
    }

    fn merge(self, other: Self) -> Self {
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

    fn last_expiry(&self) -> u64 {
        self.expires.max(self.keep_until)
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
