//! The first step of a leave, in which the handlers of [`BeforeLeave`], called *hooks*, hand off their work.
//!
//! ```text
//!  the library's hooks:      ├──────────────────────────────────────────────┤
//!  the application's hooks:  ├─ accepted messages finish ─┼─ BeforeLeave ───┤
//!                            0                          ≤ 1/4             ≤ 3/4 of the leave's timeout
//! ```

use std::sync::Mutex;
use std::time::{Duration, Instant};

use actix::Recipient;
use memberlist_protocol::internal::lock;
use tokio::time::timeout_at;

use crate::cluster::handle::HandleContext;
use crate::cluster::leave::{time_before_leave, wait_while};
use crate::cluster::phase::MessagesRefused;
use crate::public_types::BeforeLeave;
use crate::runtime::{after, join_all, now};

/// The actors to notify before the node leaves.
#[derive(Default)]
pub(crate) struct LeaveHooks {
    actors: Mutex<Vec<Recipient<BeforeLeave>>>,
}

impl LeaveHooks {
    /// Adds an actor, unless it is registered. A supervised actor registers again in each `started`.
    pub(crate) fn add(&self, actor: Recipient<BeforeLeave>) {
        let mut actors = lock(&self.actors);
        actors.retain(|other| other.connected() && *other != actor);
        actors.push(actor);
    }

    fn running(&self) -> Vec<Recipient<BeforeLeave>> {
        lock(&self.actors).iter().filter(|actor| actor.connected()).cloned().collect()
    }
}

impl HandleContext {
    /// Runs all hooks. `within` is the timeout of the leave. Returns the guard that refuses the messages of peers, and the
    /// number of the application's hooks that have failed.
    pub(super) async fn hand_off(&self, within: Duration) -> (MessagesRefused<'_>, u64) {
        let deadline = after(time_before_leave(within));
        // The library reports its own losses.
        let library_hooks = self.library_hooks.running();
        let library_handoff = join_all(library_hooks.iter().map(|hook| run_hook(hook, deadline)));

        let hooks = self.application_hooks.running();
        if hooks.is_empty() {
            library_handoff.await;
            return (self.refuse_messages().await, 0);
        }

        let application_handoff = async {
            let refusal = self.refuse_messages().await;
            let unfinished = self.finish_messages(after(within / 4)).await;

            let accepted_work = self.core.intake.begin_handoff();
            let results = join_all(hooks.iter().map(|hook| run_hook(hook, deadline))).await;
            (refusal, accepted_work, self.report_failures(results, unfinished))
        };
        let (_, (refusal, _accepted_work, failures)) =
            tokio::join!(biased; library_handoff, application_handoff);
        (refusal, failures)
    }

    /// Waits for the handlers of the accepted messages, and returns the number of messages that remain.
    pub(super) async fn finish_messages(&self, deadline: Instant) -> u64 {
        let _wait = self.core.waits.begin("the handlers of accepted messages".to_owned());
        wait_while(deadline, || self.core.intake.unfinished() > 0).await;
        self.core.intake.unfinished()
    }

    /// Logs and counts the failed hooks. If messages were `unfinished`, every hook may have missed their effects.
    fn report_failures(&self, results: Vec<Result<(), &str>>, unfinished: u64) -> u64 {
        let mut failures = 0;
        for result in results {
            let reason = match result {
                Err(reason) => reason,
                Ok(()) if unfinished > 0 => "it began before the accepted messages were finished",
                Ok(()) => continue,
            };
            tracing::warn!(node = %self.core.logs.node(), reason, "a handler of `BeforeLeave` has failed");
            failures += 1;
        }
        failures
    }
}

async fn run_hook(hook: &Recipient<BeforeLeave>, deadline: Instant) -> Result<(), &'static str> {
    let within = deadline.saturating_duration_since(now());
    match timeout_at(deadline.into(), hook.send(BeforeLeave { within, deadline })).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_closed)) => Err("it has panicked, or its actor has stopped"),
        Err(_elapsed) => Err("it has not finished in time"),
    }
}
