//! A link to a node of HashiCorp's memberlist, which has no links: each message goes over a stream
//! of its own, one after the other, and counts as delivered once it is written, since that wire has
//! no acknowledgements.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::hashicorp::body::Told;
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::stream::StreamKind;
use tokio::time::timeout;

use super::connection::IDLE;
use crate::network::Connection;
use crate::peer_link::LinkNode;
use crate::runtime::now;
use crate::send_queues::link::message::{MessageKind, OutboundMessage, assumed_welcome};
use crate::send_queues::link::peer_queue::Link;
use crate::streams::{FramedStream, StreamError, dial};

/// Sends messages to a peer, the first one over `connection`, until none has waited for a while.
/// `up` is set to the time at which that begins.
pub(super) async fn run(
    node: &LinkNode,
    link: &Arc<Link>,
    carrier: Carrier,
    (connection, addr): (Box<dyn Connection>, SocketAddr),
    up: &mut Option<Instant>,
) -> Result<(), StreamError> {
    let hello = link.hello(carrier, node);
    link.welcomed(node, &hello, &assumed_welcome(&hello, &node.config), addr, now())?;
    *up = Some(now());
    let mut connection = Some(connection);
    loop {
        link.purge(node, now());
        // An idle link gives its room to others.
        if timeout(IDLE, link.waits(carrier)).await.is_err() || link.is_ended() {
            return Err(StreamError::Unserved);
        }
        // The peer may have another address by now, or be gone.
        if node.present(&link.peer).is_none_or(|member| member.addr != addr) {
            return Err(StreamError::Unserved);
        }
        let connection = match connection.take() {
            Some(connection) => connection,
            None => dial(node, addr, node.config.tcp_timeout).await?,
        };
        let Some((lane, number, bytes)) = take(link, carrier) else { continue };
        let mut message = Vec::with_capacity(32 + bytes.len());
        Told { bytes: &bytes, old: false }.write(&mut message);
        let mut stream = FramedStream::new(node, connection);
        stream.open(StreamKind::User).await?;
        stream.write(&[&message]).await?;
        stream.end().await?;
        link.acknowledged(node, lane, number + 1, &[])?;
    }
}

/// The next message.
fn take(link: &Link, carrier: Carrier) -> Option<(Lane, u64, Bytes)> {
    let mut next = None;
    link.next(carrier, std::task::Waker::noop(), |lane, number, OutboundMessage { what, bytes, .. }| {
        let around = match what {
            // That wire has no address in front of a broadcast.
            MessageKind::Broadcast => codec::decode_address(bytes).map_or(0, |(_, used)| used),
            MessageKind::Tell(_) | MessageKind::Ask(..) => 0,
        };
        next = Some((lane, number, bytes.slice(around..)));
        false
    });
    next
}
