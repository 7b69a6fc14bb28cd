//! Watches, which send an actor a snapshot of the matching registrations and then every change.
//!
//! Each watch has a [`WatchQueue`]. The registry adds events to that queue, and a task takes them out and sends them
//! to the actor. The same task collects a snapshot in slices, so the registry may change while it does so.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use actix::Message;
use actix_memberlist::internal::lock;
use tokio::sync::Notify;

use super::entry::{Ended, Entry, Pattern};
use super::replica::Event;

/// The maximum number of queued events per watcher. On overflow, a snapshot replaces the queued events.
const MAX_PENDING: usize = 1024;

/// A change to the watched actors, sent by [`Services::watch`](crate::Services::watch).
#[derive(Message, Clone, Debug, PartialEq, Eq)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum ServiceEvent {
    /// All matching actors. A snapshot is always the first event, and also replaces the pending events if the
    /// watcher falls behind.
    Snapshot(Vec<Arc<Entry>>),
    /// An actor was registered, or its node has rejoined after being declared dead.
    Up(Arc<Entry>),
    /// An actor's registration ended. This event is sent once per entry.
    Down(Arc<Entry>, Ended),
    /// The actor's node is unreachable, because its machine does not respond. A `Reachable` or `Down` event
    /// follows later.
    Unreachable(Arc<Entry>),
    /// The actor's node was unreachable and is responding again.
    Reachable(Arc<Entry>),
}

impl From<Event> for ServiceEvent {
    fn from(event: Event) -> Self {
        match event {
            Event::Up(entry) => Self::Up(entry),
            Event::Down(entry, reason) => Self::Down(entry, reason),
        }
    }
}

/// A guard for a watch. Dropping it ends the watch, unless it is [detached](Watch::detach).
#[must_use = "a watch ends when it is dropped, even by `let _ =`; keep it in a variable, or call `.detach()`"]
pub struct Watch {
    /// `None` once the watch is detached.
    queue: Option<Arc<WatchQueue>>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Watch {
    /// Keeps the watch active for as long as the watching actor runs.
    pub fn detach(mut self) {
        self.queue = None;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.take() {
            queue.close();
        }
    }
}

/// All watches of a node.
#[derive(Default)]
pub(crate) struct Watchers {
    /// The watches of a single name. They are indexed because there may be many, such as one for each chat room.
    by_name: BTreeMap<String, Vec<Arc<WatchQueue>>>,
    by_prefix: Vec<(Pattern, Arc<WatchQueue>)>,
}

impl Watchers {
    pub(crate) fn add(&mut self, pattern: Pattern) -> (Watch, Arc<WatchQueue>) {
        let queue = Arc::<WatchQueue>::default();
        if pattern.is_prefix {
            self.by_prefix.push((pattern, queue.clone()));
        } else {
            self.by_name.entry(pattern.text).or_default().push(queue.clone());
        }
        let watch = Watch { queue: Some(queue.clone()) };
        (watch, queue)
    }

    /// Removes a watch that has ended.
    pub(crate) fn remove(&mut self, pattern: &Pattern, ended: &Arc<WatchQueue>) {
        if pattern.is_prefix {
            self.by_prefix.retain(|(_, queue)| !Arc::ptr_eq(queue, ended));
        } else if let Some(queues) = self.by_name.get_mut(&pattern.text) {
            queues.retain(|queue| !Arc::ptr_eq(queue, ended));
            if queues.is_empty() {
                self.by_name.remove(&pattern.text);
            }
        }
    }

    /// Queues an event for every watch whose pattern matches the actor's name.
    pub(crate) fn notify(&self, entry: &Entry, event: &ServiceEvent) {
        for (pattern, queue) in &self.by_prefix {
            if pattern.matches(entry.name()) {
                queue.push(entry, event);
            }
        }
        for queue in self.by_name.get(entry.name()).into_iter().flatten() {
            queue.push(entry, event);
        }
    }

    /// Ends all watches.
    pub(crate) fn close(&mut self) {
        let Self { by_name, by_prefix } = std::mem::take(self);
        for (_, queue) in by_prefix {
            queue.close();
        }
        for queue in by_name.into_values().flatten() {
            queue.close();
        }
    }
}

/// The pending events for one watcher.
#[derive(Default)]
pub(crate) struct WatchQueue {
    state: Mutex<QueueState>,
    /// Wakes the task that sends the events.
    changed: Notify,
}

#[derive(Default)]
struct QueueState {
    events: VecDeque<ServiceEvent>,
    snapshot: SnapshotProgress,
    is_closed: bool,
}

/// Determines which events are queued. The other events are skipped, because a snapshot will include their effects.
#[derive(Default)]
enum SnapshotProgress {
    /// A new snapshot must begin. No events are queued.
    #[default]
    Needed,
    /// The snapshot has `len` entries so far, up to `last`. Only the events for that range are queued.
    Partial { last: Arc<Entry>, len: usize },
    /// All events are queued.
    Complete,
}

/// The next item to deliver to a watcher.
pub(crate) enum Next {
    Event(ServiceEvent),
    Snapshot,
    End,
}

impl WatchQueue {
    /// Records that the snapshot has `len` entries up to `last`, or all entries if `last` is `None`. Call this while
    /// the registry is still locked.
    pub(crate) fn record_snapshot_progress(&self, last: Option<Arc<Entry>>, len: usize) {
        self.lock().snapshot = match last {
            Some(last) => SnapshotProgress::Partial { last, len },
            None => SnapshotProgress::Complete,
        };
    }

    /// Returns the last entry of a partial snapshot, or `None` if a new snapshot must begin.
    pub(crate) fn snapshot_cursor(&self) -> Option<Arc<Entry>> {
        match &self.lock().snapshot {
            SnapshotProgress::Partial { last, .. } => Some(last.clone()),
            SnapshotProgress::Needed | SnapshotProgress::Complete => None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }

    /// Queues an event about `entry`, unless a snapshot will include its effect.
    fn push(&self, entry: &Entry, event: &ServiceEvent) {
        let mut state = self.lock();
        let max_events = match &state.snapshot {
            SnapshotProgress::Needed => return,
            SnapshotProgress::Partial { last, .. } if is_after(entry, last) => return,
            // No event is delivered during a snapshot, and an overflow restarts it, so the limit grows with it.
            SnapshotProgress::Partial { len, .. } => MAX_PENDING + len,
            SnapshotProgress::Complete => MAX_PENDING,
        };

        if state.events.len() < max_events {
            state.events.push_back(event.clone());
        } else {
            state.events = VecDeque::new();
            state.snapshot = SnapshotProgress::Needed;
        }
        self.changed.notify_one();
    }

    pub(crate) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for the next item to deliver.
    pub(crate) async fn next(&self) -> Next {
        loop {
            let next = self.lock().next();
            match next {
                Some(next) => return next,
                None => self.changed.notified().await,
            }
        }
    }
}

/// Returns whether `entry` follows `other` in the order in which a snapshot is collected.
fn is_after(entry: &Entry, other: &Entry) -> bool {
    (entry.name(), entry.position()) > (other.name(), other.position())
}

impl QueueState {
    fn next(&mut self) -> Option<Next> {
        if self.is_closed {
            return Some(Next::End);
        }
        if matches!(self.snapshot, SnapshotProgress::Needed) {
            return Some(Next::Snapshot);
        }
        self.events.pop_front().map(Next::Event)
    }
}
