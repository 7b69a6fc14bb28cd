//! The graceful shutdown of a service: report not ready, drain, stop the server, and leave.
//!
//! This file has the public type, and [`steps`] performs the shutdown. A *replica* is one running copy of the
//! application, together with its node.

use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fmt, io};

use memberlist_protocol::internal::lock;
use tokio::sync::oneshot;

use crate::cluster::Cluster;
use crate::cluster::life::Stage;
use crate::cluster::readiness;
use crate::cluster::shutdown_controls::{Controls, Run, RunGuard};
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::{Latest, now};

#[cfg(feature = "actix-web")]
mod actix_web;
#[cfg(feature = "axum")]
mod axum;
mod forced_exit;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(crate) mod listener;
pub(crate) mod requested;
mod signal_thread;
#[cfg(feature = "testing")]
pub(crate) mod simulated;
mod startup;
mod steps;
mod system_stop;
mod variables;

/// The default time limit for a graceful shutdown. Kubernetes and most other platforms kill a process 30 s
/// after SIGTERM, so this default leaves a margin of 5 s.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(25);

/// The default time limit in a plain container, which `docker stop` kills after 10 s.
const CONTAINER_DEADLINE: Duration = Duration::from_secs(9);

const DEFAULT_DRAIN_DELAY: Duration = Duration::from_secs(3);

/// The upper limit for a configured shutdown deadline. Without a limit, adding the deadline to an `Instant`
/// could overflow.
const MAX_DEADLINE: Duration = Duration::from_secs(365 * 24 * 3600);

/// Runs a service from its startup to its end, without failing client requests or losing state during a rolling
/// deploy. With the feature `axum` or `actix-web`, `serve_axum` or `serve_actix` also runs the HTTP server. For any
/// other server, and for a worker, use [`run`](Self::run).
///
/// The shutdown has these steps:
///
/// 1. [`Cluster::readiness`] reports "shutting down". Keyed actors, singletons and jobs begin to move to the replicas
///    that stay, and `Services::find` prefers those replicas.
/// 2. The server keeps serving for the [drain delay](Self::drain_delay), so that the load balancer can remove
///    the replica. WebSockets and event streams [are closed](Self::close_stream).
/// 3. The server stops. Open requests get up to half of the remaining time.
/// 4. The node [leaves](Cluster::leave) in the remaining time. Jobs finish their runs, and handlers finish
///    their messages. Shared maps and any remaining keyed actors are handed off.
///
/// One [deadline](Self::deadline) covers all steps. It does not limit the code that your application runs after
/// them. In particular, tokio keeps `main` from returning while a `spawn_blocking` task is still running.
///
/// ```no_run
/// use actix_memberlist::prelude::*;
///
/// # async fn connect() -> Result<(), Box<dyn std::error::Error>> { Ok(()) }
/// # async fn serve_until(_: (), stop: impl Future<Output = ()>) -> std::io::Result<()> { Ok(()) }
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let node = ClusterBuilder::from_env()?.start().await?;
/// let shutdown = GracefulShutdown::on_signal(&node)?;
/// let database = shutdown.startup(connect()).await?;
/// shutdown.run(serve_until(database, shutdown.stop_serving())).await?;
/// # Ok(())
/// # }
/// ```
///
/// Clones control the same shutdown, and keep the node running.
///
/// # Startup
///
/// Create the `GracefulShutdown` right after the node. The replica is then [starting](crate::Phase::Starting) and
/// unready until [`run`](Self::run) begins. A starting replica is on no [`Ring`](crate::Ring), and gets keyed actors,
/// singletons and jobs only if no other replica can take them. A release that fails during its startup therefore loses
/// nothing.
///
/// In general, a replica that has found its cluster but is not eligible gets work only while no better replica can take
/// that work. A drained replica is better than a stopping replica, which is better than a starting replica. If no
/// better replica exists, the actors of a stopping replica keep serving until the node leaves.
#[derive(Clone)]
#[must_use = "a GracefulShutdown does nothing until `run` is called"]
#[doc(alias = "SIGTERM", alias = "drain")]
pub struct GracefulShutdown {
    cluster: Cluster,
    /// The state that all clones share with the signal thread.
    controls: Arc<Latest<Controls>>,
    /// `None` for the default.
    deadline: Option<Duration>,
    /// `None` for the default.
    drain_delay: Option<Duration>,
    is_in_plain_container: bool,
    /// Keeps the signal-handling thread running. The thread stops when the last clone of this sender is
    /// dropped.
    signal_thread: Option<Arc<oneshot::Sender<()>>>,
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
    /// The shutdown began during [`GracefulShutdown::startup`]. The node has left the cluster.
    #[error("the startup was cancelled, because the application was asked to stop")]
    StartupCancelled,
    /// The node has left, but a handler of [`BeforeLeave`](crate::Cluster::before_leave) has failed. Contains the report.
    #[error("the node has left, but {} of its handoffs failed; its log has the cause", .0.failed_handoffs)]
    Handoff(Box<LeaveReport>),
}

memberlist_protocol::debug_as_display!(ShutdownError);

impl From<ShutdownError> for io::Error {
    fn from(error: ShutdownError) -> Self {
        Self::other(error)
    }
}

impl fmt::Debug for GracefulShutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let drain_delay = self.drain_delay.unwrap_or(DEFAULT_DRAIN_DELAY);
        f.debug_struct("GracefulShutdown")
            .field("node", &self.cluster)
            .field("deadline", &self.time_limit())
            .field("drain_delay", &drain_delay)
            .finish_non_exhaustive()
    }
}

impl GracefulShutdown {
    /// Creates a shutdown that begins on SIGTERM or SIGINT (Ctrl-C).
    ///
    /// After this call, those signals no longer terminate the process. Call it right after the node has
    /// started, and pass the rest of the startup to [`startup`](Self::startup), which a signal cancels.
    ///
    /// Pressing Ctrl-C during the shutdown skips the remaining waiting periods, and the node leaves in about
    /// a second. A repeated SIGTERM has no effect, because some process managers send it twice. For the same
    /// reason, Ctrl-C is ignored within one second of the signal that began the shutdown.
    ///
    /// If the node has no seeds and has never had a peer, as on a developer's machine, the first Ctrl-C skips the
    /// wait for a successor. It also skips the drain delay, unless you have set one.
    ///
    /// The command `memberlist leave` also begins the shutdown, while [`startup`](Self::startup) or [`run`](Self::run)
    /// is in progress.
    ///
    /// The variables `MEMBERLIST_DRAIN_DELAY` and `MEMBERLIST_SHUTDOWN_DEADLINE`, with values such as `6s`, replace
    /// the defaults of [`drain_delay`](Self::drain_delay) and [`deadline`](Self::deadline).
    ///
    /// # Errors
    /// - [`ShutdownError::Signals`] if the signal handlers cannot be installed.
    /// - [`ShutdownError::Variable`] if a variable is not a duration.
    pub fn on_signal(cluster: &Cluster) -> Result<Self, ShutdownError> {
        let mut shutdown = Self::manual(cluster);
        #[cfg(feature = "testing")]
        if let Some(signals) = cluster.node().simulated_signals.get() {
            // In a `TestCluster`, the test sends the signals through these controls.
            *lock(signals) = Arc::downgrade(&shutdown.controls);
            return Ok(shutdown);
        }

        shutdown.is_in_plain_container = variables::is_in_plain_container();
        shutdown.drain_delay = variables::duration(variables::DRAIN_DELAY)?;
        if let Some(deadline) = variables::duration(variables::DEADLINE)? {
            shutdown = shutdown.deadline(deadline);
        }

        // Let the log mention that Ctrl-C skips a wait.
        cluster.node().core.waits.can_skip.store(true, Relaxed);
        shutdown.listen().map_err(ShutdownError::Signals)
    }

    /// Creates a shutdown that ignores signals, and waits for [`begin`](Self::begin).
    pub fn manual(cluster: &Cluster) -> Self {
        cluster.node().life.advance(Stage::Starting);
        Self::new(cluster)
    }

    fn new(cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.clone(),
            controls: Arc::new(Latest::new(Controls::default())),
            deadline: None,
            drain_delay: None,
            is_in_plain_container: false,
            signal_thread: None,
        }
    }

    /// Sets the maximum time from the termination signal until the node has stopped. The default is 25 s.
    ///
    /// With [`on_signal`](Self::on_signal), the default is 9 s in a Docker or Podman container that has neither an
    /// explicit drain delay nor the variables of Kubernetes, ECS, Nomad or Fly.io.
    ///
    /// Keep the deadline a few seconds below the platform's kill timeout, such as
    /// `terminationGracePeriodSeconds`.
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline.min(MAX_DEADLINE)), ..self }
    }

    /// Returns the configured or default deadline. A user who has set a drain delay has a platform that allows for it.
    fn time_limit(&self) -> Duration {
        let is_killed_early = self.is_in_plain_container && self.drain_delay.is_none();
        self.deadline.unwrap_or(if is_killed_early { CONTAINER_DEADLINE } else { DEFAULT_DEADLINE })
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
        begin(&self.cluster);
    }

    /// Returns whether the shutdown has begun. From then on, add `Connection: close` to HTTP responses, so that
    /// clients move their keep-alive connections to other replicas before the server stops.
    pub fn has_begun(&self) -> bool {
        has_begun(&self.cluster)
    }

    /// Returns a future that completes when the shutdown begins, or once this `GracefulShutdown` and all its clones
    /// have been dropped. Use it to stop taking new work, such as messages from a queue.
    pub fn begun(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.until(Stage::Draining)
    }

    /// Returns a future that completes when a WebSocket or an event stream should be closed. Call this once for each
    /// stream, when the stream opens. A stream that stays open keeps the server from stopping, and is then cut.
    ///
    /// The futures complete at different times during the drain delay, so that the clients do not all reconnect at
    /// the same moment. A stream that is opened during the delay is closed at its end. Close a WebSocket with the
    /// code 1012, which means "service restart". The future requires tokio's timers.
    ///
    /// If a client stops reading, actix-web keeps the client's full connection open until the kernel or a proxy closes
    /// it. A shutdown may then wait for that connection as for an open request.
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
        self.cluster.node().client_streams.closing()
    }

    /// Returns a future to pass to the server as its shutdown signal. The future completes when the server
    /// must stop accepting connections. It also completes once this `GracefulShutdown` and all its clones
    /// have been dropped.
    pub fn stop_serving(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        self.until(Stage::Closing)
    }

    /// Runs the server until the shutdown begins, performs all shutdown steps, and stops the node. If the
    /// server exits first, the node leaves immediately. The future requires tokio's timers.
    ///
    /// For actix-web, use `serve_actix` instead. A server with `HttpServer::shutdown_signal` stops the actix system,
    /// and with it the singletons and actors on all arbiters. This method defers that stop until the node has left only
    /// if it gets the result of `HttpServer::run` directly. Otherwise it logs a warning.
    ///
    /// Any lost state or abandoned requests are logged, and listed in the report.
    ///
    /// Use this for a worker, or for a server other than axum and actix-web. The future should await
    /// [`stop_serving`](Self::stop_serving), and then finish its remaining work. An HTTP server should
    /// respond with `Connection: close` once `has_begun()` returns `true`. Otherwise clients keep using the
    /// replica, and a request fails when the server stops. To react to the signal itself, await `begun()` in
    /// another task.
    ///
    /// # Errors
    /// - [`ShutdownError::Server`] if the server failed.
    /// - [`ShutdownError::Stopped`] if the node stopped before it could leave.
    /// - [`ShutdownError::Handoff`] if a handler of `BeforeLeave` failed.
    pub async fn run(
        &self,
        server: impl IntoFuture<Output = io::Result<()>>,
    ) -> Result<LeaveReport, ShutdownError> {
        readiness::begin_serving(&self.cluster);
        self.controls.modify(|controls| controls.unfinished_startup = None);

        let _running = self.enter(Run::InProgress);
        self.publish_deadline();
        self.serve_and_leave(server.into_future()).await
    }

    /// Records that a call of `startup` or `run` is in progress, until the guard is dropped. Only during such a
    /// call can an operator's command begin the shutdown.
    fn enter(&self, run: Run) -> RunGuard<'_> {
        self.controls.modify(|controls| controls.run = run);
        *lock(&self.cluster.node().running_shutdown) = Arc::downgrade(&self.controls);
        RunGuard { controls: &self.controls }
    }

    /// Waits until the node stops for any reason.
    async fn node_stopped(&self) {
        let mut closing = self.cluster.node().core.closing.follow();
        let _ = closing.until(|is_closing| *is_closing).await;
    }

    /// Waits until the replica reaches `stage`, or until all clones of this shutdown have been dropped.
    fn until(&self, stage: Stage) -> impl Future<Output = ()> + Send + 'static + use<> {
        let mut life = self.cluster.node().life.follow();
        let mut controls = self.controls.follow();
        async move {
            tokio::select! {
                biased;
                _ = life.until(|life| life.stage >= stage) => {}
                // This condition never holds, so the wait ends only when the controls are dropped.
                _ = controls.until(|_| false) => {}
            }
        }
    }
}

fn has_begun(cluster: &Cluster) -> bool {
    cluster.node().life.borrow().shutdown.is_some()
}

/// Begins the shutdown of the node and of its shared maps, and returns the time at which it began. A further call only
/// returns that time.
fn begin(cluster: &Cluster) -> Instant {
    let node = cluster.node();
    node.local_maps.begin_shutdown();
    let earlier_start = node.begin_shutdown();
    if let Some(start) = earlier_start {
        return start.began_at;
    }

    tracing::info!(node = %cluster.view().local().name(), "graceful shutdown has begun");
    now()
}

/// Returns whether the node has no seeds and has never had a peer, so that it need not wait for a successor.
fn is_standalone(cluster: &Cluster) -> bool {
    !cluster.view().has_met_peers() && !cluster.node().joining.attempts.has_seeds()
}
