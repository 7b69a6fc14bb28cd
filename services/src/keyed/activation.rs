//! One actor or job of a key, from its start to its end. Each is a task of its own.
//!
//! The task owns the actor's context, and polls it only while the node may. So an actor does not run
//! after its lease has ended, also not after a pause of the process, and one that does not stop in time
//! is dropped.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use tokio::time::sleep;

use super::clock;
use super::envelope::Queue;
use super::key::{Key, StopReason, Term};
use super::messages::HandedState;
use super::permit::Permit;
use super::slot::Loss;
use super::turns;

/// The longest time that the start of an actor may take.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after a start that has failed, so that a flood of requests is no flood of starts.
const FAILED_START_BACKOFF: Duration = Duration::from_millis(100);

/// By default, how long an actor may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// By default, how long a stopping actor may take for requests whose callers still wait.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(30);

/// The polls that an actor gets after its stop deadline: one for its handlers, one for their results, and one to save its
/// state. The thread may have been too busy to poll it in time.
const FINAL_POLLS: u8 = 3;

/// The time limits of an actor.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) idle: Duration,
    /// `None` selects the default, which depends on the requests in flight.
    pub(super) stop_within: Option<Duration>,
}

/// The start and the work of an actor or job. An error is that of its start.
pub(super) type Body = LocalBoxFuture<'static, Result<(), String>>;

/// How an activation has ended.
#[derive(Debug)]
pub(super) enum Ending {
    Stopped,
    /// It was dropped, since it had not stopped in time.
    Late,
    /// It has ended before its first request, with the reason.
    Failed(String),
    Panicked(String),
}

/// What a host and the task of one actor share.
pub(super) struct Activation {
    pub(super) key: Key,
    pub(super) term: Option<Term>,
    pub(super) queue: Rc<Queue>,
    pub(super) permit: Rc<Permit>,
    /// The state that was handed to it until it has taken that, and at its end its own.
    pub(super) state: RefCell<Option<HandedState>>,
    /// Whether it has a state, in `state` or in the actor, whose loss must be counted.
    has_state: Cell<bool>,
    /// The number of its host's activations that have one.
    host_states: Rc<Cell<usize>>,
    /// Why its state cannot be handed over, if that is known before its end.
    loss: RefCell<Option<(Loss, String)>>,
    /// Whether it was started by a move, and not by a request.
    pub(super) is_resumed: Cell<bool>,
    /// Whether its slot is open.
    pub(super) is_open: Cell<bool>,
    /// Whether the actor exists, and whether it has begun a request.
    pub(super) is_started: Cell<bool>,
    pub(super) has_begun: Cell<bool>,
    /// The requests that it has begun and not answered.
    pub(super) unanswered: Cell<usize>,
    /// Their size in bytes, and the latest of their deadlines.
    pub(super) unanswered_bytes: Cell<usize>,
    pub(super) latest_deadline: Cell<Option<Instant>>,
    /// The start of the current poll.
    pub(super) poll_began: Cell<Instant>,
    /// When it has last begun or answered one.
    pub(super) last_active: Cell<Instant>,
    /// The panic of an actor whose other requests are still being answered.
    pub(super) panic: RefCell<Option<String>>,
    /// The end of the lease under which it was told to stop.
    lease_end: Cell<Option<Instant>>,
    late_polls: Cell<u8>,
    limits: Limits,
    stop_by: Cell<Option<Instant>>,
    waker: RefCell<Waker>,
}

impl Activation {
    pub(super) fn new(
        key: Key,
        term: Option<Term>,
        queue: Rc<Queue>,
        permit: Rc<Permit>,
        limits: Limits,
        host_states: Rc<Cell<usize>>,
    ) -> Self {
        Self {
            key,
            term,
            queue,
            permit,
            state: RefCell::default(),
            has_state: Cell::new(false),
            host_states,
            loss: RefCell::default(),
            is_resumed: Cell::new(false),
            is_open: Cell::new(true),
            is_started: Cell::new(false),
            has_begun: Cell::new(false),
            unanswered: Cell::new(0),
            last_active: Cell::new(clock::now()),
            unanswered_bytes: Cell::new(0),
            latest_deadline: Cell::new(None),
            poll_began: Cell::new(crate::state::now()),
            panic: RefCell::default(),
            lease_end: Cell::new(None),
            late_polls: Cell::new(0),
            limits,
            stop_by: Cell::new(None),
            waker: RefCell::new(Waker::noop().clone()),
        }
    }

    pub(super) fn wake(&self) {
        self.waker.borrow().wake_by_ref();
    }

    /// Tells the actor to stop.
    pub(super) fn stop(&self, reason: StopReason) {
        self.key.set_stop_reason(reason);
        match reason {
            // An idle actor gives its state up by design.
            StopReason::Idle => self.set_has_state(false),
            StopReason::Moved => {}
            StopReason::Replaced => self.invalidate_state(Loss::Conflict, String::new()),
            StopReason::Lost if self.permit.presence.is_revoked() => {
                self.invalidate_state(Loss::HostStopped, String::new())
            }
            StopReason::Lost if self.term.is_some() => self.invalidate_state(Loss::LostLease, String::new()),
            StopReason::Lost => self.invalidate_state(Loss::HostStopped, String::new()),
        }
        self.limit_end();
        if reason == StopReason::Lost {
            self.lease_end.set(Some(clock::now()));
        }
    }

    /// Sets the time limit for an actor that is stopping, and whose requests may continue.
    pub(super) fn limit_end(&self) {
        let limit = self.limits.stop_within.unwrap_or_else(|| {
            let awaited =
                self.latest_deadline.get().map(|at| at.saturating_duration_since(crate::state::now()));
            awaited.unwrap_or_default().clamp(STOP_TIMEOUT, MAX_DRAIN_TIME)
        });
        let limits = [Some(clock::now() + limit), self.permit.stop_deadline(), self.stop_by.get()];
        self.stop_by.set(limits.into_iter().flatten().min());
        self.lease_end.set(self.lease_end.get().or(self.permit.lease_end()));
        self.wake();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop_by.get().is_some()
    }

    /// Prevents the hand-over of the state. Only the first reason counts.
    pub(super) fn invalidate_state(&self, loss: Loss, details: String) {
        self.loss.borrow_mut().get_or_insert((loss, details));
    }

    pub(super) fn has_state(&self) -> bool {
        self.has_state.get()
    }

    pub(super) fn set_has_state(&self, has_state: bool) {
        let had_state = self.has_state.replace(has_state);
        self.host_states.update(|count| count + usize::from(has_state) - usize::from(had_state));
    }

    pub(super) fn has_lost_state(&self) -> bool {
        self.loss.borrow().is_some()
    }

    /// Takes the state of an activation that has ended. An error is the reason for its loss.
    pub(super) fn take_state(&self, ending: &Ending) -> Result<Option<HandedState>, (Loss, String)> {
        let had_state = self.has_state();
        self.set_has_state(false);
        match (self.loss.take(), self.state.take(), ending) {
            _ if !had_state => Ok(None),
            (Some(loss), ..) => Err(loss),
            (None, Some(state), _) => Ok(Some(state)),
            (None, None, Ending::Panicked(why) | Ending::Failed(why)) => Err((Loss::Panic, why.clone())),
            (None, None, Ending::Late | Ending::Stopped) => Err((Loss::SlowActor, String::new())),
        }
    }

    /// Whether the actor may begin a request now.
    pub(super) fn may_begin(&self) -> bool {
        self.is_open.get() && self.stop_by.get().is_none() && self.permit.may_begin()
    }

    /// The time of the next check, or the end if the actor must not be polled any more.
    fn check(&self, now: Instant) -> Result<Instant, Ending> {
        if !self.permit.may_run() {
            self.stop(StopReason::Lost);
            return Err(Ending::Stopped);
        }
        let has_work = || self.unanswered.get() > 0 || !self.queue.is_empty();
        match self.stop_by.get() {
            Some(_) if !self.is_started.get() || self.key.stop_reason() == Some(StopReason::Lost) => {
                Err(Ending::Stopped)
            }
            Some(_)
                if self.lease_end.get().is_some_and(|end| end <= now)
                    || self.late_polls.get() == FINAL_POLLS =>
            {
                Err(self.panic.take().map_or(Ending::Late, Ending::Panicked))
            }
            Some(by) => Ok(by),
            None if !self.is_started.get() => Some(self.last_active.get() + START_TIMEOUT)
                .filter(|limit| now < *limit)
                .ok_or_else(|| Ending::Failed(format!("its start took more than {START_TIMEOUT:?}"))),
            None if now < self.last_active.get() + self.limits.idle => {
                Ok(self.last_active.get() + self.limits.idle)
            }
            None if has_work() => Ok(now + self.limits.idle),
            None => {
                self.stop(StopReason::Idle);
                Ok(self.stop_by.get().unwrap_or(now))
            }
        }
    }

    /// Runs the actor until it has ended, or must not run any more.
    pub(super) async fn run(self: Rc<Self>, mut body: Body) -> Ending {
        let mut timer = pin!(sleep(START_TIMEOUT));
        let mut armed = None;
        let ending = poll_fn(|cx| {
            self.waker.borrow_mut().clone_from(cx.waker());
            let now = clock::now();
            let next = match self.check(now) {
                Ok(next) => next,
                Err(ending) => return Poll::Ready(ending),
            };
            let began = crate::state::now();
            let rest = turns::rest(began);
            let next = rest.map_or(next, |rest| now + rest);
            // Most requests put the time off, which need not touch the timer.
            if timer.is_elapsed() || armed.is_none_or(|armed| next < armed) {
                timer.as_mut().reset(tokio::time::Instant::now() + next.saturating_duration_since(now));
                armed = Some(next);
            }
            if timer.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            if rest.is_some() {
                return Poll::Pending;
            }
            if self.stop_by.get().is_some_and(|by| by <= now) {
                self.late_polls.update(|polls| polls + 1);
                cx.waker().wake_by_ref();
            }
            self.poll_began.set(began);
            let was_started = self.is_started.get();
            let polled = catch(|| body.as_mut().poll(cx)).unwrap_or_else(|panic| Poll::Ready(Err(panic)));
            turns::record_poll(began);
            if was_started != self.is_started.get() {
                cx.waker().wake_by_ref();
            }
            polled.map(|result| self.ending(result))
        })
        .await;
        let _ = catch(|| drop(body));
        if matches!(ending, Ending::Failed(_)) && self.stop_by.get().is_none() {
            sleep(FAILED_START_BACKOFF).await;
        }
        ending
    }

    fn ending(&self, result: Result<(), String>) -> Ending {
        let was_expected = self.key.stop_reason().is_some() || self.is_resumed.get() && self.is_started.get();
        match result {
            Ok(()) if self.has_begun.get() || was_expected => Ending::Stopped,
            Ok(()) => Ending::Failed("it has stopped before its first message".into()),
            Err(panic) if self.has_begun.get() || was_expected => Ending::Panicked(panic),
            Err(why) => Ending::Failed(why),
        }
    }
}

/// Calls code of the program. The error tells of its panic.
pub(super) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(panic_text)
}

pub(crate) fn panic_text(panic: Box<dyn Any + Send>) -> String {
    let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    format!("it panicked: {}", text.unwrap_or("without a message"))
}
