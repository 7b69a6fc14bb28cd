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
    /// When each owned slot that has lost both copies did so, in order.
    losses: Vec<Instant>,
}

impl Summary {
    fn of(slots: &[StoredSlot]) -> Self {
        let mut summary = Self::default();
        for slot in slots.iter().filter(|slot| slot.copy.bytes() > 0) {
            summary.add(slot);
        }

        let lost = slots.iter().filter(|slot| slot.copy.lost_at.is_some() && slot.active_tenure().is_some());
        summary.losses.extend(lost.filter_map(|slot| slot.copy.lost_at));
        summary.losses.sort_unstable();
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

    /// Returns the number of owned slots whose lost states would not have expired yet.
    pub(crate) fn maybe_lost_slots(&self, now: Instant) -> usize {
        let losses = &self.slots.summary(Summary::of).losses;
        losses.len() - losses.partition_point(|at| now.saturating_duration_since(*at) >= self.lifetime())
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
