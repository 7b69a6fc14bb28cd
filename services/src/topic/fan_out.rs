//! Passes the events of a topic to its local subscribers.
//!
//! ```text
//!   event ──► few subscribers, all idle? ──► their mailboxes
//!                      │
//!                      └─► backlog ──► one task for each thread ──► the mailboxes of that thread, in slices
//! ```
//!
//! The thread that has read a message therefore does a constant amount of work, and wakes each other thread once.
//! The subscribers of one thread form a [`Group`]. A subscriber is always in one of these states:
//!
//! - *Idle*: it has got all events, and is in its group.
//! - *Ready*: the backlog has events for it, and it is in its group.
//! - *Taken*: a task has removed it from its group, and is sending events to it.
//! - *Paused*: it has too many pending messages.
//!
//! If a subscribing thread is blocked or has stopped, the node's thread takes over its work in small steps.

use std::collections::BTreeMap;
use std::iter;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::{self, ThreadId};
use std::time::Instant;

use actix::Recipient;
use actix_memberlist::internal::{FlowGate, LogLimiter, TopicCounters, lock, now, spawn};
use actix_memberlist::{NodeId, WeakCluster};

use super::backlog::{Backlog, Batch, Cursor};
use super::group::{Group, Members, Place, Runtime};
use super::pacing::{CHECK_INTERVAL, Pacing};
use super::subscriber::{Event, Source, Subscriber, TopicEvent};

/// Up to this many subscribers get a message directly from the thread that has read it.
const MAX_DIRECT: usize = 8;

/// The limit on each subscriber's pending messages is `TOTAL_PENDING` divided by the number of subscribers, within
/// these bounds.
const MAX_PENDING: usize = 4096;
const MIN_PENDING: usize = 128;
const TOTAL_PENDING: usize = 1 << 20;

/// The number of events that a subscriber gets in a row. Its actor handles them with one wake-up.
const MAX_BATCH: usize = 64;

/// The number of deliveries after which a task yields.
const SLICE: usize = 1024;

/// The maximum number of subscribers that are searched while the lock is held.
const MAX_SEARCHED: usize = 256;

/// A subscriber keeps up if it has fewer pending messages than this.
const KEEPING_UP_LIMIT: usize = MAX_PENDING / 8;

pub(super) struct FanOut<M: Send + Sync + 'static> {
    state: Mutex<State<M>>,
    /// Pauses the topic's publishers while it is closed.
    pub(super) gate: Arc<FlowGate>,
    /// The counters of all topics with this message type.
    pub(super) counters: Arc<TopicCounters>,
    missed: AtomicU64,
    node: WeakCluster,
    topic: Arc<str>,
    warnings: Arc<LogLimiter>,
    /// The thread that opened the hub.
    hub_thread: ThreadId,
}

/// The statistics of one topic on this node; see [`TopicStats`](super::TopicStats).
pub(super) struct Counts {
    pub(super) subscribers: usize,
    pub(super) received: u64,
    pub(super) missed: u64,
}

struct State<M: Send + Sync + 'static> {
    backlog: Backlog<Event<M>>,
    groups: Vec<Group<M>>,
    /// The subscribers that have too many pending messages, by their ID.
    paused: BTreeMap<u64, Paused<M>>,
    subscriber_count: usize,
    received: u64,
    next_subscriber_id: u64,
    pacing: Pacing,
    /// Whether a [`CheckTask`] is running.
    has_check_task: bool,
}

/// A subscriber that gets no events until its actor has handled some pending messages.
struct Paused<M: Send + Sync + 'static> {
    subscriber: Arc<Subscriber<M>>,
    cursor: Cursor,
    since: Instant,
}

impl<M: Send + Sync + 'static> State<M> {
    fn max_pending(&self) -> usize {
        (TOTAL_PENDING / self.subscriber_count.max(1)).clamp(MIN_PENDING, MAX_PENDING)
    }

    /// Returns the index of the current thread's group, and creates that group if necessary.
    fn group_of_current_thread(&mut self) -> usize {
        let thread = thread::current().id();
        if let Some(index) = self.groups.iter().position(|group| group.thread == thread) {
            return index;
        }
        if let Some(index) = self.groups.iter().position(Group::is_unused) {
            self.groups[index] = Group::new();
            return index;
        }

        // A topic usually has subscribers on a single thread.
        self.groups.reserve_exact(1);
        self.groups.push(Group::new());
        self.groups.len() - 1
    }

    fn idle_subscribers(&self) -> impl Iterator<Item = &Arc<Subscriber<M>>> {
        self.groups.iter().flat_map(|group| &group.idle)
    }

    /// Makes the idle subscribers of a group ready, at the end of the backlog.
    fn wake_idle(&mut self, group: usize) {
        let end = self.backlog.end();
        let count = self.groups[group].wake_idle(end);
        if count > 0 {
            self.backlog.add_readers(end, count);
        }
    }

    /// Returns subscribers that a task has taken to their group.
    fn put_back(&mut self, group: usize, cursor: Cursor, members: Members<M>) {
        if cursor == self.backlog.end() {
            self.groups[group].idle.extend(members);
        } else if !members.is_empty() {
            self.backlog.add_readers(cursor, members.len());
            self.groups[group].push_ready(cursor, members);
        }
    }

    /// Pauses a subscriber that had `max_pending` messages, until it has capacity for a whole batch. Puts it back
    /// instead if it has that capacity already, or if its subscription has ended.
    fn pause(&mut self, subscriber: Arc<Subscriber<M>>, cursor: Cursor, max_pending: usize) {
        let resume_below = max_pending - MAX_BATCH + 1;
        let is_paused = subscriber.pause(resume_below);
        if is_paused {
            self.backlog.add_readers(cursor, 1);
            self.paused.insert(subscriber.id, Paused { subscriber, cursor, since: now() });
        } else {
            self.put_back(subscriber.group, cursor, vec![subscriber]);
        }
    }

    /// Drops the events that no subscriber needs or that exceed the limit. Returns each event with the number of
    /// subscribers that miss it.
    #[inline]
    fn trim_backlog(&mut self) -> Vec<(Event<M>, usize)> {
        let mut dropped = Vec::new();
        while let Some(event_and_readers) = self.backlog.pop(self.pacing.max_backlog()) {
            dropped.push(event_and_readers);
        }
        dropped
    }

    /// Passes the state of the subscribers to [`Pacing`], and returns whether the publishers must pause.
    fn update_pacing(&mut self) -> bool {
        let count_stuck = || {
            let sample = self.paused.values().take(MAX_SEARCHED);
            sample.filter(|paused| now() >= paused.since + CHECK_INTERVAL).count()
        };
        self.pacing.update(&self.backlog, self.subscriber_count, count_stuck)
    }
}

impl<M: Send + Sync + 'static> FanOut<M> {
    pub(super) fn new(
        node: WeakCluster,
        topic: Arc<str>,
        counters: Arc<TopicCounters>,
        warnings: Arc<LogLimiter>,
    ) -> Self {
        counters.topics.fetch_add(1, Relaxed);

        let state = State {
            backlog: Backlog::new(),
            groups: Vec::new(),
            paused: BTreeMap::new(),
            subscriber_count: 0,
            received: 0,
            next_subscriber_id: 0,
            pacing: Pacing::default(),
            has_check_task: false,
        };
        Self {
            state: Mutex::new(state),
            gate: Arc::default(),
            counters,
            missed: AtomicU64::new(0),
            node,
            topic,
            warnings,
            hub_thread: thread::current().id(),
        }
    }

    pub(super) fn counts(&self) -> Counts {
        let state = lock(&self.state);
        Counts {
            subscribers: state.subscriber_count,
            received: state.received,
            missed: self.missed.load(Relaxed),
        }
    }

    /// Adds a subscriber, which gets all later events.
    pub(super) fn add(self: &Arc<Self>, recipient: Recipient<TopicEvent<M>>) -> Arc<Subscriber<M>> {
        let mut state = lock(&self.state);
        let id = state.next_subscriber_id;
        state.next_subscriber_id += 1;

        let group = state.group_of_current_thread();
        let source: Weak<Self> = Arc::downgrade(self);
        let subscriber = Arc::new(Subscriber::new(id, group, recipient, source, self.hub_thread));

        state.groups[group].idle.push(subscriber.clone());
        state.groups[group].active_count += 1;
        state.subscriber_count += 1;
        self.counters.subscribers.fetch_add(1, Relaxed);
        subscriber
    }

    /// Removes a subscriber that was [cancelled](Subscriber::cancel). Returns whether it was the last subscriber.
    pub(super) fn remove(self: &Arc<Self>, subscriber: &Subscriber<M>) -> bool {
        let mut state = lock(&self.state);
        let group = &mut state.groups[subscriber.group];
        group.active_count -= 1;
        group.ended_count += 1;

        // An idle subscriber is removed here if that is cheap. Otherwise, a delivery task discards it.
        if group.idle.len() <= MAX_SEARCHED {
            group.idle.retain(|other| other.id != subscriber.id);
        } else if group.ended_count > group.active_count {
            // The list is too long to search. Waking it makes a task discard the ended subscriptions.
            state.wake_idle(subscriber.group);
        }

        if let Some(Paused { cursor, .. }) = state.paused.remove(&subscriber.id) {
            subscriber.unpause();
            state.backlog.remove_readers(cursor, 1);
        }

        state.subscriber_count -= 1;
        self.counters.subscribers.fetch_sub(1, Relaxed);
        let was_last = state.subscriber_count == 0;
        self.finish_change(state);
        was_last
    }

    /// Passes an event to all subscribers. `bytes` is the size of its encoded message. Returns whether the
    /// subscribers all keep up on the thread that opened the hub. That is never so if the event needs the backlog.
    pub(super) fn push(self: &Arc<Self>, event: Event<M>, bytes: usize) -> bool {
        let mut state = lock(&self.state);
        let new_messages = if event.message.is_some() { 1 } else { 0 };
        state.received += new_messages;

        // A few idle subscribers with capacity get the event directly. A backlog without readers means that all
        // subscribers are idle.
        if state.subscriber_count <= MAX_DIRECT && !state.backlog.has_readers() {
            let most_pending =
                state.idle_subscribers().map(|subscriber| subscriber.pending()).max().unwrap_or(0);
            if most_pending < MAX_PENDING {
                for group in &state.groups {
                    for subscriber in &group.idle {
                        subscriber.send(iter::once(&event), MAX_PENDING);
                    }
                }
                return most_pending < KEEPING_UP_LIMIT
                    && state.idle_subscribers().all(|subscriber| subscriber.is_on_hub_thread());
            }
        }

        // Otherwise, the event goes through the backlog. The idle subscribers must become readers first, so that
        // their position is before the event.
        for group in 0..state.groups.len() {
            state.wake_idle(group);
        }
        let represented_messages = event.missed.unwrap_or(0).saturating_add(new_messages);
        state.backlog.push(event, represented_messages, bytes);
        self.counters.backlog.fetch_add(1, Relaxed);
        self.finish_change(state);
        false
    }

    /// Releases the lock after a change. Pauses or resumes the publishers, trims the backlog, and spawns the tasks
    /// that are needed.
    fn finish_change(self: &Arc<Self>, mut guard: MutexGuard<'_, State<M>>) {
        let state = &mut *guard;
        let must_pause = state.update_pacing();
        if must_pause != self.gate.is_closed() {
            self.gate.set_closed(must_pause);
        }

        // The pacing comes first, because it determines the limit of the backlog.
        let dropped = state.trim_backlog();

        let mut new_tasks = Vec::new();
        for (index, group) in state.groups.iter_mut().enumerate() {
            if let Some((place, runtime)) = group.reserve_task() {
                new_tasks.push((index, place, runtime));
            }
        }
        let needs_check_task = self.needs_checks(state) && !state.has_check_task;
        if needs_check_task {
            state.has_check_task = true;
        }

        // Dropping a message runs application code, and dropping a task takes the lock.
        drop(guard);
        for (group, place, runtime) in new_tasks {
            self.spawn_delivery_task(group, place, runtime);
        }
        if needs_check_task {
            let task = CheckTask { fan_out: self.clone(), is_done: false };
            self.spawn_on_node(task.run());
        }
        self.report_dropped(&dropped);
    }

    /// Spawns a task for a group on `runtime`, or on the node's thread if there is no runtime.
    fn spawn_delivery_task(self: &Arc<Self>, group: usize, place: Place, runtime: Option<Runtime>) {
        let task = DeliveryTask { fan_out: self.clone(), group, place, is_done: false };
        match runtime {
            Some(runtime) => runtime.spawn(Box::pin(task.run())),
            None => self.spawn_on_node(task.run()),
        }
    }

    fn spawn_on_node(&self, task: impl Future<Output = ()> + Send + 'static) {
        // No task is needed after the node has stopped, because the subscriptions end then.
        if let Some(node) = self.node.upgrade() {
            let _ = spawn(&node, task);
        }
    }

    /// Counts and logs the messages of a publisher that have not reached this node.
    pub(super) fn report_lost(&self, publisher: &NodeId, messages: u64) {
        self.counters.lost.fetch_add(messages, Relaxed);
        self.missed.fetch_add(messages, Relaxed);
        if self.warnings.allow("lost", now()).is_some() {
            tracing::warn!(
                topic = %self.topic, %publisher, messages,
                "published messages did not reach this node (possible causes: a lost connection, another type, or a \
                    publisher that exceeds peer_queue_depth or peer_queue_bytes because it does not await `publish`)"
            );
        }
    }

    /// Counts and logs the events that were dropped from the backlog. Each event is paired with the number of
    /// subscribers that miss it.
    fn report_dropped(&self, dropped: &[(Event<M>, usize)]) {
        self.counters.backlog.fetch_sub(dropped.len() as u64, Relaxed);

        let mut skipped = 0;
        let mut slow_subscribers = 0;
        for (event, readers) in dropped {
            if event.message.is_some() {
                skipped += *readers as u64;
                slow_subscribers = slow_subscribers.max(*readers);
            }
        }
        if skipped == 0 {
            return;
        }

        self.counters.skipped.fetch_add(skipped, Relaxed);
        self.missed.fetch_add(skipped, Relaxed);
        if self.warnings.allow("skipped", now()).is_some() {
            tracing::warn!(
                topic = %self.topic,
                subscribers = slow_subscribers,
                "subscribers are too slow and miss messages"
            );
        }
    }

    /// Passes the next events to some subscribers of a group. Returns the amount of work in deliveries, or `None` if
    /// the task must end.
    fn deliver_batch(self: &Arc<Self>, group: usize, place: Place) -> Option<usize> {
        // Take a batch, and as many of the subscribers that need it as one slice allows. They still count as readers
        // of the backlog while the lock is released.
        let mut state = lock(&self.state);
        let cursor = state.groups[group].begin_step(place)?;
        let mut batch = state.backlog.batch(cursor, MAX_BATCH);
        let max_pending = state.max_pending();
        let mut members = state.groups[group].take_ready(SLICE / batch.events.len().max(1));
        let taken = members.len();
        drop(state);

        // The first event also reports the messages that were dropped before the batch.
        if let Some(skipped) = batch.skipped
            && let Some((first, _)) = batch.events.first_mut()
        {
            first.missed = Some(skipped.saturating_add(first.missed.unwrap_or(0)));
        }
        let BatchOutcome { deliveries, unfinished } = send_batch(&batch, &mut members, max_pending);

        // Return the subscribers at their new positions.
        let mut guard = lock(&self.state);
        let state = &mut *guard;
        state.pacing.record_progress(&state.backlog, cursor, deliveries);
        state.backlog.remove_readers(cursor, taken);
        state.put_back(group, batch.cursor_after(batch.events.len()), members);
        for (subscriber, cursor) in unfinished {
            state.pause(subscriber, cursor, max_pending);
        }
        self.finish_change(guard);
        // Visiting a subscriber is work even if it gets no event.
        Some(deliveries.max(taken))
    }

    /// Returns whether publishers or subscribers are waiting, so that the periodic [`check`](Self::check) must run.
    fn needs_checks(&self, state: &State<M>) -> bool {
        self.gate.is_closed() || state.groups.iter().any(Group::has_work)
    }

    /// Looks for blocked threads and slow subscribers. Returns whether another check is needed.
    fn check(self: &Arc<Self>) -> bool {
        let mut state = lock(&self.state);
        let mut has_newly_blocked_thread = false;
        for group in &mut state.groups {
            has_newly_blocked_thread |= group.check_blocked();
        }
        // The subscribers of a blocked thread must get a chance on the node's thread before they count as slow.
        if !has_newly_blocked_thread {
            state.pacing.check();
        }

        let needs_another_check = self.needs_checks(&state);
        state.has_check_task = needs_another_check;
        self.finish_change(state);
        needs_another_check
    }
}

struct BatchOutcome<M: Send + Sync + 'static> {
    /// The number of events that were sent, summed over the subscribers.
    deliveries: usize,
    /// The subscribers that had too many pending messages for the whole batch, each with its new position.
    unfinished: Vec<(Arc<Subscriber<M>>, Cursor)>,
}

/// Sends a batch to `members`. Only the subscribers that have got the whole batch remain in that list.
fn send_batch<M: Send + Sync + 'static>(
    batch: &Batch<Event<M>>,
    members: &mut Members<M>,
    max_pending: usize,
) -> BatchOutcome<M> {
    let mut deliveries = 0;
    let mut unfinished = Vec::new();
    members.retain(|subscriber| {
        let events = batch.events.iter().map(|(event, _)| event);
        // Discard a subscription that has ended.
        let Some(sent) = subscriber.send(events, max_pending) else { return false };
        deliveries += sent;

        let has_got_all = sent == batch.events.len();
        if !has_got_all {
            unfinished.push((subscriber.clone(), batch.cursor_after(sent)));
        }
        has_got_all
    });
    BatchOutcome { deliveries, unfinished }
}

impl<M: Send + Sync + 'static> Source for FanOut<M> {
    fn resume(self: Arc<Self>, id: u64) {
        let mut state = lock(&self.state);
        let Some(Paused { subscriber, cursor, .. }) = state.paused.remove(&id) else { return };
        subscriber.unpause();
        // The subscriber has counted as a reader of the backlog throughout its pause.
        state.groups[subscriber.group].push_ready(cursor, vec![subscriber]);
        self.finish_change(state);
    }
}

impl<M: Send + Sync + 'static> Drop for FanOut<M> {
    fn drop(&mut self) {
        let state = lock(&self.state);
        self.counters.topics.fetch_sub(1, Relaxed);
        self.counters.subscribers.fetch_sub(state.subscriber_count as u64, Relaxed);
        self.counters.backlog.fetch_sub(state.backlog.len() as u64, Relaxed);
        self.gate.set_closed(false);
    }
}

/// Serves a group until its subscribers have got all events. If the task is dropped earlier, because its runtime
/// has stopped or a message's `Drop` has panicked, another task replaces it.
struct DeliveryTask<M: Send + Sync + 'static> {
    fan_out: Arc<FanOut<M>>,
    group: usize,
    place: Place,
    is_done: bool,
}

impl<M: Send + Sync + 'static> DeliveryTask<M> {
    async fn run(mut self) {
        let mut work_since_yield = 0;
        while let Some(work) = self.fan_out.deliver_batch(self.group, self.place) {
            work_since_yield += work;
            if work_since_yield >= SLICE {
                work_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        self.is_done = true;
    }
}

impl<M: Send + Sync + 'static> Drop for DeliveryTask<M> {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        let mut state = lock(&self.fan_out.state);
        state.groups[self.group].on_task_dropped(self.place);

        // If the group's runtime has stopped, spawn the replacement now. After a panic, the next check does so. A
        // task on the node's thread is otherwise dropped only when the node stops.
        let has_runtime_stopped = self.place == Place::GroupThread && !thread::panicking();
        if has_runtime_stopped {
            self.fan_out.finish_change(state);
        }
    }
}

/// Runs the periodic [checks](FanOut::check) while the topic has work.
struct CheckTask<M: Send + Sync + 'static> {
    fan_out: Arc<FanOut<M>>,
    /// Whether the task has ended normally.
    is_done: bool,
}

impl<M: Send + Sync + 'static> CheckTask<M> {
    async fn run(mut self) {
        while !self.is_done {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let needs_another_check = self.fan_out.check();
            self.is_done = !needs_another_check;
        }
    }
}

impl<M: Send + Sync + 'static> Drop for CheckTask<M> {
    fn drop(&mut self) {
        if !self.is_done {
            lock(&self.fan_out.state).has_check_task = false;
        }
    }
}
