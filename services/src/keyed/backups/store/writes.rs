//! The changes that a slot's owner makes to its copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::expiry::AGE_DIVISOR;
use super::limits::Rejection;
use super::{Copies, Protection, Responses, Store, StoredSlot};
use crate::keyed::backups::copy::{Activity, Entry};
use crate::keyed::backups::history::Version;
use crate::keyed::key::StateOrigin;
use crate::keyed::saved_state::{Format, HandedState};
use crate::placement::hashing::Slot;

/// The result of an actor's latest run.
#[derive(Clone, Copy)]
pub(crate) enum Change<'s> {
    Ran(State<'s>),
    /// The actor has stopped since its last save, and its state stays.
    None,
    Deleted,
    Expired,
}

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

impl Copies {
    /// Records the end of a key's actor. Returns whether the key has a state.
    pub(crate) fn detach(&self, slot: Slot, key: &Arc<str>, activity: Activity) -> bool {
        let mut store = self.lock();
        let version = store.detach(slot, key, activity);
        self.wake_host(&store);
        version.is_some()
    }

    /// Wakes the host if the store has changes to send.
    pub(crate) fn wake_host(&self, store: &Store) {
        if !(store.changed.is_empty() && store.deposed.is_empty() && store.released.is_empty()) {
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
        let copy = &mut self.at_mut(slot).copy;
        if let Some(entry) = copy.get_mut(key) {
            entry.activity = Activity::Running;
            let last_request = Some(now.min(entry.last_request + lifetime / AGE_DIVISOR));
            return (Some(HandedState { last_request, ..entry.to_state() }), StateOrigin::Restored);
        }
        let may_be_lost = copy.lost_at.is_some_and(|at| now.saturating_duration_since(at) < lifetime);
        (None, if may_be_lost { StateOrigin::MaybeLost } else { StateOrigin::New })
    }

    pub(crate) fn state(&self, slot: Slot, key: &str) -> Option<HandedState> {
        self.entry(slot, key).map(Entry::to_state)
    }

    /// Records that the actor of a key makes no further changes here. Returns the version of its state.
    pub(crate) fn detach(&mut self, slot: Slot, key: &Arc<str>, activity: Activity) -> Option<Version> {
        self.reserved.remove(key);
        let entry = self.at_mut(slot).copy.get_mut(key)?;
        if entry.activity == Activity::Evicted {
            self.remove_untouched(slot, key);
            return None;
        }
        entry.activity = activity;
        Some(entry.written)
    }

    /// Returns whether the actor of a key still has the key's latest state.
    pub(crate) fn is_attached(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).map_or_else(|| self.reserved.contains(key), Entry::has_actor)
    }

    /// Returns the keys whose actors `resume_after_move` must start.
    pub(crate) fn dormant_keys(&self, slot: Slot) -> impl Iterator<Item = &Arc<str>> {
        self.at(slot)
            .copy
            .entries()
            .iter()
            .filter(|(_, entry)| entry.activity == Activity::Dormant)
            .map(|(key, _)| key)
    }

    pub(crate) fn has_changed(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).is_some_and(|entry| !entry.is_untouched())
    }

    pub(crate) fn contains(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).is_some()
    }

    fn remove(&mut self, slot: Slot, key: &Arc<str>, now: Instant) {
        self.at_mut(slot).copy.last_stop = Some(now);
        self.record(slot, key, |_| None);
    }

    /// Saves or removes an actor's state. Takes the `responses` that must wait for the backup.
    pub(crate) fn commit(
        &mut self,
        (slot, key): (Slot, &Arc<str>),
        change: Change<'_>,
        responses: &mut Responses,
        now: Instant,
    ) -> Result<(), Rejection> {
        let stored = self.at(slot);
        let has_ended = !matches!(change, Change::Ran(_));
        let old = stored.copy.entries().get(key);
        let may_write = old.map_or_else(|| has_ended || self.reserved.contains(key), Entry::has_actor);
        if stored.tenure.is_none() || !may_write {
            return Err(Rejection::Replaced);
        }
        match (old, change) {
            (_, Change::None) | (None, Change::Deleted | Change::Expired) => {}
            (Some(_), Change::Deleted) => self.remove(slot, key, now),
            (Some(_), Change::Expired) => self.record(slot, key, |_| None),
            (Some(old), Change::Ran(new))
                if new.is_initial && !old.is_untouched()
                    || *old.bytes == *new.bytes && old.format == *new.format =>
            {
                new.last_request.into_iter().for_each(|at| self.touch(slot, key, at));
            }
            (old, Change::Ran(new)) => {
                self.check_size(slot, key, old, new.bytes)?;
                // A merge must not take the eviction of an untouched state for the deletion of its first change.
                let created = old.filter(|old| !old.is_untouched()).map(|old| old.created);
                let last_request = new.last_request.or(old.map(|old| old.last_request)).unwrap_or(now);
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

    /// Deletes a state that has no actor. Takes the `responses` that must wait for the backup.
    pub(crate) fn delete(&mut self, slot: Slot, key: &Arc<str>, responses: &mut Responses, now: Instant) {
        if self.contains(slot, key) {
            self.remove(slot, key, now);
        }
        self.hold(slot, responses);
    }

    /// Takes the `responses` if the slot has changes without a backup.
    fn hold(&mut self, slot: Slot, responses: &mut Responses) {
        let stored = self.at_mut(slot);
        let version = stored.copy.history.last();
        if !stored.is_acknowledged(version) && !responses.is_empty() {
            stored.held.extend(responses.drain(..).map(|(caller, outcome)| (version, caller, outcome)));
            self.mark(slot);
        }
    }

    /// Makes one change to an owned slot. `entry` receives the version of the change.
    pub(super) fn record(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        entry: impl FnOnce(Version) -> Option<Entry>,
    ) {
        let version = self.edit(slot, |copy| {
            let version = copy.history.advance();
            copy.set(key, entry(version));
            version
        });
        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return };
        match &mut tenure.protection {
            Protection::Alone | Protection::Exported => return tenure.acknowledged = Some(version.sequence),
            // While a backup is silent, keys that come and go must not make the list grow forever.
            Protection::Backup { unsent, .. } if unsent.len() > copy.entries().len() + (1 << 16) => {
                tenure.protection = Protection::Wanted;
            }
            Protection::Backup { unsent, .. } if unsent.last() != Some(key) => unsent.push(key.clone()),
            Protection::Backup { .. } | Protection::Wanted => {}
        }
        self.mark(slot);
    }

    fn mark(&mut self, slot: Slot) {
        if let Some(tenure) = self.at_mut(slot).tenure.as_mut().filter(|tenure| !tenure.is_changed) {
            tenure.is_changed = true;
            self.changed.push(slot);
        }
    }

    fn put(&mut self, slot: Slot, key: &Arc<str>, state: HandedState, old: Option<&Entry>, now: Instant) {
        let HandedState { kind, bytes, description, last_request } = state;
        let format = self.intern(Arc::new(Format { kind, description }));
        let is_from_minority = self.is_in_minority;
        self.record(slot, key, |version| {
            let (created, written) = old.map_or((version, version), |old| (old.created, old.written));
            let last_request = last_request.unwrap_or(now);
            Some(Entry {
                format,
                bytes: bytes[..].into(),
                created,
                written,
                last_request,
                last_change: Some(last_request),
                is_from_minority,
                activity: Activity::Dormant,
            })
        });
    }

    /// Saves the state of an actor that is still busy on the slot's previous owner. The state must have had the
    /// version `base` there. It keeps that version, so that the actor's later changes are accepted too.
    pub(crate) fn write_late(
        &mut self,
        (slot, key): (Slot, &Arc<str>),
        base: Option<Version>,
        state: Option<HandedState>,
        now: Instant,
    ) -> Result<Version, Rejection> {
        let old = self.entry(slot, key).cloned();
        match state {
            _ if old.as_ref().map(|old| &*old.bytes) == state.as_ref().map(|state| &*state.bytes) => {
                state
                    .and_then(|state| state.last_request)
                    .into_iter()
                    .for_each(|at| self.touch(slot, key, at));
            }
            _ if old.as_ref().is_some_and(Entry::has_actor)
                || old.as_ref().map(|old| old.written) != base =>
            {
                return Err(Rejection::Replaced);
            }
            Some(state) => {
                self.check_size(slot, key, old.as_ref(), &state.bytes)?;
                self.put(slot, key, state, old.as_ref(), now);
            }
            None => self.remove(slot, key, now),
        }
        Ok(self.at(slot).copy.history.last())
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
            conflicts += usize::from(
                self.entry(slot, &key).is_some_and(|old| !old.is_untouched() && *old.bytes != *state.bytes),
            );
            self.put(slot, &key, state, None, now);
        }
        conflicts
    }

    /// Takes all states of an owned slot for a host without a store. The slot's backup is then retired.
    pub(crate) fn export(&mut self, slot: Slot, now: Instant) -> Vec<(Arc<str>, HandedState)> {
        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return Vec::new() };
        (tenure.protection, tenure.informed) = (Protection::Exported, Vec::new());
        let states: Vec<_> =
            copy.entries().iter().map(|(key, entry)| (key.clone(), entry.to_state())).collect();
        states.iter().for_each(|(key, _)| self.remove(slot, key, now));
        let version = self.at_mut(slot).copy.history.advance();
        self.acknowledge(slot, version.sequence);
        states
    }
}
