//! Typed causes of log events, so that diagnostics do not depend on the wording of messages.

use tracing::Metadata;

/// Identifies the problem that a log event reports. The `doctor` command runs its own checks for the same
/// problems, and uses this value to avoid reporting a problem twice.
///
/// The cause is stored as the name of the `tracing` event. The usual formatters do not print that name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogCause {
    /// This node refused a packet, a stream or a joining peer, or a peer refused this node.
    RefusedPeer,
    /// A peer responds to pings only over TCP.
    UdpBlocked,
    /// The operating system refused to send a datagram, for example because of a local firewall rule.
    DatagramNotSent,
    /// Traffic is refused or cannot be attributed to a member, probably because a proxy rewrites its source
    /// address.
    RewrittenSource,
    /// This node was paused or partitioned, and is in contact with its peers again.
    Reconnected,
    /// Peers declare this node dead because they cannot reach it.
    Unreachable,
    /// This node's TLS certificate is invalid or expires soon.
    Certificate,
    /// A shared map is nearly full or cannot be saved, or its replicas on different nodes differ.
    SharedMap,
    /// A scheduled job's stored record has a timestamp that is ahead of this node's clock.
    JobRecord,
    /// The application lists Raft voters that are not in the group.
    RaftVoters,
    /// The node uses another key than the configured one, which is normal after a rotation.
    KeyInUse,
    /// The peer file is unusable, so the members that failed before the restart are forgotten.
    PeerFile,
    /// The event reports how many log lines the rate limit has suppressed.
    Summary,
    /// A problem with seeds or the rejoin file. Every event of the `joining` module has this cause.
    Joining,
    /// Messages are refused because two nodes have different versions of their type.
    MessageTypes,
}

impl LogCause {
    const ALL: [Self; 15] = [
        Self::RefusedPeer,
        Self::UdpBlocked,
        Self::DatagramNotSent,
        Self::RewrittenSource,
        Self::Reconnected,
        Self::Unreachable,
        Self::Certificate,
        Self::SharedMap,
        Self::JobRecord,
        Self::RaftVoters,
        Self::KeyInUse,
        Self::PeerFile,
        Self::Summary,
        Self::MessageTypes,
        Self::Joining,
    ];

    /// Returns the value for the `name:` argument of a `tracing` macro.
    pub const fn event_name(self) -> &'static str {
        match self {
            Self::RefusedPeer => "memberlist.refused_peer",
            Self::UdpBlocked => "memberlist.udp_blocked",
            Self::DatagramNotSent => "memberlist.datagram_not_sent",
            Self::RewrittenSource => "memberlist.rewritten_source",
            Self::Reconnected => "memberlist.reconnected",
            Self::Unreachable => "memberlist.unreachable",
            Self::Certificate => "memberlist.certificate",
            Self::SharedMap => "memberlist.shared_map",
            Self::JobRecord => "memberlist.job_record",
            Self::RaftVoters => "memberlist.raft_voters",
            Self::KeyInUse => "memberlist.key_in_use",
            Self::PeerFile => "memberlist.peer_file",
            Self::Summary => "memberlist.summary",
            Self::Joining => "memberlist.joining",
            Self::MessageTypes => "memberlist.message_types",
        }
    }

    /// Returns the `LogCause` that is attached to a `tracing` event, if any.
    pub fn of(event: &Metadata<'_>) -> Option<Self> {
        if let Some(cause) = Self::ALL.into_iter().find(|cause| cause.event_name() == event.name()) {
            return Some(cause);
        }
        let is_from_joining = event.target().starts_with("actix_memberlist::joining::");
        is_from_joining.then_some(Self::Joining)
    }
}
