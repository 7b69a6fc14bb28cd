//! The **Delegates** actor connects the node to the application's actors.
//!
//! It owns the application's subscriptions. It receives membership events from NodeState, and broadcasts
//! from Transport and from links. It puts the events and broadcasts into a bounded queue for each subscriber,
//! so no application code runs in this actor. It also asks the application for admission decisions and shared
//! states.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use actix::{Actor, Context, Recipient, StreamHandler};
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{NodeId, View};
use memberlist_protocol::wire::message::{Receipt, UserBroadcast};

use crate::context::actor_messages::{SharedStateRegistration, ToDelegates, ToQueue};
use crate::membership::context::MembershipNode;
use crate::messaging::broadcasts::is_gossiped;
use crate::messaging::handlers::UnlinkedMessage;
use crate::metrics::DropReason;
use crate::public_types::{Admit, MemberEvent, Sender};
use crate::runtime::{LogLine, NewSubscription, Pump, Reply, SubscriberQueue, Timer, Wakeup, Wakeups, log};
use crate::supervisor::Child;

mod admission;
mod questions;
mod registrations;
pub(crate) mod shared_states;

/// Maximum number of this node's previous instance IDs to remember. The node uses these IDs to recognize
/// broadcasts that it sent before rejoining. Broadcasts from older instances have stopped circulating.
const MAX_FORMER_INSTANCES: usize = 16;

/// The state of Delegates, which survives a restart of the actor.
pub(crate) struct DelegatesState {
    subscribers: Vec<(u64, Arc<SubscriberQueue<MemberEvent>>)>,
    /// The application's actor that admits or refuses joining nodes.
    gate: Option<Recipient<Admit>>,
    /// Counts the pending admission requests. Each request holds a clone of this `Rc`.
    pending_admissions: Rc<()>,
    shares: Vec<SharedStateRegistration>,
    /// Whether the application registered a shared state after the node joined. If so, a push/pull is needed
    /// to fetch the peers' copies of that state.
    needs_catch_up: bool,
    /// The membership view as of the last event that was published to subscribers.
    view: View,
    /// The IDs that this node had before it left and rejoined the cluster. Broadcasts from these IDs are
    /// treated as this node's own.
    former_instances: VecDeque<NodeId>,
}

impl DelegatesState {
    pub(crate) fn new(view: View, gate: Option<Recipient<Admit>>) -> Self {
        Self {
            subscribers: Vec::new(),
            gate,
            pending_admissions: Rc::default(),
            shares: Vec::new(),
            needs_catch_up: false,
            view,
            former_instances: VecDeque::new(),
        }
    }

    /// Closes the event queues of all subscribers. Events that are already queued are still delivered.
    pub(crate) fn close(&mut self) {
        for (_, queue) in self.subscribers.drain(..) {
            queue.close();
        }
        self.shares.clear();
    }

    /// Records `view` as the latest membership view that was published to subscribers.
    fn record_view(&mut self, view: View) {
        let before = std::mem::replace(&mut self.view, view);
        if before.local().id != self.view.local().id {
            if self.former_instances.len() == MAX_FORMER_INSTANCES {
                self.former_instances.pop_front();
            }
            self.former_instances.push_back(before.local().id.clone());
        }
    }

    fn is_own(&self, origin: &NodeId) -> bool {
        *origin == self.view.local().id || self.former_instances.contains(origin)
    }
}

/// The actor that connects the node to the application's actors.
pub(crate) struct Delegates {
    node: Rc<MembershipNode>,
    state: Rc<RefCell<DelegatesState>>,
}

impl Delegates {
    pub(crate) fn new(node: Rc<MembershipNode>, state: Rc<RefCell<DelegatesState>>) -> Self {
        Self { node, state }
    }

    fn on_message(&self, item: ToDelegates) {
        match item {
            ToDelegates::Events { changes, view } => self.publish(&changes, view),
            ToDelegates::User { message, relay_header } => {
                let is_new = self.is_new(&message);
                if is_new {
                    self.broadcast(&message, None);
                }
                match relay_header {
                    // Pass on duplicates too, because the relaying peer expects an acknowledgement.
                    Some(relay_header) => {
                        self.node.shared.push_update(ToQueue::Relay {
                            relayed: Box::new((message, relay_header)),
                            is_new,
                        });
                    }
                    None if is_new => self.node.shared.push_update(ToQueue::Forward(Box::new(message))),
                    None => {}
                }
            }
            ToDelegates::Deliver { broadcast, reply } => self.deliver(broadcast, reply),
            ToDelegates::Admit { question, asker } => self.admit(question, asker),
            ToDelegates::Export { joining, reply } => self.export(joining, reply),
            ToDelegates::MergeShared { from, joining, shared } => self.merge(&from, joining, shared),
            ToDelegates::Share(sharing) => self.share(sharing),
            ToDelegates::Subscribe(subscribing) => self.subscribe(subscribing),
            ToDelegates::Serve(registration) => self.node.local_messaging.register(registration),
            ToDelegates::Run(pump) => self.run(Some(pump)),
            ToDelegates::Work(work) => self.node.local.spawn("work", work),
            // `prepare` has removed the subscription.
            ToDelegates::Unsubscribe { .. } => {}
        }
    }

    /// Queues a batch of membership changes as events for each subscriber.
    fn publish(&self, changes: &[(u64, Change)], view: View) {
        let (node, mut state) = (&self.node, self.state.borrow_mut());
        // Subscribers have already received a snapshot that includes these changes.
        if view.rev() <= state.view.rev() {
            return;
        }
        state.subscribers.retain(|(_, queue)| !queue.is_closed());
        // If events were lost, send each subscriber a snapshot instead.
        let complete = changes.first().is_some_and(|(rev, _)| *rev == state.view.rev() + 1);
        let lagged = || {
            node.core.counters.drop(DropReason::SubscriberLagged);
            log!(
                node.core,
                LogLine::Lagged,
                warn,
                "subscriber is too slow; replacing its queued events with a snapshot"
            );
        };
        for (_, queue) in &state.subscribers {
            if !complete {
                queue.push(MemberEvent::Snapshot(view.clone()), 0);
                continue;
            }
            for (rev, change) in changes {
                if !queue.push(MemberEvent::new(*rev, change), 0) {
                    lagged();
                }
            }
        }
        state.record_view(view);
    }

    fn subscribe(&self, mut subscribing: NewSubscription<MemberEvent>) {
        let Some(queue) = subscribing.queue.take() else { return };
        self.state.borrow_mut().subscribers.push((subscribing.number, queue));
        self.run(subscribing.pump.take());
    }

    fn run(&self, pump: Option<Pump>) {
        if let Some(pump) = pump {
            self.node.local.spawn_pump(pump);
        }
    }

    /// Returns whether a broadcast is new, meaning that it is neither a duplicate nor one of this node's own
    /// broadcasts.
    fn is_new(&self, message: &UserBroadcast) -> bool {
        let is_own = self.state.borrow().is_own(&message.origin);
        let is_new = !is_own && self.node.seen_broadcasts.is_new(&self.node.core, message);
        if !is_new {
            self.node.core.counters.drop(DropReason::SeenBroadcast);
        }
        is_new
    }

    /// Delivers a broadcast to its handlers. The handlers see the node that created the broadcast as its
    /// sender, even if other nodes forwarded it. `reply` is set only for a broadcast that arrived over a
    /// link.
    fn broadcast(&self, message: &UserBroadcast, reply: Option<Reply<Receipt>>) {
        let origin = message.origin.clone();
        let member =
            self.node.core.view.borrow().get(origin.name()).is_some_and(|member| member.id == origin);
        let from = if member { Sender::Member(origin) } else { Sender::Stranger(origin) };
        let arrived = UnlinkedMessage { bytes: message.bytes.clone(), reliable: reply.is_some(), reply };
        self.node.local_messaging.deliver_unlinked(&from, &message.kind, arrived);
    }

    /// Handles a broadcast that arrived over a link.
    fn deliver(&self, message: UserBroadcast, reply: Reply<Receipt>) {
        if !self.is_new(&message) {
            let _ = reply.send(Receipt::Taken);
            return;
        }
        self.broadcast(&message, Some(reply));
        // The origin sends a large broadcast to every member itself. A small broadcast arrives over a stream
        // only if datagrams do not get through, so other members may depend on this node to spread it.
        if is_gossiped(&self.node.shared, &message) {
            self.node.shared.push_update(ToQueue::Adopt(Box::new(message)));
        }
    }
}

impl Actor for Delegates {
    type Context = Context<Self>;
}

impl actix::Supervised for Delegates {}

impl Child for Delegates {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        // Send a snapshot to replace any events that were lost when this actor restarted.
        self.publish(&[], self.node.core.view());
        Self::add_stream(
            Wakeups::new(self.node.shared.mailboxes.delegates.clone(), Timer::default(), None),
            ctx,
        );
    }
}

impl StreamHandler<Wakeup> for Delegates {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        self.turn();
        self.catch_up_on_shares();
    }
}
