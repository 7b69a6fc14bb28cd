//! The stragglers of a host. The new owner of their slot collects their changes, and confirms each with a [`Receipt`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::late_state::{Collected, LateChange, LateState, Receipt};
use super::{SlotKey, of_slot};
use crate::keyed::backups::copy::Activity;
use crate::keyed::backups::history::Version;
use crate::keyed::backups::store::Store;
use crate::placement::hashing::Slot;

/// The low bits of a change's number count the changes of one straggler. The high bits count the stragglers, so that
/// a later straggler of the same key has higher numbers.
const CHANGE_BITS: u32 = 32;

/// A local actor whose slot has been released.
struct Straggler {
    changes: Arc<LateState>,
    /// The version of the actor's state in the store, when the slot was released.
    base: Option<Version>,
    /// When the actor stopped. The straggler remains until its last change has been collected.
    ended_at: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Stragglers {
    by_key: BTreeMap<SlotKey, Straggler>,
    /// The number of stragglers that this host has ever had.
    count: u64,
}

impl Stragglers {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(crate) fn contains(&self, key: &SlotKey) -> bool {
        self.by_key.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &SlotKey> {
        self.by_key.keys()
    }

    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = &Arc<str>> {
        of_slot(&self.by_key, slot).map(|(key, _)| key)
    }

    /// Returns the slots with changes that their new owners have not collected.
    pub(crate) fn changed_slots(&self) -> impl Iterator<Item = Slot> {
        let changed =
            self.by_key.iter().filter(|(_, straggler)| straggler.changes.lock().unstored().is_some());
        changed.map(|(key, _)| key.slot)
    }

    /// Adds a straggler, and returns the place where it saves its state from now on.
    pub(crate) fn add(
        &mut self,
        SlotKey { slot, key }: SlotKey,
        store: Option<&mut Store>,
    ) -> Arc<LateState> {
        let mut base = None;
        let mut original = None;
        if let Some(store) = store {
            base = store.detach(slot, &key, Activity::Dormant);
            original = store.state(slot, &key);
        }

        self.count += 1;
        let changes = Arc::new(LateState::new(self.count << CHANGE_BITS, original));
        self.by_key
            .insert(SlotKey { slot, key }, Straggler { changes: changes.clone(), base, ended_at: None });
        changes
    }

    /// Records the end of a straggler. Forgets the straggler if nothing is left to collect.
    pub(crate) fn end(&mut self, key: &SlotKey, now: Instant) {
        let Some(straggler) = self.by_key.get_mut(key) else { return };
        straggler.ended_at = Some(now);
        if straggler.changes.lock().unstored().is_none() {
            self.by_key.remove(key);
        }
    }

    /// Gives up on the stragglers that ended before `limit` and were not collected. Returns their number.
    pub(crate) fn abandon(&mut self, limit: Instant) -> usize {
        let count_before = self.by_key.len();
        self.by_key.retain(|_, straggler| straggler.ended_at.is_none_or(|ended_at| limit < ended_at));
        count_before - self.by_key.len()
    }

    /// Applies the new owner's receipt, and sends the responses that have waited for it. Returns the key's next
    /// change, unless no `bytes_left` remain for it. Forgets a straggler that has ended and has no further change.
    pub(crate) fn collect(
        &mut self,
        slot_key: &SlotKey,
        receipt: Receipt,
        bytes_left: &mut usize,
        now: Instant,
    ) -> Collected {
        let Some(straggler) = self.by_key.get(slot_key) else { return Collected::Gone };
        if let Receipt::Stored(number) = receipt {
            let responses = straggler.changes.lock().confirm(number);
            for (caller, outcome) in responses {
                caller.send(outcome);
            }
        }

        let next_change = match receipt {
            Receipt::Rejected => None,
            Receipt::Nothing | Receipt::Stored(_) => {
                straggler.changes.lock().unstored().map(|(number, state)| (number, state.clone()))
            }
        };
        let Some((number, state)) = next_change else {
            if straggler.ended_at.is_none() {
                return Collected::Busy;
            }
            self.by_key.remove(slot_key);
            return Collected::Gone;
        };
        if *bytes_left == 0 {
            return Collected::Busy;
        }

        if let Some(state) = &state {
            let size = state.size(&slot_key.key) + state.description.len();
            *bytes_left = bytes_left.saturating_sub(size);
        }
        Collected::Changed(LateChange::new(number, straggler.base, state, now))
    }
}
