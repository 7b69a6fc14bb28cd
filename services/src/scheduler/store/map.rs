//! Stores a job's record in a shared map.
//!
//! A shared map resolves conflicts by last-writer-wins, using the writers' clocks. To avoid depending on
//! clocks, each node writes to its own key, and readers merge all values according to how far the job has
//! progressed.
//!
//! The local copy may come from an outdated file, so a peer may have a newer value for any of its keys. An owner
//! therefore removes only the versions that it has read. Version 0.1.4 removes newer versions too, so the latest
//! pause or resume also has a key of its own, which an outdated file lacks.
//!
//! The map is named `schedule/NAME`. When a replica takes over a job, it first reads the job's record from
//! all reachable holders of the shared map. If this read does not succeed within 5 s, the new owner logs a
//! warning and continues anyway. When the record arrives later, the owner runs the missed occurrences or
//! counts them as skipped.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::future::pending;
use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, now};
use actix_memberlist::{
    Cluster, Json, MapOptions, MemberState, SendError, ShareError, SharedMap, WeakCluster,
};
use tokio::time::sleep;

use super::PREFIX;
use crate::registry::inner::Inner;
use crate::scheduler::record::Record;

/// How long to wait for a write of the job's record to be flushed. A flush replicates the write to the other
/// nodes that hold the shared map, and saves it to the map's file.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a replica that takes over the job waits for unresponsive peers to send their copies of the job's
/// record.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for one attempt to read the job's record from peers. Short attempts are used because each new
/// attempt skips the peers that have become unreachable.
const READ_ROUND: Duration = Duration::from_millis(2500);
const READ_BACKOFF: Duration = Duration::from_millis(200);

/// How many superseded entries are kept if they are too old for the removal of a single version.
const MAX_OLD_ENTRIES: usize = 8;

/// Replaces the writer's name in the key of a pause, whose number is the pause's revision. No node has this name.
const PAUSE_WRITER: &str = "";

/// The name and instance ID of the node that wrote a copy of the job's record.
type Writer = (String, u64);

type Records = SharedMap<Writer, Json<Record>>;

pub(in crate::scheduler) struct MapStore {
    node: WeakCluster,
    name: String,
    options: MapOptions,
    map: RefCell<Option<Records>>,
}

impl MapStore {
    pub(in crate::scheduler) fn new(inner: &Inner, job: &str, options: MapOptions) -> Self {
        let options = options.accept_future_writes();
        Self { node: inner.node.clone(), name: format!("{PREFIX}{job}"), options, map: RefCell::default() }
    }

    fn node(&self) -> Result<Cluster, ShareError> {
        Ok(self.node.upgrade().ok_or(SendError::Stopped)?)
    }

    pub(in crate::scheduler) async fn open(&self) -> Result<Records, ShareError> {
        if let Some(map) = self.map.borrow().clone() {
            return Ok(map);
        }
        let map: Records = self.node()?.shared_map_with(&self.name, self.options.clone()).await?;
        Ok(self.map.borrow_mut().insert(map).clone())
    }

    pub(super) async fn read_holders(&self) -> Result<(), String> {
        let map = self.open().await.map_err(|error| error.to_string())?;
        let deadline = now() + READ_TIMEOUT;
        loop {
            let report = map.refresh(READ_ROUND).await;
            let problem = match report.missing.first() {
                Some((holder, reason)) => format!("{} could not be read: {reason}", holder.name()),
                None if report.sync_state.is_synced() => return Ok(()),
                None => "this node has not reached the other replicas".to_owned(),
            };
            let is_alone = self.node().map_or(true, |node| node.view().alive_count() <= 1);
            if is_alone || now() >= deadline {
                return Err(problem);
            }
            sleep(READ_BACKOFF).await;
        }
    }

    pub(super) async fn load(&self) -> Result<Option<Record>, ShareError> {
        Ok(Record::merge_all(self.open().await?.to_vec().into_iter().map(|(_, record)| record.0).collect()))
    }

    pub(super) async fn save(&self, record: &Record) -> Result<(), ShareError> {
        let map = self.open().await?;
        self.insert(&map, record)?;

        // Keep the old values until all replicas have the new value. The map retries a failed flush.
        if map.flush(FLUSH_TIMEOUT).await.is_complete() {
            self.remove_superseded(&map, record)?;
        }
        Ok(())
    }

    /// Removes the entries of former members that add nothing to `record`.
    fn remove_superseded(&self, map: &Records, record: &Record) -> Result<(), ShareError> {
        let view = self.node()?.view();
        // Two owners with equal records would otherwise remove each other's entries.
        let may_write = |(name, run): &Writer| {
            view.get(name).is_some_and(|member| member.id.run() == *run && member.state != MemberState::Left)
        };
        let copy = LocalCopy::of_map(map);
        let is_superseded = |value: &[u8]| {
            copy.decode::<Json<Record>>(value).is_some_and(|old| record.clone().merge(old.0) == *record)
        };

        let mut entries = copy.entries();
        entries.sort_by_key(|entry| Reverse(entry.time()));
        let mut kept = 0;
        for entry in entries {
            let Some(writer) = copy.decode::<Writer>(entry.key()) else { continue };
            if writer.0 == PAUSE_WRITER || may_write(&writer) || !entry.value().is_some_and(is_superseded) {
                continue;
            }

            // The tombstone of a version is as old as that version, and must not expire before the peers have it.
            if copy.now().saturating_sub(entry.time()) < copy.retention() / 2 {
                copy.remove_version(&entry);
            } else if kept < MAX_OLD_ENTRIES {
                kept += 1;
            } else {
                map.remove(&writer)?;
            }
        }
        Ok(())
    }

    pub(super) fn is_file_failing(&self) -> bool {
        self.map.borrow().as_ref().is_some_and(|map| LocalCopy::of_map(map).is_save_failing())
    }

    pub(super) async fn confirm(&self) -> Result<(), String> {
        let report = self.open().await.map_err(|error| error.to_string())?.flush(FLUSH_TIMEOUT).await;
        if let Some(holder) = report.unreachable.first() {
            return Err(format!("{} is unreachable", holder.name()));
        }
        match (report.missing.first(), &report.save_error) {
            (Some((holder, reason)), _) => Err(format!("{} lacks it: {reason}", holder.name())),
            (None, Some(error)) => Err(format!("the progress file cannot be saved: {error}")),
            (None, None) if report.is_complete() => Ok(()),
            (None, None) => Err("the owner has not reached the other replicas".to_owned()),
        }
    }

    pub(super) async fn replace(&self, record: &Record) -> Result<(), ShareError> {
        let map = self.open().await?;
        map.clear()?;
        self.insert(&map, record)?;
        map.flush(FLUSH_TIMEOUT).await;
        Ok(())
    }

    fn insert(&self, map: &Records, record: &Record) -> Result<(), ShareError> {
        let id = self.node()?.view().local().id.clone();
        map.insert((id.name().to_owned(), id.run()), Json(record.clone())).inspect_err(|error| {
            // An earlier job of the same name was closing the map. The next call opens it again.
            if matches!(error, ShareError::Closed) {
                self.map.take();
            }
        })?;
        insert_pause(map, record)
    }

    pub(super) async fn changed(&self) {
        let watcher = self.map.borrow().as_ref().map(Records::watch);
        let Some(mut watcher) = watcher else { return pending().await };
        if watcher.changed().await.is_err() {
            self.map.take();
            pending().await
        }
    }

    pub(super) async fn close(&self) {
        if let Some(map) = self.map.take() {
            map.close(FLUSH_TIMEOUT).await;
        }
    }
}

/// Copies `record` to the key of its pause, unless that key exists, and removes the keys of earlier pauses.
fn insert_pause(map: &Records, record: &Record) -> Result<(), ShareError> {
    let Some(pause) = record.pause else { return Ok(()) };
    let key = (PAUSE_WRITER.to_owned(), pause.revision);
    if map.contains_key(&key) {
        return Ok(());
    }
    map.insert(key, Json(record.clone()))?;

    for (key @ (name, revision), _) in &map.to_vec() {
        if name == PAUSE_WRITER && *revision < pause.revision {
            map.remove(key)?;
        }
    }
    Ok(())
}
