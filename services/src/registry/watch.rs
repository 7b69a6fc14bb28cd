//! Watches, which send an actor a snapshot of the matching registrations and then every change.

use std::collections::VecDeque;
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
            Event::Down(entry, why) => Self::Down(entry, why),
        }
    }
}

/// A guard for a watch. Dropping it ends the watch, unless it is [detached](Watch::detach).
#[must_use = "a watch ends when it is dropped, even by `let _ =`; keep it in a variable, or call `.detach()`"]
pub struct Watch(Option<Arc<WatchQueue>>);

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Watch {
    /// Keeps the watch active for as long as the watching actor runs.
    pub fn detach(mut self) {
        self.0 = None;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(queue) = self.0.take() {
            queue.close();
        }
    }
}

/// All watches of a node.
#[derive(Default)]
pub(crate) struct Watchers(Vec<(Pattern, Arc<WatchQueue>)>);

impl Watchers {
    pub(crate) fn add(&mut self, pattern: Pattern) -> (Watch, Arc<WatchQueue>) {
        let queue = Arc::<WatchQueue>::default();
        // A queue without another owner belongs to a watch that has ended.
        self.0.retain(|(_, queue)| Arc::strong_count(queue) > 1);
        self.0.push((pattern, queue.clone()));
        (Watch(Some(queue.clone())), queue)
    }

    /// Queues an event for every watch whose pattern matches the actor's name.
    pub(crate) fn notify(&mut self, about: &Entry, event: &ServiceEvent) {
        self.0.retain(|(pattern, queue)| !pattern.matches(about.name()) || queue.push(event));
    }

    /// Ends all watches.
    pub(crate) fn close(&mut self) {
        self.0.drain(..).for_each(|(_, queue)| queue.close());
    }
}

/// The pending events for one watcher.
#[derive(Default)]
pub(crate) struct WatchQueue {
    waiting: Mutex<QueueState>,
    /// Notifies the task that sends the events.
    added: Notify,
}

#[derive(Default)]
struct QueueState {
    events: VecDeque<ServiceEvent>,
    /// Whether new events are added to the queue. If `false`, events are skipped because the watcher is about
    /// to receive a snapshot that includes their effects.
    is_current: bool,
    closed: bool,
}

/// The next item to deliver to a watcher.
pub(crate) enum Next {
    Event(ServiceEvent),
    Snapshot,
    End,
}

impl WatchQueue {
    /// Resumes queueing events after a snapshot has been taken.
    pub(crate) fn resume(&self) {
        self.lock().is_current = true;
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.waiting)
    }

    /// Adds an event. Returns false if the watch has ended.
    fn push(&self, event: &ServiceEvent) -> bool {
        let mut waiting = self.lock();
        if waiting.closed {
            return false;
        }
        if waiting.events.len() >= MAX_PENDING {
            waiting.events.clear();
            waiting.is_current = false;
        }
        if waiting.is_current {
            waiting.events.push_back(event.clone());
        }
        self.added.notify_one();
        true
    }

    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.added.notify_one();
    }

    /// Waits for the next item to deliver.
    pub(crate) async fn next(&self) -> Next {
        loop {
            let next = self.lock().next();
            match next {
                Some(next) => return next,
                None => self.added.notified().await,
            }
        }
    }
}

impl QueueState {
    fn next(&mut self) -> Option<Next> {
        match self {
            Self { closed: true, .. } => Some(Next::End),
            Self { is_current: false, .. } => Some(Next::Snapshot),
            _ => self.events.pop_front().map(Next::Event),
        }
    }
}
