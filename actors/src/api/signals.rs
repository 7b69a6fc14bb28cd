//! Termination signals, and a simple shutdown for applications without a load balancer.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::api::cluster::Cluster;
use crate::public_types::Stopped;
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::{after, now, thread};

/// The fraction of the shutdown timeout that is available for open requests to finish. The rest is reserved
/// for leaving the cluster.
const REQUEST_TIME_FRACTION: f64 = 0.75;

/// A signal that arrives within this time of the first signal is a duplicate. For example, `timeout` signals
/// both its child and the child's process group.
pub(super) const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    #[cfg(unix)]
    Terminate,
    Interrupt,
}

impl Signal {
    /// Lets the node stop immediately if this is Ctrl-C, and the node has no seeds and has never had a peer.
    /// Any other node may be part of a deploy, because Fly.io and some process managers send SIGINT.
    pub(super) fn note_if_alone(self, node: &Cluster) {
        let is_alone =
            self == Self::Interrupt && !node.view().has_met_peers() && !node.node().attempts.has_seeds();
        node.node().waits.stops_alone.store(is_alone, Relaxed);
    }
}

/// Listens for SIGTERM and SIGINT, or for Ctrl-C on Windows.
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

impl Signals {
    /// Discards the duplicates of a signal that has just arrived.
    pub(super) async fn skip_duplicates(&mut self) {
        let discard = async {
            loop {
                self.next().await;
            }
        };
        let _ = timeout(DUPLICATE_WINDOW, discard).await;
    }
}

/// Waits for a termination signal, and reports it through the `signal` channel. Open requests then get a
/// grace period to finish, and `requests` is the length of that period. Drops the `end` sender when the grace
/// period expires or a second signal arrives.
async fn watch(
    mut signal: oneshot::Sender<io::Result<Signal>>,
    mut end: oneshot::Sender<()>,
    requests: Duration,
) {
    let mut signals = match Signals::listen() {
        Ok(signals) => signals,
        Err(error) => return drop(signal.send(Err(error))),
    };
    let first = tokio::select! {
        first = signals.next() => first,
        () = signal.closed() => return,
    };
    drop(signal.send(Ok(first)));
    let second_signal = async {
        signals.skip_duplicates().await;
        signals.next().await
    };
    tokio::select! {
        () = sleep(requests) => {}
        _ = second_signal => {}
        () = end.closed() => {}
    }
}

impl Cluster {
    /// Waits for SIGTERM or SIGINT (Ctrl-C), and then shuts the service down gracefully.
    ///
    /// Behind a load balancer, use [`GracefulShutdown`](crate::GracefulShutdown) instead, which keeps serving
    /// until the balancer has removed the replica.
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
    pub async fn shutdown_on_signal<F: Future>(
        &self,
        within: Duration,
        stop_serving: impl FnOnce() -> F,
    ) -> io::Result<LeaveReport> {
        let (signal, signalled) = oneshot::channel();
        let (end, ended) = oneshot::channel::<()>();
        // Signals and timers need a runtime. The caller may not have one, and the node's runtime ends with
        // the node.
        thread::start("signals", move || watch(signal, end, within.mul_f64(REQUEST_TIME_FRACTION)))?;
        let mut closing = self.node().closing.follow();
        tokio::select! {
            biased;
            signalled = signalled => signalled.map_err(io::Error::other)??.note_if_alone(self),
            _ = closing.until(|closing| *closing) => return Err(io::Error::other(Stopped)),
        }
        self.node().begin_shutdown();
        self.node().client_streams.close_all();
        let deadline = after(within);
        let requests_abandoned = tokio::select! {
            biased;
            _ = stop_serving() => false,
            _ = ended => true,
        };
        if requests_abandoned {
            tracing::warn!("leaving the cluster with open requests");
        }
        let report = self.leave(deadline.saturating_duration_since(now())).await;
        self.shutdown().await;
        report.map(|report| LeaveReport { requests_abandoned, ..report }).map_err(io::Error::other)
    }
}
