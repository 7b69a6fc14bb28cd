//! An application's startup, which the shutdown can cancel.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::FutureExt;
use memberlist_protocol::internal::Backoff;
use tokio::time::sleep;

use super::steps::OpenRequests;
use super::{GracefulShutdown, ShutdownError, is_standalone};
use crate::cluster::life::Stage;
use crate::cluster::shutdown_controls::{Run, RunGuard};
use crate::public_types::readiness::{ReadinessCheck, with_obstacle};
use crate::runtime::logs;
use crate::supervisor::first_starts::FirstStarts;

/// The pauses between two looks at the search. A running cluster is found within a few round trips.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(20));

/// The time after which the log says that the startup has not begun.
const SLOW_SEARCH_THRESHOLD: Duration = Duration::from_secs(1);

impl GracefulShutdown {
    /// Runs the application's startup, and returns its result. If the startup fails or panics, or if the shutdown begins
    /// first, the node leaves the cluster and stops. The future requires tokio's timers.
    ///
    /// The startup begins once the node has [found its cluster](crate::ClusterBuilder::seeds), so that its messages reach
    /// every running member. It also begins if no other node runs, because every seed and former member is this node or
    /// has a closed port. A host name without a running node counts as such a seed only after 15 s. The wait has no
    /// timeout, and a signal cancels it.
    ///
    /// If the startup starts [supervised](crate::supervisor::Supervisor::supervise) actors, the replica does not become
    /// ready while one of them panics in `started`, or in its factory afterwards.
    ///
    /// With [`on_signal`](Self::on_signal), a signal between this call and [`run`](Self::run) always ends the process.
    /// Usually `main` returns the error. However, a startup that blocks its thread cannot be cancelled, and tokio waits
    /// for a `spawn_blocking` task after `main`. The node still leaves, and the library exits with status 1, two seconds
    /// after the [deadline](Self::deadline). A second Ctrl-C skips the wait for the deadline. So does the first Ctrl-C if
    /// the node has no seeds and has never had a peer.
    ///
    /// # Errors
    /// - The error of `startup`. Its type may be `Box<dyn Error>`, `anyhow::Error` or `io::Error`, for example.
    /// - [`ShutdownError::StartupCancelled`] if the shutdown began.
    /// - [`ShutdownError::Stopped`] if the node stopped.
    pub async fn startup<T, E: From<ShutdownError> + Display>(
        &self,
        startup: impl IntoFuture<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let _running = self.enter_startup();
        let startup = async {
            self.wait_for_cluster().await;
            let (result, first_starts) = FirstStarts::collect(startup.into_future()).await;
            self.hold_readiness_for(first_starts);
            result
        };

        // The startup and its result outlive the leave, because dropping their handles could cancel a running singleton.
        let mut startup = pin!(AssertUnwindSafe(startup).catch_unwind());

        // The outer `Result` holds a panic, and the inner one the result of the startup.
        let outcome = tokio::select! {
            biased;
            () = self.begun() => Ok(Err(ShutdownError::StartupCancelled.into())),
            () = self.node_stopped() => Ok(Err(ShutdownError::Stopped.into())),
            outcome = &mut startup => outcome,
        };

        // Only a success before the shutdown returns here. In all other cases, the node leaves first.
        match outcome {
            Ok(Ok(value)) if !self.has_begun() => return Ok(value),
            // The application sees the error only after the leave, which can take a while.
            Ok(Err(ref error)) if !self.has_begun() => {
                tracing::warn!(node = %self.cluster.view().local().name(), %error, "the startup failed");
            }
            _ => {}
        }

        self.abandon_startup().await;
        match outcome {
            Ok(Ok(_too_late)) => Err(ShutdownError::StartupCancelled.into()),
            Ok(Err(error)) => Err(error),
            Err(panic) => resume_unwind(panic),
        }
    }

    async fn wait_for_cluster(&self) {
        let node = self.cluster.node();
        let uptime = || Duration::from_millis(node.core.clock.read());
        let mut log_at = Some(uptime() + SLOW_SEARCH_THRESHOLD);
        let mut backoff = SEARCH_BACKOFF;
        while !node.joining.attempts.allows_startup(uptime()) {
            if log_at.take_if(|log_at| *log_at <= uptime()).is_some() {
                let state = logs::text(self.cluster.join_state());
                tracing::info!(node = %node.core.logs.node(), %state, "the startup waits until the node has found its cluster");
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Keeps the replica from becoming ready until each of the actors has started once.
    fn hold_readiness_for(&self, first_starts: FirstStarts) {
        if first_starts.pending_actor().is_none() {
            return;
        }
        let obstacle = first_starts.clone();
        let check = ReadinessCheck::new("a supervised actor to start", move || {
            first_starts.pending_actor().is_none()
        });
        self.cluster
            .add_readiness_check(with_obstacle(check, move || obstacle.pending_actor().map(str::to_owned)));
    }

    /// Records that the startup has begun. Until `run`, a request to stop ends the process even if this thread blocks.
    pub(super) fn enter_startup(&self) -> RunGuard<'_> {
        self.controls.modify(|controls| controls.unfinished_startup = Some(self.time_limit()));
        self.enter(Run::Starting)
    }

    /// Leaves without a drain, because the replica has never served a request.
    pub(super) async fn abandon_startup(&self) {
        let _running = self.enter(Run::InProgress);
        let node = self.cluster.node();

        // A node without seeds and peers need not wait for a successor.
        let stops_alone = is_standalone(&self.cluster);
        node.core.waits.stops_alone.store(stops_alone, Relaxed);
        // Signals must still end the process after the application has dropped this shutdown.
        self.keep_listening();

        self.begin();
        node.life.advance(Stage::Closing);

        // The result is ignored, because the leave logs its losses, and the caller has a more useful error.
        let _ = self.leave_and_stop(OpenRequests::Finished).await;
    }
}
