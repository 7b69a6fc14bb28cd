//! Makes sure that a leaving store takes no last copy with it.
//!
//! Usually the owners of the slots move their backups away, and retire the copies here. But an owner may have crashed,
//! and its successor may wait for a lease. So the leaving store asks the staying stores what they have, and sends them
//! the other copies as a *deposit*. Whatever remains unconfirmed at the end of the leave is counted as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix_memberlist::Cluster;

use super::client::StoreClient;
use super::history::{History, writer_id};
use super::messages::{Claim, Report};
use super::store::Store;
use super::store::outbox::Batch;
use super::takeovers::ClaimResponse;
use crate::keyed::clock::TICK_INTERVAL;
use crate::placement::hashing::{HostId, SLOTS, Slot, name_hash, weight};
use crate::placement::offers::Hosts;
use crate::placement::stores::ListedStore;

/// How long a deposit waits for a store that has not reported yet, and that may have the slot.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long after its last claim a new owner is expected to fetch its slots by itself.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The size at which a deposit takes no further slots.
const MAX_DEPOSIT_BYTES: usize = 1 << 20;

/// A store on another node that is not leaving.
struct StayingStore {
    listed: ListedStore,
    /// The number that identifies the store in the epochs that it begins as an owner.
    writer: u32,
    first_request: Instant,
    /// When the store is asked again, or `None` while a request is in flight.
    next_request: Option<Instant>,
    /// The slots of the deposit in flight.
    deposited: BTreeSet<Slot>,
    /// The store's descriptions of its copies.
    reports: BTreeMap<Slot, Report>,
}

pub(crate) struct Evacuation {
    stores: BTreeMap<HostId, StayingStore>,
    /// Whether callers may rely on changes that have no backup yet.
    has_periodic_backups: bool,
    is_finished: bool,
}

impl Evacuation {
    pub(crate) fn new(has_periodic_backups: bool) -> Self {
        Self { stores: BTreeMap::new(), has_periodic_backups, is_finished: false }
    }

    pub(crate) fn follow_hosts(&mut self, hosts: &Hosts, local_host: &HostId, now: Instant) {
        let mut previous_stores = std::mem::take(&mut self.stores);
        for listed in hosts.other_stores(local_host).filter(|store| !store.is_closing) {
            let staying =
                previous_stores.remove(&listed.id).unwrap_or_else(|| StayingStore::new(listed, now));
            self.stores.insert(listed.id.clone(), staying);
        }
    }

    /// Returns the requests that are due. Each deposits some copies, and then asks for all unconfirmed slots.
    pub(crate) fn advance(
        &mut self,
        node: &Cluster,
        store: &Store,
        now: Instant,
    ) -> Vec<impl Future<Output = ClaimResponse> + use<>> {
        let are_all_in_flight = self.stores.values().all(|staying| staying.next_request.is_none());
        if self.is_finished || are_all_in_flight {
            return Vec::new();
        }
        let unconfirmed: Vec<_> = self.unconfirmed(store).collect();
        if unconfirmed.is_empty() {
            return Vec::new();
        }

        let mut deposits = self.prepare_deposits(store, &unconfirmed, now);
        let mut requests = Vec::new();
        for (id, staying) in &mut self.stores {
            let deposit = deposits.remove(id);
            // Skip a store with a request in flight. A deposit does not wait until the next request is due.
            let Some(next_request) = staying.next_request else { continue };
            if deposit.is_none() && now < next_request {
                continue;
            }
            staying.next_request = None;

            // A response may omit the last slots, so the unknown ones come first.
            let mut slots = unconfirmed.clone();
            slots.sort_by_key(|slot| staying.reports.contains_key(slot));
            let client = StoreClient::new(node, &staying.listed);
            requests.push(deposit_and_inquire(id.clone(), client, deposit, slots));
        }
        requests
    }

    pub(crate) fn receive(&mut self, (id, response): ClaimResponse, now: Instant) {
        let Some(staying) = self.stores.get_mut(&id) else { return };
        staying.next_request = Some(now + TICK_INTERVAL);
        staying.deposited.clear();

        match response {
            Ok(claimed) => {
                for (slot, report, _) in claimed.slots {
                    staying.reports.insert(slot, report);
                }
            }
            // The store may have crashed with what it has reported.
            Err(_) => staying.reports.clear(),
        }
    }

    /// Returns the number of changed states that no staying store has confirmed. Further calls return 0.
    pub(crate) fn finish(&mut self, store: &Store) -> usize {
        if self.is_finished {
            return 0;
        }
        self.is_finished = true;
        self.unconfirmed(store).map(|slot| store.changed_states(slot)).sum()
    }

    fn unconfirmed(&self, store: &Store) -> impl Iterator<Item = Slot> {
        // An empty copy matters too, because its slot would otherwise count as lost.
        (0..SLOTS).filter(|slot| store.has_copy(*slot) && !self.is_confirmed(store, *slot))
    }

    /// Returns whether a staying store has reported that the local copy of the slot is no longer needed.
    fn is_confirmed(&self, store: &Store, slot: Slot) -> bool {
        let local = store.describe(slot);
        // With periodic backups, callers have also seen the changes that no backup has confirmed.
        let needed = if self.has_periodic_backups { &local.history } else { &local.confirmed };
        self.stores.values().any(|staying| {
            let Some(report) = staying.reports.get(&slot) else { return false };
            // The writer also has the changes that it has sent since its report.
            let is_writer = staying.writer == local.history.last().epoch.writer;
            let has_needed_changes =
                !report.history.is_empty() && (is_writer || report.history.covers(needed));
            has_needed_changes || local.is_outdated_by(&report.retired)
        })
    }

    /// Assigns the `slots` that need a deposit to staying stores, and records them as deposited. Returns the batch
    /// for each store.
    fn prepare_deposits(&mut self, store: &Store, slots: &[Slot], now: Instant) -> BTreeMap<HostId, Batch> {
        let max_bytes = MAX_DEPOSIT_BYTES.min(store.max_slot_bytes());
        let is_owner_fetching = store.last_claim.is_some_and(|last_claim| now < last_claim + FETCH_TIMEOUT);
        let mut deposits = BTreeMap::<HostId, Batch>::new();

        for &slot in slots {
            // An owned slot gets an ordinary backup.
            if store.owns(slot) {
                continue;
            }
            let local = store.describe(slot);
            let has_new_owner = local.promised > local.history.last().epoch;
            if has_new_owner && is_owner_fetching {
                continue;
            }
            if self.stores.values().any(|staying| staying.may_confirm(slot, now)) {
                continue;
            }

            let has_room = |id: &HostId| deposits.get(id).is_none_or(|batch| batch.bytes < max_bytes);
            // Rendezvous hashing chooses among the suitable stores, as it does for the slot's owner.
            let receiver = self
                .stores
                .iter_mut()
                .filter(|(id, staying)| has_room(id) && staying.accepts(slot, &local.history))
                .max_by_key(|(id, _)| weight(name_hash(id), slot));
            let Some((id, staying)) = receiver else { continue };

            staying.reports.remove(&slot);
            staying.deposited.insert(slot);
            let batch = deposits.entry(id.clone()).or_default();
            store.deposit(slot, batch, now);
        }
        deposits
    }
}

/// Sends the `deposit` to a store, and then asks the store to describe its copies of `slots`.
async fn deposit_and_inquire(
    id: HostId,
    client: StoreClient,
    deposit: Option<Batch>,
    slots: Vec<Slot>,
) -> ClaimResponse {
    if let Some(deposit) = deposit {
        let result = client.back_up(deposit.message).await;
        if let Err(error) = result {
            return (id, Err(error));
        }
    }

    let wants_states = false;
    let response = client.claim(Claim::inquiry(slots, wants_states)).await;
    (id, response)
}

impl StayingStore {
    fn new(listed: &ListedStore, now: Instant) -> Self {
        Self {
            listed: listed.clone(),
            writer: writer_id(&listed.id),
            first_request: now,
            next_request: Some(now),
            deposited: BTreeSet::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Returns whether a response is expected that could make a deposit of the slot unnecessary.
    fn may_confirm(&self, slot: Slot, now: Instant) -> bool {
        let awaits_report = !self.reports.contains_key(&slot) && now < self.first_request + REPORT_TIMEOUT;
        self.deposited.contains(&slot) || awaits_report
    }

    /// Returns whether the store can get a copy with `history` now, and will probably keep it.
    fn accepts(&self, slot: Slot, history: &History) -> bool {
        let is_in_flight = self.next_request.is_none();
        if is_in_flight {
            return false;
        }
        let Some(report) = self.reports.get(&slot) else { return false };

        // A store that owns the slot refuses deposits.
        let is_owner = !report.history.is_empty()
            && report.promised == report.history.last().epoch
            && report.promised.writer == self.writer;
        history.covers(&report.confirmed) && !is_owner
    }
}
