//! Replication states, reports and events of shared values.

use memberlist_protocol::membership::NodeId;
use serde::{Deserialize, Serialize};

/// Whether the local replica of a shared value has completed its initial sync. Use this to tell whether a
/// value is really empty or has just not been received yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SyncState {
    /// The local copy has received all entries from another node whose copy was already synced.
    Synced,
    /// This node has asked all current members for the shared value, and none of them had a synced copy.
    /// Either the value is new, or this node has restored it from a file.
    First,
    /// The local copy may be missing entries. This happens if the node has not joined its cluster, a member
    /// has not responded, or some received entries were rejected. The node keeps trying to sync.
    ///
    /// A synced copy returns to this state if it rejects writes because its limits are lower than those
    /// of most other copies, or because its clock differs from theirs.
    Unsynced,
}

impl SyncState {
    /// Returns true unless the state is [`Unsynced`](Self::Unsynced). An unsynced copy may lack entries that
    /// other nodes have. So may a synced copy in a partition, so write a default value with
    /// [`insert_default`](crate::SharedMap::insert_default).
    pub fn is_synced(self) -> bool {
        self != Self::Unsynced
    }
}

/// The result of [`flush`](crate::SharedMap::flush) or [`close`](crate::SharedMap::close). It reports which
/// other nodes have received this node's writes to a shared value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlushReport {
    /// The other nodes that have confirmed receiving the writes.
    pub confirmed: Vec<NodeId>,
    /// The nodes that are reachable and have a synced copy, but have not confirmed the writes. Each node is
    /// listed with the reason. This node keeps trying to replicate the writes to them.
    pub missing: Vec<(NodeId, MissingReason)>,
    /// The nodes that have the value open but are [unreachable](crate::View::is_unreachable). The flush did
    /// not wait for them. If no node has confirmed the writes, this includes the holders that were declared dead, but may
    /// still be running.
    pub unreachable: Vec<NodeId>,
    /// The nodes whose copy is [unsynced](SyncState::Unsynced) and has not confirmed the writes. The flush did
    /// not wait for them. Such a copy fetches the writes before it becomes synced, unless it cannot reach
    /// this node at that time.
    pub unsynced: Vec<NodeId>,
    /// The error from saving a persisted value to its file, if any.
    pub save_error: Option<String>,
    /// The sync state of this node's copy. If the copy is unsynced, this node may not know of every node that
    /// has the value open. The state is also `Unsynced` if the value is closed or the node has stopped.
    pub sync_state: SyncState,
}

impl FlushReport {
    /// Returns a report with the given sync state, no listed nodes and no error.
    pub(crate) fn empty(sync_state: SyncState) -> Self {
        Self {
            confirmed: Vec::new(),
            missing: Vec::new(),
            unreachable: Vec::new(),
            unsynced: Vec::new(),
            save_error: None,
            sync_state,
        }
    }

    /// Returns true if the local copy is synced and the writes have reached every reachable, synced replica.
    /// If a replica is [unreachable](Self::unreachable), another replica must have confirmed the writes. If the value
    /// is persisted, the writes must also have been saved to its file.
    ///
    /// The flush of the only replica is complete, so check [`confirmed`](Self::confirmed) if you need a second copy.
    pub fn is_complete(&self) -> bool {
        let may_be_cut_off = self.confirmed.is_empty() && !self.unreachable.is_empty();
        self.missing.is_empty() && !may_be_cut_off && self.save_error.is_none() && self.sync_state.is_synced()
    }
}

/// The reason why another node's replica of a shared value has not confirmed a write.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum MissingReason {
    /// The peer did not confirm the write in time, although it may have received the write.
    #[error("no confirmation in time")]
    Timeout,
    /// The peer's copy of the shared value has reached its size limit.
    #[error("the receiving copy is full: raise max_bytes")]
    Full,
    /// An entry exceeds the maximum size that the peer accepts.
    #[error("an entry exceeds 1 MiB or the receiver's max_message_size")]
    TooLarge,
    /// The peer has postponed applying the write, because the write's timestamp is more than an hour ahead of
    /// the peer's clock.
    #[error("writes are more than an hour in the future: check the clocks of both hosts")]
    Deferred,
    /// The peer considers the write expired. Either the write expired before it reached the peer, or the
    /// clocks of the two nodes differ by more than the TTL.
    #[error("writes expire before they arrive: check the TTL and the clocks of both hosts")]
    Expired,
    /// The peer has opened a shared value of the same name with incompatible key or value types.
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
