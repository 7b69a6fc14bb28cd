//! The changes that a slot's owner makes to its copy.
//!
//! An actor *attaches* to the state of its key, *commits* its changes, and *detaches* when it stops. Its responses are
//! held until the changes before them have a backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::expiry::AGE_DIVISOR;
use super::limits::Rejection;
use super::{HeldResponse, Protection, Responses, SharedStore, Store, StoredSlot};
use crate::keyed::backups::copy::{Activity, Entry};
use crate::keyed::backups::history::Version;
use crate::keyed::key::StateOrigin;
use crate::keyed::saved_state::{Format, HandedState};
use crate::placement::hashing::Slot;

/// How far the list of a slot's unsent keys may outgrow the slot, before the whole slot is sent instead. While a backup
/// is silent, keys that come and go must not make the list grow forever.
const MAX_EXCESS_UNSENT: usize = 1 << 16;

/// The result of an actor's latest run.
#[derive(Clone, Copy)]
pub(crate) enum Change<'s> {
    Ran(State<'s>),
    /// The actor has stopped since its last save, and its state stays.
    None,
    Deleted,
    Expired,
}

/// The encoded state of a running actor.
#[derive(Clone, Copy)]
pub(crate) struct State<'s> {
    pub(crate) format: &'s Arc<Format>,
    pub(crate) bytes: &'s [u8],
    /// Whether the actor is still as it was after its start or restore. The `bytes` may differ from the stored ones
    /// nevertheless, for example in the order of a hash map.
    pub(crate) is_initial: bool,
    /// `None` if the actor has had no request.
    pub(crate) last_request: Option<Instant>,
}

impl State<'_> {
    /// Returns whether saving this state would add nothing to the `stored` state.
    fn is_saved_as(&self, stored: &Entry) -> bool {
        let is_as_restored = self.is_initial && !stored.is_untouched();
        is_as_restored || (*stored.bytes == *self.bytes && stored.format == *self.format)
    }
}

impl SharedStore {
    /// Records the end of a key's actor. Returns whether the key has a state.
    pub(crate) fn detach(&self, slot: Slot, key: &Arc<str>, activity: Activity) -> bool {
        let mut store = self.lock();
        let version = store.detach(slot, key, activity);
        self.wake_host(&store);
        version.is_some()
    }

    /// Wakes the host if the store has changes to send.
    pub(crate) fn wake_host(&self, store: &Store) {
        if !store.changed.is_empty() || !store.claimed_by_peers.is_empty() || !store.safe_responses.is_empty()
        {
            self.has_work.notify_one();
        }
    }
}

impl Store {
    /// Gives the state of a key to a starting actor. A new key must have been [reserved](Self::reserve).
    pub(crate) fn attach(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        has_request: bool,
        now: Instant,
    ) -> (Option<HandedState>, StateOrigin) {
        // A request counts as activity even if the actor fails to start, or a bad release would let the state expire.
        if has_request {
            self.touch(slot, key, now);
        }

        let lifetime = self.budget.lifetime;
        let copy = &mut self.stored_mut(slot).copy;
        let Some(entry) = copy.get_mut(key) else {
            let may_be_lost =
                copy.lost_at.is_some_and(|lost_at| now.saturating_duration_since(lost_at) < lifetime);
            let origin = if may_be_lost { StateOrigin::MaybeLost } else { StateOrigin::New };
            return (None, origin);
        };

        entry.activity = Activity::Running;
        // The stored time is imprecise, so the actor gets the latest time that the last request can have had.
        let last_request = now.min(entry.last_request + lifetime / AGE_DIVISOR);
        let state = HandedState { last_request: Some(last_request), ..entry.to_state() };
        (Some(state), StateOrigin::Restored)
    }

    pub(crate) fn state(&self, slot: Slot, key: &str) -> Option<HandedState> {
        self.entry(slot, key).map(Entry::to_state)
    }

    /// Records that the actor of a key makes no further changes here. Returns the version of its state.
    pub(crate) fn detach(&mut self, slot: Slot, key: &Arc<str>, activity: Activity) -> Option<Version> {
        self.reserved.remove(key);
        let entry = self.stored_mut(slot).copy.get_mut(key)?;
        if entry.activity == Activity::Evicted {
            self.remove_untouched(slot, key);
            return None;
        }
        entry.activity = activity;
        Some(entry.written)
    }

    /// Returns whether the actor of a key still has the key's latest state.
    pub(crate) fn is_attached(&self, slot: Slot, key: &str) -> bool {
        match self.entry(slot, key) {
            Some(entry) => entry.has_actor(),
            None => self.reserved.contains(key),
        }
    }

    /// Returns the keys whose actors `resume_after_move` must start.
    pub(crate) fn dormant_keys(&self, slot: Slot) -> impl Iterator<Item = &Arc<str>> {
        let entries = self.stored(slot).copy.entries();
        entries.iter().filter(|(_, entry)| entry.activity == Activity::Dormant).map(|(key, _)| key)
    }

    /// Returns whether the key has a state that is no longer untouched.
    pub(crate) fn has_changed(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).is_some_and(|entry| !entry.is_untouched())
    }

    pub(crate) fn contains(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).is_some()
    }

    /// Saves or removes an actor's state. Takes the `responses` that must wait for the backup.
    pub(crate) fn commit(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        change: Change<'_>,
        responses: &mut Responses,
        now: Instant,
    ) -> Result<(), Rejection> {
        let stored = self.stored(slot);
        let old = stored.copy.entries().get(key);
        // A recovery may have replaced the state, which then has no actor. This actor is outdated in that case.
        let may_write = match (old, change) {
            (Some(old), _) => old.has_actor(),
            (None, Change::Ran(_)) => self.reserved.contains(key),
            (None, Change::None | Change::Deleted | Change::Expired) => true,
        };
        if stored.ownership.is_none() || !may_write {
            return Err(Rejection::Replaced);
        }

        match (old, change) {
            (_, Change::None) | (None, Change::Deleted | Change::Expired) => {}
            (Some(_), Change::Deleted) => self.record_deletion(slot, key, now),
            (Some(_), Change::Expired) => self.record_removal(slot, key),
            (Some(old), Change::Ran(new)) if new.is_saved_as(old) => {
                if let Some(last_request) = new.last_request {
                    self.touch(slot, key, last_request);
                }
            }
            (old, Change::Ran(new)) => {
                self.check_size(slot, key, old, new.bytes)?;

                // The first change counts as the creation. A merge would otherwise take the eviction of an untouched
                // state for the deletion of that change.
                let created = old.filter(|old| !old.is_untouched()).map(|old| old.created);
                let old_request = old.map(|old| old.last_request);
                let last_request = new.last_request.or(old_request).unwrap_or(now);
                let is_from_minority = self.is_in_minority;

                if old.is_none() {
                    self.reserved.remove(key);
                }
                self.record(slot, key, |written| {
                    Some(Entry {
                        format: new.format.clone(),
                        bytes: new.bytes.into(),
                        created: created.unwrap_or(written),
                        written,
                        last_request,
                        last_change: (!new.is_initial).then_some(now),
                        is_from_minority,
                        activity: Activity::Running,
                    })
                });
            }
        }

        self.hold(slot, responses);
        Ok(())
    }

    /// Returns whether committing `state` would leave the key's text unchanged.
    pub(crate) fn has_saved(&self, slot: Slot, key: &Arc<str>, state: &State<'_>) -> bool {
        self.stored(slot).copy.entries().get(key).is_some_and(|stored| state.is_saved_as(stored))
    }

    /// Deletes a state that has no actor. Takes the `responses` that must wait for the backup.
    pub(crate) fn delete(&mut self, slot: Slot, key: &Arc<str>, responses: &mut Responses, now: Instant) {
        if self.contains(slot, key) {
            self.record_deletion(slot, key, now);
        }
        self.hold(slot, responses);
    }

    /// Takes the `responses` if the slot has changes without a backup.
    fn hold(&mut self, slot: Slot, responses: &mut Responses) {
        let stored = self.stored_mut(slot);
        let version = stored.copy.history.last();
        if stored.is_acknowledged(version) || responses.is_empty() {
            return;
        }

        let held = responses.drain(..).map(|(caller, outcome)| HeldResponse { version, caller, outcome });
        stored.held.extend(held);
        self.mark(slot);
    }

    /// Removes a key, and notes the time. A merge uses that time to tell a deletion from an expiry.
    fn record_deletion(&mut self, slot: Slot, key: &Arc<str>, now: Instant) {
        self.stored_mut(slot).copy.last_deletion = Some(now);
        self.record_removal(slot, key);
    }

    pub(super) fn record_removal(&mut self, slot: Slot, key: &Arc<str>) {
        self.record(slot, key, |_| None);
    }

    /// Makes one change to an owned slot, and queues it for the backup. `new_entry` receives the version of the change,
    /// and returns `None` to remove the key.
    pub(super) fn record(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        new_entry: impl FnOnce(Version) -> Option<Entry>,
    ) {
        let version = self.edit(slot, |copy| {
            let version = copy.history.advance();
            copy.set(key, new_entry(version));
            version
        });

        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(slot) else { return };
        match &mut ownership.protection {
            // There is no backup to wait for.
            Protection::Alone | Protection::Exported => {
                ownership.acknowledged = Some(version.sequence);
                return;
            }
            Protection::Backup { unsent, .. } => {
                if unsent.len() > copy.entries().len() + MAX_EXCESS_UNSENT {
                    // The next backup gets the whole slot.
                    ownership.protection = Protection::Wanted;
                } else if unsent.last() != Some(key) {
                    unsent.push(key.clone());
                }
            }
            Protection::Wanted => {}
        }
        self.mark(slot);
    }

    /// Adds an owned slot to [`Store::changed`], unless it is already listed there.
    fn mark(&mut self, slot: Slot) {
        if let Some(ownership) = &mut self.stored_mut(slot).ownership
            && !ownership.is_marked
        {
            ownership.is_marked = true;
            self.changed.push(slot);
        }
    }

    /// Saves a state that comes from another host. If an `old` entry is given, the state keeps its versions.
    fn put(&mut self, slot: Slot, key: &Arc<str>, state: HandedState, old: Option<&Entry>, now: Instant) {
        let HandedState { kind, bytes, description, last_request } = state;
        let format = self.intern(Arc::new(Format { kind, description }));
        let last_request = last_request.unwrap_or(now);
        let is_from_minority = self.is_in_minority;

        self.record(slot, key, |version| {
            Some(Entry {
                format,
                bytes: bytes[..].into(),
                created: old.map_or(version, |old| old.created),
                written: old.map_or(version, |old| old.written),
                last_request,
                last_change: Some(last_request),
                is_from_minority,
                activity: Activity::Dormant,
            })
        });
    }

    /// Saves the state of an actor that is still busy on the slot's previous owner. The state must have had the
    /// version `base` there. It keeps that version, so that the actor's later changes are accepted too.
    ///
    /// Returns the version that must have a backup before the write is safe.
    pub(crate) fn write_late(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        base: Option<Version>,
        state: Option<HandedState>,
        now: Instant,
    ) -> Result<Version, Rejection> {
        // The clone ends the borrow of the store.
        let old_entry = self.entry(slot, key).cloned();
        let old = old_entry.as_ref();
        let old_bytes = old.map(|old| &*old.bytes);
        let new_bytes = state.as_ref().map(|state| &*state.bytes);
        let is_replaced = old.is_some_and(Entry::has_actor) || old.map(|old| old.written) != base;

        // A write that changes nothing succeeds even for a replaced state. A `state` of `None` is a deletion.
        if old_bytes == new_bytes {
            if let Some(last_request) = state.and_then(|state| state.last_request) {
                self.touch(slot, key, last_request);
            }
        } else if is_replaced {
            return Err(Rejection::Replaced);
        } else if let Some(state) = state {
            self.check_size(slot, key, old, &state.bytes)?;
            self.put(slot, key, state, old, now);
        } else {
            self.record_deletion(slot, key, now);
        }
        Ok(self.stored(slot).copy.history.last())
    }

    /// Adds the states that a host without a store has handed off. Returns the number of states that they replace.
    pub(crate) fn import(
        &mut self,
        slot: Slot,
        states: BTreeMap<Arc<str>, HandedState>,
        now: Instant,
    ) -> usize {
        let mut conflicts = 0;
        for (key, state) in states {
            let old = self.entry(slot, &key);
            if old.is_some_and(|old| !old.is_untouched() && *old.bytes != *state.bytes) {
                conflicts += 1;
            }
            self.put(slot, &key, state, None, now);
        }
        conflicts
    }

    /// Takes all states of an owned slot for a host without a store. The slot's backup is then retired.
    pub(crate) fn export(&mut self, slot: Slot, now: Instant) -> Vec<(Arc<str>, HandedState)> {
        let StoredSlot { copy, ownership: Some(ownership), .. } = self.stored_mut(slot) else {
            return Vec::new();
        };
        ownership.protection = Protection::Exported;
        ownership.retired_stores = Vec::new();

        let states: Vec<_> =
            copy.entries().iter().map(|(key, entry)| (key.clone(), entry.to_state())).collect();
        for (key, _) in &states {
            self.record_deletion(slot, key, now);
        }

        let version = self.stored_mut(slot).copy.history.advance();
        self.acknowledge(slot, version.sequence);
        states
    }
}
