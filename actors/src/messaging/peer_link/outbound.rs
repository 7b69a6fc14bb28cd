//! Dials a link's connection, performs its handshake, and runs the connection until it ends.

use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::config::Config;
use memberlist_protocol::link::{Carrier, Hello, Limits};
use memberlist_protocol::wire::link::Frame;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, link as frames, native as codec};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::buffers::FrameLimits;
use super::sending::{MAX_WELCOME, SendingEnd};
use crate::context::streams::{FramedStream, StreamError, dial, report_failure};
use crate::messaging::peer_link::{LinkContext, hashicorp, large_messages, loopback, migration};
use crate::messaging::send_queues::ToLink;
use crate::messaging::send_queues::peer_queue::Link;
use crate::metrics::increment;
use crate::network::Connection;
use crate::public_types::LinkEvent;
use crate::runtime::{LogLine, log, logs, now};

/// Time after which a slow connection attempt stops counting towards the limit on concurrent dials. Another
/// attempt can then start.
const DIAL_PERMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// A guard that notifies PeerLink when the connection ends, for any reason.
struct ConnectionEndGuard {
    node: Rc<LinkContext>,
    link: Arc<Link>,
    carrier: Carrier,
    /// Set once the handshake has succeeded.
    established_at: Option<Instant>,
    /// Set once the peer's address is known.
    remote: Option<SocketAddr>,
}

impl Drop for ConnectionEndGuard {
    fn drop(&mut self) {
        self.link.record_connection_end(self.carrier);
        if self.established_at.is_some() {
            increment(&self.node.core.counters.links_down);
        }
        let ended = ToLink::Ended { carrier: self.carrier, up: self.established_at };
        let _ = self.link.inbox.push_unbounded(ended);
    }
}

/// Dials the peer and runs the connection until it ends.
pub(crate) async fn run(node: Rc<LinkContext>, link: Arc<Link>, carrier: Carrier) {
    let mut guard = ConnectionEndGuard {
        node: node.clone(),
        link: link.clone(),
        carrier,
        established_at: None,
        remote: None,
    };
    let Err(error) = connect_and_transfer(&node, &link, &mut guard).await else { return };

    report_failure(&node.local.core, &error);
    if guard.established_at.is_some() && matches!(error, StreamError::Timeout) {
        // The timeout has already delayed the next dial, so reset the backoff, which is what `Alive` does.
        let _ = link.inbox.push_unbounded(ToLink::Alive);
    }
    if let StreamError::Refused(refusal) = &error {
        report_refusal(&node, &link, guard.remote, refusal);
    }

    log!(
        node.core,
        LogLine::LinkLost,
        debug,
        peer = %logs::node(&link.peer),
        why = %logs::text(&error),
        "link connection failed or closed"
    );
}

fn report_refusal(node: &LinkContext, link: &Link, remote: Option<SocketAddr>, refusal: &Refusal) {
    let local_addr = node.core.view.borrow().local().addr;
    let remote = remote.unwrap_or(local_addr);

    if *refusal == Refusal::Removed {
        node.core.link_event(&LinkEvent::Removed { by: link.peer.clone() });
    }
    node.core.link_event(&LinkEvent::Refused { peer: link.peer.clone(), remote, why: refusal.clone() });
}

/// Establishes the connection, and sends messages until it ends. Records the peer's address and the time of the
/// handshake in `guard`. The link to this node itself and links to HashiCorp's memberlist have their own loops.
async fn connect_and_transfer(
    node: &Rc<LinkContext>,
    link: &Arc<Link>,
    guard: &mut ConnectionEndGuard,
) -> Result<(), StreamError> {
    let carrier = guard.carrier;
    let is_loopback = node.core.view.borrow().local().id == link.peer;
    if is_loopback {
        return loopback::run(node, link, carrier, &mut guard.established_at).await;
    }

    // This permit counts the connection towards `max_links` for as long as it is open.
    let _link_permit = node.capacity.outbound_permits.acquire().await.map_err(|_| StreamError::Unserved)?;
    // Limit the number of concurrent dials when many links start together. This permit is released after the
    // handshake, or earlier if the dial is slow.
    let mut dial_permit = Some(node.dial_permits.acquire().await.map_err(|_| StreamError::Unserved)?);

    let Some(member) = node.core.live_member(&link.peer) else { return Ok(()) };
    guard.remote = Some(member.addr);
    let connection = dial_peer(node, member.addr, &mut dial_permit).await?;
    let uses_hashicorp_wire = !node.core.config.wire.has_links();
    if uses_hashicorp_wire {
        drop(dial_permit);
        return hashicorp::run(node, link, carrier, connection, member.addr, &mut guard.established_at).await;
    }

    let mut stream = FramedStream::new(&node.local, connection);
    stream.open(StreamKind::Link).await?;
    if link.is_ended() {
        return Ok(());
    }

    // The handshake consists of the hello, the welcome and a reading of the peer's clock.
    let hello_sent_at = now();
    let hello = link.next_hello(carrier, &node.core);
    stream.write(&[&codec::encode_hello(&hello)]).await?;
    let response = codec::decode_welcome(&stream.read_response(MAX_WELCOME).await?)?;
    drop(dial_permit);
    let welcome = response.map_err(StreamError::Refused)?;

    let reading = read_clock(&mut stream).await?;
    let round_trip = None;
    link.update_clock(reading, now(), round_trip);

    let established_at = now();
    link.apply_welcome(&node.core, &hello, &welcome, member.addr, established_at)?;
    guard.established_at = Some(established_at);
    increment(&node.core.counters.links_up);

    let handshake_duration = established_at - hello_sent_at;
    transfer(node, link, &mut stream, member.addr, &hello, handshake_duration).await
}

/// Dials `addr`. Releases the `permit` if that takes long, because an unresponsive peer must not delay dials to other
/// peers.
async fn dial_peer(
    node: &LinkContext,
    addr: SocketAddr,
    permit: &mut Option<SemaphorePermit<'_>>,
) -> Result<Box<dyn Connection>, StreamError> {
    let mut attempt = pin!(dial(&node.local, addr, node.core.config.tcp_timeout));
    if let Ok(result) = timeout(DIAL_PERMIT_TIMEOUT, &mut attempt).await {
        return result;
    }

    *permit = None;
    attempt.await
}

/// Reads the reading of the peer's clock that follows its welcome.
async fn read_clock(stream: &mut FramedStream<'_>) -> Result<u64, StreamError> {
    let frame = stream.read_response(frames::MAX_AROUND).await?;
    match frames::read(&frame)? {
        Frame::Clock(reading) => Ok(reading),
        _ => Err(WireError::Kind.into()),
    }
}

/// Sends messages until the connection ends. `handshake_duration` is the time that the peer took to respond to `hello`.
async fn transfer(
    node: &LinkContext,
    link: &Arc<Link>,
    stream: &mut FramedStream<'_>,
    addr: SocketAddr,
    hello: &Hello,
    handshake_duration: Duration,
) -> Result<(), StreamError> {
    match hello.carrier {
        Carrier::Main => {
            let end = SendingEnd::new(node, link, addr, hello.answers, handshake_duration);
            // The sending end never needs the node's thread.
            migration::run(node, stream, end, frame_limits(&node.core.config), |_| ()).await
        }
        Carrier::Bulk => tokio::select! {
            biased;
            () = link.stalls.bulk_stalled() => Err(StreamError::Timeout),
            result = large_messages::send(stream, link) => {
                if result.is_ok() {
                    // An idle connection closes so soon that the backoff would grow as after a failure, so reset it.
                    let _ = link.inbox.push_unbounded(ToLink::Alive);
                }
                result
            }
        },
    }
}

/// Returns the limits for the frames that the sending end of a main connection reads.
fn frame_limits(config: &Config) -> FrameLimits {
    let usual_payload = Limits::of(config).over(Carrier::Main).max(MAX_SCHEMA);
    // The largest frame is a response, or an ack that lists the maximum number of refusals.
    let max_payload = config.max_message_size.max(MAX_WELCOME);
    FrameLimits { usual_len: usual_payload + frames::MAX_AROUND, max_len: max_payload + frames::MAX_AROUND }
}
