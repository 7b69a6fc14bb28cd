//! The events that a program can subscribe to.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::Message;
use bytes::Bytes;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Accusation, Member, NodeId, View};

use crate::public_types::errors::{Cause, JoinError, Refusal};

/// A change of a member, this node included. Events are numbered consecutively.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum MemberEvent {
    /// All members as they are now. It comes first if it was asked for, and in place of events when the subscriber
    /// has lagged behind. The next event has the number after the view's.
    Snapshot(View),
    /// A member is new, or back.
    Joined {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
    },
    /// A member has changed its metadata, tags or versions.
    Updated {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The member as it was.
        before: Arc<Member>,
    },
    /// A member was accused of being dead. It still counts as present, and may refute. The event is repeated if a
    /// suspect is accused in a higher incarnation: it has refuted in between, which this node has missed.
    Suspected {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The accuser and the evidence.
        why: Accusation,
    },
    /// A suspect is unreachable: its host answered no ping and took no connection, not even of the other members that
    /// tried. That is known within about a second. Send requests to others until [`Refuted`](Self::Refuted) says that
    /// it is back, or [`Dead`](Self::Dead) that it is not: see [`View::is_unreachable`].
    Unreachable {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The accusers and the evidence.
        why: Accusation,
    },
    /// A suspect has refuted the accusation: it is alive.
    Refuted {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
    },
    /// A member has left.
    Left {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The source of the leave: the member itself, an operator ([`Evidence::ForceLeave`]), or another node's full
        /// state, which does not name the source.
        ///
        /// [`Evidence::ForceLeave`]: crate::Evidence::ForceLeave
        why: Accusation,
    },
    /// A member is dead.
    Dead {
        /// Number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The first accuser, those who confirmed, and the evidence.
        why: Accusation,
    },
    /// A member that was dead or left for long was removed from the records.
    Reaped {
        /// Number of the event.
        rev: u64,
        /// Its name and instance.
        id: NodeId,
    },
    /// Another node claims the name of a present member, at another address. It is not admitted.
    Conflict {
        /// Number of the event.
        rev: u64,
        /// The member that keeps the name.
        kept: Arc<Member>,
        /// The address of the other node.
        other: SocketAddr,
    },
}

impl MemberEvent {
    /// The number of the event; of a snapshot, that of the last event in it.
    pub fn rev(&self) -> u64 {
        match self {
            Self::Snapshot(view) => view.rev(),
            Self::Joined { rev, .. }
            | Self::Updated { rev, .. }
            | Self::Suspected { rev, .. }
            | Self::Unreachable { rev, .. }
            | Self::Refuted { rev, .. }
            | Self::Left { rev, .. }
            | Self::Dead { rev, .. }
            | Self::Reaped { rev, .. }
            | Self::Conflict { rev, .. } => *rev,
        }
    }

    /// The name of the event in JSON: `joined`, `dead`, and so on.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Snapshot(_) => "snapshot",
            Self::Joined { .. } => "joined",
            Self::Updated { .. } => "updated",
            Self::Suspected { .. } => "suspected",
            Self::Unreachable { .. } => "unreachable",
            Self::Refuted { .. } => "refuted",
            Self::Left { .. } => "left",
            Self::Dead { .. } => "dead",
            Self::Reaped { .. } => "reaped",
            Self::Conflict { .. } => "conflict",
        }
    }

    /// The member that the event is about; of a conflict, the one that keeps the name. None for a snapshot, which is
    /// about all, and for a reaped member, of which only the id is left.
    pub fn member(&self) -> Option<&Arc<Member>> {
        match self {
            Self::Snapshot(_) | Self::Reaped { .. } => None,
            Self::Joined { member, .. }
            | Self::Updated { member, .. }
            | Self::Suspected { member, .. }
            | Self::Unreachable { member, .. }
            | Self::Refuted { member, .. }
            | Self::Left { member, .. }
            | Self::Dead { member, .. }
            | Self::Conflict { kept: member, .. } => Some(member),
        }
    }

    pub(crate) fn new(rev: u64, change: &Change) -> Self {
        match change.clone() {
            Change::Joined(member) => Self::Joined { rev, member },
            Change::Updated { member, before } => Self::Updated { rev, member, before },
            Change::Suspected { member, why } if why.evidence.is_silence() => {
                Self::Unreachable { rev, member, why }
            }
            Change::Suspected { member, why } => Self::Suspected { rev, member, why },
            Change::Refuted(member) => Self::Refuted { rev, member },
            Change::Left { member, why } => Self::Left { rev, member, why },
            Change::Dead { member, why } => Self::Dead { rev, member, why },
            Change::Reaped(id) => Self::Reaped { rev, id },
            Change::Conflict { kept, other } => Self::Conflict { rev, kept, other },
        }
    }
}

/// A change of the node itself.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum NodeEvent {
    /// An actor or a background task of the node panicked, and was restarted.
    Restarted {
        /// The name of the actor or task.
        actor: &'static str,
        /// The panic's message and place.
        panic: String,
        /// The number of its panics so far.
        nth: u32,
    },
    /// A handler of one of the node's actors has been running for too long.
    Stalled {
        /// The name of the actor.
        actor: &'static str,
        /// The time that it has been running.
        since: Duration,
    },
    /// The node's actors panicked too often: it stops.
    GaveUp {
        /// The actor that panicked last.
        actor: &'static str,
    },
    /// The node has stopped. The last event.
    Stopped,
    /// The node sees other members, and did not before.
    Joined {
        /// The number of members, the node itself included.
        members: usize,
    },
    /// The node sees no other member, or the reason has changed.
    Alone {
        /// Each seed that was tried last, and why it was not joined. Empty if the node was given no other seed than itself.
        failed: Vec<(String, JoinError)>,
    },
    /// Others declare the node dead again and again, and no member has reached it for a while: check its advertised
    /// address, and whether UDP and TCP get through to it.
    Unreachable {
        /// The accuser, and the address at which it looks for the node.
        why: Accusation,
    },
    /// Another member has reached the node again.
    Reachable,
    /// Another member is the [oldest](View::oldest) now, or there is none any more.
    Oldest {
        /// The oldest member.
        member: Option<Arc<Member>>,
    },
    /// A state that the program shares does not fit into a push/pull: newcomers do not get it. The
    /// event is repeated only after the state did fit.
    NotShared {
        /// Its key.
        key: &'static str,
        /// Its size in bytes.
        len: usize,
        /// The bytes for all shared states together: [`Config::max_shared_state`](crate::Config::max_shared_state),
        /// and at most half of [`Config::max_state_size`](crate::Config::max_state_size).
        max: usize,
    },
}

impl NodeEvent {
    /// The name of the event in JSON: `restarted`, `stopped`, and so on.
    pub fn kind(&self) -> &'static str {
        match self {
            // Other than that of a member that has joined.
            Self::Joined { .. } => "found_cluster",
            Self::Alone { .. } => "alone",
            Self::Unreachable { .. } => "unreachable",
            Self::Reachable => "reachable",
            Self::Oldest { .. } => "oldest",
            Self::NotShared { .. } => "not_shared",
            Self::Restarted { .. } => "restarted",
            Self::Stalled { .. } => "stalled",
            Self::GaveUp { .. } => "gave_up",
            Self::Stopped => "stopped",
        }
    }
}

/// A change of a link to a peer: see [`Cluster::subscribe_links`](crate::Cluster::subscribe_links).
#[derive(Message, Clone, Debug, PartialEq, Eq)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum LinkEvent {
    /// A link has a connection.
    Up {
        /// The peer.
        peer: NodeId,
        /// The peer's address.
        remote: SocketAddr,
    },
    /// A link has no connection any more. While the peer is present, the link reconnects when it has something to send.
    Down {
        /// The peer.
        peer: NodeId,
        /// The reason.
        cause: Cause,
    },
    /// Queued messages were not delivered, or it is not known whether they were.
    Dropped {
        /// The peer that they were for.
        peer: NodeId,
        /// Their lane.
        lane: Lane,
        /// The number of messages.
        count: u64,
        /// Their size in bytes.
        bytes: u64,
        /// The reason.
        cause: Cause,
    },
    /// A peer has refused a connection of this node, or this node one of a peer.
    Refused {
        /// The peer, by the name that it gives.
        peer: NodeId,
        /// The peer's address.
        remote: SocketAddr,
        /// The reason.
        why: Refusal,
    },
    /// According to a peer, this node has left or was declared to have left: the other members ignore it.
    Removed {
        /// The peer that says so.
        by: NodeId,
    },
}

/// A member's answer to one of this node's probes. Only answers to the direct ping within
/// [`Config::probe_timeout`](crate::Config::probe_timeout) count: a late one, one that another member relayed, or one
/// over a stream says little about the path between the two.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub struct Pinged {
    /// The member, as it is known now.
    pub member: Arc<Member>,
    /// The round-trip time.
    pub rtt: Duration,
    /// The payload that it has set with `set_ping_payload`, at most 512 bytes.
    pub payload: Bytes,
}

/// The notice that this node is about to leave, for the actors that were given to
/// [`Cluster::before_leave`](crate::Cluster::before_leave). The node waits for their answers.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub struct BeforeLeave {
    /// The longest time that the node waits, counted from the start of the leave.
    pub within: Duration,
    /// The end of that time. Use this if the message may have waited in a mailbox.
    pub deadline: std::time::Instant,
}

/// Untyped bytes from a user of another node.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub struct UserBytes {
    /// The node that sent them first.
    pub from: Sender,
    /// The bytes.
    pub bytes: Bytes,
    /// True if they came over a stream.
    pub reliable: bool,
}

/// The sender of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A member, by the name that it gives; a message from one node to another has to come from the member's host.
    /// Without encryption, anyone who can send from that host can claim to be the member.
    Member(NodeId),
    /// A node that is not a member here, by the name that it gives: it has broadcast something, which members have passed on.
    Stranger(NodeId),
    /// A node of which only the address is known.
    Address(SocketAddr),
}

impl Sender {
    /// The name of the sender, if it is known.
    pub(crate) fn id(&self) -> Option<&NodeId> {
        match self {
            Self::Member(id) | Self::Stranger(id) => Some(id),
            Self::Address(_) => None,
        }
    }
}

/// The first events of a new subscription, in place of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replay {
    /// All members as they are, in one [`MemberEvent::Snapshot`].
    Snapshot,
    /// A [`MemberEvent::Joined`] for each present member, all with the number of the last event before the subscription.
    Events,
    /// Nothing.
    None,
}
