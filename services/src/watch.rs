//! Watches: an actor gets all registrations under a name, and then each change.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use actix::Message;
use tokio::sync::Notify;

use crate::entry::{Ended, Entry, Pattern};
use crate::registry::Event;

/// How many events may wait for one watcher. Beyond that a snapshot replaces them.
const DEPTH: usize = 1024;

/// A change of the actors that are watched.
#[derive(Message, Clone, Debug, PartialEq, Eq)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum ServiceEvent {
    /// All registered actors. This comes first, and in place of events if the watcher has lagged
    /// behind.
    Snapshot(Vec<Arc<Entry>>),
    /// An actor was registered, or its node is back.
    Up(Arc<Entry>),
    /// The registration of an actor has ended. This comes once for each.
    Down(Arc<Entry>, Ended),
    /// The actor's node is unreachable: its host is silent. `Reachable` or `Down` follows.
    Unreachable(Arc<Entry>),
    /// The actor's node was unreachable, and answers again.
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

/// A watch. Dropping it ends it, unless it is [detached](Watch::detach).
#[must_use = "a watch ends when it is dropped, with `let _ =` too: keep it in a variable, or call `.detach()`"]
pub struct Watch(Option<Arc<WatchQueue>>);

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Watch {
    /// Keeps the watch for as long as the watcher runs.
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

    /// Queues an event about an actor for all who watch its name.
    pub(crate) fn notify(&mut self, about: &Entry, event: &ServiceEvent) {
        self.0.retain(|(pattern, queue)| !pattern.matches(about.name()) || queue.push(event));
    }

    /// Ends all watches.
    pub(crate) fn close(&mut self) {
        self.0.drain(..).for_each(|(_, queue)| queue.close());
    }
}

/// The events that wait for a watcher.
#[derive(Default)]
pub(crate) struct WatchQueue {
    waiting: Mutex<Waiting>,
    /// Notifies the task that sends the events.
    added: Notify,
}

#[derive(Default)]
struct Waiting {
    events: VecDeque<ServiceEvent>,
    /// Whether events are queued. If not, a snapshot is due, which will include all events until then.
    is_current: bool,
    closed: bool,
}

/// What a watcher gets next.
pub(crate) enum Next {
    Event(ServiceEvent),
    Snapshot,
    End,
}

impl WatchQueue {
    /// Begins to queue events again, after a snapshot with all events until now.
    pub(crate) fn resume(&self) {
        self.lock().is_current = true;
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event. Returns false if the watch has ended.
    fn push(&self, event: &ServiceEvent) -> bool {
        let mut waiting = self.lock();
        if waiting.closed {
            return false;
        }
        if waiting.events.len() >= DEPTH {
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

    /// Waits for what the watcher gets next.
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

impl Waiting {
    fn next(&mut self) -> Option<Next> {
        match self {
            Self { closed: true, .. } => Some(Next::End),
            Self { is_current: false, .. } => Some(Next::Snapshot),
            _ => self.events.pop_front().map(Next::Event),
        }
    }
}
