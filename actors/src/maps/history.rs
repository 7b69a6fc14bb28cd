//! Prevents removed entries from reappearing when a map is restored from an old file.
//!
//! Peers may remove entries after the file was saved. If the file is older than the tombstone retention
//! period, peers may have dropped the tombstones of those entries. Entries from such a file are therefore
//! marked as *provisional*. They stay provisional in every copy that receives them. A comparison with a more
//! recent copy decides whether they are kept or dropped.
//!
//! Provisional entries are never sent to a holder whose copy is more up to date. Provisional entries become ordinary
//! entries if no more up-to-date holder appears within another period of `dead_retention`.
//!
//! Another holder counts as more up to date than the file only if its data has an unbroken history. That is,
//! the holder's data must derive from a copy that already existed at the file's last sync. A node that
//! started after that time with an empty map, or alone with an outdated file, may never have seen the file's
//! entries. Their absence on that node therefore does not cause them to be dropped. If several nodes load old
//! files of about the same age, the entries and tombstones of those files are merged.

use serde::{Deserialize, Serialize};

/// Records the periods during which a copy of a map may have missed key removals. Times are microseconds
/// since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The time at which this copy's history begins. This is the creation time of the oldest copy that this
    /// copy has synced from. Removals before that time are unknown to this copy.
    pub(super) origin: u64,
    pub(super) gap: Option<Gap>,
}

/// A period during which a copy of a map was offline and missed all writes. A gap is recorded only if it is
/// longer than the tombstone retention period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Gap {
    /// The time until which the copy exchanged all writes with the other holders.
    pub(super) last_sync: u64,
    /// The cutoff time for provisional writes. While this copy was offline, peers may have removed the keys
    /// of older writes. Those writes must be verified against a more recent copy of the map.
    pub(super) provisional_before: u64,
}

impl Gap {
    /// Returns the time before which a write is both provisional and known to have reached the other holders.
    /// If a holder lacks a later write, it may never have received that write.
    pub(super) fn replicated_before(self) -> u64 {
        self.provisional_before.min(self.last_sync.saturating_add(1))
    }
}

impl History {
    /// Returns the history of a copy restored from a file that was last synced at `last_sync`. If that was longer ago
    /// than the tombstone `retention`, the history gets a gap.
    pub(super) fn restored(self, last_sync: u64, now: u64, retention: u64) -> Self {
        let provisional_before = now.saturating_sub(retention);
        if last_sync < provisional_before {
            Self { gap: Some(Gap { last_sync, provisional_before }), ..self }
        } else {
            self
        }
    }

    /// Checks whether another copy of the map has seen key removals that this copy has missed. `other` is the
    /// history of that copy.
    ///
    /// If so, returns a cutoff time. This copy must then drop each write that is older than the cutoff,
    /// unless the other copy also has the key.
    pub(super) fn outdated_before(&self, other: &Self, retention: u64) -> Option<u64> {
        let gap = self.gap?;
        // A copy that started empty during the gap never had the entries, so their absence proves nothing.
        let has_seen_entries = other.origin <= gap.last_sync;
        // The other copy has seen the removals if it has no gap, or if its last sync is more than one retention period
        // later than this copy's last sync.
        let retention_end = gap.last_sync.saturating_add(retention);
        let has_seen_removals = other.gap.is_none_or(|other_gap| other_gap.last_sync > retention_end);
        if has_seen_entries && has_seen_removals { Some(gap.replicated_before()) } else { None }
    }

    /// Clears the record of this copy's offline period. This happens one full tombstone retention period
    /// after the copy was restored from its file.
    ///
    /// Waiting longer for a more recent copy is pointless. Any peer that has been unreachable for that long
    /// has outdated data too. The copy has never received the writes of its offline period, so its history
    /// begins again at the time of the restore.
    pub(super) fn end_gap(&mut self, now: u64, retention: u64) {
        let Some(gap) = self.gap else { return };
        let restored_at = gap.provisional_before.saturating_add(retention);
        if now > restored_at.saturating_add(retention) {
            self.gap = None;
            self.origin = restored_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: u64 = 100;

    fn restored(last_sync: u64) -> History {
        History { origin: 10, gap: None }.restored(last_sync, 1000, RETENTION)
    }

    #[test]
    fn only_a_file_older_than_the_retention_yields_to_a_running_copy() {
        let running = History { origin: 10, gap: None };
        assert_eq!(restored(899).outdated_before(&running, RETENTION), Some(900));
        assert_eq!(restored(900).outdated_before(&running, RETENTION), None);
        assert_eq!(running.outdated_before(&restored(899), RETENTION), None);
    }

    #[test]
    fn copy_that_started_empty_during_the_gap_is_not_fresher() {
        assert_eq!(restored(500).outdated_before(&History { origin: 501, gap: None }, RETENTION), None);
    }

    #[test]
    fn old_files_are_equals_unless_one_may_have_forgotten_a_tombstone() {
        assert_eq!(restored(500).outdated_before(&restored(600), RETENTION), None);
        assert_eq!(restored(500).outdated_before(&restored(601), RETENTION), Some(501));
        assert_eq!(restored(601).outdated_before(&restored(500), RETENTION), None);
    }

    #[test]
    fn gap_ends_one_retention_after_the_restore() {
        let mut history = restored(500);
        history.end_gap(1100, RETENTION);
        assert!(history.gap.is_some());
        history.end_gap(1101, RETENTION);
        assert_eq!(history, History { origin: 1000, gap: None });
    }
}
