//! Calls the application's closure during a [`Turn`], which is a period in which this replica owns the job.
//!
//! The start of a run is saved in the job's record before the call. Its result is kept in memory until the next
//! [`Job::sync`](crate::scheduler::job_state::Job::sync) saves it.

use std::future::pending;

use actix_memberlist::Stopped;
use actix_memberlist::internal::now;
use tokio::sync::{oneshot, watch};

use super::{Turn, Work, deadline_passes};
use crate::scheduler::control::Reply;
use crate::scheduler::monitor::{Failure, log};
use crate::scheduler::plan::Attempt;
use crate::scheduler::record::{Record, RunOutcome};
use crate::scheduler::run::{Run, Stop};
use crate::scheduler::status::JobOutcome;
use crate::scheduler::store::Version;
use crate::scheduler::time::{Millis, display, millis, system_time};
use crate::singleton::node_jobs::NodeSingletons;

/// How a run ended. The strings give the cause, for the log and the job's history.
enum RunEnd {
    Completed,
    Stopped(String),
    Failed(Failure, String),
}

impl RunEnd {
    fn outcome(&self) -> RunOutcome {
        match self {
            Self::Completed => RunOutcome::Completed,
            Self::Stopped(_) => RunOutcome::Interrupted,
            Self::Failed(..) => RunOutcome::Failed,
        }
    }

    fn add_to_history(&self, record: &mut Record, duration: Millis) {
        match self {
            Self::Completed => record.runs.end(JobOutcome::Completed, duration, None),
            Self::Stopped(cause) => record.runs.end(JobOutcome::Interrupted, duration, Some(cause)),
            Self::Failed(_, error) => record.runs.end(JobOutcome::Failed, duration, Some(error)),
        }
    }
}

/// The arguments of one call of the job.
struct Call {
    scheduled_for: Millis,
    /// `None` for a manual run.
    attempt: Option<u32>,
    /// The time at which the run is cancelled.
    deadline: Option<Millis>,
}

impl Turn<'_> {
    /// Runs the job for an occurrence of its schedule. With a lease store, no run starts if another replica has
    /// written the record since `version` was read.
    pub(super) async fn run_occurrence(
        &self,
        version: Version,
        mut record: Record,
        planned: Attempt,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        let job = self.job;
        let occurrence = record.start(planned.occurrence, planned.spans_downtime);
        let runner = job.node_id()?;
        record.runner = Some((runner.name().to_owned(), runner.run()));
        record.runs.start(runner.name(), Some(occurrence.time), job.wall_clock()?);
        if !self.save(version, &mut record).await {
            return Ok(());
        }

        job.update_status(&record);
        let scheduled_for = display(occurrence.time);
        let attempt = occurrence.attempts;
        log!(job.monitor, debug, %scheduled_for, attempt, "run of a scheduled job started");

        let began = now();
        let call =
            Call { scheduled_for: occurrence.time, attempt: Some(attempt), deadline: planned.deadline };
        let end = self.call_job(&record, call, work).await;
        let duration = now() - began;

        record.end(end.outcome(), job.wall_clock()?, millis(duration));
        end.add_to_history(&mut record, millis(duration));
        job.unsaved.replace(Some(record));

        match end {
            RunEnd::Completed => {
                self.failures.set(0);
                log!(job.monitor, debug, %scheduled_for, attempt, ?duration, "run of a scheduled job completed");
            }
            RunEnd::Stopped(cause) => {
                log!(job.monitor, info, %scheduled_for, cause, "run of a scheduled job was stopped and will be repeated");
            }
            RunEnd::Failed(failure, error) => {
                self.failures.update(|failures| failures.saturating_add(1));
                job.monitor.run_failed(occurrence, failure, &error);
            }
        }
        Ok(())
    }

    /// Runs the job at an operator's request. Only the history of the record changes.
    pub(super) async fn run_manually(
        &self,
        version: Version,
        mut record: Record,
        responder: oneshot::Sender<Reply>,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        let job = self.job;
        let started = job.wall_clock()?;
        let runner = job.node_id()?;
        record.runs.start(runner.name(), None, started);
        if !self.save(version, &mut record).await {
            return Ok(());
        }
        job.update_status(&record);

        let began = now();
        // The response precedes the run, because a run must not start once the sender has given up.
        let is_sender_waiting = self.respond_with_status(responder)?;
        let end = if is_sender_waiting {
            log!(job.monitor, info, "manual run of a scheduled job started");
            let call = Call { scheduled_for: started, attempt: None, deadline: None };
            self.call_job(&record, call, work).await
        } else {
            RunEnd::Stopped("the command timed out before the run could start".to_owned())
        };
        let duration = now() - began;

        end.add_to_history(&mut record, millis(duration));
        job.unsaved.replace(Some(record));

        match end {
            RunEnd::Completed => {
                log!(job.monitor, info, ?duration, "manual run of a scheduled job completed");
            }
            RunEnd::Stopped(cause) => {
                log!(
                    job.monitor,
                    warn,
                    cause,
                    "manual run of a scheduled job was stopped, and is not repeated"
                );
            }
            RunEnd::Failed(failure, error) => job.monitor.manual_run_failed(failure, &error),
        }
        Ok(())
    }

    /// Calls the application's closure. Meanwhile, forwards stop requests to it, and executes operators' commands.
    async fn call_job(&self, record: &Record, call: Call, work: &mut impl Work) -> RunEnd {
        let _in_progress = NodeSingletons::of(self.mode.registry()).begin_run(&self.job.settings.name);
        // The run gets a channel of its own, which starts with any stop request that the turn already has.
        let stop = watch::Sender::new(*self.stop.borrow());
        let run = Run {
            scheduled_for: system_time(call.scheduled_for),
            attempt: call.attempt.unwrap_or(1),
            is_manual: call.attempt.is_none(),
            previous_success: record.last_success.map(|success| system_time(success.occurrence)),
            stop: stop.subscribe(),
        };

        // This future never completes. It is part of the `select!` only so that it is polled during the run.
        let execute_commands = async {
            // If the node stops, the commands end, but the run continues.
            self.execute_during_run().await;
            pending().await
        };
        tokio::select! {
            biased;
            // The counter also catches a panic, which is the outer error.
            result = self.job.run_counter.run(async { work(run, self.token).await }) => match result {
                Ok(Ok(())) => RunEnd::Completed,
                // After a stop request, an error is not a failure.
                Ok(Err(error)) if stop.borrow().is_some() => RunEnd::Stopped(error),
                Ok(Err(error)) => RunEnd::Failed(Failure::Error, error),
                Err(panic) => RunEnd::Failed(Failure::Panic, panic),
            },
            () = self.forward_stops_to_run(&stop) => RunEnd::Stopped("it did not finish in time".to_owned()),
            () = self.clock_reaches(call.deadline.unwrap_or(Millis::MAX)), if call.deadline.is_some() => {
                let cause = "the retry was cancelled, because the next occurrence is due";
                RunEnd::Failed(Failure::Lost, cause.to_owned())
            }
            never = execute_commands => never,
        }
    }

    /// Forwards stop requests to the running job, and returns when the job must be cancelled. Each run has
    /// its own channel for stop requests. The channel closes when the run ends, which also signals any
    /// threads that the job has started.
    async fn forward_stops_to_run(&self, run_stop: &watch::Sender<Option<Stop>>) {
        let mut turn_stop = self.stop.clone();
        loop {
            let request = *turn_stop.borrow_and_update();
            run_stop.send_replace(request);

            let deadline = request.and_then(|request| request.deadline);
            tokio::select! {
                biased;
                Ok(()) = turn_stop.changed() => {}
                () = deadline_passes(deadline) => return,
            }
        }
    }
}
