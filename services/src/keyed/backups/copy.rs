//! One complete copy of a slot's states, and the merge of two copies that have diverged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::history::{History, Version};
use crate::keyed::saved_state::{Format, HandedState};

/// An upper bound on the bytes that an entry takes in a message, besides its key and its state.
const ENTRY_OVERHEAD: usize = 64;

/// How far the times in two copies can differ, because they travel as ages.
const TIME_TOLERANCE: Duration = Duration::from_secs(1);

/// The state of one key.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) format: Arc<Format>,
    pub(super) bytes: Box<[u8]>,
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
            bytes: Bytes::copy_from_slice(&self.bytes),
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
    /// When a key was last removed for another reason than its idle timeout.
    pub(super) last_stop: Option<Instant>,
}

impl SlotCopy {
    pub(super) fn new(history: History, entries: BTreeMap<Arc<str>, Entry>) -> Self {
        let bytes = entries.iter().map(|(key, entry)| Entry::size(key, &entry.bytes)).sum();
        Self { history, entries, bytes, lost_at: None, last_stop: None }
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

    /// Returns whether this copy's removal of a key outranks the key's `entry` in another copy. A side of a
    /// partition that gets no requests lets all keys expire, so an entry with a later request stays.
    fn removal_wins(&self, entry: &Entry, idle_before: Instant) -> bool {
        let is_stopped = self.last_stop.is_some_and(|at| entry.last_request <= at + TIME_TOLERANCE);
        is_stopped || entry.is_from_minority || entry.last_request <= idle_before
    }

    /// Adds the changes of a copy that has diverged from this copy. Keys without a request since `idle_before`
    /// are idle. Returns the number of states whose changes are lost, because both copies have changed the key.
    pub(super) fn merge(&mut self, mut other: Self, idle_before: Instant) -> usize {
        if self.history.is_empty() {
            *self = other;
            return 0;
        }
        let (ours, theirs) = (self.history.clone(), std::mem::take(&mut other.history));
        let (we_have, they_have) =
            (|version| ours.includes_from(&theirs, version), |version| theirs.includes_from(&ours, version));
        let mut conflicts = 0;
        let is_removed = |(key, own): &(&Arc<str>, &Entry)| {
            !other.entries.contains_key(*key)
                && they_have(own.created)
                && other.removal_wins(own, idle_before)
        };
        let removed = self.entries.iter().filter(is_removed);
        for (key, written) in removed.map(|(key, own)| (key.clone(), own.written)).collect::<Vec<_>>() {
            conflicts += usize::from(!they_have(written));
            self.set(&key, None);
        }
        for (key, entry) in other.entries {
            let Some(own) = self.entries.get_mut(&key) else {
                if we_have(entry.created) && self.removal_wins(&entry, idle_before) {
                    conflicts += usize::from(!we_have(entry.written));
                } else {
                    self.set(&key, Some(entry));
                }
                continue;
            };
            let is_conflict = !we_have(entry.written) && !they_have(own.written);
            conflicts += usize::from(is_conflict && own.bytes != entry.bytes);
            let last_request = own.last_request.max(entry.last_request);
            let theirs_wins = if is_conflict { entry.rank() > own.rank() } else { !we_have(entry.written) };
            if theirs_wins {
                self.set(&key, Some(Entry { last_request, ..entry }));
            } else {
                own.last_request = last_request;
            }
        }
        self.history.join(theirs);
        // If one side still had the states, they were not lost.
        (self.lost_at, self.last_stop) =
            (self.lost_at.min(other.lost_at), self.last_stop.max(other.last_stop));
        conflicts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the copy with which `writer` takes over from `base`.
    fn fork(base: &SlotCopy, writer: u32) -> SlotCopy {
        let mut copy = SlotCopy::new(base.history.clone(), base.entries.clone());
        copy.history.begin(base.history.last().epoch.next(writer));
        copy
    }

    fn write(copy: &mut SlotCopy, key: &str, text: &'static str, at: Instant, is_from_minority: bool) {
        let written = copy.history.advance();
        let created = copy.entries.get(key).map_or(written, |entry| entry.created);
        let (format, bytes) = (Arc::default(), text.as_bytes().into());
        let entry =
            Entry { format, bytes, created, written, last_request: at, is_from_minority, has_actor: false };
        copy.set(&key.into(), Some(entry).filter(|_| !text.is_empty()));
        copy.last_stop = copy.last_stop.max(text.is_empty().then_some(at));
    }

    fn contents(copy: &SlotCopy) -> String {
        let texts = copy.entries.iter().map(|(key, entry)| format!("{key}={}", entry.bytes.escape_ascii()));
        texts.collect::<Vec<_>>().join(" ")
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
            assert_eq!(own.merge(other, now - Duration::from_secs(1)), 2);
            assert_eq!(contents(&own), "both=1 minority=2 new=2 same=0");
            assert_eq!(own.bytes, SlotCopy::new(History::default(), own.entries.clone()).bytes);
        }
    }

    #[test]
    fn key_that_one_side_has_let_expire_stays_if_the_other_side_has_used_it() {
        let (start, minute) = (Instant::now(), Duration::from_secs(60));
        let mut base = fork(&SlotCopy::default(), 1);
        for key in ["read", "unused"] {
            write(&mut base, key, "0", start, false);
        }
        let (mut unplugged, mut serving) = (fork(&base, 2), fork(&base, 3));
        unplugged.entries.clear();
        unplugged.bytes = 0;
        serving.get_mut("read").unwrap().last_request = start + minute * 2;
        assert_eq!((unplugged.merge(serving, start + minute), contents(&unplugged)), (0, "read=0".into()));
    }

    #[test]
    fn copy_that_started_empty_removes_no_key_and_wins_only_with_a_later_request() {
        let now = Instant::now();
        let (mut old, mut empty) = (fork(&SlotCopy::default(), 1), fork(&SlotCopy::default(), 2));
        for key in ["a", "b"] {
            write(&mut old, key, "0", now, false);
        }
        write(&mut empty, "b", "1", now + Duration::from_secs(1), false);
        assert_eq!((empty.merge(old, now), contents(&empty)), (1, "a=0 b=1".into()));
    }
}
