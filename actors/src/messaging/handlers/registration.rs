//! Registers handlers by creating their routes, queues and pumps.

use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use actix::Recipient;
use actix_rt::Arbiter;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::calls::{Batch, Target};
use super::feed::HandlerFeed;
use super::label::HandlerLabel;
use super::owner::HandlerOwner;
use super::queue::{HandlerQueue, MessageQueue};
use super::route::{Forward, Recipients, Route, check_same_type, to_function, to_queue, to_responder};
use super::{FlowGate, Handlers, UploadRoute};
use crate::messaging::answers::Handled;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::upload::Upload;
use crate::public_types::{Sender, UserBytes};
use crate::runtime::tasks::LocalTask;
use crate::runtime::trace_hook::SpanLabel;
use crate::runtime::{Core, thread};

/// A handler that is waiting to be registered.
pub(crate) struct HandlerRegistration {
    /// The handler's number, which is 0 for the default handler of a KIND.
    pub(crate) at: u64,
    pub(crate) owner: HandlerOwner,
    register: Box<Register>,
}

/// A closure that adds a handler to the handler table. It returns the task that feeds messages to the
/// handler, if one is needed.
type Register = dyn FnOnce(&Handlers, &Arc<Core>, HandlerOwner) -> Option<LocalTask> + Send;

/// A function that prepares to put a message into a wrapper type such as [`FromPeer`]. It takes the message's
/// sender and deadline, and returns a closure that does the wrapping. It returns `None` if the wrapper type
/// requires the sender's name but the name is unknown.
pub(super) trait Wrap<W>: Fn(&Sender, Option<Instant>) -> Option<W> + Send + Sync + 'static {}

impl<W, F: Fn(&Sender, Option<Instant>) -> Option<W> + Send + Sync + 'static> Wrap<W> for F {}

impl HandlerRegistration {
    fn new(at: u64, register: Box<Register>) -> Self {
        Self { at, owner: HandlerOwner::Application, register }
    }

    /// Creates a registration for a handler of all untyped messages.
    pub(crate) fn bytes(number: u64, to: Recipient<UserBytes>) -> Self {
        Self::new(
            0,
            Box::new(move |handlers, core, owner| {
                let label = HandlerLabel { kind: "untyped bytes", name: None };
                let (queue, pump) = create_queue(handlers, core, Target::of(to), label, owner, Lane::Ordered);
                handlers.table.add_bytes(number, queue);
                pump
            }),
        )
    }

    /// Creates a registration for a handler of messages of type `M`. `at` distinguishes several handlers of
    /// the same type, and is 0 for the default handler.
    pub(crate) fn typed<M: PeerMessage>(
        number: u64,
        at: u64,
        name: Option<Arc<str>>,
        to: Recipient<M>,
    ) -> Self {
        Self::queued(number, at, name, Target::of(to), |_, _| Some(|msg, _: &HandlerSpan| msg))
    }

    /// Creates a registration for a handler that receives each message of type `M` together with its sender.
    pub(crate) fn from_peer<M: PeerMessage>(number: u64, at: u64, to: Recipient<FromPeer<M>>) -> Self {
        Self::queued(number, at, None, Target::of(to), |from, _| {
            let from = from.id()?.clone();
            Some(|msg, _: &HandlerSpan| FromPeer { from, msg })
        })
    }

    /// Creates a registration for a handler that receives messages of type `M` as a variant of `T`. `variant`
    /// returns the conversion for a sender, or `None` to refuse that sender.
    pub(crate) fn variant<M: PeerMessage, T: Handled, V: FnOnce(M) -> T + 'static>(
        number: u64,
        to: Recipient<T>,
        variant: impl Fn(Option<&NodeId>) -> Option<V> + Send + Sync + 'static,
    ) -> Self {
        Self::queued(number, 0, None, Target::of(to), move |from, _| {
            let convert = variant(from.id())?;
            Some(|msg, _: &HandlerSpan| convert(msg))
        })
    }

    /// Creates a registration for a handler that receives each message of type `M` together with its sender
    /// and deadline.
    pub(crate) fn requests<M: PeerMessage>(number: u64, at: u64, to: Recipient<Request<M>>) -> Self {
        Self::requests_to(number, at, Target::of(to))
    }

    /// Like [`requests`](Self::requests), for a handler that takes batches.
    pub(crate) fn request_batches<M: PeerMessage>(
        number: u64,
        at: u64,
        to: Recipient<Batch<Request<M>>>,
    ) -> Self {
        Self::requests_to(number, at, Target::Batches(to))
    }

    fn requests_to<M: PeerMessage>(number: u64, at: u64, to: Target<Request<M>>) -> Self {
        Self::queued(number, at, None, to, |from, deadline| {
            let from = from.id()?.clone();
            Some(move |msg, span: &HandlerSpan| Request { from, deadline, msg, span: span.clone() })
        })
    }

    fn queued<M, T, W>(
        number: u64,
        at: u64,
        name: Option<Arc<str>>,
        to: Target<T>,
        wrap: impl Wrap<W>,
    ) -> Self
    where
        M: PeerMessage,
        T: Handled,
        W: FnOnce(M, &HandlerSpan) -> T + 'static,
    {
        let of = MessageType::of::<M>();
        Self::new(
            at,
            Box::new(move |handlers, core, owner| {
                let label = HandlerLabel { kind: M::KIND, name: name.clone() };
                let (queue, pump) = create_queue(handlers, core, to, label, owner, M::LANE);

                let deliver = to_queue(queue.clone(), wrap, SpanLabel::child(M::KIND, name));
                let at = HandlerName { kind: M::KIND, number: at };
                let route =
                    Route { number, name: at, of, queue: Some(queue.clone()), recipients: None, deliver };
                if !handlers.table.add(core, route) {
                    queue.close();
                }
                pump
            }),
        )
    }

    /// Creates a registration that passes messages of type `M` directly to the function `call`, without a
    /// queue. `at` distinguishes several handlers of the same type.
    pub(crate) fn in_place<M: PeerMessage<Result = ()>>(
        number: u64,
        at: u64,
        label: SpanLabel,
        gate: Option<Arc<FlowGate>>,
        call: Forward<M>,
    ) -> Self {
        let of = MessageType::of::<M>();
        let thread = Arbiter::try_current().map(|arbiter| (thread::id(), arbiter));
        let recipients = Arc::new(Recipients { thread, are_behind: false.into(), gate });
        Self::new(
            at,
            Box::new(move |handlers, core, _| {
                let name = HandlerName { kind: M::KIND, number: at };
                let deliver = to_function(Mutex::new(call), recipients.clone(), label);
                handlers.table.add(
                    core,
                    Route { number, name, of, queue: None, recipients: Some(recipients), deliver },
                );
                None
            }),
        )
    }

    /// Creates a registration for a function that answers requests on the thread that has read them.
    pub(crate) fn responder<M: PeerMessage>(
        number: u64,
        at: u64,
        respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
    ) -> Self {
        let (of, name) = (MessageType::of::<M>(), HandlerName { kind: M::KIND, number: at });
        let route = Route { number, name, of, queue: None, recipients: None, deliver: to_responder(respond) };
        Self::new(
            at,
            Box::new(move |handlers, core, _| {
                handlers.table.add(core, route);
                None
            }),
        )
    }

    /// Creates a registration for a handler of uploads. `M` is the type of the head, the message that
    /// precedes an upload's body.
    pub(crate) fn upload<M: PeerMessage>(number: u64, at: u64, to: Recipient<Upload<M>>) -> Self {
        let (of, name) = (MessageType::of::<M>(), HandlerName { kind: M::KIND, number: at });
        Self::new(
            at,
            Box::new(move |handlers, core, owner| {
                let uploads = &mut handlers.uploads.borrow_mut();
                let first = uploads.get(&name).filter(|first| (first.is_open)());
                if check_same_type(core, first.map(|first| &first.of), &of) {
                    uploads.insert(name, Rc::new(UploadRoute::new(number, of, owner, to)));
                }
                None
            }),
        )
    }

    /// Adds the handler to the handler table. Returns the task that feeds messages to the handler, if one is
    /// needed. The caller must spawn that task.
    pub(crate) fn add_to(self, handlers: &Handlers, core: &Arc<Core>) -> Option<LocalTask> {
        (self.register)(handlers, core, self.owner)
    }
}

/// Creates a handler's queue, and connects it to a pump. Also returns the pump's task if the pump is new.
fn create_queue<T: Handled>(
    handlers: &Handlers,
    core: &Arc<Core>,
    to: Target<T>,
    label: HandlerLabel,
    owner: HandlerOwner,
    lane: Lane,
) -> (Arc<HandlerQueue<T>>, Option<LocalTask>) {
    if owner == HandlerOwner::Application {
        core.intake.note_handler();
    }
    let actor = to.actor((lane != Lane::Ordered).then_some(label.kind));
    let slot = handlers.pumps.reserve(core, (owner == HandlerOwner::Application).then_some(actor));

    let queue =
        HandlerQueue::new(to, slot.waker.clone(), label, owner, core.clone(), handlers.table.excess(core));
    let pump = slot.fill(Box::new(HandlerFeed::new(queue.clone())));
    (queue, pump)
}
