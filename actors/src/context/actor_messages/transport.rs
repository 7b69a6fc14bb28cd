//! Messages for the Transport actor, which receives packets, and opens and accepts streams.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use memberlist_protocol::membership::{Member, Name, NodeId, View};
use memberlist_protocol::sync::differences;
use memberlist_protocol::wire::Wire;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::key_rotation::{RotationCommand, RotationStatus};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::public_types::message_type::MessageType;
use crate::public_types::upload::BodyPiece;
use crate::public_types::{AskError, JoinError};
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, ResponseSender};

use super::{Addressed, Mailboxes};

/// The reason for a push/pull, an exchange of full states with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushPull {
    /// The periodic push/pull, which finds updates that gossip has missed.
    Periodic,
    /// A push/pull with which this node joins a cluster.
    Join,
    /// A join after a restart. It succeeds only if the peer belongs to the cluster that this node was in
    /// before the restart.
    Rejoin,
    /// A push/pull shortly after a join, performed to discover other nodes that joined at the same time.
    FollowUp,
    /// A push/pull that restores contact with a member that was unreachable. The push/pull starts as soon as
    /// the member responds again.
    Heal,
    /// An anti-entropy push/pull with a member whose membership digest differs from this node's digest.
    AntiEntropy,
    /// A periodic or anti-entropy push/pull in which the two nodes exchange only the records that differ.
    /// Used in large clusters.
    Differences,
}

impl PushPull {
    /// Returns [`Self::Differences`] if a push/pull should exchange only the member records
    /// that differ. Otherwise, returns `self`.
    pub(crate) fn or_differences(self, view: &View, wire: Wire) -> Self {
        if differences::are_exchanged(view, wire) { Self::Differences } else { self }
    }
}

/// The error of a join, and whether it proves that no node runs at the seed.
#[derive(Clone, Debug)]
pub(crate) struct JoinFailure {
    pub(crate) error: JoinError,
    /// Whether the port is closed, or the name does not exist. A timeout or an ICMP error proves nothing, because a
    /// partition or a firewall causes the same errors.
    pub(crate) is_absent: bool,
}

impl From<JoinError> for JoinFailure {
    fn from(error: JoinError) -> Self {
        Self { error, is_absent: false }
    }
}

/// The response to a [`MemberCommand`], or an error message.
pub(crate) type Response<T> = Result<T, String>;

/// A command that is sent to one member as part of a cluster-wide operation, such as a key rotation.
pub(crate) enum MemberCommand {
    /// Changes the member's keys, cluster labels or encryption mode. The response is the member's resulting
    /// status.
    Rotation(RotationCommand, ResponseSender<Response<RotationStatus>>),
    /// Requests the member's list of dead members. The response contains only the dead members that are missing
    /// from this node's membership table.
    Dead(ResponseSender<Response<Vec<Arc<Member>>>>),
}

impl MemberCommand {
    /// Responds with an error because the command could not be sent.
    pub(crate) fn fail(self, reason: &str) {
        match self {
            Self::Rotation(_, responder) => {
                let _ = responder.send(Err(reason.into()));
            }
            Self::Dead(responder) => {
                let _ = responder.send(Err(reason.into()));
            }
        }
    }
}

/// An upload to a peer, with the response channel for its result.
pub(crate) struct OutboundUpload {
    pub(crate) to: NodeId,
    pub(crate) handler: HandlerName<'static>,
    /// The type of the message that accompanies the body.
    pub(crate) message_type: MessageType,
    /// That message, encoded.
    pub(crate) head: Bytes,
    /// The body, as the application writes it.
    pub(crate) pieces: mpsc::Receiver<BodyPiece>,
    pub(crate) responder: ResponseSender<Result<Bytes, AskError>>,
}

messages! {
    /// A message to Transport. The string before each variant is its name in traces and fail points.
    ToTransport => transport;

    /// Requests a ping over a stream, because the target did not respond to datagram pings. Sent by
    /// `FailureDetector`.
    "stream_ping" StreamPing { seq: u32, target: NodeId, addr: SocketAddr, deadline: Instant },
    /// Starts the `PeerLink` actor for a newly created link to `peer`. Sent by the `Cluster` handle.
    "link" Link { peer: NodeId },
    /// Starts an upload to a peer. Sent by a `Peer` handle.
    "upload" Upload(OutboundUpload),
    /// Starts a push/pull with the member at `addr`. Sent by `NodeState`.
    "push_pull" PushPull { addr: SocketAddr, purpose: PushPull },
    /// Reports this node's previous instance ID. Sent by `NodeState` after the node has rejoined as a new
    /// instance. `Transport` needs the ID because peers briefly keep addressing packets to the previous
    /// instance.
    "former_run" FormerRun(u64),
    /// Sends a command to one member as part of a cluster-wide operation, such as a key rotation.
    "order" Command { member: Arc<Member>, command: MemberCommand },
    /// Starts a push/pull with the node at `addr`, in order to join or reconnect to a cluster. `expected_name` is the
    /// name that the remote node is required to have, if any.
    "join" Join { addr: SocketAddr, expected_name: Option<Name>, purpose: PushPull, responder: ResponseSender<Result<NodeId, JoinFailure>> },
}

impl Item for ToTransport {}
