//! The handlers of users' messages. Each has a queue, which is filled on the node's thread as
//! messages arrive, and emptied by a pump into the handler's mailbox.
//!
//! ```text
//!   deliver ──► table: KIND ──► read ──► queue ──► pump ──► at most 64 requests to the actor
//!      │                                             │          │
//!      └─► receipt                                   └──────────┴─► answer, if it was a request
//! ```
//!
//! The table lies outside of Delegates, which fills it, so queues outlive its restarts. The only
//! user code that runs here is the trace hook, and what serde and a message's `Drop` call. A panic there is caught.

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
mod handover;
mod pump;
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
pub(crate) use self::uploads::BegunUpload;
pub(crate) use self::window::without_arbiter;

use queue::{ExcessBytes, HandlerItem, HandlerQueue, MessageQueue};
use remote_types::RemoteTypes;
use route::{Route, busy, is_alike, pause_if, refused, unserved};
use uploads::UploadRoute;

/// The bytes of a message: a part of the buffer into which they were read, or memory of their own.
pub(crate) enum Payload<'a> {
    Read(&'a [u8]),
    Own(Bytes),
}

impl Payload<'_> {
    /// A copy of the bytes that outlives the buffer.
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
    /// The handler that it is for.
    pub(crate) name: HandlerName<'a>,
    pub(crate) bytes: Payload<'a>,
    /// Whether it came over a stream.
    pub(crate) reliable: bool,
    /// The pending answer, if it is a request.
    pub(crate) answer: Option<Answer>,
    /// The time until which the sender waits for the answer.
    pub(crate) until: Option<Instant>,
    /// The kinds of messages that the sender has to pause, if it understands flow control.
    pub(crate) paused: Option<&'a PausedKinds>,
    /// The types that the sender has described.
    pub(crate) types: Option<&'a ReceivedTypes>,
    pub(crate) trace: Option<TraceContext>,
}

impl<'a> IncomingMessage<'a> {
    /// A message that has come over a stream, and is no request.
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
    /// The number of handlers that were ever registered.
    registrations: Cell<u64>,
    /// The mismatches between peers' types and those of this node that were logged.
    mismatches: LoggedMismatches,
    pub(crate) remote_types: RemoteTypes,
    /// The queued bytes of all handlers beyond the usual limit of each.
    excess: OnceCell<Rc<ExcessBytes>>,
}

#[derive(Default)]
struct HandlerTable {
    /// Handlers by KIND and number: those of this program, never a peer's.
    typed: BTreeMap<HandlerName<'static>, Rc<Route>>,
    /// Their names by the numbers of their subscriptions.
    names: BTreeMap<u64, HandlerName<'static>>,
    bytes: Vec<(u64, Rc<HandlerQueue<UserBytes>>)>,
    uploads: BTreeMap<HandlerName<'static>, Rc<UploadRoute>>,
}

impl HandlerTable {
    /// Adds a handler, and returns the one of that name before it.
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

    /// The handler of that name.
    fn find<'a>(&'a self, name: HandlerName<'a>) -> Option<&'a Rc<Route>> {
        let typed: &BTreeMap<HandlerName<'a>, _> = &self.typed;
        typed.get(&name)
    }

    /// The queues of all handlers of that name.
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

    /// Adds the route of a handler. Returns false if its name belongs to another type: the first
    /// one that is served keeps it for as long as its actor runs.
    fn add(&self, core: &Core, route: Route) -> bool {
        let first = self.table.borrow().find(route.name).filter(|first| first.is_open()).cloned();
        if !is_alike(core, first.as_ref().map(|first| &first.of), &route.of) {
            return false;
        }
        let kind = route.name.kind;
        let before = self.table.borrow_mut().insert(route);
        if let Some(queue) = before.as_ref().and_then(|before| before.queue.as_ref()) {
            queue.close();
            tracing::info!(
                node = %core.logs.node(),
                kind,
                "served by another actor before: that one gets what waits for it, and no more"
            );
        }
        true
    }

    /// Whether the queues of all handlers of that name are half free. If not, the waker is called
    /// when that may have changed.
    pub(crate) fn is_half_free(&self, name: HandlerName<'static>, waker: &Waker) -> bool {
        self.table.borrow().queues(name).all(|queue| queue.is_half_free(waker))
    }

    pub(crate) fn has_upload_handler(&self, name: HandlerName<'_>) -> bool {
        self.table.borrow().uploads.contains_key(&name)
    }

    /// Hands a new upload to its handler. The answer comes later. Released nodes send no schema.
    pub(crate) fn begin_upload(
        &self,
        node: &Core,
        name: HandlerName<'_>,
        from: NodeId,
        (head, schema): (&[u8], Option<&[u8]>),
        body: Body,
    ) -> BegunUpload {
        let route = self.table.borrow().uploads.get(&name).cloned();
        if let (Some(route), Some(schema)) = (&route, schema) {
            // An upload has a connection of its own, on which it is the only request.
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

    /// Queues a typed message on its route, or refuses the message if it has no route or the wrong type.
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
                // It may have stopped.
                let stopped = self.table.borrow().find(name).map(|route| route.name);
                stopped.and_then(|name| self.table.borrow_mut().remove(name));
                unserved(node, arrived)
            }
        }
    }

    /// Returns the route to the handler of that name, if its actor is running.
    pub(crate) fn open_route(&self, name: HandlerName<'_>) -> Option<Rc<Route>> {
        self.table.borrow().find(name).filter(|route| route.is_open()).cloned()
    }

    /// Whether the type of a message, as its sender has described it, is the one that is served.
    fn fits(&self, node: &Core, arrived: &IncomingMessage<'_>, served: &MessageType) -> bool {
        let Some(types) = arrived.types else { return true };
        let (logged, registrations) = (&self.mismatches, self.registrations.get());
        let message = (arrived.from, arrived.name);
        types.fit(node, logged, registrations, message, served, arrived.answer.is_some())
    }

    /// Whether there is a handler of bytes without a type. Those that have stopped are removed.
    pub(crate) fn takes_bytes(&self) -> bool {
        let mut table = self.table.borrow_mut();
        table.bytes.retain(|(_, queue)| queue.is_open());
        !table.bytes.is_empty()
    }

    /// Whether the handlers of that KIND have room for `more` messages, or are too slow to wait
    /// for. If not, the waker is called once they may have room.
    pub(crate) fn takes(&self, kind: &str, more: usize, waker: &Waker) -> bool {
        self.table.borrow().queues(HandlerName::of(untag(kind))).all(|queue| queue.takes(more, waker))
    }

    /// Stops waiting for the handlers of that KIND that have no room for `more` messages, until
    /// they have taken half a queue.
    pub(crate) fn stop_waiting(&self, kind: &str, more: usize) {
        let table = self.table.borrow();
        let full =
            table.queues(HandlerName::of(untag(kind))).filter(|queue| !queue.takes(more, Waker::noop()));
        full.for_each(MessageQueue::stop_waiting);
    }

    /// Puts bytes without a type into the queues of all their handlers.
    pub(crate) fn deliver_bytes(&self, core: &Core, arrived: IncomingMessage<'_>) -> Receipt {
        let table = self.table.borrow();
        // Bytes without a type cannot be a request.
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

    /// Removes one handler at once.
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

    /// Removes all handlers once they have taken what waits for them.
    pub(crate) fn close(&self) {
        let table = self.table.take();
        table.typed.values().filter_map(|route| route.queue.as_ref()).for_each(|queue| queue.close());
        table.bytes.iter().for_each(|(_, queue)| queue.close());
    }
}

#[cfg(test)]
pub(super) mod tests;
