//! Connects a request to the calls that another task makes for it.
//!
//! A handler can move its session into a spawned task. The request's state is task-local, so the store cannot
//! tell which request that task works for. It therefore records here which sessions the requests in flight have
//! loaded, and what other tasks have recently done with those sessions.
//!
//! A `key` here is the hash of the client's key.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use crossbeam_utils::CachePadded;
use serde::{Deserialize, Serialize};
use tokio::task;
use tokio::time::Instant;

use super::id::{Hash, Id, Session};
use super::recent::Recent;

/// For how long the calls of a task count as parts of one request.
const REQUEST_TIME: Duration = Duration::from_secs(600);

/// Each request takes a lock twice, so the workers should rarely need the same one.
const SHARDS: usize = 32;

/// Identifies a task within this process. Tokio's own ID cannot be serialized.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct TaskId(u64);

impl TaskId {
    pub(super) fn current() -> Option<Self> {
        let tokio_id = task::try_id()?;
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        Some(Self(hasher.hash_one(tokio_id)))
    }
}

/// A session that requests in flight have loaded.
struct Loaded {
    id: Id,
    request_count: usize,
    /// Whether another task has deleted the session. That is a logout, unless a request continues it as a renewal.
    is_deleted: bool,
}

type Shard = CachePadded<Mutex<BTreeMap<Hash, Loaded>>>;

pub(super) struct OtherTasks {
    /// The sessions of the requests in flight, by their key.
    loaded: Box<[Shard; SHARDS]>,
    /// The sessions that each task has loaded outside a request.
    loaded_by_task: Recent<(TaskId, Hash), Id>,
    /// The keys that each task has ended with `end_where` or `end_matching`.
    ended: Recent<(TaskId, Hash)>,
    /// The sessions that were saved outside a request, each with the task that has loaded it.
    pub(super) saved: Recent<(Option<TaskId>, Hash)>,
    /// When a session was last logged out outside a request.
    last_logout: Mutex<Option<Instant>>,
}

impl OtherTasks {
    pub(super) fn new() -> Self {
        Self {
            loaded: Box::default(),
            loaded_by_task: Recent::new(REQUEST_TIME),
            ended: Recent::new(REQUEST_TIME),
            saved: Recent::new(REQUEST_TIME),
            last_logout: Mutex::default(),
        }
    }

    fn lock_shard(&self, key: Hash) -> MutexGuard<'_, BTreeMap<Hash, Loaded>> {
        let index = usize::from(key[0]) % SHARDS;
        lock(&self.loaded[index])
    }

    /// Records that a request has loaded a session.
    pub(super) fn add_request(&self, Session { key, id }: Session) {
        let mut shard = self.lock_shard(key);
        let loaded = shard.entry(key).or_insert(Loaded { id, request_count: 0, is_deleted: false });
        loaded.request_count += 1;
    }

    /// Records that such a request has finished. Returns whether it was the last request of a deleted session.
    pub(super) fn remove_request(&self, key: Hash) -> bool {
        let mut shard = self.lock_shard(key);
        let Some(loaded) = shard.get_mut(&key) else { return false };
        loaded.request_count -= 1;
        loaded.request_count == 0 && shard.remove(&key).is_some_and(|loaded| loaded.is_deleted)
    }

    /// Records that this task has loaded a session outside a request.
    pub(super) fn record_load(&self, Session { key, id }: Session) {
        if let Some(task) = TaskId::current() {
            self.loaded_by_task.insert_with((task, key), id);
        }
    }

    /// Returns the session that a request in flight or this task has loaded. Its key may have been replaced since.
    pub(super) fn loaded_session(&self, key: Hash) -> Option<Session> {
        let loaded_by_request = self.lock_shard(key).get(&key).map(|loaded| loaded.id);
        if let Some(id) = loaded_by_request {
            return Some(Session { key, id });
        }

        let task = TaskId::current()?;
        let id = self.loaded_by_task.get((task, key))?;
        Some(Session { key, id })
    }

    /// Leaves a deletion for the requests that have loaded the session, or takes it over for a renewal. Returns false
    /// if there is no such request.
    pub(super) fn set_deleted(&self, key: Hash, is_deleted: bool) -> bool {
        let mut shard = self.lock_shard(key);
        let Some(loaded) = shard.get_mut(&key) else { return false };
        loaded.is_deleted = is_deleted;
        true
    }

    /// Records that this task has ended a session with `end_where` or `end_matching`.
    pub(super) fn record_ending(&self, key: Hash) {
        if let Some(task) = TaskId::current() {
            self.ended.insert((task, key));
        }
    }

    pub(super) fn was_ended_by_this_task(&self, key: Hash) -> bool {
        TaskId::current().is_some_and(|task| self.ended.contains((task, key)))
    }

    /// Records that a session has been logged out outside a request.
    pub(super) fn record_logout(&self) {
        *lock(&self.last_logout) = Some(Instant::now());
    }

    /// Returns whether any session has been logged out outside a request since `time`.
    pub(super) fn has_logout_since(&self, time: Instant) -> bool {
        lock(&self.last_logout).is_some_and(|logout| logout >= time)
    }
}
