//! Recovers the states of a slot from the stores before the slot opens. Also exchanges states with hosts that
//! have no store, because they use `hand_over` or an earlier version of this library.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::Host;
use crate::keyed::backups::Backups;
use crate::keyed::backups::history::writer_id;
use crate::keyed::backups::messages::Claim;
use crate::keyed::backups::recovery::{Progress, Surroundings};
use crate::keyed::backups::store::Store;
use crate::keyed::backups::takeovers::ClaimResponse;
use crate::keyed::clock;
use crate::keyed::handoff::slot::{Phase, STATE_RETENTION};
use crate::keyed::handoff::slots::Slots;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::reporter::Reporter;
use crate::placement::hashing::{HostId, SLOTS, Slot};
use crate::placement::stores::ListedStore;

impl Host {
    /// Advances the recoveries of the slots that no other host can still own, and opens the recovered slots.
    pub(super) fn recover(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let wanted = self.slots_to_recover(now);
        let Some(Backups { server, takeovers, .. }) = self.backups.as_mut().filter(|_| !wanted.is_empty())
        else {
            return;
        };
        let others = self.hosts.other_stores(&self.slots.me);
        let stores: Vec<_> = others.map(|store| (store.id.clone(), writer_id(&store.id))).collect();
        let around = Surroundings {
            me: writer_id(&HostId::new(&self.slots.me.node(), server.number())),
            stores: &stores,
            may_miss_stores: !*self.inner.complete.borrow() || self.inner.read().registry.may_lack_entries(),
        };

        let mut claims = BTreeMap::<_, Vec<_>>::new();
        for slot in wanted {
            let store = &mut *server.copies.lock();
            // A slot that was only paused is in this host's custody too, but has a copy here.
            let is_handed_off = self.slots.has_custody(slot) && !store.has_copy(slot);
            match takeovers.advance(store, slot, &around, is_handed_off, now) {
                Progress::Needs(needed) => {
                    needed.into_iter().for_each(|(id, claim)| claims.entry(id).or_default().push(claim));
                }
                Progress::Done { mut conflicts, has_copy, is_lost } => {
                    if takeovers.exports.remove(&slot) {
                        self.handoffs.has_more();
                    } else {
                        conflicts += open_recovered(&mut self.slots, store, slot, has_copy, now);
                    }
                    report_recovery(&mut self.reporter.borrow_mut(), conflicts, is_lost);
                }
            }
        }

        let send = |store: &ListedStore| takeovers.send(node, store, Claim(claims.remove(&store.id)?));
        for request in self.hosts.stores.iter().filter_map(send) {
            ctx.spawn(
                fut::wrap_future(request).map(|response, host: &mut Self, _| host.handle_claimed(response)),
            );
        }
    }

    fn slots_to_recover(&mut self, now: Instant) -> BTreeSet<Slot> {
        let mut wanted = BTreeSet::from_iter(self.slots.take_free());
        let Some(Backups { replication, takeovers, .. }) = &mut self.backups else { return wanted };
        if wanted.is_empty() && !takeovers.are_in_progress() {
            return wanted;
        }

        takeovers
            .exports
            .retain(|slot| self.slots.phase(*slot) == Phase::Elsewhere && self.slots.has_custody(*slot));
        wanted.extend(&takeovers.exports);
        if !replication.can_protect() {
            wanted.clear();
        }
        takeovers.retain(&wanted, now);
        wanted
    }

    fn handle_claimed(&mut self, response: ClaimResponse) {
        let Some(Backups { server, takeovers, .. }) = &mut self.backups else { return };
        takeovers.receive(&server.copies, response, &mut self.reporter.borrow_mut());
        self.advance_soon();
    }

    /// Moves the states of a slot from the store into the handoff, for a new owner without a store. Returns
    /// `false` if the slot cannot be released yet.
    pub(super) fn export(&mut self, slot: Slot) -> bool {
        let Some(backups) = self.backups.as_mut().filter(|_| self.slots.has_custody(slot)) else {
            return true;
        };
        let mut store = backups.server.copies.lock();
        let is_recovered = store.owns(slot);
        if is_recovered {
            for (key, state) in store.export(slot, clock::now()) {
                self.slots.at(slot).keep_state(key, state);
            }
        } else {
            backups.takeovers.exports.insert(slot);
        }
        drop(store);

        self.advance_soon();
        is_recovered
    }

    pub(super) fn has_owner_without_store(&self, slot: Slot) -> bool {
        self.slots.owner(slot).is_some_and(|owner| self.hosts.without_store.contains(owner))
    }

    pub(super) fn discard_orphans(&mut self, now: Instant) {
        let mut orphans = Vec::new();
        if self.backups.is_some() && !self.hosts.without_store.is_empty() {
            orphans.extend((0..SLOTS).filter(|slot| self.has_owner_without_store(*slot)));
        }

        let Some(Backups { server, takeovers, .. }) = &mut self.backups else { return };
        let states = takeovers.discard_orphans(&server.copies, &orphans, STATE_RETENTION, now);
        let details = || "their new owner does not use `keep_state`".into();
        self.reporter.borrow_mut().count_lost(Loss::NoSuccessor, states, details);
    }
}

/// Opens a recovered slot, and adds the states of its handoff. Returns the number of states that those replace.
fn open_recovered(slots: &mut Slots, store: &mut Store, slot: Slot, has_copy: bool, now: Instant) -> usize {
    // States without custody are what an earlier owner had, so a store's copy is newer.
    let are_latest = slots.has_custody(slot) || !has_copy;
    slots.open(slot, now);
    let states = slots.at(slot).take_states();
    if are_latest { store.import(slot, states, now) } else { 0 }
}

fn report_recovery(reporter: &mut Reporter, conflicts: usize, is_lost: bool) {
    reporter.count_lost(Loss::Conflict, conflicts, String::new);
    if is_lost {
        reporter.stats.lost_slots += 1;
        let cause = "the owner and the backup of their slot are both gone";
        reporter.warn("keyed actors start without their states", &cause);
    }
}
