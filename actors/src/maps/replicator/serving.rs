//! The Replicator actor's handlers for messages from peers. [`wire`](crate::maps::wire) describes the messages.

use std::rc::Rc;

use actix::{Context, Handler, MessageResult, ResponseActFuture, fut};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::wire::native;

use super::Replicator;
use super::replication::Replication;
use crate::maps::holders::STALL_TIMEOUT;
use crate::maps::pulling::PullError;
use crate::maps::wire::{
    Announce, Changes, Checksums, Compare, Compared, Confirm, Fetch, Fetched, GetLimits, Greet, Greeting,
    Instance, Limits, LookUp, Push, Receipt,
};
use crate::metrics::DropReason;
use crate::public_types::{Export, Merge, MissingReason, SharedState};
use crate::runtime::after;

/// The approximate number of peers that respond when a node announces that it has opened a map.
const GREETER_COUNT: usize = 3;

/// The number of bytes reserved for message overhead when checking whether a single entry fits into a
/// message.
const MESSAGE_OVERHEAD: usize = 1024;

/// The size of one item in `Greeting::holders`, excluding the node name, in bytes.
const INSTANCE_OVERHEAD: usize = 12;

/// Maximum number of keys in one [`LookUp`].
const MAX_LOOKUP_KEYS: usize = 2;

impl Replicator {
    /// Records a peer's description of its copy, and responds with a description of this node's copy.
    pub(super) fn on_greet(&self, request: Greet) -> Option<Greeting> {
        let map = self.find(&request.name)?;
        let from = request.from.id();
        let peer = request.profile;

        let type_mismatch = map.core.record_profile(&from, &peer);
        let profile = map.core.profile(map.puller.fill.is_complete());
        if let Some(mut holder) = map.core.holder(&from) {
            holder.set_synced(peer.is_synced);
            // If the response describes this copy as unsynced, the peer must be notified when that changes.
            holder.needs_sync_notice |= !profile.is_synced;
        }

        // If this copy comes from an old file, a pull from a more recent copy shows which entries have been removed.
        let is_outdated =
            profile.history.outdated_before(&peer.history, map.core.local.retention()).is_some();
        if is_outdated && type_mismatch.is_none() {
            map.puller.pull_later(&from);
        }

        let since = profile.expired_before.max(peer.expired_before);
        let checksum = map.core.local.contents().checksum_within(since, Cutoffs::default());
        let holders = if request.wants_holders { map.list_holders(peer.max_message) } else { Vec::new() };
        Some(Greeting { profile, checksum, holders })
    }

    pub(super) fn on_announce(&self, from: &NodeId, announcement: &Announce) {
        let Some(map) = self.find(&announcement.name) else { return };
        if let Some(mut holder) = map.core.track_holder(from) {
            holder.set_copy_id(announcement.opening, map.core.log_end());
        }

        let is_greeter = map.core.holders.borrow().draw_sample(GREETER_COUNT, &self.node.shared.core);
        if is_greeter {
            map.puller.pull_later(from);
        }
    }

    /// Responds with a page of entries. Each page takes milliseconds to build, and many requests may be pending. Pages
    /// are therefore built one at a time, and the node's other actors can run between pages.
    pub(super) fn on_fetch(
        &self,
        request: Fetch,
        cutoffs: Cutoffs,
    ) -> ResponseActFuture<Self, Option<Fetched>> {
        // The request refers to the copy that the peer has greeted, not to a copy that was opened since.
        let map = self.find(&request.name).filter(|map| map.core.local.map_id == request.opening);
        let page_lock = self.page_lock.clone();
        Box::pin(fut::wrap_future(async move {
            let _guard = page_lock.lock().await;
            tokio::task::yield_now().await;
            let open_map = map.filter(|map| !map.core.local.is_closed())?;
            open_map.build_page(&request, cutoffs)
        }))
    }

    /// Merges a peer's writes. Also returns the map if the receipt must wait until the writes are saved.
    pub(super) fn on_push(&self, request: Push) -> (Receipt, Option<Rc<Replication>>) {
        let Some(map) = self.find(&request.name) else { return (Receipt::NotOpen, None) };
        let from = request.from.id();

        let refusal = match map.check_writer(&from, request.fingerprint) {
            Ok(()) => map.core.merge_pushed(&from, request.writes).refusal(),
            Err(reason) => Some(reason),
        };
        let receipt = refusal.map_or(Receipt::Merged, Receipt::Refused);
        if map.confirms_when_saved() { (receipt, Some(map)) } else { (receipt, None) }
    }

    pub(super) fn on_compare(&self, request: &Compare) -> Option<Compared> {
        self.find(&request.name)?.puller.eviction.respond_to_compare(request)
    }

    pub(super) fn on_look_up(&self, request: &LookUp) -> Option<Vec<Write>> {
        let map = self.find(&request.name).filter(|map| map.puller.fill.is_complete())?;
        let keys = request.keys.iter().take(MAX_LOOKUP_KEYS);
        let writes = map.core.local.peek(|entries| keys.filter_map(|key| entries.get(key)).collect());
        Some(writes)
    }

    pub(super) fn on_confirm(&self, request: Confirm) -> ResponseActFuture<Self, Receipt> {
        let map = self.find(&request.name);
        Box::pin(fut::wrap_future(async move {
            let Some(map) = map else { return Receipt::NotOpen };
            let receipt = map.take_over(&request.from.id()).await;
            if map.confirms_when_saved() { map.when_saved(receipt).await } else { receipt }
        }))
    }

    pub(super) fn on_get_limits(&self, request: &GetLimits) -> Option<Limits> {
        let map = self.find(&request.name).filter(|map| map.puller.fill.is_complete())?;
        Some(map.core.limits())
    }

    pub(super) fn on_changes(&self, from: &NodeId, Changes(changed_maps): Changes) {
        for changes in changed_maps {
            let Some(map) = self.find(&changes.name) else { continue };
            if map.check_writer(from, changes.fingerprint).is_ok() {
                map.core.merge_pushed(from, changes.writes);
            }
        }
    }
}

/// Lets Replicator take part in push/pull exchanges. The exchanged state consists of the name and the
/// checksum of each map.
impl SharedState for Replicator {
    const KEY: &'static str = "memberlist.checksums/1";
}

impl Handler<Export> for Replicator {
    type Result = MessageResult<Export>;

    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        let open_maps = self.maps().into_iter().filter(|map| map.core.local.is_open());
        let checksums: Checksums = open_maps.map(|map| (map.core.name(), map.checksum())).collect();

        let mut bytes = Vec::new();
        // Strings and numbers can always be encoded.
        let _ = native::encode_payload(&checksums, &mut bytes);
        MessageResult(bytes.into())
    }
}

impl Handler<Merge> for Replicator {
    type Result = ();

    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        let Ok(checksums) = native::decode_payload::<Checksums>(&merge.state) else {
            self.node.core.counters.count_drop(DropReason::Undecodable);
            return;
        };

        for (name, checksum) in checksums {
            let Some(map) = self.find(&name) else { continue };
            map.puller.postpone_repair();
            // The pull also introduces this node, which the holder may not know yet.
            if map.core.holder(&merge.from).is_none() || map.checksum() != checksum {
                map.puller.pull_later(&merge.from);
            }
        }
    }
}

impl Replication {
    /// Lists the holders with compatible types, as far as they fit into a message to a peer.
    fn list_holders(&self, peer_max_message: u64) -> Vec<Instance> {
        let peer_max_message = usize::try_from(peer_max_message).unwrap_or(usize::MAX);
        let mut free_bytes = self.core.max_page_size(peer_max_message);

        let mut instances = Vec::new();
        for (id, holder) in self.core.holders.borrow().members() {
            if holder.has_other_types {
                continue;
            }
            let size = id.name().len() + INSTANCE_OVERHEAD;
            if size > free_bytes {
                break;
            }
            free_bytes -= size;
            instances.push(Instance::from(id));
        }
        instances
    }

    /// Returns the page that a peer has requested, or `None` if this copy's history has changed since the greeting.
    fn build_page(&self, request: &Fetch, cutoffs: Cutoffs) -> Option<Fetched> {
        // Entries from an old file that arrived after the greeting must not be mistaken for confirmed entries.
        if self.core.local.contents().history.gap != request.gap {
            return None;
        }

        let peer_max_message = usize::try_from(request.max_message).unwrap_or(usize::MAX);
        let max_bytes = self.core.max_page_size(peer_max_message);
        let after = request.after.as_deref();
        let mut page = self.core.local.update(|contents, _| {
            contents.page_within(request.since, cutoffs, &request.digest, after, max_bytes)
        });

        // A single write may exceed the page size, as long as the response fits into a message.
        let max_message = peer_max_message.min(self.core.node.shared.max_message());
        let original_len = page.writes.len();
        page.writes.retain(|write| {
            let response_size = write.size() + write.key().len() + MESSAGE_OVERHEAD;
            write.size() <= max_bytes || response_size <= max_message
        });
        let oversized = u16::try_from(original_len - page.writes.len()).unwrap_or(u16::MAX);
        Some(Fetched { page, oversized })
    }

    fn confirms_when_saved(&self) -> bool {
        self.core.local.options.confirms_when_saved && self.saver.has_file()
    }

    /// Returns `receipt` once the map is saved. A node whose disk fails appears unresponsive instead, so that
    /// its peers stop waiting for it.
    pub(super) async fn when_saved(&self, receipt: Receipt) -> Receipt {
        let is_merged = matches!(receipt, Receipt::Merged | Receipt::MergedButLeaving);
        if !is_merged {
            return receipt;
        }

        let save_error = self.saver.wait_until_saved(after(STALL_TIMEOUT)).await;
        if save_error.is_some() { Receipt::Refused(MissingReason::Timeout) } else { receipt }
    }

    fn checksum(&self) -> u64 {
        self.core.local.update(|contents, _| contents.map.checksum())
    }

    /// Checks that the peer `from`, which has sent writes for this map, uses compatible key and value types.
    /// If so, tracks the peer as a holder.
    fn check_writer(&self, from: &NodeId, fingerprint: u32) -> Result<(), MissingReason> {
        let has_same_types = fingerprint == self.core.local.fingerprint;
        let is_compatible = if has_same_types {
            Some(true)
        } else {
            self.core.holders.borrow().are_types_compatible(fingerprint)
        };

        match is_compatible {
            Some(true) => {
                self.core.track_holder(from);
                Ok(())
            }
            Some(false) => {
                self.core.node.core.counters.count_drop(DropReason::Undecodable);
                Err(MissingReason::OtherTypes)
            }
            // The peer's types are unknown. The pull compares them and fetches the writes, so the refusal is temporary.
            None => {
                self.puller.pull_later(from);
                Err(MissingReason::Timeout)
            }
        }
    }

    /// Fetches all missing writes from a peer. Called when that peer sends `Confirm`.
    async fn take_over(&self, from: &NodeId) -> Receipt {
        let Some(result) = self.core.unless_closed(self.puller.pull(from)).await else {
            return Receipt::NotOpen;
        };
        match result {
            Ok(()) if self.core.local.is_ending() => Receipt::MergedButLeaving,
            Ok(()) => Receipt::Merged,
            Err(PullError::Refused(reason)) => Receipt::Refused(reason),
            Err(PullError::OtherTypes { .. }) => Receipt::Refused(MissingReason::OtherTypes),
            Err(PullError::Endless) => Receipt::Refused(MissingReason::Full),
            Err(PullError::NotOpen | PullError::Interrupted | PullError::Ask(_)) => {
                Receipt::Refused(MissingReason::Timeout)
            }
        }
    }
}
