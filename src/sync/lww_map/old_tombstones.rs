//! The tombstones that a map without a TTL keeps beyond their retention, as far as it has space for them.
//!
//! An *old* tombstone still overrides earlier values. Replicas keep different old tombstones, so checksums and digests
//! leave them out, and only a transfer of all writes includes them.

use std::collections::btree_set::Range;

use ecow::EcoBytes;

use super::{LwwMap, Version, Write};

impl LwwMap {
    /// Returns the time before which tombstones are old.
    pub fn old_before(&self) -> u64 {
        self.old_before
    }

    /// Returns the number of tombstones that are not old.
    pub fn recent_tombstones(&self) -> usize {
        self.totals.tombstones
    }

    /// Returns the [memory](Self::memory) that the map would use without its old tombstones.
    pub fn needed_memory(&self) -> usize {
        if self.old_totals.tombstones == 0 {
            self.memory()
        } else {
            self.totals.usage.memory(self.indexes_values)
        }
    }

    /// Returns whether `write` is a tombstone from before [`old_before`](Self::old_before).
    pub fn is_old_tombstone(&self, write: &Write) -> bool {
        self.is_old(&write.version)
    }

    pub(super) fn is_old(&self, version: &Version) -> bool {
        version.time < self.old_before && version.is_tombstone()
    }

    /// Moves [`old_before`](Self::old_before) towards `before`, in either direction. Stops early, after little more
    /// than `max_changed` tombstones. The map must not be [expiring](Self::expiring).
    pub fn age_tombstones(&mut self, before: u64, max_changed: usize) {
        let previous = self.old_before;
        let is_forward = previous <= before;
        self.old_before = if is_forward {
            self.indexed_between(previous, before).nth(max_changed).map_or(before, |(time, _)| time + 1)
        } else {
            self.indexed_between(before, previous).nth_back(max_changed).map_or(before, |(time, _)| *time)
        };

        let (from, to) = if is_forward {
            (&mut self.totals, &mut self.old_totals)
        } else {
            (&mut self.old_totals, &mut self.totals)
        };
        let start = (previous.min(self.old_before), EcoBytes::new());
        let end = (previous.max(self.old_before), EcoBytes::new());
        for (time, key) in self.by_time.range(start..end) {
            let tombstone = Version { time: *time, value: None };
            let hash = tombstone.hash(key);
            from.subtract(key, &tombstone, hash);
            to.add(key, &tombstone, hash);
        }
    }

    /// Drops old tombstones, oldest first, until they use at most a quarter of `budget`, and the map fits into
    /// `budget`. A removed value can then reappear if it is merged from a replica that missed the removal.
    pub fn drop_old_tombstones(&mut self, budget: usize) {
        while self.old_totals.tombstones > 0
            && self.memory() > budget.min(self.needed_memory() + budget / 4)
            && let Some((_, key)) = self.by_time.first().cloned()
        {
            self.take(&key);
        }
    }

    pub(super) fn indexed_between(&self, start: u64, end: u64) -> Range<'_, (u64, EcoBytes)> {
        self.by_time.range((start, EcoBytes::new())..(end, EcoBytes::new()))
    }
}
