//! Delivers requests to a running actor, and sends their outcomes.
//!
//! Requests bypass the actor's mailbox and wait in the key's queue until the actor can begin them. The host
//! therefore always knows which requests have not begun, and those requests can go to the next actor.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context as Task, Poll, Waker};
use std::time::{Duration, Instant};

use actix::dev::MessageResponse;
use actix::prelude::*;
use actix_memberlist::internal::{lock, now};
use actix_memberlist::{PeerMessage, from_bytes, instrument_response};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::{LocalSet, unconstrained};
use tokio::time::timeout_at;
use tracing::Span;

use super::Activation;
use super::saving::{Baseline, Keeping, discard};
use super::unloading::Unloading;
use crate::keyed::backups::store::Responses;
use crate::keyed::clock;
use crate::keyed::key::{StateOrigin, StopReason};
use crate::keyed::reporting::loss::Loss;
use crate::keyed::routing::messages::{Outcome, Refusal, encode};
use crate::keyed::routing::queue::{Caller, Envelope};
use crate::keyed::saved_state::HandedState;
use crate::keyed::state_types::StateTypes;
use crate::keyed::turns::TIME_SLICE;

/// The maximum number of requests that are passed to an actor before it yields to other tasks.
const MAX_REQUESTS_PER_POLL: usize = 64;

/// Extra time to wait for a handler after its request's deadline, because network latency makes the deadline
/// inexact. After this time the caller has certainly timed out.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// Passes a message of one type to an actor.
pub(crate) type Begin<A> = fn(&mut A, &mut Context<A>, &LocalSet, &[u8], Option<Box<Span>>) -> Begun;

/// A request whose handler has been called.
pub(crate) enum Begun {
    Answered(Outcome),
    Pending(LocalBoxFuture<'static, Outcome>),
}

/// A callback that extracts an actor's state, so that it can be handed to the key's next actor.
pub(crate) type Save<A> = Box<dyn Fn(&mut A) -> Result<HandedState, String>>;

/// When an actor's state is saved.
pub(crate) enum Saving<A> {
    Never,
    AtMove(Save<A>),
    Always(Keeping<A>),
}

/// What the pumps of one thread share.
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

/// A request whose handler has ended.
struct Finished {
    /// `None` if the caller has timed out.
    caller: Option<Caller>,
    outcome: Outcome,
    bytes: usize,
    was_late: bool,
}

/// The handlers that have not answered yet, and the tasks that they have spawned.
struct Unanswered {
    outcomes: FuturesUnordered<LocalBoxFuture<'static, Finished>>,
    tasks: LocalSet,
}

/// The requests that an actor has begun.
pub(crate) struct Requests {
    pub(crate) activation: Arc<Activation>,
    unanswered: RefCell<Option<Box<Unanswered>>>,
    /// The outcomes that wait for the actor's state to be saved.
    unsaved: RefCell<Responses>,
    /// Whether the store has a state that must be removed if the actor stops for good.
    must_discard: Cell<bool>,
    baseline: RefCell<Option<Box<Baseline>>>,
    /// Whether the actor has no earlier state, and is still in `started`.
    is_new: Cell<bool>,
    holds_responses: bool,
    /// Whether the actor has ever suspended its context.
    has_waited: Cell<bool>,
    pub(crate) wants_save: Cell<bool>,
    /// The reason why the state could not be saved.
    pub(crate) failure: Cell<Option<Box<str>>>,
}

impl Requests {
    pub(super) fn new<A>(
        activation: Arc<Activation>,
        saving: &Saving<A>,
        baseline: Option<Box<Baseline>>,
    ) -> Self {
        Self {
            baseline: RefCell::new(baseline),
            is_new: Cell::new(activation.key.state_origin() != StateOrigin::Restored),
            activation,
            unanswered: RefCell::default(),
            unsaved: RefCell::default(),
            must_discard: Cell::new(matches!(saving, Saving::Always(_))),
            holds_responses: matches!(saving, Saving::Always(keeping) if keeping.interval.is_none()),
            has_waited: Cell::new(false),
            // A new key must not be without a state for a whole interval.
            wants_save: Cell::new(matches!(saving, Saving::Always(keeping) if keeping.interval.is_some())),
            failure: Cell::new(None),
        }
    }

    /// Polls the handlers' tasks, and collects the results that are ready. Returns whether a task has panicked.
    pub(crate) fn poll_tasks(&self, cx: &mut Task<'_>) -> bool {
        self.collect_results(cx);
        if let Some(unanswered) = &mut *self.unanswered.borrow_mut() {
            let _ = unanswered.tasks.poll_unpin(cx);
        }
        // tokio catches a task's panic. The only sign of the panic is a result channel that closes while the
        // tasks run.
        self.collect_results(cx)
    }

    /// Returns whether a handler has ended without a result.
    fn collect_results(&self, cx: &mut Task<'_>) -> bool {
        let (activation, mut is_interrupted) = (&self.activation, false);
        let mut unanswered = self.unanswered.borrow_mut();
        let Some(unanswered) = unanswered.as_mut().filter(|_| activation.unanswered.load() > 0) else {
            return false;
        };
        while let Poll::Ready(Some(finished)) = unanswered.outcomes.poll_next_unpin(cx) {
            activation.unanswered.fetch_sub(1);
            activation.unanswered_late.fetch_sub(finished.was_late.into());
            activation.unanswered_bytes.fetch_sub(finished.bytes);
            activation.last_active.store(clock::now());
            is_interrupted |= matches!(finished.outcome, Outcome::Interrupted);
            finished
                .caller
                .into_iter()
                .zip([finished.outcome])
                .for_each(|(caller, outcome)| self.respond(caller, outcome));
        }
        if activation.unanswered.load() == 0 {
            activation.latest_deadline.store(None);
        }
        is_interrupted
    }

    fn respond(&self, caller: Caller, outcome: Outcome) {
        if self.holds_responses && !matches!(outcome, Outcome::Refused(_)) {
            self.unsaved.borrow_mut().push((caller, outcome));
        } else {
            caller.send(outcome);
        }
    }

    /// Completes the requests of an actor that has ended. The changes of an actor that has not stopped in an
    /// orderly way are not saved, so its callers learn that their outcomes are unknown.
    pub(crate) fn respond_after_end(&self, is_orderly: bool) {
        let unsaved = &mut *self.unsaved.borrow_mut();
        if is_orderly && self.must_discard.get() {
            discard(&self.activation, unsaved);
        }
        unsaved.clear();
    }
}

/// The future that runs in an actor's context and feeds it requests from the key's queue.
pub(crate) struct Pump<A: Actor<Context = Context<A>>> {
    pub(crate) handlers: Rc<Handlers<A>>,
    pub(crate) requests: Rc<Requests>,
}

impl<A: Actor<Context = Context<A>>> ActorFuture<A> for Pump<A> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) -> Poll<()> {
        let activation = &self.requests.activation;
        if activation.has_failed_to_save.load() {
            return Poll::Pending;
        }
        if self.requests.is_new.take()
            && let Saving::Always(keeping) = &self.handlers.saving
        {
            self.requests.baseline.replace(keeping.baseline(actor, None));
        }
        if self.requests.wants_save.take() {
            self.save(actor, cx);
            if activation.has_failed_to_save.load() {
                return Poll::Pending;
            }
        }
        if activation.unloading.load() == Unloading::Due {
            self.try_unload(ctx);
        }
        match activation.key.stop_reason() {
            Some(reason) if activation.unanswered.load() == 0 => {
                self.save_finally(actor, reason, cx);
                ctx.stop();
                Poll::Ready(())
            }
            _ => {
                self.begin_queued(actor, ctx, cx);
                Poll::Pending
            }
        }
    }
}

impl<A: Actor<Context = Context<A>>> Pump<A> {
    fn save(&self, actor: &A, cx: &mut Task<'_>) {
        let Saving::Always(keeping) = &self.handlers.saving else { return };
        let Requests { activation, unsaved, baseline, failure, .. } = &*self.requests;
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

    fn save_finally(&self, actor: &mut A, reason: StopReason, cx: &mut Task<'_>) {
        let activation = &self.requests.activation;
        match &self.handlers.saving {
            Saving::AtMove(save) if reason == StopReason::Moved => match save(actor) {
                Ok(state) => {
                    let last_request = Some(activation.last_active.load());
                    *lock(&activation.state) = Some(Box::new(HandedState { last_request, ..state }));
                }
                Err(why) => activation.invalidate_state(Loss::Unencodable, why),
            },
            Saving::Always(_) if reason != StopReason::Idle => {
                self.save(actor, cx);
                self.requests.must_discard.set(false);
            }
            _ => {}
        }
    }

    /// Stops a quiet actor if nothing but a request can ever make it run.
    fn try_unload(&self, ctx: &mut Context<A>) {
        let activation = &self.requests.activation;
        if !activation.queue.is_empty() || activation.is_stopping() {
            return;
        }
        activation.unloading.store(Unloading::Never);
        // actix numbers the futures of a context, so this shows whether the pump is the only one so far.
        let has_futures = ctx.spawn(fut::ready(())) != SpawnHandle::default().next().next();
        if !has_futures && !ctx.connected() && self.requests.unanswered.borrow().is_none() {
            activation.stop(StopReason::Unloaded);
        }
    }

    fn begin_queued(&self, actor: &mut A, ctx: &mut Context<A>, cx: &mut Task<'_>) {
        let (requests, activation) = (&self.requests, &self.requests.activation);
        for _ in 0..MAX_REQUESTS_PER_POLL {
            // No waker is needed: the context polls this future when it stops waiting, and the host wakes the
            // task for other changes.
            if ctx.waiting() {
                return requests.has_waited.set(true);
            }
            if activation.queue.is_empty() {
                return;
            }
            let now = now();
            let lease_time = clock::from_monotonic(now);
            let may_begin_late =
                || activation.serves_late() && activation.permit.may_begin_request(lease_time);
            if !activation.may_begin(lease_time) && !may_begin_late() {
                return;
            }
            if now >= activation.poll_began.load() + TIME_SLICE {
                break;
            }
            // The next handler may suspend the context again, and the earlier responses must not wait for it.
            if requests.has_waited.get() && requests.holds_responses {
                self.save(actor, cx);
                if activation.has_failed_to_save.load() {
                    return;
                }
            }
            match activation.queue.pop() {
                Some(envelope) if envelope.expires <= now => envelope.caller.refuse(Refusal::Busy),
                Some(envelope) => self.begin(envelope, lease_time, actor, ctx, cx),
                None => {}
            }
        }
        cx.waker().wake_by_ref();
    }

    fn begin(
        &self,
        envelope: Envelope,
        now: Instant,
        actor: &mut A,
        ctx: &mut Context<A>,
        cx: &mut Task<'_>,
    ) {
        let (Envelope { handler, body, deadline, mut caller, span, .. }, activation) =
            (envelope, &self.requests.activation);
        caller.has_begun = true;
        activation.has_begun.store(true);
        activation.last_active.store(now);
        let mut outcome =
            match self.call(|tasks| self.handlers.by_index[handler](actor, ctx, tasks, &body, span), cx) {
                Begun::Answered(outcome) => return self.requests.respond(caller, outcome),
                Begun::Pending(outcome) => outcome,
            };
        let (bytes, was_late) = (body.len(), activation.is_stopping());
        activation.unanswered.fetch_add(1);
        activation.unanswered_late.fetch_add(was_late.into());
        activation.unanswered_bytes.fetch_add(bytes);
        activation.latest_deadline.store(activation.latest_deadline.load().max(Some(deadline)));
        let finished = async move {
            match timeout_at((deadline + DEADLINE_MARGIN).into(), &mut outcome).await {
                Ok(outcome) => Finished { caller: Some(caller), outcome, bytes, was_late },
                // Cancelling the handler could leave the state half-updated. The handler continues, and still
                // counts against its key's limits.
                Err(_) => {
                    caller.abandon();
                    Finished { caller: None, outcome: outcome.await, bytes, was_late }
                }
            }
        };
        if let Some(unanswered) = &*self.requests.unanswered.borrow() {
            unanswered.outcomes.push(Box::pin(finished));
        }
        cx.waker().wake_by_ref();
    }

    /// Calls a handler with a set for its tasks. The actor keeps the set if the handler has not finished.
    fn call(&self, handler: impl FnOnce(&LocalSet) -> Begun, cx: &mut Task<'_>) -> Begun {
        let unanswered = &mut *self.requests.unanswered.borrow_mut();
        if let Some(unanswered) = unanswered {
            return handler(&unanswered.tasks);
        }
        let mut tasks = self.handlers.spare_tasks.take().unwrap_or_default();
        let begun = handler(&tasks);
        let mut is_empty =
            || unconstrained(&mut tasks).poll_unpin(&mut Task::from_waker(Waker::noop())).is_ready();
        if matches!(begun, Begun::Answered(_)) && is_empty() {
            self.handlers.spare_tasks.set(Some(tasks));
        } else {
            *unanswered = Some(Box::new(Unanswered { outcomes: FuturesUnordered::new(), tasks }));
            cx.waker().wake_by_ref();
        }
        begun
    }
}
