//! The additional requests between the holders of an evicting map.
//!
//! Each holder evicts according to its own budget, so a small budget does not affect the other holders. A holder
//! with a small budget asks its peers for the entries that it may have evicted.
//!
//! The map of a session store evicts entries instead of refusing writes. Its entries have two classes, and it prefers
//! to evict *unprotected* entries rather than *protected* entries. A holder evicts by raising a cutoff for the write
//! time of one class. As with a TTL, this leaves no tombstones. A third cutoff applies to the expiry time that each
//! entry has. A holder dates its writes after those that it has received, up to 15 minutes ahead, so that a slow clock
//! does not cause early evictions.
//!
//! Each holder has its own cutoffs, and no holder adopts those of another. Before a pull, the two holders
//! exchange their cutoffs and budgets, and then compare only the entries that both keep.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;

use super::transfer::PullError;
use crate::maps::holders::Holder;
use crate::maps::map_core::MapCore;
use crate::maps::wire::{Capacity, Compare, Compared, LookUp};
use crate::runtime::{LogLine, log};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of holders that a lookup tries, one after the other.
const MAX_LOOKUP_ATTEMPTS: usize = 2;

/// A holder that a lookup can ask. The greatest candidate is the best, so the order of the fields matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LookupCandidate {
    is_unsuspected: bool,
    budget: Option<u64>,
    id: NodeId,
}

pub(crate) struct Eviction {
    map: Rc<MapCore>,
    /// Whether this copy has fetched entries from a copy that had evicted some.
    has_evicting_source: Cell<bool>,
}

impl Eviction {
    pub(super) fn new(map: Rc<MapCore>) -> Self {
        Self { map, has_evicting_source: Cell::new(false) }
    }

    fn capacity(&self) -> Capacity {
        let cutoffs = self.map.local.update(|contents, _| contents.map.cutoffs());
        Capacity { budget: self.map.local.budget() as u64, cutoffs }
    }

    /// Asks a peer for the checksum of the writes from `since` onwards that both copies keep. Returns `None` if
    /// one of the copies does not evict.
    pub(super) async fn compare(&self, from: &NodeId, since: u64) -> Result<Option<Compared>, PullError> {
        if self.map.local.options.eviction.is_none() {
            return Ok(None);
        }

        let request = Compare {
            name: self.map.name(),
            from: self.map.local_instance(),
            since,
            capacity: self.capacity(),
        };
        let response = self.map.node.messaging.ask(from, &request, REQUEST_TIMEOUT).await?;
        if let Some(response) = &response {
            self.record_capacity(from, response.capacity);
        }
        Ok(response)
    }

    /// Responds to a peer's comparison. Returns `None` if this copy does not evict.
    pub(crate) fn respond_to_compare(&self, request: &Compare) -> Option<Compared> {
        let is_evicting = self.map.local.options.eviction.is_some();
        if !is_evicting {
            return None;
        }
        self.record_capacity(&request.from.id(), request.capacity);

        let capacity = self.capacity();
        let cutoffs = capacity.cutoffs.max(request.capacity.cutoffs);
        let checksum = self.map.local.contents().map.checksum_within(request.since, cutoffs);
        Some(Compared { capacity, cutoffs, checksum })
    }

    fn record_capacity(&self, from: &NodeId, capacity: Capacity) {
        if let Some(mut holder) = self.map.holder(from) {
            holder.budget = Some(capacity.budget);
        }
        self.map.local.schedule();
    }

    /// Returns whether this copy is too small for the protected entries of a synced peer.
    pub(super) fn is_too_small(&self, peer: Capacity) -> bool {
        let evicted = self.map.local.peek(|map| map.evicted().protected);
        has_evicted_too_much(self.capacity(), peer, evicted)
    }

    /// Returns whether the holder has a synced copy with a larger budget than this copy.
    fn has_larger_copy(&self, holder: &Holder) -> bool {
        let local_budget = self.map.local.budget() as u64;
        holder.is_synced == Some(true) && holder.budget.is_some_and(|budget| budget > local_budget)
    }

    /// Tells the map's handles whether a lookup can find anything, and logs the loss of protected entries.
    pub(crate) fn report(&self) {
        if self.map.local.options.eviction.is_none() {
            return;
        }

        let holders = self.map.holders.borrow();
        let has_larger_holder = holders.reachable().any(|(_, holder)| self.has_larger_copy(holder));
        self.map.local.has_larger_holder.store(has_larger_holder, Relaxed);

        // If this copy was filled from a copy that had evicted entries, other holders may still have those entries.
        let has_unread_holder = self.has_evicting_source.get()
            && holders.reachable().any(|(_, holder)| holder.is_unread_source());
        self.map.local.has_unread_holder.store(has_unread_holder, Relaxed);

        self.log_new_evictions();
    }

    /// Logs the protected entries that were evicted since the last call.
    fn log_new_evictions(&self) {
        let total = self.map.local.contents().map.evicted().protected;
        let old_total = std::mem::replace(&mut lock(&self.map.local.health).evictions_in_use, total);
        let evicted = total.saturating_sub(old_total);

        if evicted > 0 {
            let name = &*self.map.local.name;
            let budget = self.map.local.budget();
            let line = LogLine::MapEvicted.of(self.map.subject());
            log!(
                self.map.node.core,
                line,
                warn[SharedMap],
                name,
                evicted,
                budget,
                "sessions were evicted before they expired; raise max_bytes"
            );
        }
    }

    /// Records that this copy has all entries that a synced peer keeps and that fit here.
    pub(super) fn record_finished_pull(&self, from: &NodeId, peer_cutoffs: Cutoffs) {
        if let Some(mut holder) = self.map.holder(from) {
            holder.has_been_pulled = true;
        }
        let has_peer_evicted = peer_cutoffs.unprotected > 0;
        if has_peer_evicted {
            self.has_evicting_source.set(true);
        }
    }

    /// Asks the holder with the largest budget for the latest writes to `keys`. Returns `None` if holders may have
    /// the writes, but no such holder responds.
    pub(crate) async fn look_up(&self, keys: Vec<Vec<u8>>) -> Option<Vec<Write>> {
        let candidates = self.lookup_candidates();
        if candidates.is_empty() {
            return Some(Vec::new());
        }

        let request = LookUp { name: self.map.name(), keys };
        for candidate in candidates.iter().rev().take(MAX_LOOKUP_ATTEMPTS) {
            let response = self.map.node.messaging.ask(&candidate.id, &request, REQUEST_TIMEOUT).await;
            if let Ok(Some(writes)) = response {
                return Some(writes);
            }
        }
        None
    }

    /// Returns the holders that may have entries that this copy lacks, with the best candidate last.
    fn lookup_candidates(&self) -> Vec<LookupCandidate> {
        let holders = self.map.holders.borrow();
        let mut candidates: Vec<_> = holders
            .reachable()
            .filter(|(_, holder)| self.has_larger_copy(holder) || holder.is_unread_source())
            .map(|(id, holder)| LookupCandidate {
                is_unsuspected: !holder.is_suspect,
                budget: holder.budget,
                id: id.clone(),
            })
            .collect();
        candidates.sort_unstable();
        candidates
    }
}

fn has_evicted_too_much(local: Capacity, peer: Capacity, evicted: u64) -> bool {
    let keeps_less = local.cutoffs.protected > peer.cutoffs.protected;
    local.budget < peer.budget && keeps_less && evicted > 0
}

impl Holder {
    /// Returns whether the peer had a synced copy before this node, and no pull from it has finished yet.
    fn is_unread_source(&self) -> bool {
        self.was_synced_first && self.budget.is_some() && !self.has_been_pulled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(budget: u64, protected: u64) -> Capacity {
        let mut cutoffs = Cutoffs::default();
        cutoffs.protected = protected;
        Capacity { budget, cutoffs }
    }

    #[test]
    fn copy_is_too_small_if_its_lower_budget_has_evicted_entries_that_the_peer_keeps() {
        let peer = capacity(100, 10);
        assert!(has_evicted_too_much(capacity(99, 11), peer, 1));
        assert!(!has_evicted_too_much(capacity(100, 11), peer, 1));
        assert!(!has_evicted_too_much(capacity(99, 10), peer, 1));
        assert!(!has_evicted_too_much(capacity(99, 11), peer, 0));
    }
}
