//! Streams to and from peers. [`FramedStream`] carries their messages: push/pull is in
//! [`exchange`](crate::transport::push_pull), users' messages are in [`link`](crate::send_queues::link), and pings of members that
//! do not answer datagrams are here. Each stream is a task of its own, so that a restart of Transport cuts none, and each
//! phase has a time limit.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::detector::probe::Dialled;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::message::{Message, Ping};
use memberlist_protocol::wire::stream::StreamKind;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

mod error;
mod framed;
pub(crate) mod limits;
mod link_service;
pub(crate) mod sources;

pub(crate) use error::StreamError;
pub(crate) use framed::{FramedStream, StreamCredentials};
pub(crate) use link_service::{LinkService, Serving};

use crate::actor_messages::ToDetector;
use crate::metrics::{DropReason, up};
use crate::network::Connection;
use crate::network::fault::TlsFaultKind;
use crate::node_context::NodeLocal;
use crate::runtime::{LogLine, Subject, log};
use crate::streams::limits::StreamPermit;

/// The largest ping over a stream, and the largest answer to one, in bytes.
pub(crate) const MAX_PING: usize = 2048;

/// Counts a failed stream by its reason, and logs it if TLS has ended it.
pub(crate) fn count(node: &Rc<NodeLocal>, failure: &StreamError) {
    match failure {
        StreamError::Timeout => node.counters.drop(DropReason::StreamTimeout),
        StreamError::Broken(_) => node.counters.drop(DropReason::StreamBroken),
        StreamError::Wire(error) => node.counters.drop(*error),
        StreamError::OtherWire => node.counters.drop(WireError::WireVersion),
        StreamError::Refused(_) => node.counters.drop(DropReason::StreamRefused),
        StreamError::Tls(fault) => {
            let (reason, line) = tls_reason(&fault.kind);
            node.counters.drop(reason);
            let (with, who) = (fault.with, Subject::Host(fault.with.ip()));
            let line = line.of(who.clone());
            if fault.kind == TlsFaultKind::Cut {
                log!(node, line, debug, %with, member = node.logs.member(&who), "a stream has ended: {fault}");
            } else {
                log!(node, line, warn, %with, member = node.logs.member(&who), "a stream has ended: {fault}");
            }
        }
        StreamError::Unserved => {}
    }
}

/// The drop reason and the kind of log line of a TLS failure.
fn tls_reason(kind: &TlsFaultKind) -> (DropReason, LogLine) {
    match kind {
        TlsFaultKind::NoTls => (DropReason::NoTls, LogLine::NoTls),
        TlsFaultKind::Certificate(_) => (DropReason::TlsCertificate, LogLine::TlsCertificate),
        TlsFaultKind::Alert(_) => (DropReason::TlsAlert, LogLine::TlsAlert),
        TlsFaultKind::Cut => (DropReason::TlsCut, LogLine::TlsCut),
        TlsFaultKind::Broken(_) => (DropReason::TlsBroken, LogLine::TlsBroken),
    }
}

/// Dials a peer within a time limit.
pub(crate) async fn dial(
    node: &Rc<NodeLocal>,
    addr: SocketAddr,
    limit: Duration,
) -> Result<Box<dyn Connection>, StreamError> {
    up(&node.counters.streams_dialled);
    FramedStream::within(limit, node.endpoint.dial(addr)).await
}

/// Pings a member over a stream, since perhaps only datagrams are lost.
pub(crate) async fn ping(
    node: &Rc<NodeLocal>,
    _permit: &StreamPermit,
    seq: u32,
    target: NodeId,
    addr: SocketAddr,
    deadline: Instant,
) -> Dialled {
    let (taken, connected) = oneshot::channel();
    let dialing = node.endpoint.dial_and_report(addr, Box::new(move || _ = taken.send(())));
    let exchange = async {
        up(&node.counters.streams_dialled);
        let mut stream =
            FramedStream::new(node, FramedStream::within(node.config.tcp_timeout, dialing).await?);
        stream.open(StreamKind::Ping).await?;
        answers_ping(&mut stream, seq, target).await
    };
    // FailureDetector learns of the connection before there is an answer.
    let report = async {
        if connected.await.is_ok() {
            node.command(ToDetector::StreamConnected { seq });
        }
    };
    match tokio::join!(timeout_at(deadline, exchange), report).0 {
        Ok(Ok(true)) => Dialled::Answered,
        Ok(Err(StreamError::Broken(error))) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Dialled::Refused
        }
        Ok(Err(failure @ StreamError::Tls(_))) => {
            count(node, &failure);
            Dialled::Silent
        }
        _ => Dialled::Silent,
    }
}

/// Sends a ping over a stream that is open for one. Returns true if the answer is its ack.
pub(crate) async fn answers_ping(
    stream: &mut FramedStream<'_>,
    seq: u32,
    target: NodeId,
) -> Result<bool, StreamError> {
    let (from, wire) = (stream.node.view.borrow().local().id.clone(), stream.node.config.wire);
    let ping = Message::Ping(Ping { seq, target, from });
    let bytes = wire.encoded(&ping, MAX_PING).map_err(|_| WireError::TooLong)?;
    stream.write(&[&bytes]).await?;
    let answer = wire.decode(&stream.answer(MAX_PING).await?)?;
    Ok(matches!(answer, Message::Ack(ack) if ack.seq == seq))
}
