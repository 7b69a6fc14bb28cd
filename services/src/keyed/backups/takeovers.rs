//! The recoveries that a host has in progress, and their claims to the other stores.
//!
//! One claim is in flight to each store, and applies to many slots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix_memberlist::{AskError, Cause, Cluster, NotSent};

use super::client::StoreClient;
use super::history::writer_id;
use super::messages::{Claim, Claimed};
use super::recovery::{KnownStores, Progress, Recovery};
use super::store::{SharedStore, Store};
use crate::keyed::clock::{self, TICK_INTERVAL};
use crate::keyed::reporting::reporter::Reporter;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::offers::Hosts;
use crate::placement::stores::ListedStore;

#[derive(Default)]
pub(crate) struct Takeovers {
    recoveries: BTreeMap<Slot, Recovery>,
    /// The stores that must not get a claim now.
    pending_claims: BTreeMap<HostId, PendingClaim>,
    /// The slots that have a local copy but belong to a host without a store, each with the time since when.
    orphaned_since: BTreeMap<Slot, Instant>,
}

enum PendingClaim {
    InFlight,
    Failed { retry_at: Instant },
}

/// A store, and its response to a claim.
pub(crate) type ClaimResponse = (HostId, Result<Claimed, AskError>);

impl Takeovers {
    pub(crate) fn are_in_progress(&self) -> bool {
        !self.recoveries.is_empty() || !self.pending_claims.is_empty()
    }

    /// Ends the recoveries of all slots that are not `wanted`, and allows the retries that are due.
    pub(crate) fn retain(&mut self, wanted: &BTreeSet<Slot>, now: Instant) {
        self.recoveries.retain(|slot, _| wanted.contains(slot));
        self.pending_claims.retain(|_, claim| match claim {
            PendingClaim::InFlight => true,
            PendingClaim::Failed { retry_at } => now < *retry_at,
        });
    }

    /// Begins or continues the recovery of a slot.
    pub(crate) fn advance(
        &mut self,
        store: &mut Store,
        slot: Slot,
        known_stores: &KnownStores<'_>,
        is_handed_off: bool,
        now: Instant,
    ) -> Progress {
        let recovery = self
            .recoveries
            .entry(slot)
            .or_insert_with(|| Recovery::new(slot, known_stores.local_writer, store, now));
        let progress = recovery.advance(store, known_stores, is_handed_off, now);
        if matches!(progress, Progress::Done { .. }) {
            self.recoveries.remove(&slot);
        }
        progress
    }

    /// Returns the request for a claim, unless the store must not get one now.
    pub(crate) fn send(
        &mut self,
        node: &Cluster,
        store: &ListedStore,
        claim: Claim,
    ) -> Option<impl Future<Output = ClaimResponse> + use<>> {
        if self.pending_claims.contains_key(&store.id) {
            return None;
        }

        let client = StoreClient::new(node, store);
        let id = store.id.clone();
        self.pending_claims.insert(id.clone(), PendingClaim::InFlight);
        Some(async move { (id, client.claim(claim).await) })
    }

    pub(crate) fn receive(
        &mut self,
        shared_store: &SharedStore,
        (id, response): ClaimResponse,
        reporter: &mut Reporter,
    ) {
        let now = clock::now();
        match response {
            Ok(claimed) => {
                self.pending_claims.remove(&id);
                self.record_reports(&mut shared_store.lock(), &id, claimed, now);
            }
            Err(error) => {
                let is_unanswered = matches!(
                    error,
                    AskError::Timeout
                        | AskError::NotSent(NotSent::Never(Cause::Expired))
                        | AskError::Reply(_)
                );
                if is_unanswered && !self.recoveries.is_empty() {
                    let cause = format_args!("{} does not respond: {error}", id.node());
                    reporter.warn("keyed actors are waiting for their states", &cause);
                }
                self.pending_claims.insert(id, PendingClaim::Failed { retry_at: now + TICK_INTERVAL });
            }
        }
    }

    /// Passes a store's response to the recoveries that have asked for it.
    fn record_reports(&mut self, store: &mut Store, sender: &HostId, claimed: Claimed, now: Instant) {
        let formats = store.intern_all(claimed.formats);
        for (slot, report, copy) in claimed.slots {
            if let Some(recovery) = self.recoveries.get_mut(&slot)
                && recovery.is_answered_by(&report)
            {
                let copy = copy.map(|copy| formats.unpack_copy(copy, now));
                recovery.record_response(sender, report, copy);
            }
        }
    }

    /// Drops the copies whose slots a host without a store has served for `limit`, because they are outdated. Returns
    /// the number of their states, without the backups of owners that count the same states.
    pub(crate) fn discard_orphans(
        &mut self,
        shared_store: &SharedStore,
        orphans: &[Slot],
        hosts: &Hosts,
        limit: Duration,
        now: Instant,
    ) -> usize {
        let previous = std::mem::take(&mut self.orphaned_since);
        let mut discarded_states = 0;
        for &slot in orphans {
            if !shared_store.lock().has_states(slot) {
                continue;
            }

            let since = previous.get(&slot).copied().unwrap_or(now);
            if now < since + limit {
                self.orphaned_since.insert(slot, since);
                continue;
            }

            let mut store = shared_store.lock();
            let writer = store.describe(slot).history.last().epoch.writer;
            let is_counted_by_owner =
                !store.owns(slot) && hosts.stores.iter().any(|store| writer_id(&store.id) == writer);
            let states = store.discard(slot);
            if !is_counted_by_owner {
                discarded_states += states;
            }
        }
        discarded_states
    }
}
