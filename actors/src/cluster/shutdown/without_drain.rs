//! A graceful shutdown in one call, for applications without a load balancer.

use std::io;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::steps::OpenRequests;
use super::{GracefulShutdown, Kind, begin};
use crate::cluster::Cluster;
use crate::public_types::Stopped;
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::{now, thread};

impl Cluster {
    /// Waits for SIGTERM or SIGINT (Ctrl-C), and then shuts the service down gracefully.
    ///
    /// Prefer [`GracefulShutdown`], which also keeps serving until a load balancer has removed the replica.
    ///
    /// After the signal, this method awaits `stop_serving`, which should complete when all requests have
    /// finished. The node then [leaves](Cluster::leave) and [shuts down](Cluster::shutdown). This order
    /// ensures that changes made by the last requests are still replicated.
    ///
    /// The shutdown lasts at most `within`. Open requests are abandoned after three quarters of that time, or
    /// on a second signal. A signal within one second of the first is ignored, because `timeout` and process
    /// groups deliver duplicates. Once the future has been polled, these signals no longer terminate the
    /// process.
    ///
    /// ```
    /// # use {actix_memberlist::Cluster, std::time::Duration};
    /// # async fn example(node: Cluster) -> std::io::Result<()> {
    /// # struct Server; impl Server { async fn stop(&self, graceful: bool) {} }
    /// # let server = Server;
    /// // `server` is the handle of an actix-web server with `disable_signals`.
    /// node.shutdown_on_signal(Duration::from_secs(10), || server.stop(true)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error if the node stops before it can leave, or the signal handlers cannot be installed.
    /// `stop_serving` is called only after a signal.
    #[doc(hidden)]
    pub async fn shutdown_on_signal<F: Future>(
        &self,
        within: Duration,
        stop_serving: impl FnOnce() -> F,
    ) -> io::Result<LeaveReport> {
        let shutdown = GracefulShutdown::new(self, Kind::WithoutDrain).listen()?;
        let mut controls = shutdown.controls.follow();
        tokio::select! {
            biased;
            _ = controls.until(|controls| controls.was_asked_to_stop) => {}
            () = shutdown.node_stopped() => return Err(io::Error::other(Stopped)),
        }

        // `within` counts from the signal. Another shutdown may have begun earlier, so add the time since then.
        let began_at = begin(self);
        let elapsed = now() - began_at;
        let shutdown = shutdown.deadline(within.saturating_add(elapsed));
        shutdown.publish_deadline();
        self.node().client_streams.close_all();

        let timed_out = start_requests_timer(shutdown.clone(), began_at)?;
        let requests = tokio::select! {
            biased;
            _ = stop_serving() => OpenRequests::Finished,
            _ = timed_out => OpenRequests::Abandoned,
        };

        shutdown.leave_and_stop(requests).await.map_err(|_| io::Error::other(Stopped))
    }
}

/// Returns a receiver that completes when the time for the open requests is over. Dropping it cancels the timer.
///
/// The timer has its own thread, because the caller may not have a runtime with timers, and the node's runtime ends
/// with the node.
fn start_requests_timer(shutdown: GracefulShutdown, began_at: Instant) -> io::Result<oneshot::Receiver<()>> {
    let (mut sender, receiver) = oneshot::channel();
    thread::start("shutdown", async move || {
        tokio::select! {
            () = sender.closed() => {}
            () = shutdown.requests_timeout(began_at) => {}
        }
        // The sender is dropped here, which completes the receiver.
    })?;
    Ok(receiver)
}
