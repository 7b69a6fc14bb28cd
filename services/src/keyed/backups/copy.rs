//! One complete copy of a slot's states: the saved state of each key in the slot, and the totals of their sizes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::history::{History, Version};
use crate::keyed::saved_state::{Format, SavedState};

/// An upper bound on the bytes that an entry takes in a message, besides its key and its state.
const ENTRY_OVERHEAD: usize = 64;

/// The state of one key.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) format: Arc<Format>,
    pub(super) bytes: Box<[u8]>,
    /// The change to the slot that created the state.
    pub(super) created: Version,
    /// The last change to the slot that wrote the state.
    pub(super) written: Version,
    /// The time of the last request. Requests that change nothing update it only now and then.
    pub(super) last_request: Instant,
    /// `None` while the state is untouched.
    pub(super) last_change: Option<Instant>,
    /// Whether the state was written while its owner could not reach most of the other hosts.
    pub(super) is_from_minority: bool,
    /// Whether the actor had timers, futures or an address of its own when it was last saved.
    pub(super) has_work: bool,
    pub(super) activity: Activity,
}

/// Whether a state has an actor on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The state has no actor. The slot's owner may start one without a request.
    Dormant,
    /// The actor has stopped itself or was idle, so only a request or a move starts the next one.
    Resting,
    /// An actor runs with the state, and only that actor may change it.
    Running,
    /// The actor is being stopped to make room. The state is then removed, unless it has changed in the meantime.
    Evicted,
}

/// A number of states, and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Volume {
    pub(super) states: usize,
    pub(super) bytes: usize,
}

impl Volume {
    pub(super) fn plus(self, other: Self) -> Self {
        Self { states: self.states + other.states, bytes: self.bytes + other.bytes }
    }

    fn minus(self, other: Self) -> Self {
        Self { states: self.states - other.states, bytes: self.bytes - other.bytes }
    }
}

/// The states that count against the limits. States that are being evicted do not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) changed: Volume,
    pub(super) untouched: Volume,
}

impl Usage {
    fn of(key: &str, entry: Option<&Entry>) -> Self {
        let Some(entry) = entry.filter(|entry| entry.activity != Activity::Evicted) else {
            return Self::default();
        };
        let volume = Volume { states: 1, bytes: Entry::size(key, &entry.bytes) };
        if entry.is_untouched() {
            Self { untouched: volume, ..Self::default() }
        } else {
            Self { changed: volume, ..Self::default() }
        }
    }

    pub(super) fn total(self) -> Volume {
        self.changed.plus(self.untouched)
    }

    /// Adjusts these totals for a part whose usage has changed from `old` to `new`.
    pub(super) fn replace(&mut self, old: Self, new: Self) {
        self.changed = self.changed.plus(new.changed).minus(old.changed);
        self.untouched = self.untouched.plus(new.untouched).minus(old.untouched);
    }
}

impl Entry {
    pub(super) fn size(key: &str, bytes: &[u8]) -> usize {
        key.len() + bytes.len() + ENTRY_OVERHEAD
    }

    pub(super) fn to_state(&self) -> SavedState {
        SavedState {
            kind: self.format.kind.clone(),
            bytes: Bytes::copy_from_slice(&self.bytes),
            description: self.format.description.clone(),
            last_request: Some(self.last_request),
        }
    }

    pub(super) fn is_untouched(&self) -> bool {
        self.last_change.is_none()
    }

    pub(super) fn has_actor(&self) -> bool {
        matches!(self.activity, Activity::Running | Activity::Evicted)
    }
}

#[derive(Debug, Default)]
pub(super) struct SlotCopy {
    /// Empty if the store has no copy of the slot.
    pub(super) history: History,
    entries: BTreeMap<Arc<str>, Entry>,
    usage: Usage,
    /// When an owner found that the slot's latest copies were gone.
    pub(super) lost_at: Option<Instant>,
    /// When a key was last deleted. Expiry and eviction do not count.
    pub(super) last_deletion: Option<Instant>,
}

impl SlotCopy {
    pub(super) fn new(history: History, entries: BTreeMap<Arc<str>, Entry>) -> Self {
        let mut usage = Usage::default();
        for (key, entry) in &entries {
            usage.replace(Usage::default(), Usage::of(key, Some(entry)));
        }
        Self { history, entries, usage, lost_at: None, last_deletion: None }
    }

    pub(super) fn usage(&self) -> Usage {
        self.usage
    }

    pub(super) fn entries(&self) -> &BTreeMap<Arc<str>, Entry> {
        &self.entries
    }

    pub(super) fn bytes(&self) -> usize {
        self.usage.total().bytes
    }

    /// Returns an entry whose [`Usage`] the caller must not change.
    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Entry> {
        self.entries.get_mut(key)
    }

    /// Replaces the entry of `key`, or removes the key for `None`.
    pub(super) fn set(&mut self, key: &Arc<str>, entry: Option<Entry>) {
        let new_usage = Usage::of(key, entry.as_ref());
        let old_entry = match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(key),
        };
        let old_usage = Usage::of(key, old_entry.as_ref());
        self.usage.replace(old_usage, new_usage);
    }

    /// Records that all actors have stopped, and removes the states that were being evicted.
    pub(super) fn detach_actors(&mut self) {
        self.entries.retain(|_, entry| entry.activity != Activity::Evicted);
        for entry in self.entries.values_mut() {
            entry.activity = Activity::Dormant;
        }
    }
}
