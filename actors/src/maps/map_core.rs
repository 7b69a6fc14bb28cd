//! The state that all parts of a map's replication share: the local map, the record of its holders, and its tasks.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::context::MapsContext;
use super::holders::{Holder, Holders};
use super::job::Attempt;
use super::local_map::LocalMap;
use super::local_map::budget::Writer;
use super::local_map::writes::Merged;
use super::wire::{Instance, Limits, Profile};
use crate::metrics::DropReason;
use crate::public_types::MissingReason;
use crate::runtime::{LogLine, Subject, log, logs};

/// Maximum size of a page, in bytes. A page is the batch of map entries in one message. Merging a page blocks
/// the node's thread for a millisecond or two.
pub(super) const MAX_PAGE_BYTES: usize = 256 << 10;

pub(super) struct MapCore {
    pub(super) node: Rc<MapsContext>,
    pub(super) local: Arc<LocalMap>,
    pub(super) holders: RefCell<Holders>,
    /// Counts the flushes in progress through its reference count. While a clone exists, pushes and saves are not
    /// delayed for batching.
    pub(super) flushes: Rc<()>,
    /// Notified each time that a flush begins to wait.
    pub(super) flush_began: Notify,
    pub(super) turn_ended: Notify,
}

/// A guard that makes Replicator process the map again when a task finishes or panics.
struct RunningTask {
    local_map: Arc<LocalMap>,
    _attempt: Attempt,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        self.local_map.schedule();
    }
}

impl MapCore {
    pub(super) fn new(node: Rc<MapsContext>, local: Arc<LocalMap>) -> Self {
        Self {
            holders: RefCell::new(Holders::new(local.fingerprint)),
            flushes: Rc::default(),
            flush_began: Notify::new(),
            turn_ended: Notify::new(),
            node,
            local,
        }
    }

    pub(super) fn is_flushing(&self) -> bool {
        Rc::strong_count(&self.flushes) > 1
    }

    /// Spawns a `task` of `part` as one attempt of a retried operation. The task is cancelled if the map is closed.
    pub(super) fn spawn<P: 'static>(
        self: &Rc<Self>,
        part: &Rc<P>,
        attempt: Attempt,
        task: impl AsyncFnOnce(&P) + 'static,
    ) {
        let map = self.clone();
        let part = part.clone();
        let running = RunningTask { local_map: self.local.clone(), _attempt: attempt };
        self.node.local.spawn("replication", async move {
            let _running = running;
            map.unless_closed(task(&part)).await;
        });
    }

    /// Runs `task`. Returns `None` if the map is closed first.
    pub(super) async fn unless_closed<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut status = self.local.status.follow();
        tokio::select! {
            biased;
            _ = status.until(|status| status.is_closed) => None,
            output = task => Some(output),
        }
    }

    /// Waits until `deadline` at most, for as long as `is_pending` is true. Checks again at the end of each turn.
    pub(super) async fn wait_while(&self, deadline: Instant, is_pending: impl Fn() -> bool) {
        while is_pending() && timeout_at(deadline.into(), self.turn_ended.notified()).await.is_ok() {}
    }

    /// Returns the replication state of peer `id`. The guard borrows all holders, so it must be dropped before any
    /// other access to them.
    pub(super) fn holder(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        RefMut::filter_map(self.holders.borrow_mut(), |holders| holders.all.get_mut(id)).ok()
    }

    /// Returns the replication state of peer `id`, and starts tracking the peer if it is new.
    pub(super) fn track_holder(&self, id: &NodeId) -> Option<RefMut<'_, Holder>> {
        if let Some(holder) = self.holder(id) {
            return Some(holder);
        }

        self.local.schedule();
        let log_end = self.log_end();
        let holders = self.holders.borrow_mut();
        RefMut::filter_map(holders, |holders| holders.track(&self.node.shared, id, log_end)).ok()
    }

    pub(super) fn forget_holder(&self, id: &NodeId) {
        self.holders.borrow_mut().dead.remove(id);
        let was_tracked = self.holders.borrow_mut().all.remove(id).is_some();
        if was_tracked {
            self.local.schedule();
        }
    }

    /// Records the `Profile` that a peer has sent for its copy of the map. Returns a description of the
    /// mismatch if the peer's key or value types are incompatible.
    pub(super) fn record_profile(&self, id: &NodeId, profile: &Profile) -> Option<String> {
        let has_same_types = profile.fingerprint == self.local.fingerprint;
        let mismatch = if has_same_types { None } else { self.local.type_mismatch(&profile.types) };
        self.holders.borrow_mut().remember_types(profile.fingerprint, mismatch.is_none());

        // A node that is about to fail to open the map is not a holder.
        if mismatch.is_some() && !profile.is_open {
            self.forget_holder(id);
        } else if let Some(mut holder) = self.track_holder(id) {
            holder.set_copy_id(profile.opening, self.log_end());
            holder.has_other_types = mismatch.is_some();
            holder.has_ttl = Some(profile.ttl.is_some());
            holder.max_message = usize::try_from(profile.max_message).unwrap_or(usize::MAX);
        }
        self.local.schedule();
        mismatch
    }

    /// Describes this node's copy of the map for a peer.
    pub(super) fn profile(&self, is_synced: bool) -> Profile {
        let (clock, expired_before, history) =
            self.local.update(|contents, now| (now, contents.map.expired_before(), contents.history));

        Profile {
            opening: self.local.map_id,
            types: self.local.encoded_types.clone(),
            fingerprint: self.local.fingerprint,
            ttl: self.local.ttl(),
            max_message: self.node.shared.max_message() as u64,
            clock,
            expired_before,
            history,
            is_open: self.local.is_open(),
            is_synced,
        }
    }

    pub(super) fn limits(&self) -> Limits {
        Limits {
            max_bytes: self.local.limit(Writer::Peer) as u64,
            max_message: self.node.shared.max_message() as u64,
            clock: self.local.now(),
        }
    }

    pub(super) fn name(&self) -> String {
        self.local.name.to_string()
    }

    pub(super) fn local_instance(&self) -> Instance {
        Instance::from(&self.node.core.view.borrow().local().id)
    }

    pub(super) fn log_end(&self) -> u64 {
        self.local.contents().log.end()
    }

    /// Returns the maximum size, in bytes, of the map entries in one message to a peer. The entries may take a
    /// quarter of the largest message that both nodes allow.
    pub(super) fn max_page_size(&self, peer_max_message: usize) -> usize {
        let max_message = self.node.shared.max_message().min(peer_max_message);
        MAX_PAGE_BYTES.min(max_message / 4)
    }

    /// Merges writes that a peer has pushed or broadcast.
    pub(super) fn merge_pushed(&self, from: &NodeId, writes: Vec<Write>) -> Merged {
        let trusts_timestamps = false;
        let merged = self.local.merge(writes, trusts_timestamps);
        self.report_refusals(from, merged);
        merged
    }

    /// Counts and logs the writes of peer `from` that this copy has refused.
    pub(super) fn report_refusals(&self, from: &NodeId, merged: Merged) {
        let Some(reason) = merged.refusal() else { return };
        let counters = &self.node.core.counters;
        counters.count_drops(DropReason::Unshared, merged.without_room + merged.oversized);
        counters.count_drops(DropReason::DeferredWrite, merged.deferred);
        counters.count_drops(DropReason::ExpiredWrite, merged.expired);

        let refused = merged.without_room + merged.oversized + merged.deferred + merged.expired;
        let name = &*self.local.name;
        let peer = logs::node(from);
        let line = LogLine::MapRefused.of(self.subject_with(from));
        // Only a full map has a finding of its own in `doctor`.
        if reason == MissingReason::Full {
            log!(
                self.node.core, line, warn[SharedMap], name, %peer, refused, %reason,
                "writes to a shared value were refused"
            );
        } else {
            log!(self.node.core, line, warn, name, %peer, refused, %reason, "writes to a shared value were refused");
        }
    }

    /// Returns the subject of a log line about this map.
    pub(super) fn subject(&self) -> Subject {
        Subject::Map(self.local.name.clone(), None)
    }

    /// Returns the subject of a log line about this map and one peer.
    pub(super) fn subject_with(&self, peer: &NodeId) -> Subject {
        Subject::Map(self.local.name.clone(), Some(peer.shared_name().clone()))
    }
}
