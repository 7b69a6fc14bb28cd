//! The recoveries that a host has in progress, and their claims to the other stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix_memberlist::{AskError, Cluster};

use super::client::StoreClient;
use super::messages::{Claim, Claimed};
use super::recovery::{Progress, Recovery, Surroundings};
use super::store::{Copies, Store};
use crate::keyed::clock::{self, TICK_INTERVAL};
use crate::keyed::reporting::reporter::Reporter;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::stores::ListedStore;

#[derive(Default)]
pub(crate) struct Takeovers {
    recoveries: BTreeMap<Slot, Recovery>,
    /// The stores that must not get a claim now. The value is `None` while a claim is in flight, and otherwise
    /// the time of the retry.
    asked: BTreeMap<HostId, Option<Instant>>,
    /// The slots that a host without a store has requested, and whose states this host must recover first.
    pub(crate) exports: BTreeSet<Slot>,
    /// For each local copy whose slot belongs to a host without a store, since when that is so.
    orphans: BTreeMap<Slot, Instant>,
}

/// A store, and its response to a claim.
pub(crate) type ClaimResponse = (HostId, Result<Claimed, AskError>);

impl Takeovers {
    pub(crate) fn are_in_progress(&self) -> bool {
        !self.recoveries.is_empty() || !self.asked.is_empty() || !self.exports.is_empty()
    }

    /// Ends the recoveries of all slots that are not `wanted`.
    pub(crate) fn retain(&mut self, wanted: &BTreeSet<Slot>, now: Instant) {
        self.recoveries.retain(|slot, _| wanted.contains(slot));
        self.asked.retain(|_, retry| retry.is_none_or(|at| now < at));
    }

    /// Begins or continues the recovery of a slot.
    pub(crate) fn advance(
        &mut self,
        store: &mut Store,
        slot: Slot,
        around: &Surroundings<'_>,
        is_handed_off: bool,
        now: Instant,
    ) -> Progress {
        let recovery =
            self.recoveries.entry(slot).or_insert_with(|| Recovery::new(slot, around.me, store, now));
        let progress = recovery.advance(store, around, is_handed_off, now);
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
        if self.asked.contains_key(&store.id) {
            return None;
        }

        let client = StoreClient::new(node, store);
        let id = store.id.clone();
        self.asked.insert(id.clone(), None);
        Some(async move { (id, client.claim(claim).await) })
    }

    pub(crate) fn receive(
        &mut self,
        copies: &Copies,
        (id, response): ClaimResponse,
        reporter: &mut Reporter,
    ) {
        let now = clock::now();
        match response {
            Ok(claimed) => {
                self.asked.remove(&id);
                Recovery::receive(&mut self.recoveries, (&id, claimed), &mut copies.lock(), now);
            }
            Err(error) => {
                if matches!(error, AskError::Timeout | AskError::Reply(_)) && !self.recoveries.is_empty() {
                    let cause = format_args!("{} does not respond: {error}", id.node());
                    reporter.warn("keyed actors are waiting for their states", &cause);
                }
                self.asked.insert(id, Some(now + TICK_INTERVAL));
            }
        }
    }

    /// Drops the copies whose slots a host without a store has served for `limit`, because they are outdated. That
    /// happens if the slot's previous owner has crashed. Returns the number of their states.
    pub(crate) fn discard_orphans(
        &mut self,
        copies: &Copies,
        orphans: &[Slot],
        limit: Duration,
        now: Instant,
    ) -> usize {
        let before = std::mem::take(&mut self.orphans);
        let mut states = 0;
        for slot in orphans.iter().filter(|slot| copies.lock().has_states(**slot)) {
            let since = before.get(slot).copied().unwrap_or(now);
            if now < since + limit {
                self.orphans.insert(*slot, since);
            } else {
                states += copies.lock().discard(*slot);
            }
        }
        states
    }
}
