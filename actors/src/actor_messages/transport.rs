//! Messages for the Transport actor.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use memberlist_protocol::membership::{Member, Name, NodeId, View};
use memberlist_protocol::sync::differences;
use memberlist_protocol::wire::Wire;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::key_rotation::{RotationCommand, RotationStatus};
use tokio::time::Instant;

use crate::public_types::message_type::MessageType;
use crate::public_types::upload::BodyPiece;
use crate::public_types::{AskError, JoinError};
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, Reply};
use tokio::sync::mpsc;

use super::{Addressed, Mailboxes};

/// The reason for a push/pull, an exchange of full states with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushPull {
    /// The periodic push/pull, which finds updates that gossip has missed.
    Periodic,
    /// A join.
    Join,
    /// A join that succeeds only if the peer belongs to the cluster of this node's previous instance.
    Rejoin,
    /// A push/pull shortly after a join, which finds the nodes that joined at the same time.
    FollowUp {
        /// Whether the peer supports a list of the records that this node already knows.
        lists: bool,
    },
    /// A reconnection to a missing member that answers again.
    Heal,
    /// Anti-entropy with a member whose membership digest differs from this node's.
    AntiEntropy,
    /// A periodic or anti-entropy push/pull in a large cluster, which exchanges only the differences.
    Differences,
}

impl PushPull {
    /// Returns [`Self::Differences`] if only differences are exchanged with `partner`, and `self` otherwise.
    pub(crate) fn or_differences(self, view: &View, partner: &Member, wire: Wire) -> Self {
        if differences::are_exchanged(view, partner, wire) { Self::Differences } else { self }
    }
}

/// The answer to a [`MemberCommand`], or an error message.
pub(crate) type Answer<T> = Result<T, String>;

/// A command for one member, sent as part of a cluster-wide operation such as a key rotation.
pub(crate) enum MemberCommand {
    /// Change keys, labels or encryption, and return the member's status.
    Rotation(RotationCommand, Reply<Answer<RotationStatus>>),
    /// Return the dead members that the peer lists but that are missing from this node's table.
    Dead(Reply<Answer<Vec<Arc<Member>>>>),
}

impl MemberCommand {
    /// Replies with an error because the command could not be sent.
    pub(crate) fn fail(self, why: &str) {
        match self {
            Self::Rotation(_, reply) => drop(reply.send(Err(why.into()))),
            Self::Dead(reply) => drop(reply.send(Err(why.into()))),
        }
    }
}

/// An upload to a peer, with the reply channel for its result.
pub(crate) struct OutboundUpload {
    pub(crate) to: NodeId,
    pub(crate) handler: HandlerName<'static>,
    pub(crate) of: MessageType,
    pub(crate) head: Bytes,
    pub(crate) pieces: mpsc::Receiver<BodyPiece>,
    pub(crate) reply: Reply<Result<Bytes, AskError>>,
}

messages! {
    /// A message to Transport.
    ToTransport => transport;

    /// From FailureDetector: ping over a stream, because datagram pings were not answered.
    "stream_ping" StreamPing { seq: u32, target: NodeId, addr: SocketAddr, deadline: Instant },
    /// From the handle: start the PeerLink of a new link.
    "link" Link { peer: NodeId },
    /// From the handle: send an upload to a peer.
    "upload" Upload(OutboundUpload),
    /// From NodeState: start a push/pull with a member.
    "push_pull" PushPull { addr: SocketAddr, why: PushPull },
    /// From NodeState: this node is rejoining as a new instance. Peers will briefly keep sending packets to
    /// this previous instance.
    "former_run" FormerRun(u64),
    /// From a cluster-wide operation: send a command to a member.
    "order" Command { member: Arc<Member>, command: MemberCommand },
    /// From a join or a reconnect: start a push/pull with the node at `addr`. If `whom` is given, the node
    /// must have that name.
    "join" Join { addr: SocketAddr, whom: Option<Name>, why: PushPull, reply: Reply<Result<NodeId, JoinError>> },
}

impl Item for ToTransport {}
