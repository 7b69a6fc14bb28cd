//! Dispatches incoming messages and uploads to their handlers.
//!
//! Peers may send messages to a handler as soon as the application has registered it. At that point, the
//! Delegates actor may not have processed the registration yet. So if a message has no handler, this module
//! first applies any pending registrations. It rejects the message only if there is still no handler.

use std::rc::Rc;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;

use super::fingerprints::{DESCRIBE, describe};
use crate::actor_messages::ToDelegates;
use crate::handlers::route::Route;
use crate::handlers::{HandlerRegistration, Handlers, IncomingMessage, StartedUpload};
use crate::node_context::NodeLocal;
use crate::public_types::upload::Body;

impl HandlerRegistration {
    /// Registers the handler, and spawns the task that feeds messages to it if one is needed.
    pub(crate) fn register(self, handlers: &Handlers, node: &NodeLocal) {
        if let Some(pump) = self.add_to(handlers, &node.core) {
            node.spawn_pump(pump);
        }
    }
}

impl Handlers {
    /// Queues a message for its handler, and returns a receipt that reports whether the message was accepted.
    ///
    /// An accepted request is answered later, never before this method returns. The sender of a refused
    /// request receives only the receipt.
    pub(crate) fn deliver(&self, node: &NodeLocal, arrived: IncomingMessage<'_>) -> Receipt {
        let name = arrived.name;
        if name.kind.is_empty() {
            if !self.has_bytes_handler() {
                self.register_pending(node);
            }
            return self.deliver_bytes(node, arrived);
        }
        match self.route(node, name) {
            None if name.kind == DESCRIBE => describe(arrived),
            route => self.deliver_typed(node, route, arrived),
        }
    }

    /// Passes a new upload to its handler. `head` holds the encoded message and its schema, if the sender
    /// included a schema.
    pub(crate) fn upload(
        &self,
        node: &NodeLocal,
        name: HandlerName<'_>,
        from: NodeId,
        head: (&[u8], Option<&[u8]>),
        body: Body,
    ) -> StartedUpload {
        if !self.has_upload_handler(name) {
            self.register_pending(node);
        }
        self.begin_upload(node, name, from, head, body)
    }

    /// Returns the route to a running handler, including a handler whose registration is pending.
    pub(super) fn route(&self, node: &NodeLocal, name: HandlerName<'_>) -> Option<Rc<Route>> {
        self.open_route(name).or_else(|| self.register_pending(node).then(|| self.open_route(name)).flatten())
    }

    /// Applies the registrations that are queued in the inbox of Delegates. Returns whether there were any.
    fn register_pending(&self, node: &NodeLocal) -> bool {
        let pending = node.mailboxes.delegates.take_early(|item| matches!(item, ToDelegates::Serve(_)));
        let any = !pending.is_empty();
        for item in pending {
            if let ToDelegates::Serve(registration) = item {
                registration.register(self, node);
            }
        }
        any
    }
}
