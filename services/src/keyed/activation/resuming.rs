//! The queue of keys that have moved to this host, and whose actors are started without a request.
//!
//! The host starts these actors in batches, which limits the rate.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::Activation;
use crate::placement::hashing::Slot;

/// The maximum number of moved actors that a host starts concurrently. Starting an actor often reads from a
/// database, which could be overloaded if all moved actors started together.
const MAX_CONCURRENT_STARTS: usize = 64;

pub(crate) const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Resuming {
    pending: VecDeque<(Slot, Arc<str>)>,
    /// The actors whose start functions may still be running.
    starting: Vec<Weak<Activation>>,
    is_batch_scheduled: bool,
    /// When to retry starting the moved actors that failed to start.
    next_retry: Option<Instant>,
}

impl Resuming {
    pub(crate) fn add<'k>(&mut self, slot: Slot, keys: impl IntoIterator<Item = &'k Arc<str>>) {
        self.pending.extend(keys.into_iter().map(|key| (slot, key.clone())));
    }

    pub(crate) fn needs_batch(&self) -> bool {
        !self.pending.is_empty() && !self.is_batch_scheduled
    }

    pub(crate) fn record_scheduled_batch(&mut self) {
        self.is_batch_scheduled = true;
    }

    /// Begins a batch, and forgets the actors that are no longer starting.
    pub(crate) fn begin_batch(&mut self) {
        self.is_batch_scheduled = false;
        self.starting.retain(|actor| actor.upgrade().is_some_and(|actor| !actor.is_created.load()));
    }

    /// Returns the next key, unless too many actors are starting.
    pub(crate) fn pop(&mut self) -> Option<(Slot, Arc<str>)> {
        if self.starting.len() < MAX_CONCURRENT_STARTS { self.pending.pop_front() } else { None }
    }

    pub(crate) fn record_start(&mut self, activation: &Arc<Activation>) {
        self.starting.push(Arc::downgrade(activation));
    }

    pub(crate) fn retry_later(&mut self, now: Instant) {
        self.next_retry.get_or_insert(now + RETRY_INTERVAL);
    }

    pub(crate) fn is_retry_due(&self, now: Instant) -> bool {
        self.pending.is_empty() && self.next_retry.is_some_and(|due| due <= now)
    }

    /// Records that a retry has queued its keys. The retries end when one finds no keys.
    pub(crate) fn record_retry(&mut self, now: Instant) {
        self.next_retry = if self.pending.is_empty() { None } else { Some(now + RETRY_INTERVAL) };
    }
}
