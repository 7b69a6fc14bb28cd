//! The options and operations of shared maps that sessions and scheduled jobs need.

use std::time::Duration;

use crate::shared_values::{FlushReport, MapEvents, Shareable};
use crate::{MapOptions, SharedMap};

pub use memberlist_protocol::sync::lww_map::Write;
pub use memberlist_protocol::sync::lww_map::eviction::{Policy, Rank};

pub use crate::maps::handles::LocalCopy;

/// Fetches the latest writes from every reachable holder. The report's `confirmed` lists the holders whose writes were
/// fetched.
pub async fn refresh<K: Shareable, V: Shareable>(map: &SharedMap<K, V>, within: Duration) -> FlushReport {
    map.local_map().refresh(within).await
}

/// Accepts writes whose timestamps are far in the future, instead of deferring them. If the content of a value
/// resolves its conflicts, the value must be visible even on a node whose clock is behind.
pub fn accepting_future_writes(mut options: MapOptions) -> MapOptions {
    options.accepts_future_writes = true;
    options
}

/// Makes a map evict entries instead of refusing writes. The map must have a TTL.
pub fn evicting(mut options: MapOptions, policy: &'static Policy) -> MapOptions {
    options.eviction = Some(policy);
    options
}

/// Keeps missed events out of the metrics, for a subscriber that loses nothing by missing them.
pub fn tolerating_lag<K>(mut events: MapEvents<K>) -> MapEvents<K> {
    events.counts_lag = false;
    events
}

/// Prepares a map with a TTL for [`LocalCopy::evict_before`]. A copy from an old file then drops the entries that
/// its peers have evicted, if it has no room for their entries otherwise.
pub fn expiring_early(mut options: MapOptions) -> MapOptions {
    options.expires_early = true;
    options
}

/// Makes a persistent map confirm a peer's write only after it has saved the write.
pub fn confirming_when_saved(mut options: MapOptions) -> MapOptions {
    options.confirms_when_saved = true;
    options
}

/// Sets the size in bytes from which a persistent map has a journal.
pub fn with_journal_from(mut options: MapOptions, size: usize) -> MapOptions {
    options.journal_from = size;
    options
}

/// Selects another file of the store that was passed to [`MapOptions::persist_in_memory`].
#[cfg(feature = "testing")]
pub fn with_memory_file(options: MapOptions, name: &'static str) -> MapOptions {
    options.with_memory_file(name)
}
