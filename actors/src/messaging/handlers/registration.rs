//! Registers handlers by creating their routes, queues and pumps.
//!
//! Any thread can create a [`HandlerRegistration`], and the node's thread then applies it. The constructors share two
//! parameters:
//!
//! - `subscription_id` identifies the registration, so that the handler can be removed later.
//! - `handler_number` distinguishes several handlers of the same KIND, and is 0 for the default handler.

use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use actix::Recipient;
use actix_rt::Arbiter;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::calls::Batch;
use super::feed::HandlerFeed;
use super::gate::FlowGate;
use super::label::HandlerLabel;
use super::local::Handlers;
use super::owner::HandlerOwner;
use super::queue::{HandlerQueue, MessageQueue};
use super::route::{
    Forward, PrepareWrap, Recipients, Route, check_same_type, deliver_to_forwarder, deliver_to_queue,
    deliver_to_responder,
};
use super::target::Target;
use super::uploads::UploadRoute;
use crate::messaging::responses::Handled;
use crate::public_types::UserBytes;
use crate::public_types::handler_span::HandlerSpan;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::upload::Upload;
use crate::runtime::tasks::LocalTask;
use crate::runtime::trace_hook::SpanLabel;
use crate::runtime::{Core, thread};

/// The number of the default handler of a KIND.
const DEFAULT_HANDLER: u64 = 0;

/// A handler that is waiting to be registered.
pub(crate) struct HandlerRegistration {
    /// The handler's number.
    pub(crate) handler_number: u64,
    pub(crate) owner: HandlerOwner,
    register: Box<Register>,
}

/// A closure that adds a handler to the handler table. It returns the task that feeds messages to the
/// handler, if one is needed.
type Register = dyn FnOnce(&Handlers, &Arc<Core>, HandlerOwner) -> Option<LocalTask> + Send;

impl HandlerRegistration {
    fn new(handler_number: u64, register: Box<Register>) -> Self {
        Self { handler_number, owner: HandlerOwner::Application, register }
    }

    /// Creates a registration for a handler of all untyped messages.
    pub(crate) fn bytes(subscription_id: u64, recipient: Recipient<UserBytes>) -> Self {
        let register: Box<Register> = Box::new(move |handlers, core, owner| {
            let label = HandlerLabel { kind: "untyped bytes", name: None };
            let target = Target::of(recipient);
            let (queue, pump) = create_queue(handlers, core, target, label, owner, Lane::Ordered);
            handlers.table.add_untyped(subscription_id, queue);
            pump
        });
        Self::new(DEFAULT_HANDLER, register)
    }

    /// Creates a registration for a handler of messages of type `M`. `display_name` appears in logs and spans.
    pub(crate) fn typed<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        display_name: Option<Arc<str>>,
        recipient: Recipient<M>,
    ) -> Self {
        let target = Target::of(recipient);
        Self::queued(subscription_id, handler_number, display_name, target, |_sender, _deadline| {
            Some(|msg, _span: &HandlerSpan| msg)
        })
    }

    /// Creates a registration for a handler that receives each message of type `M` together with its sender.
    pub(crate) fn from_peer<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        recipient: Recipient<FromPeer<M>>,
    ) -> Self {
        let target = Target::of(recipient);
        Self::queued(subscription_id, handler_number, None, target, |sender, _deadline| {
            let from = sender.id()?.clone();
            Some(|msg, _span: &HandlerSpan| FromPeer { from, msg })
        })
    }

    /// Creates a registration for a handler that receives messages of type `M` as a variant of `T`. `conversion_for`
    /// returns the conversion for a sender, or `None` to refuse that sender.
    pub(crate) fn variant<M: PeerMessage, T: Handled, V: FnOnce(M) -> T + 'static>(
        subscription_id: u64,
        recipient: Recipient<T>,
        conversion_for: impl Fn(Option<&NodeId>) -> Option<V> + Send + Sync + 'static,
    ) -> Self {
        let target = Target::of(recipient);
        Self::queued(subscription_id, DEFAULT_HANDLER, None, target, move |sender, _deadline| {
            let convert = conversion_for(sender.id())?;
            Some(|msg, _span: &HandlerSpan| convert(msg))
        })
    }

    /// Creates a registration for a handler that receives each message of type `M` together with its sender
    /// and deadline.
    pub(crate) fn requests<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        recipient: Recipient<Request<M>>,
    ) -> Self {
        Self::requests_to(subscription_id, handler_number, Target::of(recipient))
    }

    /// Like [`requests`](Self::requests), for a handler that takes batches.
    pub(crate) fn request_batches<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        recipient: Recipient<Batch<Request<M>>>,
    ) -> Self {
        Self::requests_to(subscription_id, handler_number, Target::Batches(recipient))
    }

    fn requests_to<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        target: Target<Request<M>>,
    ) -> Self {
        Self::queued(subscription_id, handler_number, None, target, |sender, deadline| {
            let from = sender.id()?.clone();
            Some(move |msg, span: &HandlerSpan| Request { from, deadline, msg, span: span.clone() })
        })
    }

    /// Creates a registration for a handler that has a queue. Its messages arrive as `M`, and a closure `W` wraps each
    /// one in the type `T` that the handler receives.
    fn queued<M, T, W>(
        subscription_id: u64,
        handler_number: u64,
        display_name: Option<Arc<str>>,
        target: Target<T>,
        prepare_wrap: impl PrepareWrap<W>,
    ) -> Self
    where
        M: PeerMessage,
        T: Handled,
        W: FnOnce(M, &HandlerSpan) -> T + 'static,
    {
        let message_type = MessageType::of::<M>();
        let register: Box<Register> = Box::new(move |handlers, core, owner| {
            let label = HandlerLabel { kind: M::KIND, name: display_name.clone() };
            let (queue, pump) = create_queue(handlers, core, target, label, owner, M::LANE);

            let span_label = SpanLabel::child(M::KIND, display_name);
            let route = Route {
                subscription_id,
                name: HandlerName { kind: M::KIND, number: handler_number },
                message_type,
                queue: Some(queue.clone()),
                recipients: None,
                deliver: deliver_to_queue(queue.clone(), prepare_wrap, span_label),
            };
            let is_added = handlers.table.add(core, route);
            if !is_added {
                // The pump already has this queue's feed, which ends only when the queue is closed.
                queue.close();
            }
            pump
        });
        Self::new(handler_number, register)
    }

    /// Creates a registration that passes messages of type `M` directly to the function `forward`, without a
    /// queue. While `gate` is closed, senders are asked to pause. The caller's arbiter is assumed to run the actors to
    /// which the function forwards.
    pub(crate) fn in_place<M: PeerMessage<Result = ()>>(
        subscription_id: u64,
        handler_number: u64,
        label: SpanLabel,
        gate: Option<Arc<FlowGate>>,
        forward: Forward<M>,
    ) -> Self {
        let message_type = MessageType::of::<M>();
        let thread = Arbiter::try_current().map(|arbiter| (thread::id(), arbiter));
        let recipients = Arc::new(Recipients { thread, are_behind: AtomicBool::new(false), gate });

        let register: Box<Register> = Box::new(move |handlers, core, _owner| {
            let route = Route {
                subscription_id,
                name: HandlerName { kind: M::KIND, number: handler_number },
                message_type,
                queue: None,
                recipients: Some(recipients.clone()),
                deliver: deliver_to_forwarder(Mutex::new(forward), recipients, label),
            };
            handlers.table.add(core, route);
            None
        });
        Self::new(handler_number, register)
    }

    /// Creates a registration for a function that responds to requests on the thread that has read them.
    pub(crate) fn responder<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
    ) -> Self {
        let route = Route {
            subscription_id,
            name: HandlerName { kind: M::KIND, number: handler_number },
            message_type: MessageType::of::<M>(),
            queue: None,
            recipients: None,
            deliver: deliver_to_responder(respond),
        };

        let register: Box<Register> = Box::new(move |handlers, core, _owner| {
            handlers.table.add(core, route);
            None
        });
        Self::new(handler_number, register)
    }

    /// Creates a registration for a handler of uploads. `M` is the type of the head, the message that
    /// precedes an upload's body.
    pub(crate) fn upload<M: PeerMessage>(
        subscription_id: u64,
        handler_number: u64,
        recipient: Recipient<Upload<M>>,
    ) -> Self {
        let head_type = MessageType::of::<M>();
        let name = HandlerName { kind: M::KIND, number: handler_number };

        let register: Box<Register> = Box::new(move |handlers, core, owner| {
            let mut uploads = handlers.uploads.borrow_mut();
            let running_route = uploads.get(&name).filter(|route| (route.is_open)());
            let served_type = running_route.map(|route| &route.head_type);
            if check_same_type(core, served_type, &head_type) {
                let route = UploadRoute::new(subscription_id, head_type, owner, recipient);
                uploads.insert(name, Rc::new(route));
            }
            None
        });
        Self::new(handler_number, register)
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
    target: Target<T>,
    label: HandlerLabel,
    owner: HandlerOwner,
    lane: Lane,
) -> (Arc<HandlerQueue<T>>, Option<LocalTask>) {
    let is_application = owner == HandlerOwner::Application;
    if is_application {
        core.intake.note_handler();
    }

    // Handlers share a pump to keep their messages in order. That applies only to the application's handlers, and only
    // within the ordered lane.
    let unordered_kind = (lane != Lane::Ordered).then_some(label.kind);
    let actor_id = is_application.then(|| target.actor_id(unordered_kind));
    let reservation = handlers.pumps.reserve(core, actor_id);

    let limits = handlers.table.load_limits(core);
    let queue = HandlerQueue::new(target, reservation.waker.clone(), label, owner, core.clone(), limits);
    let feed = HandlerFeed::new(queue.clone());
    let pump = reservation.fill(Box::new(feed));
    (queue, pump)
}
