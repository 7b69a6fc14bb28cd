//! Executes the commands of operators. A turn does so only while it waits or runs the job, so that it never writes
//! the record from two places concurrently.

use std::future::{pending, poll_fn};

use actix_memberlist::Stopped;
use tokio::sync::oneshot;

use super::{Turn, Work};
use crate::scheduler::control::{Command, Order, Reply};
use crate::scheduler::monitor::log;
use crate::scheduler::pause::{End, Pause};
use crate::scheduler::record::Record;
use crate::scheduler::store::Version;
use crate::scheduler::time::{display, millis};

impl Turn<'_> {
    /// Waits for a command. A manual run is dropped if its sender no longer waits for the reply.
    pub(super) async fn next_order(&self) -> Order {
        while let Some(order) = poll_fn(|cx| self.orders.borrow_mut().poll_recv(cx)).await {
            if order.command != Command::Run || !order.reply.is_closed() {
                return order;
            }
        }
        pending().await
    }

    /// Executes a command that is already waiting when a run is due. Returns whether there was one. A job that is
    /// always due and blocks its thread could not be paused otherwise.
    pub(super) async fn execute_before_run(&self) -> Result<bool, Stopped> {
        let Ok(order) = self.orders.borrow_mut().try_recv() else { return Ok(false) };
        self.execute_without_run(order).await.map(|()| true)
    }

    async fn execute_without_run(&self, order: Order) -> Result<(), Stopped> {
        if order.command != Command::Run {
            return self.change_pause(order).await;
        }
        let _ = order.reply.send(Reply::Running);
        Ok(())
    }

    /// Executes a command between two runs. If the reply is dropped, the sender repeats the command.
    pub(super) async fn execute(&self, order: Order, work: &mut impl Work) -> Result<(), Stopped> {
        if order.command != Command::Run {
            return self.change_pause(order).await;
        }
        match self.load_own().await {
            Some((version, record)) => self.run_manually(version, record, order.reply, work).await,
            None => Ok(()),
        }
    }

    /// Executes commands during a run, until the node stops.
    pub(super) async fn execute_during_run(&self) -> Stopped {
        loop {
            if let Err(stopped) = self.execute_without_run(self.next_order().await).await {
                return stopped;
            }
        }
    }

    /// Returns the current record, unless it is unavailable or belongs to a later owner.
    async fn load_own(&self) -> Option<(Version, Record)> {
        let (version, record) = self.job.sync().await?;
        Some((version, record.filter(|record| record.token <= self.token)?))
    }

    async fn change_pause(&self, Order { command, reply }: Order) -> Result<(), Stopped> {
        let Some((version, mut record)) = self.load_own().await else { return Ok(()) };
        let (job, now) = (self.job, self.job.now()?);
        let end = match command {
            Command::Pause(Some(duration)) => End::Planned(now.saturating_add(millis(duration))),
            Command::Pause(None) => End::Open,
            _ => End::Resumed(now.min(record.pause_end(now))),
        };
        record.pause = Some(Pause::after(record.pause, end, now));
        if !self.save(version, &mut record).await {
            return Ok(());
        }
        job.show(&record);
        match end {
            End::Resumed(_) => log!(job.monitor, info, "scheduled job was resumed"),
            End::Planned(time) => {
                let until = display(time);
                log!(job.monitor, info, %until, "scheduled job was paused");
            }
            End::Open => log!(job.monitor, info, "scheduled job was paused"),
        }
        match job.store.confirm().await {
            Ok(()) => _ = self.report_done(reply)?,
            Err(why) => drop(reply.send(Reply::Unconfirmed(why))),
        }
        Ok(())
    }

    /// Replies with the job's status. Returns whether the sender of the command was still waiting.
    pub(super) fn report_done(&self, reply: oneshot::Sender<Reply>) -> Result<bool, Stopped> {
        let status = self.job.monitor.control.status(self.job.running_node()?.now());
        Ok(reply.send(Reply::Done(status)).is_ok())
    }
}
