//! The messages that hosts send to the stores of other nodes.
//!
//! A slot's owner keeps a backup up to date with [`Backup`]. A new owner sends a [`Claim`] with a higher [`Epoch`].
//! Times travel as ages, because the clocks of nodes cannot be compared.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::Message;
use actix_memberlist::PeerMessage;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::copy::{Activity, Entry, SlotCopy};
use super::history::{Epoch, History, Version};
use crate::keyed::clock::before;
use crate::keyed::saved_state::Format;
use crate::placement::hashing::Slot;

/// A batch of updates from the owner of some slots. The response has one verdict for each update.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Backup {
    pub(super) formats: Formats,
    pub(super) updates: Vec<(Slot, Update)>,
    /// Whether the sender is not the owner, but a leaving store that passes its copies on. [`DatedBackup`] sends this
    /// in a field of its own.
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
        /// The time since a key of the slot was last deleted.
        since_stop: Option<Duration>,
        changes: Vec<(Arc<str>, Option<PackedEntry>)>,
    },
    /// Reports that the slot is safe elsewhere, so that the receiver drops its copy.
    Retire(History),
}

/// A store's response to one [`Update`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Done,
    /// The receiver does not have the version that the changes are based on.
    Missing,
    /// The slot has had another owner. The sender must stop serving the slot, and recover it again.
    Refused,
}

/// Asks a store for its copies of some slots, and makes it refuse their earlier owners.
#[derive(Serialize, Deserialize)]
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
        let claims = slots.into_iter().map(|slot| SlotClaim {
            slot,
            epoch: Epoch::default(),
            lost: History::default(),
            wants_states,
        });
        Self(claims.collect())
    }
}

/// The response to [`Claim`]. Slots that would make the response too large are omitted.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Claimed {
    pub(super) formats: Formats,
    /// The copy is included only if the claim `wants_states`.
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
    /// Returns whether the store has a copy that `newer` replaces: `newer` includes the copy's confirmed changes, and
    /// also changes that the copy lacks.
    pub(super) fn is_outdated_by(&self, newer: &History) -> bool {
        !self.history.is_empty() && newer.covers(&self.confirmed) && !self.history.covers(newer)
    }
}

/// A [`SlotCopy`] in a message.
#[derive(Serialize, Deserialize)]
pub(super) struct PackedCopy {
    pub(super) history: History,
    /// The time since an owner found that the slot's latest copies were gone.
    lost_for: Option<Duration>,
    /// The time since a key was last deleted.
    since_stop: Option<Duration>,
    entries: Vec<(Arc<str>, PackedEntry)>,
}

/// An [`Entry`] in a message.
#[derive(Serialize, Deserialize)]
pub(super) struct PackedEntry {
    /// An index into the message's [`Formats`].
    format: u32,
    bytes: Bytes,
    created: Version,
    written: Version,
    idle_millis: u64,
    is_from_minority: bool,
    /// This field and the next travel in [`Details`].
    #[serde(skip)]
    last_change: LastChange,
    #[serde(skip)]
    has_work: bool,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum LastChange {
    /// The message has no item for the entry, so its last request counts as a change.
    #[default]
    Unknown,
    Never,
    MillisAgo(u64),
}

/// The entries of a message. Most backups have few, which then need no allocation.
type Entries<'m> = SmallVec<&'m mut PackedEntry, 16>;

/// The [`LastChange`] of each entry in a message, in order. Each further item has the index of an entry with
/// `has_work`, in place of a time. Version 0.1.7 ignores those items.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
struct Details(Vec<LastChange>);

impl Details {
    fn of(entries: &[&mut PackedEntry]) -> Self {
        let times = entries.iter().map(|entry| entry.last_change);
        let with_work = (0..).zip(entries).filter(|(_, entry)| entry.has_work);
        Self(times.chain(with_work.map(|(index, _)| LastChange::MillisAgo(index))).collect())
    }

    fn apply(self, entries: &mut [&mut PackedEntry]) {
        let mut items = self.0.into_iter();
        for entry in entries.iter_mut() {
            entry.last_change = items.next().unwrap_or_default();
        }
        for item in items {
            if let LastChange::MillisAgo(index) = item
                && let Some(entry) = entries.get_mut(index as usize)
            {
                entry.has_work = true;
            }
        }
    }
}

/// The message that carries a [`Backup`], with the time of each state's last change.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Verdict>")]
#[peer_message(library, kind = "services.backup/2")]
pub(crate) struct DatedBackup {
    backup: Backup,
    is_deposit: bool,
    changes: Details,
}

/// The message that carries a [`Claim`]. Its response has the time of each state's last change.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "DatedClaimed")]
#[peer_message(library, kind = "services.claim-slots/2")]
pub(crate) struct DatedClaim(pub(super) Claim);

#[derive(Serialize, Deserialize)]
pub(crate) struct DatedClaimed {
    claimed: Claimed,
    changes: Details,
}

impl Backup {
    fn entries_mut(&mut self) -> Entries<'_> {
        let mut entries = Entries::new();
        for (_, update) in &mut self.updates {
            match update {
                Update::Replace(copy) => entries.extend(copy.entries.iter_mut().map(|(_, entry)| entry)),
                Update::Apply { changes, .. } => {
                    entries.extend(changes.iter_mut().filter_map(|(_, entry)| entry.as_mut()));
                }
                Update::Retire(_) => {}
            }
        }
        entries
    }
}

impl From<Backup> for DatedBackup {
    fn from(mut backup: Backup) -> Self {
        let changes = Details::of(&backup.entries_mut());
        Self { is_deposit: backup.is_deposit, backup, changes }
    }
}

impl From<DatedBackup> for Backup {
    fn from(DatedBackup { mut backup, is_deposit, changes }: DatedBackup) -> Self {
        backup.is_deposit = is_deposit;
        changes.apply(&mut backup.entries_mut());
        backup
    }
}

impl Claimed {
    pub(super) fn into_entries(self, now: Instant) -> impl Iterator<Item = Entry> {
        let copies = self.slots.into_iter().filter_map(|(_, _, copy)| copy);
        copies.flat_map(|copy| copy.entries).map(move |(_, entry)| self.formats.unpack(entry, now))
    }

    fn entries_mut(&mut self) -> Entries<'_> {
        let copies = self.slots.iter_mut().filter_map(|(_, _, copy)| copy.as_mut());
        copies.flat_map(|copy| &mut copy.entries).map(|(_, entry)| entry).collect()
    }
}

impl From<Claimed> for DatedClaimed {
    fn from(mut claimed: Claimed) -> Self {
        let changes = Details::of(&claimed.entries_mut());
        Self { claimed, changes }
    }
}

impl From<DatedClaimed> for Claimed {
    fn from(DatedClaimed { mut claimed, changes }: DatedClaimed) -> Self {
        changes.apply(&mut claimed.entries_mut());
        claimed
    }
}

/// The types of the states in one message. Each type is sent once, and the entries refer to it by its index.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Formats(pub(super) Vec<Arc<Format>>);

impl Formats {
    /// Returns the index of `format`, and adds the format first if it is new.
    fn index_of(&mut self, format: &Arc<Format>) -> usize {
        let Self(formats) = self;
        if let Some(index) = formats.iter().position(|known| known == format) {
            return index;
        }
        formats.push(format.clone());
        formats.len() - 1
    }

    pub(super) fn pack(&mut self, entry: &Entry, now: Instant) -> PackedEntry {
        let millis_since = |time| now.saturating_duration_since(time).as_millis() as u64;
        let last_change = match entry.last_change {
            Some(time) => LastChange::MillisAgo(millis_since(time)),
            None => LastChange::Never,
        };

        PackedEntry {
            format: self.index_of(&entry.format) as u32,
            bytes: Bytes::copy_from_slice(&entry.bytes),
            created: entry.created,
            written: entry.written,
            idle_millis: millis_since(entry.last_request),
            last_change,
            is_from_minority: entry.is_from_minority,
            has_work: entry.has_work,
        }
    }

    pub(super) fn unpack(&self, entry: PackedEntry, now: Instant) -> Entry {
        let last_request = before(now, Duration::from_millis(entry.idle_millis));
        let last_change = match entry.last_change {
            LastChange::Never => None,
            LastChange::Unknown => Some(last_request),
            LastChange::MillisAgo(millis) if millis == entry.idle_millis => Some(last_request),
            LastChange::MillisAgo(millis) => Some(before(now, Duration::from_millis(millis))),
        };

        let Self(formats) = self;
        Entry {
            format: formats.get(entry.format as usize).cloned().unwrap_or_default(),
            bytes: Vec::from(entry.bytes).into(),
            created: entry.created,
            written: entry.written,
            last_request,
            last_change,
            is_from_minority: entry.is_from_minority,
            has_work: entry.has_work,
            activity: Activity::Dormant,
        }
    }

    pub(super) fn pack_copy(&mut self, copy: &SlotCopy, now: Instant) -> PackedCopy {
        PackedCopy {
            history: copy.history.clone(),
            lost_for: copy.lost_at.map(|time| now.saturating_duration_since(time)),
            since_stop: copy.last_deletion.map(|time| now.saturating_duration_since(time)),
            entries: copy.entries().iter().map(|(key, entry)| (key.clone(), self.pack(entry, now))).collect(),
        }
    }

    pub(super) fn unpack_copy(&self, copy: PackedCopy, now: Instant) -> SlotCopy {
        let entries = copy.entries.into_iter().map(|(key, entry)| (key, self.unpack(entry, now))).collect();
        let mut unpacked = SlotCopy::new(copy.history, entries);
        unpacked.lost_at = copy.lost_for.map(|age| before(now, age));
        unpacked.last_deletion = copy.since_stop.map(|age| before(now, age));
        unpacked
    }
}
