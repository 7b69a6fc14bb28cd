//! Links to nodes that run HashiCorp's memberlist.
//!
//! That protocol has neither links nor acknowledgements. Messages are sent sequentially, each over its own
//! stream, and are reported as delivered once they are written.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::hashicorp::body::Told;
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::stream::StreamKind;
use tokio::time::timeout;

use super::connection::IDLE_TIMEOUT;
use crate::context::streams::{FramedStream, StreamError, dial};
use crate::messaging::peer_link::LinkNode;
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage, assumed_welcome};
use crate::messaging::send_queues::peer_queue::Link;
use crate::network::Connection;
use crate::runtime::now;

/// Sends queued messages to a peer until the link is idle. The first message is sent over `connection`, and
/// each later message opens a new connection. Sets `up` to the time at which sending started.
pub(super) async fn run(
    node: &LinkNode,
    link: &Arc<Link>,
    carrier: Carrier,
    (connection, addr): (Box<dyn Connection>, SocketAddr),
    up: &mut Option<Instant>,
) -> Result<(), StreamError> {
    let hello = link.hello(carrier, &node.core);
    link.welcomed(&node.core, &hello, &assumed_welcome(&hello, &node.core.config), addr, now())?;
    *up = Some(now());
    let mut connection = Some(connection);
    loop {
        link.purge(&node.core, now());
        // Close an idle link, so that it no longer counts towards `max_links`.
        if timeout(IDLE_TIMEOUT, link.waits(carrier)).await.is_err() || link.is_ended() {
            return Err(StreamError::Unserved);
        }
        // The peer may have changed its address or left the cluster.
        if node.core.present(&link.peer).is_none_or(|member| member.addr != addr) {
            return Err(StreamError::Unserved);
        }
        let connection = match connection.take() {
            Some(connection) => connection,
            None => dial(&node.local, addr, node.core.config.tcp_timeout).await?,
        };
        let Some((lane, number, bytes)) = take(link, carrier) else { continue };
        let mut message = Vec::with_capacity(32 + bytes.len());
        Told { bytes: &bytes, old: false }.write(&mut message);
        let mut stream = FramedStream::new(&node.local, connection);
        stream.open(StreamKind::User).await?;
        stream.write(&[&message]).await?;
        stream.end().await?;
        link.acknowledged(&node.core, lane, number + 1, &[])?;
    }
}

/// Takes the next message from the link's queue.
fn take(link: &Link, carrier: Carrier) -> Option<(Lane, u64, Bytes)> {
    let mut next = None;
    link.next(carrier, std::task::Waker::noop(), |lane, number, OutboundMessage { what, bytes, .. }| {
        let around = match what {
            // HashiCorp's protocol has no address prefix on broadcasts.
            MessageKind::Broadcast => codec::decode_address(bytes).map_or(0, |(_, used)| used),
            MessageKind::Tell(_) | MessageKind::Ask(..) => 0,
        };
        next = Some((lane, number, bytes.to_bytes().slice(around..)));
        false
    });
    next
}
