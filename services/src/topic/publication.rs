//! The wire format of the messages that a publisher sends to hubs.

use actix::Message;
use actix_memberlist::internal::{Embedded, Encoding, encode_payload};
use actix_memberlist::{PeerMessage, SendError, to_bytes};
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum size of a published message, in bytes.
pub const MAX_PUBLISHED: usize = 20 << 20;

/// The message size, in bytes, that every node is guaranteed to accept. A message up to this size is sent
/// without checking the receivers' size limits.
pub(super) const MAX_SHORT_MESSAGE: usize = 1024;

/// The framing overhead of a message or piece, in bytes.
const MESSAGE_OVERHEAD: usize = 64;

/// The position of a message in the sequence that one node publishes to a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Place")]
pub(super) struct Position {
    /// Identifies the sequence to which the message belongs. The epoch increases whenever the publishing node
    /// restarts its sequence numbers.
    pub(super) epoch: u64,
    pub(super) number: u64,
}

/// A placeholder that stands for a message of any type. It is used when the encoded message is appended
/// separately. Deserializing the placeholder reads no fields, so it has no schema. It is therefore compatible
/// with every message type.
pub(super) struct AnyMessage;

impl Encoding for AnyMessage {}

impl Serialize for AnyMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

impl<'de> Deserialize<'de> for AnyMessage {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Ok(Self)
    }
}

/// A message from a publisher to a hub.
#[derive(Serialize, Deserialize)]
#[serde(bound = "M: Encoding")]
pub(super) enum Publication<M> {
    Message(Position, Embedded<M>),
    /// One piece of a published message that is too large to send over the link at once. `at` is the position of
    /// that message, and `left` is the number of pieces that follow.
    Piece {
        at: Position,
        index: u32,
        left: u32,
        bytes: Bytes,
    },
    /// A notice that lets a hub detect lost messages. `first` is the sequence number of the first message
    /// that was meant for the hub. `at` is the position of the last published message.
    Last {
        first: u64,
        at: Position,
    },
}

impl<M> Publication<M> {
    #[inline]
    pub(super) fn position(&self) -> Position {
        match self {
            Self::Message(position, _)
            | Self::Piece { at: position, .. }
            | Self::Last { at: position, .. } => *position,
        }
    }
}

impl<M: 'static> Message for Publication<M> {
    type Result = ();
}

impl<M: Encoding> PeerMessage for Publication<M> {
    const KIND: &'static str = "services.publication/1";
    const IS_LIBRARY: bool = true;
}

/// The size, in bytes, of the buffer into which the short messages of a busy topic are encoded. Sharing one
/// buffer saves allocations.
const SHARED_BUFFER_SIZE: usize = 16 << 10;

/// The memory into which a topic's publications are encoded.
#[derive(Default)]
pub(super) struct PublicationBuffer {
    header: Vec<u8>,
    bytes: BytesMut,
}

impl PublicationBuffer {
    /// Encodes a message that needs no pieces. It shares an allocation with later messages if the topic `is_busy`.
    #[inline]
    pub(super) fn encode(
        &mut self,
        position: Position,
        message: &[u8],
        is_busy: impl FnOnce() -> bool,
    ) -> Result<Bytes, SendError> {
        self.header.clear();
        let header = Publication::Message(position, Embedded::new(AnyMessage));
        encode_payload(&header, &mut self.header).map_err(SendError::Encode)?;

        let len = self.header.len() + message.len();
        if self.bytes.capacity() < len {
            let is_shared = len <= MAX_SHORT_MESSAGE && is_busy();
            let capacity = if is_shared { SHARED_BUFFER_SIZE } else { len };
            self.bytes = BytesMut::with_capacity(capacity);
        }

        self.bytes.extend_from_slice(&self.header);
        self.bytes.extend_from_slice(message);
        Ok(self.bytes.split().freeze())
    }
}

/// Returns the size of the largest message or piece for links whose size limit is `max_ordered`.
pub(super) fn max_piece(max_ordered: usize) -> usize {
    max_ordered.saturating_sub(MESSAGE_OVERHEAD).max(MAX_SHORT_MESSAGE)
}

/// Encodes a message in pieces of at most `max_piece` bytes.
pub(super) fn encode_pieces(
    position: Position,
    message: &[u8],
    max_piece: usize,
) -> Result<Vec<Bytes>, SendError> {
    let count = message.len().div_ceil(max_piece) as u32;
    let pieces = (0..).zip(message.chunks(max_piece)).map(|(index, chunk)| {
        let left = count - 1 - index;
        let bytes = Bytes::copy_from_slice(chunk);
        to_bytes(&Publication::<AnyMessage>::Piece { at: position, index, left, bytes })
    });
    pieces.collect()
}
