//! Starts the actors of moved keys without waiting for a request, so that their timers keep running.
//!
//! The store names such keys with `keep_state`. Otherwise the handoff of the slot does, with `resume_after_move`.
//! The keys wait in a queue, and are started in batches to limit the rate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;

use super::Host;
use crate::keyed::activation::resuming::BATCH_INTERVAL;
use crate::keyed::backups::store::writes::ResumeRule;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::placement::hashing::Slot;

impl Host {
    /// Schedules the start of the slot's resumable actors, except those that are running.
    pub(super) fn resume_slot(&mut self, slot: Slot, ctx: &mut Context<Self>) {
        if self.slots.phase(slot) != Phase::Open {
            return;
        }

        if let Some(shared_store) = &self.keys.shared.store {
            let rule = self.resume_rule();
            self.resuming.add(slot, shared_store.lock().resumable_keys(slot, rule));
        }

        // An actor that could not be started within its idle timeout would have stopped by now.
        let now = clock::now();
        let resumable = &mut self.slots.state_mut(slot).resumable;
        resumable.retain(|_, last_request| now < *last_request + self.settings.limits.idle);
        self.resuming.add(slot, resumable.keys().filter(|key| self.keys.activation(slot, key).is_none()));
        self.schedule_batch(Duration::ZERO, ctx);
    }

    pub(super) fn resume_key(&mut self, slot: Slot, key: &Arc<str>, ctx: &mut Context<Self>) {
        self.resuming.add(slot, [key]);
        self.schedule_batch(Duration::ZERO, ctx);
    }

    pub(super) fn resume_all(&mut self, ctx: &mut Context<Self>) {
        for slot in 0..self.settings.hosting.rule().slots() {
            self.resume_slot(slot, ctx);
        }
    }

    pub(super) fn retry_resuming(&mut self, now: Instant, ctx: &mut Context<Self>) {
        if self.resuming.is_retry_due(now) {
            self.resume_all(ctx);
            self.resuming.record_retry(now);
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
            if !self.is_resumable(slot, &key) {
                continue;
            }
            match self.start_without_request(slot, &key, ctx) {
                Some(activation) => self.resuming.record_start(&activation),
                None => self.resuming.retry_later(clock::now()),
            }
        }

        self.schedule_batch(BATCH_INTERVAL, ctx);
    }

    /// Returns whether the key needs an actor even without a request, and has none.
    pub(super) fn is_resumable(&mut self, slot: Slot, key: &str) -> bool {
        let rule = self.resume_rule();
        let is_in_store = self.shared_store().is_some_and(|store| store.lock().is_resumable(slot, key, rule));
        let is_listed = is_in_store || self.slots.state_mut(slot).resumable.contains_key(key);
        is_listed && self.keys.activation(slot, key).is_none()
    }

    fn resume_rule(&self) -> ResumeRule {
        let includes_all = self.settings.resumes_after_move;
        ResumeRule { includes_all, max_run_time: self.keys.shared.max_run_time(), now: clock::now() }
    }
}
