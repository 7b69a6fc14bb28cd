//! A summary of all copies in a store, which the host reads on each tick. The store caches the summary until a slot
//! changes.

use std::time::Instant;

use super::{Protection, Store, StoredSlot};

/// The number of states in a store, by their role.
#[derive(Clone, Copy, Default)]
pub(crate) struct Census {
    pub(crate) owned: usize,
    /// The owned states without a complete backup.
    pub(crate) unprotected: usize,
    /// The unprotected states that have changed, and that certainly have no other copy.
    pub(crate) alone: usize,
    /// The states of the slots that other nodes own.
    pub(crate) backups: usize,
    /// The total size of all states.
    pub(crate) bytes: usize,
}

#[derive(Default)]
pub(super) struct Summary {
    census: Census,
    /// Whether an owned slot has states that have never been checked for expiry.
    has_unchecked_states: bool,
    /// The earliest time at which one of the other owned slots must be checked.
    next_expiry: Option<Instant>,
    /// For each owned slot that has lost both copies, the time of that loss. Sorted, oldest first.
    losses: Vec<Instant>,
}

impl Summary {
    fn of(slots: &[StoredSlot]) -> Self {
        let mut summary = Self::default();
        for slot in slots.iter().filter(|slot| slot.copy.bytes() > 0) {
            summary.add(slot);
        }

        for slot in slots {
            if let Some(lost_at) = slot.copy.lost_at
                && slot.active_ownership().is_some()
            {
                summary.losses.push(lost_at);
            }
        }
        summary.losses.sort_unstable();
        summary
    }

    fn add(&mut self, slot: &StoredSlot) {
        let census = &mut self.census;
        let states = slot.copy.entries().len();
        census.bytes += slot.copy.bytes();
        let Some(ownership) = slot.active_ownership() else {
            census.backups += states;
            return;
        };

        census.owned += states;
        match ownership.protection {
            Protection::Backup { is_complete: true, .. } => {}
            Protection::Backup { .. } | Protection::Wanted => census.unprotected += states,
            Protection::Alone => {
                census.unprotected += states;
                census.alone += slot.copy.usage().changed.states;
            }
        }

        let Some(expiry) = ownership.next_expiry else {
            self.has_unchecked_states = true;
            return;
        };
        if self.next_expiry.is_none_or(|earliest| expiry < earliest) {
            self.next_expiry = Some(expiry);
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
        let expired =
            losses.partition_point(|lost_at| now.saturating_duration_since(*lost_at) >= self.lifetime());
        losses.len() - expired
    }

    /// Returns `false` if [`expire`](Self::expire) has nothing to do in any slot.
    pub(crate) fn may_expire(&self, now: Instant) -> bool {
        let summary = self.slots.summary(Summary::of);
        summary.has_unchecked_states || summary.next_expiry.is_some_and(|expiry| expiry <= now)
    }

    /// Returns a number that changes whenever a slot may have changed.
    pub(crate) fn revision(&self) -> u64 {
        self.slots.revision()
    }
}
