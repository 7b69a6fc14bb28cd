//! Maps keys to slots, and slots to hosts by rendezvous hashing.

use std::sync::Arc;

use actix_memberlist::NodeId;
pub(crate) use actix_memberlist::internal::rendezvous::{hash, weight};
use serde::{Deserialize, Serialize};

/// The number of slots into which each group of keyed actors is divided.
pub(crate) const SLOTS: u16 = 1024;

/// The index of a slot.
pub(crate) type Slot = u16;

pub(crate) fn slot_of(key: &str) -> Slot {
    (hash(key) % u64::from(SLOTS)) as Slot
}

/// Uniquely identifies a host. The ID changes whenever the host or its node restarts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct HostId {
    /// The name of the host's node.
    name: Arc<str>,
    /// The instance ID of the host's node.
    run: u64,
    /// The ID of the host's registry entry. Messages for the host are addressed to this ID.
    pub(crate) number: u64,
}

impl HostId {
    pub(crate) fn new(node: &NodeId, number: u64) -> Self {
        Self { name: node.name().into(), run: node.run(), number }
    }

    pub(crate) fn node(&self) -> NodeId {
        NodeId::new(&*self.name, self.run)
    }

    /// Returns whether both IDs belong to the same instance of a node.
    pub(crate) fn is_on_same_node(&self, other: &Self) -> bool {
        self.run == other.run && self.name == other.name
    }
}

pub(crate) fn name_hash(host: &HostId) -> u64 {
    hash(&host.name)
}

/// Assigns slots to hosts by rendezvous hashing. Only the node names are hashed, so a restarted node gets the
/// same slots again.
#[derive(Default)]
pub(crate) struct Rendezvous {
    hosts: Vec<HashedHost>,
}

struct HashedHost {
    name_hash: u64,
    id: HostId,
}

impl Rendezvous {
    pub(crate) fn new<'h>(hosts: impl IntoIterator<Item = &'h HostId>) -> Self {
        let hosts = hosts.into_iter().map(|id| HashedHost { name_hash: name_hash(id), id: id.clone() });
        Self { hosts: hosts.collect() }
    }

    pub(crate) fn owner(&self, slot: Slot) -> Option<&HostId> {
        self.owner_index(slot).map(|index| self.host(index))
    }

    pub(crate) fn host(&self, index: usize) -> &HostId {
        &self.hosts[index].id
    }

    /// Returns the position of a slot's owner among the hosts that were passed to [`new`](Self::new).
    pub(crate) fn owner_index(&self, slot: Slot) -> Option<usize> {
        // The ID decides between hosts that have the same weight.
        let hosts = self.hosts.iter().enumerate();
        let (index, _) = hosts.max_by_key(|(_, host)| (weight(host.name_hash, slot), &host.id))?;
        Some(index)
    }
}
