//! Merges two copies of a slot that have diverged, key by key.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::copy::{Entry, SlotCopy};

/// How far the times in two copies can differ, because they travel as ages.
const TIME_TOLERANCE: Duration = Duration::from_secs(1);

/// The outcome for one key.
struct KeyOutcome {
    theirs_wins: bool,
    /// Whether the losing side had a change that the winning side has never seen.
    loses_change: bool,
}

/// Returns the order in which two changes win a conflict. Two replicas have no majority, so the later change wins.
fn rank(entry: &Entry) -> impl Ord {
    (!entry.is_from_minority, change_time(entry), entry.last_change)
}

/// Returns the time that counts for the entry's last change, which is no later than its last request. Timers keep
/// firing on a replica that is cut off, and their changes must not outrank what callers have done on the other side.
fn change_time(entry: &Entry) -> Option<Instant> {
    entry.last_change.map(|at| at.min(entry.last_request))
}

impl SlotCopy {
    /// Adds the changes of a copy that has diverged from this copy. Keys without a request since `expired_before`
    /// have expired. Returns the number of states whose changes are lost, because both copies have changed the key.
    pub(super) fn merge(&mut self, other: Self, expired_before: Instant) -> usize {
        if self.history.is_empty() {
            *self = other;
            return 0;
        }

        let mut conflicts = 0;
        let keys: BTreeSet<_> = self.entries().keys().chain(other.entries().keys()).cloned().collect();
        for key in keys {
            let own = self.entries().get(&key);
            let theirs = other.entries().get(&key);
            let last_request = own.into_iter().chain(theirs).map(|entry| entry.last_request).max();
            let decision = self.decide(own, &other, theirs, expired_before);

            conflicts += usize::from(decision.loses_change);
            if decision.theirs_wins {
                self.set(&key, theirs.cloned());
            }
            if let Some((winner, last_request)) = self.get_mut(&key).zip(last_request) {
                winner.last_request = last_request;
            }
        }

        self.history.join(other.history);
        // If one side still had the states, they were not lost.
        self.lost_at = self.lost_at.min(other.lost_at);
        self.last_stop = self.last_stop.max(other.last_stop);
        conflicts
    }

    fn decide(
        &self,
        own: Option<&Entry>,
        other: &Self,
        theirs: Option<&Entry>,
        expired_before: Instant,
    ) -> KeyOutcome {
        let we_have = |entry: &Entry| self.history.includes_from(&other.history, entry.written);
        let they_have = |entry: &Entry| other.history.includes_from(&self.history, entry.written);
        // Beside a changed state, an untouched state counts as none.
        let weight = |entry: Option<&Entry>| entry.map(|entry| !entry.is_untouched());

        match (own, theirs) {
            (Some(entry), _) if weight(own) > weight(theirs) => {
                let is_removed = other.has_removed(entry, self, theirs, expired_before);
                KeyOutcome {
                    theirs_wins: is_removed,
                    loses_change: is_removed && !they_have(entry) && !entry.is_untouched(),
                }
            }
            (_, Some(entry)) if weight(theirs) > weight(own) => {
                let is_removed = self.has_removed(entry, other, own, expired_before);
                KeyOutcome {
                    theirs_wins: !is_removed,
                    loses_change: is_removed && !we_have(entry) && !entry.is_untouched(),
                }
            }
            (Some(own), Some(theirs)) if !we_have(theirs) && !they_have(own) => KeyOutcome {
                theirs_wins: rank(theirs) > rank(own),
                loses_change: own.bytes != theirs.bytes && !own.is_untouched(),
            },
            _ => KeyOutcome { theirs_wins: theirs.is_some_and(|entry| !we_have(entry)), loses_change: false },
        }
    }

    /// Returns whether this copy has removed an `entry` of the copy `other`, and the removal outranks the entry.
    /// `untouched` is the state that this copy has instead.
    fn has_removed(
        &self,
        entry: &Entry,
        other: &Self,
        untouched: Option<&Entry>,
        expired_before: Instant,
    ) -> bool {
        let is_same_state = untouched.is_some_and(|own| own.created == entry.created);
        if is_same_state || !self.history.includes_from(&other.history, entry.created) {
            return false;
        }

        // A copy does not record which of its keys it has deleted. A state whose last change is older than its lifetime
        // may have expired here for lack of requests, so a later request on the other side keeps it.
        let last_use = change_time(entry).filter(|at| *at > expired_before).unwrap_or(entry.last_request);
        let is_deleted = self.last_stop.is_some_and(|at| last_use <= at + TIME_TOLERANCE);
        is_deleted || entry.is_from_minority || entry.last_request <= expired_before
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

    fn write(copy: &mut SlotCopy, key: &str, text: &'static str, at: Instant, is_from_minority: bool) {
        let written = copy.history.advance();
        let created = copy.entries().get(key).map_or(written, |entry| entry.created);
        let format = Arc::default();
        let bytes = text.as_bytes().into();
        let entry = Entry {
            format,
            bytes,
            created,
            written,
            last_request: at,
            is_from_minority,
            last_change: Some(at),
            activity: Activity::Dormant,
        };
        copy.set(&key.into(), Some(entry).filter(|_| !text.is_empty()));
        copy.last_stop = copy.last_stop.max(text.is_empty().then_some(at));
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
            assert_eq!(own.merge(other, now - Duration::from_secs(1)), 2);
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
        assert_eq!((unplugged.merge(serving, start + minute), contents(&unplugged)), (0, "read=0".into()));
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
        assert_eq!((empty.merge(old, now), contents(&empty)), (1, "a=0 b=1".into()));
    }
}
