//! The per-handler message queue, with backpressure. The queue lives on the node's thread.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Instant;

use actix::{Message, Recipient};
use memberlist_protocol::util::bounded_queue::BoundedQueue;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::inbox::keep_waker;
use crate::send_queues::answers::Answer;
use crate::supervisor::catch;

/// Number of messages in a handler's queue at which peers are asked to pause sending. If a peer does not
/// support flow control, its messages are rejected once the queue reaches this length.
const PAUSE_DEPTH: usize = 1024;

/// Number of bytes in a handler's queue at which peers are asked to pause sending. The handler's mailbox has
/// a separate limit of the same size. A single message may exceed either limit.
pub(super) const PAUSE_BYTES: usize = 4 << 20;

/// Hard limit on the number of queued messages per handler. Some messages are already in flight when their
/// senders are asked to pause. This limit is higher than [`PAUSE_DEPTH`] to leave room for those messages.
const MAX_DEPTH: usize = 64 * PAUSE_DEPTH;

/// Tracks the excess bytes in all of a node's handler queues, and limits their total. A queue's excess is the
/// number of bytes that it holds beyond [`PAUSE_BYTES`].
pub(super) struct ExcessBytes {
    used: Cell<usize>,
    max: usize,
}

impl ExcessBytes {
    pub(super) fn new(max: usize) -> Self {
        Self { used: Cell::new(0), max }
    }

    /// Updates the total of excess bytes after one queue's size has changed from `before` to `after` bytes.
    fn note(&self, before: usize, after: usize) {
        let (before, after) = (before.saturating_sub(PAUSE_BYTES), after.saturating_sub(PAUSE_BYTES));
        self.used.set(self.used.get() + after - before);
    }

    /// Returns whether a queue that holds `bytes` may grow by `more` bytes.
    fn has_room(&self, bytes: usize, more: usize) -> bool {
        let excess = (bytes + more).saturating_sub(PAUSE_BYTES) - bytes.saturating_sub(PAUSE_BYTES);
        self.used.get() + excess <= self.max
    }
}

/// A message type that can be delivered to a handler, and whose result can be sent back to a peer.
pub(super) trait Handled:
    Message<Result: Serialize + DeserializeOwned + Send> + Send + 'static
{
}

impl<T: Message<Result: Serialize + DeserializeOwned + Send> + Send + 'static> Handled for T {}

/// A handler's queue, with the message type erased.
pub(super) trait MessageQueue {
    /// Returns whether the handler appears to be running.
    fn is_open(&self) -> bool;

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

    /// Closes the queue. The handler still receives the queued messages.
    fn close(&self);

    /// Closes the queue immediately, and fails the queued messages.
    fn cancel(&self);
}

/// A queue of messages for a handler. The pump task takes messages from this queue and sends them to the
/// handler's mailbox.
pub(super) trait PumpSource<T: Handled> {
    /// Moves up to `max` messages to `taken`, stopping before the bytes in flight would exceed
    /// [`PAUSE_BYTES`]. If nothing is in flight, one message is moved regardless of its size.
    ///
    /// `bytes` is the number of bytes already in flight. Returns the updated number of bytes in flight.
    fn take(&self, taken: &mut VecDeque<HandlerItem<T>>, max: usize, bytes: usize) -> usize;

    /// Returns whether the queue is closed and empty. If not, the calling task is woken when a message is
    /// available.
    ///
    /// Call this only when the pump has capacity for another request. `bytes` is the number of bytes in
    /// flight.
    fn is_done(&self, bytes: usize, cx: &Context<'_>) -> bool;

    /// Closes the queue immediately, and returns the number of dropped messages. Senders of requests get an
    /// error.
    fn abandon(&self) -> usize;
}

/// A message that is queued for its handler.
pub(super) struct HandlerItem<T> {
    pub(super) msg: T,
    /// The length of the encoded message.
    pub(super) len: usize,
    pub(super) answer: Option<Answer>,
    /// The request's deadline.
    pub(super) until: Option<Instant>,
    pub(super) span: HandlerSpan,
}

struct HandlerQueueState<T> {
    items: BoundedQueue<HandlerItem<T>>,
    closed: bool,
    pump: Option<Waker>,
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

/// The queue of messages that are waiting for one handler. The queue is used only on the node's thread.
pub(super) struct HandlerQueue<T: Handled> {
    pub(super) to: Recipient<T>,
    waiting: RefCell<HandlerQueueState<T>>,
    excess: Rc<ExcessBytes>,
}

impl<T: Handled> HandlerQueue<T> {
    pub(super) fn new(to: Recipient<T>, excess: Rc<ExcessBytes>) -> Rc<Self> {
        let waiting = HandlerQueueState {
            items: BoundedQueue::new(PAUSE_DEPTH, PAUSE_BYTES),
            closed: false,
            pump: None,
            capacity_wakers: Vec::new(),
            no_wait: 0,
        };
        Rc::new(Self { to, waiting: RefCell::new(waiting), excess })
    }

    /// Returns whether the queue can accept a message of `len` bytes. `can_pause` is true if the sender
    /// supports flow control. Such a sender may still have messages in flight when it is asked to pause, so a
    /// higher limit applies to it.
    pub(super) fn has_room(&self, len: usize, can_pause: bool) -> bool {
        let items = &self.waiting.borrow().items;
        let has_more = || items.len() < MAX_DEPTH && self.excess.has_room(items.bytes(), len);
        items.has_room(len) || can_pause && has_more()
    }

    /// Returns whether the queue is full, in which case peers must be asked to pause sending.
    pub(super) fn is_full(&self) -> bool {
        !self.waiting.borrow().items.has_room(1)
    }

    pub(super) fn push(&self, item: HandlerItem<T>) {
        let mut waiting = self.waiting.borrow_mut();
        let (len, before) = (item.len, waiting.items.bytes());
        waiting.items.push_over(item, len);
        self.excess.note(before, before + len);
        let pump = waiting.pump.take();
        drop(waiting);
        pump.into_iter().for_each(Waker::wake);
    }
}

impl<T: Handled> MessageQueue for HandlerQueue<T> {
    fn is_open(&self) -> bool {
        self.to.connected() && !self.waiting.borrow().closed
    }

    fn is_half_free(&self, waker: &Waker) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let is_half_free = waiting.closed || waiting.is_half_free();
        if !is_half_free {
            waiting.register_capacity_waker(waker);
        }
        is_half_free
    }

    fn takes(&self, more: usize, waker: &Waker) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let takes = waiting.closed
            || waiting.no_wait > 0
            || waiting.items.len() + more.min(PAUSE_DEPTH / 2) <= PAUSE_DEPTH;
        if !takes {
            waiting.register_capacity_waker(waker);
        }
        takes
    }

    fn stop_waiting(&self) {
        self.waiting.borrow_mut().no_wait = PAUSE_DEPTH / 2;
    }

    fn close(&self) {
        let mut waiting = self.waiting.borrow_mut();
        waiting.closed = true;
        let capacity_wakers = std::mem::take(&mut waiting.capacity_wakers);
        let wakers = waiting.pump.take().into_iter().chain(capacity_wakers);
        drop(waiting);
        wakers.for_each(Waker::wake);
    }

    fn cancel(&self) {
        self.abandon();
    }
}

impl<T: Handled> PumpSource<T> for HandlerQueue<T> {
    fn take(&self, taken: &mut VecDeque<HandlerItem<T>>, max: usize, mut bytes: usize) -> usize {
        let mut waiting = self.waiting.borrow_mut();
        let (count, before) = (taken.len(), waiting.items.bytes());
        while taken.len() < count + max
            && let Some((_, len)) = waiting.items.front()
            && (bytes == 0 || bytes + len <= PAUSE_BYTES)
            && let Some(item) = waiting.items.pop()
        {
            bytes += len;
            taken.push_back(item);
        }
        self.excess.note(before, waiting.items.bytes());
        waiting.no_wait = waiting.no_wait.saturating_sub(taken.len() - count);
        if !waiting.capacity_wakers.is_empty() && waiting.is_half_free() {
            let capacity_wakers = std::mem::take(&mut waiting.capacity_wakers);
            drop(waiting);
            capacity_wakers.into_iter().for_each(Waker::wake);
        }
        bytes
    }

    fn is_done(&self, _: usize, cx: &Context<'_>) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        if !waiting.items.is_empty() {
            return false;
        }
        keep_waker(&mut waiting.pump, cx.waker());
        waiting.closed
    }

    fn abandon(&self) -> usize {
        let mut waiting = self.waiting.borrow_mut();
        self.excess.note(waiting.items.bytes(), 0);
        let items = waiting.items.take_all();
        drop(waiting);
        self.close();
        drop_all(items)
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
