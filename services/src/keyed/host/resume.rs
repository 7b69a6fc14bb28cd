//! Starts the actors of moved keys without waiting for a request, at a limited rate.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use actix::prelude::*;

use super::Host;
use crate::keyed::activation::Activation;
use crate::keyed::clock;
use crate::keyed::handoff::slot::Phase;
use crate::placement::hashing::{SLOTS, Slot};

/// The maximum number of moved actors that a host starts concurrently. Starting an actor often reads from a
/// database, which could be overloaded if all moved actors started together.
const MAX_CONCURRENT_STARTS: usize = 64;
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Resuming {
    pending: VecDeque<(Slot, Arc<str>)>,
    starting: Vec<Weak<Activation>>,
    is_scheduled: bool,
    /// When to retry starting the moved actors that failed to start.
    next_retry: Option<Instant>,
}

impl Host {
    /// Schedules the start of the actors whose states were handed off to this host with `slot`. Skips the
    /// keys that already have a running actor.
    pub(super) fn resume_slot(&mut self, slot: Slot, ctx: &mut Context<Self>) {
        if self.settings.resumes_after_move && self.slots.phase(slot) == Phase::Open {
            let (pending, in_slot) = (&mut self.resuming.pending, |key: &Arc<str>| (slot, key.clone()));
            match &self.keys.shared.copies {
                Some(copies) => pending.extend(copies.lock().dormant_keys(slot).map(in_slot)),
                None => pending.extend(self.slots.at(slot).states().keys().map(in_slot)),
            }
            self.schedule_batch(Duration::ZERO, ctx);
        }
    }

    pub(super) fn resume_key(&mut self, slot: Slot, key: Arc<str>, ctx: &mut Context<Self>) {
        if self.settings.resumes_after_move {
            self.resuming.pending.push_back((slot, key));
            self.schedule_batch(Duration::ZERO, ctx);
        }
    }

    pub(super) fn resume_all(&mut self, ctx: &mut Context<Self>) {
        if self.settings.resumes_after_move {
            (0..SLOTS).for_each(|slot| self.resume_slot(slot, ctx));
        }
    }

    pub(super) fn retry_resuming(&mut self, now: Instant, ctx: &mut Context<Self>) {
        if self.resuming.pending.is_empty() && self.resuming.next_retry.is_some_and(|at| at <= now) {
            self.resume_all(ctx);
            self.resuming.next_retry = (!self.resuming.pending.is_empty()).then(|| now + RETRY_INTERVAL);
        }
    }

    /// Schedules a later attempt to start actors for the keys that have a saved state but no running actor.
    pub(super) fn resume_later(&mut self) {
        if self.settings.resumes_after_move {
            self.resuming.next_retry.get_or_insert_with(|| clock::now() + RETRY_INTERVAL);
        }
    }

    fn schedule_batch(&mut self, delay: Duration, ctx: &mut Context<Self>) {
        if !self.resuming.pending.is_empty() && !std::mem::replace(&mut self.resuming.is_scheduled, true) {
            ctx.run_later(delay, Self::start_batch);
        }
    }

    fn start_batch(&mut self, ctx: &mut Context<Self>) {
        self.resuming.is_scheduled = false;
        self.resuming.starting.retain(|actor| actor.upgrade().is_some_and(|actor| !actor.is_started.load()));
        while self.resuming.starting.len() < MAX_CONCURRENT_STARTS
            && let Some((slot, key)) = self.resuming.pending.pop_front()
        {
            let is_kept = self.copies().is_some_and(|copies| copies.lock().contains(slot, &key));
            if !is_kept && !self.slots.at(slot).states().contains_key(&key) {
                continue;
            }
            match self.start_without_request(slot, &key, ctx) {
                Some(activation) => self.resuming.starting.push(Arc::downgrade(&activation)),
                None => self.resume_later(),
            }
        }
        self.schedule_batch(BATCH_INTERVAL, ctx);
    }
}
