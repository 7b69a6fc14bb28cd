//! **Delegates** connects the node to the actors of the application. It owns their subscriptions;
//! it receives membership events from NodeState and users' messages from Transport and streams, and
//! puts them into a bounded queue for each subscriber, so that no application code runs here. It
//! asks the application for verdicts and shared states.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use actix::{Actor, Context, Recipient, StreamHandler};
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{NodeId, View};
use memberlist_protocol::wire::message::{Receipt, UserBroadcast};

use crate::actor_messages::{Sharing, ToDelegates, ToQueue};
use crate::handlers::{Handlers, UnlinkedMessage};
use crate::metrics::DropReason;
use crate::metrics::actor_names::DELEGATES;
use crate::node_context::{NodeLocal, deref_to};
use crate::public_types::{Admit, MemberEvent, Replay, Sender};
use crate::runtime::subscribers::unsubscribe;
use crate::runtime::{LogLine, Pump, Reply, SubscriberQueue, Subscribing, Timer, Wakeup, Wakeups, log};
use crate::supervisor::Child;
use crate::user_messages::broadcasts::SeenBroadcasts;
use crate::user_messages::broadcasts::is_gossiped;

mod admission;
mod questions;
mod shared_states;

/// The former instances of this node that are remembered. Broadcasts of older ones are no longer
/// gossiped.
const FORMER: usize = 16;

/// The state of Delegates, which survives a restart of the actor.
pub(crate) struct DelegatesState {
    subscribers: Vec<(u64, Arc<SubscriberQueue<MemberEvent>>)>,
    /// The actor of the application that decides on newcomers.
    gate: Option<Recipient<Admit>>,
    /// A reference count: each open admission request holds one more.
    asking: Rc<()>,
    shares: Vec<Sharing>,
    /// Whether a state was shared only after the join, so that those of other nodes are missing.
    late: bool,
    /// The view after the last published event.
    view: View,
    /// The instances of this node before it left and came back. Their broadcasts are still its own.
    former_instances: VecDeque<NodeId>,
}

impl DelegatesState {
    pub(crate) fn new(view: View, gate: Option<Recipient<Admit>>) -> Self {
        Self {
            subscribers: Vec::new(),
            gate,
            asking: Rc::default(),
            shares: Vec::new(),
            late: false,
            view,
            former_instances: VecDeque::new(),
        }
    }

    /// Closes all queues. Subscribers still get the events that wait in them.
    pub(crate) fn close(&mut self) {
        for (_, queue) in self.subscribers.drain(..) {
            queue.close();
        }
        self.shares.clear();
    }

    /// Records the view that subscribers have been sent.
    fn see(&mut self, view: View) {
        let before = std::mem::replace(&mut self.view, view);
        if before.local().id != self.view.local().id {
            if self.former_instances.len() == FORMER {
                self.former_instances.pop_front();
            }
            self.former_instances.push_back(before.local().id.clone());
        }
    }

    fn is_own(&self, origin: &NodeId) -> bool {
        *origin == self.view.local().id || self.former_instances.contains(origin)
    }
}

/// The parts of the node that Delegates uses.
pub(crate) struct DelegatesNode {
    pub(crate) node: Rc<NodeLocal>,
    pub(crate) handlers: Rc<Handlers>,
    pub(crate) seen_broadcasts: Rc<SeenBroadcasts>,
    /// The number of states that the application shares. If there are any, a leave begins with a
    /// last push/pull.
    pub(crate) shares: Arc<AtomicUsize>,
}

deref_to!(DelegatesNode.node: Rc<NodeLocal>);

/// The actor.
pub(crate) struct Delegates {
    node: Rc<DelegatesNode>,
    state: Rc<RefCell<DelegatesState>>,
}

impl Delegates {
    pub(crate) fn new(node: Rc<DelegatesNode>, state: Rc<RefCell<DelegatesState>>) -> Self {
        Self { node, state }
    }

    pub(crate) fn on_message(&self, item: ToDelegates) {
        match item {
            ToDelegates::Events { changes, view } => self.publish(&changes, view),
            ToDelegates::User { message, handover } => {
                let is_new = self.is_new(&message);
                if is_new {
                    self.broadcast(&message, None);
                }
                match handover {
                    // Its sender waits for an acknowledgment in any case.
                    Some(handover) => {
                        self.node.news(ToQueue::Relay { relayed: Box::new((message, handover)), is_new });
                    }
                    None if is_new => self.node.news(ToQueue::Forward(Box::new(message))),
                    None => {}
                }
            }
            ToDelegates::Deliver { broadcast, reply } => self.deliver(broadcast, reply),
            ToDelegates::Admit { question, asker } => self.admit(question, asker),
            ToDelegates::Export { joining, reply } => self.export(joining, reply),
            ToDelegates::MergeShared { from, joining, shared } => self.merge(&from, joining, shared),
            ToDelegates::Share(sharing) => self.share(sharing),
            ToDelegates::Subscribe(subscribing) => self.subscribe(subscribing),
            ToDelegates::Serve(registration) => registration.register(&self.node.handlers, &self.node),
            ToDelegates::Run(pump) => self.run(Some(pump)),
            ToDelegates::Work(work) => self.node.spawn("work", work),
            ToDelegates::Unsubscribe { number } => {
                let mut state = self.state.borrow_mut();
                unsubscribe(&mut state.subscribers, number);
                state.shares.retain(|share| share.number != number);
                self.node.shares.store(state.shares.len(), Relaxed);
                drop(state);
                self.node.handlers.remove(number);
                self.node.node_events.remove(number);
                self.node.link_events.remove(number);
                self.node.pings.remove(number);
            }
        }
    }

    /// Queues the events of one turn for each subscriber.
    fn publish(&self, changes: &[(u64, Change)], view: View) {
        let (node, mut state) = (&self.node, self.state.borrow_mut());
        // Subscribers have got a snapshot with these changes.
        if view.rev() <= state.view.rev() {
            return;
        }
        state.subscribers.retain(|(_, queue)| !queue.is_closed());
        // If events were lost on the way, each subscriber gets a snapshot in their place.
        let complete = changes.first().is_some_and(|(rev, _)| *rev == state.view.rev() + 1);
        let lagged = || {
            node.counters.drop(DropReason::SubscriberLagged);
            log!(node, LogLine::Lagged, warn, "a subscriber is slow: it gets a snapshot in place of events");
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
        state.see(view);
    }

    /// Adds a subscriber, which first gets the current members in the form that it wants.
    fn subscribe(&self, mut subscribing: Subscribing<MemberEvent>) {
        let Some(queue) = subscribing.queue.take() else { return };
        let mut state = self.state.borrow_mut();
        match subscribing.replay {
            Replay::Snapshot => drop(queue.push(MemberEvent::Snapshot(state.view.clone()), 0)),
            Replay::Events => {
                let rev = state.view.rev();
                for member in state.view.alive() {
                    queue.push(MemberEvent::Joined { rev, member: member.clone() }, 0);
                }
            }
            Replay::None => {}
        }
        state.subscribers.push((subscribing.number, queue));
        drop(state);
        self.run(subscribing.pump.take());
    }

    fn run(&self, pump: Option<Pump>) {
        if let Some(pump) = pump {
            self.node.spawn_pump(pump);
        }
    }

    /// Filters out duplicates, and broadcasts of this node itself.
    fn is_new(&self, message: &UserBroadcast) -> bool {
        let is_own = self.state.borrow().is_own(&message.origin);
        let is_new = !is_own && self.node.seen_broadcasts.is_new(&self.node, message);
        if !is_new {
            self.node.counters.drop(DropReason::SeenBroadcast);
        }
        is_new
    }

    /// Delivers a broadcast to its handlers. Its sender is its origin, although other nodes may
    /// have forwarded it. Only a broadcast that came over a link has a `reply`.
    fn broadcast(&self, message: &UserBroadcast, reply: Option<Reply<Receipt>>) {
        let origin = message.origin.clone();
        let member = self.node.view.borrow().get(origin.name()).is_some_and(|member| member.id == origin);
        let from = if member { Sender::Member(origin) } else { Sender::Stranger(origin) };
        let arrived = UnlinkedMessage { bytes: message.bytes.clone(), reliable: reply.is_some(), reply };
        self.node.handlers.deliver_unlinked(&self.node, &from, &message.kind, arrived);
    }

    /// Handles a broadcast that came over a link.
    fn deliver(&self, message: UserBroadcast, reply: Reply<Receipt>) {
        if !self.is_new(&message) {
            let _ = reply.send(Receipt::Taken);
            return;
        }
        self.broadcast(&message, Some(reply));
        // A large broadcast is sent to each member by its origin. A short one comes over a stream
        // if no datagram gets through: all others may then get it from this node alone.
        if is_gossiped(&self.node, &message) {
            self.node.news(ToQueue::Adopt(Box::new(message)));
        }
    }
}

impl Actor for Delegates {
    type Context = Context<Self>;
}

impl actix::Supervised for Delegates {}

impl Child for Delegates {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        // A snapshot, in place of the events that an earlier instance of this actor has lost.
        self.publish(&[], self.node.view());
        Self::add_stream(Wakeups::new(self.node.mailboxes.delegates.clone(), Timer::default(), None), ctx);
    }
}

impl StreamHandler<Wakeup> for Delegates {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        self.node.turn(DELEGATES, &self.node.mailboxes.delegates, |item| self.on_message(item));
        self.catch_up_on_shares();
    }
}
