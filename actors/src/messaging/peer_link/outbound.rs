//! Dials a link's connection, and learns which messages the peer has received.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::link::{Carrier, Hello, Limits};
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::link::ClockFrame;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, link as frames, native as codec};

use tokio::time::timeout;

use super::sending::{MAX_WELCOME, SendingEnd};
use crate::context::streams::{FramedStream, StreamError, count, dial};
use crate::messaging::peer_link::{LinkNode, hashicorp, large_messages, lending, loopback};
use crate::messaging::send_queues::ToLink;
use crate::messaging::send_queues::peer_queue::Link;
use crate::messaging::send_queues::types::SentTypes;
use crate::metrics::up;
use crate::public_types::LinkEvent;
use crate::runtime::{LogLine, log, logs, now};

/// Time after which a slow connection attempt stops counting towards the limit on concurrent dials. Another
/// attempt can then start.
const DIAL_PERMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// A guard that notifies PeerLink when the connection ends, for any reason.
struct ConnectionEndGuard {
    node: Rc<LinkNode>,
    link: Arc<Link>,
    carrier: Carrier,
    up: Option<Instant>,
    remote: Option<SocketAddr>,
}

impl Drop for ConnectionEndGuard {
    fn drop(&mut self) {
        self.link.down(self.carrier);
        if self.up.is_some() {
            up(&self.node.core.counters.links_down);
        }
        let _ = self.link.inbox.push_unbounded(ToLink::Ended { carrier: self.carrier, up: self.up });
    }
}

/// Dials the peer and runs the connection until it ends.
pub(crate) async fn run(node: Rc<LinkNode>, link: Arc<Link>, carrier: Carrier) {
    let mut ending =
        ConnectionEndGuard { node: node.clone(), link: link.clone(), carrier, up: None, remote: None };
    let Err(failure) = connected(&node, &link, &mut ending).await else { return };
    count(&node.local.core, &failure);
    if ending.up.is_some() && matches!(failure, StreamError::Timeout) {
        // The timeout has already delayed the next dial, so reset the backoff.
        let _ = link.inbox.push_unbounded(ToLink::Alive);
    }
    if let StreamError::Refused(why) = &failure {
        let remote = ending.remote.unwrap_or(node.core.view.borrow().local().addr);
        let (peer, why) = (link.peer.clone(), why.clone());
        if why == Refusal::Removed {
            node.core.link_event(&LinkEvent::Removed { by: peer.clone() });
        }
        node.core.link_event(&LinkEvent::Refused { peer, remote, why });
    }
    let (peer, why) = (logs::node(&link.peer), logs::text(&failure));
    log!(node.core, LogLine::LinkLost, debug, %peer, %why, "link connection failed or closed");
}

async fn connected(
    node: &Rc<LinkNode>,
    link: &Arc<Link>,
    ending: &mut ConnectionEndGuard,
) -> Result<(), StreamError> {
    let carrier = ending.carrier;
    if node.core.view.borrow().local().id == link.peer {
        return loopback::run(node, link, carrier, &mut ending.up).await;
    }

    let _room = node.capacity.room.acquire().await.map_err(|_| StreamError::Unserved)?;
    // Limit the number of concurrent dials when many links start together.
    let mut turn = Some(node.dials.acquire().await.map_err(|_| StreamError::Unserved)?);
    let Some(member) = node.core.present(&link.peer) else { return Ok(()) };
    ending.remote = Some(member.addr);
    let mut dialling = std::pin::pin!(dial(&node.local, member.addr, node.core.config.tcp_timeout));
    let channel = match timeout(DIAL_PERMIT_TIMEOUT, &mut dialling).await {
        Ok(channel) => channel?,
        Err(_) => {
            // An unresponsive peer must not delay dials to other peers.
            turn = None;
            dialling.await?
        }
    };
    if !node.core.config.wire.has_links() {
        drop(turn);
        return hashicorp::run(node, link, carrier, (channel, member.addr), &mut ending.up).await;
    }

    let mut stream = FramedStream::new(&node.local, channel);
    stream.open(StreamKind::Link).await?;
    if link.is_ended() {
        return Ok(());
    }
    let began = now();
    let hello = link.hello(carrier, &node.core);
    stream.write(&[&codec::encode_hello(&hello)]).await?;
    let welcome = codec::decode_welcome(&stream.answer(MAX_WELCOME).await?)?;
    drop(turn);
    let welcome = welcome.map_err(StreamError::Refused)?;
    if node.core.exchanges_clocks(&member) {
        let reading = read_clock(&mut stream).await?;
        link.update_clock(reading, now(), None);
    }
    let at = now();
    link.welcomed(&node.core, &hello, &welcome, member.addr, at)?;
    ending.up = Some(at);
    up(&node.core.counters.links_up);

    transfer(node, link, &mut stream, &member, &hello, at - began).await
}

async fn read_clock(stream: &mut FramedStream<'_>) -> Result<u64, StreamError> {
    let answer = stream.answer(frames::MAX_AROUND).await?;
    match ClockFrame::read(&answer).transpose()? {
        Some(ClockFrame::Now(reading)) => Ok(reading),
        _ => Err(WireError::Kind.into()),
    }
}

/// Sends messages until the connection ends. `handshake` is the time that the peer took to respond to `hello`.
async fn transfer(
    node: &LinkNode,
    link: &Arc<Link>,
    stream: &mut FramedStream<'_>,
    member: &Member,
    hello: &Hello,
    handshake: Duration,
) -> Result<(), StreamError> {
    let types = SentTypes::new(node.core.config.wire.has_version_3(member.versions));
    let sends_traces = node.shared.both_have_version_4(member);
    match hello.carrier {
        Carrier::Main => {
            // The largest frame is an answer, or an ack that lists the maximum number of refusals.
            let max = node.core.config.max_message_size.max(MAX_WELCOME) + frames::MAX_AROUND;
            let long = Limits::of(&node.core.config).over(Carrier::Main).max(MAX_SCHEMA) + frames::MAX_AROUND;
            let end = SendingEnd::new(node, link, member.addr, hello.answers, types, sends_traces, handshake);
            lending::run(node, stream, end, (long, max), |_| ()).await
        }
        Carrier::Bulk => tokio::select! {
            biased;
            () = link.stalls.bulk_stalled() => Err(StreamError::Timeout),
            sent = large_messages::send(stream, link, types, sends_traces) => {
                if sent.is_ok() {
                    // An idle connection closes so soon that the backoff would grow as after a failure.
                    let _ = link.inbox.push_unbounded(ToLink::Alive);
                }
                sent
            }
        },
    }
}
