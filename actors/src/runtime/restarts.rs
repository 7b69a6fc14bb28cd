//! Restarts a node's background tasks and helper actors after a panic.
//!
//! Unlike the node's main actors, these tasks and actors run on various threads and finish at various times,
//! so they are not children of the supervisor. They use the supervisor's backoff but are restarted without
//! limit. Membership works without them, so their panics must not stop the node.

use std::sync::Arc;

use actix::dev::channel::AddressReceiver;
use actix::{Actor, Context, Supervised};
use memberlist_protocol::restart::{PanicHistory, RestartDecision, RestartEscalation, RestartPolicy};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::tasks::SendTask;
use super::{Core, LogLine, log, logs, now};
use crate::metrics::DropReason;
use crate::metrics::actor_names::BACKGROUND;
use crate::public_types::NodeEvent;
use crate::supervisor::{CatchPanic, catch};

/// The panic history and restart backoff of one task or actor.
pub(crate) struct Restarts {
    core: Arc<Core>,
    name: &'static str,
    escalation: RestartEscalation,
    history: PanicHistory,
    panic_count: u32,
}

impl Restarts {
    pub(crate) fn new(core: &Arc<Core>, name: &'static str) -> Self {
        // Always restart, and never escalate to a restart of all actors.
        let policy =
            RestartPolicy { enabled: true, delayed_before_all: u32::MAX, ..core.config.restarts.clone() };
        Self {
            core: core.clone(),
            name,
            escalation: RestartEscalation::new(policy),
            history: PanicHistory::default(),
            panic_count: 0,
        }
    }

    /// Runs a task to completion, restarting it after each panic. Any state that must survive a panic has to
    /// be captured by the closure.
    pub(crate) async fn run_task(mut self, mut task: impl AsyncFnMut()) {
        while let Err(panic) = CatchPanic(Box::pin(task())).await {
            self.report_and_wait(panic).await;
        }
    }

    /// Spawns [`run_task`](Self::run_task) on the current arbiter.
    #[expect(clippy::disallowed_methods, reason = "the task catches and reports its panics")]
    pub(crate) fn spawn_task(self, task: impl AsyncFnMut() + 'static) {
        actix_rt::spawn(self.run_task(task));
    }

    /// Like [`run_task`](Self::run_task), but the returned future is `Send`.
    pub(crate) async fn run_send_task(mut self, start: impl Fn() -> SendTask + Send) {
        loop {
            let task = CatchPanic(start());
            let Err(panic) = task.await else { return };
            self.report_and_wait(panic).await;
        }
    }

    /// Runs an actor until its last address is dropped. After a panic, the same actor instance continues with
    /// the next message.
    pub(crate) async fn run_actor<A>(mut self, actor: A, mailbox: AddressReceiver<A>)
    where
        A: Actor<Context = Context<A>> + Supervised,
    {
        let mut context = Context::with_receiver(mailbox).into_future(actor);
        while let Err(panic) = CatchPanic(&mut context).await {
            self.report_and_wait(panic).await;
            // This drops the actor's futures, which may panic again.
            let _ = catch(|| context.restart());
        }
    }

    /// Spawns [`run_actor`](Self::run_actor) on the current arbiter.
    #[expect(clippy::disallowed_methods, reason = "the task catches and reports its panics")]
    pub(crate) fn spawn_actor<A>(self, actor: A, mailbox: AddressReceiver<A>)
    where
        A: Actor<Context = Context<A>> + Supervised,
    {
        actix_rt::spawn(self.run_actor(actor, mailbox));
    }

    async fn report_and_wait(&mut self, panic: String) {
        self.panic_count = self.panic_count.saturating_add(1);
        self.report(panic);

        match self.escalation.panicked(&mut self.history, now()) {
            RestartDecision::After(backoff) => sleep(backoff).await,
            _ => yield_now().await,
        }
    }

    /// Counts, logs and publishes a panic.
    fn report(&self, panic: String) {
        let core = &self.core;
        core.counters.restarted(BACKGROUND);
        core.counters.count_drop(DropReason::Panicked);

        // The panic may have come from the application's log subscriber.
        let _ = catch(|| {
            let panic = logs::text(&panic);
            log!(
                core, LogLine::Panicked(self.name), error, task = self.name, %panic, nth = self.panic_count,
                "background task panicked; restarting it"
            );
        });

        core.node_events.publish(&NodeEvent::Restarted { actor: self.name, panic, nth: self.panic_count });
    }
}

/// Runs a task. If the task panics, this function logs and counts the panic, but does not restart the task.
///
/// Use this function for non-restartable tasks on threads that the node's supervisor does not manage.
pub(crate) fn report_panic(core: Arc<Core>, task: &'static str, future: SendTask) -> SendTask {
    Box::pin(async move {
        if let Err(panic) = CatchPanic(future).await {
            core.counters.count_drop(DropReason::Panicked);
            log!(core, LogLine::Panicked(task), error, task, panic = %logs::text(panic), "task panicked");
        }
    })
}
