//! Moves the states of actors that are still busy when their slot is released to its new owner.
//!
//! Such an actor is a straggler (see `handoff::busy_keys`). The new owner starts no actor for its key, and sends
//! [`Collect`] requests to fetch the straggler's changes, called *late states*, until the straggler has stopped.

use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::{Host, PlacementSource};
use crate::keyed::activation::Activation;
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::awaited::CollectResponse;
use crate::keyed::handoff::busy_keys::late_state::{Collect, Collected, LateChange, Receipt};
use crate::keyed::handoff::busy_keys::{DRAIN_TIME, SlotKey};
use crate::keyed::handoff::slot::STATE_RETENTION;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::MAX_SLOT_STATES;
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

/// The total size of states after which a response to [`Collect`] includes no further state, in bytes.
const MAX_COLLECTED_BYTES: usize = MAX_SLOT_STATES / 4;

/// Methods of the host on which the stragglers run.
impl Host {
    /// Turns the remaining actors of a draining slot into stragglers, if they have had time to stop.
    pub(super) fn leave_busy_keys_behind(&mut self, slot: Slot, now: Instant) {
        if !self.slots.state_mut(slot).has_drained_for(DRAIN_TIME, now) {
            return;
        }
        // An actor that has not been polled since its stop may be about to finish.
        let is_busy =
            |activation: &Arc<Activation>| activation.has_seen_stop.load() && activation.is_moving();
        if !self.keys.activations_in(slot).all(is_busy) {
            return;
        }

        for activation in self.keys.activations_in(slot).filter(|activation| !activation.is_straggler()) {
            // The store's lock orders this step with the actor's changes.
            let mut store = self.keys.shared.store.as_ref().map(|shared_store| shared_store.lock());
            let slot_key = SlotKey { slot, key: activation.key.text().clone() };
            let stragglers = &mut self.busy_keys.stragglers;
            activation.late_state.get_or_init(|| stragglers.add(slot_key, store.as_deref_mut()));
            if store.is_none() && self.settings.resumes_after_move {
                self.slots.state_mut(slot).resumable.insert(activation.key.text().clone(), now);
            }
        }
        self.slots.state_mut(slot).forget_actors(now);
    }

    /// Records the end of a straggler, and notifies the hosts that may be waiting for it.
    pub(super) fn record_straggler_end(&mut self, slot: Slot, key: &Arc<str>) {
        self.busy_keys.stragglers.end(&SlotKey { slot, key: key.clone() }, clock::now());

        self.handoffs.notify(self.slots.owner(slot).cloned());
        self.handoffs.notify_waiting_hosts();
        self.timer.advance_soon();
    }

    /// Asks the new owners to collect the changes of the stragglers.
    pub(super) fn announce_late_states(&mut self) {
        let changed_slots = self.busy_keys.stragglers.changed_slots();
        let owners: Vec<_> = changed_slots.filter_map(|slot| self.slots.owner(slot).cloned()).collect();
        if !owners.is_empty() {
            self.handoffs.notify(owners);
            self.timer.advance_soon();
        }
    }

    /// Gives up on the stragglers that ended before `ended_before` and were not collected.
    pub(super) fn abandon_stragglers(&mut self, ended_before: Instant) {
        let states = self.busy_keys.stragglers.abandon(ended_before);
        // Without periodic backups, the new owner has every change that was acknowledged.
        if self.settings.has_periodic_backups {
            self.reporter.borrow_mut().count_lost(Loss::Unsaved, states, String::new);
        }
    }

    /// Responds to a [`Collect`] request for one key. The `receipt` says what the new owner has done with the key's
    /// previous change.
    fn collect_key(
        &mut self,
        key: Arc<str>,
        receipt: Receipt,
        bytes_left: &mut usize,
        now: Instant,
    ) -> Collected {
        let slot_key = SlotKey { slot: slot_of(&key), key };
        if !self.busy_keys.stragglers.contains(&slot_key) {
            return Collected::Gone;
        }

        let collected = self.busy_keys.stragglers.collect(&slot_key, receipt, bytes_left, now);
        let SlotKey { slot, key } = slot_key;
        if matches!(collected, Collected::Gone) {
            // The release of the slot to a host that accepts no busy keys may have waited for this straggler.
            self.handoffs.notify_waiting_hosts();
        } else if receipt == Receipt::Rejected
            && let Some(activation) = self.keys.activation(slot, &key)
        {
            // The new owner can never store this actor's changes.
            activation.stop(StopReason::Lost);
        }
        collected
    }
}

impl Handler<Collect> for Host {
    type Result = MessageResult<Collect>;

    fn handle(&mut self, Collect(keys): Collect, _: &mut Context<Self>) -> Self::Result {
        let now = clock::now();
        let mut bytes_left = MAX_COLLECTED_BYTES;
        let mut response = Vec::with_capacity(keys.len());
        for (key, receipt) in keys {
            let collected = self.collect_key(key, receipt, &mut bytes_left, now);
            response.push(collected);
        }

        self.timer.advance_soon();
        MessageResult(response)
    }
}

/// Methods of the host that waits for the busy keys.
impl Host {
    /// Sends the [`Collect`] requests that are due. Also gives up on local stragglers that no host has collected.
    pub(super) fn collect_late_states(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        if self.busy_keys.is_empty() {
            return;
        }

        self.abandon_stragglers(clock::before(now, STATE_RETENTION));
        // If a slot has returned to this host, the host collects from its own stragglers.
        self.busy_keys.await_returned(&self.slots);

        let requests = self.busy_keys.awaited.requests(self.keys.shared.store.as_deref());
        for (previous_owner, request) in requests {
            self.forget_stopped_keys(node, &previous_owner, now, ctx);
            let Some(sending) = self.busy_keys.awaited.send(node, previous_owner, request, now) else {
                continue;
            };
            ctx.spawn(
                sending.into_actor(self).map(|response, host, ctx| host.handle_collected(response, ctx)),
            );
        }
    }

    /// Stops waiting for the keys whose actors `host` can no longer be running, because its node is gone or its
    /// lease has expired.
    fn forget_stopped_keys(&mut self, node: &Cluster, host: &HostId, now: Instant, ctx: &mut Context<Self>) {
        // A straggler has certainly stopped if it was left behind in this placement version or an earlier one.
        let passed_version = match &mut self.source {
            PlacementSource::View(_) if peer_of(node, host).is_some() => return,
            // The node is gone, and so are all its stragglers.
            PlacementSource::View(_) => u64::MAX,
            PlacementSource::Lease(_) if self.busy_keys.awaited.is_responding(host, now) => return,
            PlacementSource::Lease(by_lease) => by_lease.lease.oldest_in_use(now),
        };

        for slot_key in self.busy_keys.awaited.stopped_on(host, passed_version) {
            self.stop_waiting_for(&slot_key, ctx);
        }
    }

    /// Treats a busy key as an ordinary key again, whose actor may start on this host.
    fn stop_waiting_for(&mut self, slot_key: &SlotKey, ctx: &mut Context<Self>) {
        self.busy_keys.awaited.remove(slot_key);
        self.handoffs.notify_waiting_hosts();

        let SlotKey { slot, key } = slot_key;
        self.start_if_wanted(*slot, key, ctx);
        self.resume_key(*slot, key, ctx);
    }

    fn handle_collected(&mut self, response: CollectResponse, ctx: &mut Context<Self>) {
        for (slot_key, collected) in self.busy_keys.awaited.receive(response, clock::now()) {
            match collected {
                Collected::Gone => self.stop_waiting_for(&slot_key, ctx),
                Collected::Changed(change) if self.busy_keys.awaited.is_new(&slot_key, &change) => {
                    self.apply_late_change(slot_key, change);
                }
                Collected::Busy | Collected::Changed(_) => {}
            }
        }
        self.timer.advance_soon();
    }

    fn apply_late_change(&mut self, slot_key: SlotKey, change: LateChange) {
        // Without a receipt, the straggler keeps its state for the slot's next owner.
        if self.refuses_handed_states {
            return;
        }

        let now = clock::now();
        if let Some(shared_store) = &self.keys.shared.store {
            self.busy_keys.awaited.write(&mut shared_store.lock(), &slot_key, change, now);
            return;
        }

        // A host without a store has no use for the state, but the straggler waits for a receipt.
        self.busy_keys.awaited.set_receipt(&slot_key, Receipt::Stored(change.number));
        if change.into_state(now).is_some_and(|state| state.is_placeholder()) {
            self.slots.state_mut(slot_key.slot).resumable.insert(slot_key.key, now);
        } else {
            self.reporter.borrow_mut().count_lost(Loss::Incompatible, 1, String::new);
        }
    }
}
