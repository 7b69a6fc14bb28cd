//! The supervised task of a scheduled job. The task waits as a standby, and runs the job while this replica
//! owns it. It gives up ownership when the node leaves or the job is stopped. Each uninterrupted period of
//! ownership is a [`Turn`].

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
use super::turn::{Turn, TurnEnd, Work, deadline_passes};
use crate::registry::error::ServicesError;
use crate::registry::shared::Registry;
use crate::singleton::node_jobs::{Leave, NodeSingletons};

/// The backoff before the task restarts after a failure.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(60));

/// How long this replica stops competing for a job after it detects clock skew. Clock skew is detected when the
/// job's record is far ahead of the local clock. The pause lets a replica with a different clock take over the job.
const CLOCK_SKEW_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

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
    registry: Weak<Registry>,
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
        if self.is_detached {
            return;
        }

        if let Some(registry) = self.registry.upgrade() {
            NodeSingletons::of(&registry).scheduled().remove(&self.name);
        }
        self.stop.send_replace(Some(Stop { deadline: Some(now()) }));
    }
}

impl fmt::Debug for ScheduledJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ScheduledJob").field(&self.name).finish()
    }
}

/// Checks that this node can schedule a job named `name` now.
pub(super) fn check_available(registry: &Registry, name: &Arc<str>) -> Result<(), JobError> {
    registry.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
    check_can_add(&NodeSingletons::of(registry).scheduled(), name)
}

/// Adds `name` to the scheduled jobs of this node.
fn reserve_name(registry: &Registry, name: &Arc<str>) -> Result<(), JobError> {
    let mut scheduled = NodeSingletons::of(registry).scheduled();
    check_can_add(&scheduled, name)?;
    scheduled.insert(name.clone());
    Ok(())
}

fn check_can_add(scheduled: &SortedSet<Arc<str>>, name: &Arc<str>) -> Result<(), JobError> {
    if scheduled.contains(name) {
        Err(JobError::AlreadyScheduled(name.to_string()))
    } else if scheduled.len() >= MAX_JOBS {
        Err(JobError::TooMany)
    } else {
        Ok(())
    }
}

/// Schedules a job on this replica, and spawns its task on the current thread.
pub(super) fn start(
    settings: JobSettings,
    mode: Mode,
    store: Store,
    work: impl Work + 'static,
) -> Result<ScheduledJob, JobError> {
    let registry = mode.registry();
    let node = registry.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
    let name = settings.name.clone();
    reserve_name(registry, &name)?;

    let job = Job::new(&node, settings, store);
    JobControls::add(registry, &node, name.clone(), &job.monitor.control);

    let (stop, unscheduled) = watch::channel(None);
    let handle = ScheduledJob { name, registry: Arc::downgrade(registry), stop, is_detached: false };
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
        match error {
            ServicesError::Stopped(_) => Self::NodeStopped,
            other => Self::Other(other.to_string()),
        }
    }
}

impl Task {
    /// Runs the task until the job is unscheduled or the node stops, and restarts it after an error or a panic.
    async fn supervise(self, mut work: impl Work) {
        let mut backoff = RESTART_BACKOFF;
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
                // A restart is pointless once the node has stopped, whatever the error was.
                _ if self.job.running_node().is_err() => break,
                Ok(Err(Fault::Other(cause))) => cause,
                Err(panic) => panic_error(panic),
            };

            let delay = backoff.restart_delay(now() - began);
            self.log_restart(&cause, delay);
            self.unless_unscheduled(sleep(delay)).await;
        }

        // If a new job with the same name has been scheduled, it shares the metrics and the map, so leave
        // them intact.
        let is_name_reused = self.is_name_reused();
        if self.is_unscheduled() && !is_name_reused {
            self.job.monitor.clear();
            self.job.store.close().await;
        }
    }

    fn log_restart(&self, cause: &str, delay: Duration) {
        let monitor = &self.job.monitor;
        // The log subscriber may be what panics.
        let _ = std::panic::catch_unwind(AssertUnwindSafe(|| {
            log!(monitor, error, cause, ?delay, "cannot stand by for a scheduled job; trying again");
        }));
    }

    /// Returns whether the job's handle was dropped, and a new job with the same name has been scheduled since.
    fn is_name_reused(&self) -> bool {
        // Only dropping the handle sets a deadline.
        let is_handle_dropped = self.unscheduled.borrow().is_some_and(|stop| stop.deadline.is_some());
        let singletons = NodeSingletons::of(self.mode.registry());
        is_handle_dropped && singletons.scheduled().contains(&self.job.settings.name)
    }

    /// Competes for ownership of the job and runs the job while this replica owns it. Returns when the job is
    /// unscheduled.
    async fn run(&self, work: &mut impl Work) -> Result<(), Fault> {
        let singletons = NodeSingletons::of(self.mode.registry());
        let opened = self.unless_unscheduled(self.job.store.open()).await;
        if let Some(Err(error)) = opened {
            return Err(Fault::Other(error));
        }

        let mut clock_skew_backoff = CLOCK_SKEW_BACKOFF;
        let mut had_clock_skew = false;
        while !self.is_unscheduled() {
            // Subscribe before the check, so that no leave is missed.
            let leave = singletons.leave.subscribe();
            // A graceful leave waits until this guard is dropped.
            let leave_guard = singletons.running.subscribe();
            if singletons.is_leaving(&self.job.running_node()?) {
                drop(leave_guard);
                sleep(CHECK_INTERVAL).await;
                continue;
            }

            // A stop request lets `stand_by` end by itself. The first branch cancels it if that takes too long.
            let began = now();
            let stop = watch::Sender::new(None);
            let end = tokio::select! {
                biased;
                () = self.forward_stops_until_deadline(leave, &stop) => {
                    self.warn_if_result_is_unsaved();
                    TurnEnd::Stopped
                }
                end = self.stand_by(stop.subscribe(), had_clock_skew, work) => end?,
            };
            drop(leave_guard);

            // If this replica has given up the job, the other replicas get time to take it over.
            had_clock_skew = end == TurnEnd::ClockDisagrees;
            match end {
                TurnEnd::ClockDisagrees => {
                    let delay = clock_skew_backoff.restart_delay(now() - began);
                    self.unless_unscheduled(sleep(delay)).await;
                }
                TurnEnd::Failing => {
                    self.unless_unscheduled(self.let_others_try()).await;
                }
                TurnEnd::Stopped | TurnEnd::Outranked => {}
            }
        }
        Ok(())
    }

    /// Waits until the failed occurrence is completed or skipped and the progress file can be saved, or until no
    /// other replica can run the job. If this replica competed again sooner, the job could alternate between two
    /// broken replicas.
    async fn let_others_try(&self) {
        let failed_occurrence = self.job.open_occurrence.get();
        let earliest_return = now() + FAILING_PAUSE;
        while self.mode.has_eligible_competitor(&self.job.settings.name) {
            let is_still_open =
                failed_occurrence.is_some() && self.job.open_occurrence.get() == failed_occurrence;
            let may_compete_again =
                now() >= earliest_return && !is_still_open && !self.job.store.is_file_failing();
            if may_compete_again {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits as a standby, and runs the job whenever this replica owns it. After losing ownership, the
    /// replica becomes a standby again.
    ///
    /// Returns when a stop is requested or this replica gives up the job. The replica withdraws as a
    /// candidate first. `had_clock_skew` is true if the previous turn ended because of clock skew.
    async fn stand_by(
        &self,
        stop: StopSignal,
        had_clock_skew: bool,
        work: &mut impl Work,
    ) -> Result<TurnEnd, Fault> {
        let mut candidate = self.mode.stand_by(&self.job.settings.name)?;
        let began = now();
        if let Candidate::Lease(candidate) = &candidate {
            self.job.monitor.control.obstacles().follow_lease(candidate.store_errors());
        }

        let end = loop {
            // A replica that wins the job back quickly is the only candidate, and must keep the job despite its clock.
            // The closure is called when the turn begins, which may be much later.
            let is_last_resort = || had_clock_skew && now() < began + UNCONTESTED_TIME;
            if let Some(end) = self.take_turn(&mut candidate, &stop, is_last_resort, work).await? {
                break end;
            }
            log!(
                self.job.monitor,
                warn,
                "this node has lost a scheduled job; any run in progress was dropped"
            );
        };

        // The result is saved before resigning, so that the next owner does not repeat the run.
        if self.job.has_unsaved_result() {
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
            if self.job.is_owner.get() {
                pending::<()>().await;
            }
        };
        let run_turn = candidate.take_turn(async |token| {
            let turn = Turn::begin(&self.job, &self.mode, token, stop.clone(), is_last_resort());
            turn.run(work).await
        });

        tokio::select! {
            biased;
            () = stopped_as_standby => Ok(Some(TurnEnd::Stopped)),
            result = run_turn => match result? {
                Some(Ok(end)) => Ok(Some(end)),
                Some(Err(Stopped)) => Err(Fault::NodeStopped),
                None => Ok(None),
            },
        }
    }

    /// Forwards stop requests to the `stop` channel. A request comes either from the node's graceful leave or
    /// from the job's handle. Returns when the deadline for stopping has passed.
    async fn forward_stops_until_deadline(
        &self,
        mut leave: watch::Receiver<Option<Leave>>,
        stop: &watch::Sender<Option<Stop>>,
    ) {
        let mut unscheduled = self.unscheduled.clone();
        // `None` until a request sets a time limit.
        let mut deadlines: Option<StopDeadlines> = None;
        // While this guard lives, a slow leave logs that it is waiting for this job.
        let mut wait_guard = None;
        loop {
            let cleanup_deadline = deadlines.map(|deadlines| deadlines.cleanup);
            let requested = tokio::select! {
                biased;
                () = deadline_passes(cleanup_deadline) => return,
                Ok(()) = leave.changed() => leave.borrow().as_ref().map(StopDeadlines::for_leave),
                Ok(()) = unscheduled.changed() => unscheduled.borrow().and_then(StopDeadlines::for_handle),
            };

            if let Ok(node) = self.job.running_node()
                && wait_guard.is_none()
            {
                let name = &*self.job.settings.name;
                wait_guard = Some(begin_wait(&node, format!("the scheduled job {name:?}")));
            }

            // Of several requests, the one with the earliest deadline applies. A request without a deadline is
            // forwarded too.
            deadlines = [deadlines, requested].into_iter().flatten().min();
            let run_deadline = deadlines.map(|deadlines| deadlines.run);
            stop.send_replace(Some(Stop { deadline: run_deadline }));
        }
    }

    fn warn_if_result_is_unsaved(&self) {
        if self.job.has_unsaved_result() {
            log!(
                self.job.monitor,
                warn,
                "stopping before the result of a scheduled job is saved; it may be repeated"
            );
        }
    }

    fn is_unscheduled(&self) -> bool {
        self.unscheduled.borrow().is_some()
    }

    /// Runs `task`. Returns `None` if the job is unscheduled first.
    async fn unless_unscheduled<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut unscheduled = self.unscheduled.clone();
        // This yields `false` if the handle is detached, because the channel is then closed.
        // The pattern `true` below then disables the branch.
        let is_unscheduled = unscheduled.wait_for(Option::is_some).map(|request| request.is_ok());
        tokio::select! {
            biased;
            true = is_unscheduled => None,
            result = task => Some(result),
        }
    }
}

/// The time limits of a stop request. They are ordered by `run` first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StopDeadlines {
    /// The deadline at which the job is cancelled if it is still running.
    run: Instant,
    /// The deadline for saving the job's record and giving up ownership of the job.
    cleanup: Instant,
}

impl StopDeadlines {
    /// Reserves a fifth of the leave's remaining time for the cleanup, up to [`MAX_CLEANUP_TIME`].
    fn for_leave(leave: &Leave) -> Self {
        let remaining = leave.deadline.saturating_duration_since(now());
        let cleanup_time = (remaining / 5).min(MAX_CLEANUP_TIME);
        // The node must see the end of the job before its own timer expires.
        let margin = cleanup_time / 10;
        Self { run: leave.deadline - cleanup_time, cleanup: leave.deadline - margin }
    }

    /// Returns the deadlines for a request from the job's handle, or `None` if the job may finish its run.
    fn for_handle(request: Stop) -> Option<Self> {
        let run = request.deadline?;
        Some(Self { run, cleanup: run + MAX_CLEANUP_TIME })
    }
}
