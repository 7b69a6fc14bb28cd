//! Implements `resume_after_move`: starts the actors of moved keys without waiting for a request.
//!
//! The keys wait in a queue, and are started in batches to limit the rate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;

use super::Host;
use crate::keyed::activation::resuming::BATCH_INTERVAL;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::placement::hashing::{SLOTS, Slot};

impl Host {
    /// Schedules the start of the actors whose states were handed off to this host with `slot`. Skips the
    /// keys that already have a running actor.
    pub(super) fn resume_slot(&mut self, slot: Slot, ctx: &mut Context<Self>) {
        if !self.settings.resumes_after_move || self.slots.phase(slot) != Phase::Open {
            return;
        }

        // The states are in the store with `keep_state`, and otherwise in the slot.
        match &self.keys.shared.store {
            Some(shared_store) => self.resuming.add(slot, shared_store.lock().dormant_keys(slot)),
            None => self.resuming.add(slot, self.slots.state_mut(slot).states().keys()),
        }
        self.schedule_batch(Duration::ZERO, ctx);
    }

    pub(super) fn resume_key(&mut self, slot: Slot, key: &Arc<str>, ctx: &mut Context<Self>) {
        if self.settings.resumes_after_move {
            self.resuming.add(slot, [key]);
            self.schedule_batch(Duration::ZERO, ctx);
        }
    }

    pub(super) fn resume_all(&mut self, ctx: &mut Context<Self>) {
        if self.settings.resumes_after_move {
            for slot in 0..SLOTS {
                self.resume_slot(slot, ctx);
            }
        }
    }

    pub(super) fn retry_resuming(&mut self, now: Instant, ctx: &mut Context<Self>) {
        if self.resuming.is_retry_due(now) {
            self.resume_all(ctx);
            self.resuming.record_retry(now);
        }
    }

    /// Schedules a later attempt to start actors for the keys that have a saved state but no running actor.
    pub(super) fn resume_later(&mut self) {
        if self.settings.resumes_after_move {
            self.resuming.retry_later(clock::now());
        }
    }

    fn schedule_batch(&mut self, delay: Duration, ctx: &mut Context<Self>) {
        if self.resuming.needs_batch() {
            self.resuming.record_scheduled_batch();
            ctx.run_later(delay, Self::start_batch);
        }
    }

    fn start_batch(&mut self, ctx: &mut Context<Self>) {
        self.resuming.begin_batch();
        while let Some((slot, key)) = self.resuming.pop() {
            if !self.has_saved_state(slot, &key) {
                continue;
            }
            match self.start_without_request(slot, &key, ctx) {
                Some(activation) => self.resuming.record_start(&activation),
                None => self.resume_later(),
            }
        }

        self.schedule_batch(BATCH_INTERVAL, ctx);
    }

    fn has_saved_state(&mut self, slot: Slot, key: &str) -> bool {
        let is_in_store =
            self.shared_store().is_some_and(|shared_store| shared_store.lock().contains(slot, key));
        is_in_store || self.slots.state_mut(slot).states().contains_key(key)
    }
}
