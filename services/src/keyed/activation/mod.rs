//! Runs one instance of a keyed actor or singleton, from start to stop, in its own task. Such an instance is
//! called an activation.
//!
//! The task owns the actor's context, and polls it only while the host is permitted to run actors. An actor
//! therefore never runs after its lease has expired, even after a process pause. An actor that does not stop
//! in time is dropped.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{self, lock};
use crossbeam_utils::atomic::AtomicCell;
use futures_util::future::LocalBoxFuture;
use tokio::task::unconstrained;
use tokio::time::sleep;

use self::context::OwnStop;
use self::nested::CURRENT;
use self::panics::catch;
use self::shared::HostShared;
use self::stop_deadline::StopDeadline;
use self::unloading::Unloading;
use super::fencing::permit::Permit;
use super::fencing::token::FencingToken;
use super::handoff::busy_keys::late_state::LateState;
use super::key::{ActorKey, StateOrigin, StopReason};
use super::reporting::loss::Loss;
use super::routing::queue::Queue;
use super::saved_state::HandedState;
use super::{clock, turns};
use crate::placement::hashing::Slot;

pub(super) mod actor;
pub(super) mod context;
mod doubt;
mod immediate;
pub(super) mod keys;
mod late_requests;
pub(super) mod nested;
mod own_futures;
pub(super) mod panics;
pub(super) mod pump;
mod requests;
pub(super) mod resuming;
pub(super) mod runner;
pub(super) mod saving;
pub(super) mod shared;
mod stop_deadline;
pub(super) mod unloading;
pub(super) mod workers;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The backoff after a keyed actor fails to start. No new actor is started for the same key during this time.
/// This prevents a flood of requests from causing a flood of start attempts.
const FAILED_START_BACKOFF: Duration = Duration::from_millis(100);

/// The default timeout for an actor to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The default limit on how long a stopping actor may keep handling requests whose callers are still waiting.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(30);

/// The number of extra polls that an actor gets after its stop deadline. They cover the case where the thread
/// was too busy to poll the actor in time. Three polls are needed: one to run the handlers, one to collect
/// their results, and one to save the state.
const FINAL_POLLS: u8 = 3;

const STOPPED_WITH_STATE: &str =
    "the actor stopped before its first message; its state stays unless it calls `delete_and_stop`";

/// The future that starts and runs an actor or singleton. An error describes a failed start or a panic.
pub(crate) type Body = LocalBoxFuture<'static, Result<(), String>>;

/// The reason why the task of a keyed actor or singleton finished.
#[derive(Debug)]
pub(crate) enum Ending {
    Stopped,
    /// The actor was dropped because it did not stop in time.
    Late,
    /// The actor failed to start, or stopped before it handled its first request. Contains the reason.
    Failed(String),
    Panicked(String),
    /// The actor was dropped because its state could not be saved.
    Unsaved(String),
}

/// The state shared between a host and the task of one actor, which may run on another thread.
pub(crate) struct Activation {
    pub(crate) key: ActorKey,
    pub(crate) slot: Slot,
    pub(crate) token: Option<FencingToken>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) permit: Arc<Permit>,
    /// The actor's state while it is being handed off. Before the actor starts, this is the state received
    /// from the key's previous actor. After the actor stops, this is the state that it saved.
    pub(crate) state: Mutex<Option<Box<HandedState>>>,
    /// Set if the slot was released while this actor was still busy.
    pub(crate) late: OnceLock<Arc<LateState>>,
    /// Whether this activation has actor state, either in the `state` field or inside the running actor. If
    /// so, dropping that state is reported as a loss. With a store, only the unsaved changes of `back_up_every` count.
    has_state: AtomicCell<bool>,
    pub(crate) host: Arc<HostShared>,
    /// The reason why the actor's state cannot be handed off. Set only if the reason is known before the
    /// actor ends.
    loss: Mutex<Option<(Loss, String)>>,
    /// Whether the actor was started because its key moved to this host, rather than by an incoming request.
    pub(crate) is_resumed: AtomicCell<bool>,
    /// Whether the key's slot (shard) is open on this host, or was open until the key began to move.
    pub(crate) is_open: AtomicCell<bool>,
    /// Whether another actor may have run for the key since this one has started.
    may_be_outdated: AtomicCell<bool>,
    /// Whether the actor has been created. `has_begun` records whether the actor has also started handling a
    /// request.
    pub(crate) is_started: AtomicCell<bool>,
    pub(crate) has_begun: AtomicCell<bool>,
    /// Whether the start is complete. An actor that stops itself before that has failed to start.
    has_run: AtomicCell<bool>,
    own_stop: AtomicCell<OwnStop>,
    /// Whether the handlers' tasks are being polled. They may include other actors.
    is_in_tasks: AtomicCell<bool>,
    /// Whether the state is new or has never changed, and the actor has not finished `started`.
    pub(crate) starts_untouched: AtomicCell<bool>,
    /// Whether the actor has passed its idle timeout, and is to stop unless it has work of its own.
    is_idle: AtomicCell<bool>,
    /// The number of requests that the actor has started handling but has not answered yet.
    pub(crate) unanswered: AtomicCell<usize>,
    /// The number of unanswered requests that were begun after the actor was asked to stop.
    pub(crate) unanswered_late: AtomicCell<u32>,
    /// The latest deadline of those requests.
    late_deadline: AtomicCell<Option<Instant>>,
    nested_requests: AtomicCell<u32>,
    /// Whether the actor has been polled since it was asked to stop.
    pub(crate) has_seen_stop: AtomicCell<bool>,
    pub(crate) has_failed_to_save: AtomicCell<bool>,
    pub(crate) unloading: AtomicCell<Unloading>,
    /// The total size of the actor's unanswered requests, in bytes. Only requests that the actor has started
    /// handling are counted. `latest_deadline` holds the latest deadline among those requests.
    pub(crate) unanswered_bytes: AtomicCell<usize>,
    pub(crate) latest_deadline: AtomicCell<Option<Instant>>,
    /// The time at which the current poll of the actor began, by the [lease clock](clock).
    pub(crate) poll_began: AtomicCell<Instant>,
    /// The time of the actor's last activity. Creating the actor, starting a request and answering a request
    /// all count as activity.
    pub(crate) last_active: AtomicCell<Instant>,
    /// The actor's panic message, kept while its other requests are still being answered.
    pub(crate) panic: Mutex<Option<String>>,
    /// The expiry time of the host's lease, recorded when the actor was asked to stop. If the actor is still
    /// running at that time, it is dropped.
    lease_end: AtomicCell<Option<Instant>>,
    late_polls: AtomicCell<u8>,
    stop_by: StopDeadline,
    waker: Mutex<Waker>,
}

impl Activation {
    pub(crate) fn new(
        (slot, key): (Slot, ActorKey),
        token: Option<FencingToken>,
        queue: Arc<Queue>,
        permit: Arc<Permit>,
        host: Arc<HostShared>,
    ) -> Self {
        Self {
            key,
            slot,
            token,
            queue,
            permit,
            state: Mutex::default(),
            has_state: AtomicCell::new(false),
            host,
            late: OnceLock::new(),
            unanswered_late: AtomicCell::new(0),
            late_deadline: AtomicCell::new(None),
            nested_requests: AtomicCell::new(0),
            has_seen_stop: AtomicCell::new(false),
            has_failed_to_save: AtomicCell::new(false),
            unloading: AtomicCell::new(Unloading::Never),
            loss: Mutex::default(),
            is_resumed: AtomicCell::new(false),
            is_open: AtomicCell::new(true),
            may_be_outdated: AtomicCell::new(false),
            is_started: AtomicCell::new(false),
            has_begun: AtomicCell::new(false),
            has_run: AtomicCell::new(false),
            own_stop: AtomicCell::new(OwnStop::Plain),
            is_idle: AtomicCell::new(false),
            is_in_tasks: AtomicCell::new(false),
            starts_untouched: AtomicCell::new(false),
            unanswered: AtomicCell::new(0),
            last_active: AtomicCell::new(clock::now()),
            unanswered_bytes: AtomicCell::new(0),
            latest_deadline: AtomicCell::new(None),
            poll_began: AtomicCell::new(clock::now()),
            panic: Mutex::default(),
            lease_end: AtomicCell::new(None),
            late_polls: AtomicCell::new(0),
            stop_by: StopDeadline::default(),
            waker: Mutex::new(Waker::noop().clone()),
        }
    }

    pub(crate) fn wake(&self) {
        lock(&self.waker).wake_by_ref();
    }

    /// Requests that the actor stop.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.key.set_stop_reason(reason);
        match reason {
            // The state of an idle actor is dropped by design, and does not count as lost.
            StopReason::Idle if self.host.copies.is_none() => self.set_has_state(false),
            StopReason::Idle | StopReason::Moved | StopReason::Unloaded | StopReason::Deleted => {}
            StopReason::Replaced => self.invalidate_state(Loss::Conflict, String::new()),
            StopReason::Lost if self.permit.presence.is_revoked() => {
                self.invalidate_state(Loss::HostStopped, String::new())
            }
            StopReason::Lost if self.token.is_some() => self.invalidate_state(Loss::LostLease, String::new()),
            StopReason::Lost => self.invalidate_state(Loss::HostStopped, String::new()),
        }
        if reason == StopReason::Lost {
            self.lease_end.store(Some(clock::now()));
        }
        self.limit_end();
    }

    /// Sets the deadline by which a stopping actor must finish. Requests in progress may continue until that
    /// deadline.
    pub(crate) fn limit_end(&self) {
        let limit = self.host.limits.stop_within.unwrap_or_else(|| {
            let awaited = self.latest_deadline.load().map(|at| at.saturating_duration_since(internal::now()));
            awaited.unwrap_or_default().clamp(STOP_TIMEOUT, MAX_DRAIN_TIME)
        });
        let limit = self.permit.stop_deadline().into_iter().fold(clock::now() + limit, Instant::min);
        // The lease end comes first, because the actor's thread reads it once the actor is stopping.
        let _ = self.lease_end.compare_exchange(None, self.permit.lease_end());
        self.stop_by.limit_to(limit);
        self.wake();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_by.load().is_some()
    }

    /// Marks the actor's state as lost, so that it is not handed off. If this is called several times, the
    /// first reason is kept.
    pub(crate) fn invalidate_state(&self, loss: Loss, details: String) {
        lock(&self.loss).get_or_insert((loss, details));
    }

    pub(crate) fn has_state(&self) -> bool {
        self.has_state.load()
    }

    pub(crate) fn set_has_state(&self, has_state: bool) {
        // Count first, so that a concurrent call on another thread cannot take the count below zero.
        self.host.with_state.fetch_add(usize::from(has_state));
        self.host.with_state.fetch_sub(usize::from(self.has_state.swap(has_state)));
    }

    pub(crate) fn has_lost_state(&self) -> bool {
        lock(&self.loss).is_some()
    }

    /// Takes the saved state from an activation that has ended. If the state was lost, returns the reason as
    /// an error.
    pub(crate) fn take_state(&self, ending: &Ending) -> Result<Option<HandedState>, (Loss, String)> {
        let had_state = self.has_state();
        self.set_has_state(false);
        match (lock(&self.loss).take(), lock(&self.state).take(), ending) {
            _ if !had_state => Ok(None),
            _ if self.host.copies.is_some() => Err((Loss::Unsaved, String::new())),
            (Some(loss), ..) => Err(loss),
            (None, Some(state), _) => Ok(Some(*state)),
            (None, None, Ending::Panicked(why) | Ending::Failed(why) | Ending::Unsaved(why)) => {
                Err((Loss::Panic, why.clone()))
            }
            (None, None, Ending::Late | Ending::Stopped) => Err((Loss::SlowActor, String::new())),
        }
    }

    /// Returns whether the actor may start handling a new request now.
    pub(crate) fn may_begin(&self, now: Instant) -> bool {
        self.is_open.load() && self.stop_by.load().is_none() && self.permit.may_begin_request(now)
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.key.stop_reason() == Some(StopReason::Moved)
    }

    /// Checks the host's lease and the actor's timeouts, and returns the time of the next check. If the actor
    /// must not be polled any more, returns an error that describes how the actor ended.
    fn check(&self, now: Instant) -> Result<Instant, Ending> {
        if !self.permit.may_run(now) {
            self.stop(StopReason::Lost);
            return Err(Ending::Stopped);
        }
        let idle_at = self.last_active.load() + self.host.limits.idle;
        let has_work = || self.unanswered.load() > 0 || !self.queue.is_empty();
        match self.stop_by.load() {
            Some(_) if !self.is_started.load() || self.key.stop_reason() == Some(StopReason::Lost) => {
                Err(Ending::Stopped)
            }
            Some(_)
                if self.lease_end.load().is_some_and(|end| end <= now)
                    || self.late_polls.load() == FINAL_POLLS =>
            {
                Err(lock(&self.panic).take().map_or(Ending::Late, Ending::Panicked))
            }
            Some(by) => Ok(by),
            None if !self.is_started.load() => Some(self.last_active.load() + START_TIMEOUT)
                .filter(|limit| now < *limit)
                .ok_or_else(|| Ending::Failed(format!("the start timed out after {START_TIMEOUT:?}"))),
            None if now < idle_at => Ok(self.check_unloading(now, idle_at)),
            None if has_work() => Ok(now + self.host.limits.idle),
            None => Ok(self.check_idle(now)),
        }
    }

    /// Runs the actor until it ends or is no longer allowed to run.
    pub(crate) async fn run(self: Arc<Self>, mut body: Body) -> Ending {
        let mut timer = pin!(sleep(START_TIMEOUT));
        let mut armed = None;
        let mut waker = Waker::noop().clone();
        let mut this = Some(self.clone());
        let ending = poll_fn(|cx| {
            let is_new_waker = !waker.will_wake(cx.waker());
            if is_new_waker {
                waker = cx.waker().clone();
                lock(&self.waker).clone_from(&waker);
            }
            let clock::Reading { monotonic: began, lease: now } = runner::poll_time();
            let next = match self.check(now) {
                Ok(next) => next,
                Err(ending) => return Poll::Ready(ending),
            };
            let pause = turns::pause(began);
            let next = pause.map_or(next, |pause| now + pause);
            // Most requests only postpone the next check, so the timer rarely needs a reset.
            if is_new_waker || timer.is_elapsed() || armed.is_none_or(|armed| next < armed) {
                timer.as_mut().reset((began + next.saturating_duration_since(now)).into());
                armed = Some(next);
                // With an exhausted budget, tokio would not register the waker.
                if pin!(unconstrained(timer.as_mut())).poll(cx).is_ready() {
                    cx.waker().wake_by_ref();
                }
            }
            if pause.is_some() || self.awaits_ownership(now) {
                return Poll::Pending;
            }
            if self.stop_by.load().is_some_and(|by| by <= now) {
                self.late_polls.fetch_add(1);
                cx.waker().wake_by_ref();
            }
            self.poll_began.store(now);
            let was_started = self.is_started.load();
            let outer = CURRENT.replace(this.take());
            let was_stopping = self.is_stopping();
            let polled = catch(|| body.as_mut().poll(cx)).unwrap_or_else(|panic| Poll::Ready(Err(panic)));
            this = CURRENT.replace(outer);
            self.has_seen_stop.store(was_stopping);
            turns::record_poll(began);
            if was_started != self.is_started.load() {
                cx.waker().wake_by_ref();
            }
            polled.map(|result| self.ending(result))
        })
        .await;
        let _ = catch(|| drop(body));
        if matches!(ending, Ending::Failed(_)) && self.stop_by.load().is_none() {
            sleep(FAILED_START_BACKOFF).await;
        }
        ending
    }

    fn keeps_state_after_failed_start(&self) -> bool {
        self.host.copies.is_some()
            && self.key.state_origin() == StateOrigin::Restored
            && self.own_stop.load() != OwnStop::Delete
    }

    fn ending(&self, result: Result<(), String>) -> Ending {
        let was_expected =
            self.key.stop_reason().is_some() || self.is_resumed.load() && self.is_started.load();
        let is_unsaved = self.has_failed_to_save.load();
        match result {
            Ok(()) if self.has_begun.load() || self.has_run.load() || self.key.stop_reason().is_some() => {
                Ending::Stopped
            }
            Ok(()) if self.keeps_state_after_failed_start() => Ending::Failed(STOPPED_WITH_STATE.into()),
            Ok(()) => Ending::Failed("the actor stopped before its first message".into()),
            Err(_) if is_unsaved && self.key.stop_reason() == Some(StopReason::Replaced) => Ending::Stopped,
            Err(why) if is_unsaved && (self.has_begun.load() || was_expected) => Ending::Unsaved(why),
            Err(panic) if self.has_begun.load() || was_expected => Ending::Panicked(panic),
            Err(why) => Ending::Failed(why),
        }
    }
}
