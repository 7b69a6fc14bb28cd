//! Queues the requests for a host's keys, and applies the changes in a slot to the actors and queued requests of that
//! slot's keys.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Instant;

use actix::prelude::*;

use super::{Host, PlacementSource};
use crate::keyed::activation::Activation;
use crate::keyed::clock::Reading;
use crate::keyed::handoff::busy_keys::DRAIN_TIME;
use crate::keyed::handoff::slot::{Phase, SlotAction};
use crate::keyed::key::StopReason;
use crate::keyed::routing::messages::Refusal;
use crate::keyed::routing::queue::Envelope;
use crate::placement::hashing::Slot;
use crate::placement::offers::Hosting;

/// A singleton is hosted as the only key of its host.
const SINGLETON_KEY: &str = "";

/// How far a key's actor has got with its requests.
#[derive(Clone, Copy)]
pub(super) enum KeyProgress {
    /// Requests are still queued or being handled.
    Busy,
    /// All handlers have finished. Their responses may still wait for a backup.
    HandlersFinished,
}

impl Host {
    /// Queues a request, and starts the key's actor if necessary. Refuses the request if its key is full.
    pub(super) fn queue_request(
        &mut self,
        slot: Slot,
        key: &str,
        envelope: Envelope,
        now: Reading,
        ctx: &mut Context<Self>,
    ) -> KeyProgress {
        // `get_or_add` needs an `Arc`, whose allocation a known key avoids.
        let entry = match self.keys.get_mut(slot, key) {
            Some(entry) => entry,
            None => self.keys.get_or_add(slot, &key.into()),
        };
        if !entry.has_capacity() {
            envelope.caller.refuse(Refusal::Busy);
            return KeyProgress::Busy;
        }

        // A running actor usually takes the request from the queue during `push`.
        let begin_by = envelope.begin_by;
        entry.push(envelope, now);
        if entry.queue.is_empty() {
            return match &entry.activation {
                Some(activation) if !activation.has_unanswered_requests() => KeyProgress::HandlersFinished,
                _ => KeyProgress::Busy,
            };
        }

        // The request stays queued, so a sweep must refuse it if it has not begun in time.
        let has_actor = entry.activation.is_some();
        let key = self.keys.intern(slot, key);
        let next_sweep = self.keys.schedule_sweep(slot, &key, begin_by);
        self.timer.advance_at(next_sweep);
        if !has_actor {
            self.start_if_wanted(slot, &key, ctx);
        }
        KeyProgress::Busy
    }

    /// Refuses the queued requests that are about to time out, and schedules the next such sweep.
    pub(super) fn refuse_expired_requests(&mut self, now: Instant) {
        let is_fenced = self.is_fenced();
        let is_out_of_touch = LazyCell::new(|| !is_fenced && !self.permit.may_begin());
        let why_closed = |slot| {
            if *is_out_of_touch {
                return Some(Refusal::OutOfTouch);
            }
            match self.slots.phase(slot) {
                Phase::Open => None,
                Phase::Waiting | Phase::Elsewhere => Some(Refusal::Moving),
            }
        };

        if let Some(next_sweep) = self.keys.sweep(why_closed, now) {
            self.timer.advance_at(next_sweep);
        }
    }

    /// Applies the pending slot actions to the actors and queued requests in each affected slot.
    pub(super) fn apply_slot_actions(&mut self, ctx: &mut Context<Self>) {
        let mut has_stopped_actors = false;
        for (slot, action) in self.slots.take_actions() {
            // A singleton gets no requests, so nothing else would add its key.
            if action == SlotAction::Open && self.settings.hosting == Hosting::Singleton {
                self.keys.get_or_add(slot, &SINGLETON_KEY.into());
            }
            if matches!(action, SlotAction::Stop(_)) && self.keys.activations_in(slot).next().is_some() {
                has_stopped_actors = true;
            }

            let keys_without_actor = self.apply_to_keys(slot, action);
            for key in keys_without_actor {
                self.start_if_wanted(slot, &key, ctx);
            }
            if action == SlotAction::Open {
                self.drop_refused_states(slot);
                self.resume_slot(slot, ctx);
            }
        }

        if has_stopped_actors {
            // After `DRAIN_TIME`, the slots can be released without the actors that are still busy. Their new owners
            // are then told to ask again.
            ctx.run_later(DRAIN_TIME, |host, _| {
                host.handoffs.notify_waiting_hosts();
                host.timer.advance_soon();
            });
        }
    }

    /// Applies an action to each key of a slot. Returns the keys that have no actor.
    fn apply_to_keys(&self, slot: Slot, action: SlotAction) -> Vec<Arc<str>> {
        let mut keys_without_actor = Vec::new();
        for (key, entry) in self.keys.of_slot(slot) {
            if let Some(refusal) = self.refusal_after(action, slot) {
                entry.queue.refuse_all(&refusal);
            }
            let Some(activation) = &entry.activation else {
                keys_without_actor.push(key.clone());
                continue;
            };

            match action {
                SlotAction::Open => self.continue_actor(slot, key, activation),
                SlotAction::Pause => activation.is_slot_open.store(false),
                SlotAction::Stop(reason) => activation.stop(reason),
                // The other host may have changed the data that the actor has loaded from storage. A kept state is
                // saved first, because the stores decide which side's state wins.
                SlotAction::Restart => {
                    activation.is_slot_open.store(false);
                    activation.stop(if self.keeps_state() {
                        StopReason::Moved
                    } else {
                        StopReason::Replaced
                    });
                }
            }
        }
        keys_without_actor
    }

    /// Returns the refusal for the queued requests of a slot, or `None` if they stay queued after `action`.
    fn refusal_after(&self, action: SlotAction, slot: Slot) -> Option<Refusal> {
        match (action, &self.source) {
            (SlotAction::Stop(StopReason::Lost), PlacementSource::Lease(by_lease)) => {
                Some(Refusal::NoLease(by_lease.problem.clone()))
            }
            (SlotAction::Stop(StopReason::Moved | StopReason::Lost), _) => {
                Some(Refusal::Elsewhere(self.slots.owner(slot).cloned()))
            }
            _ => None,
        }
    }

    /// Lets a paused actor continue because its slot is open again. Stops the actor instead if its kept state was
    /// replaced in the meantime.
    fn continue_actor(&self, slot: Slot, key: &str, activation: &Activation) {
        if activation.is_stopping() {
            return;
        }

        let has_latest_state =
            self.shared_store().is_none_or(|shared_store| shared_store.lock().is_attached(slot, key));
        if has_latest_state {
            activation.confirm_ownership();
        } else {
            activation.stop(StopReason::Replaced);
        }
    }
}
