//! Singletons: application futures that run only on the node that has claimed their name.
//!
//! A scheduled job runs inside a singleton. The registry, the logs and the metrics call both of them a "job".

use std::fmt::Display;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use actix_memberlist::internal::{Backoff, job_metrics, lock, now, panic_error};
use actix_memberlist::metrics::JobMetrics;
use actix_memberlist::{Cluster, NodeId, Stopped};
use futures_util::FutureExt;

use super::node_jobs::NodeSingletons;
use super::standby::competitors;
use super::watchdog::Watchdog;
use crate::eligibility::outranked;
use crate::registry::entry::{Ended, SINGLETON, check_name};
use crate::registry::error::ServicesError;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;
use crate::services::{ActorHooks, Services};

/// The backoff after a singleton has failed or panicked. The node waits this long before it tries to claim the
/// singleton's name again.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The return type of a singleton, which tells whether the singleton has failed and must run again.
///
/// If the closure uses `?`, annotate its return type, as in `async || -> anyhow::Result<()> { .. }`. To return a value
/// of a type that is not listed here, wrap it in `Some` or `Ok`.
#[diagnostic::on_unimplemented(
    message = "a singleton cannot return `{Self}`",
    note = "return `()`, an `Option`, or a `Result` whose error implements `Display`"
)]
pub trait SingletonResult {
    /// Returns the error message for the log, if the singleton has failed.
    fn failure(&self) -> Option<String> {
        None
    }
}

impl<T, E: Display> SingletonResult for Result<T, E> {
    fn failure(&self) -> Option<String> {
        // The alternate form includes the causes of an `anyhow::Error`.
        self.as_ref().err().map(|error| format!("{error:#}"))
    }
}

impl<T> SingletonResult for Option<T> {}

macro_rules! never_fail {
    ($($plain:ty),*) => { $(impl SingletonResult for $plain {})* };
}

never_fail!((), !, bool, i32, i64, u32, u64, usize, &str, String);

/// This node's claim to the name of a singleton or a scheduled job.
pub(crate) struct SingletonClaim {
    registration: Registration,
    watchdog: Arc<Watchdog>,
}

impl Services {
    /// Runs the async closure `work` as a cluster singleton, on one node at a time.
    ///
    /// The node that has claimed `name` runs the singleton, and the other nodes that call this method wait as
    /// standbys. When the singleton returns anything but an `Err`, this method logs a warning, releases the name and
    /// returns that result.
    ///
    /// - If the node loses the name, the singleton is dropped at its next `await`. `work` is called again when
    ///   the node regains the name.
    /// - [`Cluster::leave`] drops the singleton before another node starts it, and does not wait for the
    ///   singleton to finish.
    /// - The singleton is also dropped if this replica is starting, drained or shutting down, and a replica
    ///   in a better state can take over.
    /// - If other code blocks the thread for 30 s, and this node has peers, the node loses the name.
    /// - If the singleton returns an `Err` or panics, the error is logged and the name is released. The node becomes a
    ///   standby again after one second. That delay doubles with each further failure, up to a minute.
    /// - The singleton does not start until the node has
    ///   [found its cluster](actix_memberlist::ClusterBuilder::seeds). If the seeds are merely unreachable
    ///   and nothing checks the readiness, it starts after 15 s, with a warning.
    /// - After a pause of the whole process, the singleton does not continue until peers have responded.
    ///
    /// Two instances of the singleton can run concurrently, either briefly after a failure or on both sides
    /// of a partition; see [`claim`](Services::claim) and [`by_majority`](Services::by_majority). A singleton
    /// that blocks its own thread keeps the name. [`Fenced::while_claimed`](crate::Fenced::while_claimed) has
    /// neither limitation, and provides a fencing token.
    ///
    /// This is the usual way to run continuous work on one node, such as a queue consumer. For work at fixed
    /// times or intervals, use [`schedule`](Services::schedule), because this method calls `work` again
    /// whenever another node takes over the name.
    ///
    /// ```
    /// # use actix_memberlist_services::{ServicesError, Services};
    /// # async fn forward_next_event() -> std::io::Result<()> { Ok(()) }
    /// # async fn example(services: Services) -> Result<(), ServicesError> {
    /// let relay_outbox = async || -> std::io::Result<()> {
    ///     loop {
    ///         forward_next_event().await?;
    ///     }
    /// };
    /// let _ = services.while_claimed("outbox", relay_outbox).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A seed that closes the connection without responding counts as a rejection of the join, because a peer
    /// with a different key does so.
    ///
    /// # Errors
    /// Returns a [`ServicesError`] if the name is invalid, the registry is full or the node stops. Temporary
    /// errors are retried.
    #[doc(alias = "singleton", alias = "leader election")]
    pub async fn while_claimed<T: SingletonResult>(
        &self,
        name: &str,
        mut work: impl AsyncFnMut() -> T,
    ) -> Result<T, ServicesError> {
        let mut runs = SingletonRuns::new(&self.registry, name)?;
        let mut delay = Duration::ZERO;
        loop {
            // Subscribe before the wait, so that a leave that begins just as the claim arrives is not missed.
            let mut leave = NodeSingletons::of(&self.registry).leave.subscribe();
            let claim = self.wait_for_singleton(name, delay).await?;
            // A graceful leave waits until this guard is dropped, which happens after the future is dropped.
            let _running = NodeSingletons::of(&self.registry).running.subscribe();

            // Without the box, the layers around the future would multiply its size and overflow the stack.
            let singleton = async { Box::pin(work()).await };
            let outcome = tokio::select! {
                biased;
                _ = leave.changed() => None,
                () = outranked(&self.registry, |state| competitors(state, name, SINGLETON)) => None,
                outcome = self.while_held(&claim, runs.run(singleton)) => outcome?,
            };

            delay = match outcome {
                Some(Ok(result)) => return Ok(result),
                Some(Err(backoff)) => backoff,
                // The singleton was cancelled by a leave, a better replica, or the end of the claim.
                None => Duration::ZERO,
            };
        }
    }

    /// Sleeps for `delay`, and then waits as a standby until this node has claimed `name`.
    pub(crate) async fn wait_for_singleton(
        &self,
        name: &str,
        delay: Duration,
    ) -> Result<SingletonClaim, ServicesError> {
        let watchdog = Arc::new(Watchdog::new(&self.registry, name));
        NodeSingletons::of(&self.registry).add_watchdog(&watchdog);

        // The node's thread starts the watchdog, because the caller may be blocked before it receives the claim.
        let start_watchdog = {
            let watchdog = watchdog.clone();
            move |_: &Cluster, number| {
                watchdog.set_claim(number);
                Ok(None)
            }
        };
        // A singleton has no actor that could stop.
        let hooks = ActorHooks { is_connected: Arc::new(|| true), serve: Arc::new(start_watchdog) };

        let key = (name.into(), SINGLETON.into());
        let registration = self.wait_for_claim(key, hooks, delay).await?;
        Ok(SingletonClaim { registration, watchdog })
    }

    /// Runs `singleton` for as long as this node holds the claim. Returns `None` if `singleton` was cancelled
    /// before it finished.
    pub(crate) async fn while_held<T>(
        &self,
        claim: &SingletonClaim,
        singleton: impl Future<Output = T>,
    ) -> Result<Option<T>, Stopped> {
        let mut refusal = NodeSingletons::of(&self.registry).refusal.subscribe();
        tokio::select! {
            biased;
            reason = claim.registration.ended() => match reason {
                // The node has stopped.
                Ended::Unknown => Err(Stopped),
                _ => Ok(None),
            },
            // The node may no longer work, for example because a seed has refused it.
            _ = refusal.changed() => Ok(None),
            result = claim.watchdog.watch(self.while_up_to_date(singleton)) => Ok(Some(result)),
        }
    }

    /// Polls `singleton` only while this node's registry is up to date. After a process pause, the local
    /// registry is stale, and another node may have taken over the name.
    async fn while_up_to_date<T>(&self, singleton: impl Future<Output = T>) -> T {
        let mut singleton = pin!(singleton);
        poll_fn(|cx| {
            if self.registry.is_up_to_date() {
                return singleton.as_mut().poll(cx);
            }
            NodeSingletons::of(&self.registry).wake_at_next_tick(cx.waker());
            Poll::Pending
        })
        .await
    }
}

/// Runs the closure passed to `while_claimed`, and tracks the restart backoff after failures.
pub(crate) struct SingletonRuns {
    node: NodeId,
    name: Box<str>,
    counter: RunCounter,
    backoff: Backoff,
}

impl SingletonRuns {
    pub(crate) fn new(registry: &Registry, name: &str) -> Result<Self, ServicesError> {
        check_name(name).map_err(|reason| ServicesError::text(name, reason))?;
        let node = registry.node.upgrade().ok_or(Stopped)?;

        let counter = RunCounter::new(&node, name);
        let node_id = node.view().local().id.clone();
        Ok(Self { node: node_id, name: name.into(), counter, backoff: RESTART_BACKOFF })
    }

    /// Runs the singleton once. If the singleton fails, returns how long the node must wait before it tries
    /// to claim the singleton's name again.
    pub(crate) async fn run<T: SingletonResult>(
        &mut self,
        singleton: impl Future<Output = T>,
    ) -> Result<T, Duration> {
        let began = now();
        let outcome = self.counter.run(singleton).await;

        let node = self.node.name();
        let name = &*self.name;
        let retry_in = self.backoff.restart_delay(now() - began);
        match outcome {
            Ok(result) if let Some(error) = result.failure() => {
                tracing::error!(%node, name, error, ?retry_in, "singleton job failed");
            }
            Ok(result) => {
                tracing::warn!(
                    %node,
                    name,
                    "singleton job has returned; this replica is no longer a standby for it"
                );
                return Ok(result);
            }
            Err(error) => tracing::error!(%node, name, error, ?retry_in, "job panicked"),
        }
        Err(retry_in)
    }
}

/// Counts the executions of one singleton or scheduled job in the metrics, and catches their panics.
pub(crate) struct RunCounter {
    metrics: Arc<Mutex<JobMetrics>>,
}

impl RunCounter {
    pub(crate) fn new(node: &Cluster, name: &str) -> Self {
        let metrics = job_metrics(node, name);
        for event in ["started", "finished", "interrupted", "panicked"] {
            lock(&metrics).events.entry(event).or_default();
        }
        Self { metrics }
    }

    /// Runs `work` once. If it panics, returns the panic message as the error.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let mut run = CountedRun::start(&self.metrics);
        let outcome = AssertUnwindSafe(work).catch_unwind().await;
        run.end_event = if outcome.is_ok() { "finished" } else { "panicked" };
        outcome.map_err(panic_error)
    }
}

/// A guard that records the end of an execution in the metrics when dropped.
struct CountedRun<'m> {
    metrics: &'m Mutex<JobMetrics>,
    /// The event that the drop counts. It remains `interrupted` if the execution is cancelled.
    end_event: &'static str,
}

impl<'m> CountedRun<'m> {
    fn start(metrics: &'m Mutex<JobMetrics>) -> Self {
        let mut counters = lock(metrics);
        counters.running = counters.running.saturating_add(1);
        *counters.events.entry("started").or_default() += 1;
        Self { metrics, end_event: "interrupted" }
    }
}

impl Drop for CountedRun<'_> {
    fn drop(&mut self) {
        let mut counters = lock(self.metrics);
        counters.running = counters.running.saturating_sub(1);
        *counters.events.entry(self.end_event).or_default() += 1;
    }
}
