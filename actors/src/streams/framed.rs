//! A stream in frames: its handshake, its encryption, and messages of any length within memory that all streams share.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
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
use crate::network::Connection;
use crate::network::channel::Channel;
use crate::node_context::NodeLocal;
use crate::security::mismatch::PacketClaims;
use crate::streams::limits::StreamPermit;

/// The key and the label under which a command about keys goes to a peer.
#[derive(Clone, Debug)]
pub(crate) struct StreamCredentials {
    pub(crate) key: KeyId,
    pub(crate) label: Option<Envelope>,
}

/// The fraction of a stream's time limit after which a silent stream is closed if others wait to be accepted.
const SILENT: u32 = 40;

/// One stream to or from a peer.
pub(crate) struct FramedStream<'a> {
    pub(crate) node: &'a Rc<NodeLocal>,
    channel: Channel,
    /// The time limit of each phase.
    pub(crate) limit: Duration,
    /// The least bytes a second of a long frame, which may take longer than one phase.
    pub(crate) pace: Option<u32>,
    /// Bytes that go in front of the first frame.
    first: SmallVec<[u8; 16]>,
    /// Bytes read before the peer was admitted.
    received: usize,
    /// The key that the stream is encrypted with.
    key: Option<KeyId>,
    /// The encryption of a stream under a key that this node does not use otherwise.
    other_key: Option<Encryption>,
    /// The label that the dialling side has sent; empty for a plain stream that was dialled here.
    label: SmallVec<[u8; 32]>,
    /// Whether the peer has ended the stream in the middle of a frame.
    pub(crate) ended: bool,
    /// On HashiCorp's wire: the first byte of a message, and the message that was read to learn the stream's purpose.
    early: Vec<u8>,
    next: Option<Bytes>,
    /// Memory reserved for the last frame.
    held: Option<SemaphorePermit<'a>>,
    /// The same from the share of the peer's address, if the peer has dialled.
    held_of_source: Option<OwnedSemaphorePermit>,
    pub(crate) memory_of_source: Option<Arc<Semaphore>>,
}

impl<'a> FramedStream<'a> {
    pub(crate) fn new(node: &'a Rc<NodeLocal>, connection: Box<dyn Connection>) -> Self {
        let (channel, limit) = (Channel::new(connection), node.config.tcp_timeout);
        Self {
            node,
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
            held_of_source: None,
            memory_of_source: None,
        }
    }

    /// The stream without frames, once it is open.
    pub(crate) fn channel(&mut self) -> &mut Channel {
        &mut self.channel
    }

    /// Passes the known address of a dialling peer to the injected faults of a test, and waits until
    /// they let the peer through.
    pub(crate) async fn met(&self, seen: SocketAddr, addr: SocketAddr) -> Result<(), StreamError> {
        timeout(self.limit, self.node.pass_injected_faults(seen, addr))
            .await
            .map_err(|_| StreamError::Timeout)
    }

    /// [`met`](Self::met) for a peer that has sent its id.
    pub(crate) async fn met_member(&self, seen: SocketAddr, id: &NodeId) -> Result<(), StreamError> {
        let addr = self.node.view.borrow().get(id.name()).map(|member| member.addr);
        match addr {
            Some(addr) => self.met(seen, addr).await,
            None => Ok(()),
        }
    }

    /// The key that the stream is encrypted with.
    pub(crate) fn key(&self) -> Option<KeyId> {
        self.key
    }

    /// The label that the dialling side has sent.
    pub(crate) fn label(&self) -> &[u8] {
        &self.label
    }

    /// The label and the key of the dialling side, as far as they were read.
    pub(crate) fn claims(&self) -> PacketClaims<'_> {
        PacketClaims { label: Some(&self.label), key: self.key }
    }

    /// The key and the label that the dialling side has used, under which it can be dialled in turn.
    pub(crate) fn credentials(&self) -> Option<StreamCredentials> {
        let label = std::str::from_utf8(&self.label).ok().and_then(|label| Envelope::new(label).ok());
        Some(StreamCredentials { key: self.key?, label: Some(label?) })
    }

    /// Whether the stream carries HashiCorp's messages instead of frames.
    pub(crate) fn is_hashicorp(&self) -> bool {
        !self.node.config.wire.has_framed_streams()
    }

    /// Whether the other side has only checked that the port is open, as `nc -z`, load balancers and
    /// other nodes do.
    pub(crate) fn was_port_check(&self) -> bool {
        self.ended && self.received == 0 && !self.is_hashicorp()
    }

    /// Closes the sending direction.
    pub(crate) async fn end(&mut self) -> Result<(), StreamError> {
        let (limit, channel) = (self.limit, &mut self.channel);
        Self::within(limit, channel.shutdown()).await
    }

    /// Runs one phase of input or output within a time limit.
    pub(crate) async fn within<T>(
        limit: Duration,
        io: impl Future<Output = io::Result<T>>,
    ) -> Result<T, StreamError> {
        timeout(limit, io).await.map_err(|_| StreamError::Timeout)?.map_err(StreamError::from)
    }

    /// The next frame of at most `max` bytes.
    pub(crate) async fn frame(&mut self, max: usize) -> Result<Bytes, StreamError> {
        if self.is_hashicorp() {
            return self.read_hashicorp(max).await;
        }
        match self.length().await? {
            Some(len) => self.body(len, max).await,
            None => Err(self.cut_off(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// The next frame, unless the peer has ended the stream, or is silent while others wait to be accepted.
    pub(crate) async fn next_frame_unless_wanted(
        &mut self,
        max: usize,
        permit: &StreamPermit,
    ) -> Result<Option<Bytes>, StreamError> {
        self.release_memory();
        let mut first = [0];
        let (limit, deadline) = (self.limit, Instant::now() + self.limit);
        let read = Self::within(limit, self.channel.read(&mut first));
        match unless_wanted(limit, permit, read).await.transpose()? {
            None | Some(0) => return Ok(None),
            Some(_) => {}
        }
        let mut rest = [0; 3];
        self.read_exact(&mut rest, deadline).await?;
        self.body([first[0], rest[0], rest[1], rest[2]], max).await.map(Some)
    }

    /// The answer of the peer that was dialled.
    pub(crate) async fn answer(&mut self, max: usize) -> Result<Bytes, StreamError> {
        if self.is_hashicorp() {
            return self.read_hashicorp(max).await;
        }
        let len = self.length().await?.ok_or(WireError::Truncated)?;
        self.answer_of(len, max).await
    }

    /// The same when its first byte has been read already.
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
            // These bytes were no frame, so they were a TLS alert.
            Err(StreamError::Wire(WireError::Truncated | WireError::TooLong) | StreamError::Broken(_))
                if may_be_alert(len) =>
            {
                Err(WireError::Tls.into())
            }
            body => body,
        }
    }

    /// The length of the next frame, unless the peer has ended the stream.
    async fn length(&mut self) -> Result<Option<[u8; 4]>, StreamError> {
        let (mut len, deadline) = ([0; 4], Instant::now() + self.limit);
        let first = Self::within(self.limit, self.channel.read(&mut len)).await?;
        if first == 0 {
            return Ok(None);
        }
        self.read_exact(&mut len[first..], deadline).await?;
        Ok(Some(len))
    }

    /// Fills `buf` until the deadline of the phase, however slowly the bytes come.
    async fn read_exact(&mut self, buf: &mut [u8], deadline: Instant) -> Result<(), StreamError> {
        let read = timeout_at(deadline, self.channel.read_exact(buf)).await;
        read.map_err(|_| StreamError::Timeout)?.map(drop).map_err(|error| self.cut_off(error))
    }

    /// The error of a read: an end in the middle of a frame counts as bad bytes.
    fn cut_off(&mut self, error: io::Error) -> StreamError {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            self.ended = true;
            WireError::Truncated.into()
        } else {
            error.into()
        }
    }
}

/// The result of `io`, unless it takes long while others wait to be accepted.
async fn unless_wanted<T>(limit: Duration, permit: &StreamPermit, io: impl Future<Output = T>) -> Option<T> {
    let mut silence = interval_at(Instant::now() + limit / SILENT, limit / SILENT);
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
