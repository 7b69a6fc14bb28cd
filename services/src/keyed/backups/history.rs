//! The versions of a slot's copies. A copy's history shows whether the copy continues another copy, or has
//! diverged from it.
//!
//! Each owner of a slot numbers its changes within its epoch. A history holds the epochs of the copy's last 16 owners,
//! each with the number of its last change.

use serde::{Deserialize, Serialize};

use crate::placement::hashing::{HostId, hash};

/// The number of owners that a history lists. Earlier owners are assumed to be predecessors.
const MAX_EPOCHS: usize = 16;

/// Returns the number that identifies a store in the epochs that it begins.
pub(crate) fn writer_id(store: &HostId) -> u32 {
    let node = store.node();
    let identity = format!("{} {} {}", node.name(), node.run(), store.number);
    hash(&identity) as u32
}

/// One period of ownership of a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Epoch {
    count: u32,
    /// The [`writer_id`] of the owner's store. It keeps two owners that cannot reach each other from choosing the same
    /// epoch.
    pub(super) writer: u32,
}

impl Epoch {
    pub(super) fn next(self, writer: u32) -> Self {
        Self { count: self.count.saturating_add(1), writer }
    }
}

/// Identifies one change to a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(super) epoch: Epoch,
    pub(super) sequence: u64,
}

/// The changes that a copy includes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The last version of each recent epoch, oldest first.
    versions: Vec<Version>,
    /// The first epoch. Copies that began independently of each other have different origins.
    origin: Epoch,
    /// The highest epoch that is no longer listed. Earlier epochs of the same origin count as included.
    floor: Epoch,
}

impl History {
    pub(super) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub(super) fn last(&self) -> Version {
        self.versions.last().copied().unwrap_or_default()
    }

    /// Returns whether this history includes one of its own earlier versions.
    pub(super) fn includes(&self, version: Version) -> bool {
        self.includes_from(self, version)
    }

    /// Returns whether this history includes a version of the history `other`.
    pub(super) fn includes_from(&self, other: &Self, version: Version) -> bool {
        match self.versions.iter().rfind(|listed| listed.epoch == version.epoch) {
            Some(listed) => listed.sequence >= version.sequence,
            // An epoch that is too old to be listed counts as included, unless the copies began independently.
            None => version.epoch <= self.floor && self.origin == other.origin,
        }
    }

    /// Returns whether this history includes all changes of `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        other.versions.iter().all(|version| self.includes_from(other, *version))
    }

    /// Adds the changes of `other`. A new epoch must begin afterwards.
    pub(super) fn join(&mut self, mut other: Self) {
        // The longer history keeps its origin, and the versions of the other stay listed for longer.
        if other.floor > self.floor {
            std::mem::swap(self, &mut other);
        }

        for version in other.versions {
            match self.versions.iter_mut().find(|listed| listed.epoch == version.epoch) {
                Some(listed) => *listed = version.max(*listed),
                None => self.versions.push(version),
            }
        }
    }

    /// Starts an epoch, which must be higher than all others.
    pub(super) fn begin(&mut self, epoch: Epoch) {
        if self.is_empty() {
            self.origin = epoch;
        }
        self.versions.push(Version { epoch, sequence: 0 });

        let excess = self.versions.len().saturating_sub(MAX_EPOCHS);
        for unlisted in self.versions.drain(..excess) {
            self.floor = self.floor.max(unlisted.epoch);
        }
    }

    /// Records one more change in the last epoch, and returns its version.
    pub(super) fn advance(&mut self) -> Version {
        self.set_sequence(self.last().sequence + 1);
        self.last()
    }

    pub(super) fn set_sequence(&mut self, sequence: u64) {
        if let Some(last) = self.versions.last_mut() {
            last.sequence = sequence;
        }
    }

    /// Returns this history with its last epoch cut off after `sequence`, or without that epoch for `None`.
    pub(super) fn up_to(&self, sequence: Option<u64>) -> Self {
        let mut history = self.clone();
        if let Some(sequence) = sequence {
            history.set_sequence(sequence);
        } else {
            history.versions.pop();
        }
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `history` with one more epoch, in which `writer` has made a number of `changes`.
    fn continued(history: &History, writer: u32, changes: u64) -> History {
        let mut next = history.clone();
        next.begin(history.last().epoch.next(writer));
        next.set_sequence(changes);
        next
    }

    #[test]
    fn successor_covers_only_the_changes_that_it_has_taken_over() {
        let first = continued(&History::default(), 1, 9);
        let second = continued(&first.up_to(Some(8)), 2, 0);
        assert!(second.covers(&first.up_to(Some(8))));
        assert!(!second.covers(&first) && !first.covers(&second));
        assert!(first.covers(&second.up_to(None)));
    }

    #[test]
    fn joined_history_covers_both_sides_of_a_partition() {
        let base = continued(&History::default(), 1, 9);
        let mut left = continued(&base.up_to(Some(5)), 2, 3);
        let right = continued(&base, 3, 4);
        let before = left.clone();
        left.join(right.clone());
        assert!(left.covers(&before) && left.covers(&right));
    }

    #[test]
    fn history_stays_short_and_still_covers_its_first_epoch() {
        let first = continued(&History::default(), 1, 9);
        let last = (2..100).fold(first.clone(), |history, writer| continued(&history, writer, 1));
        assert_eq!(last.versions.len(), MAX_EPOCHS);
        assert!(last.covers(&first) && !first.covers(&last));

        let mut independent = continued(&History::default(), 200, 3);
        let before = independent.clone();
        assert!(!last.covers(&independent));
        independent.join(last.clone());
        independent.begin(last.last().epoch.next(200));
        assert!([before, first, last].iter().all(|history| independent.covers(history)));
    }
}
