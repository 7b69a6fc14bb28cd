//! Caches the schemas of peers' message types. If a datagram or broadcast has an unknown schema, this module
//! buffers the message until the schema has been fetched.

use std::any::TypeId;
use std::cell::{Cell, RefCell};

use bytes::Bytes;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::schema::compare::Difference;

use crate::public_types::message_type::MessageType;
use crate::runtime::ResponseSender;

/// Maximum number of schemas that are being fetched concurrently.
const MAX_LOOKUPS: usize = 256;

/// The number of cached schemas at which the cache is cleared.
const MAX_SCHEMAS: usize = 256;

/// Size limit for the buffer of messages that are waiting for their schemas, in bytes. Once the limit is
/// reached, further messages are rejected. The last accepted message may exceed the limit, so that a
/// broadcast of any size can be buffered.
const MAX_HELD_BYTES: usize = 4 << 20;

/// Estimated memory overhead of each message that is waiting for a schema, in bytes.
const HELD_OVERHEAD: usize = 128;

/// Identifies a schema lookup. The first element is the node that sent the message. The second is the
/// message's KIND, including its type fingerprint.
type LookupKey = (NodeId, Box<str>);

/// A message that arrived as a datagram or as a broadcast, and therefore without its schema.
pub(crate) struct UnlinkedMessage {
    pub(crate) bytes: Bytes,
    /// Whether the message arrived over a stream.
    pub(crate) reliable: bool,
    /// The response channel for the delivery receipt, if the sender is waiting for a receipt.
    pub(crate) responder: Option<ResponseSender<Receipt>>,
}

impl UnlinkedMessage {
    fn size(&self) -> usize {
        self.bytes.len() + HELD_OVERHEAD
    }
}

/// A cache of the schemas of peers' message types, looked up by type fingerprint. It also buffers the
/// messages whose schemas are still being fetched.
#[derive(Default)]
pub(crate) struct RemoteTypes {
    /// The cached schemas, keyed by message KIND and type fingerprint. Senders that use the same fingerprint
    /// share an entry.
    schemas: RefCell<SortedMap<Box<str>, RemoteType>>,
    /// The messages that are buffered until their schema arrives. One schema request is in flight for each
    /// key in this map.
    held: RefCell<SortedMap<LookupKey, Vec<UnlinkedMessage>>>,
    held_bytes: Cell<usize>,
}

struct RemoteType {
    schema: Bytes,
    last_comparison: Option<Comparison>,
}

/// The result of comparing a peer's schema with a local type.
struct Comparison {
    local_type: TypeId,
    /// See [`MessageType::replaced_fields`].
    result: Result<Vec<Difference>, String>,
}

impl RemoteTypes {
    /// Checks whether a handler for the type `served` can accept the message `bytes`. `tagged_kind` is the message's
    /// KIND with its type fingerprint. Returns `None` if the sender's schema is not cached.
    pub(crate) fn check(
        &self,
        tagged_kind: &str,
        bytes: &[u8],
        served: &MessageType,
    ) -> Option<Result<(), String>> {
        if served.form(false).tagged_kind == tagged_kind {
            return Some(Ok(()));
        }

        let mut schemas = self.schemas.borrow_mut();
        let RemoteType { schema, last_comparison } = schemas.get_mut(tagged_kind)?;
        last_comparison.take_if(|comparison| comparison.local_type != served.id());
        let compare = || Comparison { local_type: served.id(), result: served.replaced_fields(schema) };

        let refusal = match &last_comparison.get_or_insert_with(compare).result {
            Ok(replaced) => replaced.iter().find(|field| field.affects(bytes)).map(ToString::to_string),
            Err(difference) => Some(difference.clone()),
        };
        Some(refusal.map_or(Ok(()), Err))
    }

    /// Caches a schema that has been fetched.
    pub(crate) fn insert(&self, tagged_kind: &str, schema: &[u8]) {
        let mut schemas = self.schemas.borrow_mut();
        if schemas.len() >= MAX_SCHEMAS {
            schemas.clear();
        }

        // An oversized schema cannot be parsed anyway, so cache an empty one. Its entry still prevents another lookup.
        let schema = if schema.len() > MAX_SCHEMA { Bytes::new() } else { Bytes::copy_from_slice(schema) };
        schemas.insert(tagged_kind.into(), RemoteType { schema, last_comparison: None });
    }

    /// Buffers a message until its schema is known. Returns whether it is the first message under `key`, in which case
    /// the caller must request the schema. If the buffer is full, returns the message as the error.
    pub(crate) fn hold(
        &self,
        key: &LookupKey,
        mut message: UnlinkedMessage,
    ) -> Result<bool, UnlinkedMessage> {
        let mut held = self.held.borrow_mut();
        let is_first = !held.contains_key(key);
        let has_too_many_lookups = is_first && held.len() >= MAX_LOOKUPS;
        if self.held_bytes.get() >= MAX_HELD_BYTES || has_too_many_lookups {
            return Err(message);
        }

        if !message.reliable {
            // The message is a slice of a datagram, and would keep that whole packet in memory.
            message.bytes = Bytes::copy_from_slice(&message.bytes);
        }
        self.held_bytes.update(|bytes| bytes + message.size());
        held.entry(key.clone()).or_default().push(message);
        Ok(is_first)
    }

    /// Removes and returns the messages that are buffered under `key`.
    pub(crate) fn release(&self, key: &LookupKey) -> Vec<UnlinkedMessage> {
        let messages = self.held.borrow_mut().remove(key).unwrap_or_default();
        let released_bytes: usize = messages.iter().map(UnlinkedMessage::size).sum();
        self.held_bytes.update(|bytes| bytes - released_bytes);
        messages
    }
}
