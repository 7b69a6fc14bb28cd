//! The part of an activation that depends on the actor's type. It creates the actor, restores its state, polls it and
//! records its end.
//!
//! Once the actor is in its actix context, only the futures of that context can access it. One of those futures,
//! the [`Pump`], passes requests to the actor and saves it. This module controls the pump through the flags in
//! [`Requests`].
//!
//! With `keep_state`, the actor is saved whenever it has run, or at the interval of `back_up_every`. A *baseline* is the
//! actor's encoding just after its start or restore, which shows whether a later save contains a change.

use std::any::Any;
use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{self, Poll};

use actix::prelude::*;
use actix_memberlist::internal::lock;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::time::{Sleep, sleep};

use super::Activation;
use super::context::SelfStop;
use super::panics::GuardedActor;
use super::pump::{Handlers, Pump};
use super::requests::{FinalSave, Requests};
use super::runner::NewBody;
use crate::keyed::clock;
use crate::keyed::fencing::token::FencingToken;
use crate::keyed::key::ActorKey;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::saved_state::SavedState;
use crate::keyed::state_types::DecodedState;

/// Creates the actor for a key.
pub(crate) type Start<A> =
    Box<dyn Fn(ActorKey, Option<FencingToken>) -> LocalBoxFuture<'static, Result<A, Box<dyn Error>>>>;

/// A callback that loads the state saved by the key's previous actor into a new actor.
pub(crate) type Restore<A> = Box<dyn Fn(&mut A, Box<dyn Any>)>;

/// The application's callbacks for starting keyed actors, restoring their state and handling their messages.
pub(crate) struct ActorHooks<A: Actor<Context = Context<A>>> {
    pub(crate) start: Start<A>,
    pub(crate) restore: Option<Restore<A>>,
    pub(crate) handlers: Rc<Handlers<A>>,
}

impl<A: Actor<Context = Context<A>>> ActorHooks<A> {
    /// Returns a function that creates the future of each new actor.
    pub(crate) fn into_new_body(self) -> NewBody {
        let hooks = Rc::new(self);
        Box::new(move |activation| Box::pin(hooks.clone().run_actor(activation)))
    }

    /// Starts the actor, and runs it until it has stopped and all its requests have ended.
    async fn run_actor(self: Rc<Self>, activation: Arc<Activation>) -> Result<(), String> {
        // The box frees the memory of the start, which would otherwise stay in the task of an idle actor.
        let mut actor = Box::pin(self.start_actor(activation)).await?;
        poll_fn(move |cx| actor.poll(cx)).await
    }

    async fn start_actor(&self, activation: Arc<Activation>) -> Result<Box<StartedActor<A>>, String> {
        let previous_state = lock(&activation.state).take();
        let decoded_state = match &previous_state {
            Some(state) => self.decode_state(state, &activation)?,
            None => None,
        };

        let starting = (self.start)(activation.key.clone(), activation.token);
        let mut actor = starting.await.map_err(|error| error.to_string())?;

        let mut baseline = None;
        if let Some(restore) = &self.restore
            && let Some(DecodedState { value, is_migrated }) = decoded_state
        {
            restore(&mut actor, value);
            // Without a baseline, a migrated state counts as changed and is saved. A later release can then drop
            // the migration. A state that has never changed gets its baseline from the pump, after `started`.
            if let Some(saver) = &self.handlers.saver
                && !is_migrated
                && !activation.starts_untouched.load()
            {
                baseline = saver.baseline(&actor, previous_state.as_deref(), &self.handlers.state_types);
            }
        }

        record_creation(&activation, previous_state.as_deref());
        let requests = Requests::new(activation, self.handlers.saver.as_ref(), baseline);
        Ok(Box::new(StartedActor::new(actor, self.handlers.clone(), requests)))
    }

    /// Decodes the state of the key's previous actor, and lets the host report a state that cannot be read.
    fn decode_state(
        &self,
        state: &SavedState,
        activation: &Activation,
    ) -> Result<Option<DecodedState>, String> {
        match self.handlers.state_types.read(state) {
            Ok(decoded) => Ok(decoded),
            Err(why) => {
                activation.host.notices.add(Notice::UnreadableState, &why);
                Err(format!("this release cannot read the key's state: {why}"))
            }
        }
    }
}

fn record_creation(activation: &Activation, previous_state: Option<&SavedState>) {
    activation.is_created.store(true);

    // A move does not count as activity, or daily deploys would keep abandoned actors running forever.
    let last_active = match previous_state.and_then(|state| state.last_request) {
        Some(last_request) if activation.is_resumed.load() => last_request,
        _ => clock::now(),
    };
    activation.last_active.store(last_active);
}

/// An actor that has started, together with its requests. The requests may outlive the actor.
struct StartedActor<A: Actor<Context = Context<A>>> {
    actor: GuardedActor<A>,
    handlers: Rc<Handlers<A>>,
    requests: Rc<Requests>,
    /// The timer of `back_up_every`, which runs if the actor has been polled since it was last saved.
    save_timer: Option<Pin<Box<Sleep>>>,
}

impl<A: Actor<Context = Context<A>>> StartedActor<A> {
    fn new(actor: A, handlers: Rc<Handlers<A>>, requests: Requests) -> Self {
        let requests = Rc::new(requests);
        let mut ctx = Context::new();
        ctx.spawn(Pump { handlers: handlers.clone(), requests: requests.clone() });
        requests.own_futures.exclude_one();

        Self { actor: GuardedActor::new(ctx, actor), handlers, requests, save_timer: None }
    }

    /// Polls the actor and the tasks of its handlers. Completes when the actor and all its requests have ended.
    fn poll(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<(), String>> {
        if self.requests.activation.may_be_outdated.load() {
            self.interrupt_outdated_actor();
        }

        let has_task_panicked = self.requests.poll_tasks(cx);
        if self.actor.is_alive() {
            let polled = if has_task_panicked {
                Poll::Ready(Err("panicked in the `ResponseFuture` of a handler".into()))
            } else {
                self.poll_actor(cx)
            };
            if let Poll::Ready(result) = polled {
                self.end_actor(result, cx);
            }
        }

        if !self.actor.is_alive() {
            return self.finish_requests();
        }
        // A deletion does not wait for `stopping`, which may never agree.
        if self.requests.activation.self_stop.load() == SelfStop::Delete {
            self.requests.record_stop();
            self.requests.commit_stop_and_respond();
        }
        Poll::Pending
    }

    /// Makes the next poll stop an actor that may be outdated, before any of its timers and handlers can continue.
    /// An actor is outdated if another host has run an actor for the same key in the meantime.
    #[cold]
    fn interrupt_outdated_actor(&mut self) {
        let Requests { activation, final_save, .. } = &*self.requests;
        if !activation.is_stopping() {
            return;
        }

        self.requests.interrupt();

        // If a periodic save is pending, the pump saves and stops the actor. actix polls the pump first, unless a
        // handler has suspended the context.
        if let Some(ctx) = self.actor.context()
            && self.save_timer.is_none()
            && final_save.get() == FinalSave::NotSaved
        {
            final_save.set(FinalSave::BeforeStop);
            ctx.stop();
        }
    }

    /// Polls the actor's context up to three times: for its own futures, for its requests, and for a save. Is ready
    /// when the actor has stopped, has panicked or could not be saved.
    fn poll_actor(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<(), String>> {
        let mut polled = self.poll_own_futures(cx);
        if polled.is_pending() {
            polled = self.actor.poll(cx);
        }

        // Only the pump can save the actor, and timers may have run after the pump. So a save takes another poll.
        if polled.is_pending() && self.poll_save_due(cx).is_ready() {
            self.requests.wants_save.set(true);
            polled = self.actor.poll(cx);
        }

        // The actor is still running after its `ctx.stop()`, so it may change again.
        if polled.is_pending() && self.requests.final_save.get() == FinalSave::AfterSelfStop {
            self.requests.final_save.set(FinalSave::NotSaved);
        }

        match self.requests.save_error.take() {
            Some(why) => Poll::Ready(Err(why.into())),
            None => polled,
        }
    }

    /// Lets timers and streams run before any request begins. If they stop the actor, its successor gets the requests.
    fn poll_own_futures(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<(), String>> {
        let Requests { activation, own_futures, is_pump_paused, .. } = &*self.requests;
        if !own_futures.has_any() || activation.queue.is_empty() || activation.may_be_outdated.load() {
            return Poll::Pending;
        }

        is_pump_paused.set(true);
        let polled = self.actor.poll(cx);
        is_pump_paused.set(false);
        polled
    }

    /// Is ready if `keep_state` must save the actor now: after every poll, or at the interval of `back_up_every`.
    #[inline]
    fn poll_save_due(&mut self, cx: &mut task::Context<'_>) -> Poll<()> {
        let Some(saver) = &self.handlers.saver else { return Poll::Pending };
        if self.requests.holds_responses() {
            return Poll::Ready(());
        }
        let Some(interval) = saver.interval else { return Poll::Pending };

        let timer = self.save_timer.get_or_insert_with(|| Box::pin(sleep(interval)));
        let polled = timer.poll_unpin(cx);
        if polled.is_ready() {
            self.save_timer = None;
        }
        polled
    }

    /// Drops an actor that has stopped or failed, and records what becomes of its state.
    fn end_actor(&mut self, result: Result<(), String>, cx: &mut task::Context<'_>) {
        let _ = self.actor.drop_actor();
        self.requests.collect_results(cx);

        let activation = &self.requests.activation;
        if result.is_ok() && activation.host.keeps_state() {
            self.requests.record_stop();
        }

        *lock(&activation.panic) = result.err();
        // The deadline limits how long the remaining tasks of the handlers may run.
        activation.set_stop_deadline();
    }

    /// Completes the requests of an actor that is gone. Is ready when no handler is running any more.
    fn finish_requests(&self) -> Poll<Result<(), String>> {
        let activation = &self.requests.activation;
        let has_failed = lock(&activation.panic).is_some();
        if has_failed {
            self.requests.discard_held_responses();
        } else {
            self.requests.commit_stop_and_respond();
        }

        if activation.has_unanswered_requests() {
            return Poll::Pending;
        }
        match lock(&activation.panic).take() {
            Some(panic) => Poll::Ready(Err(panic)),
            None => Poll::Ready(Ok(())),
        }
    }
}
