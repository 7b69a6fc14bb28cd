//! One actor or job of a key, from its start to its end. Each is a task of its own.
//!
//! The task owns the actor's context, and polls it only while the node may. So an actor does not run
//! after its lease has ended, also not after a pause of the process, and one that does not stop in time
//! is dropped.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use tokio::time::sleep;

use super::clock;
use super::key::{Key, StopReason, Term};
use super::letter::Letter;
use super::messages::HandedState;
use crate::inner::Inner;

/// The longest time that the start of an actor may take.
const START_LIMIT: Duration = Duration::from_secs(30);

/// The pause after a start that has failed, so that a flood of requests is no flood of starts.
const AFTER_FAILURE: Duration = Duration::from_millis(100);

/// The right of a host to run actors.
pub(super) enum Permit {
    /// Its node is in touch with the others, and has been since the host has last asked them.
    View { services: Arc<Inner>, was_out_of_touch: Cell<bool> },
    /// The end of its lease.
    Lease(Cell<Option<Instant>>),
}

impl Permit {
    /// Whether actors may go on with what they have begun.
    pub(super) fn may_run(&self) -> bool {
        match self {
            Self::View { .. } => true,
            Self::Lease(end) => end.get().is_some_and(|end| clock::now() < end),
        }
    }

    /// Whether actors may start, and begin requests.
    pub(super) fn may_begin(&self) -> bool {
        let Self::View { services, was_out_of_touch } = self else { return self.may_run() };
        was_out_of_touch.update(|was| was || !services.is_up_to_date());
        !was_out_of_touch.get()
    }
}

/// The time limits of an actor.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) idle: Duration,
    pub(super) stop_within: Duration,
}

/// The requests that wait for the actor of a key. They outlive it.
pub(super) type Queue = Rc<RefCell<VecDeque<Letter>>>;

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
    pub(super) queue: Queue,
    pub(super) permit: Rc<Permit>,
    /// The state that was handed to it until it has taken that, and at its end its own.
    pub(super) state: RefCell<Option<HandedState>>,
    /// Whether a state could not be written or read.
    pub(super) has_dropped_state: Cell<bool>,
    /// Whether its slot is open.
    pub(super) is_open: Cell<bool>,
    /// Whether the actor exists, and whether it has begun a request.
    pub(super) is_started: Cell<bool>,
    pub(super) has_begun: Cell<bool>,
    /// The requests that it has begun and not answered.
    pub(super) unanswered: Cell<usize>,
    /// When it has last begun or answered one.
    pub(super) last_active: Cell<Instant>,
    /// Whether what it has in memory may be out of date.
    pub(super) is_stale: Cell<bool>,
    limits: Limits,
    stop_by: Cell<Option<Instant>>,
    waker: RefCell<Waker>,
}

impl Activation {
    pub(super) fn new(
        key: Key,
        term: Option<Term>,
        queue: Queue,
        permit: Rc<Permit>,
        limits: Limits,
    ) -> Self {
        Self {
            key,
            term,
            queue,
            permit,
            state: RefCell::default(),
            has_dropped_state: Cell::new(false),
            is_open: Cell::new(true),
            is_started: Cell::new(false),
            has_begun: Cell::new(false),
            unanswered: Cell::new(0),
            last_active: Cell::new(clock::now()),
            is_stale: Cell::new(false),
            limits,
            stop_by: Cell::new(None),
            waker: RefCell::new(Waker::noop().clone()),
        }
    }

    pub(super) fn wake(&self) {
        self.waker.borrow().wake_by_ref();
    }

    /// Has the actor stop: within its limit, and before the present lease ends, since a later one is
    /// not for its slot.
    pub(super) fn stop(&self, reason: StopReason) {
        self.key.set_stop_reason(reason);
        self.is_stale
            .update(|is_stale| is_stale || matches!(reason, StopReason::Replaced | StopReason::Lost));
        self.end_within(if reason == StopReason::Lost { Duration::ZERO } else { self.limits.stop_within });
    }

    /// Sets the time limit for an actor that has stopped by itself, and whose requests may go on.
    pub(super) fn limit_end(&self) {
        self.end_within(self.limits.stop_within);
    }

    fn end_within(&self, limit: Duration) {
        let lease = if let Permit::Lease(end) = &*self.permit { end.get() } else { None };
        self.stop_by.set([Some(clock::now() + limit), lease, self.stop_by.get()].into_iter().flatten().min());
        self.wake();
    }

    /// Whether the actor may begin a request now.
    pub(super) fn may_begin(&self) -> bool {
        self.is_open.get() && self.stop_by.get().is_none() && self.permit.may_begin()
    }

    /// The time of the next check, or the end if the actor must not be polled any more.
    fn check(&self, now: Instant) -> Result<Instant, Ending> {
        if !self.permit.may_run() {
            self.stop(StopReason::Lost);
        }
        let has_work = || self.unanswered.get() > 0 || !self.queue.borrow().is_empty();
        match self.stop_by.get() {
            Some(_) if !self.is_started.get() || self.key.stop_reason() == Some(StopReason::Lost) => {
                Err(Ending::Stopped)
            }
            Some(by) if by <= now => Err(Ending::Late),
            Some(by) => Ok(by),
            None if !self.is_started.get() => Some(self.last_active.get() + START_LIMIT)
                .filter(|limit| now < *limit)
                .ok_or_else(|| Ending::Failed(format!("its start took more than {START_LIMIT:?}"))),
            None if now < self.last_active.get() + self.limits.idle => {
                Ok(self.last_active.get() + self.limits.idle)
            }
            None if has_work() => Ok(now + self.limits.idle),
            None => {
                self.stop(StopReason::Idle);
                Ok(now + self.limits.stop_within)
            }
        }
    }

    /// Runs the actor until it has ended, or must not run any more.
    pub(super) async fn run(self: Rc<Self>, mut body: Body) -> Ending {
        let mut timer = pin!(sleep(START_LIMIT));
        let mut armed = None;
        let ending = poll_fn(|cx| {
            self.waker.borrow_mut().clone_from(cx.waker());
            let now = clock::now();
            let next = match self.check(now) {
                Ok(next) => next,
                Err(ending) => return Poll::Ready(ending),
            };
            // Most requests put the time off, which need not touch the timer.
            if timer.is_elapsed() || armed.is_none_or(|armed| next < armed) {
                timer.as_mut().reset(tokio::time::Instant::now() + next.saturating_duration_since(now));
                armed = Some(next);
            }
            if timer.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            let was_started = self.is_started.get();
            let polled = catch(|| body.as_mut().poll(cx)).unwrap_or_else(|panic| Poll::Ready(Err(panic)));
            if was_started != self.is_started.get() {
                cx.waker().wake_by_ref();
            }
            polled.map(|result| self.ending(result))
        })
        .await;
        let _ = catch(|| drop(body));
        if matches!(ending, Ending::Failed(_)) && self.stop_by.get().is_none() {
            sleep(AFTER_FAILURE).await;
        }
        ending
    }

    fn ending(&self, result: Result<(), String>) -> Ending {
        let was_told = self.key.stop_reason().is_some();
        match result {
            Ok(()) if self.has_begun.get() || was_told => Ending::Stopped,
            Ok(()) => Ending::Failed("it has stopped before its first message".into()),
            Err(panic) if self.has_begun.get() || was_told => Ending::Panicked(panic),
            Err(why) => Ending::Failed(why),
        }
    }
}

/// Calls code of the program. The error tells of its panic.
pub(super) fn catch<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(panic_text)
}

pub(super) fn panic_text(panic: Box<dyn Any + Send>) -> String {
    let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    format!("it panicked: {}", text.unwrap_or("without a message"))
}
