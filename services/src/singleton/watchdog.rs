//! Ends the claim of a singleton whose thread is blocked, so that another node takes over. A scheduled job
//! runs inside a singleton, so it has a watchdog too.
//!
//! The singleton is then suspended at an `await`, and is never polled again. If the singleton's own code
//! blocks the thread, the claim stays, because a second instance would overlap with this one, and would
//! probably block its thread too. A run of a scheduled job may also be waiting for the blocking code, so it
//! moves only from a drained node.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Poll, Waker};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{DRAIN_TAG, lock};

use crate::registry::entry::Ended;
use crate::registry::inner::Inner;

/// The watchdog counts the registry's ticks instead of reading a clock, so that a pause of the whole process does not
/// look like a blocked thread.
const TICKS_PER_SECOND: u32 = 4;

/// How long the thread may be blocked before operators see that.
const REPORT_AFTER_TICKS: u32 = 5 * TICKS_PER_SECOND;

/// How long the thread may be blocked before the singleton moves. A move interrupts the singleton, so the
/// limit is that of keyed actors that would lose their states. It is below the delay after which a scheduled
/// job skips occurrences.
const MOVE_AFTER_TICKS: u32 = 30 * TICKS_PER_SECOND;

pub(super) struct Watchdog {
    inner: Weak<Inner>,
    name: Box<str>,
    state: Mutex<Activity>,
}

#[derive(Default)]
struct Activity {
    /// The registration number of the claim, while this node has the claim.
    claim: Option<u64>,
    is_in_job: bool,
    has_run: bool,
    ticks_since_poll: u32,
    waker: Option<Waker>,
}

/// A guard that marks a run of a scheduled job as being in progress.
pub(crate) struct RunInProgress(Arc<Watchdog>);

impl Drop for RunInProgress {
    fn drop(&mut self) {
        lock(&self.0.state).has_run = false;
    }
}

impl Watchdog {
    pub(super) fn new(inner: &Arc<Inner>, name: &str) -> Self {
        Self { inner: Arc::downgrade(inner), name: name.into(), state: Mutex::default() }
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

        state.has_run = true;
        Some(RunInProgress(self.clone()))
    }

    pub(super) fn blocked_job(&self) -> Option<Box<str>> {
        let state = lock(&self.state);
        (state.claim.is_some() && state.ticks_since_poll >= REPORT_AFTER_TICKS).then(|| self.name.clone())
    }

    /// Polls `job` until the watchdog ends the claim.
    pub(super) async fn watch<T>(&self, job: impl Future<Output = T>) -> T {
        let mut job = pin!(job);
        poll_fn(|cx| {
            let mut state = lock(&self.state);
            if state.claim.is_none() {
                return Poll::Pending;
            }
            state.is_in_job = true;
            state.ticks_since_poll = 0;
            state.waker = Some(cx.waker().clone());
            drop(state);

            let poll = job.as_mut().poll(cx);
            lock(&self.state).is_in_job = false;
            poll
        })
        .await
    }

    pub(super) fn tick(&self, node: &Cluster) {
        let view = node.view();
        let mut state = lock(&self.state);
        if state.claim.is_none() || state.is_in_job {
            return;
        }
        state.ticks_since_poll = state.ticks_since_poll.saturating_add(1);
        let ticks = state.ticks_since_poll;
        let waker = state.waker.take_if(|_| ticks >= TICKS_PER_SECOND);
        let may_move = !state.has_run || view.local().tags().contains_key(DRAIN_TAG);
        // Any member may be a successor, because an ineligible standby has no registry entry.
        let ended = state.claim.take_if(|_| ticks >= MOVE_AFTER_TICKS && may_move && view.alive_count() > 1);
        drop(state);

        // An idle singleton has no other reason to be polled.
        if let Some(waker) = waker {
            waker.wake();
        }

        let node = view.local().name();
        let name = &*self.name;
        if let Some((number, inner)) = ended.zip(self.inner.upgrade()) {
            inner.end(number, Ended::Stopped);
            tracing::error!(node, name, "the thread of a job is blocked; leaving the job to other nodes");
        } else if ticks == MOVE_AFTER_TICKS && !may_move {
            tracing::warn!(
                node,
                name,
                "the thread of a job is blocked during a run; drain this node to move the job"
            );
        } else if ticks == MOVE_AFTER_TICKS {
            tracing::error!(node, name, "the thread of a job is blocked, and no other node can take over");
        }
    }
}

#[cfg(test)]
mod tests {
    use actix_memberlist::testing::TestCluster;
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn job_keeps_its_claim_while_its_own_code_blocks_and_is_not_polled_after_losing_it() {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, async |_| ()).await;
            let watchdog = Watchdog { inner: Weak::new(), name: "job".into(), state: Mutex::default() };
            let block = || (0..MOVE_AFTER_TICKS).for_each(|_| watchdog.tick(&cluster.node(1)));
            let is_polled = || watchdog.watch(async {}).now_or_never().is_some();
            watchdog.set_claim(1);

            watchdog.watch(async { block() }).await;
            assert!(is_polled());
            block();
            assert!(!is_polled());
        });
    }
}
