//! The types of the messages on a connection. The schema of a type is sent ahead of its first
//! message, and the receiver refuses messages that its handler would misread.
//!
//! ```text
//!   SentTypes ──► schema of bank::Pay, for "pay/1" ──► ReceivedTypes ◄── type that is served there
//!             ◄── schema of what is served there   ◄──┘ if they differ
//! ```

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::handler_name::{HandlerName, NameRoom};
use memberlist_protocol::wire::link::TypeFrame;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;

use super::message::{MessageKind, OutboundMessage};
use crate::public_types::Sender;
use crate::public_types::message_type::MessageType;
use crate::runtime::logs::Subject;
use crate::runtime::{Core, LogLine, log, logs};

/// The most types that are described on one connection, each for one handler, and the most bytes of
/// different schemas. Messages of further types are sent without a description, and read without a
/// check.
const MAX_DESCRIBED: usize = 4096;
const MAX_BYTES: usize = 256 << 10;

/// The most mismatches that a node remembers, so that each is logged once.
const MAX_LOGGED: usize = 4096;

/// The types that were described to the peer on a connection.
#[derive(Default)]
pub(crate) struct SentTypes {
    /// Whether the peer understands schemas.
    is_on: bool,
    /// The type of the last message, which most messages share.
    last: Option<Sent>,
    /// The places of the handlers in `current`, by the type that is sent to them.
    places: BTreeMap<Sent, usize>,
    /// The same by their names.
    names: BTreeMap<HandlerName<'static>, usize>,
    /// The type that the peer expects for each handler.
    current: Vec<Sent>,
    types: Vec<MessageType>,
    bytes: usize,
}

/// A type, by the address of the function that finds it, and the number of a handler.
type Sent = (usize, u64);

impl SentTypes {
    pub(crate) fn new(is_on: bool) -> Self {
        Self { is_on, ..Self::default() }
    }

    /// Passes the description of a message to `describe`, if it has to go first.
    pub(crate) fn before(&mut self, message: &OutboundMessage, describe: impl FnOnce(TypeFrame<'_>)) {
        let (MessageKind::Tell(name) | MessageKind::Ask(name, _)) = message.what else { return };
        let Some(find) = message.of.filter(|_| self.is_on) else { return };
        let sent = (find as *const () as usize, name.number);
        if self.last.replace(sent) == Some(sent) {
            return;
        }
        if self.places.get(&sent).is_some_and(|at| self.current[*at] == sent) {
            return;
        }
        let Some(of) = find().filter(|of| self.has_room(sent, of)) else { return };
        let at = *self.names.entry(name).or_insert(self.current.len());
        if at == self.current.len() {
            self.current.push(sent);
        }
        self.current[at] = sent;
        self.places.insert(sent, at);
        describe(TypeFrame::Sent(name.write(&mut [0; MAX_KIND]), of.description()));
    }

    /// Whether there is room to describe a type on this connection. If so, it counts as described
    /// from then on.
    fn has_room(&mut self, sent: Sent, of: &MessageType) -> bool {
        if self.types.iter().all(|known| known.id() != of.id()) {
            if self.bytes + of.description().len() > MAX_BYTES {
                return false;
            }
            self.bytes += of.description().len();
            self.types.push(of.clone());
        }
        self.places.len() < MAX_DESCRIBED || self.places.contains_key(&sent)
    }

    /// The KIND of a handler, if anything was described for it.
    pub(super) fn kind(&self, name: &str) -> Option<&'static str> {
        let kind = HandlerName::read(name).kind;
        self.types.iter().map(MessageType::kind).find(|known| *known == kind)
    }

    /// Compares the types of a KIND that were described with the one that the peer serves. Returns
    /// the one that differs.
    pub(super) fn differing(&self, kind: &str, served: &Schema) -> Option<(&MessageType, Mismatch)> {
        let of_kind = self.types.iter().filter(|of| of.kind() == kind);
        let compared = of_kind.map(|of| (of, of.compare(of.schema(), served)));
        compared.into_iter().find(|(_, found)| found.message.is_some() || found.result.is_some())
    }
}

/// The types that a peer has described on a connection, for each handler.
#[derive(Default)]
pub(crate) struct ReceivedTypes {
    handlers: RefCell<BTreeMap<Box<str>, Described>>,
    /// The different schemas, and their bytes.
    schemas: RefCell<BTreeSet<Rc<[u8]>>>,
    bytes: Cell<usize>,
    /// The number of descriptions.
    count: Cell<usize>,
    /// The handlers whose current messages are known to fit: each by the type that is served and
    /// its number.
    settled: RefCell<BTreeSet<(TypeId, u64)>>,
    /// The last one of them: most messages are for the same handler as the one before.
    last: Cell<Option<(TypeId, u64)>>,
    /// The number of registrations when the handlers were last looked up.
    registrations: Cell<u64>,
    /// The handlers that serve another type than the peer sends, which the peer does not know yet.
    differing: RefCell<Vec<(Box<str>, MessageType)>>,
}

/// A type that was described.
struct ReceivedType {
    schema: Rc<[u8]>,
    /// The result of the last comparison, and the served type with which it was compared.
    compared: Option<(TypeId, Takes)>,
}

/// The types that were described for one handler.
#[derive(Default)]
struct Described {
    types: Vec<ReceivedType>,
    /// The place of the type of the messages that arrive now.
    current: usize,
}

/// The messages of a type that a handler can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Takes {
    Nothing,
    /// Messages whose result nobody waits for.
    Messages,
    All,
}

impl ReceivedTypes {
    /// Notes the schema of the messages for a handler that follow.
    ///
    /// # Errors
    /// [`WireError::TooLong`] for more types than an honest peer describes.
    pub(crate) fn describe(&self, name: &str, schema: &[u8]) -> Result<(), WireError> {
        let mut handlers = self.handlers.borrow_mut();
        let handler = match handlers.get_mut(name) {
            Some(known) => known,
            None => handlers.entry(name.into()).or_default(),
        };
        self.unsettle();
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

    fn unsettle(&self) {
        self.settled.borrow_mut().clear();
        self.last.set(None);
    }

    /// Whether a handler that serves this type takes a message of the peer. `registrations` grows
    /// whenever a handler is registered.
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
            // Another type may be served by now.
            self.unsettle();
        }
        let handler = (served.id(), name.number);
        if self.last.get() == Some(handler) {
            return true;
        }
        let mut settled = self.settled.borrow_mut();
        let takes = if settled.contains(&handler) {
            Takes::All
        } else {
            self.takes(core, logged, (from, name), served)
        };
        if takes == Takes::All {
            self.last.set(Some(handler));
            if settled.len() < MAX_DESCRIBED {
                settled.insert(handler);
            }
        }
        takes > if is_request { Takes::Messages } else { Takes::Nothing }
    }

    /// The messages of the type that the peer has described last for a handler that this one can read.
    fn takes(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        (from, name): (&Sender, HandlerName<'_>),
        served: &MessageType,
    ) -> Takes {
        let (mut room, mut handlers): (NameRoom, _) = ([0; MAX_KIND], self.handlers.borrow_mut());
        let name = name.write(&mut room);
        let current = handlers.get_mut(name).and_then(|handler| handler.types.get_mut(handler.current));
        let Some(current) = current else { return Takes::All };
        if let Some((_, takes)) = current.compared.filter(|(id, _)| *id == served.id()) {
            return takes;
        }
        let takes = self.compare(core, logged, (from, name), &current.schema, served);
        current.compared = Some((served.id(), takes));
        takes
    }

    fn compare(
        &self,
        core: &Core,
        logged: &LoggedMismatches,
        (from, name): (&Sender, &str),
        schema: &[u8],
        served: &MessageType,
    ) -> Takes {
        if schema == served.description() {
            return Takes::All;
        }
        // It may be from a later version. A schema that cannot be read is unknown, and fits.
        let Ok(sent) = Schema::read(schema) else { return Takes::All };
        let Mismatch { message, result, harmless } = served.compare(&sent, served.schema());
        let takes = match (&message, &result) {
            (Some(_), _) => Takes::Nothing,
            (None, Some(_)) => Takes::Messages,
            (None, None) => Takes::All,
        };
        if takes != Takes::All {
            self.differing.borrow_mut().push((name.into(), served.clone()));
        }
        let (Sender::Member(id) | Sender::Stranger(id)) = from else { return takes };
        let (kind, from, sent) = (served.kind(), logs::node(id).to_string(), logs::text(&sent.name));
        if message.is_none() && result.is_none() && harmless.is_empty() || !logged.note(id, kind) {
            return takes;
        }
        let about = Subject::Messages(kind, id.shared_name().clone());
        let served = served.name();
        match message.or(result) {
            Some(why) => log!(
                core,
                LogLine::TypesDiffer.of(about),
                warn,
                kind,
                served,
                %sent,
                from,
                why = %logs::text(why),
                "{} of a peer are refused: it has another type under that KIND",
                if takes == Takes::Nothing { "messages" } else { "requests" },
            ),
            None => {
                let changes: Vec<_> = harmless.iter().take(5).map(ToString::to_string).collect();
                let changes = logs::text(changes.join("; "));
                log!(
                    core,
                    LogLine::TypesChanged.of(about),
                    warn,
                    kind,
                    served,
                    %sent,
                    from,
                    %changes,
                    "a peer has another version of a type of messages; those that fit are taken"
                );
            }
        }
        takes
    }

    /// Passes the types that this node serves instead to `send`.
    pub(crate) fn send_differing(&self, mut send: impl FnMut(TypeFrame<'_>)) {
        if !self.differing.borrow().is_empty() {
            for (name, served) in self.differing.take() {
                send(TypeFrame::Served(&name, served.description()));
            }
        }
    }
}

/// The mismatches that were logged, by node and KIND.
#[derive(Default)]
pub(crate) struct LoggedMismatches(RefCell<BTreeSet<(NodeId, &'static str)>>);

impl LoggedMismatches {
    /// Notes a mismatch. Returns whether it is a new one.
    fn note(&self, peer: &NodeId, kind: &'static str) -> bool {
        let mut logged = self.0.borrow_mut();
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
        assert_eq!((types.bytes.get(), types.schemas.borrow().len()), (3, 1), "all share the bytes");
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
