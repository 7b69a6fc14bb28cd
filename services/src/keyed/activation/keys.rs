//! The keys on a host, with their actors and request queues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::internal;

use super::runner::LocalTask;
use super::shared::HostShared;
use super::{Activation, MAX_DRAIN_TIME};
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::routing::messages::Refusal;
use crate::keyed::routing::queue::{Envelope, Load, Outlet, Queue};
use crate::keyed::{clock, turns};
use crate::placement::hashing::Slot;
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
pub(crate) struct KeyState {
    pub(crate) queue: Arc<Queue>,
    pub(crate) activation: Option<Arc<Activation>>,
    /// The task of the activation, if it runs on the host's thread.
    pub(crate) task: Option<LocalTask>,
    is_in_backlog: bool,
}

impl KeyState {
    /// Returns whether the key has capacity for another request.
    pub(crate) fn has_capacity(&self) -> bool {
        let begun =
            self.activation.as_ref().map(|actor| (actor.unanswered.load(), actor.unanswered_bytes.load()));
        let (requests, bytes) = begun.unwrap_or_default();
        self.queue.len() + requests < MAX_REQUESTS_PER_KEY && self.queue.bytes() + bytes < MAX_BYTES_PER_KEY
    }

    /// Adds a request to the queue. An actor on this thread begins the request immediately if it can.
    pub(crate) fn push(&self, mut envelope: Envelope, now: clock::Reading) {
        if envelope.is_deletion()
            && let Some(activation) = &self.activation
        {
            activation.stop(StopReason::Deleted);
            // The deletion has now begun, so it continues even if its caller gives up.
            envelope.caller.has_begun = true;
            envelope.expires += activation.host.limits.stop_within.unwrap_or(MAX_DRAIN_TIME);
        }

        self.queue.push(envelope);
        match (&self.task, &self.activation) {
            (Some(task), _) if turns::are_handlers_quick(now.monotonic) => task.poll_now(now),
            (_, Some(activation)) => activation.wake(),
            (_, None) => {}
        }
    }
}

/// The keys that have an actor or queued requests.
pub(crate) struct Keys {
    by_slot: Vec<BTreeMap<Arc<str>, KeyState>>,
    len: usize,
    pub(crate) shared: Arc<HostShared>,
    /// The keys that may have queued requests. The scan for expired requests visits only these keys.
    backlog: Vec<(Slot, Arc<str>)>,
    /// The time of the next scan for expired requests.
    sweep_at: Option<Instant>,
    pub(crate) load: Arc<Load>,
    /// The outlet of the last request, if that request was answered immediately.
    pub(crate) spare_outlet: Option<Arc<Outlet>>,
}

impl Keys {
    pub(crate) fn new(rule: Rule, shared: HostShared) -> Self {
        let by_slot = (0..rule.slots()).map(|_| BTreeMap::new()).collect();
        Self {
            by_slot,
            len: 0,
            shared: Arc::new(shared),
            backlog: Vec::new(),
            sweep_at: None,
            load: Arc::default(),
            spare_outlet: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the table's own copy of `key`, so that the key's text is stored only once.
    pub(crate) fn intern(&self, slot: Slot, key: &str) -> Arc<str> {
        self.of_slot(slot).get_key_value(key).map_or_else(|| key.into(), |(key, _)| key.clone())
    }

    pub(crate) fn get(&mut self, slot: Slot, key: &str) -> Option<&mut KeyState> {
        self.by_slot[usize::from(slot)].get_mut(key)
    }

    pub(crate) fn get_or_add(&mut self, slot: Slot, key: &Arc<str>) -> &mut KeyState {
        self.by_slot[usize::from(slot)].entry(key.clone()).or_insert_with(|| {
            self.len += 1;
            KeyState::default()
        })
    }

    /// Removes a key from this host's table if the key has no actor and no queued requests.
    pub(crate) fn remove_if_unused(&mut self, slot: Slot, key: &str) {
        if self.get(slot, key).is_some_and(|entry| entry.activation.is_none() && entry.queue.is_empty()) {
            self.by_slot[usize::from(slot)].remove(key);
            self.len -= 1;
        }
    }

    pub(crate) fn with_state(&self) -> usize {
        self.shared.with_state.load()
    }

    pub(crate) fn activation(&self, slot: Slot, key: &str) -> Option<&Arc<Activation>> {
        self.by_slot[usize::from(slot)].get(key)?.activation.as_ref()
    }

    pub(crate) fn activations_in(&self, slot: Slot) -> impl Iterator<Item = &Arc<Activation>> {
        self.by_slot[usize::from(slot)].values().flat_map(|entry| &entry.activation)
    }

    pub(crate) fn activations(&self) -> impl Iterator<Item = &Arc<Activation>> {
        self.by_slot.iter().flat_map(BTreeMap::values).flat_map(|entry| &entry.activation)
    }

    /// Stops all actors on this host and rejects all queued requests.
    pub(crate) fn stop_all(&self, reason: StopReason) {
        for entry in self.by_slot.iter().flat_map(BTreeMap::values) {
            entry.queue.refuse_all(&Refusal::Elsewhere(None));
            entry.activation.iter().for_each(|activation| activation.stop(reason));
        }
    }

    /// Drops all actors that still have state to hand off. Their states are reported as lost immediately,
    /// without waiting for the actors to end.
    pub(crate) fn abandon_states(&self, loss: Loss, reporter: &mut Reporter) {
        let loss = if self.shared.copies.is_some() { Loss::Unsaved } else { loss };
        reporter.count_lost(loss, self.with_state(), String::new);
        for activation in self.activations().filter(|activation| activation.has_state()) {
            activation.set_has_state(false);
            activation.stop(StopReason::Lost);
        }
    }

    pub(crate) fn of_slot(&self, slot: Slot) -> &BTreeMap<Arc<str>, KeyState> {
        &self.by_slot[usize::from(slot)]
    }

    /// Plans a scan for a queued request that `expires`, and returns the time of the next scan.
    pub(crate) fn watch(&mut self, slot: Slot, key: &Arc<str>, expires: Instant) -> Instant {
        if !std::mem::replace(&mut self.get_or_add(slot, key).is_in_backlog, true) {
            self.backlog.push((slot, key.clone()));
        }

        let left = expires.saturating_duration_since(internal::now());
        let at = clock::now() + left.clamp(SWEEP_INTERVAL.0, SWEEP_INTERVAL.1);
        *self.sweep_at.insert(self.sweep_at.map_or(at, |planned| planned.min(at)))
    }

    /// Rejects the queued requests that are about to time out, and returns the time of the next scan. `why_closed`
    /// returns the reason if a whole slot handles no requests.
    pub(crate) fn sweep(
        &mut self,
        why_closed: impl Fn(Slot) -> Option<Refusal>,
        now: Instant,
    ) -> Option<Instant> {
        if self.sweep_at.take_if(|at| *at <= now).is_none() {
            return self.sweep_at;
        }

        let time = internal::now();
        let mut next: Option<Instant> = None;
        for (slot, key) in std::mem::take(&mut self.backlog) {
            let Some(entry) = self.get(slot, &key).filter(|entry| entry.is_in_backlog) else { continue };
            let is_started = entry.activation.as_ref().is_some_and(|actor| actor.is_started.load());
            let why = why_closed(slot).unwrap_or(if is_started { Refusal::Busy } else { Refusal::Starting });
            let first = entry.queue.refuse_expired(time, &why);
            entry.is_in_backlog = first.is_some();
            match first {
                Some(first) => {
                    next = Some(next.map_or(first, |next| next.min(first)));
                    self.backlog.push((slot, key));
                }
                None => self.remove_if_unused(slot, &key),
            }
        }

        self.sweep_at = next.map(|next| now + (next - time).clamp(SWEEP_INTERVAL.0, SWEEP_INTERVAL.1));
        self.sweep_at
    }

    /// Stops the actor of a key, if it has one. Returns `false` instead if the key has requests.
    pub(crate) fn unload_if_quiet(&self, slot: Slot, key: &str) -> bool {
        let Some(actor) = self.activation(slot, key) else { return true };
        let is_quiet = actor.queue.is_empty() && actor.unanswered.load() == 0;
        if is_quiet {
            actor.stop(StopReason::Unloaded);
        }
        is_quiet
    }
}
