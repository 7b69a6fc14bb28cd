//! Connects the busy keys of released slots with their actors, and with the states on the new owner.

use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;

use super::{Host, Source};
use crate::keyed::activation::Activation;
use crate::keyed::clock;
use crate::keyed::handoff::busy_keys::awaited::CollectResponse;
use crate::keyed::handoff::busy_keys::late_state::{Collect, Collected, LateChange, Receipt};
use crate::keyed::handoff::busy_keys::{DRAIN_TIME, SlotKey};
use crate::keyed::handoff::slot::{Phase, STATE_RETENTION};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::{HandedState, MAX_SLOT_STATES};
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

/// Methods of the host on which the stragglers run.
impl Host {
    /// Turns the remaining actors of a draining slot into stragglers, if they have had time to stop.
    pub(super) fn leave_busy_keys_behind(&mut self, slot: Slot, now: Instant) {
        let is_busy = |actor: &Arc<Activation>| actor.has_seen_stop.load() && actor.is_moving();
        if !self.slots.at(slot).has_drained_for(DRAIN_TIME, now)
            || !self.keys.activations_in(slot).all(is_busy)
        {
            return;
        }
        for activation in self.keys.activations_in(slot).filter(|actor| actor.late.get().is_none()) {
            // The store's lock orders this step with the actor's changes.
            let mut store = self.keys.shared.copies.as_ref().map(|copies| copies.lock());
            let key = (slot, activation.key.text().clone());
            activation.late.get_or_init(|| self.busy_keys.stragglers.add(key, store.as_deref_mut()));
        }
        self.slots.at(slot).forget_actors();
    }

    /// Records the end of a straggler, with the state that it has saved for `hand_over`.
    pub(super) fn straggler_ended(&mut self, key: &SlotKey, state: Option<HandedState>) {
        self.busy_keys.stragglers.end(key, state, clock::now());
        self.handoffs.notify(self.slots.owner(key.0).cloned());
        self.handoffs.has_more();
        self.advance_soon();
    }

    /// Asks the new owners to collect the changes of the stragglers.
    pub(super) fn announce_late_states(&mut self) {
        let changed = self.busy_keys.stragglers.changed_slots();
        let owners: Vec<_> = changed.filter_map(|slot| self.slots.owner(slot).cloned()).collect();
        if !owners.is_empty() {
            self.handoffs.notify(owners);
            self.advance_soon();
        }
    }

    /// Gives up on the stragglers that ended before `limit` and were not collected.
    pub(super) fn abandon_stragglers(&mut self, limit: Instant, loss: Loss) {
        let states = self.busy_keys.stragglers.abandon(limit);
        let loss = match self.backups {
            None => loss,
            Some(_) if self.settings.has_periodic_backups => Loss::Unsaved,
            // The new owner has every change that was acknowledged.
            Some(_) => return,
        };
        self.reporter.borrow_mut().count_lost(loss, states, String::new);
    }

    fn collect(&mut self, key: Arc<str>, receipt: Receipt, room: &mut usize, now: Instant) -> Collected {
        let key = (slot_of(&key), key);
        if !self.busy_keys.stragglers.contains(&key) {
            return Collected::Gone;
        }

        let collected = self.busy_keys.stragglers.collect(&key, receipt, room, now);
        if matches!(collected, Collected::Gone) {
            self.handoffs.has_more();
        } else if receipt == Receipt::Rejected
            && let Some(actor) = self.keys.activation(key.0, &key.1)
        {
            actor.stop(StopReason::Lost);
        }
        collected
    }
}

impl Handler<Collect> for Host {
    type Result = MessageResult<Collect>;

    fn handle(&mut self, Collect(keys): Collect, _: &mut Context<Self>) -> Self::Result {
        let mut room = MAX_SLOT_STATES / 4;
        let now = clock::now();
        let collected = keys.into_iter().map(|(key, receipt)| self.collect(key, receipt, &mut room, now));
        let collected = collected.collect();
        self.advance_soon();
        MessageResult(collected)
    }
}

/// Methods of the host that waits for the busy keys.
impl Host {
    pub(super) fn follow_busy_keys(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        if self.busy_keys.is_empty() {
            return;
        }

        self.abandon_stragglers(clock::before(now, STATE_RETENTION), Loss::NoSuccessor);
        self.busy_keys.await_returned(&self.slots);
        for (host, request) in self.busy_keys.awaited.requests(self.keys.shared.copies.as_deref()) {
            self.forget_stopped_keys(node, &host, now, ctx);
            if let Some(response) = self.busy_keys.awaited.send(node, host, request, now) {
                ctx.spawn(
                    response.into_actor(self).map(|response, host, ctx| host.handle_collected(response, ctx)),
                );
            }
        }
    }

    /// Stops waiting for the keys whose actors `host` can no longer be running.
    fn forget_stopped_keys(&mut self, node: &Cluster, host: &HostId, now: Instant, ctx: &mut Context<Self>) {
        let passed = match &mut self.source {
            Source::View(_) if peer_of(node, host).is_none() => u64::MAX,
            Source::Lease(_) if self.busy_keys.awaited.is_responding(host, now) => return,
            Source::Lease(by_lease) => by_lease.lease.oldest(now),
            Source::View(_) => return,
        };
        for key in self.busy_keys.awaited.stopped_on(host, passed) {
            self.stop_waiting_for(&key, ctx);
        }
    }

    fn stop_waiting_for(&mut self, key: &SlotKey, ctx: &mut Context<Self>) {
        self.busy_keys.awaited.remove(key);
        self.handoffs.has_more();
        self.start_if_wanted(key.0, &key.1, ctx);
        self.resume_key(key.0, &key.1, ctx);
    }

    fn handle_collected(&mut self, response: CollectResponse, ctx: &mut Context<Self>) {
        for (key, collected) in self.busy_keys.awaited.receive(response, clock::now()) {
            match collected {
                Collected::Gone => self.stop_waiting_for(&key, ctx),
                Collected::Changed(change) if self.busy_keys.awaited.is_new(&key, &change) => {
                    self.apply_late_change(key, change)
                }
                Collected::Busy | Collected::Changed(_) => {}
            }
        }
        self.advance_soon();
    }

    fn apply_late_change(&mut self, key: SlotKey, change: LateChange) {
        let now = clock::now();
        if let Some(copies) = &self.keys.shared.copies {
            return self.busy_keys.awaited.write(&mut copies.lock(), &key, change, now);
        }
        if self.slots.phase(key.0) != Phase::Open && !self.slots.has_custody(key.0) {
            return;
        }

        self.busy_keys.awaited.set_receipt(&key, Receipt::Stored(change.number));
        let Some(state) = change.into_state(now) else { return };
        let (slot, key) = key;
        let mut reporter = self.reporter.borrow_mut();
        match self.settings.state_types.check(&state) {
            _ if self.keys.activation(slot, &key).is_some() => {
                reporter.count_lost(Loss::Conflict, 1, String::new)
            }
            Ok(()) => self.slots.at(slot).keep_state(key, state),
            Err(why) => reporter.count_lost(Loss::Incompatible, 1, || why),
        }
    }
}
