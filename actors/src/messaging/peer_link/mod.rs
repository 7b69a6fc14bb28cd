//! The **PeerLink** actor owns the connections to one peer.
//!
//! There is one PeerLink for each peer that this node sends reliable messages to. The actor is notified when
//! messages are queued, when a connection ends, and when the peer's membership changes. It dials with
//! backoff, and fails messages that have waited too long.
//!
//! ```text
//!   Peer::send ──► Link: queue, requests  ◄── connection (a task) ──► the peer's node
//!                    │ "wanted"                  ▲      │ "ended"
//!                    └────────► PeerLink ────────┘◄─────┘
//!                                   ▲ "the peer has moved, is back, is gone" from NodeState
//! ```
//!
//! The queue belongs to the link, so it outlives both the connections and the actor. The protocol rules are
//! in [`memberlist_protocol::link`].

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use actix::{Actor, Context, StreamHandler};
use memberlist_protocol::link::{Carrier, RedialBackoff};
use tokio::sync::Semaphore;

use crate::context::{NodeLocal, NodeShared};
use crate::messaging::context::MessagingNode;
use crate::messaging::local::MessagingLocal;
use crate::messaging::send_queues::Link;
use crate::messaging::send_queues::ToLink;
use crate::metrics::actor_names::LINK;
use crate::public_types::{Cause, LinkEvent};
use crate::runtime::{Core, Timer, Wakeup, Wakeups, now};
use crate::supervisor::Child;

mod answer_box;
mod buffers;
mod connection;
mod delayed_ack;
mod hashicorp;
mod inbound;
mod large_messages;
mod lending;
mod loopback;
mod outbound;
mod receiving;
mod sending;
mod series;
mod serving;
mod stall_watch;

pub(crate) use inbound::Inbounds;
pub(crate) use serving::serve;

/// Maximum number of concurrent dials.
const MAX_CONCURRENT_DIALS: usize = 32;

/// The reconnection state of one of a link's two connections. This state survives a restart of the actor.
#[derive(Default)]
struct ConnectionState {
    redial: RedialBackoff,
    /// The time since which the peer has been unreachable over this connection while messages were queued.
    unreachable_since: Option<Instant>,
}

/// What all PeerLinks of a node and their connections use.
pub(crate) struct LinkNode {
    core: Arc<Core>,
    shared: Arc<NodeShared>,
    local: Rc<NodeLocal>,
    messaging: Arc<MessagingNode>,
    local_messaging: Rc<MessagingLocal>,
    /// The receive-side state of the links from peers to this node.
    inbounds: Arc<Inbounds>,
    /// Permits for concurrent dials.
    dials: Semaphore,
    capacity: Arc<LinkCapacity>,
}

/// The state from which connections learn that the node has reached its limit on links.
struct LinkCapacity {
    /// The last time that this node rejected a peer's connection because it had too many links. For a short
    /// time afterwards, the node closes idle connections to make room for new connections.
    last_refused: Mutex<Option<Instant>>,
    /// Limits the number of outbound connections to `max_links`.
    room: Semaphore,
}

impl LinkNode {
    pub(crate) fn new(local_messaging: Rc<MessagingLocal>, inbounds: Arc<Inbounds>) -> Self {
        let room = Semaphore::new(local_messaging.core.config.max_links);
        let dials = Semaphore::new(MAX_CONCURRENT_DIALS);
        let capacity = Arc::new(LinkCapacity { last_refused: Mutex::default(), room });
        Self {
            core: local_messaging.core.clone(),
            shared: local_messaging.shared.clone(),
            local: local_messaging.local.clone(),
            messaging: local_messaging.messaging.clone(),
            local_messaging,
            inbounds,
            dials,
            capacity,
        }
    }

    /// Starts a link's actor, unless it is already running.
    pub(crate) fn start(self: &Rc<Self>, link: Arc<Link>) {
        let Some(supervisor) = self.local.supervisor.get().filter(|_| link.start()) else { return };
        let state = Rc::<RefCell<[ConnectionState; 2]>>::default();
        let links = self.clone();
        supervisor.supervise(LINK, 16, move || PeerLink {
            node: links.clone(),
            link: link.clone(),
            state: state.clone(),
            timer: Timer::default(),
        });
    }
}

/// The actor that owns the connections to one peer.
pub(crate) struct PeerLink {
    node: Rc<LinkNode>,
    link: Arc<Link>,
    state: Rc<RefCell<[ConnectionState; 2]>>,
    timer: Timer,
}

impl PeerLink {
    fn on_message(&self, item: ToLink) {
        let mut state = self.state.borrow_mut();
        match item {
            ToLink::Wanted(carrier) => {
                let connection = &mut state[carrier as usize];
                connection.unreachable_since =
                    connection.unreachable_since.or_else(|| (!self.link.is_up(carrier)).then(now));
            }
            ToLink::Ended { carrier, up } => {
                if up.is_some() && carrier == Carrier::Main {
                    let cause = Cause::LinkLost;
                    self.node.core.link_event(&LinkEvent::Down { peer: self.link.peer.clone(), cause });
                }
                let connection = &mut state[carrier as usize];
                connection.redial.failed(up, now(), &mut *self.node.local.rng.borrow_mut());
                // The timeout is reset only if the connection delivered a message.
                connection.unreachable_since = connection
                    .unreachable_since
                    .filter(|_| !self.link.has_progressed(carrier))
                    .or_else(|| Some(now()));
            }
            ToLink::Up(carrier) => {
                let connection = &mut state[carrier as usize];
                connection.unreachable_since =
                    connection.unreachable_since.filter(|_| !self.link.has_progressed(carrier));
            }
            ToLink::Alive => {
                for connection in state.iter_mut() {
                    connection.redial.hurry(now());
                }
            }
            // `on_timer` checks in every turn whether the peer is gone.
            ToLink::Gone => {}
        }
    }

    /// Ends the link because the peer is gone.
    fn end(&self, cause: Cause) {
        self.node.messaging.links.remove(&self.link);
        if self.link.status().active_since.is_some() {
            self.node.core.link_event(&LinkEvent::Down { peer: self.link.peer.clone(), cause });
        }
        self.link.end(&self.node.core, cause);
    }

    /// Dials the peer if messages are queued and the backoff has expired. Also fails any messages that have
    /// waited too long.
    fn on_timer(&self) {
        if let Some(cause) = self.link.gone() {
            let closing_until = self.link.close_after_leave(&self.node.core);
            if closing_until.is_none() {
                self.end(cause);
            }
            return self.timer.set(closing_until.or_else(|| Some(now())));
        }

        let now = now();
        for carrier in Carrier::ALL {
            let window = self.node.core.config.link_window;
            let mut state = self.state.borrow_mut();
            let connection = &mut state[carrier as usize];
            if connection
                .unreachable_since
                .is_some_and(|since| now.saturating_duration_since(since) >= window)
            {
                // Keep the messages if the connection is up or has recently made progress.
                if self.link.has_progressed(carrier) || self.link.give_up(&self.node.core, carrier) {
                    connection.unreachable_since = None;
                }
            }
            let wanted = self.link.is_wanted(carrier);
            if !wanted {
                connection.unreachable_since = None;
            } else if connection.redial.due().is_none_or(|due| due <= now) && self.link.begin(carrier) {
                connection.redial.begin();
                connection.unreachable_since.get_or_insert(now);
                drop(state);
                let task = outbound::run(self.node.clone(), self.link.clone(), carrier);
                self.node.local.spawn("link", task);
            }
        }
        self.set_timer();
    }

    fn set_timer(&self) {
        let state = self.state.borrow();
        let due = state.iter().zip(Carrier::ALL).filter_map(|(connection, carrier)| {
            let waits = !self.link.is_running(carrier) && !self.link.is_idle(carrier);
            let dial = connection.redial.due().filter(|_| waits);
            let end = connection.unreachable_since.filter(|_| !self.link.is_up(carrier));
            let end = end.map(|since| since + self.node.core.config.link_window);
            [dial, end].into_iter().flatten().min()
        });
        self.timer.set(if self.link.is_ended() { Some(now()) } else { due.min() });
    }
}

impl Actor for PeerLink {
    type Context = Context<Self>;
}

impl actix::Supervised for PeerLink {}

impl Child for PeerLink {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        self.on_timer();
        Self::add_stream(Wakeups::new(self.link.inbox.clone(), self.timer.clone(), None), ctx);
    }
}

impl StreamHandler<Wakeup> for PeerLink {
    fn handle(&mut self, _: Wakeup, ctx: &mut Context<Self>) {
        self.node.core.turn(LINK, &self.link.inbox, |item| self.on_message(item));
        self.on_timer();
        if self.link.is_ended() {
            actix::ActorContext::stop(ctx);
        }
    }
}
