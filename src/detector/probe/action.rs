//! Actions of the failure detector, and the reasons for which it drops a message.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::gossip::Piggyback;
use crate::membership::{Evidence, Member, NodeId};
use crate::util::reasons::reasons;
use crate::wire::message::{Alive, Message};

old_names!(detector::probe::action);

/// An action that the failure detector asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send messages in one packet.
    Send {
        /// The receiver's address.
        to: SocketAddr,
        /// The receiver's instance, or [`NodeId::ANY_RUN`] if it is not known. Packets are
        /// encrypted for one instance.
        run: u64,
        /// The messages.
        messages: SmallVec<[Message; 1]>,
        /// Whether membership updates may be piggybacked.
        piggyback: Piggyback,
        /// The sequence number of the ping among the messages, if a failure to send it is to be
        /// reported.
        report: Option<u32>,
    },
    /// Ping over a stream, and report whether there was an answer in time.
    StreamPing {
        /// The sequence number of the ping.
        seq: u32,
        /// The member.
        target: NodeId,
        /// Its address.
        addr: SocketAddr,
        /// When the wait for an answer ends.
        deadline: Instant,
    },
    /// A member did not answer.
    Accuse {
        /// The member.
        id: NodeId,
        /// The incarnation that was probed.
        incarnation: u32,
        /// What the probe has found.
        evidence: Evidence,
    },
    /// A member answered a direct ping of the detector's own within the probe timeout.
    Measured {
        /// The member.
        id: NodeId,
        /// Time from the ping to its answer.
        rtt: Duration,
        /// The payload of its ack.
        payload: Bytes,
        /// Whether two acks in a row had a
        /// [digest](crate::membership::member_map::MemberMap::digest) other than this node's. Then
        /// it is mostly this node that has missed updates; after one it may as well be the other
        /// node.
        differs: bool,
    },
    /// A ping of the application was answered.
    Answered {
        /// The number of its ping.
        seq: u32,
        /// Time from the ping to its answer.
        rtt: Duration,
        /// The instance that encrypted the answer, or [`NodeId::ANY_RUN`] without encryption.
        by: u64,
    },
    /// A ping of the application was not answered.
    Unanswered {
        /// The number of its ping.
        seq: u32,
        /// The reason.
        why: PingFailure,
    },
    /// An instance that claims the name of another one has answered.
    Found {
        /// Its last alive message.
        alive: Box<Alive>,
    },
    /// A member answered over a stream, but not over UDP, which is blocked or lossy.
    UdpLost {
        /// The member.
        id: NodeId,
    },
}

impl Action {
    /// Sends one message to a member.
    pub(super) fn send(to: &Member, message: Message, piggyback: Piggyback) -> Self {
        let (to, run, messages) = (to.addr, to.id.run(), smallvec![message]);
        Self::Send { to, run, messages, piggyback, report: None }
    }

    /// A ping of a member over a stream.
    pub(super) fn stream_ping(seq: u32, to: &Member, deadline: Instant) -> Self {
        Self::StreamPing { seq, target: to.id.clone(), addr: to.addr, deadline }
    }
}

/// Several actions, in order.
pub type Actions = SmallVec<[Action; 4]>;

/// The outcome of a ping over a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamPingOutcome {
    /// The right answer, in time.
    Answered,
    /// The host refused the connection: nothing listens there.
    Refused,
    /// No answer, or an invalid one.
    Silent,
}

/// The reason why a ping of the application has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PingFailure {
    /// No answer came within the probe timeout.
    InTime,
    /// The ping could not be sent.
    NotSent,
}

/// Most pings of the application that wait for an answer. Each waits for a probe timeout at most.
pub const MAX_PENDING_PINGS: usize = 1024;

/// [`MAX_PENDING_PINGS`] pings wait already. No ping was sent.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many pings are in flight (max {MAX_PENDING_PINGS}); retry later")]
pub struct TooManyPings;

crate::debug_as_display!(TooManyPings);

reasons! {
    /// The reason why the failure detector drops a message.
    #[derive(Debug)]
    ProbeDropReason {
        /// A ping for another node, or for another instance of this one.
        NotForMe "not_for_me",
        /// An answer to a ping that was not sent, or whose round is over.
        UnknownSequence "unknown_sequence",
        /// An indirect ping for a target that is not a member at that address.
        UnknownTarget "unknown_target",
        /// The limit on indirect pings for all members together is reached.
        TooManyRelays "too_many_relays",
        /// The limit on indirect pings for one member is reached.
        TooManyRelaysOfSource "too_many_relays_of_source",
        /// An indirect ping from a sender that is not a member at that address. It is answered with
        /// a nack.
        UnknownAsker "unknown_asker",
        /// More requests than a datagram of that size pays for.
        TooMuchAsked "too_much_asked",
        /// More pings of strangers than are answered in a second.
        TooManyStrangers "too_many_strangers",
    }
}
