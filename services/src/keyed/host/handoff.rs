//! The new owner's side of a handoff.
//!
//! The new owner of a slot asks each previous owner to release the slot. The response carries the slot's actor states,
//! and lists the keys whose actors are still busy. This module sends those requests and applies the responses.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;
use actix_memberlist::internal::unlogged;

use super::{Host, PlacementSource};
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::SlotKey;
use crate::keyed::handoff::messages::{HandoffState, HostUpdate, Releases, StatesRefused};
use crate::keyed::handoff::protocol::ReleaseResponse;
use crate::keyed::handoff::slot::conflict::Winner;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::state_types::StateTypes;
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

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
        let has_store = self.keeps_state();
        let requests = self.handoffs.ask_previous_owners(node, &self.slots, version, has_store, now);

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
        let received_slots = self.receive_slots(&response.host, releases, &requested_slots);

        // No actor may start here for a key whose previous actor is still running.
        for (key, busy_host) in busy_keys {
            let slot = slot_of(&key);
            if received_slots.contains(&slot) {
                self.busy_keys.awaited.wait_for(SlotKey { slot, key }, busy_host, self.placement_version());
            }
        }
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
        let winner = self.conflict_winner(sender);
        // A store keeps even the states that this release cannot read.
        let keeps_unreadable_states = self.keeps_state();
        let mut refused_states = 0;
        let mut received_slots = BTreeSet::new();

        for released in releases {
            let slot = released.slot;
            let generation = released.handoff.generation;
            let Some(&wait_id) = requested_slots.get(&slot) else { continue };

            let filter_states = |handoff: &mut HandoffState| {
                if !keeps_unreadable_states {
                    refused_states +=
                        drop_unreadable(handoff, sender, &self.settings.state_types, &self.reporter);
                }
            };
            let is_applied =
                self.slots.receive_release(sender, released, wait_id, filter_states, winner, clock::now());
            if is_applied {
                self.handoffs.acknowledge(sender, slot, generation);
                received_slots.insert(slot);
            }
        }

        if refused_states > 0 {
            self.send_refused_count(sender, refused_states);
        }
        received_slots
    }

    /// Decides whose state is kept if both this host and `sender` have a key. Returns `None` if the actors have no
    /// state.
    fn conflict_winner(&self, sender: &HostId) -> Option<Winner> {
        if !self.settings.state_types.has_state() {
            return None;
        }

        match self.partitions.winner(&sender.node()) {
            // Without a known partition, the host that has paused its slots loses. A host that is out of touch
            // pauses them only when the contact resumes, but must lose already.
            Winner::UnpausedHost if !self.permit.may_begin() => Some(Winner::Sender),
            winner => Some(winner),
        }
    }

    /// Tells the previous owner how many of its states this host could not read.
    fn send_refused_count(&self, previous_owner: &HostId, count: u32) {
        let Some(node) = self.registry.node.upgrade() else { return };
        let Some(peer) = peer_of(&node, previous_owner) else { return };
        // The loss is counted here in any case. This only completes the previous owner's `LeaveReport`.
        let _ = unlogged(peer).send(&StatesRefused { from: self.slots.local_host.clone(), count });
    }
}

/// Removes the states that this release cannot read from a handoff. Returns the number of those that count as lost.
fn drop_unreadable(
    handoff: &mut HandoffState,
    sender: &HostId,
    state_types: &StateTypes,
    reporter: &RefCell<Reporter>,
) -> u32 {
    let mut lost_states = 0;
    handoff.states.retain(|_, state| {
        let Err(why) = state_types.check(state) else { return true };

        // Report the loss only if this handoff made this host responsible for the states. If the states are only a
        // copy, the responsible host reports the loss.
        if handoff.is_fresh {
            lost_states += 1;
            let details = || format!("a state from {}: {why}", sender.node());
            reporter.borrow_mut().count_lost(Loss::Incompatible, 1, details);
        }
        false
    });
    lost_states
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

impl Handler<StatesRefused> for Host {
    type Result = ();

    fn handle(&mut self, StatesRefused { from, count }: StatesRefused, _: &mut Context<Self>) {
        self.reporter.borrow_mut().count_refused_by(from.node().name(), count);
    }
}
