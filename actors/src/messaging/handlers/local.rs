//! The handlers of a node, as the node's thread sees them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::{MAX_KIND, Receipt};

use super::pumps::Pumps;
use super::remote_types::RemoteTypes;
use super::table::HandlerTable;
use super::uploads::{StartedUpload, UploadRoute};
use crate::context::actor_messages::Backlog;
use crate::messaging::send_queues::ReceivedTypes;
use crate::messaging::send_queues::types::Arrival;
use crate::messaging::type_mismatches::TypeMismatches;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::upload::Body;
use crate::runtime::Core;

/// All handlers of a node, for use on the node's thread.
pub(crate) struct Handlers {
    pub(crate) table: Arc<HandlerTable>,
    pub(super) pumps: Pumps,
    pub(super) uploads: RefCell<SortedMap<HandlerName<'static>, Rc<UploadRoute>>>,
    pub(crate) remote_types: RemoteTypes,
}

impl Handlers {
    pub(crate) fn new(mismatches: Arc<TypeMismatches>) -> Self {
        let mut table = HandlerTable::default();
        table.mismatches.recent = mismatches;
        Self {
            table: Arc::new(table),
            pumps: Pumps::default(),
            uploads: RefCell::default(),
            remote_types: RemoteTypes::default(),
        }
    }

    pub(crate) fn has_upload_handler(&self, name: HandlerName<'_>) -> bool {
        self.uploads.borrow().contains_key(&name)
    }

    /// Passes a new upload to its handler, which responds asynchronously. `head` is the encoded message that precedes
    /// the body, and `schema` describes its type.
    pub(crate) fn begin_upload(
        &self,
        core: &Arc<Core>,
        name: HandlerName<'_>,
        from: NodeId,
        (head, schema): (&[u8], &[u8]),
        body: Body,
    ) -> StartedUpload {
        let route = self.uploads.borrow().get(&name).cloned();
        if let Some(route) = &route
            && !self.is_head_compatible(core, name, &from, (head, schema), route)
        {
            core.counters.count_drop(DropReason::Undecodable);
            return Err(Receipt::Undecodable);
        }

        let started = match route {
            Some(route) => (route.begin)(core, from, head, body),
            None => Err(Receipt::NoHandler),
        };
        // `begin` also returns this receipt, if its handler has stopped.
        if matches!(started, Err(Receipt::NoHandler)) {
            core.counters.count_drop(DropReason::NoHandler);
        }
        started
    }

    /// Returns whether the handler behind `route` can accept an upload whose head has this `schema`.
    fn is_head_compatible(
        &self,
        core: &Core,
        name: HandlerName<'_>,
        from: &NodeId,
        (head, schema): (&[u8], &[u8]),
        route: &UploadRoute,
    ) -> bool {
        // Each upload has a dedicated connection, so it needs its own set of received schemas.
        let types = ReceivedTypes::default();
        let mut name_buffer = [0; MAX_KIND];
        if types.describe(name.write(&mut name_buffer), schema).is_err() {
            return false;
        }

        let sender = Sender::Member(from.clone());
        // This count only invalidates cached results, of which the new set has none.
        let registrations = 0;
        let message = Arrival { sender: &sender, name, bytes: head, is_request: true };
        types.accepts(core, &self.table.mismatches, registrations, message, &route.head_type)
    }

    /// Removes the handler that a subscription has registered.
    pub(crate) fn remove(&self, subscription_id: u64, backlog: &Backlog) {
        self.uploads.borrow_mut().retain(|_, route| route.subscription_id != subscription_id);
        self.table.remove(subscription_id, backlog);
    }

    /// Removes all handlers. Messages that are already queued are still delivered.
    pub(crate) fn close(&self) {
        self.uploads.take();
        self.table.close();
    }
}

impl Drop for Handlers {
    /// Ends the pumps that run on other threads, even if the node's thread ends without a shutdown.
    fn drop(&mut self) {
        self.close();
    }
}
