//! The memory budget of this node's copy of a shared map. The memory includes the indexes.

use memberlist_protocol::sync::lww_map::{Applied, NoRoom, Write};

use super::LocalMap;
use super::contents::Contents;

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
        self.with_eviction(contents, |contents| contents.apply(write, room))
    }

    /// Returns by how many bytes a write from `writer` may grow the map.
    pub(crate) fn room(&self, contents: &Contents, writer: Writer) -> usize {
        // An evicting map drops other entries afterwards, but a single write must not displace most of them.
        if self.options.eviction.is_some() {
            return self.budget() / 4;
        }
        self.limit(writer).saturating_sub(contents.map.needed_memory())
    }

    /// Returns the maximum size, in bytes, to which a write from `writer` may grow the map.
    ///
    /// Concurrent writes on several nodes can together exceed the budget, and the copies must still converge.
    /// The limit is therefore higher for writes from peers than for local writes.
    pub(crate) fn limit(&self, writer: Writer) -> usize {
        match writer {
            Writer::ThisNode => self.budget(),
            Writer::Peer => self.budget().saturating_add(self.budget() / 4),
        }
    }

    pub(crate) fn budget(&self) -> usize {
        self.options.max_bytes
    }

    /// Returns the bytes of the budget that are in use and that the map cannot free without a loss.
    pub(crate) fn budget_needed(&self, contents: &Contents) -> usize {
        // Only an evicting map has protected memory. Any other map needs all of its entries.
        contents.map.protected_memory().unwrap_or_else(|| contents.map.needed_memory())
    }

    /// Runs `change` on the map's contents, and then evicts entries or old tombstones if necessary.
    pub(crate) fn with_eviction<R>(
        &self,
        contents: &mut Contents,
        change: impl FnOnce(&mut Contents) -> R,
    ) -> R {
        let result = change(contents);
        contents.map.drop_old_tombstones(self.budget());
        if self.options.eviction.is_some() && contents.map.memory() > self.budget() {
            contents.evict(self.budget(), self.now());
        }
        result
    }
}
