//! Messages of the program's own types, between nodes.

use std::cell::Cell;
use std::time::Instant;

use actix::Message;
use bytes::Bytes;
pub use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::MAX_NUMBERED_KIND;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::native as codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::message_type::MessageType;
use crate::public_types::{SendError, readable};
use crate::supervisor::catch;

/// A message to actors on other nodes: an actix message that serde can encode, with a name.
///
/// ```
/// use actix::Message;
/// use actix_memberlist::PeerMessage;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Message, Serialize, Deserialize)]
/// #[rtype(result = "Option<String>")]
/// struct Lookup { key: String }
///
/// impl PeerMessage for Lookup {
///     const KIND: &'static str = "cache.lookup/1";
/// }
/// ```
///
/// Messages are encoded with bincode, which is short and fast, but does not describe the fields. If the
/// fields of a type change, it is another type: give it another [`KIND`](Self::KIND)
/// (`"cache.lookup/2"`), and serve both while there are nodes with the old one. A peer
/// [refuses](crate::Cause::Undecodable) messages that it would read as something else.
///
/// Fields of many bytes should be [`Bytes`] with that crate's feature `serde` (or `serde_bytes`), not
/// `Vec<u8>`: 64 KiB take less than 1 µs so, and 76 µs as a `Vec<u8>`.
///
/// bincode cannot read everything back that it writes: not `serde_json::Value`, nor types with serde's `tag`, `untagged` or
/// `flatten`, or a field that `skip_serializing_if` leaves out. Sending one is a
/// [`SendError::Encode`](crate::SendError::Encode) that names the cause. Wrap such a field, or the whole message, in
/// [`Json`](crate::Json), which also lets you add fields without a new `KIND`.
///
/// Messages are decoded, and the results of handlers encoded, on the node's own thread: their `Deserialize` and
/// `Serialize` must do nothing but convert the value. If they panic, only that message is lost.
pub trait PeerMessage:
    Message<Result: Serialize + DeserializeOwned + Send> + Serialize + DeserializeOwned + Send + 'static
{
    /// The name of the type between nodes: 1 to 64 bytes, the same on all of them.
    const KIND: &'static str;

    /// The priority class of the message: see [`Lane`].
    const LANE: Lane = Lane::Ordered;

    /// Whether the message and its result only carry encoded payloads. The last field of each is then an `Option` that
    /// is always `None` and names the payload's type, and links compare those types as if they were sent directly.
    #[doc(hidden)]
    const IS_ENVELOPE: bool = false;
}

/// A message together with its sender, for handlers that were registered with
/// [`Cluster::serve_from`](crate::Cluster::serve_from).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FromPeer<M> {
    /// The sender.
    pub from: NodeId,
    /// The message.
    pub msg: M,
}

impl<M: PeerMessage> Message for FromPeer<M> {
    type Result = M::Result;
}

/// Like [`FromPeer`], but also delivered if the sender's address cannot be verified.
pub(crate) struct MaybeFromPeer<M> {
    pub(crate) from: Option<NodeId>,
    pub(crate) msg: M,
}

impl<M: Message> Message for MaybeFromPeer<M> {
    type Result = M::Result;
}

/// A message together with its sender and the time until which the sender waits for the answer, for
/// handlers that were registered with [`Cluster::serve_requests`](crate::Cluster::serve_requests).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request<M> {
    /// The sender.
    pub from: NodeId,
    /// The time until which the sender waits for the answer, by this node's clock. It is inexact by the
    /// latency between the two nodes. A message that was sent without [`ask`](crate::Peer::ask) has
    /// none.
    pub deadline: Option<Instant>,
    /// The message.
    pub msg: M,
    pub(crate) span: HandlerSpan,
}

impl<M> Request<M> {
    /// Returns the span that the [`TraceHook`](crate::TraceHook) created for this message, or a disabled span.
    pub fn span(&self) -> tracing::Span {
        self.span.to_span()
    }
}

impl<M: PeerMessage> Message for Request<M> {
    type Result = M::Result;
}

/// The result of a message without an answer: `()`.
///
/// A message with another result does not compile as a broadcast:
///
/// ```compile_fail
/// # use actix::Message;
/// # use actix_memberlist::{Cluster, PeerMessage};
/// # use serde::{Deserialize, Serialize};
/// #[derive(Message, Serialize, Deserialize)]
/// #[rtype(result = "u32")]
/// struct Add(u32, u32);
/// impl PeerMessage for Add { const KIND: &'static str = "add/1"; }
///
/// fn example(node: &Cluster) {
///     let _ = node.broadcast(&Add(2, 3)); // ask with `ask_all`
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "a broadcast has no answer, and the result of this message is `{Self}`",
    label = "this message wants an answer",
    note = "ask each member with `Cluster::ask_all`, or give the message the result `()`"
)]
pub trait NoResult {}

impl NoResult for () {}

/// A check at compile time that a KIND is valid.
pub(crate) const fn check<M: PeerMessage>() {
    const { assert!(!M::KIND.is_empty() && M::KIND.len() <= MAX_KIND, "a KIND has 1 to 64 bytes") };
}

/// A check at compile time that a KIND has room for a number.
pub(crate) const fn check_numbered<M: PeerMessage>() {
    const {
        assert!(
            M::KIND.len() <= MAX_NUMBERED_KIND,
            "the KIND of a handler with a number has at most 46 bytes"
        )
    };
}

/// The bytes of a message as they travel between nodes. [`from_bytes`](crate::from_bytes) reads them.
///
/// The bytes do not describe the type. If another release will read them, encode a [`Json`](crate::Json), or store the
/// [description](MessageType::description) beside them.
///
/// # Errors
/// [`SendError::Encode`].
// A short one gets memory of exactly its length.
pub fn encode<M: PeerMessage>(msg: &M) -> Result<Bytes, SendError> {
    check::<M>();
    let mut bytes = take_buffer();
    write(msg, &mut bytes)?;
    if bytes.len() > KEPT {
        return Ok(bytes.into());
    }
    let short = Bytes::copy_from_slice(&bytes);
    keep_buffer(bytes);
    Ok(short)
}

/// Reads a message from its bytes.
///
/// # Errors
/// The reason, if they are none of that type.
pub fn decode<M: PeerMessage>(bytes: &[u8]) -> Result<M, String> {
    // `Deserialize` is the program's, and may panic.
    let read = catch(|| codec::decode_payload(bytes))?;
    read.map_err(|error| readable::why_not::<M>(bytes).unwrap_or_else(|| error.to_string()))
}

fn write<M: PeerMessage>(msg: &M, out: &mut Vec<u8>) -> Result<(), SendError> {
    let is_first = codec::encode_payload(msg, out).and_then(|()| readable::check::<M>(out));
    if is_first.map_err(SendError::Encode)? {
        // Links send this description of the type to their peers.
        MessageType::of::<M>();
    }
    Ok(())
}

/// The most memory that a thread keeps for the next message, in bytes.
const KEPT: usize = 16 << 10;

thread_local! {
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The buffer of this thread for the next message. A `Serialize` that sends a message itself gets
/// another buffer.
fn take_buffer() -> Vec<u8> {
    let mut bytes = BUFFER.try_with(Cell::take).unwrap_or_default();
    bytes.clear();
    bytes
}

fn keep_buffer(bytes: Vec<u8>) {
    if bytes.capacity() <= KEPT {
        let _ = BUFFER.try_with(|buffer| buffer.set(bytes));
    }
}

/// Encodes a message into memory that is used again, and passes the bytes to `then`.
pub(crate) fn encode_in<M: PeerMessage, T>(msg: &M, then: impl FnOnce(&[u8]) -> T) -> Result<T, SendError> {
    check::<M>();
    let mut bytes = take_buffer();
    let result = write(msg, &mut bytes).map(|()| then(&bytes));
    keep_buffer(bytes);
    result
}
