//! The receiver's end of the type check.
//!
//! A peer sends the schema of a message type before the first message of that type. This module compares that *sent*
//! type with the *served* type, which the local handler expects.

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::handler_name::{HandlerName, NameRoom};
use memberlist_protocol::wire::link::TypeFrame;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::schema::compare::{Difference, Mismatch};
use memberlist_protocol::wire::schema::description::Description;
use memberlist_protocol::wire::schema::{MAX_SCHEMA, Schema};

use super::{MAX_SCHEMA_BYTES, MAX_SCHEMAS, OTHER_HANDLERS};
use crate::messaging::type_mismatches::{Direction, TypeMismatches};
use crate::public_types::Sender;
use crate::public_types::message_type::{MessageType, REMEDY, list_changes, refusal_reason, refused_calls};
use crate::runtime::logs::Subject;
use crate::runtime::{Core, LogLine, log, logs};

/// Maximum number of type mismatches that a node remembers. They are remembered so that the same mismatch is
/// not logged twice.
const MAX_LOGGED: usize = 4096;

/// The message types whose schemas a peer has sent on one connection, grouped by local handler.
#[derive(Default)]
pub(crate) struct ReceivedTypes {
    /// The key is the handler's name in its wire form.
    handlers: RefCell<SortedMap<Box<str>, HandlerTypes>>,
    /// The distinct schemas that the peer has sent on this connection.
    schemas: RefCell<SortedSet<Arc<[u8]>>>,
    /// The total size of `schemas`.
    schema_bytes: Cell<usize>,
    /// The number of schemas that are stored for this connection. A schema is counted once for each handler
    /// that it applies to.
    schema_count: Cell<usize>,
    /// A cache of successful compatibility checks. A listed handler accepts the type that the peer currently sends
    /// to it.
    compatible: RefCell<SortedSet<HandlerKey>>,
    /// The most recently used entry of `compatible`. Consecutive messages are usually for the same handler.
    last_compatible: Cell<Option<HandlerKey>>,
    /// The total number of handler registrations on this node, as of the last compatibility check. When that
    /// number changes, the `compatible` cache is cleared.
    registrations: Cell<u64>,
    /// The names and types of the local handlers that have a type mismatch with the peer's messages. An entry is
    /// removed once the peer has been notified of the mismatch.
    unreported_mismatches: RefCell<Vec<(Box<str>, MessageType)>>,
}

/// Identifies a local handler without its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HandlerKey {
    served_type: TypeId,
    number: u64,
}

/// A message type whose schema the peer has sent.
struct ReceivedType {
    schema: Arc<[u8]>,
    /// The local type with which this schema was last compared, and the result of that comparison.
    last_comparison: Option<(TypeId, Compatibility)>,
}

/// The message types whose schemas the peer has sent for one local handler.
#[derive(Default)]
struct HandlerTypes {
    types: Vec<ReceivedType>,
    /// The index of the type that the peer is currently using for its messages to this handler.
    current: usize,
}

/// The messages of a peer's type that a handler accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Compatibility {
    Nothing,
    Some {
        /// False if the peer expects an incompatible result type.
        accepts_requests: bool,
        /// See [`Mismatch::replaced`].
        replaced: Arc<[Difference]>,
    },
    All,
}

/// The properties of a message that the type check needs.
#[derive(Clone, Copy)]
pub(crate) struct Arrival<'a> {
    pub(crate) sender: &'a Sender,
    pub(crate) name: HandlerName<'a>,
    pub(crate) bytes: &'a [u8],
    pub(crate) is_request: bool,
}

impl ReceivedTypes {
    /// Records the schema that applies to the peer's subsequent messages for the handler `name`.
    ///
    /// # Errors
    /// Returns [`WireError::TooLong`] if the peer describes more types than the protocol allows.
    pub(crate) fn describe(&self, name: &str, schema: &[u8]) -> Result<(), WireError> {
        let mut handlers = self.handlers.borrow_mut();
        let handler = match handlers.get_mut(name) {
            Some(known) => known,
            None => handlers.entry(name.into()).or_default(),
        };
        self.clear_cache();

        if let Some(index) = handler.types.iter().position(|known| *known.schema == *schema) {
            handler.current = index;
            return Ok(());
        }

        let schema = self.store_schema(schema)?;
        handler.current = handler.types.len();
        handler.types.push(ReceivedType { schema, last_comparison: None });
        Ok(())
    }

    /// Counts a schema towards the connection's limits, and returns the copy that all handlers share.
    fn store_schema(&self, schema: &[u8]) -> Result<Arc<[u8]>, WireError> {
        let mut schemas = self.schemas.borrow_mut();
        let stored = schemas.get(schema).cloned();
        let added_bytes = if stored.is_some() { 0 } else { schema.len() };
        let total_bytes = self.schema_bytes.get() + added_bytes;
        if self.schema_count.get() >= MAX_SCHEMAS || total_bytes > MAX_SCHEMA_BYTES {
            return Err(WireError::TooLong);
        }

        self.schema_count.set(self.schema_count.get() + 1);
        self.schema_bytes.set(total_bytes);
        let schema = stored.unwrap_or_else(|| schema.into());
        schemas.insert(schema.clone());
        Ok(schema)
    }

    fn has_room_for_any_schema(&self) -> bool {
        self.schema_count.get() < MAX_SCHEMAS && self.schema_bytes.get() + MAX_SCHEMA <= MAX_SCHEMA_BYTES
    }

    fn clear_cache(&self) {
        self.compatible.borrow_mut().clear();
        self.last_compatible.set(None);
    }

    /// Returns whether a handler that expects the type `served` can accept a message.
    ///
    /// This also updates the caches. They are cleared whenever `registrations`, the node's count of handler
    /// registrations, has changed. A cache miss goes to [`check_and_cache`](Self::check_and_cache).
    #[inline]
    pub(crate) fn accepts(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        registrations: u64,
        message: Arrival<'_>,
        served: &MessageType,
    ) -> bool {
        let previous_registrations = self.registrations.replace(registrations);
        if previous_registrations != registrations {
            // The served types may have changed.
            self.clear_cache();
        }

        let handler = HandlerKey { served_type: served.id(), number: message.name.number };
        if self.last_compatible.get() == Some(handler) {
            return true;
        }
        self.check_and_cache(core, logged, message, served)
    }

    /// Returns whether the handler accepts the message, after a miss in the one-entry cache `last_compatible`. Adds a
    /// fully compatible handler to both caches, and records a refusal.
    fn check_and_cache(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        Arrival { sender, name, bytes, is_request }: Arrival<'_>,
        served: &MessageType,
    ) -> bool {
        let handler = HandlerKey { served_type: served.id(), number: name.number };
        let mut compatible = self.compatible.borrow_mut();
        let compatibility = if compatible.contains(&handler) {
            Compatibility::All
        } else {
            self.compatibility(core, logged, sender, name, served)
        };

        // Only full compatibility is cached here, because a cache hit accepts both messages and requests.
        if compatibility == Compatibility::All {
            self.last_compatible.set(Some(handler));
            if compatible.len() < MAX_SCHEMAS {
                compatible.insert(handler);
            }
        }

        let is_accepted = match compatibility {
            Compatibility::All => true,
            Compatibility::Some { accepts_requests, replaced } => {
                (accepts_requests || !is_request) && !replaced.iter().any(|field| field.affects(bytes))
            }
            Compatibility::Nothing => false,
        };
        if !is_accepted && let Some(peer) = sender.id() {
            logged.recent.note_refusal(peer, served.kind(), Direction::Incoming);
        }
        is_accepted
    }

    /// Compares the handler's message type with the schema that the peer most recently sent for that handler.
    /// The result is stored with the schema, so that the same two types are not compared again.
    fn compatibility(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        sender: &Sender,
        name: HandlerName<'_>,
        served: &MessageType,
    ) -> Compatibility {
        // Scratch space in which `write` encodes a name as a key of `handlers`, without an allocation.
        let mut key_buffer: NameRoom = [0; MAX_KIND];
        let mut handlers = self.handlers.borrow_mut();

        // Number 0 is the KIND's default handler, which always uses its own entry. Any other handler falls back to the
        // shared entry `OTHER_HANDLERS` if the peer has sent no schema for it.
        let uses_own_entry = name.number == 0 || handlers.contains_key(name.write(&mut key_buffer));
        let entry_name = if uses_own_entry { name } else { HandlerName { number: OTHER_HANDLERS, ..name } };
        let wire_name = entry_name.write(&mut key_buffer);

        let sent = handlers.get_mut(wire_name).and_then(|handler| handler.types.get_mut(handler.current));
        let Some(sent) = sent else { return self.compatibility_without_schema(core, served) };
        if let Some((compared_type, compatibility)) = &sent.last_comparison
            && *compared_type == served.id()
        {
            return compatibility.clone();
        }

        let compatibility = self.compare(core, logged, sender, wire_name, &sent.schema, served);
        sent.last_comparison = Some((served.id(), compatibility.clone()));
        compatibility
    }

    /// A peer sends no schema for the library's raw messages, or for a type beyond the connection's limits.
    fn compatibility_without_schema(&self, core: &Core, served: &MessageType) -> Compatibility {
        if self.has_room_for_any_schema() {
            return Compatibility::All;
        }
        log!(
            core,
            LogLine::TypesDiffer,
            warn,
            kind = served.kind(),
            max_types = MAX_SCHEMAS,
            max_bytes = MAX_SCHEMA_BYTES,
            "refusing messages whose type cannot be checked; the peer sends too many or too large types"
        );
        Compatibility::Nothing
    }

    /// Compares the peer's encoded `schema` with the type of the handler `name`. Records and logs the differences.
    fn compare(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        sender: &Sender,
        name: &str,
        schema: &[u8],
        served: &MessageType,
    ) -> Compatibility {
        if schema == served.description() {
            return Compatibility::All;
        }
        let Ok(sent) = Description::read(schema) else { return Compatibility::Nothing };

        // This first comparison is only for reports, and also covers differences that fail only some values.
        // `send_mismatches` then sends the served schema to the peer, so that the peer can name the field.
        if let Some(reason) = served.why_messages_may_fail(&sent, served.parsed()) {
            self.unreported_mismatches.borrow_mut().push((name.into(), served.clone()));
            if let Some(peer) = sender.id() {
                logged.recent.note_difference(peer, served.kind(), Direction::Incoming, &reason);
            }
        }

        // This second comparison alone decides what the handler accepts.
        let mismatch = served.compare(&sent, served.parsed());
        logged.log_once(core, sender, sent.schema(), served, &mismatch);

        match (mismatch.message, mismatch.result) {
            (Some(_), _) => Compatibility::Nothing,
            (None, None) if mismatch.replaced.is_empty() => Compatibility::All,
            (None, result) => {
                Compatibility::Some { accepts_requests: result.is_none(), replaced: mismatch.replaced.into() }
            }
        }
    }

    /// Reports new type mismatches to the peer. For each mismatch, calls `send` with a frame that contains
    /// the local handler's schema.
    pub(crate) fn send_mismatches(&self, mut send: impl FnMut(TypeFrame<'_>)) {
        if self.unreported_mismatches.borrow().is_empty() {
            return;
        }
        for (name, served) in self.unreported_mismatches.take() {
            send(TypeFrame::Served(&name, served.description()));
        }
    }
}

/// Logs that the sent type has another Rust path than the served type. Such a message is not refused, because a type
/// may have moved between two releases.
fn log_other_path(core: &Core, sent: &Schema, served: &MessageType) {
    tracing::warn!(
        node = %core.logs.node(),
        kind = served.kind(),
        served = served.name(),
        sent = %logs::text(&sent.name),
        "two JSON types share a KIND, so one type's handler receives both; unless the type has only moved, give \
            each type its own `kind`"
    );
}

fn log_mismatch(core: &Core, peer: &NodeId, sent: &Schema, served: &MessageType, mismatch: &Mismatch) {
    let kind = served.kind();
    let subject = Subject::Messages(kind, peer.shared_name().clone());
    let from = logs::node(peer).to_string();
    let sent = logs::text(&sent.name);

    match refusal_reason(mismatch) {
        Some(reason) => log!(
            core,
            LogLine::TypesDiffer.of(subject),
            warn[MessageTypes],
            kind,
            served = served.name(),
            %sent,
            from,
            why = %logs::text(reason),
            "refusing {} from a peer that uses an incompatible type under this KIND; {REMEDY}",
            refused_calls(mismatch),
        ),
        None => log!(
            core,
            LogLine::TypesChanged.of(subject),
            warn,
            kind,
            served = served.name(),
            %sent,
            from,
            changes = %logs::text(list_changes(&mismatch.harmless)),
            "peer uses a different version of a message type; values that do not fit both versions will fail"
        ),
    }
}

/// The message type mismatches that have already been logged.
#[derive(Default)]
pub(crate) struct LoggedMismatches {
    /// The table from which `doctor` reports a mismatch after its one log line.
    pub(crate) recent: Arc<TypeMismatches>,
    by_peer_and_kind: Mutex<SortedSet<(NodeId, &'static str)>>,
    /// The served types for which a type with another path has arrived.
    other_paths: Mutex<SortedSet<TypeId>>,
}

impl LoggedMismatches {
    /// Logs the result of comparing two types, unless they are the same or the result has been logged before.
    fn log_once(
        &self,
        core: &Core,
        sender: &Sender,
        sent: &Schema,
        served: &MessageType,
        mismatch: &Mismatch,
    ) {
        let has_differences = *mismatch != Mismatch::default();
        if has_differences {
            let (Sender::Member(peer) | Sender::Stranger(peer)) = sender else { return };
            let is_new = self.note(peer, served.kind());
            if is_new {
                log_mismatch(core, peer, sent, served, mismatch);
            }
        } else if served.is_json_with_other_path(sent) {
            let is_new = lock(&self.other_paths).insert(served.id());
            if is_new {
                log_other_path(core, sent, served);
            }
        }
    }

    /// Records a type mismatch with `peer` for the message KIND `kind`. Returns true if that mismatch has not
    /// been logged before.
    fn note(&self, peer: &NodeId, kind: &'static str) -> bool {
        let mut logged = lock(&self.by_peer_and_kind);
        if logged.len() >= MAX_LOGGED {
            logged.clear();
        }
        logged.insert((peer.clone(), kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn described_types_are_limited_and_a_peer_may_switch_between_them() {
        let types = ReceivedTypes::default();
        for number in 0..MAX_SCHEMAS {
            assert!(types.has_room_for_any_schema());
            types.describe(&number.to_string(), b"one").unwrap();
        }
        assert!(!types.has_room_for_any_schema());
        assert_eq!(types.describe("7", b"another"), Err(WireError::TooLong));
        assert_eq!(types.describe("new", b"one"), Err(WireError::TooLong));
        for _ in 0..MAX_SCHEMAS {
            types.describe("7", b"one").unwrap();
        }
        assert_eq!(
            (types.schema_bytes.get(), types.schemas.borrow().len()),
            (3, 1),
            "identical schemas should be stored once"
        );
    }

    #[test]
    fn described_schemas_are_limited_in_bytes() {
        let types = ReceivedTypes::default();
        let schema = |number: u16| [&number.to_le_bytes()[..], &[0; MAX_SCHEMA - 2]].concat();
        for number in 0..512 {
            assert!(types.has_room_for_any_schema());
            types.describe("a", &schema(number)).unwrap();
        }
        assert!(!types.has_room_for_any_schema());
        assert_eq!(types.describe("a", &schema(512)), Err(WireError::TooLong));
    }
}
