//! The names of a node's actors, in logs, metrics and events.

pub(crate) const STATE: &str = "NodeState";
pub(crate) const QUEUE: &str = "BroadcastQueue";
pub(crate) const DETECTOR: &str = "FailureDetector";
pub(crate) const TRANSPORT: &str = "Transport";
pub(crate) const DELEGATES: &str = "Delegates";
pub(crate) const REPLICATOR: &str = "Replicator";
pub(crate) const LINK: &str = "PeerLink";
pub(crate) const NODE: &str = "Node";
/// All background tasks and helper actors together, in the metric of restarts.
pub(crate) const BACKGROUND: &str = "Background";
