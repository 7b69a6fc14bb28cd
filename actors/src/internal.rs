//! Hooks that only the crates `services`, `raft` and `admin` use. They are exempt from the stability promise,
//! and can change in any release, because those crates depend on an exact version of this crate.
//!
//! Write a new hook as a function in this module, not as a hidden method of a public type.

pub use memberlist_protocol::internal::{
    Backoff, LogLimiter, SortedMap, SortedSet, ignore_poison, lock, panic_error, panic_message,
};
pub use memberlist_protocol::sync::lww_map::Write;
pub use memberlist_protocol::sync::lww_map::eviction::{Policy, Rank};

use crate::actor_messages::ToDelegates;
pub use crate::api::readiness::{eligibility, readiness};
pub use crate::api::shared_types::LocalCopy;
pub use crate::public_types::peer_message::{decode_value, encode_value};
pub use crate::public_types::readiness::{DRAIN_TAG, Eligibility, needing_work};
use crate::runtime::Restarts;
pub use crate::runtime::clock::{is_paused, now};
use crate::{Cluster, MapOptions, Stopped};

/// Returns the node's [`Config::max_message_size`](crate::Config::max_message_size).
pub fn max_message_size(node: &Cluster) -> usize {
    node.node().config.max_message_size
}

/// Runs a task on the node's thread until the task ends or the node stops. After a panic, `start` is called again.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn spawn_supervised(
    node: &Cluster,
    name: &'static str,
    start: impl Fn() -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> + Send + 'static,
) -> Result<(), Stopped> {
    let task = Restarts::new(&node.node().core, name).run_send_task(start);
    node.node().mailboxes.delegates.push_unbounded(ToDelegates::Work(Box::pin(task))).map_err(|_| Stopped)
}

/// Makes a map evict entries instead of refusing writes. The map must have a TTL.
pub fn evicting(mut options: MapOptions, policy: &'static Policy) -> MapOptions {
    options.eviction = Some(policy);
    options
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
