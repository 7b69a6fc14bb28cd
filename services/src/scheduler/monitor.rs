//! The status, metrics and log lines of a scheduled job.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::{LogCause, LogLimiter, lock, now, schedule_metrics};
use actix_memberlist::metrics::ScheduleMetrics;
use actix_memberlist::{Cluster, NodeId};

use super::builder::JobSettings;
use super::control::JobControl;
use super::obstacles::Obstacles;
use super::plan::{Skip, SkipReason};
use super::record::{Crashes, MAX_CLOCK_SKEW, Occurrence, Record};
use super::schedule::Schedule;
use super::status::{JobRun, JobStatus};
use super::time::{MINUTE, Millis, display, millis, system_time};

/// The bounds on the default allowance, which is the delay before a job is reported as overdue. Twice the
/// duration of the job's last successful run is added after the bounds are applied.
const MIN_ALLOWANCE: Millis = MINUTE;
const MAX_ALLOWANCE: Millis = 15 * MINUTE;

/// The minimum time between two warnings that the job's progress record is unavailable.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(super) enum Failure {
    Error,
    Panic,
    /// The run ended without recording a result, for example because its node crashed.
    Lost,
}

impl Failure {
    fn label(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Panic => "panic",
            Self::Lost => "lost",
        }
    }
}

/// Logs an event with the names of the node and the job.
macro_rules! log {
    ($monitor:expr, $level:ident, $($fields:tt)+) => {
        tracing::$level!(node = %$monitor.node.name(), name = &*$monitor.name, $($fields)+)
    };
}

pub(super) use log;

pub(super) struct Monitor {
    pub(super) node: NodeId,
    pub(super) name: Arc<str>,
    pub(super) control: Arc<JobControl>,
    overdue_after: Option<Duration>,
    crash_retries: u32,
    metrics: Arc<Mutex<ScheduleMetrics>>,
    warnings: LogLimiter,
}

impl Monitor {
    pub(super) fn new(node: &Cluster, settings: &JobSettings) -> Self {
        let metrics = schedule_metrics(node, &settings.name);
        let obstacles = Obstacles::new(settings.name.clone(), metrics.clone());
        let monitor = Self {
            node: node.view().local().id.clone(),
            name: settings.name.clone(),
            control: Arc::new(JobControl::new(node.view().local().name(), obstacles)),
            overdue_after: settings.overdue_after,
            crash_retries: settings.policy.crash_retries,
            metrics,
            warnings: LogLimiter::new(1, WARNING_INTERVAL),
        };

        // Prometheus only sees the increase of a counter that existed before.
        for failure in [Failure::Error, Failure::Panic, Failure::Lost] {
            monitor.metrics().failures.entry(failure.label()).or_default();
        }
        for reason in SkipReason::ALL {
            monitor.metrics().skipped.entry(reason.label()).or_default();
        }
        monitor
    }

    fn metrics(&self) -> MutexGuard<'_, ScheduleMetrics> {
        lock(&self.metrics)
    }

    /// Logs when the job is due next, so that a misread expression shows at the first start.
    pub(super) fn announce(&self, schedule: &Schedule, now: Millis) {
        let next = schedule.describe_next(now);
        log!(self, info, %schedule, next, "job is scheduled");
        if let Some(meaning) = schedule.ambiguity() {
            log!(self, warn, meaning, next, "the job's cron expression is easy to misread");
        }
    }

    /// Updates the job's status and metric gauges from its progress record and its schedule.
    pub(super) fn update_status(&self, record: &Record, schedule: &Schedule, now: Millis) {
        let pause_end = record.pause_end(now);
        let is_paused = now < pause_end;
        // A pause without a limit ends at `Millis::MAX`.
        let has_pause_limit = pause_end < Millis::MAX;
        let paused_until = (is_paused && has_pause_limit).then(|| system_time(pause_end));
        let overdue_at = self.overdue_at(record, schedule, now).map(system_time);
        let next_run = schedule.after(record.handled_until().max(pause_end)).map(system_time);

        let status = JobStatus {
            name: self.name.to_string(),
            schedule: record.schedule.clone(),
            next_run,
            is_paused,
            paused_until,
            runs: record.runs.to_runs(),
            ..JobStatus::default()
        };
        self.control.publish(status, overdue_at);

        // An open pause is one without a limit.
        let open_pause_age = record.pause.map_or(0, |pause| pause.age_if_open(now));
        let mut metrics = self.metrics();
        metrics.is_paused = is_paused;
        metrics.paused_until = paused_until;
        metrics.open_pause = Duration::from_millis(open_pause_age);
        metrics.last_success = record.last_success.map(|success| system_time(success.ended));
        metrics.last_duration = Duration::from_millis(last_success_duration(record));
        metrics.is_crashing = record.crashes.is_some_and(|crashes| self.is_crashing(crashes));
        metrics.next_occurrence = next_run;
        metrics.overdue_at = overdue_at;
    }

    /// Returns the time at which the job becomes overdue, unless it succeeds before. Returns `None` if no
    /// further occurrence is expected to run.
    fn overdue_at(&self, record: &Record, schedule: &Schedule, now: Millis) -> Option<Millis> {
        // A success, a successful manual run and a pause each excuse all earlier occurrences.
        let last_success = record.last_success.map_or(0, |success| success.occurrence);
        let manual_success = match record.runs.manual_success() {
            // A time from a clock that was far ahead would excuse occurrences that are still to come.
            Some(time) if time.saturating_sub(now) <= MAX_CLOCK_SKEW => time,
            _ => 0,
        };
        let excused_until = record.since.max(last_success).max(manual_success).max(record.pause_end(now));
        let first_unexcused = schedule.after(excused_until)?;

        let allowance = match self.overdue_after {
            Some(allowance) => millis(allowance),
            None => default_allowance(record, schedule, first_unexcused),
        };
        Some(first_unexcused.saturating_add(allowance))
    }

    /// Returns whether the job has crashed repeatedly, or more often than its retries allow.
    fn is_crashing(&self, crashes: Crashes) -> bool {
        let has_crashed_repeatedly = crashes.runs > 1 || crashes.occurrences > 1;
        has_crashed_repeatedly || crashes.runs > self.crash_retries
    }

    /// Resets the gauges that would otherwise raise alerts after the job has been unscheduled.
    pub(super) fn clear(&self) {
        let mut metrics = self.metrics();
        metrics.next_occurrence = None;
        metrics.overdue_at = None;
        metrics.is_record_ahead = false;
        metrics.is_crashing = false;
        metrics.is_paused = false;
        metrics.paused_until = None;
        metrics.open_pause = Duration::ZERO;
    }

    /// Records whether `record` is far ahead of the local clock, and logs a warning when that begins.
    pub(super) fn compare_clock(&self, record: &Record, now: Millis) {
        let is_ahead = record.is_ahead(now);
        let was_ahead = std::mem::replace(&mut self.metrics().is_record_ahead, is_ahead);
        if is_ahead && !was_ahead {
            let record = display(record.handled_until());
            let clock = display(now);
            tracing::warn!(
                name: LogCause::JobRecord.event_name(),
                node = %self.node.name(),
                name = &*self.name,
                %record,
                %clock,
                "the record of a scheduled job is far ahead of this node's clock"
            );
        }
    }

    pub(super) fn run_failed(&self, occurrence: Occurrence, failure: Failure, error: &str) {
        self.count_failure(failure);
        let scheduled_for = display(occurrence.time);
        let attempt = occurrence.attempts;
        log!(self, error, %scheduled_for, attempt, error, "run of a scheduled job failed");
    }

    pub(super) fn manual_run_failed(&self, failure: Failure, error: &str) {
        self.count_failure(failure);
        log!(self, error, error, "manual run of a scheduled job failed, and is not repeated");
    }

    fn count_failure(&self, failure: Failure) {
        *self.metrics().failures.entry(failure.label()).or_default() += 1;
    }

    /// Reports the manual runs among `lost_runs`. A lost scheduled run is reported separately, when the failure
    /// of its occurrence is recorded.
    pub(super) fn runs_lost(&self, lost_runs: &[JobRun]) {
        for run in lost_runs.iter().filter(|run| run.scheduled_for.is_none()) {
            self.manual_run_failed(Failure::Lost, &format!("{} crashed or lost the job", run.node));
        }
    }

    pub(super) fn occurrences_skipped(&self, Skip { reason, count, first, last }: Skip) {
        const MESSAGE: &str = "occurrences of a scheduled job were skipped";
        *self.metrics().skipped.entry(reason.label()).or_default() += count;

        let first = display(first);
        let last = display(last);
        match reason {
            SkipReason::Paused => {
                log!(self, info, count, %first, %last, "occurrences of a paused job were skipped");
            }
            // This is not a warning, because a service may have been scaled to zero on purpose.
            SkipReason::Downtime => {
                log!(self, info, reason = reason.label(), count, %first, %last, "{MESSAGE}");
            }
            SkipReason::Overrun | SkipReason::Failures | SkipReason::Crashes => {
                log!(self, warn, reason = reason.label(), count, %first, %last, "{MESSAGE}");
            }
        }
    }

    pub(super) fn store_succeeded(&self) {
        self.control.obstacles().is_record_failing = false;
    }

    pub(super) fn store_failed(&self, error: &str) {
        self.control.obstacles().is_record_failing = true;
        if self.warnings.allow("store", now()).is_some() {
            log!(self, warn, error, "cannot read or write the record of a scheduled job, so no run starts");
        }
    }
}

/// Returns how long after `occurrence` a job without `overdue_after` becomes overdue.
fn default_allowance(record: &Record, schedule: &Schedule, occurrence: Millis) -> Millis {
    let period = schedule.after(occurrence).map_or(MAX_ALLOWANCE, |next| next - occurrence);
    let time_for_run = last_success_duration(record).saturating_mul(2);
    period.clamp(MIN_ALLOWANCE, MAX_ALLOWANCE).saturating_add(time_for_run)
}

fn last_success_duration(record: &Record) -> Millis {
    record.last_success.map_or(0, |success| success.duration)
}
