//! Executes the commands with which operators run, pause and resume a scheduled job.
//!
//! A [`Turn`] is a period in which this replica owns the job. It executes commands only while it waits or runs the
//! job, so that it never writes the job's record from two places concurrently. If a command is dropped without a
//! response, its sender repeats it.

use std::future::{pending, poll_fn};

use actix_memberlist::Stopped;
use tokio::sync::oneshot;

use super::{Turn, Work};
use crate::scheduler::control::{Command, QueuedCommand, Reply};
use crate::scheduler::monitor::log;
use crate::scheduler::pause::{End, Pause};
use crate::scheduler::record::Record;
use crate::scheduler::store::Version;
use crate::scheduler::time::{display, millis};

impl Turn<'_> {
    /// Waits for a command. A manual run is dropped if its sender no longer waits for the response.
    pub(super) async fn next_command(&self) -> QueuedCommand {
        // `poll_fn` avoids holding the borrow across the `await`.
        while let Some(queued) = poll_fn(|cx| self.commands.borrow_mut().poll_recv(cx)).await {
            let is_abandoned_run = queued.command == Command::Run && queued.responder.is_closed();
            if !is_abandoned_run {
                return queued;
            }
        }
        // The queue is closed, so no further command can arrive.
        pending().await
    }

    /// Returns a command that is already waiting, if any.
    pub(super) fn try_next_command(&self) -> Option<QueuedCommand> {
        self.commands.borrow_mut().try_recv().ok()
    }

    /// Executes a command between two runs.
    pub(super) async fn execute(&self, queued: QueuedCommand, work: &mut impl Work) -> Result<(), Stopped> {
        if queued.command != Command::Run {
            return self.pause_or_resume(queued).await;
        }

        let Some((version, record)) = self.load_if_owner().await else { return Ok(()) };
        self.run_manually(version, record, queued.responder, work).await
    }

    /// Executes a command while a run is due or in progress. A manual run is refused.
    pub(super) async fn execute_while_busy(&self, queued: QueuedCommand) -> Result<(), Stopped> {
        if queued.command != Command::Run {
            return self.pause_or_resume(queued).await;
        }

        let _ = queued.responder.send(Reply::Running);
        Ok(())
    }

    /// Executes the commands that arrive during a run, until the node stops.
    pub(super) async fn execute_during_run(&self) -> Stopped {
        loop {
            let queued = self.next_command().await;
            if let Err(stopped) = self.execute_while_busy(queued).await {
                return stopped;
            }
        }
    }

    /// Returns the current record, unless it is unavailable or belongs to a later owner.
    async fn load_if_owner(&self) -> Option<(Version, Record)> {
        let loaded = self.job.sync().await?;
        let record = loaded.record?;
        if record.has_later_token_than(self.token) {
            return None;
        }
        Some((loaded.version, record))
    }

    /// Saves a pause or its end, and responds once the other copies of the record have it. If the record cannot be
    /// loaded or saved, the command is dropped, so that its sender repeats it.
    async fn pause_or_resume(
        &self,
        QueuedCommand { command, responder }: QueuedCommand,
    ) -> Result<(), Stopped> {
        let job = self.job;
        let Some((version, mut record)) = self.load_if_owner().await else { return Ok(()) };

        let now = job.wall_clock()?;
        let end = match command {
            Command::Pause(Some(duration)) => End::Planned(now.saturating_add(millis(duration))),
            Command::Pause(None) => End::Open,
            // The command is `Resume`. A pause that has already ended keeps its end.
            _ => End::Resumed(now.min(record.pause_end(now))),
        };
        record.pause = Some(Pause::after(record.pause, end, now));
        if !self.save(version, &mut record).await {
            return Ok(());
        }

        job.update_status(&record);
        self.log_pause(end);

        match job.store.confirm().await {
            Ok(()) => {
                self.respond_with_status(responder)?;
            }
            Err(reason) => {
                let _ = responder.send(Reply::Unconfirmed(reason));
            }
        }
        Ok(())
    }

    fn log_pause(&self, end: End) {
        let job = self.job;
        match end {
            End::Resumed(_) => log!(job.monitor, info, "scheduled job was resumed"),
            End::Planned(time) => {
                let until = display(time);
                log!(job.monitor, info, %until, "scheduled job was paused");
            }
            End::Open => log!(job.monitor, info, "scheduled job was paused"),
        }
    }

    /// Responds that a command is done. Returns whether the sender of the command was still waiting.
    pub(super) fn respond_with_status(&self, responder: oneshot::Sender<Reply>) -> Result<bool, Stopped> {
        let now = self.job.running_node()?.now();
        let status = self.job.monitor.control.status(now);
        Ok(responder.send(Reply::Done(status)).is_ok())
    }
}
