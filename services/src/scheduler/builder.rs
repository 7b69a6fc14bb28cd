//! The builder for scheduled jobs.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::{ArbiterHandle, System};
use actix_memberlist::internal::is_clock_paused;
use actix_memberlist::{MapOptions, Stopped};

use super::candidate::Mode;
use super::error::JobError;
use super::plan::Policy;
use super::run::{JobResult, Run};
use super::schedule::Schedule;
use super::store::{MAX_JOB_NAME, MapStore, RowStore, Store};
use super::task::{self, ScheduledJob};
use super::thread::{CallerRuntime, call_on};
use super::time::{Millis, millis};
use crate::keyed::{Fenced, FencingToken};
use crate::registry::entry::check_name;
use crate::registry::shared::Registry;
use crate::services::Services;
use crate::singleton::node_jobs::NodeSingletons;

const DEFAULT_POLICY: Policy =
    Policy { retries: 10, crash_retries: 1, catch_up: 1, catch_up_within: Millis::MAX };

/// The maximum value of `catch_up`. It limits how many occurrences the scheduler examines each time it plans
/// the next step.
const MAX_CATCH_UP: u32 = 1000;

/// The maximum number of characters that an error quotes from an invalid name.
const MAX_QUOTED_NAME: usize = 2 * MAX_JOB_NAME;

/// The settings of a scheduled job, excluding the storage options.
#[derive(Debug)]
pub(super) struct JobSettings {
    pub(super) name: Arc<str>,
    pub(super) schedule: Schedule,
    pub(super) policy: Policy,
    pub(super) overdue_after: Option<Duration>,
}

impl JobSettings {
    fn check(&self) -> Result<(), JobError> {
        if self.name.len() > MAX_JOB_NAME || check_name(&self.name).is_err() {
            let quoted_name = self.name.chars().take(MAX_QUOTED_NAME).collect();
            return Err(JobError::Name(quoted_name));
        }
        Ok(self.schedule.check()?)
    }
}

/// Returns the arbiter for `start_on_thread`, or `None` for the current thread.
fn job_thread(registry: &Registry) -> Result<Option<ArbiterHandle>, JobError> {
    let node = registry.node.upgrade().ok_or(Stopped)?;
    // Another thread would not share a paused clock.
    if is_clock_paused(&node) {
        return Ok(None);
    }

    match NodeSingletons::of(registry).arbiter(&node) {
        Ok(arbiter) => Ok(Some(arbiter)),
        Err(error) => Err(JobError::Thread(error.to_string())),
    }
}

fn check_actix_system() -> Result<(), JobError> {
    if System::is_registered() { Ok(()) } else { Err(JobError::NoActixSystem) }
}

/// A builder that configures and starts a scheduled job. Created by [`Services::schedule`] or
/// [`Fenced::schedule`].
///
/// Without a lease store, each write of the job's record costs one request per replica. In a large cluster, a
/// job that runs frequently should therefore use a lease store, or be scheduled on only a few replicas.
///
/// Several jobs may run on the same replica. The newest replica is preferred for taking over, so a rolling
/// deploy usually moves the job only once or twice.
///
/// A job's name is limited to 55 bytes. Each job without a lease store uses one of the node's 256 shared maps.
///
/// Jobs run on eligible replicas. A replica that is drained or begins its shutdown finishes its current run, and
/// then gives up the job if a better replica can take over. A run that the shutdown cancels is repeated, which does
/// not count as a retry.
///
/// Failures and skipped occurrences are logged and counted only by the replica that runs the job. If that replica
/// crashes while it records a skipped occurrence, the skip can be counted twice. With a lease store, that skip can
/// go uncounted instead.
///
/// Each replica logs a job's next occurrence when it schedules the job. Check that line if you copied the
/// expression from another scheduler.
#[must_use = "the job is not scheduled until `start` is awaited"]
pub struct ScheduleBuilder<S> {
    services: S,
    settings: JobSettings,
    progress_file: Option<PathBuf>,
    progress_options: Option<MapOptions>,
}

impl<S> fmt::Debug for ScheduleBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ScheduleBuilder").field(&self.settings).finish()
    }
}

impl Services {
    /// Schedules a job. Each occurrence runs on one of the replicas that make this call. A new job waits for
    /// its next occurrence.
    ///
    /// This is the usual way to run periodic work on one node. For continuous work, use
    /// [`while_claimed`](Services::while_claimed).
    ///
    /// Execution is at least once: a run is retried if it fails, or if a crash or a deploy interrupts it.
    /// Each side of a partition may run the job, which [`Fenced::schedule`] prevents. The
    /// [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/guarantees.md) lists
    /// all guarantees.
    ///
    /// ```
    /// # use actix_memberlist_services::{Schedule, Services};
    /// # async fn bill(_: std::time::SystemTime) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(services: Services) -> Result<(), Box<dyn std::error::Error>> {
    /// let nightly = Schedule::cron("0 3 * * *")?.in_zone("Europe/Berlin")?;
    /// let job = services.schedule("billing", nightly).start(async |run| bill(run.scheduled_for()).await).await?;
    /// job.detach();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Partitions
    ///
    /// `services.by_majority().schedule(..)` runs the job only where a majority of the members is reachable.
    /// The job then stops on the minority side once that side has detected the partition.
    ///
    /// # Changing a job
    ///
    /// When a replica of a release with another schedule takes over the job, it first runs any occurrences
    /// that are due under the old schedule. The new schedule then takes effect.
    /// For example, if a deploy at noon moves a job from 03:00 to 04:00, no extra run takes place.
    ///
    /// Deploy the following changes only in the interval between two occurrences of the job:
    ///
    /// - **Replacing a `while_claimed` loop with a scheduled job of the same name.** The loop and the job
    ///   claim the same name, and both wait for the node to join the cluster. The job therefore never runs
    ///   concurrently with the loop of the older release. However, the job cannot know which occurrences the
    ///   loop has already run.
    /// - **Renaming the job, or adding or removing its lease store.** Each of these changes creates a new
    ///   job, which runs independently of the old job.
    #[doc(alias = "cron", alias = "periodic", alias = "scheduler")]
    pub fn schedule(&self, name: &str, schedule: Schedule) -> ScheduleBuilder<Self> {
        ScheduleBuilder::new(self.clone(), name, schedule)
    }
}

impl Fenced {
    /// Schedules a job like [`Services::schedule`], but stores the job's progress in the lease store. This
    /// adds three guarantees:
    ///
    /// - The job runs on only one replica, even during a partition.
    /// - The job's progress survives a shutdown of all replicas.
    /// - Each execution receives a fencing token.
    ///
    /// ```
    /// # use actix_memberlist_services::{MemoryLeaseStore, Schedule, Services, FencingToken};
    /// # async fn bill(_: std::time::SystemTime, _: FencingToken) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(services: Services, lease_store: MemoryLeaseStore) -> Result<(), Box<dyn std::error::Error>> {
    /// services
    ///     .fenced(lease_store)
    ///     .schedule("billing", Schedule::cron("@daily")?)
    ///     .start(async |run, token| bill(run.scheduled_for(), token).await)
    ///     .await?
    ///     .detach();
    /// # Ok(())
    /// # }
    /// ```
    pub fn schedule(&self, name: &str, schedule: Schedule) -> ScheduleBuilder<Self> {
        ScheduleBuilder::new(self.clone(), name, schedule)
    }
}

impl<S> ScheduleBuilder<S> {
    fn new(services: S, name: &str, schedule: Schedule) -> Self {
        let settings =
            JobSettings { name: name.into(), schedule, policy: DEFAULT_POLICY, overdue_after: None };
        Self { services, settings, progress_file: None, progress_options: None }
    }

    /// Sets the maximum number of retries for an occurrence after an error, a panic or a crash. The default
    /// is 10. Crashes have a [lower limit](Self::crash_retries) as well.
    ///
    /// The first retry is delayed by one second, or by a tenth of the schedule's period if that is shorter.
    /// The delay then doubles with each retry, up to five minutes, so ten retries last about 14 minutes.
    ///
    /// Retries end when the next occurrence is due, and one that is still running is then cancelled. Those of a
    /// [catch-up](Self::catch_up) run end one period after its first attempt instead.
    ///
    /// After two consecutive failures on one replica, another replica takes over the job. The first replica does not
    /// compete for the job again until that occurrence is completed or skipped.
    pub fn retries(mut self, retries: u32) -> Self {
        self.settings.policy.retries = retries;
        self
    }

    /// Sets how often an occurrence is repeated after its process has died during a run. The default is 1,
    /// because the job may have caused the crash, for example by running out of memory.
    ///
    /// After such a crash, no run starts until a second replica is ready, or for one minute.
    ///
    /// A replica that is declared dead because of a pause or a partition counts as crashed too. A lost lease
    /// is an ordinary failure. If the job's period is shorter than the failover after a crash, the
    /// interrupted occurrence is skipped.
    ///
    /// If the last repetition dies too, the occurrence is skipped with the reason `crashes`, and
    /// `memberlist doctor` reports the job. If processes die in two consecutive occurrences, the job pauses for two
    /// minutes. The pause doubles with each further such occurrence, up to an hour.
    pub fn crash_retries(mut self, retries: u32) -> Self {
        self.settings.policy.crash_retries = retries;
        self
    }

    /// Sets how many missed occurrences are run late. Occurrences can be missed during downtime, or while the
    /// job runs longer than its period. The most recent occurrences are run, and earlier ones are skipped.
    /// The default is 1, and the value is capped at 1,000.
    ///
    /// If a standby replica was running, a delay of up to a minute is not treated as downtime. All
    /// occurrences in that time are run.
    ///
    /// That does not apply if the replica that runs them scheduled the job more than 5 s after the delay
    /// began. If the job falls behind its schedule by more than ten periods or one minute, whichever is
    /// longer, occurrences are treated as missed.
    ///
    /// `catch_up(0)` disables catch-up. If more than 10,000 consecutive occurrences of a cron expression are
    /// skipped, the reported number of skipped occurrences is an estimate.
    #[doc(alias = "misfire", alias = "backfill")]
    pub fn catch_up(mut self, occurrences: u32) -> Self {
        self.settings.policy.catch_up = occurrences.min(MAX_CATCH_UP);
        self
    }

    /// Limits [catch-up](Self::catch_up) to the occurrences that were due within `age`. Older missed
    /// occurrences are skipped. By default there is no limit.
    ///
    /// Set this for a job that must not run far too late, such as a monthly job that a release puts back after
    /// some weeks.
    pub fn catch_up_within(mut self, age: Duration) -> Self {
        self.settings.policy.catch_up_within = millis(age);
        self
    }

    /// Sets when the job is reported as overdue. The job is overdue if it has not succeeded within
    /// `allowance` after an occurrence is due. This only affects metrics, alerts and the CLI command
    /// `memberlist doctor`.
    ///
    /// The default is the sum of two durations:
    ///
    /// - The schedule's period, clamped to between 1 and 15 minutes.
    /// - Twice the duration of the last successful run.
    ///
    /// Set this if the job's first run takes longer than the first of these durations.
    ///
    /// Even if no occurrence is due, `memberlist doctor` and `memberlist status` report that a job cannot run in
    /// these cases:
    ///
    /// - The job has had no owner for 10 s.
    /// - Other code has blocked the owner's thread for 5 s.
    /// - A replica cannot read or write the job's record, or its calls of the lease store fail.
    pub fn overdue_after(mut self, allowance: Duration) -> Self {
        self.settings.overdue_after = Some(allowance);
        self
    }
}

impl ScheduleBuilder<Services> {
    /// Stores the job's progress record in a file, so that it survives a shutdown of all replicas. The
    /// directory must exist, and each replica needs its own file for each job.
    ///
    /// Without a file, the last replica to leave reports the lost record in `LeaveReport::lost_maps`.
    ///
    /// After all replicas have stopped, the saved record of some replicas may be out of date. If such a
    /// replica starts alone, it repeats the latest occurrence, and follows the last pause or resume that it
    /// knows. When its peers return, the later command wins. A replica that starts during a partition with an
    /// outdated progress file also counts the occurrences since then as skipped, even if its peers have run
    /// them.
    ///
    /// An owner that cannot save its progress file, for example on a full disk, passes the job on. If no
    /// replica can save its file, the job keeps running on one of them.
    #[doc(alias = "persist")]
    pub fn progress_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.progress_file = Some(path.into());
        self
    }

    /// Sets the options of the shared map that stores the job's progress record. Tests in virtual time use
    /// this with `MapOptions::persist_in_memory`. Do not set a TTL, because the record would expire. A
    /// [`progress_file`](Self::progress_file) replaces any file in these options.
    pub fn progress_options(mut self, options: MapOptions) -> Self {
        self.progress_options = Some(options);
        self
    }

    /// Starts the schedule on this replica. The job runs on the calling thread, so move blocking work to
    /// `spawn_blocking`.
    ///
    /// With a [progress file](Self::progress_file) or [options](Self::progress_options), this opens the job's
    /// record, and waits up to ten seconds for the node to join the cluster. Otherwise it returns
    /// immediately.
    ///
    /// If other code blocks the owner's thread for 30 s, another replica takes over. A run in progress may be
    /// waiting for that code, so it moves only if you drain the owner. It then counts as failed, and does not
    /// continue on the blocked replica. With a lease store, the job moves when its lease expires. A replica
    /// whose thread is blocked takes over no job.
    ///
    /// If the job's own code blocks its thread, no other replica takes over without a lease store, because the runs
    /// would overlap.
    ///
    /// # Errors
    /// Returns a [`JobError`] in these cases:
    ///
    /// - The name or the interval is invalid.
    /// - This node already schedules a job with this name.
    /// - This node already schedules 200 jobs.
    /// - The progress file is damaged, locked or not writable.
    /// - The thread has no actix system. Use [`start_on_thread`](Self::start_on_thread) there.
    /// - The node has stopped.
    ///
    /// # Panics
    /// In an actix system, panics if called from a `tokio::spawn` task, as `actix::spawn` does.
    pub async fn start<R: JobResult>(
        self,
        job: impl AsyncFnMut(Run) -> R + 'static,
    ) -> Result<ScheduledJob, JobError> {
        check_actix_system()?;
        self.open_progress_if_configured().await?;
        self.spawn(job)
    }

    /// Works like [`start`](Self::start), but in any runtime. Use this on plain tokio.
    ///
    /// The job runs on a thread that it shares with the node's other such jobs. Its timers, sockets and spawned
    /// tasks belong to the caller's runtime, so the job can use that runtime's database pool. If the clock is
    /// paused, as in a `TestCluster`, the job runs on the current thread, which then needs an actix system.
    ///
    /// # Errors
    /// Returns the errors of [`start`](Self::start), or [`JobError::Thread`].
    #[doc(alias = "tokio", alias = "axum")]
    pub async fn start_on_thread<R: JobResult>(
        self,
        mut job: impl AsyncFnMut(Run) -> R + Send + 'static,
    ) -> Result<ScheduledJob, JobError> {
        self.open_progress_if_configured().await?;
        let thread = job_thread(&self.services.registry)?;

        let runtime = CallerRuntime::current();
        let job_in_runtime = async move |run| {
            // The `async` block defers the call of `job` until the caller's runtime has been entered.
            let boxed_run = async { Box::pin(job(run)).await };
            runtime.run(boxed_run).await
        };
        call_on(thread, move || self.spawn(job_in_runtime)).await?
    }

    /// Works like [`start_on_thread`](Self::start_on_thread), with the guarantees of [`Fenced::schedule`].
    ///
    /// A [`Fenced`] cannot move between threads, so the function `fenced` creates it on the job's thread. The lease
    /// store holds the job's progress, and a progress file is not used.
    ///
    /// ```
    /// # use actix_memberlist_services::prelude::*;
    /// # async fn example(services: Services, lease_store: MemoryLeaseStore) -> Result<(), Box<dyn std::error::Error>> {
    /// let job = async |_run, token: FencingToken| println!("billing with the token {token:?}");
    /// let billing = services.schedule("billing", Schedule::cron("@daily")?);
    /// billing.start_fenced_on_thread(|services| services.fenced(lease_store), job).await?.detach();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`start_on_thread`](Self::start_on_thread).
    pub async fn start_fenced_on_thread<R: JobResult>(
        self,
        fenced: impl FnOnce(&Services) -> Fenced + Send + 'static,
        mut job: impl AsyncFnMut(Run, FencingToken) -> R + Send + 'static,
    ) -> Result<ScheduledJob, JobError> {
        let thread = job_thread(&self.services.registry)?;

        let runtime = CallerRuntime::current();
        let job_in_runtime = async move |run, token| {
            // The `async` block defers the call of `job` until the caller's runtime has been entered.
            let boxed_run = async { Box::pin(job(run, token)).await };
            runtime.run(boxed_run).await
        };

        let Self { services, settings, .. } = self;
        let start = move || {
            let builder = ScheduleBuilder {
                services: fenced(&services),
                settings,
                progress_file: None,
                progress_options: None,
            };
            builder.spawn(job_in_runtime)
        };
        call_on(thread, start).await?
    }

    async fn open_progress_if_configured(&self) -> Result<(), JobError> {
        if self.progress_file.is_none() && self.progress_options.is_none() {
            return Ok(());
        }

        // A job that cannot be scheduled must not leave its file open.
        task::check_available(&self.services.registry, &self.settings.name)?;
        self.settings.check()?;
        self.progress_store().open().await.map_err(JobError::Record)?;
        Ok(())
    }

    fn progress_store(&self) -> MapStore {
        // No request needs a job's record, so a record that cannot be synced must not keep the replica unready.
        let mut options =
            self.progress_options.clone().unwrap_or_else(|| MapOptions::new().without_readiness_check());
        if let Some(path) = &self.progress_file {
            options = options.persist(path);
        }
        MapStore::new(&self.services.registry, &self.settings.name, options)
    }

    fn spawn<R: JobResult>(
        self,
        mut job: impl AsyncFnMut(Run) -> R + 'static,
    ) -> Result<ScheduledJob, JobError> {
        self.settings.check()?;
        check_actix_system()?;

        let store = Store::Map(self.progress_store());
        task::start(self.settings, Mode::Claim(self.services), store, async move |run, _token| {
            // Without the box, the layers around the job would multiply its size and overflow the stack.
            Box::pin(job(run)).await.into_result()
        })
    }
}

impl ScheduleBuilder<Fenced> {
    /// Starts the schedule on this replica, and returns immediately. While the lease store is unavailable, no
    /// run starts, and the log gives the reason.
    ///
    /// The job runs on the calling thread. Move blocking work to `spawn_blocking`, because a blocked thread
    /// loses its lease.
    ///
    /// # Errors
    /// Returns a [`JobError`] in these cases:
    ///
    /// - The name or the interval is invalid.
    /// - This node already schedules a job with this name.
    /// - This node already schedules 200 jobs.
    /// - The thread has no actix system. Use [`ScheduleBuilder::start_fenced_on_thread`] there.
    /// - The node has stopped.
    ///
    /// # Panics
    /// In an actix system, panics if called from a `tokio::spawn` task, as `actix::spawn` does.
    pub async fn start<R: JobResult>(
        self,
        job: impl AsyncFnMut(Run, FencingToken) -> R + 'static,
    ) -> Result<ScheduledJob, JobError> {
        self.spawn(job)
    }

    fn spawn<R: JobResult>(
        self,
        mut job: impl AsyncFnMut(Run, FencingToken) -> R + 'static,
    ) -> Result<ScheduledJob, JobError> {
        self.settings.check()?;
        check_actix_system()?;

        let fencing = self.services.fencing.clone();
        let store = Store::Row(RowStore::new(fencing, &self.settings.name));
        task::start(self.settings, Mode::Lease(self.services), store, async move |run, token| {
            let token = token.ok_or("the run has no fencing token")?;
            Box::pin(job(run, token)).await.into_result()
        })
    }
}
