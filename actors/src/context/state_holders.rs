//! The *holders* of one of the application's push/pull states, which are the peers that share the same key.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::{NodeId, Phase, View};

/// Sends an encoded state to a holder within a timeout. Returns whether the holder has read and merged it.
pub(crate) type Deliver = Box<dyn Fn(NodeId, Bytes, Duration) -> BoxFuture<'static, bool> + Send + Sync>;

#[derive(Default)]
pub(crate) struct StateHolders {
    /// Whether this node has read the latest copy of each holder.
    is_readable: Mutex<SortedMap<NodeId, bool>>,
    /// Whether the search for a holder has ended.
    pub(crate) is_searched: AtomicBool,
    /// `None` if the application encodes the state itself. Every holder then counts as able to read it.
    pub(crate) deliver: Option<Deliver>,
}

impl StateHolders {
    pub(crate) fn new(deliver: Option<Deliver>) -> Self {
        Self { deliver, ..Self::default() }
    }

    /// Records that a copy has arrived, and forgets the holders that are no longer members.
    pub(crate) fn note(&self, holder: &NodeId, is_readable: bool, view: &View) {
        let mut holders = lock(&self.is_readable);
        if holders.insert(holder.clone(), is_readable).is_none() {
            holders.retain(|id, _| id == holder || phase_of(id, view).is_some());
        }
    }

    pub(crate) fn contains(&self, id: &NodeId) -> bool {
        lock(&self.is_readable).contains_key(id)
    }

    /// Returns whether this node has read the copy of any holder, or `None` if there is no holder. A holder that is
    /// starting does not count, because its own copy may still be empty.
    pub(crate) fn has_read_any(&self, view: &View) -> Option<bool> {
        let holders = lock(&self.is_readable);
        let has_started = |id| phase_of(id, view).is_some_and(|phase| phase != Phase::Starting);
        holders.iter().filter(|(id, _)| has_started(id)).map(|(_, is_readable)| *is_readable).max()
    }
}

/// Returns the phase of a node, or `None` if that instance is not a member.
pub(crate) fn phase_of(id: &NodeId, view: &View) -> Option<Phase> {
    view.get(id.name())
        .filter(|member| member.id == *id && member.state.is_present())
        .map(|member| member.phase())
}
