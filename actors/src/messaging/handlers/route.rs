//! Routes typed messages to their handlers. Messages are decoded here, on the thread that has read them.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread::ThreadId;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::Name;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;

use super::IncomingMessage;
use super::PausedKinds;
use super::context::MessageContext;
use super::gate::FlowGate;
use super::queue::{HandlerItem, HandlerQueue, MessageQueue};
use super::registration::Wrap;
use super::window::is_late;
use crate::messaging::answers::{Answer, Handled, HandlerResult};
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage, decode_unguarded, why_undecodable};
use crate::runtime::intake::Accepted;
use crate::runtime::logs::Subject;
use crate::runtime::trace_hook::SpanLabel;
use crate::runtime::{Core, LogLine, log, logs, now};
use crate::supervisor::catch;

/// The route to the handler for a message type.
pub(crate) struct Route {
    /// The ID of the subscription that registered the handler.
    pub(super) number: u64,
    pub(super) name: HandlerName<'static>,
    pub(crate) of: MessageType,
    /// The handler's queue. `None` if the handler is a function inside this library, which is called
    /// directly.
    pub(super) queue: Option<Arc<dyn MessageQueue>>,
    /// Set if the handler is a function that forwards its messages.
    pub(super) recipients: Option<Arc<Recipients>>,
    pub(crate) deliver: Box<Deliver>,
}

/// A library function that forwards a message to actors. It also gets the size of the encoded message, and returns
/// whether those actors keep up.
pub(crate) type Forward<M> = Box<dyn FnMut(FromPeer<M>, usize) -> bool + Send>;

/// The thread and state of the actors to which a function forwards its messages.
pub(super) struct Recipients {
    /// The arbiter that registered the function, on which the actors usually run.
    pub(super) thread: Option<(ThreadId, ArbiterHandle)>,
    pub(super) are_behind: AtomicBool,
    pub(super) gate: Option<Arc<FlowGate>>,
}

/// Decodes a message and passes it to the handler, together with the handle for its response.
type Deliver = dyn Fn(&Route, &Core, &mut IncomingMessage<'_>) -> Receipt + Send + Sync;

impl Route {
    /// Returns whether the handler appears to be running.
    pub(super) fn is_open(&self) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue.is_open())
    }

    /// Returns the application thread that processes the messages, if it is known.
    pub(super) fn thread(&self) -> Option<&(ThreadId, ArbiterHandle)> {
        match &self.recipients {
            Some(recipients) => recipients.thread.as_ref(),
            None => self.queue.as_ref()?.thread(),
        }
    }

    pub(super) fn gate(&self) -> Option<&FlowGate> {
        self.recipients.as_ref()?.gate.as_deref()
    }

    /// Returns whether the actors behind a function have a backlog.
    pub(super) fn is_behind(&self) -> bool {
        self.recipients.as_ref().is_some_and(|recipients| recipients.are_behind.load(Relaxed))
    }
}

/// Returns a function that decodes an `M`, wraps it with `wrap`, and queues it for the handler.
pub(super) fn to_queue<M, T, W>(
    queue: Arc<HandlerQueue<T>>,
    wrap: impl Wrap<W>,
    label: SpanLabel,
) -> Box<Deliver>
where
    M: PeerMessage,
    T: Handled,
    W: FnOnce(M, &HandlerSpan) -> T + 'static,
{
    Box::new(move |route, core, arrived| {
        let Some(wrap) = wrap(arrived.from, arrived.until) else { return unserved(core, arrived) };
        let len = arrived.bytes.len();
        // Check the capacity first, to avoid decoding a message that will be refused.
        if !queue.has_room(len, arrived.paused.is_some()) {
            queue.report_full();
            return refused(arrived.answer.take(), Receipt::Busy);
        }
        let Some(Accepted { arrival, nested }) = queue.accept(arrived.from, arrived.answer.is_some()) else {
            return refused(arrived.answer.take(), Receipt::Busy);
        };

        let wrap = |msg| {
            let span = arrived.span(core, &label);
            (wrap(msg, &span), span)
        };
        let Some((msg, span)) = read(core, &route.of, arrived.from, &arrived.bytes, wrap) else {
            queue.finish(1);
            return refused(arrived.answer.take(), Receipt::Undecodable);
        };

        let context = MessageContext::new(core, arrived, span, nested);
        match queue.push(HandlerItem { msg, arrival, context }) {
            Ok(is_full) => {
                pause_if(is_full, arrived.paused, route.name);
                Receipt::Taken
            }
            Err(HandlerItem { msg, context, .. }) => {
                // The message's `Drop` is application code, which may panic.
                let _ = catch(|| drop(msg));
                core.counters.drop(DropReason::NoHandler);
                refused(context.answer, Receipt::NoHandler)
            }
        }
    })
}

/// Returns a function that decodes an `M` and passes it directly to a library function.
pub(super) fn to_function<M: PeerMessage<Result = ()>>(
    call: Mutex<Forward<M>>,
    recipients: Arc<Recipients>,
    label: SpanLabel,
) -> Box<Deliver> {
    Box::new(move |route, core, arrived| {
        let Some(from) = arrived.from.id().cloned() else { return unserved(core, arrived) };
        if arrived.until.is_some_and(|until| is_late(until, now())) {
            core.counters.drop(DropReason::Expired);
            return refused(arrived.answer.take(), Receipt::Taken);
        }
        // This cannot deadlock, because `call` never delivers another message re-entrantly.
        let call = |msg| {
            let span = arrived.span(core, &label);
            let _guards = (span.get().map(tracing::Span::enter), span.offer());
            let keep_up = lock(&call)(FromPeer { from, msg }, arrived.bytes.len());
            recipients.are_behind.store(!keep_up, Relaxed);
        };
        if read(core, &route.of, arrived.from, &arrived.bytes, call).is_none() {
            return refused(arrived.answer.take(), Receipt::Undecodable);
        }
        pause_if(route.gate().is_some_and(FlowGate::is_closed), arrived.paused, route.name);
        if let Some(answer) = arrived.answer.take() {
            answer.send(HandlerResult::of::<M>((), core.config.max_message_size));
        }
        Receipt::Taken
    })
}

/// Returns a function that decodes an `M`, and responds immediately with the result of a library function.
pub(super) fn to_responder<M: PeerMessage>(
    respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
) -> Box<Deliver> {
    Box::new(move |route, core, arrived| {
        if arrived.from.id().is_none() {
            return unserved(core, arrived);
        }
        if arrived.until.is_some_and(|until| is_late(until, now())) {
            core.counters.drop(DropReason::Expired);
            return refused(arrived.answer.take(), Receipt::Taken);
        }
        let Some(result) = read(core, &route.of, arrived.from, &arrived.bytes, &respond) else {
            return refused(arrived.answer.take(), Receipt::Undecodable);
        };
        if let Some(answer) = arrived.answer.take() {
            answer.send(HandlerResult::of::<M>(result, core.config.max_message_size));
        }
        Receipt::Taken
    })
}

/// Decodes a message and passes it to `then`. A message that cannot be decoded is counted and logged.
pub(crate) fn read<M: PeerMessage, R>(
    core: &Core,
    of: &MessageType,
    from: &Sender,
    bytes: &[u8],
    then: impl FnOnce(M) -> R,
) -> Option<R> {
    if let Ok(Ok(done)) = catch(|| decode_unguarded(bytes).map(then)) {
        return Some(done);
    }
    report_unreadable::<M>(core, of, from, bytes);
    None
}

/// Counts a received message that is not a valid `M`, and logs the cause.
#[cold]
pub(crate) fn report_unreadable<M: PeerMessage>(core: &Core, of: &MessageType, from: &Sender, bytes: &[u8]) {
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
        why = why_undecodable::<M>(bytes),
        "cannot decode message as the served type"
    );
}

/// Returns two ways to identify a message's sender in the log: the sender's name, and a description for use
/// as a log field.
pub(crate) fn name_of(from: &Sender) -> (Name, String) {
    match from {
        Sender::Member(id) | Sender::Stranger(id) => (id.shared_name().clone(), logs::node(id).to_string()),
        Sender::Address(addr) => (addr.to_string().as_str().into(), addr.to_string()),
    }
}

/// Returns whether a handler for the message type `of` may be registered. `first` is the type that is already
/// registered under the same KIND, if any. If the two types have different fields, logs an error that names
/// both types and returns false.
pub(super) fn check_same_type(core: &Core, first: Option<&MessageType>, of: &MessageType) -> bool {
    let Some(first) = first.filter(|first| !first.is_like(of)) else { return true };
    tracing::error!(
        node = %core.logs.node(),
        kind = of.kind(),
        served = first.name(),
        refused = of.name(),
        "handler not registered: another type is already served under this KIND; give each type a \
            unique KIND"
    );
    false
}

/// Asks the sending peer to pause messages for the handler `name` if the handler's queue is full. Does
/// nothing if the peer does not support flow control.
#[inline]
pub(super) fn pause_if(is_full: bool, paused: Option<&PausedKinds>, name: HandlerName<'static>) {
    if let Some(paused) = paused.filter(|_| is_full) {
        paused.add(name);
    }
}

/// Rejects a message for which no handler is registered, and counts the rejection in the metrics.
pub(crate) fn unserved(core: &Core, arrived: &mut IncomingMessage<'_>) -> Receipt {
    core.counters.drop(DropReason::NoHandler);
    refused(arrived.answer.take(), Receipt::NoHandler)
}

/// Rejects a message and returns `receipt` unchanged. If the message is a request, its response handle is
/// discarded, because the receipt already tells the sender the outcome.
pub(crate) fn refused(answer: Option<Answer>, receipt: Receipt) -> Receipt {
    if let Some(answer) = answer {
        answer.discard();
    }
    receipt
}
