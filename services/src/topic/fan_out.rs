//! Passes the events of a topic to its local subscribers.
//!
//! ```text
//!   event ──► few subscribers, all idle? ──► their mailboxes
//!                      │
//!                      └─► backlog ──► one task for each thread ──► the mailboxes of that thread, in slices
//! ```
//!
//! The thread that has read a message therefore does a constant amount of work, and wakes each other thread once.
//! A subscriber is always in one of four places: idle or ready in its [`Group`], paused, or taken by a task.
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
use actix_memberlist::internal::{FlowGate, LogLimiter, TopicCounters, lock, now};
use actix_memberlist::{NodeId, WeakCluster};

use super::backlog::{Backlog, Batch, Cursor};
use super::group::{Group, Members, Place};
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

pub(super) struct FanOut<M: Send + Sync + 'static> {
    state: Mutex<State<M>>,
    pub(super) gate: Arc<FlowGate>,
    /// The counters of all topics with this message type.
    pub(super) counters: Arc<TopicCounters>,
    missed: AtomicU64,
    node: WeakCluster,
    topic: Arc<str>,
    warnings: Arc<LogLimiter>,
    /// The thread that opened the hub.
    thread: ThreadId,
}

struct State<M: Send + Sync + 'static> {
    backlog: Backlog<Event<M>>,
    groups: Vec<Group<M>>,
    /// The subscribers that have too many pending messages, by their ID. Each has its position, and the time of its
    /// pause.
    paused: BTreeMap<u64, (Arc<Subscriber<M>>, Cursor, Instant)>,
    subscribers: usize,
    received: u64,
    next_id: u64,
    pacing: Pacing,
    /// Whether the task that [checks](FanOut::check) the progress is running.
    is_watched: bool,
}

impl<M: Send + Sync + 'static> State<M> {
    fn max_pending(&self) -> usize {
        (TOTAL_PENDING / self.subscribers.max(1)).clamp(MIN_PENDING, MAX_PENDING)
    }

    fn wake_idle(&mut self, group: usize) {
        let end = self.backlog.end();
        let count = self.groups[group].wake_idle(end);
        if count > 0 {
            self.backlog.add_readers(end, count);
        }
    }

    /// Returns subscribers to their group.
    fn put_back(&mut self, group: usize, cursor: Cursor, members: Members<M>) {
        if cursor == self.backlog.end() {
            self.groups[group].idle.extend(members);
        } else if !members.is_empty() {
            self.backlog.add_readers(cursor, members.len());
            self.groups[group].push_ready(cursor, members);
        }
    }
}

impl<M: Send + Sync + 'static> FanOut<M> {
    pub(super) fn new(
        node: WeakCluster,
        topic: Arc<str>,
        counters: Arc<TopicCounters>,
        warnings: Arc<LogLimiter>,
    ) -> Self {
        let (groups, paused, pacing) = Default::default();
        let state = State {
            backlog: Backlog::new(),
            groups,
            paused,
            subscribers: 0,
            received: 0,
            next_id: 0,
            pacing,
            is_watched: false,
        };
        counters.topics.fetch_add(1, Relaxed);
        let (state, gate, thread) = (Mutex::new(state), Arc::default(), thread::current().id());
        Self { state, gate, counters, missed: AtomicU64::new(0), node, topic, warnings, thread }
    }

    /// Returns the numbers of subscribers, of received messages and of missed messages.
    pub(super) fn counts(&self) -> (usize, u64, u64) {
        let state = lock(&self.state);
        (state.subscribers, state.received, self.missed.load(Relaxed))
    }

    /// Adds a subscriber, which gets all later events.
    pub(super) fn add(self: &Arc<Self>, to: Recipient<TopicEvent<M>>) -> Arc<Subscriber<M>> {
        let (mut state, thread) = (lock(&self.state), thread::current().id());
        let groups = &mut state.groups;
        let group = groups.iter().position(|group| group.thread == thread).unwrap_or_else(|| {
            let unused = groups.iter().position(Group::is_unused).unwrap_or(groups.len());
            if unused == groups.len() {
                // A topic usually has subscribers on a single thread.
                groups.reserve_exact(1);
                groups.push(Group::new());
            } else {
                groups[unused] = Group::new();
            }
            unused
        });
        let source: Weak<Self> = Arc::downgrade(self);
        let subscriber = Arc::new(Subscriber::new((state.next_id, group), to, source, self.thread));
        state.groups[group].idle.push(subscriber.clone());
        state.groups[group].len += 1;
        (state.subscribers, state.next_id) = (state.subscribers + 1, state.next_id + 1);
        self.counters.subscribers.fetch_add(1, Relaxed);
        subscriber
    }

    /// Removes a subscriber that was [cancelled](Subscriber::cancel). Returns whether it was the last subscriber.
    pub(super) fn remove(self: &Arc<Self>, subscriber: &Subscriber<M>) -> bool {
        let mut state = lock(&self.state);
        let group = &mut state.groups[subscriber.group];
        (group.len, group.ended) = (group.len - 1, group.ended + 1);
        if group.idle.len() <= MAX_SEARCHED {
            group.idle.retain(|other| other.id != subscriber.id);
        } else if group.ended > group.len {
            // A task discards the ended subscriptions of a long list.
            state.wake_idle(subscriber.group);
        }
        if let Some((_, cursor, _)) = state.paused.remove(&subscriber.id) {
            subscriber.unpause();
            state.backlog.remove_readers(cursor, 1);
        }
        state.subscribers -= 1;
        self.counters.subscribers.fetch_sub(1, Relaxed);
        let is_empty = state.subscribers == 0;
        self.unlock(state);
        is_empty
    }

    /// Passes an event to all subscribers. `bytes` is the size of its encoded message. Returns whether the
    /// subscribers all keep up on the thread that opened the hub.
    pub(super) fn push(self: &Arc<Self>, event: Event<M>, bytes: usize) -> bool {
        let mut state = lock(&self.state);
        state.received += u64::from(event.message.is_some());
        if state.subscribers <= MAX_DIRECT && !state.backlog.has_readers() {
            let idle = || state.groups.iter().flat_map(|group| &group.idle);
            let pending = idle().map(|subscriber| subscriber.pending()).max().unwrap_or(0);
            if pending < MAX_PENDING {
                idle().for_each(|subscriber| _ = subscriber.send(iter::once(&event), MAX_PENDING));
                return pending < MAX_PENDING / 8 && idle().all(|subscriber| subscriber.is_on_hub_thread());
            }
        }
        (0..state.groups.len()).for_each(|group| state.wake_idle(group));
        let messages = event.missed.unwrap_or(0).saturating_add(event.message.is_some().into());
        state.backlog.push(event, messages, bytes);
        self.counters.backlog.fetch_add(1, Relaxed);
        self.unlock(state);
        false
    }

    /// Releases the lock after a change. Pauses or resumes the publishers, trims the backlog, and spawns the tasks
    /// that are needed.
    fn unlock(self: &Arc<Self>, mut guard: MutexGuard<'_, State<M>>) {
        let state = &mut *guard;
        let stuck = || {
            let paused = state.paused.values().take(MAX_SEARCHED);
            paused.filter(|(.., since)| now() >= *since + CHECK_INTERVAL).count()
        };
        let is_paused = state.pacing.update(&state.backlog, state.subscribers, stuck);
        if is_paused != self.gate.is_closed() {
            self.gate.set_closed(is_paused);
        }
        let dropped: Vec<_> = iter::from_fn(|| state.backlog.pop(state.pacing.max_backlog())).collect();
        let groups = state.groups.iter_mut().enumerate();
        let tasks: Vec<_> = groups.filter_map(|(index, group)| Some((index, group.needed_task()?))).collect();
        let needs_watch = self.needs_checks(state) && !std::mem::replace(&mut state.is_watched, true);
        // Dropping a message runs application code, and dropping a task takes the lock.
        drop(guard);
        for (group, (place, runtime)) in tasks {
            let task = Task { fan_out: self.clone(), group, place, is_done: false }.run();
            match runtime {
                Some(runtime) => runtime.spawn(Box::pin(task)),
                None => self.spawn_on_node(task),
            }
        }
        if needs_watch {
            self.spawn_on_node(Watch(self.clone(), false).run());
        }
        self.count_dropped(&dropped);
    }

    fn spawn_on_node(&self, task: impl Future<Output = ()> + Send + 'static) {
        // The subscriptions end when the node stops.
        let _ = self.node.upgrade().map(|node| node.spawn(task));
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

    fn count_dropped(&self, dropped: &[(Event<M>, usize)]) {
        self.counters.backlog.fetch_sub(dropped.len() as u64, Relaxed);
        let skipped =
            dropped.iter().filter(|(event, _)| event.message.is_some()).map(|(_, readers)| *readers);
        let (subscribers, skipped) =
            skipped.fold((0, 0), |(max, sum), readers| (readers.max(max), sum + readers));
        if skipped > 0 {
            self.counters.skipped.fetch_add(skipped as u64, Relaxed);
            self.missed.fetch_add(skipped as u64, Relaxed);
            if self.warnings.allow("skipped", now()).is_some() {
                tracing::warn!(topic = %self.topic, subscribers, "subscribers are too slow and miss messages");
            }
        }
    }

    /// Passes the next events to some subscribers of a group. Returns the amount of work in deliveries, or `None` if
    /// the task must end.
    fn step(self: &Arc<Self>, group: usize, place: Place) -> Option<usize> {
        let mut state = lock(&self.state);
        let cursor = state.groups[group].next_cursor(place)?;
        let (Batch { skipped, mut events }, max_pending) =
            (state.backlog.batch(cursor, MAX_BATCH), state.max_pending());
        let mut members = state.groups[group].take_ready(SLICE / events.len().max(1));
        drop(state);

        if let (Some(skipped), Some((first, _))) = (skipped, events.first_mut()) {
            first.missed = Some(skipped.saturating_add(first.missed.unwrap_or(0)));
        }
        let after = |count: usize| count.checked_sub(1).map_or(cursor, |last| events[last].1);
        let (taken, mut delivered, mut full) = (members.len(), 0, Vec::new());
        members.retain(|subscriber| {
            let Some(count) = subscriber.send(events.iter().map(|(event, _)| event), max_pending) else {
                return false;
            };
            delivered += count;
            full.extend((count < events.len()).then(|| (subscriber.clone(), after(count))));
            count == events.len()
        });

        let mut guard = lock(&self.state);
        let state = &mut *guard;
        state.pacing.record(&state.backlog, cursor, delivered);
        state.backlog.remove_readers(cursor, taken);
        state.put_back(group, after(events.len()), members);
        for (subscriber, cursor) in full {
            if subscriber.pause(max_pending - MAX_BATCH + 1) {
                state.backlog.add_readers(cursor, 1);
                state.paused.insert(subscriber.id, (subscriber, cursor, now()));
            } else {
                state.put_back(group, cursor, vec![subscriber]);
            }
        }
        self.unlock(guard);
        Some(delivered.max(taken))
    }

    fn needs_checks(&self, state: &State<M>) -> bool {
        self.gate.is_closed() || state.groups.iter().any(Group::has_work)
    }

    /// Looks for blocked threads and slow subscribers. Returns whether another check is needed.
    fn check(self: &Arc<Self>) -> bool {
        let mut state = lock(&self.state);
        // The subscribers of a blocked thread must get a chance on the node's thread before they count as slow.
        if state.groups.iter_mut().map(Group::check).filter(|is_blocked| *is_blocked).count() == 0 {
            state.pacing.check();
        }
        let is_needed = self.needs_checks(&state);
        state.is_watched = is_needed;
        self.unlock(state);
        is_needed
    }
}

impl<M: Send + Sync + 'static> Source for FanOut<M> {
    fn resume(self: Arc<Self>, id: u64) {
        let mut state = lock(&self.state);
        let Some((subscriber, cursor, _)) = state.paused.remove(&id) else { return };
        subscriber.unpause();
        state.groups[subscriber.group].push_ready(cursor, vec![subscriber]);
        self.unlock(state);
    }
}

impl<M: Send + Sync + 'static> Drop for FanOut<M> {
    fn drop(&mut self) {
        let state = lock(&self.state);
        self.counters.topics.fetch_sub(1, Relaxed);
        self.counters.subscribers.fetch_sub(state.subscribers as u64, Relaxed);
        self.counters.backlog.fetch_sub(state.backlog.len() as u64, Relaxed);
        self.gate.set_closed(false);
    }
}

/// Serves a group until its subscribers have got all events. If the task is dropped earlier, because its runtime
/// has stopped or a message's `Drop` has panicked, another task replaces it.
struct Task<M: Send + Sync + 'static> {
    fan_out: Arc<FanOut<M>>,
    group: usize,
    place: Place,
    is_done: bool,
}

impl<M: Send + Sync + 'static> Task<M> {
    async fn run(mut self) {
        let mut work = 0;
        while let Some(more) = self.fan_out.step(self.group, self.place) {
            work += more;
            if work >= SLICE {
                work = 0;
                tokio::task::yield_now().await;
            }
        }
        self.is_done = true;
    }
}

impl<M: Send + Sync + 'static> Drop for Task<M> {
    fn drop(&mut self) {
        if !self.is_done {
            let mut state = lock(&self.fan_out.state);
            state.groups[self.group].lose_task(self.place);
            // Otherwise the node has stopped, or the next check spawns the task.
            if self.place == Place::Own && !thread::panicking() {
                self.fan_out.unlock(state);
            }
        }
    }
}

/// Runs the checks while a hub has work. The flag is set when the task has ended normally.
struct Watch<M: Send + Sync + 'static>(Arc<FanOut<M>>, bool);

impl<M: Send + Sync + 'static> Watch<M> {
    async fn run(mut self) {
        while !self.1 {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.1 = !self.0.check();
        }
    }
}

impl<M: Send + Sync + 'static> Drop for Watch<M> {
    fn drop(&mut self) {
        if !self.1 {
            lock(&self.0.state).is_watched = false;
        }
    }
}
