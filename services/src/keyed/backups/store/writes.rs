//! The changes that a slot's owner makes to its copy.
//!
//! An actor *attaches* to the state of its key, *commits* its changes, and *detaches* when it stops. Its responses are
//! held until the changes before them have a backup.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::expiry::AGE_DIVISOR;
use super::limits::Rejection;
use super::{Budget, HeldResponse, Protection, Responses, SharedStore, Store, StoredSlot};
use crate::keyed::backups::copy::{Activity, Entry};
use crate::keyed::backups::history::Version;
use crate::keyed::clock::MAX_DURATION;
use crate::keyed::key::StateOrigin;
use crate::keyed::saved_state::{Format, SavedState};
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
    /// Whether the next actor must be started without a request.
    pub(crate) has_work: bool,
}

impl State<'_> {
    /// Returns whether saving this state would add nothing to the `stored` state.
    fn is_saved_as(&self, stored: &Entry) -> bool {
        let is_as_restored = self.is_initial && !stored.is_untouched();
        is_as_restored || (*stored.bytes == *self.bytes && stored.format == *self.format)
    }
}

/// Selects the states whose actors are started without a request.
#[derive(Clone, Copy)]
pub(crate) struct ResumeRule {
    /// Whether actors without work of their own are started too.
    pub(crate) includes_all: bool,
    /// How long an actor may run after its last request.
    pub(crate) max_run_time: Duration,
    pub(crate) now: Instant,
}

impl ResumeRule {
    fn applies_to(self, entry: &Entry) -> bool {
        let run_end = entry.last_request + self.max_run_time + self.max_run_time / AGE_DIVISOR;
        entry.activity == Activity::Dormant && (entry.has_work || self.includes_all) && self.now < run_end
    }
}

impl SharedStore {
    /// Records the end of a key's actor.
    pub(crate) fn detach(&self, slot: Slot, key: &Arc<str>, activity: Activity) {
        let mut store = self.lock();
        store.detach(slot, key, activity);
        self.wake_host(&store);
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
    ) -> (Option<SavedState>, StateOrigin) {
        // A request counts as activity even if the actor fails to start, or a bad release would let the state expire.
        if has_request {
            self.touch(slot, key, now);
        }

        let Budget { lifetime, age_precision, .. } = self.budget;
        // A peer with another idle timeout has another precision, which matters only for a state that can expire.
        let precision = if lifetime == MAX_DURATION { age_precision } else { lifetime / AGE_DIVISOR };
        let copy = &mut self.stored_mut(slot).copy;
        let Some(entry) = copy.get_mut(key) else {
            let may_be_lost =
                copy.lost_at.is_some_and(|lost_at| now.saturating_duration_since(lost_at) < lifetime);
            let origin = if may_be_lost { StateOrigin::MaybeLost } else { StateOrigin::New };
            return (None, origin);
        };

        entry.activity = Activity::Running;
        // The stored time is imprecise, so the actor gets the latest time that the last request can have had.
        let last_request = now.min(entry.last_request + precision);
        let state = SavedState { last_request: Some(last_request), ..entry.to_state() };
        (Some(state), StateOrigin::Restored)
    }

    pub(crate) fn state(&self, slot: Slot, key: &str) -> Option<SavedState> {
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

    /// Returns the keys whose actors must be started without a request.
    pub(crate) fn resumable_keys(&self, slot: Slot, rule: ResumeRule) -> impl Iterator<Item = &Arc<str>> {
        let entries = self.stored(slot).copy.entries();
        entries.iter().filter(move |(_, entry)| rule.applies_to(entry)).map(|(key, _)| key)
    }

    pub(crate) fn is_resumable(&self, slot: Slot, key: &str, rule: ResumeRule) -> bool {
        self.entry(slot, key).is_some_and(|entry| rule.applies_to(entry))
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
                if old.has_work != new.has_work {
                    let entry = Entry { has_work: new.has_work, ..old.clone() };
                    self.record(slot, key, |_| Some(entry));
                }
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
                        has_work: new.has_work,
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
            Protection::Alone => {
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
    fn put(&mut self, slot: Slot, key: &Arc<str>, state: SavedState, old: Option<&Entry>, now: Instant) {
        let SavedState { kind, bytes, description, last_request } = state;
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
                // The next actor corrects this guess.
                has_work: true,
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
        state: Option<SavedState>,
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
}
