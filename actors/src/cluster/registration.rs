//! Registrations of the application's actors for events, messages and shared state. Both the builder and the
//! handle of a running node use them.
//!
//! The builder collects registrations before the node exists. A [`Registration`] therefore holds a function, which
//! later builds the message that tells the `Delegates` actor about the application's actor.
//!
//! Two numbers occur here. The registration's `number` is unique within the node, and lets a `Subscription` cancel the
//! registration. The `handler_id` lets senders choose between several handlers of one message type.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix::{Addr, Message, Recipient};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::shared_state::MAX_KEY;

use crate::cluster::handle::HandleContext;
use crate::cluster::pump;
use crate::cluster::pump::Events;
use crate::context::NodeShared;
use crate::context::actor_messages::{SharedStateRegistration, ToDelegates};
use crate::context::state_holders::StateHolders;
use crate::messaging::detached::Subscriber;
use crate::messaging::handlers::{Batch, FlowGate, Forward, HandlerOwner, HandlerRegistration};
use crate::messaging::responses::Handled;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::readiness::ReadinessCheck;
use crate::public_types::upload::Upload;
use crate::public_types::{
    LinkEvent, MemberEvent, NodeEvent, Pinged, Replay, SharedState, UserBytes, peer_message,
};
use crate::runtime::subscribers::Overflow;
use crate::runtime::trace_hook::SpanLabel;
use crate::runtime::{NewSubscription, Pump, SubscriberQueue};

/// The ID of the handler that receives a message whose sender has not selected a handler.
pub(crate) const DEFAULT_HANDLER: u64 = 0;

/// Maximum number of shared states from peers that may be queued for the application to merge.
const MAX_PENDING_MERGES: usize = 1024;

/// Maximum size, in bytes, of a queue that holds either ping events or shared states received from peers.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// A function that builds the message for the `Delegates` actor. The `u64` argument is the registration's number.
type BuildMessage = Box<dyn FnOnce(&Arc<NodeShared>, u64) -> ToDelegates + Send>;

/// A pending registration of an actor for events or messages.
pub(crate) struct Registration {
    /// The purpose of the registration, such as "member events". It appears in errors.
    purpose: String,
    /// `None` unless the registration is for a handler of typed messages.
    served: Option<ServedType>,
    /// `None` unless the registration is for events.
    pub(super) subscriber: Option<Subscriber>,
    /// `None` unless the registration is for a shared state of the application.
    holders: Option<Arc<StateHolders>>,
    is_actor_running: Box<dyn Fn() -> bool + Send>,
    build_message: BuildMessage,
}

/// The message type that a handler receives.
struct ServedType {
    message_type: MessageType,
    delivery: Delivery,
}

/// One message type can have both a handler for ordinary messages and a handler for uploads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Message,
    /// The message is the head of an upload, and a streamed body follows it.
    Upload,
}

impl ServedType {
    /// Returns whether two different types compete for the messages of one `KIND`.
    fn conflicts_with(&self, other: &Self) -> bool {
        self.message_type.kind() == other.message_type.kind()
            && self.delivery == other.delivery
            && !self.message_type.is_like(&other.message_type)
    }
}

impl Registration {
    fn new<M>(
        purpose: impl Into<String>,
        actor: Recipient<M>,
        build_message: impl FnOnce(&Arc<NodeShared>, u64) -> ToDelegates + Send + 'static,
    ) -> Self
    where
        M: Message<Result: Send> + Send + 'static,
    {
        Self {
            purpose: purpose.into(),
            served: None,
            subscriber: None,
            holders: None,
            is_actor_running: Box::new(move || actor.connected()),
            build_message: Box::new(build_message),
        }
    }

    /// Builds the message that completes the registration. Some subscriptions begin to queue events immediately.
    pub(crate) fn into_message(self, shared: &Arc<NodeShared>, number: u64) -> ToDelegates {
        (self.build_message)(shared, number)
    }

    /// Returns what the actor was registered for, such as "member events", or `None` if the actor is still running.
    pub(crate) fn purpose_if_stopped(&self) -> Option<&str> {
        let is_running = (self.is_actor_running)();
        if is_running { None } else { Some(&self.purpose) }
    }

    /// Finds two registrations whose message types differ but have the same `KIND`, and returns those two
    /// types.
    pub(crate) fn find_conflict(registrations: &[Self]) -> Option<(&MessageType, &MessageType)> {
        let served_types = registrations.iter().filter_map(|registration| registration.served.as_ref());
        for (index, later) in served_types.clone().enumerate() {
            for earlier in served_types.clone().take(index) {
                if earlier.conflicts_with(later) {
                    return Some((&earlier.message_type, &later.message_type));
                }
            }
        }
        None
    }

    /// Marks a handler or a shared state as one of the library's own; see [`HandlerOwner::Library`].
    pub(crate) fn of_library(self) -> Self {
        let build_original = self.build_message;
        let build_message: BuildMessage = Box::new(move |shared, number| {
            let mut message = build_original(shared, number);
            match &mut message {
                ToDelegates::Serve(handler) => handler.owner = HandlerOwner::Library,
                ToDelegates::Share(state) => state.holders = None,
                _ => {}
            }
            message
        });
        Self { build_message, holders: None, ..self }
    }

    /// For a shared state, keeps a starting replica unready until it has read a holder's copy, or has found no holder. A
    /// replica that is already serving must not lose its work.
    pub(crate) fn hold_readiness(&self, node: &HandleContext) {
        let Some(holders) = self.holders.clone().filter(|_| !node.core.intake.has_started()) else { return };
        let view = node.core.view.follow();
        let accepts_unreadable = node.state_settings.accepts_unreadable;
        let description = format!("a readable copy of the shared value {:?}", self.purpose);
        node.checks.add(ReadinessCheck::new(description, move || {
            // In this order, a holder that the search finds at its very end still counts.
            let is_searched = holders.is_searched.load(Relaxed);
            match holders.has_read_any(&view.borrow()) {
                Some(has_read) => has_read || (is_searched && accepts_unreadable),
                None => is_searched,
            }
        }));
    }
}

/// Subscriptions to events. Each has a queue, and a task called a pump that forwards the queue's events to the actor.
///
/// The `Delegates` actor publishes the member events, so it gets their queue. Any other queue is added to its publisher
/// when the message is built, and the message only asks `Delegates` to run the pump.
impl Registration {
    fn subscription<M: Message<Result: Send> + Send + 'static>(
        purpose: &str,
        actor: Recipient<M>,
        build_message: impl FnOnce(&Arc<NodeShared>, u64) -> ToDelegates + Send + 'static,
    ) -> Self {
        let subscriber = Some(Subscriber::of(&actor));
        Self { subscriber, ..Self::new(purpose, actor, build_message) }
    }

    pub(crate) fn events(actor: Recipient<MemberEvent>, replay: Replay) -> Self {
        Self::subscription("member events", actor.clone(), move |shared, number| {
            let (events, queue) = Events::new(&shared.core);
            let pump: Pump = Box::pin(pump::pump_events(events, actor));
            ToDelegates::Subscribe(NewSubscription { number, queue: Some(queue), replay, pump: Some(pump) })
        })
    }

    pub(crate) fn node_events(actor: Recipient<NodeEvent>) -> Self {
        Self::subscription("node events", actor.clone(), move |shared, number| {
            let core = &shared.core;
            let queue =
                SubscriberQueue::new(core.config.subscriber_queue_depth, usize::MAX, Overflow::Refuse);
            let event_if_already_stopped = Some(NodeEvent::Stopped);
            core.node_events.add(number, queue.clone(), event_if_already_stopped);
            let pump = pump::pump(queue, actor, core.clone());
            ToDelegates::Run(Box::pin(pump))
        })
    }

    pub(crate) fn link_events(actor: Recipient<LinkEvent>) -> Self {
        Self::subscription("link events", actor.clone(), move |shared, number| {
            let core = &shared.core;
            let queue =
                SubscriberQueue::new(core.config.subscriber_queue_depth, usize::MAX, Overflow::Refuse);
            let event_if_already_stopped = None;
            core.link_events.add(number, queue.clone(), event_if_already_stopped);
            let pump = pump::pump(queue, actor, core.clone());
            ToDelegates::Run(Box::pin(pump))
        })
    }

    pub(crate) fn pings(actor: Recipient<Pinged>) -> Self {
        Self::subscription("ping events", actor.clone(), move |shared, number| {
            let core = &shared.core;
            let queue =
                SubscriberQueue::new(core.config.subscriber_queue_depth, MAX_QUEUED_BYTES, Overflow::Refuse);
            let event_if_already_stopped = None;
            core.pings.add(number, queue.clone(), event_if_already_stopped);
            let pump = pump::pump(queue, actor, core.clone());
            ToDelegates::Run(Box::pin(pump))
        })
    }
}

/// Handlers for the messages of peers.
impl Registration {
    /// Creates a registration for a handler of messages of type `M`. `name` identifies the handler in logs.
    pub(crate) fn messages<M: PeerMessage>(
        handler_id: u64,
        name: Option<Arc<str>>,
        actor: Recipient<M>,
    ) -> Self {
        Self::actor_handler::<M, _>(actor, Delivery::Message, move |number, actor| {
            HandlerRegistration::typed(number, handler_id, name, actor)
        })
    }

    pub(crate) fn messages_from<M: PeerMessage>(handler_id: u64, actor: Recipient<FromPeer<M>>) -> Self {
        Self::actor_handler::<M, _>(actor, Delivery::Message, move |number, actor| {
            HandlerRegistration::from_peer(number, handler_id, actor)
        })
    }

    pub(crate) fn requests<M: PeerMessage>(handler_id: u64, actor: Recipient<Request<M>>) -> Self {
        Self::actor_handler::<M, _>(actor, Delivery::Message, move |number, actor| {
            HandlerRegistration::requests(number, handler_id, actor)
        })
    }

    pub(crate) fn request_batches<M: PeerMessage>(
        handler_id: u64,
        actor: Recipient<Batch<Request<M>>>,
    ) -> Self {
        Self::actor_handler::<M, _>(actor, Delivery::Message, move |number, actor| {
            HandlerRegistration::request_batches(number, handler_id, actor)
        })
    }

    pub(crate) fn uploads<M: PeerMessage>(handler_id: u64, actor: Recipient<Upload<M>>) -> Self {
        Self::actor_handler::<M, _>(actor, Delivery::Upload, move |number, actor| {
            HandlerRegistration::upload(number, handler_id, actor)
        })
    }

    /// Creates a registration for a library handler that receives messages of type `M` as a variant of the enum `T`.
    /// `conversion_for` returns the conversion for a sender, or `None` to refuse that sender.
    pub(crate) fn variant<M: PeerMessage, T: Handled, V: FnOnce(M) -> T + 'static>(
        actor: Recipient<T>,
        conversion_for: impl Fn(Option<&NodeId>) -> Option<V> + Send + Sync + 'static,
    ) -> Self {
        let registration = Self::actor_handler::<M, _>(actor, Delivery::Message, move |number, actor| {
            HandlerRegistration::variant(number, actor, conversion_for)
        });
        registration.of_library()
    }

    pub(crate) fn bytes(actor: Recipient<UserBytes>) -> Self {
        Self::new("untyped bytes", actor.clone(), |_, number| {
            ToDelegates::Serve(HandlerRegistration::bytes(number, actor))
        })
    }

    /// Creates a registration that passes messages directly to the function `forward`, without a queue.
    pub(crate) fn in_place<M: PeerMessage<Result = ()>>(
        handler_id: u64,
        label: SpanLabel,
        gate: Option<Arc<FlowGate>>,
        forward: Forward<M>,
    ) -> Self {
        Self::function_handler::<M>(move |number| {
            HandlerRegistration::in_place(number, handler_id, label, gate, forward)
        })
    }

    /// Creates a registration for a function that responds to requests on the thread that reads them.
    pub(crate) fn responder<M: PeerMessage>(
        handler_id: u64,
        respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
    ) -> Self {
        Self::function_handler::<M>(move |number| HandlerRegistration::responder(number, handler_id, respond))
    }

    /// Creates the registration of an actor that handles peers' messages of type `M`. The actor receives each message
    /// as a `T`, such as `M` itself or `Request<M>`.
    fn actor_handler<M: PeerMessage, T: Message<Result: Send> + Send + 'static>(
        actor: Recipient<T>,
        delivery: Delivery,
        build_handler: impl FnOnce(u64, Recipient<T>) -> HandlerRegistration + Send + 'static,
    ) -> Self {
        peer_message::check::<M>();
        let served = ServedType { message_type: MessageType::of::<M>(), delivery };
        let registration = Self::new(M::KIND, actor.clone(), move |_, number| {
            ToDelegates::Serve(build_handler(number, actor))
        });
        Self { served: Some(served), ..registration }
    }

    /// Creates the registration of a function that handles peers' messages of type `M`. A function never stops.
    fn function_handler<M: PeerMessage>(
        build_handler: impl FnOnce(u64) -> HandlerRegistration + Send + 'static,
    ) -> Self {
        peer_message::check::<M>();
        let served = ServedType { message_type: MessageType::of::<M>(), delivery: Delivery::Message };
        Self {
            holders: None,
            purpose: M::KIND.to_owned(),
            served: Some(served),
            subscriber: None,
            is_actor_running: Box::new(|| true),
            build_message: Box::new(move |_, number| ToDelegates::Serve(build_handler(number))),
        }
    }
}

/// Actors whose state is exchanged with peers during push/pull.
impl Registration {
    pub(crate) fn share<S: SharedState>(actor: Addr<S>) -> Self {
        Self::share_as(actor, None, Arc::default())
    }

    /// If `state_type` is set, a peer's state is checked against this type before it is merged.
    pub(crate) fn share_as<S: SharedState>(
        actor: Addr<S>,
        state_type: Option<MessageType>,
        holders: Arc<StateHolders>,
    ) -> Self {
        const { assert!(!S::KEY.is_empty() && S::KEY.len() <= MAX_KEY, "KEY must be 1 to 255 bytes long") };

        // The same actor exports its own state, and merges the states of peers.
        let exporter = actor.clone().recipient();
        let merger = actor.recipient();

        let own_holders = Some(holders.clone());
        let registration = Self::new(S::KEY, exporter.clone(), move |shared, number| {
            let merges = SubscriberQueue::new(MAX_PENDING_MERGES, MAX_QUEUED_BYTES, Overflow::Refuse);
            let pump: Pump = Box::pin(pump::pump(merges.clone(), merger, shared.core.clone()));
            ToDelegates::Share(SharedStateRegistration {
                number,
                key: S::KEY,
                state_type,
                holders: Some(holders),
                export: exporter,
                merges,
                pump: Some(pump),
                left_out: false,
            })
        });
        Self { holders: own_holders, ..registration }
    }
}
