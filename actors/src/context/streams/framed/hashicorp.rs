//! Streams in HashiCorp's protocol.
//!
//! A stream carries one message and usually one response, each encrypted as a whole. An unencrypted message has
//! no length prefix, so its end is found by parsing its fields.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::hashicorp::framing::put_label;
use memberlist_protocol::wire::hashicorp::messages::kind;
use memberlist_protocol::wire::hashicorp::stream::{Arrived, Extent};
use memberlist_protocol::wire::packet::header::LABEL;
use memberlist_protocol::wire::stream::StreamKind;
use smallvec::SmallVec;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::body::{MIN_RESERVATION, YIELD_AFTER_BYTES, spare_capacity};
use super::{FramedStream, HandshakeBytes, MAX_PING, StreamError};

/// Maximum number of bytes that encryption adds to a message.
const MAX_OVERHEAD: usize = 128;

impl FramedStream<'_> {
    /// Prepares an outgoing stream in HashiCorp's protocol, so that the cluster label is sent before the
    /// first message.
    pub(super) fn begin_hashicorp(&mut self) {
        let label = self.local.codec().label().to_owned();
        self.label = SmallVec::from(label.as_bytes());

        let mut encoded_label = Vec::new();
        put_label(label.as_bytes(), &mut encoded_label);
        self.unsent_handshake = SmallVec::from(encoded_label);
    }

    /// Writes one message from the slices in `parts`, which must start with the message kind.
    pub(super) async fn write_hashicorp(&mut self, parts: &[&[u8]]) -> Result<(), StreamError> {
        let should_compress = self.local.core.config.compress_streams;
        let message = self.local.codec().wrap_message(&self.label, should_compress, parts.concat())?;
        let head = std::mem::take(&mut self.unsent_handshake);
        self.write_parts(&head, &[&message], message.len()).await
    }

    /// Reads and checks the label of an accepted stream. The stream starts either with the byte [`LABEL`], a
    /// length byte and the label, or directly with a message.
    pub(super) async fn read_label(&mut self) -> Result<(), StreamError> {
        let deadline = Instant::now() + self.timeout;
        let mut head = HandshakeBytes::new();
        self.read_handshake_bytes(1, &mut head, deadline).await?;

        if head[0] == LABEL {
            self.read_handshake_bytes(1, &mut head, deadline).await?;
            let label_len = usize::from(head[1]);
            self.read_handshake_bytes(label_len, &mut head, deadline).await?;
            if label_len == 0 {
                return Err(WireError::Label.into());
            }
            self.label = SmallVec::from(&head[2..]);
        } else {
            // There is no label, so this byte already belongs to the first message.
            self.peeked_bytes = vec![head[0]];
        }

        let is_accepted = self.local.codec().hears(&self.label);
        if is_accepted { Ok(()) } else { Err(WireError::Label.into()) }
    }

    /// Reads the first message of an accepted stream to determine the stream's purpose. The next read returns
    /// that message again.
    pub(super) async fn hashicorp_kind(&mut self) -> Result<StreamKind, StreamError> {
        let config = &self.local.core.config;
        // `MAX_PING` leaves space for the header before a user payload.
        let max_size = config.max_state_size.max(config.max_message_size) + MAX_PING;
        let message = self.read_hashicorp(max_size).await?;

        let kind = match message.first() {
            Some(&kind::PING) => StreamKind::Ping,
            Some(&kind::PUSH_PULL) => StreamKind::PushPull,
            Some(&kind::USER) => StreamKind::User,
            _ => return Err(WireError::Kind.into()),
        };
        self.peeked_message = Some(message);
        Ok(kind)
    }

    /// Reads and decrypts the next message, which may have at most `max_size` bytes.
    pub(super) async fn read_hashicorp(&mut self, max_size: usize) -> Result<Bytes, StreamError> {
        if let Some(message) = self.peeked_message.take() {
            return if message.len() <= max_size { Ok(message) } else { Err(WireError::TooLong.into()) };
        }

        let mut buffer = std::mem::take(&mut self.peeked_bytes);
        let len = self.read_until_complete(&mut buffer, max_size).await?;
        self.local.core.counters.stream_bytes_received.fetch_add(buffer.len() as u64, Relaxed);
        // Any bytes after the message are discarded, because each side of a stream sends only one message.
        buffer.truncate(len);

        let (message, was_encrypted) = self.local.codec().unwrap_message(&self.label, buffer, max_size)?;
        if !was_encrypted {
            self.count_unencrypted();
        }
        Ok(message.into())
    }

    /// Reads into `buffer` until it starts with a whole message. Returns the length of that message.
    async fn read_until_complete(
        &mut self,
        buffer: &mut Vec<u8>,
        max_size: usize,
    ) -> Result<usize, StreamError> {
        let deadline = Instant::now() + self.timeout;
        self.release_memory();

        // `Extent` parses the bytes received so far, to find out where the message ends.
        let mut extent = Extent::default();
        loop {
            let missing = match extent.look(buffer)? {
                Arrived::Whole(len) => return Ok(len),
                Arrived::Missing(missing) => missing,
            };
            if buffer.len() + missing > max_size + MAX_OVERHEAD {
                return Err(WireError::TooLong.into());
            }

            if spare_capacity(buffer) == 0 {
                // `missing` is only a lower bound, so grow by more. The first step stays small enough for a ping to
                // bypass the memory budget.
                let min_growth = if buffer.capacity() < MAX_PING { MAX_PING } else { MIN_RESERVATION };
                self.reserve(buffer, missing.max(min_growth), deadline).await?;
            }
            let max_len = spare_capacity(buffer).min(YIELD_AFTER_BYTES);
            self.read_more(buffer, max_len, deadline).await?;

            if buffer.len() > YIELD_AFTER_BYTES {
                yield_now().await;
            }
        }
    }
}
