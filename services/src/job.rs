//! Jobs: futures of the application that run on the node that holds their name.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use actix_memberlist::metrics::JobMetrics;
use actix_memberlist::{BeforeLeave, Cluster, NodeId, Stopped};
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::timeout_at;

use crate::backoff::Backoff;
use crate::entry::{Ended, check_name};
use crate::error::RegisterError;
use crate::inner::Inner;
use crate::join_gate::refusal;
use crate::keyed::panic_text;
use crate::services::Services;
use crate::state::now;

/// The KIND of a claim for a job, which handles no messages.
pub(crate) const JOB: &str = "services.job/1";

/// The first and the longest delay before a node stands by again after its job has panicked.
const PANIC_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

impl Services {
    /// Runs a job on one node at a time: on the node that holds the name, while the others stand by. This is a cluster
    /// singleton. Returns the result of the job, and releases the name.
    ///
    /// - When the node loses the name, the job is dropped at its next `await`, and called again once the name is back.
    /// - [`Cluster::leave`] drops the job before its successor starts, and does not wait for the job to finish.
    /// - If the job panics, the panic is logged and the name is released. The node stands by again after one second.
    ///   That delay doubles with each further panic, up to a minute.
    /// - The job does not start while the node is joining, or is refused by its cluster. If the seeds are only
    ///   unreachable, it starts after 15 s, with a warning.
    /// - After a pause of the whole process, the job does not continue before peers have answered.
    ///
    /// Two jobs can run concurrently for a moment after a failure, and on two sides of a partition: see
    /// [`claim`](Services::claim) and [`by_majority`](Services::by_majority). A job whose thread hangs keeps the name.
    /// [`Numbered::while_claimed`](crate::Numbered::while_claimed) has neither limitation.
    ///
    /// ```
    /// # use {actix_memberlist_services::{RegisterError, Services}, std::time::Duration};
    /// # async fn sweep() {}
    /// # async fn example(services: Services) -> Result<(), RegisterError> {
    /// services.while_claimed("cron", async || loop {
    ///     sweep().await;
    ///     actix::clock::sleep(Duration::from_secs(60)).await;
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`RegisterError`], except for temporary ones.
    pub async fn while_claimed<T>(
        &self,
        name: &str,
        mut job: impl AsyncFnMut() -> T,
    ) -> Result<T, RegisterError> {
        let (mut runs, mut delay) = (JobRuns::new(&self.inner, name)?, Duration::ZERO);
        loop {
            let mut interrupted = self.inner.jobs.interruption.subscribe();
            let (key, serve) = ((name.into(), JOB.into()), Arc::new(|_: &Cluster, _| Ok(None)));
            let claim = self.wait_for(key, Arc::new(|| true), serve, std::mem::take(&mut delay)).await?;
            // A leave waits until this is dropped, which happens after the job is dropped.
            let _running = self.inner.jobs.running.subscribe();
            tokio::select! {
                biased;
                ended = claim.ended() => if ended == Ended::Unknown {
                    return Err(Stopped.into());
                },
                _ = interrupted.changed() => {}
                outcome = self.while_up_to_date(runs.run(async { job().await })) => match outcome {
                    Ok(result) => return Ok(result),
                    Err(backoff) => delay = backoff,
                },
            }
        }
    }

    /// Polls a job only while this node is up to date, because another node may hold the name after a pause.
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

/// Stops the jobs of a node that do not use a register.
#[derive(Default)]
pub(crate) struct Jobs {
    /// Each change drops the running jobs. The value is the instance that leaves, and the time at which its leave counts
    /// as cancelled.
    interruption: watch::Sender<Option<(NodeId, Instant)>>,
    /// Each running job holds a receiver.
    running: watch::Sender<()>,
}

impl Jobs {
    /// Stops all jobs, and waits until they have been dropped.
    pub(crate) async fn stop_for_leave(&self, node: NodeId, leave: BeforeLeave) {
        let cancelled_at =
            leave.deadline + leave.deadline.saturating_duration_since(now()) + Duration::from_secs(1);
        self.interruption.send_replace(Some((node.clone(), cancelled_at)));
        if timeout_at(leave.deadline.into(), self.running.closed()).await.is_err() {
            let (node, jobs) = (node.name(), self.running.receiver_count());
            tracing::warn!(
                node,
                jobs,
                "leaving while a job is blocked; its successor may start before it stops"
            );
        }
    }

    /// Stops the jobs that started while no seed was reachable, once a seed refuses this node.
    pub(crate) fn stop_if_refused(&self, node: &Cluster) {
        if !self.running.is_closed() && refusal(&node.join_state()).is_some() {
            self.interruption.send_modify(|_| {});
        }
    }

    pub(crate) fn is_leaving(&self, node: &Cluster) -> bool {
        let leave = self.interruption.borrow();
        leave
            .as_ref()
            .is_some_and(|(id, cancelled_at)| *id == node.view().local().id && now() < *cancelled_at)
    }
}

/// Counts the runs of one job, and catches their panics.
pub(crate) struct JobRuns {
    node: NodeId,
    name: Box<str>,
    metrics: Arc<Mutex<JobMetrics>>,
    backoff: Backoff,
}

impl JobRuns {
    pub(crate) fn new(inner: &Inner, name: &str) -> Result<Self, RegisterError> {
        check_name(name).map_err(|why| RegisterError::text(name, why))?;
        let node = inner.node.upgrade().ok_or(Stopped)?;
        let metrics = node.job_metrics(name);
        for event in ["started", "finished", "interrupted", "panicked"] {
            metrics.lock().unwrap_or_else(PoisonError::into_inner).events.entry(event).or_default();
        }
        let backoff = Backoff::new(PANIC_BACKOFF.0, PANIC_BACKOFF.1);
        Ok(Self { node: node.view().local().id.clone(), name: name.into(), metrics, backoff })
    }

    /// Runs the job once. After a panic, returns the delay before the node may stand by again.
    pub(crate) async fn run<T>(&mut self, job: impl Future<Output = T>) -> Result<T, Duration> {
        let (mut run, began) = (CountedRun::start(&self.metrics), now());
        let outcome = AssertUnwindSafe(job).catch_unwind().await;
        run.end = if outcome.is_ok() { "finished" } else { "panicked" };
        outcome.map_err(|panic| {
            let (error, retry_in) = (panic_text(panic), self.backoff.after_failure(now() - began));
            tracing::error!(node = self.node.name(), name = &*self.name, error, ?retry_in, "job panicked");
            retry_in
        })
    }
}

/// Counts the end of a run when it is dropped.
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
