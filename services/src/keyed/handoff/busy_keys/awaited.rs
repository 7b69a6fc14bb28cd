//! The new owner's side: the keys whose actors still run on an earlier owner of their slot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use actix_memberlist::{AskError, Cluster};

use super::late_state::{Collect, Collected, LateChange, Receipt};
use super::{SlotKey, of_slot};
use crate::keyed::backups::history::Version;
use crate::keyed::backups::store::{Copies, Store};
use crate::keyed::clock::TICK_INTERVAL;
use crate::keyed::handoff::protocol::{NO_HANDLER, RELEASE_TIMEOUT, TRANSFER_TIMEOUT};
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

/// A key whose actor still runs on an earlier owner of its slot.
struct Awaited {
    host: HostId,
    /// In fenced placement, the actor has certainly stopped when this lease store version is in full effect.
    until: u64,
    receipt: Receipt,
    /// The first and the last collected change that wait for their backup, each with its number and its version in
    /// the store. The last alone would never be acknowledged while changes arrive faster than backups.
    unacknowledged: Vec<(u64, Version)>,
    /// The version of the first collected change, which stands in for the base of a key that had no state yet.
    first: Option<Version>,
}

/// The requests to one host that has stragglers.
#[derive(Default)]
struct Collection {
    is_in_flight: bool,
    next: Option<Instant>,
    last_response: Option<Instant>,
}

/// The response of a host to the request for its busy keys.
pub(crate) struct CollectResponse {
    host: HostId,
    request: Collect,
    result: Result<Vec<Collected>, AskError>,
}

#[derive(Default)]
pub(crate) struct AwaitedKeys {
    all: BTreeMap<SlotKey, Awaited>,
    collections: BTreeMap<HostId, Collection>,
}

impl AwaitedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.collections.is_empty()
    }

    pub(super) fn host_of(&self, key: &SlotKey) -> Option<&HostId> {
        self.all.get(key).map(|awaited| &awaited.host)
    }

    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = (Arc<str>, HostId)> {
        of_slot(&self.all, slot).map(|(key, awaited)| (key.clone(), awaited.host.clone()))
    }

    pub(crate) fn awaits_backup(&self) -> bool {
        self.all.values().any(|awaited| !awaited.unacknowledged.is_empty())
    }

    pub(crate) fn wait_for(&mut self, key: SlotKey, host: HostId, until: u64) {
        if self.all.get(&key).is_none_or(|known| known.host != host) {
            self.ask_again(&host);
            self.all.insert(
                key,
                Awaited { host, until, receipt: Receipt::Nothing, unacknowledged: Vec::new(), first: None },
            );
        }
    }

    pub(crate) fn ask_again(&mut self, host: &HostId) {
        self.collections.get_mut(host).into_iter().for_each(|collection| collection.next = None);
    }

    pub(crate) fn remove(&mut self, key: &SlotKey) {
        self.all.remove(key);
    }

    /// Returns the next request for each host that has awaited keys.
    pub(crate) fn requests(&mut self, copies: Option<&Copies>) -> BTreeMap<HostId, Collect> {
        let mut requests = BTreeMap::new();
        for ((slot, key), awaited) in &mut self.all {
            let is_safe =
                |version| copies.is_some_and(|copies| copies.lock().is_acknowledged(*slot, version));
            let collection = self.collections.entry(awaited.host.clone()).or_default();
            if let Some(latest) = awaited.unacknowledged.iter().rposition(|(_, version)| is_safe(*version)) {
                let (number, _) = awaited.unacknowledged[latest];
                awaited.unacknowledged.drain(..=latest);
                awaited.receipt = Receipt::Stored(number);
                collection.next = None;
            }
            let Collect(keys) = requests.entry(awaited.host.clone()).or_insert_with(|| Collect(Vec::new()));
            keys.push((key.clone(), awaited.receipt));
        }

        self.collections.retain(|host, collection| collection.is_in_flight || requests.contains_key(host));
        requests
    }

    /// Returns the future that sends `request`, if a request to `host` is due.
    pub(crate) fn send(
        &mut self,
        node: &Cluster,
        host: HostId,
        request: Collect,
        now: Instant,
    ) -> Option<impl Future<Output = CollectResponse> + use<>> {
        let collection = self.collections.entry(host.clone()).or_default();
        let is_due = !collection.is_in_flight && collection.next.is_none_or(|at| at <= now);
        let peer = peer_of(node, &host).filter(|_| is_due)?;

        collection.is_in_flight = true;
        collection.next = Some(now + TICK_INTERVAL);
        Some(
            async move { CollectResponse { result: peer.ask(&request, RELEASE_TIMEOUT).await, host, request } },
        )
    }

    /// Returns what a response reports about the keys that are still awaited from its host.
    pub(crate) fn receive(&mut self, response: CollectResponse, now: Instant) -> Vec<(SlotKey, Collected)> {
        let CollectResponse { host, request: Collect(keys), result } = response;
        let collection = self.collections.entry(host.clone()).or_default();
        collection.is_in_flight = false;
        let collected = match result {
            Ok(collected) => collected,
            // The node is running, but the host and all its actors have stopped.
            Err(NO_HANDLER) => keys.iter().map(|_| Collected::Gone).collect(),
            Err(error) => {
                tracing::debug!(?host, %error, "previous owner did not report its busy keys");
                return Vec::new();
            }
        };
        collection.last_response = Some(now);

        let keys = keys.into_iter().map(|(key, _)| (slot_of(&key), key));
        keys.zip(collected).filter(|(key, _)| self.host_of(key) == Some(&host)).collect()
    }

    pub(crate) fn is_responding(&self, host: &HostId, now: Instant) -> bool {
        let last_response = self.collections.get(host).and_then(|collection| collection.last_response);
        last_response.is_some_and(|at| now < at + TRANSFER_TIMEOUT)
    }

    /// Returns the keys whose actors on `host` have stopped, given that placement version `passed` is in full effect.
    pub(crate) fn stopped_on(&self, host: &HostId, passed: u64) -> Vec<SlotKey> {
        let stopped = self.all.iter().filter(|(_, awaited)| awaited.host == *host && awaited.until <= passed);
        stopped.map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn is_new(&self, key: &SlotKey, change: &LateChange) -> bool {
        self.all.get(key).is_some_and(|awaited| awaited.receipt != Receipt::Stored(change.number))
    }

    pub(crate) fn set_receipt(&mut self, key: &SlotKey, receipt: Receipt) {
        let Some(awaited) = self.all.get_mut(key) else { return };
        awaited.receipt = receipt;
        let host = awaited.host.clone();
        self.ask_again(&host);
    }

    /// Writes a collected change to the store. The receipt follows when the change has a backup.
    pub(crate) fn write(&mut self, store: &mut Store, key: &SlotKey, change: LateChange, now: Instant) {
        let Some(awaited) = self.all.get_mut(key).filter(|_| store.owns(key.0)) else { return };
        let number = change.number;
        let base = change.base.or(awaited.first);
        match store.write_late((key.0, &key.1), base, change.into_state(now), now) {
            Ok(version) => {
                awaited.first.get_or_insert(version);
                awaited.unacknowledged.truncate(1);
                awaited.unacknowledged.push((number, version));
            }
            Err(_) => self.set_receipt(key, Receipt::Rejected),
        }
    }
}
