//! The messages to BroadcastQueue.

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

    /// From NodeState: a member's last alive message, to be gossiped. It replaces older updates
    /// about that instance.
    "record" Record(Arc<Member>),
    /// From NodeState: another update about an instance of a member, encoded. It replaces older
    /// ones too.
    "written" Written(Box<(NodeId, Box<[u8]>)>),
    /// From the handle: a user's broadcast.
    "broadcast" Broadcast(Box<Broadcasting>),
    /// From Delegates: another node's broadcast, to be passed on.
    "forward" Forward(Box<UserBroadcast>),
    /// From Delegates: a relayed broadcast, which this node has to relay to a segment of the ring.
    /// `is_new`: the node has not received it before.
    "relay" Relay { relayed: Box<(UserBroadcast, Handover)>, is_new: bool },
    /// From Delegates: another node's broadcast, which has come over a stream.
    "adopt" Adopt(Box<UserBroadcast>),
    /// From Transport: all relays of a broadcast of this node are acknowledged.
    "relayed" Relayed(Box<QueuedBroadcast>),
    /// From FailureDetector: no datagram gets through to this member, or back.
    "stream_only" StreamOnly(Box<NodeId>),
    /// From Transport: a member has broadcasts that this node lacks.
    "missing" Missing(Box<(NodeId, Vec<BroadcastId>)>),
    /// From Transport: a member lacks broadcasts.
    "graft" Graft(Box<(Arc<Member>, Vec<BroadcastId>)>),
    /// From a leave: gossip without long pauses, and reply when no broadcast of this node itself
    /// waits any more.
    "flush" Flush(Reply<()>),
    /// From the handle: send this leave message at once, to as many members as the retransmit limit
    /// allows. The reply is their number.
    "farewell" SendLeave(Box<(Bytes, Reply<usize>)>),
}

/// The header of a relay, which comes with its broadcast.
#[derive(Clone, Copy)]
pub(crate) struct Handover {
    /// The number to be acknowledged, or 0.
    pub(crate) seq: u32,
    pub(crate) segment: Segment,
    /// The address that the relay came from, and the run that has encrypted it.
    pub(crate) sender: (SocketAddr, u64),
}

/// A user's broadcast on its way to the queue.
pub(crate) struct Broadcasting {
    pub(crate) name: Option<Arc<str>>,
    pub(crate) replaces: Vec<String>,
    pub(crate) message: UserBroadcast,
    /// Whether it is short enough for gossip. Longer ones go over streams.
    pub(crate) gossiped: bool,
    pub(crate) spread: Reply<Result<(), NotSent>>,
    /// A reference that a leave counts, to wait until no broadcast of this node is left.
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
