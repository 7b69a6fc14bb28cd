//! Singleton jobs: application futures that run only on the node that has claimed the job's name.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use actix_memberlist::internal::SortedSet;
use actix_memberlist::metrics::JobMetrics;
use actix_memberlist::{BeforeLeave, Cluster, NodeId, Stopped};
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::timeout_at;

use super::join_gate::refusal;
use crate::backoff::Backoff;
use crate::keyed::panic_text;
use crate::registry::entry::{Ended, check_name};
use crate::registry::error::RegisterError;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::state::now;
use crate::services::Services;

/// A placeholder message KIND for jobs. Every entry in the registry needs a KIND, but a job handles no messages.
pub(crate) const JOB: &str = "services.job/1";

/// The initial and maximum backoff after a job has panicked. The node waits this long before it tries to
/// claim the job's name again.
const PANIC_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

impl Services {
    /// Runs a job as a cluster singleton, on one node at a time.
    ///
    /// The node that has claimed `name` runs the job, and the other nodes that call this method wait as
    /// standbys. When the job finishes, this method releases the name and returns the job's result.
    ///
    /// - If the node loses the name, the job is dropped at its next `await`. `job` is called again when the
    ///   node regains the name.
    /// - [`Cluster::leave`] drops the job before another node starts it, and does not wait for the job to
    ///   finish.
    /// - If the job panics, the panic is logged and the name is released. The node becomes a standby again
    ///   after one second. That delay doubles with each further panic, up to a minute.
    /// - The job does not start while the node is joining, or while the cluster rejects its join requests. If
    ///   the seeds are merely unreachable, the job starts after 15 s, with a warning.
    /// - After a pause of the whole process, the job does not continue until peers have responded.
    ///
    /// Two instances of the job can run concurrently, either briefly after a failure or on both sides of a
    /// partition; see [`claim`](Services::claim) and [`by_majority`](Services::by_majority). A job whose
    /// thread hangs keeps the name. [`Numbered::while_claimed`](crate::Numbered::while_claimed) has neither
    /// limitation, and provides a fencing token.
    ///
    /// This is the usual way to run continuous work on one node, such as a queue consumer. For work at fixed
    /// times or intervals, use [`schedule`](Services::schedule), because this method calls `job` again
    /// whenever another node takes over the name.
    ///
    /// ```
    /// # use actix_memberlist_services::{RegisterError, Services};
    /// # async fn forward_next_event() {}
    /// # async fn example(services: Services) -> Result<(), RegisterError> {
    /// let relay_outbox = async || {
    ///     loop {
    ///         forward_next_event().await;
    ///     }
    /// };
    /// services.while_claimed("outbox", relay_outbox).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns a [`RegisterError`] if the name is invalid, the registry is full or the node stops. Temporary
    /// errors are retried.
    #[doc(alias = "singleton", alias = "leader election")]
    pub async fn while_claimed<T>(
        &self,
        name: &str,
        mut job: impl AsyncFnMut() -> T,
    ) -> Result<T, RegisterError> {
        let (mut runs, mut delay) = (JobRuns::new(&self.inner, name)?, Duration::ZERO);
        loop {
            let mut leave = self.inner.jobs.leave.subscribe();
            let claim = self.wait_for_job(name, std::mem::take(&mut delay)).await?;
            // A graceful leave waits until this guard is dropped, which happens after the job is dropped.
            let _running = self.inner.jobs.running.subscribe();
            tokio::select! {
                biased;
                _ = leave.changed() => {}
                outcome = self.while_held(&claim, runs.run(async { job().await })) => match outcome? {
                    Some(Ok(result)) => return Ok(result),
                    Some(Err(backoff)) => delay = backoff,
                    None => {}
                },
            }
        }
    }

    /// Sleeps for `delay`, and then waits as a standby until this node has claimed the job's name.
    pub(crate) async fn wait_for_job(
        &self,
        name: &str,
        delay: Duration,
    ) -> Result<Registration, RegisterError> {
        let (key, serve) = ((name.into(), JOB.into()), Arc::new(|_: &Cluster, _| Ok(None)));
        self.wait_for(key, Arc::new(|| true), serve, delay).await
    }

    /// Runs a job for as long as this node holds the claim to the job's name. Returns `None` if the job was
    /// cancelled before it finished.
    pub(crate) async fn while_held<T>(
        &self,
        claim: &Registration,
        job: impl Future<Output = T>,
    ) -> Result<Option<T>, Stopped> {
        let mut refusal = self.inner.jobs.refusal.subscribe();
        tokio::select! {
            biased;
            ended = claim.ended() => if ended == Ended::Unknown { Err(Stopped) } else { Ok(None) },
            _ = refusal.changed() => Ok(None),
            result = self.while_up_to_date(job) => Ok(Some(result)),
        }
    }

    /// Polls a job only while this node's registry is up to date. After a process pause, the local registry
    /// is stale, and another node may have taken over the job's name.
    async fn while_up_to_date<T>(&self, job: impl Future<Output = T>) -> T {
        let mut job = pin!(job);
        poll_fn(|cx| {
            if self.inner.is_up_to_date() {
                return job.as_mut().poll(cx);
            }
            let mut paused = self.inner.paused_jobs();
            paused.retain(|waker| !waker.will_wake(cx.waker()));
            paused.push(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

/// A graceful departure of this node from the cluster.
#[derive(Clone)]
pub(crate) struct Leave {
    node: NodeId,
    /// The time at which the leaving node stops waiting for its jobs to finish.
    pub(crate) deadline: Instant,
    /// The time at which the graceful leave expires. If the node is still running with the same instance ID
    /// after this time, the leave is assumed to have been cancelled.
    cancelled_at: Instant,
}

/// Tracks the singleton jobs and scheduled jobs of a node. Jobs started with `Numbered::while_claimed` are
/// not included, because each has a host that stops it.
#[derive(Default)]
pub(crate) struct Jobs {
    /// The most recent graceful leave that this node started, if any.
    pub(crate) leave: watch::Sender<Option<Leave>>,
    /// Signalled when a seed rejects this node's join request. Jobs that have claimed their name are then
    /// dropped.
    refusal: watch::Sender<()>,
    /// Tracks the running jobs, each of which holds a receiver. A graceful leave waits until all receivers
    /// are dropped.
    pub(crate) running: watch::Sender<()>,
    /// The names of the jobs that are scheduled on this node.
    scheduled: Mutex<SortedSet<Arc<str>>>,
}

impl Jobs {
    /// Stops all jobs, and waits until they have ended.
    pub(crate) async fn stop_for_leave(&self, node: NodeId, BeforeLeave { deadline, .. }: BeforeLeave) {
        let cancelled_at = deadline + deadline.saturating_duration_since(now()) + Duration::from_secs(1);
        self.leave.send_replace(Some(Leave { node: node.clone(), deadline, cancelled_at }));
        if timeout_at(deadline.into(), self.running.closed()).await.is_err() {
            let (node, jobs) = (node.name(), self.running.receiver_count());
            tracing::warn!(
                node,
                jobs,
                "leaving while a job is blocked; its successor may start before it stops"
            );
        }
    }

    /// Stops the running jobs if a seed has rejected this node's join request. A job may start while no seed
    /// is reachable, so it can already be running when the rejection arrives.
    pub(crate) fn stop_if_refused(&self, node: &Cluster) {
        if !self.refusal.is_closed() && refusal(&node.join_state()).is_some() {
            self.refusal.send_replace(());
        }
    }

    pub(crate) fn is_leaving(&self, node: &Cluster) -> bool {
        let leave = self.leave.borrow();
        leave.as_ref().is_some_and(|leave| leave.node == node.view().local().id && now() < leave.cancelled_at)
    }

    pub(crate) fn scheduled(&self) -> MutexGuard<'_, SortedSet<Arc<str>>> {
        self.scheduled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs the job passed to `while_claimed`, and tracks the restart backoff after panics.
pub(crate) struct JobRuns {
    node: NodeId,
    name: Box<str>,
    metrics: RunCounter,
    backoff: Backoff,
}

impl JobRuns {
    pub(crate) fn new(inner: &Inner, name: &str) -> Result<Self, RegisterError> {
        check_name(name).map_err(|why| RegisterError::text(name, why))?;
        let node = inner.node.upgrade().ok_or(Stopped)?;
        let metrics = RunCounter::new(&node, name);
        let backoff = Backoff::new(PANIC_BACKOFF.0, PANIC_BACKOFF.1);
        Ok(Self { node: node.view().local().id.clone(), name: name.into(), metrics, backoff })
    }

    /// Runs the job once. If the job panics, returns how long the node must wait before it tries to claim the
    /// job's name again.
    pub(crate) async fn run<T>(&mut self, job: impl Future<Output = T>) -> Result<T, Duration> {
        let began = now();
        self.metrics.run(job).await.map_err(|error| {
            let retry_in = self.backoff.after_failure(now() - began);
            tracing::error!(node = self.node.name(), name = &*self.name, error, ?retry_in, "job panicked");
            retry_in
        })
    }
}

/// Counts the executions of one job in the metrics, and catches the job's panics.
pub(crate) struct RunCounter(Arc<Mutex<JobMetrics>>);

impl RunCounter {
    pub(crate) fn new(node: &Cluster, name: &str) -> Self {
        let metrics = node.job_metrics(name);
        for event in ["started", "finished", "interrupted", "panicked"] {
            metrics.lock().unwrap_or_else(PoisonError::into_inner).events.entry(event).or_default();
        }
        Self(metrics)
    }

    /// Runs the job once. If the job panics, returns the panic message as the error.
    pub(crate) async fn run<T>(&self, job: impl Future<Output = T>) -> Result<T, String> {
        let mut run = CountedRun::start(&self.0);
        let outcome = AssertUnwindSafe(job).catch_unwind().await;
        run.end = if outcome.is_ok() { "finished" } else { "panicked" };
        outcome.map_err(panic_text)
    }
}

/// A guard that records the end of a job execution in the metrics when dropped.
struct CountedRun<'m> {
    metrics: &'m Mutex<JobMetrics>,
    end: &'static str,
}

impl<'m> CountedRun<'m> {
    fn start(metrics: &'m Mutex<JobMetrics>) -> Self {
        let run = Self { metrics, end: "interrupted" };
        run.count("started", 1);
        run
    }

    fn count(&self, event: &'static str, running: i64) {
        let mut metrics = self.metrics.lock().unwrap_or_else(PoisonError::into_inner);
        metrics.running = metrics.running.saturating_add_signed(running);
        *metrics.events.entry(event).or_default() += 1;
    }
}

impl Drop for CountedRun<'_> {
    fn drop(&mut self) {
        self.count(self.end, -1);
    }
}
