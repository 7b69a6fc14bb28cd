//! The typed part of an activation, which starts the actor, delivers its requests and stops it.
//!
//! Requests bypass the actor's mailbox and wait in the key's queue until the actor can begin them. The host
//! therefore always knows which requests have not begun, and those requests can go to the next actor.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context as Task, Poll};
use std::time::{Duration, Instant};

use actix::dev::{ContextFut, MessageResponse};
use actix::prelude::*;
use actix_memberlist::internal::{lock, now};
use actix_memberlist::{PeerMessage, from_bytes, instrument_response};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::LocalSet;
use tokio::time::timeout_at;
use tracing::Span;

use super::activation::{Activation, catch};
use super::clock;
use super::envelope::Envelope;
use super::key::{ActorKey, FencingToken, StopReason};
use super::messages::{HandedState, Outcome, Refusal, encode};
use super::runner::NewBody;
use super::slot::Loss;
use super::state_types::StateTypes;
use super::turns::TIME_SLICE;

/// The maximum number of requests that are passed to an actor before it yields to other tasks.
const MAX_REQUESTS_PER_POLL: usize = 64;

/// Extra time to wait for a handler after its request's deadline, because network latency makes the deadline
/// inexact. After this time the caller has certainly timed out.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Creates the actor for a key.
pub(super) type Start<A> =
    Box<dyn Fn(ActorKey, Option<FencingToken>) -> LocalBoxFuture<'static, Result<A, Box<dyn Error>>>>;

/// Passes a message of one type to an actor.
pub(super) type Begin<A> = fn(&mut A, &mut Context<A>, &LocalSet, &[u8], Option<Box<Span>>) -> Begun;

/// A request whose handler has been called.
pub(super) enum Begun {
    Answered(Outcome),
    Pending(LocalBoxFuture<'static, Outcome>),
}

/// A callback that extracts an actor's state, so that it can be handed to the key's next actor.
type Save<A> = Box<dyn Fn(&mut A) -> Result<HandedState, String>>;

/// A callback that loads the state saved by the key's previous actor into a new actor.
type Restore<A> = Box<dyn Fn(&mut A, Box<dyn Any>)>;

/// The hooks that transfer the state of an actor to its successor.
pub(super) struct HandOver<A> {
    pub(super) save: Save<A>,
    pub(super) restore: Restore<A>,
}

/// The application's callbacks for starting keyed actors, handling their messages and handing off their
/// state.
pub(super) struct ActorHooks<A: Actor<Context = Context<A>>> {
    pub(super) start: Start<A>,
    pub(super) handlers: Vec<Begin<A>>,
    pub(super) hand_over: Option<HandOver<A>>,
    pub(super) state_types: Rc<StateTypes>,
}

/// Decodes a message of type `M`, and passes it to the actor's handler. This is the [`Begin`] function for
/// `M`.
pub(super) fn begin<A, M>(
    actor: &mut A,
    ctx: &mut Context<A>,
    tasks: &LocalSet,
    body: &[u8],
    span: Option<Box<Span>>,
) -> Begun
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: PeerMessage,
{
    let Ok(msg) = from_bytes::<M>(body) else {
        return Begun::Answered(Outcome::Refused(Refusal::Undecodable));
    };
    let (sender, mut result) = oneshot::channel();
    let in_span = span.as_deref().map(Span::enter);
    let mut response = actor.handle(msg, ctx);
    if let Some(span) = &span {
        instrument_response::<A, M>(&mut response, span);
    }
    // actix spawns a `ResponseFuture` as a task. Outside this `LocalSet`, the task would outlive the actor
    // and its lease.
    let entered = tasks.enter();
    response.handle(ctx, Some(sender));
    drop((entered, in_span));
    let outcome = |result: Option<M::Result>| {
        // The span stays open until the result exists, whatever type of response the handler has.
        drop(span);
        match result.map(encode) {
            Some(Ok(bytes)) => Outcome::Done(bytes),
            Some(Err(why)) => Outcome::Unsendable(why),
            None => Outcome::Interrupted,
        }
    };
    match result.try_recv() {
        Err(TryRecvError::Empty) => Begun::Pending(Box::pin(result.map(|result| outcome(result.ok())))),
        result => Begun::Answered(outcome(result.ok())),
    }
}

/// The requests that an actor has started handling but has not answered yet.
#[derive(Default)]
struct Unanswered {
    /// One future per request, which sends the outcome and returns the request's size.
    outcomes: RefCell<FuturesUnordered<LocalBoxFuture<'static, usize>>>,
    /// The tasks spawned by the handlers.
    tasks: RefCell<LocalSet>,
    /// Set when a handler ends without a result.
    is_interrupted: Rc<Cell<bool>>,
}

impl Unanswered {
    /// Polls the handlers' tasks, and sends the results that are ready. Returns whether a task has panicked.
    fn poll(&self, activation: &Activation, cx: &mut Task<'_>) -> bool {
        self.send_results(activation, cx);
        // tokio catches a task's panic. The only sign of the panic is a result channel that closes while the
        // tasks run.
        self.is_interrupted.set(false);
        let _ = self.tasks.borrow_mut().poll_unpin(cx);
        self.send_results(activation, cx);
        self.is_interrupted.get()
    }

    fn send_results(&self, activation: &Activation, cx: &mut Task<'_>) {
        if activation.unanswered.load() == 0 {
            return;
        }
        while let Poll::Ready(Some(bytes)) = self.outcomes.borrow_mut().poll_next_unpin(cx) {
            activation.unanswered.fetch_sub(1);
            activation.unanswered_bytes.fetch_sub(bytes);
            activation.last_active.store(clock::now());
        }
        if activation.unanswered.load() == 0 {
            activation.latest_deadline.store(None);
        }
    }
}

impl<A: Actor<Context = Context<A>>> ActorHooks<A> {
    pub(super) fn into_new_body(self) -> NewBody {
        let hooks = Rc::new(self);
        Box::new(move |activation| Box::pin(hooks.clone().body(activation)))
    }

    /// Starts the actor, and runs it until it has stopped and all its requests have ended.
    async fn body(self: Rc<Self>, activation: Arc<Activation>) -> Result<(), String> {
        let started = (self.start)(activation.key.clone(), activation.token);
        let mut actor = started.await.map_err(|error| error.to_string())?;
        // The host checked the type when the state arrived.
        let state = lock(&activation.state).take().and_then(|state| self.state_types.read(&state));
        if let Some((hook, state)) = self.hand_over.as_ref().zip(state) {
            (hook.restore)(&mut actor, state);
        }
        activation.set_has_state(self.hand_over.is_some());
        activation.is_started.store(true);
        activation.last_active.store(clock::now());
        let unanswered = Rc::<Unanswered>::default();
        let mut ctx = Context::new();
        ctx.spawn(Pump { hooks: self, activation: activation.clone(), unanswered: unanswered.clone() });
        let mut actor = Running::new(ctx, actor);
        poll_fn(|cx| {
            let has_panicked = unanswered.poll(&activation, cx);
            if actor.0.is_some() {
                let polled = if has_panicked {
                    let _ = catch(|| actor = Running(None));
                    Poll::Ready(Err("panicked in the `ResponseFuture` of a handler".into()))
                } else {
                    actor.poll(cx)
                };
                if let Poll::Ready(ended) = polled {
                    // An actor that stops itself discards its state on purpose, so the state is not reported
                    // as lost.
                    if ended.is_ok() && !activation.has_lost_state() {
                        activation.set_has_state(lock(&activation.state).is_some());
                    }
                    *lock(&activation.panic) = ended.err();
                    activation.limit_end();
                }
            }
            if actor.0.is_some() || activation.unanswered.load() > 0 {
                return Poll::Pending;
            }
            Poll::Ready(lock(&activation.panic).take().map_or(Ok(()), Err))
        })
        .await
    }
}

/// An actor together with its context. If this value is dropped before the actor has stopped, none of the
/// actor's code runs except its `Drop` implementation.
pub(super) struct Running<A: Actor<Context = Context<A>>>(Option<ContextFut<A, Context<A>>>);

impl<A: Actor<Context = Context<A>>> Running<A> {
    pub(super) fn new(ctx: Context<A>, actor: A) -> Self {
        Self(Some(ctx.into_future(actor)))
    }

    /// Polls the actor, and drops it when it ends. If the actor panics, returns the panic message as the
    /// error.
    pub(super) fn poll(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), String>> {
        let Some(actor) = &mut self.0 else { return Poll::Ready(Ok(())) };
        let ended = match catch(|| actor.poll_unpin(cx)) {
            Ok(Poll::Pending) => return Poll::Pending,
            ended => ended.map(drop),
        };
        Poll::Ready(ended.and(catch(|| *self = Self(None))))
    }
}

impl<A: Actor<Context = Context<A>>> Drop for Running<A> {
    fn drop(&mut self) {
        // Without this, actix would poll the actor once more.
        self.0.iter_mut().for_each(|actor| actor.ctx().terminate());
    }
}

/// The future that runs in an actor's context and feeds it requests from the key's queue.
struct Pump<A: Actor<Context = Context<A>>> {
    hooks: Rc<ActorHooks<A>>,
    activation: Arc<Activation>,
    unanswered: Rc<Unanswered>,
}

impl<A: Actor<Context = Context<A>>> ActorFuture<A> for Pump<A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> Poll<()> {
        let activation = &self.activation;
        if let Some(reason) = activation.key.stop_reason() {
            if activation.unanswered.load() > 0 {
                return Poll::Pending;
            }
            if let Some(hook) = self.hooks.hand_over.as_ref().filter(|_| reason == StopReason::Moved) {
                match (hook.save)(actor) {
                    Ok(state) => *lock(&activation.state) = Some(state),
                    Err(why) => activation.invalidate_state(Loss::Unencodable, why),
                }
            }
            ctx.stop();
            return Poll::Ready(());
        }
        for _ in 0..MAX_REQUESTS_PER_POLL {
            // No waker is needed: the context polls this future when it stops waiting, and the host wakes the
            // task for other changes.
            if ctx.waiting() || activation.queue.is_empty() {
                return Poll::Pending;
            }
            let now = now();
            let lease_time = clock::from_monotonic(now);
            if !activation.may_begin(lease_time) {
                return Poll::Pending;
            }
            if now >= activation.poll_began.load() + TIME_SLICE {
                break;
            }
            match activation.queue.pop() {
                Some(envelope) if envelope.expires <= now => envelope.caller.refuse(Refusal::Busy),
                Some(envelope) => self.begin(envelope, lease_time, actor, ctx, cx),
                None => {}
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<A: Actor<Context = Context<A>>> Pump<A> {
    fn begin(
        &self,
        envelope: Envelope,
        now: Instant,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut Task<'_>,
    ) {
        let (Envelope { handler, body, deadline, mut caller, span, .. }, activation) =
            (envelope, &self.activation);
        caller.has_begun = true;
        activation.has_begun.store(true);
        activation.last_active.store(now);
        let begun = self.hooks.handlers[handler](actor, ctx, &self.unanswered.tasks.borrow(), &body, span);
        match begun {
            Begun::Answered(outcome) => caller.send(outcome),
            Begun::Pending(mut outcome) => {
                activation.unanswered.fetch_add(1);
                let (bytes, is_interrupted) = (body.len(), self.unanswered.is_interrupted.clone());
                activation.unanswered_bytes.fetch_add(bytes);
                activation.latest_deadline.store(activation.latest_deadline.load().max(Some(deadline)));
                self.unanswered.outcomes.borrow_mut().push(Box::pin(async move {
                    match timeout_at((deadline + DEADLINE_MARGIN).into(), &mut outcome).await {
                        Ok(outcome) => {
                            is_interrupted.update(|was| was || matches!(outcome, Outcome::Interrupted));
                            caller.send(outcome);
                        }
                        // Cancelling the handler could leave the state half-updated. The handler continues,
                        // and still counts against its key's limits.
                        Err(_) => {
                            caller.abandon();
                            let outcome = outcome.await;
                            is_interrupted.update(|was| was || matches!(outcome, Outcome::Interrupted));
                        }
                    }
                    bytes
                }));
                cx.waker().wake_by_ref();
            }
        }
    }
}
