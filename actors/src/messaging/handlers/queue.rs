//! The per-handler message queue, with backpressure. The thread that reads a message fills the queue, and the
//! handler's [feed](super::feed) drains it.
//!
//! The queue also counts the handler's [load](super::load), which includes the messages that have left it. When the
//! handler is full, the senders on links are asked to pause, and other messages are refused.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::thread::ThreadId;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;

use super::context::{MessageContext, drop_all};
use super::label::HandlerLabel;
use super::load::{Load, LoadLimits, PAUSE_ONE_WAY_COUNT};
use super::owner::HandlerOwner;
use super::places::SharedPlaces;
use super::progress::HandlerProgress;
use super::target::Target;
use super::wakeups::FeedWaker;
use crate::messaging::responses::Handled;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::runtime::closing_handler::ClosedQueue;
use crate::runtime::intake::Accepted;
use crate::runtime::{Core, LogLine};

/// A handler's queue, with the message type erased.
pub(super) trait MessageQueue: ClosedQueue {
    /// Returns whether the handler appears to be running.
    fn is_open(&self) -> bool;

    /// Returns the handler's thread and its arbiter, if they are known and the thread is not the node's.
    fn thread(&self) -> Option<&(ThreadId, ArbiterHandle)>;

    fn pump_number(&self) -> u64;

    fn len(&self) -> usize;

    /// Returns whether a message has ever been queued.
    fn has_received(&self) -> bool;

    /// Returns true if the queue is closed or the handler is at most half full. Otherwise, returns false and wakes
    /// `waker` once either condition holds.
    fn poll_half_free(&self, waker: &Waker) -> bool;

    /// Returns whether `count` additional messages can be queued without waiting. No wait is needed in any of
    /// these cases:
    ///
    /// - The handler has enough capacity.
    /// - The queue is closed.
    /// - The handler has been marked as too slow.
    ///
    /// If this returns false, `waker` is woken once the queue is closed or the handler is at most half full.
    fn poll_capacity(&self, count: usize, waker: &Waker) -> bool;

    /// Marks the handler as too slow, so that receiving tasks no longer wait for capacity in its queue. The
    /// mark is cleared once the handler has processed half a queue's worth of messages.
    fn mark_too_slow(&self);

    /// Returns a number that changes while the handler makes progress.
    fn progress(&self) -> u64;

    fn owner(&self) -> HandlerOwner;

    /// Logs a warning about the handler.
    fn warn(&self, line: LogLine, warning: &str);

    /// Closes the queue. The handler still receives the queued messages.
    fn close(&self);

    /// Closes the queue immediately, and fails the queued messages.
    fn cancel(&self);

    #[cfg(test)]
    fn place_count(&self) -> usize;
}

/// A message that is queued for its handler.
pub(super) struct QueuedMessage<T> {
    pub(super) msg: T,
    /// The message's position among all messages that the node has accepted, or 0 for the handlers of the library.
    pub(super) arrival: u64,
    pub(super) context: MessageContext,
}

/// The reason why no message can be taken from a queue.
pub(super) enum NotTaken {
    /// The next message, which has this arrival number, would exceed the limit of messages in flight.
    AtLimit(u64),
    Empty,
    /// The queue is empty and closed.
    Closed,
}

struct QueueState<T> {
    items: VecDeque<QueuedMessage<T>>,
    load: Load,
    has_received: bool,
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
    fn register_capacity_waker(&mut self, waker: &Waker) {
        let is_registered = self.capacity_wakers.iter().any(|registered| registered.will_wake(waker));
        if !is_registered {
            self.capacity_wakers.push(waker.clone());
        }
    }
}

/// The queue of messages that are waiting for one handler.
pub(super) struct HandlerQueue<T: Handled> {
    pub(super) target: Target<T>,
    state: Mutex<QueueState<T>>,
    /// Changes only while `state` is locked.
    is_closed: AtomicBool,
    /// The [guaranteed room](Load::guaranteed_room) of the load. Changes only while `state` is locked.
    free_bytes: AtomicUsize,
    /// The messages in flight, which the feed's window manages.
    pub(super) places: Arc<SharedPlaces<T>>,
    pub(super) feed_waker: FeedWaker,
    pub(super) progress: HandlerProgress,
    pub(super) label: HandlerLabel,
    owner: HandlerOwner,
    pub(super) core: Arc<Core>,
    limits: Arc<LoadLimits>,
}

impl<T: Handled> HandlerQueue<T> {
    pub(super) fn new(
        target: Target<T>,
        feed_waker: FeedWaker,
        label: HandlerLabel,
        owner: HandlerOwner,
        core: Arc<Core>,
        limits: Arc<LoadLimits>,
    ) -> Arc<Self> {
        let state = Mutex::new(QueueState {
            items: VecDeque::new(),
            load: Load::default(),
            has_received: false,
            has_feed_ended: false,
            is_feed_waiting: false,
            capacity_wakers: Vec::new(),
            too_slow_for: 0,
        });

        Arc::new(Self {
            target,
            state,
            is_closed: AtomicBool::new(false),
            free_bytes: AtomicUsize::new(Load::default().guaranteed_room()),
            places: Arc::new(SharedPlaces::new(Arc::new(feed_waker.clone()).into())),
            feed_waker,
            progress: HandlerProgress::default(),
            label,
            owner,
            core,
            limits,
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
            "message dropped: handler queue is full, and the sender cannot pause or has paused too late",
        );
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    /// Returns whether the queue can accept a message of `len` bytes. A higher limit applies to a reliable message,
    /// because it may have been in flight when its sender was asked to pause, or be a broadcast, which has no pause.
    #[inline]
    pub(super) fn has_room(&self, len: usize, is_reliable: bool) -> bool {
        // The usual case needs no lock.
        if len < self.free_bytes.load(Relaxed) {
            return true;
        }

        let state = lock(&self.state);
        !self.limits.is_full(state.load) || (is_reliable && self.limits.has_room(state.load, len))
    }

    /// Changes the load, and updates the counters that depend on it. Returns the new value of `free_bytes`.
    #[inline]
    fn change_load(&self, state: &mut QueueState<T>, change: impl FnOnce(&mut Load)) -> usize {
        let load_before = state.load;
        change(&mut state.load);
        self.limits.note(load_before, state.load);

        let free_bytes = state.load.guaranteed_room();
        self.free_bytes.store(free_bytes, Relaxed);
        free_bytes
    }

    /// Queues a message, and returns whether the handler is now full, in which case peers must be asked to
    /// pause sending. If the feed has ended, counts the message as finished, and returns it as the error.
    #[inline]
    pub(super) fn push(&self, message: QueuedMessage<T>) -> Result<bool, QueuedMessage<T>> {
        let mut state = lock(&self.state);
        if state.has_feed_ended {
            self.finish(1);
            return Err(message);
        }

        state.has_received = true;
        let free_bytes = self.change_load(&mut state, |load| load.add(&message.context));
        let is_full = free_bytes == 0 && self.limits.is_full(state.load);
        state.items.push_back(message);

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

    /// Moves up to `max_count` messages to the empty list `taken`. If the queue is empty, the next message wakes the
    /// feed.
    pub(super) fn take(
        &self,
        taken: &mut VecDeque<QueuedMessage<T>>,
        max_count: usize,
    ) -> Result<(), NotTaken> {
        let mut state = lock(&self.state);
        let Some(first) = state.items.front() else {
            state.is_feed_waiting = true;
            return Err(if self.is_closed() { NotTaken::Closed } else { NotTaken::Empty });
        };
        if max_count == 0 {
            return Err(NotTaken::AtLimit(first.arrival));
        }

        if state.items.len() <= max_count {
            std::mem::swap(taken, &mut state.items);
            // Both lists would otherwise keep the memory of the largest burst.
            taken.shrink_to(PAUSE_ONE_WAY_COUNT);
        } else {
            taken.extend(state.items.drain(..max_count));
        }
        Ok(())
    }

    /// Records that taken messages have been handled or dropped. If the handler becomes half free, wakes the tasks
    /// that wait for capacity.
    pub(super) fn release(&self, finished: Load) {
        let mut state = lock(&self.state);
        self.change_load(&mut state, |load| load.subtract(finished));
        state.too_slow_for = state.too_slow_for.saturating_sub(finished.count);

        let must_wake = !state.capacity_wakers.is_empty() && self.limits.is_half_free(state.load);
        let capacity_wakers = if must_wake { std::mem::take(&mut state.capacity_wakers) } else { Vec::new() };
        drop(state);

        self.finish(finished.count);
        for waker in capacity_wakers {
            waker.wake();
        }
    }

    /// Releases the messages that an ended feed has left unfinished.
    pub(super) fn release_all(&self) {
        let load = lock(&self.state).load;
        self.release(load);
    }

    /// Records that the feed has ended. Call [`cancel`](MessageQueue::cancel) afterwards.
    pub(super) fn end_feed(&self) {
        let mut state = lock(&self.state);
        state.has_feed_ended = true;
        state.is_feed_waiting = false;
    }
}

impl<T: Handled> ClosedQueue for HandlerQueue<T> {
    fn has_feed_ended(&self) -> bool {
        lock(&self.state).has_feed_ended
    }

    fn revoke(&self) {
        // The places come first, so that the feed finds them cancelled when closing the queue wakes it.
        self.places.cancel();
        self.cancel();
    }
}

impl<T: Handled> MessageQueue for HandlerQueue<T> {
    fn is_open(&self) -> bool {
        self.target.connected() && !self.is_closed()
    }

    fn thread(&self) -> Option<&(ThreadId, ArbiterHandle)> {
        self.feed_waker.pump.thread.get()
    }

    fn pump_number(&self) -> u64 {
        self.feed_waker.pump.number
    }

    fn len(&self) -> usize {
        lock(&self.state).items.len()
    }

    fn has_received(&self) -> bool {
        lock(&self.state).has_received
    }

    fn poll_half_free(&self, waker: &Waker) -> bool {
        let mut state = lock(&self.state);
        let is_half_free = self.is_closed() || self.limits.is_half_free(state.load);
        if !is_half_free {
            state.register_capacity_waker(waker);
        }
        is_half_free
    }

    fn poll_capacity(&self, count: usize, waker: &Waker) -> bool {
        // The waker is woken when the handler is half free, so no caller may wait for more than that.
        let needed = count.min(PAUSE_ONE_WAY_COUNT / 2);

        let mut state = lock(&self.state);
        let is_too_slow = state.too_slow_for > 0;
        let is_ready =
            self.is_closed() || is_too_slow || state.load.one_way_count + needed <= PAUSE_ONE_WAY_COUNT;
        if !is_ready {
            state.register_capacity_waker(waker);
        }
        is_ready
    }

    fn mark_too_slow(&self) {
        lock(&self.state).too_slow_for = PAUSE_ONE_WAY_COUNT / 2;
    }

    fn progress(&self) -> u64 {
        // The uncollected results show the progress of a synchronous handler that keeps its pump from running.
        let uncollected_count = self.places.lock().uncollected_count();
        self.progress.read(&self.feed_waker.pump.progress) + u64::from(uncollected_count)
    }

    fn warn(&self, line: LogLine, warning: &str) {
        self.label.warn(&self.core, line, warning);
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
        let messages = std::mem::take(&mut state.items);
        let mut dropped = Load::default();
        for message in &messages {
            dropped.add(&message.context);
        }
        self.change_load(&mut state, |load| load.subtract(dropped));
        drop(state);
        self.close();

        let lost = drop_all(messages.into_iter());
        self.report_lost(lost);
        self.finish(lost);
    }

    #[cfg(test)]
    fn place_count(&self) -> usize {
        // Each place has a waker, which refers to the wakeups of its window.
        Arc::strong_count(&self.places.woken) - 1
    }
}
