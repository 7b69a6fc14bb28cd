//! Tracks and limits the in-flight requests to one actor.
//!
//! A request's future is polled only after it has been woken. The cost of a wakeup therefore depends on the
//! number of completed requests, not on the number of pending requests.
//!
//! actix skips a message if nobody awaits its result. So when a request reaches its deadline, this module
//! cancels the request by dropping its future. A handler that gets [batches of calls](super::calls) instead of
//! requests checks their deadlines itself.
//!
//! If the handler has already started the request, the handler keeps running, and its completion cannot be
//! observed. Its place is freed nevertheless, because a few calls that hang would otherwise fill the window.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};
use std::vec::Drain;

use actix::dev::RecipientRequest;
use actix::{Arbiter, MailboxError, Message, Recipient};
use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::calls::{BatchBuilder, CallId, CallResults, Target};
use super::context::MessageContext;
use super::deadline;
use super::queue::drop_all;
use crate::messaging::answers::Handled;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::{self, now};
use crate::supervisor::catch;

/// Maximum number of requests in flight to one actor. It is 64 because each request is tracked by one bit of
/// a `u64`.
pub(super) const WINDOW_SIZE: usize = u64::BITS as usize;

/// The resolution of the timer. A request is cancelled this long before its deadline, so that the
/// cancellation is never late.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

thread_local! {
    /// Whether the current thread is running a handler that is not tied to one thread. Such a handler may
    /// process its next message on a different thread.
    static IS_THREAD_UNBOUND: Cell<bool> = const { Cell::new(false) };
}

/// Calls the closure `wake`, which completes requests for a handler that is not tied to one thread.
///
/// Normally, the task that feeds a handler moves to the arbiter on which the requests complete. For this kind
/// of handler, that arbiter may stop before the handler does. So this function prevents the move.
pub(crate) fn without_arbiter<R>(wake: impl FnOnce() -> R) -> R {
    struct RestoreGuard(bool);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            IS_THREAD_UNBOUND.set(self.0);
        }
    }
    let _guard = RestoreGuard(IS_THREAD_UNBOUND.replace(true));
    wake()
}

/// The thread on which an actor runs, and its arbiter if it has one.
pub(super) type ActorThread = (ThreadId, Option<ArbiterHandle>);

/// Records which in-flight requests have been woken, and stores the waker of the task that polls them.
pub(super) struct Woken {
    bits: AtomicU64,
    task: Waker,
    /// Detected the first time that the actor wakes a request.
    actor_thread: OnceLock<ActorThread>,
    /// Whether a request was woken by a panicking thread since the last check.
    panicked: AtomicBool,
}

impl Woken {
    /// Returns the number of requests that have ended, and that the feed has not collected yet.
    pub(super) fn count(&self) -> u32 {
        self.bits.load(Relaxed).count_ones()
    }

    /// Records that the actor has ended the request with this `bit`. Must be called on the actor's thread.
    #[inline]
    fn add_from_actor(&self, bit: u64) {
        let arbiter = || Arbiter::try_current().filter(|_| !IS_THREAD_UNBOUND.get());
        self.actor_thread.get_or_init(|| (runtime::thread::id(), arbiter()));
        if thread::panicking() {
            self.panicked.store(true, Relaxed);
        }
        self.add(bit);
    }

    #[inline]
    fn add(&self, bits: u64) {
        // If any bit was already set, the task has already been woken.
        if bits != 0 && self.bits.fetch_or(bits, AcqRel) == 0 {
            self.task.wake_by_ref();
        }
    }
}

/// The waker for a request.
struct RequestWaker {
    woken: Arc<Woken>,
    bit: u64,
}

impl Wake for RequestWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.add_from_actor(self.bit);
    }
}

/// The state of a `RequestSlot`, which tracks one in-flight request.
enum SlotState<R> {
    Free,
    /// A request to an actor is pending.
    Requested,
    /// The call with this number is pending.
    Called(u64),
    /// The call has ended or the request was cancelled, and the feed has not collected it yet.
    Ended(Result<R, MailboxError>),
}

/// Storage for one in-flight request. It is reused after the request completes.
struct RequestSlot<T: Handled> {
    state: SlotState<T::Result>,
    /// `None` if the handler takes batches.
    to_actor: Option<ActorRequest<T>>,
    context: Option<MessageContext>,
}

struct ActorRequest<T: Handled> {
    /// A clone of the actor's `Recipient`, used only by this slot. A full actix mailbox still accepts one
    /// message from a `Recipient`, provided that this `Recipient` has no message queued. If the slots shared
    /// one `Recipient`, most messages would need a new clone.
    to: Recipient<T>,
    future: Pin<Box<Option<RecipientRequest<T>>>>,
    waker: Waker,
}

impl<T: Handled> ActorRequest<T> {
    #[cold]
    fn new(to: &Recipient<T>, woken: &Arc<Woken>, place: usize) -> Self {
        let waker = Arc::new(RequestWaker { woken: woken.clone(), bit: 1 << place });
        Self { to: to.clone(), future: Box::pin(None), waker: waker.into() }
    }

    /// The future is polled immediately. If the mailbox is full, actix queues the request only on its first poll, so a
    /// later request could otherwise overtake it.
    #[inline(always)]
    fn send(
        &mut self,
        msg: T,
        start_by: Option<Instant>,
        span: &HandlerSpan,
    ) -> Option<Result<T::Result, MailboxError>> {
        let _span = span.offer();
        let _deadline = start_by.map(deadline::announce);
        self.future.set(Some(self.to.send(msg)));
        self.poll()
    }

    /// A finished future owns nothing, and the next request overwrites it.
    #[inline(always)]
    fn poll(&mut self) -> Option<Result<T::Result, MailboxError>> {
        let future = self.future.as_mut().as_pin_mut()?;
        match future.poll(&mut Context::from_waker(&self.waker)) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }
}

impl<T: Handled> RequestSlot<T> {
    /// Returns the request's result once the request has completed or has been cancelled.
    #[inline(always)]
    fn poll(&mut self) -> Option<Result<T::Result, MailboxError>> {
        if matches!(self.state, SlotState::Requested)
            && let Some(request) = &mut self.to_actor
        {
            let result = request.poll()?;
            self.state = SlotState::Free;
            return Some(result);
        }

        match std::mem::replace(&mut self.state, SlotState::Free) {
            SlotState::Ended(result) => Some(result),
            unchanged => {
                self.state = unchanged;
                None
            }
        }
    }

    /// Returns the deadline of a pending request.
    fn deadline(&self) -> Option<Instant> {
        let is_pending = matches!(self.state, SlotState::Requested | SlotState::Called(_));
        self.context.as_ref()?.until.filter(|_| is_pending)
    }
}

/// The storage for all in-flight requests to one actor.
pub(super) struct Slots<T: Handled> {
    all: Vec<RequestSlot<T>>,
    /// The time of the next check for expired requests.
    next_check: Option<Instant>,
}

/// The state that a `RequestWindow` shares with the task that cancels its expired requests, and with its batches.
pub(super) struct WindowShared<T: Handled> {
    slots: Mutex<Slots<T>>,
    woken: Arc<Woken>,
    /// Notified when the task that cancels expired requests must run earlier than scheduled.
    earlier: Notify,
    is_abandoned: AtomicBool,
}

impl<T: Handled> CallResults<T::Result> for WindowShared<T> {
    fn end(&self, id: CallId, result: Option<T::Result>) {
        let mut slots = self.lock();
        let Some(RequestSlot { state, .. }) = slots.all.get_mut(id.place) else { return };
        if !matches!(state, SlotState::Called(number) if *number == id.number) {
            return;
        }
        *state = SlotState::Ended(result.ok_or(MailboxError::Closed));
        drop(slots);

        self.woken.add_from_actor(1 << id.place);
    }

    fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Relaxed)
    }
}

impl<T: Handled> WindowShared<T> {
    pub(super) fn lock(&self) -> MutexGuard<'_, Slots<T>> {
        lock(&self.slots)
    }

    /// Cancels expired requests. Returns the time of the next check.
    fn cancel_expired(&self) -> Option<Instant> {
        let at = now();
        let mut guard = self.lock();
        let slots = &mut *guard;

        let mut results = Vec::new();
        let mut cancelled = 0;
        let mut next_deadline: Option<Instant> = None;
        for (index, slot) in slots.all.iter_mut().enumerate() {
            let Some(until) = slot.deadline() else { continue };
            if is_late(until, at) {
                if let Some(request) = &mut slot.to_actor {
                    results.push(std::mem::replace(&mut request.future, Box::pin(None)));
                }
                slot.state = SlotState::Ended(Err(MailboxError::Timeout));
                cancelled |= 1 << index;
            } else {
                next_deadline = Some(next_deadline.map_or(until, |next| next.min(until)));
            }
        }
        let next_check = next_deadline.map(|deadline| deadline - TIMER_RESOLUTION);
        slots.next_check = next_check;
        drop(guard);

        self.woken.add(cancelled);
        // A future may hold a result, whose `Drop` is application code.
        let _ = catch(|| drop(results));
        next_check
    }
}

/// Returns whether it is too late to start a request with the deadline `until`.
pub(super) fn is_late(until: Instant, at: Instant) -> bool {
    until <= last_late_deadline(at)
}

/// Returns the latest deadline for which a request must not start at the time `at`.
pub(super) fn last_late_deadline(at: Instant) -> Instant {
    at + TIMER_RESOLUTION
}

/// The requests that are in flight to one actor. Each request is stored with its context, which is returned when
/// the request completes.
pub(super) struct RequestWindow<T: Handled> {
    shared: Arc<WindowShared<T>>,
    next_batch: BatchBuilder<T>,
    busy: u64,
    woken: Arc<Woken>,
    /// A reusable buffer for completed requests.
    ended: Vec<Ended<T>>,
    /// Whether any request so far has had a deadline.
    has_deadlines: bool,
}

/// A completed request with its result. A cancelled request has the result [`MailboxError::Timeout`].
pub(super) type Ended<T> = (MessageContext, Result<<T as Message>::Result, MailboxError>);

impl<T: Handled> RequestWindow<T> {
    /// Creates a window that wakes `task` when a request completes.
    pub(super) fn new(task: Waker) -> Self {
        let woken =
            Arc::new(Woken { bits: 0.into(), task, actor_thread: OnceLock::new(), panicked: false.into() });
        let shared = Arc::new(WindowShared {
            slots: Mutex::new(Slots { all: Vec::new(), next_check: None }),
            woken: woken.clone(),
            earlier: Notify::new(),
            is_abandoned: false.into(),
        });
        Self {
            shared,
            next_batch: BatchBuilder::new(),
            busy: 0,
            woken,
            ended: Vec::new(),
            has_deadlines: false,
        }
    }

    /// Returns the state that this window shares with the task that cancels expired requests. Lock this state
    /// to obtain the `slots` argument for [`push`](Self::push).
    pub(super) fn shared(&self) -> Arc<WindowShared<T>> {
        self.shared.clone()
    }

    pub(super) fn woken(&self) -> Arc<Woken> {
        self.woken.clone()
    }

    /// Returns how many more requests can be sent before the in-flight limit is reached.
    pub(super) fn free(&self) -> usize {
        self.busy.count_zeros() as usize
    }

    /// Returns the number of requests in flight.
    pub(super) fn pending(&self) -> usize {
        self.busy.count_ones() as usize
    }

    /// Returns whether any request so far has had a deadline. If so, the owner of this window must poll the
    /// task that cancels expired requests.
    pub(super) fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    pub(super) fn actor_thread(&self) -> Option<&ActorThread> {
        self.woken.actor_thread.get()
    }

    /// Returns whether a panic in the actor has failed a request since the last call.
    pub(super) fn take_panicked(&self) -> bool {
        self.woken.panicked.load(Relaxed) && self.woken.panicked.swap(false, Relaxed)
    }

    /// Sends a request to the actor, which will not start it after `start_by`. The window must have a free place.
    /// `slots` must be this window's slots, which the caller locks once per batch. Call [`flush`](Self::flush) after
    /// the batch.
    ///
    /// Returns the request if it has ended already.
    #[inline]
    pub(super) fn push(
        &mut self,
        slots: &mut Slots<T>,
        to: &Target<T>,
        msg: T,
        start_by: Option<Instant>,
        context: MessageContext,
    ) -> Option<Ended<T>> {
        let at = (!self.busy).trailing_zeros() as usize;
        if at == slots.all.len() && at < WINDOW_SIZE {
            slots.all.push(RequestSlot { state: SlotState::Free, to_actor: None, context: None });
        }
        let slot = slots.all.get_mut(at)?;
        let until = context.until;
        self.has_deadlines |= until.is_some();

        match to {
            Target::Requests(to) => {
                let request = slot.to_actor.get_or_insert_with(|| ActorRequest::new(to, &self.woken, at));
                if let Some(result) = request.send(msg, start_by, &context.span) {
                    return Some((context, result));
                }
                slot.state = SlotState::Requested;
            }
            Target::Batches(_) => {
                let number = self.next_batch.push(at, msg, start_by, context.span.clone());
                slot.state = SlotState::Called(number);
            }
        }
        slot.context = Some(context);

        self.busy |= 1 << at;
        if let Some(until) = until
            && slots.next_check.is_none_or(|next_check| until < next_check)
        {
            slots.next_check = Some(until);
            self.shared.earlier.notify_one();
        }
        None
    }

    /// Sends the calls that have been pushed, if `to` takes batches. The slots must not be locked.
    #[inline]
    pub(super) fn flush(&mut self, to: &Target<T>) {
        if let Target::Batches(to) = to
            && !self.next_batch.is_empty()
        {
            to.do_send(self.next_batch.take(self.shared.clone()));
        }
    }

    /// Passes each request that has completed since the last call to `select`, and returns those for which it is true.
    /// `select` runs under a lock. The context of any other request stays in its slot, so it must not own anything.
    pub(super) fn poll_woken(
        &mut self,
        mut select: impl FnMut(&MessageContext, &Result<T::Result, MailboxError>) -> bool,
    ) -> Drain<'_, Ended<T>> {
        let mut bits = self.woken.bits.swap(0, AcqRel) & self.busy;
        if bits == 0 {
            return self.ended.drain(..);
        }

        let mut slots = self.shared.lock();
        while bits != 0 {
            let at = bits.trailing_zeros() as usize;
            bits &= bits - 1;
            let Some(slot) = slots.all.get_mut(at) else { continue };
            let Some(result) = slot.poll() else { continue };
            self.busy &= !(1 << at);
            if let Some(context) = slot.context.take_if(|context| select(context, &result)) {
                self.ended.push((context, result));
            }
        }
        drop(slots);
        self.ended.drain(..)
    }

    /// Returns a function with which another thread can check whether requests are in flight.
    pub(super) fn is_busy(&self) -> impl Fn() -> bool + Send + use<T> {
        let shared = self.shared.clone();
        move || shared.lock().all.iter().any(|slot| !matches!(slot.state, SlotState::Free))
    }

    /// Returns the task that cancels expired requests. The task may run on any thread, and never completes.
    pub(super) fn expiry_task(&self) -> impl Future<Output = ()> + use<T> {
        let shared = self.shared.clone();
        async move {
            loop {
                let earlier = shared.earlier.notified();
                match shared.cancel_expired() {
                    Some(next_check) => _ = timeout_at(next_check.into(), earlier).await,
                    None => earlier.await,
                }
            }
        }
    }
}

impl<T: Handled> Drop for RequestWindow<T> {
    fn drop(&mut self) {
        self.shared.is_abandoned.store(true, Relaxed);

        // A batch may outlive the window, and must not be left with results whose `Drop` may panic.
        let slots = std::mem::take(&mut self.shared.lock().all);
        drop_all(slots.into_iter());
    }
}
