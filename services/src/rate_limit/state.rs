//! The state of one rate limiter on one node, and its answers to peers.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{ignore_poison, lock, now};
use tokio::sync::Notify;

use super::gcra::{Decision, Nanos};
use super::messages::{Check, Checked, Transfer};
use super::owners::Owners;
use super::shard::{Rules, Shard};
use crate::keyed::SLOTS;

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) rules: Rules,
    pub(super) timeout: Duration,
    pub(super) refuses_without_owner: bool,
}

/// The counts since the metrics were last updated.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) allowed: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) fallbacks: AtomicU64,
}

pub(super) struct State {
    pub(super) name: Arc<str>,
    pub(super) settings: Settings,
    pub(super) owners: RwLock<Owners>,
    pub(super) counters: Counters,
    /// Wakes the upkeep task, which passes debts and charges to their owners.
    pub(super) has_transfers: Notify,
    /// Set while the limiter is stopping or its node is leaving. Debts that it accepted then could be lost.
    pub(super) is_closing: AtomicBool,
    shards: Box<[Mutex<Shard>]>,
    started: Instant,
}

impl State {
    pub(super) fn new(name: Arc<str>, settings: Settings) -> Self {
        let (owners, counters, has_transfers, is_closing) = Default::default();
        let shards = (0..SLOTS).map(|_| Mutex::default()).collect();
        Self { name, settings, owners, counters, has_transfers, is_closing, shards, started: now() }
    }

    pub(super) fn now(&self) -> Nanos {
        now().saturating_duration_since(self.started).as_nanos() as Nanos
    }

    pub(super) fn owners(&self) -> RwLockReadGuard<'_, Owners> {
        ignore_poison(self.owners.read())
    }

    pub(super) fn shard(&self, slot: u16) -> MutexGuard<'_, Shard> {
        lock(&self.shards[usize::from(slot % SLOTS)])
    }

    /// Decides as the owner. Also returns the key's debt afterwards.
    pub(super) fn decide(&self, Check { slot, key, cost, .. }: Check) -> (Decision, Nanos) {
        let mut shard = self.shard(slot);
        // The clock is read under the lock, so that a shard never sees the time go backwards.
        shard.decide(self.settings.rules, key, cost, self.now())
    }

    pub(super) fn answer(&self, check: Check) -> Checked {
        if let Some(owner) = self.owners().of(check.slot).filter(|_| !check.is_redirected) {
            return Checked::Elsewhere(owner.name().to_owned());
        }
        let (Decision { is_allowed, remaining, retry_after }, debt) = self.decide(check);
        if is_allowed {
            return Checked::Allowed { remaining };
        }
        Checked::Refused { remaining, retry_after, debt, limit: self.settings.rules.limit }
    }

    /// Returns whether the transfer is accepted.
    pub(super) fn receive(&self, Transfer { limit, slots }: &Transfer) -> bool {
        if self.is_closing.load(Relaxed) {
            return false;
        }
        for part in slots {
            self.shard(part.slot).merge(self.settings.rules, *limit, &part.debts, &part.charges, self.now());
        }
        true
    }
}
