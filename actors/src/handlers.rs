//! The handlers for user messages.
//!
//! Each handler has a queue, which is filled on the node's thread as messages arrive. A task called the pump
//! moves the messages from the queue into the handler's mailbox.
//!
//! ```text
//!   deliver ──► table: KIND ──► read ──► queue ──► pump ──► at most 64 requests to the actor
//!      │                                             │          │
//!      └─► receipt                                   └──────────┴─► answer, if it was a request
//! ```
//!
//! The Delegates actor adds handlers to the handler table. The table is stored outside that actor, so the
//! queues survive a restart of Delegates. The only application code that this module runs is the trace hook,
//! serde implementations, and the messages' `Drop` implementations. Panics in that code are caught.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::task::Waker;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::{MAX_KIND, Receipt};
use memberlist_protocol::wire::tagged_kind::untag;

use crate::metrics::DropReason;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::message_type::MessageType;
use crate::public_types::upload::Body;
use crate::public_types::{Sender, UserBytes};
use crate::runtime::Core;
use crate::runtime::trace_hook::SpanLabel;
use crate::send_queues::answers::Answer;
use crate::send_queues::link::ReceivedTypes;
use crate::send_queues::link::types::LoggedMismatches;

mod blocked;
mod deadline;
mod flow_control;
mod pump;
mod pump_channel;
mod queue;
mod registration;
mod remote_types;
pub(crate) mod route;
mod uploads;
mod window;

pub(crate) use self::deadline::Deadline;
pub(crate) use self::flow_control::PausedKinds;
pub(crate) use self::registration::HandlerRegistration;
pub(crate) use self::remote_types::UnlinkedMessage;
pub(crate) use self::route::read;
pub(crate) use self::uploads::StartedUpload;
pub(crate) use self::window::without_arbiter;

use queue::{ExcessBytes, HandlerItem, HandlerQueue, MessageQueue};
use remote_types::RemoteTypes;
use route::{Route, busy, check_same_type, pause_if, refused, unserved};
use uploads::UploadRoute;

/// The bytes of a message, either borrowed from the read buffer or owned.
pub(crate) enum Payload<'a> {
    Read(&'a [u8]),
    Own(Bytes),
}

impl Payload<'_> {
    /// Returns the bytes in owned form, copying them if they are borrowed.
    fn to_bytes(&self) -> Bytes {
        match self {
            Self::Read(bytes) => Bytes::copy_from_slice(bytes),
            Self::Own(bytes) => bytes.clone(),
        }
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Read(bytes) => bytes,
            Self::Own(bytes) => bytes,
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
    pub(crate) until: Option<Instant>,
    /// The message kinds that the sending peer has been asked to pause. `None` if the peer does not support
    /// flow control.
    pub(crate) paused: Option<&'a PausedKinds>,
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
            until: None,
            paused: None,
            types: None,
            trace: None,
        }
    }

    /// Creates the span for the handler, if the message has a trace context.
    #[inline]
    fn span(&self, core: &Core, label: &SpanLabel) -> HandlerSpan {
        let extract = |context| core.extract_trace(context, label, self.from, self.answer.is_some());
        self.trace.map_or(HandlerSpan::NONE, extract)
    }
}

/// All handlers of a node.
#[derive(Default)]
pub(crate) struct Handlers {
    table: RefCell<HandlerTable>,
    /// The total number of handler registrations since the node started.
    registrations: Cell<u64>,
    /// The type mismatches that have already been logged. A mismatch occurs when a peer's message type is
    /// incompatible with the local handler's type.
    mismatches: LoggedMismatches,
    pub(crate) remote_types: RemoteTypes,
    /// Tracks the total number of bytes that the handler queues hold beyond their normal size limits.
    excess: OnceCell<Rc<ExcessBytes>>,
}

#[derive(Default)]
struct HandlerTable {
    /// The handlers for typed messages, keyed by message KIND and handler number. Only the local application
    /// can add entries, so a peer cannot make this map grow.
    typed: BTreeMap<HandlerName<'static>, Rc<Route>>,
    /// The name of each typed handler, keyed by the ID of its subscription.
    names: BTreeMap<u64, HandlerName<'static>>,
    bytes: Vec<(u64, Rc<HandlerQueue<UserBytes>>)>,
    uploads: BTreeMap<HandlerName<'static>, Rc<UploadRoute>>,
}

impl HandlerTable {
    /// Adds a handler, and returns the previous handler with the same name.
    fn insert(&mut self, route: Route) -> Option<Rc<Route>> {
        self.names.insert(route.number, route.name);
        let before = self.typed.insert(route.name, Rc::new(route))?;
        self.names.remove(&before.number);
        Some(before)
    }

    fn remove(&mut self, name: HandlerName<'static>) -> Option<Rc<Route>> {
        let route = self.typed.remove(&name)?;
        self.names.remove(&route.number);
        Some(route)
    }

    fn find<'a>(&'a self, name: HandlerName<'a>) -> Option<&'a Rc<Route>> {
        let typed: &BTreeMap<HandlerName<'a>, _> = &self.typed;
        typed.get(&name)
    }

    /// Returns the queues of all handlers that are registered under `name`.
    fn queues<'a>(&'a self, name: HandlerName<'a>) -> impl Iterator<Item = &'a dyn MessageQueue> {
        let bytes = if name.kind.is_empty() { &self.bytes[..] } else { &[] };
        let typed = self.find(name).and_then(|route| route.queue.as_deref());
        bytes.iter().map(|(_, queue)| &**queue as &dyn MessageQueue).chain(typed)
    }
}

impl Handlers {
    fn excess(&self, core: &Core) -> Rc<ExcessBytes> {
        self.excess.get_or_init(|| Rc::new(ExcessBytes::new(core.config.total_queue_bytes))).clone()
    }

    /// Adds a handler's route to the table. Returns false on a conflict, which occurs if a running handler
    /// has the same name but a different message type.
    fn add(&self, core: &Core, route: Route) -> bool {
        let first = self.table.borrow().find(route.name).filter(|first| first.is_open()).cloned();
        if !check_same_type(core, first.as_ref().map(|first| &first.of), &route.of) {
            return false;
        }
        let kind = route.name.kind;
        let before = self.table.borrow_mut().insert(route);
        if let Some(queue) = before.as_ref().and_then(|before| before.queue.as_ref()) {
            queue.close();
            tracing::info!(
                node = %core.logs.node(),
                kind,
                "replacing the handler for this KIND; the previous handler still receives its queued \
                    messages"
            );
        }
        true
    }

    /// Returns whether every handler registered under `name` has a queue that is at most half full. If this
    /// returns false, `waker` is woken when a queue may have drained to half its capacity.
    pub(crate) fn is_half_free(&self, name: HandlerName<'static>, waker: &Waker) -> bool {
        self.table.borrow().queues(name).all(|queue| queue.is_half_free(waker))
    }

    pub(crate) fn has_upload_handler(&self, name: HandlerName<'_>) -> bool {
        self.table.borrow().uploads.contains_key(&name)
    }

    /// Passes a new upload to its handler, which responds asynchronously. `schema` is `None` if the sender
    /// does not support version 4 of the wire protocol.
    pub(crate) fn begin_upload(
        &self,
        node: &Core,
        name: HandlerName<'_>,
        from: NodeId,
        (head, schema): (&[u8], Option<&[u8]>),
        body: Body,
    ) -> StartedUpload {
        let route = self.table.borrow().uploads.get(&name).cloned();
        if let (Some(route), Some(schema)) = (&route, schema) {
            // Each upload has a dedicated connection, so it needs its own set of received schemas.
            let (types, sender) = (ReceivedTypes::default(), Sender::Member(from.clone()));
            let described = types.describe(name.write(&mut [0; MAX_KIND]), schema);
            if described.is_err() || !types.fit(node, &self.mismatches, 0, (&sender, name), &route.of, true) {
                node.counters.drop(DropReason::Undecodable);
                return Err(Receipt::Undecodable);
            }
        }
        let begun = route.map_or(Err(Receipt::NoHandler), |route| (route.begin)(node, from, head, body));
        if matches!(begun, Err(Receipt::NoHandler)) {
            node.counters.drop(DropReason::NoHandler);
        }
        begun
    }

    /// Queues a typed message for the handler that `route` leads to. Rejects the message if there is no
    /// route, or if the message type is incompatible with the handler's type.
    pub(crate) fn deliver_typed(
        &self,
        node: &Core,
        route: Option<Rc<Route>>,
        arrived: IncomingMessage<'_>,
    ) -> Receipt {
        let name = arrived.name;
        match route {
            Some(route) if !self.fits(node, &arrived, &route.of) => {
                node.counters.drop(DropReason::Undecodable);
                refused(arrived.answer, Receipt::Undecodable)
            }
            Some(route) => (route.deliver)(&route, node, arrived),
            None => {
                // Remove the route if its handler has stopped.
                let stopped = self.table.borrow().find(name).map(|route| route.name);
                stopped.and_then(|name| self.table.borrow_mut().remove(name));
                unserved(node, arrived)
            }
        }
    }

    /// Returns the route to the named handler, if its actor is running.
    pub(crate) fn open_route(&self, name: HandlerName<'_>) -> Option<Rc<Route>> {
        self.table.borrow().find(name).filter(|route| route.is_open()).cloned()
    }

    /// Returns whether the sender's schema for the message is compatible with `served`, the type that the
    /// local handler expects.
    fn fits(&self, node: &Core, arrived: &IncomingMessage<'_>, served: &MessageType) -> bool {
        let Some(types) = arrived.types else { return true };
        let (logged, registrations) = (&self.mismatches, self.registrations.get());
        let message = (arrived.from, arrived.name);
        types.fit(node, logged, registrations, message, served, arrived.answer.is_some())
    }

    /// Returns whether any handler for untyped messages is still running. Handlers that have stopped are
    /// removed.
    pub(crate) fn has_bytes_handler(&self) -> bool {
        let mut table = self.table.borrow_mut();
        table.bytes.retain(|(_, queue)| queue.is_open());
        !table.bytes.is_empty()
    }

    /// Returns whether `more` additional messages of this `kind` can be delivered without waiting. Every
    /// handler for `kind` must have enough queue capacity. Handlers that are marked as too slow are ignored.
    ///
    /// If this returns false, `waker` is woken when capacity may be available.
    pub(crate) fn takes(&self, kind: &str, more: usize, waker: &Waker) -> bool {
        self.table.borrow().queues(HandlerName::of(untag(kind))).all(|queue| queue.takes(more, waker))
    }

    /// Marks each handler for `kind` as too slow if its queue has no capacity for `more` additional messages.
    /// Tasks that deliver messages do not wait for a marked handler. The mark is cleared once the handler has
    /// processed half a queue's worth of messages.
    pub(crate) fn stop_waiting(&self, kind: &str, more: usize) {
        let table = self.table.borrow();
        let full =
            table.queues(HandlerName::of(untag(kind))).filter(|queue| !queue.takes(more, Waker::noop()));
        full.for_each(MessageQueue::stop_waiting);
    }

    /// Queues an untyped message for every handler that accepts untyped messages.
    pub(crate) fn deliver_bytes(&self, core: &Core, arrived: IncomingMessage<'_>) -> Receipt {
        let table = self.table.borrow();
        // Requests must be typed.
        if table.bytes.is_empty() || arrived.answer.is_some() {
            return unserved(core, arrived);
        }
        let (mut receipt, bytes) = (Receipt::Busy, arrived.bytes.to_bytes());
        for (_, queue) in &table.bytes {
            let len = bytes.len();
            if queue.has_room(len, arrived.paused.is_some()) {
                let msg = UserBytes {
                    from: arrived.from.clone(),
                    bytes: bytes.clone(),
                    reliable: arrived.reliable,
                };
                queue.push(HandlerItem { msg, len, answer: None, until: None, span: HandlerSpan::NONE });
                pause_if(queue.is_full(), arrived.paused, HandlerName::of(""));
                receipt = Receipt::Taken;
            } else {
                busy(core);
            }
        }
        receipt
    }

    /// Removes the handler whose subscription ID is `number`, and fails the messages in its queue.
    pub(crate) fn remove(&self, number: u64) {
        let mut table = self.table.borrow_mut();
        table.uploads.retain(|_, route| route.number != number);
        let name = table.names.get(&number).copied();
        let typed = name.and_then(|name| table.remove(name));
        let bytes = table.bytes.iter().position(|(n, _)| *n == number).map(|at| table.bytes.remove(at));
        drop(table);
        if let Some(queue) = typed.as_ref().and_then(|route| route.queue.as_ref()) {
            queue.cancel();
        }
        if let Some((_, queue)) = bytes {
            queue.cancel();
        }
    }

    /// Removes all handlers. Messages that are already queued are still delivered.
    pub(crate) fn close(&self) {
        let table = self.table.take();
        table.typed.values().filter_map(|route| route.queue.as_ref()).for_each(|queue| queue.close());
        table.bytes.iter().for_each(|(_, queue)| queue.close());
    }
}

#[cfg(test)]
pub(super) mod tests;
