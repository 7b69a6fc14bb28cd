//! Reads and changes the entries of the shared maps that the application has exposed to operators.
//!
//! A change is made on this node's copy of the map. It then waits for the confirmations of the holders, which are the
//! members that have the map open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::NodeId;
use actix_memberlist::internal::lock;
use actix_memberlist::shared_values::FlushReport;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::task::spawn_blocking;

use super::error::DataError;
use super::exposed_map::{Counts, ExposedMap, Run};
use super::handle::ClusterData;
use super::map_file::{self, MAX_FILE};

/// How long a change waits for the other holders and for the map's file.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);

/// The treatment of the keys that an imported file lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Import {
    /// Keeps those keys.
    Merge,
    /// Removes those keys, so that the map equals the file.
    Replace,
}

/// A change of a map that all reachable holders have confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MapChange {
    /// The number of keys that were set.
    pub written: usize,
    /// The number of those keys that an import has set to the value that they already had.
    pub unchanged: usize,
    /// The number of keys that were removed.
    pub removed: usize,
    /// The number of keys that an import has kept although its file lacks them.
    pub kept: usize,
    /// The other members that have confirmed the change.
    pub confirmed: Vec<String>,
    /// The holders that are unreachable or not synced. They get the change later.
    pub pending: Vec<String>,
}

impl MapChange {
    /// Returns a change that lists no members.
    fn from_counts(counts: Counts) -> Self {
        let Counts { written, unchanged, removed, kept } = counts;
        Self { written, unchanged, removed, kept, confirmed: Vec::new(), pending: Vec::new() }
    }
}

/// These methods use this node's copy of a map, which must be [exposed](Self::expose_map) and synced.
///
/// A key is given as text: a string as it is, and any other type as JSON.
impl ClusterData {
    /// Returns all entries, with the JSON of each value.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable or larger than 64 MiB, or if an entry is unreadable.
    pub async fn entries(&self, map: &str) -> Result<BTreeMap<String, Box<RawValue>>, DataError> {
        let map = self.synced_map(map)?;
        let (entries, unreadable) = run_blocking(move || Ok(map.entries())).await?;
        if unreadable > 0 {
            let message = format!(
                "this node cannot write {unreadable} of the entries as JSON; they may be from a newer release, or contain NaN"
            );
            return Err(DataError::Refused(message));
        }

        let total_size = entries.iter().map(|(key, value)| key.len() + value.get().len()).sum();
        check_size(total_size)?;
        Ok(entries)
    }

    /// Returns the JSON of one value.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable, or if the key is invalid or absent.
    pub fn entry(&self, map: &str, key: &str) -> Result<Box<RawValue>, DataError> {
        self.synced_map(map)?.get(key)
    }

    /// Sets a key. `value` is read as JSON if it is JSON of the map's value type, and otherwise as a string.
    /// Quotes around a string are part of that string.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable or full, the key or the value is invalid, or the change is
    /// not confirmed.
    pub async fn set_entry(&self, map: &str, key: &str, value: &str) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        let counts = map.set(key, value)?;
        wait_for_confirmation(&*map, counts).await
    }

    /// Removes a key.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable, the key is invalid or absent, or the change is not confirmed.
    pub async fn delete_entry(&self, map: &str, key: &str) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        let counts = map.delete(key)?;
        wait_for_confirmation(&*map, counts).await
    }

    /// Returns all entries as a JSON object, which [`import`](Self::import) can restore. The values have only the
    /// fields that this node's release knows.
    ///
    /// # Errors
    /// Returns the errors of [`entries`](Self::entries).
    #[doc(alias = "backup")]
    pub async fn export(&self, map: &str) -> Result<String, DataError> {
        let entries = self.entries(map).await?;
        let file = run_blocking(move || Ok(map_file::write(&entries))).await?;
        check_size(file.len())?;
        Ok(file)
    }

    /// Writes the entries of an exported file to all holders. The whole file is checked first, so a file that is
    /// damaged, mistyped or too large changes nothing. Readers see the entries change one by one.
    ///
    /// An unknown field or a repeated key makes a file unusable too. If the application fills the map in the meantime,
    /// or the node begins to leave, the import stops and reports how far it came. The TTL of each imported entry
    /// restarts, even if its value is unchanged.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable or the change is not confirmed. The error for an
    /// unusable file names the line.
    #[doc(alias = "restore")]
    pub async fn import(&self, map: &str, file: String, mode: Import) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        let counts = run_import(map.clone(), file, mode, Run::Real).await?;
        wait_for_confirmation(&*map, counts).await
    }

    /// Checks a file and counts its changes like [`import`](Self::import), but changes nothing. The number of values
    /// that would change is `written` minus `unchanged`.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable or the file is unusable.
    #[doc(alias = "dry run")]
    pub async fn check_import(&self, map: &str, file: String, mode: Import) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        let counts = run_import(map, file, mode, Run::Dry).await?;
        Ok(MapChange::from_counts(counts))
    }

    /// Returns the map with this name. Fails unless it is open, exposed and synced.
    fn synced_map(&self, name: &str) -> Result<Arc<dyn ExposedMap>, DataError> {
        let exposed_map = lock(&self.maps).get(name).cloned();
        let open_maps = self.node.metrics().maps;

        let Some(metrics) = open_maps.get(name) else {
            return Err(DataError::NotFound(format!("this node has no map named {name:?}")));
        };
        let Some(map) = exposed_map else {
            return Err(DataError::NotExposed(format!(
                "the application does not expose the contents of {name:?} (entries: {}, bytes: {}); see \
                 `ClusterData::expose_map`",
                metrics.entries, metrics.bytes
            )));
        };
        if !map.is_synced() {
            return Err(DataError::Refused(format!(
                "this node's copy of {name:?} is not synced and may lack entries; use another replica"
            )));
        }
        Ok(map)
    }
}

fn check_size(len: usize) -> Result<(), DataError> {
    if len > MAX_FILE {
        let message = format!("the entries are too large for one file: {len} bytes (max {MAX_FILE})");
        return Err(DataError::Refused(message));
    }
    Ok(())
}

async fn run_import(
    map: Arc<dyn ExposedMap>,
    file: String,
    mode: Import,
    run: Run,
) -> Result<Counts, DataError> {
    let removes_others = mode == Import::Replace;
    run_blocking(move || map.import(&file, removes_others, run)).await
}

/// Runs work that grows with a map on a blocking thread, so that it does not stall a thread of the application.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    match spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) => Err(DataError::Incomplete(format!("the request failed: {error}"))),
    }
}

/// Waits until the reachable holders have a change of this node's copy, and until the change is saved.
async fn wait_for_confirmation(map: &dyn ExposedMap, counts: Counts) -> Result<MapChange, DataError> {
    let report = map.flush(FLUSH_TIMEOUT).await;
    if !report.is_complete() {
        return Err(unconfirmed_error(&report));
    }

    let confirmed = sorted_names(&report.confirmed);
    let pending_ids = [report.unreachable, report.unsynced].concat();
    Ok(MapChange { confirmed, pending: sorted_names(&pending_ids), ..MapChange::from_counts(counts) })
}

fn unconfirmed_error(report: &FlushReport) -> DataError {
    let mut problems = Vec::new();
    for (holder, reason) in &report.missing {
        problems.push(format!("{} lacks it: {reason}", holder.name()));
    }
    if report.confirmed.is_empty() {
        for holder in &report.unreachable {
            problems.push(format!("{} is unreachable", holder.name()));
        }
    }
    if let Some(error) = &report.save_error {
        problems.push(format!("it is not saved: {error}"));
    }
    if !report.sync_state.is_synced() {
        problems.push("the copy is no longer synced".to_owned());
    }
    DataError::Incomplete(format!("this node has the change, but {}", problems.join("; ")))
}

fn sorted_names(ids: &[NodeId]) -> Vec<String> {
    let mut names: Vec<_> = ids.iter().map(|id| id.name().to_owned()).collect();
    names.sort();
    names
}
