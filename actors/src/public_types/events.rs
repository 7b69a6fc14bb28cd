//! The events that an application can subscribe to.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::Message;
use bytes::Bytes;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Accusation, Member, NodeId, View};

use crate::public_types::errors::{Cause, JoinError, Refusal};

/// A change in the cluster's membership, including changes to the local node. Events have consecutive
/// sequence numbers.
///
/// Subscribe with [`Cluster::subscribe`](crate::Cluster::subscribe).
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum MemberEvent {
    /// The complete current membership.
    ///
    /// A snapshot is the first event if the subscriber requested [`Replay::Snapshot`]. It also replaces the
    /// missed events when a subscriber falls behind. The sequence numbers of later events continue from the
    /// view's revision.
    Snapshot(View),
    /// A member has joined or rejoined.
    #[doc(alias = "NotifyJoin")]
    Joined {
        /// The sequence number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
    },
    /// A member has changed its [phase](Member::phase), address, metadata, tags or protocol versions.
    #[doc(alias = "NotifyUpdate")]
    Updated {
        /// The sequence number of the event.
        rev: u64,
        /// The member after the change.
        member: Arc<Member>,
        /// The member before the change.
        before: Arc<Member>,
    },
    /// A member is suspected of having failed. It remains a member, and may refute the suspicion.
    ///
    /// The event is repeated if the member is suspected again at a higher incarnation, which means that this
    /// node missed a refutation.
    Suspected {
        /// The sequence number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The node that raised the suspicion, and the evidence.
        why: Accusation,
    },
    /// A suspected member is unreachable. Other members have tried to ping it or connect to it, and none of
    /// them received a response from its host.
    ///
    /// This is detected within about a second. Route requests to other members until
    /// [`Refuted`](Self::Refuted) or [`Dead`](Self::Dead) follows; see [`View::is_unreachable`].
    Unreachable {
        /// The sequence number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The nodes that suspect the member, and the evidence.
        why: Accusation,
    },
    /// A suspected member has refuted the suspicion, and is alive.
    Refuted {
        /// The sequence number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
    },
    /// A member has left.
    #[doc(alias = "NotifyLeave")]
    Left {
        /// The sequence number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// Who initiated the leave: the member itself, or an operator ([`Evidence::ForceLeave`]). The
        /// initiator is unknown if this node learned of the leave through a push/pull.
        ///
        /// [`Evidence::ForceLeave`]: crate::member_info::Evidence::ForceLeave
        why: Accusation,
    },
    /// A member has been declared dead.
    #[doc(alias = "NotifyLeave")]
    Dead {
        /// The sequence number of the event.
        rev: u64,
        /// The member.
        member: Arc<Member>,
        /// The node that raised the suspicion, the nodes that confirmed it, and the evidence.
        why: Accusation,
    },
    /// A member that had died or left was removed from the member list, because its retention period ended.
    Reaped {
        /// The sequence number of the event.
        rev: u64,
        /// The name and instance of the member.
        id: NodeId,
    },
    /// A node at a different address uses the name of an existing member. That node is not admitted.
    ///
    /// The node that detects the conflict reports it. Refused joins are reported at most once per second for
    /// each name. The caller of the refused join gets [`Refusal::NameTaken`](crate::discover::Refusal::NameTaken).
    #[doc(alias = "ConflictDelegate", alias = "NotifyConflict")]
    Conflict {
        /// The sequence number of the event.
        rev: u64,
        /// The member that keeps the name.
        kept: Arc<Member>,
        /// The address of the rejected node.
        other: SocketAddr,
    },
}

impl MemberEvent {
    /// Returns the sequence number of the event. For a snapshot, returns the sequence number of the last
    /// event that the snapshot includes.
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

    /// Returns the name of the event as used in JSON, such as `joined` or `dead`.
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

    /// Returns the member that the event is about, or `None` for `Snapshot` and `Reaped`. For `Conflict`,
    /// this is the member that keeps the name.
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
            // Silence means that the member's whole host is unresponsive, which has an event of its own.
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

/// An event about the local node. Subscribe with [`Cluster::subscribe_node`](crate::Cluster::subscribe_node).
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum NodeEvent {
    /// An actor or a background task of the node panicked, and was restarted.
    Restarted {
        /// The name of the actor or task.
        actor: &'static str,
        /// The panic's message and source location.
        panic: String,
        /// The number of times that this actor or task has panicked.
        nth: u32,
    },
    /// A handler in one of the node's internal actors has been running for longer than
    /// [`Config::stall_after`](crate::Config::stall_after).
    Stalled {
        /// The name of the actor.
        actor: &'static str,
        /// How long the handler has been running.
        since: Duration,
    },
    /// The node is stopping, because its actors panicked too often.
    GaveUp {
        /// The actor that panicked last.
        actor: &'static str,
    },
    /// The node has stopped. This is the last event.
    Stopped,
    /// The node has found other members after starting or being alone.
    Joined {
        /// The number of members, including this node.
        members: usize,
    },
    /// The node sees no other member. The event is repeated if the reason changes.
    Alone {
        /// The seeds tried in the most recent join attempt, each with its error. Empty if the node has no
        /// seeds other than itself.
        failed: Vec<(String, JoinError)>,
    },
    /// Peers repeatedly declare this node dead, and no member has reached it recently. Check that the
    /// advertised address is correct and that the network allows inbound UDP and TCP.
    Unreachable {
        /// The peers that failed to reach this node, and the address that they tried.
        why: Accusation,
    },
    /// A member has reached this node again.
    Reachable,
    /// The [oldest](View::oldest) member has changed.
    Oldest {
        /// The oldest member, or `None` if it is unknown.
        member: Option<Arc<Member>>,
    },
    /// One of the application's shared states is too large to include in a push/pull. Joining nodes will not
    /// receive that state. The event is repeated only if the state shrinks below the limit and later exceeds
    /// the limit again.
    NotShared {
        /// The key that identifies the shared state.
        key: &'static str,
        /// The size of the state, in bytes.
        len: usize,
        /// The limit for all shared state together, in bytes. It is the smaller of
        /// [`Config::max_shared_state`](crate::Config::max_shared_state) and half of
        /// [`Config::max_state_size`](crate::Config::max_state_size).
        max: usize,
    },
    /// Peers have declared this node dead, for example after a pause or a partition. The event follows once a peer
    /// responds to this node again.
    ///
    /// For the peers, this node's [addresses](crate::Remote::ended) have ended, although they still work.
    /// Repeat the subscriptions that gave them out.
    ///
    /// A peer that was cut off itself may drop this node's addresses without causing this event. This node then sees
    /// that peer die and join again.
    DeclaredDead,
}

impl NodeEvent {
    /// Returns the name of the event as used in JSON, such as `restarted` or `stopped`.
    pub fn kind(&self) -> &'static str {
        match self {
            // The name must differ from that of `MemberEvent::Joined`.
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
            Self::DeclaredDead => "declared_dead",
        }
    }
}

/// A diagnostic event about a link to a peer; see
/// [`Cluster::subscribe_links`](crate::Cluster::subscribe_links).
#[derive(Message, Clone, Debug, PartialEq, Eq)]
#[rtype(result = "()")]
#[non_exhaustive]
pub enum LinkEvent {
    /// The link has connected.
    Up {
        /// The peer.
        peer: NodeId,
        /// The peer's address.
        remote: SocketAddr,
    },
    /// The link has disconnected. While the peer is a member, the link reconnects as soon as there is a
    /// message to send.
    Down {
        /// The peer.
        peer: NodeId,
        /// The reason why the link disconnected.
        cause: Cause,
    },
    /// Queued messages were not delivered, or their delivery could not be confirmed.
    Dropped {
        /// The destination of the messages.
        peer: NodeId,
        /// The lane of the messages.
        lane: Lane,
        /// The number of messages.
        count: u64,
        /// The total size of the messages, in bytes.
        bytes: u64,
        /// The reason why delivery failed or could not be confirmed.
        cause: Cause,
    },
    /// A connection was refused, either by the peer or by this node.
    Refused {
        /// The ID that the peer presented.
        peer: NodeId,
        /// The peer's address.
        remote: SocketAddr,
        /// The reason why the connection was refused.
        why: Refusal,
    },
    /// A peer reports that this node has left or was forced to leave. Other members ignore this node.
    Removed {
        /// The reporting peer.
        by: NodeId,
    },
}

/// A diagnostic event for an acknowledged probe; see
/// [`Cluster::subscribe_pings`](crate::Cluster::subscribe_pings).
///
/// Only direct acks within [`Config::probe_timeout`](crate::Config::probe_timeout) are reported. Late acks,
/// relayed acks and acks over a stream are omitted, because they do not measure the direct path.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub struct Pinged {
    /// The current record of the member.
    pub member: Arc<Member>,
    /// The round-trip time.
    pub rtt: Duration,
    /// The payload of the ack, at most 512 bytes. Empty unless the member has set an ack payload, as
    /// HashiCorp memberlist allows.
    pub payload: Bytes,
}

/// Notifies an actor that this node is about to leave; see
/// [`Cluster::before_leave`](crate::Cluster::before_leave). The node waits for the actor's response.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub struct BeforeLeave {
    /// The maximum time that the node waits for the actor's response, measured from when it sent this message.
    pub within: Duration,
    /// The time at which the node stops waiting. Use this if the message may have been delayed in a mailbox.
    pub deadline: std::time::Instant,
}

/// Untyped bytes from another node, for [`Cluster::serve_bytes`](crate::Cluster::serve_bytes). Prefer typed
/// messages and [`Cluster::serve`](crate::Cluster::serve).
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
#[non_exhaustive]
pub struct UserBytes {
    /// The originating node.
    pub from: Sender,
    /// The payload.
    pub bytes: Bytes,
    /// Whether the payload arrived over a stream.
    pub reliable: bool,
}

/// The sender of [`UserBytes`]. Typed handlers get the sender from [`Request`](crate::Request) instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A cluster member, identified by the name given in the message. For a direct message, this node also
    /// checks that the message came from that member's host. Without encryption, anyone who can send packets
    /// from that host can impersonate the member.
    Member(NodeId),
    /// A sender that is not in this node's member list, identified by the name given in the message. This
    /// occurs for broadcasts that other members have relayed to this node.
    Stranger(NodeId),
    /// A sender that is known only by its address.
    Address(SocketAddr),
}

impl Sender {
    /// Returns the identity of the sender, if known.
    #[inline]
    pub(crate) fn id(&self) -> Option<&NodeId> {
        match self {
            Self::Member(id) | Self::Stranger(id) => Some(id),
            Self::Address(_) => None,
        }
    }
}

/// Selects how a new subscriber learns about the existing members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replay {
    /// Start with one [`MemberEvent::Snapshot`] of the current membership.
    Snapshot,
    /// Start with a [`MemberEvent::Joined`] for each alive or suspect member. These initial events share one
    /// sequence number, taken from the last event before the subscription.
    Events,
    /// Receive only future events.
    None,
}
