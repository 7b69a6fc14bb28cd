//! Ends a process that was asked to stop during its startup, and cannot exit by itself.

use std::process;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{GracefulShutdown, Kind};
use crate::cluster::WeakCluster;
use crate::cluster::shutdown_controls::{Controls, Run};
use crate::runtime::Latest;

/// A startup that has not noticed the shutdown after this time blocks its thread.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(1);

/// The time that a process gets to exit by itself, after the deadline or after a hurried leave.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs on the signal thread. Unless the user is waiting, the exit follows the deadline, because other nodes in the
/// process may need all of that time.
pub(super) async fn exit_after_unfinished_startup(node: WeakCluster, controls: Arc<Latest<Controls>>) {
    let deadline = stop_during_startup(&controls).await;
    let Some(node) = node.upgrade() else { return };
    let shutdown = GracefulShutdown { controls, deadline, ..GracefulShutdown::new(&node, Kind::WithDrain) };

    let may_exit_early = async {
        shutdown.leave_if_blocked().await;
        shutdown.node_stopped().await;

        let is_user_waiting = |controls: &Controls| controls.is_hurried || controls.was_interrupted_alone;
        let _ = shutdown.controls.follow().until(is_user_waiting).await;
    };
    let _ = timeout(deadline.max(2 * BLOCKED_THRESHOLD), may_exit_early).await;
    sleep(EXIT_TIMEOUT).await;

    tracing::error!(
        node = node.view().local().name(),
        "exiting, because the process was asked to stop before its startup had succeeded, and is still running"
    );
    process::exit(1);
}

/// Waits for a request to stop while the startup is unfinished. Returns the shutdown's deadline.
async fn stop_during_startup(controls: &Latest<Controls>) -> Duration {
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
    async fn leave_if_blocked(&self) {
        sleep(BLOCKED_THRESHOLD).await;
        if !matches!(self.controls.borrow().run, Run::Starting) {
            return;
        }

        // The leave would otherwise wait for the actors on the blocked thread, which have no successor.
        self.controls.modify(|controls| controls.is_hurried |= controls.was_interrupted_alone);
        self.node.node().core.log_wait("a startup that blocks its thread");
        self.abandon_startup().await;
    }
}
