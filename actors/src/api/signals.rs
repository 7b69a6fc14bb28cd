//! The signals that end a process, and a shutdown on them for applications without a load balancer.

use std::io;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::api::cluster::Cluster;
use crate::api::requests::LeaveReport;
use crate::public_types::Stopped;
use crate::runtime::{after, now, thread};

/// The share of the time in which requests may end. The rest is for the leave.
const REQUESTS: f64 = 0.75;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    #[cfg(unix)]
    Terminate,
    Interrupt,
}

/// The signals that end a process: SIGTERM and SIGINT, or Ctrl-C on Windows.
#[cfg(unix)]
pub(super) struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

#[cfg(unix)]
impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::Terminate,
            _ = self.interrupt.recv() => Signal::Interrupt,
        }
    }
}

#[cfg(windows)]
pub(super) struct Signals(tokio::signal::windows::CtrlC);

#[cfg(windows)]
impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        tokio::signal::windows::ctrl_c().map(Self)
    }

    pub(super) async fn next(&mut self) -> Signal {
        let _ = self.0.recv().await;
        Signal::Interrupt
    }
}

/// Reports a signal, and then the end of the time for requests, or a second signal if that is earlier.
async fn watch(
    mut signal: oneshot::Sender<io::Result<()>>,
    mut end: oneshot::Sender<()>,
    requests: Duration,
) {
    let mut signals = match Signals::listen() {
        Ok(signals) => signals,
        Err(error) => return drop(signal.send(Err(error))),
    };
    tokio::select! {
        _ = signals.next() => {}
        () = signal.closed() => return,
    }
    drop(signal.send(Ok(())));
    tokio::select! {
        () = sleep(requests) => {}
        _ = signals.next() => {}
        () = end.closed() => {}
    }
}

impl Cluster {
    /// Shuts a service down gracefully on SIGTERM or SIGINT (Ctrl-C). It calls `stop_serving`, which ends when all
    /// requests are answered; then the node [leaves](Cluster::leave) and [shuts down](Cluster::shutdown). In this
    /// order no change that a request has made is lost: a node that leaves first cannot send it any more.
    ///
    /// Behind a load balancer, use [`GracefulShutdown`](crate::GracefulShutdown) instead, which keeps serving until the
    /// balancer has noticed.
    ///
    /// The shutdown takes at most `within`, of which requests may take three quarters; after that, or at a second signal,
    /// they are abandoned. Once this was polled, signals do not end the process by themselves any more.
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
    /// The node has stopped by itself, or the system does not deliver signals. Before a signal, `stop_serving` is not called.
    pub async fn shutdown_on_signal<F: Future>(
        &self,
        within: Duration,
        stop_serving: impl FnOnce() -> F,
    ) -> io::Result<LeaveReport> {
        let (signal, signalled) = oneshot::channel();
        let (end, ended) = oneshot::channel::<()>();
        // Signals and timers need a runtime: the caller may have none, and the node's ends with the node.
        thread::start("signals", move || watch(signal, end, within.mul_f64(REQUESTS)))?;
        let mut closing = self.node().closing.follow();
        tokio::select! {
            biased;
            signalled = signalled => signalled.map_err(io::Error::other)??,
            _ = closing.until(|closing| *closing) => return Err(io::Error::other(Stopped)),
        }
        self.node().readiness.begin_shutdown();
        let deadline = after(within);
        let requests_abandoned = tokio::select! {
            biased;
            _ = stop_serving() => false,
            _ = ended => true,
        };
        if requests_abandoned {
            tracing::warn!("requests are still open: the node leaves without waiting for them");
        }
        let report = self.leave(deadline.saturating_duration_since(now())).await;
        self.shutdown().await;
        report.map(|report| LeaveReport { requests_abandoned, ..report }).map_err(io::Error::other)
    }
}
