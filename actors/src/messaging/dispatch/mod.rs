//! Dispatches incoming messages and uploads to their handlers.
//!
//! Peers may send messages to a handler as soon as the application has registered it. At that point, the
//! Delegates actor may not have processed the registration yet. So if a message has no handler, this module
//! first applies any pending registrations. It rejects the message only if there is still no handler.

use std::sync::Arc;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;

use self::established::IsEstablished;
use self::fingerprints::{DESCRIBE, describe};
use super::local::MessagingLocal;
use crate::context::actor_messages::ToDelegates;
use crate::messaging::handlers::route::{Route, refuse_unserved};
use crate::messaging::handlers::{HandlerRegistration, IncomingMessage, StartedUpload};
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::Body;
use crate::runtime::Core;

pub(crate) mod established;
pub(crate) mod fingerprints;

/// The maximum number of unrelated registrations that one message applies, so that the node's thread never stalls.
const MAX_REGISTERED_EARLY: usize = 1024;

/// Handles a message for which the application has no handler. Call this only after the pending
/// registrations have been applied.
pub(crate) fn without_handler(core: &Core, message: &mut IncomingMessage<'_>) -> Receipt {
    // The node itself responds to two kinds of requests.
    match message.name.kind {
        DESCRIBE => describe(message),
        IsEstablished::KIND => established::respond(core, message),
        _ => refuse_unserved(core, message),
    }
}

impl MessagingLocal {
    /// Adds a handler, and spawns the task that feeds messages to it if one is needed.
    pub(crate) fn register(&self, registration: HandlerRegistration) {
        if let Some(pump) = registration.add_to(&self.handlers, &self.core) {
            self.local.spawn_pump(pump);
        }
    }

    /// Queues a message for its handler, and returns a receipt that reports whether the message was accepted.
    ///
    /// An accepted request is answered later, never before this method returns. The sender of a refused
    /// request receives only the receipt.
    pub(crate) fn deliver(&self, mut message: IncomingMessage<'_>) -> Receipt {
        let name = message.name;
        let mut try_deliver =
            || self.handlers.table.with_handler(name, |handler| handler.deliver(&self.core, &mut message));
        if let Some(receipt) = try_deliver() {
            return receipt;
        }

        self.register_pending(name.number);
        if let Some(receipt) = try_deliver() {
            return receipt;
        }

        self.handlers.table.remove_if_stopped(name);
        without_handler(&self.core, &mut message)
    }

    /// Passes a new upload to its handler. `head` is the encoded message, and `schema` is its schema.
    pub(crate) fn upload(
        &self,
        name: HandlerName<'_>,
        from: NodeId,
        head: &[u8],
        schema: &[u8],
        body: Body,
    ) -> StartedUpload {
        if !self.handlers.has_upload_handler(name) {
            self.register_pending(name.number);
        }
        self.handlers.begin_upload(&self.core, name, from, (head, schema), body)
    }

    /// Returns the route to a running handler, including a handler whose registration is pending.
    pub(super) fn route(&self, name: HandlerName<'_>) -> Option<Arc<Route>> {
        if let Some(route) = self.handlers.table.open_route(name) {
            return Some(route);
        }
        let has_new_handlers = self.register_pending(name.number);
        if has_new_handlers { self.handlers.table.open_route(name) } else { None }
    }

    /// Applies the registrations for `handler_number` that are queued in the inbox of Delegates. Also applies
    /// some others, whose messages probably follow. Returns whether there were any.
    pub(crate) fn register_pending(&self, handler_number: u64) -> bool {
        let mut registrations_seen = 0;
        let pending = self.shared.mailboxes.delegates.take_early(|item| {
            let ToDelegates::Serve(registration) = item else { return false };
            registrations_seen += 1;
            registrations_seen <= MAX_REGISTERED_EARLY || registration.handler_number == handler_number
        });

        let has_registrations = !pending.is_empty();
        for item in pending {
            if let ToDelegates::Serve(registration) = item {
                self.register(registration);
            }
        }
        has_registrations
    }
}
