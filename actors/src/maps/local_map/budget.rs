//! The memory budget of this node's copy of a shared map. A map either has its own budget or shares
//! `max_shared_state` with other maps, in which case the budget is called *pooled*.
//!
//! An own budget limits the map's *memory*, which includes its indexes. A pooled budget limits the *size* of the keys
//! and values.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::sync::lww_map::{Applied, LwwMap, NoRoom, Room, Write};

use super::LocalMap;
use super::contents::Contents;
use super::options::Budget;

/// The origin of a write, which determines its [limit](LocalMap::limit).
#[derive(Clone, Copy)]
pub(crate) enum Writer {
    ThisNode,
    Peer,
}

impl LocalMap {
    /// Applies a write from a peer or a file to the map if the result fits into the map's memory budget.
    pub(crate) fn apply(&self, contents: &mut Contents, write: Write) -> Result<Applied, NoRoom> {
        let room = self.room(contents, Writer::Peer);
        self.with_accounting(contents, |contents| contents.apply(write, room))
    }

    /// Returns by how much a write from `writer` may grow the map.
    pub(crate) fn room(&self, contents: &Contents, writer: Writer) -> Room {
        // An evicting map drops other entries afterwards, but a single write must not displace most of them.
        if self.options.eviction.is_some() {
            return Room::Memory(self.budget() / 4);
        }
        let free = self.limit(writer).saturating_sub(self.budget_used(contents));
        if self.options.has_own_budget() { Room::Memory(free) } else { Room::Size(free) }
    }

    /// Returns the maximum size, in bytes, to which a write from `writer` may grow the map.
    ///
    /// Concurrent writes on several nodes can together exceed the budget, and the copies must still converge.
    /// The limit is therefore higher for writes from peers than for local writes.
    pub(crate) fn limit(&self, writer: Writer) -> usize {
        match (writer, self.options.budget) {
            (Writer::ThisNode, _) => self.budget(),
            (Writer::Peer, Budget::Own(max)) => max.saturating_add(max / 4),
            (Writer::Peer, Budget::Pooled) => self.budget().saturating_mul(2),
        }
    }

    pub(crate) fn budget(&self) -> usize {
        match self.options.budget {
            Budget::Own(max) => max,
            Budget::Pooled => self.node().core.config.max_shared_state,
        }
    }

    /// Returns the size of `map` in the measure of this map's budget, in bytes.
    pub(crate) fn budgeted_size(&self, map: &LwwMap) -> usize {
        if self.options.has_own_budget() { map.memory() } else { map.size() }
    }

    pub(crate) fn budget_used(&self, contents: &Contents) -> usize {
        match self.options.budget {
            Budget::Own(_) => contents.map.memory(),
            Budget::Pooled => self.common.pooled_bytes.load(Relaxed),
        }
    }

    /// Returns the bytes of the budget that are in use and that the map cannot free without a loss.
    pub(crate) fn budget_needed(&self, contents: &Contents) -> usize {
        // Only an evicting map has protected memory. Any other map needs all of its entries.
        contents.map.protected_memory().unwrap_or_else(|| self.budget_used(contents))
    }

    /// Runs `change` on the map's contents, and then evicts entries if necessary. If the budget is pooled, also
    /// updates the total byte and tombstone counts of the pool.
    pub(crate) fn with_accounting<R>(
        &self,
        contents: &mut Contents,
        change: impl FnOnce(&mut Contents) -> R,
    ) -> R {
        let old_size = contents.map.size();
        let old_tombstones = contents.map.tombstones();

        let result = change(contents);
        if self.options.eviction.is_some() && contents.map.memory() > self.budget() {
            contents.evict(self.budget(), self.now());
        }

        if self.options.budget == Budget::Pooled {
            update_total(&self.common.pooled_bytes, old_size, contents.map.size());
            update_total(&self.common.pooled_tombstones, old_tombstones, contents.map.tombstones());
        }
        result
    }
}

/// Replaces one map's share of a `total` of all pooled maps.
#[inline]
fn update_total(total: &AtomicUsize, old_share: usize, new_share: usize) {
    if old_share != new_share {
        // Atomic addition wraps, so this also subtracts.
        total.fetch_add(new_share.wrapping_sub(old_share), Relaxed);
    }
}
