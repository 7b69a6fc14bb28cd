//! The cache of peers' schemas, and the datagrams and broadcasts that are waiting for a schema.

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::schema::MAX_SCHEMA;

use crate::public_types::message_type::MessageType;
use crate::runtime::Reply;

const MAX_LOOKUPS: usize = 256;

const MAX_SCHEMAS: usize = 256;

/// Once this many bytes are held, further messages are refused. The last message may exceed the limit, so
/// that a broadcast of any size can be held.
const MAX_HELD_BYTES: usize = 4 << 20;

/// Bytes counted for each held message in addition to its payload.
const HELD_OVERHEAD: usize = 128;

/// The sender and the tagged KIND.
type LookupKey = (NodeId, Box<str>);

/// A datagram or a broadcast.
pub(crate) struct UnlinkedMessage {
    pub(crate) bytes: Bytes,
    /// Whether the message arrived over a stream.
    pub(crate) reliable: bool,
    /// Receives the outcome, if the sender is waiting for it.
    pub(crate) reply: Option<Reply<Receipt>>,
}

impl UnlinkedMessage {
    fn size(&self) -> usize {
        self.bytes.len() + HELD_OVERHEAD
    }
}

/// The schemas that correspond to peers' fingerprints.
#[derive(Default)]
pub(crate) struct RemoteTypes {
    /// Schemas by tagged KIND. All senders with the same fingerprint share an entry.
    schemas: RefCell<BTreeMap<Box<str>, RemoteType>>,
    /// The messages that are waiting for a schema. Each entry has one lookup in flight.
    held: RefCell<BTreeMap<LookupKey, Vec<UnlinkedMessage>>>,
    held_bytes: Cell<usize>,
}

struct RemoteType {
    schema: Bytes,
    /// The served type of the last comparison, and the result.
    compared: Option<(TypeId, Result<(), Rc<str>>)>,
}

impl RemoteTypes {
    /// Compares the sender's type with the served type. Returns `None` if the sender's schema is unknown.
    pub(crate) fn compare(&self, tagged: &str, served: &MessageType) -> Option<Result<(), Rc<str>>> {
        if served.tagged_kind() == Some(tagged) {
            return Some(Ok(()));
        }
        let mut schemas = self.schemas.borrow_mut();
        let RemoteType { schema, compared } = schemas.get_mut(tagged)?;
        compared.take_if(|(id, _)| *id != served.id());
        let compare = || (served.id(), served.check_written_as(schema).map_err(Rc::from));
        Some(compared.get_or_insert_with(compare).1.clone())
    }

    pub(crate) fn insert(&self, tagged: &str, schema: &[u8]) {
        let mut schemas = self.schemas.borrow_mut();
        if schemas.len() >= MAX_SCHEMAS {
            schemas.clear();
        }
        // An oversized schema cannot be parsed anyway, so do not store it.
        let schema = Bytes::copy_from_slice(if schema.len() > MAX_SCHEMA { &[] } else { schema });
        schemas.insert(tagged.into(), RemoteType { schema, compared: None });
    }

    /// Holds a message, and returns whether it is the first for its key. If there is no capacity, returns the
    /// message as the error.
    pub(crate) fn hold(
        &self,
        key: &LookupKey,
        mut message: UnlinkedMessage,
    ) -> Result<bool, UnlinkedMessage> {
        let mut held = self.held.borrow_mut();
        let is_first = !held.contains_key(key);
        if self.held_bytes.get() >= MAX_HELD_BYTES || is_first && held.len() >= MAX_LOOKUPS {
            return Err(message);
        }
        if !message.reliable {
            // A slice would keep its whole packet in memory.
            message.bytes = Bytes::copy_from_slice(&message.bytes);
        }
        self.held_bytes.update(|bytes| bytes + message.size());
        held.entry(key.clone()).or_default().push(message);
        Ok(is_first)
    }

    pub(crate) fn release(&self, key: &LookupKey) -> Vec<UnlinkedMessage> {
        let messages = self.held.borrow_mut().remove(key).unwrap_or_default();
        self.held_bytes.update(|bytes| bytes - messages.iter().map(UnlinkedMessage::size).sum::<usize>());
        messages
    }
}
