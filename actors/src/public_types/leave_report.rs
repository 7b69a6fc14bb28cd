//! The result of a leave.

/// The result of [`Cluster::leave`](crate::Cluster::leave) or of a graceful shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaveReport {
    /// Whether the leave message was sent to at least one peer. Also true if there were no peers.
    pub announced: bool,
    /// The number of outgoing messages that were delivered while the node was leaving.
    pub drained: u64,
    /// The number of outgoing messages and uploads that were abandoned. The number includes the backlogs of remote
    /// `Recipient`s.
    pub discarded: u64,
    /// The number of incoming messages and uploads that this node had accepted, and that the application's handlers
    /// had not finished when the leave ended. They are lost if the process exits now. The number includes the messages
    /// that were lost because their handler stopped during the leave or the shutdown.
    pub unhandled: u64,
    /// The number of keyed actors whose state was lost while the node was shutting down or leaving. The node
    /// logs the reason for the loss. A state is lost in these cases:
    ///
    /// - No node can take over the actor.
    /// - The timeout expires.
    ///
    /// The number is an upper bound if `uncertain_states` is not zero. Two leaving hosts may count the same state. A
    /// state that expires or is deleted is not counted as lost.
    pub lost_states: u64,
    /// How many of the `lost_states` may have survived. A state is counted here in these cases:
    ///
    /// - No remaining node has confirmed that it has a copy.
    /// - An actor with `back_up_every` has responded since its last save, and may have changed its state.
    ///
    /// These cases are the reasons `unconfirmed` and `unsaved` of the metric `memberlist_keyed_lost_states`.
    pub uncertain_states: u64,
    /// The names of the shared maps, sets, cells, counters and custom states whose entries will be lost when this node
    /// stops. A shared value is listed if both of these conditions are true:
    ///
    /// - The value is not persisted to a file.
    /// - No remaining member has confirmed that it holds a replica.
    ///
    /// A member accepts a handoff only for the shared values that it has opened, so open shared values at
    /// startup.
    pub lost_maps: Vec<String>,
    /// The number of the application's handlers of [`BeforeLeave`](crate::Cluster::before_leave) that have failed.
    pub failed_handoffs: u64,
    /// True if a graceful shutdown gave up waiting for the server to finish its open requests. Always false
    /// in the result of `Cluster::leave`.
    pub requests_abandoned: bool,
}

impl LeaveReport {
    pub(crate) fn new(announced: bool) -> Self {
        Self {
            announced,
            drained: 0,
            discarded: 0,
            unhandled: 0,
            lost_states: 0,
            uncertain_states: 0,
            lost_maps: Vec::new(),
            failed_handoffs: 0,
            requests_abandoned: false,
        }
    }
}
