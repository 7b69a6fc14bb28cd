//! The graceful shutdown of a service: report not ready, drain, stop the server, and leave.

use std::future::IntoFuture;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fmt, io};

use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until, timeout};

use self::system_stop::DeferredStop;
use crate::api::cluster::{Cluster, WeakCluster};
use crate::api::life::Phase;
use crate::api::readiness;
use crate::api::shutdown_controls::Controls;
#[cfg(feature = "testing")]
use crate::api::shutdown_controls::Run;
use crate::api::signals::{DUPLICATE_WINDOW, Signal, Signals};
use crate::public_types::Stopped;
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::{Latest, now, thread};

#[cfg(feature = "testing")]
pub(crate) mod simulated;
mod system_stop;
mod variables;

/// The default time limit for a graceful shutdown. Kubernetes and most other platforms kill a process 30 s
/// after SIGTERM, so this default leaves a margin of 5 s.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(25);

const DEFAULT_DRAIN_DELAY: Duration = Duration::from_secs(3);

/// The upper limit for a configured shutdown deadline. Without a limit, adding the deadline to an `Instant`
/// could overflow.
const MAX_DEADLINE: Duration = Duration::from_secs(365 * 24 * 3600);

/// The timeout for leaving the cluster if the user presses Ctrl-C during a graceful shutdown.
const HURRIED_LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The minimum time that a graceful shutdown waits for the application's server to stop. An idle actix-web
/// server needs 300 ms. The minimum applies even after Ctrl-C or after the shutdown deadline has passed.
const MIN_REQUESTS_TIMEOUT: Duration = Duration::from_millis(500);

/// The time after which the log reports that the server has not stopped yet.
const SLOW_SERVER_THRESHOLD: Duration = Duration::from_millis(1500);

/// Shuts a service down without failing client requests or losing state during a rolling deploy. It works
/// with any server that accepts a future as its shutdown signal, such as actix-web and axum.
///
/// 1. [`Cluster::readiness`] reports "shutting down". Keyed actors and jobs begin to move to the replicas
///    that stay, and `Services::find` prefers those replicas.
/// 2. The server keeps serving for the [drain delay](Self::drain_delay), so that the load balancer can remove
///    the replica. WebSockets and event streams [are closed](Self::close_stream).
/// 3. The server stops. Open requests get up to half of the remaining time.
/// 4. The node [leaves](Cluster::leave) in the remaining time. Jobs finish their runs, and handlers finish
///    their messages. Shared maps and any remaining keyed actors are handed off.
///
/// One [deadline](Self::deadline) covers all steps. The library never exits the process, so the deadline does
/// not limit any code that your application runs before or after [`run`](Self::run). In particular, tokio
/// keeps `main` from returning while a `spawn_blocking` task is still running.
///
/// ```no_run
/// use actix_memberlist::{ClusterBuilder, GracefulShutdown};
///
/// # async fn serve_until(stop: impl Future<Output = ()>) -> std::io::Result<()> { Ok(()) }
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = ClusterBuilder::from_env()?.start().await?;
/// let shutdown = GracefulShutdown::on_signal(&node)?;
/// // actix-web: HttpServer::new(app).shutdown_signal(shutdown.stop_serving()).bind(address)?.run()
/// // axum: axum::serve(listener, app).with_graceful_shutdown(shutdown.stop_serving())
/// let server = serve_until(shutdown.stop_serving());
/// shutdown.run(server).await?;
/// # Ok(())
/// # }
/// ```
///
/// Clones control the same shutdown, and keep the node running.
///
/// # Startup
///
/// Create the `GracefulShutdown` right after the node. The replica then counts as starting until
/// [`run`](Self::run) begins, or until the application calls [`Cluster::readiness`]. A starting replica gets
/// keyed actors and jobs only if no other replica can take them, so a release that fails during its startup
/// loses nothing.
#[derive(Clone)]
#[must_use = "a GracefulShutdown does nothing until `run` is called"]
#[doc(alias = "SIGTERM", alias = "drain")]
pub struct GracefulShutdown {
    node: Cluster,
    controls: Arc<Latest<Controls>>,
    deadline: Duration,
    /// `None` for the default.
    drain_delay: Option<Duration>,
    /// Keeps the signal-handling thread running. The thread stops when the last clone of this sender is
    /// dropped.
    _signal_thread: Option<Arc<oneshot::Sender<()>>>,
}

/// The error of a [`GracefulShutdown`].
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ShutdownError {
    /// The signal handlers could not be installed.
    #[error("cannot listen for signals: {0}")]
    Signals(#[source] io::Error),
    /// An environment variable has an invalid value.
    #[error("{variable}: {why}")]
    #[non_exhaustive]
    Variable {
        /// The name of the variable.
        variable: &'static str,
        /// The reason why the value is invalid.
        why: String,
    },
    /// The application's server returned an error. The node left the cluster regardless.
    #[error("the server failed: {0}")]
    Server(#[source] io::Error),
    /// The node stopped before it could leave, for example after too many panics. The server was stopped too.
    #[error("the node stopped before it could leave the cluster; its log has the cause")]
    Stopped,
}

memberlist_protocol::debug_as_display!(ShutdownError);

impl fmt::Debug for GracefulShutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, deadline, drain_delay, .. } = self;
        let mut fields = f.debug_struct("GracefulShutdown");
        let drain_delay = drain_delay.unwrap_or(DEFAULT_DRAIN_DELAY);
        fields.field("node", node).field("deadline", deadline).field("drain_delay", &drain_delay);
        fields.finish_non_exhaustive()
    }
}

impl GracefulShutdown {
    /// Creates a shutdown that begins on SIGTERM or SIGINT (Ctrl-C).
    ///
    /// After this call, those signals no longer terminate the process. Call it right after the node has
    /// started, so that a signal during the rest of startup also leads to a graceful leave.
    ///
    /// Pressing Ctrl-C during the shutdown skips the remaining waiting periods, and the node leaves in about
    /// a second. A repeated SIGTERM has no effect, because some process managers send it twice. For the same
    /// reason, Ctrl-C is ignored within one second of the signal that began the shutdown.
    ///
    /// If the node has no seeds and has never had a peer, as on a developer's machine, the first Ctrl-C skips the
    /// wait for a successor. It also skips the drain delay, unless you have set one.
    ///
    /// The variables `MEMBERLIST_DRAIN_DELAY` and `MEMBERLIST_SHUTDOWN_DEADLINE`, with values such as `6s`, replace
    /// the defaults of [`drain_delay`](Self::drain_delay) and [`deadline`](Self::deadline).
    ///
    /// # Errors
    /// - [`ShutdownError::Signals`] if the signal handlers cannot be installed.
    /// - [`ShutdownError::Variable`] if a variable is not a duration.
    pub fn on_signal(node: &Cluster) -> Result<Self, ShutdownError> {
        let shutdown = Self::manual(node);
        #[cfg(feature = "testing")]
        if let Some(signals) = node.node().simulated_signals.get() {
            *memberlist_protocol::internal::lock(signals) = Arc::downgrade(&shutdown.controls);
            return Ok(shutdown);
        }
        let read =
            |variable| variables::duration(variable).map_err(|why| ShutdownError::Variable { variable, why });
        let shutdown = Self { drain_delay: read(variables::DRAIN_DELAY)?, ..shutdown }
            .deadline(read(variables::DEADLINE)?.unwrap_or(DEFAULT_DEADLINE));
        node.node().waits.can_skip.store(true, Relaxed);
        let node = node.downgrade();
        let controls = shutdown.controls.clone();
        let ((report, listening), (keep_running, dropped)) = (mpsc::channel(), oneshot::channel());
        // A dedicated thread receives signals even while the application blocks or has no runtime.
        let listen = async move || match Signals::listen() {
            Err(error) => drop(report.send(Err(error))),
            Ok(signals) => {
                drop(report.send(Ok(())));
                tokio::select! {
                    _ = dropped => {}
                    () = follow_signals(signals, &node, &controls) => {}
                }
            }
        };
        thread::start("signals", listen)
            .and_then(|_| listening.recv().map_err(io::Error::other)?)
            .map_err(ShutdownError::Signals)?;
        Ok(Self { _signal_thread: Some(Arc::new(keep_running)), ..shutdown })
    }

    /// Creates a shutdown that ignores signals, and waits for [`begin`](Self::begin).
    pub fn manual(node: &Cluster) -> Self {
        node.node().life.advance(Phase::Starting);
        Self {
            node: node.clone(),
            controls: Arc::new(Latest::new(Controls::default())),
            deadline: DEFAULT_DEADLINE,
            drain_delay: None,
            _signal_thread: None,
        }
    }

    /// Sets the maximum time from the termination signal until the node has stopped. The default is 25 s.
    ///
    /// Keep the deadline a few seconds below the platform's kill timeout, such as
    /// `terminationGracePeriodSeconds`.
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: deadline.min(MAX_DEADLINE), ..self }
    }

    /// Sets how long the server keeps serving after the termination signal. The default is 3 s.
    ///
    /// The delay must be longer than the load balancer needs to remove the replica. If the delay exceeds half
    /// of the shutdown deadline, it is reduced to half of the deadline and a warning is logged.
    pub fn drain_delay(self, drain_delay: Duration) -> Self {
        Self { drain_delay: Some(drain_delay), ..self }
    }

    /// Begins the shutdown, as a signal does. Further calls have no effect.
    pub fn begin(&self) {
        begin(&self.node);
    }

    /// Returns whether the shutdown has begun. From then on, answer HTTP requests with `Connection: close`, so that
    /// clients move their keep-alive connections to other replicas before the server stops.
    pub fn has_begun(&self) -> bool {
        self.node.node().life.borrow().shutdown.is_some()
    }

    /// Returns a future that completes when the shutdown begins, or once this `GracefulShutdown` and all its clones
    /// have been dropped. Use it to stop taking new work, such as messages from a queue.
    pub fn begun(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.until(Phase::Draining)
    }

    /// Returns a future that completes when a WebSocket or an event stream should be closed. Call this once for each
    /// stream, when the stream opens. A stream that stays open keeps the server from stopping, and is then cut.
    ///
    /// The futures complete at different times during the drain delay, so that the clients do not all reconnect at
    /// the same moment. A stream that is opened during the delay is closed at its end. Close a WebSocket with the
    /// code 1012, which means "service restart". The future requires tokio's timers.
    ///
    /// ```
    /// # use actix_memberlist::GracefulShutdown;
    /// use futures_util::{Stream, StreamExt};
    ///
    /// fn until_shutdown<S: Stream>(events: S, shutdown: &GracefulShutdown) -> impl Stream<Item = S::Item> + use<S> {
    ///     events.take_until(shutdown.close_stream())
    /// }
    /// ```
    #[doc(alias = "WebSocket", alias = "server-sent events")]
    pub fn close_stream(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.node.node().client_streams.closing()
    }

    /// Returns a future to pass to the server as its shutdown signal. The future completes when the server
    /// must stop accepting connections. It also completes once this `GracefulShutdown` and all its clones
    /// have been dropped.
    pub fn stop_serving(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.until(Phase::Closing)
    }

    /// Runs the server until the shutdown begins, performs all shutdown steps, and stops the node. If the
    /// server exits first, the node leaves immediately. The future requires tokio's timers.
    ///
    /// Pass the result of actix-web's `HttpServer::run` directly, not wrapped in another future. actix-web then stops
    /// the application's arbiters only after the node has left.
    ///
    /// Any lost state or abandoned requests are logged, and listed in the report.
    ///
    /// # Errors
    /// - [`ShutdownError::Server`] if the server failed.
    /// - [`ShutdownError::Stopped`] if the node stopped before it could leave.
    pub async fn run(
        &self,
        server: impl IntoFuture<Output = io::Result<()>>,
    ) -> Result<LeaveReport, ShutdownError> {
        readiness::begin_serving(&self.node);
        #[cfg(feature = "testing")]
        self.controls.modify(|controls| controls.run = Run::InProgress);
        let mut system_stop = None;
        let served = self.serve(pin!(server.into_future()), &mut system_stop).await;
        self.node.node().client_streams.close_all();
        let requests_abandoned = served.is_none();
        let report = self.leave().await.map(|report| LeaveReport { requests_abandoned, ..report });
        self.node.shutdown().await;
        drop(system_stop);
        #[cfg(feature = "testing")]
        self.controls.modify(|controls| controls.run = Run::Ended(report.clone().ok()));
        served.transpose().map_err(ShutdownError::Server)?;
        report.map_err(|_| ShutdownError::Stopped)
    }

    /// Drives the server future during the drain delay, and then until the server stops. Returns the server's
    /// result, or `None` if the server's open requests did not finish in time.
    async fn serve<S: Future<Output = io::Result<()>>>(
        &self,
        mut server: Pin<&mut S>,
        system_stop: &mut Option<DeferredStop>,
    ) -> Option<io::Result<()>> {
        let mut closing = self.node.node().closing.follow();
        tokio::select! {
            biased;
            () = self.begun() => {}
            _ = closing.until(|closing| *closing) => {}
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
            result = stopped => return Some(result),
            () = self.requests_timeout(began) => {}
        }
        tracing::warn!("the server has not stopped in time; leaving the cluster with open requests");
        None
    }

    /// Waits for the drain delay, and closes the application's streams.
    async fn drain(&self, began: Instant) {
        let node = self.node.node();
        let default = if node.waits.stops_alone.load(Relaxed) { Duration::ZERO } else { DEFAULT_DRAIN_DELAY };
        let requested = self.drain_delay.unwrap_or(default);
        let drain_delay = requested.min(self.deadline / 2);
        if drain_delay < requested {
            tracing::warn!(?drain_delay, "drain delay reduced to half of the shutdown deadline");
        }
        if !drain_delay.is_zero() {
            node.log_wait(&format!("the drain delay of {drain_delay:?}"));
            node.client_streams.spread_until(began + drain_delay);
            let mut closing = node.closing.follow();
            tokio::select! {
                biased;
                () = self.hurried() => {}
                _ = closing.until(|closing| *closing) => {}
                () = sleep_until((began + drain_delay).into()) => {}
            }
        }
        node.client_streams.close_all_and_wait().await;
    }

    /// Waits until the server has had its time to finish the open requests.
    async fn requests_timeout(&self, began: Instant) {
        // If the signal arrived during startup, the drain delay may have ended long ago.
        let limit = (began + self.deadline).saturating_duration_since(now()) / 2;
        let minimum = sleep(MIN_REQUESTS_TIMEOUT.min(self.deadline / 8));
        let hurried = async {
            let mut hurried = pin!(self.hurried());
            if timeout(SLOW_SERVER_THRESHOLD, &mut hurried).await.is_err() {
                self.node.node().log_wait("the server's open requests and streams");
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
            () = self.hurried() => {}
            report = self.node.leave(remaining().max(minimum)) => return report,
        }
        self.node.leave(remaining().clamp(minimum, HURRIED_LEAVE_TIMEOUT)).await
    }

    /// Waits until the replica reaches `phase`, or until all clones of this shutdown have been dropped.
    fn until(&self, phase: Phase) -> impl Future<Output = ()> + Send + 'static + use<> {
        let mut life = self.node.node().life.follow();
        let mut controls = self.controls.follow();
        async move {
            tokio::select! {
                biased;
                _ = life.until(|life| life.phase >= phase) => {}
                _dropped = controls.until(|_| false) => {}
            }
        }
    }

    async fn hurried(&self) {
        let _ = self.controls.follow().until(|controls| controls.is_hurried).await;
    }
}

/// Begins the shutdown if necessary, and returns the time at which it began.
fn begin(node: &Cluster) -> Instant {
    node.node().replicas.begin_shutdown();
    if let Some(earlier) = node.node().begin_shutdown() {
        return earlier.at;
    }

    tracing::info!(node = node.view().local().name(), "graceful shutdown has begun");
    now()
}

async fn follow_signals(mut signals: Signals, node: &WeakCluster, controls: &Latest<Controls>) {
    loop {
        let signal = signals.next().await;
        let Some(node) = node.upgrade() else { return };
        // Another listener may just have begun the shutdown because of the same signal.
        let has_begun =
            node.node().life.borrow().shutdown.is_some_and(|start| start.at + DUPLICATE_WINDOW <= now());
        if !has_begun {
            signal.note_if_alone(&node);
            begin(&node);
            drop(node);
            signals.skip_duplicates().await;
        } else if signal == Signal::Interrupt {
            controls.modify(|controls| controls.is_hurried = true);
        }
    }
}
