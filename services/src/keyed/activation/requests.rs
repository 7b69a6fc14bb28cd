//! The requests that an actor has begun, from the call of their handlers until their outcomes are sent.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::task::{Context as Task, Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::{LocalSet, unconstrained};
use tokio::time::timeout_at;

use super::Activation;
use super::context::OwnStop;
use super::own_futures::OwnFutures;
use super::saving::{Baseline, Saving, commit, send_responses};
use crate::keyed::backups::store::Responses;
use crate::keyed::backups::store::writes::Change;
use crate::keyed::clock;
use crate::keyed::key::StopReason;
use crate::keyed::reporting::notices::Notice;
use crate::keyed::routing::messages::Outcome;
use crate::keyed::routing::queue::Caller;

/// Extra time to wait for a handler after its request's deadline, because network latency makes the deadline
/// inexact. After this time the caller has certainly timed out.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

const UNSAVED_STOP: &str = "the actor was stopped where it cannot be saved; use `ctx.save_and_stop()` there";

/// A request whose handler has been called.
pub(crate) enum Begun {
    Answered(Outcome),
    Pending(LocalBoxFuture<'static, Outcome>),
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
    has_tasks: bool,
}

/// Whether an actor was saved when it began to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FinalSave {
    None,
    /// The actor had called `ctx.stop()`. It may still decide to continue.
    AfterOwnStop,
    /// The pump has saved the actor, and has then stopped it.
    BeforeStop,
    /// The actor was saved after its own stop, and is gone. Its `ResponseFuture`s may still change what it has shared.
    Passed,
}

/// The requests that an actor has begun, and what the pump knows about its saves.
pub(super) struct Requests {
    pub(super) activation: Arc<Activation>,
    unanswered: RefCell<Option<Box<Unanswered>>>,
    /// The outcomes that wait for the actor's state to be saved.
    pub(super) unsaved: RefCell<Responses>,
    pub(super) baseline: RefCell<Option<Box<Baseline>>>,
    /// Whether a pending response may change and stop the actor without a save.
    pub(super) has_opaque_response: Cell<bool>,
    is_periodic: bool,
    /// Whether the actor has ever suspended its context.
    pub(super) has_waited: Cell<bool>,
    pub(super) own_futures: OwnFutures,
    /// Whether the pump leaves the current poll to the actor's own futures.
    pub(super) is_paused: Cell<bool>,
    pub(super) wants_save: Cell<bool>,
    pub(super) final_save: Cell<FinalSave>,
    /// The reason why the state could not be saved.
    pub(super) failure: Cell<Option<Box<str>>>,
}

impl Requests {
    pub(super) fn new<A>(
        activation: Arc<Activation>,
        saving: &Saving<A>,
        baseline: Option<Box<Baseline>>,
    ) -> Self {
        let is_periodic = matches!(saving, Saving::Always(keeping) if keeping.interval.is_some());
        Self {
            has_opaque_response: Cell::new(false),
            activation,
            unanswered: RefCell::default(),
            unsaved: RefCell::default(),
            baseline: RefCell::new(baseline),
            is_periodic,
            has_waited: Cell::new(false),
            own_futures: OwnFutures::default(),
            is_paused: Cell::new(false),
            // A new key must not be without a state for a whole interval.
            wants_save: Cell::new(is_periodic),
            final_save: Cell::new(FinalSave::None),
            failure: Cell::new(None),
        }
    }

    /// Returns whether responses wait for the next save. A stopping actor may be dropped before a periodic save.
    pub(super) fn holds_responses(&self) -> bool {
        self.activation.host.copies.is_some() && (!self.is_periodic || self.activation.is_stopping())
    }

    /// Returns whether a handler, or a task that a handler has spawned, may still be running.
    pub(super) fn is_busy(&self) -> bool {
        let unanswered = self.unanswered.borrow();
        unanswered.as_ref().is_some_and(|unanswered| unanswered.has_tasks || !unanswered.outcomes.is_empty())
    }

    /// Runs a handler's response with a set for its tasks. The actor keeps the set if the handler has not finished.
    pub(super) fn call(
        &self,
        spare_tasks: &Cell<Option<LocalSet>>,
        handler: impl FnOnce(&LocalSet) -> Begun,
        cx: &mut Task<'_>,
    ) -> Begun {
        let unanswered = &mut *self.unanswered.borrow_mut();
        if let Some(unanswered) = unanswered {
            unanswered.has_tasks = true;
            return handler(&unanswered.tasks);
        }
        let mut tasks = spare_tasks.take().unwrap_or_default();
        let begun = handler(&tasks);
        let mut is_empty =
            || unconstrained(&mut tasks).poll_unpin(&mut Task::from_waker(Waker::noop())).is_ready();
        if matches!(begun, Begun::Answered(_)) && is_empty() {
            spare_tasks.set(Some(tasks));
        } else {
            *unanswered =
                Some(Box::new(Unanswered { outcomes: FuturesUnordered::new(), tasks, has_tasks: true }));
            cx.waker().wake_by_ref();
        }
        begun
    }

    /// Tracks a request of `bytes` bytes whose handler has not answered yet.
    pub(super) fn add(
        &self,
        caller: Caller,
        mut outcome: LocalBoxFuture<'static, Outcome>,
        bytes: usize,
        deadline: Instant,
    ) {
        let activation = &self.activation;
        let was_late = activation.is_stopping();
        activation.unanswered.fetch_add(1);
        activation.unanswered_bytes.fetch_add(bytes);
        activation.latest_deadline.store(activation.latest_deadline.load().max(Some(deadline)));
        if was_late {
            activation.unanswered_late.fetch_add(1);
            activation.late_deadline.store(activation.late_deadline.load().max(Some(deadline)));
        }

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
        if let Some(unanswered) = &*self.unanswered.borrow() {
            unanswered.outcomes.push(Box::pin(finished));
        }
    }

    /// Polls the handlers' tasks, and collects the results that are ready. Returns whether a task has panicked.
    pub(crate) fn poll_tasks(&self, cx: &mut Task<'_>) -> bool {
        self.collect_results(cx);
        if let Some(unanswered) = &mut *self.unanswered.borrow_mut() {
            self.activation.is_in_tasks.store(true);
            unanswered.has_tasks = unanswered.tasks.poll_unpin(cx).is_pending();
            self.activation.is_in_tasks.store(false);
        }
        // tokio catches a task's panic. The only sign of the panic is a result channel that closes while the
        // tasks run.
        let has_panicked = self.collect_results(cx);

        if !self.is_busy() {
            self.activation.resume_unloading();
        }
        has_panicked
    }

    /// Drops the handlers' tasks and the unsaved results. Their callers learn that the outcomes are unknown.
    pub(super) fn interrupt(&self) {
        drop(self.unanswered.take());
        drop(self.unsaved.take());

        self.activation.unanswered.store(0);
        self.activation.unanswered_late.store(0);
        self.activation.unanswered_bytes.store(0);
    }

    /// Returns whether a handler has ended without a result.
    pub(super) fn collect_results(&self, cx: &mut Task<'_>) -> bool {
        let activation = &self.activation;
        let mut is_interrupted = false;
        let mut unanswered = self.unanswered.borrow_mut();
        let Some(unanswered) = unanswered.as_mut().filter(|_| activation.unanswered.load() > 0) else {
            return false;
        };
        // tokio's budget must not delay a result, which would then seem to be later than the actor's last save.
        while let Poll::Ready(Some(finished)) = unconstrained(unanswered.outcomes.next()).poll_unpin(cx) {
            activation.unanswered.fetch_sub(1);
            if finished.was_late && activation.unanswered_late.fetch_sub(1) == 1 {
                activation.late_deadline.store(None);
            }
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
            self.has_opaque_response.set(false);
        }
        is_interrupted
    }

    pub(super) fn respond(&self, caller: Caller, outcome: Outcome) {
        if matches!(outcome, Outcome::Refused(_)) {
            return caller.send(outcome);
        }
        if self.final_save.get() == FinalSave::Passed && matches!(outcome, Outcome::Done(_)) {
            self.activation.host.notices.add(Notice::UnsavedStop, UNSAVED_STOP);
            return caller.send(Outcome::Unsendable(UNSAVED_STOP.to_owned()));
        }
        if self.holds_responses() {
            return self.unsaved.borrow_mut().push((caller, outcome));
        }

        if self.is_periodic && !self.activation.has_state() {
            self.activation.set_has_state(true);
        }
        caller.send(outcome);
    }

    /// Returns what the orderly end of the actor means for its kept state, or `None` if its last run was not saved.
    fn final_change(&self) -> Option<Change<'static>> {
        let activation = &self.activation;
        let has_expired =
            || activation.key.stop_reason() == Some(StopReason::Idle) && activation.expiry() <= clock::now();
        match (activation.own_stop.load(), self.final_save.get()) {
            (OwnStop::Delete, _) => Some(Change::Deleted),
            (_, FinalSave::BeforeStop) if has_expired() => Some(Change::Expired),
            (_, FinalSave::BeforeStop | FinalSave::AfterOwnStop | FinalSave::Passed) => Some(Change::None),
            _ if !activation.has_run.load() => Some(Change::None),
            (OwnStop::Plain, FinalSave::None) if activation.host.limits.keep_for.is_none() => {
                Some(Change::Deleted)
            }
            (_, FinalSave::None) => None,
        }
    }

    /// Records the orderly end of an actor with a kept state.
    pub(super) fn record_stop(&self) {
        match self.final_change() {
            Some(_) => self.activation.set_has_state(false),
            None => self.activation.host.notices.add(Notice::UnsavedStop, UNSAVED_STOP),
        }
        if self.final_save.get() == FinalSave::AfterOwnStop
            && self.activation.own_stop.load() != OwnStop::Delete
        {
            self.final_save.set(FinalSave::Passed);
        }
    }

    /// Completes the requests of an actor that has ended. The changes of an actor that has not stopped in an
    /// orderly way are not saved, so its callers learn that their outcomes are unknown.
    pub(super) fn respond_after_end(&self, is_orderly: bool) {
        let unsaved = &mut *self.unsaved.borrow_mut();
        if is_orderly && self.activation.host.copies.is_some() {
            let committed = match self.final_change() {
                Some(change) => commit(&self.activation, change, unsaved).map_err(|why| why.to_string()),
                None => Err(UNSAVED_STOP.to_owned()),
            };
            send_responses(&committed, unsaved);
        }
        unsaved.clear();
    }
}
