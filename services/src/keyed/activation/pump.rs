//! The pump: the future in a keyed actor's context that passes requests to the actor, saves it and stops it.
//!
//! Requests bypass the actor's mailbox and wait in the key's queue until the actor can begin them, that is,
//! until their handlers can be called. The host therefore always knows which requests have not begun, and those
//! requests can go to the next actor.
//!
//! Saving needs access to the actor, which actix gives only to the futures of its context. actix stops polling
//! those futures when the actor calls `ctx.stop()`. If the state must survive such a stop, the pump therefore
//! saves at the last moments at which it still can.

use std::any::Any;
use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{self, Poll};
use std::time::Instant;

use actix::dev::MessageResponse;
use actix::prelude::*;
use actix_memberlist::PeerMessage;
use actix_memberlist::internal::{decode_received, instrument_response, why_undecodable};
use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::LocalSet;
use tracing::Span;

use super::context::SelfStop;
use super::immediate::take_result;
use super::requests::{Begun, FinalSave, Requests};
use super::saving::Saver;
use crate::keyed::clock;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::routing::messages::{Outcome, Refusal, encode_result};
use crate::keyed::routing::queue::Envelope;
use crate::keyed::state_types::StateTypes;
use crate::keyed::turns::TIME_SLICE;

/// The maximum number of requests that are passed to an actor before it yields to other tasks.
const MAX_REQUESTS_PER_POLL: usize = 64;

/// Passes an encoded message of one type to an actor. See [`begin`].
pub(crate) type Begin<A> =
    fn(&Pump<A>, &mut A, &mut Context<A>, &mut task::Context<'_>, &[u8], Option<Box<Span>>) -> Begun;

/// The handlers and settings that the pumps of one thread share.
pub(crate) struct Handlers<A: Actor<Context = Context<A>>> {
    by_index: Vec<Begin<A>>,
    /// `None` without `keep_state`.
    pub(crate) saver: Option<Saver<A>>,
    pub(crate) state_types: Rc<StateTypes>,
    /// An empty set of tasks. A set takes over a kilobyte, so an actor gets its own only when it needs one.
    spare_tasks: Cell<Option<LocalSet>>,
}

impl<A: Actor<Context = Context<A>>> Handlers<A> {
    pub(crate) fn new(by_index: Vec<Begin<A>>, saver: Option<Saver<A>>, state_types: Rc<StateTypes>) -> Self {
        Self { by_index, saver, state_types, spare_tasks: Cell::new(None) }
    }
}

/// The future that runs in an actor's context and feeds it requests from the key's queue.
pub(crate) struct Pump<A: Actor<Context = Context<A>>> {
    pub(super) handlers: Rc<Handlers<A>>,
    pub(super) requests: Rc<Requests>,
}

impl<A: Actor<Context = Context<A>>> Clone for Pump<A> {
    fn clone(&self) -> Self {
        Self { handlers: self.handlers.clone(), requests: self.requests.clone() }
    }
}

impl<A: Actor<Context = Context<A>>> ActorFuture<A> for Pump<A> {
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut task::Context<'_>,
    ) -> Poll<()> {
        let activation = &self.requests.activation;
        if activation.has_failed_to_save.load() || self.requests.is_pump_paused.get() {
            return Poll::Pending;
        }
        self.record_running(actor);

        let wants_save = self.requests.wants_save.take();
        if wants_save {
            self.save(actor, ctx, cx);
            if activation.has_failed_to_save.load() {
                return Poll::Pending;
            }
        }

        self.stop_if_idle(ctx);
        let must_stop =
            activation.key.stop_reason().is_some() || activation.self_stop.load() == SelfStop::Save;
        if must_stop && !activation.has_unanswered_requests() {
            self.save(actor, ctx, cx);
            self.requests.final_save.set(FinalSave::BeforeStop);
            ctx.stop();
            return Poll::Ready(());
        }

        let has_taken_requests = self.begin_queued(actor, ctx, cx);
        if has_taken_requests && self.state_outlives_actor() {
            self.save_if_stop_is_possible(actor, ctx, cx);
        }
        Poll::Pending
    }
}

/// Following the actor's start, and stopping an idle actor.
impl<A: Actor<Context = Context<A>>> Pump<A> {
    /// Records what a poll of the pump proves: `started` has finished, and any `ctx.stop()` was cancelled by `stopping`.
    ///
    /// If the state has never changed, the actor's encoding after `started` becomes the baseline, against which later
    /// saves detect a change.
    fn record_running(&self, actor: &A) {
        let Requests { activation, baseline, final_save, .. } = &*self.requests;
        if activation.starts_untouched.load()
            && let Some(saver) = &self.handlers.saver
        {
            activation.starts_untouched.store(false);
            baseline.replace(saver.baseline(actor, None, &self.handlers.state_types));
        }
        // An actor that a request has started completes its start only when it begins that request.
        if activation.is_resumed.load() {
            activation.has_completed_start.store(true);
        }

        final_save.set(FinalSave::NotSaved);
    }

    /// Stops an actor that is idle, provided that only a request could make it run again.
    fn stop_if_idle(&self, ctx: &mut Context<A>) {
        let Requests { activation, own_futures, .. } = &*self.requests;
        if !activation.is_idle.load() {
            return;
        }

        activation.is_idle.store(false);
        if activation.queue.is_empty() && !activation.is_stopping() {
            own_futures.detect_new(ctx);
            if !own_futures.has_any() && !ctx.connected() {
                activation.stop(StopReason::Idle);
            }
        }
    }
}

/// Beginning requests.
impl<A: Actor<Context = Context<A>>> Pump<A> {
    /// Begins as many queued requests as possible. Returns whether any request was taken from the queue.
    fn begin_queued(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) -> bool {
        for taken_before in 0..MAX_REQUESTS_PER_POLL {
            let has_taken_request = self.begin_next(actor, ctx, cx);
            if !has_taken_request {
                return taken_before > 0;
            }
        }

        // More requests may be queued, so the task continues after it has yielded.
        cx.waker().wake_by_ref();
        true
    }

    /// Takes one request from the queue, and begins or refuses it. Returns `false` if no request can begin now.
    fn begin_next(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) -> bool {
        let Requests { activation, has_suspended_context, .. } = &*self.requests;
        // No waker is needed: the context polls this future when it stops waiting, and the host wakes the task for
        // other changes.
        if ctx.waiting() {
            has_suspended_context.set(true);
            return false;
        }
        if activation.queue.is_empty() {
            return false;
        }

        // The clock is read again, because the actor's timers and earlier handlers may have blocked the thread.
        let now = clock::read();
        // Late requests are those that an actor still begins while it is stopping because its key moves.
        let takes_only_late_requests = !activation.may_begin_request(now.lease);
        if takes_only_late_requests && !activation.may_begin_late_requests(now.lease) {
            return false;
        }
        let must_yield = now.lease >= activation.poll_start.load() + TIME_SLICE;
        if must_yield {
            cx.waker().wake_by_ref();
            return false;
        }

        // The next handler may suspend the context again, and the earlier responses must not wait for it.
        if has_suspended_context.get() && self.requests.holds_responses() {
            self.save(actor, ctx, cx);
            if activation.has_failed_to_save.load() {
                return false;
            }
        }

        let next =
            if takes_only_late_requests { self.take_late_request(now, cx) } else { activation.queue.pop() };
        let Some(envelope) = next else { return false };
        // A deletion has no handler. The host executes it only while the key has no actor, so its caller must retry.
        if envelope.begin_by <= now.monotonic || envelope.is_deletion() {
            envelope.caller.refuse(Refusal::Busy);
        } else {
            self.call_handler(envelope, now.lease, actor, ctx, cx);
        }
        true
    }

    /// Takes a request that the actor still begins although it is [moving](super::late_requests).
    #[cold]
    fn take_late_request(&self, now: clock::Reading, cx: &mut task::Context<'_>) -> Option<Envelope> {
        // The requests for which the actor has waited may have ended during this poll.
        self.requests.collect_results(cx);

        let activation = &self.requests.activation;
        activation.queue.take_first(|envelope| {
            !envelope.is_deletion()
                && activation.begins_late_request(envelope.deadline, envelope.is_nested, now)
        })
    }

    fn call_handler(
        &self,
        envelope: Envelope,
        now: Instant,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut task::Context<'_>,
    ) {
        let Envelope { handler, body, deadline, mut caller, span, .. } = envelope;
        let activation = &self.requests.activation;
        caller.has_begun = true;
        activation.has_begun_request.store(true);
        activation.has_completed_start.store(true);
        activation.has_lost_contact.store(false);
        activation.last_active.store(now);

        let begin = self.handlers.by_index[handler];
        match begin(self, actor, ctx, cx, &body, span) {
            Begun::Answered(outcome) => self.requests.respond(caller, outcome),
            Begun::Pending(outcome) => {
                self.requests.track_unanswered(caller, outcome, body.len(), deadline);
                cx.waker().wake_by_ref();
            }
        }
    }
}

/// Saving the actor.
impl<A: Actor<Context = Context<A>>> Pump<A> {
    /// Returns whether the state stays when the actor calls `ctx.stop()`.
    fn state_outlives_actor(&self) -> bool {
        self.requests.activation.host.limits.has_keep_for
    }

    /// Saves the actor for `keep_state`, which releases the responses that have waited for the save. A failure sets
    /// `has_failed_to_save` and `save_error`, which ends the actor after this poll.
    fn save(&self, actor: &A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) {
        let Some(saver) = &self.handlers.saver else { return };
        let Requests { activation, held_responses, baseline, save_error, own_futures, .. } = &*self.requests;
        // The responses must wait for the deletion.
        if activation.self_stop.load() == SelfStop::Delete {
            return;
        }

        self.requests.collect_results(cx);

        // An actor that ends for good has no timers that its successor must continue.
        let is_ending = activation.key.stop_reason() == Some(StopReason::Idle)
            || activation.self_stop.load() == SelfStop::Save
            || (ctx.state().stopping() && activation.key.stop_reason().is_none());
        let has_work = !is_ending && own_futures.had_work(ctx);

        let mut baseline = baseline.borrow_mut();
        let mut responses = held_responses.borrow_mut();
        let result = saver.save(
            actor,
            has_work,
            activation,
            &self.handlers.state_types,
            &mut baseline,
            &mut responses,
        );
        if let Err(why) = result {
            activation.has_failed_to_save.store(true);
            save_error.set(Some(why.into()));
        }
    }

    /// Saves the changes of the handlers now, if a stop could prevent the usual save at the end of this poll.
    fn save_if_stop_is_possible(&self, actor: &A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) {
        // `waiting` is also true after `ctx.stop()`.
        if ctx.waiting() {
            self.save_if_stopped(actor, ctx, cx);
            return;
        }

        // A future that a handler has just spawned runs before the usual save, and may stop the actor.
        let has_new_future = self.requests.own_futures.detect_new(ctx);
        if has_new_future && !self.requests.held_responses.borrow().is_empty() {
            self.save(actor, ctx, cx);
        }
    }

    /// Saves an actor that has called `ctx.stop()`.
    fn save_if_stopped(&self, actor: &A, ctx: &mut Context<A>, cx: &mut task::Context<'_>) {
        if !ctx.state().stopping() || self.requests.activation.has_failed_to_save.load() {
            return;
        }

        // A `ResponseFuture` that can complete immediately is included in this save.
        let has_panicked = self.requests.poll_tasks(cx);
        if has_panicked {
            return;
        }

        self.save(actor, ctx, cx);
        // With an opaque response, this save may not be final, because `stopping` may let that response continue.
        if !self.requests.has_opaque_response.get() {
            self.requests.final_save.set(FinalSave::AfterSelfStop);
        }
    }
}

/// Decodes a message of type `M`, and passes it to the actor's handler. This is the [`Begin`] function for
/// `M`.
pub(crate) fn begin<A, M>(
    pump: &Pump<A>,
    actor: &mut A,
    ctx: &mut Context<A>,
    cx: &mut task::Context<'_>,
    body: &[u8],
    span: Option<Box<Span>>,
) -> Begun
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: PeerMessage,
{
    let Ok(msg) = decode_received::<M, M>(body) else {
        return refuse_undecodable::<M>(&pump.requests, body);
    };

    let span_guard = span.as_deref().map(Span::enter);
    let mut response = Some(actor.handle(msg, ctx));
    drop(span_guard);

    // A plain value is taken out of `response`. Any other response stays there, and actix must run it.
    let plain_result = take_result::<M, _>(&mut response);
    let Some(response) = response else {
        return Begun::Answered(to_outcome::<M>(plain_result, span));
    };

    let run = |tasks: &LocalSet| run_response::<A, M>(pump, response, ctx, tasks, span);
    pump.requests.with_task_set(&pump.handlers.spare_tasks, run, cx)
}

/// Lets actix run a handler's response, which may be a future.
fn run_response<A: Actor<Context = Context<A>> + Handler<M>, M: PeerMessage>(
    pump: &Pump<A>,
    mut response: A::Result,
    ctx: &mut Context<A>,
    tasks: &LocalSet,
    span: Option<Box<Span>>,
) -> Begun {
    let (sender, mut receiver) = oneshot::channel();
    let span_guard = span.as_deref().map(Span::enter);
    if let Some(span) = &span {
        instrument_response::<A, M>(&mut response, span);
    }

    // The type of the response determines where actix runs it, and whether the pump can save the actor at a stop.
    let any_response: &mut dyn Any = &mut response;
    let is_actor_response = any_response.is::<ActorResponse<A, M::Result>>();
    let spawns_in_context = is_actor_response || any_response.is::<ResponseActFuture<A, M::Result>>();
    // An opaque response hides its future, so that the future cannot be wrapped in `SaveAtStop`.
    let is_opaque = is_actor_response || any_response.is::<AtomicResponse<A, M::Result>>();
    if let Some(future) = any_response.downcast_mut::<ResponseActFuture<A, M::Result>>()
        && pump.state_outlives_actor()
    {
        SaveAtStop::wrap(future, pump);
    }

    // actix spawns a `ResponseFuture` as a task. Outside this `LocalSet`, the task would outlive the actor
    // and its lease.
    let tasks_guard = tasks.enter();
    response.handle(ctx, Some(sender));
    drop(tasks_guard);
    drop(span_guard);

    match receiver.try_recv() {
        Err(TryRecvError::Empty) => {
            // The future of a response must not count as a timer or stream of the actor.
            if spawns_in_context {
                pump.requests.own_futures.exclude_one();
            }
            if is_opaque {
                pump.requests.has_opaque_response.set(true);
            }
            let outcome = receiver.map(|result| to_outcome::<M>(result.ok(), span));
            Begun::Pending(Box::pin(outcome))
        }
        result => Begun::Answered(to_outcome::<M>(result.ok(), span)),
    }
}

/// Encodes a handler's result. `None` means that the handler has ended without a result.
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
    if let Some(why) = why_undecodable::<M, M>(body) {
        requests.activation.host.notices.add(Notice::UnreadableRequest, &format!("{}: {why}", M::KIND));
    }
    Begun::Answered(Outcome::Refused(Refusal::Undecodable))
}

/// Wraps a handler's response, and saves the actor if that response calls `ctx.stop()`. The pump cannot do that,
/// because actix polls no other future after the stop.
struct SaveAtStop<A: Actor<Context = Context<A>>, T> {
    future: ResponseActFuture<A, T>,
    pump: Pump<A>,
}

impl<A: Actor<Context = Context<A>>, T: 'static> SaveAtStop<A, T> {
    /// Wraps `response` in place.
    fn wrap(response: &mut ResponseActFuture<A, T>, pump: &Pump<A>) {
        let placeholder = Box::pin(fut::wrap_future(std::future::pending()));
        let future = std::mem::replace(response, placeholder);
        *response = Box::pin(Self { future, pump: pump.clone() });
    }
}

impl<A: Actor<Context = Context<A>>, T> ActorFuture<A> for SaveAtStop<A, T> {
    type Output = T;

    fn poll(
        mut self: Pin<&mut Self>,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut task::Context<'_>,
    ) -> Poll<T> {
        let polled = self.future.as_mut().poll(actor, ctx, cx);
        self.pump.save_if_stopped(actor, ctx, cx);
        polled
    }
}
