//! Recovers the states of a slot from the stores before the slot opens. Also exchanges states with hosts that
//! have no store, because they use `hand_over`.
//!
//! In a recovery, the new owner merges the copies of the other stores. To *export* a slot is to move its recovered
//! states from the store into the slot's handoff, for a new owner without a store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::Host;
use crate::keyed::backups::Backups;
use crate::keyed::backups::history::writer_id;
use crate::keyed::backups::messages::{Claim, SlotClaim};
use crate::keyed::backups::recovery::{KnownStores, Progress};
use crate::keyed::backups::store::Store;
use crate::keyed::backups::takeovers::ClaimResponse;
use crate::keyed::clock;
use crate::keyed::handoff::slot::{Phase, STATE_RETENTION};
use crate::keyed::handoff::slots::Slots;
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

    /// Returns the slots that are ready to open, or that must be exported. Cancels the recoveries of all other slots.
    fn slots_to_recover(&mut self, now: Instant) -> BTreeSet<Slot> {
        let mut slots = BTreeSet::from_iter(self.slots.take_recoverable());
        let Some(Backups { replication, takeovers, .. }) = &mut self.backups else { return slots };
        if slots.is_empty() && !takeovers.are_in_progress() {
            return slots;
        }

        // An export is needed only until the slot has been released, or has returned to this host.
        takeovers
            .exports
            .retain(|slot| self.slots.phase(*slot) == Phase::Elsewhere && self.slots.has_custody(*slot));
        slots.extend(&takeovers.exports);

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
                Progress::Done { mut conflicts, has_copy, is_lost } => {
                    let is_export = takeovers.exports.remove(&slot);
                    if is_export {
                        // The slot's new owner can now repeat its release request.
                        self.handoffs.notify_waiting_hosts();
                    } else {
                        conflicts += open_recovered(&mut self.slots, &mut store, slot, has_copy, now);
                    }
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

    /// Moves the states of a slot from the store into the handoff, for a new owner without a store. Returns
    /// `false` if the slot cannot be released yet, because its states must be recovered first.
    pub(super) fn export_states(&mut self, slot: Slot) -> bool {
        // Without a store or without custody, there is nothing to export.
        let Some(backups) = &mut self.backups else { return true };
        if !self.slots.has_custody(slot) {
            return true;
        }

        let mut store = backups.server.store.lock();
        let is_recovered = store.owns(slot);
        if is_recovered {
            for (key, state) in store.export(slot, clock::now()) {
                self.slots.state_mut(slot).keep_state(key, state);
            }
        } else {
            // `recover_slots` recovers the slot, and then notifies the new owner.
            backups.takeovers.exports.insert(slot);
        }
        drop(store);

        self.timer.advance_soon();
        is_recovered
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
        let states = takeovers.discard_orphans(&server.store, &orphans, STATE_RETENTION, now);
        let details = || "their new owner does not use `keep_state`".into();
        self.reporter.borrow_mut().count_lost(Loss::NoSuccessor, states, details);
    }
}

/// Opens a recovered slot, and adds the states of its handoff. Returns the number of states that those replace.
fn open_recovered(slots: &mut Slots, store: &mut Store, slot: Slot, has_copy: bool, now: Instant) -> usize {
    // States without custody are what an earlier owner had, so a store's copy is newer.
    let is_handoff_newest = slots.has_custody(slot) || !has_copy;
    slots.open(slot, now);

    let handed_states = slots.state_mut(slot).take_states();
    if is_handoff_newest { store.import(slot, handed_states, now) } else { 0 }
}

fn report_recovery(reporter: &mut Reporter, conflicts: usize, is_lost: bool) {
    reporter.count_lost(Loss::Conflict, conflicts, String::new);
    if is_lost {
        reporter.stats.lost_slots += 1;
        let cause = "the owner and the backup of their slot are both gone";
        reporter.warn("keyed actors start without their states", &cause);
    }
}
