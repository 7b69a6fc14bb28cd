//! The error of scheduling a job, and the limit that it reports.

use actix_memberlist::{ShareError, Stopped};

use super::schedule::ScheduleError;
use super::store::MAX_JOB_NAME;

/// The maximum number of scheduled jobs per node. A node has 256 metric names and 256 shared maps, and each
/// job uses one of each. The limit leaves some for the application.
pub(super) const MAX_JOBS: usize = 200;

/// The reason why a job could not be scheduled.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// The job's name is invalid.
    #[error("invalid job name {0:?}: use 1 to {MAX_JOB_NAME} bytes, without `*` or control characters")]
    Name(String),
    /// This node already schedules a job of that name.
    #[error("this node already schedules a job named {0:?}: stop that job first, or choose another name")]
    AlreadyScheduled(String),
    /// This node already schedules the maximum number of jobs.
    #[error(
        "this node already schedules {MAX_JOBS} jobs, the maximum: combine jobs that have the same schedule"
    )]
    TooMany,
    /// The schedule's interval is too short or too long.
    #[error(transparent)]
    Schedule(#[from] ScheduleError),
    /// The shared map that stores the job's progress cannot be opened, for example because its file is
    /// locked.
    #[error("cannot open the job's record: {0}")]
    Record(ShareError),
    /// The calling thread has no actix system.
    #[error(
        "`start` needs an actix system; on plain tokio, use `start_on_thread` or `start_fenced_on_thread`"
    )]
    NoActixSystem,
    /// The thread for `start_on_thread` could not be started. Contains the error of the operating system.
    #[error("cannot start the thread of scheduled jobs: {0}")]
    Thread(String),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

actix_memberlist::internal::debug_as_display!(JobError);
