//! Decides whether a replica is ready for requests, and whether it is eligible for keys and jobs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{lock, panic_error};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::api::cluster::{Cluster, WeakCluster};
use crate::api::handle::HandleNode;
use crate::api::simulation::is_clock_paused;
use crate::joining::attempts::SLOW_START_THRESHOLD;
use crate::metrics::StateCounts;
use crate::public_types::JoinState;
use crate::public_types::readiness::{DRAIN_TAG, Eligibility, Readiness, ReadinessCheck};
use crate::runtime::{now, thread};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay before a check is polled again after it has panicked. Each panic prints a message.
const PANIC_BACKOFF: Duration = Duration::from_secs(10);

/// The condition that the readiness probe reports as pending until `GracefulShutdown::run` begins.
const STARTUP: &str = "the end of the startup";

#[derive(Default)]
pub(crate) struct ReadinessState {
    pending: Mutex<Vec<ReadinessCheck>>,
    /// Whether a task is polling the pending checks.
    is_polling: Arc<AtomicBool>,
    /// Whether the application has a `GracefulShutdown`, which reveals when the startup is over.
    reports_startup: AtomicBool,
    is_startup_over: AtomicBool,
    /// Whether `GracefulShutdown::run` has begun. The readiness is then polled for the log.
    is_serving: AtomicBool,
    has_logged_ready: AtomicBool,
    has_logged_wait: AtomicBool,
    /// When the replica was first found to wait for something other than its join.
    waiting_since: OnceLock<Instant>,
    /// Set when the shutdown begins, to the number of actor states that the node had lost until then.
    lost_before_shutdown: OnceLock<StateCounts>,
    /// The number of leave operations in progress. Completed leaves are not counted, because the node may
    /// join again.
    leaves: AtomicUsize,
    /// Notified when a shutdown or a leave begins.
    began_ending: Notify,
}

/// A guard that keeps the node from reporting itself as ready while a leave is in progress.
pub(super) struct LeaveInProgress<'a>(&'a AtomicUsize);

impl Drop for LeaveInProgress<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl ReadinessState {
    pub(super) fn add(&self, check: ReadinessCheck) {
        lock(&self.pending).push(check);
    }

    /// Runs the pending checks whose `needs_work` has the given value. Removes the checks that pass, and
    /// returns the descriptions of the checks that fail.
    fn run_checks(&self, needs_work: bool) -> Vec<String> {
        // The checks call application code, so run them without holding the lock.
        let mut checks = lock(&self.pending).clone();
        checks.retain(|check| check.needs_work == needs_work);
        let (passed, failed): (Vec<_>, Vec<_>) = checks.into_iter().partition(ReadinessCheck::passes);
        if !passed.is_empty() {
            lock(&self.pending).retain(|check| !passed.iter().any(|passed| passed.is(check)));
        }
        failed.iter().map(|check| check.description().to_owned()).collect()
    }

    /// Returns the descriptions of everything that a replica that has joined still waits for.
    fn awaited(&self, awaits_startup: bool) -> Vec<String> {
        let mut awaited = self.run_checks(false);
        awaited.extend((awaits_startup && self.is_starting()).then(|| STARTUP.to_owned()));
        // While the replica is ineligible, a check that needs work would pass without the work.
        if awaited.is_empty() { self.run_checks(true) } else { awaited }
    }

    pub(super) fn expect_end_of_startup(&self) {
        self.reports_startup.store(true, Relaxed);
    }

    pub(super) fn end_startup(&self) {
        self.is_startup_over.store(true, Relaxed);
    }

    fn is_starting(&self) -> bool {
        self.reports_startup.load(Relaxed) && !self.is_startup_over.load(Relaxed)
    }

    pub(crate) fn lost_before_shutdown(&self) -> Option<StateCounts> {
        self.lost_before_shutdown.get().copied()
    }

    pub(super) fn begin_leave(&self) -> LeaveInProgress<'_> {
        self.leaves.fetch_add(1, Relaxed);
        self.began_ending.notify_one();
        LeaveInProgress(&self.leaves)
    }

    fn is_ending(&self) -> bool {
        self.lost_before_shutdown.get().is_some() || self.leaves.load(Relaxed) > 0
    }
}

impl HandleNode {
    /// Ends the node's readiness and its eligibility for good.
    pub(super) fn begin_shutdown(&self) {
        self.readiness.lost_before_shutdown.get_or_init(|| self.counters.keyed.state_counts());
        self.readiness.began_ending.notify_one();
    }
}

/// Returns whether a graceful shutdown has begun, or a leave is in progress.
pub fn is_stopping(node: &Cluster) -> bool {
    node.node().readiness.is_ending()
}

/// Waits until [`is_stopping`] may have become true. Only one task may wait at a time.
pub fn began_stopping(node: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    let node = node.node().clone();
    async move { node.readiness.began_ending.notified().await }
}

/// Returns the same as [`Cluster::readiness`], but does not end the application's startup. If
/// `awaits_startup` is set, the replica is not ready until that startup is over.
pub fn readiness(node: &Cluster, awaits_startup: bool) -> Readiness {
    let (state, join_state) = (&node.node().readiness, node.join_state());
    if !node.is_running() {
        Readiness::Stopped
    } else if state.is_ending() {
        Readiness::ShuttingDown
    } else if !join_state.is_ready() {
        Readiness::NotJoined(join_state)
    } else {
        let awaited = state.awaited(awaits_startup);
        log_progress(node, &awaited);
        if awaited.is_empty() { Readiness::Ready } else { Readiness::Waiting(awaited) }
    }
}

/// Logs once that the replica is ready, and once what it waits for if its start is slow.
fn log_progress(node: &Cluster, awaited: &[String]) {
    let (state, after) = (&node.node().readiness, Duration::from_millis(node.node().clock.read()));
    if awaited.is_empty() {
        if !state.is_starting() && !state.has_logged_ready.swap(true, Relaxed) {
            tracing::info!(node = node.view().local().name(), ?after, "this replica is ready");
        }
    } else if *state.waiting_since.get_or_init(now) + SLOW_START_THRESHOLD <= now()
        && !state.has_logged_wait.swap(true, Relaxed)
    {
        let waiting_for = awaited.join(", ");
        tracing::info!(node = node.view().local().name(), waiting_for, "this replica is not ready yet");
    }
}

/// Ends the application's startup, and logs when the replica has become ready.
pub(super) fn begin_serving(node: &Cluster) {
    let state = &node.node().readiness;
    state.end_startup();
    state.is_serving.store(true, Relaxed);
    start_polling(node);
}

/// Returns whether the node should get keys and jobs. This runs no application code, so any thread may call
/// it. If readiness checks are pending, they are polled in the background from now on.
pub fn eligibility(node: &Cluster) -> Eligibility {
    let state = &node.node().readiness;
    // The order matters: a replica that was never ready must not rise in rank when its shutdown begins.
    if !node.join_state().is_ready() {
        Eligibility::Joining
    } else if lock(&state.pending).iter().any(|check| !check.needs_work) {
        start_polling(node);
        Eligibility::Starting
    } else if state.is_starting() {
        Eligibility::Starting
    } else if state.is_ending() {
        Eligibility::Stopping
    } else if node.with_view(|view| view.local().tags().contains_key(DRAIN_TAG)) {
        Eligibility::Drained
    } else {
        // A `GracefulShutdown` that is created later must not move the replica's work away and back again.
        state.end_startup();
        Eligibility::Eligible
    }
}

/// Polls the pending checks, because the application may have no readiness probe.
struct Poller {
    node: WeakCluster,
    is_polling: Arc<AtomicBool>,
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.is_polling.store(false, Relaxed);
    }
}

/// Starts a [`Poller`], unless one is running. If the poller fails, the next call replaces it.
fn start_polling(node: &Cluster) {
    let is_polling = &node.node().readiness.is_polling;
    if is_polling.swap(true, Relaxed) {
        return;
    }
    let poller = Poller { node: node.downgrade(), is_polling: is_polling.clone() };
    // A check must not stall the node's thread. However, another thread would not share a paused clock.
    if is_clock_paused(node) {
        let _stopped = node.spawn(poller.run());
    } else if let Err(error) = thread::start("readiness", || poller.run()) {
        tracing::error!(node = node.view().local().name(), %error, "cannot start a thread for the readiness checks");
    }
}

impl Poller {
    async fn run(self) {
        while let Some(delay) = self.poll() {
            sleep(delay).await;
        }
    }

    /// Runs the checks once. Returns the delay until the next poll, or `None` if no further poll is needed.
    fn poll(&self) -> Option<Duration> {
        let node = self.node.upgrade().filter(Cluster::is_running)?;
        let state = &node.node().readiness;
        let is_pending = || {
            if !state.is_serving.load(Relaxed) || state.is_ending() {
                return !state.run_checks(false).is_empty();
            }
            !matches!(readiness(&node, true), Readiness::Ready | Readiness::NotJoined(JoinState::Left))
        };
        match catch_unwind(AssertUnwindSafe(is_pending)) {
            Ok(is_pending) => is_pending.then_some(POLL_INTERVAL),
            Err(panic) => {
                let error = panic_error(panic);
                tracing::error!(node = node.view().local().name(), error, "a readiness check panicked");
                Some(PANIC_BACKOFF)
            }
        }
    }
}
