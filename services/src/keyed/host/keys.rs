//! Connects the keys of a host with their requests, and with the changes in their slots.

use std::cell::LazyCell;
use std::time::Instant;

use actix::prelude::*;

use super::{Host, Source};
use crate::keyed::clock::Reading;
use crate::keyed::handoff::busy_keys::DRAIN_TIME;
use crate::keyed::handoff::slot::{Phase, SlotAction};
use crate::keyed::key::StopReason;
use crate::keyed::routing::messages::Refusal;
use crate::keyed::routing::queue::Envelope;
use crate::placement::hashing::Slot;
use crate::placement::offers::Hosting;

impl Host {
    /// Queues a request, or refuses it if its key is full. Returns whether the key's actor has already handled all
    /// its requests.
    pub(super) fn queue(
        &mut self,
        slot: Slot,
        key: &str,
        envelope: Envelope,
        now: Reading,
        ctx: &mut Context<Self>,
    ) -> bool {
        let entry = match self.keys.get(slot, key) {
            Some(entry) => entry,
            None => self.keys.get_or_add(slot, &key.into()),
        };
        if !entry.has_capacity() {
            envelope.caller.refuse(Refusal::Busy);
            return false;
        }

        let expires = envelope.expires;
        entry.push(envelope, now);
        if entry.queue.is_empty() {
            return entry.activation.as_ref().is_some_and(|actor| actor.unanswered.load() == 0);
        }

        let has_actor = entry.activation.is_some();
        let key = self.keys.intern(slot, key);
        let next_sweep = self.keys.watch(slot, &key, expires);
        self.advance_at(next_sweep);
        if !has_actor {
            self.start_if_wanted(slot, &key, ctx);
        }
        false
    }

    /// Applies the pending slot actions to the actors and queued requests in each
    /// affected slot.
    pub(super) fn take_steps(&mut self, ctx: &mut Context<Self>) {
        let mut has_stopped_actors = false;
        for (slot, step) in self.slots.take_steps() {
            if step == SlotAction::Open && self.settings.hosting == Hosting::Job {
                self.keys.get_or_add(slot, &"".into());
            }
            let mut without_actor = Vec::new();
            for (key, entry) in self.keys.of_slot(slot) {
                if let Some(why) = self.refusal_after(step, slot) {
                    entry.queue.refuse_all(&why);
                }
                let Some(activation) = &entry.activation else {
                    without_actor.push(key.clone());
                    continue;
                };
                match step {
                    SlotAction::Stop(reason) => {
                        activation.stop(reason);
                        has_stopped_actors = true;
                    }
                    SlotAction::Open if activation.is_stopping() => {}
                    SlotAction::Open if self.has_latest_state(slot, key) => activation.confirm_ownership(),
                    SlotAction::Open => activation.stop(StopReason::Replaced),
                    SlotAction::Pause => activation.is_open.store(false),
                    SlotAction::ResolveConflict { sender_wins } => {
                        if !sender_wins {
                            self.slots.at(slot).drop_loser(key);
                        }
                        // An actor that keeps its state is restarted too. The other host may have changed the
                        // data that the actor has loaded from storage.
                        let has_lost = self.slots.at(slot).states().contains_key(key);
                        activation.is_open.store(false);
                        activation.stop(if has_lost { StopReason::Replaced } else { StopReason::Moved });
                    }
                }
            }
            for key in without_actor {
                self.start_if_wanted(slot, &key, ctx);
            }
            if step == SlotAction::Open {
                self.resume_slot(slot, ctx);
            }
        }
        if has_stopped_actors {
            // By then, the slots can be released without the actors that are still busy.
            ctx.run_later(DRAIN_TIME, |host, _| {
                host.handoffs.has_more();
                host.advance_soon();
            });
        }
    }

    fn has_latest_state(&self, slot: Slot, key: &str) -> bool {
        self.copies().is_none_or(|copies| copies.lock().is_attached(slot, key))
    }

    fn refusal_after(&self, step: SlotAction, slot: Slot) -> Option<Refusal> {
        match (step, &self.source) {
            (SlotAction::Stop(StopReason::Lost), Source::Lease(by_lease)) => {
                Some(Refusal::NoLease(by_lease.problem.clone()))
            }
            (SlotAction::Stop(StopReason::Moved | StopReason::Lost), _) => {
                Some(Refusal::Elsewhere(self.slots.owner(slot).cloned()))
            }
            _ => None,
        }
    }

    pub(super) fn sweep(&mut self, now: Instant) {
        let is_out_of_touch =
            LazyCell::new(|| matches!(self.source, Source::View(_)) && !self.permit.may_begin());
        let why_closed = |slot| match self.slots.phase(slot) {
            _ if *is_out_of_touch => Some(Refusal::OutOfTouch),
            Phase::Open => None,
            Phase::Waiting | Phase::Elsewhere => Some(Refusal::Moving),
        };
        if let Some(next) = self.keys.sweep(why_closed, now) {
            self.advance_at(next);
        }
    }
}
