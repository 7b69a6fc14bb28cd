//! The changes that a slot's owner makes to its copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::{Copies, Protection, Responses, Store, StoredSlot};
use crate::keyed::backups::copy::Entry;
use crate::keyed::backups::history::Version;
use crate::keyed::key::StateOrigin;
use crate::keyed::saved_state::{Format, HandedState, MIN_EXPIRY_INTERVAL};
use crate::placement::hashing::Slot;

/// Requests that change nothing update a state's idle age only after this fraction of the idle timeout, so that
/// they cause almost no traffic. States expire later by the same fraction, and therefore never too early.
const AGE_DIVISOR: u32 = 16;

/// The result of an actor's latest run.
#[derive(Clone, Copy)]
pub(crate) enum Change<'s> {
    Ran(State<'s>),
    Stopped,
    Expired,
}

#[derive(Clone, Copy)]
pub(crate) struct State<'s> {
    pub(crate) format: &'s Arc<Format>,
    pub(crate) bytes: &'s [u8],
    /// `None` if the actor has had no request.
    pub(crate) last_request: Option<Instant>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("another host has taken over the key")]
    Replaced,
    #[error("state too large: its slot would have {bytes} bytes (max {max})")]
    TooLarge { bytes: usize, max: usize },
    #[error("too many keys on this host (max {0}); raise `max_keys`, lower `idle` or add hosts")]
    TooManyKeys(usize),
    #[error("the states on this host are too large (max {0} bytes); raise `max_state_bytes` or add hosts")]
    TooManyBytes(usize),
    #[error("the states in the key's slot are too large for a new key (max {0} bytes)")]
    FullSlot(usize),
}

impl Copies {
    /// Wakes the host if the store has changes to send.
    pub(crate) fn wake_host(&self, store: &Store) {
        if !(store.changed.is_empty() && store.deposed.is_empty() && store.released.is_empty()) {
            self.has_work.notify_one();
        }
    }
}

impl Store {
    /// Gives the state of a key to a starting actor, or reserves room for a new key.
    pub(crate) fn attach(
        &mut self,
        slot: Slot,
        key: &Arc<str>,
        has_request: bool,
        now: Instant,
    ) -> Result<(Option<HandedState>, StateOrigin), Rejection> {
        // A request counts as activity even if the actor fails to start, or a bad release would let the state expire.
        if has_request {
            self.touch(slot, key, now);
        }
        let (budget, copy) = (self.budget, &mut self.slots[usize::from(slot)].copy);
        if let Some(entry) = copy.get_mut(key) {
            entry.has_actor = true;
            let last_request = Some(now.min(entry.last_request + budget.idle / AGE_DIVISOR));
            return Ok((Some(HandedState { last_request, ..entry.to_state() }), StateOrigin::Restored));
        }
        // The rest of the slot is left for existing keys that grow.
        let max_slot_bytes = budget.max_slot_bytes / 4 * 3;
        if self.len + self.reserved.len() >= budget.max_keys {
            return Err(Rejection::TooManyKeys(budget.max_keys));
        } else if self.bytes >= budget.max_bytes {
            return Err(Rejection::TooManyBytes(budget.max_bytes));
        } else if copy.bytes() >= max_slot_bytes {
            return Err(Rejection::FullSlot(max_slot_bytes));
        }
        self.reserved.insert(key.clone());
        let may_be_lost = copy.lost_at.is_some_and(|at| now.saturating_duration_since(at) < budget.idle);
        Ok((None, if may_be_lost { StateOrigin::MaybeLost } else { StateOrigin::New }))
    }

    /// Records that the actor of a key makes no further changes here. Returns the version of its state.
    pub(crate) fn detach(&mut self, slot: Slot, key: &str) -> Option<Version> {
        self.reserved.remove(key);
        let entry = self.at_mut(slot).copy.get_mut(key)?;
        entry.has_actor = false;
        Some(entry.written)
    }

    /// Returns whether the actor of a key still has the key's latest state.
    pub(crate) fn is_attached(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).map_or_else(|| self.reserved.contains(key), |entry| entry.has_actor)
    }

    /// Returns the keys that have a state but no actor.
    pub(crate) fn dormant_keys(&self, slot: Slot) -> impl Iterator<Item = &Arc<str>> {
        self.at(slot).copy.entries().iter().filter(|(_, entry)| !entry.has_actor).map(|(key, _)| key)
    }

    pub(crate) fn contains(&self, slot: Slot, key: &str) -> bool {
        self.entry(slot, key).is_some()
    }

    /// Updates the idle age of a state, unless it is precise enough.
    fn touch(&mut self, slot: Slot, key: &Arc<str>, last_request: Instant) {
        let precision = self.budget.idle / AGE_DIVISOR;
        if let Some(old) = self.entry(slot, key).filter(|old| last_request > old.last_request + precision) {
            let entry = Entry { last_request, ..old.clone() };
            self.record(slot, key, |_| Some(entry));
        }
    }

    fn stop(&mut self, slot: Slot, key: &Arc<str>, now: Instant) {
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
        let (stored, has_ended) = (self.at(slot), !matches!(change, Change::Ran(_)));
        let old = stored.copy.entries().get(key);
        let may_write = old.map_or_else(|| has_ended || self.reserved.contains(key), |old| old.has_actor);
        if stored.tenure.is_none() || !may_write {
            return Err(Rejection::Replaced);
        }
        match (old, change) {
            (None, Change::Stopped | Change::Expired) => {}
            (Some(_), Change::Stopped) => self.stop(slot, key, now),
            (Some(_), Change::Expired) => self.record(slot, key, |_| None),
            (Some(old), Change::Ran(new)) if *old.bytes == *new.bytes && old.format == *new.format => {
                new.last_request.into_iter().for_each(|at| self.touch(slot, key, at));
            }
            (old, Change::Ran(new)) => {
                self.check_size(slot, key, old, new.bytes)?;
                let created = old.map(|old| old.created);
                let last_request = new.last_request.or(old.map(|old| old.last_request)).unwrap_or(now);
                let (format, bytes, is_from_minority) =
                    (new.format.clone(), new.bytes.into(), self.is_in_minority);
                if created.is_none() {
                    self.reserved.remove(key);
                }
                self.record(slot, key, |written| {
                    let created = created.unwrap_or(written);
                    Some(Entry {
                        format,
                        bytes,
                        created,
                        written,
                        last_request,
                        is_from_minority,
                        has_actor: true,
                    })
                });
            }
        }
        let stored = self.at_mut(slot);
        let version = stored.copy.history.last();
        if !stored.is_acknowledged(version) && !responses.is_empty() {
            stored.held.extend(responses.drain(..).map(|(caller, outcome)| (version, caller, outcome)));
            self.mark(slot);
        }
        Ok(())
    }

    fn check_size(&self, slot: Slot, key: &str, old: Option<&Entry>, new: &[u8]) -> Result<(), Rejection> {
        let (before, max) = (self.at(slot).copy.bytes(), self.budget.max_slot_bytes);
        let bytes = before + Entry::size(key, new) - old.map_or(0, |old| Entry::size(key, &old.bytes));
        if bytes > max.max(before) {
            return Err(Rejection::TooLarge { bytes, max });
        }
        // Existing states may grow beyond the limit for new keys, but not without bound.
        if bytes > before && self.bytes / 2 >= self.budget.max_bytes {
            return Err(Rejection::TooManyBytes(self.budget.max_bytes));
        }
        Ok(())
    }

    /// Makes one change to an owned slot. `entry` receives the version of the change.
    fn record(&mut self, slot: Slot, key: &Arc<str>, entry: impl FnOnce(Version) -> Option<Entry>) {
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
        let (format, is_from_minority) =
            (self.intern(Arc::new(Format { kind, description })), self.is_in_minority);
        self.record(slot, key, |version| {
            let (created, written) = old.map_or((version, version), |old| (old.created, old.written));
            let (bytes, last_request) = (bytes[..].into(), last_request.unwrap_or(now));
            Some(Entry { format, bytes, created, written, last_request, is_from_minority, has_actor: false })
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
            _ if old.as_ref().is_some_and(|old| old.has_actor)
                || old.as_ref().map(|old| old.written) != base =>
            {
                return Err(Rejection::Replaced);
            }
            Some(state) => {
                self.check_size(slot, key, old.as_ref(), &state.bytes)?;
                self.put(slot, key, state, old.as_ref(), now);
            }
            None => self.stop(slot, key, now),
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
            conflicts += usize::from(self.entry(slot, &key).is_some_and(|old| *old.bytes != *state.bytes));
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
        states.iter().for_each(|(key, _)| self.stop(slot, key, now));
        let version = self.at_mut(slot).copy.history.advance();
        self.acknowledge(slot, version.sequence);
        states
    }

    /// Removes the states without an actor that have had no request within the idle timeout. Returns the
    /// number of states that were checked.
    pub(crate) fn expire(&mut self, slot: Slot, now: Instant) -> usize {
        let idle = self.budget.idle + self.budget.idle / AGE_DIVISOR;
        let StoredSlot { copy, tenure: Some(tenure), .. } = self.at_mut(slot) else { return 0 };
        if tenure.is_deposed || tenure.next_expiry.is_some_and(|at| now < at) || copy.bytes() == 0 {
            return 0;
        }
        let (mut expired, mut next) = (Vec::new(), now + idle);
        for (key, entry) in copy.entries() {
            if entry.last_request + idle <= now && !entry.has_actor {
                expired.push(key.clone());
            } else {
                next = next.min(entry.last_request + idle);
            }
        }
        tenure.next_expiry = Some(next.max(now + MIN_EXPIRY_INTERVAL.max(idle / 256)));
        let checked = copy.entries().len();
        expired.iter().for_each(|key| self.record(slot, key, |_| None));
        checked
    }
}
