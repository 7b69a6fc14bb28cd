//! The per-handler message queue, with backpressure. The thread that reads a message fills the queue, and the
//! handler's [feed](super::feed) drains it.
//!
//! When the queue is full, peers that support flow control are asked to pause, and the messages of other senders are
//! refused.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::thread::ThreadId;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;
use memberlist_protocol::util::bounded_queue::BoundedQueue;

use super::calls::Target;
use super::context::MessageContext;
use super::excess::{ExcessBytes, PAUSE_BYTES};
use super::label::HandlerLabel;
use super::owner::HandlerOwner;
use super::progress::HandlerProgress;
use super::wakeups::FeedWaker;
use crate::messaging::answers::Handled;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::runtime::intake::Accepted;
use crate::runtime::{Core, LogLine};
use crate::supervisor::catch;

/// Number of messages in a handler's queue at which peers are asked to pause sending. If a peer does not
/// support flow control, its messages are rejected once the queue reaches this length.
const PAUSE_DEPTH: usize = 1024;

/// Hard limit on the number of queued messages per handler. Some messages are already in flight when their
/// senders are asked to pause. This limit is higher than [`PAUSE_DEPTH`] to leave room for those messages.
const MAX_DEPTH: usize = 64 * PAUSE_DEPTH;

/// A handler's queue, with the message type erased.
pub(super) trait MessageQueue: Send + Sync {
    /// Returns whether the handler appears to be running.
    fn is_open(&self) -> bool;

    /// Returns the handler's thread and its arbiter, if they are known and the thread is not the node's.
    fn thread(&self) -> Option<&(ThreadId, ArbiterHandle)>;

    fn len(&self) -> usize;

    /// Returns true if the queue is closed or at most half full. Otherwise, returns false and wakes `waker`
    /// once either condition holds.
    fn poll_half_free(&self, waker: &Waker) -> bool;

    /// Returns whether `count` additional messages can be queued without waiting. No wait is needed in any of
    /// these cases:
    ///
    /// - The queue has enough capacity.
    /// - The queue is closed.
    /// - The handler has been marked as too slow.
    ///
    /// If this returns false, `waker` is woken once the queue is closed or at most half full.
    fn poll_capacity(&self, count: usize, waker: &Waker) -> bool;

    /// Marks the handler as too slow, so that receiving tasks no longer wait for capacity in its queue. The
    /// mark is cleared once the handler has processed half a queue's worth of messages.
    fn mark_too_slow(&self);

    /// Returns a number that changes while the handler makes progress.
    fn progress(&self) -> u64;

    fn owner(&self) -> HandlerOwner;

    /// Closes the queue. The handler still receives the queued messages.
    fn close(&self);

    /// Closes the queue immediately, and fails the queued messages.
    fn cancel(&self);
}

/// A message that is queued for its handler.
pub(super) struct QueuedMessage<T> {
    pub(super) msg: T,
    /// The message's position among all messages that the node has accepted, or 0 for the handlers of the library.
    pub(super) arrival: u64,
    pub(super) context: MessageContext,
}

impl<T> QueuedMessage<T> {
    /// Creates the list of a queue or of its feed. Both need the same limits, because they are swapped.
    pub(super) fn empty_list() -> BoundedQueue<Self> {
        BoundedQueue::new(PAUSE_DEPTH, PAUSE_BYTES)
    }
}

/// The reason why no message can be taken from a queue.
pub(super) enum NotTaken {
    /// The next message, which has this arrival number, would exceed the limit of requests or bytes in flight.
    AtLimit(u64),
    Empty,
    /// The queue is empty and closed.
    Closed,
}

struct QueueState<T> {
    items: BoundedQueue<QueuedMessage<T>>,
    /// Whether the feed has ended, so that nothing takes messages from the queue any more.
    has_feed_ended: bool,
    /// Whether the feed must be woken for the next message.
    is_feed_waiting: bool,
    /// The wakers of the tasks that are waiting for capacity in this queue.
    capacity_wakers: Vec<Waker>,
    /// Number of messages that the handler must still process before it is no longer considered too slow.
    /// While this is nonzero, tasks that deliver messages do not wait for capacity in this queue. The count
    /// is set when one of those tasks has waited too long.
    too_slow_for: usize,
}

impl<T> QueueState<T> {
    fn is_half_free(&self) -> bool {
        self.items.len() <= PAUSE_DEPTH / 2 && self.items.bytes() <= PAUSE_BYTES / 2
    }

    fn register_capacity_waker(&mut self, waker: &Waker) {
        let is_registered = self.capacity_wakers.iter().any(|registered| registered.will_wake(waker));
        if !is_registered {
            self.capacity_wakers.push(waker.clone());
        }
    }

    /// Moves messages to the empty list `taken`, within the limits of [`HandlerQueue::take`]. Returns the updated
    /// number of bytes in flight.
    #[inline]
    fn move_to(
        &mut self,
        taken: &mut BoundedQueue<QueuedMessage<T>>,
        max_count: usize,
        mut bytes_in_flight: usize,
    ) -> usize {
        let queued_bytes = self.items.bytes();
        let is_within_limits = self.items.len() <= max_count && bytes_in_flight + queued_bytes <= PAUSE_BYTES;
        if is_within_limits {
            // Move all messages in one step.
            std::mem::swap(taken, &mut self.items);
            // Both lists would otherwise keep the memory of the largest burst.
            taken.shrink_to(PAUSE_DEPTH);
            return bytes_in_flight + queued_bytes;
        }

        // Otherwise move them one by one. With nothing in flight, even an oversized message moves, or it never would.
        while taken.len() < max_count
            && let Some((_, len)) = self.items.front()
            && (bytes_in_flight == 0 || bytes_in_flight + len <= PAUSE_BYTES)
            && let Some(message) = self.items.pop()
        {
            bytes_in_flight += len;
            taken.push_over(message, len);
        }
        bytes_in_flight
    }
}

/// The queue of messages that are waiting for one handler.
pub(super) struct HandlerQueue<T: Handled> {
    pub(super) target: Target<T>,
    state: Mutex<QueueState<T>>,
    /// Changes only while `state` is locked.
    is_closed: AtomicBool,
    /// The bytes that fit before peers must pause. Changes only while `state` is locked.
    free_bytes: AtomicUsize,
    pub(super) feed_waker: FeedWaker,
    pub(super) progress: HandlerProgress,
    pub(super) label: HandlerLabel,
    owner: HandlerOwner,
    pub(super) core: Arc<Core>,
    excess: Arc<ExcessBytes>,
}

impl<T: Handled> HandlerQueue<T> {
    pub(super) fn new(
        target: Target<T>,
        feed_waker: FeedWaker,
        label: HandlerLabel,
        owner: HandlerOwner,
        core: Arc<Core>,
        excess: Arc<ExcessBytes>,
    ) -> Arc<Self> {
        let state = Mutex::new(QueueState {
            items: QueuedMessage::empty_list(),
            has_feed_ended: false,
            is_feed_waiting: false,
            capacity_wakers: Vec::new(),
            too_slow_for: 0,
        });

        Arc::new(Self {
            target,
            state,
            is_closed: AtomicBool::new(false),
            free_bytes: AtomicUsize::new(PAUSE_BYTES),
            feed_waker,
            progress: HandlerProgress::default(),
            label,
            owner,
            core,
            excess,
        })
    }

    /// Accepts a new message, unless the node refuses the message because it is leaving.
    /// The caller must then [`push`](Self::push) the message, or [`finish`](Self::finish) it.
    #[inline]
    pub(super) fn accept(&self, from: &Sender, is_request: bool) -> Option<Accepted> {
        match self.owner {
            HandlerOwner::Application => self.core.accept_message(from.id(), is_request),
            HandlerOwner::Library => Some(Accepted::default()),
        }
    }

    /// Records that `count` accepted messages have been handled or dropped.
    pub(super) fn finish(&self, count: usize) {
        if self.owner == HandlerOwner::Application {
            self.core.intake.finish(count);
        }
    }

    /// Reports accepted messages that the handler will not finish. The caller must still [`finish`](Self::finish) them.
    pub(super) fn report_lost(&self, count: usize) {
        self.label.report_lost(&self.core, self.owner, count);
    }

    /// Counts and logs a message that is refused because the queue is full.
    pub(super) fn report_full(&self) {
        self.core.counters.count_drop(DropReason::HandlerBusy);
        self.warn(
            LogLine::HandlerBusy,
            "message dropped: handler queue is full; it holds 1024 messages or 4 MiB, and up to 65536 messages or \
                4 times total_queue_bytes from senders that can pause",
        );
    }

    pub(super) fn warn(&self, line: LogLine, warning: &str) {
        self.label.warn(&self.core, line, warning);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    /// Returns whether the queue can accept a message of `len` bytes. `can_pause` is true if the sender
    /// supports flow control. Such a sender may still have messages in flight when it is asked to pause, so a
    /// higher limit applies to it.
    #[inline]
    pub(super) fn has_room(&self, len: usize, can_pause: bool) -> bool {
        // The usual case needs no lock.
        if len < self.free_bytes.load(Relaxed) {
            return true;
        }

        let state = lock(&self.state);
        let items = &state.items;
        if items.has_room(len) {
            return true;
        }
        can_pause && items.len() < MAX_DEPTH && self.excess.has_room(items.bytes(), len)
    }

    /// Updates the counters that depend on the queue's size. Must be called after each change of `items`.
    #[inline]
    fn note_size(&self, bytes_before: usize, items: &BoundedQueue<QueuedMessage<T>>) {
        self.excess.note(bytes_before, items.bytes());
        let free_bytes =
            if items.len() < PAUSE_DEPTH { PAUSE_BYTES.saturating_sub(items.bytes()) } else { 0 };
        self.free_bytes.store(free_bytes, Relaxed);
    }

    /// Queues a message, and returns whether the queue is now full, in which case peers must be asked to
    /// pause sending. If the feed has ended, counts the message as finished, and returns it as the error.
    #[inline]
    pub(super) fn push(&self, message: QueuedMessage<T>) -> Result<bool, QueuedMessage<T>> {
        let mut state = lock(&self.state);
        if state.has_feed_ended {
            self.finish(1);
            return Err(message);
        }

        let len = message.context.size();
        let bytes_before = state.items.bytes();
        state.items.push_over(message, len);
        self.note_size(bytes_before, &state.items);
        let is_full = !state.items.has_room(1);

        // Mark the feed as woken before the lock is released. A concurrent `push` finds `is_feed_waiting` cleared, and
        // relies on the mark being set by the time it returns.
        let was_feed_waiting = std::mem::take(&mut state.is_feed_waiting);
        let pump_waker = if was_feed_waiting { self.feed_waker.mark() } else { None };
        drop(state);

        if let Some(waker) = pump_waker {
            waker.wake();
        }
        Ok(is_full)
    }

    /// Moves up to `max_count` messages to the empty list `taken`, stopping before the bytes in flight would exceed
    /// [`PAUSE_BYTES`]. If nothing is in flight, one message is moved regardless of its size. If the queue is empty,
    /// the next message wakes the feed. If the queue becomes half free, the tasks that wait for capacity are woken.
    ///
    /// Returns the updated number of bytes in flight.
    pub(super) fn take(
        &self,
        taken: &mut BoundedQueue<QueuedMessage<T>>,
        max_count: usize,
        bytes_in_flight: usize,
    ) -> Result<usize, NotTaken> {
        let mut state = lock(&self.state);
        let Some(first_arrival) = state.items.front().map(|(message, _)| message.arrival) else {
            state.is_feed_waiting = true;
            return Err(if self.is_closed() { NotTaken::Closed } else { NotTaken::Empty });
        };

        let bytes_before = state.items.bytes();
        let bytes_in_flight = state.move_to(taken, max_count, bytes_in_flight);
        if taken.is_empty() {
            return Err(NotTaken::AtLimit(first_arrival));
        }
        self.note_size(bytes_before, &state.items);
        state.too_slow_for = state.too_slow_for.saturating_sub(taken.len());

        if !state.capacity_wakers.is_empty() && state.is_half_free() {
            let capacity_wakers = std::mem::take(&mut state.capacity_wakers);
            drop(state);
            for waker in capacity_wakers {
                waker.wake();
            }
        }
        Ok(bytes_in_flight)
    }

    /// Records that the feed has ended. Call [`cancel`](MessageQueue::cancel) afterwards.
    pub(super) fn end_feed(&self) {
        let mut state = lock(&self.state);
        state.has_feed_ended = true;
        state.is_feed_waiting = false;
    }
}

impl<T: Handled> MessageQueue for HandlerQueue<T> {
    fn is_open(&self) -> bool {
        self.target.connected() && !self.is_closed()
    }

    fn thread(&self) -> Option<&(ThreadId, ArbiterHandle)> {
        self.feed_waker.pump.thread.get()
    }

    fn len(&self) -> usize {
        lock(&self.state).items.len()
    }

    fn poll_half_free(&self, waker: &Waker) -> bool {
        let mut state = lock(&self.state);
        let is_half_free = self.is_closed() || state.is_half_free();
        if !is_half_free {
            state.register_capacity_waker(waker);
        }
        is_half_free
    }

    fn poll_capacity(&self, count: usize, waker: &Waker) -> bool {
        // The waker is woken when the queue is half free, so no caller may wait for more than that.
        let needed = count.min(PAUSE_DEPTH / 2);

        let mut state = lock(&self.state);
        let is_too_slow = state.too_slow_for > 0;
        let is_ready = self.is_closed() || is_too_slow || state.items.len() + needed <= PAUSE_DEPTH;
        if !is_ready {
            state.register_capacity_waker(waker);
        }
        is_ready
    }

    fn mark_too_slow(&self) {
        lock(&self.state).too_slow_for = PAUSE_DEPTH / 2;
    }

    fn progress(&self) -> u64 {
        self.progress.read(&self.feed_waker.pump.progress)
    }

    fn owner(&self) -> HandlerOwner {
        self.owner
    }

    fn close(&self) {
        let mut state = lock(&self.state);
        self.is_closed.store(true, Relaxed);
        let capacity_wakers = std::mem::take(&mut state.capacity_wakers);
        let pump_waker = if state.has_feed_ended { None } else { self.feed_waker.mark() };
        drop(state);

        if let Some(waker) = pump_waker {
            waker.wake();
        }
        for waker in capacity_wakers {
            waker.wake();
        }
    }

    fn cancel(&self) {
        let mut state = lock(&self.state);
        let bytes_before = state.items.bytes();
        let messages = state.items.take_all();
        self.note_size(bytes_before, &state.items);
        drop(state);
        self.close();

        let lost = drop_all(messages);
        self.report_lost(lost);
        self.finish(lost);
    }
}

/// Drops the messages and returns how many there were. Panics are caught, because dropping a message runs
/// application code.
pub(super) fn drop_all<T>(items: impl ExactSizeIterator<Item = T>) -> usize {
    let count = items.len();
    for item in items {
        let _ = catch(|| drop(item));
    }
    count
}
