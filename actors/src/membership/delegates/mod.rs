//! The **Delegates** actor connects the node to the application's actors.
//!
//! It owns the application's subscriptions. It receives membership events from NodeState, and broadcasts
//! from Transport and from links. It puts the events and broadcasts into a bounded queue for each subscriber,
//! so no application code runs in this actor. A task called a *pump* delivers each queue to its subscriber.
//!
//! Delegates also asks the application for admission decisions and shared states.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use actix::{Actor, Context, Recipient, StreamHandler};
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{NodeId, View};
use memberlist_protocol::wire::message::{Receipt, UserBroadcast};

use crate::context::actor_messages::{RelayHeader, SharedStateRegistration, ToDelegates, ToQueue};
use crate::membership::context::MembershipContext;
use crate::messaging::broadcasts::is_gossiped;
use crate::messaging::handlers::UnlinkedMessage;
use crate::metrics::DropReason;
use crate::public_types::{Admit, MemberEvent, Sender};
use crate::runtime::{
    LogLine, NewSubscription, ResponseSender, SubscriberQueue, Timer, Wakeup, Wakeups, log,
};
use crate::supervisor::Child;

mod admission;
mod holder_search;
mod registrations;
mod requests;
pub(crate) mod shared_states;

/// Maximum number of this node's previous instance IDs to remember. The node uses these IDs to recognize
/// broadcasts that it sent before rejoining. Broadcasts from older instances have stopped circulating.
const MAX_FORMER_INSTANCES: usize = 16;

/// The bytes that a membership event charges against the memory limit of a subscriber's queue. Only the number of
/// these events is limited.
const EVENT_BYTES: usize = 0;

/// The state of Delegates, which survives a restart of the actor.
pub(crate) struct DelegatesState {
    /// The queue of each subscriber to membership events, with the number of its subscription.
    subscribers: Vec<(u64, Arc<SubscriberQueue<MemberEvent>>)>,
    /// The application's actor that admits or refuses joining nodes.
    admission_handler: Option<Recipient<Admit>>,
    /// Counts the pending admission requests. Each request holds a clone of this `Rc`.
    pending_admissions: Rc<()>,
    /// The application's actors whose states are exchanged in every push/pull.
    shared_states: Vec<SharedStateRegistration>,
    /// Whether a shared state was registered since the last catch-up, which fetches the peers' copies.
    needs_catch_up: bool,
    /// The membership view as of the last event that was published to subscribers.
    view: View,
    /// The IDs that this node had before it left and rejoined the cluster. Broadcasts from these IDs are
    /// treated as this node's own.
    former_instances: VecDeque<NodeId>,
}

impl DelegatesState {
    pub(crate) fn new(view: View, admission_handler: Option<Recipient<Admit>>) -> Self {
        Self {
            subscribers: Vec::new(),
            admission_handler,
            pending_admissions: Rc::default(),
            shared_states: Vec::new(),
            needs_catch_up: false,
            view,
            former_instances: VecDeque::new(),
        }
    }

    /// Closes the event queues of all subscribers, and drops the shared states. Events that are already queued are
    /// still delivered.
    pub(crate) fn close(&mut self) {
        for (_, queue) in self.subscribers.drain(..) {
            queue.close();
        }
        self.shared_states.clear();
    }

    /// Records `view` as the latest membership view that was published to subscribers. If this node has rejoined
    /// since the previous view, also remembers its former ID.
    fn record_view(&mut self, view: View) {
        let previous_view = std::mem::replace(&mut self.view, view);
        let previous_id = &previous_view.local().id;

        let has_rejoined = *previous_id != self.view.local().id;
        if has_rejoined {
            if self.former_instances.len() == MAX_FORMER_INSTANCES {
                self.former_instances.pop_front();
            }
            self.former_instances.push_back(previous_id.clone());
        }
    }

    fn is_own_instance(&self, origin: &NodeId) -> bool {
        *origin == self.view.local().id || self.former_instances.contains(origin)
    }
}

/// The actor that connects the node to the application's actors.
pub(crate) struct Delegates {
    node: Rc<MembershipContext>,
    state: Rc<RefCell<DelegatesState>>,
}

impl Delegates {
    pub(crate) fn new(node: Rc<MembershipContext>, state: Rc<RefCell<DelegatesState>>) -> Self {
        Self { node, state }
    }

    fn on_message(&self, message: ToDelegates) {
        match message {
            ToDelegates::Events { changes, view } => self.publish(&changes, view),
            ToDelegates::User { message, relay_header } => self.on_packet_broadcast(message, relay_header),
            ToDelegates::Deliver { broadcast, responder } => self.on_link_broadcast(broadcast, responder),
            ToDelegates::Admit { request, asker } => self.request_admission(request, asker),
            ToDelegates::Export { joining, responder } => self.export_states(joining, responder),
            ToDelegates::MergeShared { from, joining, shared } => self.merge_states(&from, joining, shared),
            ToDelegates::HandOverStates { deadline, responder } => self.hand_over_states(deadline, responder),
            ToDelegates::Share(registration) => self.add_shared_state(registration),
            ToDelegates::Subscribe(subscription) => self.subscribe(subscription),
            ToDelegates::Serve(registration) => self.node.local_messaging.register(registration),
            ToDelegates::Run(pump) => self.node.local.spawn_pump(pump),
            ToDelegates::Work(work) => self.node.local.spawn("work", work),
            // `registrations::prepare` runs before this method, and has already removed the subscription.
            ToDelegates::Unsubscribe { .. } => {}
        }
    }

    /// Queues a batch of membership changes, each with its revision, as events for each subscriber. `view` is the
    /// result of the changes. If the changes do not continue from the last published view, subscribers get a snapshot
    /// of `view` instead.
    fn publish(&self, changes: &[(u64, Change)], view: View) {
        let mut state = self.state.borrow_mut();
        // Subscribers have already received a snapshot that includes these changes.
        if view.rev() <= state.view.rev() {
            return;
        }

        state.subscribers.retain(|(_, queue)| !queue.is_closed());

        let expected_rev = state.view.rev() + 1;
        let has_lost_events = changes.first().is_none_or(|(first_rev, _)| *first_rev != expected_rev);
        for (_, queue) in &state.subscribers {
            if has_lost_events {
                queue.push(MemberEvent::Snapshot(view.clone()), EVENT_BYTES);
            } else {
                self.queue_events(queue, changes);
            }
        }

        state.record_view(view);
    }

    fn queue_events(&self, queue: &SubscriberQueue<MemberEvent>, changes: &[(u64, Change)]) {
        for (rev, change) in changes {
            let had_room = queue.push(MemberEvent::new(*rev, change), EVENT_BYTES);
            if !had_room {
                self.node.core.counters.count_drop(DropReason::SubscriberLagged);
                log!(
                    self.node.core,
                    LogLine::Lagged,
                    warn,
                    "subscriber is too slow; replacing its queued events with a snapshot"
                );
            }
        }
    }

    fn subscribe(&self, mut subscription: NewSubscription<MemberEvent>) {
        let Some(queue) = subscription.queue.take() else { return };
        self.state.borrow_mut().subscribers.push((subscription.number, queue));

        if let Some(pump) = subscription.pump.take() {
            self.node.local.spawn_pump(pump);
        }
    }

    /// Handles a broadcast that arrived in a packet, by gossip or in a relay message. BroadcastQueue then spreads
    /// the broadcast further.
    fn on_packet_broadcast(&self, message: UserBroadcast, relay_header: Option<RelayHeader>) {
        let is_new = self.record_broadcast(&message);
        if is_new {
            self.deliver_broadcast(&message, None);
        }

        if let Some(relay_header) = relay_header {
            // Pass on duplicates too, because the relaying peer expects an acknowledgement.
            let relayed = Box::new((message, relay_header));
            self.node.shared.push_update(ToQueue::Relay { relayed, is_new });
        } else if is_new {
            self.node.shared.push_update(ToQueue::Forward(Box::new(message)));
        }
    }

    /// Handles a broadcast that arrived over a link.
    fn on_link_broadcast(&self, message: UserBroadcast, responder: ResponseSender<Receipt>) {
        let is_new = self.record_broadcast(&message);
        if !is_new {
            let _ = responder.send(Receipt::Taken);
            return;
        }

        self.deliver_broadcast(&message, Some(responder));

        // The origin sends a large broadcast to every member itself. A small broadcast arrives over a stream
        // only if datagrams do not get through, so other members may depend on this node to spread it.
        if is_gossiped(&self.node.shared, &message) {
            self.node.shared.push_update(ToQueue::Adopt(Box::new(message)));
        }
    }

    /// Records the arrival of a broadcast. Returns whether the broadcast is new, meaning that it is neither a
    /// duplicate nor one of this node's own broadcasts.
    fn record_broadcast(&self, message: &UserBroadcast) -> bool {
        let is_own = self.state.borrow().is_own_instance(&message.origin);
        let is_new = !is_own && self.node.seen_broadcasts.is_new(&self.node.core, message);
        if !is_new {
            self.node.core.counters.count_drop(DropReason::SeenBroadcast);
        }
        is_new
    }

    /// Delivers a broadcast to its handlers. The handlers see the node that created the broadcast as its
    /// sender, even if other nodes forwarded it. `responder` is set only for a broadcast that arrived over a
    /// link.
    fn deliver_broadcast(&self, message: &UserBroadcast, responder: Option<ResponseSender<Receipt>>) {
        let origin = message.origin.clone();
        let is_member =
            self.node.core.view.borrow().get(origin.name()).is_some_and(|member| member.id == origin);
        let sender = if is_member { Sender::Member(origin) } else { Sender::Stranger(origin) };

        let incoming =
            UnlinkedMessage { bytes: message.bytes.clone(), reliable: responder.is_some(), responder };
        self.node.local_messaging.deliver_unlinked(&sender, &message.kind, incoming);
    }
}

impl Actor for Delegates {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // Send a snapshot to replace any events that were lost when this actor restarted.
        self.publish(&[], self.node.core.view());

        let inbox = self.node.shared.mailboxes.delegates.clone();
        let wakeups = Wakeups::new(inbox, Timer::default(), None);
        Self::add_stream(wakeups, ctx);
    }
}

impl actix::Supervised for Delegates {}

impl Child for Delegates {}

impl StreamHandler<Wakeup> for Delegates {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        self.handle_inbox();
        self.catch_up_on_shared_states();
    }
}
