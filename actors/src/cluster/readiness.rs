//! Decides whether a replica is *ready* for the requests of clients, and whether it is *eligible* for work, which
//! means keyed actors, singletons and jobs.
//!
//! Both depend on the replica's [`Stage`], on whether its node has joined, and on the application's readiness checks.
//! Most checks must pass before the replica gets work. The others wait for that work to arrive.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::internal::{lock, panic_error};
use tokio::time::sleep;

use crate::cluster::life::Stage;
use crate::cluster::readiness_checks::{CheckProgress, CheckStage, has_ready_peer};
use crate::cluster::{Cluster, WeakCluster};
use crate::joining::attempts::SLOW_START_THRESHOLD;
use crate::public_types::JoinState;
use crate::public_types::readiness::{DRAIN_TAG, Eligibility, Readiness};
use crate::runtime::{now, thread};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay before a check is polled again after it has panicked. Each panic prints a message.
const PANIC_BACKOFF: Duration = Duration::from_secs(10);

/// The condition that the readiness probe reports as pending until `GracefulShutdown::run` begins.
const STARTUP: &str = "the call of `GracefulShutdown::run` that ends the startup";

/// Returns whether a graceful shutdown has begun, or a leave is in progress.
pub fn is_stopping(cluster: &Cluster) -> bool {
    cluster.node().life.borrow().stage.is_ending()
}

/// Waits until [`is_stopping`] may have changed since this call.
pub fn stage_changed(cluster: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    let mut life = cluster.node().life.follow();
    async move {
        let _ = life.changed().await;
    }
}

/// Returns whether the node is running, but its thread is not. This neither logs nor waits for that thread.
fn is_blocked(cluster: &Cluster) -> bool {
    let core = &cluster.node().core;
    core.pulse.is_blocked(&core.clock) && !core.is_stopped()
}

/// Implements [`Cluster::readiness`].
pub(super) fn readiness(cluster: &Cluster) -> Readiness {
    match readiness_despite_drain(cluster) {
        readiness @ (Readiness::Blocked | Readiness::Stopped) => readiness,
        _ if is_drained(cluster) => Readiness::Drained,
        readiness => readiness,
    }
}

pub(crate) fn readiness_despite_drain(cluster: &Cluster) -> Readiness {
    // A check is application code. Its panic must not stop the metrics and the reports, which show the problem.
    match catch_unwind(AssertUnwindSafe(|| evaluate(cluster))) {
        Ok(readiness) => readiness,
        Err(_panic) => Readiness::Waiting(vec!["a readiness check that panics".to_owned()]),
    }
}

/// Returns whether the node has the [`DRAIN_TAG`].
pub fn is_drained(cluster: &Cluster) -> bool {
    cluster.node().core.view.borrow().local().tags().contains_key(DRAIN_TAG)
}

/// Runs the pending checks, and logs the progress. A drain is ignored.
fn evaluate(cluster: &Cluster) -> Readiness {
    if is_blocked(cluster) {
        return Readiness::Blocked;
    }
    let stage = cluster.node().stage();
    if stage == Stage::Stopped {
        return Readiness::Stopped;
    }
    if stage.is_ending() {
        return Readiness::ShuttingDown;
    }
    let join_state = cluster.join_state();
    if !join_state.is_ready() {
        return Readiness::NotJoined(join_state);
    }

    let checks = &cluster.node().checks;
    // `run` returns the descriptions of the checks that have not passed yet.
    let mut awaited = checks.run(CheckStage::BeforeWork, &cluster.view());
    if stage == Stage::Starting {
        awaited.push(STARTUP.to_owned());
    }
    // The checks that wait for work run last. An ineligible replica has no work to wait for, so they would pass too
    // early.
    if awaited.is_empty() {
        awaited = checks.run(CheckStage::AfterWork, &cluster.view());
    }

    record_progress(cluster, &awaited);
    if awaited.is_empty() { Readiness::Ready } else { Readiness::Waiting(awaited) }
}

/// Records the first readiness. Logs once that the replica is ready, and once what it waits for if its start is slow.
fn record_progress(cluster: &Cluster, awaited: &[String]) {
    let mut progress = lock(&cluster.node().checks.progress);
    if *progress == CheckProgress::WasReady {
        return;
    }

    if awaited.is_empty() {
        *progress = CheckProgress::WasReady;
        cluster.node().checks.remove_defaults(CheckStage::BeforeWork);
        cluster.node().checks.remove_defaults(CheckStage::AfterWork);
        let uptime = Duration::from_millis(cluster.node().core.clock.read());
        tracing::info!(node = %cluster.view().local().name(), after = ?uptime, "this replica is ready");
        return;
    }

    match *progress {
        CheckProgress::NotRun => *progress = CheckProgress::WaitingSince(now()),
        CheckProgress::WaitingSince(since) if since + SLOW_START_THRESHOLD <= now() => {
            *progress = CheckProgress::Slow;
            let waiting_for = awaited.join(", ");
            tracing::info!(
                node = %cluster.view().local().name(),
                waiting_for,
                "this replica is not ready yet"
            );
        }
        _ => {}
    }
}

/// Ends the application's startup. Polls the checks, so that the log reports when the replica has become ready.
pub(super) fn begin_serving(cluster: &Cluster) {
    cluster.node().life.advance(Stage::Serving);
    start_polling(cluster);
}

/// Returns whether the node should get keys, singletons and jobs. This runs no application code, so any thread may call
/// it. If readiness checks are pending, they are polled in the background from now on. If the node is eligible, its
/// startup counts as over from now on.
pub fn eligibility(cluster: &Cluster) -> Eligibility {
    let eligibility = peek_eligibility(cluster);
    if eligibility == Eligibility::Eligible {
        // A `GracefulShutdown` that is created later must not move the replica's work away and back again.
        cluster.node().life.advance(Stage::Started);
    }
    eligibility
}

/// Returns the same as [`eligibility`], and also starts to poll the pending checks. It does not end the startup, so a
/// `GracefulShutdown` can still begin one afterwards.
pub fn peek_eligibility(cluster: &Cluster) -> Eligibility {
    let eligibility = current_eligibility(cluster);
    // Peers take a serving replica for ready. Replicas that start together would hold each other back if the default
    // checks that they have skipped counted again.
    if eligibility <= Eligibility::Drained && !was_eligible(cluster) {
        cluster.node().checks.remove_defaults(CheckStage::BeforeWork);
    }
    eligibility
}

fn current_eligibility(cluster: &Cluster) -> Eligibility {
    let life = *cluster.node().life.borrow();

    // `Stopping` is a better place for work than `Joining` and `Starting`, so it is checked after them. A replica that
    // was never ready must not become more eligible when its shutdown begins.
    if !cluster.join_state().is_ready() {
        Eligibility::Joining
    } else if checks_block_work(cluster) {
        // The application may have no probe that would run the checks.
        start_polling(cluster);
        Eligibility::Starting
    } else if life.startup == Stage::Starting {
        Eligibility::Starting
    } else if life.stage.is_ending() {
        Eligibility::Stopping
    } else if is_drained(cluster) {
        Eligibility::Drained
    } else {
        Eligibility::Eligible
    }
}

/// Returns whether a pending check keeps the replica from getting work. A default check takes away no work, because the
/// work itself may have opened the component that the check waits for.
pub(crate) fn checks_block_work(cluster: &Cluster) -> bool {
    let checks = cluster.node().checks.of_stage(CheckStage::BeforeWork);
    checks
        .iter()
        .any(|check| !check.is_default || (!was_eligible(cluster) && has_ready_peer(check, &cluster.view())))
}

fn was_eligible(cluster: &Cluster) -> bool {
    // The application may have created its `GracefulShutdown` after the node had begun to serve.
    cluster.node().core.intake.has_started() && cluster.node().life.borrow().startup != Stage::Starting
}

/// Returns whether the replica has been ready. The application may have no probe, so this includes a serving replica
/// that waits for nothing.
pub(super) fn was_ready(cluster: &Cluster) -> bool {
    let checks = &cluster.node().checks;
    let progress = *lock(&checks.progress);
    progress == CheckProgress::WasReady || (was_eligible(cluster) && checks.is_empty())
}

/// Polls the pending checks, because the application may have no readiness probe.
struct Poller {
    cluster: WeakCluster,
    is_polling: Arc<AtomicBool>,
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.is_polling.store(false, Relaxed);
    }
}

/// Starts a [`Poller`], unless one is running. If the poller fails, the next call replaces it.
fn start_polling(cluster: &Cluster) {
    let is_polling = &cluster.node().checks.is_polling;
    let was_polling = is_polling.swap(true, Relaxed);
    if was_polling {
        return;
    }

    // Dropping the poller clears the flag, even if the poller fails to start.
    let poller = Poller { cluster: cluster.downgrade(), is_polling: is_polling.clone() };

    // In a test with a paused clock, the poller runs on the node's thread, because another thread would not share that
    // clock.
    if cluster.node().network_kind.is_clock_paused() {
        let _ = cluster.node().spawn(poller.run());
        return;
    }

    // Otherwise the poller gets its own thread, because a check must not stall the node.
    let started = thread::start("readiness", || poller.run());
    if let Err(error) = started {
        tracing::error!(node = %cluster.view().local().name(), %error, "cannot start a thread for the readiness checks");
    }
}

impl Poller {
    async fn run(self) {
        while let Some(delay) = self.poll_checks() {
            sleep(delay).await;
        }
    }

    /// Runs the checks once. Returns the delay until the next poll, or `None` if no further poll is needed.
    fn poll_checks(&self) -> Option<Duration> {
        let cluster = self.cluster.upgrade().filter(Cluster::is_running)?;
        match catch_unwind(AssertUnwindSafe(|| run_checks(&cluster))) {
            Ok(is_pending) => is_pending.then_some(POLL_INTERVAL),
            Err(panic) => {
                let error = panic_error(panic);
                tracing::error!(node = %cluster.view().local().name(), error, "a readiness check panicked");
                Some(PANIC_BACKOFF)
            }
        }
    }
}

/// Runs the pending checks, and returns whether the replica is still waiting. A replica that is serving waits until it
/// is ready. In any other stage, it waits only for the checks that keep it from getting work.
fn run_checks(cluster: &Cluster) -> bool {
    let node = cluster.node();
    if node.stage() != Stage::Serving {
        let failed = node.checks.run(CheckStage::BeforeWork, &cluster.view());
        return !failed.is_empty();
    }

    // A node that has left does not become ready by waiting.
    !matches!(evaluate(cluster), Readiness::Ready | Readiness::NotJoined(JoinState::Left))
}
