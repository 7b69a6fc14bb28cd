//! Runs [packet streams](crate::context::packet_streams), each in its own task.
//!
//! A node that closes a stream on purpose sends a goodbye record first. Any other end of a stream is reported
//! to FailureDetector, because the peer may have crashed.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use memberlist_protocol::wire::packet_stream::Record;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

mod handshake;

use super::TransportNode;
use crate::context::actor_messages::{ClosedStream, ToDetector};
use crate::context::packet_streams::PacketStream;
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError, count};
use crate::metrics::{DropReason, up};
use crate::network::fault::{TlsFault, TlsFaultKind};
use crate::runtime::{LogLine, Subject, log, now};

/// The interval between status records on the watched stream. Load balancers and NAT gateways drop connections
/// that are idle for a minute or more.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Number of consecutive [`KEEPALIVE`] intervals without traffic after which a stream is closed.
const MAX_IDLE_INTERVALS: u8 = 2;

/// How long an address is not dialled again after a failure.
const REDIAL_DELAY: Duration = Duration::from_millis(50);

/// How long a stream whose key was removed may take to exchange goodbye records.
const REVOKED_GOODBYE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of received packets that wait for Transport. The streams are not read while this many wait.
const MAX_WAITING: usize = 64;

/// The room for one read from a quiet stream, and from a busy stream, in bytes.
const READ_SIZES: [usize; 2] = [512, 32 * 1024];

/// A packet from a stream, with the address of its sender.
pub(crate) type StreamPacket = (BytesMut, SocketAddr);

/// The packets that the stream tasks have received, and that Transport has yet to handle.
pub(crate) struct ReceivedPackets {
    receiver: mpsc::Receiver<StreamPacket>,
    peeked: Option<StreamPacket>,
}

impl ReceivedPackets {
    pub(crate) fn new() -> (mpsc::Sender<StreamPacket>, Self) {
        let (sender, receiver) = mpsc::channel(MAX_WAITING);
        (sender, Self { receiver, peeked: None })
    }

    pub(super) fn is_ready(&mut self, cx: &mut Context<'_>) -> bool {
        if self.peeked.is_none()
            && let Poll::Ready(packet) = self.receiver.poll_recv(cx)
        {
            self.peeked = packet;
        }
        self.peeked.is_some()
    }

    pub(super) fn next(&mut self) -> Option<StreamPacket> {
        self.peeked.take().or_else(|| self.receiver.try_recv().ok())
    }
}

/// Dials a packet stream, and runs it until it ends.
pub(super) async fn dial(node: Rc<TransportNode>, stream: Rc<PacketStream>) {
    let running = Running::new(&node, stream);
    match handshake::dial(&node, &running.stream).await {
        Ok(mut connection) => running.run(&mut connection).await,
        Err(error) => {
            let addr = running.stream.addr;
            log!(
                node.core, LogLine::PacketStreamLost.of(Subject::At(addr)), debug, %addr, %error,
                "cannot open a packet stream"
            );
            sleep(REDIAL_DELAY).await;
        }
    }
}

/// Runs a packet stream that a peer has dialled, until it ends. `greeting` is the peer's first frame.
pub(super) async fn serve(
    node: &Rc<TransportNode>,
    permit: &StreamPermit,
    connection: &mut FramedStream<'_>,
    greeting: &[u8],
    from: SocketAddr,
) -> Result<(), StreamError> {
    if let Some(stream) = handshake::accept(node, permit, connection, greeting, from).await? {
        Running::new(node, stream).run(connection).await;
    }
    Ok(())
}

/// How a stream has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Goodbye,
    /// The peer's side was closed between two records, as its kernel does when the process exits.
    Fin,
    Broken,
}

/// A stream's task. Dropping it removes the stream from the table, even after a panic.
struct Running<'a> {
    node: &'a TransportNode,
    stream: Rc<PacketStream>,
    /// Whether the stream has carried a record since the last [`KEEPALIVE`] tick.
    is_active: Cell<bool>,
    /// Number of packets in the batch that is being written.
    writing: Cell<usize>,
    sent_keepalive: Cell<Option<Instant>>,
    /// When the peer's last keepalive arrived, or its greeting.
    received_keepalive: Cell<Instant>,
}

impl<'a> Running<'a> {
    fn new(node: &'a TransportNode, stream: Rc<PacketStream>) -> Self {
        Self {
            node,
            stream,
            is_active: Cell::new(false),
            writing: Cell::new(0),
            sent_keepalive: Cell::new(None),
            received_keepalive: Cell::new(Instant::now()),
        }
    }

    async fn run(&self, connection: &mut FramedStream<'_>) {
        let (node, Some(remote)) = (self.node, self.stream.remote()) else { return };
        self.received_keepalive.set(Instant::now());
        up(&node.core.counters.packet_streams);
        node.core.counters.proxied_streams.fetch_add(remote.is_proxied.into(), Relaxed);
        // An abrupt end would look like a crash during every key rotation, so a revoked stream may still send
        // its goodbye. This is safe, because each packet is also encrypted and checked by itself.
        let revocation = std::mem::take(&mut connection.channel().revocation);
        let revoked = async {
            count(&node.local.core, &revocation.await.into());
            node.local.packet_streams.borrow_mut().close(&self.stream);
            sleep(REVOKED_GOODBYE_TIMEOUT).await;
        };
        let end = tokio::select! {
            biased;
            () = revoked => End::Broken,
            end = self.exchange_records(connection) => end,
        };
        let route = node.local.route(self.stream.addr);
        let was_current = node.local.packet_streams.borrow_mut().remove(&self.stream);
        let member = node.core.present(&remote.id).filter(|member| member.addr == self.stream.addr);
        if let Some(member) = member.filter(|_| was_current) {
            let is_fin = end == End::Fin && !(remote.is_proxied && self.is_near_keepalive());
            let closed = ClosedStream { member, is_fin, route };
            node.shared.push_update(ToDetector::StreamClosed(closed));
        }
    }

    async fn exchange_records(&self, connection: &mut FramedStream<'_>) -> End {
        let (reader, writer) = tokio::io::split(connection.channel());
        let (mut reading, mut writing) = (pin!(self.read(reader)), pin!(self.write(writer)));
        tokio::select! {
            biased;
            end = &mut reading => {
                if end == End::Goodbye {
                    self.node.local.packet_streams.borrow_mut().close(&self.stream);
                    let _ = writing.await;
                }
                end
            }
            written = &mut writing => match written {
                // The peer's last packets may still be on their way.
                Ok(()) => timeout(self.node.core.config.tcp_timeout, reading).await.unwrap_or(End::Broken),
                Err(_) => End::Broken,
            }
        }
    }

    /// Returns whether either node has just sent a keepalive. A firewall may have answered it with a reset,
    /// which a proxy passes on as a FIN.
    fn is_near_keepalive(&self) -> bool {
        let margin = self.node.core.config.probe_timeout;
        self.sent_keepalive.get().is_some_and(|at| at.elapsed() < margin)
            || self.received_keepalive.get().elapsed().abs_diff(KEEPALIVE) < margin
    }

    /// Passes the peer's packets to Transport until the stream ends.
    async fn read(&self, mut reader: impl AsyncRead + Unpin) -> End {
        let (mut input, mut is_busy) = (BytesMut::new(), false);
        loop {
            while let Some(record) = Record::split_from(&mut input) {
                match record {
                    Record::Packet(packet) => {
                        // This fails only if the node has stopped.
                        let _ = self.node.stream_packets.send((packet, self.stream.addr)).await;
                    }
                    Record::Status { lacks_udp } => {
                        self.stream.remote_lacks_udp.set(lacks_udp);
                        self.received_keepalive.set(Instant::now());
                    }
                    _ => return End::Goodbye,
                }
            }
            input.reserve(READ_SIZES[usize::from(is_busy)]);
            match reader.read_buf(&mut input).await {
                Ok(0) if input.is_empty() => return End::Fin,
                Ok(0) => return End::Broken,
                Ok(len) => is_busy = len >= READ_SIZES[0],
                // A process that is killed sends no TLS close_notify.
                Err(error) if TlsFault::of(&error).is_some_and(|fault| fault.kind == TlsFaultKind::Cut) => {
                    return End::Fin;
                }
                Err(_) => return End::Broken,
            }
            self.is_active.set(true);
        }
    }

    /// Writes the queued records until the goodbye record has been written.
    async fn write(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        let (mut tick, mut idle, mut spare) = (pin!(sleep(KEEPALIVE)), 0, Vec::new());
        loop {
            tokio::select! {
                biased;
                () = self.stream.queued() => {}
                () = &mut tick => {
                    tick.as_mut().reset(Instant::now() + KEEPALIVE);
                    idle = if self.is_active.take() { 0 } else { idle + 1 };
                    self.keep_or_close(idle);
                    continue;
                }
            }
            let batch = self.stream.take(spare);
            self.resume_datagrams(batch.deferred);
            self.writing.set(batch.packets);
            let write = async {
                writer.write_all(&batch.bytes).await?;
                writer.flush().await
            };
            timeout(self.node.core.config.tcp_timeout, write).await??;
            self.writing.set(0);
            self.is_active.set(true);
            if let Some(written) = batch.written {
                let _ = written.send(());
            }
            if batch.is_last {
                return Ok(());
            }
            spare = batch.bytes;
        }
    }

    /// Keeps the watched stream alive, and closes any other stream that has been idle for too long.
    fn keep_or_close(&self, idle_intervals: u8) {
        let mut streams = self.node.local.packet_streams.borrow_mut();
        if streams.is_watched(&self.stream) {
            self.stream.push_status(streams.lacks_udp());
            self.sent_keepalive.set(Some(Instant::now()));
        } else if idle_intervals >= MAX_IDLE_INTERVALS {
            streams.close(&self.stream);
        }
    }

    /// Resumes the user datagrams to the instance `deferred`, which were waiting for room in the queue.
    fn resume_datagrams(&self, deferred: Option<u64>) {
        if let Some(run) = deferred {
            self.node.shared.datagrams.hold(self.stream.addr, run, now());
            self.node.shared.mailboxes.transport.nudge();
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let (node, addr) = (self.node, self.stream.addr);
        node.local.packet_streams.borrow_mut().remove(&self.stream);
        if let Some(remote) = self.stream.remote() {
            node.core.counters.packet_streams.fetch_sub(1, Relaxed);
            node.core.counters.proxied_streams.fetch_sub(remote.is_proxied.into(), Relaxed);
        }
        let unsent = self.stream.take(Vec::new());
        self.resume_datagrams(unsent.deferred);
        let packets = unsent.packets + self.writing.get();
        if packets > 0 {
            node.core.counters.drop_many(DropReason::PacketStreamLost, packets);
            log!(
                node.core, LogLine::PacketStreamLost.of(Subject::At(addr)), debug, %addr, packets,
                "packets dropped: their stream has ended"
            );
        }
    }
}
