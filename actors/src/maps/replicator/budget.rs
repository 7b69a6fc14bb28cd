//! The memory budget of this node's copy of a shared map. A map either has its own budget or shares
//! `max_shared_state` with other maps.

use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::sync::lww_map::{Applied, NoRoom, Room, Write};

use super::contents::Contents;
use super::options::Budget;
use super::replica::Replica;

#[derive(Clone, Copy)]
pub(super) enum Writer {
    ThisNode,
    Peer,
}

impl Replica {
    /// Applies a write from a peer or a file to the map if the result fits into the map's memory budget.
    pub(super) fn apply(&self, contents: &mut Contents, write: Write) -> Result<Applied, NoRoom> {
        let room = self.room(contents, Writer::Peer);
        self.account(contents, |contents| contents.apply(write, room))
    }

    /// Returns by how much a write from `writer` may grow the map.
    pub(super) fn room(&self, contents: &Contents, writer: Writer) -> Room {
        // Other entries make room afterwards, but a single write must not displace most of them.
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
    pub(super) fn limit(&self, writer: Writer) -> usize {
        match (writer, self.options.budget) {
            (Writer::ThisNode, _) => self.budget(),
            (Writer::Peer, Budget::Own(max)) => max.saturating_add(max / 4),
            (Writer::Peer, Budget::Pooled) => self.budget().saturating_mul(2),
        }
    }

    pub(super) fn budget(&self) -> usize {
        match self.options.budget {
            Budget::Own(max) => max,
            Budget::Pooled => self.node().core.config.max_shared_state,
        }
    }

    pub(super) fn budget_used(&self, contents: &Contents) -> usize {
        match self.options.budget {
            Budget::Own(_) => contents.map.memory(),
            Budget::Pooled => self.common.pooled_bytes.load(Relaxed),
        }
    }

    /// Returns the bytes of the budget that are in use and that the map cannot free without a loss.
    pub(super) fn budget_needed(&self, contents: &Contents) -> usize {
        contents.map.protected_memory().unwrap_or_else(|| self.budget_used(contents))
    }

    /// Runs `change` on the map's contents, and then evicts entries if necessary. If the map shares the `max_shared_state` budget with other maps,
    /// also updates the total byte and tombstone counts of those maps.
    pub(super) fn account<R>(&self, contents: &mut Contents, change: impl FnOnce(&mut Contents) -> R) -> R {
        let (bytes, tombstones) = (contents.map.size(), contents.map.tombstones());
        let result = change(contents);
        if self.options.eviction.is_some() && contents.map.memory() > self.budget() {
            contents.evict(self.budget(), self.now());
        }
        if self.options.budget == Budget::Pooled {
            for (total, before, after) in [
                (&self.common.pooled_bytes, bytes, contents.map.size()),
                (&self.common.pooled_tombstones, tombstones, contents.map.tombstones()),
            ] {
                if before != after {
                    // Atomic addition wraps, so this also subtracts.
                    total.fetch_add(after.wrapping_sub(before), Relaxed);
                }
            }
        }
        result
    }
}
