//! The steps of a graceful shutdown, and the time that each of them gets.
//!
//! The server first keeps serving for the drain delay. It then finishes its open requests, and finally the node leaves
//! and stops. The shutdown is *hurried* if the user presses Ctrl-C during these steps, which shortens all waits.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::time::{sleep, sleep_until, timeout};

use super::system_stop::{DeferredStop, warn_if_system_has_stopped};
use super::{DEFAULT_DRAIN_DELAY, GracefulShutdown, ShutdownError, begin};
use crate::cluster::life::Stage;
use crate::cluster::shutdown_controls::Run;
use crate::public_types::Stopped;
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::now;

/// The timeout for leaving the cluster if the user presses Ctrl-C during a graceful shutdown.
const HURRIED_LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum time that a graceful shutdown waits for the application's server to stop. An idle actix-web
/// server needs 300 ms. The minimum applies even after Ctrl-C or after the shutdown deadline has passed.
const MIN_REQUESTS_TIMEOUT: Duration = Duration::from_millis(500);

/// The time after which the log reports that the server has not stopped yet.
const SLOW_SERVER_THRESHOLD: Duration = Duration::from_millis(1500);

/// The time that an operator's command gets to pass the report on, before the process may exit.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of the server's open requests before the leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenRequests {
    Finished,
    /// The server has not stopped in time.
    Abandoned,
}

impl GracefulShutdown {
    /// Runs the server to its end, and then leaves. The node leaves even if the server has failed.
    pub(super) async fn serve_and_leave(
        &self,
        server: impl Future<Output = io::Result<()>>,
    ) -> Result<LeaveReport, ShutdownError> {
        // An actix-web server may stop the actix system. This guard defers that stop until the node has left.
        let mut system_stop = None;
        let server_result = self.serve(pin!(server), &mut system_stop).await;

        let has_stopped_in_time = server_result.is_some();
        let requests = if has_stopped_in_time { OpenRequests::Finished } else { OpenRequests::Abandoned };
        let leave_result = self.leave_and_stop(requests).await;
        drop(system_stop);

        if let Some(Err(error)) = server_result {
            return Err(ShutdownError::Server(error));
        }
        leave_result
    }

    /// Lets the services plan their handoff, which begins before the leave.
    pub(super) fn publish_deadline(&self) {
        self.cluster.node().life.modify(|life| life.shutdown_deadline = Some(self.time_limit()));
    }

    /// Leaves the cluster, passes the report to the operators' commands that wait for it, and stops the node.
    pub(super) async fn leave_and_stop(&self, requests: OpenRequests) -> Result<LeaveReport, ShutdownError> {
        let requests_abandoned = requests == OpenRequests::Abandoned;
        if requests_abandoned {
            tracing::warn!("the server has not stopped in time; leaving the cluster with open requests");
        }
        self.cluster.node().client_streams.close_all();

        let report = match self.leave().await {
            Ok(report) => Some(LeaveReport { requests_abandoned, ..report }),
            Err(Stopped) => None,
        };
        warn_if_system_has_stopped(&self.cluster).await;

        self.controls.modify(|controls| controls.run = Run::Left(report.clone()));
        self.wait_for_commands().await;

        self.cluster.shutdown().await;
        match report {
            Some(report) if report.failed_handoffs > 0 => Err(ShutdownError::Handoff(Box::new(report))),
            Some(report) => Ok(report),
            None => Err(ShutdownError::Stopped),
        }
    }

    /// Gives the operators' commands time to respond with the report of the leave.
    async fn wait_for_commands(&self) {
        let mut controls = self.controls.follow();
        let all_responded = controls.until(|controls| controls.waiting_commands == 0);
        let _ = timeout(REPORT_TIMEOUT, all_responded).await;
    }

    /// Drives the server future during the drain delay, and then until the server stops. Returns the server's
    /// result, or `None` if the server's open requests did not finish in time.
    ///
    /// Before it stops an actix-web server, sets `system_stop` to a guard that the caller keeps during the leave.
    async fn serve<S: Future<Output = io::Result<()>>>(
        &self,
        mut server: Pin<&mut S>,
        system_stop: &mut Option<DeferredStop>,
    ) -> Option<io::Result<()>> {
        // Serve until the shutdown begins.
        tokio::select! {
            biased;
            () = self.begun() => {}
            () = self.node_stopped() => {}
            result = &mut server => return Some(result),
        }

        // Keep serving during the drain delay. `begin` is needed if the node has stopped without a shutdown.
        let began_at = begin(&self.cluster);
        tokio::select! {
            biased;
            result = &mut server => {
                tracing::warn!("the server exited during the drain delay; pass it GracefulShutdown::stop_serving");
                return Some(result);
            }
            () = self.drain(began_at) => {}
        }

        // Entering `Closing` completes `stop_serving`, which tells the server to stop.
        *system_stop = DeferredStop::for_server::<S>();
        self.cluster.node().life.advance(Stage::Closing);
        let server_stopped = async {
            match system_stop {
                Some(system_stop) => system_stop.finish(server).await,
                None => server.await,
            }
        };
        tokio::select! {
            biased;
            result = server_stopped => Some(result),
            () = self.requests_timeout(began_at) => None,
        }
    }

    /// Waits for the drain delay, and closes the application's streams.
    async fn drain(&self, began_at: Instant) {
        let node = self.cluster.node();
        let drain_delay = self.effective_drain_delay();
        if !drain_delay.is_zero() {
            let drain_end = began_at + drain_delay;
            node.core.log_wait(&format!("the drain delay of {drain_delay:?}"));
            node.client_streams.spread_until(drain_end);
            tokio::select! {
                biased;
                () = self.hurried() => {}
                () = self.node_stopped() => {}
                () = sleep_until(drain_end.into()) => {}
            }
        }

        node.client_streams.close_all_and_wait().await;
    }

    /// Returns the configured or default drain delay, limited to half of the deadline.
    fn effective_drain_delay(&self) -> Duration {
        // After Ctrl-C on a node without seeds and peers, there is no successor to wait for.
        let stops_alone = self.cluster.node().core.waits.stops_alone.load(Relaxed);
        let default = if stops_alone { Duration::ZERO } else { DEFAULT_DRAIN_DELAY };
        let requested = self.drain_delay.unwrap_or(default);

        let drain_delay = requested.min(self.time_limit() / 2);
        if drain_delay < requested {
            tracing::warn!(?drain_delay, "drain delay reduced to half of the shutdown deadline");
        }
        drain_delay
    }

    /// Waits until the server has had its time to finish the open requests.
    async fn requests_timeout(&self, began_at: Instant) {
        // The server gets half of the time that actually remains, and the rest is for the leave. If the signal
        // arrived during startup, much more than the drain delay may have passed.
        let max_wait = time_until(began_at + self.time_limit()) / 2;

        // Both timers start now. Ctrl-C ends the maximum wait early, but not the minimum wait. That minimum shrinks
        // with a very short deadline.
        let min_wait = MIN_REQUESTS_TIMEOUT.min(self.time_limit() / 8);
        let min_wait_over = sleep(min_wait);
        let _ = timeout(max_wait, self.hurried_logging_slow_server()).await;
        min_wait_over.await;
    }

    /// Waits like [`hurried`](Self::hurried). If that takes long, logs that the shutdown is waiting for the server.
    async fn hurried_logging_slow_server(&self) {
        let mut hurried = pin!(self.hurried());
        let is_slow = timeout(SLOW_SERVER_THRESHOLD, &mut hurried).await.is_err();
        if is_slow {
            self.cluster.node().core.log_wait("the server's open requests and streams");
            hurried.await;
        }
    }

    /// Leaves the cluster in the remaining time. Ctrl-C cancels that leave, and starts a short one.
    async fn leave(&self) -> Result<LeaveReport, Stopped> {
        // The shutdown has usually begun already, unless the server has exited by itself.
        let began_at = begin(&self.cluster);
        let deadline = began_at + self.time_limit();

        // Allow some time to leave even if the deadline has passed, because leaving late is better than not
        // leaving.
        let min_timeout = HURRIED_LEAVE_TIMEOUT.min(self.time_limit() / 4);

        let full_timeout = time_until(deadline).max(min_timeout);
        tokio::select! {
            biased;
            () = self.hurried() => {}
            report = self.cluster.leave(full_timeout) => return report,
        }

        // Ctrl-C has cancelled the first leave.
        let short_timeout = time_until(deadline).clamp(min_timeout, HURRIED_LEAVE_TIMEOUT);
        self.cluster.leave(short_timeout).await
    }

    /// Waits until the user presses Ctrl-C during the shutdown.
    async fn hurried(&self) {
        let _ = self.controls.follow().until(|controls| controls.is_hurried).await;
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(now())
}
