//! Messages for the BroadcastQueue actor.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use memberlist_protocol::gossip::ring::Segment;
use memberlist_protocol::membership::member::meta_len;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::message::UserBroadcast;
use memberlist_protocol::wire::relay::BroadcastId;

use crate::public_types::NotSent;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, Reply};
use crate::send_queues::delivery::QueuedBroadcast;

use super::{Addressed, Mailboxes};

messages! {
    /// A message to BroadcastQueue.
    ToQueue => queue;

    /// From NodeState: a member's latest alive message, to be gossiped. It replaces older updates about the
    /// same instance.
    "record" Record(Arc<Member>),
    /// From NodeState: any other update about a member, already encoded. It replaces older updates about the
    /// same instance.
    "written" Written(Box<(NodeId, Box<[u8]>)>),
    /// From the handle: a user broadcast.
    "broadcast" Broadcast(Box<BroadcastRequest>),
    /// From Delegates: another node's broadcast, to be forwarded.
    "forward" Forward(Box<UserBroadcast>),
    /// From Delegates: a broadcast that this node must relay to a segment of the ring. `is_new` is false for
    /// a duplicate.
    "relay" Relay { relayed: Box<(UserBroadcast, RelayHeader)>, is_new: bool },
    /// From Delegates: another node's broadcast that arrived over a stream.
    "adopt" Adopt(Box<UserBroadcast>),
    /// From Transport: all relays of one of this node's broadcasts have been acknowledged.
    "relayed" Relayed(Box<QueuedBroadcast>),
    /// From FailureDetector: datagrams to or from this member are not getting through.
    "stream_only" StreamOnly(Box<NodeId>),
    /// From Transport: a member has broadcasts that this node lacks.
    "missing" Missing(Box<(NodeId, Vec<BroadcastId>)>),
    /// From Transport: a member requests broadcasts that it lacks.
    "graft" Graft(Box<(Arc<Member>, Vec<BroadcastId>)>),
    /// From a leave: gossip at a faster rate, and reply when all of this node's broadcasts have been sent.
    "flush" Flush(Reply<()>),
    /// From the handle: send this leave message directly to random members. The reply is the number of
    /// recipients.
    "farewell" SendLeave(Box<(Bytes, Reply<usize>)>),
}

/// The relay header that accompanies a relayed broadcast.
#[derive(Clone, Copy)]
pub(crate) struct RelayHeader {
    /// The sequence number to acknowledge, or 0 if no acknowledgement is expected.
    pub(crate) seq: u32,
    pub(crate) segment: Segment,
    /// The source address of the relay, and the instance that encrypted it.
    pub(crate) sender: (SocketAddr, u64),
}

/// A request to queue a user broadcast.
pub(crate) struct BroadcastRequest {
    pub(crate) name: Option<Arc<str>>,
    pub(crate) replaces: Vec<String>,
    pub(crate) message: UserBroadcast,
    /// Whether the broadcast is small enough for gossip. Larger broadcasts are sent over streams.
    pub(crate) gossiped: bool,
    pub(crate) spread: Reply<Result<(), NotSent>>,
    /// A reference count that lets a leave wait until all of this node's broadcasts are sent.
    pub(crate) own: Arc<()>,
}

impl Item for ToQueue {
    fn weight(&self) -> usize {
        match self {
            Self::Record(member) => meta_len(&member.meta, &member.tags),
            Self::Written(update) => update.1.len(),
            Self::Forward(m) | Self::Adopt(m) => m.kind.len() + m.bytes.len(),
            Self::Relay { relayed, .. } => relayed.0.kind.len() + relayed.0.bytes.len(),
            Self::Missing(missing) => missing.1.len() * size_of::<BroadcastId>(),
            Self::Graft(graft) => graft.1.len() * size_of::<BroadcastId>(),
            _ => 0,
        }
    }
}
