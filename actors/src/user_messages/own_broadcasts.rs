//! This node's own broadcasts, on their way to BroadcastQueue.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use memberlist_protocol::wire::message::UserBroadcast;
use tokio::sync::oneshot;

use crate::actor_messages::{Broadcasting, ToQueue};
use crate::node_context::NodeShared;
use crate::public_types::message_type::MessageType;
use crate::public_types::{NotSent, SendError};
use crate::user_messages::broadcasts::{address, is_gossiped};
use crate::user_messages::requests::Outcome;

/// The most bytes that the name of a broadcast and the names that it replaces may take, each with one
/// byte more.
const MAX_NAMES: usize = 4096;

/// A broadcast of untyped bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Broadcast {
    /// The payload. Up to [`Config::gossiped_broadcast_size`](crate::Config::gossiped_broadcast_size) it goes in
    /// datagrams, from member to member; larger ones, and those that do not fit into a packet, go over a stream to each
    /// member, up to [`Config::max_message_size`](crate::Config::max_message_size).
    pub bytes: Bytes,
    /// A name: a broadcast replaces an older one of the same name that is still queued here. Together with `replaces`
    /// it has at most 4,096 bytes, one more for each name.
    pub name: Option<String>,
    /// The names of other queued broadcasts that this one replaces: memberlist's `Invalidates`.
    pub replaces: Vec<String>,
}

impl Broadcast {
    /// A broadcast without a name, which no other replaces.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), ..Self::default() }
    }
}

/// The result of a broadcast: ready when this node has sent it as often as it should, or will not send
/// it. Dropping this does not cancel the broadcast.
///
/// A broadcast that is relayed is done when the members that relay it have acknowledged it, or after a
/// second without their acks. One that goes over streams is done when each member has it or could not
/// be reached; the latter are counted as `undelivered`. One that goes by gossip waits while this node
/// sends nothing: with gossip and probes off, until other nodes contact it.
///
/// Over streams, members can refuse a broadcast. `Never` with `TooLarge`, `Undecodable` or `Busy` means
/// that at least one member has refused it, which the log names; the others may have it.
/// `Never(NoHandler)` means that no member has a handler for it. Refusals of datagrams are not
/// reported.
#[derive(Debug)]
pub struct Spread(pub(crate) Outcome);

impl Future for Spread {
    type Output = Result<(), NotSent>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

impl NodeShared {
    /// Queues a broadcast to all other members; see [`Cluster::broadcast_bytes`](crate::Cluster::broadcast_bytes).
    pub(crate) fn broadcast(&self, kind: &'static str, b: Broadcast) -> Result<Spread, SendError> {
        self.check_kind(kind)?;
        self.queue_broadcast(kind.into(), b)
    }

    /// Queues a broadcast with the fingerprint of its type, unless a member of an earlier release would drop it.
    pub(crate) fn broadcast_checked(&self, of: &MessageType, bytes: Bytes) -> Result<Spread, SendError> {
        match of.tagged_kind().filter(|_| self.all_have_version_4()) {
            Some(tagged) => self.queue_broadcast(tagged.to_owned().into(), Broadcast::new(bytes)),
            None => self.broadcast(of.kind(), Broadcast::new(bytes)),
        }
    }

    fn queue_broadcast(&self, kind: Cow<'static, str>, b: Broadcast) -> Result<Spread, SendError> {
        let origin = self.view().local().id.clone();
        let message = UserBroadcast { origin, id: self.number(), kind, bytes: b.bytes };
        let names = b.name.iter().chain(&b.replaces).map(|name| name.len() + 1).sum();
        if names > MAX_NAMES {
            return Err(SendError::TooLarge { len: names, max: MAX_NAMES });
        }
        // The address of the sender goes in front of it.
        let (len, max) = (message.bytes.len(), self.max_message().saturating_sub(address(&message).len()));
        if len > max {
            return Err(SendError::TooLarge { len, max });
        }
        let gossiped = is_gossiped(self, &message);
        let (spread, report) = oneshot::channel();
        let broadcasting = Broadcasting {
            name: b.name.map(Arc::from),
            replaces: b.replaces,
            message,
            gossiped,
            spread,
            own: self.broadcasts.clone(),
        };
        self.mailboxes.queue.command(ToQueue::Broadcast(Box::new(broadcasting)))?;
        Ok(Spread(Outcome::new(report, self)))
    }
}
