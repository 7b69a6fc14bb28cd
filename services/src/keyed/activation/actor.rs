//! The typed part of an activation, which starts the actor, restores its state, runs it and records its end.

use std::any::Any;
use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context as Task, Poll};
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::internal::lock;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::time::{Sleep, sleep};

use super::Activation;
use super::context::OwnStop;
use super::panics::{Running, catch};
use super::pump::{Handlers, Pump};
use super::requests::{FinalSave, Requests};
use super::runner::NewBody;
use super::saving::Saving;
use crate::keyed::clock;
use crate::keyed::fencing::token::FencingToken;
use crate::keyed::key::ActorKey;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::saved_state::HandedState;

/// Creates the actor for a key.
pub(crate) type Start<A> =
    Box<dyn Fn(ActorKey, Option<FencingToken>) -> LocalBoxFuture<'static, Result<A, Box<dyn Error>>>>;

/// A callback that loads the state saved by the key's previous actor into a new actor.
pub(crate) type Restore<A> = Box<dyn Fn(&mut A, Box<dyn Any>)>;

/// The application's callbacks for starting keyed actors, handling their messages and handing off their
/// state.
pub(crate) struct ActorHooks<A: Actor<Context = Context<A>>> {
    pub(crate) start: Start<A>,
    pub(crate) restore: Option<Restore<A>>,
    pub(crate) handlers: Rc<Handlers<A>>,
}

impl<A: Actor<Context = Context<A>>> ActorHooks<A> {
    pub(crate) fn into_new_body(self) -> NewBody {
        let hooks = Rc::new(self);
        Box::new(move |activation| Box::pin(hooks.clone().body(activation)))
    }

    /// Starts the actor, and runs it until it has stopped and all its requests have ended.
    async fn body(self: Rc<Self>, activation: Arc<Activation>) -> Result<(), String> {
        // The boxes keep what only the start needs out of the task of an idle actor.
        let mut life = Box::pin(self.start_actor(activation)).await?;
        poll_fn(move |cx| life.poll(cx)).await
    }

    async fn start_actor(&self, activation: Arc<Activation>) -> Result<Box<Life<A>>, String> {
        let state = lock(&activation.state).clone();
        let saved = state.as_ref().map(|state| self.handlers.state_types.read(state)).transpose();
        let saved = saved.inspect_err(|why| activation.host.notices.add(Notice::UnreadableState, why));
        let saved = saved.map_err(|why| format!("this release cannot read the key's state: {why}"))?;
        let started = (self.start)(activation.key.clone(), activation.token);
        let mut actor = started.await.map_err(|error| error.to_string())?;
        *lock(&activation.state) = None;

        let mut baseline = None;
        if let Some((restore, saved)) = self.restore.as_ref().zip(saved.flatten()) {
            restore(&mut actor, saved.value);
            // A migration is a change, so that a later release can drop it.
            if let Saving::Always(keeping) = &self.handlers.saving
                && !saved.is_migrated
                && !activation.starts_untouched.load()
            {
                baseline = keeping.baseline(&actor, state.as_deref(), &self.handlers.state_types);
            }
        }

        activation.set_has_state(matches!(self.handlers.saving, Saving::AtMove(_)));
        activation.is_started.store(true);
        // A move is no activity, or daily deploys would keep abandoned keys forever.
        let inherited =
            state.as_ref().and_then(|state| state.last_request).filter(|_| activation.is_resumed.load());
        activation.last_active.store(inherited.unwrap_or_else(clock::now));

        let handed_state = state.filter(|_| activation.has_state());
        let requests = Rc::new(Requests::new(activation, &self.handlers.saving, baseline));
        let handlers = self.handlers.clone();
        let mut ctx = Context::new();
        ctx.spawn(Pump { handlers: handlers.clone(), requests: requests.clone() });
        requests.own_futures.exclude_one();
        Ok(Box::new(Life {
            actor: Running::new(ctx, actor),
            handlers,
            requests,
            handed_state,
            next_save: None,
        }))
    }
}

/// An actor that has started.
struct Life<A: Actor<Context = Context<A>>> {
    actor: Running<A>,
    handlers: Rc<Handlers<A>>,
    requests: Rc<Requests>,
    /// The state of `hand_over`, which goes back to the host if the start fails.
    handed_state: Option<Box<HandedState>>,
    /// The timer of `back_up_every`, which runs if the actor has been polled since it was last saved.
    next_save: Option<Pin<Box<Sleep>>>,
}

impl<A: Actor<Context = Context<A>>> Life<A> {
    fn poll(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), String>> {
        if self.requests.activation.may_be_outdated.load() {
            self.cut_short();
        }

        let has_panicked = self.requests.poll_tasks(cx);
        if self.actor.0.is_some() {
            let polled = if has_panicked {
                Poll::Ready(Err("panicked in the `ResponseFuture` of a handler".into()))
            } else {
                self.poll_actor(cx)
            };
            self.handed_state.take_if(|_| self.requests.activation.has_run.load());
            if let Poll::Ready(ended) = polled {
                let _ = catch(|| self.actor = Running(None));
                self.requests.collect_results(cx);
                self.record_end(ended);
            }
        }

        let activation = &self.requests.activation;
        if self.actor.0.is_some() {
            // A deletion does not wait for `stopping`, which may never agree.
            if activation.own_stop.load() == OwnStop::Delete {
                self.requests.record_stop();
                self.requests.respond_after_end(true);
            }
            return Poll::Pending;
        }
        self.requests.respond_after_end(lock(&activation.panic).is_none());
        if activation.unanswered.load() > 0 {
            return Poll::Pending;
        }
        Poll::Ready(lock(&activation.panic).take().map_or(Ok(()), Err))
    }

    /// Makes the next poll stop an actor that may be outdated, before any of its timers and handlers can continue.
    #[cold]
    fn cut_short(&mut self) {
        let Requests { activation, final_save, .. } = &*self.requests;
        // No other host can have this state, and interrupted handlers would leave it half-updated.
        let hands_over = matches!(self.handlers.saving, Saving::AtMove(_)) && !activation.has_lost_state();
        if !activation.is_stopping() || hands_over {
            return;
        }
        self.requests.interrupt();

        // If a periodic save is pending, the pump saves and stops the actor. actix polls the pump first, unless a
        // handler has suspended the context.
        if let Some(actor) = &mut self.actor.0
            && self.next_save.is_none()
            && final_save.get() == FinalSave::None
        {
            final_save.set(FinalSave::BeforeStop);
            actor.ctx().stop();
        }
    }

    fn poll_actor(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), String>> {
        let mut polled = self.poll_own_futures(cx);
        if polled.is_pending() {
            polled = self.actor.poll(cx);
        }
        if let (Poll::Pending, Saving::Always(keeping)) = (&polled, &self.handlers.saving) {
            // Only the pump has access to the actor, and timers may have run after it. So it is polled again.
            if self.requests.holds_responses()
                || keeping.interval.is_some_and(|interval| self.is_save_due(interval, cx))
            {
                self.requests.wants_save.set(true);
                polled = self.actor.poll(cx);
            }
        }
        if polled.is_pending() && self.requests.final_save.get() == FinalSave::AfterOwnStop {
            self.requests.final_save.set(FinalSave::None);
        }
        self.requests.failure.take().map_or(polled, |why| Poll::Ready(Err(why.into())))
    }

    /// Lets timers and streams run before any request begins. If they stop the actor, its successor gets the requests.
    fn poll_own_futures(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), String>> {
        let Requests { activation, own_futures, is_paused, .. } = &*self.requests;
        if !own_futures.has_any() || activation.queue.is_empty() || activation.may_be_outdated.load() {
            return Poll::Pending;
        }

        is_paused.set(true);
        let polled = self.actor.poll(cx);
        is_paused.set(false);
        polled
    }

    fn is_save_due(&mut self, interval: Duration, cx: &mut Task<'_>) -> bool {
        let timer = self.next_save.get_or_insert_with(|| Box::pin(sleep(interval)));
        let is_due = timer.poll_unpin(cx).is_ready();
        self.next_save.take_if(|_| is_due).is_some()
    }

    fn record_end(&mut self, ended: Result<(), String>) {
        let activation = &self.requests.activation;
        if ended.is_ok() && activation.host.copies.is_some() {
            self.requests.record_stop();
        } else if ended.is_ok() && !activation.has_lost_state() {
            if self.requests.final_save.get() == FinalSave::None {
                *lock(&activation.state) = self.handed_state.take();
            }
            // An actor that stops itself discards its state on purpose, so the state is not reported as lost.
            activation.set_has_state(lock(&activation.state).is_some());
        }
        *lock(&activation.panic) = ended.err();
        activation.limit_end();
    }
}
