//! A connection that carries frames. A frame is a four-byte length prefix, followed by a body.
//!
//! This file has the stream's state, and reads the length prefixes. [`handshake`] opens and encrypts the stream.
//! [`body`] transfers the bodies, within a memory budget that all streams share. [`hashicorp`] replaces the
//! frames if the cluster uses HashiCorp's protocol.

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
use memberlist_protocol::wire::stream::{
    REFUSED, StreamRejection, is_memberlist, is_other_wire, may_be_alert,
};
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

/// The first bytes of a frame, which state the length of its body.
type LengthPrefix = [u8; 4];

/// A buffer for a part of the handshake, which is usually short enough to need no allocation.
type HandshakeBytes = SmallVec<u8, 32>;

/// One stream to or from a peer.
pub(crate) struct FramedStream<'a> {
    pub(crate) local: &'a NodeLocal,
    channel: Channel,
    /// The timeout for each phase of the stream, such as the handshake or the transfer of one frame.
    pub(crate) timeout: Duration,
    /// Minimum transfer rate, in bytes per second. If set, a large frame may take longer than `timeout`.
    pub(crate) min_rate: Option<u32>,
    /// Handshake bytes that are written together with the first frame.
    unsent_handshake: SmallVec<u8, 16>,
    /// Number of bytes that were read from the peer during the handshake.
    handshake_bytes_read: usize,
    /// The ID of the key that the stream is encrypted with, if it is encrypted.
    key: Option<KeyId>,
    /// The encryption state for an explicitly chosen key. It is set only if the stream uses such a key
    /// instead of one of the node's active keys.
    explicit_encryption: Option<Encryption>,
    /// The cluster label sent by the node that opened the stream. Empty for an unencrypted stream that this
    /// node opened.
    label: HandshakeBytes,
    /// Whether the peer closed the stream in the middle of a frame.
    pub(crate) is_truncated: bool,
    /// The first byte of the next message, if that byte has already been read. Used only with HashiCorp's
    /// protocol.
    peeked_bytes: Vec<u8>,
    /// The message that was read to determine the stream's purpose. Used only with HashiCorp's protocol.
    peeked_message: Option<Bytes>,
    /// The most recently read frame's reservation in the memory budget that all streams share.
    shared_reservation: Option<SemaphorePermit<'a>>,
    /// Replaces `shared_reservation` for a large frame that has found the shared memory exhausted.
    spare_reservation: Option<SemaphorePermit<'a>>,
    /// The most recently read frame's reservation in `source_memory`.
    source_reservation: Option<OwnedSemaphorePermit>,
    /// The memory budget for the peer's IP address. Used only for incoming streams.
    pub(crate) source_memory: Option<Arc<Semaphore>>,
}

impl<'a> FramedStream<'a> {
    pub(crate) fn new(local: &'a NodeLocal, connection: Box<dyn Connection>) -> Self {
        Self {
            local,
            channel: Channel::new(connection),
            timeout: local.core.config.tcp_timeout,
            min_rate: None,
            unsent_handshake: SmallVec::new(),
            handshake_bytes_read: 0,
            key: None,
            explicit_encryption: None,
            label: SmallVec::new(),
            is_truncated: false,
            peeked_bytes: Vec::new(),
            peeked_message: None,
            shared_reservation: None,
            spare_reservation: None,
            source_reservation: None,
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
        let revocation = &mut self.channel.revocation;
        StreamError::Revoked(revocation.await)
    }

    /// Tells the test fault injector which peer this stream belongs to. Then waits until no injected fault
    /// blocks that peer. `remote` is the stream's remote address, and `advertised` is the peer's own address.
    pub(crate) async fn await_faults(
        &self,
        remote: SocketAddr,
        advertised: SocketAddr,
    ) -> Result<(), StreamError> {
        timeout(self.timeout, self.local.shared.pass_injected_faults(remote, advertised))
            .await
            .map_err(|_| StreamError::Timeout)
    }

    /// Waits until no injected test fault blocks the member `id`. If that member is known, this calls
    /// [`await_faults`](Self::await_faults) with the member's address.
    pub(crate) async fn await_member_faults(
        &self,
        remote: SocketAddr,
        id: &NodeId,
    ) -> Result<(), StreamError> {
        let advertised = self.local.core.view.borrow().get(id.name()).map(|member| member.addr);
        match advertised {
            Some(advertised) => self.await_faults(remote, advertised).await,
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
        let label = std::str::from_utf8(&self.label).ok()?;
        let envelope = Envelope::new(label).ok()?;
        Some(StreamCredentials { key: self.key?, label: Some(envelope) })
    }

    /// Returns whether the stream uses HashiCorp's protocol instead of frames.
    pub(crate) fn is_hashicorp(&self) -> bool {
        !self.local.core.config.wire.has_framed_streams()
    }

    /// Returns whether the peer closed the stream without sending anything. This happens when `nc -z`, a load
    /// balancer or another node checks whether the port is open.
    pub(crate) fn was_port_check(&self) -> bool {
        self.is_truncated && self.handshake_bytes_read == 0 && !self.is_hashicorp()
    }

    /// Shuts down the write half of the stream.
    pub(crate) async fn end(&mut self) -> Result<(), StreamError> {
        Self::within(self.timeout, self.channel.shutdown()).await
    }

    /// Runs one I/O phase with a timeout.
    pub(crate) async fn within<T>(
        limit: Duration,
        io: impl Future<Output = io::Result<T>>,
    ) -> Result<T, StreamError> {
        let result = timeout(limit, io).await.map_err(|_| StreamError::Timeout)?;
        result.map_err(StreamError::from)
    }

    /// Reads the next frame, whose body may have at most `max_size` bytes.
    pub(crate) async fn read_frame(&mut self, max_size: usize) -> Result<Bytes, StreamError> {
        if self.is_hashicorp() {
            return self.read_hashicorp(max_size).await;
        }
        match self.read_prefix().await? {
            Some(prefix) => self.read_body(prefix, max_size).await,
            None => Err(self.map_read_error(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Reads the next frame. Returns `None` if the peer has closed the stream. Also returns `None` if the
    /// peer sends nothing for a while and other streams are waiting to be accepted.
    pub(crate) async fn next_frame_unless_preempted(
        &mut self,
        max_size: usize,
        permit: &StreamPermit,
    ) -> Result<Option<Bytes>, StreamError> {
        // An idle stream must not hold the previous frame's memory.
        self.release_memory();
        let deadline = Instant::now() + self.timeout;

        // Only the wait for the first byte can be preempted. A frame that has begun is read to its end.
        let mut first_byte = [0];
        let reading = Self::within(self.timeout, self.channel.read(&mut first_byte));
        let bytes_read = match unless_preempted(self.timeout, permit, reading).await {
            Some(result) => result?,
            None => return Ok(None),
        };
        if bytes_read == 0 {
            return Ok(None);
        }

        let frame = self.rest_of_frame(first_byte[0], max_size, deadline).await?;
        Ok(Some(frame))
    }

    /// Reads a frame whose `first_byte` the caller has read. The rest of its length prefix must arrive by
    /// `deadline`.
    pub(crate) async fn rest_of_frame(
        &mut self,
        first_byte: u8,
        max_size: usize,
        deadline: Instant,
    ) -> Result<Bytes, StreamError> {
        let mut prefix = [first_byte, 0, 0, 0];
        self.read_exact(&mut prefix[1..], deadline).await?;
        self.read_body(prefix, max_size).await
    }

    /// Reads the peer's response on a stream that this node opened.
    pub(crate) async fn read_response(&mut self, max_size: usize) -> Result<Bytes, StreamError> {
        if self.is_hashicorp() {
            return self.read_hashicorp(max_size).await;
        }
        let prefix = self.read_prefix().await?.ok_or(WireError::Truncated)?;
        self.read_response_body(prefix, max_size).await
    }

    /// Reads the peer's response, whose `first_byte` the caller has read.
    pub(crate) async fn rest_of_response(
        &mut self,
        first_byte: u8,
        max_size: usize,
    ) -> Result<Bytes, StreamError> {
        let mut prefix = [first_byte, 0, 0, 0];
        self.read_exact(&mut prefix[1..], Instant::now() + self.timeout).await?;
        self.read_response_body(prefix, max_size).await
    }

    /// Reads the body of the peer's response. In place of a length, `prefix` may hold the start of a rejection, or
    /// of a response in another protocol.
    async fn read_response_body(
        &mut self,
        prefix: LengthPrefix,
        max_size: usize,
    ) -> Result<Bytes, StreamError> {
        // The peer has another wire version, or is HashiCorp's memberlist.
        if is_other_wire(prefix) || is_memberlist(prefix) {
            return Err(StreamError::OtherWire);
        }
        if prefix == REFUSED {
            let mut reason = [0];
            self.read_exact(&mut reason, Instant::now() + self.timeout).await?;
            let rejection = StreamRejection::read(reason[0])?;
            return Err(StreamError::refused(rejection));
        }

        let body = self.read_body(prefix, max_size).await;
        let is_invalid_frame = matches!(
            body,
            Err(StreamError::Wire(WireError::Truncated | WireError::TooLong) | StreamError::Broken(_))
        );
        // The start of a TLS alert is also a valid length, so only a failed read reveals the alert.
        if is_invalid_frame && may_be_alert(prefix) {
            return Err(WireError::Tls.into());
        }
        body
    }

    /// Reads the length prefix of the next frame. Returns `None` if the peer has closed the stream.
    async fn read_prefix(&mut self) -> Result<Option<LengthPrefix>, StreamError> {
        let deadline = Instant::now() + self.timeout;
        let mut prefix = [0; 4];
        let bytes_read = Self::within(self.timeout, self.channel.read(&mut prefix)).await?;
        if bytes_read == 0 {
            return Ok(None);
        }
        self.read_exact(&mut prefix[bytes_read..], deadline).await?;
        Ok(Some(prefix))
    }

    /// Fills `buffer`, failing at `deadline` even if bytes are still trickling in.
    async fn read_exact(&mut self, buffer: &mut [u8], deadline: Instant) -> Result<(), StreamError> {
        match timeout_at(deadline, self.channel.read_exact(buffer)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(self.map_read_error(error)),
            Err(_) => Err(StreamError::Timeout),
        }
    }

    /// Converts a read error into a stream error. If the stream ended in the middle of a frame, also sets
    /// [`is_truncated`](Self::is_truncated).
    pub(crate) fn map_read_error(&mut self, error: io::Error) -> StreamError {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            self.is_truncated = true;
            WireError::Truncated.into()
        } else {
            error.into()
        }
    }
}

/// Awaits `io`, and checks regularly whether other streams are waiting for `permit`. Returns `None` if they are. The
/// interval of the checks is a small fraction of `limit`, the stream's usual timeout, which is not enforced here.
async fn unless_preempted<T>(
    limit: Duration,
    permit: &StreamPermit,
    io: impl Future<Output = T>,
) -> Option<T> {
    let idle_timeout = limit / IDLE_TIMEOUT_DIVISOR;
    let mut idle_checks = interval_at(Instant::now() + idle_timeout, idle_timeout);

    let mut io = std::pin::pin!(io);
    loop {
        tokio::select! {
            biased;
            result = &mut io => return Some(result),
            _ = idle_checks.tick() => {
                if permit.is_wanted() {
                    return None;
                }
            }
        }
    }
}
