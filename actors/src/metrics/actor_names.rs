//! The names of a node's actors, as they appear in logs, metrics and events.

pub(crate) const STATE: &str = "NodeState";
pub(crate) const QUEUE: &str = "BroadcastQueue";
pub(crate) const DETECTOR: &str = "FailureDetector";
pub(crate) const TRANSPORT: &str = "Transport";
pub(crate) const DELEGATES: &str = "Delegates";
pub(crate) const REPLICATOR: &str = "Replicator";
pub(crate) const LINK: &str = "PeerLink";
pub(crate) const NODE: &str = "Node";
/// The name under which restarts of all background tasks and auxiliary actors are counted.
pub(crate) const BACKGROUND: &str = "Background";
