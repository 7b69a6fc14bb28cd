//! The updates that a slot's owner sends to other stores, and the effect of their verdicts.
//!
//! A new backup first gets the whole slot, and then only the changes. Once that backup is complete, the owner retires
//! the other copies.

use std::time::Instant;

use super::{Protection, Store, StoredSlot};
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
    /// One record for each update in `message`, to which the store's verdicts are matched.
    pub(crate) sent: Vec<SentUpdate>,
    /// The estimated size of `message`.
    pub(crate) bytes: usize,
}

/// An update that is in flight.
pub(crate) struct SentUpdate {
    slot: Slot,
    version: Version,
    kind: UpdateKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum UpdateKind {
    Replace,
    Apply,
    Retire,
}

impl SentUpdate {
    pub(crate) fn is_whole_slot(&self) -> bool {
        self.kind == UpdateKind::Replace
    }
}

impl Batch {
    fn push(&mut self, slot: Slot, version: Version, update: Update, bytes: usize) {
        let kind = match update {
            Update::Replace(_) => UpdateKind::Replace,
            Update::Apply { .. } => UpdateKind::Apply,
            Update::Retire(_) => UpdateKind::Retire,
        };
        self.sent.push(SentUpdate { slot, version, kind });
        self.message.updates.push((slot, update));
        self.bytes += bytes;
    }
}

/// Where an owned slot has its backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupLocation<'s> {
    /// The slot needs no backup, because this node does not own it.
    NotNeeded,
    None,
    Store(&'s HostId),
}

impl Store {
    pub(crate) fn backup_location(&self, slot: Slot) -> BackupLocation<'_> {
        match self.stored(slot).active_ownership().map(|ownership| &ownership.protection) {
            None => BackupLocation::NotNeeded,
            Some(Protection::Wanted | Protection::Alone) => BackupLocation::None,
            Some(Protection::Backup { store, .. }) => BackupLocation::Store(store),
        }
    }

    pub(crate) fn has_unsent(&self, slot: Slot) -> bool {
        let stored = self.stored(slot);
        let Some(Protection::Backup { sent, .. }) = stored.protection() else { return false };
        *sent < stored.copy.history.last().sequence
    }

    /// Removes a slot's mark as changed. Call this when the slot is taken from [`Store::changed`].
    pub(crate) fn unmark(&mut self, slot: Slot) {
        if let Some(ownership) = &mut self.stored_mut(slot).ownership {
            ownership.is_marked = false;
        }
    }

    /// Continues without a backup. Responses wait for a new backup, unless `may_serve_without_backup`.
    pub(crate) fn drop_backup(&mut self, slot: Slot, may_serve_without_backup: bool) {
        // If nothing changes, return before the mutable access, which would make the host review all slots again.
        match self.stored(slot).protection() {
            Some(Protection::Alone) if may_serve_without_backup => return,
            Some(Protection::Wanted) if !may_serve_without_backup => return,
            _ => {}
        }

        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(slot) else { return };
        if !may_serve_without_backup {
            ownership.protection = Protection::Wanted;
            return;
        }

        ownership.protection = Protection::Alone;
        ownership.retired_stores = Vec::new();
        let version = copy.history.advance();
        self.acknowledge(slot, version.sequence);
    }

    /// Makes `store` the slot's backup, and adds the whole slot to the store's batch.
    pub(crate) fn replace_backup(&mut self, slot: Slot, store: &HostId, batch: &mut Batch, now: Instant) {
        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(slot) else { return };

        // With a higher version, no delayed retirement can remove the new backup.
        let version = copy.history.advance();
        ownership.protection = Protection::Backup {
            store: store.clone(),
            sent: version.sequence,
            unsent: Vec::new(),
            is_complete: false,
        };
        ownership.retired_stores.clear();

        let update = Update::Replace(batch.message.formats.pack_copy(copy, now));
        batch.push(slot, version, update, HISTORY_BYTES + copy.bytes());
    }

    /// Adds the local copy of a slot to a batch as it is. A leaving store passes its backups on in this way.
    pub(crate) fn deposit(&self, slot: Slot, batch: &mut Batch, now: Instant) {
        let copy = &self.stored(slot).copy;
        let update = Update::Replace(batch.message.formats.pack_copy(copy, now));
        batch.message.is_deposit = true;
        batch.push(slot, copy.history.last(), update, HISTORY_BYTES + copy.bytes());
    }

    /// Adds a slot's unsent changes to the batch for its backup.
    pub(crate) fn send_changes(&mut self, slot: Slot, batch: &mut Batch, now: Instant) {
        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(slot) else { return };
        let Protection::Backup { sent, unsent, .. } = &mut ownership.protection else { return };

        unsent.sort_unstable();
        unsent.dedup();
        let mut changes = Vec::with_capacity(unsent.len());
        let mut bytes = 0;
        for key in unsent.drain(..) {
            let entry = copy.entries().get(&key);
            let state: &[u8] = entry.map_or(&[], |entry| &entry.bytes);
            bytes += Entry::size(&key, state);

            let packed = entry.map(|entry| batch.message.formats.pack(entry, now));
            changes.push((key, packed));
        }

        let version = copy.history.last();
        let base = Version { epoch: version.epoch, sequence: *sent };
        *sent = version.sequence;

        let since_stop = copy.last_deletion.map(|time| now.saturating_duration_since(time));
        let update = Update::Apply { base, sequence: version.sequence, since_stop, changes };
        batch.push(slot, version, update, bytes);
    }

    /// Returns whether `store` has yet to learn that the slot is safe without it.
    pub(crate) fn must_retire(&self, slot: Slot, store: &HostId) -> bool {
        let Some(ownership) = self.stored(slot).active_ownership() else { return false };
        let is_safe_without = match &ownership.protection {
            Protection::Wanted => false,
            Protection::Alone => true,
            Protection::Backup { store: backup, is_complete, .. } => *is_complete && backup != store,
        };
        is_safe_without && ownership.retired_stores.binary_search(store).is_err()
    }

    /// Adds the update that makes the batch's store drop its copy of the slot.
    pub(crate) fn retire(&self, slot: Slot, batch: &mut Batch) {
        let history = self.stored(slot).confirmed();
        batch.push(slot, history.last(), Update::Retire(history), HISTORY_BYTES);
    }

    /// Forgets what a store had, because the store is gone. If it returns, it may have other copies.
    pub(crate) fn forget_store(&mut self, gone: &HostId) {
        for ownership in self.slots.iter_mut().filter_map(|slot| slot.ownership.as_mut()) {
            ownership.retired_stores.retain(|store| store != gone);
            if ownership.has_backup_on(gone) {
                ownership.protection = Protection::Wanted;
            }
        }
    }

    /// Applies the verdict on an update. A batch that has failed counts as [`Verdict::Missing`].
    pub(crate) fn on_verdict(&mut self, sender: &HostId, update: &SentUpdate, verdict: Verdict) {
        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(update.slot) else {
            return;
        };
        // Ignore the verdict if the ownership that has sent the update has ended.
        if ownership.is_deposed || update.version.epoch != copy.history.last().epoch {
            return;
        }

        match (verdict, update.kind) {
            (Verdict::Refused, _) => self.depose(update.slot),
            (Verdict::Done, UpdateKind::Replace | UpdateKind::Apply) => {
                if let Protection::Backup { store, is_complete, .. } = &mut ownership.protection
                    && store == sender
                {
                    *is_complete = true;
                }
                // A former backup keeps its copy until the new backup is complete, so its late confirmation counts too.
                self.acknowledge(update.slot, update.version.sequence);
            }
            (Verdict::Done, UpdateKind::Retire) => {
                if let Err(index) = ownership.retired_stores.binary_search(sender) {
                    ownership.retired_stores.insert(index, sender.clone());
                }
            }
            (Verdict::Missing, UpdateKind::Replace | UpdateKind::Apply) => {
                if ownership.has_backup_on(sender) {
                    ownership.protection = Protection::Wanted;
                }
            }
            (Verdict::Missing, UpdateKind::Retire) => {}
        }
    }

    /// Releases the responses that reveal no change after `sequence`.
    pub(super) fn acknowledge(&mut self, slot: Slot, sequence: u64) {
        let stored = &mut self.slots[usize::from(slot)];
        let Some(ownership) = &mut stored.ownership else { return };
        // The value only grows, and `None` is lower than any sequence number.
        ownership.acknowledged = ownership.acknowledged.max(Some(sequence));

        let safe_version = Version { epoch: stored.copy.history.last().epoch, sequence };
        let safe_count = stored.held.partition_point(|response| response.version <= safe_version);
        let safe = stored.held.drain(..safe_count);
        self.safe_responses.extend(safe.map(|response| (response.caller, response.outcome)));
    }
}
