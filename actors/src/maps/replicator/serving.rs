//! Replicator's handlers for messages from peers.

use std::rc::Rc;

use actix::{Context, Handler, MessageResult, ResponseActFuture, fut};
use memberlist_protocol::internal::sort_by_key;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::Write;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::wire::native;

use super::Replicator;
use super::holders::STALL_TIMEOUT;
use super::legacy::{Changes, HandOver, Pull, Pulled};
use super::replication::Replication;
use super::transfer::PullError;
use super::wire::{
    Announce, Checksums, Confirm, Fetch, Fetched, GetLimits, Greet, Greeting, Instance, Limits, LookUp, Push,
    Receipt,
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
const MAX_LOOKED_UP: usize = 2;

impl Replicator {
    pub(super) fn on_greet(&self, greet: Greet) -> Option<Greeting> {
        let (map, from, peer) = (self.find(&greet.name)?, greet.from.id(), greet.profile);
        let is_compatible = map.learn_profile(&from, &peer).is_none();
        let profile = map.profile();
        if let Some(mut holder) = map.holder(&from) {
            holder.set_synced(peer.is_synced);
            holder.needs_sync_notice |= !profile.is_synced;
        }
        if is_compatible && profile.history.yields_to(&peer.history, map.replica.retention()).is_some() {
            map.pull_later(&from);
        }
        let since = profile.expired_before.max(peer.expired_before);
        let checksum = map.replica.contents().checksum_within(since, Cutoffs::default());
        let mut holders = Vec::new();
        if greet.wants_holders {
            let mut room = map.page_size(usize::try_from(peer.max_message).unwrap_or(usize::MAX));
            for (id, _) in map
                .holders
                .borrow()
                .all
                .iter()
                .filter(|(_, holder)| holder.is_member() && !holder.has_other_types)
            {
                let Some(rest) = room.checked_sub(id.name().len() + INSTANCE_OVERHEAD) else { break };
                room = rest;
                holders.push(Instance::from(id));
            }
        }
        Some(Greeting { profile, checksum, holders })
    }

    pub(super) fn on_announce(&self, from: &NodeId, msg: &Announce) {
        let Some(map) = self.find(&msg.name) else { return };
        if let Some(mut holder) = map.learn(from) {
            holder.set_opening(msg.opening, map.log_end());
        }
        let is_greeter = map.holders.borrow().is_one_of(GREETER_COUNT, &self.node.shared.core);
        if is_greeter {
            map.pull_later(from);
        }
    }

    pub(super) fn on_fetch(
        &self,
        fetch: Fetch,
        cutoffs: Cutoffs,
    ) -> ResponseActFuture<Self, Option<Fetched>> {
        let map = self.find(&fetch.name).filter(|map| map.replica.number == fetch.opening);
        self.answer_with_page(map, move |map| {
            let (map, max_message) = (map?, usize::try_from(fetch.max_message).unwrap_or(usize::MAX));
            let (after, max_bytes) = (fetch.after.as_deref(), map.page_size(max_message));
            // Provisional entries that arrived after the greeting must not be mistaken for confirmed entries.
            if map.replica.contents().history.gap != fetch.gap {
                return None;
            }
            let mut page = map.replica.update(|contents, _| {
                contents.page_within(fetch.since, cutoffs, &fetch.digest, after, max_bytes)
            });
            let (count, max_entry) = (page.writes.len(), max_message.min(map.node.shared.max_message()));
            page.writes.retain(|write| {
                write.size() + write.key().len() + MESSAGE_OVERHEAD <= max_entry || write.size() <= max_bytes
            });
            Some(Fetched { oversized: u16::try_from(count - page.writes.len()).unwrap_or(u16::MAX), page })
        })
    }

    /// Merges a peer's writes. Also returns the map if the receipt must wait until the writes are saved.
    pub(super) fn on_push(&self, push: Push) -> (Receipt, Option<Rc<Replication>>) {
        let (Some(map), from) = (self.find(&push.name), push.from.id()) else {
            return (Receipt::NotOpen, None);
        };
        let receipt = match map.accepts_types(&from, push.fingerprint) {
            Ok(()) => {
                map.merge_pushed(&from, push.writes).refusal().map_or(Receipt::Merged, Receipt::Refused)
            }
            Err(reason) => Receipt::Refused(reason),
        };
        (receipt, Some(map).filter(|map| map.confirms_when_saved()))
    }

    pub(super) fn on_look_up(&self, request: &LookUp) -> Option<Vec<Write>> {
        let (map, keys) = (
            self.find(&request.name).filter(|map| map.is_filled())?,
            request.keys.iter().take(MAX_LOOKED_UP),
        );
        Some(map.replica.peek(|map| keys.filter_map(|key| map.get(key)).collect()))
    }

    pub(super) fn on_confirm(&self, confirm: Confirm) -> ResponseActFuture<Self, Receipt> {
        let map = self.find(&confirm.name);
        Box::pin(fut::wrap_future(async move {
            let Some(map) = map else { return Receipt::NotOpen };
            let receipt = map.take_over(&confirm.from.id()).await;
            if map.confirms_when_saved() { map.when_saved(receipt).await } else { receipt }
        }))
    }

    pub(super) fn on_get_limits(&self, request: &GetLimits) -> Option<Limits> {
        self.find(&request.name).filter(|map| map.is_filled()).map(|map| map.limits())
    }

    pub(super) fn on_changes(&self, from: &NodeId, msg: Changes) {
        for changes in msg.0 {
            if let Some(map) = self.find(&changes.name)
                && map.accepts_types(from, changes.fingerprint).is_ok()
            {
                map.merge_pushed(from, changes.writes);
            }
        }
    }

    pub(super) fn on_pull(&self, from: Option<NodeId>, pull: Pull) -> ResponseActFuture<Self, Pulled> {
        // Version 0.1.2 pulls only from the first holder that responds. So a copy must not serve pages while
        // it is still being filled.
        let map = self.find(&pull.name).filter(|map| map.replica.is_open());
        self.answer_with_page(map, move |map| {
            let Some(map) = map else { return Pulled::Unknown };
            let replica = &map.replica;
            if let Some(why) = replica.mismatch(&pull.types) {
                return Pulled::OtherTypes(replica.fingerprint, why);
            }
            from.inspect(|from| drop(map.learn(from)));
            let page = replica.update(|contents, _| {
                let since = contents.history.gap.map_or(0, |gap| gap.provisional_before);
                contents.page_within(
                    since,
                    Cutoffs::default(),
                    &pull.digest,
                    pull.after.as_deref(),
                    map.page_size(usize::MAX),
                )
            });
            Pulled::Page(replica.fingerprint, page)
        })
    }

    pub(super) fn on_hand_over(&self, from: NodeId, msg: &HandOver) -> ResponseActFuture<Self, Vec<String>> {
        let mut maps: Vec<_> =
            msg.0.iter().filter_map(|(name, checksum)| Some((self.find(name)?, *checksum))).collect();
        sort_by_key(&mut maps, |(map, _)| map.replica.number);
        maps.dedup_by_key(|(map, _)| map.replica.number);
        Box::pin(fut::wrap_future(async move {
            let mut taken = Vec::new();
            for (map, checksum) in maps {
                if map.checksum() == checksum || map.take_over(&from).await == Receipt::Merged {
                    taken.push(map);
                }
            }
            // If this node is also leaving, it may already have handed off its own copy.
            taken.iter().filter(|map| !map.replica.is_ending()).map(|map| map.name()).collect()
        }))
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
        let open = self.maps().into_iter().filter(|map| map.replica.is_open());
        let checksums: Checksums = open.map(|map| (map.name(), map.checksum())).collect();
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
            return self.node.core.counters.drop(DropReason::Undecodable);
        };
        for (name, checksum) in checksums {
            let Some(map) = self.find(&name) else { continue };
            map.next_repair.set(after(self.node.core.config.push_pull_interval));
            // The pull also introduces this node, which the holder may not know yet.
            if map.holder(&merge.from).is_none() || map.checksum() != checksum {
                map.pull_later(&merge.from);
            }
        }
    }
}

impl Replicator {
    /// Builds the response to a peer's request for a page of map entries. Each page takes milliseconds to
    /// build, and many requests may be pending. Pages are therefore built one at a time, and the node's other
    /// actors can run between pages.
    fn answer_with_page<T>(
        &self,
        map: Option<Rc<Replication>>,
        answer: impl FnOnce(Option<&Replication>) -> T + 'static,
    ) -> ResponseActFuture<Self, T> {
        let pages = self.pages.clone();
        Box::pin(fut::wrap_future(async move {
            let _turn = pages.lock().await;
            tokio::task::yield_now().await;
            answer(map.as_deref().filter(|map| !map.replica.status.borrow().is_closed))
        }))
    }
}

impl Replication {
    fn confirms_when_saved(&self) -> bool {
        self.replica.options.confirms_when_saved && self.file.get().is_some()
    }

    /// Returns `receipt` once the map is saved. A node whose disk fails appears unresponsive instead, so that
    /// its peers stop waiting for it.
    pub(super) async fn when_saved(&self, receipt: Receipt) -> Receipt {
        let is_merged = matches!(receipt, Receipt::Merged | Receipt::MergedButLeaving);
        if is_merged && self.wait_until_saved(after(STALL_TIMEOUT)).await.is_some() {
            return Receipt::Refused(MissingReason::Timeout);
        }
        receipt
    }

    fn checksum(&self) -> u64 {
        self.replica.update(|contents, _| contents.map.checksum())
    }

    /// Checks that the peer `from`, which has sent writes for this map, uses compatible key and value types.
    fn accepts_types(&self, from: &NodeId, fingerprint: u32) -> Result<(), MissingReason> {
        let is_same = fingerprint == self.replica.fingerprint;
        let is_compatible =
            if is_same { Some(true) } else { self.holders.borrow().are_types_compatible(fingerprint) };
        match is_compatible {
            Some(true) => {
                drop(self.learn(from));
                Ok(())
            }
            Some(false) => {
                self.node.core.counters.drop(DropReason::Undecodable);
                Err(MissingReason::OtherTypes)
            }
            // The pull compares the types and fetches the writes.
            None => {
                self.pull_later(from);
                Err(MissingReason::Timeout)
            }
        }
    }

    /// Fetches all missing writes from a peer. Called when that peer sends `Confirm` or `HandOver`.
    async fn take_over(&self, from: &NodeId) -> Receipt {
        match self.unless_closed(self.pull(from)).await {
            None => Receipt::NotOpen,
            Some(Ok(())) if self.replica.is_ending() => Receipt::MergedButLeaving,
            Some(Ok(())) => Receipt::Merged,
            Some(Err(PullError::Refused(reason))) => Receipt::Refused(reason),
            Some(Err(PullError::OtherTypes { .. })) => Receipt::Refused(MissingReason::OtherTypes),
            Some(Err(PullError::Endless)) => Receipt::Refused(MissingReason::Full),
            Some(Err(PullError::NotOpen | PullError::Interrupted | PullError::Ask(_))) => {
                Receipt::Refused(MissingReason::Timeout)
            }
        }
    }
}
