//! A group holds the subscribers of a topic that were subscribed on one thread.
//!
//! A task serves the group: it passes the topic's events to those subscribers. This module tracks which subscribers
//! have events to get, and decides on which thread the task runs.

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
            Self::Arbiter(arbiter) => {
                arbiter.spawn(task);
            }
            Self::Tokio(handle) => {
                handle.spawn(task);
            }
        }
    }
}

/// The thread on which a task serves a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The thread that subscribed the group's actors.
    GroupThread,
    /// The node's thread serves a group whose own thread has no runtime, has stopped or is blocked. The actors
    /// may run on another thread, and must not depend on the thread that subscribed them.
    NodeThread,
}

pub(super) struct Group<M: Send + Sync + 'static> {
    pub(super) thread: ThreadId,
    /// `None` if the thread has no runtime, or if its runtime has stopped.
    runtime: Option<Runtime>,
    /// The number of subscriptions that have not ended.
    pub(super) active_count: usize,
    /// The subscribers that wait for the next event.
    pub(super) idle: Members<M>,
    /// An upper bound on the number of subscribers in `idle` whose subscriptions have ended.
    pub(super) ended_count: usize,
    /// The subscribers that have events to get, with their position in the topic's backlog.
    ready: VecDeque<(Cursor, Members<M>)>,
    has_group_thread_task: bool,
    has_node_thread_task: bool,
    /// Whether the task on the group's own thread was spawned or has run since the last check.
    is_responsive: bool,
    /// Whether the group's own thread has a task that it does not run.
    is_blocked: bool,
}

impl<M: Send + Sync + 'static> Group<M> {
    /// Creates the group of the current thread.
    pub(super) fn new() -> Self {
        Self {
            thread: thread::current().id(),
            runtime: Runtime::current(),
            active_count: 0,
            idle: Vec::new(),
            ended_count: 0,
            ready: VecDeque::new(),
            has_group_thread_task: false,
            has_node_thread_task: false,
            is_responsive: true,
            is_blocked: false,
        }
    }

    /// Returns whether the group of another thread may replace this group.
    pub(super) fn is_unused(&self) -> bool {
        self.active_count == 0
            && !self.has_work()
            && !self.has_group_thread_task
            && !self.has_node_thread_task
    }

    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Makes the idle subscribers ready, in constant time. Returns their number.
    pub(super) fn wake_idle(&mut self, cursor: Cursor) -> usize {
        let count = self.idle.len();
        if count > 0 {
            let members = std::mem::take(&mut self.idle);
            self.ready.push_back((cursor, members));
        }
        // The task discards the ended subscriptions among the ready subscribers.
        self.ended_count = 0;
        count
    }

    pub(super) fn push_ready(&mut self, cursor: Cursor, members: Members<M>) {
        match self.ready.back_mut() {
            Some((last_cursor, last_members)) if *last_cursor == cursor => last_members.extend(members),
            _ => self.ready.push_back((cursor, members)),
        }
    }

    /// Called by the task at `place` before each step. Returns the position of the subscribers that the task must
    /// serve next. If the result is `None`, the task counts as ended. A call from the group's own thread also shows
    /// that this thread is not blocked, so it takes the work back from the node's thread.
    pub(super) fn begin_step(&mut self, place: Place) -> Option<Cursor> {
        if place == Place::GroupThread {
            self.is_responsive = true;
            self.is_blocked = false;
        }

        let cursor = match self.ready.front() {
            Some((cursor, _)) if place == self.responsible_place() => Some(*cursor),
            _ => None,
        };
        self.set_has_task(place, cursor.is_some());
        cursor
    }

    /// Takes up to `max` of the subscribers at the position that [`begin_step`](Self::begin_step) has returned.
    pub(super) fn take_ready(&mut self, max: usize) -> Members<M> {
        if let Some((_, members)) = self.ready.front_mut()
            && members.len() > max
        {
            return members.split_off(members.len() - max);
        }
        self.ready.pop_front().map_or_default(|(_, members)| members)
    }

    /// Returns the thread that must serve the group now.
    fn responsible_place(&self) -> Place {
        if self.runtime.is_none() || self.is_blocked { Place::NodeThread } else { Place::GroupThread }
    }

    fn has_task(&self, place: Place) -> bool {
        match place {
            Place::GroupThread => self.has_group_thread_task,
            Place::NodeThread => self.has_node_thread_task,
        }
    }

    fn set_has_task(&mut self, place: Place, has_task: bool) {
        match place {
            Place::GroupThread => self.has_group_thread_task = has_task,
            Place::NodeThread => self.has_node_thread_task = has_task,
        }
    }

    /// If the group needs a new task, records that the task exists, and returns where the caller must spawn it. The
    /// runtime is `None` for the node's thread.
    pub(super) fn reserve_task(&mut self) -> Option<(Place, Option<Runtime>)> {
        let place = self.responsible_place();
        if !self.has_work() || self.has_task(place) {
            return None;
        }

        self.set_has_task(place, true);
        // The new task has had no time to run, so the next check must not count its thread as blocked.
        self.is_responsive = true;
        let runtime = match place {
            Place::GroupThread => self.runtime.clone(),
            Place::NodeThread => None,
        };
        Some((place, runtime))
    }

    /// Records that a task was dropped before its work was done. Without a panic, only the end of its runtime
    /// causes that.
    pub(super) fn on_task_dropped(&mut self, place: Place) {
        self.set_has_task(place, false);
        let has_runtime_stopped = place == Place::GroupThread && !thread::panicking();
        if has_runtime_stopped {
            self.runtime = None;
        }
    }

    /// Checks that the group's own thread has run its task since the last call. Returns whether the thread has only
    /// now turned out to be blocked.
    pub(super) fn check_blocked(&mut self) -> bool {
        let was_blocked = self.is_blocked;
        // A thread stays blocked until its own task runs, even if `reserve_task` has set `is_responsive` since.
        let is_stalled = was_blocked || !self.is_responsive;
        self.is_blocked = self.has_group_thread_task && is_stalled;

        // The task must show again before the next check that it runs.
        self.is_responsive = false;
        self.is_blocked && !was_blocked
    }
}
