//! A store's responses to the owners of slots on other nodes.
//!
//! A store drops its copy only for one whose history includes all confirmed changes of the local copy.

use std::time::Instant;

use super::Store;
use super::outbox::HISTORY_BYTES;
use crate::keyed::backups::history::{Epoch, History};
use crate::keyed::backups::messages::{
    Backup, Claim, Claimed, Formats, PackedCopy, Report, SlotClaim, Update, Verdict,
};
use crate::keyed::clock::before;
use crate::placement::hashing::{SLOTS, Slot};

/// The size at which a response to a claim takes no further copies. The node's thread encodes the response, and
/// must not stall.
const MAX_CLAIMED_BYTES: usize = 1 << 20;

/// The estimated size of a [`Report`], which has three histories.
const REPORT_BYTES: usize = HISTORY_BYTES * 3;

impl Store {
    /// Applies a batch of updates, and returns one verdict for each.
    pub(crate) fn on_backup(&mut self, backup: Backup, now: Instant) -> Vec<Verdict> {
        let formats = self.intern_all(backup.formats);
        let verdicts = backup.updates.into_iter().map(|(slot, update)| match update {
            _ if slot >= SLOTS => Verdict::Missing,
            Update::Replace(copy) if backup.is_deposit => self.accept_deposit(slot, copy, &formats, now),
            update => self.apply(slot, update, &formats, now),
        });
        verdicts.collect()
    }

    fn apply(&mut self, slot: Slot, update: Update, formats: &Formats, now: Instant) -> Verdict {
        match update {
            Update::Apply { base, sequence, since_stop, changes } => {
                let stored = self.stored(slot);
                if base.epoch < stored.promised {
                    return Verdict::Refused;
                }
                if base != stored.copy.history.last() {
                    return Verdict::Missing;
                }

                self.edit(slot, |copy| {
                    for (key, packed) in changes {
                        let entry = packed.map(|packed| formats.unpack(packed, now));
                        copy.set(&key, entry);
                    }
                    copy.history.set_sequence(sequence);
                    copy.last_deletion = since_stop.map(|age| before(now, age));
                });
            }
            Update::Replace(copy) => {
                if !self.may_drop_copy_for(slot, &copy.history) {
                    return Verdict::Refused;
                }
                self.replace(slot, copy, formats, now);
            }
            Update::Retire(history) => {
                if !self.may_drop_copy_for(slot, &history) {
                    return Verdict::Refused;
                }
                self.drop_copy_for(slot, &history);
            }
        }
        Verdict::Done
    }

    /// Keeps the copy of a leaving store, unless a newer copy is known. Promises do not matter here, because the sender
    /// acknowledges nothing, and the owner that has claimed the slot may be gone.
    fn accept_deposit(&mut self, slot: Slot, copy: PackedCopy, formats: &Formats, now: Instant) -> Verdict {
        let stored = self.stored(slot);
        let is_outdated = stored.retired.covers(&copy.history) && !copy.history.covers(&stored.retired);
        if is_outdated || stored.active_ownership().is_some() || !copy.history.covers(&stored.confirmed()) {
            return Verdict::Refused;
        }
        self.replace(slot, copy, formats, now);
        Verdict::Done
    }

    fn replace(&mut self, slot: Slot, copy: PackedCopy, formats: &Formats, now: Instant) {
        self.drop_copy_for(slot, &copy.history);
        self.edit(slot, |local| *local = formats.unpack_copy(copy, now));
        self.stored_mut(slot).retired = History::default();
    }

    /// Returns whether the writer of `history` is the latest owner, and has all that callers may rely on.
    fn may_drop_copy_for(&self, slot: Slot, history: &History) -> bool {
        let stored = self.stored(slot);
        history.last().epoch >= stored.promised && history.covers(&stored.confirmed())
    }

    /// Drops the local copy, because a copy with `history` is on two stores. Ends this node's ownership of the slot,
    /// and releases the held responses whose changes that history includes.
    fn drop_copy_for(&mut self, slot: Slot, history: &History) {
        self.promise(slot, history.last().epoch);
        self.depose(slot);
        let dropped_history = self.take_copy(slot);

        let stored = &mut self.slots[usize::from(slot)];
        stored.ownership = None;
        stored.retired = history.clone();

        // Dropping a response tells its caller that the outcome is unknown.
        for response in stored.held.drain(..) {
            if history.includes_from(&dropped_history, response.version) {
                self.safe_responses.push((response.caller, response.outcome));
            }
        }
    }

    /// Refuses all epochs below `epoch` from now on, including this node's own.
    fn promise(&mut self, slot: Slot, epoch: Epoch) {
        if epoch > self.stored(slot).promised {
            self.stored_mut(slot).promised = epoch;
            self.depose(slot);
        }
    }

    /// Applies the claims of a new owner, as far as the reports on them fit into the response.
    pub(crate) fn on_claim(&mut self, Claim(claims): Claim, now: Instant) -> Claimed {
        // A claim with the lowest epoch is only an inquiry.
        if claims.iter().any(|claim| claim.epoch > Epoch::default()) {
            self.last_claim = Some(now);
        }

        let max_bytes = MAX_CLAIMED_BYTES.min(self.budget.max_slot_bytes);
        let mut claimed = Claimed::default();
        let mut bytes = 0;
        for claim in claims.into_iter().filter(|claim| claim.slot < SLOTS) {
            if bytes >= max_bytes {
                break;
            }

            let report = self.apply_claim(&claim);
            bytes += REPORT_BYTES;
            let mut packed = None;
            if claim.wants_states {
                let copy = &self.stored(claim.slot).copy;
                bytes += copy.bytes();
                packed = Some(claimed.formats.pack_copy(copy, now));
            }
            claimed.slots.push((claim.slot, report, packed));
        }
        claimed
    }

    /// Applies a claim, and describes the slot.
    pub(in crate::keyed::backups) fn apply_claim(&mut self, claim: &SlotClaim) -> Report {
        self.promise(claim.slot, claim.epoch);
        let report = self.describe(claim.slot);
        if !report.is_outdated_by(&claim.lost) {
            return report;
        }

        // A newer copy has been lost, and this outdated copy must not take its place.
        self.stored_mut(claim.slot).held.clear();
        self.drop_copy_for(claim.slot, &claim.lost);
        // The store now has no copy, so this call returns the new report immediately.
        self.apply_claim(claim)
    }

    pub(in crate::keyed::backups) fn promised(&self, slot: Slot) -> Epoch {
        self.stored(slot).promised
    }

    /// Replaces the formats of a message with the equal ones that the existing entries share.
    pub(in crate::keyed::backups) fn intern_all(&mut self, Formats(formats): Formats) -> Formats {
        let shared = formats.into_iter().map(|format| self.intern(format));
        Formats(shared.collect())
    }

    pub(in crate::keyed::backups) fn describe(&self, slot: Slot) -> Report {
        let stored = self.stored(slot);
        Report {
            promised: stored.promised,
            history: stored.copy.history.clone(),
            confirmed: stored.confirmed(),
            retired: stored.retired.clone(),
        }
    }
}
