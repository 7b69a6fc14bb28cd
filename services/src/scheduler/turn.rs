//! Runs a scheduled job during one turn.
//!
//! A turn is a loop: load the job's progress record, plan the next step, and carry out that step.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::{Duration, Instant};

use actix_memberlist::internal::{Backoff, now};
use actix_memberlist::{MemberState, Stopped};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

use super::candidate::Mode;
use super::control::QueuedCommand;
use super::job_state::{Job, MAX_READ_INTERVAL};
use super::monitor::{Failure, log};
use super::plan::{Attempt, ScheduleInForce, Skip, Step, Times, next_step, postponed_until};
use super::record::{Record, RunOutcome};
use super::run::{Run, StopSignal};
use super::store::{Loaded, Store, Version};
use super::time::{Millis, display, millis};
use crate::keyed::FencingToken;

mod orders;
mod runs;

/// How often the scheduler rereads the wall clock while it waits for an occurrence. Polling is needed because
/// timers do not follow adjustments of the wall clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The backoff after a failure to load or save the job's record.
const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), MAX_STORE_BACKOFF);
const MAX_STORE_BACKOFF: Duration = Duration::from_secs(2);

/// The number of consecutive failed runs after which another replica takes over. The cause may be local, such
/// as a full disk.
const MAX_LOCAL_FAILURES: u32 = 2;

/// The closure that the application provides for a scheduled job. Its error string is written to the log.
pub(super) trait Work: AsyncFnMut(Run, Option<FencingToken>) -> Result<(), String> {}

impl<F: AsyncFnMut(Run, Option<FencingToken>) -> Result<(), String>> Work for F {}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TurnEnd {
    /// A stop was requested, and the job's progress record has been saved.
    Stopped,
    /// The timestamps in the job's record are far ahead of this node's clock, so a replica with a different
    /// clock should take over the job.
    ClockDisagrees,
    /// This replica is ineligible, and a better replica should take over the job.
    Outranked,
    /// The job or its progress file keeps failing on this replica, so another replica should try it.
    Failing,
}

pub(super) struct Turn<'j> {
    job: &'j Job,
    mode: &'j Mode,
    token: Option<FencingToken>,
    stop: StopSignal,
    began: Instant,
    /// Whether this replica has already given up the job once because of clock skew, and no other replica
    /// took it over.
    is_last_resort: bool,
    /// The number of consecutive runs that have failed in this turn.
    failures: Cell<u32>,
    /// The commands of operators.
    commands: RefCell<mpsc::Receiver<QueuedCommand>>,
}

impl<'j> Turn<'j> {
    /// Marks this replica as the job's owner, and accepts commands. Both end when the turn is dropped.
    pub(super) fn begin(
        job: &'j Job,
        mode: &'j Mode,
        token: Option<FencingToken>,
        stop: StopSignal,
        is_last_resort: bool,
    ) -> Self {
        job.is_owner.set(true);
        let commands = RefCell::new(job.monitor.control.accept_commands());
        Self { job, mode, token, stop, began: now(), is_last_resort, failures: Cell::new(0), commands }
    }

    /// Takes one step after another, until a stop is requested or another replica should take over the job.
    pub(super) async fn run(mut self, work: &mut impl Work) -> Result<TurnEnd, Stopped> {
        let job = self.job;
        let fetched = self.unless_stopped(job.store.fetch_from_peers()).await;
        if let Some(Err(cause)) = fetched {
            log!(job.monitor, warn, cause, "taking over a scheduled job whose record may be incomplete");
        }
        log!(job.monitor, info, schedule = job.schedule_text, "this node now runs a scheduled job");

        while let Some(Loaded { version, record }) = self.load_unless_stopped().await? {
            if let Some(end) = self.give_way_to_better_replica() {
                return Ok(end);
            }

            let times = self.times()?;
            let Some(record) = record else {
                self.create_record(version, times).await;
                continue;
            };

            let is_ahead = record.is_ahead(times.now);
            if !is_ahead {
                // If the clock becomes wrong again later, give the other replicas another chance to take over.
                self.is_last_resort = false;
            }

            if record.has_later_token_than(self.token) {
                self.wait_as_former_owner(&record).await;
            } else if is_ahead && !self.is_last_resort && self.has_peers()? {
                // A peer whose clock agrees with the record gets a chance first.
                return Ok(TurnEnd::ClockDisagrees);
            } else if is_ahead && let Some(rewound) = record.reset(times.now) {
                // No peer takes over, and the record is more likely to be wrong than the local clock.
                self.replace_record(version, rewound).await;
            } else {
                // If the record is still ahead, the job waits for the local clock to catch up.
                self.take_step(version, record, times, work).await?;
            }
        }
        Ok(TurnEnd::Stopped)
    }

    /// Returns how the turn ends if another replica is more eligible, or should try a job that fails here.
    fn give_way_to_better_replica(&self) -> Option<TurnEnd> {
        let job = self.job;
        if self.mode.is_outranked(&job.settings.name) {
            return Some(TurnEnd::Outranked);
        }

        if let Some(cause) = self.local_fault()
            && self.mode.has_eligible_competitor(&job.settings.name)
        {
            log!(job.monitor, warn, "passing a scheduled job to another replica, because {cause}");
            return Some(TurnEnd::Failing);
        }
        None
    }

    /// Returns the reason why the job may do better on another replica, if there is one.
    fn local_fault(&self) -> Option<&'static str> {
        if self.job.store.is_file_failing() {
            Some("its progress file cannot be saved here")
        } else if self.failures.get() >= MAX_LOCAL_FAILURES {
            Some("it keeps failing here")
        } else {
            None
        }
    }

    fn has_peers(&self) -> Result<bool, Stopped> {
        let view = self.job.running_node()?.view();
        Ok(view.alive_count() > 1)
    }

    /// Loads the job's record, and retries while the store fails. If a stop is requested, waits until the
    /// result of the last run has been saved and then returns `None`.
    async fn load_unless_stopped(&self) -> Result<Option<Loaded>, Stopped> {
        let mut backoff = STORE_BACKOFF;
        while !self.is_stop_requested() || self.job.has_unsaved_result() {
            if let Some(loaded) = self.job.sync().await {
                return Ok(if self.is_stop_requested() { None } else { Some(loaded) });
            }

            // Stop retrying if the node has stopped.
            self.job.running_node()?;
            sleep(backoff.next_delay()).await;
        }
        Ok(None)
    }

    /// Returns the timestamps that the scheduler needs to plan the next step. Past timestamps are computed
    /// backwards from the current wall-clock time. They therefore remain comparable with the current time,
    /// even after the clock is adjusted.
    fn times(&self) -> Result<Times, Stopped> {
        let wall_clock = self.job.wall_clock()?;
        let to_wall_clock = |instant| {
            let age = now().saturating_duration_since(instant);
            wall_clock.saturating_sub(millis(age))
        };
        let scheduled = to_wall_clock(self.job.scheduled_at);
        let took_over = to_wall_clock(self.began);
        Ok(Times { now: wall_clock, scheduled, took_over })
    }

    async fn create_record(&self, version: Version, times: Times) {
        // If a record existed earlier, its occurrences may have run since this replica scheduled the job.
        let created = if self.job.has_seen_record.get() { times.now } else { times.scheduled };
        let mut record = Record::new(self.job.schedule_text.clone(), created);
        self.save(version, &mut record).await;
    }

    /// Logs a warning and pauses. Called when the job's record has a newer fencing token than this replica. A
    /// newer token means that this replica's lease has expired unnoticed. That can happen in a paused virtual
    /// machine, because its clocks stop.
    async fn wait_as_former_owner(&self, record: &Record) {
        let token = record.token.map_or_default(u64::from);
        self.job.monitor.store_failed(&format!("the record belongs to the later fencing token {token}"));
        self.unless_stopped(sleep(CLOCK_INTERVAL)).await;
    }

    /// Overwrites the stored record with `record`, which corrects the effects of a wrong clock.
    async fn replace_record(&self, version: Version, mut record: Record) {
        let job = self.job;
        record.token = self.token;
        match job.store.replace(version, &record).await {
            Ok(true) => {
                let since = display(record.since);
                log!(job.monitor, warn, %since, "reset the record of a scheduled job after a wrong clock");
            }
            // Another replica has written the record in the meantime.
            Ok(false) => {}
            Err(error) => {
                job.monitor.store_failed(&error);
                self.unless_stopped(sleep(MAX_STORE_BACKOFF)).await;
            }
        }
    }

    /// Plans the next step from `record`, and carries it out.
    async fn take_step(
        &self,
        version: Version,
        mut record: Record,
        times: Times,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        let job = self.job;

        // This replica owns the job and is not running it, so any run without a result is lost. This corrects only
        // the history of runs. `Step::RecordLostRun` then counts the failure for the occurrence.
        let lost_runs = record.runs.mark_lost();
        if !lost_runs.is_empty() {
            if self.save(version, &mut record).await {
                job.monitor.runs_lost(&lost_runs);
            }
            return Ok(());
        }

        let schedule = job.schedule_in_force(&record);
        let in_force =
            ScheduleInForce { schedule: &schedule, is_outdated: record.schedule != job.schedule_text };
        match next_step(&record, in_force, job.settings.policy, times) {
            Step::WaitUntil(time) => self.wait_until(time, work).await?,
            Step::Run(attempt) => {
                self.run_unless_postponed(version, record, attempt, times.now, work).await?;
            }
            Step::Skip(skip) => {
                record.skip_until(skip.last);
                self.save_and_report_skip(version, &mut record, skip).await;
            }
            Step::RecordLostRun => self.record_lost_run(version, &mut record, times.now).await?,
            Step::CloseGap(skip) => self.close_gap(version, &mut record, skip).await,
            Step::Undo(jump) => self.replace_record(version, record.undo(jump)).await,
            Step::ChangeSchedule(since) => self.change_schedule(version, &mut record, since).await,
        }
        Ok(())
    }

    /// Waits until `time`, or until something happens that may change the next step. Executes an operator's command
    /// that arrives in the meantime.
    async fn wait_until(&self, time: Millis, work: &mut impl Work) -> Result<(), Stopped> {
        let wake_up = async {
            tokio::select! {
                biased;
                () = self.clock_reaches(time) => None,
                () = self.job.store.changed(MAX_READ_INTERVAL) => None,
                () = self.mode.outranked(&self.job.settings.name) => None,
                command = self.next_command() => Some(command),
            }
        };

        let command = self.unless_stopped(wake_up).await.flatten();
        match command {
            Some(command) => self.execute(command, work).await,
            None => Ok(()),
        }
    }

    /// Runs the job, unless recent crashes postpone the run or an operator's command is waiting.
    async fn run_unless_postponed(
        &self,
        version: Version,
        record: Record,
        attempt: Attempt,
        now: Millis,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        if let Some(crashes) = record.crashes {
            let has_spare = self.mode.has_eligible_competitor(&self.job.settings.name);
            if let Some(time) = postponed_until(crashes, has_spare, now) {
                return self.wait_until(time, work).await;
            }
        }

        // Without this check, a job that is always due and blocks its thread could not be paused.
        if let Some(command) = self.try_next_command() {
            return self.execute_while_busy(command).await;
        }

        self.run_occurrence(version, record, attempt, work).await
    }

    /// Records the failure of a run that has ended without a result.
    async fn record_lost_run(
        &self,
        version: Version,
        record: &mut Record,
        now: Millis,
    ) -> Result<(), Stopped> {
        let (outcome, cause) = if self.has_runner_died(record)? {
            (RunOutcome::Crashed, "its process died, and the job may be the cause")
        } else {
            (RunOutcome::Failed, "its replica crashed or lost the job")
        };
        let unknown_duration = 0;
        record.end(outcome, now, unknown_duration);

        let is_saved = self.save(version, record).await;
        if is_saved && let Some(latest) = record.latest {
            self.job.monitor.run_failed(latest, Failure::Lost, cause);
        }
        Ok(())
    }

    /// Returns whether the process of a lost run has died, or is cut off, which looks the same. If the process
    /// is still a member, it has only lost its lease.
    fn has_runner_died(&self, record: &Record) -> Result<bool, Stopped> {
        let view = self.job.running_node()?.view();
        let Some((name, instance_id)) = &record.runner else { return Ok(false) };
        let Some(member) = view.get(name) else { return Ok(true) };

        let has_restarted = member.id.run() != *instance_id;
        Ok(has_restarted || member.state == MemberState::Dead)
    }

    /// Removes the gap from the record. `skip` has the occurrences in the gap, if there are any.
    async fn close_gap(&self, version: Version, record: &mut Record, skip: Option<Skip>) {
        record.clear_gap();
        if let Some(skip) = skip {
            self.save_and_report_skip(version, record, skip).await;
        } else {
            self.save(version, record).await;
        }
    }

    /// Applies this replica's schedule to the occurrences after `since`.
    async fn change_schedule(&self, version: Version, record: &mut Record, since: Millis) {
        let job = self.job;
        let old = std::mem::replace(&mut record.schedule, job.schedule_text.clone());
        record.set_since(since);

        if self.save(version, record).await {
            log!(job.monitor, info, old, new = record.schedule, "the schedule of a job has changed");
        }
    }

    /// Saves the job's record with this turn's fencing token, and retries while the store fails. With a lease store,
    /// returns `false` if another replica has written the record since `version` was read.
    async fn save(&self, version: Version, record: &mut Record) -> bool {
        record.token = self.token;
        let mut backoff = STORE_BACKOFF;
        loop {
            match self.job.store.save(version, record).await {
                Ok(is_saved) => {
                    self.job.monitor.store_succeeded();
                    return is_saved;
                }
                Err(error) => self.job.monitor.store_failed(&error),
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Saves the job's record, and reports the occurrences that it skips.
    async fn save_and_report_skip(&self, version: Version, record: &mut Record, skip: Skip) {
        match self.job.store {
            Store::Map(_) => {
                // A write to a shared map takes effect immediately, and the turn may end during the flush.
                self.job.monitor.occurrences_skipped(skip);
                self.save(version, record).await;
            }
            Store::Row(_) => {
                // A write to a row can be refused, and the skip has then not happened.
                if self.save(version, record).await {
                    self.job.monitor.occurrences_skipped(skip);
                }
            }
        }
    }

    /// Waits until the wall clock reaches `time`, or until the node has stopped.
    async fn clock_reaches(&self, time: Millis) {
        while let Ok(wall_clock) = self.job.wall_clock()
            && wall_clock < time
        {
            let remaining = Duration::from_millis(time - wall_clock);
            sleep(remaining.min(CLOCK_INTERVAL)).await;
        }
    }

    fn is_stop_requested(&self) -> bool {
        self.stop.borrow().is_some()
    }

    /// Runs `task`. Returns `None` if a stop is requested first.
    async fn unless_stopped<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let mut stop = self.stop.clone();
        tokio::select! {
            biased;
            _ = stop.wait_for(Option::is_some) => None,
            result = task => Some(result),
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.job.is_owner.set(false);
    }
}

/// Sleeps until `deadline`, or forever if there is none.
pub(super) async fn deadline_passes(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline.into()).await,
        None => pending().await,
    }
}
