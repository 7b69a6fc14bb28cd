//! Ends a process that was asked to stop during its startup, and cannot exit by itself.

use std::process;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::GracefulShutdown;
use crate::cluster::WeakCluster;
use crate::cluster::shutdown_controls::{Controls, Run};
use crate::runtime::Latest;

/// If the startup has not noticed the shutdown after this time, it is assumed to block its thread.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(1);

/// The time that a process gets to exit by itself, after the deadline or after a leave that Ctrl-C has shortened.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Exits the process if it is asked to stop during an unfinished startup, and does not exit in time. Runs on the signal
/// thread.
///
/// The exit follows the shutdown's deadline, because other nodes in the process may need all of that time. It comes
/// earlier only if the user has pressed Ctrl-C and is waiting.
pub(super) async fn exit_after_unfinished_startup(cluster: WeakCluster, controls: Arc<Latest<Controls>>) {
    let deadline = wait_for_stop_during_startup(&controls).await;
    let Some(cluster) = cluster.upgrade() else { return };
    // Build another handle to the application's shutdown from its controls.
    let shutdown = GracefulShutdown { controls, deadline: Some(deadline), ..GracefulShutdown::new(&cluster) };

    // Even a very short deadline must leave time to detect a blocked startup, and then to leave on its behalf.
    let max_wait = deadline.max(2 * BLOCKED_THRESHOLD);
    let _ = timeout(max_wait, shutdown.wait_for_early_exit()).await;
    sleep(EXIT_TIMEOUT).await;

    tracing::error!(
        node = %cluster.view().local().name(),
        "exiting, because the process was asked to stop before its startup had ended, and is still running"
    );
    process::exit(1);
}

/// Waits for a request to stop while the startup is unfinished. Returns the shutdown's deadline.
async fn wait_for_stop_during_startup(controls: &Latest<Controls>) -> Duration {
    let mut controls = controls.follow();
    loop {
        if let Controls { was_asked_to_stop: true, unfinished_startup: Some(deadline), .. } =
            *controls.borrow()
        {
            return deadline;
        }
        let _ = controls.changed().await;
    }
}

impl GracefulShutdown {
    /// Leaves the cluster if the startup is blocked. Then waits until the node has stopped and the user has pressed
    /// Ctrl-C, so that the exit need not wait for the deadline.
    async fn wait_for_early_exit(&self) {
        self.leave_if_blocked().await;
        self.node_stopped().await;

        let is_user_waiting = |controls: &Controls| controls.is_hurried || controls.was_interrupted_alone;
        let _ = self.controls.follow().until(is_user_waiting).await;
    }

    /// Leaves the cluster on behalf of a startup that blocks its thread, and therefore cannot leave by itself.
    async fn leave_if_blocked(&self) {
        sleep(BLOCKED_THRESHOLD).await;
        // A startup that can run would have noticed the shutdown by now, and moved on from `Starting`.
        let is_blocked = matches!(self.controls.borrow().run, Run::Starting);
        if !is_blocked {
            return;
        }

        // Shorten the leave of a node without peers. It would otherwise wait for the actors on the blocked thread,
        // which have no successor.
        self.controls.modify(|controls| controls.is_hurried |= controls.was_interrupted_alone);
        self.cluster.node().core.log_wait("a startup that blocks its thread");
        self.abandon_startup().await;
    }
}
