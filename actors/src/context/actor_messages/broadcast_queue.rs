//! Messages for the BroadcastQueue actor, which spreads membership updates and the application's broadcasts.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use memberlist_protocol::gossip::ring::Segment;
use memberlist_protocol::membership::member::meta_len;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::UserBroadcast;
use memberlist_protocol::wire::relay::BroadcastId;

use crate::context::queued_broadcast::QueuedBroadcast;
use crate::public_types::NotSent;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, ResponseSender};

use super::{Addressed, Mailboxes};

messages! {
    /// A message to BroadcastQueue. The string before each variant is its name in traces and fail points.
    ToQueue => queue;

    /// Queues a member's latest alive message for gossip, replacing any queued update about the same instance
    /// of that member. Sent by `NodeState`.
    "record" Record(Arc<Member>),
    /// Queues an encoded membership update other than an alive message, replacing any queued update about the
    /// same instance of the member. Sent by `NodeState`.
    "written" Written(Box<(NodeId, Box<[u8]>)>),
    /// Queues a broadcast from the application. Sent by the `Cluster` handle.
    "broadcast" Broadcast(Box<BroadcastRequest>),
    /// Asks the queue to forward a broadcast that originated on another node. Sent by `Delegates`.
    "forward" Forward(Box<UserBroadcast>),
    /// Asks the queue to relay a broadcast to the next group of members. Broadcasts are relayed along a ring
    /// of all members, and the relay header specifies the segment of the ring that this node must cover.
    /// `is_new` is false if this node has received the broadcast before. Sent by `Delegates`.
    "relay" Relay { relayed: Box<(UserBroadcast, RelayHeader)>, is_new: bool },
    /// Asks the queue to spread a broadcast that this node received from another node over a stream. Sent by
    /// `Delegates`.
    "adopt" Adopt(Box<UserBroadcast>),
    /// Reports that peers have acknowledged every relay message for a broadcast that originated on this node.
    /// Sent by `Transport`.
    "relayed" Relayed(Box<QueuedBroadcast>),
    /// Reports that datagrams to or from the given member are not getting through. Sent by `FailureDetector`.
    "stream_only" StreamOnly(Box<NodeId>),
    /// Reports that a member has broadcasts that this node has not received. Sent by `Transport`.
    "missing" Missing(Box<(NodeId, Vec<BroadcastId>)>),
    /// Reports that a member has missed the listed broadcasts and is requesting them from this node. Sent by
    /// `Transport`.
    "graft" Graft(Box<(Arc<Member>, Vec<BroadcastId>)>),
    /// Asks the queue to gossip at a faster rate, and to respond once all of this node's broadcasts have been
    /// sent. Sent while the node is leaving the cluster.
    "flush" Flush(ResponseSender<()>),
    /// Asks the queue to send the given leave message directly to randomly chosen members, and to respond with
    /// the number of recipients. Sent by the `Cluster` handle.
    "farewell" SendLeave(Box<(Bytes, ResponseSender<usize>)>),
}

/// The relay header that accompanies a relayed broadcast.
#[derive(Clone, Copy)]
pub(crate) struct RelayHeader {
    /// The sequence number that the recipient of the relayed broadcast must acknowledge, or 0 if no
    /// acknowledgement is expected.
    pub(crate) seq: u32,
    pub(crate) segment: Segment,
    /// The source address of the relayed packet, and the ID of the node instance that encrypted the packet.
    pub(crate) sender: (SocketAddr, u64),
}

/// The handling of a broadcast if the node knows no other member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenAlone {
    /// The broadcast is sent when the node has a peer.
    Hold,
    /// The broadcast is discarded, because a joining node receives the full state instead.
    Discard,
}

/// A guard that returns memory to its budget when it is dropped.
pub(crate) type Reservation = Box<dyn Send + Sync>;

/// A request to queue a user broadcast.
pub(crate) struct BroadcastRequest {
    /// The name by which a later broadcast can replace this one.
    pub(crate) name: Option<Arc<str>>,
    /// The names of the queued broadcasts that this broadcast replaces.
    pub(crate) replaces: Vec<String>,
    pub(crate) message: UserBroadcast,
    /// Whether the broadcast is small enough for gossip. Larger broadcasts are sent over streams.
    pub(crate) gossiped: bool,
    /// The memory of a large broadcast, unless it has no limit.
    pub(crate) reserved: Option<Reservation>,
    pub(crate) when_alone: WhenAlone,
    /// Tells the caller whether the broadcast has spread.
    pub(crate) responder: ResponseSender<Result<(), NotSent>>,
    /// A reference-counted token that is held until the broadcast has been sent. A leaving node checks the
    /// token's reference count to find out whether any of its own broadcasts are still unsent.
    pub(crate) unsent_token: Arc<()>,
}

impl Item for ToQueue {
    fn weight(&self) -> usize {
        match self {
            Self::Record(member) => meta_len(&member.meta, &member.tags),
            Self::Written(update) => {
                let (_, encoded) = &**update;
                encoded.len()
            }
            Self::Forward(broadcast) | Self::Adopt(broadcast) => broadcast.kind.len() + broadcast.bytes.len(),
            Self::Relay { relayed, .. } => {
                let (broadcast, _) = &**relayed;
                broadcast.kind.len() + broadcast.bytes.len()
            }
            Self::Missing(announcement) => {
                let (_, ids) = &**announcement;
                ids.len() * size_of::<BroadcastId>()
            }
            Self::Graft(request) => {
                let (_, ids) = &**request;
                ids.len() * size_of::<BroadcastId>()
            }
            _ => 0,
        }
    }
}
