//! The updates that an owner sends to other stores, and the effect of their verdicts.

use std::time::Instant;

use super::{Protection, Store, StoredSlot, Tenure};
use crate::keyed::backups::copy::Entry;
use crate::keyed::backups::history::Version;
use crate::keyed::backups::messages::{Backup, Update, Verdict};
use crate::placement::hashing::{HostId, Slot};

/// An upper bound on the size of an encoded history.
pub(super) const HISTORY_BYTES: usize = 400;

/// The updates for one store.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) message: Backup,
    pub(crate) sent: Vec<Sent>,
    pub(crate) bytes: usize,
}

/// An update that is in flight.
pub(crate) struct Sent {
    slot: Slot,
    version: Version,
    is_retirement: bool,
    is_replacement: bool,
}

impl Sent {
    pub(crate) fn is_whole_slot(&self) -> bool {
        self.is_replacement
    }
}

impl Batch {
    fn push(&mut self, slot: Slot, version: Version, update: Update, bytes: usize) {
        let is_retirement = matches!(update, Update::Retire(_));
        let is_replacement = matches!(update, Update::Replace(_));
        self.sent.push(Sent { slot, version, is_retirement, is_replacement });
        self.message.updates.push((slot, update));
        self.bytes += bytes;
    }
}

/// Where an owned slot has its backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target<'s> {
    /// The slot needs no backup, because this node does not own it or has exported its states.
    NotNeeded,
    None,
    Store(&'s HostId),
}

impl Store {
    pub(crate) fn target(&self, slot: Slot) -> Target<'_> {
        match self.at(slot).active_tenure().map(|tenure| &tenure.protection) {
            None | Some(Protection::Exported) => Target::NotNeeded,
            Some(Protection::Wanted | Protection::Alone) => Target::None,
            Some(Protection::Backup { store, .. }) => Target::Store(store),
        }
    }

    pub(crate) fn has_unsent(&self, slot: Slot) -> bool {
        let stored = self.at(slot);
        let protection = stored.tenure.as_ref().map(|tenure| &tenure.protection);
        matches!(protection, Some(Protection::Backup { sent, .. }) if *sent < stored.copy.history.last().sequence)
    }

    /// Removes a slot's mark as changed. Call this when the slot is taken from [`Store::changed`].
    pub(crate) fn unmark(&mut self, slot: Slot) {
        self.at_mut(slot).tenure.iter_mut().for_each(|tenure| tenure.is_changed = false);
    }

    /// Continues without a backup. Responses wait for a new backup, unless `may_be_alone`.
    pub(crate) fn drop_backup(&mut self, slot: Slot, may_be_alone: bool) {
        // A mutable access would make the host review all slots again on its next tick.
        match self.at(slot).tenure.as_ref().map(|tenure| &tenure.protection) {
            Some(Protection::Alone) if may_be_alone => return,
            Some(Protection::Wanted) if !may_be_alone => return,
            _ => {}
        }

        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return };
        if !may_be_alone {
            tenure.protection = Protection::Wanted;
        } else {
            (tenure.protection, tenure.informed) = (Protection::Alone, Vec::new());
            let version = copy.history.advance();
            self.acknowledge(slot, version.sequence);
        }
    }

    /// Makes `store` the slot's backup, and adds the whole slot to the store's batch.
    pub(crate) fn replace_backup(&mut self, slot: Slot, store: &HostId, batch: &mut Batch, now: Instant) {
        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return };
        // With a higher version, no delayed retirement can remove the new backup.
        let version = copy.history.advance();
        let store = store.clone();
        let sent = version.sequence;
        tenure.protection = Protection::Backup { store, sent, unsent: Vec::new(), is_complete: false };
        tenure.informed.clear();
        let update = Update::Replace(batch.message.formats.pack_copy(copy, now));
        batch.push(slot, version, update, HISTORY_BYTES + copy.bytes());
    }

    /// Adds the local copy of a slot to a batch as it is.
    pub(crate) fn deposit(&self, slot: Slot, batch: &mut Batch, now: Instant) {
        let copy = &self.at(slot).copy;
        let update = Update::Replace(batch.message.formats.pack_copy(copy, now));
        batch.message.is_deposit = true;
        batch.push(slot, copy.history.last(), update, HISTORY_BYTES + copy.bytes());
    }

    /// Adds a slot's unsent changes to the batch for its backup.
    pub(crate) fn send_changes(&mut self, slot: Slot, batch: &mut Batch, now: Instant) {
        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return };
        let (Protection::Backup { sent, unsent, .. }, version) =
            (&mut tenure.protection, copy.history.last())
        else {
            return;
        };
        unsent.sort_unstable();
        unsent.dedup();
        let mut changes = Vec::with_capacity(unsent.len());
        let mut bytes = 0;
        for key in unsent.drain(..) {
            let entry = copy.entries().get(&key);
            bytes += Entry::size(&key, entry.map_or(&[], |entry| &entry.bytes));
            changes.push((key, entry.map(|entry| batch.message.formats.pack(entry, now))));
        }
        let base = Version { sequence: std::mem::replace(sent, version.sequence), ..version };
        let since_stop = copy.last_stop.map(|at| now.saturating_duration_since(at));
        batch.push(
            slot,
            version,
            Update::Apply { base, sequence: version.sequence, since_stop, changes },
            bytes,
        );
    }

    /// Returns whether `store` has yet to learn that the slot is safe without it.
    pub(crate) fn must_retire(&self, slot: Slot, store: &HostId) -> bool {
        self.at(slot).active_tenure().is_some_and(|tenure| {
            let is_safe_without = match &tenure.protection {
                Protection::Wanted => false,
                Protection::Alone | Protection::Exported => true,
                Protection::Backup { store: backup, is_complete, .. } => *is_complete && backup != store,
            };
            is_safe_without && tenure.informed.binary_search(store).is_err()
        })
    }

    pub(crate) fn retire(&self, slot: Slot, batch: &mut Batch) {
        let history = self.at(slot).confirmed();
        batch.push(slot, history.last(), Update::Retire(history), HISTORY_BYTES);
    }

    /// Forgets what a store had, because the store is gone. If it returns, it may have other copies.
    pub(crate) fn forget_store(&mut self, gone: &HostId) {
        for tenure in self.slots.iter_mut().flat_map(|slot| &mut slot.tenure) {
            tenure.informed.retain(|store| store != gone);
            if matches!(&tenure.protection, Protection::Backup { store, .. } if store == gone) {
                tenure.protection = Protection::Wanted;
            }
        }
    }

    /// Applies the verdict on an update. A batch that has failed counts as [`Verdict::Missing`].
    pub(crate) fn on_verdict(&mut self, from: &HostId, update: &Sent, verdict: Verdict) {
        let StoredSlot { copy, tenure, .. } = self.at_mut(update.slot);
        let is_current = copy.history.last().epoch == update.version.epoch;
        let Some(tenure) = tenure.as_mut().filter(|tenure| is_current && !tenure.is_deposed) else { return };
        match (verdict, &mut tenure.protection) {
            (Verdict::Refused, _) => self.depose(update.slot),
            (Verdict::Done, _) if update.is_retirement => {
                if let Err(at) = tenure.informed.binary_search(from) {
                    tenure.informed.insert(at, from.clone());
                }
            }
            (_, Protection::Backup { store, is_complete, .. }) if store == from && !update.is_retirement => {
                if verdict == Verdict::Done {
                    *is_complete = true;
                    self.acknowledge(update.slot, update.version.sequence);
                } else {
                    tenure.protection = Protection::Wanted;
                }
            }
            // A former backup keeps its copy until the new backup is complete, so its late confirmation counts too.
            (Verdict::Done, _) => self.acknowledge(update.slot, update.version.sequence),
            (Verdict::Missing, _) => {}
        }
    }

    /// Releases the responses that reveal no change after `sequence`.
    pub(super) fn acknowledge(&mut self, slot: Slot, sequence: u64) {
        let StoredSlot { copy, tenure: Some(Tenure { acknowledged, .. }), held, .. } =
            &mut self.slots[usize::from(slot)]
        else {
            return;
        };
        *acknowledged = (*acknowledged).max(Some(sequence));
        let limit = Version { sequence, ..copy.history.last() };
        let safe = held.drain(..held.partition_point(|(version, ..)| *version <= limit));
        self.released.extend(safe.map(|(_, caller, outcome)| (caller, outcome)));
    }
}
