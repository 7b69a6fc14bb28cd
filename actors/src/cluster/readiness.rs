//! Decides whether a replica is ready for requests, and whether it is eligible for keys, singletons and jobs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::internal::{lock, panic_error};
use tokio::time::sleep;

use crate::cluster::life::Phase;
use crate::cluster::readiness_checks::CheckProgress;
use crate::cluster::{Cluster, WeakCluster};
use crate::joining::attempts::SLOW_START_THRESHOLD;
use crate::public_types::JoinState;
use crate::public_types::readiness::{DRAIN_TAG, Eligibility, Readiness};
use crate::runtime::{now, thread};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay before a check is polled again after it has panicked. Each panic prints a message.
const PANIC_BACKOFF: Duration = Duration::from_secs(10);

/// The condition that the readiness probe reports as pending until `GracefulShutdown::run` begins.
const STARTUP: &str = "the end of the startup";

/// Returns whether a graceful shutdown has begun, or a leave is in progress.
pub fn is_stopping(node: &Cluster) -> bool {
    node.node().life.borrow().phase.is_ending()
}

/// Waits until [`is_stopping`] may have changed since this call.
pub fn phase_changed(node: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    let mut life = node.node().life.follow();
    async move { _ = life.changed().await }
}

/// Returns the same as [`Cluster::readiness`], but does not end the application's startup. If
/// `awaits_startup` is set, the replica is not ready until that startup is over.
pub fn readiness(node: &Cluster, awaits_startup: bool) -> Readiness {
    let phase = node.node().phase();
    if phase == Phase::Stopped {
        return Readiness::Stopped;
    }
    if phase.is_ending() {
        return Readiness::ShuttingDown;
    }
    let join_state = node.join_state();
    if !join_state.is_ready() {
        return Readiness::NotJoined(join_state);
    }

    let checks = &node.node().checks;
    let mut awaited = checks.run(false);
    if awaits_startup && phase == Phase::Starting {
        awaited.push(STARTUP.to_owned());
    }
    // While the replica is ineligible, a check that needs work would pass without the work.
    if awaited.is_empty() {
        awaited = checks.run(true);
    }

    log_progress(node, phase, &awaited);
    if awaited.is_empty() { Readiness::Ready } else { Readiness::Waiting(awaited) }
}

/// Logs once that the replica is ready, and once what it waits for if its start is slow.
fn log_progress(node: &Cluster, phase: Phase, awaited: &[String]) {
    let mut progress = lock(&node.node().checks.progress);
    match (*progress, awaited) {
        (CheckProgress::WasReady, _) => {}
        (_, []) if phase == Phase::Starting => {}
        (_, []) => {
            *progress = CheckProgress::WasReady;
            let after = Duration::from_millis(node.node().core.clock.read());
            tracing::info!(node = node.view().local().name(), ?after, "this replica is ready");
        }
        (CheckProgress::NotRun, _) => *progress = CheckProgress::WaitingSince(now()),
        (CheckProgress::WaitingSince(since), _) if since + SLOW_START_THRESHOLD <= now() => {
            *progress = CheckProgress::Slow;
            let waiting_for = awaited.join(", ");
            tracing::info!(node = node.view().local().name(), waiting_for, "this replica is not ready yet");
        }
        _ => {}
    }
}

/// Ends the application's startup, and logs when the replica has become ready.
pub(super) fn begin_serving(node: &Cluster) {
    node.node().life.advance(Phase::Serving);
    start_polling(node);
}

/// Returns whether the node should get keys, singletons and jobs. This runs no application code, so any thread may call
/// it. If readiness checks are pending, they are polled in the background from now on.
pub fn eligibility(node: &Cluster) -> Eligibility {
    let eligibility = peek_eligibility(node);
    if eligibility == Eligibility::Eligible {
        // A `GracefulShutdown` that is created later must not move the replica's work away and back again.
        node.node().life.advance(Phase::Started);
    }
    eligibility
}

/// Returns the same as [`eligibility`], but a `GracefulShutdown` can still begin a startup afterwards.
pub fn peek_eligibility(node: &Cluster) -> Eligibility {
    let life = *node.node().life.borrow();
    // The order matters: a replica that was never ready must not rise in rank when its shutdown begins.
    if !node.join_state().is_ready() {
        Eligibility::Joining
    } else if node.node().checks.block_work() {
        start_polling(node);
        Eligibility::Starting
    } else if life.startup == Phase::Starting {
        Eligibility::Starting
    } else if life.phase.is_ending() {
        Eligibility::Stopping
    } else if node.with_view(|view| view.local().tags().contains_key(DRAIN_TAG)) {
        Eligibility::Drained
    } else {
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
    let is_polling = &node.node().checks.is_polling;
    if is_polling.swap(true, Relaxed) {
        return;
    }
    let poller = Poller { node: node.downgrade(), is_polling: is_polling.clone() };
    // A check must not stall the node's thread. However, another thread would not share a paused clock.
    if node.node().network_kind.is_clock_paused() {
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
        let is_pending = || {
            if node.node().phase() != Phase::Serving {
                return !node.node().checks.run(false).is_empty();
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
