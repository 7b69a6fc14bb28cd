//! The messages between nodes. Each wire has a codec for them.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;

use crate::membership::{Evidence, Member, MemberState, Name, NodeId, PackedTags, Versions, canonical};
use crate::wire::bundle::Bundle;

pub use super::bundle::MAX_KIND;

old_names!(wire::message);

/// One message of a packet.
#[derive(Clone, Debug, PartialEq)]
pub enum Message {
    /// A ping.
    Ping(Ping),
    /// A request to ping another member.
    IndirectPing(IndirectPing),
    /// The answer to a ping.
    Ack(Ack),
    /// A helper's answer that the target is silent so far.
    Nack(Nack),
    /// An accusation: a member did not answer.
    Suspect(Suspect),
    /// A node's own state.
    Alive(Alive),
    /// A death, or that a node has left.
    Dead(Dead),
    /// A broadcast of the application.
    User(UserBroadcast),
    /// The application's messages for one node.
    Direct(Direct),
    /// A request to pause the application's messages.
    Wait(Wait),
}

impl Message {
    /// The number of kinds.
    pub const KINDS: usize = 10;

    /// The names of the kinds, by [`Message::kind`].
    pub const NAMES: [&'static str; Self::KINDS] =
        ["ping", "indirect_ping", "ack", "nack", "suspect", "alive", "dead", "user", "direct", "wait"];

    /// The kind of [`Message::User`].
    pub const USER: usize = 7;

    /// The kind as a number, which is the one on the wire.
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

/// A ping. The target answers it with an [`Ack`] to the address that the packet came from.
#[derive(Clone, Debug, PartialEq)]
pub struct Ping {
    /// A number that the answer repeats. It cannot be guessed.
    pub seq: u32,
    /// The target. No other name answers, nor another instance, unless this is [`NodeId::ANY_RUN`].
    /// Every node answers to [`NodeId::anybody`].
    pub target: NodeId,
    /// The sender.
    pub from: NodeId,
}

/// A request to ping another member. The helper passes on the target's [`Ack`], or answers with a
/// [`Nack`].
#[derive(Clone, Debug, PartialEq)]
pub struct IndirectPing {
    /// A number that the answer repeats; each helper gets another one.
    pub seq: u32,
    /// The member to ping.
    pub target: NodeId,
    /// Its address, as the sender knows it.
    pub addr: SocketAddr,
    /// The sender.
    pub from: NodeId,
}

/// The answer to a ping.
#[derive(Clone, Debug, PartialEq)]
pub struct Ack {
    /// The number of the ping.
    pub seq: u32,
    /// Bytes of the application, at most [`Ack::MAX_PAYLOAD`]. Only direct pings of members are
    /// answered with any.
    pub payload: Bytes,
    /// A digest of the members that the node holds for present, if they have not changed for a
    /// while: see [`View::digest`](crate::membership::view::View::digest). Like `payload` it is for
    /// members alone.
    pub digest: Option<u32>,
}

impl Ack {
    /// Most bytes of the payload. With the longest label they still fit into the smallest packet.
    pub const MAX_PAYLOAD: usize = 512;

    /// An answer without payload and digest.
    pub(crate) fn bare(seq: u32) -> Self {
        Self { seq, payload: Bytes::new(), digest: None }
    }
}

/// A helper's answer that the target is silent so far. An [`Ack`] may still follow.
#[derive(Clone, Debug, PartialEq)]
pub struct Nack {
    /// The number of the indirect ping.
    pub seq: u32,
}

/// An accusation: a member did not answer.
#[derive(Clone, Debug, PartialEq)]
pub struct Suspect {
    /// The accused member.
    pub id: NodeId,
    /// Its incarnation.
    pub incarnation: u32,
    /// The accuser.
    pub from: Name,
    /// The accuser's evidence.
    pub evidence: Evidence,
}

/// A node's state as it says itself. Others pass it on.
#[derive(Clone, Debug, PartialEq)]
pub struct Alive {
    /// The node.
    pub id: NodeId,
    /// Its incarnation.
    pub incarnation: u32,
    /// Its address.
    pub addr: SocketAddr,
    /// Its tags.
    pub tags: PackedTags,
    /// Its metadata.
    pub meta: Bytes,
    /// The versions that it speaks.
    pub versions: Versions,
}

impl Alive {
    /// The message about a member.
    pub fn of(member: &Member) -> Self {
        Self {
            id: member.id.clone(),
            incarnation: member.incarnation,
            addr: member.addr_as_told(),
            tags: PackedTags::of(member),
            meta: Bytes::clone(&member.meta),
            versions: member.versions,
        }
    }

    /// The member that this message is about.
    pub fn into_member(self, since: Instant) -> Member {
        let mut member = Member::new(self.id, canonical(self.addr), self.incarnation, since);
        member.in_sixteen = self.addr != member.addr;
        member.tags = self.tags.unpack().into();
        member.meta = self.meta.into();
        member.versions = self.versions;
        member.with_start(self.tags.start())
    }

    /// Whether it says the same as the table does, apart from the incarnation.
    pub fn matches(&self, member: &Member) -> bool {
        canonical(self.addr) == member.addr
            && member.meta == self.meta
            && self.tags == PackedTags::of(member)
            && self.versions == member.versions
    }
}

/// A death. If the node says it about itself, it is a leave message; with [`Evidence::ForceLeave`]
/// an operator declares that a dead node has left.
#[derive(Clone, Debug, PartialEq)]
pub struct Dead {
    /// The node that is gone.
    pub id: NodeId,
    /// Its incarnation.
    pub incarnation: u32,
    /// The sender; the node itself when it leaves.
    pub from: Name,
    /// The first accuser.
    pub by: Name,
    /// Members that confirmed the accusation, at most [`Dead::MAX_CONFIRMATIONS`].
    pub confirmed_by: Vec<Name>,
    /// The first accuser's evidence.
    pub evidence: Evidence,
}

impl Suspect {
    /// An accusation against a member.
    pub(crate) fn of(member: &Member, from: &Name, evidence: Evidence) -> Self {
        Self { id: member.id.clone(), incarnation: member.incarnation, from: from.clone(), evidence }
    }
}

impl Dead {
    /// Most names of confirming members in the message, which keep it small.
    pub const MAX_CONFIRMATIONS: usize = 2;

    /// The leave message of a node.
    pub fn farewell(local: &Member) -> Self {
        Self::by(local.id.shared_name(), &local.id, local.incarnation, Evidence::Announced)
    }

    /// The verdict of one node alone.
    pub(crate) fn by(node: &Name, id: &NodeId, incarnation: u32, evidence: Evidence) -> Self {
        let (from, by) = (node.clone(), node.clone());
        Self { id: id.clone(), incarnation, from, by, confirmed_by: Vec::new(), evidence }
    }

    /// Whether it is a leave message.
    pub fn is_farewell(&self) -> bool {
        *self.from == *self.id.name()
    }

    /// Whether the node has left, by its own message or an operator's, and is not just dead.
    pub fn is_left(&self) -> bool {
        self.is_farewell() || self.evidence == Evidence::ForceLeave
    }
}

/// A broadcast of the application. Each node passes it on once.
#[derive(Clone, Debug, PartialEq)]
pub struct UserBroadcast {
    /// The node that sent it first.
    pub origin: NodeId,
    /// Its number at that node.
    pub id: u64,
    /// The name of its type, of at most [`MAX_KIND`] bytes; empty for bytes without a type.
    pub kind: Cow<'static, str>,
    /// The content.
    pub bytes: Bytes,
}

/// The application's messages for one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Direct {
    /// The sender, as it says itself.
    pub from: NodeId,
    /// The receiver; `None` stands for any.
    pub to: Option<NodeId>,
    /// The messages.
    pub parts: Bundle,
}

/// A request to pause the application's datagrams, because more have come than its handlers have taken.
#[derive(Clone, Debug, PartialEq)]
pub struct Wait {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The length of the pause in milliseconds.
    pub millis: u8,
}

/// The sender and the receiver of application bytes that go over a stream.
#[derive(Clone, Debug, PartialEq)]
pub enum PayloadAddress {
    /// Bytes for the node at the other end.
    Direct {
        /// The sender, as it says itself.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// A broadcast that is too large for gossip.
    Broadcast {
        /// The node that sent it first.
        origin: NodeId,
        /// Its number at that node.
        id: u64,
        /// The name of its type; empty for bytes without a type.
        kind: Cow<'static, str>,
    },
}

/// The delivery receipt for application bytes that went over a stream. The order of the variants is
/// the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// They are queued for a handler.
    Taken,
    /// There is no handler.
    NoHandler,
    /// The handlers are too busy.
    Busy,
    /// They are for another node, or for another instance of it.
    NotMe,
    /// Their handler cannot read them.
    Undecodable,
}

/// A member in a node's full state.
#[derive(Clone, Debug, PartialEq)]
pub struct Remembered {
    /// Its last alive message.
    pub alive: Alive,
    /// Its state, as that node has it.
    pub state: MemberState,
}

/// The header of a full state.
#[derive(Clone, Debug, PartialEq)]
pub struct StateHeader {
    /// The node whose state it is.
    pub from: NodeId,
    /// The versions that it speaks.
    pub versions: Versions,
    /// Whether the exchange is a join.
    pub join: bool,
    /// Whether the joiner decides last: its application may still refuse.
    pub tentative: bool,
    /// The number of members that follow.
    pub members: u32,
    /// Bytes of the application's state behind the members.
    pub user_len: u32,
}
