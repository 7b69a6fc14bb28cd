//! The **PeerLink** actor owns the connections to one peer.
//!
//! There is one PeerLink for each peer that this node sends reliable messages to. The actor is notified when
//! messages are queued, when a connection ends, and when the peer's membership changes. It dials with
//! backoff, and fails messages that have waited too long.
//!
//! A link has two connections, which a [`Carrier`] tells apart: the main connection, and the bulk connection for large
//! messages. The dialling node begins the handshake of a connection with a *hello*. The peer responds with a *welcome*,
//! which states the messages that it has already received, or with a refusal.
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

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use actix::{Actor, Context, StreamHandler};
use memberlist_protocol::link::{Carrier, RedialBackoff};
use tokio::sync::Semaphore;

use crate::context::{NodeLocal, NodeShared};
use crate::messaging::context::MessagingContext;
use crate::messaging::local::MessagingLocal;
use crate::messaging::send_queues::Link;
use crate::messaging::send_queues::ToLink;
use crate::metrics::actor_names::LINK;
use crate::public_types::{Cause, LinkEvent};
use crate::runtime::{Core, Timer, Wakeup, Wakeups, now};
use crate::supervisor::Child;

mod answers;
mod buffers;
mod connection;
mod delayed_ack;
mod hashicorp;
mod inbound;
mod large_messages;
mod loopback;
mod migration;
mod outbound;
mod receiving;
mod response_box;
mod sending;
mod series;
mod serving;
mod stall_watch;

pub(crate) use inbound::Inbounds;
pub(crate) use serving::serve;

/// Maximum number of concurrent dials.
const MAX_CONCURRENT_DIALS: usize = 32;

/// The capacity of a PeerLink's actix mailbox. Its messages use the link's inbox instead.
const MAILBOX_CAPACITY: usize = 16;

/// The reconnection state of one of a link's two connections. This state survives a restart of the actor.
#[derive(Default)]
struct ConnectionState {
    redial: RedialBackoff,
    /// The time since which the peer has been unreachable over this connection while messages were queued.
    unreachable_since: Option<Instant>,
}

/// What all PeerLinks of a node and their connections use.
pub(crate) struct LinkContext {
    core: Arc<Core>,
    shared: Arc<NodeShared>,
    local: Rc<NodeLocal>,
    messaging: Arc<MessagingContext>,
    local_messaging: Rc<MessagingLocal>,
    /// The receive-side state of the links from peers to this node.
    inbounds: Arc<Inbounds>,
    /// Limits the number of concurrent dials.
    dial_permits: Semaphore,
    capacity: Arc<LinkCapacity>,
}

/// The state from which connections learn that the node has reached its limit on links.
struct LinkCapacity {
    /// The last time that this node rejected a peer's connection because it had too many links. For a short
    /// time afterwards, the node closes idle connections to make room for new connections.
    last_refused: Mutex<Option<Instant>>,
    /// Limits the number of outbound connections to `max_links`.
    outbound_permits: Semaphore,
}

impl LinkContext {
    pub(crate) fn new(local_messaging: Rc<MessagingLocal>, inbounds: Arc<Inbounds>) -> Self {
        let capacity = LinkCapacity {
            last_refused: Mutex::default(),
            outbound_permits: Semaphore::new(local_messaging.core.config.max_links),
        };

        Self {
            core: local_messaging.core.clone(),
            shared: local_messaging.shared.clone(),
            local: local_messaging.local.clone(),
            messaging: local_messaging.messaging.clone(),
            local_messaging,
            inbounds,
            dial_permits: Semaphore::new(MAX_CONCURRENT_DIALS),
            capacity: Arc::new(capacity),
        }
    }

    /// Starts a link's actor, unless it is already running.
    pub(crate) fn start(self: &Rc<Self>, link: Arc<Link>) {
        let Some(supervisor) = self.local.supervisor.get() else { return };
        let is_first_start = link.mark_started();
        if !is_first_start {
            return;
        }

        let node = self.clone();
        let connections = Rc::<RefCell<[ConnectionState; 2]>>::default();
        supervisor.supervise(LINK, MAILBOX_CAPACITY, move || PeerLink {
            node: node.clone(),
            link: link.clone(),
            connections: connections.clone(),
            timer: Timer::default(),
        });
    }
}

/// The actor that owns the connections to one peer.
pub(crate) struct PeerLink {
    node: Rc<LinkContext>,
    link: Arc<Link>,
    /// Indexed by [`Carrier`].
    connections: Rc<RefCell<[ConnectionState; 2]>>,
    timer: Timer,
}

impl PeerLink {
    fn on_message(&self, message: ToLink) {
        match message {
            ToLink::Wanted(carrier) => self.on_wanted(carrier),
            ToLink::Up(carrier) => self.on_up(carrier),
            ToLink::Ended { carrier, up } => self.on_ended(carrier, up),
            ToLink::Alive => {
                for connection in self.connections.borrow_mut().iter_mut() {
                    connection.redial.hurry(now());
                }
            }
            // `on_timer` checks in every turn whether the peer is gone.
            ToLink::Gone => {}
        }
    }

    /// Starts the timeout for reaching the peer, because messages are queued for a connection that is down.
    fn on_wanted(&self, carrier: Carrier) {
        let mut connection = self.connection(carrier);
        if connection.unreachable_since.is_none() && !self.link.is_up(carrier) {
            connection.unreachable_since = Some(now());
        }
    }

    /// Stops that timeout, but only if the connection has made progress. A connection that is established again and
    /// again without delivering anything must still time out.
    fn on_up(&self, carrier: Carrier) {
        let mut connection = self.connection(carrier);
        if connection.unreachable_since.is_some() && self.link.take_progress(carrier) {
            connection.unreachable_since = None;
        }
    }

    /// Schedules the next dial after a connection has ended. `established_at` is `None` if connecting has failed.
    fn on_ended(&self, carrier: Carrier, established_at: Option<Instant>) {
        if established_at.is_some() && carrier == Carrier::Main {
            self.report_down(Cause::LinkLost);
        }

        let mut connection = self.connection(carrier);
        connection.redial.failed(established_at, now(), &mut *self.node.local.rng.borrow_mut());

        // Start the timeout for reaching the peer. If it is already running, it starts again only if the connection has
        // made progress, for the same reason as in `on_up`.
        if connection.unreachable_since.is_none() || self.link.take_progress(carrier) {
            connection.unreachable_since = Some(now());
        }
    }

    /// Runs after every wakeup. Closes the link if the peer is gone. Otherwise, fails the messages that have waited too
    /// long, and dials the peer if messages are queued and the backoff has expired.
    fn on_timer(&self) {
        if let Some(cause) = self.link.gone() {
            self.close(cause);
            return;
        }

        self.link.follow_phase(&self.node.core);

        let now = now();
        for carrier in Carrier::ALL {
            self.give_up_if_unreachable(carrier, now);
            self.dial_if_due(carrier, now);
        }
        self.set_timer();
    }

    /// Ends the link because the peer is gone. A peer that has left first gets time to acknowledge the last messages.
    fn close(&self, cause: Cause) {
        if let Some(closing_until) = self.link.close_after_leave(&self.node.core) {
            // `on_timer` calls this method again at that time, or earlier if the acknowledgements arrive.
            self.timer.set(Some(closing_until));
            return;
        }

        self.node.messaging.links.remove(&self.link);
        if self.link.status().active_since.is_some() {
            self.report_down(cause);
        }
        self.link.end(&self.node.core, cause);

        // The actor stops at the end of a turn, so make sure that there is one.
        self.timer.set(Some(now()));
    }

    /// Fails the messages for a connection over which the peer has been unreachable for `link_window`.
    fn give_up_if_unreachable(&self, carrier: Carrier, now: Instant) {
        let mut connection = self.connection(carrier);
        let Some(since) = connection.unreachable_since else { return };
        if now.saturating_duration_since(since) < self.node.core.config.link_window {
            return;
        }

        // The messages are kept if the connection has recently made progress.
        if self.link.take_progress(carrier) {
            connection.unreachable_since = None;
            return;
        }

        // This does nothing if the connection is up.
        let has_given_up = self.link.give_up(&self.node.core, carrier);
        if has_given_up {
            connection.unreachable_since = None;
        }
    }

    /// Starts the task of a connection if the connection is needed, its backoff has expired, and it has no task yet.
    fn dial_if_due(&self, carrier: Carrier, now: Instant) {
        let mut connection = self.connection(carrier);
        let is_wanted = self.link.recheck_wanted(carrier);
        if !is_wanted {
            connection.unreachable_since = None;
            return;
        }
        if connection.redial.due().is_some_and(|due| now < due) {
            return;
        }
        let is_new_task = self.link.mark_running(carrier);
        if !is_new_task {
            return;
        }

        connection.redial.begin();
        connection.unreachable_since.get_or_insert(now);
        drop(connection);

        let task = outbound::run(self.node.clone(), self.link.clone(), carrier);
        self.node.local.spawn("link", task);
    }

    fn set_timer(&self) {
        let due = if self.link.is_ended() {
            // The actor needs one more turn, in which it stops.
            Some(now())
        } else {
            Carrier::ALL.into_iter().filter_map(|carrier| self.next_due(carrier)).min()
        };
        self.timer.set(due);
    }

    /// Returns the time at which a connection must next be dialled or given up.
    fn next_due(&self, carrier: Carrier) -> Option<Instant> {
        let connection = self.connection(carrier);

        let awaits_dial = !self.link.is_running(carrier) && !self.link.is_idle(carrier);
        let dial_at = if awaits_dial { connection.redial.due() } else { None };

        let give_up_at = match connection.unreachable_since {
            Some(since) if !self.link.is_up(carrier) => Some(since + self.node.core.config.link_window),
            _ => None,
        };
        [dial_at, give_up_at].into_iter().flatten().min()
    }

    fn report_down(&self, cause: Cause) {
        self.node.core.link_event(&LinkEvent::Down { peer: self.link.peer.clone(), cause });
    }

    fn connection(&self, carrier: Carrier) -> RefMut<'_, ConnectionState> {
        RefMut::map(self.connections.borrow_mut(), |connections| &mut connections[carrier as usize])
    }
}

impl Actor for PeerLink {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.on_timer();
        let wakeups = Wakeups::new(self.link.inbox.clone(), self.timer.clone(), None);
        Self::add_stream(wakeups, ctx);
    }
}

impl actix::Supervised for PeerLink {}

impl Child for PeerLink {}

impl StreamHandler<Wakeup> for PeerLink {
    fn handle(&mut self, _: Wakeup, ctx: &mut Context<Self>) {
        self.node.core.turn(LINK, &self.link.inbox, |message| self.on_message(message));
        self.on_timer();
        if self.link.is_ended() {
            actix::ActorContext::stop(ctx);
        }
    }
}
