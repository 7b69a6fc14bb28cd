//! Replication states, reports and events of shared values.

use memberlist_protocol::membership::NodeId;
use serde::{Deserialize, Serialize};

/// Whether the local copy of a shared value has completed its initial sync. This distinguishes an empty value
/// from a value that has not been received yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SyncState {
    /// The local copy has received all entries from a synced holder.
    Synced,
    /// The node has asked all current members, and none had a synced copy. The value is new, or this node has
    /// restored it from a file.
    First,
    /// Entries may be missing, because the node has not joined its cluster, a member has not responded, or
    /// some entries were refused. The node keeps retrying.
    Unsynced,
}

impl SyncState {
    /// Returns true unless the state is [`Unsynced`](Self::Unsynced). Check this before you write a default value.
    pub fn is_synced(self) -> bool {
        self != Self::Unsynced
    }
}

/// The result of [`flush`](crate::SharedMap::flush) or [`close`](crate::SharedMap::close). A holder is another member
/// that has the value open.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlushReport {
    /// The holders that have the writes.
    pub confirmed: Vec<NodeId>,
    /// The reachable holders that have not confirmed the writes, each with the reason. The node keeps
    /// retrying.
    pub missing: Vec<(NodeId, MissingReason)>,
    /// The holders that were not awaited, because they are [unreachable](crate::View::is_unreachable).
    pub unreachable: Vec<NodeId>,
    /// The error from saving a persisted value to its file, if any.
    pub save_error: Option<String>,
    /// The state of this node's copy. An unsynced node may not know all holders. A closed value and a stopped node
    /// report `Unsynced`.
    pub sync_state: SyncState,
}

impl FlushReport {
    /// Returns a report that confirms nothing.
    pub(crate) fn empty(sync_state: SyncState) -> Self {
        Self {
            confirmed: Vec::new(),
            missing: Vec::new(),
            unreachable: Vec::new(),
            save_error: None,
            sync_state,
        }
    }

    /// Returns true if the copy is synced, and every reachable holder and the file have the writes. This is also true
    /// if there is no other holder: check [`confirmed`](Self::confirmed) if you need a second copy.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.save_error.is_none() && self.sync_state.is_synced()
    }
}

/// The reason why a holder lacks a write.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum MissingReason {
    /// The holder has not confirmed the write in time. It may have the write nevertheless.
    #[error("no confirmation in time")]
    Timeout,
    /// The holder's copy has reached its size limit.
    #[error("the receiving copy is full: raise max_bytes or max_shared_state")]
    Full,
    /// An entry is larger than the holder accepts.
    #[error("an entry exceeds 1 MiB or the receiver's max_message_size")]
    TooLarge,
    /// The holder has deferred the write, because its timestamp is more than an hour ahead of the holder's
    /// clock.
    #[error("writes are more than an hour in the future: check the clocks of both hosts")]
    Deferred,
    /// The write has already expired on the holder, or the clocks of the two nodes differ by more than the TTL.
    #[error("writes expire before they arrive: check the TTL and the clocks of both hosts")]
    Expired,
    /// The holder has opened the name with incompatible types.
    #[error("the key or value types are incompatible")]
    OtherTypes,
}

memberlist_protocol::debug_as_display!(MissingReason);

/// A change of a shared map or set: see [`SharedMap::events`](crate::SharedMap::events).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MapEvent<K> {
    /// The key has a new or different value.
    Written(K),
    /// The key was removed.
    Removed(K),
    /// The key has reached the end of its TTL.
    Expired(K),
    /// The receiver was too slow, and has missed events. Read the map again.
    Lagged {
        /// The number of missed events.
        missed: u64,
    },
}
