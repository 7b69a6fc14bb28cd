//! The requests that a keyed actor has begun, from the call of their handlers until their outcomes are sent.
//!
//! With `keep_state`, a response must not reveal a change that could still be lost. Such a response is therefore
//! held until the actor has been saved. The saves are made by the [pump](super::pump), the future that also passes
//! the requests to the actor.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::{LocalSet, unconstrained};
use tokio::time::timeout_at;

use super::Activation;
use super::context::SelfStop;
use super::own_futures::OwnFutures;
use super::saving::{Baseline, Saver, commit, send_responses};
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
    /// The size of the request.
    bytes: usize,
    /// Whether the request began after the actor was asked to stop.
    is_late: bool,
}

/// The handlers that have not responded yet, and the tasks that they have spawned.
struct RunningHandlers {
    outcomes: FuturesUnordered<LocalBoxFuture<'static, Finished>>,
    tasks: LocalSet,
}

/// Whether an actor was saved when it began to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FinalSave {
    NotSaved,
    /// The pump has saved the actor, and has then stopped it.
    BeforeStop,
    /// The actor was saved after it had called `ctx.stop()`. It may still decide to continue.
    AfterSelfStop,
    /// Follows `AfterSelfStop` once the actor is gone. Its `ResponseFuture`s may still change data that it has
    /// shared, and such changes are not saved.
    ActorGone,
}

/// The requests that an actor has begun, and what the pump knows about its saves.
pub(super) struct Requests {
    pub(super) activation: Arc<Activation>,
    /// `None` until a handler does not finish immediately.
    running_handlers: RefCell<Option<Box<RunningHandlers>>>,
    /// The outcomes that wait for the actor's state to be saved.
    pub(super) held_responses: RefCell<Responses>,
    /// The actor's encoding after its start, which shows whether a save contains a change.
    pub(super) baseline: RefCell<Option<Box<Baseline>>>,
    /// Whether a pending response may change and stop the actor without a save.
    pub(super) has_opaque_response: Cell<bool>,
    /// Whether the actor uses `back_up_every`.
    saves_periodically: bool,
    /// Whether the actor has ever suspended its context, for example with `ctx.wait`.
    pub(super) has_suspended_context: Cell<bool>,
    pub(super) own_futures: OwnFutures,
    /// Whether the pump leaves the current poll to the actor's own futures.
    pub(super) is_pump_paused: Cell<bool>,
    /// Whether the pump must save the actor in its next poll.
    pub(super) wants_save: Cell<bool>,
    pub(super) final_save: Cell<FinalSave>,
    /// The reason why the state could not be saved.
    pub(super) save_error: Cell<Option<Box<str>>>,
}

impl Requests {
    pub(super) fn new<A>(
        activation: Arc<Activation>,
        saver: Option<&Saver<A>>,
        baseline: Option<Box<Baseline>>,
    ) -> Self {
        let saves_periodically = saver.is_some_and(|saver| saver.interval.is_some());
        Self {
            activation,
            running_handlers: RefCell::default(),
            held_responses: RefCell::default(),
            baseline: RefCell::new(baseline),
            has_opaque_response: Cell::new(false),
            saves_periodically,
            has_suspended_context: Cell::new(false),
            own_futures: OwnFutures::default(),
            is_pump_paused: Cell::new(false),
            // A new key must not be without a state for a whole interval.
            wants_save: Cell::new(saves_periodically),
            final_save: Cell::new(FinalSave::NotSaved),
            save_error: Cell::new(None),
        }
    }

    /// Returns whether responses wait for the next save. With `back_up_every`, they wait only while the actor is
    /// stopping, because it may then be dropped before its next periodic save.
    pub(super) fn holds_responses(&self) -> bool {
        self.activation.host.keeps_state() && (!self.saves_periodically || self.activation.is_stopping())
    }

    /// Calls `run_response` with a set for the tasks that it spawns.
    ///
    /// An actor without a set of its own borrows `spare_tasks`, and keeps that set if anything is still running.
    pub(super) fn with_task_set(
        &self,
        spare_tasks: &Cell<Option<LocalSet>>,
        run_response: impl FnOnce(&LocalSet) -> Begun,
        cx: &mut Context<'_>,
    ) -> Begun {
        let mut running_handlers = self.running_handlers.borrow_mut();
        if let Some(running) = &*running_handlers {
            return run_response(&running.tasks);
        }

        let mut tasks = spare_tasks.take().unwrap_or_default();
        let begun = run_response(&tasks);

        let has_finished = matches!(begun, Begun::Answered(_)) && poll_once(&mut tasks).is_ready();
        if has_finished {
            spare_tasks.set(Some(tasks));
        } else {
            let running = RunningHandlers { outcomes: FuturesUnordered::new(), tasks };
            *running_handlers = Some(Box::new(running));
            cx.waker().wake_by_ref();
        }
        begun
    }

    /// Tracks a request of `bytes` bytes whose handler has not responded yet.
    pub(super) fn track_unanswered(
        &self,
        caller: Caller,
        mut outcome: LocalBoxFuture<'static, Outcome>,
        bytes: usize,
        deadline: Instant,
    ) {
        let is_late = self.activation.is_stopping();
        self.count_unanswered(bytes, deadline, is_late);

        let finished = async move {
            if let Ok(outcome) = timeout_at((deadline + DEADLINE_MARGIN).into(), &mut outcome).await {
                return Finished { caller: Some(caller), outcome, bytes, is_late };
            }

            // The caller has timed out, but cancelling the handler could leave the state half-updated. The handler
            // continues, and still counts against its key's limits.
            caller.abandon();
            Finished { caller: None, outcome: outcome.await, bytes, is_late }
        };
        // `with_task_set` has created `running_handlers`, because this handler has not finished.
        if let Some(running) = &*self.running_handlers.borrow() {
            running.outcomes.push(Box::pin(finished));
        }
    }

    #[inline]
    fn count_unanswered(&self, bytes: usize, deadline: Instant, is_late: bool) {
        let activation = &self.activation;
        activation.unanswered_requests.fetch_add(1);
        activation.unanswered_bytes.fetch_add(bytes);
        let latest_deadline = activation.latest_deadline.load().max(Some(deadline));
        activation.latest_deadline.store(latest_deadline);

        if is_late {
            activation.late_requests.fetch_add(1);
            let late_deadline = activation.late_requests_deadline.load().max(Some(deadline));
            activation.late_requests_deadline.store(late_deadline);
        }
    }

    #[inline]
    fn count_finished(&self, finished: &Finished) {
        let activation = &self.activation;
        activation.unanswered_requests.fetch_sub(1);
        if finished.is_late {
            let was_last = activation.late_requests.fetch_sub(1) == 1;
            if was_last {
                activation.late_requests_deadline.store(None);
            }
        }
        activation.unanswered_bytes.fetch_sub(finished.bytes);
        // In a merge, the late end of a request must not outrank what callers have done on the other side since.
        if !activation.has_lost_contact.load() {
            activation.last_active.store(clock::now());
        }
    }

    /// Polls the handlers' tasks, and collects the results that are ready. Returns whether a task has panicked.
    pub(super) fn poll_tasks(&self, cx: &mut Context<'_>) -> bool {
        // tokio catches a task's panic. The only sign of the panic is a result channel that closes while the
        // tasks run, so the results are collected both before and after.
        self.collect_results(cx);
        if let Some(running) = &mut *self.running_handlers.borrow_mut() {
            self.activation.is_polling_tasks.store(true);
            let _ = running.tasks.poll_unpin(cx);
            self.activation.is_polling_tasks.store(false);
        }
        self.collect_results(cx)
    }

    /// Responds to the requests whose handlers have ended. Returns whether any of them has ended without a result.
    pub(super) fn collect_results(&self, cx: &mut Context<'_>) -> bool {
        let mut running_handlers = self.running_handlers.borrow_mut();
        let Some(running) = running_handlers.as_mut() else { return false };
        if !self.activation.has_unanswered_requests() {
            return false;
        }

        let mut is_any_interrupted = false;
        // tokio's budget must not delay a result, which would then seem to be later than the actor's last save.
        while let Poll::Ready(Some(finished)) = unconstrained(running.outcomes.next()).poll_unpin(cx) {
            self.count_finished(&finished);
            is_any_interrupted |= matches!(finished.outcome, Outcome::Interrupted);
            if let Some(caller) = finished.caller {
                self.respond(caller, finished.outcome);
            }
        }

        if !self.activation.has_unanswered_requests() {
            self.activation.latest_deadline.store(None);
            self.has_opaque_response.set(false);
        }
        is_any_interrupted
    }

    /// Sends the outcome of a request, or holds it until the next save.
    pub(super) fn respond(&self, caller: Caller, outcome: Outcome) {
        // A refusal reveals nothing about the state.
        if matches!(outcome, Outcome::Refused(_)) {
            caller.send(outcome);
            return;
        }
        // The result may show a change that was made after the actor's last save.
        if self.final_save.get() == FinalSave::ActorGone && matches!(outcome, Outcome::Done(_)) {
            self.activation.host.notices.add(Notice::UnsavedStop, UNSAVED_STOP);
            caller.send(Outcome::Unsendable(UNSAVED_STOP.to_owned()));
            return;
        }
        if self.holds_responses() {
            self.held_responses.borrow_mut().push((caller, outcome));
            return;
        }

        // Until the next periodic save, dropping the actor would lose what this response reveals.
        if self.saves_periodically {
            self.activation.set_has_unsaved_changes(true);
        }
        caller.send(outcome);
    }

    /// Drops the handlers' tasks and the held responses. Their callers learn that the outcomes are unknown.
    pub(super) fn interrupt(&self) {
        drop(self.running_handlers.take());
        drop(self.held_responses.take());

        self.activation.unanswered_requests.store(0);
        self.activation.late_requests.store(0);
        self.activation.unanswered_bytes.store(0);
    }

    /// Drops the responses of an actor that has failed. Its changes are not saved, so its callers learn that their
    /// outcomes are unknown.
    pub(super) fn discard_held_responses(&self) {
        self.held_responses.borrow_mut().clear();
    }

    /// Records the orderly end of an actor with a kept state: either it has nothing left to lose, or the host must
    /// warn of an unsaved stop. Only [`commit_stop_and_respond`](Self::commit_stop_and_respond) changes the store.
    pub(super) fn record_stop(&self) {
        if self.final_change().is_some() {
            self.activation.set_has_unsaved_changes(false);
        } else {
            self.activation.host.notices.add(Notice::UnsavedStop, UNSAVED_STOP);
        }

        if self.final_save.get() == FinalSave::AfterSelfStop
            && self.activation.self_stop.load() != SelfStop::Delete
        {
            self.final_save.set(FinalSave::ActorGone);
        }
    }

    /// Applies the orderly end of an actor to its kept state, and releases the held responses.
    pub(super) fn commit_stop_and_respond(&self) {
        if !self.activation.host.keeps_state() {
            return;
        }

        let mut responses = self.held_responses.borrow_mut();
        let committed = match self.final_change() {
            Some(change) => commit(&self.activation, change, &mut responses).map_err(|why| why.to_string()),
            None => Err(UNSAVED_STOP.to_owned()),
        };
        send_responses(&committed, &mut responses);
    }

    /// Returns what the orderly end of the actor means for its kept state. [`Change::None`] leaves the saved state as
    /// it is, whereas `None` means that the actor's last run was not saved.
    fn final_change(&self) -> Option<Change<'static>> {
        let activation = &self.activation;
        let self_stop = activation.self_stop.load();
        if self_stop == SelfStop::Delete {
            return Some(Change::Deleted);
        }

        // Without `keep_for`, a plain `ctx.stop()` deletes the state, unless the actor is still starting.
        let stop_deletes_state = self_stop == SelfStop::Plain && !activation.host.limits.has_keep_for;
        match self.final_save.get() {
            FinalSave::BeforeStop if self.has_state_expired() => Some(Change::Expired),
            FinalSave::BeforeStop | FinalSave::AfterSelfStop | FinalSave::ActorGone => Some(Change::None),
            FinalSave::NotSaved if !activation.has_completed_start.load() => Some(Change::None),
            FinalSave::NotSaved if stop_deletes_state => Some(Change::Deleted),
            FinalSave::NotSaved => None,
        }
    }

    fn has_state_expired(&self) -> bool {
        let activation = &self.activation;
        activation.key.stop_reason() == Some(StopReason::Idle) && activation.state_expiry() <= clock::now()
    }
}

/// Runs a set of tasks once, without registering a waker. Is ready if the set is empty afterwards.
#[inline]
fn poll_once(tasks: &mut LocalSet) -> Poll<()> {
    let mut cx = Context::from_waker(Waker::noop());
    unconstrained(tasks).poll_unpin(&mut cx)
}
