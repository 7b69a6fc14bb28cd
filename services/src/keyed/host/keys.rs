//! The keys on a host: their request queues, and the effect of changes in their slots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal;

use super::busy_keys::DRAIN_TIME;
use super::{Host, Source};
use crate::keyed::activation::runner::LocalTask;
use crate::keyed::activation::{Activation, HostShared};
use crate::keyed::handoff::slot::{Phase, SlotAction};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::routing::messages::Refusal;
use crate::keyed::routing::queue::{Envelope, Load, Queue};
use crate::keyed::{clock, turns};
use crate::placement::hashing::Slot;
use crate::placement::offers::Hosting;
use crate::placement::versions::Rule;

/// The maximum number of requests per key, queued or in progress.
const MAX_REQUESTS_PER_KEY: usize = 4096;

/// The maximum total size of one key's pending requests, in bytes. This is a quarter of the corresponding
/// limit for the whole host.
const MAX_BYTES_PER_KEY: usize = 16 << 20;

/// The minimum and maximum interval between scans that reject expired requests. Scans run only while requests
/// are queued.
const SWEEP_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

#[derive(Default)]
pub(super) struct KeyState {
    pub(super) queue: Arc<Queue>,
    pub(super) activation: Option<Arc<Activation>>,
    /// The task of the activation, if it runs on the host's thread.
    pub(super) task: Option<LocalTask>,
    is_in_backlog: bool,
}

/// The keys that have an actor or queued requests.
pub(super) struct Keys {
    by_slot: Vec<BTreeMap<Arc<str>, KeyState>>,
    len: usize,
    pub(super) shared: Arc<HostShared>,
    /// The keys that may have queued requests. The scan for expired requests visits only these keys.
    backlog: Vec<(Slot, Arc<str>)>,
    /// The time of the next scan for expired requests.
    sweep_at: Option<Instant>,
    pub(super) load: Arc<Load>,
}

impl Keys {
    pub(super) fn new(rule: Rule, shared: HostShared) -> Self {
        let by_slot = (0..rule.slots()).map(|_| BTreeMap::new()).collect();
        Self {
            by_slot,
            len: 0,
            shared: Arc::new(shared),
            backlog: Vec::new(),
            sweep_at: None,
            load: Arc::new(Load::new()),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the actor for `key` has capacity for another request.
    pub(super) fn has_capacity(&self, slot: Slot, key: &str) -> bool {
        self.by_slot[usize::from(slot)].get(key).is_none_or(|entry| {
            let begun = entry
                .activation
                .as_ref()
                .map(|actor| (actor.unanswered.load(), actor.unanswered_bytes.load()));
            let (requests, bytes) = begun.unwrap_or_default();
            entry.queue.len() + requests < MAX_REQUESTS_PER_KEY
                && entry.queue.bytes() + bytes < MAX_BYTES_PER_KEY
        })
    }

    pub(super) fn get(&mut self, slot: Slot, key: &str) -> Option<&mut KeyState> {
        self.by_slot[usize::from(slot)].get_mut(key)
    }

    pub(super) fn get_or_add(&mut self, slot: Slot, key: &Arc<str>) -> &mut KeyState {
        self.by_slot[usize::from(slot)].entry(key.clone()).or_insert_with(|| {
            self.len += 1;
            KeyState::default()
        })
    }

    /// Removes a key from this host's table if the key has no actor and no queued requests.
    pub(super) fn remove_if_unused(&mut self, slot: Slot, key: &str) {
        if self.get(slot, key).is_some_and(|entry| entry.activation.is_none() && entry.queue.is_empty()) {
            self.by_slot[usize::from(slot)].remove(key);
            self.len -= 1;
        }
    }

    pub(super) fn with_state(&self) -> usize {
        self.shared.with_state.load()
    }

    pub(super) fn activation(&self, slot: Slot, key: &str) -> Option<&Arc<Activation>> {
        self.by_slot[usize::from(slot)].get(key)?.activation.as_ref()
    }

    pub(super) fn activations_in(&self, slot: Slot) -> impl Iterator<Item = &Arc<Activation>> {
        self.by_slot[usize::from(slot)].values().flat_map(|entry| &entry.activation)
    }

    pub(super) fn activations(&self) -> impl Iterator<Item = &Arc<Activation>> {
        self.by_slot.iter().flat_map(BTreeMap::values).flat_map(|entry| &entry.activation)
    }

    /// Stops all actors on this host and rejects all queued requests.
    pub(super) fn stop_all(&self, reason: StopReason) {
        for entry in self.by_slot.iter().flat_map(BTreeMap::values) {
            entry.queue.refuse_all(&Refusal::Elsewhere(None));
            entry.activation.iter().for_each(|activation| activation.stop(reason));
        }
    }

    /// Drops all actors that still have state to hand off. Their states are reported as lost immediately,
    /// without waiting for the actors to end.
    pub(super) fn abandon_states(&self, loss: Loss, reporter: &mut Reporter) {
        reporter.count_lost(loss, self.with_state(), String::new);
        for activation in self.activations().filter(|activation| activation.has_state()) {
            activation.set_has_state(false);
            activation.stop(StopReason::Lost);
        }
    }
}

impl Host {
    /// Adds a request to the queue of its key. An actor on this thread begins the request immediately if it
    /// can. Returns whether the actor has already handled all its requests.
    pub(super) fn queue(
        &mut self,
        slot: Slot,
        key: Arc<str>,
        envelope: Envelope,
        ctx: &mut Context<Self>,
    ) -> bool {
        let (expires, entry) = (envelope.expires, self.keys.get_or_add(slot, &key));
        entry.queue.push(envelope);
        match (&entry.task, &entry.activation) {
            (Some(task), _) if turns::are_handlers_quick() => task.poll_now(),
            (_, Some(activation)) => activation.wake(),
            (_, None) => {}
        }
        if entry.queue.is_empty() {
            return entry.activation.as_ref().is_some_and(|actor| actor.unanswered.load() == 0);
        }
        let is_new = !std::mem::replace(&mut entry.is_in_backlog, true);
        if entry.activation.is_none() {
            self.start_if_wanted(slot, &key, ctx);
        }
        let left = expires.saturating_duration_since(internal::now());
        if is_new {
            self.keys.backlog.push((slot, key));
        }
        self.sweep_by(clock::now() + left.clamp(SWEEP_INTERVAL.0, SWEEP_INTERVAL.1));
        false
    }

    /// Ensures that the next scan for expired requests runs no later than `at`.
    fn sweep_by(&mut self, at: Instant) {
        let at = self.keys.sweep_at.map_or(at, |planned| planned.min(at));
        self.keys.sweep_at = Some(at);
        self.advance_at(at);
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
            for (key, entry) in &self.keys.by_slot[usize::from(slot)] {
                match (step, &self.source) {
                    (SlotAction::Stop(StopReason::Lost), Source::Lease(by_lease)) => {
                        entry.queue.refuse_all(&Refusal::NoLease(by_lease.problem.clone()));
                    }
                    (SlotAction::Stop(StopReason::Moved | StopReason::Lost), _) => {
                        entry.queue.refuse_all(&Refusal::Elsewhere(self.slots.owner(slot).cloned()));
                    }
                    _ => {}
                }
                let Some(activation) = &entry.activation else {
                    without_actor.push(key.clone());
                    continue;
                };
                match step {
                    SlotAction::Stop(reason) => {
                        activation.is_open.store(false);
                        activation.stop(reason);
                        has_stopped_actors = true;
                    }
                    SlotAction::Open if !activation.is_stopping() && !self.has_latest_state(slot, key) => {
                        activation.stop(StopReason::Replaced);
                    }
                    SlotAction::Open | SlotAction::Pause => {
                        activation.is_open.store(step == SlotAction::Open);
                        activation.wake();
                    }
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

    /// Rejects the queued requests that are about to time out. Each caller is told why its request could not
    /// be handled in time.
    pub(super) fn sweep(&mut self, now: Instant) {
        if self.keys.sweep_at.take_if(|at| *at <= now).is_none() {
            return self.keys.sweep_at.into_iter().for_each(|at| self.advance_at(at));
        }
        let (time, may_begin) = (internal::now(), self.permit.may_begin());
        let mut next: Option<Instant> = None;
        for (slot, key) in std::mem::take(&mut self.keys.backlog) {
            let Some(entry) = self.keys.get(slot, &key).filter(|entry| entry.is_in_backlog) else { continue };
            let why = match &entry.activation {
                _ if !may_begin && matches!(self.source, Source::View(_)) => Refusal::OutOfTouch,
                _ if self.slots.phase(slot) != Phase::Open => Refusal::Moving,
                Some(activation) if activation.is_started.load() => Refusal::Busy,
                _ => Refusal::Starting,
            };
            let first = entry.queue.refuse_expired(time, &why);
            entry.is_in_backlog = first.is_some();
            match first {
                Some(first) => {
                    next = Some(next.map_or(first, |next| next.min(first)));
                    self.keys.backlog.push((slot, key));
                }
                None => self.keys.remove_if_unused(slot, &key),
            }
        }
        if let Some(next) = next {
            self.sweep_by(now + (next - time).clamp(SWEEP_INTERVAL.0, SWEEP_INTERVAL.1));
        }
    }
}
