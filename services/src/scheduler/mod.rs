//! Scheduled jobs, which run on one replica for each occurrence of a [`Schedule`](crate::Schedule).
//!
//! A job combines two existing mechanisms. A claim, as in `while_claimed`, selects the replica that runs the job. A
//! shared map or a row of the lease store stores the job's progress, which is called its *record*. An *occurrence* is a
//! time at which the job is due. A *turn* is an uninterrupted period in which one replica owns the job.
//!
//! ```text
//!  task:    stand by ──► claim ──► turn ──► resign          ends with a leave, a stop, a lost claim,
//!                                   │                       a better replica or repeated failures
//!  turn:    fetch all copies ──► load the record ──► plan ──► wait
//!                                   ▲                  ├────► save a skip, a failure or a new schedule
//!                                   └──────────────────┴────► save the start, run the job, save the result
//! ```
//!
//! `record` and `plan` contain the scheduling rules, without I/O or a clock. `turn` applies those rules while
//! this replica holds the claim, and `task` supervises the job from its start to its end. An operator's command
//! travels from `commands` through `control` to the turn of the job's owner.

mod builder;
mod candidate;
mod commands;
mod control;
mod error;
mod history;
mod job_state;
mod monitor;
mod obstacles;
mod pause;
mod plan;
mod record;
#[cfg(test)]
pub(crate) mod released;
mod run;
mod schedule;
mod status;
mod store;
mod task;
mod thread;
mod time;
mod turn;

pub use self::builder::ScheduleBuilder;
pub use self::commands::JobCommandError;
pub(crate) use self::control::JobControls;
pub use self::error::JobError;
pub use self::run::{JobResult, Run};
pub use self::schedule::{Schedule, ScheduleError};
pub use self::status::{JobOutcome, JobRun, JobStatus};
pub use self::task::ScheduledJob;
