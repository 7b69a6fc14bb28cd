//! Drops the repaid keys of a rate limiter, and updates its metrics.
//!
//! A key is *repaid* once it has its whole burst again, so dropping it loses nothing. A key is *forgotten* if a full
//! table has evicted it before that.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::internal::{lock, now};
use tokio::time::sleep;

use super::{INTERVAL, Upkeep};
use crate::placement::hashing::SLOTS;
use crate::rate_limit::gcra::Nanos;

/// The slots whose repaid keys are dropped in one interval, so that each slot has its turn every four seconds.
const SWEPT_SLOTS: u16 = 64;

impl Upkeep {
    /// Runs until the limiter is dropped. Needs no timer while the limiter has neither keys nor requests.
    pub(super) async fn sweep(&self) {
        for first in (0..SLOTS).step_by(SWEPT_SLOTS.into()).cycle() {
            // The intervals are fixed, so that the first request after a pause does not wait for a whole interval.
            let elapsed = self.state.now() % INTERVAL.as_nanos() as Nanos;
            sleep(INTERVAL - Duration::from_nanos(elapsed)).await;

            let (keys, forgotten) = self.sweep_slots(first..first + SWEPT_SLOTS);
            if self.is_stopped() {
                // The metrics of a stopped limiter show no keys.
                self.report(0, forgotten);
                return;
            }
            self.report(keys, forgotten);

            if keys == 0 {
                self.state.needs_sweep.notified().await;
            } else {
                // Repeats the failed transfers, and finds the debts that this replica has accepted for other owners.
                self.state.has_transfers.notify_one();
            }
        }
    }

    /// Drops the repaid keys of the `swept` slots, and marks empty slots as unused. Returns the numbers of stored and
    /// of newly forgotten keys in all slots.
    fn sweep_slots(&self, swept: Range<u16>) -> (u64, u64) {
        let now = self.state.now();
        let mut keys = 0;
        let mut forgotten = 0;
        for slot in self.state.used_slots() {
            let mut guard = self.state.shard(slot);
            let shard = &mut *guard;
            if !shard.has_own_debts {
                // The table has only remembered refusals, which the owner can repeat.
                shard.debts.forgotten = 0;
            }
            // An evicted reset loses no usage.
            shard.resets.forgotten = 0;

            let mut slot_keys = 0;
            for table in [&mut shard.debts, &mut shard.share, &mut shard.charges, &mut shard.resets] {
                if swept.contains(&slot) {
                    table.sweep(now);
                }
                slot_keys += table.len() as u64;
                forgotten += std::mem::take(&mut table.forgotten);
            }

            keys += slot_keys;
            if slot_keys == 0 {
                self.state.mark_unused(slot, guard);
            }
        }
        (keys, forgotten)
    }

    /// Moves the counters to the metrics, and logs fallbacks and forgotten keys.
    fn report(&self, keys: u64, forgotten: u64) {
        let counters = &self.state.counters;
        let fallbacks = counters.fallbacks.swap(0, Relaxed);
        let mut metrics = lock(&self.metrics);
        metrics.allowed += counters.allowed.swap(0, Relaxed);
        metrics.refused += counters.refused.swap(0, Relaxed);
        metrics.fallbacks += fallbacks;
        metrics.forgotten += forgotten;
        metrics.keys = keys;
        drop(metrics);

        let name = &*self.state.name;
        if fallbacks > 0 && self.warnings.allow("fallback", now()).is_some() {
            tracing::info!(
                name,
                fallbacks,
                "a rate limiter decided without the owner of a key, which was late or had just crashed"
            );
        }
        if forgotten > 0 && self.warnings.allow("full", now()).is_some() {
            tracing::warn!(
                name,
                forgotten,
                "a rate limiter is full and forgets the usage of keys; raise max_keys if the keys are genuine"
            );
        }
    }
}
