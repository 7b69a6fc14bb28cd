//! The keys that a slot's new owner cannot serve yet, because their actors still run on an earlier owner.
//!
//! The new owner polls each straggler's host with [`Collect`] requests. Each response carries the straggler's latest
//! change, and the next request carries the [`Receipt`] for that change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use actix_memberlist::{AskError, Cluster};

use super::late_state::{Collect, Collected, LateChange, Receipt};
use super::{SlotKey, of_slot};
use crate::keyed::backups::history::Version;
use crate::keyed::backups::store::{SharedStore, Store};
use crate::keyed::clock::TICK_INTERVAL;
use crate::keyed::handoff::protocol::{NO_HANDLER, RELEASE_TIMEOUT, TRANSFER_TIMEOUT};
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

/// A key whose actor still runs on an earlier owner of its slot.
struct Awaited {
    host: HostId,
    /// In fenced placement, the actor has certainly stopped when this lease store version is *in full effect*: all
    /// leases of earlier versions have expired.
    until: u64,
    /// The receipt for the next request.
    receipt: Receipt,
    /// The first and the last collected change that wait for their backup. The last alone would never be
    /// acknowledged while changes arrive faster than backups.
    unacknowledged: Vec<WrittenChange>,
    /// The version of the first collected change, which stands in for the base of a key that had no state yet.
    first_version: Option<Version>,
}

/// A collected change that is in the local store.
struct WrittenChange {
    /// The number that the straggler has given to the change.
    number: u64,
    /// The version that the store has given to the change.
    version: Version,
}

impl Awaited {
    /// Issues the receipt for the latest change that has got its backup. Returns `false` if there is no such change.
    fn update_receipt(&mut self, slot: Slot, shared_store: &SharedStore) -> bool {
        let has_backup = |change: &WrittenChange| shared_store.lock().is_acknowledged(slot, change.version);
        let Some(latest) = self.unacknowledged.iter().rposition(has_backup) else { return false };

        self.receipt = Receipt::Stored(self.unacknowledged[latest].number);
        self.unacknowledged.drain(..=latest);
        true
    }
}

/// The requests to one host that has stragglers.
#[derive(Default)]
struct Collection {
    is_in_flight: bool,
    /// When the next request is due, or `None` if it is due immediately.
    next_request: Option<Instant>,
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
    keys: BTreeMap<SlotKey, Awaited>,
    collections: BTreeMap<HostId, Collection>,
}

impl AwaitedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.collections.is_empty()
    }

    pub(super) fn host_of(&self, key: &SlotKey) -> Option<&HostId> {
        self.keys.get(key).map(|awaited| &awaited.host)
    }

    pub(super) fn of_slot(&self, slot: Slot) -> impl Iterator<Item = (Arc<str>, HostId)> {
        of_slot(&self.keys, slot).map(|(key, awaited)| (key.clone(), awaited.host.clone()))
    }

    pub(crate) fn awaits_backup(&self) -> bool {
        self.keys.values().any(|awaited| !awaited.unacknowledged.is_empty())
    }

    /// Waits for the actor of `key` on `host`, at most until lease store version `until` is in full effect.
    pub(crate) fn wait_for(&mut self, key: SlotKey, host: HostId, until: u64) {
        if self.host_of(&key) == Some(&host) {
            return;
        }

        self.ask_again(&host);
        let awaited = Awaited {
            host,
            until,
            receipt: Receipt::Nothing,
            unacknowledged: Vec::new(),
            first_version: None,
        };
        self.keys.insert(key, awaited);
    }

    /// Makes the next request to `host` due immediately.
    pub(crate) fn ask_again(&mut self, host: &HostId) {
        if let Some(collection) = self.collections.get_mut(host) {
            collection.next_request = None;
        }
    }

    pub(crate) fn remove(&mut self, key: &SlotKey) {
        self.keys.remove(key);
    }

    /// Returns the next request for each host that has awaited keys, and forgets the other hosts. First issues the
    /// receipts for the changes that have got their backups, which makes those requests due immediately.
    pub(crate) fn requests(&mut self, shared_store: Option<&SharedStore>) -> BTreeMap<HostId, Collect> {
        let mut requests = BTreeMap::new();
        for (SlotKey { slot, key }, awaited) in &mut self.keys {
            let has_new_receipt = match shared_store {
                Some(shared_store) => awaited.update_receipt(*slot, shared_store),
                None => false,
            };
            let collection = self.collections.entry(awaited.host.clone()).or_default();
            if has_new_receipt {
                collection.next_request = None;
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
        if collection.is_in_flight || collection.next_request.is_some_and(|due| now < due) {
            return None;
        }
        let peer = peer_of(node, &host)?;

        collection.is_in_flight = true;
        collection.next_request = Some(now + TICK_INTERVAL);
        Some(async move {
            let result = peer.ask(&request, RELEASE_TIMEOUT).await;
            CollectResponse { host, request, result }
        })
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

        let keys = keys.into_iter().map(|(key, _)| SlotKey { slot: slot_of(&key), key });
        keys.zip(collected).filter(|(key, _)| self.host_of(key) == Some(&host)).collect()
    }

    pub(crate) fn is_responding(&self, host: &HostId, now: Instant) -> bool {
        let last_response = self.collections.get(host).and_then(|collection| collection.last_response);
        last_response.is_some_and(|responded_at| now < responded_at + TRANSFER_TIMEOUT)
    }

    /// Returns the keys whose actors on `host` have stopped, given that the placement `version` is in full effect.
    pub(crate) fn stopped_on(&self, host: &HostId, version: u64) -> Vec<SlotKey> {
        let stopped =
            self.keys.iter().filter(|(_, awaited)| awaited.host == *host && awaited.until <= version);
        stopped.map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether `key` is awaited, and `change` has no receipt yet.
    pub(crate) fn is_new(&self, key: &SlotKey, change: &LateChange) -> bool {
        self.keys.get(key).is_some_and(|awaited| awaited.receipt != Receipt::Stored(change.number))
    }

    pub(crate) fn set_receipt(&mut self, key: &SlotKey, receipt: Receipt) {
        let Some(awaited) = self.keys.get_mut(key) else { return };
        awaited.receipt = receipt;
        let host = awaited.host.clone();
        self.ask_again(&host);
    }

    /// Writes a collected change to the store. The receipt follows when the change has a backup.
    pub(crate) fn write(&mut self, store: &mut Store, slot_key: &SlotKey, change: LateChange, now: Instant) {
        let Some(awaited) = self.keys.get_mut(slot_key) else { return };
        let SlotKey { slot, key } = slot_key;
        if !store.owns(*slot) {
            return;
        }

        let number = change.number;
        let base = change.base.or(awaited.first_version);
        let state = change.into_state(now);
        match store.write_late(*slot, key, base, state, now) {
            Ok(version) => {
                awaited.first_version.get_or_insert(version);
                // Keep the first waiting change, and replace the last.
                awaited.unacknowledged.truncate(1);
                awaited.unacknowledged.push(WrittenChange { number, version });
            }
            Err(_) => self.set_receipt(slot_key, Receipt::Rejected),
        }
    }
}
