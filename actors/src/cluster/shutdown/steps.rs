//! The steps of a graceful shutdown, and the time that each of them gets.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::time::{sleep, sleep_until, timeout};

use super::system_stop::{DeferredStop, warn_if_system_has_stopped};
use super::{DEFAULT_DRAIN_DELAY, GracefulShutdown, Kind, ShutdownError, begin};
use crate::cluster::life::Phase;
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

impl GracefulShutdown {
    pub(super) async fn serve_and_leave(
        &self,
        server: impl Future<Output = io::Result<()>>,
    ) -> Result<LeaveReport, ShutdownError> {
        let mut system_stop = None;
        let served = self.serve(pin!(server), &mut system_stop).await;

        let requests_abandoned = served.is_none();
        let report = self.leave_and_stop(requests_abandoned).await;
        drop(system_stop);

        served.transpose().map_err(ShutdownError::Server)?;
        report
    }

    /// Lets the services plan their handoff, which begins before the leave.
    pub(super) fn publish_deadline(&self) {
        self.node.node().life.modify(|life| life.shutdown_deadline = Some(self.deadline));
    }

    pub(super) async fn leave_and_stop(
        &self,
        requests_abandoned: bool,
    ) -> Result<LeaveReport, ShutdownError> {
        if requests_abandoned {
            tracing::warn!("the server has not stopped in time; leaving the cluster with open requests");
        }
        self.node.node().client_streams.close_all();
        let report = self.leave().await.ok().map(|report| LeaveReport { requests_abandoned, ..report });
        warn_if_system_has_stopped(&self.node).await;

        self.controls.modify(|controls| controls.run = Run::Left(report.clone()));
        // `shutdown_on_signal` has no commands, and its caller may have no timers.
        if self.controls.borrow().waiting_commands > 0 {
            let mut controls = self.controls.follow();
            let _ = timeout(REPORT_TIMEOUT, controls.until(|controls| controls.waiting_commands == 0)).await;
        }

        self.node.shutdown().await;
        report.ok_or(ShutdownError::Stopped)
    }

    /// Drives the server future during the drain delay, and then until the server stops. Returns the server's
    /// result, or `None` if the server's open requests did not finish in time.
    async fn serve<S: Future<Output = io::Result<()>>>(
        &self,
        mut server: Pin<&mut S>,
        system_stop: &mut Option<DeferredStop>,
    ) -> Option<io::Result<()>> {
        tokio::select! {
            biased;
            () = self.begun() => {}
            () = self.node_stopped() => {}
            result = &mut server => return Some(result),
        }
        let began = begin(&self.node);
        tokio::select! {
            biased;
            result = &mut server => {
                tracing::warn!("the server exited during the drain delay; pass it GracefulShutdown::stop_serving");
                return Some(result);
            }
            () = self.drain(began) => {}
        }
        *system_stop = DeferredStop::for_server::<S>();
        self.node.node().life.advance(Phase::Closing);
        let stopped = async {
            match system_stop {
                Some(system_stop) => system_stop.finish(server).await,
                None => server.await,
            }
        };
        tokio::select! {
            biased;
            result = stopped => Some(result),
            () = self.requests_timeout(began) => None,
        }
    }

    /// Waits for the drain delay, and closes the application's streams.
    async fn drain(&self, began: Instant) {
        let node = self.node.node();
        let default =
            if node.core.waits.stops_alone.load(Relaxed) { Duration::ZERO } else { DEFAULT_DRAIN_DELAY };
        let requested = self.drain_delay.unwrap_or(default);
        let drain_delay = requested.min(self.deadline / 2);
        if drain_delay < requested {
            tracing::warn!(?drain_delay, "drain delay reduced to half of the shutdown deadline");
        }
        if !drain_delay.is_zero() {
            node.core.log_wait(&format!("the drain delay of {drain_delay:?}"));
            node.client_streams.spread_until(began + drain_delay);
            tokio::select! {
                biased;
                () = self.hurried() => {}
                () = self.node_stopped() => {}
                () = sleep_until((began + drain_delay).into()) => {}
            }
        }
        node.client_streams.close_all_and_wait().await;
    }

    /// Waits until the server has had its time to finish the open requests.
    pub(super) async fn requests_timeout(&self, began: Instant) {
        // If the signal arrived during startup, the drain delay may have ended long ago.
        let remaining = (began + self.deadline).saturating_duration_since(now());
        let limit = match self.kind {
            Kind::WithDrain => remaining / 2,
            Kind::WithoutDrain => remaining / 4 * 3,
        };

        let minimum = sleep(MIN_REQUESTS_TIMEOUT.min(self.deadline / 8));
        let hurried = async {
            let mut hurried = pin!(self.hurried());
            if timeout(SLOW_SERVER_THRESHOLD, &mut hurried).await.is_err() {
                self.node.node().core.log_wait("the server's open requests and streams");
                hurried.await;
            }
        };
        let _ = timeout(limit, hurried).await;
        minimum.await;
    }

    async fn leave(&self) -> Result<LeaveReport, Stopped> {
        let deadline = begin(&self.node) + self.deadline;
        let remaining = || deadline.saturating_duration_since(now());
        // Allow some time to leave even if the deadline has passed, because leaving late is better than not
        // leaving.
        let minimum = HURRIED_LEAVE_TIMEOUT.min(self.deadline / 4);
        tokio::select! {
            biased;
            () = self.hurried(), if self.kind == Kind::WithDrain => {}
            report = self.node.leave(remaining().max(minimum)) => return report,
        }
        self.node.leave(remaining().clamp(minimum, HURRIED_LEAVE_TIMEOUT)).await
    }

    async fn hurried(&self) {
        let _ = self.controls.follow().until(|controls| controls.is_hurried).await;
    }
}
