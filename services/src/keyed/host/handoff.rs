//! The new owner's side of a handoff.
//!
//! The new owner of a slot asks each previous owner to release the slot. The response lists the keys whose
//! actors are to be restarted, or are still busy. This module sends those requests and applies the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;
use actix_memberlist::internal::accepts_unreadable_states;

use super::{Host, PlacementSource};
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::SlotKey;
use crate::keyed::handoff::messages::{HostUpdate, Releases};
use crate::keyed::handoff::protocol::ReleaseResponse;
use crate::keyed::handoff::slot::Phase;
use crate::keyed::reporting::loss::Loss;
use crate::placement::hashing::{HostId, Slot, slot_of};

impl Host {
    /// Returns the latest lease store version that this host has read, or 0 in best-effort placement.
    pub(super) fn placement_version(&self) -> u64 {
        match &self.source {
            PlacementSource::Lease(by_lease) => by_lease.lease.version,
            PlacementSource::View(_) => 0,
        }
    }

    /// Records the lease store version that a peer has seen. A newer version makes this host read the lease store.
    pub(super) fn learn_placement_version(&mut self, version: u64) {
        if let PlacementSource::Lease(by_lease) = &mut self.source {
            by_lease.learn_version(version, clock::now());
        }
    }

    /// Sends the release requests that are due.
    pub(super) fn ask_previous_owners(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let version = self.placement_version();
        let requests = self.handoffs.ask_previous_owners(node, &self.slots, version, now);

        for request in requests {
            ctx.spawn(request.into_actor(self).map(|response, host, ctx| {
                host.handle_release_response(response);
                host.apply_slot_actions(ctx);
                host.publish_stats();
                host.timer.advance_soon();
            }));
        }
    }

    fn handle_release_response(&mut self, response: ReleaseResponse) {
        let now = clock::now();
        let requested_slots =
            self.handoffs.finish_request(&response, &mut self.slots, &mut self.reporter.borrow_mut(), now);
        let Ok((releases, busy_keys)) = response.result else { return };

        self.mark_as_reachable(&response.host);
        let real_states = releases.states().filter(|state| !state.is_placeholder()).count();
        if real_states > 0 && self.may_refuse_states() {
            self.refuses_handed_states = true;
            self.reporter.borrow_mut().count_refused(&response.host.node(), real_states);
            self.withdraw_offer();
        }
        let received_slots = self.receive_slots(&response.host, releases, &requested_slots);

        // No actor may start here for a key whose previous actor is still running.
        for (key, busy_host) in busy_keys {
            let slot = slot_of(&key);
            if received_slots.contains(&slot) {
                self.busy_keys.awaited.wait_for(SlotKey { slot, key }, busy_host, self.placement_version());
            }
        }
    }

    /// Returns whether this host can still give its slots back to a peer without a store.
    fn may_refuse_states(&self) -> bool {
        let is_overridden = self.registry.node.upgrade().is_some_and(|node| accepts_unreadable_states(&node));
        !self.reporter.borrow().was_ready && !is_overridden && self.has_peer_without_store()
    }

    /// Counts the states of `hand_over` in a slot that this host serves nevertheless.
    pub(super) fn drop_refused_states(&mut self, slot: Slot) {
        let states = std::mem::take(&mut self.slots.state_mut(slot).refused_states).len();
        self.reporter.borrow_mut().count_lost(Loss::Incompatible, states, String::new);
    }

    /// Makes the slots wait for a previous owner that has responded, however long its actors take to stop. The wait
    /// for a host that was asked only as a precaution would otherwise time out.
    fn mark_as_reachable(&mut self, host: &HostId) {
        for slot in self.slots.iter_mut() {
            for owner in slot.previous_owners.iter_mut().filter(|owner| owner.period.host == *host) {
                owner.is_precaution = false;
            }
        }
    }

    /// Applies the releases, and returns the slots for which that was possible.
    ///
    /// `requested_slots` has each slot's `wait_id` counter at the time of the request, which reveals outdated
    /// responses.
    fn receive_slots(
        &mut self,
        sender: &HostId,
        Releases(releases): Releases,
        requested_slots: &BTreeMap<Slot, u64>,
    ) -> BTreeSet<Slot> {
        let mut received_slots = BTreeSet::new();

        for released in releases {
            let slot = released.slot;
            let generation = released.handoff.generation;
            let Some(&wait_id) = requested_slots.get(&slot) else { continue };

            let has_keys = !released.handoff.states.is_empty();

            let is_applied = self.slots.receive_release(sender, released, wait_id, clock::now());
            if has_keys && self.slots.phase(slot) == Phase::Open {
                self.drop_refused_states(slot);
                self.resuming.retry_later(clock::now());
            }
            if is_applied {
                self.handoffs.acknowledge(sender, slot, generation);
                received_slots.insert(slot);
            }
        }
        received_slots
    }
}

impl Handler<HostUpdate> for Host {
    type Result = ();

    fn handle(&mut self, update: HostUpdate, _: &mut Context<Self>) {
        let HostUpdate { from, number: version, unclaimed, acknowledged } = update;
        self.learn_placement_version(version);
        if !self.is_fenced() {
            self.slots.wait_for_host(&from, &unclaimed, clock::now());
        }
        self.slots.record_acknowledgements(&from, &acknowledged);

        self.handoffs.ask_again(&from);
        self.busy_keys.awaited.ask_again(&from);
        self.timer.advance_soon();
    }
}
