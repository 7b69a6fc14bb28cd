//! Delivers requests to a running actor, and sends their outcomes.
//!
//! Requests bypass the actor's mailbox and wait in the key's queue until the actor can begin them. The host
//! therefore always knows which requests have not begun, and those requests can go to the next actor.

use std::any::Any;
use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context as Task, Poll};
use std::time::Instant;

use actix::dev::MessageResponse;
use actix::prelude::*;
use actix_memberlist::internal::{lock, why_undecodable};
use actix_memberlist::{PeerMessage, from_bytes, instrument_response};
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::LocalSet;
use tracing::Span;

use super::context::OwnStop;
use super::immediate::take_result;
use super::requests::{Begun, FinalSave, Requests};
use super::saving::Saving;
use super::unloading::Unloading;
use crate::keyed::clock;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::routing::messages::{Outcome, Refusal, encode_result};
use crate::keyed::routing::queue::Envelope;
use crate::keyed::saved_state::HandedState;
use crate::keyed::state_types::StateTypes;
use crate::keyed::turns::TIME_SLICE;

/// The maximum number of requests that are passed to an actor before it yields to other tasks.
const MAX_REQUESTS_PER_POLL: usize = 64;

/// Passes a message of one type to an actor.
pub(crate) type Begin<A> =
    fn(&Pump<A>, &mut A, &mut Context<A>, &mut Task<'_>, &[u8], Option<Box<Span>>) -> Begun;

/// The handlers and settings that the pumps of one thread share.
pub(crate) struct Handlers<A: Actor<Context = Context<A>>> {
    by_index: Vec<Begin<A>>,
    pub(crate) saving: Saving<A>,
    pub(crate) state_types: Rc<StateTypes>,
    /// An empty set of tasks. A set takes over a kilobyte, so an actor gets its own only when it needs one.
    spare_tasks: Cell<Option<LocalSet>>,
}

impl<A: Actor<Context = Context<A>>> Handlers<A> {
    pub(crate) fn new(by_index: Vec<Begin<A>>, saving: Saving<A>, state_types: Rc<StateTypes>) -> Self {
        Self { by_index, saving, state_types, spare_tasks: Cell::new(None) }
    }
}

/// Decodes a message of type `M`, and passes it to the actor's handler. This is the [`Begin`] function for
/// `M`.
pub(crate) fn begin<A, M>(
    pump: &Pump<A>,
    actor: &mut A,
    ctx: &mut Context<A>,
    cx: &mut Task<'_>,
    body: &[u8],
    span: Option<Box<Span>>,
) -> Begun
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: PeerMessage,
{
    let Ok(msg) = from_bytes::<M>(body) else {
        return refuse_undecodable::<M>(&pump.requests, body);
    };

    let in_span = span.as_deref().map(Span::enter);
    let mut response = Some(actor.handle(msg, ctx));
    drop(in_span);

    let result = take_result::<M, _>(&mut response);
    let Some(response) = response else { return Begun::Answered(to_outcome::<M>(result, span)) };
    let run = |tasks: &LocalSet| run_response::<A, M>(pump, response, ctx, tasks, span);
    pump.requests.call(&pump.handlers.spare_tasks, run, cx)
}

/// Lets actix run a handler's response, which may be a future.
fn run_response<A: Actor<Context = Context<A>> + Handler<M>, M: PeerMessage>(
    pump: &Pump<A>,
    mut response: A::Result,
    ctx: &mut Context<A>,
    tasks: &LocalSet,
    span: Option<Box<Span>>,
) -> Begun {
    let (sender, mut result) = oneshot::channel();
    let in_span = span.as_deref().map(Span::enter);
    if let Some(span) = &span {
        instrument_response::<A, M>(&mut response, span);
    }
    let untyped: &mut dyn Any = &mut response;
    let runs_in_context =
        untyped.is::<ResponseActFuture<A, M::Result>>() || untyped.is::<ActorResponse<A, M::Result>>();
    let is_opaque =
        untyped.is::<ActorResponse<A, M::Result>>() || untyped.is::<AtomicResponse<A, M::Result>>();
    if let Some(response) = untyped.downcast_mut::<ResponseActFuture<A, M::Result>>()
        && pump.outlives_actor()
    {
        let future = std::mem::replace(response, Box::pin(fut::wrap_future(std::future::pending())));
        *response = Box::pin(SaveAtStop { future, pump: pump.clone() });
    }

    // actix spawns a `ResponseFuture` as a task. Outside this `LocalSet`, the task would outlive the actor
    // and its lease.
    let entered = tasks.enter();
    response.handle(ctx, Some(sender));
    drop((entered, in_span));

    match result.try_recv() {
        Err(TryRecvError::Empty) => {
            if runs_in_context {
                pump.requests.own_futures.exclude_one();
            }
            if is_opaque {
                pump.requests.has_opaque_response.set(true);
            }
            Begun::Pending(Box::pin(result.map(|result| to_outcome::<M>(result.ok(), span))))
        }
        result => Begun::Answered(to_outcome::<M>(result.ok(), span)),
    }
}

fn to_outcome<M: PeerMessage>(result: Option<M::Result>, span: Option<Box<Span>>) -> Outcome {
    // The span stays open until the result exists, whatever type of response the handler has.
    drop(span);
    match result.map(encode_result::<M>) {
        Some(Ok(bytes)) => Outcome::Done(bytes),
        Some(Err(why)) => Outcome::Unsendable(why),
        None => Outcome::Interrupted,
    }
}

/// Refuses a request, and lets the host log the cause, because the refusal has no field for it.
#[cold]
fn refuse_undecodable<M: PeerMessage>(requests: &Requests, body: &[u8]) -> Begun {
    if let Some(why) = why_undecodable::<M>(body) {
        requests.activation.host.notices.add(Notice::UnreadableRequest, &format!("{}: {why}", M::KIND));
    }
    Begun::Answered(Outcome::Refused(Refusal::Undecodable))
}

/// A handler's response that saves the actor if it stops the actor, because actix then polls no other future.
struct SaveAtStop<A: Actor<Context = Context<A>>, T> {
    future: ResponseActFuture<A, T>,
    pump: Pump<A>,
}

impl<A: Actor<Context = Context<A>>, T> ActorFuture<A> for SaveAtStop<A, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> Poll<T> {
        let polled = self.future.as_mut().poll(actor, ctx, cx);
        self.pump.save_if_stopped(actor, ctx, cx);
        polled
    }
}

/// The future that runs in an actor's context and feeds it requests from the key's queue.
pub(crate) struct Pump<A: Actor<Context = Context<A>>> {
    pub(crate) handlers: Rc<Handlers<A>>,
    pub(super) requests: Rc<Requests>,
}

impl<A: Actor<Context = Context<A>>> Clone for Pump<A> {
    fn clone(&self) -> Self {
        Self { handlers: self.handlers.clone(), requests: self.requests.clone() }
    }
}

impl<A: Actor<Context = Context<A>>> ActorFuture<A> for Pump<A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> Poll<()> {
        let activation = &self.requests.activation;
        if activation.has_failed_to_save.load() || self.requests.is_paused.get() {
            return Poll::Pending;
        }
        self.record_running(actor);
        if self.requests.wants_save.take() {
            self.save(actor, cx);
            if activation.has_failed_to_save.load() {
                return Poll::Pending;
            }
        }

        self.stop_if_quiet(ctx);
        let must_stop = activation.key.stop_reason().is_some() || activation.own_stop.load() == OwnStop::Save;
        if must_stop && activation.unanswered.load() == 0 {
            self.save_finally(actor, cx);
            ctx.stop();
            return Poll::Ready(());
        }

        if self.begin_queued(actor, ctx, cx) && self.outlives_actor() {
            self.save_before_possible_stop(actor, ctx, cx);
        }
        Poll::Pending
    }
}

impl<A: Actor<Context = Context<A>>> Pump<A> {
    /// Returns whether the state stays when the actor calls `ctx.stop()`.
    fn outlives_actor(&self) -> bool {
        self.requests.activation.host.limits.keep_for.is_some()
    }

    /// Records what a poll of the pump proves: `started` has finished, and any `ctx.stop()` was cancelled by `stopping`.
    fn record_running(&self, actor: &A) {
        let Requests { activation, baseline, final_save, .. } = &*self.requests;
        if activation.starts_untouched.load()
            && let Saving::Always(keeping) = &self.handlers.saving
        {
            activation.starts_untouched.store(false);
            baseline.replace(keeping.baseline(actor, None, &self.handlers.state_types));
        }
        if activation.is_resumed.load() {
            activation.has_run.store(true);
        }

        final_save.set(FinalSave::None);
    }

    /// Saves the changes of the handlers now, if a stop could prevent the save at the end of this poll.
    fn save_before_possible_stop(&self, actor: &A, ctx: &mut Context<A>, cx: &mut Task<'_>) {
        if ctx.waiting() {
            return self.save_if_stopped(actor, ctx, cx);
        }
        if self.requests.own_futures.check(ctx) && !self.requests.unsaved.borrow().is_empty() {
            self.save(actor, cx);
        }
    }

    fn save_if_stopped(&self, actor: &A, ctx: &Context<A>, cx: &mut Task<'_>) {
        if !ctx.state().stopping() || self.requests.activation.has_failed_to_save.load() {
            return;
        }
        // A `ResponseFuture` that need not wait can still be part of this save.
        let has_panicked = self.requests.poll_tasks(cx);
        if has_panicked {
            return;
        }

        self.save(actor, cx);
        // `stopping` may let such a response run after this save.
        if !self.requests.has_opaque_response.get() {
            self.requests.final_save.set(FinalSave::AfterOwnStop);
        }
    }

    fn save(&self, actor: &A, cx: &mut Task<'_>) {
        let Saving::Always(keeping) = &self.handlers.saving else { return };
        let Requests { activation, unsaved, baseline, failure, .. } = &*self.requests;
        // The responses must wait for the deletion.
        if activation.own_stop.load() == OwnStop::Delete {
            return;
        }

        self.requests.collect_results(cx);
        if let Err(why) = keeping.save(
            actor,
            activation,
            &self.handlers.state_types,
            &mut baseline.borrow_mut(),
            &mut unsaved.borrow_mut(),
        ) {
            activation.has_failed_to_save.store(true);
            failure.set(Some(why.into()));
        }
    }

    fn save_finally(&self, actor: &mut A, cx: &mut Task<'_>) {
        let activation = &self.requests.activation;
        match &self.handlers.saving {
            Saving::AtMove(save) if activation.is_moving() => match save(actor) {
                Ok(state) => {
                    let last_request = Some(activation.last_active.load());
                    *lock(&activation.state) = Some(Box::new(HandedState { last_request, ..state }));
                }
                Err(why) => activation.invalidate_state(Loss::Unencodable, why),
            },
            Saving::Always(_) => self.save(actor, cx),
            Saving::AtMove(_) | Saving::Never => {}
        }
        self.requests.final_save.set(FinalSave::BeforeStop);
    }

    /// Stops an idle actor, or a quiet one on a crowded host, if nothing but a request can ever make it run.
    fn stop_if_quiet(&self, ctx: &mut Context<A>) {
        let Requests { activation, own_futures, .. } = &*self.requests;
        let is_idle = activation.is_idle.load();
        if !is_idle && activation.unloading.load() != Unloading::Due {
            return;
        }
        activation.is_idle.store(false);
        if !activation.queue.is_empty() || activation.is_stopping() {
            return;
        }

        if !is_idle && self.requests.is_busy() {
            return activation.unloading.store(Unloading::Postponed);
        }

        activation.unloading.store(Unloading::Never);
        own_futures.check(ctx);
        if !own_futures.has_any() && !ctx.connected() {
            activation.stop(if is_idle { StopReason::Idle } else { StopReason::Unloaded });
        }
    }

    /// Returns whether any request was taken from the queue.
    fn begin_queued(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> bool {
        let taken = (0..MAX_REQUESTS_PER_POLL).take_while(|_| self.begin_next(actor, ctx, cx)).count();
        if taken == MAX_REQUESTS_PER_POLL {
            cx.waker().wake_by_ref();
        }
        taken > 0
    }

    /// Returns `false` if no request can begin now.
    fn begin_next(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> bool {
        let Requests { activation, has_waited, .. } = &*self.requests;
        // No waker is needed: the context polls this future when it stops waiting, and the host wakes the task for
        // other changes.
        if ctx.waiting() {
            has_waited.set(true);
            return false;
        }
        if activation.queue.is_empty() {
            return false;
        }

        // The actor's timers and earlier handlers may have blocked since the poll began.
        let now = clock::read();
        let is_late = !activation.may_begin(now.lease);
        if is_late && !(activation.is_moving() && activation.permit.may_begin_request(now.lease)) {
            return false;
        }
        if now.lease >= activation.poll_began.load() + TIME_SLICE {
            cx.waker().wake_by_ref();
            return false;
        }

        // The next handler may suspend the context again, and the earlier responses must not wait for it.
        if has_waited.get() && self.requests.holds_responses() {
            self.save(actor, cx);
            if activation.has_failed_to_save.load() {
                return false;
            }
        }

        let next = if is_late { self.take_late(now, cx) } else { activation.queue.pop() };
        let Some(envelope) = next else { return false };
        if envelope.expires <= now.monotonic || envelope.is_deletion() {
            envelope.caller.refuse(Refusal::Busy);
        } else {
            self.begin(envelope, now.lease, actor, ctx, cx);
        }
        true
    }

    #[cold]
    fn take_late(&self, now: clock::Reading, cx: &mut Task<'_>) -> Option<Envelope> {
        // The requests for which the actor has waited may have ended during this poll.
        self.requests.collect_results(cx);

        let activation = &self.requests.activation;
        activation.queue.take_first(|envelope| {
            !envelope.is_deletion() && activation.begins_late(envelope.deadline, envelope.is_nested, now)
        })
    }

    fn begin(
        &self,
        envelope: Envelope,
        now: Instant,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut Task<'_>,
    ) {
        let Envelope { handler, body, deadline, mut caller, span, .. } = envelope;
        let activation = &self.requests.activation;
        caller.has_begun = true;
        activation.has_begun.store(true);
        activation.has_run.store(true);
        activation.last_active.store(now);

        match self.handlers.by_index[handler](self, actor, ctx, cx, &body, span) {
            Begun::Answered(outcome) => self.requests.respond(caller, outcome),
            Begun::Pending(outcome) => {
                self.requests.add(caller, outcome, body.len(), deadline);
                cx.waker().wake_by_ref();
            }
        }
    }
}
