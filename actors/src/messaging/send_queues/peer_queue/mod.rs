//! The message queue for one peer. Application threads fill the queue and the node's thread drains it. The
//! queue outlives connections.
//!
//! A [`Link`] has two connections, which a [`Carrier`] identifies. The main connection carries urgent and ordered
//! messages, and the bulk connection carries large messages. A [`Lane`] is one of these three priority classes, and
//! numbers its messages separately. The link's PeerLink actor establishes a connection when it is needed.
//!
//! A message *ends* when it leaves the queue, because the peer has acknowledged it or because it has failed.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedSet, lock};
use memberlist_protocol::link::{Carrier, InvalidAck, Lane, Limits, LinkSender};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use tokio::sync::{Notify, Semaphore};

use super::budget::Budgets;
use super::message::{MessageKind, OutboundMessage};
use super::peer_clock::PeerClock;
use super::shares::Shares;
use super::stalls::Stalls;
use super::waiters::Waiters;
use crate::messaging::affinity::ThreadAffinity;
use crate::messaging::send_queues::ToLink;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::type_mismatches::TypeMismatches;
use crate::public_types::Cause;
use crate::runtime::inbox::keep_waker;
use crate::runtime::{Core, Inbox, now};

mod actors;
mod admission;
mod closing;
mod expiry;
mod handshake;
mod lines;
mod mismatches;
mod order;
mod outcomes;
mod pauses;
mod pending;
mod requests;

use actors::PeerActors;
use lines::{Amount, Lines};
use pauses::{Pause, RecentResumes};
use requests::{PendingRequest, PendingRequests, end_message, fail_requests};

/// Capacity of a PeerLink actor's inbox, in messages.
const INBOX_CAPACITY: usize = 64;

/// Maximum number of uploads to one peer that connect at a time. Until the peer has accepted an upload, it counts
/// against that peer's `max_streams_per_source`.
const MAX_UPLOAD_HANDSHAKES: usize = 8;

/// The capacity of a link's [`LinkSender`], which is never reached because [`admission`] enforces the limits.
const UNLIMITED: usize = usize::MAX / 2;

/// The state of one of the two connections of a link.
#[derive(Default)]
struct ConnectionState {
    /// Wakes the connection's task.
    waker: Option<Waker>,
    /// Whether the connection's task is running. The connection may not be established yet.
    is_running: bool,
    /// Whether the connection is established.
    is_up: bool,
    /// Whether the PeerLink actor has already been asked to establish this connection.
    is_requested: bool,
    /// The sequence number of the most recent connection whose handshake the peer accepted. A link has a main
    /// and a bulk connection, and each of them tracks this number separately.
    last_accepted: u64,
    /// Whether a message was acknowledged since PeerLink last checked.
    has_progressed: bool,
}

impl ConnectionState {
    /// Marks the connection as needed. Returns true if the PeerLink actor must be asked to establish it.
    fn request(&mut self) -> bool {
        if self.is_up {
            return false;
        }
        let was_requested = std::mem::replace(&mut self.is_requested, true);
        !was_requested
    }
}

/// The status of the link to a peer, as returned by [`Peer::status`](crate::Peer::status).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkStatus {
    /// The time at which the connection for ordered messages was established, or `None` while it is down.
    pub active_since: Option<Instant>,
    /// The most recent round-trip time on the connection for ordered messages.
    pub rtt: Option<Duration>,
    /// The remote address of the connection for ordered messages.
    pub remote: Option<SocketAddr>,
    /// Number of messages that are queued or not yet acknowledged.
    pub queued: usize,
    /// Total size of the queued and unacknowledged messages, in bytes.
    pub queued_bytes: usize,
    /// Number of messages that the peer has accepted into a handler's queue.
    pub sent: u64,
    /// Number of messages that were not delivered, or whose outcome is unknown.
    pub dropped: u64,
}

/// The part of a link that its lock protects.
struct LinkState {
    /// The lanes, with the messages that may be sent or are unacknowledged.
    queue: LinkSender<OutboundMessage>,
    /// The messages that must wait.
    lines: Lines,
    actors: PeerActors,
    /// How much of `queue` and `lines` each of the peer's handlers uses.
    shares: Shares,
    /// The settings `peer_queue_depth` and `peer_queue_bytes`.
    max_queued: Amount,
    /// The position of the latest message.
    last_position: u64,
    /// The requests that have been sent, and wait for their responses.
    requests: PendingRequests,
    /// The number of queued requests that are not in `requests` yet.
    unsent_requests: usize,
    /// The sequence number of the next response that this node expects from the peer.
    next_response: u64,
    /// Indexed by [`Carrier`].
    connections: [ConnectionState; 2],
    /// The sequence number of the link's most recent connection. It increases with each handshake.
    last_connection: u64,
    /// The peer's message size limits, once known.
    limits: Option<Limits>,
    /// The estimate of the peer's clock. Each handshake replaces it.
    clock: PeerClock,
    /// The message kinds that the peer has asked this node to stop sending for now.
    pauses: Vec<Pause>,
    recent_resumes: RecentResumes,
    /// Whether the main connection must stay open and ping the peer while bulk messages are unacknowledged.
    is_bulk_watched: bool,
    /// The message KINDs for which the peer's handler expects an incompatible type.
    incompatible_kinds: SortedSet<&'static str>,
    /// Whether the PeerLink actor for this link has been started.
    is_started: bool,
    /// The reason why the peer is gone, if it is. Once this is set, the PeerLink actor ends the link.
    gone: Option<Cause>,
    /// Set while the link to a peer that has left only waits for acknowledgements, to the end of that wait.
    closing_until: Option<Instant>,
    /// The reason why the link has ended, if it has.
    ended: Option<Cause>,
    status: LinkStatus,
    /// The thread that queues most of the messages.
    affinity: ThreadAffinity,
}

impl LinkState {
    /// Removes the sent requests whose callers have stopped waiting.
    fn remove_abandoned_requests(&mut self) {
        self.requests.retain(|request| !request.responder.is_closed());
    }

    fn is_idle(&self, carrier: Carrier) -> bool {
        if !self.queue.is_empty(carrier) {
            return false;
        }
        if carrier == Carrier::Bulk {
            return true;
        }

        // Responses, answers and resume frames arrive over the main connection.
        let expects_frames = !self.requests.is_empty() || !self.pauses.is_empty() || self.lines.holds_any();
        let watches_bulk = self.is_bulk_watched && !self.queue.is_settled(Carrier::Bulk);
        !expects_frames && !watches_bulk
    }
}

/// The state of a link after [`Link::write_queued`].
pub(crate) struct AfterWrite {
    /// See [`Link::is_idle`].
    pub(crate) is_idle: bool,
    /// Whether the main connection must call [`Link::take_questions`].
    pub(crate) has_questions: bool,
}

/// The link to one peer.
pub(crate) struct Link {
    pub(crate) peer: NodeId,
    /// The link's ID. Each link that this node creates gets a higher ID than the previous link.
    pub(crate) number: u64,
    pub(crate) inbox: Arc<Inbox<ToLink>>,
    /// Whether this is the peer's link in [`Links`](super::Links).
    pub(super) is_registered: AtomicBool,
    state: Mutex<LinkState>,
    /// Notified when queue capacity may be available again.
    pub(crate) capacity_freed: Notify,
    pub(crate) waiters: Waiters,
    pub(crate) stalls: Stalls,
    pub(crate) upload_handshakes: Semaphore,
    budgets: Arc<Budgets>,
    mismatches: Arc<TypeMismatches>,
}

impl Link {
    pub(super) fn new(
        core: &Core,
        peer: NodeId,
        budgets: Arc<Budgets>,
        mismatches: Arc<TypeMismatches>,
    ) -> Self {
        let state = LinkState {
            queue: LinkSender::new(UNLIMITED, UNLIMITED),
            lines: Lines::default(),
            actors: PeerActors::new(core, &peer),
            shares: Shares::default(),
            max_queued: Amount { count: core.config.peer_queue_depth, bytes: core.config.peer_queue_bytes },
            last_position: 0,
            requests: PendingRequests::default(),
            unsent_requests: 0,
            next_response: 0,
            connections: Default::default(),
            last_connection: 0,
            limits: None,
            clock: PeerClock::new(0, now()),
            pauses: Vec::new(),
            recent_resumes: RecentResumes::All,
            is_bulk_watched: false,
            incompatible_kinds: SortedSet::new(),
            is_started: false,
            gone: None,
            closing_until: None,
            ended: None,
            status: LinkStatus::default(),
            affinity: ThreadAffinity::default(),
        };

        Self {
            peer,
            number: core.next_id(),
            inbox: Inbox::new(INBOX_CAPACITY, INBOX_CAPACITY),
            is_registered: AtomicBool::new(true),
            state: Mutex::new(state),
            capacity_freed: Notify::new(),
            waiters: Waiters::default(),
            stalls: Stalls::default(),
            upload_handshakes: Semaphore::new(MAX_UPLOAD_HANDSHAKES),
            budgets,
            mismatches,
        }
    }

    fn lock(&self) -> MutexGuard<'_, LinkState> {
        lock(&self.state)
    }

    /// Returns whether the connection is idle. An idle connection has no queued or unacknowledged messages.
    /// The main connection is idle only if the link also waits for nothing else from the peer.
    pub(crate) fn is_idle(&self, carrier: Carrier) -> bool {
        self.lock().is_idle(carrier)
    }

    /// Returns whether every message sent over the connection has been acknowledged.
    pub(crate) fn is_acknowledged(&self, carrier: Carrier) -> bool {
        self.lock().queue.is_settled(carrier)
    }

    pub(crate) fn is_up(&self, carrier: Carrier) -> bool {
        self.lock().connections[carrier as usize].is_up
    }

    /// Returns whether the connection is still needed, because messages are queued or responses are expected. If not,
    /// withdraws the request for it, so that the next queued message notifies the PeerLink actor again.
    pub(crate) fn recheck_wanted(&self, carrier: Carrier) -> bool {
        let mut state = self.lock();
        let is_wanted = state.ended.is_none() && !state.is_idle(carrier);
        if !is_wanted {
            state.connections[carrier as usize].is_requested = false;
        }
        is_wanted
    }

    /// Calls `visit` with the record of which thread queues most of the messages.
    pub(crate) fn with_affinity<R>(&self, visit: impl FnOnce(&mut ThreadAffinity) -> R) -> R {
        visit(&mut self.lock().affinity)
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.lock().ended.is_some()
    }

    /// Marks the link's PeerLink as started. Returns false if it was already started.
    pub(crate) fn mark_started(&self) -> bool {
        let was_started = std::mem::replace(&mut self.lock().is_started, true);
        !was_started
    }

    /// Marks the connection's task as running. Returns false if it was already running.
    pub(crate) fn mark_running(&self, carrier: Carrier) -> bool {
        let mut state = self.lock();
        let was_running = std::mem::replace(&mut state.connections[carrier as usize].is_running, true);
        !was_running
    }

    pub(crate) fn is_running(&self, carrier: Carrier) -> bool {
        self.lock().connections[carrier as usize].is_running
    }

    /// Returns whether a message was acknowledged over the connection since the last call.
    pub(crate) fn take_progress(&self, carrier: Carrier) -> bool {
        std::mem::take(&mut self.lock().connections[carrier as usize].has_progressed)
    }

    /// Returns the peer's message size limits, once known.
    pub(crate) fn limits(&self) -> Option<Limits> {
        self.lock().limits
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let state = self.lock();
        let (count, bytes) = state.queued();
        let overflow = state.lines.overflow;
        LinkStatus {
            queued: count + overflow.count,
            queued_bytes: bytes + overflow.bytes,
            ..state.status.clone()
        }
    }

    /// Records that a connection has ended. The end of the main connection also ends all pauses.
    pub(crate) fn record_connection_end(&self, carrier: Carrier) {
        let mut state = self.lock();
        let connection = &mut state.connections[carrier as usize];
        // Two fields outlive the connection: the next handshake sends `last_accepted`, and the PeerLink actor has yet
        // to read `has_progressed`.
        *connection = ConnectionState {
            last_accepted: connection.last_accepted,
            has_progressed: connection.has_progressed,
            ..ConnectionState::default()
        };

        if carrier == Carrier::Main {
            state.status.active_since = None;
            state.status.rtt = None;
            state.actors.on_connection_end();
            state.resume_all();
            self.advance(&mut state);
        }
    }

    /// Passes queued messages to `write` until it returns false. If the queue was empty, `waker` is woken
    /// when a message is queued.
    ///
    /// A written request starts to wait for its response. A link that is closing or has ended writes nothing, and
    /// counts as idle.
    pub(crate) fn write_queued(
        &self,
        carrier: Carrier,
        waker: &Waker,
        mut write: impl FnMut(Lane, u64, &OutboundMessage) -> bool,
    ) -> AfterWrite {
        let mut state = self.lock();
        if state.ended.is_some() || state.closing_until.is_some() {
            keep_waker(&mut state.connections[carrier as usize].waker, waker);
            return AfterWrite { is_idle: true, has_questions: false };
        }
        let has_questions = state.actors.has_unwritten_questions();

        let LinkState { queue, requests, unsent_requests, .. } = &mut *state;
        let mut has_written = false;
        let mut has_written_request = false;
        while let Some((lane, number, outbound)) = queue.next(carrier) {
            has_written = true;
            // When a request is first written, its response channel moves to `requests`, where the response finds it.
            if let DeliveryReport::Ask(responder) = &mut outbound.report
                && let Some(responder) = responder.take()
            {
                requests.push((lane, number), PendingRequest { handler: outbound.kind.handler(), responder });
                *unsent_requests -= 1;
                has_written_request = true;
            }

            let wants_more = write(lane, number, outbound);
            if !wants_more {
                break;
            }
        }

        if !has_written {
            // Store the waker only when the queue is empty. A busy task polls again anyway, and each wakeup
            // costs the sender a system call.
            keep_waker(&mut state.connections[carrier as usize].waker, waker);
            return AfterWrite { is_idle: state.is_idle(carrier), has_questions };
        }
        if has_written_request && carrier == Carrier::Bulk {
            // The response will arrive over the main connection.
            self.wake_connection(state, Carrier::Main);
        }
        AfterWrite { is_idle: false, has_questions }
    }

    /// Must be called before the bulk connection writes a batch of messages that begins with `first`. Starts a new
    /// record of resumes, and makes the main connection watch the peer during the transfer.
    pub(crate) fn begin_bulk_batch(&self, first: MessageKind) {
        let mut state = self.lock();
        state.recent_resumes = RecentResumes::Kinds(Vec::new());

        // Only the pings of the main connection can tell a dead path from a long transfer. A broadcast goes
        // without them, because it would need a second connection to every member.
        state.is_bulk_watched = first != MessageKind::Broadcast;
        if state.is_bulk_watched {
            self.wake_connection(state, Carrier::Main);
        }
    }

    /// Releases the lock, and wakes the connection's task. If the connection is down, asks the PeerLink actor to
    /// establish it.
    #[inline(always)]
    fn wake_connection(&self, mut state: MutexGuard<'_, LinkState>, carrier: Carrier) {
        let connection = &mut state.connections[carrier as usize];
        let waker = connection.waker.take();
        let must_connect = connection.request();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
        if must_connect {
            let _ = self.inbox.push_unbounded(ToLink::Wanted(carrier));
        }
    }

    /// Releases the held messages that need not wait any longer, and wakes the connections that have work.
    #[inline(never)]
    fn advance(&self, state: &mut LinkState) {
        if state.is_release_due() {
            state.release();
        }
        for carrier in Carrier::ALL {
            let awaits_peer = state.lines.holds_any()
                && (state.actors.has_unwritten_questions()
                    || !state.connections[Carrier::Main as usize].is_up);
            if !(state.queue.has_next(carrier) || carrier == Carrier::Main && awaits_peer) {
                continue;
            }

            let connection = &mut state.connections[carrier as usize];
            if let Some(waker) = connection.waker.take() {
                waker.wake();
            }
            if connection.request() {
                let _ = self.inbox.push_unbounded(ToLink::Wanted(carrier));
            }
        }
    }

    /// Waits until the connection has a message to write or the link has ended.
    pub(crate) async fn wait_for_message(&self, carrier: Carrier) {
        std::future::poll_fn(|cx| {
            let mut state = self.lock();
            if state.ended.is_some() || state.queue.has_next(carrier) {
                return Poll::Ready(());
            }
            state.connections[carrier as usize].waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Applies the peer's acknowledgement of the messages with sequence numbers below `next`. Returns whether it
    /// covers any messages that had not been acknowledged before.
    pub(crate) fn apply_ack(
        &self,
        core: &Core,
        lane: Lane,
        next: u64,
        refused: &[(u64, Receipt)],
    ) -> Result<bool, InvalidAck> {
        self.update(core, |state, ended| {
            let LinkState { queue, requests, .. } = state;
            ended.reserve(queue.in_flight(lane, next));
            queue.acked(lane, next, refused, |outbound, id, outcome| {
                end_message(ended, requests, outbound, id, outcome);
            })?;

            let has_progressed = !ended.is_empty();
            state.connections[lane.carrier() as usize].has_progressed |= has_progressed;
            // A closing link waits only for its acknowledgements, so the actor may be able to end it now.
            if state.closing_until.is_some() && state.queue.is_settled(lane.carrier()) {
                let _ = self.inbox.push_unbounded(ToLink::Gone);
            }
            Ok(has_progressed)
        })
    }

    /// Records the round-trip time of the main connection.
    pub(crate) fn record_rtt(&self, rtt: Duration) {
        self.lock().status.rtt = Some(rtt);
    }

    /// Returns the estimate of the peer's clock. A connection calls this after its handshake, which has set the clock.
    pub(crate) fn clock(&self) -> PeerClock {
        self.lock().clock
    }

    /// Updates the estimate of the peer's clock with a new reading, and returns the estimate. `round_trip` is `None`
    /// for the reading that arrives during the handshake.
    pub(crate) fn update_clock(
        &self,
        reading: u64,
        received_at: Instant,
        round_trip: Option<Duration>,
    ) -> PeerClock {
        let mut state = self.lock();
        match round_trip {
            Some(round_trip) => state.clock.update(reading, received_at, round_trip),
            None => state.clock = PeerClock::new(reading, received_at),
        }
        state.clock
    }
}
