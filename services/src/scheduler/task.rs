//! The supervised task of a scheduled job. The task waits as a standby, and runs the job while this replica
//! owns it. It gives up ownership when the node leaves or the job is stopped.

use std::fmt;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{Backoff, SortedSet, begin_wait, now, panic_error};
use actix_memberlist::{Cluster, Stopped};
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::builder::JobSettings;
use super::candidate::{Candidate, Mode};
use super::control::JobControls;
use super::error::{JobError, MAX_JOBS};
use super::job_state::Job;
use super::monitor::log;
use super::run::{Stop, StopSignal};
use super::store::Store;
use super::turn::{Turn, TurnEnd, Work, until};
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::singleton::node_jobs::{Leave, NodeJobs};

/// The initial and maximum backoff before the task restarts after a failure.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(60));

/// The initial and maximum time for which this replica stops competing for a job after it detects clock skew.
/// Clock skew is detected when the job's record is far ahead of the local clock. The pause lets a replica
/// with a different clock take over the job.
const OFFER_TIME: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));

/// The time limit for concluding that no other replica can run the job. After giving up the job because of
/// clock skew, this replica pauses and then becomes a standby again. If it then wins the job back within this
/// time, it assumes that it is the only candidate.
const UNCONTESTED_TIME: Duration = Duration::from_secs(5);

/// The maximum time reserved for cleanup at the end of a graceful leave. The cleanup saves the job's record
/// and gives up ownership of the job.
const MAX_CLEANUP_TIME: Duration = Duration::from_secs(2);

/// The minimum time for which a replica on which the job keeps failing leaves the job to the other replicas.
const FAILING_PAUSE: Duration = Duration::from_secs(5);

/// How often a replica that does not compete for the job checks whether it should compete again.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A handle to a scheduled job on this replica.
///
/// Dropping the handle unschedules the job on this replica. A run in progress is cancelled at its next
/// `await`, and another replica repeats it. Call [`detach`](Self::detach) to keep the job for as long as the
/// node runs.
///
/// # Clocks
///
/// A job follows the wall clock of the replica that currently owns it.
///
/// - If that clock is behind, the replica waits until the clock passes the last recorded occurrence, so no
///   occurrence is repeated.
/// - If that clock is ahead, the replica runs the job early, and counts any occurrences that the clock has
///   jumped over as skipped. If another replica then takes over the job, it waits until its own clock reaches
///   the last recorded occurrence. This wait lasts up to an hour.
///
/// If the time in the job's record is more than an hour ahead of a replica's clock, either the record or the
/// clock may be wrong. The replica logs a warning and sets `memberlist_schedule_record_ahead`. It then passes
/// the job to a replica whose clock agrees with the record. If no such replica exists, the replica resets the
/// record to the current time in these cases:
///
/// - The record shows a forward clock jump that skipped over the current time. In this case, the schedule
///   resumes from the time just before the jump. The occurrences that the jump skipped then run. Occurrences
///   that ran too early run again at the correct time.
/// - The record's creation time is in the future, and the record is more than a day ahead of the replica's
///   clock.
/// - The record is more than 30 days ahead of the replica's clock.
///
/// In all other cases, the replica assumes that its own clock is behind, and waits. If the clocks of all
/// replicas are far enough behind, the record is reset by mistake. The job then runs according to the
/// incorrect clocks. When the clocks are corrected, the job continues from the record as it was before the
/// reset.
#[must_use = "dropping the handle unschedules the job; call `detach` to keep it"]
pub struct ScheduledJob {
    name: Arc<str>,
    inner: Weak<Inner>,
    stop: watch::Sender<Option<Stop>>,
    is_detached: bool,
}

impl ScheduledJob {
    /// Keeps the job scheduled until the node stops. [`Cluster::leave`] hands the job over to another
    /// replica.
    pub fn detach(mut self) {
        self.is_detached = true;
    }

    /// Unschedules the job on this replica. If the job is running, this asks it to stop and waits for it to
    /// finish, without a timeout. Dropping the returned future cancels the running job.
    pub async fn stop(self) {
        self.stop.send_replace(Some(Stop { deadline: None }));
        self.stop.closed().await;
    }
}

impl Drop for ScheduledJob {
    fn drop(&mut self) {
        if !self.is_detached {
            self.inner.upgrade().inspect(|inner| _ = NodeJobs::of(inner).scheduled().remove(&self.name));
            self.stop.send_replace(Some(Stop { deadline: Some(now()) }));
        }
    }
}

impl fmt::Debug for ScheduledJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ScheduledJob").field(&self.name).finish()
    }
}

/// Checks that this node can schedule a job named `name` now.
pub(super) fn check_available(inner: &Inner, name: &Arc<str>) -> Result<(), JobError> {
    inner.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
    check_room(&NodeJobs::of(inner).scheduled(), name)
}

fn check_room(scheduled: &SortedSet<Arc<str>>, name: &Arc<str>) -> Result<(), JobError> {
    if scheduled.contains(name) {
        Err(JobError::AlreadyScheduled(name.to_string()))
    } else if scheduled.len() >= MAX_JOBS {
        Err(JobError::TooMany)
    } else {
        Ok(())
    }
}

pub(super) fn start(
    settings: JobSettings,
    mode: Mode,
    store: Store,
    work: impl Work + 'static,
) -> Result<ScheduledJob, JobError> {
    let (inner, name) = (mode.inner(), settings.name.clone());
    let node = inner.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
    let mut names = NodeJobs::of(inner).scheduled();
    check_room(&names, &name)?;
    names.insert(name.clone());
    drop(names);
    let (stop, unscheduled) = watch::channel(None);
    let job = Job::new(&node, settings, store);
    JobControls::add(inner, &node, name.clone(), &job.monitor.control);
    let handle = ScheduledJob { name, inner: Arc::downgrade(inner), stop, is_detached: false };
    let task = Task { job, mode, unscheduled };
    #[expect(clippy::disallowed_methods, reason = "this task catches its own panics")]
    actix::spawn(task.supervise(work));
    Ok(handle)
}

struct Task {
    job: Job,
    mode: Mode,
    /// Receives stop requests from the `ScheduledJob` handle. The channel is closed if the handle is
    /// detached.
    unscheduled: StopSignal,
}

/// The reason why a scheduled job's task must restart or end.
enum Fault {
    NodeStopped,
    Other(String),
}

impl From<Stopped> for Fault {
    fn from(_: Stopped) -> Self {
        Self::NodeStopped
    }
}

impl From<ServicesError> for Fault {
    fn from(error: ServicesError) -> Self {
        if matches!(error, ServicesError::Stopped(_)) {
            Self::NodeStopped
        } else {
            Self::Other(error.to_string())
        }
    }
}

impl Task {
    async fn supervise(self, mut work: impl Work) {
        let mut backoff = Backoff::new(RESTART_BACKOFF.0, RESTART_BACKOFF.1);
        while !self.is_unscheduled() {
            let began = now();
            let run = async {
                tokio::select! {
                    biased;
                    result = self.run(&mut work) => result,
                    stopped = self.job.follow_record() => Err(stopped.into()),
                }
            };
            let cause = match AssertUnwindSafe(run).catch_unwind().await {
                Ok(Ok(()) | Err(Fault::NodeStopped)) => break,
                _ if self.job.running_node().is_err() => break,
                Ok(Err(Fault::Other(cause))) => cause,
                Err(panic) => panic_error(panic),
            };
            let delay = backoff.restart_delay(now() - began);
            // The log subscriber may be what panics.
            let _ = std::panic::catch_unwind(AssertUnwindSafe(|| {
                log!(
                    self.job.monitor,
                    error,
                    cause,
                    ?delay,
                    "cannot stand by for a scheduled job; trying again"
                );
            }));
            self.unless_unscheduled(sleep(delay)).await;
        }
        // If a new job with the same name has been scheduled, it shares the metrics and the map, so leave
        // them intact.
        let is_replaced = self.unscheduled.borrow().is_some_and(|stop| stop.deadline.is_some())
            && NodeJobs::of(self.mode.inner()).scheduled().contains(&self.job.settings.name);
        if self.is_unscheduled() && !is_replaced {
            self.job.monitor.clear();
            self.job.store.close().await;
        }
    }

    /// Competes for ownership of the job and runs the job while this replica owns it. Returns when the job is
    /// unscheduled.
    async fn run(&self, work: &mut impl Work) -> Result<(), Fault> {
        let jobs = NodeJobs::of(self.mode.inner());
        self.unless_unscheduled(self.job.store.open()).await.transpose().map_err(Fault::Other)?;
        let (mut offer_time, mut has_offered) = (Backoff::new(OFFER_TIME.0, OFFER_TIME.1), false);
        while !self.is_unscheduled() {
            // Subscribe before the check, so that no leave is missed.
            let (leave, running) = (jobs.leave.subscribe(), jobs.running.subscribe());
            if jobs.is_leaving(&self.job.running_node()?) {
                drop(running);
                sleep(CHECK_INTERVAL).await;
                continue;
            }
            let (began, stop) = (now(), watch::Sender::new(None));
            let end = tokio::select! {
                biased;
                () = self.forward_stops(leave, &stop) => self.report_timeout(),
                end = self.stand_by(stop.subscribe(), has_offered, work) => end?,
            };
            drop(running);
            has_offered = end == TurnEnd::ClockDisagrees;
            if has_offered {
                self.unless_unscheduled(sleep(offer_time.restart_delay(now() - began))).await;
            } else if end == TurnEnd::Failing {
                self.unless_unscheduled(self.let_others_try()).await;
            }
        }
        Ok(())
    }

    /// Waits until the failed occurrence is completed or skipped and the progress file can be saved, or until no
    /// other replica can run the job. If this replica competed again sooner, the job could alternate between two
    /// broken replicas.
    async fn let_others_try(&self) {
        let (failed, earliest_return) = (self.job.open_occurrence.get(), now() + FAILING_PAUSE);
        let is_open = || failed.is_some() && self.job.open_occurrence.get() == failed;
        while self.mode.has_eligible_competitor(&self.job.settings.name)
            && (now() < earliest_return || is_open() || self.job.store.is_file_failing())
        {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits as a standby, and runs the job whenever this replica owns it. After losing ownership, the
    /// replica becomes a standby again.
    ///
    /// Returns when a stop is requested or this replica gives up the job. The replica withdraws as a
    /// candidate first.
    async fn stand_by(
        &self,
        stop: StopSignal,
        has_offered: bool,
        work: &mut impl Work,
    ) -> Result<TurnEnd, Fault> {
        let (mut candidate, began) = (self.mode.stand_by(&self.job.settings.name)?, now());
        if let Candidate::Lease(candidate) = &candidate {
            self.job.monitor.control.obstacles().follow_lease(candidate.store_errors());
        }

        let end = loop {
            let is_last_resort = || has_offered && now() < began + UNCONTESTED_TIME;
            if let Some(end) = self.take_turn(&mut candidate, &stop, is_last_resort, work).await? {
                break end;
            }
            log!(
                self.job.monitor,
                warn,
                "this node has lost a scheduled job; any run in progress was dropped"
            );
        };
        if self.job.unsaved.borrow().is_some() {
            let _ = timeout(MAX_CLEANUP_TIME, self.job.sync()).await;
        }
        candidate.resign().await;
        Ok(end)
    }

    /// Waits until this replica owns the job, and runs the job for one period of ownership. Returns `None` if
    /// that period ended because ownership was lost.
    async fn take_turn(
        &self,
        candidate: &mut Candidate<'_>,
        stop: &StopSignal,
        is_last_resort: impl FnOnce() -> bool,
        work: &mut impl Work,
    ) -> Result<Option<TurnEnd>, Fault> {
        let stopped_as_standby = async {
            let _ = stop.clone().wait_for(Option::is_some).await;
            // If this replica owns the job, the running `Turn` handles the stop request itself.
            if self.job.is_holder.get() {
                pending().await
            }
        };
        let turn = candidate.take_turn(async |token| {
            Turn::begin(&self.job, &self.mode, token, stop.clone(), is_last_resort()).run(work).await
        });
        tokio::select! {
            biased;
            () = stopped_as_standby => Ok(Some(TurnEnd::Stopped)),
            end = turn => Ok(end?.transpose()?),
        }
    }

    /// Forwards stop requests to the `stop` channel. A request comes either from the node's graceful leave or
    /// from the job's handle. Returns when the deadline for stopping has passed.
    async fn forward_stops(
        &self,
        mut leave: watch::Receiver<Option<Leave>>,
        stop: &watch::Sender<Option<Stop>>,
    ) {
        let (mut unscheduled, mut limits, mut wait) = (self.unscheduled.clone(), None, None);
        loop {
            let requested = tokio::select! {
                biased;
                () = until(limits.map(|limits: StopLimits| limits.end)) => return,
                Ok(()) = leave.changed() => leave.borrow().as_ref().map(|leave| StopLimits::of_leave(leave.deadline)),
                Ok(()) = unscheduled.changed() => {
                    let deadline = unscheduled.borrow().and_then(|stop| stop.deadline);
                    deadline.map(|run| StopLimits { run, end: run + MAX_CLEANUP_TIME })
                }
            };
            if let Ok(node) = self.job.running_node() {
                let name = &*self.job.settings.name;
                wait.get_or_insert_with(|| begin_wait(&node, format!("the scheduled job {name:?}")));
            }
            limits = limits.into_iter().chain(requested).min();
            stop.send_replace(Some(Stop { deadline: limits.map(|limits| limits.run) }));
        }
    }

    fn report_timeout(&self) -> TurnEnd {
        if self.job.unsaved.borrow().is_some() {
            log!(
                self.job.monitor,
                warn,
                "stopping before the result of a scheduled job is saved; it may be repeated"
            );
        }
        TurnEnd::Stopped
    }

    fn is_unscheduled(&self) -> bool {
        self.unscheduled.borrow().is_some()
    }

    async fn unless_unscheduled<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut unscheduled = self.unscheduled.clone();
        tokio::select! {
            biased;
            true = unscheduled.wait_for(Option::is_some).map(|stop| stop.is_ok()) => None,
            result = task => Some(result),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StopLimits {
    /// The deadline at which the job is cancelled if it is still running.
    run: Instant,
    /// The deadline for saving the job's record and giving up ownership of the job.
    end: Instant,
}

impl StopLimits {
    fn of_leave(deadline: Instant) -> Self {
        let cleanup = (deadline.saturating_duration_since(now()) / 5).min(MAX_CLEANUP_TIME);
        // The node must see the end of the job before its own timer expires.
        Self { run: deadline - cleanup, end: deadline - cleanup / 10 }
    }
}
