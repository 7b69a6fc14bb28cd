//! Sends messages to numbered handlers, in encoded form, or without the usual logs.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::link::{Carrier, Limits};

use crate::context::actor_messages::WhenAlone;
use crate::messaging::send_queues::WhenFull;
use crate::public_types::peer_message::{check_numbered, encode};
use crate::{AskError, BroadcastSent, Cluster, NodeId, Peer, PeerMessage, SendError, Sent, Stopped};

pub use crate::messaging::forwarder::{Destination, Forward, Forwarded, Waiting};
pub use crate::messaging::outcome::UnseenFailures;
pub use crate::messaging::peer::send_wait;
pub use crate::messaging::recipients::backlog;
pub use crate::public_types::link_observer::LinkObserver;

/// Returns a handle that sends to the member's handler with this `number`, always over the link. The number 0 selects
/// the handler of [`Cluster::serve`].
#[must_use]
pub fn at_handler(peer: &Peer, number: u64) -> Peer {
    peer.clone().into_numbered(number)
}

/// Returns the handle for a numbered handler of any node, including this node. The caller must check that `id` is a
/// member.
#[inline]
pub fn peer_at(cluster: &Cluster, id: NodeId, number: u64) -> Peer {
    Peer::new(id, cluster.node().messaging.clone()).into_numbered(number)
}

/// Returns a handle for one-way messages whose losses the caller repairs or reports, so that the node does not log
/// them.
pub fn unlogged(peer: Peer) -> Peer {
    peer.into_unlogged()
}

/// Works like [`Peer::ask`], for a caller that has already read the clock.
///
/// # Errors
/// Returns the same errors as [`Peer::ask`].
#[inline]
pub async fn ask_until<M: PeerMessage>(
    peer: &Peer,
    msg: &M,
    deadline: tokio::time::Instant,
) -> Result<M::Result, AskError> {
    let response = peer.begin_ask(msg, deadline).map_err(AskError::Send)?;
    peer.response::<M>(response, deadline).await
}

/// Works like [`Peer::send`], for `bytes` that are an encoded `M`. The caller can thus encode once for several peers.
///
/// # Errors
/// Returns the same errors as [`Peer::send`].
pub fn send_encoded<M: PeerMessage>(peer: &Peer, bytes: Bytes) -> Result<Sent, SendError> {
    peer.queue::<M>(bytes)
}

/// Works like [`Peer::upload`], for the upload handler with this `number`.
///
/// # Errors
/// Returns the same errors as [`Peer::upload`].
pub async fn upload_at<M: PeerMessage>(
    peer: &Peer,
    number: u64,
    head: &M,
    body: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Result<M::Result, AskError> {
    check_numbered::<M>();
    peer.upload_to(number, head, body).await
}

/// Returns the smaller of this node's and the peer's `max_ordered_size`, or the former until the latter is known. A
/// larger message uses a separate connection, and later messages may overtake it if the handle is [`unlogged`].
pub fn max_ordered(peer: &Peer) -> usize {
    // The main connection of a link carries the ordered messages.
    let local_max = Limits::of(&peer.node.core.config).over(Carrier::Main);
    let peer_limits = peer.node.links.get(peer.id()).and_then(|link| link.limits());
    let Some(peer_limits) = peer_limits else { return local_max };
    let peer_max = peer_limits.over(Carrier::Main);
    local_max.min(peer_max)
}

/// Returns a `Recipient` whose messages are passed to `target`.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn recipient<M: PeerMessage<Result: Send>>(
    cluster: &Cluster,
    target: impl Forward<M>,
) -> Result<actix::Recipient<M>, Stopped> {
    let node = cluster.node();
    node.messaging.forwarders.recipient(&node.shared, target)
}

/// Queues the messages in the `Recipient`s of a registered `name`, which must precede a direct call of this `kind`.
pub fn forward_earlier(cluster: &Cluster, name: &str, kind: &'static str) {
    cluster.node().messaging.forwarders.forward_earlier(kind, || Destination::Name(name.into()));
}

/// Returns a handle whose messages overflow without a limit if the queue is full.
pub fn overflowing(peer: Peer) -> Peer {
    peer.into_overflowing(WhenFull::AlwaysOverflow)
}

/// Works like [`Peer::ask`], but queues the request during this call.
pub fn request<M: PeerMessage>(
    peer: &Peer,
    msg: &M,
    timeout: Duration,
) -> impl Future<Output = Result<M::Result, AskError>> + Send + use<M> {
    peer.request::<M>(encode(msg), timeout)
}

/// Broadcasts a message like [`Cluster::broadcast`], but does not hold it for the node's first peer.
///
/// # Errors
/// Returns the same errors as [`Cluster::broadcast`].
pub fn broadcast_now<M: PeerMessage>(cluster: &Cluster, msg: &M) -> Result<BroadcastSent, SendError> {
    cluster.node().messaging.broadcast_message(msg, WhenAlone::Discard, WhenFull::Overflow)
}

/// Sets the observer of the node's links, unless the node already has one.
pub fn observe_links(cluster: &Cluster, observer: Box<dyn LinkObserver>) {
    let _ = cluster.node().core.link_observer.set(observer);
}
