//! Streams to and from peers: framing, limits, errors, and the fallback ping for members that do not respond to
//! datagrams.
//!
//! [`FramedStream`] carries a stream's messages. Push/pull is implemented in
//! [`transport`](crate::membership::transport), and user messages in [`peer_link`](crate::messaging::peer_link). Each
//! stream runs as a separate task, so a restart of Transport does not interrupt it. Each phase of a stream has a
//! timeout.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::detector::probe::DialOutcome;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::message::{Message, Ping};
use memberlist_protocol::wire::stream::StreamKind;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

mod error;
mod framed;
pub(crate) mod limits;
pub(crate) mod sources;

pub(crate) use error::StreamError;
pub(crate) use framed::{FramedStream, StreamCredentials};

use crate::context::NodeLocal;
use crate::context::actor_messages::ToDetector;
use crate::context::streams::limits::StreamPermit;
use crate::metrics::{DropReason, increment};
use crate::network::Connection;
use crate::network::fault::{TlsFault, TlsFaultKind};
use crate::runtime::{Core, LogLine, Subject, log};

/// Maximum size of a stream ping or its response, in bytes.
pub(crate) const MAX_PING: usize = 2048;

/// Counts a failed stream in the metrics, labelled with the reason for the failure. TLS failures and
/// revocations are also logged.
pub(crate) fn report_failure(core: &Core, failure: &StreamError) {
    match failure {
        StreamError::Timeout => core.counters.count_drop(DropReason::StreamTimeout),
        StreamError::Broken(_) => core.counters.count_drop(DropReason::StreamBroken),
        StreamError::Wire(error) => core.counters.count_drop(*error),
        StreamError::OtherWire => core.counters.count_drop(WireError::WireVersion),
        StreamError::Refused(_) => core.counters.count_drop(DropReason::StreamRefused),
        StreamError::Tls(fault) => report_tls_fault(core, fault),
        StreamError::Revoked(_) => {
            core.counters.count_drop(DropReason::StreamRevoked);
            log!(core, LogLine::StreamRevoked, info, "stream closed: {failure}");
        }
        StreamError::Unserved => {}
    }
}

fn report_tls_fault(core: &Core, fault: &TlsFault) {
    let (reason, line) = match fault.kind {
        TlsFaultKind::NoTls => (DropReason::NoTls, LogLine::NoTls),
        TlsFaultKind::Certificate(_) => (DropReason::TlsCertificate, LogLine::TlsCertificate),
        TlsFaultKind::Alert(_) => (DropReason::TlsAlert, LogLine::TlsAlert),
        TlsFaultKind::Truncated => (DropReason::TlsCut, LogLine::TlsCut),
        TlsFaultKind::Broken(_) => (DropReason::TlsBroken, LogLine::TlsBroken),
    };
    core.counters.count_drop(reason);

    let peer_addr = fault.peer;
    let host = Subject::Host(peer_addr.ip());
    let line = line.of(host.clone());
    // A truncated stream only means that the peer has closed the connection abruptly, so it causes no warning.
    if fault.kind == TlsFaultKind::Truncated {
        log!(core, line, debug, with = %peer_addr, member = core.logs.member(&host), "stream closed: {fault}");
    } else {
        log!(core, line, warn, with = %peer_addr, member = core.logs.member(&host), "stream closed: {fault}");
    }
}

/// Dials a peer with a timeout.
pub(crate) async fn dial(
    local: &NodeLocal,
    addr: SocketAddr,
    timeout: Duration,
) -> Result<Box<dyn Connection>, StreamError> {
    increment(&local.core.counters.streams_dialled);
    FramedStream::within(timeout, local.endpoint.dial(addr)).await
}

/// Pings a member over a stream, in case only datagrams are being lost. FailureDetector is also notified as soon as the
/// connection is established. The permit only proves that the caller has counted the stream.
pub(crate) async fn ping(
    local: &NodeLocal,
    _permit: &StreamPermit,
    seq: u32,
    target: NodeId,
    addr: SocketAddr,
    deadline: Instant,
) -> DialOutcome {
    let (connected_sender, connected) = oneshot::channel();
    let on_connected = move || {
        let _ = connected_sender.send(());
    };
    let dialing = local.endpoint.dial_and_report(addr, Box::new(on_connected));

    let exchange = async {
        increment(&local.core.counters.streams_dialled);
        let connection = FramedStream::within(local.core.config.tcp_timeout, dialing).await?;
        let mut stream = FramedStream::new(local, connection);
        stream.open(StreamKind::Ping).await?;
        responds_to_ping(&mut stream, seq, target).await
    };

    // A connection through a proxy proves nothing, because a proxy accepts connections even for a host that is down.
    let report_connection = async {
        let is_connected = connected.await.is_ok();
        if is_connected && !local.packet_streams.borrow().is_proxied(addr) {
            local.shared.command(ToDetector::StreamConnected { seq });
        }
    };

    let (timed_result, ()) = tokio::join!(timeout_at(deadline, exchange), report_connection);
    let Ok(ping_result) = timed_result else { return DialOutcome::Unanswered };
    match ping_result {
        Ok(true) => DialOutcome::Answered,
        // The peer has responded, but not with the matching ack.
        Ok(false) => DialOutcome::Unanswered,
        Err(failure) => {
            if let StreamError::Tls(fault) = &failure {
                report_tls_fault(&local.core, fault);
            }
            dial_outcome(&failure)
        }
    }
}

/// Classifies the failure of a ping over a stream.
fn dial_outcome(failure: &StreamError) -> DialOutcome {
    match failure {
        StreamError::Broken(error) => match error.kind() {
            ErrorKind::ConnectionRefused => DialOutcome::Refused,
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => DialOutcome::HostUnreachable,
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => DialOutcome::Closed,
            _ => DialOutcome::Unanswered,
        },
        StreamError::Wire(WireError::Truncated) => DialOutcome::Closed,
        StreamError::Tls(fault) if fault.kind == TlsFaultKind::Truncated => DialOutcome::Closed,
        _ => DialOutcome::Unanswered,
    }
}

/// Sends a ping over a stream that was opened for pings. Returns true if the response is the matching ack.
pub(crate) async fn responds_to_ping(
    stream: &mut FramedStream<'_>,
    seq: u32,
    target: NodeId,
) -> Result<bool, StreamError> {
    let wire = stream.local.core.config.wire;
    let from = stream.local.core.view.borrow().local().id.clone();
    let ping = Message::Ping(Ping { seq, target, from });
    let bytes = wire.encoded(&ping, MAX_PING).map_err(|_| WireError::TooLong)?;
    stream.write(&[&bytes]).await?;

    let frame = stream.read_response(MAX_PING).await?;
    let response = wire.decode(&frame)?;
    Ok(matches!(response, Message::Ack(ack) if ack.seq == seq))
}
