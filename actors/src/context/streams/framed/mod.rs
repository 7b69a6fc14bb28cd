//! A framed stream, with its handshake and encryption. Frames are read within a memory budget that all
//! streams share.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::keyring::KeyId;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::encryption::Encryption;
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::stream::StreamRejection;
use memberlist_protocol::wire::stream::{REFUSED, is_memberlist, is_other_wire, may_be_alert};
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, interval_at, timeout, timeout_at};

mod body;
mod handshake;
mod hashicorp;

use super::MAX_PING;
use super::error::StreamError;
use crate::context::NodeLocal;
use crate::context::streams::limits::StreamPermit;
use crate::network::Connection;
use crate::network::channel::Channel;
use crate::security::mismatch::PacketClaims;

/// The encryption key and cluster label to use for a stream that carries a key rotation command to a peer.
#[derive(Clone, Debug)]
pub(crate) struct StreamCredentials {
    pub(crate) key: KeyId,
    pub(crate) label: Option<Envelope>,
}

/// Divisor that shortens an idle stream's timeout while other streams are waiting to be accepted.
const IDLE_TIMEOUT_DIVISOR: u32 = 40;

/// One stream to or from a peer.
pub(crate) struct FramedStream<'a> {
    pub(crate) local: &'a NodeLocal,
    channel: Channel,
    /// The timeout for each phase of the stream, such as the handshake or the transfer of one frame.
    pub(crate) limit: Duration,
    /// Minimum transfer rate, in bytes per second. If set, a large frame may take longer than `limit`.
    pub(crate) pace: Option<u32>,
    /// Handshake bytes that are written together with the first frame.
    first: SmallVec<[u8; 16]>,
    /// Number of bytes that were read from the peer during the handshake.
    received: usize,
    /// The ID of the key that the stream is encrypted with, if it is encrypted.
    key: Option<KeyId>,
    /// The encryption state for an explicitly chosen key. It is set only if the stream uses such a key
    /// instead of one of the node's active keys.
    other_key: Option<Encryption>,
    /// The cluster label sent by the node that opened the stream. Empty for an unencrypted stream that this
    /// node opened.
    label: SmallVec<[u8; 32]>,
    /// Whether the peer closed the stream in the middle of a frame.
    pub(crate) ended: bool,
    /// The first byte of the next message, if that byte has already been read. This field and `next` are used
    /// only with HashiCorp's protocol. `next` stores the message that was read to determine the stream's
    /// purpose.
    early: Vec<u8>,
    next: Option<Bytes>,
    /// The memory reservation for the most recently read frame.
    held: Option<SemaphorePermit<'a>>,
    /// Replaces `held` for a large frame that has found the shared memory exhausted.
    spare_body: Option<SemaphorePermit<'a>>,
    /// The memory reservation for the most recently read frame, taken from the budget for the peer's IP
    /// address. Used only for incoming streams.
    held_source_memory: Option<OwnedSemaphorePermit>,
    pub(crate) source_memory: Option<Arc<Semaphore>>,
}

impl<'a> FramedStream<'a> {
    pub(crate) fn new(local: &'a NodeLocal, connection: Box<dyn Connection>) -> Self {
        let (channel, limit) = (Channel::new(connection), local.core.config.tcp_timeout);
        Self {
            local,
            channel,
            limit,
            pace: None,
            first: SmallVec::new(),
            received: 0,
            key: None,
            other_key: None,
            label: SmallVec::new(),
            ended: false,
            early: Vec::new(),
            next: None,
            held: None,
            spare_body: None,
            held_source_memory: None,
            source_memory: None,
        }
    }

    /// Returns the underlying byte stream, for use after the handshake.
    pub(crate) fn channel(&mut self) -> &mut Channel {
        &mut self.channel
    }

    /// Waits until the stream's key is removed. Reads and writes notice this by themselves, so only a task
    /// that waits long for something else needs to call this function.
    pub(crate) async fn revoked(&mut self) -> StreamError {
        (&mut self.channel.revocation).await.into()
    }

    /// Tells the test fault injector which peer this stream belongs to. Then waits until no injected fault
    /// blocks that peer. `seen` is the stream's remote address, and `addr` is the peer's advertised address.
    pub(crate) async fn met(&self, seen: SocketAddr, addr: SocketAddr) -> Result<(), StreamError> {
        timeout(self.limit, self.local.shared.pass_injected_faults(seen, addr))
            .await
            .map_err(|_| StreamError::Timeout)
    }

    /// Waits until no injected test fault blocks the member `id`. If that member is known, this calls
    /// [`met`](Self::met) with the member's address.
    pub(crate) async fn await_member_faults(&self, seen: SocketAddr, id: &NodeId) -> Result<(), StreamError> {
        let addr = self.local.core.view.borrow().get(id.name()).map(|member| member.addr);
        match addr {
            Some(addr) => self.met(seen, addr).await,
            None => Ok(()),
        }
    }

    /// Returns the ID of the key that the stream is encrypted with, or `None` if the stream is unencrypted.
    pub(crate) fn key(&self) -> Option<KeyId> {
        self.key
    }

    /// Returns the cluster label sent by the node that opened the stream.
    pub(crate) fn label(&self) -> &[u8] {
        &self.label
    }

    /// Returns the cluster label and key ID that the connecting node has sent so far during the handshake.
    pub(crate) fn claims(&self) -> PacketClaims<'_> {
        PacketClaims { label: Some(&self.label), key: self.key }
    }

    /// Returns the key and cluster label that the connecting node used. This node can use them to open a
    /// stream back to that node.
    pub(crate) fn credentials(&self) -> Option<StreamCredentials> {
        let label = std::str::from_utf8(&self.label).ok().and_then(|label| Envelope::new(label).ok());
        Some(StreamCredentials { key: self.key?, label: Some(label?) })
    }

    /// Returns whether the stream uses HashiCorp's protocol instead of frames.
    pub(crate) fn is_hashicorp(&self) -> bool {
        !self.local.core.config.wire.has_framed_streams()
    }

    /// Returns whether the peer closed the stream without sending anything. This happens when `nc -z`, a load
    /// balancer or another node checks whether the port is open.
    pub(crate) fn was_port_check(&self) -> bool {
        self.ended && self.received == 0 && !self.is_hashicorp()
    }

    /// Shuts down the write half of the stream.
    pub(crate) async fn end(&mut self) -> Result<(), StreamError> {
        let (limit, channel) = (self.limit, &mut self.channel);
        Self::within(limit, channel.shutdown()).await
    }

    /// Runs one I/O phase with a timeout.
    pub(crate) async fn within<T>(
        limit: Duration,
        io: impl Future<Output = io::Result<T>>,
    ) -> Result<T, StreamError> {
        timeout(limit, io).await.map_err(|_| StreamError::Timeout)?.map_err(StreamError::from)
    }

    /// Reads the next frame, which may have at most `max` bytes.
    pub(crate) async fn frame(&mut self, max: usize) -> Result<Bytes, StreamError> {
        if self.is_hashicorp() {
            return self.read_hashicorp(max).await;
        }
        match self.length().await? {
            Some(len) => self.body(len, max).await,
            None => Err(self.map_read_error(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Reads the next frame. Returns `None` if the peer has closed the stream. Also returns `None` if the
    /// peer sends nothing for a while and other streams are waiting to be accepted.
    pub(crate) async fn next_frame_unless_preempted(
        &mut self,
        max: usize,
        permit: &StreamPermit,
    ) -> Result<Option<Bytes>, StreamError> {
        self.release_memory();
        let mut first = [0];
        let (limit, deadline) = (self.limit, Instant::now() + self.limit);
        let read = Self::within(limit, self.channel.read(&mut first));
        match unless_preempted(limit, permit, read).await.transpose()? {
            None | Some(0) => return Ok(None),
            Some(_) => {}
        }
        self.rest_of_frame(first[0], max, deadline).await.map(Some)
    }

    /// Reads a frame whose `first` byte the caller has read. The rest of its length must arrive by `deadline`.
    pub(crate) async fn rest_of_frame(
        &mut self,
        first: u8,
        max: usize,
        deadline: Instant,
    ) -> Result<Bytes, StreamError> {
        let mut rest = [0; 3];
        self.read_exact(&mut rest, deadline).await?;
        self.body([first, rest[0], rest[1], rest[2]], max).await
    }

    /// Reads the peer's reply on a stream that this node opened.
    pub(crate) async fn answer(&mut self, max: usize) -> Result<Bytes, StreamError> {
        if self.is_hashicorp() {
            return self.read_hashicorp(max).await;
        }
        let len = self.length().await?.ok_or(WireError::Truncated)?;
        self.answer_of(len, max).await
    }

    /// Reads the rest of the peer's reply. `first` is the reply's first byte, which the caller has already
    /// read.
    pub(crate) async fn rest_of_answer(&mut self, first: u8, max: usize) -> Result<Bytes, StreamError> {
        let mut rest = [0; 3];
        self.read_exact(&mut rest, Instant::now() + self.limit).await?;
        self.answer_of([first, rest[0], rest[1], rest[2]], max).await
    }

    async fn answer_of(&mut self, len: [u8; 4], max: usize) -> Result<Bytes, StreamError> {
        if is_other_wire(len) || is_memberlist(len) {
            return Err(StreamError::OtherWire);
        }
        if len == REFUSED {
            let mut why = [0];
            self.read_exact(&mut why, Instant::now() + self.limit).await?;
            return Err(StreamError::refused(StreamRejection::read(why[0])?));
        }
        match self.body(len, max).await {
            // These bytes looked like a TLS alert, and did not turn out to be a valid frame.
            Err(StreamError::Wire(WireError::Truncated | WireError::TooLong) | StreamError::Broken(_))
                if may_be_alert(len) =>
            {
                Err(WireError::Tls.into())
            }
            body => body,
        }
    }

    /// Reads the length prefix of the next frame. Returns `None` if the peer has closed the stream.
    async fn length(&mut self) -> Result<Option<[u8; 4]>, StreamError> {
        let (mut len, deadline) = ([0; 4], Instant::now() + self.limit);
        let first = Self::within(self.limit, self.channel.read(&mut len)).await?;
        if first == 0 {
            return Ok(None);
        }
        self.read_exact(&mut len[first..], deadline).await?;
        Ok(Some(len))
    }

    /// Fills `buf`, failing at `deadline` even if bytes are still trickling in.
    async fn read_exact(&mut self, buf: &mut [u8], deadline: Instant) -> Result<(), StreamError> {
        let read = timeout_at(deadline, self.channel.read_exact(buf)).await;
        read.map_err(|_| StreamError::Timeout)?.map(drop).map_err(|error| self.map_read_error(error))
    }

    /// Converts a read error into a stream error. If the stream ended in the middle of a frame, the error
    /// reports truncated input.
    pub(crate) fn map_read_error(&mut self, error: io::Error) -> StreamError {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            self.ended = true;
            WireError::Truncated.into()
        } else {
            error.into()
        }
    }
}

/// Awaits `io`. Returns `None` if it takes too long while other streams are waiting to be accepted.
async fn unless_preempted<T>(
    limit: Duration,
    permit: &StreamPermit,
    io: impl Future<Output = T>,
) -> Option<T> {
    let mut silence =
        interval_at(Instant::now() + limit / IDLE_TIMEOUT_DIVISOR, limit / IDLE_TIMEOUT_DIVISOR);
    let mut io = std::pin::pin!(io);
    loop {
        tokio::select! {
            biased;
            result = &mut io => return Some(result),
            _ = silence.tick() => if permit.is_wanted() {
                return None;
            },
        }
    }
}
