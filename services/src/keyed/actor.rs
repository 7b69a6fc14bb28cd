//! The part of an activation that knows the type of the actor: it starts it, gives it its requests,
//! and stops it.
//!
//! Requests do not go through the actor's mailbox. They wait in the queue of the key until the actor
//! can begin one, so that it is always known which have not begun, and those can go to the next actor.

use std::cell::RefCell;
use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context as Task, Poll};

use actix::dev::{ContextFut, MessageResponse};
use actix::prelude::*;
use actix_memberlist::{PeerMessage, from_bytes};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::activation::{Activation, catch};
use super::clock;
use super::key::{Key, StopReason, Term};
use super::letter::Letter;
use super::messages::{HandedState, Outcome, Refusal, encode};
use crate::state::now;

/// How many requests an actor begins before others have their turn.
const TURN: usize = 64;

/// Makes the actor of a key.
pub(super) type Start<A> =
    Box<dyn Fn(Key, Option<Term>) -> LocalBoxFuture<'static, Result<A, Box<dyn Error>>>>;

/// Has an actor begin a message of one type. The future is its outcome.
pub(super) type Begin<A> = fn(&mut A, &mut Context<A>, &LocalSet, &[u8]) -> LocalBoxFuture<'static, Outcome>;

/// Takes the state out of an actor, for its successor. `None` if that cannot be written.
type Save<A> = Box<dyn Fn(&mut A) -> Option<HandedState>>;

/// Gives an actor the state of its predecessor. Returns whether that could be read.
type Restore<A> = Box<dyn Fn(&mut A, HandedState) -> bool>;

/// The hook that carries the state of an actor to its successor.
pub(super) struct HandOver<A> {
    pub(super) save: Save<A>,
    pub(super) restore: Restore<A>,
}

/// What the program has said about its actors.
pub(super) struct Behaviour<A: Actor<Context = Context<A>>> {
    pub(super) start: Start<A>,
    pub(super) handlers: Vec<Begin<A>>,
    pub(super) hand_over: Option<HandOver<A>>,
}

/// [`Begin`] for the type `M`.
pub(super) fn begin<A, M>(
    actor: &mut A,
    ctx: &mut Context<A>,
    tasks: &LocalSet,
    body: &[u8],
) -> LocalBoxFuture<'static, Outcome>
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: PeerMessage,
{
    let Ok(msg) = from_bytes::<M>(body) else {
        return Box::pin(std::future::ready(Outcome::Refused(Refusal::Undecodable)));
    };
    let (sender, result) = oneshot::channel();
    let response = actor.handle(msg, ctx);
    // actix spawns a `ResponseFuture` as a task, which elsewhere would outlive the actor and its lease.
    let entered = tasks.enter();
    response.handle(ctx, Some(sender));
    drop(entered);
    Box::pin(result.map(|result| match result.map(encode) {
        Ok(Ok(bytes)) => Outcome::Done(bytes),
        Ok(Err(why)) => Outcome::Unsendable(why),
        Err(_) => Outcome::Interrupted,
    }))
}

/// The requests that an actor has begun and not answered.
#[derive(Default)]
struct Unanswered {
    outcomes: RefCell<FuturesUnordered<LocalBoxFuture<'static, ()>>>,
    /// The tasks of their handlers.
    tasks: RefCell<LocalSet>,
}

impl<A: Actor<Context = Context<A>>> Behaviour<A> {
    /// Starts the actor, and runs it until it has stopped and all its requests have ended.
    pub(super) async fn body(self: Rc<Self>, activation: Rc<Activation>) -> Result<(), String> {
        let started = (self.start)(activation.key.clone(), activation.term);
        let mut actor = started.await.map_err(|error| error.to_string())?;
        if let Some(state) = activation.state.take() {
            let is_taken = self.hand_over.as_ref().is_some_and(|hook| (hook.restore)(&mut actor, state));
            activation.has_dropped_state.set(!is_taken);
        }
        activation.is_started.set(true);
        activation.last_active.set(clock::now());
        let unanswered = Rc::<Unanswered>::default();
        let mut ctx = Context::new();
        ctx.spawn(Pump { behaviour: self, activation: activation.clone(), unanswered: unanswered.clone() });
        let mut actor = Running(Some(ctx.into_future(actor)));
        let mut result = None;
        poll_fn(|cx| {
            let _ = unanswered.tasks.borrow_mut().poll_unpin(cx);
            while let Poll::Ready(Some(())) = unanswered.outcomes.borrow_mut().poll_next_unpin(cx) {
                activation.unanswered.update(|count| count - 1);
                activation.last_active.set(clock::now());
            }
            if result.is_none()
                && let Poll::Ready(ended) = actor.poll(cx)
            {
                result = Some(ended);
                activation.limit_end();
            }
            result.take_if(|_| activation.unanswered.get() == 0).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// An actor with its context. If it is dropped before its end, none of its code runs but its `Drop`.
struct Running<A: Actor<Context = Context<A>>>(Option<ContextFut<A, Context<A>>>);

impl<A: Actor<Context = Context<A>>> Running<A> {
    /// Polls the actor, and drops it at its end. An error tells of its panic.
    fn poll(&mut self, cx: &mut Task<'_>) -> Poll<Result<(), String>> {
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
        // Or actix would poll it once more.
        self.0.iter_mut().for_each(|actor| actor.ctx().terminate());
    }
}

/// The future in an actor's context that gives it the requests of its key.
struct Pump<A: Actor<Context = Context<A>>> {
    behaviour: Rc<Behaviour<A>>,
    activation: Rc<Activation>,
    unanswered: Rc<Unanswered>,
}

impl<A: Actor<Context = Context<A>>> ActorFuture<A> for Pump<A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> Poll<()> {
        let activation = &self.activation;
        if let Some(reason) = activation.key.stop_reason() {
            if activation.unanswered.get() > 0 {
                return Poll::Pending;
            }
            if let Some(hook) = self.behaviour.hand_over.as_ref().filter(|_| reason == StopReason::Moved) {
                let state = (hook.save)(actor);
                activation.has_dropped_state.update(|has| has || state.is_none());
                activation.state.replace(state);
            }
            ctx.stop();
            return Poll::Ready(());
        }
        for _ in 0..TURN {
            // The context polls this again once it no longer waits, and the host wakes it.
            if ctx.waiting() || activation.queue.borrow().is_empty() || !activation.may_begin() {
                return Poll::Pending;
            }
            let letter = activation.queue.borrow_mut().pop_front();
            match letter {
                Some(letter) if letter.expires <= now() => letter.asker.refuse(Refusal::Busy),
                Some(letter) => self.begin(letter, actor, ctx, cx),
                None => {}
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<A: Actor<Context = Context<A>>> Pump<A> {
    fn begin(&self, letter: Letter, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) {
        let (Letter { handler, body, mut asker, .. }, activation) = (letter, &self.activation);
        asker.has_begun = true;
        activation.has_begun.set(true);
        activation.last_active.set(clock::now());
        let mut outcome =
            self.behaviour.handlers[handler](actor, ctx, &self.unanswered.tasks.borrow(), &body);
        match outcome.poll_unpin(cx) {
            Poll::Ready(outcome) => asker.tell(outcome),
            Poll::Pending => {
                activation.unanswered.update(|count| count + 1);
                self.unanswered
                    .outcomes
                    .borrow_mut()
                    .push(Box::pin(outcome.map(|outcome| asker.tell(outcome))));
                cx.waker().wake_by_ref();
            }
        }
    }
}
