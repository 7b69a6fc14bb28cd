//! The messages to Transport.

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
    /// A join on condition that the peer belongs to the cluster of this node's last instance.
    Rejoin,
    /// One of the push/pulls shortly after a join, which find others that joined at the same time.
    FollowUp {
        /// Whether the peer understands a list of what this node knows already.
        lists: bool,
    },
    /// A reconnect with a member that was missing, and answers again.
    Heal,
    /// Anti-entropy, with a member whose digest of the present members differs from this node's.
    AntiEntropy,
    /// The periodic push/pull or anti-entropy in a large cluster, where only the differences are exchanged.
    Differences,
}

impl PushPull {
    /// This reason, unless only the differences are exchanged with that member.
    pub(crate) fn or_differences(self, view: &View, partner: &Member, wire: Wire) -> Self {
        if differences::are_exchanged(view, partner, wire) { Self::Differences } else { self }
    }
}

/// The answer to a [`MemberCommand`], or the reason why there is none.
pub(crate) type Answer<T> = Result<T, String>;

/// A command to one member, as a part of a change of the whole cluster such as a key rotation.
pub(crate) enum MemberCommand {
    /// Change keys, labels or encryption, and return the member's status.
    Rotation(RotationCommand, Reply<Answer<RotationStatus>>),
    /// Return the dead members that the other node lists and this node's table does not.
    Dead(Reply<Answer<Vec<Arc<Member>>>>),
}

impl MemberCommand {
    /// Replies that the command was not sent.
    pub(crate) fn fail(self, why: &str) {
        match self {
            Self::Rotation(_, reply) => drop(reply.send(Err(why.into()))),
            Self::Dead(reply) => drop(reply.send(Err(why.into()))),
        }
    }
}

/// An upload to a peer, and the reply to its sender.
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

    /// From FailureDetector: ping over a stream, since no datagram was answered.
    "stream_ping" StreamPing { seq: u32, target: NodeId, addr: SocketAddr, deadline: Instant },
    /// From the handle: start the PeerLink of a new link.
    "link" Link { peer: NodeId },
    /// From the handle: send an upload to a peer.
    "upload" Upload(OutboundUpload),
    /// From NodeState: do a push/pull with a member.
    "push_pull" PushPull { addr: SocketAddr, why: PushPull },
    /// From NodeState: this node comes back as another instance. For a while others still send
    /// packets to the former one.
    "former_run" FormerRun(u64),
    /// From a change of the whole cluster: send a command to a member.
    "order" Command { member: Arc<Member>, command: MemberCommand },
    /// From a join or a reconnect: do a push/pull with the node at `addr`, on condition that it is
    /// `whom`, if given.
    "join" Join { addr: SocketAddr, whom: Option<Name>, why: PushPull, reply: Reply<Result<NodeId, JoinError>> },
}

impl Item for ToTransport {}
