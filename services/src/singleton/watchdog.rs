//! Ends the claim of a singleton whose thread is blocked, so that another node takes over. A scheduled job
//! runs inside a singleton, so it has a watchdog too.
//!
//! The watchdog wakes the singleton regularly, and counts the registry's ticks until the singleton is polled.
//! What happens after too many ticks depends on the cause:
//!
//! - If other code blocks the thread, the claim ends. The singleton is suspended at an `await`, and is never
//!   polled again.
//! - If the singleton's own code blocks the thread, the claim stays. A second instance would overlap with this
//!   one, and would probably block its thread too.
//! - If a run of a scheduled job is in progress, it may be waiting for the blocking code. The claim then ends
//!   only if the node is drained.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Poll, Waker};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{DRAIN_TAG, lock};

use crate::registry::entry::Ended;
use crate::registry::shared::Registry;

/// The watchdog counts the registry's ticks instead of reading a clock, so that a pause of the whole process does not
/// look like a blocked thread.
const TICKS_PER_SECOND: u32 = 4;

/// How long the singleton may be idle before the watchdog wakes it to test its thread.
const WAKE_AFTER_TICKS: u32 = TICKS_PER_SECOND;

/// How long the thread may be blocked before this is reported to operators.
const REPORT_AFTER_TICKS: u32 = 5 * TICKS_PER_SECOND;

/// How long the thread may be blocked before the singleton moves to another node. A move interrupts the
/// singleton, so the limit is the same as for keyed actors that lose their states in a move. It is below the
/// delay after which a scheduled job skips occurrences.
pub(super) const MAX_BLOCKED_SECONDS: u32 = 30;

const MOVE_AFTER_TICKS: u32 = MAX_BLOCKED_SECONDS * TICKS_PER_SECOND;

pub(super) struct Watchdog {
    registry: Weak<Registry>,
    name: Box<str>,
    state: Mutex<Activity>,
}

#[derive(Default)]
struct Activity {
    /// The registration number of the claim, while this node has the claim.
    claim: Option<u64>,
    /// Whether the singleton's own code is executing.
    is_being_polled: bool,
    /// Whether the scheduled job inside the singleton has a run in progress.
    is_run_in_progress: bool,
    ticks_since_poll: u32,
    waker: Option<Waker>,
}

/// A guard that marks a run of a scheduled job as being in progress.
pub(crate) struct RunInProgress {
    watchdog: Arc<Watchdog>,
}

impl Drop for RunInProgress {
    fn drop(&mut self) {
        lock(&self.watchdog.state).is_run_in_progress = false;
    }
}

impl Watchdog {
    pub(super) fn new(registry: &Arc<Registry>, name: &str) -> Self {
        Self { registry: Arc::downgrade(registry), name: name.into(), state: Mutex::default() }
    }

    pub(super) fn set_claim(&self, number: u64) {
        lock(&self.state).claim = Some(number);
    }

    /// Returns `None` unless this watchdog has the claim to `name`.
    pub(super) fn begin_run(self: &Arc<Self>, name: &str) -> Option<RunInProgress> {
        let mut state = lock(&self.state);
        if *self.name != *name || state.claim.is_none() {
            return None;
        }

        state.is_run_in_progress = true;
        Some(RunInProgress { watchdog: self.clone() })
    }

    /// Returns the singleton's name if its thread has been blocked for long enough to report that.
    pub(super) fn name_if_blocked(&self) -> Option<Box<str>> {
        let state = lock(&self.state);
        let is_blocked = state.claim.is_some() && state.ticks_since_poll >= REPORT_AFTER_TICKS;
        is_blocked.then(|| self.name.clone())
    }

    /// Polls `singleton`, and records each poll. Once the watchdog has ended the claim, the future stays pending, and
    /// the caller must drop it.
    pub(super) async fn watch<T>(&self, singleton: impl Future<Output = T>) -> T {
        let mut singleton = pin!(singleton);
        poll_fn(|cx| {
            let mut state = lock(&self.state);
            if state.claim.is_none() {
                return Poll::Pending;
            }
            state.is_being_polled = true;
            state.ticks_since_poll = 0;
            state.waker = Some(cx.waker().clone());
            drop(state);

            let poll = singleton.as_mut().poll(cx);
            lock(&self.state).is_being_polled = false;
            poll
        })
        .await
    }

    /// Counts one tick. Wakes an idle singleton to test its thread, and ends the claim if that thread has been blocked
    /// for too long. If the claim must stay, logs the block once.
    pub(super) fn tick(&self, cluster: &Cluster) {
        let view = cluster.view();
        let mut state = lock(&self.state);
        if state.claim.is_none() || state.is_being_polled {
            return;
        }

        state.ticks_since_poll = state.ticks_since_poll.saturating_add(1);
        let ticks = state.ticks_since_poll;
        let waker = if ticks >= WAKE_AFTER_TICKS { state.waker.take() } else { None };

        let may_move = !state.is_run_in_progress || view.local().tags().contains_key(DRAIN_TAG);
        // Any member may be a successor, because an ineligible standby has no registry entry.
        let must_move = ticks >= MOVE_AFTER_TICKS && may_move && view.alive_count() > 1;
        let claim_to_end = if must_move { state.claim.take() } else { None };
        drop(state);

        // An idle singleton has no other reason to be polled.
        if let Some(waker) = waker {
            waker.wake();
        }

        let node = view.local().name();
        let name = &*self.name;
        if let Some(number) = claim_to_end
            && let Some(registry) = self.registry.upgrade()
        {
            registry.end(number, Ended::Stopped);
            tracing::error!(%node, name, "the thread of a job is blocked; leaving the job to other nodes");
        } else if ticks == MOVE_AFTER_TICKS && !may_move {
            tracing::warn!(
                %node,
                name,
                "the thread of a job is blocked during a run; drain this node to move the job"
            );
        } else if ticks == MOVE_AFTER_TICKS {
            tracing::error!(%node, name, "the thread of a job is blocked, and no other node can take over");
        }
    }
}

#[cfg(test)]
mod tests {
    use actix_memberlist::testing::TestCluster;
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn singleton_keeps_its_claim_while_its_own_code_blocks_and_is_not_polled_after_losing_it() {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, async |_| ()).await;
            let watchdog = Watchdog { registry: Weak::new(), name: "job".into(), state: Mutex::default() };
            let block = || {
                for _ in 0..MOVE_AFTER_TICKS {
                    watchdog.tick(&cluster.node(1));
                }
            };
            let is_polled = || watchdog.watch(async {}).now_or_never().is_some();
            watchdog.set_claim(1);

            watchdog.watch(async { block() }).await;
            assert!(is_polled());
            block();
            assert!(!is_polled());
        });
    }
}
