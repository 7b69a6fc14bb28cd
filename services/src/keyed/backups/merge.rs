//! Merges two copies of a slot that have diverged, key by key. That happens when both sides of a partition have
//! served the slot.
//!
//! The history of a copy shows which changes it has seen. If only one side has changed a key, that change is kept. If
//! both have, the change with the higher [`rank`] wins.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::copy::{Entry, SlotCopy};

/// How far the times in two copies can differ, because they travel as ages.
const TIME_TOLERANCE: Duration = Duration::from_secs(1);

/// The outcome for one key.
struct KeyOutcome {
    other_wins: bool,
    /// Whether the losing side had a change that the winning side has never seen.
    loses_change: bool,
}

/// The kind of entry that a copy has for a key. Beside a changed state, an untouched state counts as absent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Significance {
    Absent,
    Untouched,
    Changed,
}

impl Significance {
    fn of(entry: Option<&Entry>) -> Self {
        match entry {
            None => Self::Absent,
            Some(entry) if entry.is_untouched() => Self::Untouched,
            Some(_) => Self::Changed,
        }
    }
}

/// Returns the rank of a change in a conflict. A change from the minority side of a partition loses. If that does
/// not decide, as with two replicas, the later change wins.
fn rank(entry: &Entry) -> impl Ord {
    (!entry.is_from_minority, change_time(entry), entry.last_change)
}

/// Returns the time that counts for the entry's last change, which is no later than its last request. Timers keep
/// firing on a replica that is cut off, and their changes must not outrank what callers have done on the other side.
fn change_time(entry: &Entry) -> Option<Instant> {
    entry.last_change.map(|last_change| last_change.min(entry.last_request))
}

impl SlotCopy {
    /// Adds the changes of a copy that has diverged from this copy. Keys without a request since `expired_before`
    /// have expired. Returns the number of states whose changes are lost, because both copies have changed the key.
    pub(super) fn merge(&mut self, other: Self, expired_before: Option<Instant>) -> usize {
        if self.history.is_empty() {
            *self = other;
            return 0;
        }

        let mut conflicts = 0;
        let keys: BTreeSet<_> = self.entries().keys().chain(other.entries().keys()).cloned().collect();
        for key in keys {
            let own_entry = self.entries().get(&key);
            let other_entry = other.entries().get(&key);
            let last_request =
                [own_entry, other_entry].into_iter().flatten().map(|entry| entry.last_request).max();
            let outcome = self.decide(own_entry, &other, other_entry, expired_before);

            if outcome.loses_change {
                conflicts += 1;
            }
            if outcome.other_wins {
                self.set(&key, other_entry.cloned());
            }
            // A request on either side keeps the surviving state from expiring.
            if let Some(winner) = self.get_mut(&key)
                && let Some(last_request) = last_request
            {
                winner.last_request = last_request;
            }
        }

        self.history.join(other.history);
        // If one side still had the states, they were not lost. `min` then returns that side's `None`.
        self.lost_at = self.lost_at.min(other.lost_at);
        self.last_deletion = self.last_deletion.max(other.last_deletion);
        conflicts
    }

    /// Decides between the entries that this copy and `other` have for one key.
    fn decide(
        &self,
        own_entry: Option<&Entry>,
        other: &Self,
        other_entry: Option<&Entry>,
        expired_before: Option<Instant>,
    ) -> KeyOutcome {
        let own_significance = Significance::of(own_entry);
        let other_significance = Significance::of(other_entry);

        match (own_entry, other_entry) {
            // A state that only one side has is kept, unless the other side has removed it.
            (Some(entry), _) if own_significance > other_significance => {
                let is_removed = other.has_removed(entry, self, other_entry, expired_before);
                let loses_change = is_removed && !entry.is_untouched() && !other.has_seen(entry, self);
                KeyOutcome { other_wins: is_removed, loses_change }
            }
            // The same case with the sides swapped.
            (_, Some(entry)) if other_significance > own_significance => {
                let is_removed = self.has_removed(entry, other, own_entry, expired_before);
                let loses_change = is_removed && !entry.is_untouched() && !self.has_seen(entry, other);
                KeyOutcome { other_wins: !is_removed, loses_change }
            }
            (Some(own_entry), Some(other_entry)) => self.decide_between_states(own_entry, other, other_entry),
            _ => KeyOutcome { other_wins: false, loses_change: false },
        }
    }

    /// Decides between two states that are both changed or both untouched.
    fn decide_between_states(&self, own_entry: &Entry, other: &Self, other_entry: &Entry) -> KeyOutcome {
        if self.has_seen(other_entry, other) {
            return KeyOutcome { other_wins: false, loses_change: false };
        }
        if other.has_seen(own_entry, self) {
            return KeyOutcome { other_wins: true, loses_change: false };
        }

        // Both sides have written the key independently.
        KeyOutcome {
            other_wins: rank(other_entry) > rank(own_entry),
            loses_change: own_entry.bytes != other_entry.bytes && !own_entry.is_untouched(),
        }
    }

    /// Returns whether this copy includes the last write to an `entry` of the copy `source`.
    fn has_seen(&self, entry: &Entry, source: &Self) -> bool {
        self.history.includes_from(&source.history, entry.written)
    }

    /// Returns whether this copy has removed an `entry` of the copy `source`, and the removal outranks the entry.
    /// `untouched` is the state that this copy has instead.
    fn has_removed(
        &self,
        entry: &Entry,
        source: &Self,
        untouched: Option<&Entry>,
        expired_before: Option<Instant>,
    ) -> bool {
        let still_has_state = untouched.is_some_and(|untouched| untouched.created == entry.created);
        let ever_had_state = self.history.includes_from(&source.history, entry.created);
        if still_has_state || !ever_had_state {
            return false;
        }

        // A copy does not record which of its keys it has deleted. A state whose last change is older than its lifetime
        // may have expired here for lack of requests, so a later request on the other side keeps it.
        let last_use = match change_time(entry) {
            Some(changed_at) if Some(changed_at) > expired_before => changed_at,
            _ => entry.last_request,
        };
        let is_deleted = self.last_deletion.is_some_and(|deleted_at| last_use <= deleted_at + TIME_TOLERANCE);
        let is_expired = Some(entry.last_request) <= expired_before;
        // A change from the minority side never overrules a removal.
        is_deleted || is_expired || entry.is_from_minority
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::keyed::backups::copy::Activity;
    use crate::keyed::backups::history::History;

    /// Returns the copy with which `writer` takes over from `base`.
    fn fork(base: &SlotCopy, writer: u32) -> SlotCopy {
        let mut copy = SlotCopy::new(base.history.clone(), base.entries().clone());
        copy.history.begin(base.history.last().epoch.next(writer));
        copy
    }

    /// Sets the state of `key` to `text`, or deletes the key if `text` is empty.
    fn write(copy: &mut SlotCopy, key: &str, text: &'static str, time: Instant, is_from_minority: bool) {
        let written = copy.history.advance();
        if text.is_empty() {
            copy.set(&key.into(), None);
            copy.last_deletion = copy.last_deletion.max(Some(time));
            return;
        }

        let entry = Entry {
            format: Arc::default(),
            bytes: text.as_bytes().into(),
            created: copy.entries().get(key).map_or(written, |entry| entry.created),
            written,
            last_request: time,
            is_from_minority,
            last_change: Some(time),
            has_work: false,
            activity: Activity::Dormant,
        };
        copy.set(&key.into(), Some(entry));
    }

    fn contents(copy: &SlotCopy) -> String {
        let texts = copy.entries().iter().map(|(key, entry)| format!("{key}={}", entry.bytes.escape_ascii()));
        texts.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn merge_keeps_each_change_that_only_one_side_has_and_the_majority_wins_the_rest() {
        let now = Instant::now();
        let later = Instant::now() + Duration::from_secs(1);
        let mut base = fork(&SlotCopy::default(), 1);
        for key in ["both", "minority", "same", "stopped", "used"] {
            write(&mut base, key, "0", now, false);
        }
        let sides = || {
            let mut majority = fork(&base, 2);
            let mut minority = fork(&base, 3);
            for (key, text) in [("both", "1"), ("stopped", ""), ("used", "")] {
                write(&mut majority, key, text, now, false);
            }
            for key in ["both", "minority", "new", "used"] {
                write(&mut minority, key, "2", later, true);
            }
            (majority, minority)
        };
        for (mut own, other) in [sides(), (sides().1, sides().0)] {
            assert_eq!(own.merge(other, Some(now - Duration::from_secs(1))), 2);
            assert_eq!(contents(&own), "both=1 minority=2 new=2 same=0");
            assert_eq!(own.usage(), SlotCopy::new(History::default(), own.entries().clone()).usage());
        }
    }

    #[test]
    fn key_that_one_side_has_let_expire_stays_if_the_other_side_has_used_it() {
        let start = Instant::now();
        let minute = Duration::from_secs(60);
        let mut base = fork(&SlotCopy::default(), 1);
        for key in ["read", "unused"] {
            write(&mut base, key, "0", start, false);
        }
        let mut unplugged = fork(&base, 2);
        let mut serving = fork(&base, 3);
        unplugged.set(&"read".into(), None);
        unplugged.set(&"unused".into(), None);
        serving.get_mut("read").unwrap().last_request = start + minute * 2;
        assert_eq!(
            (unplugged.merge(serving, Some(start + minute)), contents(&unplugged)),
            (0, "read=0".into())
        );
    }

    #[test]
    fn copy_that_started_empty_removes_no_key_and_wins_only_with_a_later_change() {
        let now = Instant::now();
        let mut old = fork(&SlotCopy::default(), 1);
        let mut empty = fork(&SlotCopy::default(), 2);
        for key in ["a", "b"] {
            write(&mut old, key, "0", now, false);
        }
        write(&mut empty, "b", "1", now + Duration::from_secs(1), false);
        assert_eq!((empty.merge(old, Some(now)), contents(&empty)), (1, "a=0 b=1".into()));
    }
}
