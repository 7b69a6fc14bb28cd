//! Makes sure that a leaving store takes no last copy with it.
//!
//! Usually the owners move their backups away, and retire the copies here. But an owner may have crashed, and its
//! successor may wait for a lease. So the leaving store asks the staying stores what they have, and deposits the rest
//! with them. Whatever remains unconfirmed at the end of the leave is counted as lost.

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
    writer: u32,
    first_asked: Instant,
    /// When the store is asked again, or `None` while a request is in flight.
    next_request: Option<Instant>,
    /// The slots of the deposit in flight.
    deposited: BTreeSet<Slot>,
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

    pub(crate) fn follow_hosts(&mut self, hosts: &Hosts, me: &HostId, now: Instant) {
        let mut before = std::mem::take(&mut self.stores);
        for listed in hosts.other_stores(me).filter(|store| !store.is_closing) {
            let staying = before.remove(&listed.id).unwrap_or_else(|| StayingStore {
                listed: listed.clone(),
                writer: writer_id(&listed.id),
                first_asked: now,
                next_request: Some(now),
                deposited: BTreeSet::new(),
                reports: BTreeMap::new(),
            });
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
        let mut requests = Vec::new();
        if self.is_finished || self.stores.values().all(|staying| staying.next_request.is_none()) {
            return requests;
        }

        let unconfirmed: Vec<_> = self.unconfirmed(store).collect();
        let mut deposits = self.prepare_deposits(store, &unconfirmed, now);
        for (id, staying) in self.stores.iter_mut().filter(|_| !unconfirmed.is_empty()) {
            let deposit = deposits.remove(id);
            if staying.next_request.take_if(|at| *at <= now || deposit.is_some()).is_none() {
                continue;
            }

            // A response may omit the last slots, so the unknown ones come first.
            let mut slots = unconfirmed.clone();
            slots.sort_by_key(|slot| staying.reports.contains_key(slot));
            let client = StoreClient::new(node, &staying.listed);
            let id = id.clone();
            requests.push(async move {
                if let Some(deposit) = deposit
                    && let Err(error) = client.back_up(deposit.message).await
                {
                    return (id, Err(error));
                }
                (id, client.claim(Claim::inquiry(slots, false)).await)
            });
        }
        requests
    }

    pub(crate) fn receive(&mut self, (id, response): ClaimResponse, now: Instant) {
        let Some(staying) = self.stores.get_mut(&id) else { return };
        staying.next_request = Some(now + TICK_INTERVAL);
        staying.deposited.clear();
        match response {
            Ok(claimed) => {
                staying.reports.extend(claimed.slots.into_iter().map(|(slot, report, _)| (slot, report)))
            }
            // The store may have crashed with what it has reported.
            Err(_) => staying.reports.clear(),
        }
    }

    /// Returns the number of changed states that no staying store has confirmed. Further calls return 0.
    pub(crate) fn finish(&mut self, store: &Store) -> usize {
        if std::mem::replace(&mut self.is_finished, true) {
            return 0;
        }
        self.unconfirmed(store).map(|slot| store.changed_states(slot)).sum()
    }

    fn unconfirmed(&self, store: &Store) -> impl Iterator<Item = Slot> {
        // An empty copy matters too, because its slot would otherwise count as lost.
        (0..SLOTS).filter(|slot| store.has_copy(*slot) && !self.is_confirmed(store, *slot))
    }

    fn is_confirmed(&self, store: &Store, slot: Slot) -> bool {
        let own = store.describe(slot);
        let needed = if self.has_periodic_backups { &own.history } else { &own.confirmed };
        self.stores.values().any(|staying| {
            let Some(report) = staying.reports.get(&slot) else { return false };
            // The writer also has the changes that it has sent since its report.
            let has_all = staying.writer == own.history.last().epoch.writer || report.history.covers(needed);
            has_all && !report.history.is_empty() || own.is_outdated_by(&report.retired)
        })
    }

    fn prepare_deposits(&mut self, store: &Store, slots: &[Slot], now: Instant) -> BTreeMap<HostId, Batch> {
        let max_bytes = MAX_DEPOSIT_BYTES.min(store.max_slot_bytes());
        let is_being_fetched = store.last_claim.is_some_and(|at| now < at + FETCH_TIMEOUT);
        let mut deposits = BTreeMap::<_, Batch>::new();

        // An owned slot gets an ordinary backup.
        for &slot in slots.iter().filter(|slot| !store.owns(**slot)) {
            let own = store.describe(slot);
            let is_claimed = own.promised > own.history.last().epoch;
            if is_claimed && is_being_fetched
                || self.stores.values().any(|staying| staying.may_confirm(slot, now))
            {
                continue;
            }

            let has_room = |id| deposits.get(id).is_none_or(|batch: &Batch| batch.bytes < max_bytes);
            let receivers = self
                .stores
                .iter_mut()
                .filter(|(id, staying)| has_room(*id) && staying.accepts(slot, &own.history));
            let Some((id, staying)) = receivers.max_by_key(|(id, _)| weight(name_hash(id), slot)) else {
                continue;
            };
            staying.reports.remove(&slot);
            staying.deposited.insert(slot);
            store.deposit(slot, deposits.entry(id.clone()).or_default(), now);
        }
        deposits
    }
}

impl StayingStore {
    /// Returns whether a response is expected that could make a deposit of the slot unnecessary.
    fn may_confirm(&self, slot: Slot, now: Instant) -> bool {
        self.deposited.contains(&slot)
            || !self.reports.contains_key(&slot) && now < self.first_asked + REPORT_TIMEOUT
    }

    /// Returns whether the store can get a copy with `history` now, and will probably keep it.
    fn accepts(&self, slot: Slot, history: &History) -> bool {
        let Some(report) = self.reports.get(&slot).filter(|_| self.next_request.is_some()) else {
            return false;
        };
        let is_owner = !report.history.is_empty()
            && report.promised == report.history.last().epoch
            && report.promised.writer == self.writer;
        // Version 0.1.4 takes a deposit for the update of an owner.
        let is_too_late = self.listed.profile.is_none() && report.promised > history.last().epoch;
        history.covers(&report.confirmed) && !is_owner && !is_too_late
    }
}
