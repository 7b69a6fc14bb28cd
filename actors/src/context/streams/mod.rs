//! Streams to and from peers: framing, limits, errors, and the fallback ping for members that do not answer
//! datagrams.
//!
//! [`FramedStream`] carries a stream's messages. Push/pull is implemented in [`transport`](crate::membership::transport),
//! and user messages in [`peer_link`](crate::messaging::peer_link). Each stream runs as a separate task, so a restart of
//! Transport does not interrupt it. Each phase of a stream has a timeout.

use std::io;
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
use crate::metrics::{DropReason, up};
use crate::network::Connection;
use crate::network::fault::TlsFaultKind;
use crate::runtime::{Core, LogLine, Subject, log};

/// Maximum size of a stream ping or its answer, in bytes.
pub(crate) const MAX_PING: usize = 2048;

/// Counts a failed stream in the metrics, labelled with the reason for the failure. TLS failures and
/// revocations are also logged.
pub(crate) fn count(core: &Core, failure: &StreamError) {
    match failure {
        StreamError::Timeout => core.counters.drop(DropReason::StreamTimeout),
        StreamError::Broken(_) => core.counters.drop(DropReason::StreamBroken),
        StreamError::Wire(error) => core.counters.drop(*error),
        StreamError::OtherWire => core.counters.drop(WireError::WireVersion),
        StreamError::Refused(_) => core.counters.drop(DropReason::StreamRefused),
        StreamError::Tls(fault) => {
            let (reason, line) = tls_reason(&fault.kind);
            core.counters.drop(reason);
            let (with, who) = (fault.with, Subject::Host(fault.with.ip()));
            let line = line.of(who.clone());
            if fault.kind == TlsFaultKind::Cut {
                log!(core, line, debug, %with, member = core.logs.member(&who), "stream closed: {fault}");
            } else {
                log!(core, line, warn, %with, member = core.logs.member(&who), "stream closed: {fault}");
            }
        }
        StreamError::Revoked(_) => {
            core.counters.drop(DropReason::StreamRevoked);
            log!(core, LogLine::StreamRevoked, info, "stream closed: {failure}");
        }
        StreamError::Unserved => {}
    }
}

/// Returns the metrics drop reason and the log line category for a TLS failure.
fn tls_reason(kind: &TlsFaultKind) -> (DropReason, LogLine) {
    match kind {
        TlsFaultKind::NoTls => (DropReason::NoTls, LogLine::NoTls),
        TlsFaultKind::Certificate(_) => (DropReason::TlsCertificate, LogLine::TlsCertificate),
        TlsFaultKind::Alert(_) => (DropReason::TlsAlert, LogLine::TlsAlert),
        TlsFaultKind::Cut => (DropReason::TlsCut, LogLine::TlsCut),
        TlsFaultKind::Broken(_) => (DropReason::TlsBroken, LogLine::TlsBroken),
    }
}

/// Dials a peer with a timeout.
pub(crate) async fn dial(
    local: &NodeLocal,
    addr: SocketAddr,
    limit: Duration,
) -> Result<Box<dyn Connection>, StreamError> {
    up(&local.core.counters.streams_dialled);
    FramedStream::within(limit, local.endpoint.dial(addr)).await
}

/// Pings a member over a stream, in case only datagrams are being lost.
pub(crate) async fn ping(
    local: &NodeLocal,
    _permit: &StreamPermit,
    seq: u32,
    target: NodeId,
    addr: SocketAddr,
    deadline: Instant,
) -> DialOutcome {
    let (taken, connected) = oneshot::channel();
    let dialing = local.endpoint.dial_and_report(addr, Box::new(move || _ = taken.send(())));
    let exchange = async {
        up(&local.core.counters.streams_dialled);
        let mut stream =
            FramedStream::new(local, FramedStream::within(local.core.config.tcp_timeout, dialing).await?);
        stream.open(StreamKind::Ping).await?;
        answers_ping(&mut stream, seq, target).await
    };
    // Notify FailureDetector as soon as the connection is established, before the answer arrives. A proxy
    // accepts connections even for a host that is down.
    let report = async {
        if connected.await.is_ok() && !local.packet_streams.borrow().is_proxied(addr) {
            local.shared.command(ToDetector::StreamConnected { seq });
        }
    };
    match tokio::join!(timeout_at(deadline, exchange), report).0 {
        Ok(Ok(true)) => DialOutcome::Answered,
        Ok(Err(failure)) => {
            if matches!(failure, StreamError::Tls(_)) {
                count(&local.core, &failure);
            }
            dial_outcome(&failure)
        }
        Ok(Ok(false)) | Err(_) => DialOutcome::Unanswered,
    }
}

/// Classifies the failure of a ping over a stream.
fn dial_outcome(failure: &StreamError) -> DialOutcome {
    use io::ErrorKind::{
        BrokenPipe, ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable,
    };
    match failure {
        StreamError::Broken(error) => match error.kind() {
            ConnectionRefused => DialOutcome::Refused,
            HostUnreachable | NetworkUnreachable => DialOutcome::HostUnreachable,
            ConnectionReset | BrokenPipe => DialOutcome::Closed,
            _ => DialOutcome::Unanswered,
        },
        StreamError::Wire(WireError::Truncated) => DialOutcome::Closed,
        StreamError::Tls(fault) if fault.kind == TlsFaultKind::Cut => DialOutcome::Closed,
        _ => DialOutcome::Unanswered,
    }
}

/// Sends a ping over a stream that was opened for pings. Returns true if the answer is the matching ack.
pub(crate) async fn answers_ping(
    stream: &mut FramedStream<'_>,
    seq: u32,
    target: NodeId,
) -> Result<bool, StreamError> {
    let (from, wire) = (stream.local.core.view.borrow().local().id.clone(), stream.local.core.config.wire);
    let ping = Message::Ping(Ping { seq, target, from });
    let bytes = wire.encoded(&ping, MAX_PING).map_err(|_| WireError::TooLong)?;
    stream.write(&[&bytes]).await?;
    let answer = wire.decode(&stream.answer(MAX_PING).await?)?;
    Ok(matches!(answer, Message::Ack(ack) if ack.seq == seq))
}
