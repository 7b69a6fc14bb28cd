//! The route of messages of one type to their handler: they are decoded here, on the node's thread.

use std::cell::RefCell;
use std::rc::Rc;

use memberlist_protocol::membership::Name;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::native as codec;

use super::IncomingMessage;
use super::PausedKinds;
use super::queue::{Handled, HandlerItem, HandlerQueue, MessageQueue};
use super::registration::Wrap;
use super::window::is_late;
use crate::metrics::DropReason;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage};
use crate::public_types::{Sender, readable};
use crate::runtime::logs::Subject;
use crate::runtime::trace_hook::SpanLabel;
use crate::runtime::{Core, LogLine, log, logs, now};
use crate::send_queues::answers::{Answer, HandlerResult};
use crate::supervisor::catch;

/// The route to the handler of one type of messages.
pub(crate) struct Route {
    /// The number of the subscription.
    pub(super) number: u64,
    pub(super) name: HandlerName<'static>,
    pub(crate) of: MessageType,
    /// The handler's queue. A function of a library has none, and never waits.
    pub(super) queue: Option<Rc<dyn MessageQueue>>,
    pub(crate) deliver: Box<Deliver>,
}

/// Decodes a message and hands it over.
type Deliver = dyn Fn(&Route, &Core, IncomingMessage<'_>) -> Receipt;

impl Route {
    /// Whether the handler is there, as far as can be known.
    pub(super) fn is_open(&self) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue.is_open())
    }
}

/// The way into the queue of a handler that takes `M` as `wrap` wraps it.
pub(super) fn to_queue<M, T, W>(queue: Rc<HandlerQueue<T>>, wrap: Wrap<W>, label: SpanLabel) -> Box<Deliver>
where
    M: PeerMessage,
    T: Handled,
    W: FnOnce(M, &HandlerSpan) -> T + 'static,
{
    Box::new(move |route, core, arrived| {
        let Some(wrap) = wrap(arrived.from, arrived.until) else { return unserved(core, arrived) };
        let len = arrived.bytes.len();
        // A message without room is not even decoded.
        if !queue.has_room(len, arrived.paused.is_some()) {
            busy(core);
            return refused(arrived.answer, Receipt::Busy);
        }
        let wrap = |msg| {
            let span = arrived.span(core, &label);
            (wrap(msg, &span), span)
        };
        let Some((msg, span)) = read(core, &route.of, arrived.from, &arrived.bytes, wrap) else {
            return refused(arrived.answer, Receipt::Undecodable);
        };
        queue.push(HandlerItem { msg, len, answer: arrived.answer, until: arrived.until, span });
        pause_if(queue.is_full(), arrived.paused, route.name);
        Receipt::Taken
    })
}

/// The way to a function of a library that passes messages on.
pub(super) fn to_function<M: PeerMessage<Result = ()>>(
    call: RefCell<Box<dyn FnMut(FromPeer<M>) + Send>>,
    label: SpanLabel,
) -> Box<Deliver> {
    Box::new(move |route, core, arrived| {
        let Some(from) = arrived.from.id().cloned() else { return unserved(core, arrived) };
        if arrived.until.is_some_and(|until| is_late(until, now())) {
            core.counters.drop(DropReason::Expired);
            return refused(arrived.answer, Receipt::Taken);
        }
        // Nothing that it calls delivers another message before it returns.
        let call = |msg| {
            let span = arrived.span(core, &label);
            let _guards = (span.get().map(tracing::Span::enter), span.offer());
            (call.borrow_mut())(FromPeer { from, msg });
        };
        if read(core, &route.of, arrived.from, &arrived.bytes, call).is_none() {
            return refused(arrived.answer, Receipt::Undecodable);
        }
        if let Some(answer) = arrived.answer {
            answer.send(HandlerResult::encode((), core.config.max_message_size));
        }
        Receipt::Taken
    })
}

/// Decodes a message and passes it to `then`. One that cannot be read is counted and logged.
pub(crate) fn read<M: PeerMessage, R>(
    core: &Core,
    of: &MessageType,
    from: &Sender,
    bytes: &[u8],
    then: impl FnOnce(M) -> R,
) -> Option<R> {
    if let Ok(Ok(done)) = catch(|| codec::decode_payload(bytes).map(then)) {
        return Some(done);
    }
    core.counters.drop(DropReason::Undecodable);
    let (name, from) = name_of(from);
    let about = Subject::Messages(of.kind(), name);
    log!(
        core,
        LogLine::Undecodable.of(about),
        warn,
        kind = of.kind(),
        served = of.name(),
        from,
        why = readable::why_not::<M>(bytes),
        "a message is none of the type that is served here"
    );
    None
}

/// Returns a sender as the subject of a log line, and as its field.
pub(crate) fn name_of(from: &Sender) -> (Name, String) {
    match from {
        Sender::Member(id) | Sender::Stranger(id) => (id.shared_name().clone(), logs::node(id).to_string()),
        Sender::Address(addr) => (addr.to_string().as_str().into(), addr.to_string()),
    }
}

/// Whether there is no type before this one, or one with the same fields. If not, both are logged.
pub(super) fn is_alike(core: &Core, first: Option<&MessageType>, of: &MessageType) -> bool {
    let Some(first) = first.filter(|first| !first.is_like(of)) else { return true };
    tracing::error!(
        node = %core.logs.node(),
        kind = of.kind(),
        served = first.name(),
        refused = of.name(),
        "two types have one KIND: the first one is served, and the other one is not. Give it a KIND of its own"
    );
    false
}

/// Lets the sender of a message pause its kind, if it can and the handler's queue is full.
pub(super) fn pause_if(is_full: bool, paused: Option<&PausedKinds>, name: HandlerName<'static>) {
    if let Some(paused) = paused.filter(|_| is_full) {
        paused.add(name);
    }
}

/// Counts a message that has no handler, and refuses it.
pub(super) fn unserved(core: &Core, arrived: IncomingMessage<'_>) -> Receipt {
    core.counters.drop(DropReason::NoHandler);
    refused(arrived.answer, Receipt::NoHandler)
}

/// Counts and logs a message that a full queue has no room for.
pub(crate) fn busy(core: &Core) {
    core.counters.drop(DropReason::HandlerBusy);
    log!(core, LogLine::HandlerBusy, warn, "a handler of users' messages is slow: it misses some");
}

/// Refuses a message: the receipt is all that the sender of a request gets.
pub(crate) fn refused(answer: Option<Answer>, receipt: Receipt) -> Receipt {
    if let Some(answer) = answer {
        answer.discard();
    }
    receipt
}
