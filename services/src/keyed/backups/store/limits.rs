//! The limits on the number and the size of the states in a store.
//!
//! Nothing is lost with an untouched state, so the store evicts it when a new key needs the room.

use std::sync::Arc;

use super::{Budget, Store};
use crate::keyed::backups::copy::{Activity, Entry, Volume};
use crate::keyed::saved_state::SavedState;
use crate::placement::hashing::{SLOTS, Slot};

/// The number of states that one new key may evict. A store that is far above its limit shrinks in such steps.
const MAX_EVICTIONS: usize = 64;

/// The reason why a store does not accept a key or a state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("another host has taken over the key")]
    Replaced,
    #[error("state too large: {bytes} bytes (max {max} in its slot); keep large data outside the actor")]
    TooLarge { bytes: usize, max: usize },
    #[error("too many keys on this host (max {0}); raise `max_keys`, set a shorter `keep_for`, or add hosts")]
    TooManyKeys(usize),
    #[error("the states on this host are too large (max {0} bytes); raise `max_state_bytes` or add hosts")]
    TooManyBytes(usize),
    #[error("the states in the key's slot are too large for a new key (max {0} bytes)")]
    FullSlot(usize),
    #[error("the untouched states that could make room are all in use")]
    Crowded,
}

impl Store {
    /// Reserves room for a new key, if necessary by evicting untouched states. `stop_actor` must stop the actor of such
    /// a state, or return `false` if the state is in use.
    pub(crate) fn reserve(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        mut stop_actor: impl FnMut(Slot, &Arc<str>) -> bool,
    ) -> Result<(), Rejection> {
        // Evictions cannot help if the changed states alone exceed a limit.
        let changed_in_slot = self.stored(slot).copy.usage().changed;
        self.check_room(self.usage.changed, changed_in_slot.bytes)?;

        for _ in 0..MAX_EVICTIONS {
            let reserved = Volume { states: self.reserved.len(), bytes: 0 };
            let used = self.usage.total().plus(reserved);
            let has_evicted = match self.check_room(used, self.stored(slot).copy.bytes()) {
                Ok(()) => break,
                Err(Rejection::FullSlot(_)) => self.evict_from(slot, &mut stop_actor),
                Err(_) => self.evict_from_any(slot, &mut stop_actor),
            };
            if !has_evicted {
                return Err(Rejection::Crowded);
            }
        }

        self.reserved.insert(key.clone());
        Ok(())
    }

    /// Returns how much of the tighter of the host's two limits the changed states use, in percent.
    pub(crate) fn percent_full(&self) -> usize {
        let Volume { states, bytes } = self.usage.changed;
        let percent = |used: usize, max| used.saturating_mul(100).checked_div(max).unwrap_or(100);
        percent(states, self.budget.max_keys).max(percent(bytes, self.budget.max_bytes))
    }

    /// Checks that a new key fits, if the store holds the volume `used` and the key's slot holds `slot_bytes`.
    fn check_room(&self, used: Volume, slot_bytes: usize) -> Result<(), Rejection> {
        let Budget { max_keys, max_bytes, .. } = self.budget;
        // The rest of the slot is left for existing keys that grow.
        let max_slot_bytes = self.budget.max_slot_bytes / 8 * 7;
        if used.states >= max_keys {
            Err(Rejection::TooManyKeys(max_keys))
        } else if used.bytes >= max_bytes {
            Err(Rejection::TooManyBytes(max_bytes))
        } else if slot_bytes >= max_slot_bytes {
            Err(Rejection::FullSlot(max_slot_bytes))
        } else {
            Ok(())
        }
    }

    /// Evicts one state from any slot, searching from `first_slot`. Returns `false` if no state can be evicted.
    fn evict_from_any(
        &mut self,
        first_slot: Slot,
        stop_actor: &mut impl FnMut(Slot, &Arc<str>) -> bool,
    ) -> bool {
        for offset in 0..SLOTS {
            let slot = (first_slot + offset) % SLOTS;
            if self.evict_from(slot, stop_actor) {
                return true;
            }
        }
        false
    }

    /// Evicts one state from `slot`. Returns `false` if the slot has no state that can be evicted.
    fn evict_from(&mut self, slot: Slot, stop_actor: &mut impl FnMut(Slot, &Arc<str>) -> bool) -> bool {
        let copy = &self.stored(slot).copy;
        if copy.usage().untouched.states == 0 {
            return false;
        }

        let mut untouched = copy
            .entries()
            .iter()
            .filter(|(_, entry)| entry.is_untouched() && entry.activity != Activity::Evicted);
        let Some((key, entry)) = untouched.find(|(key, _)| stop_actor(slot, key)) else { return false };

        let key = key.clone();
        if entry.has_actor() {
            // The state stops counting now. It is removed when its actor has stopped, unless it changes before that.
            let entry = Entry { activity: Activity::Evicted, ..entry.clone() };
            self.edit(slot, |copy| copy.set(&key, Some(entry)));
        } else {
            self.remove_untouched(slot, &key);
        }
        true
    }

    pub(crate) fn untouched_state(&self, slot: Slot, key: &str) -> Option<SavedState> {
        self.entry(slot, key).filter(|entry| entry.is_untouched()).map(Entry::to_state)
    }

    /// Removes the state of `key` and counts an eviction, unless the state has changed.
    pub(crate) fn remove_untouched(&mut self, slot: Slot, key: &Arc<str>) {
        if self.has_changed(slot, key) {
            return;
        }

        self.evictions += 1;
        if self.owns(slot) {
            self.record_removal(slot, key);
        } else {
            // A backup need not ask the owner, because each change carries the whole state.
            self.edit(slot, |copy| copy.set(key, None));
        }
    }

    /// Checks that the state of `key` may grow from `old` to `new`.
    pub(super) fn check_size(
        &self,
        slot: Slot,
        key: &str,
        old: Option<&Entry>,
        new: &[u8],
    ) -> Result<(), Rejection> {
        let bytes = Entry::size(key, new);
        let old_bytes = old.map_or(0, |old| Entry::size(key, &old.bytes));
        if bytes <= old_bytes {
            return Ok(());
        }

        // A state must leave a quarter of its room unused, so the largest state of a slot is always refused first.
        let other_bytes = self.stored(slot).copy.bytes().saturating_sub(old_bytes);
        let room = self.budget.max_slot_bytes.saturating_sub(other_bytes);
        let max = room / 4 * 3;
        if bytes > max {
            return Err(Rejection::TooLarge { bytes, max });
        }

        // Existing states may grow to twice the limit for new keys.
        if self.usage.total().bytes / 2 >= self.budget.max_bytes {
            return Err(Rejection::TooManyBytes(self.budget.max_bytes));
        }
        Ok(())
    }
}
