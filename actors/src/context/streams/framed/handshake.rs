//! The stream handshake. It checks the protocol version and cluster label, agrees on encryption keys, and
//! states the stream's purpose. This module also rejects peers whose version, label or key does not match.

use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::encryption::{Encryption, KeyShare, Opening, SEAL_HEAD, StreamEnd};
use memberlist_protocol::wire::packet::StreamPreamble;
use memberlist_protocol::wire::packet::header::PacketHeader;
use memberlist_protocol::wire::packet::header::{Envelope, LABEL, check_wire};
use memberlist_protocol::wire::stream::{OTHER_WIRE, StreamKind};
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::{FramedStream, StreamError, unless_preempted};
use crate::context::streams::limits::StreamPermit;
use crate::metrics::up;

/// Divisor that shortens a stream's timeout while this node is telling the peer that the stream was rejected.
const REFUSAL_TIMEOUT_DIVISOR: u32 = 10;

/// Maximum number of bytes that are read and discarded from a peer after its stream has been rejected.
const MAX_DRAINED: u64 = 1 << 20;

/// Maximum length of a stream rejection message, in bytes. This node sends the rejection only after the peer
/// has sent at least this many bytes.
const MAX_REFUSAL: usize = OTHER_WIRE.len();

impl FramedStream<'_> {
    /// Performs the handshake, including key agreement, on a stream that this node opened. `kind` states the
    /// stream's purpose and is sent with the first frame.
    pub(crate) async fn open(&mut self, kind: StreamKind) -> Result<(), StreamError> {
        let run = self.local.run();
        let opened = self.local.codec().open_stream(run);
        self.handshake(kind, opened).await
    }

    /// Performs the handshake and encrypts the stream with `key`, regardless of the node's encryption mode.
    /// If `label` is given, it is sent instead of this node's label.
    pub(crate) async fn open_sealed(
        &mut self,
        kind: StreamKind,
        key: KeyId,
        label: Option<&Envelope>,
    ) -> Result<(), StreamError> {
        let run = self.local.run();
        let opened = self.local.codec().open_sealed(run, key, label);
        self.handshake(kind, opened).await
    }

    /// Performs the handshake on an outgoing stream, encrypting it with `key` instead of the key that this
    /// node normally uses.
    pub(crate) async fn open_under(&mut self, kind: StreamKind, key: &Key) -> Result<(), StreamError> {
        self.other_key = Some(Encryption::new(std::slice::from_ref(key)));
        self.open_sealed(kind, key.id(), None).await
    }

    async fn handshake(&mut self, kind: StreamKind, opened: StreamPreamble) -> Result<(), StreamError> {
        match opened {
            StreamPreamble::Plain(head) => {
                self.first.extend_from_slice(&head);
                self.channel.revocation = self.local.shared.credentials.revocation(None);
            }
            StreamPreamble::HashiCorp => {
                self.begin_hashicorp();
                return Ok(());
            }
            StreamPreamble::Sealed(head, opening) => {
                self.label = SmallVec::from_slice(PacketHeader::of(&head)?.label);
                let limit = self.limit;
                let channel = &mut self.channel;
                Self::within(limit, channel.write_all(&head)).await?;
                self.local.core.counters.stream_bytes_sent.fetch_add(head.len() as u64, Relaxed);
                let half = self.answer(KeyShare::LEN).await?;
                let half = half.first_chunk().ok_or(WireError::Truncated)?;
                self.encrypt(opening, KeyShare::read(*half), StreamEnd::Dialled)?;
            }
        }
        self.first.push(kind.byte());
        Ok(())
    }

    fn encrypt(&mut self, opening: Opening, accepted: KeyShare, end: StreamEnd) -> Result<(), StreamError> {
        let seals = match &self.other_key {
            Some(encryption) => encryption.stream(&self.label, opening, accepted, end),
            None => self.local.codec().seals().stream(&self.label, opening, accepted, end),
        };
        self.key = Some(opening.key);
        self.channel.encrypt(seals.ok_or(WireError::Sealed)?);
        // An explicitly chosen key need not be in the keyring, and serves only for one ping.
        if self.other_key.is_none() {
            self.channel.revocation = self.local.shared.credentials.revocation(self.key);
        }
        Ok(())
    }

    /// Reads the handshake of an incoming stream, and returns the stream's purpose.
    ///
    /// The whole handshake must complete within the stream's timeout. If other streams are waiting to be
    /// accepted, a peer that sends nothing is disconnected sooner.
    pub(crate) async fn kind(&mut self, permit: &StreamPermit) -> Result<StreamKind, StreamError> {
        let kind =
            unless_preempted(self.limit, permit, self.accept()).await.ok_or(StreamError::Timeout)??;
        if self.is_hashicorp() { self.hashicorp_kind().await } else { Ok(kind) }
    }

    /// Reads the handshake of an accepted stream. Fails as soon as the version, label or key does not match.
    async fn accept(&mut self) -> Result<StreamKind, StreamError> {
        if self.is_hashicorp() {
            // The purpose is known only from the first message, which may be large.
            return self.read_label().await.map(|()| StreamKind::User);
        }
        let deadline = Instant::now() + self.limit;
        let mut head = SmallVec::<[u8; 32]>::new();
        // Check the first byte alone, because the rest may differ in other protocol versions.
        self.read_head(1, &mut head, deadline).await?;
        check_wire(head[0])?;
        self.read_head(1, &mut head, deadline).await?;
        if head[1] == LABEL {
            self.read_head(1, &mut head, deadline).await?;
            let len = usize::from(head[2]);
            self.read_head(len + 1, &mut head, deadline).await?;
        }
        let head = PacketHeader::of(&head)?;
        self.label = SmallVec::from_slice(head.label);
        let sealed = self.local.codec().admit_stream(head)?;
        let mut kind = SmallVec::<[u8; 32]>::new();
        if sealed {
            let mut opening = SmallVec::<[u8; 32]>::new();
            self.read_head(SEAL_HEAD, &mut opening, deadline).await?;
            let opening =
                opening.first_chunk().map(|bytes| Opening::read(*bytes)).ok_or(WireError::Truncated)?;
            self.key = Some(opening.key);
            if !self.local.codec().seals().has(opening.key) {
                return Err(WireError::Sealed.into());
            }
            let run = self.local.run();
            let half = self.local.codec().seals().half(run);
            let answer = [&(KeyShare::LEN as u32).to_le_bytes()[..], &half.to_bytes()].concat();
            let channel = &mut self.channel;
            Self::within(self.limit, channel.write_all(&answer)).await?;
            self.local.core.counters.stream_bytes_sent.fetch_add(answer.len() as u64, Relaxed);
            self.encrypt(opening, half, StreamEnd::Accepted)?;
        } else {
            self.channel.revocation = self.local.shared.credentials.revocation(None);
            if self.local.codec().is_open() {
                up(&self.local.core.counters.streams_unsealed);
            }
        }
        self.read_head(1, &mut kind, deadline).await?;
        Ok(StreamKind::of(kind[0])?)
    }

    /// Reads `len` bytes of an incoming stream's handshake and appends them to `into`.
    pub(super) async fn read_head(
        &mut self,
        len: usize,
        into: &mut SmallVec<[u8; 32]>,
        deadline: Instant,
    ) -> Result<(), StreamError> {
        let at = into.len();
        into.resize(at + len, 0);
        self.read_exact(&mut into[at..], deadline).await?;
        self.received += len;
        Ok(())
    }

    /// Sends the rejection message `answer` to a peer whose handshake failed, and closes the stream.
    pub(crate) async fn refuse(&mut self, answer: &[u8]) {
        // Answer in plaintext, because there is no shared key.
        self.channel.stop_encryption();
        let missing = if answer.is_empty() { 0 } else { MAX_REFUSAL.saturating_sub(self.received) };
        let channel = &mut self.channel;
        let sent = &self.local.core.counters.stream_bytes_sent;
        let refusal = async {
            let mut rest = [0; MAX_REFUSAL];
            channel.read_exact(&mut rest[..missing]).await?;
            channel.write_all(answer).await?;
            sent.fetch_add(answer.len() as u64, Relaxed);
            channel.shutdown().await?;
            // Drain the input. Closing with unread data resets the connection, which could discard the
            // answer.
            tokio::io::copy(&mut channel.take(MAX_DRAINED), &mut tokio::io::sink()).await
        };
        let _ = timeout(self.limit / REFUSAL_TIMEOUT_DIVISOR, refusal).await;
    }
}
