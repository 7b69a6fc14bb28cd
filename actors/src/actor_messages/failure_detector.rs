//! The messages to FailureDetector.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::detector::probe::StreamPingOutcome;
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::membership::member::Rare;
use memberlist_protocol::membership::{Member, Name, NodeId};
use memberlist_protocol::wire::message::{IndirectPing, Nack, Suspect};

use crate::public_types::AskError;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, Reply};
use crate::send_queues::datagrams::UntypedDatagram;

use super::{Addressed, Mailboxes};

/// The action that follows a ping outside of the probe rounds.
pub(crate) enum AfterPing {
    /// Report the round-trip time.
    Report(Reply<Result<Duration, AskError>>),
    /// Send this datagram to the instance that answered.
    Send(UntypedDatagram),
    /// If there is no answer, send broadcasts to this member over its link from now on.
    FallBackToStreams(NodeId),
}

messages! {
    /// A message to FailureDetector.
    ToDetector => detector;

    /// From Transport: another node's request to ping a third one for it.
    "indirect_ping" IndirectPing(Box<(IndirectPing, SocketAddr)>),
    /// From Transport: an ack, by the instance that encrypted it, if it is known.
    "ack" Ack { seq: u32, payload: Rare<Bytes>, digest: Option<u32>, by: u64 },
    /// From Transport: a helper of an indirect ping got no ack.
    "nack" Nack(Nack),
    /// From Transport: a helper of an indirect ping found that the host is silent.
    "silent_host" SilentHost(Box<(Suspect, SocketAddr)>),
    /// From a stream: the connection for a ping over it has come about.
    "stream_connected" StreamConnected { seq: u32 },
    /// From a stream: the outcome of a ping over it.
    "stream_pinged" StreamPinged { seq: u32, outcome: StreamPingOutcome },
    /// From the handle, and from parts that have to know whether a node answers: ping `target`.
    "ask" Ping { target: Box<(NodeId, SocketAddr)>, then: Box<AfterPing> },
    /// From Transport: a member has sent a ping over a stream, since its datagrams were not
    /// answered.
    "stream_only" StreamOnly(Box<NodeId>),
    /// From Transport: a ping could not be sent.
    "send_failed" SendFailed { seq: u32 },
    /// From NodeState: a new member, to be probed in one of the next rounds.
    "newcomer" Newcomer { name: Name, members: usize },
    /// From NodeState: another node claims the name of this member, which is to be probed.
    "claimed" ProbeHolder(Box<NodeId>),
    /// From NodeState: the node that claims the name of a member, to be probed.
    "claimant" ProbeClaimant(Arc<Member>),
    /// From the handle: return the results of the probes of all members.
    "stats" Stats { reply: Reply<BTreeMap<NodeId, ProbeStats>> },
    /// From NodeState: this node had to refute a suspicion, so its own health (Lifeguard) is in doubt.
    "doubt" LowerHealth,
}

impl Item for ToDetector {
    fn weight(&self) -> usize {
        match self {
            Self::IndirectPing(ping) => ping.0.target.name().len() + ping.0.from.name().len(),
            Self::Ack { payload, .. } => payload.len(),
            Self::Ping { then, .. } => match &**then {
                AfterPing::Send(cast) => cast.bytes.len(),
                AfterPing::Report(_) | AfterPing::FallBackToStreams(_) => 0,
            },
            _ => 0,
        }
    }
}
