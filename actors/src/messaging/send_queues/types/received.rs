//! The receiver's end of the type check, which compares the described types with those of the handlers.

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::handler_name::{HandlerName, NameRoom};
use memberlist_protocol::wire::link::TypeFrame;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;

use super::{MAX_BYTES, MAX_DESCRIBED, OTHER_HANDLERS};
use crate::public_types::Sender;
use crate::public_types::message_type::{MessageType, list_changes, refusal_reason};
use crate::runtime::logs::Subject;
use crate::runtime::type_mismatches::Direction;
use crate::runtime::{Core, LogLine, log, logs};

/// Maximum number of type mismatches that a node remembers. They are remembered so that the same mismatch is
/// not logged twice.
const MAX_LOGGED: usize = 4096;

/// The message types whose schemas a peer has sent on one connection, grouped by local handler.
#[derive(Default)]
pub(crate) struct ReceivedTypes {
    handlers: RefCell<SortedMap<Box<str>, Described>>,
    /// The distinct schemas that the peer has sent on this connection.
    schemas: RefCell<SortedSet<Arc<[u8]>>>,
    /// The total size of `schemas`, in bytes.
    bytes: Cell<usize>,
    /// The number of schemas that are stored for this connection. A schema is counted once for each handler
    /// that it applies to.
    count: Cell<usize>,
    /// A cache of successful compatibility checks. Each entry identifies a local handler by its message type
    /// and handler number. A listed handler accepts the type that the peer currently sends to it.
    compatible: RefCell<SortedSet<(TypeId, u64)>>,
    /// The most recently used entry of `compatible`. Consecutive messages are usually for the same handler.
    last: Cell<Option<(TypeId, u64)>>,
    /// The total number of handler registrations on this node, as of the last compatibility check. When that
    /// number changes, the `compatible` cache is cleared.
    registrations: Cell<u64>,
    /// The local handlers that have a type mismatch with the peer's messages. An entry is removed once the
    /// peer has been notified of the mismatch.
    differing: RefCell<Vec<(Box<str>, MessageType)>>,
}

/// A message type whose schema the peer has sent.
struct ReceivedType {
    schema: Arc<[u8]>,
    /// The local type with which this schema was last compared, and the result of that comparison.
    compared: Option<(TypeId, Compatibility)>,
}

/// The message types whose schemas the peer has sent for one local handler.
#[derive(Default)]
struct Described {
    types: Vec<ReceivedType>,
    /// The index of the type that the peer is currently using for its messages to this handler.
    current: usize,
}

/// The extent to which a handler can accept a peer's message type: not at all, for one-way messages only, or
/// for requests too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Compatibility {
    Nothing,
    /// The handler can accept one-way messages but not requests, because the peer expects an incompatible
    /// result type.
    Messages,
    All,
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
        if let Some(known) = handler.types.iter().position(|known| *known.schema == *schema) {
            handler.current = known;
            return Ok(());
        }
        let mut schemas = self.schemas.borrow_mut();
        let known = schemas.get(schema).cloned();
        let bytes = self.bytes.get() + if known.is_some() { 0 } else { schema.len() };
        if self.count.get() >= MAX_DESCRIBED || bytes > MAX_BYTES {
            return Err(WireError::TooLong);
        }
        self.count.set(self.count.get() + 1);
        self.bytes.set(bytes);
        let schema = known.unwrap_or_else(|| schema.into());
        schemas.insert(schema.clone());
        handler.current = handler.types.len();
        handler.types.push(ReceivedType { schema, compared: None });
        Ok(())
    }

    fn clear_cache(&self) {
        self.compatible.borrow_mut().clear();
        self.last.set(None);
    }

    /// Returns whether a handler for the type `served` can accept the peer's message. `registrations` is the
    /// node's handler registration count, which is used to invalidate cached results.
    #[inline]
    pub(crate) fn fit(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        registrations: u64,
        (from, name): (&Sender, HandlerName<'_>),
        served: &MessageType,
        is_request: bool,
    ) -> bool {
        if self.registrations.replace(registrations) != registrations {
            // The served types may have changed.
            self.clear_cache();
        }
        self.last.get() == Some((served.id(), name.number))
            || self.fit_another_handler(core, logged, (from, name), served, is_request)
    }

    fn fit_another_handler(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        (from, name): (&Sender, HandlerName<'_>),
        served: &MessageType,
        is_request: bool,
    ) -> bool {
        let handler = (served.id(), name.number);
        let mut compatible = self.compatible.borrow_mut();
        let compatibility = if compatible.contains(&handler) {
            Compatibility::All
        } else {
            self.compatibility(core, logged, (from, name), served)
        };
        if compatibility == Compatibility::All {
            self.last.set(Some(handler));
            if compatible.len() < MAX_DESCRIBED {
                compatible.insert(handler);
            }
        }

        let fits = compatibility > if is_request { Compatibility::Messages } else { Compatibility::Nothing };
        if !fits && let Some(peer) = from.id() {
            core.mismatches.note_refusal(peer, served.kind(), Direction::Incoming);
        }
        fits
    }

    /// Compares the handler's message type with the schema that the peer most recently sent for that handler.
    /// The result states whether the handler can accept one-way messages, and whether it can also accept
    /// requests.
    fn compatibility(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        (from, name): (&Sender, HandlerName<'_>),
        served: &MessageType,
    ) -> Compatibility {
        let mut room: NameRoom = [0; MAX_KIND];
        let mut handlers = self.handlers.borrow_mut();
        let is_separate = name.number == 0 || handlers.contains_key(name.write(&mut room));
        let name = if is_separate { name } else { HandlerName { number: OTHER_HANDLERS, ..name } };
        let name = name.write(&mut room);

        let current = handlers.get_mut(name).and_then(|handler| handler.types.get_mut(handler.current));
        let Some(current) = current else { return Compatibility::All };
        if let Some((_, compatibility)) = current.compared.filter(|(id, _)| *id == served.id()) {
            return compatibility;
        }
        let compatibility = self.compare(core, logged, (from, name), &current.schema, served);
        current.compared = Some((served.id(), compatibility));
        compatibility
    }

    fn compare(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        (from, name): (&Sender, &str),
        schema: &[u8],
        served: &MessageType,
    ) -> Compatibility {
        if schema == served.description() {
            return Compatibility::All;
        }
        // Accept a schema that cannot be parsed, because it may come from a newer version.
        let Ok(sent) = Schema::read(schema) else { return Compatibility::All };

        // The sender also needs the schema if only some values fail, so that it can name the field.
        if let Some(why) = served.why_messages_may_fail(&sent, served.schema()) {
            self.differing.borrow_mut().push((name.into(), served.clone()));
            if let Some(peer) = from.id() {
                core.mismatches.note_difference(peer, served.kind(), Direction::Incoming, &why);
            }
        }

        let mismatch = served.compare(&sent, served.schema());
        if let Sender::Member(peer) | Sender::Stranger(peer) = from
            && mismatch != Mismatch::default()
            && logged.note(peer, served.kind())
        {
            log_mismatch(core, peer, &sent, served, &mismatch);
        }
        if mismatch == Mismatch::default()
            && served.is_json_with_other_path(&sent)
            && lock(&logged.other_paths).insert(served.id())
        {
            log_other_path(core, &sent, served);
        }

        match (mismatch.message, mismatch.result) {
            (Some(_), _) => Compatibility::Nothing,
            (None, Some(_)) => Compatibility::Messages,
            (None, None) => Compatibility::All,
        }
    }

    /// Reports new type mismatches to the peer. For each mismatch, calls `send` with a frame that contains
    /// the local handler's schema.
    pub(crate) fn send_differing(&self, mut send: impl FnMut(TypeFrame<'_>)) {
        if !self.differing.borrow().is_empty() {
            for (name, served) in self.differing.take() {
                send(TypeFrame::Served(&name, served.description()));
            }
        }
    }
}

/// Such a message is not refused, because a type may have moved between two releases.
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
    let about = Subject::Messages(kind, peer.shared_name().clone());
    let from = logs::node(peer).to_string();
    let sent = logs::text(&sent.name);

    match refusal_reason(mismatch) {
        Some(why) => log!(
            core,
            LogLine::TypesDiffer.of(about),
            warn[MessageTypes],
            kind,
            served = served.name(),
            %sent,
            from,
            why = %logs::text(why),
            "refusing {} from a peer that uses an incompatible type under this KIND",
            if mismatch.message.is_some() { "messages" } else { "requests" },
        ),
        None => log!(
            core,
            LogLine::TypesChanged.of(about),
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
    by_peer_and_kind: Mutex<SortedSet<(NodeId, &'static str)>>,
    /// The served types for which a type with another path has arrived.
    other_paths: Mutex<SortedSet<TypeId>>,
}

impl LoggedMismatches {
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
        for number in 0..MAX_DESCRIBED {
            types.describe(&number.to_string(), b"one").unwrap();
        }
        assert_eq!(types.describe("7", b"another"), Err(WireError::TooLong));
        assert_eq!(types.describe("new", b"one"), Err(WireError::TooLong));
        for _ in 0..MAX_DESCRIBED {
            types.describe("7", b"one").unwrap();
        }
        assert_eq!(
            (types.bytes.get(), types.schemas.borrow().len()),
            (3, 1),
            "identical schemas should be stored once"
        );
    }

    #[test]
    fn described_schemas_are_limited_in_bytes() {
        let types = ReceivedTypes::default();
        let schema = |first: u8| [&[first][..], &[0; 8191]].concat();
        for first in 0..32 {
            types.describe("a", &schema(first)).unwrap();
        }
        assert_eq!(types.describe("a", &schema(32)), Err(WireError::TooLong));
    }
}
