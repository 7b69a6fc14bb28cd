//! Routes typed messages to their handlers. Messages are decoded here, on the thread that has read them.
//!
//! A route delivers its messages in one of three ways:
//!
//! - It [queues](deliver_to_queue) them for an actor.
//! - It passes them to a library function that [forwards](deliver_to_forwarder) them to actors.
//! - It passes them to a library function that [responds](deliver_to_responder) immediately.
//!
//! Each delivery returns a [`Receipt`], which tells the sender whether the message was accepted.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread::ThreadId;
use std::time::Instant;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::Name;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;

use super::backpressure::PausedKinds;
use super::deadline::is_late;
use super::gate::FlowGate;
use super::incoming::IncomingMessage;
use super::queue::{HandlerQueue, MessageQueue, QueuedMessage};
use crate::messaging::responses::{Handled, HandlerResult, PeerResponder};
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
    pub(super) subscription_id: u64,
    pub(super) name: HandlerName<'static>,
    /// The message type that the handler expects.
    pub(crate) message_type: MessageType,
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
    /// Whether the actors had a backlog at the latest message.
    pub(super) are_behind: AtomicBool,
    /// The gate with which the function can ask peers to pause.
    pub(super) gate: Option<Arc<FlowGate>>,
}

/// A function that prepares to put a message into a wrapper type such as [`FromPeer`]. It takes the message's
/// sender and deadline, and returns a closure `W` that does the wrapping. It returns `None` if the wrapper type
/// requires the sender's name but the name is unknown. Such a message is then refused before it is decoded.
pub(super) trait PrepareWrap<W>:
    Fn(&Sender, Option<Instant>) -> Option<W> + Send + Sync + 'static
{
}

impl<W, F: Fn(&Sender, Option<Instant>) -> Option<W> + Send + Sync + 'static> PrepareWrap<W> for F {}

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

/// Returns a function that decodes an `M`, wraps it in the handler's type `T`, and queues it for the handler.
pub(super) fn deliver_to_queue<M, T, W>(
    queue: Arc<HandlerQueue<T>>,
    prepare_wrap: impl PrepareWrap<W>,
    label: SpanLabel,
) -> Box<Deliver>
where
    M: PeerMessage,
    T: Handled,
    W: FnOnce(M, &HandlerSpan) -> T + 'static,
{
    Box::new(move |route, core, incoming| {
        // This fails if the handler does not accept the sender, usually because the sender's name is unknown.
        let Some(wrap) = prepare_wrap(incoming.from, incoming.deadline) else {
            return refuse_unserved(core, incoming);
        };

        // Check the capacity first, to avoid decoding a message that will be refused.
        if !queue.has_room(incoming.bytes.len(), incoming.reliable) {
            queue.report_full();
            return refuse(incoming.responder.take(), Receipt::Busy);
        }
        let is_request = incoming.responder.is_some();
        let Some(Accepted { arrival, nested }) = queue.accept(incoming.from, is_request) else {
            // This node is leaving.
            return refuse(incoming.responder.take(), Receipt::Busy);
        };

        let decoded = decode_and_handle(core, &route.message_type, incoming.from, &incoming.bytes, |msg| {
            let span = incoming.span(core, &label);
            (wrap(msg, &span), span)
        });
        let Some((msg, span)) = decoded else {
            // A leave waits until each accepted message has been reported as finished.
            queue.finish(1);
            return refuse(incoming.responder.take(), Receipt::Undecodable);
        };

        let context = incoming.take_context(core, span, nested);
        match queue.push(QueuedMessage { msg, arrival, context }) {
            Ok(is_full) => {
                if is_full {
                    pause_sender(incoming.paused_kinds, route.name);
                }
                Receipt::Taken
            }
            // The handler has ended since its route was looked up.
            Err(QueuedMessage { msg, context, .. }) => {
                // The message's `Drop` is application code, which may panic.
                let _ = catch(|| drop(msg));
                core.counters.count_drop(DropReason::NoHandler);
                refuse(context.responder, Receipt::NoHandler)
            }
        }
    })
}

/// Returns a function that decodes an `M` and passes it directly to a library function.
pub(super) fn deliver_to_forwarder<M: PeerMessage<Result = ()>>(
    forward: Mutex<Forward<M>>,
    recipients: Arc<Recipients>,
    label: SpanLabel,
) -> Box<Deliver> {
    Box::new(move |route, core, incoming| {
        let Some(from) = incoming.from.id().cloned() else { return refuse_unserved(core, incoming) };
        if is_expired(incoming) {
            return drop_expired(core, incoming);
        }

        let forwarded = decode_and_handle(core, &route.message_type, incoming.from, &incoming.bytes, |msg| {
            let span = incoming.span(core, &label);
            let _span_guards = (span.get().map(tracing::Span::enter), span.offer());

            // This cannot deadlock, because `forward` never delivers another message re-entrantly.
            let are_keeping_up = lock(&forward)(FromPeer { from, msg }, incoming.bytes.len());
            recipients.are_behind.store(!are_keeping_up, Relaxed);
        });
        if forwarded.is_none() {
            return refuse(incoming.responder.take(), Receipt::Undecodable);
        }

        if route.gate().is_some_and(FlowGate::is_closed) {
            pause_sender(incoming.paused_kinds, route.name);
        }
        if let Some(responder) = incoming.responder.take() {
            responder.send(HandlerResult::of::<M>((), core.config.max_message_size));
        }
        Receipt::Taken
    })
}

/// Returns a function that decodes an `M`, and responds immediately with the result of a library function.
pub(super) fn deliver_to_responder<M: PeerMessage>(
    respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
) -> Box<Deliver> {
    Box::new(move |route, core, incoming| {
        if incoming.from.id().is_none() {
            return refuse_unserved(core, incoming);
        }
        if is_expired(incoming) {
            return drop_expired(core, incoming);
        }

        let Some(result) =
            decode_and_handle(core, &route.message_type, incoming.from, &incoming.bytes, &respond)
        else {
            return refuse(incoming.responder.take(), Receipt::Undecodable);
        };
        if let Some(responder) = incoming.responder.take() {
            responder.send(HandlerResult::of::<M>(result, core.config.max_message_size));
        }
        Receipt::Taken
    })
}

#[inline]
fn is_expired(incoming: &IncomingMessage<'_>) -> bool {
    incoming.deadline.is_some_and(|deadline| is_late(deadline, now()))
}

/// Accepts a request that has expired, and drops it without a response. Its caller times out.
fn drop_expired(core: &Core, incoming: &mut IncomingMessage<'_>) -> Receipt {
    core.counters.count_drop(DropReason::Expired);
    if let Some(responder) = incoming.responder.take() {
        responder.discard();
    }
    Receipt::Taken
}

/// Decodes a message and passes it to `handle`. If decoding fails or either step panics, counts and logs the message,
/// and returns `None`.
pub(crate) fn decode_and_handle<M: PeerMessage, R>(
    core: &Core,
    served: &MessageType,
    from: &Sender,
    bytes: &[u8],
    handle: impl FnOnce(M) -> R,
) -> Option<R> {
    if let Ok(Ok(result)) = catch(|| decode_unguarded::<M, M>(bytes).map(handle)) {
        return Some(result);
    }
    report_unreadable::<M>(core, served, from, bytes);
    None
}

/// Counts a received message that is not a valid `M`, and logs the cause.
#[cold]
pub(crate) fn report_unreadable<M: PeerMessage>(
    core: &Core,
    served: &MessageType,
    from: &Sender,
    bytes: &[u8],
) {
    core.counters.count_drop(DropReason::Undecodable);

    let (sender_name, sender_description) = describe_sender(from);
    let subject = Subject::Messages(served.kind(), sender_name);
    log!(
        core,
        LogLine::Undecodable.of(subject),
        warn,
        kind = served.kind(),
        served = served.name(),
        from = sender_description,
        why = why_undecodable::<M, M>(bytes),
        "cannot decode message as the served type"
    );
}

/// Returns two ways to identify a message's sender in the log: the sender's name, and a description for use
/// as a log field.
pub(crate) fn describe_sender(from: &Sender) -> (Name, String) {
    match from {
        Sender::Member(id) | Sender::Stranger(id) => (id.shared_name().clone(), logs::node(id).to_string()),
        Sender::Address(addr) => (addr.to_string().as_str().into(), addr.to_string()),
    }
}

/// Returns whether a handler for `new_type` may be registered. `served` is the type that is already
/// registered under the same KIND, if any. If the two types have different fields, logs an error that names
/// both types and returns false.
pub(super) fn check_same_type(core: &Core, served: Option<&MessageType>, new_type: &MessageType) -> bool {
    if let Err(why) = new_type.check_kind_is_unique() {
        tracing::error!(node = %core.logs.node(), why, "handler not registered");
        return false;
    }

    let Some(served) = served else { return true };
    if served.is_like(new_type) {
        return true;
    }

    tracing::error!(
        node = %core.logs.node(),
        kind = new_type.kind(),
        served = served.name(),
        refused = new_type.name(),
        "handler not registered: another type is already served under this KIND; give each type a \
            unique KIND"
    );
    false
}

/// Asks the sending peer to pause messages for the handler `name`. Does nothing if the peer does not use a
/// link.
#[inline]
pub(super) fn pause_sender(paused_kinds: Option<&PausedKinds>, name: HandlerName<'static>) {
    if let Some(paused_kinds) = paused_kinds {
        paused_kinds.add(name);
    }
}

/// Rejects a message for which no handler is registered, and counts the rejection in the metrics.
pub(crate) fn refuse_unserved(core: &Core, incoming: &mut IncomingMessage<'_>) -> Receipt {
    core.counters.count_drop(DropReason::NoHandler);
    refuse(incoming.responder.take(), Receipt::NoHandler)
}

/// Rejects a message and returns `receipt` unchanged. If the message is a request, its response handle is
/// discarded, because the receipt already tells the sender the outcome.
pub(crate) fn refuse(responder: Option<PeerResponder>, receipt: Receipt) -> Receipt {
    if let Some(responder) = responder {
        responder.discard();
    }
    receipt
}
