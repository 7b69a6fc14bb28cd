//! A summary of all copies in a store, which the host reads on each tick.

use std::time::Instant;

use super::{Protection, Store, StoredSlot};

/// The number of states in a store, by their role.
#[derive(Clone, Copy, Default)]
pub(crate) struct Census {
    pub(crate) owned: usize,
    /// The owned states without a complete backup. Of those, `alone` have changed and certainly have no other copy.
    pub(crate) unprotected: usize,
    pub(crate) alone: usize,
    pub(crate) backups: usize,
    pub(crate) bytes: usize,
}

#[derive(Default)]
pub(super) struct Summary {
    census: Census,
    /// Whether an owned slot has states that have never been checked for expiry.
    has_unchecked_states: bool,
    /// The earliest time at which another owned slot must be checked.
    next_expiry: Option<Instant>,
}

impl Summary {
    fn of(slots: &[StoredSlot]) -> Self {
        let mut summary = Self::default();
        for slot in slots.iter().filter(|slot| slot.copy.bytes() > 0) {
            summary.add(slot);
        }
        summary
    }

    fn add(&mut self, slot: &StoredSlot) {
        let census = &mut self.census;
        let states = slot.copy.entries().len();
        census.bytes += slot.copy.bytes();
        let Some(tenure) = slot.active_tenure() else {
            census.backups += states;
            return;
        };

        census.owned += states;
        match tenure.protection {
            Protection::Backup { is_complete: true, .. } => {}
            Protection::Backup { .. } | Protection::Wanted => census.unprotected += states,
            Protection::Alone | Protection::Exported => {
                census.unprotected += states;
                census.alone += slot.copy.usage().changed.states;
            }
        }

        match tenure.next_expiry {
            Some(at) => self.next_expiry = Some(self.next_expiry.map_or(at, |other| other.min(at))),
            None => self.has_unchecked_states = true,
        }
    }
}

impl Store {
    pub(crate) fn census(&self) -> Census {
        self.slots.summary(Summary::of).census
    }

    /// Returns `false` if [`expire`](Self::expire) has nothing to do in any slot.
    pub(crate) fn may_expire(&self, now: Instant) -> bool {
        let summary = self.slots.summary(Summary::of);
        summary.has_unchecked_states || summary.next_expiry.is_some_and(|at| at <= now)
    }

    /// Returns a number that changes whenever a slot may have changed.
    pub(crate) fn revision(&self) -> u64 {
        self.slots.revision()
    }
}
