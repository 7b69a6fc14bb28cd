//! A store's responses to the owners of slots on other nodes.

use std::time::Instant;

use super::Store;
use crate::keyed::backups::history::{Epoch, History};
use crate::keyed::backups::messages::{
    Backup, Claim, Claimed, Formats, PackedCopy, Report, SlotClaim, Update, Verdict,
};
use crate::keyed::clock::before;
use crate::placement::hashing::{SLOTS, Slot};

/// The size at which a response to a claim takes no further copies. The node's thread encodes the response, and
/// must not stall.
const MAX_CLAIMED_BYTES: usize = 1 << 20;

impl Store {
    pub(crate) fn on_backup(&mut self, backup: Backup, now: Instant) -> Vec<Verdict> {
        let formats = self.intern_all(backup.formats);
        let apply = |(slot, update)| match update {
            _ if slot >= SLOTS => Verdict::Missing,
            Update::Replace(copy) if backup.is_deposit => self.accept_deposit(slot, copy, &formats, now),
            update => self.apply(slot, update, &formats, now),
        };
        backup.updates.into_iter().map(apply).collect()
    }

    fn apply(&mut self, slot: Slot, update: Update, formats: &Formats, now: Instant) -> Verdict {
        let stored = self.at(slot);
        match update {
            Update::Apply { base, .. } if base.epoch < stored.promised => return Verdict::Refused,
            Update::Apply { base, .. } if base != stored.copy.history.last() => return Verdict::Missing,
            Update::Apply { sequence, since_stop, changes, .. } => self.edit(slot, |copy| {
                for (key, entry) in changes {
                    copy.set(&key, entry.map(|entry| formats.unpack(entry, now)));
                }
                copy.history.set_sequence(sequence);
                copy.last_stop = since_stop.map(|age| before(now, age));
            }),
            Update::Replace(copy) if self.gives_way_to(slot, &copy.history) => {
                self.replace(slot, copy, formats, now);
            }
            Update::Retire(history) if self.gives_way_to(slot, &history) => self.give_way(slot, &history),
            Update::Replace(_) | Update::Retire(_) => return Verdict::Refused,
        }
        Verdict::Done
    }

    /// Keeps the copy of a leaving store, unless a newer copy is known. Promises do not matter here, because the sender
    /// acknowledges nothing, and the owner that has claimed the slot may be gone.
    fn accept_deposit(&mut self, slot: Slot, copy: PackedCopy, formats: &Formats, now: Instant) -> Verdict {
        let stored = self.at(slot);
        let is_outdated = stored.retired.covers(&copy.history) && !copy.history.covers(&stored.retired);
        if is_outdated || stored.active_tenure().is_some() || !copy.history.covers(&stored.confirmed()) {
            return Verdict::Refused;
        }
        self.replace(slot, copy, formats, now);
        Verdict::Done
    }

    fn replace(&mut self, slot: Slot, copy: PackedCopy, formats: &Formats, now: Instant) {
        self.give_way(slot, &copy.history);
        self.edit(slot, |own| *own = formats.unpack_copy(copy, now));
        self.at_mut(slot).retired = History::default();
    }

    /// Returns whether the writer of `history` is the latest owner, and has all that callers may rely on.
    fn gives_way_to(&self, slot: Slot, history: &History) -> bool {
        let stored = self.at(slot);
        history.last().epoch >= stored.promised && history.covers(&stored.confirmed())
    }

    /// Drops the local copy, because a copy with `history` is on two stores.
    fn give_way(&mut self, slot: Slot, history: &History) {
        self.promise(slot, history.last().epoch);
        self.depose(slot);
        let own = self.take_copy(slot);
        let stored = &mut self.slots[usize::from(slot)];
        (stored.tenure, stored.retired) = (None, history.clone());
        // The callers of the other responses learn that their outcome is unknown.
        let safe = stored.held.drain(..).filter(|(version, ..)| history.includes_from(&own, *version));
        self.released.extend(safe.map(|(_, caller, outcome)| (caller, outcome)));
    }

    fn promise(&mut self, slot: Slot, epoch: Epoch) {
        if epoch > self.at(slot).promised {
            self.at_mut(slot).promised = epoch;
            self.depose(slot);
        }
    }

    pub(crate) fn on_claim(&mut self, Claim(claims): Claim, now: Instant) -> Claimed {
        if claims.iter().any(|claim| claim.epoch > Epoch::default()) {
            self.last_claim = Some(now);
        }

        let mut claimed = Claimed::default();
        let mut bytes = 0;
        for claim in claims.into_iter().filter(|claim| claim.slot < SLOTS) {
            if bytes >= MAX_CLAIMED_BYTES.min(self.budget.max_slot_bytes) {
                break;
            }
            let report = self.report(&claim);
            let copy = &self.at(claim.slot).copy;
            bytes += super::outbox::HISTORY_BYTES * 3 + if claim.wants_states { copy.bytes() } else { 0 };
            let copy = claim.wants_states.then(|| claimed.formats.pack_copy(copy, now));
            claimed.slots.push((claim.slot, report, copy));
        }
        claimed
    }

    /// Applies a claim, and describes the slot.
    pub(in crate::keyed::backups) fn report(&mut self, claim: &SlotClaim) -> Report {
        self.promise(claim.slot, claim.epoch);
        let report = self.describe(claim.slot);
        if !report.is_outdated_by(&claim.lost) {
            return report;
        }
        self.at_mut(claim.slot).held.clear();
        self.give_way(claim.slot, &claim.lost);
        self.report(claim)
    }

    pub(in crate::keyed::backups) fn promised(&self, slot: Slot) -> Epoch {
        self.at(slot).promised
    }

    pub(in crate::keyed::backups) fn intern_all(&mut self, formats: Formats) -> Formats {
        Formats(formats.0.into_iter().map(|format| self.intern(format)).collect())
    }

    pub(in crate::keyed::backups) fn describe(&self, slot: Slot) -> Report {
        let stored = self.at(slot);
        Report {
            promised: stored.promised,
            history: stored.copy.history.clone(),
            confirmed: stored.confirmed(),
            retired: stored.retired.clone(),
        }
    }
}
