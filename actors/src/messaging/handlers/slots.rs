//! The slots of a [window](super::window). Each slot tracks one message that is in flight to an actor, until the
//! message has a result or expires.
//!
//! A request's future is polled only after its slot has been woken. The cost of a wakeup therefore depends on the
//! number of completed requests, not on the number of pending requests.
//!
//! actix skips a message if nobody awaits its result. So when a request reaches its deadline, this module
//! cancels the request by dropping its future. A handler that gets [batches of calls](super::calls) instead of
//! requests checks their deadlines itself.
//!
//! If the handler has already started the request, the handler keeps running, and its completion cannot be
//! observed. Its slot is freed nevertheless, because a few calls that hang would otherwise fill the window.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, ThreadId};
use std::time::Instant;

use actix::dev::RecipientRequest;
use actix::{Arbiter, MailboxError, Recipient};
use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::calls::{CallId, CallResults};
use super::context::MessageContext;
use super::deadline::{self, TIMER_RESOLUTION, is_late};
use super::queue::drop_all;
use crate::messaging::answers::Handled;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::{self, now};
use crate::supervisor::catch;

/// Maximum number of messages in flight to one handler. It is 64 because each slot is tracked by one bit of a `u64`.
pub(super) const WINDOW_SIZE: usize = u64::BITS as usize;

/// The slots, as a window shares them with its batches and with the task that cancels expired requests.
pub(super) struct SharedSlots<T: Handled> {
    slots: Mutex<Slots<T>>,
    woken: Arc<WokenSlots>,
    /// Notified when the task that cancels expired requests must run earlier than scheduled.
    rescheduled: Notify,
    /// Whether the window has been dropped.
    is_abandoned: AtomicBool,
}

impl<T: Handled> SharedSlots<T> {
    pub(super) fn new(woken: Arc<WokenSlots>) -> Self {
        Self {
            slots: Mutex::new(Slots { all: Vec::new(), next_check: None }),
            woken,
            rescheduled: Notify::new(),
            is_abandoned: AtomicBool::new(false),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Slots<T>> {
        lock(&self.slots)
    }

    /// Ensures that the check for expired requests runs by `deadline`. `slots` is the result of [`lock`](Self::lock).
    #[inline]
    pub(super) fn schedule_check(&self, slots: &mut Slots<T>, deadline: Instant) {
        if slots.next_check.is_none_or(|next_check| deadline < next_check) {
            slots.next_check = Some(deadline);
            self.rescheduled.notify_one();
        }
    }

    /// Cancels each request when it expires. Never completes.
    pub(super) async fn run_expiry(self: Arc<Self>) {
        loop {
            let rescheduled = self.rescheduled.notified();
            match self.cancel_expired() {
                Some(next_check) => {
                    let _ = timeout_at(next_check.into(), rescheduled).await;
                }
                None => rescheduled.await,
            }
        }
    }

    /// Cancels the requests that have expired, and schedules the next check. Returns the time of that check.
    fn cancel_expired(&self) -> Option<Instant> {
        let now = now();
        let mut slots = self.lock();

        let mut cancelled_futures = Vec::new();
        let mut cancelled_bits = 0;
        for (index, slot) in slots.all.iter_mut().enumerate() {
            let is_expired = slot.pending_deadline().is_some_and(|deadline| is_late(deadline, now));
            if !is_expired {
                continue;
            }

            // Dropping the future cancels the request. That happens below, after the lock is released.
            if let Some(request) = &mut slot.request {
                let future = std::mem::replace(&mut request.future, Box::pin(None));
                cancelled_futures.push(future);
            }
            slot.state = SlotState::Ended(Err(MailboxError::Timeout));
            cancelled_bits |= 1 << index;
        }

        // The timer may fire up to `TIMER_RESOLUTION` late, so it is set that much before the deadline. From that time
        // on, `is_late` counts the request as expired.
        let next_check = slots.earliest_deadline().map(|deadline| deadline - TIMER_RESOLUTION);
        slots.next_check = next_check;
        drop(slots);

        self.woken.wake(cancelled_bits);
        // A future may hold a result, whose `Drop` is application code.
        let _ = catch(|| drop(cancelled_futures));
        next_check
    }

    /// Records that the window has been dropped, and drops the contents of all slots.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Relaxed);

        // A batch may outlive the window, and must not be left with results whose `Drop` may panic.
        let slots = std::mem::take(&mut self.lock().all);
        drop_all(slots.into_iter());
    }
}

impl<T: Handled> CallResults<T::Result> for SharedSlots<T> {
    fn end(&self, id: CallId, result: Option<T::Result>) {
        let mut slots = self.lock();
        let Some(slot) = slots.get_mut(id.slot) else { return };
        // If the call has expired, its slot may already belong to a later call.
        let is_awaited = matches!(slot.state, SlotState::Called(number) if number == id.number);
        if !is_awaited {
            return;
        }
        slot.state = SlotState::Ended(result.ok_or(MailboxError::Closed));
        drop(slots);

        self.woken.observe_actor_and_wake(1 << id.slot);
    }

    fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Relaxed)
    }
}

/// The slots of one window. Each slot is created on its first use.
pub(super) struct Slots<T: Handled> {
    all: Vec<Slot<T>>,
    /// The time of the next check for expired requests.
    next_check: Option<Instant>,
}

impl<T: Handled> Slots<T> {
    #[inline]
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut Slot<T>> {
        self.all.get_mut(index)
    }

    /// Returns a slot, and creates it if it is the first one that does not exist yet.
    #[inline]
    pub(super) fn get_or_create(&mut self, index: usize) -> Option<&mut Slot<T>> {
        if index == self.all.len() && index < WINDOW_SIZE {
            self.all.push(Slot { state: SlotState::Free, request: None, context: None });
        }
        self.all.get_mut(index)
    }

    pub(super) fn is_any_in_use(&self) -> bool {
        self.all.iter().any(|slot| !matches!(slot.state, SlotState::Free))
    }

    /// Returns the earliest deadline among the pending requests.
    fn earliest_deadline(&self) -> Option<Instant> {
        self.all.iter().filter_map(Slot::pending_deadline).min()
    }
}

/// Storage for one message in flight. It is reused after the message has ended.
pub(super) struct Slot<T: Handled> {
    pub(super) state: SlotState<T::Result>,
    /// `None` if the handler takes batches.
    pub(super) request: Option<ActorRequest<T>>,
    /// The message's deadline and response handle. A free slot may still hold the context of its last message.
    pub(super) context: Option<MessageContext>,
}

pub(super) enum SlotState<R> {
    Free,
    /// A request to an actor is pending.
    Requested,
    /// The call with this number is pending in a batch.
    Called(u64),
    /// The call has ended or the request was cancelled, and the window has not collected the result yet.
    Ended(Result<R, MailboxError>),
}

impl<T: Handled> Slot<T> {
    /// Returns the result and frees the slot, if the message has completed or has been cancelled.
    #[inline(always)]
    pub(super) fn poll(&mut self) -> Option<Result<T::Result, MailboxError>> {
        if matches!(self.state, SlotState::Requested)
            && let Some(request) = &mut self.request
        {
            let result = request.poll()?;
            self.state = SlotState::Free;
            return Some(result);
        }

        // A call or a cancelled request has its result in the state. Any other state is put back.
        match std::mem::replace(&mut self.state, SlotState::Free) {
            SlotState::Ended(result) => Some(result),
            unchanged => {
                self.state = unchanged;
                None
            }
        }
    }

    /// Returns the deadline of the slot's request, if that request is still pending.
    fn pending_deadline(&self) -> Option<Instant> {
        match self.state {
            SlotState::Requested | SlotState::Called(_) => self.context.as_ref()?.deadline,
            SlotState::Free | SlotState::Ended(_) => None,
        }
    }
}

/// The part of a slot that sends actix requests, one after another.
pub(super) struct ActorRequest<T: Handled> {
    /// A clone of the actor's `Recipient`, used only by this slot. A full actix mailbox still accepts one
    /// message from a `Recipient`, provided that this `Recipient` has no message queued. If the slots shared
    /// one `Recipient`, most messages would need a new clone.
    recipient: Recipient<T>,
    future: Pin<Box<Option<RecipientRequest<T>>>>,
    waker: Waker,
}

impl<T: Handled> ActorRequest<T> {
    #[cold]
    pub(super) fn new(recipient: &Recipient<T>, woken: &Arc<WokenSlots>, index: usize) -> Self {
        let waker = Arc::new(SlotWaker { woken: woken.clone(), bit: 1 << index });
        Self { recipient: recipient.clone(), future: Box::pin(None), waker: waker.into() }
    }

    /// Sends a request, and returns its result if it has already ended.
    ///
    /// The future is polled immediately. If the mailbox is full, actix queues the request only on its first poll, so a
    /// later request could otherwise overtake it.
    #[inline(always)]
    pub(super) fn send(
        &mut self,
        msg: T,
        start_by: Option<Instant>,
        span: &HandlerSpan,
    ) -> Option<Result<T::Result, MailboxError>> {
        // While these guards exist, thread-locals pass the span and the deadline to the message's envelope.
        let _span_guard = span.offer();
        let _deadline_guard = start_by.map(deadline::announce);

        self.future.set(Some(self.recipient.send(msg)));
        self.poll()
    }

    /// A finished future stays in place, because it owns nothing and the next request overwrites it.
    #[inline(always)]
    fn poll(&mut self) -> Option<Result<T::Result, MailboxError>> {
        let future = self.future.as_mut().as_pin_mut()?;
        match future.poll(&mut Context::from_waker(&self.waker)) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }
}

/// The waker for the requests of one slot.
struct SlotWaker {
    woken: Arc<WokenSlots>,
    bit: u64,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.observe_actor_and_wake(self.bit);
    }
}

/// The thread on which an actor runs, and its arbiter if it has one.
pub(super) type ActorThread = (ThreadId, Option<ArbiterHandle>);

/// Records which slots have been woken, and wakes the task that polls them.
///
/// A `Recipient` reveals neither the thread of its actor nor a panic. Both are therefore observed when the actor wakes
/// a slot, because that wakeup runs on the actor's thread.
pub(super) struct WokenSlots {
    /// One bit for each slot.
    bits: AtomicU64,
    task: Waker,
    /// Detected the first time that the actor wakes a slot.
    actor_thread: OnceLock<ActorThread>,
    /// Whether a slot was woken by a panicking thread since the last check.
    has_panicked: AtomicBool,
}

impl WokenSlots {
    pub(super) fn new(task: Waker) -> Self {
        Self {
            bits: AtomicU64::new(0),
            task,
            actor_thread: OnceLock::new(),
            has_panicked: AtomicBool::new(false),
        }
    }

    /// Returns the number of messages that have ended, and that the window has not collected yet.
    pub(super) fn count(&self) -> u32 {
        self.bits.load(Relaxed).count_ones()
    }

    /// Returns the bits of the woken slots, and clears them.
    #[inline]
    pub(super) fn take_bits(&self) -> u64 {
        self.bits.swap(0, AcqRel)
    }

    /// Returns whether a panic in the actor has failed a message since the last call.
    #[inline]
    pub(super) fn take_panicked(&self) -> bool {
        self.has_panicked.load(Relaxed) && self.has_panicked.swap(false, Relaxed)
    }

    pub(super) fn actor_thread(&self) -> Option<&ActorThread> {
        self.actor_thread.get()
    }

    /// Records the calling thread as the actor's thread, and whether it is panicking. Then wakes the slot with this
    /// `bit`, whose message the actor has ended. Must be called on the actor's thread.
    #[inline]
    fn observe_actor_and_wake(&self, bit: u64) {
        self.actor_thread.get_or_init(current_actor_thread);
        if thread::panicking() {
            self.has_panicked.store(true, Relaxed);
        }
        self.wake(bit);
    }

    /// Marks the slots with these `bits` as woken, and wakes the task that polls them.
    #[inline]
    fn wake(&self, bits: u64) {
        if bits == 0 {
            return;
        }

        // If any bit was already set, the task has already been woken.
        let previous_bits = self.bits.fetch_or(bits, AcqRel);
        if previous_bits == 0 {
            self.task.wake_by_ref();
        }
    }
}

thread_local! {
    /// Whether the current thread is running a handler that is not tied to one thread. Such a handler may
    /// process its next message on a different thread.
    static IS_THREAD_UNBOUND: Cell<bool> = const { Cell::new(false) };
}

fn current_actor_thread() -> ActorThread {
    let arbiter = if IS_THREAD_UNBOUND.get() { None } else { Arbiter::try_current() };
    (runtime::thread::id(), arbiter)
}

/// Calls the closure `wake`, which completes requests for a handler that is not tied to one thread.
///
/// Normally, the task that feeds a handler moves to the arbiter on which the requests complete. For this kind
/// of handler, that arbiter may stop before the handler does. So this function prevents the move.
pub(crate) fn without_arbiter<R>(wake: impl FnOnce() -> R) -> R {
    let was_unbound = IS_THREAD_UNBOUND.replace(true);
    let _guard = RestoreGuard { was_unbound };
    wake()
}

/// Restores [`IS_THREAD_UNBOUND`], even after a panic.
struct RestoreGuard {
    was_unbound: bool,
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        IS_THREAD_UNBOUND.set(self.was_unbound);
    }
}
