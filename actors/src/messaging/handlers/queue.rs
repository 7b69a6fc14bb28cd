//! The per-handler message queue, with backpressure. The thread that reads a message fills the queue, and the
//! handler's thread drains it.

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
    fn is_half_free(&self, waker: &Waker) -> bool;

    /// Returns whether `more` additional messages can be queued without waiting. No wait is needed in any of
    /// these cases:
    ///
    /// - The queue has enough capacity.
    /// - The queue is closed.
    /// - The handler has been marked as too slow.
    ///
    /// If this returns false, `waker` is woken once the queue is closed or at most half full.
    fn takes(&self, more: usize, waker: &Waker) -> bool;

    /// Marks the handler as too slow, so that receiving tasks no longer wait for capacity in its queue. The
    /// mark is cleared once the handler has processed half a queue's worth of messages.
    fn stop_waiting(&self);

    /// Returns a number that changes while the handler makes progress.
    fn progress(&self) -> u64;

    fn owner(&self) -> HandlerOwner;

    /// Closes the queue. The handler still receives the queued messages.
    fn close(&self);

    /// Closes the queue immediately, and fails the queued messages.
    fn cancel(&self);
}

/// A message that is queued for its handler.
pub(super) struct HandlerItem<T> {
    pub(super) msg: T,
    /// The arrival number, which is 0 for the handlers of the library.
    pub(super) arrival: u64,
    pub(super) context: MessageContext,
}

impl<T> HandlerItem<T> {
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

struct HandlerQueueState<T> {
    items: BoundedQueue<HandlerItem<T>>,
    /// Whether the feed has ended, so that nothing takes messages from the queue any more.
    has_feed_ended: bool,
    /// Whether the feed must be woken for the next message.
    is_feed_waiting: bool,
    /// The wakers of the tasks that are waiting for capacity in this queue.
    capacity_wakers: Vec<Waker>,
    /// Number of messages that the handler must still process before it is no longer considered too slow.
    /// While this is nonzero, tasks that deliver messages do not wait for capacity in this queue. The count
    /// is set when one of those tasks has waited too long.
    no_wait: usize,
}

impl<T> HandlerQueueState<T> {
    fn is_half_free(&self) -> bool {
        self.items.len() <= PAUSE_DEPTH / 2 && self.items.bytes() <= PAUSE_BYTES / 2
    }

    fn register_capacity_waker(&mut self, waker: &Waker) {
        if !self.capacity_wakers.iter().any(|known| known.will_wake(waker)) {
            self.capacity_wakers.push(waker.clone());
        }
    }
}

/// The queue of messages that are waiting for one handler.
pub(super) struct HandlerQueue<T: Handled> {
    pub(super) to: Target<T>,
    waiting: Mutex<HandlerQueueState<T>>,
    /// Changes only while `waiting` is locked.
    is_closed: AtomicBool,
    /// The bytes that fit before peers must pause. Changes only while `waiting` is locked.
    free_bytes: AtomicUsize,
    pub(super) feed: FeedWaker,
    pub(super) progress: HandlerProgress,
    pub(super) label: HandlerLabel,
    owner: HandlerOwner,
    pub(super) core: Arc<Core>,
    excess: Arc<ExcessBytes>,
}

impl<T: Handled> HandlerQueue<T> {
    pub(super) fn new(
        to: Target<T>,
        feed: FeedWaker,
        label: HandlerLabel,
        owner: HandlerOwner,
        core: Arc<Core>,
        excess: Arc<ExcessBytes>,
    ) -> Arc<Self> {
        let waiting = Mutex::new(HandlerQueueState {
            items: HandlerItem::empty_list(),
            has_feed_ended: false,
            is_feed_waiting: false,
            capacity_wakers: Vec::new(),
            no_wait: 0,
        });
        Arc::new(Self {
            to,
            waiting,
            is_closed: AtomicBool::new(false),
            free_bytes: PAUSE_BYTES.into(),
            feed,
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
        self.core.counters.drop(DropReason::HandlerBusy);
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
        if len < self.free_bytes.load(Relaxed) {
            return true;
        }

        let items = &lock(&self.waiting).items;
        let has_more = || items.len() < MAX_DEPTH && self.excess.has_room(items.bytes(), len);
        items.has_room(len) || can_pause && has_more()
    }

    /// Must be called after each change of the queue, which had `before` bytes.
    #[inline]
    fn note_size(&self, before: usize, items: &BoundedQueue<HandlerItem<T>>) {
        self.excess.note(before, items.bytes());
        let free_bytes =
            if items.len() < PAUSE_DEPTH { PAUSE_BYTES.saturating_sub(items.bytes()) } else { 0 };
        self.free_bytes.store(free_bytes, Relaxed);
    }

    /// Queues a message, and returns whether the queue is now full, in which case peers must be asked to
    /// pause sending. If the feed has ended, returns the message as the error.
    #[inline]
    pub(super) fn push(&self, item: HandlerItem<T>) -> Result<bool, HandlerItem<T>> {
        let mut guard = lock(&self.waiting);
        let waiting = &mut *guard;
        if waiting.has_feed_ended {
            self.finish(1);
            return Err(item);
        }

        let len = item.context.size();
        let before = waiting.items.bytes();
        waiting.items.push_over(item, len);
        self.note_size(before, &waiting.items);
        let is_full = !waiting.items.has_room(1);

        // Mark the feed under the lock, so that the mark is set when a concurrent call for another sender returns.
        let waker = if std::mem::take(&mut waiting.is_feed_waiting) { self.feed.mark() } else { None };
        drop(guard);
        waker.into_iter().for_each(Waker::wake);
        Ok(is_full)
    }

    /// Moves up to `max` messages to the empty list `taken`, stopping before the bytes in flight would exceed
    /// [`PAUSE_BYTES`]. If nothing is in flight, one message is moved regardless of its size. If the queue is empty,
    /// the next message wakes the feed.
    ///
    /// `bytes` is the number of bytes already in flight. Returns the updated number of bytes in flight.
    pub(super) fn take(
        &self,
        taken: &mut BoundedQueue<HandlerItem<T>>,
        max: usize,
        mut bytes: usize,
    ) -> Result<usize, NotTaken> {
        let mut waiting = lock(&self.waiting);
        let Some(first) = waiting.items.front().map(|(item, _)| item.arrival) else {
            waiting.is_feed_waiting = true;
            return Err(if self.is_closed() { NotTaken::Closed } else { NotTaken::Empty });
        };

        let before = waiting.items.bytes();
        if waiting.items.len() <= max && bytes + before <= PAUSE_BYTES {
            std::mem::swap(taken, &mut waiting.items);
            // Both lists would otherwise keep the memory of the largest burst.
            taken.shrink_to(PAUSE_DEPTH);
            bytes += before;
        }
        while taken.len() < max
            && let Some((_, len)) = waiting.items.front()
            && (bytes == 0 || bytes + len <= PAUSE_BYTES)
            && let Some(item) = waiting.items.pop()
        {
            bytes += len;
            taken.push_over(item, len);
        }
        if taken.is_empty() {
            return Err(NotTaken::AtLimit(first));
        }

        self.note_size(before, &waiting.items);
        waiting.no_wait = waiting.no_wait.saturating_sub(taken.len());
        if !waiting.capacity_wakers.is_empty() && waiting.is_half_free() {
            let capacity_wakers = std::mem::take(&mut waiting.capacity_wakers);
            drop(waiting);
            capacity_wakers.into_iter().for_each(Waker::wake);
        }
        Ok(bytes)
    }

    /// Records that the feed has ended. Call [`cancel`](MessageQueue::cancel) afterwards.
    pub(super) fn end_feed(&self) {
        let mut waiting = lock(&self.waiting);
        waiting.has_feed_ended = true;
        waiting.is_feed_waiting = false;
    }
}

impl<T: Handled> MessageQueue for HandlerQueue<T> {
    fn is_open(&self) -> bool {
        self.to.connected() && !self.is_closed()
    }

    fn thread(&self) -> Option<&(ThreadId, ArbiterHandle)> {
        self.feed.pump.thread.get()
    }

    fn len(&self) -> usize {
        lock(&self.waiting).items.len()
    }

    fn is_half_free(&self, waker: &Waker) -> bool {
        let mut waiting = lock(&self.waiting);
        let is_half_free = self.is_closed() || waiting.is_half_free();
        if !is_half_free {
            waiting.register_capacity_waker(waker);
        }
        is_half_free
    }

    fn takes(&self, more: usize, waker: &Waker) -> bool {
        let mut waiting = lock(&self.waiting);
        let takes = self.is_closed()
            || waiting.no_wait > 0
            || waiting.items.len() + more.min(PAUSE_DEPTH / 2) <= PAUSE_DEPTH;
        if !takes {
            waiting.register_capacity_waker(waker);
        }
        takes
    }

    fn stop_waiting(&self) {
        lock(&self.waiting).no_wait = PAUSE_DEPTH / 2;
    }

    fn progress(&self) -> u64 {
        self.progress.read(&self.feed.pump.progress)
    }

    fn owner(&self) -> HandlerOwner {
        self.owner
    }

    fn close(&self) {
        let mut waiting = lock(&self.waiting);
        self.is_closed.store(true, Relaxed);
        let capacity_wakers = std::mem::take(&mut waiting.capacity_wakers);
        let feed = if waiting.has_feed_ended { None } else { self.feed.mark() };
        let wakers = feed.into_iter().chain(capacity_wakers);
        drop(waiting);
        wakers.for_each(Waker::wake);
    }

    fn cancel(&self) {
        let mut waiting = lock(&self.waiting);
        let before = waiting.items.bytes();
        let items = waiting.items.take_all();
        self.note_size(before, &waiting.items);
        drop(waiting);
        self.close();

        let lost = drop_all(items);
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
