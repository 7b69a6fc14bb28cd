//! The previous owner's side: the actors that still run after their slot was released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::late_state::{Collected, LateChange, LateState, Receipt};
use super::{SlotKey, of_slot};
use crate::keyed::backups::copy::Activity;
use crate::keyed::backups::history::Version;
use crate::keyed::backups::store::{Responses, Store};
use crate::keyed::saved_state::HandedState;
use crate::placement::hashing::Slot;

/// A local actor whose slot has been released.
struct Straggler {
    late: Arc<LateState>,
    /// The version of the actor's state in the store, when the slot was released.
    base: Option<Version>,
    ended: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Stragglers {
    all: BTreeMap<SlotKey, Straggler>,
    /// The number of stragglers that this host has ever had.
    count: u64,
}

impl Stragglers {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn contains(&self, key: &SlotKey) -> bool {
        self.all.contains_key(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &SlotKey> {
        self.all.keys()
    }

    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = &Arc<str>> {
        of_slot(&self.all, slot).map(|(key, _)| key)
    }

    /// Returns the number of stragglers that have stopped, and whose states the new owner lacks.
    pub(crate) fn uncollected(&self) -> usize {
        self.all.values().filter(|straggler| straggler.ended.is_some()).count()
    }

    /// Returns the slots with changes that their new owners have not collected.
    pub(crate) fn changed_slots(&self) -> impl Iterator<Item = Slot> {
        let changed = self.all.iter().filter(|(_, straggler)| straggler.late.lock().unstored().is_some());
        changed.map(|((slot, _), _)| *slot)
    }

    /// Adds a straggler, and returns the place where it saves its state from now on.
    pub(crate) fn add(&mut self, key: SlotKey, mut store: Option<&mut Store>) -> Arc<LateState> {
        self.count += 1;
        let base = store.as_mut().and_then(|store| store.detach(key.0, &key.1, Activity::Dormant));
        let original = store.and_then(|store| store.state(key.0, &key.1));
        let late = Arc::new(LateState::new(self.count << 32, original));
        self.all.insert(key, Straggler { late: late.clone(), base, ended: None });
        late
    }

    /// Records the end of a straggler, with the state that it has saved for `hand_over`.
    pub(crate) fn end(&mut self, key: &SlotKey, state: Option<HandedState>, now: Instant) {
        let Some(straggler) = self.all.get_mut(key) else { return };
        straggler.ended = Some(now);
        if state.is_some() {
            straggler.late.lock().commit(state, &mut Responses::new());
        }
        if straggler.late.lock().unstored().is_none() {
            self.all.remove(key);
        }
    }

    /// Gives up on the stragglers that ended before `limit` and were not collected. Returns their number.
    pub(crate) fn abandon(&mut self, limit: Instant) -> usize {
        let before = self.all.len();
        self.all.retain(|_, straggler| straggler.ended.is_none_or(|ended| limit < ended));
        before - self.all.len()
    }

    /// Applies the new owner's receipt, and returns the key's next change if `room` has bytes left.
    pub(crate) fn collect(
        &mut self,
        key: &SlotKey,
        receipt: Receipt,
        room: &mut usize,
        now: Instant,
    ) -> Collected {
        let Some(straggler) = self.all.get(key) else { return Collected::Gone };
        if let Receipt::Stored(number) = receipt {
            let responses = straggler.late.lock().stored(number);
            responses.into_iter().for_each(|(caller, outcome)| caller.send(outcome));
        }

        let unstored = straggler.late.lock().unstored().map(|(number, state)| (number, state.clone()));
        let unstored = unstored.filter(|_| receipt != Receipt::Rejected);
        if straggler.ended.is_some() && unstored.is_none() {
            self.all.remove(key);
            return Collected::Gone;
        }

        let Some((number, state)) = unstored.filter(|_| *room > 0) else { return Collected::Busy };
        let size = state.as_ref().map_or(0, |state| state.size(&key.1) + state.description.len());
        *room = room.saturating_sub(size);
        Collected::Changed(LateChange::new(number, straggler.base, state, now))
    }
}
