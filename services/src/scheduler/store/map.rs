//! Stores a job's record in a shared map.
//!
//! A shared map resolves conflicts by last-writer-wins, using the writers' clocks. To avoid depending on
//! clocks, each node writes to its own key, and readers merge all values according to how far the job has
//! progressed.
//!
//! The job's owner removes the entries of former members. Its local copy may come from an outdated file, so a
//! peer may have a newer value for any of these keys. The owner therefore removes only the values that it has
//! read. Only the removal of a very old entry can erase a newer value too. To survive that, the latest pause or resume
//! also has a key of its own, which an outdated file lacks.
//!
//! The map is named `schedule/NAME`. When a replica takes over a job, it first reads the job's record from
//! all reachable holders of the shared map. If this read does not succeed within 5 s, the new owner logs a
//! warning and continues anyway. When the record arrives later, the owner runs the missed occurrences or
//! counts them as skipped.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::future::pending;
use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, accepting_future_writes, now, refresh};
use actix_memberlist::{
    Cluster, Json, MapOptions, MemberState, SendError, ShareError, SharedMap, View, WeakCluster,
};
use tokio::time::sleep;

use super::PREFIX;
use crate::registry::shared::Registry;
use crate::scheduler::record::Record;

/// How long to wait for a write of the job's record to be flushed. A flush replicates the write to the other
/// nodes that hold the shared map, and saves it to the map's file.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a replica that takes over the job waits for unresponsive peers to send their copies of the job's
/// record.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for one attempt to read the job's record from peers. Short attempts are used because each new
/// attempt skips the peers that have become unreachable.
const READ_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);
const READ_BACKOFF: Duration = Duration::from_millis(200);

/// How many superseded entries are kept if they are too old to be removed safely. See `remove_superseded`.
const MAX_OLD_ENTRIES: usize = 8;

/// The key of one copy of the job's record. There are two kinds, which share one type because the map's format
/// is fixed:
///
/// - A [`node_key`] has the name and the instance ID of the node that wrote the copy.
/// - A [`pause_key`] has [`PAUSE_KEY_NAME`] and the revision of a pause or resume.
type Key = (String, u64);

/// The name in every pause key. No node has this name.
const PAUSE_KEY_NAME: &str = "";

type Records = SharedMap<Key, Json<Record>>;

pub(in crate::scheduler) struct MapStore {
    node: WeakCluster,
    name: String,
    options: MapOptions,
    /// `None` while the map is not open.
    map: RefCell<Option<Records>>,
}

impl MapStore {
    pub(in crate::scheduler) fn new(registry: &Registry, job: &str, options: MapOptions) -> Self {
        // Records merge by their content, so they must be visible even if the local clock is behind.
        let options = accepting_future_writes(options);
        Self { node: registry.node.clone(), name: format!("{PREFIX}{job}"), options, map: RefCell::default() }
    }

    fn node(&self) -> Result<Cluster, ShareError> {
        self.node.upgrade().ok_or(SendError::Stopped.into())
    }

    pub(in crate::scheduler) async fn open(&self) -> Result<Records, ShareError> {
        if let Some(map) = self.map.borrow().clone() {
            return Ok(map);
        }

        let map: Records = self.node()?.shared_map_with(&self.name, self.options.clone()).await?;
        *self.map.borrow_mut() = Some(map.clone());
        Ok(map)
    }

    /// Reads the map from all reachable holders. Retries for [`READ_TIMEOUT`], unless this node has no peers.
    pub(super) async fn fetch_from_peers(&self) -> Result<(), String> {
        let map = self.open().await.map_err(|error| error.to_string())?;
        let deadline = now() + READ_TIMEOUT;
        loop {
            let report = refresh(&map, READ_ATTEMPT_TIMEOUT).await;
            let problem = match report.missing.first() {
                Some((holder, reason)) => format!("{} could not be read: {reason}", holder.name()),
                None if report.sync_state.is_synced() => return Ok(()),
                None => "this node has not reached the other replicas".to_owned(),
            };

            let has_peers = self.node().is_ok_and(|node| node.view().alive_count() > 1);
            if !has_peers || now() >= deadline {
                return Err(problem);
            }
            sleep(READ_BACKOFF).await;
        }
    }

    pub(super) async fn load(&self) -> Result<Option<Record>, ShareError> {
        let map = self.open().await?;
        let records = map.to_vec().into_iter().map(|(_, Json(record))| record).collect();
        Ok(Record::merge_all(records))
    }

    /// Writes and flushes `record`, and then removes the entries that it supersedes.
    pub(super) async fn save(&self, record: &Record) -> Result<(), ShareError> {
        let map = self.open().await?;
        self.insert(&map, record)?;

        // Keep the old values until all replicas have the new value. The map retries a failed flush.
        let report = map.flush(FLUSH_TIMEOUT).await;
        if report.is_complete() {
            self.remove_superseded(&map, record)?;
        }
        Ok(())
    }

    /// Removes the entries of former members that add nothing to `record`.
    ///
    /// Only `remove_version` spares a newer value that a peer may have. It does not work for an old entry: its
    /// tombstone is as old as the removed value, and could expire before the peers have it. Up to
    /// [`MAX_OLD_ENTRIES`] old entries therefore stay.
    fn remove_superseded(&self, map: &Records, record: &Record) -> Result<(), ShareError> {
        let view = self.node()?.view();
        let copy = LocalCopy::of_map(map);
        let is_superseded = |value: &[u8]| match copy.decode::<Json<Record>>(value) {
            Some(Json(old_record)) => record.clone().merge(old_record) == *record,
            None => false,
        };

        // Newest first, so that the old entries which stay are the most recent.
        let mut entries = copy.entries();
        entries.sort_by_key(|entry| Reverse(entry.time()));

        let mut old_entries_kept = 0;
        for entry in entries {
            let Some(key) = copy.decode::<Key>(entry.key()) else { continue };
            // The entries of members stay, because two owners with equal records would remove each other's entries.
            if is_pause_key(&key) || is_key_of_member(&key, &view) {
                continue;
            }
            if !entry.value().is_some_and(is_superseded) {
                continue;
            }

            // The tombstone of a recent entry has at least half of its lifetime left to reach the peers.
            let age = copy.now().saturating_sub(entry.time());
            let is_recent = age < copy.retention() / 2;
            if is_recent {
                copy.remove_version(&entry);
            } else if old_entries_kept < MAX_OLD_ENTRIES {
                old_entries_kept += 1;
            } else {
                // This could erase a newer value too, but otherwise the map would grow without limit.
                map.remove(&key)?;
            }
        }
        Ok(())
    }

    pub(super) fn is_file_failing(&self) -> bool {
        self.map.borrow().as_ref().is_some_and(|map| LocalCopy::of_map(map).is_save_failing())
    }

    /// Checks that all replicas and the progress file have the latest record.
    pub(super) async fn confirm(&self) -> Result<(), String> {
        let map = self.open().await.map_err(|error| error.to_string())?;
        let report = map.flush(FLUSH_TIMEOUT).await;

        if let Some(holder) = report.unreachable.first() {
            return Err(format!("{} is unreachable", holder.name()));
        }
        if let Some((holder, reason)) = report.missing.first() {
            return Err(format!("{} lacks it: {reason}", holder.name()));
        }
        if let Some(error) = &report.save_error {
            return Err(format!("the progress file cannot be saved: {error}"));
        }
        if !report.is_complete() {
            return Err("the owner has not reached the other replicas".to_owned());
        }
        Ok(())
    }

    /// Replaces the entries of all nodes with `record`, which could lose a merge against them.
    pub(super) async fn replace(&self, record: &Record) -> Result<(), ShareError> {
        let map = self.open().await?;
        map.clear()?;
        self.insert(&map, record)?;
        map.flush(FLUSH_TIMEOUT).await;
        Ok(())
    }

    /// Writes `record` under this node's key, and under the key of its pause.
    fn insert(&self, map: &Records, record: &Record) -> Result<(), ShareError> {
        let key = node_key(&self.node()?);
        if let Err(error) = map.insert(key, Json(record.clone())) {
            if matches!(error, ShareError::Closed) {
                // An earlier job of the same name was closing the map. The next call opens it again.
                self.map.take();
            }
            return Err(error);
        }

        insert_pause(map, record)
    }

    /// Waits until the map changes. Never returns if the map is not open, or if it closes.
    pub(super) async fn changed(&self) {
        let watcher = self.map.borrow().as_ref().map(Records::watch);
        let Some(mut watcher) = watcher else { return pending().await };

        let is_closed = watcher.changed().await.is_err();
        if is_closed {
            // Forget the closed map, so that the next call of `open` opens it again.
            self.map.take();
            pending::<()>().await;
        }
    }

    pub(super) async fn close(&self) {
        if let Some(map) = self.map.take() {
            map.close(FLUSH_TIMEOUT).await;
        }
    }
}

fn node_key(node: &Cluster) -> Key {
    let view = node.view();
    let id = &view.local().id;
    (id.name().to_owned(), id.run())
}

fn pause_key(revision: u64) -> Key {
    (PAUSE_KEY_NAME.to_owned(), revision)
}

fn is_pause_key((name, _): &Key) -> bool {
    name == PAUSE_KEY_NAME
}

/// Returns whether the node of a [`node_key`] is still in the member list, and has not left.
fn is_key_of_member((name, instance_id): &Key, view: &View) -> bool {
    view.get(name).is_some_and(|member| member.id.run() == *instance_id && member.state != MemberState::Left)
}

/// Copies `record` to the key of its pause, unless that key exists, and removes the keys of earlier pauses.
///
/// An owner with an outdated file does not know the new key, so it cannot erase the pause.
fn insert_pause(map: &Records, record: &Record) -> Result<(), ShareError> {
    let Some(pause) = record.pause else { return Ok(()) };
    let key = pause_key(pause.revision);
    if map.contains_key(&key) {
        return Ok(());
    }
    map.insert(key, Json(record.clone()))?;

    remove_pauses_before(map, pause.revision)
}

fn remove_pauses_before(map: &Records, latest_revision: u64) -> Result<(), ShareError> {
    for (key, _) in &map.to_vec() {
        let (_, revision) = key;
        if is_pause_key(key) && *revision < latest_revision {
            map.remove(key)?;
        }
    }
    Ok(())
}
