//! The messages that nodes exchange, independent of the wire format.
//!
//! Two terms recur. An *instance ID* is a random number that distinguishes the restarts of a node. An
//! *incarnation* is a counter that a member increments to refute a suspicion, so that newer reports about the
//! member override older ones.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;

use crate::membership::member::WireDetail;
use crate::membership::{
    Evidence, Member, MemberState, Name, NodeId, PackedTags, Phase, Versions, canonical,
};
use crate::wire::bundle::Bundle;

pub use super::bundle::MAX_KIND;

/// A message in a packet.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// A ping.
    Ping(Ping),
    /// A request to ping another member.
    IndirectPing(IndirectPing),
    /// The response to a ping.
    Ack(Ack),
    /// A report that the target of an indirect ping has not responded yet. The member that was asked to ping
    /// the target sends this report.
    Nack(Nack),
    /// A report that a member is suspected to have failed.
    Suspect(Suspect),
    /// An announcement that a member is alive.
    Alive(Alive),
    /// A report that a member is dead or has left.
    Dead(Dead),
    /// An application broadcast.
    User(UserBroadcast),
    /// Application messages for a single node.
    Direct(Direct),
    /// A request to pause application datagrams.
    Wait(Wait),
}

impl Message {
    /// The number of message kinds.
    pub const KINDS: usize = 10;

    /// The names of the message kinds, indexed by [`Message::kind`].
    pub const NAMES: [&'static str; Self::KINDS] =
        ["ping", "indirect_ping", "ack", "nack", "suspect", "alive", "dead", "user", "direct", "wait"];

    /// The numeric kind code of [`Message::User`].
    pub const USER: usize = 7;

    /// Returns the numeric code of this message's kind in the native format.
    pub fn kind(&self) -> usize {
        match self {
            Self::Ping(_) => 0,
            Self::IndirectPing(_) => 1,
            Self::Ack(_) => 2,
            Self::Nack(_) => 3,
            Self::Suspect(_) => 4,
            Self::Alive(_) => 5,
            Self::Dead(_) => 6,
            Self::User(_) => Self::USER,
            Self::Direct(_) => 8,
            Self::Wait(_) => 9,
        }
    }
}

/// A ping. The target sends an [`Ack`] to the packet's source address.
#[derive(Clone, Debug, PartialEq)]
pub struct Ping {
    /// An unpredictable sequence number, which the ack echoes.
    pub seq: u32,
    /// The node that the ping is meant for. The receiver responds only if its own name and instance ID match
    /// this ID. [`NodeId::ANY_RUN`] matches any instance, and [`NodeId::anybody`] matches any node.
    pub target: NodeId,
    /// The sender.
    pub from: NodeId,
}

/// A request to ping another member. The receiver of the request forwards the target's [`Ack`], or responds
/// with a [`Nack`].
#[derive(Clone, Debug, PartialEq)]
pub struct IndirectPing {
    /// The sequence number, which the ack or nack echoes. Each member that is asked to ping the target gets a
    /// different sequence number.
    pub seq: u32,
    /// The member to ping.
    pub target: NodeId,
    /// The target's address, as known to the sender.
    pub addr: SocketAddr,
    /// The sender.
    pub from: NodeId,
}

/// The response to a ping.
#[derive(Clone, Debug, PartialEq)]
pub struct Ack {
    /// The sequence number of the ping.
    pub seq: u32,
    /// An application-defined payload of at most [`Ack::MAX_PAYLOAD`] bytes. Sent only in response to direct
    /// pings from members.
    pub payload: Bytes,
    /// A digest of the live members in the sender's view (see
    /// [`View::digest`](crate::membership::view::View::digest)). It is included only if the receiver is a
    /// member and the membership has been stable for a while.
    pub digest: Option<u32>,
}

impl Ack {
    /// Maximum payload size, in bytes. A payload of this size fits in the smallest allowed packet, even if
    /// the cluster label has the maximum length.
    pub const MAX_PAYLOAD: usize = 512;

    /// Creates an ack without a payload or digest.
    pub(crate) fn empty(seq: u32) -> Self {
        Self { seq, payload: Bytes::new(), digest: None }
    }
}

/// A report that the target of an indirect ping has not responded yet. The member that was asked to ping the
/// target sends this report. An [`Ack`] may still follow.
#[derive(Clone, Debug, PartialEq)]
pub struct Nack {
    /// The sequence number of the indirect ping.
    pub seq: u32,
}

/// A report that a member is suspected to have failed.
#[derive(Clone, Debug, PartialEq)]
pub struct Suspect {
    /// The suspected member.
    pub id: NodeId,
    /// The suspected member's incarnation.
    pub incarnation: u32,
    /// The node that raised the suspicion.
    pub from: Name,
    /// The evidence for the suspicion.
    pub evidence: Evidence,
}

impl Suspect {
    /// Creates a suspect message for `member`.
    pub(crate) fn of(member: &Member, from: &Name, evidence: Evidence) -> Self {
        Self { id: member.id.clone(), incarnation: member.incarnation, from: from.clone(), evidence }
    }
}

/// A member's announcement that it is alive, with its address and metadata. Peers spread the announcement by
/// gossip.
#[derive(Clone, Debug, PartialEq)]
pub struct Alive {
    /// The member's ID.
    pub id: NodeId,
    /// The member's incarnation.
    pub incarnation: u32,
    /// The member's advertised address.
    pub addr: SocketAddr,
    /// The member's tags.
    pub tags: PackedTags,
    /// The member's metadata.
    pub meta: Bytes,
    /// The protocol versions that the member supports.
    pub versions: Versions,
}

impl Alive {
    /// Creates the alive message for `member`.
    pub fn of(member: &Member) -> Self {
        Self {
            id: member.id.clone(),
            incarnation: member.incarnation,
            addr: member.addr_as_received(),
            tags: PackedTags::of(member),
            meta: Bytes::clone(&member.meta),
            versions: member.versions,
        }
    }

    /// Converts this message into a member that has been alive since `since`.
    pub fn into_member(self, since: Instant) -> Member {
        let mut member = Member::new(self.id, canonical(self.addr), self.incarnation, since);
        let mut tags = self.tags.unpack();
        // The addresses differ if the message has an IPv4 address in its 16-byte, IPv6-mapped form.
        member.wire_detail = if self.addr == member.addr {
            WireDetail::Phase(Phase::take_from(&mut tags))
        } else {
            WireDetail::Ipv4Mapped
        };
        member.tags = tags.into();
        member.meta = self.meta.into();
        member.versions = self.versions;
        member.with_start(self.tags.start())
    }

    /// Returns whether this message has the same address, metadata, tags and versions as `member`.
    pub fn matches(&self, member: &Member) -> bool {
        canonical(self.addr) == member.addr
            && member.meta == self.meta
            && self.tags == PackedTags::of(member)
            && self.versions == member.versions
    }
}

/// A report that a member is dead or has left.
///
/// If `from` names the member itself, this is a leave message. If the evidence is [`Evidence::ForceLeave`],
/// an operator has marked a dead member as having left.
#[derive(Clone, Debug, PartialEq)]
pub struct Dead {
    /// The member that is dead or has left.
    pub id: NodeId,
    /// The member's incarnation.
    pub incarnation: u32,
    /// The node that declared the member dead or forced it to leave. In a leave message, this is the member
    /// itself.
    pub from: Name,
    /// The node that first raised the suspicion.
    pub by: Name,
    /// Members that confirmed the suspicion, at most [`Dead::MAX_CONFIRMATIONS`].
    pub confirmed_by: Vec<Name>,
    /// The evidence for the first suspicion.
    pub evidence: Evidence,
}

impl Dead {
    /// Maximum number of confirming members that a dead message lists. The limit keeps the message small.
    pub const MAX_CONFIRMATIONS: usize = 2;

    /// Creates the leave message of the local node.
    #[doc(alias = "leave")]
    pub fn farewell(local: &Member) -> Self {
        Self::declared_by(local.id.shared_name(), &local.id, local.incarnation, Evidence::Announced)
    }

    /// Creates a message in which `node` declares the member `id` dead, without any confirmations from other
    /// members.
    pub(crate) fn declared_by(node: &Name, id: &NodeId, incarnation: u32, evidence: Evidence) -> Self {
        Self {
            id: id.clone(),
            incarnation,
            from: node.clone(),
            by: node.clone(),
            confirmed_by: Vec::new(),
            evidence,
        }
    }

    /// Returns whether this is a leave message that originates from the departing member itself.
    pub(crate) fn is_farewell(&self) -> bool {
        *self.from == *self.id.name()
    }

    /// Returns whether the member has left rather than failed. This includes a leave that an operator forced.
    pub fn is_left(&self) -> bool {
        self.is_farewell() || self.evidence == Evidence::ForceLeave
    }
}

/// An application broadcast. Each node forwards it once.
#[derive(Clone, Debug, PartialEq)]
pub struct UserBroadcast {
    /// The originating node.
    pub origin: NodeId,
    /// The broadcast's sequence number at the originating node.
    pub id: u64,
    /// The message kind, of at most [`MAX_KIND`] bytes. Empty for untyped bytes.
    pub kind: Cow<'static, str>,
    /// The payload.
    pub bytes: Bytes,
}

/// Application messages for a single node.
#[derive(Clone, Debug, PartialEq)]
pub struct Direct {
    /// The sender's self-reported ID.
    pub from: NodeId,
    /// The receiver, or `None` for any node.
    pub to: Option<NodeId>,
    /// The messages.
    pub parts: Bundle,
}

/// Asks a peer to stop sending application datagrams for a short time. A node sends this message when
/// datagrams arrive faster than its handlers can process them.
#[derive(Clone, Debug, PartialEq)]
pub struct Wait {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The duration of the pause, in milliseconds.
    pub millis: u8,
}

/// The origin and destination of an application payload that is sent over a stream.
#[derive(Clone, Debug, PartialEq)]
pub enum PayloadAddress {
    /// A payload for the peer at the other end of the stream.
    Direct {
        /// The sender's self-reported ID.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// A broadcast that is too large for gossip.
    Broadcast {
        /// The originating node.
        origin: NodeId,
        /// The broadcast's sequence number at the originating node.
        id: u64,
        /// The message kind. Empty for untyped bytes.
        kind: Cow<'static, str>,
    },
}

/// The delivery receipt for an application message sent over a stream. The variant order is part of the wire
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// The message was queued for a handler.
    Taken,
    /// There is no handler for the message.
    NoHandler,
    /// The handlers are too busy to accept the message.
    Busy,
    /// The message is addressed to another node, or to another instance of this node.
    NotMe,
    /// The handler cannot decode the message.
    Undecodable,
}

/// A member in a push/pull state.
#[derive(Clone, Debug, PartialEq)]
pub struct Remembered {
    /// The member's latest alive message.
    pub alive: Alive,
    /// The member's state in the sender's view.
    pub state: MemberState,
}

/// The header of a push/pull state.
#[derive(Clone, Debug, PartialEq)]
pub struct StateHeader {
    /// The sender.
    pub from: NodeId,
    /// The protocol versions that the sender supports.
    pub versions: Versions,
    /// Whether the exchange is a join.
    pub join: bool,
    /// Whether the join is tentative, meaning that the joining node's application can still reject it.
    pub tentative: bool,
    /// The number of members that follow.
    pub members: u32,
    /// Size of the application state that follows the members, in bytes.
    pub user_len: u32,
}
