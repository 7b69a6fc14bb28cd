//! The queue of messages for one handler, on the node's thread, and its backpressure.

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

/// The messages that wait for one handler before its senders have to pause, or are refused if they
/// cannot.
const DEPTH: usize = 1024;

/// The encoded bytes that wait for one handler before the same, and the most in its mailbox. A
/// single message may have more.
pub(super) const BYTES: usize = 4 << 20;

/// The most messages that wait for one handler. Those above [`DEPTH`] were on their way when their
/// senders were told to pause.
const MAX_DEPTH: usize = 64 * DEPTH;

/// The bytes above [`BYTES`] that wait for all handlers of a node, and their limit.
pub(super) struct ExcessBytes {
    used: Cell<usize>,
    max: usize,
}

impl ExcessBytes {
    pub(super) fn new(max: usize) -> Self {
        Self { used: Cell::new(0), max }
    }

    /// Notes that the bytes in a queue have changed.
    fn note(&self, before: usize, after: usize) {
        let (before, after) = (before.saturating_sub(BYTES), after.saturating_sub(BYTES));
        self.used.set(self.used.get() + after - before);
    }

    /// Whether a queue with so many bytes may have `more`.
    fn has_room(&self, bytes: usize, more: usize) -> bool {
        let excess = (bytes + more).saturating_sub(BYTES) - bytes.saturating_sub(BYTES);
        self.used.get() + excess <= self.max
    }
}

/// A message that a pump can send to a handler, and whose result it can send back.
pub(super) trait Handled:
    Message<Result: Serialize + DeserializeOwned + Send> + Send + 'static
{
}

impl<T: Message<Result: Serialize + DeserializeOwned + Send> + Send + 'static> Handled for T {}

/// The queue of a handler, whatever type that takes.
pub(super) trait MessageQueue {
    /// Whether the handler is there, as far as can be known.
    fn is_open(&self) -> bool;

    /// Whether half of the queue is free, or the handler is gone. If not, the waker is called once
    /// it is so.
    fn is_half_free(&self, waker: &Waker) -> bool;

    /// Whether there is room for `more` messages, or the handler is too slow to wait for. If not,
    /// the waker is called when half of the queue is free, or the handler is gone.
    fn takes(&self, more: usize, waker: &Waker) -> bool;

    /// Lets receivers wait for room no longer, until the handler has taken half a queue.
    fn stop_waiting(&self);

    /// Closes the queue once the handler has taken what waits.
    fn close(&self);

    /// Closes the queue at once, and fails the messages that wait.
    fn cancel(&self);
}

/// A queue from which a pump takes messages for a handler.
pub(super) trait PumpSource<T: Handled> {
    /// Moves messages to `taken`, at most `max` of them, and as long as no more than [`BYTES`] are
    /// under way: `bytes` are already. A single message may have more. Returns the bytes that are
    /// under way then.
    fn take(&self, taken: &mut VecDeque<HandlerItem<T>>, max: usize, bytes: usize) -> usize;

    /// Whether the queue is closed and empty. If not, the pump, which has room for more and `bytes`
    /// under way, is woken when there is a message for it.
    fn is_done(&self, bytes: usize, cx: &Context<'_>) -> bool;

    /// Closes the queue at once. Returns the number of messages that are lost; the senders of
    /// requests get an error.
    fn abandon(&self) -> usize;
}

/// A message that waits for its handler.
pub(super) struct HandlerItem<T> {
    pub(super) msg: T,
    /// The length of the encoded message.
    pub(super) len: usize,
    pub(super) answer: Option<Answer>,
    /// The time until which the sender waits for the result.
    pub(super) until: Option<Instant>,
    pub(super) span: HandlerSpan,
}

struct HandlerQueueState<T> {
    items: BoundedQueue<HandlerItem<T>>,
    closed: bool,
    pump: Option<Waker>,
    /// The receivers that have more messages, and wait for room.
    room_wakers: Vec<Waker>,
    /// Messages that the handler has to take before a receiver waits for room again. It is set when
    /// one has waited for too long.
    no_wait: usize,
}

impl<T> HandlerQueueState<T> {
    fn is_half_free(&self) -> bool {
        self.items.len() <= DEPTH / 2 && self.items.bytes() <= BYTES / 2
    }

    fn wake_for_room(&mut self, waker: &Waker) {
        if !self.room_wakers.iter().any(|known| known.will_wake(waker)) {
            self.room_wakers.push(waker.clone());
        }
    }
}

/// The queue of one handler. It stays on the node's thread.
pub(super) struct HandlerQueue<T: Handled> {
    pub(super) to: Recipient<T>,
    waiting: RefCell<HandlerQueueState<T>>,
    excess: Rc<ExcessBytes>,
}

impl<T: Handled> HandlerQueue<T> {
    pub(super) fn new(to: Recipient<T>, excess: Rc<ExcessBytes>) -> Rc<Self> {
        let waiting = HandlerQueueState {
            items: BoundedQueue::new(DEPTH, BYTES),
            closed: false,
            pump: None,
            room_wakers: Vec::new(),
            no_wait: 0,
        };
        Rc::new(Self { to, waiting: RefCell::new(waiting), excess })
    }

    /// Whether there is room for a message of `len` bytes. For a sender that can pause there is
    /// more room, since messages are on their way when it learns that it has to.
    pub(super) fn has_room(&self, len: usize, can_pause: bool) -> bool {
        let items = &self.waiting.borrow().items;
        let has_more = || items.len() < MAX_DEPTH && self.excess.has_room(items.bytes(), len);
        items.has_room(len) || can_pause && has_more()
    }

    /// Whether senders have to pause.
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
            waiting.wake_for_room(waker);
        }
        is_half_free
    }

    fn takes(&self, more: usize, waker: &Waker) -> bool {
        let mut waiting = self.waiting.borrow_mut();
        let takes =
            waiting.closed || waiting.no_wait > 0 || waiting.items.len() + more.min(DEPTH / 2) <= DEPTH;
        if !takes {
            waiting.wake_for_room(waker);
        }
        takes
    }

    fn stop_waiting(&self) {
        self.waiting.borrow_mut().no_wait = DEPTH / 2;
    }

    fn close(&self) {
        let mut waiting = self.waiting.borrow_mut();
        waiting.closed = true;
        let room_wakers = std::mem::take(&mut waiting.room_wakers);
        let wakers = waiting.pump.take().into_iter().chain(room_wakers);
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
            && (bytes == 0 || bytes + len <= BYTES)
            && let Some(item) = waiting.items.pop()
        {
            bytes += len;
            taken.push_back(item);
        }
        self.excess.note(before, waiting.items.bytes());
        waiting.no_wait = waiting.no_wait.saturating_sub(taken.len() - count);
        if !waiting.room_wakers.is_empty() && waiting.is_half_free() {
            let room_wakers = std::mem::take(&mut waiting.room_wakers);
            drop(waiting);
            room_wakers.into_iter().for_each(Waker::wake);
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

/// Drops messages, and returns their number. Their `Drop` is the user's, and may panic.
pub(super) fn drop_all<T>(items: impl ExactSizeIterator<Item = T>) -> usize {
    let count = items.len();
    for item in items {
        let _ = catch(|| drop(item));
    }
    count
}
