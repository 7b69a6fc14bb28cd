//! Connects a request to the calls that another task makes for it. Such a task does not have the request's state.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use crossbeam_utils::CachePadded;
use tokio::task;

use super::id::Hash;
use super::recent::Recent;

/// For how long after `end_where` its task can log the client in again.
const LOGIN_TIME: Duration = Duration::from_secs(600);

/// Each request takes a lock twice, so the workers should rarely need the same one.
const SHARDS: usize = 32;

/// How another task has deleted a session that a request has loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletion {
    /// This is a logout, unless a request continues it as a renewal.
    Pending,
    /// The task has first ended the session with `end_where` or `end_matching`, so a renewal is a new login.
    AfterEnding,
}

#[derive(Default)]
struct Loaded {
    requests: usize,
    deletion: Option<Deletion>,
}

type Shard = CachePadded<Mutex<BTreeMap<Hash, Loaded>>>;

pub(super) struct OtherTasks {
    /// The sessions of the requests in flight, by their key.
    loaded: Box<[Shard; SHARDS]>,
    /// The sessions that each task has ended with `end_where` or `end_matching`.
    ended: Recent<(task::Id, Hash)>,
}

impl OtherTasks {
    pub(super) fn new() -> Self {
        Self { loaded: Box::default(), ended: Recent::new(LOGIN_TIME) }
    }

    fn shard(&self, key: Hash) -> MutexGuard<'_, BTreeMap<Hash, Loaded>> {
        lock(&self.loaded[usize::from(key[0]) % SHARDS])
    }

    pub(super) fn add_request(&self, key: Hash) {
        self.shard(key).entry(key).or_default().requests += 1;
    }

    /// Returns the deletion that no request has taken, if this was the last request of the session.
    pub(super) fn remove_request(&self, key: Hash) -> Option<Deletion> {
        let mut shard = self.shard(key);
        let loaded = shard.get_mut(&key)?;
        loaded.requests -= 1;
        if loaded.requests == 0 { shard.remove(&key)?.deletion } else { None }
    }

    /// Returns false if no request has loaded the session.
    pub(super) fn record_deletion(&self, key: Hash, deletion: Deletion) -> bool {
        self.shard(key).get_mut(&key).map(|loaded| loaded.deletion = Some(deletion)).is_some()
    }

    pub(super) fn take_deletion(&self, key: Hash) -> Option<Deletion> {
        self.shard(key).get_mut(&key)?.deletion.take()
    }

    pub(super) fn record_ending(&self, key: Hash) {
        if let Some(task) = task::try_id() {
            self.ended.insert((task, key));
        }
    }

    pub(super) fn was_ended_by_this_task(&self, key: Hash) -> bool {
        task::try_id().is_some_and(|task| self.ended.contains((task, key)))
    }
}
