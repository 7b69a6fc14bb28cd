//! The messages that hosts send to the stores of other nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::Message;
use actix_memberlist::PeerMessage;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::copy::{Activity, Entry, SlotCopy};
use super::history::{Epoch, History, Version};
use crate::keyed::clock::before;
use crate::keyed::saved_state::Format;
use crate::placement::hashing::Slot;

/// A batch of updates from the owner of some slots. The response has one verdict for each update.
#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Verdict>")]
#[peer_message(kind = "services.backup/1")]
pub(crate) struct Backup {
    pub(super) formats: Formats,
    pub(super) updates: Vec<(Slot, Update)>,
    /// Whether the sender is not the owner, but a leaving store that passes its copies on. Only [`DatedBackup`] sends this.
    #[serde(skip)]
    pub(super) is_deposit: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Update {
    /// Makes the receiver the slot's backup.
    Replace(PackedCopy),
    /// Advances the backup from `base` to `sequence`. A key without an entry is removed.
    Apply {
        base: Version,
        sequence: u64,
        since_stop: Option<Duration>,
        changes: Vec<(Arc<str>, Option<PackedEntry>)>,
    },
    /// Reports that the slot is safe elsewhere, so that the receiver drops its copy.
    Retire(History),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Done,
    /// The receiver does not have the version that the changes are based on.
    Missing,
    /// The slot has had another owner. The sender must stop serving the slot, and recover it again.
    Refused,
}

/// Asks a store for its copies of some slots, and makes it refuse their earlier owners.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Claimed")]
#[peer_message(kind = "services.claim-slots/1")]
pub(crate) struct Claim(pub(crate) Vec<SlotClaim>);

#[derive(Serialize, Deserialize)]
pub(crate) struct SlotClaim {
    pub(super) slot: Slot,
    pub(super) epoch: Epoch,
    /// The history of a copy that is gone. The receiver drops its own copy if that is older.
    pub(super) lost: History,
    pub(super) wants_states: bool,
}

impl Claim {
    /// Returns a claim that only asks. No store promises anything for the lowest epoch.
    pub(super) fn inquiry(slots: impl IntoIterator<Item = Slot>, wants_states: bool) -> Self {
        let ask = |slot| SlotClaim { slot, epoch: Epoch::default(), lost: History::default(), wants_states };
        Self(slots.into_iter().map(ask).collect())
    }
}

/// The response to [`Claim`]. Slots that would make the response too large are omitted.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Claimed {
    pub(super) formats: Formats,
    pub(super) slots: Vec<(Slot, Report, Option<PackedCopy>)>,
}

/// A store's description of its copy of a slot.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    /// The highest epoch that the store has seen.
    pub(super) promised: Epoch,
    /// The history of the store's copy, which is empty without a copy.
    pub(super) history: History,
    /// The part of that history on which callers may rely. An owner's latest changes are not yet part of it.
    pub(super) confirmed: History,
    /// The history that an owner last reported as safe elsewhere.
    pub(super) retired: History,
}

impl Report {
    pub(super) fn is_outdated_by(&self, newer: &History) -> bool {
        !self.history.is_empty() && newer.covers(&self.confirmed) && !self.history.covers(newer)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct PackedCopy {
    pub(super) history: History,
    lost_for: Option<Duration>,
    since_stop: Option<Duration>,
    entries: Vec<(Arc<str>, PackedEntry)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PackedEntry {
    /// An index into the message's [`Formats`].
    format: u32,
    bytes: Bytes,
    created: Version,
    written: Version,
    idle_millis: u64,
    is_from_minority: bool,
    /// Version 0.1.4 does not know this field, so it travels in a separate list.
    #[serde(skip)]
    last_change: LastChange,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum LastChange {
    /// The sender runs version 0.1.4, for which every request counts as a change.
    #[default]
    Unknown,
    Never,
    MillisAgo(u64),
}

/// A variant of [`Backup`] with the time of each state's last change. Version 0.1.4 does not support it.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Verdict>")]
#[peer_message(kind = "services.backup/2")]
pub(crate) struct DatedBackup {
    backup: Backup,
    is_deposit: bool,
    changes: Vec<LastChange>,
}

/// The same variant of [`Claim`].
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "DatedClaimed")]
#[peer_message(kind = "services.claim-slots/2")]
pub(crate) struct DatedClaim(pub(super) Claim);

#[derive(Serialize, Deserialize)]
pub(crate) struct DatedClaimed {
    claimed: Claimed,
    changes: Vec<LastChange>,
}

impl Backup {
    fn for_each_entry(&mut self, mut visit: impl FnMut(&mut PackedEntry)) {
        for (_, update) in &mut self.updates {
            match update {
                Update::Replace(copy) => copy.entries.iter_mut().for_each(|(_, entry)| visit(entry)),
                Update::Apply { changes, .. } => {
                    changes.iter_mut().flat_map(|(_, entry)| entry).for_each(&mut visit)
                }
                Update::Retire(_) => {}
            }
        }
    }
}

impl From<Backup> for DatedBackup {
    fn from(mut backup: Backup) -> Self {
        let mut changes = Vec::with_capacity(backup.updates.len());
        backup.for_each_entry(|entry| changes.push(entry.last_change));
        Self { is_deposit: backup.is_deposit, backup, changes }
    }
}

impl From<DatedBackup> for Backup {
    fn from(DatedBackup { mut backup, is_deposit, changes }: DatedBackup) -> Self {
        backup.is_deposit = is_deposit;
        let mut changes = changes.into_iter();
        backup.for_each_entry(|entry| entry.last_change = changes.next().unwrap_or_default());
        backup
    }
}

impl Claimed {
    pub(super) fn into_entries(self, now: Instant) -> impl Iterator<Item = Entry> {
        let copies = self.slots.into_iter().flat_map(|(_, _, copy)| copy);
        copies.flat_map(|copy| copy.entries).map(move |(_, entry)| self.formats.unpack(entry, now))
    }

    fn entries(&mut self) -> impl Iterator<Item = &mut PackedEntry> {
        let copies = self.slots.iter_mut().flat_map(|(_, _, copy)| copy);
        copies.flat_map(|copy| &mut copy.entries).map(|(_, entry)| entry)
    }
}

impl From<Claimed> for DatedClaimed {
    fn from(mut claimed: Claimed) -> Self {
        let changes = claimed.entries().map(|entry| entry.last_change).collect();
        Self { claimed, changes }
    }
}

impl From<DatedClaimed> for Claimed {
    fn from(DatedClaimed { mut claimed, changes }: DatedClaimed) -> Self {
        claimed.entries().zip(changes).for_each(|(entry, change)| entry.last_change = change);
        claimed
    }
}

/// The types of the states in one message.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Formats(pub(super) Vec<Arc<Format>>);

impl Formats {
    pub(super) fn pack(&mut self, entry: &Entry, now: Instant) -> PackedEntry {
        let index = self.0.iter().position(|known| *known == entry.format).unwrap_or_else(|| {
            self.0.push(entry.format.clone());
            self.0.len() - 1
        });
        let age = |at| now.saturating_duration_since(at).as_millis() as u64;
        PackedEntry {
            format: index as u32,
            bytes: Bytes::copy_from_slice(&entry.bytes),
            created: entry.created,
            written: entry.written,
            idle_millis: age(entry.last_request),
            last_change: entry.last_change.map_or(LastChange::Never, |at| LastChange::MillisAgo(age(at))),
            is_from_minority: entry.is_from_minority,
        }
    }

    pub(super) fn unpack(&self, entry: PackedEntry, now: Instant) -> Entry {
        let last_request = before(now, Duration::from_millis(entry.idle_millis));
        let last_change = match entry.last_change {
            LastChange::Never => None,
            LastChange::MillisAgo(age) if age != entry.idle_millis => {
                Some(before(now, Duration::from_millis(age)))
            }
            LastChange::MillisAgo(_) | LastChange::Unknown => Some(last_request),
        };
        Entry {
            format: self.0.get(entry.format as usize).cloned().unwrap_or_default(),
            bytes: Vec::from(entry.bytes).into(),
            created: entry.created,
            written: entry.written,
            last_request,
            last_change,
            is_from_minority: entry.is_from_minority,
            activity: Activity::Dormant,
        }
    }

    pub(super) fn pack_copy(&mut self, copy: &SlotCopy, now: Instant) -> PackedCopy {
        PackedCopy {
            history: copy.history.clone(),
            lost_for: copy.lost_at.map(|at| now.saturating_duration_since(at)),
            since_stop: copy.last_stop.map(|at| now.saturating_duration_since(at)),
            entries: copy.entries().iter().map(|(key, entry)| (key.clone(), self.pack(entry, now))).collect(),
        }
    }

    pub(super) fn unpack_copy(&self, copy: PackedCopy, now: Instant) -> SlotCopy {
        let entries = copy.entries.into_iter().map(|(key, entry)| (key, self.unpack(entry, now))).collect();
        let mut unpacked = SlotCopy::new(copy.history, entries);
        [unpacked.lost_at, unpacked.last_stop] =
            [copy.lost_for, copy.since_stop].map(|age| age.map(|age| before(now, age)));
        unpacked
    }
}
