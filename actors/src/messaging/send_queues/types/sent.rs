//! The sender's end of the type check, which describes each type before its first message.

use std::any::TypeId;

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::wire::handler_name::{ADDRESS_NUMBERS, HandlerName};
use memberlist_protocol::wire::link::TypeFrame;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;

use super::{MAX_BYTES, MAX_DESCRIBED, MAX_SEPARATE, OTHER_HANDLERS};
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage};
use crate::public_types::message_type::{FindType, MessageType};

/// The message types whose schemas have been sent to the peer on one connection.
#[derive(Default)]
pub(crate) struct SentTypes {
    /// Whether the peer supports schemas.
    is_enabled: bool,
    /// The type of the most recently sent message. It is cached because the next message usually has the same
    /// type.
    last: Option<Sent>,
    /// Maps a message type and handler number to the index of the corresponding entry in `current`, and to the
    /// type's ID.
    index_by_type: SortedMap<Sent, (usize, TypeId)>,
    /// Maps a handler name to the index of the corresponding entry in `current`.
    names: SortedMap<HandlerName<'static>, usize>,
    /// The message type whose schema was most recently sent for each of the peer's handlers.
    current: Vec<Sent>,
    types: Vec<MessageType>,
    bytes: usize,
}

/// Identifies a message type that is sent to a particular handler. The first element is the address of the
/// type's lookup function, and the second is the handler number.
type Sent = (usize, u64);

impl SentTypes {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// Calls `describe` with the schema of the message's type, if that schema must be sent to the peer before
    /// the message.
    #[inline]
    pub(crate) fn before(&mut self, message: &OutboundMessage, describe: impl FnOnce(TypeFrame<'_>)) {
        let (MessageKind::Tell(name) | MessageKind::Ask(name, _)) = message.what else { return };
        let Some(find) = message.of.filter(|_| self.is_enabled) else { return };
        let sent = (find as *const () as usize, name.number);
        if self.last != Some(sent) {
            self.switch_to(sent, name, find, describe);
        }
    }

    #[inline(never)]
    fn switch_to(
        &mut self,
        mut sent: Sent,
        mut name: HandlerName<'static>,
        find: FindType,
        describe: impl FnOnce(TypeFrame<'_>),
    ) {
        self.last = Some(sent);
        let is_beyond_limit =
            self.index_by_type.len() >= MAX_SEPARATE && name.number > 0 && !self.names.contains_key(&name);
        if is_beyond_limit || ADDRESS_NUMBERS.contains(&name.number) {
            name.number = OTHER_HANDLERS;
            sent = (sent.0, OTHER_HANDLERS);
        }

        if self.index_by_type.get(&sent).is_some_and(|(at, _)| self.current[*at] == sent) {
            return;
        }
        let Some(of) = find().filter(|of| self.try_reserve(sent, of)) else { return };
        let at = *self.names.entry(name).or_insert(self.current.len());
        if at == self.current.len() {
            self.current.push(sent);
        }
        self.current[at] = sent;
        self.index_by_type.insert(sent, (at, of.id()));
        describe(TypeFrame::Sent(name.write(&mut [0; MAX_KIND]), of.description()));
    }

    /// Reserves capacity for sending a type's schema on this connection. Returns false if the connection has
    /// reached either of two limits: the number of schemas, or their total size.
    fn try_reserve(&mut self, sent: Sent, of: &MessageType) -> bool {
        if self.types.iter().all(|known| known.id() != of.id()) {
            if self.bytes + of.description().len() > MAX_BYTES {
                return false;
            }
            self.bytes += of.description().len();
            self.types.push(of.clone());
        }
        self.index_by_type.len() < MAX_DESCRIBED || self.index_by_type.contains_key(&sent)
    }

    /// Extracts the KIND from the handler name `name`. Returns `None` if no schema for that KIND has been
    /// sent on this connection.
    pub(crate) fn kind(&self, name: &str) -> Option<&'static str> {
        let kind = HandlerName::read(name).kind;
        self.types.iter().map(MessageType::kind).find(|known| *known == kind)
    }

    /// Returns the types that were sent to the handler `name`. The KIND alone does not identify them, because an
    /// envelope has the KIND of its payload.
    fn sent_to(&self, name: &str) -> impl Iterator<Item = &MessageType> {
        let HandlerName { kind, number } = HandlerName::read(name);
        let was_sent = move |of: &MessageType| {
            self.index_by_type.iter().any(|((_, to), (_, id))| *to == number && *id == of.id())
        };
        self.types.iter().filter(move |of| of.kind() == kind && was_sent(of))
    }

    /// Compares the message types sent to `name` with `served`, the schema that the peer's handler
    /// expects. Returns the first incompatible type and a description of the mismatch.
    pub(crate) fn differing(&self, name: &str, served: &Schema) -> Option<(&MessageType, Mismatch)> {
        let compared = self.sent_to(name).map(|of| (of, of.compare(of.schema(), served)));
        compared.into_iter().find(|(_, found)| found.message.is_some() || found.result.is_some())
    }

    /// Describes why the handler `name`, which expects `served`, may refuse the messages that are sent to it.
    pub(crate) fn why_messages_may_fail(&self, name: &str, served: &Schema) -> Option<String> {
        self.sent_to(name).find_map(|of| of.why_messages_may_fail(of.schema(), served))
    }
}
