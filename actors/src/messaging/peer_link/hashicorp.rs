//! Links to nodes that run HashiCorp's memberlist.
//!
//! That protocol has neither links nor acknowledgements. Messages are sent sequentially, each over its own
//! stream, and are reported as delivered once they are written.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::hashicorp::push_pull::UserMessage;
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::stream::StreamKind;
use tokio::time::timeout;

use super::connection::IDLE_TIMEOUT;
use crate::context::streams::{FramedStream, StreamError, dial};
use crate::messaging::peer_link::LinkContext;
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage, assumed_welcome};
use crate::messaging::send_queues::peer_queue::Link;
use crate::network::Connection;
use crate::runtime::now;

/// The capacity that is reserved for the header of a message, in bytes.
const HEADER_CAPACITY: usize = 32;

/// A message that has been taken from the link's queue.
struct NextMessage {
    lane: Lane,
    number: u64,
    payload: Bytes,
}

/// Sends queued messages to a peer until the link is idle. The first message is sent over `first_connection`, and
/// each later message opens a new connection. Sets `established_at` to the time at which sending started.
///
/// Returns [`StreamError::Unserved`] when it closes the link deliberately.
pub(super) async fn run(
    node: &LinkContext,
    link: &Arc<Link>,
    carrier: Carrier,
    first_connection: Box<dyn Connection>,
    addr: SocketAddr,
    established_at: &mut Option<Instant>,
) -> Result<(), StreamError> {
    // The protocol has no handshake, so the link proceeds as if the peer had accepted one.
    let hello = link.next_hello(carrier, &node.core);
    link.apply_welcome(&node.core, &hello, &assumed_welcome(&hello, &node.core.config), addr, now())?;
    *established_at = Some(now());

    let mut unused_connection = Some(first_connection);
    loop {
        link.purge(&node.core, now());

        // Close an idle link, so that it no longer counts towards `max_links`.
        let is_idle = timeout(IDLE_TIMEOUT, link.wait_for_message(carrier)).await.is_err();
        if is_idle || link.is_ended() {
            return Err(StreamError::Unserved);
        }
        // The peer may have changed its address or left the cluster.
        if node.core.live_member(&link.peer).is_none_or(|member| member.addr != addr) {
            return Err(StreamError::Unserved);
        }

        let connection = match unused_connection.take() {
            Some(connection) => connection,
            None => dial(&node.local, addr, node.core.config.tcp_timeout).await?,
        };
        let Some(message) = take_message(link, carrier) else { continue };
        let mut encoded = Vec::with_capacity(HEADER_CAPACITY + message.payload.len());
        UserMessage { bytes: &message.payload, old: false }.write(&mut encoded);

        let mut stream = FramedStream::new(&node.local, connection);
        stream.open(StreamKind::User).await?;
        stream.write(&[&encoded]).await?;
        stream.end().await?;

        // The peer sends no acknowledgement, so acknowledge the message on its behalf, without refusals.
        let next_number = message.number + 1;
        link.apply_ack(&node.core, message.lane, next_number, &[])?;
    }
}

fn take_message(link: &Link, carrier: Carrier) -> Option<NextMessage> {
    let mut next = None;
    link.write_queued(carrier, Waker::noop(), |lane, number, OutboundMessage { kind, bytes, .. }| {
        let prefix_len = match kind {
            // HashiCorp's protocol has no address prefix on broadcasts.
            MessageKind::Broadcast => codec::decode_address(bytes).map_or(0, |(_, len)| len),
            MessageKind::Tell(_) | MessageKind::Ask(..) => 0,
        };
        next = Some(NextMessage { lane, number, payload: bytes.to_bytes().slice(prefix_len..) });
        // Stop after one message.
        false
    });
    next
}
