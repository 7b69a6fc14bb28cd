//! Recovers the states of a slot before the slot opens, by merging the copies of all stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::Host;
use crate::keyed::backups::Backups;
use crate::keyed::backups::history::writer_id;
use crate::keyed::backups::messages::{Claim, SlotClaim};
use crate::keyed::backups::recovery::{KnownStores, Progress};
use crate::keyed::backups::takeovers::ClaimResponse;
use crate::keyed::handoff::slot::STATE_RETENTION;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::reporter::Reporter;
use crate::placement::hashing::{HostId, SLOTS, Slot};

/// The claims that must be sent, by the store that is to receive them.
type ClaimsByStore = BTreeMap<HostId, Vec<SlotClaim>>;

impl Host {
    /// Advances the recoveries of the slots that no other host can still own, and opens the recovered slots.
    pub(super) fn recover_slots(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let slots = self.slots_to_recover(now);
        if slots.is_empty() {
            return;
        }

        let claims = self.advance_recoveries(slots, now);
        self.send_claims(node, claims, ctx);
    }

    /// Returns the slots that are ready to open. Cancels the recoveries of all other slots.
    fn slots_to_recover(&mut self, now: Instant) -> BTreeSet<Slot> {
        let mut slots = BTreeSet::from_iter(self.slots.take_recoverable());
        // A new host saves no state until it knows that it will not have to give its slots back.
        let is_on_trial = !self.reporter.borrow().was_ready && self.has_peer_without_store();
        if is_on_trial && self.slots.awaits_releases() {
            slots.clear();
        }

        let Some(Backups { replication, takeovers, .. }) = &mut self.backups else { return slots };
        if slots.is_empty() && !takeovers.are_in_progress() {
            return slots;
        }

        // No slot is recovered while it could not get the backup that it needs.
        if !replication.can_back_up() {
            slots.clear();
        }
        takeovers.retain(&slots, now);
        slots
    }

    /// Completes the recoveries that have all their responses, and returns the claims that the others still need.
    fn advance_recoveries(&mut self, slots: BTreeSet<Slot>, now: Instant) -> ClaimsByStore {
        let mut claims = ClaimsByStore::new();
        let may_miss_stores = !self.has_synced_registry() || self.registry.read().table.may_lack_entries();
        let Some(Backups { server, takeovers, .. }) = &mut self.backups else { return claims };

        let local_store = HostId::new(&self.slots.local_host.node(), server.number());
        let other_stores = self.hosts.other_stores(&self.slots.local_host);
        let stores: Vec<_> = other_stores.map(|store| (store.id.clone(), writer_id(&store.id))).collect();
        let known_stores =
            KnownStores { local_writer: writer_id(&local_store), stores: &stores, may_miss_stores };

        for slot in slots {
            let mut store = server.store.lock();
            // A slot that was only paused is in this host's custody too, but has a copy here.
            let is_handed_off = self.slots.has_custody(slot) && !store.has_copy(slot);

            match takeovers.advance(&mut store, slot, &known_stores, is_handed_off, now) {
                Progress::Needs(needed_claims) => {
                    for (store_id, claim) in needed_claims {
                        claims.entry(store_id).or_default().push(claim);
                    }
                }
                Progress::Done { conflicts, is_lost } => {
                    self.slots.open(slot);
                    report_recovery(&mut self.reporter.borrow_mut(), conflicts, is_lost);
                }
            }
        }
        claims
    }

    fn send_claims(&mut self, node: &Cluster, mut claims: ClaimsByStore, ctx: &mut Context<Self>) {
        let Some(Backups { takeovers, .. }) = &mut self.backups else { return };

        for store in &self.hosts.stores {
            let Some(slot_claims) = claims.remove(&store.id) else { continue };
            let Some(request) = takeovers.send(node, store, Claim(slot_claims)) else { continue };
            let request = fut::wrap_future(request);
            ctx.spawn(request.map(|response, host: &mut Self, _| host.handle_claim_response(response)));
        }
    }

    fn handle_claim_response(&mut self, response: ClaimResponse) {
        let Some(Backups { server, takeovers, .. }) = &mut self.backups else { return };
        takeovers.receive(&server.store, response, &mut self.reporter.borrow_mut());
        self.timer.advance_soon();
    }

    pub(super) fn has_peer_without_store(&self) -> bool {
        self.hosts.without_store.iter().any(|host| *host != self.slots.local_host)
    }

    pub(super) fn has_owner_without_store(&self, slot: Slot) -> bool {
        self.slots.owner(slot).is_some_and(|owner| self.hosts.without_store.contains(owner))
    }

    /// Drops the local copies of slots that a host without a store has owned for some time. Such copies, called
    /// orphans, are outdated.
    pub(super) fn discard_orphans(&mut self, now: Instant) {
        let mut orphans = Vec::new();
        if self.keeps_state() && !self.hosts.without_store.is_empty() {
            orphans.extend((0..SLOTS).filter(|slot| self.has_owner_without_store(*slot)));
        }

        let Some(Backups { server, takeovers, .. }) = &mut self.backups else { return };
        let states = takeovers.discard_orphans(&server.store, &orphans, &self.hosts, STATE_RETENTION, now);
        let details = || "their new owner does not use `keep_state`".into();
        self.reporter.borrow_mut().count_lost(Loss::NoSuccessor, states, details);
    }
}

fn report_recovery(reporter: &mut Reporter, conflicts: usize, is_lost: bool) {
    reporter.count_lost(Loss::Conflict, conflicts, String::new);
    if is_lost {
        reporter.stats.lost_slots += 1;
        let cause = "the owner and the backup of their slot are both gone";
        reporter.warn("keyed actors start without their states", &cause);
    }
}
