//! Runs one instance of a keyed actor or singleton, from start to stop, in its own task. Such an instance is called an
//! *activation*.
//!
//! The task owns the actor's context, and polls it only while the host is permitted to run actors. An actor
//! therefore never runs after its lease has expired, even after a process pause. An actor that does not stop
//! in time is dropped.
//!
//! A request has *begun* once it was passed to the actor's handler. Until then it waits in the key's queue, and
//! can still go to another actor. All times are on the [lease clock](clock), except for the deadlines of requests.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use actix_memberlist::internal::{self, lock};
use crossbeam_utils::atomic::AtomicCell;
use futures_util::future::LocalBoxFuture;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use self::context::SelfStop;
use self::nested::CURRENT_ACTIVATION;
use self::panics::catch;
use self::shared::HostShared;
use self::stop_deadline::StopDeadline;
use super::clock::{self, Reading};
use super::fencing::permit::Permit;
use super::fencing::token::FencingToken;
use super::handoff::busy_keys::late_state::LateState;
use super::key::{ActorKey, StateOrigin, StopReason};
use super::routing::queue::Queue;
use super::saved_state::SavedState;
use super::turns;
use crate::placement::hashing::Slot;

pub(super) mod actor;
pub(super) mod context;
mod idleness;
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
const MAX_OVERDUE_POLLS: u8 = 3;

const STOPPED_WITH_STATE: &str =
    "the actor stopped before its first message; its state stays unless it calls `delete_and_stop`";

/// The future that starts and runs an actor or singleton. An error describes a failed start or a panic.
pub(crate) type Body = LocalBoxFuture<'static, Result<(), String>>;

/// The reason why the task of a keyed actor or singleton finished.
#[derive(Debug)]
pub(crate) enum Ending {
    Stopped,
    /// The actor was dropped because it did not stop in time.
    StopTimedOut,
    /// The actor failed to start, or stopped before it handled its first request. Contains the reason.
    FailedStart(String),
    Panicked(String),
    /// The actor was dropped because its state could not be saved.
    FailedSave(String),
}

/// The state shared between a host and the task of one actor, which may run on another thread.
pub(crate) struct Activation {
    pub(crate) key: ActorKey,
    slot: Slot,
    pub(crate) token: Option<FencingToken>,
    pub(crate) queue: Arc<Queue>,
    permit: Arc<Permit>,
    host: Arc<HostShared>,
    /// Wakes the actor's task.
    waker: Mutex<Waker>,

    // The start.
    /// Whether the actor was started because its key moved to this host, rather than by an incoming request.
    pub(crate) is_resumed: AtomicCell<bool>,
    /// Whether the start function has returned the actor.
    pub(crate) is_created: AtomicCell<bool>,
    /// Whether the start is complete. An actor that stops itself before that has failed to start.
    has_completed_start: AtomicCell<bool>,
    has_begun_request: AtomicCell<bool>,

    // The ownership of the key.
    /// Whether the key's slot is open on this host, or was open until the key began to move.
    pub(crate) is_slot_open: AtomicCell<bool>,
    /// Whether another actor may have run for the key since this one has started.
    may_be_outdated: AtomicCell<bool>,

    // The actor's state.
    /// The state of the key's previous actor, until this actor starts.
    pub(crate) state: Mutex<Option<Box<SavedState>>>,
    /// Where the actor's saves go if the slot was released while this actor was still busy.
    pub(crate) late_state: OnceLock<Arc<LateState>>,
    /// Whether the actor has responded since its last periodic save, so that dropping it counts as a loss.
    has_unsaved_changes: AtomicCell<bool>,
    /// Whether the state is new or has never changed, and the actor has not finished `started`.
    pub(crate) starts_untouched: AtomicCell<bool>,
    has_failed_to_save: AtomicCell<bool>,

    // The requests in progress.
    /// The number of requests that the actor has begun but has not responded to yet.
    unanswered_requests: AtomicCell<usize>,
    /// The total size of the unanswered requests, in bytes.
    unanswered_bytes: AtomicCell<usize>,
    /// The latest deadline among the unanswered requests.
    latest_deadline: AtomicCell<Option<Instant>>,
    /// The number of unanswered requests that are late: they began after the actor was asked to stop.
    late_requests: AtomicCell<u32>,
    /// The latest deadline among the late requests.
    late_requests_deadline: AtomicCell<Option<Instant>>,
    /// The number of requests to other keyed actors for which this actor is waiting.
    nested_requests: AtomicCell<u32>,

    // The actor's activity.
    /// The time at which the current poll of the actor began.
    poll_start: AtomicCell<Instant>,
    /// Whether the handlers' tasks are being polled. They may include other actors.
    is_polling_tasks: AtomicCell<bool>,
    /// Whether the host has lost contact with its peers since the actor began its latest request.
    has_lost_contact: AtomicCell<bool>,
    /// The time of the actor's last activity. Creating the actor, starting a request and responding to a request
    /// all count as activity.
    pub(crate) last_active: AtomicCell<Instant>,
    /// Whether the actor has passed its idle timeout, and is to stop unless it has work of its own.
    is_idle: AtomicCell<bool>,

    // The stop.
    self_stop: AtomicCell<SelfStop>,
    /// Set as soon as the actor is stopping.
    stop_deadline: StopDeadline,
    /// Whether the actor has been polled since it was asked to stop.
    pub(crate) has_seen_stop: AtomicCell<bool>,
    /// The number of polls since the stop deadline.
    overdue_polls: AtomicCell<u8>,
    /// The expiry time of the host's lease, recorded when the actor was asked to stop. If the actor is still
    /// running at that time, it is dropped.
    lease_end: AtomicCell<Option<Instant>>,
    /// The actor's panic message, kept while its other requests are still being answered.
    panic: Mutex<Option<String>>,
}

impl Activation {
    pub(crate) fn new(
        slot: Slot,
        key: ActorKey,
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
            host,
            waker: Mutex::new(Waker::noop().clone()),

            is_resumed: AtomicCell::new(false),
            is_created: AtomicCell::new(false),
            has_completed_start: AtomicCell::new(false),
            has_begun_request: AtomicCell::new(false),

            is_slot_open: AtomicCell::new(true),
            may_be_outdated: AtomicCell::new(false),

            state: Mutex::default(),
            late_state: OnceLock::new(),
            has_unsaved_changes: AtomicCell::new(false),
            starts_untouched: AtomicCell::new(false),
            has_failed_to_save: AtomicCell::new(false),

            unanswered_requests: AtomicCell::new(0),
            unanswered_bytes: AtomicCell::new(0),
            latest_deadline: AtomicCell::new(None),
            late_requests: AtomicCell::new(0),
            late_requests_deadline: AtomicCell::new(None),
            nested_requests: AtomicCell::new(0),

            last_active: AtomicCell::new(clock::now()),
            poll_start: AtomicCell::new(clock::now()),
            is_polling_tasks: AtomicCell::new(false),
            has_lost_contact: AtomicCell::new(false),
            is_idle: AtomicCell::new(false),

            self_stop: AtomicCell::new(SelfStop::Plain),
            stop_deadline: StopDeadline::default(),
            has_seen_stop: AtomicCell::new(false),
            overdue_polls: AtomicCell::new(0),
            lease_end: AtomicCell::new(None),
            panic: Mutex::default(),
        }
    }

    pub(crate) fn wake(&self) {
        lock(&self.waker).wake_by_ref();
    }

    pub(crate) fn may_begin_request(&self, now: Instant) -> bool {
        self.is_slot_open.load() && self.stop_deadline.load().is_none() && self.permit.may_begin_request(now)
    }

    #[inline]
    pub(crate) fn has_unanswered_requests(&self) -> bool {
        self.unanswered_requests.load() > 0
    }
}

/// Stopping the actor.
impl Activation {
    /// Requests that the actor stop.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.key.set_stop_reason(reason);
        // An actor that is already stopping keeps its first stop reason, so only the lease end drops it now.
        if reason == StopReason::Lost {
            self.lease_end.store(Some(clock::now()));
        }

        self.set_stop_deadline();
    }

    /// Sets the deadline by which a stopping actor must finish, unless it already has an earlier one. Requests
    /// in progress may continue until that deadline.
    pub(crate) fn set_stop_deadline(&self) {
        let timeout = self.stop_timeout();
        let mut deadline = clock::now() + timeout;
        if let Some(host_deadline) = self.permit.stop_deadline() {
            deadline = deadline.min(host_deadline);
        }

        // The lease end comes first, because the actor's thread reads it once the actor is stopping.
        let _ = self.lease_end.compare_exchange(None, self.permit.lease_end());
        self.stop_deadline.limit_to(deadline);
        self.wake();
    }

    /// Returns how long the actor may take to stop. By default, that depends on how long its callers will wait.
    fn stop_timeout(&self) -> Duration {
        if let Some(configured) = self.host.limits.stop_within {
            return configured;
        }

        let Some(latest_deadline) = self.latest_deadline.load() else { return STOP_TIMEOUT };
        let longest_wait = latest_deadline.saturating_duration_since(internal::now());
        longest_wait.clamp(STOP_TIMEOUT, MAX_DRAIN_TIME)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_deadline.load().is_some()
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.key.stop_reason() == Some(StopReason::Moved)
    }

    /// Returns whether the actor's slot was released to its new owner while the actor was still busy.
    pub(crate) fn is_straggler(&self) -> bool {
        self.late_state.get().is_some()
    }

    /// Sets the flag, and updates the host's count of such actors. Returns the previous value.
    pub(crate) fn set_has_unsaved_changes(&self, has_changes: bool) -> bool {
        // The flag rarely changes, and a load is cheaper than a swap.
        if self.has_unsaved_changes.load() == has_changes {
            return has_changes;
        }

        // Count first, so that a concurrent call on another thread cannot take the count below zero.
        if has_changes {
            self.host.unsaved_actors.fetch_add(1);
        }
        let had_changes = self.has_unsaved_changes.swap(has_changes);
        if had_changes {
            self.host.unsaved_actors.fetch_sub(1);
        }
        had_changes
    }
}

/// Keeping the actor from running while another host may have taken over its key.
///
/// After a process pause or a partition, the key's next actor may have cancelled this actor's timers. This actor is
/// therefore not polled until its slot is open again. If it must stop instead, it stops without running its futures.
impl Activation {
    /// Returns whether the actor must not be polled now. The host wakes the actor when that changes. A stopping actor
    /// that can wait no longer is marked as possibly outdated instead.
    fn awaits_ownership(&self, now: Instant) -> bool {
        let is_permitted = self.permit.may_begin_request(now);
        let Some(stop_deadline) = self.stop_deadline.load() else {
            return !is_permitted || !self.is_slot_open.load();
        };
        if is_permitted {
            return false;
        }

        // The peers may have failed, and not this host. So the requests in progress get the time that is left.
        if self.has_unanswered_requests() && now < stop_deadline {
            return true;
        }

        // The next poll then stops the actor without running its futures.
        self.may_be_outdated.store(true);
        false
    }

    /// Records that the host has regained contact with its peers, and is about to confirm its slots.
    pub(crate) fn record_regained_contact(&self, may_have_failed_over: bool) {
        self.has_lost_contact.store(true);
        if !self.is_stopping() {
            self.is_slot_open.store(false);
        }
        if may_have_failed_over {
            self.may_be_outdated.store(true);
        }
    }

    /// Lets the actor continue, because its slot is open and it has the key's latest state.
    pub(crate) fn confirm_ownership(&self) {
        self.may_be_outdated.store(false);
        self.is_slot_open.store(true);
        self.wake();
    }
}

/// The actor's task.
impl Activation {
    /// Runs the actor until it ends or is no longer allowed to run.
    async fn run(self: Arc<Self>, mut body: Body) -> Ending {
        // The timer wakes the task for the next call of `check_deadlines`, at the time `scheduled_check`.
        let mut check_timer = pin!(sleep(START_TIMEOUT));
        let mut scheduled_check = None;
        // A copy of `self.waker`, which most polls can compare without taking the lock.
        let mut known_waker = Waker::noop().clone();
        let mut spare_handle = Some(self.clone());

        let ending = poll_fn(|cx| {
            let is_new_waker = !known_waker.will_wake(cx.waker());
            if is_new_waker {
                known_waker = cx.waker().clone();
                lock(&self.waker).clone_from(&known_waker);
            }

            let now = runner::poll_time();
            let mut next_check = match self.check_deadlines(now.lease) {
                Ok(next_check) => next_check,
                Err(ending) => return Poll::Ready(ending),
            };
            // Actors that have blocked the thread must pause, so that timers and sockets get their turn.
            let pause = turns::required_pause(now.monotonic);
            if let Some(pause) = pause {
                next_check = now.lease + pause;
            }

            // Most requests only postpone the next check, so the timer rarely needs a reset.
            let needs_reset = is_new_waker
                || check_timer.is_elapsed()
                || scheduled_check.is_none_or(|scheduled| next_check < scheduled);
            if needs_reset {
                let delay = next_check.saturating_duration_since(now.lease);
                restart_timer(check_timer.as_mut(), now.monotonic + delay, cx);
                scheduled_check = Some(next_check);
            }

            if pause.is_some() || self.awaits_ownership(now.lease) {
                return Poll::Pending;
            }
            self.poll_body(&mut body, &mut spare_handle, now, cx)
        })
        .await;

        // The actor's `Drop` implementation may panic.
        let _ = catch(|| drop(body));
        if matches!(ending, Ending::FailedStart(_)) && !self.is_stopping() {
            sleep(FAILED_START_BACKOFF).await;
        }
        ending
    }

    /// Checks the host's lease and the actor's timeouts, and returns the time of the next check. If the actor
    /// must not be polled any more, returns an error that describes how the actor ended. Also begins the stop of an
    /// actor that has been without requests for too long.
    fn check_deadlines(&self, now: Instant) -> Result<Instant, Ending> {
        if !self.permit.may_run(now) {
            self.stop(StopReason::Lost);
            return Err(Ending::Stopped);
        }

        if let Some(stop_deadline) = self.stop_deadline.load() {
            self.check_stopping(now)?;
            return Ok(stop_deadline);
        }

        if !self.is_created.load() {
            // Until the actor exists, `last_active` is the time at which its start began.
            let start_deadline = self.last_active.load() + START_TIMEOUT;
            if start_deadline <= now {
                return Err(Ending::FailedStart(format!("the start timed out after {START_TIMEOUT:?}")));
            }
            return Ok(start_deadline);
        }

        let idle_at = self.last_active.load() + self.host.limits.idle;
        if now < idle_at {
            Ok(idle_at)
        } else if self.has_unanswered_requests() || !self.queue.is_empty() {
            Ok(now + self.host.limits.idle)
        } else {
            Ok(self.check_idle(now))
        }
    }

    /// Returns an error if a stopping actor must be dropped now.
    fn check_stopping(&self, now: Instant) -> Result<(), Ending> {
        if !self.is_created.load() || self.key.stop_reason() == Some(StopReason::Lost) {
            return Err(Ending::Stopped);
        }

        let has_lease_ended = self.lease_end.load().is_some_and(|end| end <= now);
        if has_lease_ended || self.overdue_polls.load() == MAX_OVERDUE_POLLS {
            let panic = lock(&self.panic).take();
            return Err(panic.map_or(Ending::StopTimedOut, Ending::Panicked));
        }
        Ok(())
    }

    /// Polls the actor once. `spare_handle` is a clone of this activation's `Arc`. It is lent to
    /// `CURRENT_ACTIVATION` during the poll, which saves a clone for each poll.
    #[inline]
    fn poll_body(
        &self,
        body: &mut Body,
        spare_handle: &mut Option<Arc<Self>>,
        now: Reading,
        cx: &mut Context<'_>,
    ) -> Poll<Ending> {
        let is_overdue = self.stop_deadline.load().is_some_and(|deadline| deadline <= now.lease);
        if is_overdue {
            // The actor gets its last `MAX_OVERDUE_POLLS` polls without delay.
            self.overdue_polls.fetch_add(1);
            cx.waker().wake_by_ref();
        }

        self.poll_start.store(now.lease);
        let was_created = self.is_created.load();
        let was_stopping = self.is_stopping();

        let outer_activation = CURRENT_ACTIVATION.replace(spare_handle.take());
        let polled = catch(|| body.as_mut().poll(cx)).unwrap_or_else(|panic| Poll::Ready(Err(panic)));
        *spare_handle = CURRENT_ACTIVATION.replace(outer_activation);

        self.has_seen_stop.store(was_stopping);
        turns::record_poll(now.monotonic);
        // Other timeouts apply once the actor exists, so the next check must be scheduled again.
        if was_created != self.is_created.load() {
            cx.waker().wake_by_ref();
        }

        match polled {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(())) => Poll::Ready(self.ending_after_stop()),
            Poll::Ready(Err(why)) => Poll::Ready(self.ending_after_error(why)),
        }
    }

    fn ending_after_stop(&self) -> Ending {
        let was_asked_to_stop = self.key.stop_reason().is_some();
        if self.has_begun_request.load() || self.has_completed_start.load() || was_asked_to_stop {
            return Ending::Stopped;
        }

        let is_state_kept = self.host.keeps_state()
            && self.key.state_origin() == StateOrigin::Restored
            && self.self_stop.load() != SelfStop::Delete;
        let why =
            if is_state_kept { STOPPED_WITH_STATE } else { "the actor stopped before its first message" };
        Ending::FailedStart(why.into())
    }

    fn ending_after_error(&self, why: String) -> Ending {
        let stop_reason = self.key.stop_reason();
        let has_resumed = self.is_resumed.load() && self.is_created.load();
        let is_past_start = self.has_begun_request.load() || has_resumed || stop_reason.is_some();

        if !is_past_start {
            Ending::FailedStart(why)
        } else if !self.has_failed_to_save.load() {
            Ending::Panicked(why)
        } else if stop_reason == Some(StopReason::Replaced) {
            // The state is outdated anyway, because another host has taken over the key.
            Ending::Stopped
        } else {
            Ending::FailedSave(why)
        }
    }
}

/// Resets `timer`, so that it wakes the current task at `deadline` on the monotonic clock.
fn restart_timer(mut timer: Pin<&mut Sleep>, deadline: Instant, cx: &mut Context<'_>) {
    timer.as_mut().reset(deadline.into());

    // With an exhausted budget, tokio would not register the waker.
    let has_elapsed = pin!(unconstrained(timer)).poll(cx).is_ready();
    if has_elapsed {
        cx.waker().wake_by_ref();
    }
}
