//! An application's startup, which the shutdown can cancel.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

use super::{GracefulShutdown, ShutdownError, is_standalone};
use crate::api::shutdown_controls::Run;

impl GracefulShutdown {
    /// Runs the application's startup, and returns its result. If the startup fails, or if the shutdown begins
    /// first, the node leaves the cluster and stops. The future requires tokio's timers.
    ///
    /// A signal during this call always ends the process. Usually `main` returns the error. However, a startup that
    /// blocks its thread cannot be cancelled, and tokio waits for a `spawn_blocking` task after `main`. In these cases
    /// the node still leaves, and the library exits the process with status 1 at the [deadline](Self::deadline). It
    /// exits after three seconds if you press Ctrl-C again, or if the node has no seeds and has never had a peer.
    ///
    /// # Errors
    /// - The error of `startup`. Its type may be `Box<dyn Error>` or `anyhow::Error`, for example.
    /// - [`ShutdownError::StartupCancelled`] if the shutdown began.
    /// - [`ShutdownError::Stopped`] if the node stopped.
    pub async fn startup<T, E: From<ShutdownError>>(
        &self,
        startup: impl IntoFuture<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let _running = self.enter(Run::Starting { deadline: self.deadline });

        // The startup and its result outlive the leave, because dropping their handles could cancel a running job.
        let mut startup = pin!(startup.into_future());
        let result = tokio::select! {
            biased;
            () = self.begun() => Err(ShutdownError::StartupCancelled.into()),
            () = self.node_stopped() => Err(ShutdownError::Stopped.into()),
            result = &mut startup => result,
        };
        if result.is_ok() && !self.has_begun() {
            return result;
        }

        self.abandon_startup().await;
        Err(result.err().unwrap_or_else(|| ShutdownError::StartupCancelled.into()))
    }

    /// Leaves without a drain, because the replica has never served a request.
    pub(super) async fn abandon_startup(&self) {
        let _running = self.enter(Run::InProgress);
        self.node.node().waits.stops_alone.store(is_standalone(&self.node), Relaxed);

        // The leave logs its losses, and the caller has a more useful error.
        let _ = self.leave_and_stop(false).await;
    }
}
