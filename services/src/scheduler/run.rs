//! The types that a scheduled job's closure receives and returns.

use std::fmt::Display;
use std::time::{Instant, SystemTime};

use tokio::sync::watch;

/// A request to stop a job on this replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stop {
    /// The time at which the job is cancelled if it is still running. If `None`, the job is allowed to
    /// finish.
    pub(super) deadline: Option<Instant>,
}

pub(super) type StopSignal = watch::Receiver<Option<Stop>>;

/// Information about one execution of a scheduled job, passed to the job's closure. Clones can be sent to
/// other tasks and threads.
#[derive(Clone, Debug)]
pub struct Run {
    pub(super) scheduled_for: SystemTime,
    pub(super) attempt: u32,
    pub(super) is_manual: bool,
    pub(super) previous_success: Option<SystemTime>,
    /// Signals a stop request. The channel is closed when this replica loses ownership of the job.
    pub(super) stop: StopSignal,
}

impl Run {
    /// Returns the time for which this run was scheduled. The time is the same on every replica and in every
    /// retry, so use it as the idempotency key. For a [manual run](Self::is_manual), it is the start of the run.
    pub fn scheduled_for(&self) -> SystemTime {
        self.scheduled_for
    }

    /// Returns whether an operator has requested this run with [`run_job`](crate::Services::run_job).
    pub fn is_manual(&self) -> bool {
        self.is_manual
    }

    /// Returns the attempt number for this occurrence. It starts at 1, and increases each time the job is
    /// restarted after a failure or an interruption.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the [`scheduled_for`](Self::scheduled_for) time of the job's last successful occurrence on
    /// any replica. A job can make up for skipped occurrences by processing all work since that time.
    pub fn previous_success(&self) -> Option<SystemTime> {
        self.previous_success
    }

    /// Returns whether the job should stop. This becomes `true` in these cases:
    ///
    /// - The node is leaving.
    /// - The job is being stopped.
    /// - This replica has lost ownership of the job.
    ///
    /// A job that cannot finish soon should then return an error. That error is not recorded as a failure,
    /// and the next owner runs the occurrence again. Returning `Ok` or `()` always marks the occurrence as
    /// completed.
    ///
    /// A `spawn_blocking` task keeps running even if the job's run is cancelled, and prevents the process
    /// from exiting. To let the task stop early, pass it a clone of the `Run`, and have it check
    /// `is_stop_requested`.
    pub fn is_stop_requested(&self) -> bool {
        // `has_changed` fails if the channel is closed.
        self.stop.borrow().is_some() || self.stop.has_changed().is_err()
    }

    /// Waits until [`is_stop_requested`](Self::is_stop_requested) is true.
    #[doc(alias = "cancelled")]
    pub async fn stop_requested(&self) {
        let _ = self.stop.clone().wait_for(Option::is_some).await;
    }
}

/// The return type of a scheduled job: either `()`, or a `Result` in which `Err` marks the run as failed.
///
/// Results can be nested, like those returned by `tokio::time::timeout` and `spawn_blocking`. An error at any
/// level fails the run.
///
/// If the closure uses `?`, annotate its return type, as in `async move |run| -> anyhow::Result<()> { .. }`.
#[diagnostic::on_unimplemented(
    message = "a scheduled job must return `()` or `Result<(), E>`, but this job returns `{Self}`",
    note = "discard the value of a `Result` with `.map(drop)`"
)]
pub trait JobResult {
    /// Converts the job's return value into success, or an error message for the log.
    ///
    /// # Errors
    /// Returns the error message if the run failed.
    fn into_result(self) -> Result<(), String>;
}

impl JobResult for () {
    fn into_result(self) -> Result<(), String> {
        Ok(())
    }
}

impl<T: JobResult, E: Display> JobResult for Result<T, E> {
    fn into_result(self) -> Result<(), String> {
        match self {
            Ok(nested) => nested.into_result(),
            // The alternate form includes the causes of an `anyhow::Error`.
            Err(error) => Err(format!("{error:#}")),
        }
    }
}
