//! The stream handshake. It checks the protocol version and cluster label, agrees on encryption keys, and
//! states the stream's purpose. This module also rejects peers whose version, label or key does not match.
//!
//! ```text
//! dialler ─► version  [LABEL length label]  flags  [opening]
//!         ◄─ [a frame with the accepting node's key share]
//!         ─► kind  frames..
//! ```
//!
//! Only an encrypted ("sealed") stream has the *opening*, which holds the ID of a cluster key and the dialler's
//! *key share*. Both ends derive the stream's own key from that cluster key and the two shares.

use std::io;

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::encryption::{Encryption, KeyShare, Opening, SEAL_HEAD, StreamEnd};
use memberlist_protocol::wire::packet::StreamPreamble;
use memberlist_protocol::wire::packet::header::{Envelope, LABEL, PacketHeader, check_wire};
use memberlist_protocol::wire::stream::{OTHER_WIRE, StreamKind};
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::body::plain_prefix;
use super::{FramedStream, HandshakeBytes, StreamError, unless_preempted};
use crate::context::streams::limits::StreamPermit;
use crate::metrics::increment;

/// Divisor that shortens a stream's timeout while this node is telling the peer that the stream was rejected.
const REFUSAL_TIMEOUT_DIVISOR: u32 = 10;

/// Maximum number of bytes that are read and discarded from a peer after its stream has been rejected.
const MAX_DRAINED_BYTES: u64 = 1 << 20;

/// Maximum length of a stream rejection message, in bytes. This node sends the rejection only after the peer
/// has sent at least this many bytes.
const MAX_REFUSAL_LEN: usize = OTHER_WIRE.len();

impl FramedStream<'_> {
    /// Performs the handshake, including key agreement, on a stream that this node opened. `kind` states the
    /// stream's purpose and is sent with the first frame.
    pub(crate) async fn open(&mut self, kind: StreamKind) -> Result<(), StreamError> {
        let run = self.local.run();
        let preamble = self.local.codec().open_stream(run);
        self.send_handshake(kind, preamble).await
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
        let preamble = self.local.codec().open_sealed(run, key, label);
        self.send_handshake(kind, preamble).await
    }

    /// Performs the handshake on an outgoing stream, encrypting it with `key` instead of the key that this
    /// node normally uses.
    pub(crate) async fn open_under(&mut self, kind: StreamKind, key: &Key) -> Result<(), StreamError> {
        let keys = std::slice::from_ref(key);
        self.explicit_encryption = Some(Encryption::new(keys));
        self.open_sealed(kind, key.id(), None).await
    }

    /// Runs the dialler's side of the handshake. Only an encrypted stream writes its header immediately, to agree on a
    /// key. Everything else waits in `unsent_handshake` for the first frame.
    async fn send_handshake(
        &mut self,
        kind: StreamKind,
        preamble: StreamPreamble,
    ) -> Result<(), StreamError> {
        match preamble {
            StreamPreamble::HashiCorp => self.begin_hashicorp(),
            StreamPreamble::Plain(head) => {
                self.watch_unencrypted_revocation();
                self.unsent_handshake.extend(&head);
                self.unsent_handshake.push(kind.byte());
            }
            StreamPreamble::Sealed(head, opening) => {
                let header = PacketHeader::of(&head)?;
                self.label = SmallVec::from(header.label);
                Self::within(self.timeout, self.channel.write_all(&head)).await?;
                self.count_sent(head.len());

                let response = self.read_response(KeyShare::LEN).await?;
                let share_bytes = response.first_chunk().ok_or(WireError::Truncated)?;
                self.start_encryption(opening, KeyShare::read(*share_bytes), StreamEnd::Dialled)?;
                self.unsent_handshake.push(kind.byte());
            }
        }
        Ok(())
    }

    /// Derives the stream's key, and encrypts all further traffic. `share` comes from the accepting node, and
    /// `end` is this node's end of the stream.
    fn start_encryption(
        &mut self,
        opening: Opening,
        share: KeyShare,
        end: StreamEnd,
    ) -> Result<(), StreamError> {
        self.key = Some(opening.key);
        let ciphers = match &self.explicit_encryption {
            Some(encryption) => encryption.stream(&self.label, opening, share, end),
            None => self.local.codec().seals().stream(&self.label, opening, share, end),
        };
        let ciphers = ciphers.ok_or(WireError::Sealed)?;
        self.channel.encrypt(ciphers);

        // An explicitly chosen key is never revoked: it need not be in the keyring, and serves only for one ping.
        if self.explicit_encryption.is_none() {
            self.channel.revocation = self.local.shared.credentials.revocation(self.key);
        }
        Ok(())
    }

    /// Reads the handshake of an incoming stream, and returns the stream's purpose.
    ///
    /// The whole handshake must complete within the stream's timeout. If other streams are waiting to be
    /// accepted, a peer that sends nothing is disconnected sooner.
    pub(crate) async fn read_kind(&mut self, permit: &StreamPermit) -> Result<StreamKind, StreamError> {
        let kind = match unless_preempted(self.timeout, permit, self.accept()).await {
            Some(result) => result?,
            None => return Err(StreamError::Timeout),
        };

        // HashiCorp's handshake states no purpose, so the first message must reveal it.
        if self.is_hashicorp() { self.hashicorp_kind().await } else { Ok(kind) }
    }

    /// Reads the handshake of an accepted stream. Fails as soon as the version, label or key does not match.
    async fn accept(&mut self) -> Result<StreamKind, StreamError> {
        if self.is_hashicorp() {
            self.read_label().await?;
            // `read_kind` replaces this placeholder. It reads the first message, which may be too large to read here.
            return Ok(StreamKind::User);
        }

        let deadline = Instant::now() + self.timeout;
        let mut header_bytes = HandshakeBytes::new();
        self.read_header(&mut header_bytes, deadline).await?;
        let header = PacketHeader::of(&header_bytes)?;
        self.label = SmallVec::from(header.label);

        let is_encrypted = self.local.codec().admit_stream(header)?;
        if is_encrypted {
            self.accept_encrypted(deadline).await?;
        } else {
            self.watch_unencrypted_revocation();
            self.count_unencrypted();
        }

        let mut kind_byte = HandshakeBytes::new();
        self.read_handshake_bytes(1, &mut kind_byte, deadline).await?;
        Ok(StreamKind::of(kind_byte[0])?)
    }

    /// Reads the version, the optional label and the flags into the empty buffer `header`.
    async fn read_header(
        &mut self,
        header: &mut HandshakeBytes,
        deadline: Instant,
    ) -> Result<(), StreamError> {
        // Check the first byte alone, because the rest may differ in other protocol versions.
        self.read_handshake_bytes(1, header, deadline).await?;
        check_wire(header[0])?;

        // The second byte either announces a label, or holds the flags.
        self.read_handshake_bytes(1, header, deadline).await?;
        if header[1] == LABEL {
            self.read_handshake_bytes(1, header, deadline).await?;
            let label_len = usize::from(header[2]);
            // One byte of flags follows the label.
            self.read_handshake_bytes(label_len + 1, header, deadline).await?;
        }
        Ok(())
    }

    /// Reads the dialler's opening, responds with this node's key share, and starts the encryption.
    async fn accept_encrypted(&mut self, deadline: Instant) -> Result<(), StreamError> {
        let mut buffer = HandshakeBytes::new();
        self.read_handshake_bytes(SEAL_HEAD, &mut buffer, deadline).await?;
        let opening_bytes = buffer.first_chunk().ok_or(WireError::Truncated)?;
        let opening = Opening::read(*opening_bytes);

        // Record the key before the check, so that the explanation of a refusal can name it.
        self.key = Some(opening.key);
        if !self.local.codec().seals().has(opening.key) {
            return Err(WireError::Sealed.into());
        }

        let run = self.local.run();
        // This node's share is its `half` of the stream's key.
        let share = self.local.codec().seals().half(run);
        let response = [plain_prefix(KeyShare::LEN).as_slice(), &share.to_bytes()].concat();
        Self::within(self.timeout, self.channel.write_all(&response)).await?;
        self.count_sent(response.len());

        self.start_encryption(opening, share, StreamEnd::Accepted)
    }

    /// Makes this unencrypted stream fail once the node requires encryption.
    fn watch_unencrypted_revocation(&mut self) {
        self.channel.revocation = self.local.shared.credentials.revocation(None);
    }

    /// Counts an unencrypted stream, if this node has a key but does not require encryption.
    pub(super) fn count_unencrypted(&self) {
        let is_encryption_optional = self.local.codec().is_open();
        if is_encryption_optional {
            increment(&self.local.core.counters.streams_unsealed);
        }
    }

    /// Reads `len` bytes of an incoming stream's handshake and appends them to `buffer`.
    pub(super) async fn read_handshake_bytes(
        &mut self,
        len: usize,
        buffer: &mut HandshakeBytes,
        deadline: Instant,
    ) -> Result<(), StreamError> {
        let start = buffer.len();
        buffer.resize(start + len, 0);
        self.read_exact(&mut buffer[start..], deadline).await?;
        self.handshake_bytes_read += len;
        Ok(())
    }

    /// Sends the rejection `message` to a peer whose handshake failed, and closes the stream.
    pub(crate) async fn refuse(&mut self, message: &[u8]) {
        // Respond in plaintext, because there is no shared key.
        self.channel.stop_encryption();
        let limit = self.timeout / REFUSAL_TIMEOUT_DIVISOR;
        let _ = timeout(limit, self.send_refusal(message)).await;
    }

    async fn send_refusal(&mut self, message: &[u8]) -> io::Result<()> {
        // Never send more bytes than the peer has sent. So before a message, read until the peer has sent at least
        // `MAX_REFUSAL_LEN` bytes in total.
        let missing =
            if message.is_empty() { 0 } else { MAX_REFUSAL_LEN.saturating_sub(self.handshake_bytes_read) };
        let mut discarded = [0; MAX_REFUSAL_LEN];
        self.channel.read_exact(&mut discarded[..missing]).await?;

        self.channel.write_all(message).await?;
        self.count_sent(message.len());
        self.channel.shutdown().await?;

        // Drain the input. Closing with unread data resets the connection, which could discard the message.
        let mut input = (&mut self.channel).take(MAX_DRAINED_BYTES);
        tokio::io::copy(&mut input, &mut tokio::io::sink()).await?;
        Ok(())
    }
}
