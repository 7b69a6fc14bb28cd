//! The handshake of a packet stream, which is a TCP connection that carries packets and reveals a peer's crash.
//!
//! Each side sends one greeting, which identifies that node. The dialler's greeting also has the source address of
//! its connection. The accepting node compares that address with the one that it sees, to detect a proxy.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::canonical;
use memberlist_protocol::wire::packet_stream::Greeting;
use memberlist_protocol::wire::stream::StreamKind;
use tokio::sync::oneshot;

use crate::context::packet_streams::{PacketStream, Purpose, Remote};
use crate::context::streams::limits::{StreamPermit, StreamUse};
use crate::context::streams::{FramedStream, MAX_PING, StreamError};
use crate::membership::transport::TransportContext;
use crate::metrics::{DropReason, increment};
use crate::runtime::{LogLine, log};

/// Timeout for connecting, in probe intervals. It is short because TCP retries less and less often, so that a
/// new attempt succeeds sooner after an outage.
const CONNECT_INTERVALS: u32 = 2;

/// The timeout for connecting is at least `tcp_timeout` divided by this number. That leaves time for a TLS handshake,
/// which must not fail merely because probes are frequent.
const MIN_CONNECT_TIMEOUT_DIVISOR: u32 = 5;

fn connect_timeout(config: &Config) -> Duration {
    let min_timeout = config.tcp_timeout / MIN_CONNECT_TIMEOUT_DIVISOR;
    (CONNECT_INTERVALS * config.suspicion_base()).max(min_timeout)
}

fn own_greeting(node: &TransportContext) -> Greeting {
    let view = node.core.view.borrow();
    let lacks_udp = node.local.packet_streams.borrow().lacks_udp();
    Greeting::new(view.local().id.clone(), view.local().addr, lacks_udp)
}

/// Connects `stream` to its address, and exchanges greetings.
pub(super) async fn dial<'a>(
    node: &'a Rc<TransportContext>,
    stream: &PacketStream,
) -> Result<FramedStream<'a>, StreamError> {
    // The network reports the connection's source address through a callback. The greeting needs that address.
    let (source_sender, mut source_receiver) = oneshot::channel();
    let report_source = Box::new(move |source_addr| {
        let _ = source_sender.send(source_addr);
    });
    let dialling = node.local.endpoint.dial_and_report_source(stream.addr, report_source);
    increment(&node.core.counters.streams_dialled);

    let socket = FramedStream::within(connect_timeout(&node.core.config), dialling).await?;
    let mut connection = FramedStream::new(&node.local, socket);
    // A packet stream begins like a ping stream. The greeting distinguishes the two.
    connection.open(StreamKind::Ping).await?;

    let mut greeting = own_greeting(node);
    greeting.is_watch = stream.purpose == Purpose::Watch;
    greeting.source = source_receiver.try_recv().ok().map(canonical);
    connection.write(&[&greeting.encode()]).await?;

    let response = Greeting::decode(&connection.read_response(MAX_PING).await?)?;
    stream.set_remote(Remote { id: response.from, is_proxied: response.is_proxied }, response.lacks_udp);
    Ok(connection)
}

/// Responds to the dialler's greeting, and adds the stream to the table. Returns `None` if this node already
/// serves too many packet streams.
pub(super) async fn accept(
    node: &TransportContext,
    permit: &StreamPermit,
    connection: &mut FramedStream<'_>,
    greeting: &[u8],
    from: SocketAddr,
) -> Result<Option<Rc<PacketStream>>, StreamError> {
    let greeting = Greeting::decode(greeting)?;
    // This waits while a test has injected a fault for the peer.
    connection.await_faults(from, greeting.addr).await?;

    let has_room = permit.promote(StreamUse::Packets);
    if !has_room {
        node.core.counters.count_drop(DropReason::TooManyPacketStreams);
        log!(node.core, LogLine::TooManyStreams, warn, %from, "stream refused: too many packet streams are open");
        return Ok(None);
    }

    let is_proxied = greeting.passed_a_proxy(from);
    let mut response = own_greeting(node);
    response.is_proxied = is_proxied;
    connection.write(&[&response.encode()]).await?;

    // Without encryption, only the source address identifies the dialler. If it does not match, the packets
    // count as coming from that source, exactly as datagrams would.
    let is_verified =
        connection.key().is_some() || node.local_messaging.senders.is_source_of(greeting.addr, from.ip());
    let addr = if is_verified { greeting.addr } else { from };
    let lacks_udp = greeting.lacks_udp || !is_verified;

    let purpose = if greeting.is_watch { Purpose::Watch } else { Purpose::Packets };
    let stream = node.local.packet_streams.borrow_mut().accept(addr, purpose);
    stream.set_remote(Remote { id: greeting.from, is_proxied }, lacks_udp);
    Ok(Some(stream))
}
