//! The keys on a host, with their request queues and their activations.
//!
//! Keys are grouped by slot. While requests are queued, a periodic scan, the sweep, rejects those that are about to
//! time out. The deadlines of requests are on the monotonic clock, but the sweep is scheduled on the
//! [lease clock](clock), like all timers of a host.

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

const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(10);
const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct KeyState {
    pub(crate) queue: Arc<Queue>,
    pub(crate) activation: Option<Arc<Activation>>,
    /// The task of the activation, if it runs on the host's thread.
    pub(crate) task: Option<LocalTask>,
    /// Whether the key is listed in [`Keys::backlog`].
    is_in_backlog: bool,
}

impl KeyState {
    /// Returns whether the key has capacity for another request.
    pub(crate) fn has_capacity(&self) -> bool {
        let mut requests = 0;
        let mut bytes = 0;
        if let Some(activation) = &self.activation {
            requests = activation.unanswered_requests.load();
            bytes = activation.unanswered_bytes.load();
        }
        self.queue.len() + requests < MAX_REQUESTS_PER_KEY && self.queue.bytes() + bytes < MAX_BYTES_PER_KEY
    }

    /// Adds a request to the queue. An actor on this thread begins the request immediately if it can.
    ///
    /// A deletion of the key's state stops the actor instead, and stays queued until the actor has ended.
    pub(crate) fn push(&self, mut envelope: Envelope, now: clock::Reading) {
        if envelope.is_deletion()
            && let Some(activation) = &self.activation
        {
            activation.stop(StopReason::Deleted);
            // The deletion has now begun, so it continues even if its caller gives up.
            envelope.caller.has_begun = true;
            envelope.begin_by += activation.host.limits.stop_within.unwrap_or(MAX_DRAIN_TIME);
        }

        self.queue.push(envelope);

        if let Some(task) = &self.task
            && turns::are_handlers_quick(now.monotonic)
        {
            task.poll_now(now);
        } else if let Some(activation) = &self.activation {
            activation.wake();
        }
    }

    /// Returns the reason why the requests of a key in an open slot are still queued.
    fn waiting_reason(&self) -> Refusal {
        let has_actor = self.activation.as_ref().is_some_and(|activation| activation.is_created.load());
        if has_actor { Refusal::Busy } else { Refusal::Starting }
    }
}

/// The keys that have an actor or queued requests.
pub(crate) struct Keys {
    by_slot: Vec<BTreeMap<Arc<str>, KeyState>>,
    len: usize,
    pub(crate) shared: Arc<HostShared>,
    /// The keys that may have queued requests. The sweep visits only these keys.
    backlog: Vec<(Slot, Arc<str>)>,
    /// The time of the next sweep, on the lease clock.
    next_sweep: Option<Instant>,
    pub(crate) load: Arc<Load>,
    /// The outlet (response channel) of the last request, if that request was answered immediately. The next
    /// request reuses it.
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
            next_sweep: None,
            load: Arc::default(),
            spare_outlet: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn of_slot(&self, slot: Slot) -> &BTreeMap<Arc<str>, KeyState> {
        &self.by_slot[usize::from(slot)]
    }

    /// Returns the table's own copy of `key`, so that the key's text is stored only once.
    pub(crate) fn intern(&self, slot: Slot, key: &str) -> Arc<str> {
        match self.of_slot(slot).get_key_value(key) {
            Some((stored_key, _)) => stored_key.clone(),
            None => key.into(),
        }
    }

    pub(crate) fn get_mut(&mut self, slot: Slot, key: &str) -> Option<&mut KeyState> {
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
        let Some(entry) = self.get_mut(slot, key) else { return };
        if entry.activation.is_none() && entry.queue.is_empty() {
            self.by_slot[usize::from(slot)].remove(key);
            self.len -= 1;
        }
    }

    pub(crate) fn activation(&self, slot: Slot, key: &str) -> Option<&Arc<Activation>> {
        self.of_slot(slot).get(key)?.activation.as_ref()
    }

    pub(crate) fn activations_in(&self, slot: Slot) -> impl Iterator<Item = &Arc<Activation>> {
        self.of_slot(slot).values().filter_map(|entry| entry.activation.as_ref())
    }

    pub(crate) fn activations(&self) -> impl Iterator<Item = &Arc<Activation>> {
        self.entries().filter_map(|entry| entry.activation.as_ref())
    }

    fn entries(&self) -> impl Iterator<Item = &KeyState> {
        self.by_slot.iter().flat_map(BTreeMap::values)
    }

    /// Stops all actors on this host and rejects all queued requests.
    pub(crate) fn stop_all(&self, reason: StopReason) {
        for entry in self.entries() {
            entry.queue.refuse_all(&Refusal::Elsewhere(None));
            if let Some(activation) = &entry.activation {
                activation.stop(reason);
            }
        }
    }

    /// Stops the actor of a key, if it has one. Returns `false` instead if the key has requests.
    pub(crate) fn unload_if_quiet(&self, slot: Slot, key: &str) -> bool {
        let Some(activation) = self.activation(slot, key) else { return true };
        let is_quiet = activation.queue.is_empty() && !activation.has_unanswered_requests();
        if is_quiet {
            activation.stop(StopReason::Unloaded);
        }
        is_quiet
    }

    /// Drops all actors that have unsaved changes, and reports the loss without waiting for the actors to end.
    pub(crate) fn abandon_unsaved(&self, reporter: &mut Reporter) {
        for activation in self.activations() {
            if activation.set_has_unsaved_changes(false) {
                reporter.count_lost(Loss::Unsaved, 1, String::new);
                activation.stop(StopReason::Lost);
            }
        }
    }

    /// Schedules a sweep for a queued request that expires at `begin_by` on the monotonic clock. Returns the time of
    /// the next sweep on the lease clock.
    pub(crate) fn schedule_sweep(&mut self, slot: Slot, key: &Arc<str>, begin_by: Instant) -> Instant {
        let entry = self.get_or_add(slot, key);
        if !entry.is_in_backlog {
            entry.is_in_backlog = true;
            self.backlog.push((slot, key.clone()));
        }

        let delay = sweep_delay(begin_by, internal::now());
        let due = clock::now() + delay;
        let next_sweep = self.next_sweep.map_or(due, |scheduled| scheduled.min(due));
        self.next_sweep = Some(next_sweep);
        next_sweep
    }

    /// If a sweep is due, rejects the queued requests that are about to time out. Returns the time of the next
    /// sweep. `why_closed` returns the reason if a whole slot handles no requests.
    pub(crate) fn sweep(
        &mut self,
        why_closed: impl Fn(Slot) -> Option<Refusal>,
        now: Instant,
    ) -> Option<Instant> {
        let is_due = self.next_sweep.is_some_and(|due| due <= now);
        if !is_due {
            return self.next_sweep;
        }

        let monotonic_now = internal::now();
        let mut earliest_expiry: Option<Instant> = None;
        for (slot, key) in std::mem::take(&mut self.backlog) {
            // The key may have been removed since it was listed, and even added again.
            let Some(entry) = self.get_mut(slot, &key).filter(|entry| entry.is_in_backlog) else { continue };
            let refusal = why_closed(slot).unwrap_or_else(|| entry.waiting_reason());
            let next_expiry = entry.queue.refuse_expired(monotonic_now, &refusal);

            entry.is_in_backlog = next_expiry.is_some();
            if let Some(expiry) = next_expiry {
                earliest_expiry = Some(earliest_expiry.map_or(expiry, |earliest| earliest.min(expiry)));
                self.backlog.push((slot, key));
            } else {
                self.remove_if_unused(slot, &key);
            }
        }

        self.next_sweep = earliest_expiry.map(|expiry| now + sweep_delay(expiry, monotonic_now));
        self.next_sweep
    }
}

/// Returns the time until the sweep for a request that expires at `begin_by`.
fn sweep_delay(begin_by: Instant, monotonic_now: Instant) -> Duration {
    begin_by.saturating_duration_since(monotonic_now).clamp(MIN_SWEEP_INTERVAL, MAX_SWEEP_INTERVAL)
}
