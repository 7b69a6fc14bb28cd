//! Calls the job. The start of a run is saved before the call. Its result is kept in memory until the next
//! [`Job::sync`](crate::scheduler::job_state::Job::sync) saves it.

use std::future::pending;

use actix_memberlist::Stopped;
use actix_memberlist::internal::now;
use tokio::sync::{oneshot, watch};

use super::{Turn, Work, until};
use crate::scheduler::control::Reply;
use crate::scheduler::monitor::{Failure, log};
use crate::scheduler::plan::Attempt;
use crate::scheduler::record::{Record, RunOutcome};
use crate::scheduler::run::{Run, Stop};
use crate::scheduler::status::JobOutcome;
use crate::scheduler::store::Version;
use crate::scheduler::time::{Millis, display, millis, system_time};
use crate::singleton::node_jobs::NodeJobs;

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
    time: Millis,
    /// `None` for a manual run.
    attempt: Option<u32>,
    deadline: Option<Millis>,
}

impl Turn<'_> {
    /// Runs the job for an occurrence.
    pub(super) async fn attempt(
        &self,
        version: Version,
        mut record: Record,
        Attempt { occurrence: time, deadline, spans_downtime }: Attempt,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        let job = self.job;
        let (occurrence, runner) =
            (record.start(time, spans_downtime), job.running_node()?.view().local().id.clone());
        record.runner = Some((runner.name().to_owned(), runner.run()));
        record.runs.start(runner.name(), Some(time), job.now()?);
        if !self.save(version, &mut record).await {
            return Ok(());
        }
        job.show(&record);
        let (scheduled_for, attempt) = (display(time), occurrence.attempts);
        log!(job.monitor, debug, %scheduled_for, attempt, "run of a scheduled job started");

        let began = now();
        let end = self.call(&record, Call { time, attempt: Some(attempt), deadline }, work).await;
        let duration = now() - began;
        record.end(end.outcome(), job.now()?, millis(duration));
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
                job.monitor.failed(occurrence, failure, &error);
            }
        }
        Ok(())
    }

    /// Runs the job at an operator's request. Only the history of the record changes.
    pub(super) async fn run_manually(
        &self,
        version: Version,
        mut record: Record,
        reply: oneshot::Sender<Reply>,
        work: &mut impl Work,
    ) -> Result<(), Stopped> {
        let (job, time) = (self.job, self.job.now()?);
        record.runs.start(job.running_node()?.view().local().name(), None, time);
        if !self.save(version, &mut record).await {
            return Ok(());
        }
        job.show(&record);
        let began = now();
        let end = if self.report_done(reply)? {
            log!(job.monitor, info, "manual run of a scheduled job started");
            self.call(&record, Call { time, attempt: None, deadline: None }, work).await
        } else {
            RunEnd::Stopped("the command timed out before the run could start".to_owned())
        };
        let duration = now() - began;
        end.add_to_history(&mut record, millis(duration));
        job.unsaved.replace(Some(record));
        match end {
            RunEnd::Completed => {
                log!(job.monitor, info, ?duration, "manual run of a scheduled job completed")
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

    async fn call(
        &self,
        record: &Record,
        Call { time, attempt, deadline }: Call,
        work: &mut impl Work,
    ) -> RunEnd {
        let _in_progress = NodeJobs::of(self.mode.inner()).begin_run(&self.job.settings.name);
        let stop = watch::Sender::new(*self.stop.borrow());
        let run = Run {
            scheduled_for: system_time(time),
            attempt: attempt.unwrap_or(1),
            is_manual: attempt.is_none(),
            previous_success: record.last_success.map(|success| system_time(success.occurrence)),
            stop: stop.subscribe(),
        };
        let orders = async {
            self.execute_during_run().await;
            pending().await
        };
        tokio::select! {
            biased;
            result = self.job.runs.run(async { work(run, self.token).await }) => match result {
                Ok(Ok(())) => RunEnd::Completed,
                Ok(Err(error)) if stop.borrow().is_some() => RunEnd::Stopped(error),
                Ok(Err(error)) => RunEnd::Failed(Failure::Error, error),
                Err(panic) => RunEnd::Failed(Failure::Panic, panic),
            },
            () = self.pass_on_stop(&stop) => RunEnd::Stopped("it did not finish in time".to_owned()),
            () = self.clock_reaches(deadline.unwrap_or(Millis::MAX)), if deadline.is_some() => {
                RunEnd::Failed(Failure::Lost, "the retry was cancelled, because the next occurrence is due".to_owned())
            }
            never = orders => never,
        }
    }

    /// Forwards stop requests to the running job, and returns when the job must be cancelled. Each run has
    /// its own channel for stop requests. The channel closes when the run ends, which also signals any
    /// threads that the job has started.
    async fn pass_on_stop(&self, run: &watch::Sender<Option<Stop>>) {
        let mut signal = self.stop.clone();
        loop {
            let stop = *signal.borrow_and_update();
            run.send_replace(stop);
            let deadline = stop.and_then(|stop| stop.deadline);
            tokio::select! {
                biased;
                Ok(()) = signal.changed() => {}
                () = until(deadline) => return,
            }
        }
    }
}
