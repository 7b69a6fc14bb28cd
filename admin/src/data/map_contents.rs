//! Reads and changes the entries of exposed maps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::NodeId;
use actix_memberlist::internal::lock;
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
        let (entries, unreadable) = off_thread(move || Ok(map.entries())).await?;
        if unreadable > 0 {
            let why = format!(
                "this node cannot write {unreadable} of the entries as JSON; they may be from a newer release, or contain NaN"
            );
            return Err(DataError::Refused(why));
        }
        check_size(entries.iter().map(|(key, value)| key.len() + value.get().len()).sum())?;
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
        confirm(&*map, map.set(key, value)?).await
    }

    /// Removes a key.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable, the key is invalid or absent, or the change is not confirmed.
    pub async fn delete_entry(&self, map: &str, key: &str) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        confirm(&*map, map.delete(key)?).await
    }

    /// Returns all entries as a JSON object, which [`import`](Self::import) can restore.
    ///
    /// # Errors
    /// Returns the errors of [`entries`](Self::entries).
    #[doc(alias = "backup")]
    pub async fn export(&self, map: &str) -> Result<String, DataError> {
        let entries = self.entries(map).await?;
        let file = off_thread(move || Ok(map_file::write(&entries))).await?;
        check_size(file.len()).map(|()| file)
    }

    /// Writes the entries of an exported file to all holders. The whole file is checked first, so a file that is
    /// damaged, mistyped or too large changes nothing. Readers see the entries change one by one.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable or the change is not confirmed. The error for an
    /// unusable file names the line.
    #[doc(alias = "restore")]
    pub async fn import(&self, map: &str, file: String, mode: Import) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        let importing = map.clone();
        confirm(&*map, off_thread(move || importing.import(&file, mode == Import::Replace, Run::Real)).await?)
            .await
    }

    /// Checks a file and counts its changes like [`import`](Self::import), but changes nothing.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the map is unavailable or the file is unusable.
    #[doc(alias = "dry run")]
    pub async fn check_import(&self, map: &str, file: String, mode: Import) -> Result<MapChange, DataError> {
        let map = self.synced_map(map)?;
        let check = move || map.import(&file, mode == Import::Replace, Run::Dry);
        let Counts { written, unchanged, removed, kept } = off_thread(check).await?;
        Ok(MapChange { written, unchanged, removed, kept, confirmed: Vec::new(), pending: Vec::new() })
    }

    fn synced_map(&self, name: &str) -> Result<Arc<dyn ExposedMap>, DataError> {
        let exposed = lock(&self.maps).get(name).cloned();
        match (exposed, self.node.metrics().maps.get(name)) {
            (_, None) => Err(DataError::NotFound(format!("this node has no map named {name:?}"))),
            (None, Some(map)) => Err(DataError::NotExposed(format!(
                "the application does not expose the contents of {name:?} (entries: {}, bytes: {}); see \
                 `ClusterData::expose_map`",
                map.entries, map.bytes
            ))),
            (Some(map), _) if map.is_synced() => Ok(map),
            (Some(_), _) => Err(DataError::Refused(format!(
                "this node's copy of {name:?} is not synced and may lack entries; use another replica"
            ))),
        }
    }
}

fn check_size(len: usize) -> Result<(), DataError> {
    let why = || format!("the entries are too large for one file: {len} bytes (max {MAX_FILE})");
    if len > MAX_FILE { Err(DataError::Refused(why())) } else { Ok(()) }
}

/// Runs work that grows with a map, so that it does not stall a thread of the application.
async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(DataError::Incomplete(format!("the request failed: {error}"))))
}

async fn confirm(
    map: &dyn ExposedMap,
    Counts { written, unchanged, removed, kept }: Counts,
) -> Result<MapChange, DataError> {
    let report = map.flush(FLUSH_TIMEOUT).await;
    if !report.is_complete() {
        let missing = report.missing.iter().map(|(holder, why)| format!("{} lacks it: {why}", holder.name()));
        let unsaved = report.save_error.iter().map(|error| format!("it is not saved: {error}"));
        let unsynced = (!report.sync_state.is_synced()).then(|| "the copy is no longer synced".to_owned());
        let problems: Vec<_> = missing.chain(unsaved).chain(unsynced).collect();
        return Err(DataError::Incomplete(format!("this node has the change, but {}", problems.join("; "))));
    }
    let names = |ids: &[NodeId]| {
        let mut names: Vec<_> = ids.iter().map(|id| id.name().to_owned()).collect();
        names.sort();
        names
    };
    let pending = names(&[report.unreachable, report.unsynced].concat());
    Ok(MapChange { written, unchanged, removed, kept, confirmed: names(&report.confirmed), pending })
}
