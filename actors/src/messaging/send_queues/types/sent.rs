//! The sender's end of the type check, which sends the schema of each type before its first message.
//!
//! The peer applies the latest schema for a handler to all later messages for that handler. So if two types alternate
//! for one handler, each switch sends a schema again.

use std::any::TypeId;

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::{ADDRESS_NUMBERS, HandlerName};
use memberlist_protocol::wire::link::TypeFrame;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::schema::compare::Mismatch;
use memberlist_protocol::wire::schema::description::Description;

use super::{
    MAX_BASELINE_SCHEMA_BYTES, MAX_SCHEMA_BYTES, MAX_SCHEMAS, MAX_SEPARATE_HANDLERS, OTHER_HANDLERS,
};
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage};
use crate::public_types::message_type::{FindType, MessageType, refusal_reason};
use crate::runtime::Core;

/// The message types whose schemas have been sent to the peer on one connection.
#[derive(Default)]
pub(crate) struct SentTypes {
    /// The type of the most recently sent message. It is cached because the next message usually has the same
    /// type.
    last: Option<TypeKey>,
    /// Each combination of a type and a handler for which a schema has been sent.
    described: SortedMap<TypeKey, DescribedType>,
    /// The index of each handler's entry in `current_types`.
    handler_indices: SortedMap<HandlerName<'static>, usize>,
    /// The message type whose schema was most recently sent for each of the peer's handlers.
    current_types: Vec<TypeKey>,
    /// The distinct types that count towards `schema_bytes`.
    types: Vec<MessageType>,
    /// The total size of the schemas of `types`.
    schema_bytes: usize,
    /// Whether the peer runs 0.1.7.
    is_baseline: bool,
}

/// Identifies a message type that is sent to a particular handler.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TypeKey {
    /// The address of the type's lookup function, which identifies the type without a lookup.
    function_address: usize,
    handler_number: u64,
}

struct DescribedType {
    /// The index of the handler's entry in `current_types`.
    handler_index: usize,
    type_id: TypeId,
}

impl SentTypes {
    pub(crate) fn new(core: &Core, peer: &NodeId) -> Self {
        Self { is_baseline: core.runs_baseline(Some(peer)), ..Self::default() }
    }

    /// Calls `send` with the schema of the message's type, if that schema must be sent to the peer before
    /// the message.
    #[inline]
    pub(crate) fn describe_if_needed(&mut self, message: &OutboundMessage, send: impl FnOnce(TypeFrame<'_>)) {
        let (MessageKind::Tell(handler) | MessageKind::Ask(handler, _)) = message.kind else { return };
        let Some(find_type) = message.find_type else { return };

        let key =
            TypeKey { function_address: find_type as *const () as usize, handler_number: handler.number };
        if self.last != Some(key) {
            self.switch_to(key, handler, find_type, send);
        }
    }

    /// Makes a type the current type of `handler`, and sends its schema unless it already is the current type.
    #[inline(never)]
    fn switch_to(
        &mut self,
        mut key: TypeKey,
        mut handler: HandlerName<'static>,
        find_type: FindType,
        send: impl FnOnce(TypeFrame<'_>),
    ) {
        // Cache the key before it is changed below, because `describe_if_needed` compares it with unchanged keys.
        self.last = Some(key);

        // The schemas of one connection are limited in number. So addresses, which are often short-lived, share one
        // entry with the numbered handlers that are first used near that limit.
        let is_beyond_limit = self.described.len() >= MAX_SEPARATE_HANDLERS
            && handler.number > 0
            && !self.handler_indices.contains_key(&handler);
        if is_beyond_limit || ADDRESS_NUMBERS.contains(&handler.number) {
            handler.number = OTHER_HANDLERS;
            key.handler_number = OTHER_HANDLERS;
        }

        if self.is_current_type(key) {
            return;
        }
        let message_type = find_type();
        if !self.try_reserve(key, &message_type) {
            // The message is sent without its schema, so the peer refuses it.
            return;
        }

        self.set_current_type(key, handler, message_type.id());

        let mut name_buffer = [0; MAX_KIND];
        let name = handler.write(&mut name_buffer);
        send(TypeFrame::Sent(name, &message_type.form(self.is_baseline).encoded));
    }

    /// Records that the latest schema for `handler` is that of the type `key`.
    #[inline]
    fn set_current_type(&mut self, key: TypeKey, handler: HandlerName<'static>, type_id: TypeId) {
        let new_index = self.current_types.len();
        let handler_index = *self.handler_indices.entry(handler).or_insert(new_index);
        let is_new_handler = handler_index == new_index;
        if is_new_handler {
            self.current_types.push(key);
        } else {
            self.current_types[handler_index] = key;
        }
        self.described.insert(key, DescribedType { handler_index, type_id });
    }

    /// Returns whether the latest schema that was sent for the handler of `key` is that of its type.
    #[inline]
    fn is_current_type(&self, key: TypeKey) -> bool {
        self.described.get(&key).is_some_and(|described| self.current_types[described.handler_index] == key)
    }

    /// Reserves capacity for sending a type's schema on this connection. Returns false if the connection has
    /// reached either of two limits: the number of schemas, or their total size.
    fn try_reserve(&mut self, key: TypeKey, message_type: &MessageType) -> bool {
        let is_new_type = self.types.iter().all(|known| known.id() != message_type.id());
        if is_new_type {
            let schema_bytes = self.schema_bytes + message_type.form(self.is_baseline).encoded.len();
            if schema_bytes > if self.is_baseline { MAX_BASELINE_SCHEMA_BYTES } else { MAX_SCHEMA_BYTES } {
                return false;
            }
            self.schema_bytes = schema_bytes;
            self.types.push(message_type.clone());
        }

        // Sending a schema again for the same handler does not increase the number of schemas.
        self.described.len() < MAX_SCHEMAS || self.described.contains_key(&key)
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
        self.types.iter().filter(move |sent| sent.kind() == kind && self.is_described(sent, number))
    }

    /// Returns whether the type's schema has been sent for the handler with this number.
    fn is_described(&self, message_type: &MessageType, handler_number: u64) -> bool {
        self.described.iter().any(|(key, described)| {
            key.handler_number == handler_number && described.type_id == message_type.id()
        })
    }

    /// Compares the message types sent to `name` with `served`, the schema that the peer's handler
    /// expects. Returns the first incompatible type and a description of the mismatch.
    pub(crate) fn first_incompatible(
        &self,
        name: &str,
        served: &Description,
    ) -> Option<(&MessageType, Mismatch)> {
        self.sent_to(name).find_map(|sent| {
            let mismatch = sent.compare(sent.parsed(), served);
            let is_incompatible = refusal_reason(&mismatch).is_some();
            is_incompatible.then_some((sent, mismatch))
        })
    }

    /// Describes why the handler `name`, which expects `served`, may refuse the messages that are sent to it.
    pub(crate) fn why_messages_may_fail(&self, name: &str, served: &Description) -> Option<String> {
        self.sent_to(name).find_map(|sent| sent.why_messages_may_fail(sent.parsed(), served))
    }
}
