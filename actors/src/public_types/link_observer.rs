//! Lets the services crate follow what happens to its messages.

use memberlist_protocol::membership::NodeId;

/// Receives notifications from a node's links. The methods may be called on any thread, and must not block.
pub trait LinkObserver: Send + Sync {
    /// Called when a one-way message to a numbered handler was not delivered, or its outcome is unknown. It is not
    /// called if the handler no longer exists.
    fn on_lost(&self, peer: &NodeId, kind: &'static str, number: u64);

    /// Called when a leaving node has closed its links. It can still send datagrams. Messages to the `unfinished`
    /// peers were abandoned, and are not reported to `on_lost` in time.
    fn after_drain(&self, unfinished: &[NodeId]);
}
