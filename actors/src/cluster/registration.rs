//! Registrations of the application's actors for events, messages and shared state. Both the builder and the
//! handle of a running node use them.

use std::sync::Arc;

use actix::{Addr, Message, Recipient};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::shared_state::MAX_KEY;

use crate::cluster::pump;
use crate::cluster::pump::Events;
use crate::context::NodeShared;
use crate::context::actor_messages::{SharedStateRegistration, ToDelegates};
use crate::messaging::answers::Handled;
use crate::messaging::handlers::{Batch, FlowGate, Forward, HandlerOwner, HandlerRegistration};
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::upload::Upload;
use crate::public_types::{
    LinkEvent, MemberEvent, NodeEvent, Pinged, Replay, SharedState, UserBytes, peer_message,
};
use crate::runtime::subscribers::Overflow;
use crate::runtime::trace_hook::SpanLabel;
use crate::runtime::{NewSubscription, Pump, SubscriberQueue};

/// Maximum number of shared states from peers that may be queued for the application to merge.
const MAX_PENDING_MERGES: usize = 1024;

/// Maximum size, in bytes, of a queue that holds either ping events or shared states received from peers.
const MAX_BYTES: usize = 4 << 20;

/// A function that builds a registration message for the `Delegates` actor. The message registers an
/// application actor, and the `u64` argument is the registration's ID.
type MessageConstructor = Box<dyn FnOnce(&Arc<NodeShared>, u64) -> ToDelegates + Send>;

/// A pending registration of an actor for events or messages.
pub(crate) struct Registration {
    purpose: String,
    /// The message type that the actor handles, paired with an upload flag. The flag is true if the actor
    /// handles uploads rather than ordinary messages.
    serves: Option<(MessageType, bool)>,
    connected: Box<dyn Fn() -> bool + Send>,
    message: MessageConstructor,
}

impl Registration {
    fn new<M>(
        purpose: impl Into<String>,
        to: Recipient<M>,
        message: impl FnOnce(&Arc<NodeShared>, u64) -> ToDelegates + Send + 'static,
    ) -> Self
    where
        M: Message<Result: Send> + Send + 'static,
    {
        Self {
            purpose: purpose.into(),
            serves: None,
            connected: Box::new(move || to.connected()),
            message: Box::new(message),
        }
    }

    /// Creates the registration of a handler for messages of type `M`. If `uploads` is true, the handler
    /// instead receives uploads whose head message has type `M`.
    fn handler<M: PeerMessage, T: Message<Result: Send> + Send + 'static>(
        to: Recipient<T>,
        uploads: bool,
        registration: impl FnOnce(u64, Recipient<T>) -> HandlerRegistration + Send + 'static,
    ) -> Self {
        peer_message::check::<M>();
        let serves = Some((MessageType::of::<M>(), uploads));
        let handler =
            Self::new(M::KIND, to.clone(), move |_, number| ToDelegates::Serve(registration(number, to)));
        Self { serves, ..handler }
    }

    /// Finds two registrations whose message types differ but have the same `KIND`, and returns those two
    /// types.
    pub(crate) fn conflict(all: &[Self]) -> Option<(&MessageType, &MessageType)> {
        let served = || all.iter().filter_map(|registration| registration.serves.as_ref());
        let is_other = |(a, of): &(MessageType, bool), (b, other): &(MessageType, bool)| {
            a.kind() == b.kind() && of == other && !a.is_like(b)
        };
        served().enumerate().find_map(|(at, this)| {
            served().take(at).find(|before| is_other(before, this)).map(|before| (&before.0, &this.0))
        })
    }

    /// Returns `None` if the registered actor is still running. Otherwise, returns a description of what the
    /// actor was registered for, such as "member events".
    pub(crate) fn gone(&self) -> Option<&str> {
        (!(self.connected)()).then_some(&self.purpose)
    }

    /// Marks a handler as one of the library's own; see [`HandlerOwner::Library`].
    pub(crate) fn of_library(self) -> Self {
        let build = self.message;
        let message: MessageConstructor = Box::new(move |node, number| {
            let mut message = build(node, number);
            if let ToDelegates::Serve(handler) = &mut message {
                handler.owner = HandlerOwner::Library;
            }
            message
        });
        Self { message, ..self }
    }

    pub(crate) fn into_message(self, shared: &Arc<NodeShared>, number: u64) -> ToDelegates {
        (self.message)(shared, number)
    }

    pub(crate) fn events(to: Recipient<MemberEvent>, replay: Replay) -> Self {
        Self::new("member events", to.clone(), move |node, number| {
            let (events, queue) = Events::new(&node.core);
            let pump: Pump = Box::pin(pump::pump_events(events, to));
            ToDelegates::Subscribe(NewSubscription { number, queue: Some(queue), replay, pump: Some(pump) })
        })
    }

    pub(crate) fn node_events(to: Recipient<NodeEvent>) -> Self {
        Self::new("node events", to.clone(), move |node, number| {
            let queue =
                SubscriberQueue::new(node.core.config.subscriber_queue_depth, usize::MAX, Overflow::Refuse);
            node.core.node_events.add(number, queue.clone(), Some(NodeEvent::Stopped));
            ToDelegates::Run(Box::pin(pump::pump(queue, to, node.core.clone())))
        })
    }

    pub(crate) fn link_events(to: Recipient<LinkEvent>) -> Self {
        Self::new("link events", to.clone(), move |node, number| {
            let queue =
                SubscriberQueue::new(node.core.config.subscriber_queue_depth, usize::MAX, Overflow::Refuse);
            node.core.link_events.add(number, queue.clone(), None);
            ToDelegates::Run(Box::pin(pump::pump(queue, to, node.core.clone())))
        })
    }

    pub(crate) fn pings(to: Recipient<Pinged>) -> Self {
        Self::new("ping events", to.clone(), move |node, number| {
            let queue =
                SubscriberQueue::new(node.core.config.subscriber_queue_depth, MAX_BYTES, Overflow::Refuse);
            node.core.pings.add(number, queue.clone(), None);
            ToDelegates::Run(Box::pin(pump::pump(queue, to, node.core.clone())))
        })
    }

    /// Creates a registration for a handler of messages of type `M`. `at` is the handler ID, which senders
    /// use to select this handler. The default handler has ID 0. `name` identifies the handler in logs.
    pub(crate) fn messages<M: PeerMessage>(at: u64, name: Option<Arc<str>>, to: Recipient<M>) -> Self {
        Self::handler::<M, _>(to, false, move |number, to| HandlerRegistration::typed(number, at, name, to))
    }

    pub(crate) fn messages_from<M: PeerMessage>(at: u64, to: Recipient<FromPeer<M>>) -> Self {
        Self::handler::<M, _>(to, false, move |number, to| HandlerRegistration::from_peer(number, at, to))
    }

    /// Creates a registration for a library handler that receives messages of type `M` as a variant of `T`; see
    /// [`HandlerRegistration::variant`].
    pub(crate) fn variant<M: PeerMessage, T: Handled, V: FnOnce(M) -> T + 'static>(
        to: Recipient<T>,
        variant: impl Fn(Option<&NodeId>) -> Option<V> + Send + Sync + 'static,
    ) -> Self {
        Self::handler::<M, _>(to, false, move |number, to| HandlerRegistration::variant(number, to, variant))
            .of_library()
    }

    pub(crate) fn requests<M: PeerMessage>(at: u64, to: Recipient<Request<M>>) -> Self {
        Self::handler::<M, _>(to, false, move |number, to| HandlerRegistration::requests(number, at, to))
    }

    pub(crate) fn request_batches<M: PeerMessage>(at: u64, to: Recipient<Batch<Request<M>>>) -> Self {
        Self::handler::<M, _>(to, false, move |number, to| {
            HandlerRegistration::request_batches(number, at, to)
        })
    }

    pub(crate) fn in_place<M: PeerMessage<Result = ()>>(
        at: u64,
        label: SpanLabel,
        gate: Option<Arc<FlowGate>>,
        call: Forward<M>,
    ) -> Self {
        Self::function::<M>(move |number| HandlerRegistration::in_place(number, at, label, gate, call))
    }

    pub(crate) fn responder<M: PeerMessage>(
        at: u64,
        respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
    ) -> Self {
        Self::function::<M>(move |number| HandlerRegistration::responder(number, at, respond))
    }

    fn function<M: PeerMessage>(
        registration: impl FnOnce(u64) -> HandlerRegistration + Send + 'static,
    ) -> Self {
        peer_message::check::<M>();
        let message = move |_: &Arc<NodeShared>, number| ToDelegates::Serve(registration(number));
        let serves = Some((MessageType::of::<M>(), false));
        Self { purpose: M::KIND.to_owned(), serves, connected: Box::new(|| true), message: Box::new(message) }
    }

    pub(crate) fn uploads<M: PeerMessage>(at: u64, to: Recipient<Upload<M>>) -> Self {
        Self::handler::<M, _>(to, true, move |number, to| HandlerRegistration::upload(number, at, to))
    }

    pub(crate) fn bytes(to: Recipient<UserBytes>) -> Self {
        Self::new("untyped bytes", to.clone(), |_, number| {
            ToDelegates::Serve(HandlerRegistration::bytes(number, to))
        })
    }

    pub(crate) fn share<S: SharedState>(to: Addr<S>) -> Self {
        Self::share_as(to, None)
    }

    /// Creates a registration for an actor whose state is shared with peers. `of` optionally describes the
    /// type of that state. If `of` is given, a peer's state is checked against this type before it is merged.
    pub(crate) fn share_as<S: SharedState>(to: Addr<S>, of: Option<MessageType>) -> Self {
        const { assert!(!S::KEY.is_empty() && S::KEY.len() <= MAX_KEY, "KEY must be 1 to 255 bytes long") };
        let (export, merge) = (to.clone().recipient(), to.recipient());
        Self::new(S::KEY, export.clone(), move |node, number| {
            let merges = SubscriberQueue::new(MAX_PENDING_MERGES, MAX_BYTES, Overflow::Refuse);
            let pump: Pump = Box::pin(pump::pump(merges.clone(), merge, node.core.clone()));
            ToDelegates::Share(SharedStateRegistration {
                number,
                key: S::KEY,
                of,
                export,
                merges,
                pump: Some(pump),
                left_out: false,
            })
        })
    }
}
