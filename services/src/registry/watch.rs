//! Watches, which send an actor a snapshot of the matching registrations and then every change.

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
pub(crate) struct Watchers {
    /// The watches of a single name. An application may have one for each room.
    by_name: BTreeMap<String, Vec<Arc<WatchQueue>>>,
    by_prefix: Vec<(Pattern, Arc<WatchQueue>)>,
}

impl Watchers {
    pub(crate) fn add(&mut self, pattern: Pattern) -> (Watch, Arc<WatchQueue>) {
        let queue = Arc::<WatchQueue>::default();
        if pattern.any_end {
            self.by_prefix.push((pattern, queue.clone()));
        } else {
            self.by_name.entry(pattern.text).or_default().push(queue.clone());
        }
        (Watch(Some(queue.clone())), queue)
    }

    /// Removes a watch that has ended.
    pub(crate) fn remove(&mut self, pattern: &Pattern, ended: &Arc<WatchQueue>) {
        if pattern.any_end {
            self.by_prefix.retain(|(_, queue)| !Arc::ptr_eq(queue, ended));
        } else if let Some(queues) = self.by_name.get_mut(&pattern.text) {
            queues.retain(|queue| !Arc::ptr_eq(queue, ended));
            if queues.is_empty() {
                self.by_name.remove(&pattern.text);
            }
        }
    }

    /// Queues an event for every watch whose pattern matches the actor's name.
    pub(crate) fn notify(&self, about: &Entry, event: &ServiceEvent) {
        let by_prefix = self.by_prefix.iter().filter(|(pattern, _)| pattern.matches(about.name()));
        let by_name = self.by_name.get(about.name()).into_iter().flatten();
        by_prefix.map(|(_, queue)| queue).chain(by_name).for_each(|queue| queue.push(about, event));
    }

    /// Ends all watches.
    pub(crate) fn close(&mut self) {
        let Self { by_name, by_prefix } = std::mem::take(self);
        let queues = by_prefix.into_iter().map(|(_, queue)| queue).chain(by_name.into_values().flatten());
        queues.for_each(|queue| queue.close());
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
    progress: Progress,
    closed: bool,
}

/// Determines which events are queued. The other events are skipped, because a snapshot will include their effects.
#[derive(Default)]
enum Progress {
    #[default]
    NeedsSnapshot,
    /// A snapshot is being taken in slices, and has `len` entries up to `last`.
    Partial {
        last: Arc<Entry>,
        len: usize,
    },
    Current,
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
    pub(crate) fn cover(&self, last: Option<Arc<Entry>>, len: usize) {
        self.lock().progress = last.map_or(Progress::Current, |last| Progress::Partial { last, len });
    }

    /// Returns the last entry of a partial snapshot, or `None` if a new snapshot must begin.
    pub(crate) fn covered(&self) -> Option<Arc<Entry>> {
        if let Progress::Partial { last, .. } = &self.lock().progress { Some(last.clone()) } else { None }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.waiting)
    }

    fn push(&self, about: &Entry, event: &ServiceEvent) {
        let mut waiting = self.lock();
        let max = match &waiting.progress {
            Progress::Current => MAX_PENDING,
            Progress::Partial { last, len }
                if (about.name(), about.position()) <= (last.name(), last.position()) =>
            {
                MAX_PENDING + len
            }
            Progress::Partial { .. } | Progress::NeedsSnapshot => return,
        };
        if waiting.events.len() < max {
            waiting.events.push_back(event.clone());
        } else {
            (waiting.events, waiting.progress) = (VecDeque::new(), Progress::NeedsSnapshot);
        }
        self.added.notify_one();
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
            Self { progress: Progress::NeedsSnapshot, .. } => Some(Next::Snapshot),
            _ => self.events.pop_front().map(Next::Event),
        }
    }
}
