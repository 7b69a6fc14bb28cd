//! Runs a scheduled job during one *turn*, which is an uninterrupted period in which this replica owns the
//! job.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::{Duration, Instant};

use actix_memberlist::internal::{Backoff, now};
use actix_memberlist::{MemberState, Stopped};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

use super::candidate::Mode;
use super::control::Order;
use super::job_state::{Job, MAX_READ_INTERVAL};
use super::monitor::{Failure, log};
use super::plan::{InForce, Skip, Step, Times, next_step, postponed};
use super::record::{Record, RunOutcome};
use super::run::{Run, StopSignal};
use super::store::{Store, Version};
use super::time::{Millis, display, millis};
use crate::keyed::FencingToken;

mod orders;
mod runs;

/// How often the scheduler rereads the wall clock while it waits for an occurrence. Polling is needed because
/// timers do not follow adjustments of the wall clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The initial and maximum backoff after a failure to load or save the job's record.
const STORE_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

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
    orders: RefCell<mpsc::Receiver<Order>>,
}

impl<'j> Turn<'j> {
    pub(super) fn begin(
        job: &'j Job,
        mode: &'j Mode,
        token: Option<FencingToken>,
        stop: StopSignal,
        is_last_resort: bool,
    ) -> Self {
        job.is_holder.set(true);
        let orders = RefCell::new(job.monitor.control.take_orders());
        Self { job, mode, token, stop, began: now(), is_last_resort, failures: Cell::new(0), orders }
    }

    pub(super) async fn run(mut self, work: &mut impl Work) -> Result<TurnEnd, Stopped> {
        let job = self.job;
        if let Some(Err(cause)) = self.unless_stopped(job.store.read_holders()).await {
            log!(job.monitor, warn, cause, "taking over a scheduled job whose record may be incomplete");
        }
        log!(job.monitor, info, schedule = job.schedule_text, "this node now runs a scheduled job");

        while let Some((version, record)) = self.load_unless_stopped().await? {
            if self.mode.is_outranked(&job.settings.name) {
                return Ok(TurnEnd::Outranked);
            }
            if let Some(cause) = self.local_fault()
                && self.mode.has_eligible_competitor(&job.settings.name)
            {
                log!(job.monitor, warn, "passing a scheduled job to another replica, because {cause}");
                return Ok(TurnEnd::Failing);
            }
            let times = self.times()?;
            let Some(record) = record else {
                self.create(version, times).await;
                continue;
            };
            let is_ahead = record.is_ahead(times.now);
            // If the clock becomes wrong again later, give the other replicas another chance to take over.
            self.is_last_resort &= is_ahead;
            if record.token > self.token {
                self.wait_as_former_holder(&record).await;
            } else if is_ahead && !self.is_last_resort && job.running_node()?.view().alive_count() > 1 {
                return Ok(TurnEnd::ClockDisagrees);
            } else if is_ahead && let Some(reset) = record.reset(times.now) {
                self.reset(version, reset).await;
            } else {
                self.take_step(version, record, times, work).await?;
            }
        }
        Ok(TurnEnd::Stopped)
    }

    /// Returns the reason why the job may do better on another replica, if there is one.
    fn local_fault(&self) -> Option<&'static str> {
        if self.job.store.is_file_failing() {
            Some("its progress file cannot be saved here")
        } else {
            (self.failures.get() >= MAX_LOCAL_FAILURES).then_some("it keeps failing here")
        }
    }

    /// Loads the job's record, and retries while the store fails. If a stop is requested, waits until the
    /// result of the last run has been saved and then returns `None`.
    async fn load_unless_stopped(&self) -> Result<Option<(Version, Option<Record>)>, Stopped> {
        let mut backoff = Backoff::new(STORE_BACKOFF.0, STORE_BACKOFF.1);
        while self.stop.borrow().is_none() || self.job.unsaved.borrow().is_some() {
            if let Some(loaded) = self.job.sync().await {
                return Ok(self.stop.borrow().is_none().then_some(loaded));
            }
            self.job.running_node()?;
            sleep(backoff.next_delay()).await;
        }
        Ok(None)
    }

    /// Returns the timestamps that the scheduler needs to plan the next step. Past timestamps are computed
    /// backwards from the current wall-clock time. They therefore remain comparable with the current time,
    /// even after the clock is adjusted.
    fn times(&self) -> Result<Times, Stopped> {
        let wall_clock = self.job.now()?;
        let at = |instant| wall_clock.saturating_sub(millis(now().saturating_duration_since(instant)));
        Ok(Times { now: wall_clock, scheduled: at(self.job.scheduled_at), took_over: at(self.began) })
    }

    async fn create(&self, version: Version, times: Times) {
        // If a record existed earlier, its occurrences may have run since this replica scheduled the job.
        let created = if self.job.has_seen_record.get() { times.now } else { times.scheduled };
        self.save(version, &mut Record::new(self.job.schedule_text.clone(), created)).await;
    }

    /// Logs a warning and pauses. Called when the job's record has a newer fencing token than this replica. A
    /// newer token means that this replica's lease has expired unnoticed. That can happen in a paused virtual
    /// machine, because its clocks stop.
    async fn wait_as_former_holder(&self, record: &Record) {
        let token = record.token.map(u64::from).unwrap_or_default();
        self.job.monitor.store_failed(&format!("the record belongs to the later fencing token {token}"));
        self.unless_stopped(sleep(CLOCK_INTERVAL)).await;
    }

    async fn reset(&self, version: Version, record: Record) {
        let (job, since) = (self.job, display(record.since));
        match job.store.replace(version, &Record { token: self.token, ..record }).await {
            Ok(true) => {
                log!(job.monitor, warn, %since, "reset the record of a scheduled job after a wrong clock")
            }
            Ok(false) => {}
            Err(error) => {
                job.monitor.store_failed(&error);
                self.unless_stopped(sleep(STORE_BACKOFF.1)).await;
            }
        }
    }

    async fn take_step(
        &self,
        version: Version,
        mut record: Record,
        times: Times,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        let job = self.job;
        let lost = record.runs.mark_lost();
        if !lost.is_empty() {
            if self.save(version, &mut record).await {
                job.monitor.lost(&lost);
            }
            return Ok(());
        }
        let schedule = job.schedule_in_force(&record);
        let in_force = InForce { schedule: &schedule, is_replaced: record.schedule != job.schedule_text };
        match next_step(&record, in_force, job.settings.policy, times) {
            Step::WaitUntil(time) => self.wait_until(time, work).await?,
            Step::Run(attempt) => {
                let has_spare = || self.mode.has_eligible_competitor(&job.settings.name);
                match record.crashes.and_then(|crashes| postponed(crashes, has_spare(), times.now)) {
                    Some(time) => self.wait_until(time, work).await?,
                    None if self.execute_before_run().await? => {}
                    None => self.attempt(version, record, attempt, work).await?,
                }
            }
            Step::Skip(skip) => {
                record.skip_until(skip.last);
                self.save_and_count(version, &mut record, Some(skip)).await;
            }
            Step::RecordLostRun => {
                let (outcome, cause) = match self.has_runner_died(&record)? {
                    true => (RunOutcome::Crashed, "its process died, and the job may be the cause"),
                    false => (RunOutcome::Failed, "its replica crashed or lost the job"),
                };
                record.end(outcome, times.now, 0);
                if let (true, Some(latest)) = (self.save(version, &mut record).await, record.latest) {
                    job.monitor.failed(latest, Failure::Lost, cause);
                }
            }
            Step::CloseGap(skip) => {
                record.clear_gap();
                self.save_and_count(version, &mut record, skip).await;
            }
            Step::Undo(jump) => self.reset(version, record.undo(jump)).await,
            Step::ChangeSchedule(since) => {
                let old = std::mem::replace(&mut record.schedule, job.schedule_text.clone());
                record.set_since(since);
                if self.save(version, &mut record).await {
                    log!(job.monitor, info, old, new = record.schedule, "the schedule of a job has changed");
                }
            }
        }
        Ok(())
    }

    /// Waits until `time`, or until something happens that may change the next step. Executes an operator's command
    /// that arrives in the meantime.
    async fn wait_until(&self, time: Millis, work: &mut impl Work) -> Result<(), Stopped> {
        let wake = async {
            tokio::select! {
                biased;
                () = self.clock_reaches(time) => None,
                () = self.job.store.changed(MAX_READ_INTERVAL) => None,
                () = self.mode.outranked(&self.job.settings.name) => None,
                order = self.next_order() => Some(order),
            }
        };
        match self.unless_stopped(wake).await.flatten() {
            Some(order) => self.execute(order, work).await,
            None => Ok(()),
        }
    }

    /// Returns whether the process of a lost run has died, or is cut off, which looks the same. If the process
    /// is still a member, it has only lost its lease.
    fn has_runner_died(&self, record: &Record) -> Result<bool, Stopped> {
        let view = self.job.running_node()?.view();
        Ok(record.runner.as_ref().is_some_and(|(name, run)| {
            view.get(name).is_none_or(|member| member.id.run() != *run || member.state == MemberState::Dead)
        }))
    }

    /// Saves the job's record, and retries while the store fails. Returns `false` if another replica has
    /// written the record since `version` was read.
    async fn save(&self, version: Version, record: &mut Record) -> bool {
        record.token = self.token;
        let mut backoff = Backoff::new(STORE_BACKOFF.0, STORE_BACKOFF.1);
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

    /// Saves the job's record, and counts the occurrences that it skips.
    async fn save_and_count(&self, version: Version, record: &mut Record, skip: Option<Skip>) {
        let count = || skip.into_iter().for_each(|skip| self.job.monitor.skipped(skip));
        if matches!(self.job.store, Store::Map(_)) {
            // A write to a shared map takes effect immediately, and the turn may end during the flush.
            count();
            self.save(version, record).await;
        } else if self.save(version, record).await {
            count();
        }
    }

    async fn clock_reaches(&self, time: Millis) {
        while let Some(remaining) = self.job.now().ok().filter(|now| *now < time).map(|now| time - now) {
            sleep(Duration::from_millis(remaining).min(CLOCK_INTERVAL)).await;
        }
    }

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
        self.job.is_holder.set(false);
    }
}

pub(super) async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline.into()).await,
        None => pending().await,
    }
}
