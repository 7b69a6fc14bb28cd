//! The new owner's side of a handoff: applies the responses to release requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;
use actix_memberlist::internal::unlogged;

use super::{Host, Source};
use crate::keyed::clock;
use crate::keyed::handoff::messages::{HandoffState, HostUpdate, Releases, StatesRefused};
use crate::keyed::handoff::protocol::{Dialect, ReleaseResponse};
use crate::keyed::handoff::slot::conflict::Winner;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

impl Host {
    /// Returns the latest lease store version that this host has read, or 0 in best-effort placement.
    pub(super) fn number(&self) -> u64 {
        if let Source::Lease(by_lease) = &self.source { by_lease.lease.number } else { 0 }
    }

    pub(super) fn learn_number(&mut self, number: u64) {
        if let Source::Lease(by_lease) = &mut self.source {
            by_lease.learn_number(number, clock::now());
        }
    }

    pub(super) fn ask_previous_owners(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let has_store = self.backups.is_some();
        for request in self.handoffs.ask_previous_owners(node, &self.slots, self.number(), has_store, now) {
            ctx.spawn(request.into_actor(self).map(|response, host, ctx| {
                host.handle_response(response);
                host.take_steps(ctx);
                host.publish();
                host.advance_soon();
            }));
        }
    }

    fn handle_response(&mut self, response: ReleaseResponse) {
        let now = clock::now();
        let waits =
            self.handoffs.finish_request(&response, &mut self.slots, &mut self.reporter.borrow_mut(), now);
        let Ok((releases, busy)) = response.result else { return };

        let received = self.receive_slots(&response.host, releases, &waits, response.dialect);
        for (key, host) in busy.into_iter().filter(|(key, _)| received.contains(&slot_of(key))) {
            self.busy_keys.awaited.wait_for((slot_of(&key), key), host, self.number());
        }
    }

    /// Applies the releases, and returns the slots for which that was possible.
    fn receive_slots(
        &mut self,
        host: &HostId,
        releases: Releases,
        waits: &BTreeMap<Slot, u64>,
        dialect: Dialect,
    ) -> BTreeSet<Slot> {
        // The previous owner is reachable, so wait for it however long its slots take to drain.
        let owners = self.slots.iter_mut().flat_map(|slot| &mut slot.previous_owners);
        owners.filter(|owner| owner.period.host == *host).for_each(|owner| owner.is_precaution = false);
        let mut refused = 0;
        let mut received = BTreeSet::new();
        let winner =
            self.settings.state_types.has_state().then(|| match self.partitions.winner(&host.node()) {
                // The slots are paused only when the contact resumes.
                Winner::Unpaused if !self.permit.may_begin() => Winner::Sender,
                winner => winner,
            });
        for released in releases.0 {
            let slot = released.slot;
            let generation = released.handoff.generation;
            let drop_unreadable = |handoff: &mut HandoffState| {
                let is_fresh = handoff.is_fresh;
                handoff.states.retain(|_, state| {
                    // A store keeps what this release cannot read.
                    if self.backups.is_some() {
                        return true;
                    }
                    let Err(why) = self.settings.state_types.check(state) else { return true };
                    // Report the loss only if this handoff made this host responsible for the states. If the
                    // states are only a copy, the responsible host reports the loss.
                    refused += u32::from(is_fresh);
                    let details = || format!("a state from {}: {why}", host.node());
                    self.reporter.borrow_mut().count_lost(Loss::Incompatible, is_fresh.into(), details);
                    false
                });
            };
            let Some(wait) = waits.get(&slot) else { continue };
            if self.slots.released(host, released, *wait, drop_unreadable, winner, clock::now()) {
                self.handoffs.acknowledge(host, slot, generation);
                received.insert(slot);
            }
        }
        if refused > 0
            && dialect != Dialect::Untyped
            && let Some(peer) = self.inner.node.upgrade().and_then(|node| peer_of(&node, host))
        {
            // The loss is counted here in any case. This only completes the sender's `LeaveReport`.
            let _ = unlogged(peer).send(&StatesRefused { from: self.slots.me.clone(), count: refused });
        }
        received
    }
}

impl Handler<HostUpdate> for Host {
    type Result = ();

    fn handle(
        &mut self,
        HostUpdate { from, number, unclaimed, acknowledged }: HostUpdate,
        _: &mut Context<Self>,
    ) {
        self.learn_number(number);
        if matches!(self.source, Source::View(_)) {
            self.slots.ask_for(&from, &unclaimed, clock::now());
        }
        self.slots.acknowledged(&from, &acknowledged);
        self.handoffs.ask_again(&from);
        self.busy_keys.awaited.ask_again(&from);
        self.advance_soon();
    }
}

impl Handler<StatesRefused> for Host {
    type Result = ();

    fn handle(&mut self, StatesRefused { from, count }: StatesRefused, _: &mut Context<Self>) {
        self.reporter.borrow_mut().count_refused_by(from.node().name(), count);
    }
}
