//! One complete copy of a slot's states, and the merge of two copies that have diverged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{History, Version};
use crate::keyed::messages::HandedState;

/// An upper bound on the bytes that an entry takes in a message, besides its key and its state.
const ENTRY_OVERHEAD: usize = 64;

/// The type of an encoded state.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::keyed) struct Format {
    pub(in crate::keyed) kind: Arc<str>,
    pub(in crate::keyed) description: Bytes,
}

/// The state of one key.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) format: Arc<Format>,
    pub(super) bytes: Bytes,
    pub(super) created: Version,
    pub(super) written: Version,
    /// The time of the last request. Requests that change nothing update it only now and then.
    pub(super) last_request: Instant,
    /// Whether the state was written while its owner could not reach most of the other hosts.
    pub(super) is_from_minority: bool,
    /// Whether an actor on this node runs with this state. Only that actor may change the state.
    pub(super) has_actor: bool,
}

impl Entry {
    pub(super) fn size(key: &str, bytes: &[u8]) -> usize {
        key.len() + bytes.len() + ENTRY_OVERHEAD
    }

    pub(super) fn to_state(&self) -> HandedState {
        HandedState {
            kind: self.format.kind.clone(),
            bytes: self.bytes.clone(),
            description: self.format.description.clone(),
            last_request: Some(self.last_request),
        }
    }

    /// Returns the order in which two states win a conflict. Two replicas have no majority, so the replica
    /// that still had requests wins.
    fn rank(&self) -> (bool, Instant) {
        (!self.is_from_minority, self.last_request)
    }
}

#[derive(Debug, Default)]
pub(super) struct SlotCopy {
    /// Empty if the store has no copy of the slot.
    pub(super) history: History,
    entries: BTreeMap<Arc<str>, Entry>,
    bytes: usize,
    /// When an owner found that the slot's latest copies were gone.
    pub(super) lost_at: Option<Instant>,
}

impl SlotCopy {
    pub(super) fn new(
        history: History,
        entries: BTreeMap<Arc<str>, Entry>,
        lost_at: Option<Instant>,
    ) -> Self {
        let bytes = entries.iter().map(|(key, entry)| Entry::size(key, &entry.bytes)).sum();
        Self { history, entries, bytes, lost_at }
    }

    pub(super) fn entries(&self) -> &BTreeMap<Arc<str>, Entry> {
        &self.entries
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an entry whose `bytes` the caller must not change.
    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Entry> {
        self.entries.get_mut(key)
    }

    /// Replaces the entry of `key`, or removes the key for `None`.
    pub(super) fn set(&mut self, key: &Arc<str>, entry: Option<Entry>) {
        self.bytes += entry.as_ref().map_or(0, |entry| Entry::size(key, &entry.bytes));
        let old = match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(key),
        };
        self.bytes -= old.map_or(0, |old| Entry::size(key, &old.bytes));
    }

    pub(super) fn detach_actors(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.has_actor = false);
    }

    /// Adds the changes of a copy that has diverged from this copy. Returns the number of states whose changes
    /// are lost, because both copies have changed the key.
    pub(super) fn merge(&mut self, other: Self) -> usize {
        if self.history.is_empty() {
            *self = other;
            return 0;
        }
        let mut conflicts = 0;
        let is_removed = |(key, own): &(&Arc<str>, &Entry)| {
            !other.entries.contains_key(*key) && other.history.includes(own.created)
        };
        let removed = self.entries.iter().filter(is_removed);
        for (key, written) in removed.map(|(key, own)| (key.clone(), own.written)).collect::<Vec<_>>() {
            conflicts += usize::from(!other.history.includes(written));
            self.set(&key, None);
        }
        for (key, theirs) in other.entries {
            let theirs_wins = match self.entries.get(&key) {
                _ if self.history.includes(theirs.written) => false,
                None if self.history.includes(theirs.created) => {
                    conflicts += 1;
                    false
                }
                None => true,
                Some(own) if other.history.includes(own.written) => true,
                Some(own) => {
                    conflicts += usize::from(own.bytes != theirs.bytes);
                    theirs.rank() > own.rank()
                }
            };
            if theirs_wins {
                self.set(&key, Some(theirs));
            }
        }
        self.history.join(&other.history);
        // If one side still had the states, they were not lost.
        self.lost_at = self.lost_at.min(other.lost_at);
        conflicts
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the copy with which `writer` takes over from `base`.
    fn fork(base: &SlotCopy, writer: u32) -> SlotCopy {
        let mut copy = SlotCopy::new(base.history.clone(), base.entries.clone(), None);
        copy.history.begin(base.history.last().epoch.next(writer));
        copy
    }

    fn write(copy: &mut SlotCopy, key: &str, text: &'static str, at: Instant, is_from_minority: bool) {
        let written = copy.history.advance();
        let created = copy.entries.get(key).map_or(written, |entry| entry.created);
        let (format, bytes) = (Arc::default(), text.into());
        let entry =
            Entry { format, bytes, created, written, last_request: at, is_from_minority, has_actor: false };
        copy.set(&key.into(), Some(entry).filter(|_| !text.is_empty()));
    }

    fn contents(copy: &SlotCopy) -> String {
        let texts = copy.entries.iter().map(|(key, entry)| format!("{key}={:?}", entry.bytes));
        texts.collect::<Vec<_>>().join(" ").replace("b\"", "").replace('"', "")
    }

    #[test]
    fn merge_keeps_each_change_that_only_one_side_has_and_the_majority_wins_the_rest() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(1));
        let mut base = fork(&SlotCopy::default(), 1);
        for key in ["both", "minority", "same", "stopped", "used"] {
            write(&mut base, key, "0", now, false);
        }
        let sides = || {
            let (mut majority, mut minority) = (fork(&base, 2), fork(&base, 3));
            for (key, text) in [("both", "1"), ("stopped", ""), ("used", "")] {
                write(&mut majority, key, text, now, false);
            }
            for key in ["both", "minority", "new", "used"] {
                write(&mut minority, key, "2", later, true);
            }
            (majority, minority)
        };
        for (mut own, other) in [sides(), (sides().1, sides().0)] {
            assert_eq!(own.merge(other), 2);
            assert_eq!(contents(&own), "both=1 minority=2 new=2 same=0");
            assert_eq!(own.bytes, SlotCopy::new(History::default(), own.entries.clone(), None).bytes);
        }
    }

    #[test]
    fn copy_that_started_empty_removes_no_key_and_wins_only_with_a_later_request() {
        let now = Instant::now();
        let (mut old, mut empty) = (fork(&SlotCopy::default(), 1), fork(&SlotCopy::default(), 2));
        for key in ["a", "b"] {
            write(&mut old, key, "0", now, false);
        }
        write(&mut empty, "b", "1", now + Duration::from_secs(1), false);
        assert_eq!((empty.merge(old), contents(&empty)), (1, "a=0 b=1".into()));
    }
}
