//! Runs [packet streams](crate::context::packet_streams), each in its own task.
//!
//! A stream carries three kinds of *records*: packets, status records that serve as keepalives, and a goodbye.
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

use super::TransportContext;
use crate::context::actor_messages::{ClosedStream, ToDetector};
use crate::context::packet_streams::{PacketStream, Remote};
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError, report_failure};
use crate::metrics::{DropReason, increment};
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

/// The buffer capacity for one read from a quiet stream, in bytes. A stream is busy if its last read returned at
/// least this many bytes.
const QUIET_READ_SIZE: usize = 512;

/// The buffer capacity for one read from a busy stream, in bytes.
const BUSY_READ_SIZE: usize = 32 * 1024;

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

    /// Returns whether a packet is waiting. If not, the task of `cx` is woken when a packet arrives.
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
pub(super) async fn dial(node: Rc<TransportContext>, stream: Rc<PacketStream>) {
    let task = StreamTask::new(&node, stream);
    match handshake::dial(&node, &task.stream).await {
        Ok(mut connection) => task.run(&mut connection).await,
        Err(error) => {
            let addr = task.stream.addr;
            log!(
                node.core, LogLine::PacketStreamLost.of(Subject::At(addr)), debug, %addr, %error,
                "cannot open a packet stream"
            );
            // The stream stays in the table until `task` is dropped, which delays the next dial.
            sleep(REDIAL_DELAY).await;
        }
    }
}

/// Runs a packet stream that a peer has dialled, until it ends. `greeting` is the peer's first frame.
pub(super) async fn serve(
    node: &Rc<TransportContext>,
    permit: &StreamPermit,
    connection: &mut FramedStream<'_>,
    greeting: &[u8],
    from: SocketAddr,
) -> Result<(), StreamError> {
    if let Some(stream) = handshake::accept(node, permit, connection, greeting, from).await? {
        StreamTask::new(node, stream).run(connection).await;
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
struct StreamTask<'a> {
    node: &'a TransportContext,
    stream: Rc<PacketStream>,
    /// Whether the stream has carried a record since the last [`KEEPALIVE`] tick.
    has_recent_traffic: Cell<bool>,
    /// Number of packets in the batch that is being written.
    packets_being_written: Cell<usize>,
    /// When this node last queued a keepalive.
    sent_keepalive: Cell<Option<Instant>>,
    /// When the peer's last keepalive arrived, or its greeting.
    received_keepalive: Cell<Instant>,
}

impl<'a> StreamTask<'a> {
    fn new(node: &'a TransportContext, stream: Rc<PacketStream>) -> Self {
        Self {
            node,
            stream,
            has_recent_traffic: Cell::new(false),
            packets_being_written: Cell::new(0),
            sent_keepalive: Cell::new(None),
            received_keepalive: Cell::new(Instant::now()),
        }
    }

    /// Exchanges records on a stream whose handshake has succeeded, and then reports how the stream has ended.
    async fn run(&self, connection: &mut FramedStream<'_>) {
        let node = self.node;
        let Some(remote) = self.stream.remote() else { return };
        self.received_keepalive.set(Instant::now());
        // Dropping the task decrements these two gauges.
        increment(&node.core.counters.packet_streams);
        if remote.is_proxied {
            increment(&node.core.counters.proxied_streams);
        }

        // A stream is revoked when its key is removed. An abrupt end would look like a crash during every key
        // rotation, so a revoked stream may still send its goodbye. This is safe, because each packet is also
        // encrypted and checked by itself.
        let revocation = std::mem::take(&mut connection.channel().revocation);
        let close_when_revoked = async {
            let reason = revocation.await;
            report_failure(&node.core, &reason.into());
            self.begin_close();
            sleep(REVOKED_GOODBYE_TIMEOUT).await;
        };
        let end = tokio::select! {
            biased;
            () = close_when_revoked => End::Broken,
            end = self.exchange_records(connection) => end,
        };

        self.report_end(remote, end);
    }

    /// Removes the stream from the table. Notifies FailureDetector if the stream was not closed on purpose, and led
    /// to a member.
    fn report_end(&self, remote: &Remote, end: End) {
        let node = self.node;
        // The route depends on this stream, so it must be read before the stream is removed.
        let route = node.local.route(self.stream.addr);
        // A stream that was closed on purpose has already been taken out of use.
        let was_in_use = node.local.packet_streams.borrow_mut().remove(&self.stream);
        let Some(member) = node.core.live_member(&remote.id) else { return };
        if !was_in_use || member.addr != self.stream.addr {
            return;
        }

        let is_fin = end == End::Fin && !self.may_be_firewall_reset(remote);
        node.shared.push_update(ToDetector::StreamClosed(ClosedStream { member, is_fin, route }));
    }

    /// Returns whether a FIN may stem from a firewall instead of a process exit. A firewall may respond to a keepalive
    /// of either node with a reset, which a proxy passes on as a FIN.
    fn may_be_firewall_reset(&self, remote: &Remote) -> bool {
        if !remote.is_proxied {
            return false;
        }

        let margin = self.node.core.config.probe_timeout;
        let has_just_sent_keepalive = self.sent_keepalive.get().is_some_and(|sent| sent.elapsed() < margin);
        if has_just_sent_keepalive {
            return true;
        }
        // The peer sends its next keepalive one interval after its last.
        let since_peer_keepalive = self.received_keepalive.get().elapsed();
        since_peer_keepalive.abs_diff(KEEPALIVE) < margin
    }

    /// Takes the stream out of use, and queues its goodbye record.
    fn begin_close(&self) {
        self.node.local.packet_streams.borrow_mut().close(&self.stream);
    }

    /// Reads and writes concurrently, until the stream has ended.
    async fn exchange_records(&self, connection: &mut FramedStream<'_>) -> End {
        let (reader, writer) = tokio::io::split(connection.channel());
        let mut reading = pin!(self.read_records(reader));
        let mut writing = pin!(self.write_records(writer));

        tokio::select! {
            biased;
            end = &mut reading => {
                if end == End::Goodbye {
                    // Respond to the peer's goodbye, after the packets that are still queued.
                    self.begin_close();
                    let _ = writing.await;
                }
                end
            }
            write_result = &mut writing => match write_result {
                // This node has sent its goodbye, but the peer's last packets may still be on their way.
                Ok(()) => timeout(self.node.core.config.tcp_timeout, reading).await.unwrap_or(End::Broken),
                Err(_) => End::Broken,
            }
        }
    }

    /// Passes the peer's packets to Transport until the stream ends.
    async fn read_records(&self, mut reader: impl AsyncRead + Unpin) -> End {
        let mut input = BytesMut::new();
        let mut is_busy = false;
        loop {
            while let Some(record) = Record::split_from(&mut input) {
                match record {
                    Record::Packet(packet) => {
                        // This fails only if the node has stopped.
                        let _ = self.node.stream_packets.send((packet, self.stream.addr)).await;
                    }
                    Record::Status { lacks_udp } => {
                        // After simultaneous dials, each node writes to one stream and reads from the other.
                        for stream in self.node.local.packet_streams.borrow().to(self.stream.addr) {
                            stream.remote_lacks_udp.set(lacks_udp);
                        }
                        self.received_keepalive.set(Instant::now());
                    }
                    _ => return End::Goodbye,
                }
            }

            input.reserve(if is_busy { BUSY_READ_SIZE } else { QUIET_READ_SIZE });
            match reader.read_buf(&mut input).await {
                Ok(0) if input.is_empty() => return End::Fin,
                Ok(0) => return End::Broken,
                Ok(len) => is_busy = len >= QUIET_READ_SIZE,
                // A process that is killed sends no TLS close_notify.
                Err(error)
                    if TlsFault::of(&error).is_some_and(|fault| fault.kind == TlsFaultKind::Truncated) =>
                {
                    return End::Fin;
                }
                Err(_) => return End::Broken,
            }
            self.has_recent_traffic.set(true);
        }
    }

    /// Writes the queued records until the goodbye record has been written. After each [`KEEPALIVE`] interval, also
    /// decides whether to keep the stream.
    async fn write_records(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut tick = pin!(sleep(KEEPALIVE));
        let mut idle_intervals = 0;
        let mut spare_buffer = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = self.stream.queued() => {}
                () = &mut tick => {
                    tick.as_mut().reset(Instant::now() + KEEPALIVE);
                    let was_active = self.has_recent_traffic.replace(false);
                    idle_intervals = if was_active { 0 } else { idle_intervals + 1 };
                    self.keep_or_close(idle_intervals);
                    continue;
                }
            }

            // The queue continues in the spare buffer while this batch is written.
            let batch = self.stream.take(spare_buffer);
            self.resume_datagrams(batch.deferred);

            self.packets_being_written.set(batch.packets);
            let write = async {
                writer.write_all(&batch.bytes).await?;
                writer.flush().await
            };
            timeout(self.node.core.config.tcp_timeout, write).await??;
            self.packets_being_written.set(0);
            self.has_recent_traffic.set(true);

            if let Some(waiter) = batch.written {
                let _ = waiter.send(());
            }
            if batch.is_last {
                return Ok(());
            }
            spare_buffer = batch.bytes;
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

    /// Resumes the user datagrams to the instance `deferred_run`, which were waiting for room in the queue.
    fn resume_datagrams(&self, deferred_run: Option<u64>) {
        if let Some(run) = deferred_run {
            // A pause until now replaces the current pause.
            self.node.shared.datagrams.pause(self.stream.addr, run, now());
            self.node.shared.mailboxes.transport.nudge();
        }
    }
}

impl Drop for StreamTask<'_> {
    /// Removes the stream from the table and the metrics, and counts its unsent packets as lost.
    fn drop(&mut self) {
        let node = self.node;
        node.local.packet_streams.borrow_mut().remove(&self.stream);
        if let Some(remote) = self.stream.remote() {
            node.core.counters.packet_streams.fetch_sub(1, Relaxed);
            if remote.is_proxied {
                node.core.counters.proxied_streams.fetch_sub(1, Relaxed);
            }
        }

        let unsent = self.stream.take(Vec::new());
        self.resume_datagrams(unsent.deferred);

        let packets = unsent.packets + self.packets_being_written.get();
        if packets > 0 {
            let addr = self.stream.addr;
            node.core.counters.count_drops(DropReason::PacketStreamLost, packets);
            log!(
                node.core, LogLine::PacketStreamLost.of(Subject::At(addr)), debug, %addr, packets,
                "packets dropped: their stream has ended"
            );
        }
    }
}
