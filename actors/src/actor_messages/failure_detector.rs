//! Messages for the FailureDetector actor.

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

/// The follow-up action for a ping that is not part of a probe round.
pub(crate) enum AfterPing {
    /// Report the round-trip time.
    Report(Reply<Result<Duration, AskError>>),
    /// Send this datagram to the instance that answered.
    Send(UntypedDatagram),
    /// If the ping is not answered, start sending broadcasts to this member over its link.
    FallBackToStreams(NodeId),
}

messages! {
    /// A message to FailureDetector.
    ToDetector => detector;

    /// From Transport: a peer asks this node to ping a third node on its behalf.
    "indirect_ping" IndirectPing(Box<(IndirectPing, SocketAddr)>),
    /// From Transport: an ack. `by` is the instance that encrypted the ack, if known.
    "ack" Ack { seq: u32, payload: Rare<Bytes>, digest: Option<u32>, by: u64 },
    /// From Transport: a peer that performed an indirect ping received no ack.
    "nack" Nack(Nack),
    /// From Transport: a peer that performed an indirect ping found the target's host unresponsive.
    "silent_host" SilentHost(Box<(Suspect, SocketAddr)>),
    /// From a stream: the connection for a stream ping is established.
    "stream_connected" StreamConnected { seq: u32 },
    /// From a stream: the outcome of a stream ping.
    "stream_pinged" StreamPinged { seq: u32, outcome: StreamPingOutcome },
    /// From the handle or any other component: ping `target` to check whether it answers.
    "ask" Ping { target: Box<(NodeId, SocketAddr)>, then: Box<AfterPing> },
    /// From Transport: a member has pinged this node over a stream because its datagrams were not answered.
    "stream_only" StreamOnly(Box<NodeId>),
    /// From Transport: a ping could not be sent.
    "send_failed" SendFailed { seq: u32 },
    /// From NodeState: probe this new member in one of the next rounds.
    "newcomer" Newcomer { name: Name, members: usize },
    /// From NodeState: probe this member, because another node claims its name.
    "claimed" ProbeHolder(Box<NodeId>),
    /// From NodeState: probe this node, which claims a member's name.
    "claimant" ProbeClaimant(Arc<Member>),
    /// From the handle: return the probe statistics for all members.
    "stats" Stats { reply: Reply<BTreeMap<NodeId, ProbeStats>> },
    /// From NodeState: this node had to refute a suspicion, which degrades its local health (Lifeguard).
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
