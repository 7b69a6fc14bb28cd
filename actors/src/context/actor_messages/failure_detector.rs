//! Messages for the FailureDetector actor, which probes members and reports those that do not respond.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::detector::probe::{DialOutcome, Route};
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::membership::member::Sparse;
use memberlist_protocol::membership::{Member, Name, NodeId};
use memberlist_protocol::wire::message::{IndirectPing, Nack, Suspect};

use crate::context::datagrams::UntypedDatagram;
use crate::public_types::AskError;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, ResponseSender};

use super::{Addressed, Mailboxes};

/// The action to take when an on-demand ping completes. An on-demand ping is a ping that is sent outside the
/// periodic probe rounds.
pub(crate) enum AfterPing {
    /// Sends the round-trip time to the caller that requested the ping.
    Report(ResponseSender<Result<Duration, AskError>>),
    /// Sends this datagram to the node instance that responded to the ping.
    Send(UntypedDatagram),
    /// Starts sending broadcasts to this member over a stream if the ping is not answered.
    FallBackToStreams(NodeId),
    /// Pings this member again if the ping is not answered, and warns once `remaining` further pings have failed too.
    ConfirmBlockedUdp { member: NodeId, remaining: u8 },
    /// Reports that UDP to this member is still blocked if the ping is not answered.
    ReportBlockedUdp(NodeId),
    /// Does nothing. The ping is a datagram, so a response prevents or ends a fallback to streams.
    TestUdp,
}

/// A packet stream that has ended unexpectedly.
pub(crate) struct ClosedStream {
    pub(crate) member: Arc<Member>,
    /// Whether the stream ended with a FIN rather than an error.
    pub(crate) is_fin: bool,
    pub(crate) route: Route,
}

messages! {
    /// A message to FailureDetector. The string before each variant is its name in traces and fail points.
    ToDetector => detector;

    /// Reports that a peer has asked this node to ping a third node on the peer's behalf. Sent by
    /// `Transport`.
    "indirect_ping" IndirectPing(Box<(IndirectPing, SocketAddr)>),
    /// Delivers the ack of a ping. `by` identifies the node instance that encrypted the ack, and is
    /// [`NodeId::ANY_RUN`] for an unencrypted ack. Sent by `Transport`.
    "ack" Ack { seq: u32, payload: Sparse<Bytes>, digest: Option<u32>, by: u64 },
    /// Reports that a peer pinged a member on this node's behalf and received no ack. Sent by `Transport`.
    "nack" Nack(Nack),
    /// Reports that a peer pinged a member on this node's behalf and found the member's host unresponsive.
    /// Sent by `Transport`.
    "silent_host" SilentHost(Box<(Suspect, SocketAddr)>),
    /// Reports that the connection for a ping over a stream has been established. Sent by the task that
    /// performs the ping.
    "stream_connected" StreamConnected { seq: u32 },
    /// Reports the outcome of a ping over a stream. Sent by the task that performs the ping.
    "stream_pinged" StreamPinged { seq: u32, outcome: DialOutcome, route: Route },
    /// Reports that the packet stream to a member has ended without a goodbye. Sent by the stream's task.
    "stream_closed" StreamClosed(ClosedStream),
    /// Requests a ping to check whether `target` responds. Sent by the `Cluster` handle or by any other part
    /// of the node.
    "ask" Ping { target: Box<(NodeId, SocketAddr)>, after_ping: Box<AfterPing> },
    /// Reports that a member has pinged this node over a stream because the member's datagram pings went
    /// unanswered. Sent by `Transport`.
    "stream_only" StreamOnly(Box<NodeId>),
    /// Reports that the ping with this sequence number could not be sent. Sent by `Transport`.
    "send_failed" SendFailed { seq: u32 },
    /// Asks the detector to probe a newly joined member in one of the next probe rounds. Sent by `NodeState`.
    "newcomer" Newcomer { name: Name, members: usize },
    /// Reports that a member has refuted a suspicion. Sent by `NodeState`.
    "refuted" Refuted(Arc<Member>),
    /// Asks the detector to probe an existing member, because another node is trying to use that member's
    /// name. Sent by `NodeState`.
    "claimed" ProbeHolder(Box<NodeId>),
    /// Asks the detector to probe a node that is trying to use the name of an existing member. Sent by
    /// `NodeState`.
    "claimant" ProbeClaimant(Arc<Member>),
    /// Requests the probe statistics for all members. Sent by the `Cluster` handle.
    "stats" Stats { responder: ResponseSender<BTreeMap<NodeId, ProbeStats>> },
    /// Worsens this node's Lifeguard health score, because the node had to refute a suspicion about itself.
    /// Sent by `NodeState`.
    "doubt" LowerHealth,
}

impl Item for ToDetector {
    fn weight(&self) -> usize {
        match self {
            Self::IndirectPing(request) => {
                let (ping, _) = &**request;
                ping.target.name().len() + ping.from.name().len()
            }
            Self::Ack { payload, .. } => payload.len(),
            Self::Ping { after_ping, .. } => match &**after_ping {
                AfterPing::Send(datagram) => datagram.bytes.len(),
                AfterPing::Report(_)
                | AfterPing::FallBackToStreams(_)
                | AfterPing::ConfirmBlockedUdp { .. }
                | AfterPing::ReportBlockedUdp(_)
                | AfterPing::TestUdp => 0,
            },
            _ => 0,
        }
    }
}
