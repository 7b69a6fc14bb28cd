//! Streams in HashiCorp's protocol.
//!
//! A stream carries one message and usually one reply, each encrypted as a whole. An unencrypted message has
//! no length prefix, so its end is found by parsing its fields.

use std::io::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::hashicorp::body::kind;
use memberlist_protocol::wire::hashicorp::framing::put_label;
use memberlist_protocol::wire::hashicorp::stream::{Arrived, Extent};
use memberlist_protocol::wire::packet::header::LABEL;
use memberlist_protocol::wire::stream::StreamKind;
use smallvec::SmallVec;
use tokio::io::AsyncReadExt;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::body::{RESERVE_STEP, YIELD_AFTER_BYTES};
use super::{FramedStream, MAX_PING, StreamError};

/// Maximum number of bytes that encryption adds to a message.
const MAX_OVERHEAD: usize = 128;

impl FramedStream<'_> {
    /// Prepares an outgoing stream in HashiCorp's protocol, so that the cluster label is sent before the
    /// first message.
    pub(super) fn begin_hashicorp(&mut self) {
        let label = self.local.codec().label().to_owned();
        let mut first = Vec::new();
        put_label(label.as_bytes(), &mut first);
        (self.first, self.label) = (SmallVec::from_vec(first), SmallVec::from_slice(label.as_bytes()));
    }

    /// Writes one message from the slices in `body`, which must start with the message kind.
    pub(super) async fn write_hashicorp(&mut self, body: &[&[u8]]) -> Result<(), StreamError> {
        let compress = self.local.core.config.compress_streams;
        let message = self.local.codec().wrap_message(&self.label, compress, body.concat())?;
        let first = std::mem::take(&mut self.first);
        self.write_parts(&first, &[&message], message.len()).await
    }

    /// Reads the start of an accepted stream, which is either a label or the first byte of a message.
    pub(super) async fn read_label(&mut self) -> Result<(), StreamError> {
        let deadline = Instant::now() + self.limit;
        let mut head = SmallVec::<[u8; 32]>::new();
        self.read_head(1, &mut head, deadline).await?;
        if head[0] == LABEL {
            self.read_head(1, &mut head, deadline).await?;
            let len = usize::from(head[1]);
            self.read_head(len, &mut head, deadline).await?;
            if len == 0 {
                return Err(WireError::Label.into());
            }
            self.label = SmallVec::from_slice(&head[2..]);
        } else {
            self.early = vec![head[0]];
        }
        if self.local.codec().hears(&self.label) { Ok(()) } else { Err(WireError::Label.into()) }
    }

    /// Reads the first message of an accepted stream to determine the stream's purpose.
    pub(super) async fn hashicorp_kind(&mut self) -> Result<StreamKind, StreamError> {
        let config = &self.local.core.config;
        // `MAX_PING` leaves space for the header before a user payload.
        let max = config.max_state_size.max(config.max_message_size) + MAX_PING;
        let message = self.read_hashicorp(max).await?;
        let kind = match message.first() {
            Some(&kind::PING) => StreamKind::Ping,
            Some(&kind::PUSH_PULL) => StreamKind::PushPull,
            Some(&kind::USER) => StreamKind::User,
            _ => return Err(WireError::Kind.into()),
        };
        self.next = Some(message);
        Ok(kind)
    }

    /// Reads the next message, which may have at most `max` bytes.
    pub(super) async fn read_hashicorp(&mut self, max: usize) -> Result<Bytes, StreamError> {
        if let Some(message) = self.next.take() {
            return if message.len() <= max { Ok(message) } else { Err(WireError::TooLong.into()) };
        }
        let (deadline, mut body) = (Instant::now() + self.limit, std::mem::take(&mut self.early));
        let mut extent = Extent::default();
        self.release_memory();
        let len = loop {
            let missing = match extent.look(&body)? {
                Arrived::Whole(len) => break len,
                Arrived::Missing(len) => len,
            };
            if body.len() + missing > max + MAX_OVERHEAD {
                return Err(WireError::TooLong.into());
            }
            if body.capacity() == body.len() {
                let least = if body.capacity() < MAX_PING { MAX_PING } else { *RESERVE_STEP.start() };
                self.reserve(&mut body, missing.max(least), deadline).await?;
            }
            let room = (body.capacity() - body.len()).min(YIELD_AFTER_BYTES);
            let mut rest = (&mut self.channel).take(room as u64);
            let read = timeout_at(deadline, rest.read_buf(&mut body)).await;
            if read.map_err(|_| StreamError::Timeout)?? == 0 {
                return Err(self.map_read_error(ErrorKind::UnexpectedEof.into()));
            }
            if body.len() > YIELD_AFTER_BYTES {
                yield_now().await;
            }
        };
        self.local.core.counters.stream_bytes_received.fetch_add(body.len() as u64, Relaxed);
        body.truncate(len);
        let (message, sealed) = self.local.codec().unwrap_message(&self.label, body, max)?;
        if !sealed && self.local.codec().is_open() {
            crate::metrics::up(&self.local.core.counters.streams_unsealed);
        }
        Ok(message.into())
    }
}
