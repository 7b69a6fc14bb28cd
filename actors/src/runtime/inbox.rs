//! Bounded actor inboxes.
//!
//! Actors read an inbox instead of their actix mailbox, because a full mailbox starves timers. The inbox is
//! stored outside the actor, so queued messages survive a restart.
//!
//! An actor takes the messages of its inbox in this order:
//!
//! 1. An accusation, which reports this node as suspect or dead. Only one accusation is kept.
//! 2. Control messages. They are acks, commands, and updates about this node. When the queue is full, a new
//!    command is refused.
//! 3. Updates, which are all other messages. When the queue is full, the oldest update is dropped.
//!
//! The stream [`Wakeups`] tells the actor when to read its inbox.

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use futures_core::Stream;
use memberlist_protocol::internal::lock;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

use crate::metrics::InboxMetrics;
use crate::public_types::SendError;

/// Maximum number of items that an actor handles before it yields to other actors.
pub(crate) const BATCH: usize = 64;

/// Memory limit for the queued updates of one inbox, in bytes.
const MAX_UPDATE_BYTES: usize = 8 << 20;

/// The maximum capacity, in items, that an empty inbox queue keeps allocated. The value is small because a
/// node in a stable cluster queues only one or two items at a time. Each node has ten such queues. To save
/// memory, a queue frees any larger allocation as soon as it becomes empty.
const IDLE_CAPACITY: usize = 4;

/// The channel on which an actor responds to a message. If it is dropped without a response, the caller gets an
/// error.
pub(crate) type ResponseSender<T> = oneshot::Sender<T>;

/// A message type whose variants have names, so that traces and fail points can refer to them.
pub(crate) trait Named {
    /// The names of all variants of the message type.
    #[cfg_attr(not(feature = "testing"), expect(dead_code, reason = "only tests iterate over all kinds"))]
    const KINDS: &'static [&'static str];

    /// Returns the name of this message's variant.
    fn kind(&self) -> &'static str;
}

/// A message that can be queued in an inbox.
pub(crate) trait Item: Named + 'static {
    /// Returns the approximate heap memory that the item holds, in bytes.
    fn weight(&self) -> usize {
        0
    }
}

impl From<InboxRefusal> for SendError {
    fn from(refused: InboxRefusal) -> Self {
        match refused {
            InboxRefusal::Busy => Self::Full,
            InboxRefusal::Closed => Self::Stopped,
        }
    }
}

/// The reason why an inbox refused an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InboxRefusal {
    /// The inbox is full.
    Busy,
    /// The node has stopped.
    Closed,
}

struct Queues<T> {
    control: VecDeque<T>,
    updates: VecDeque<T>,
    /// The total [weight](Item::weight) of `updates`.
    update_bytes: usize,
    /// Of the accusations that the actor has not taken yet, the one with the highest incarnation number.
    accusation: Option<QueuedAccusation<T>>,
    /// Whether the actor should run even if the inbox is empty.
    is_nudged: bool,
    waker: Option<Waker>,
    is_closed: bool,
}

/// A message that reports this node as suspect or dead, and the incarnation number in that report.
struct QueuedAccusation<T> {
    incarnation: u32,
    item: T,
}

impl<T: Item> Queues<T> {
    /// Removes and returns the item with the highest priority.
    #[inline]
    fn pop(&mut self) -> Option<T> {
        if let Some(accusation) = self.accusation.take() {
            return Some(accusation.item);
        }
        if let Some(item) = pop_and_shrink(&mut self.control) {
            return Some(item);
        }
        let update = pop_and_shrink(&mut self.updates)?;
        self.update_bytes -= update.weight();
        Some(update)
    }

    /// Returns whether the updates exceed one of their limits. A single update may exceed the memory limit.
    #[inline]
    fn has_excess_updates(&self, max_updates: usize) -> bool {
        let count = self.updates.len();
        count > max_updates || (self.update_bytes > MAX_UPDATE_BYTES && count > 1)
    }
}

/// The counters of an inbox.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The total number of items that the inbox has accepted, including items that were later dropped or
    /// coalesced.
    pub(crate) offered: AtomicU64,
    /// The total number of items that the actor has taken from the inbox.
    pub(crate) taken: AtomicU64,
    /// The number of updates that were dropped to make room for newer updates.
    pub(crate) dropped: AtomicU64,
    /// Items refused because the inbox was full.
    pub(crate) refused: AtomicU64,
    /// The number of discarded reports that this node is suspect or dead. The inbox keeps only the report
    /// with the highest incarnation number, and discards the rest.
    pub(crate) coalesced: AtomicU64,
}

/// The inbox of one actor.
pub(crate) struct Inbox<T> {
    queues: Mutex<Queues<T>>,
    max_control: usize,
    max_updates: usize,
    pub(crate) traffic: Traffic,
}

impl<T: Item> Inbox<T> {
    pub(crate) fn new(max_control: usize, max_updates: usize) -> Arc<Self> {
        let queues = Queues {
            control: VecDeque::new(),
            updates: VecDeque::new(),
            update_bytes: 0,
            accusation: None,
            is_nudged: false,
            waker: None,
            is_closed: false,
        };
        Arc::new(Self { queues: Mutex::new(queues), max_control, max_updates, traffic: Traffic::default() })
    }

    /// Queues a control message. If the inbox is full or closed, the message is dropped together with its
    /// [`ResponseSender`].
    pub(crate) fn command(&self, item: T) -> Result<(), InboxRefusal> {
        self.push_control(item, self.max_control)
    }

    /// Queues a control message even if the inbox is full. Use this only for messages that originate in this
    /// process, so that peers cannot flood the inbox.
    pub(crate) fn push_unbounded(&self, item: T) -> Result<(), InboxRefusal> {
        self.push_control(item, usize::MAX)
    }

    /// Returns a control message to the front of the inbox, so that it stays ahead of later commands.
    pub(crate) fn put_back(&self, item: T) {
        let mut queues = lock(&self.queues);
        if !queues.is_closed {
            queues.control.push_front(item);
            self.count_offer_and_wake(queues);
        }
    }

    fn push_control(&self, item: T, max_len: usize) -> Result<(), InboxRefusal> {
        let mut queues = lock(&self.queues);
        if queues.is_closed {
            return Err(InboxRefusal::Closed);
        }
        if queues.control.len() >= max_len {
            drop(queues);
            increment(&self.traffic.refused);
            return Err(InboxRefusal::Busy);
        }

        queues.control.push_back(item);
        self.count_offer_and_wake(queues);
        Ok(())
    }

    /// Queues a message in the low-priority update queue. Returns true if older updates were dropped to make
    /// space.
    pub(crate) fn push_update(&self, item: T) -> bool {
        let mut queues = lock(&self.queues);
        if queues.is_closed {
            return false;
        }

        queues.update_bytes += item.weight();
        queues.updates.push_back(item);

        // The evicted updates are dropped after the lock has been released.
        let mut evicted = Vec::new();
        while queues.has_excess_updates(self.max_updates)
            && let Some(oldest) = queues.updates.pop_front()
        {
            queues.update_bytes -= oldest.weight();
            evicted.push(oldest);
        }

        self.count_offer_and_wake(queues);
        self.traffic.dropped.fetch_add(evicted.len() as u64, Ordering::Relaxed);
        !evicted.is_empty()
    }

    /// Queues a message that reports this node as suspect or dead. The inbox keeps only the report with the
    /// highest incarnation number.
    pub(crate) fn accusation(&self, incarnation: u32, item: T) {
        let mut queues = lock(&self.queues);
        if queues.is_closed {
            return;
        }

        let is_superseded =
            queues.accusation.as_ref().is_some_and(|queued| queued.incarnation >= incarnation);
        if is_superseded {
            drop(queues);
            increment(&self.traffic.offered);
            increment(&self.traffic.coalesced);
            return;
        }

        // The new report replaces any queued report, which counts as coalesced.
        if queues.accusation.is_some() {
            increment(&self.traffic.coalesced);
        }
        queues.accusation = Some(QueuedAccusation { incarnation, item });
        self.count_offer_and_wake(queues);
    }

    /// Wakes the actor without queueing an item.
    pub(crate) fn nudge(&self) {
        let mut queues = lock(&self.queues);
        queues.is_nudged = true;
        let waker = queues.waker.take();
        drop(queues);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Removes and returns the next item: an accusation first, then control messages, then updates.
    pub(crate) fn take(&self) -> Option<T> {
        let mut queues = lock(&self.queues);
        // The actor is running, which is all that a nudge asks for.
        queues.is_nudged = false;
        let item = queues.pop();
        drop(queues);

        if item.is_some() {
            increment(&self.traffic.taken);
        }
        item
    }

    /// Removes and returns all queued control messages for which `is_wanted` returns true, regardless of their
    /// position in the queue.
    pub(crate) fn take_early(&self, mut is_wanted: impl FnMut(&T) -> bool) -> VecDeque<T> {
        let mut queues = lock(&self.queues);
        if !queues.control.iter().any(&mut is_wanted) {
            return VecDeque::new();
        }

        let control = std::mem::take(&mut queues.control);
        let (wanted, remaining): (VecDeque<T>, _) = control.into_iter().partition(is_wanted);
        queues.control = remaining;
        drop(queues);

        self.traffic.taken.fetch_add(wanted.len() as u64, Ordering::Relaxed);
        wanted
    }

    /// Closes the inbox and drops all items, so that callers waiting for a response get an error.
    pub(crate) fn close(&self) {
        let mut queues = lock(&self.queues);
        queues.is_closed = true;
        let control = std::mem::take(&mut queues.control);
        let updates = std::mem::take(&mut queues.updates);
        let accusation = queues.accusation.take();
        drop(queues);

        // Dropping an item wakes its caller, so do that without the lock.
        drop(control);
        drop(updates);
        drop(accusation);
    }

    /// Returns the counters and the number of queued items.
    pub(crate) fn metrics(&self) -> InboxMetrics {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        InboxMetrics {
            offered: read(&self.traffic.offered),
            taken: read(&self.traffic.taken),
            dropped: read(&self.traffic.dropped),
            coalesced: read(&self.traffic.coalesced),
            refused: read(&self.traffic.refused),
            waiting: self.len() as u64,
        }
    }

    /// Returns the number of queued items.
    pub(crate) fn len(&self) -> usize {
        let queues = lock(&self.queues);
        let accusation_count = if queues.accusation.is_some() { 1 } else { 0 };
        accusation_count + queues.control.len() + queues.updates.len()
    }

    /// Returns whether the actor should run. If not, stores `waker`, which the next item or nudge then wakes.
    fn is_ready(&self, waker: &Waker) -> bool {
        let mut queues = lock(&self.queues);
        let has_items =
            !queues.control.is_empty() || !queues.updates.is_empty() || queues.accusation.is_some();
        if has_items || queues.is_nudged {
            return true;
        }
        keep_waker(&mut queues.waker, waker);
        false
    }

    /// Releases the lock, counts the item that was just queued, and wakes the actor.
    fn count_offer_and_wake(&self, mut queues: MutexGuard<'_, Queues<T>>) {
        let waker = queues.waker.take();
        drop(queues);
        increment(&self.traffic.offered);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Stores a clone of `waker` in `slot`, unless an equivalent waker is already stored there.
pub(crate) fn keep_waker(slot: &mut Option<Waker>, waker: &Waker) {
    match slot {
        Some(stored) => stored.clone_from(waker),
        None => *slot = Some(waker.clone()),
    }
}

/// Removes and returns the first item of the queue. If the queue becomes empty and has a large allocation,
/// frees that memory.
fn pop_and_shrink<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let item = queue.pop_front()?;
    if queue.is_empty() && queue.capacity() > IDLE_CAPACITY {
        *queue = VecDeque::new();
    }
    Some(item)
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The message that tells an actor to process its inbox. It is sent when items are queued, when
/// `Inbox::nudge` is called, or when the actor's timer fires.
pub(crate) struct Wakeup;

/// A timer that wakes an actor at a set time, even if no item has arrived in its inbox.
#[derive(Clone, Default)]
pub(crate) struct Timer {
    /// The actor sets this time, and its [`Wakeups`] stream reads it.
    due: Rc<Cell<Option<Instant>>>,
}

impl Timer {
    /// Sets the time of the next wakeup. `None` cancels the timer.
    pub(crate) fn set(&self, due: Option<std::time::Instant>) {
        self.due.set(due.map(Instant::from_std));
    }
}

/// A callback that polls an additional source of wakeups for an actor, such as a socket. It returns true when
/// the source is ready.
pub(crate) type ReadyCheck = Box<dyn FnMut(&mut Context<'_>) -> bool>;

/// The endless stream of wakeups for one actor. Actix polls every future in an actor's context whenever one
/// of them is woken. To avoid those extra polls, this stream is the only future in the context.
pub(crate) struct Wakeups<T> {
    inbox: Arc<Inbox<T>>,
    timer: Timer,
    /// The time to which `sleep` is set, unless it has fired since.
    armed_for: Option<Instant>,
    sleep: Pin<Box<Sleep>>,
    extra_source: Option<ReadyCheck>,
    /// Whether the previous poll has returned a wakeup.
    had_turn: bool,
}

impl<T: Item> Wakeups<T> {
    /// Creates a stream that yields when `inbox` has items, `timer` fires, or `extra_source` is ready.
    pub(crate) fn new(inbox: Arc<Inbox<T>>, timer: Timer, extra_source: Option<ReadyCheck>) -> Self {
        let sleep = Box::pin(tokio::time::sleep_until(Instant::now()));
        Self { inbox, timer, armed_for: None, sleep, extra_source, had_turn: false }
    }

    /// Polls every source, even if an earlier source is ready, and returns whether any of them is ready.
    fn poll_sources(&mut self, cx: &mut Context<'_>) -> bool {
        let has_timer_fired = self.poll_timer(cx);
        let is_inbox_ready = self.inbox.is_ready(cx.waker());
        let is_extra_source_ready = self.extra_source.as_mut().is_some_and(|poll| poll(cx));
        has_timer_fired || is_inbox_ready || is_extra_source_ready
    }

    /// Returns whether the timer has fired.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(due) = self.timer.due.get() else { return false };
        if self.armed_for != Some(due) {
            self.armed_for = Some(due);
            self.sleep.as_mut().reset(due);
        }

        let has_fired = self.sleep.as_mut().poll(cx).is_ready();
        if has_fired {
            // The timer has millisecond resolution, and may fire before the clock reaches `due`. The next poll
            // must then arm the timer again for the same time.
            self.armed_for = None;
        }
        has_fired
    }
}

impl<T: Item> Stream for Wakeups<T> {
    type Item = Wakeup;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Wakeup>> {
        if !self.poll_sources(cx) {
            self.had_turn = false;
            return Poll::Pending;
        }

        if self.had_turn {
            // Yield to other actors between turns.
            self.had_turn = false;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        self.had_turn = true;
        Poll::Ready(Some(Wakeup))
    }
}

/// Defines the enum of an actor's messages. Each variant has a name for traces and fail points. The optional
/// `=> field` after the type selects the actor's inbox in `Mailboxes`.
///
/// ```text
/// messages! {
///     /// The documentation of the enum.
///     ToActor => actor;
///     "tick" Tick,
///     "packet" Packet(Bytes),
///     "ping" Ping { to: NodeId, responder: ResponseSender<Duration> },
/// }
/// ```
macro_rules! messages {
    (
        $(#[$enum_doc:meta])* $type:ident $(=> $inbox:ident)?;
        $(
            $(#[$variant_doc:meta])*
            $name:literal $variant:ident $(($content:ty))? $({ $($field:ident: $field_type:ty),* })?,
        )*
    ) => {
        $(#[$enum_doc])*
        pub(crate) enum $type {
            $( $(#[$variant_doc])* $variant $(($content))? $({ $($field: $field_type),* })?, )*
        }

        impl Named for $type {
            const KINDS: &'static [&'static str] = &[$($name),*];

            fn kind(&self) -> &'static str {
                match self { $(Self::$variant { .. } => $name),* }
            }
        }

        $(impl Addressed for $type {
            fn inbox(mailboxes: &Mailboxes) -> &Inbox<Self> {
                &mailboxes.$inbox
            }
        })?
    };
}
pub(crate) use messages;

#[cfg(test)]
mod tests {
    use super::*;

    impl Named for Vec<u8> {
        const KINDS: &'static [&'static str] = &["bytes"];
        fn kind(&self) -> &'static str {
            "bytes"
        }
    }

    impl Item for Vec<u8> {
        fn weight(&self) -> usize {
            self.len()
        }
    }

    fn item(n: u8) -> Vec<u8> {
        vec![n]
    }

    fn all(inbox: &Inbox<Vec<u8>>) -> Vec<u8> {
        std::iter::from_fn(|| inbox.take()).map(|item| item[0]).collect()
    }

    #[test]
    fn inbox_yields_accusation_then_control_then_updates() {
        let inbox = Inbox::new(8, 8);
        inbox.push_update(item(1));
        inbox.command(item(2)).unwrap();
        inbox.accusation(7, item(3));
        assert_eq!(all(&inbox), [3, 2, 1]);
    }

    #[test]
    fn nudge_wakes_the_actor_once_without_an_item() {
        let inbox = Inbox::new(8, 8);
        inbox.nudge();
        assert!(inbox.is_ready(Waker::noop()));
        assert!(all(&inbox).is_empty());
        assert!(!inbox.is_ready(Waker::noop()));
    }

    #[test]
    fn full_inbox_drops_the_oldest_updates() {
        let inbox = Inbox::new(8, 3);
        let dropped: Vec<bool> = (0..5).map(|n| inbox.push_update(item(n))).collect();
        assert_eq!(dropped, [false, false, false, true, true]);
        assert_eq!(all(&inbox), [2, 3, 4]);
        assert_eq!(inbox.traffic.dropped.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn queued_updates_are_bounded_in_bytes() {
        let inbox = Inbox::new(8, 1000);
        for _ in 0..20 {
            inbox.push_update(vec![0; 1 << 20]);
        }
        assert_eq!(inbox.len(), MAX_UPDATE_BYTES >> 20);
    }

    #[test]
    fn inbox_frees_the_memory_of_a_burst_once_it_is_handled() {
        let inbox = Inbox::new(100, 100);
        for n in 0..100 {
            inbox.push_update(item(n));
            inbox.command(item(n)).unwrap();
        }
        let room = |inbox: &Inbox<Vec<u8>>| {
            let queues = lock(&inbox.queues);
            (queues.control.capacity(), queues.updates.capacity())
        };
        assert_eq!(all(&inbox).len(), 200);
        assert!(room(&inbox).0 <= IDLE_CAPACITY && room(&inbox).1 <= IDLE_CAPACITY, "{:?}", room(&inbox));
        inbox.push_update(item(1));
        assert_eq!(all(&inbox), [1]);
        assert!(room(&inbox).1 > 0, "a small capacity should be kept");
    }

    #[test]
    fn inbox_refuses_commands_when_it_is_full_or_closed() {
        let inbox = Inbox::new(2, 3);
        assert_eq!([1, 2, 3].map(|n| inbox.command(item(n))), [Ok(()), Ok(()), Err(InboxRefusal::Busy)]);
        inbox.close();
        assert_eq!(inbox.command(item(4)), Err(InboxRefusal::Closed));
        assert_eq!(inbox.len(), 0);
    }

    #[test]
    fn inbox_keeps_the_accusation_with_the_highest_incarnation() {
        let inbox = Inbox::new(2, 3);
        for (incarnation, n) in [(5, 1), (9, 2), (7, 3)] {
            inbox.accusation(incarnation, item(n));
        }
        assert_eq!(all(&inbox), [2]);
        assert_eq!(inbox.traffic.coalesced.load(Ordering::Relaxed), 2);
        assert_eq!(inbox.traffic.offered.load(Ordering::Relaxed), 3);
    }
}
