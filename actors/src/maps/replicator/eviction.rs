//! The additional requests between the holders of an evicting map. Each holder evicts according to its own budget,
//! so a small budget does not affect the other holders. A holder with a small budget asks its peers for the entries
//! that it may have evicted.
//!
//! The map of a session store evicts entries instead of refusing writes. Its entries have two classes, and a
//! holder evicts by raising a cutoff for the write time of one class. As with a TTL, this leaves no
//! tombstones. A third cutoff applies to the expiry time that each entry has. A holder dates its writes after
//! those that it has received, up to 15 minutes ahead, so that a slow clock does not cause early evictions.
//!
//! Each holder has its own cutoffs, and no holder adopts those of another. Before a pull, the two holders
//! exchange their cutoffs and budgets, and then compare only the entries that both keep. The exchange
//! requires wire version 5.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;

use super::holders::{Holder, Presence};
use super::replication::Replication;
use super::transfer::PullError;
use super::wire::{Capacity, Compare, Compared, LookUp};
use crate::public_types::MissingReason;
use crate::runtime::{LogLine, log};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of holders that a lookup tries, one after the other.
const MAX_ASKED: usize = 2;

impl Replication {
    fn capacity(&self) -> Capacity {
        let cutoffs = self.replica.update(|contents, _| contents.map.cutoffs());
        Capacity { budget: self.replica.budget() as u64, cutoffs }
    }

    /// Asks a peer for the checksum of the writes from `since` onwards that both copies keep. Returns `None` if
    /// one of the copies does not evict.
    pub(super) async fn compare(&self, from: &NodeId, since: u64) -> Result<Option<Compared>, PullError> {
        let can_ask = self.holder(from).is_some_and(|holder| holder.reports_sync);
        if self.replica.options.eviction.is_none() || !can_ask {
            return Ok(None);
        }
        let request = Compare { name: self.name(), from: self.instance(), since, capacity: self.capacity() };
        let compared = self.node.messaging.ask(from, &request, REQUEST_TIMEOUT).await?;
        compared.iter().for_each(|compared| self.learn_capacity(from, compared.capacity));
        Ok(compared)
    }

    pub(super) fn on_compare(&self, request: &Compare) -> Option<Compared> {
        self.replica.options.eviction?;
        self.learn_capacity(&request.from.id(), request.capacity);
        let capacity = self.capacity();
        let cutoffs = capacity.cutoffs.max(request.capacity.cutoffs);
        let checksum = self.replica.contents().map.checksum_within(request.since, cutoffs);
        Some(Compared { capacity, cutoffs, checksum })
    }

    fn learn_capacity(&self, from: &NodeId, capacity: Capacity) {
        if let Some(mut holder) = self.holder(from) {
            holder.budget = Some(capacity.budget);
        }
        self.replica.schedule();
    }

    /// Fails if this copy is not synced yet, and is too small for the protected entries of a synced peer. A
    /// rollout with such a budget then stops, instead of losing the entries when the last old replica leaves.
    pub(super) fn check_capacity(&self, peer: Option<Capacity>) -> Result<(), PullError> {
        let (own, (lost, kept)) =
            (self.capacity(), self.replica.peek(|map| (map.evicted().protected, map.len() as u64)));
        let is_too_small = match peer {
            Some(peer) => {
                own.budget < peer.budget && own.cutoffs.protected > peer.cutoffs.protected && lost > 0
            }
            // Version 0.1.3 does not report its budget, and its entries need a little less memory.
            None => lost > kept / 2,
        };
        if is_too_small && !self.is_filled() { Err(PullError::Refused(MissingReason::Full)) } else { Ok(()) }
    }

    fn is_larger(&self, holder: &Holder) -> bool {
        holder.is_synced == Some(true) && holder.budget > Some(self.replica.budget() as u64)
    }

    /// Tells the map's handles whether a lookup can find anything, and logs the loss of protected entries.
    pub(super) fn report_evictions(&self) {
        if self.replica.options.eviction.is_none() {
            return;
        }
        let holders = self.holders.borrow();
        let reachable = || holders.all.values().filter(|holder| holder.presence == Presence::Reachable);
        self.replica.has_larger_holder.store(reachable().any(|holder| self.is_larger(holder)), Relaxed);
        let is_unread = |holder: &Holder| self.has_evicting_source.get() && holder.is_unread_source();
        self.replica.has_unread_holder.store(reachable().any(is_unread), Relaxed);

        let total = self.replica.contents().map.evicted().protected;
        let evicted =
            total - std::mem::replace(&mut lock(&self.replica.health).evictions_in_use, total).min(total);
        if evicted > 0 {
            let (name, budget) = (&*self.replica.name, self.replica.budget());
            let line = LogLine::MapEvicted.of(self.subject());
            log!(
                self.node.core,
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
    pub(super) fn record_source(&self, from: &NodeId, Cutoffs { unprotected, .. }: Cutoffs) {
        if let Some(mut holder) = self.holder(from) {
            holder.is_read = true;
        }
        self.has_evicting_source.set(self.has_evicting_source.get() || unprotected > 0);
    }

    /// Asks the holder with the largest budget for the latest writes to `keys`. Returns `None` if holders may have
    /// the writes, but no such holder responds.
    pub(super) async fn look_up(&self, keys: Vec<Vec<u8>>) -> Option<Vec<Write>> {
        let mut candidates: Vec<_> = {
            let holders = self.holders.borrow();
            let reachable = holders.all.iter().filter(|(_, holder)| holder.presence == Presence::Reachable);
            let useful = reachable.filter(|(_, holder)| self.is_larger(holder) || holder.is_unread_source());
            useful.map(|(id, holder)| (!holder.is_suspect, holder.budget, id.clone())).collect()
        };
        if candidates.is_empty() {
            return Some(Vec::new());
        }
        candidates.sort_unstable();
        let request = LookUp { name: self.name(), keys };
        for (_, _, id) in candidates.iter().rev().take(MAX_ASKED) {
            if let Ok(Some(writes)) = self.node.messaging.ask(id, &request, REQUEST_TIMEOUT).await {
                return Some(writes);
            }
        }
        None
    }
}

impl Holder {
    /// Returns whether the peer had a synced copy before this node, and no pull from it has finished yet.
    fn is_unread_source(&self) -> bool {
        self.was_synced_first && self.budget.is_some() && !self.is_read
    }
}
