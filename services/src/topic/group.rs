//! The subscribers of a topic that were subscribed on one thread, and the tasks that serve them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, ThreadId};

use actix::{Arbiter, ArbiterHandle};
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

use super::backlog::Cursor;
use super::subscriber::Subscriber;

pub(super) type Members<M> = Vec<Arc<Subscriber<M>>>;

/// The runtime of an application's thread.
#[derive(Clone)]
pub(super) enum Runtime {
    /// An arbiter is preferred, because its tasks take turns with its actors.
    Arbiter(ArbiterHandle),
    Tokio(Handle),
}

impl Runtime {
    fn current() -> Option<Self> {
        let handle = Handle::try_current().ok()?;
        Some(Arbiter::try_current().map_or(Self::Tokio(handle), Self::Arbiter))
    }

    /// Spawns a task. If the runtime has stopped, the task is dropped.
    pub(super) fn spawn(&self, task: BoxFuture<'static, ()>) {
        match self {
            Self::Arbiter(arbiter) => drop(arbiter.spawn(task)),
            Self::Tokio(handle) => drop(handle.spawn(task)),
        }
    }
}

/// The thread on which a task serves a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Own,
    /// The node's thread serves a group whose own thread has no runtime, has stopped or is blocked. The actors
    /// may run on another thread, and must not depend on the thread that subscribed them.
    Node,
}

pub(super) struct Group<M: Send + Sync + 'static> {
    pub(super) thread: ThreadId,
    runtime: Option<Runtime>,
    /// The number of subscriptions that have not ended.
    pub(super) len: usize,
    /// The subscribers that wait for the next event.
    pub(super) idle: Members<M>,
    /// An upper bound on the number of subscribers in `idle` whose subscriptions have ended.
    pub(super) ended: usize,
    /// The subscribers that have events to get, with their position.
    ready: VecDeque<(Cursor, Members<M>)>,
    /// Whether a task exists, for each [`Place`].
    has_task: [bool; 2],
    /// Whether the task on the group's own thread was spawned or has run since the last check.
    is_responsive: bool,
    is_blocked: bool,
}

impl<M: Send + Sync + 'static> Group<M> {
    /// Creates the group of the current thread.
    pub(super) fn new() -> Self {
        let (idle, ready, has_task) = Default::default();
        let (thread, runtime) = (thread::current().id(), Runtime::current());
        Self {
            thread,
            runtime,
            len: 0,
            idle,
            ended: 0,
            ready,
            has_task,
            is_responsive: true,
            is_blocked: false,
        }
    }

    /// Returns whether the group of another thread may replace this group.
    pub(super) fn is_unused(&self) -> bool {
        self.len == 0 && self.ready.is_empty() && self.has_task == [false; 2]
    }

    /// Makes the idle subscribers ready, in constant time. Returns their number.
    pub(super) fn wake_idle(&mut self, cursor: Cursor) -> usize {
        let count = self.idle.len();
        if count > 0 {
            self.ready.push_back((cursor, std::mem::take(&mut self.idle)));
        }
        self.ended = 0;
        count
    }

    pub(super) fn push_ready(&mut self, cursor: Cursor, members: Members<M>) {
        match self.ready.back_mut() {
            Some((last, others)) if *last == cursor => others.extend(members),
            _ => self.ready.push_back((cursor, members)),
        }
    }

    /// Returns the position of the subscribers that a task at `place` must serve next. If there are none, the task
    /// must end.
    pub(super) fn next_cursor(&mut self, place: Place) -> Option<Cursor> {
        if place == Place::Own {
            (self.is_responsive, self.is_blocked) = (true, false);
        }
        let next = self.ready.front().filter(|_| place == self.place()).map(|(cursor, _)| *cursor);
        self.has_task[place as usize] = next.is_some();
        next
    }

    /// Takes up to `max` of the subscribers at the [next position](Self::next_cursor).
    pub(super) fn take_ready(&mut self, max: usize) -> Members<M> {
        match self.ready.front_mut() {
            Some((_, members)) if members.len() > max => members.split_off(members.len() - max),
            _ => self.ready.pop_front().map(|(_, members)| members).unwrap_or_default(),
        }
    }

    fn place(&self) -> Place {
        if self.runtime.is_none() || self.is_blocked { Place::Node } else { Place::Own }
    }

    /// Returns where a task must be spawned, if the group needs a new task.
    pub(super) fn needed_task(&mut self) -> Option<(Place, Option<Runtime>)> {
        let place = self.place();
        if self.ready.is_empty() || std::mem::replace(&mut self.has_task[place as usize], true) {
            return None;
        }
        self.is_responsive = true;
        Some((place, self.runtime.clone().filter(|_| place == Place::Own)))
    }

    /// Records that a task was dropped before its work was done.
    pub(super) fn lose_task(&mut self, place: Place) {
        self.has_task[place as usize] = false;
        if place == Place::Own && !thread::panicking() {
            self.runtime = None;
        }
    }

    /// Checks that the group's own thread has run its task since the last call. Returns whether the thread has only
    /// now turned out to be blocked.
    pub(super) fn check(&mut self) -> bool {
        let was_blocked = self.is_blocked;
        self.is_blocked = self.has_task[Place::Own as usize] && (self.is_blocked || !self.is_responsive);
        self.is_responsive = false;
        self.is_blocked && !was_blocked
    }

    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }
}
