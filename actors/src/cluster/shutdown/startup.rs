//! An application's startup, which the shutdown can cancel.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt;

use super::steps::OpenRequests;
use super::{GracefulShutdown, ShutdownError, is_standalone};
use crate::cluster::life::Phase;
use crate::cluster::shutdown_controls::{Run, RunGuard};

impl GracefulShutdown {
    /// Runs the application's startup, and returns its result. If the startup fails or panics, or if the shutdown begins
    /// first, the node leaves the cluster and stops. The future requires tokio's timers.
    ///
    /// No probe can arrive during the startup. A replica that has not found its cluster therefore takes no keys,
    /// singletons or jobs until 15 s after the startup, of which at most two minutes count. Probe `/readyz` at least
    /// every 5 s, so that the first probe arrives within those 15 s and keeps such a replica from taking work.
    ///
    /// With [`on_signal`](Self::on_signal), a signal during this call or after its failure always ends the process.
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
        let attempts = &self.cluster.node().joining.attempts;
        attempts.note_startup_begun();

        // The startup and its result outlive the leave, because dropping their handles could cancel a running singleton.
        let mut startup = pin!(AssertUnwindSafe(startup.into_future()).catch_unwind());

        // The outer `Result` holds a panic, and the inner one the result of the startup.
        let outcome = tokio::select! {
            biased;
            () = self.begun() => Ok(Err(ShutdownError::StartupCancelled.into())),
            () = self.node_stopped() => Ok(Err(ShutdownError::Stopped.into())),
            outcome = &mut startup => outcome,
        };

        // Only a success before the shutdown returns here. In all other cases, the node leaves first.
        match outcome {
            Ok(Ok(value)) if !self.has_begun() => {
                self.finish_startup();
                attempts.note_startup_ended();
                return Ok(value);
            }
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

    /// Records that the startup has begun. Until [`finish_startup`](Self::finish_startup), a request to stop ends the
    /// process even if this thread blocks.
    pub(super) fn enter_startup(&self) -> RunGuard<'_> {
        self.controls.modify(|controls| controls.unfinished_startup = Some(self.deadline));
        self.enter(Run::Starting)
    }

    pub(super) fn finish_startup(&self) {
        self.controls.modify(|controls| controls.unfinished_startup = None);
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
        node.life.advance(Phase::Closing);

        // The result is ignored, because the leave logs its losses, and the caller has a more useful error.
        let _ = self.leave_and_stop(OpenRequests::Finished).await;
    }
}
