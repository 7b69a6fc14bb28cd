//! The state of one rate limiter on one node, and its responses to peers.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{ignore_poison, lock, now};
use tokio::sync::Notify;

use super::gcra::{Decision, MAX_DEBT, Nanos};
use super::messages::{Check, Checked, Reset, TRANSFER_TIMEOUT, Transfer};
use super::owners::Owners;
use super::shard::{Rules, Shard};
use super::slot_set::SlotSet;
use crate::placement::hashing::SLOTS;

/// A reset needs more time than a check, because it may have to connect to an ineligible replica.
const MIN_RESET_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) rules: Rules,
    pub(super) timeout: Duration,
}

impl Settings {
    /// Returns how long a reset waits for the replicas.
    pub(super) fn reset_timeout(&self) -> Duration {
        self.timeout.max(MIN_RESET_TIMEOUT)
    }
}

/// The counts since the metrics were last updated.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) allowed: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) fallbacks: AtomicU64,
}

/// The shared state of a limiter's handles, message handlers and upkeep task. Each slot of keys has a shard.
pub(super) struct State {
    pub(super) name: Arc<str>,
    pub(super) settings: Settings,
    pub(super) owners: RwLock<Owners>,
    pub(super) counters: Counters,
    /// Wakes the upkeep task, which passes debts and charges to their owners.
    pub(super) has_transfers: Notify,
    /// Wakes the upkeep task, which drops repaid keys and updates the metrics.
    pub(super) needs_sweep: Notify,
    /// Wakes the upkeep task, which tests whether the late owners respond in time again.
    pub(super) needs_probe: Notify,
    /// Set while the limiter is stopping or its node is leaving. Debts that it accepted then could be lost.
    pub(super) is_closing: AtomicBool,
    shards: Box<[Mutex<Shard>]>,
    /// The slots whose shards may have keys. The upkeep task visits no other shard.
    used: SlotSet,
    /// The slots for which this replica has decided alone, until their owners respond to a probe in time.
    late: SlotSet,
    started: Instant,
}

impl State {
    pub(super) fn new(name: Arc<str>, settings: Settings) -> Self {
        Self {
            name,
            settings,
            owners: RwLock::default(),
            counters: Counters::default(),
            has_transfers: Notify::new(),
            needs_sweep: Notify::new(),
            needs_probe: Notify::new(),
            is_closing: AtomicBool::new(false),
            shards: (0..SLOTS).map(|_| Mutex::default()).collect(),
            used: SlotSet::default(),
            late: SlotSet::default(),
            started: now(),
        }
    }

    /// Returns the time since the limiter started, in which all of its times are measured.
    pub(super) fn now(&self) -> Nanos {
        now().saturating_duration_since(self.started).as_nanos() as Nanos
    }

    /// Returns the instant that is `timeout` after the time `began`.
    pub(super) fn deadline(&self, began: Nanos, timeout: Duration) -> Instant {
        self.started + Duration::from_nanos(began + capped_nanos(timeout))
    }

    pub(super) fn owners(&self) -> RwLockReadGuard<'_, Owners> {
        ignore_poison(self.owners.read())
    }

    /// Locks the shard of a slot. The slot counts as used until a sweep finds the shard empty.
    pub(super) fn shard(&self, slot: u16) -> MutexGuard<'_, Shard> {
        // A slot in a peer's message may be out of range.
        let slot = slot % SLOTS;
        let shard = lock(&self.shards[usize::from(slot)]);
        if self.used.insert(slot) {
            self.needs_sweep.notify_one();
        }
        shard
    }

    pub(super) fn used_slots(&self) -> impl Iterator<Item = u16> {
        self.used.iter()
    }

    /// Marks a slot as unused. Takes its locked and empty shard, so that no key can be added in between.
    pub(super) fn mark_unused(&self, slot: u16, mut shard: MutexGuard<'_, Shard>) {
        shard.has_own_debts = false;
        self.used.remove(slot);
    }

    pub(super) fn late_slots(&self) -> impl Iterator<Item = u16> {
        self.late.iter()
    }

    pub(super) fn is_late(&self, slot: u16) -> bool {
        self.late.contains(slot)
    }

    pub(super) fn mark_late(&self, slot: u16) {
        // The lock orders this change with `mark_recovered`.
        let _shard = self.shard(slot);
        if self.late.insert(slot) {
            self.needs_probe.notify_one();
        }
    }

    pub(super) fn mark_recovered(&self, slot: u16) {
        let mut shard = self.shard(slot);
        self.late.remove(slot);
        shard.recover(self.settings.rules, self.now());
    }

    /// Increments one of the [`Counters`]. If the counter was zero, wakes the upkeep task, which updates the metrics.
    pub(super) fn count(&self, counter: &AtomicU64) {
        if counter.fetch_add(1, Relaxed) == 0 {
            self.needs_sweep.notify_one();
        }
    }

    /// Decides as the owner. Also returns the key's debt afterwards.
    pub(super) fn decide(&self, Check { slot, key, cost, .. }: Check) -> (Decision, Nanos) {
        let mut shard = self.shard(slot);
        // The clock is read under the lock, so that a shard never sees the time go backwards.
        shard.decide(self.settings.rules, key, cost, self.now())
    }

    /// Decides a peer's check, or names the slot's owner. A check is redirected at most once.
    pub(super) fn respond(&self, check: Check) -> Checked {
        if let Some(owner) = self.owners().of(check.slot)
            && !check.is_redirected
        {
            // A refusal is preferred to a redirection, because the new owner may not have the slot's debts yet.
            return self.known_refusal(check).unwrap_or_else(|| Checked::Elsewhere(owner.name().to_owned()));
        }

        let (Decision { is_allowed, remaining, retry_after }, debt) = self.decide(check);
        if is_allowed {
            return Checked::Allowed { remaining };
        }
        Checked::Refused { remaining, retry_after, debt, limit: self.settings.rules.limit }
    }

    /// Returns a refusal if the debt that this replica knows of has no room for the request.
    fn known_refusal(&self, Check { slot, key, cost, .. }: Check) -> Option<Checked> {
        let limit = self.settings.rules.limit;
        let debt = self.shard(slot).debts.own_debt(key, self.now())?;
        let (Decision { is_allowed, remaining, retry_after }, _) = limit.decide(debt, cost);
        (!is_allowed).then_some(Checked::Refused { remaining, retry_after, debt, limit })
    }

    pub(super) fn reset(&self, Reset { slot, key }: Reset) {
        // A peer can send the old usage until the reset reaches that peer, and its transfer then takes time to arrive.
        let duration = self.settings.reset_timeout().saturating_add(TRANSFER_TIMEOUT);
        self.shard(slot).reset(self.settings.rules, key, capped_nanos(duration), self.now());
    }

    /// Merges a peer's debts and charges, except those of keys that were just reset. Returns `false` if this limiter is
    /// closing, and so rejects the transfer.
    pub(super) fn receive(&self, Transfer { limit, slots }: Transfer) -> bool {
        if self.is_closing.load(Relaxed) {
            return false;
        }

        for mut part in slots {
            let mut shard = self.shard(part.slot);
            let now = self.now();
            for debts in [&mut part.debts, &mut part.charges] {
                debts.retain(|debt| !shard.was_just_reset(debt.key, now));
            }
            shard.merge(self.settings.rules, limit, &part.debts, &part.charges, now);
        }
        true
    }
}

/// Converts a duration that the application has chosen, so that adding it to a time cannot overflow.
fn capped_nanos(duration: Duration) -> Nanos {
    duration.as_nanos().min(MAX_DEBT.into()) as Nanos
}
