//! The application's message types, and their encoding.
//!
//! All encoding functions write into a buffer that each thread reuses. They differ in how they hand over the bytes:
//!
//! | function | result |
//! |---|---|
//! | [`encode`] | `Bytes`, which many recipients can share |
//! | [`collect_bytes`] | any type, such as the `MessageBytes` for a single recipient |
//! | [`encode_in`] | lends the buffer to a closure |
//! | [`encode_value`] | lends the buffer to a closure, and accepts values that are not messages |

use std::cell::Cell;
use std::time::Instant;

use actix::Message;
use bytes::Bytes;
pub use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::handler_name::MAX_NUMBERED_KIND;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::native as codec;
use memberlist_protocol::wire::tagged_kind::MAX_UNTAGGED;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::public_types::embedded::Embedded;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::json::Json;
use crate::public_types::json::fields::decode_value;
use crate::public_types::message_type::MessageType;
use crate::public_types::readable::{self, write_faithfully, write_with_check};
use crate::public_types::{AskError, SendError};
use crate::supervisor::catch;

/// An actix message that can be sent to other nodes. The type must be serializable, and must have a name
/// (`KIND`) that identifies it in network messages.
///
/// Use the [derive macro](macro@crate::PeerMessage), or implement the trait manually:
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
/// # Changing a type
/// By default, messages are encoded with bincode, which is compact and fast but not self-describing. If the fields
/// change, give the type a new [`KIND`](Self::KIND), such as `"cache.lookup/2"`, and register handlers for
/// both versions during the rolling deploy. A peer [refuses](crate::Cause::Undecodable) messages that it
/// would misread. With [`#[peer_message(json)]`](Self::IS_JSON), you can add fields without a new `KIND`.
///
/// # Encoding limits
/// bincode cannot decode `serde_json::Value`, types that use serde's `tag`, `untagged` or `flatten`, or
/// fields omitted by `skip_serializing_if`. Sending such a type fails with
/// [`SendError::Encode`](crate::SendError::Encode), which names the cause. To use these features, add
/// `#[peer_message(json)]`, or wrap the field in [`Json`].
///
/// The same limit applies to `toml::Value`, and to `skip_serializing` without `skip_deserializing`. Values
/// can be nested up to 128 levels deep, or 127 in JSON.
///
/// For large binary fields, use [`Bytes`] with that crate's `serde` feature, or use `serde_bytes`. With
/// either option, encoding 64 KiB takes less than 1 µs, compared with 76 µs for a `Vec<u8>`.
///
/// Messages are decoded, and responses are encoded, on the node's thread or on a thread that runs one of
/// its connections. `Serialize` and `Deserialize` must therefore only convert the value, and must not block. If
/// either panics, only the affected message is lost.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be sent to other nodes, because it does not implement `PeerMessage`",
    note = "add `#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]` to the message type"
)]
pub trait PeerMessage:
    Message<Result: Serialize + DeserializeOwned + Send> + Serialize + DeserializeOwned + Send + 'static
{
    /// The name of the type on the wire. It must be the same on all nodes, and 1 to 64 bytes long. A cast or a
    /// broadcast compiles only with at most 58 bytes.
    ///
    /// Two types on the same node must not share a `KIND`. If they do, `ClusterBuilder::start` or
    /// `Services::register` fails. `Cluster::serve` instead keeps the type that was registered first, and
    /// logs both of the conflicting types.
    ///
    /// A derived `KIND` has no module, so `files::Delete` and `users::Delete` in one crate compile only with an
    /// explicit `KIND` or another version. If one is in a package's library and the other in its binary, a process that
    /// has used both types refuses to send or serve them.
    ///
    /// ```compile_fail,E0428
    /// # use {actix::Message, actix_memberlist::PeerMessage, serde::{Deserialize, Serialize}};
    /// #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "()")]
    /// struct Delete(u64);
    ///
    /// mod users {
    /// #   use {actix::Message, actix_memberlist::PeerMessage, serde::{Deserialize, Serialize}};
    ///     #[derive(Message, PeerMessage, Serialize, Deserialize)]
    ///     #[rtype(result = "()")]
    ///     struct Delete(u64);
    /// }
    /// ```
    const KIND: &'static str;

    /// The priority class of the message; see [`Lane`]. The default is `Ordered`.
    const LANE: Lane = Lane::Ordered;

    /// Whether the message and its result are encoded with their field names, as if each were wrapped in
    /// [`Json`]. `#[peer_message(json)]` sets this constant. The rules and limits of `Json` apply.
    ///
    /// Changing the constant requires a new [`KIND`](Self::KIND). It has no effect where the type is a field or
    /// the result of another message, or a value of a shared map.
    ///
    /// A message with an unknown variant, or without a required field,
    /// fails with `NotSent::Never(Undecodable)`, and the receiver logs the cause. Such a result fails with
    /// `AskError::Reply` after the handler has run.
    ///
    /// If a whole message and its whole result are already wrapped, the attribute can replace both wrappers
    /// without a new version.
    const IS_JSON: bool = false;

    /// Whether this type is an envelope, such as the request to a keyed actor. Applications keep the default.
    ///
    /// An envelope only wraps an already encoded payload, and its result wraps an encoded response.
    ///
    /// The last field of an envelope, and of its result, is an `Option` that is always `None`. That field
    /// exists only to declare the payload's type. Peers check the payload types for compatibility as if the
    /// payloads were sent directly.
    const IS_ENVELOPE: bool = false;

    /// For a derived `KIND`, the library or binary that defines the type.
    #[doc(hidden)]
    const DERIVED_IN: Option<&'static str> = None;

    /// Whether this is one of the library's own types. They keep only the order within their handler, and do not wait
    /// for a starting replica, because their senders act on `NoHandler`.
    #[doc(hidden)]
    const IS_LIBRARY: bool = false;
}

impl<T: PeerMessage> PeerMessage for Json<T> {
    const KIND: &'static str = T::KIND;
    const LANE: Lane = T::LANE;
    const IS_JSON: bool = T::IS_JSON;
    const DERIVED_IN: Option<&'static str> = T::DERIVED_IN;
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

/// A message with its sender and deadline, for handlers registered with
/// [`Cluster::serve_requests`](crate::Cluster::serve_requests).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request<M> {
    /// The sender.
    pub from: NodeId,
    /// The time at which the sender stops waiting for the response, on this node's clock. It is accurate only
    /// to within the network latency. `None` unless the message was sent with [`ask`](crate::Peer::ask).
    pub deadline: Option<Instant>,
    /// The message.
    pub msg: M,
    pub(crate) span: HandlerSpan,
}

impl<M> Request<M> {
    /// Returns the tracing span that the [`TraceHook`](crate::TraceHook) created for this message, or a
    /// disabled span if there is none.
    pub fn span(&self) -> tracing::Span {
        self.span.to_span()
    }
}

impl<M: PeerMessage> Message for Request<M> {
    type Result = M::Result;
}

/// A marker for the result type of a one-way message. It is implemented only for `()`.
///
/// Broadcasting a message with any other result type does not compile:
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
    message = "a broadcast has no response, but the result type of this message is `{Self}`",
    label = "this message expects a response",
    note = "use `Cluster::ask_all`, or change the result type to `()`"
)]
pub trait NoResult {}

impl NoResult for () {}

/// Checks at compile time that the `KIND` has a valid length.
pub(crate) const fn check<M: PeerMessage>() {
    const { assert!(!M::KIND.is_empty() && M::KIND.len() <= MAX_KIND, "KIND must be 1 to 64 bytes long") };
}

/// Checks at compile time that the message's `KIND` is short enough for a numbered handler. Such a handler is
/// registered under a numeric ID. The ID is sent as part of the `KIND`, so the length limit is lower than
/// usual.
pub(crate) const fn check_numbered<M: PeerMessage>() {
    const {
        assert!(
            M::KIND.len() <= MAX_NUMBERED_KIND,
            "the KIND of a numbered handler must be at most 46 bytes long"
        );
    }
}

/// Checks at compile time that the `KIND` leaves room for the fingerprint by which a receiver checks the type.
pub(crate) const fn check_tagged<M: PeerMessage>() {
    const {
        assert!(
            M::KIND.len() <= MAX_UNTAGGED,
            "the KIND of a cast, a broadcast or a `Shared` value must be at most 58 bytes long"
        );
    }
}

/// Encodes a message in the format that nodes exchange. Use [`from_bytes`](crate::from_bytes) to decode it.
///
/// The default encoding is not self-describing. If another release will read the bytes, use
/// [JSON](PeerMessage::IS_JSON), or store the type's [description](MessageType::description) with them.
///
/// # Errors
/// Returns [`SendError::Encode`] if the message cannot be encoded.
pub fn encode<M: PeerMessage>(msg: &M) -> Result<Bytes, SendError> {
    check::<M>();
    collect_bytes(|bytes| write(msg, bytes), Bytes::copy_from_slice)
}

/// Returns the bytes that `write` produces. A short result is passed to `copy`, so that its buffer can be reused. A
/// long result takes over the buffer, which is too large to retain.
#[inline]
pub(crate) fn collect_bytes<B: From<Vec<u8>>, E>(
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    copy: impl FnOnce(&[u8]) -> B,
) -> Result<B, E> {
    let mut bytes = take_buffer();
    write(&mut bytes)?;
    if bytes.len() > MAX_RETAINED_BUFFER_BYTES {
        return Ok(bytes.into());
    }

    let copied = copy(&bytes);
    keep_buffer(bytes);
    Ok(copied)
}

/// Decodes a message that was encoded with [`to_bytes`](crate::to_bytes).
///
/// # Errors
/// Returns the reason if the bytes are not a valid `M`.
pub fn decode<M: PeerMessage>(bytes: &[u8]) -> Result<M, String> {
    if M::IS_JSON {
        return decode_value(bytes).map(Json::into_inner);
    }

    // `Deserialize` is application code, and may panic.
    let decoded = catch(|| codec::decode_payload(bytes))?;
    decoded.map_err(|error| readable::why_not::<M>(bytes).unwrap_or_else(|| error.to_string()))
}

/// Works like [`decode`] for the message `M` or its result `T` from a peer, which must not have renamed JSON fields.
///
/// # Errors
/// Returns the reason, which quotes no value.
pub fn decode_received<M: PeerMessage, T: Serialize + DeserializeOwned + 'static>(
    bytes: &[u8],
) -> Result<T, String> {
    if let Ok(Ok(value)) = catch(|| decode_unguarded::<M, T>(bytes)) {
        return Ok(value);
    }
    Err(why_undecodable::<M, T>(bytes).unwrap_or_else(|| WireError::Malformed.to_string()))
}

/// Works like [`decode_received`], but neither catches a panic nor explains a failure.
#[inline]
pub(crate) fn decode_unguarded<M: PeerMessage, T: Serialize + DeserializeOwned + 'static>(
    bytes: &[u8],
) -> Result<T, WireError> {
    if M::IS_JSON {
        codec::decode_payload(bytes).map(|received: Embedded<M, T>| received.0)
    } else {
        codec::decode_payload(bytes)
    }
}

/// Explains why [`decode_received`] fails, if the cause is known. The text quotes no value, so it can be logged.
#[cold]
pub fn why_undecodable<M: PeerMessage, T: Serialize + DeserializeOwned + 'static>(
    bytes: &[u8],
) -> Option<String> {
    if M::IS_JSON { decode_value::<Embedded<M, T>>(bytes).err() } else { readable::why_not::<T>(bytes) }
}

/// Decodes the response to a request of type `M`.
#[inline]
pub(crate) fn decode_result<M: PeerMessage>(bytes: &[u8]) -> Result<M::Result, AskError> {
    decode_received::<M, M::Result>(bytes).map_err(AskError::Reply)
}

/// Encodes a message into the empty buffer `out`, and checks that a receiver could decode it. The first message of a
/// type also creates the type's description.
pub(crate) fn write<M: PeerMessage>(msg: &M, out: &mut Vec<u8>) -> Result<(), SendError> {
    // This also caches the description, so that no link has to trace the type.
    let check_type = || MessageType::of::<M>().check_kind_is_unique();
    let written = if M::IS_JSON {
        write_with_check::<Json<M>>(&Json(msg), out, check_type)
    } else {
        write_with_check::<M>(msg, out, check_type)
    };
    written.map_err(SendError::Encode)
}

/// Maximum capacity of the encoding buffer that a thread retains, in bytes.
const MAX_RETAINED_BUFFER_BYTES: usize = 16 << 10;

thread_local! {
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Takes this thread's reusable encoding buffer. Returns a new buffer if that buffer is already in use. This
/// happens if a `Serialize` implementation itself sends a message.
#[inline]
fn take_buffer() -> Vec<u8> {
    let mut bytes = BUFFER.try_with(Cell::take).unwrap_or_default();
    bytes.clear();
    bytes
}

/// Stores a buffer for the next call to [`take_buffer`], unless the buffer has grown too large.
#[inline]
fn keep_buffer(bytes: Vec<u8>) {
    if bytes.capacity() <= MAX_RETAINED_BUFFER_BYTES {
        let _ = BUFFER.try_with(|buffer| buffer.set(bytes));
    }
}

/// Encodes any `T`, or a reference that is written like one, as [`encode`] would encode a message. Passes the bytes to
/// `use_bytes`.
///
/// # Errors
/// Returns the reason if the value cannot be encoded, or if it would be read back as another value.
pub fn encode_value<T: Serialize + DeserializeOwned>(
    value: &impl Serialize,
    use_bytes: &mut dyn FnMut(&[u8]),
) -> Result<(), String> {
    let mut bytes = take_buffer();
    let result = write_faithfully::<T>(value, &mut bytes);
    if result.is_ok() {
        use_bytes(&bytes);
    }
    keep_buffer(bytes);
    result
}

/// Encodes a message into a reusable buffer, and returns the result of passing the bytes to `use_bytes`.
#[inline]
pub fn encode_in<M: PeerMessage, T>(msg: &M, use_bytes: impl FnOnce(&[u8]) -> T) -> Result<T, SendError> {
    check::<M>();
    let mut bytes = take_buffer();
    let result = write(msg, &mut bytes).map(|()| use_bytes(&bytes));
    keep_buffer(bytes);
    result
}
