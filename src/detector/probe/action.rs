//! The actions that the failure detector requests, and its reasons for dropping a message.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use smallvec::SmallVec;

use crate::gossip::Piggyback;
use crate::membership::{Evidence, Member, NodeId};
use crate::util::reasons::reasons;
use crate::wire::message::{Alive, Message};

/// An action that the failure detector asks the node to perform, or an event that it reports to the node.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send messages in one packet.
    Send {
        /// The destination address.
        to: SocketAddr,
        /// The ID of the node instance that should receive the packet, or [`NodeId::ANY_RUN`] if unknown.
        /// Needed because each packet is encrypted for a specific instance.
        run: u64,
        /// The messages to send.
        messages: SmallVec<Message, 1>,
        /// Whether membership updates may be piggybacked.
        piggyback: Piggyback,
        /// The sequence number to pass to `Detector::send_failed` if the packet cannot be sent. `None` if the
        /// failure detector does not need to know about a send failure.
        report: Option<u32>,
    },
    /// Send a ping over a stream, and report whether it was acknowledged before the deadline.
    StreamPing {
        /// The sequence number of the ping.
        seq: u32,
        /// The member to ping.
        target: NodeId,
        /// The member's address.
        addr: SocketAddr,
        /// The deadline for the ack.
        deadline: Instant,
    },
    /// Suspect a member that failed a probe.
    Accuse {
        /// The member to suspect.
        id: NodeId,
        /// The member's incarnation at the time of the failed probe.
        incarnation: u32,
        /// The details of the failed probe, which serve as evidence for the suspicion.
        evidence: Evidence,
    },
    /// A member acknowledged a direct probe within the probe timeout.
    Measured {
        /// The member that was probed.
        id: NodeId,
        /// The round-trip time.
        rtt: Duration,
        /// The payload of the ack.
        payload: Bytes,
        /// Whether this ack and the previous ack each carried a membership
        /// [digest](crate::membership::member_map::MemberMap::digest) that differed from the local digest.
        /// Two mismatches in a row suggest that this node has missed updates. A single mismatch could equally
        /// mean that the peer has missed them.
        differs: bool,
    },
    /// A ping that the application requested was acknowledged.
    Answered {
        /// The sequence number of the ping.
        seq: u32,
        /// The round-trip time.
        rtt: Duration,
        /// The ID of the node instance that encrypted the ack, or [`NodeId::ANY_RUN`] if encryption is off.
        by: u64,
    },
    /// A ping that the application requested has failed.
    Unanswered {
        /// The sequence number of the ping.
        seq: u32,
        /// The reason why the ping failed.
        why: PingFailure,
    },
    /// A node that tried to join under an existing member's name has responded to a ping. The joining node is
    /// therefore known to be running.
    Found {
        /// The most recent alive message from the node that is trying to join under the existing member's
        /// name.
        alive: Box<Alive>,
    },
    /// A member responded over a stream but not over UDP, which suggests that UDP is blocked or lossy.
    UdpLost {
        /// The member that was probed.
        id: NodeId,
    },
}

impl Action {
    /// Creates an action that sends one message to a member.
    pub(super) fn send(to: &Member, message: Message, piggyback: Piggyback) -> Self {
        Self::Send {
            to: to.addr,
            run: to.id.run(),
            messages: SmallVec::from([message]),
            piggyback,
            report: None,
        }
    }

    /// Creates an action that sends one message without membership updates, to a node that may not be a
    /// member.
    pub(super) fn bare_response(to: SocketAddr, run: u64, message: Message) -> Self {
        Self::Send { to, run, messages: SmallVec::from([message]), piggyback: Piggyback::No, report: None }
    }

    /// Creates an action that pings a member over a stream.
    pub(super) fn stream_ping(seq: u32, to: &Member, deadline: Instant) -> Self {
        Self::StreamPing { seq, target: to.id.clone(), addr: to.addr, deadline }
    }
}

/// An ordered list of actions.
pub type Actions = SmallVec<Action, 4>;

/// The reason why an application ping failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PingFailure {
    /// No ack arrived within the probe timeout.
    InTime,
    /// The ping could not be sent.
    NotSent,
}

/// Maximum number of application-requested pings that can be in flight. Each ping expires after the probe
/// timeout.
pub const MAX_PENDING_PINGS: usize = 1024;

/// The ping was not sent because [`MAX_PENDING_PINGS`] pings are already in flight.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many pings are in flight (max {MAX_PENDING_PINGS}); retry later")]
pub struct TooManyPings;

crate::debug_as_display!(TooManyPings);

reasons! {
    /// The reason why the failure detector dropped a message.
    #[derive(Debug)]
    ProbeDropReason {
        /// The ping is addressed to another node, or to another instance of this node.
        NotForMe "not_for_me",
        /// The response does not match a pending ping. The ping was never sent, or its round has ended.
        UnknownSequence "unknown_sequence",
        /// The target of the indirect ping is not a member at the given address.
        UnknownTarget "unknown_target",
        /// This node has reached its limit on indirect pings in flight, counted over all requesting peers.
        TooManyRelays "too_many_relays",
        /// This node has reached its limit on indirect pings in flight for the peer that sent the request.
        TooManyRelaysOfSource "too_many_relays_of_source",
        /// The sender of the indirect ping is not a member at its known address. The sender receives a nack.
        UnknownAsker "unknown_asker",
        /// The response would exceed the byte budget for the received datagram, which depends on the
        /// datagram's size. This limit prevents amplification attacks.
        TooMuchAsked "too_much_asked",
        /// The per-second limit on pings from unknown senders was reached.
        TooManyStrangers "too_many_strangers",
    }
}
