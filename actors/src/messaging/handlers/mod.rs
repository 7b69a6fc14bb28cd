//! The handlers for user messages.
//!
//! Each handler has a queue, which is filled as messages arrive. A task called the pump moves
//! the messages from the queues of an actor's handlers into the actor's mailbox.
//!
//! ```text
//!   deliver ──► table: KIND ──► decode ──► queue ──► pump ──► at most 64 requests to the actor
//!      │                                               │          │
//!      └─► receipt: accepted or refused                └──────────┴─► response, if it was a request
//! ```
//!
//! The Delegates actor adds handlers to the handler table. The table is stored outside that actor, so the
//! queues survive a restart of Delegates. The only application code that this module runs is the trace hook,
//! serde implementations, and the messages' `Drop` implementations. Panics in that code are caught.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::{MAX_KIND, Receipt};

use crate::context::actor_messages::Backlog;
use crate::messaging::answers::Answer;
use crate::messaging::send_queues::ReceivedTypes;
use crate::messaging::send_queues::types::LoggedMismatches;
use crate::messaging::type_mismatches::TypeMismatches;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::upload::Body;
use crate::runtime::Core;
use crate::runtime::trace_hook::SpanLabel;

mod backpressure;
mod blocked;
mod calls;
mod context;
mod deadline;
mod excess;
mod feed;
mod gate;
mod label;
mod owner;
mod progress;
mod pump;
mod pumps;
mod queue;
mod registration;
mod remote_types;
mod request_policy;
mod results;
pub(crate) mod route;
mod slots;
mod table;
mod ticker;
mod uploads;
mod wakeups;
mod window;

pub(crate) use self::backpressure::PausedKinds;
pub(crate) use self::calls::FunctionEntry;
pub use self::calls::{Batch, Call, CallReply};
pub(crate) use self::deadline::Deadline;
pub use self::gate::FlowGate;
pub(crate) use self::owner::HandlerOwner;
pub(crate) use self::registration::HandlerRegistration;
pub(crate) use self::remote_types::UnlinkedMessage;
pub(crate) use self::route::{Forward, decode_and_handle, report_unreadable};
pub(crate) use self::slots::without_arbiter;
pub(crate) use self::table::{FoundHandler, HandlerTable};
pub(crate) use self::uploads::StartedUpload;

use pumps::Pumps;
use remote_types::RemoteTypes;
use uploads::UploadRoute;

/// The bytes of a message, either borrowed from the read buffer or owned.
pub(crate) enum Payload<'a> {
    Borrowed(&'a [u8]),
    Owned(Bytes),
}

impl Payload<'_> {
    /// Returns the bytes in owned form, copying them if they are borrowed.
    fn to_bytes(&self) -> Bytes {
        match self {
            Self::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Self::Owned(bytes) => bytes.clone(),
        }
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }
}

/// A message that has arrived for a handler.
pub(crate) struct IncomingMessage<'a> {
    pub(crate) from: &'a Sender,
    /// The name of the target handler.
    pub(crate) name: HandlerName<'a>,
    pub(crate) bytes: Payload<'a>,
    /// Whether the message arrived over a stream.
    pub(crate) reliable: bool,
    /// The handle for sending the response, if the message is a request.
    pub(crate) answer: Option<Answer>,
    /// The request's deadline.
    pub(crate) deadline: Option<Instant>,
    /// The node's clock at the arrival, once it has been read. Consecutive requests on a connection share one reading.
    pub(crate) arrival_clock: Option<u64>,
    /// The message kinds that the sending peer has been asked to pause. `None` if the peer does not support
    /// flow control.
    pub(crate) paused_kinds: Option<&'a PausedKinds>,
    /// The schemas that the sending peer has provided for its message types.
    pub(crate) types: Option<&'a ReceivedTypes>,
    pub(crate) trace: Option<TraceContext>,
}

impl<'a> IncomingMessage<'a> {
    /// Creates a one-way message that arrived over a stream.
    pub(crate) fn new(from: &'a Sender, kind: &'a str, bytes: Payload<'a>) -> Self {
        Self {
            from,
            name: HandlerName::of(kind),
            bytes,
            reliable: true,
            answer: None,
            deadline: None,
            arrival_clock: None,
            paused_kinds: None,
            types: None,
            trace: None,
        }
    }

    /// Creates the span for the handler, if the message has a trace context.
    #[inline]
    fn span(&self, core: &Core, label: &SpanLabel) -> HandlerSpan {
        let Some(trace) = self.trace else { return HandlerSpan::NONE };
        let is_request = self.answer.is_some();
        core.extract_trace(trace, label, self.from, is_request)
    }
}

/// All handlers of a node, for use on the node's thread.
pub(crate) struct Handlers {
    pub(crate) table: Arc<HandlerTable>,
    pumps: Pumps,
    uploads: RefCell<SortedMap<HandlerName<'static>, Rc<UploadRoute>>>,
    pub(crate) remote_types: RemoteTypes,
}

impl Handlers {
    pub(crate) fn new(mismatches: Arc<TypeMismatches>) -> Self {
        Self {
            table: Arc::new(HandlerTable::new(LoggedMismatches::new(mismatches))),
            pumps: Pumps::default(),
            uploads: RefCell::default(),
            remote_types: RemoteTypes::default(),
        }
    }

    pub(crate) fn has_upload_handler(&self, name: HandlerName<'_>) -> bool {
        self.uploads.borrow().contains_key(&name)
    }

    /// Passes a new upload to its handler, which responds asynchronously. `head` is the encoded message that precedes
    /// the body. Its `schema` is `None` if the sender does not support version 4 of the wire protocol.
    pub(crate) fn begin_upload(
        &self,
        core: &Arc<Core>,
        name: HandlerName<'_>,
        from: NodeId,
        (head, schema): (&[u8], Option<&[u8]>),
        body: Body,
    ) -> StartedUpload {
        let route = self.uploads.borrow().get(&name).cloned();
        if let Some(route) = &route
            && let Some(schema) = schema
            && !self.is_head_compatible(core, name, &from, schema, route)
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
        schema: &[u8],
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
        let is_request = true;
        types.accepts(
            core,
            &self.table.mismatches,
            registrations,
            (&sender, name),
            &route.head_type,
            is_request,
        )
    }

    /// Removes the handler that a subscription has registered.
    pub(crate) fn remove(&self, subscription_id: u64, backlog: Backlog) {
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

#[cfg(test)]
pub(super) mod tests;
