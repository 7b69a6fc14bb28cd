//! The argument and the result of a scheduled job.

use std::fmt::Display;
use std::time::{Instant, SystemTime};

use tokio::sync::watch;

/// A request to stop a job on this replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stop {
    /// The time at which a run in progress is dropped. `None` waits for the run to finish.
    pub(super) deadline: Option<Instant>,
}

pub(super) type StopSignal = watch::Receiver<Option<Stop>>;

/// One run of a scheduled job. Clones can be sent to other tasks and threads.
#[derive(Clone, Debug)]
pub struct Run {
    pub(super) scheduled_for: SystemTime,
    pub(super) attempt: u32,
    pub(super) previous_success: Option<SystemTime>,
    /// Closed when the replica loses the job.
    pub(super) stop: StopSignal,
}

impl Run {
    /// Returns the time of the occurrence. It is the same on every replica and in every retry, so use it as the
    /// idempotency key.
    pub fn scheduled_for(&self) -> SystemTime {
        self.scheduled_for
    }

    /// Returns 1 for the first run of an occurrence, and a higher number after a failure or an interruption.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the [`scheduled_for`](Self::scheduled_for) of the last complete run, on any replica. A job that
    /// processes everything since that time also covers skipped occurrences.
    pub fn previous_success(&self) -> Option<SystemTime> {
        self.previous_success
    }

    /// Returns true once the node is leaving, the job is being stopped, or this replica has lost the job.
    ///
    /// A run that cannot finish soon should then return an error. That does not count as a failure, and the successor
    /// repeats the run. Returning `Ok` or `()` always completes the occurrence.
    pub fn is_stop_requested(&self) -> bool {
        self.stop.borrow().is_some() || self.stop.has_changed().is_err()
    }

    /// Waits until [`is_stop_requested`](Self::is_stop_requested) is true.
    #[doc(alias = "cancelled")]
    pub async fn stop_requested(&self) {
        let _ = self.stop.clone().wait_for(Option::is_some).await;
    }
}

/// The return type of a scheduled job: `()`, or a `Result` whose error makes the run fail.
///
/// Results can be nested, as those of `tokio::time::timeout` and `spawn_blocking` are. An error at any level counts.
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
        // The alternate form includes the causes of an `anyhow::Error`.
        self.map_err(|error| format!("{error:#}"))?.into_result()
    }
}
