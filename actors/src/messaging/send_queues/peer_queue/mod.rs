//! The message queue for one peer. Application threads fill the queue and the node's thread drains it. The
//! queue outlives connections.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::link::{Carrier, InvalidAck, Lane, Limits, LinkSender};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use tokio::sync::{Notify, Semaphore};

use super::budget::QueueBudget;
use super::losses;
use super::message::{EndedMessage, EndedMessages, MessageKind, OutboundMessage};
use super::peer_clock::PeerClock;
use super::shares::Shares;
use super::stalls::Stalls;
use super::waiters::Waiters;
use crate::context::delivery::DeliveryReport;
use crate::messaging::send_queues::ToLink;
use crate::metrics::{DropReason, up};
use crate::public_types::{Cause, LinkEvent, NotSent};
use crate::runtime::inbox::keep_waker;
use crate::runtime::main_user::MainUser;
use crate::runtime::overload::Overload;
use crate::runtime::{Core, Inbox, now};

mod admission;
mod closing;
mod handshake;
mod mismatches;
mod pauses;
mod pending;
mod requests;

use pauses::{Pause, RecentResumes};
use requests::{PendingRequest, PendingRequests, end_message, fail_requests};

/// Capacity of a PeerLink actor's inbox, in messages.
const INBOX_CAPACITY: usize = 64;

/// Maximum number of uploads to one peer that connect at a time. Until the peer has accepted an upload, it counts
/// against that peer's `max_streams_per_source`.
const MAX_UPLOAD_HANDSHAKES: usize = 8;

/// The state of one of the two connections of a link.
#[derive(Default)]
struct LinkConnection {
    /// Wakes the connection's task.
    waker: Option<Waker>,
    /// Whether the connection's task is running. The connection may not be established yet.
    running: bool,
    /// Whether the connection is established.
    up: bool,
    /// Whether the PeerLink actor has already been asked to establish this connection.
    asked: bool,
    /// The sequence number of the most recent connection whose handshake the peer accepted. A link has a main
    /// and a bulk connection, and each of them tracks this number separately.
    welcomed: u64,
    /// Whether a message was acknowledged since PeerLink last checked.
    progress: bool,
}

impl LinkConnection {
    /// Marks the connection as needed. Returns true if the PeerLink actor must be asked to establish it.
    fn ask(&mut self) -> bool {
        !self.up && !std::mem::replace(&mut self.asked, true)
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

struct LinkState {
    out: LinkSender<OutboundMessage>,
    shares: Shares,
    requests: PendingRequests,
    /// The number of queued requests that are not in `requests` yet.
    unsent_requests: usize,
    /// The sequence number of the next response that this node expects from the peer.
    answers: u64,
    connections: [LinkConnection; 2],
    /// The sequence number of the link's most recent connection. It increases with each handshake.
    connection: u64,
    /// The peer's message size limits, once known.
    limits: Option<Limits>,
    /// The estimate of the peer's clock. `None` if the peer has not sent any clock readings.
    clock: Option<PeerClock>,
    /// The message kinds that the peer has asked this node to stop sending for now.
    paused: Vec<Pause>,
    /// The paused handlers whose requests time out.
    overloads: SortedMap<HandlerName<'static>, Overload>,
    resumed: RecentResumes,
    /// Whether the main connection must watch the peer while bulk messages are unacknowledged.
    is_bulk_watched: bool,
    /// The message KINDs for which the peer's handler expects an incompatible type.
    differing: SortedSet<&'static str>,
    /// Whether the PeerLink actor for this link has been started.
    started: bool,
    /// The reason why the peer is gone, if it is. Once this is set, the PeerLink actor ends the link.
    gone: Option<Cause>,
    /// Set while the link to a peer that has left only waits for acknowledgements, to the end of that wait.
    closing_until: Option<Instant>,
    ended: Option<Cause>,
    status: LinkStatus,
    /// The thread that queues most of the messages.
    user: MainUser,
}

impl LinkState {
    fn is_idle(&self, carrier: Carrier) -> bool {
        // Answers and resume frames arrive over the main connection.
        let is_answered = self.requests.is_empty() && self.paused.is_empty();
        let watches_bulk = self.is_bulk_watched && !self.out.is_settled(Carrier::Bulk);
        self.out.is_empty(carrier) && (carrier == Carrier::Bulk || is_answered && !watches_bulk)
    }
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
    /// The time at which the link was created.
    since: Instant,
    /// Notified when queue capacity may be available again.
    pub(crate) room: Notify,
    pub(crate) waiters: Waiters,
    pub(crate) stalls: Stalls,
    pub(crate) upload_handshakes: Semaphore,
    /// The memory budget that all links share.
    budget: Arc<QueueBudget>,
}

impl Link {
    pub(super) fn new(peer: NodeId, number: u64, budget: Arc<QueueBudget>) -> Self {
        let state = LinkState {
            // `admission` enforces the limits.
            out: LinkSender::new(usize::MAX / 2, usize::MAX / 2),
            shares: Shares::default(),
            requests: PendingRequests::default(),
            unsent_requests: 0,
            answers: 0,
            connections: Default::default(),
            connection: 0,
            limits: None,
            clock: None,
            paused: Vec::new(),
            overloads: SortedMap::new(),
            resumed: RecentResumes::All,
            is_bulk_watched: false,
            differing: SortedSet::new(),
            started: false,
            gone: None,
            closing_until: None,
            ended: None,
            status: LinkStatus::default(),
            user: MainUser::default(),
        };
        let inbox = Inbox::new(INBOX_CAPACITY, INBOX_CAPACITY);
        Self {
            peer,
            number,
            inbox,
            is_registered: AtomicBool::new(true),
            state: Mutex::new(state),
            since: now(),
            room: Notify::new(),
            waiters: Waiters::default(),
            stalls: Stalls::default(),
            upload_handshakes: Semaphore::new(MAX_UPLOAD_HANDSHAKES),
            budget,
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
        self.lock().out.is_settled(carrier)
    }

    pub(crate) fn is_up(&self, carrier: Carrier) -> bool {
        self.lock().connections[carrier as usize].up
    }

    /// Returns whether the connection is needed. It is needed if messages are queued or responses are
    /// expected. If this returns false, the next queued message notifies the PeerLink actor again.
    pub(crate) fn is_wanted(&self, carrier: Carrier) -> bool {
        let mut state = self.lock();
        let wanted = state.ended.is_none() && !state.is_idle(carrier);
        state.connections[carrier as usize].asked &= wanted;
        wanted
    }

    /// Calls `look` with the record of which thread queues most of the messages.
    pub(crate) fn main_user<R>(&self, look: impl FnOnce(&mut MainUser) -> R) -> R {
        look(&mut self.lock().user)
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.lock().ended.is_some()
    }

    /// Marks the link's PeerLink as started. Returns false if it was already started.
    pub(crate) fn start(&self) -> bool {
        !std::mem::replace(&mut self.lock().started, true)
    }

    /// Marks the connection's task as running. Returns false if it was already running.
    pub(crate) fn begin(&self, carrier: Carrier) -> bool {
        !std::mem::replace(&mut self.lock().connections[carrier as usize].running, true)
    }

    pub(crate) fn is_running(&self, carrier: Carrier) -> bool {
        self.lock().connections[carrier as usize].running
    }

    /// Returns whether a message was acknowledged over the connection since the last call.
    pub(crate) fn has_progressed(&self, carrier: Carrier) -> bool {
        std::mem::take(&mut self.lock().connections[carrier as usize].progress)
    }

    /// Returns the peer's message size limits, once known.
    pub(crate) fn limits(&self) -> Option<Limits> {
        self.lock().limits
    }

    pub(crate) fn status(&self) -> LinkStatus {
        let state = self.lock();
        let (queued, queued_bytes) = state.out.held();
        LinkStatus { queued, queued_bytes, ..state.status.clone() }
    }

    /// Records that a connection has ended.
    pub(crate) fn down(&self, carrier: Carrier) {
        let mut state = self.lock();
        let connection = &mut state.connections[carrier as usize];
        let LinkConnection { welcomed, progress, .. } = std::mem::take(connection);
        *connection = LinkConnection { welcomed, progress, ..LinkConnection::default() };
        if carrier == Carrier::Main {
            (state.status.active_since, state.status.rtt) = (None, None);
            state.resume_all();
        }
    }

    /// Passes queued messages to `write` until it returns false. If the queue was empty, `waker` is woken
    /// when a message is queued. Returns whether the connection is [idle](Self::is_idle).
    pub(crate) fn next(
        &self,
        carrier: Carrier,
        waker: &Waker,
        mut write: impl FnMut(Lane, u64, &OutboundMessage) -> bool,
    ) -> bool {
        let mut state = self.lock();
        let LinkState { out, requests, unsent_requests, connections, closing_until, ended, .. } = &mut *state;
        if ended.is_some() || closing_until.is_some() {
            keep_waker(&mut connections[carrier as usize].waker, waker);
            return true;
        }
        let (mut asked, mut any) = (false, false);
        while let Some((lane, number, outbound)) = out.next(carrier) {
            any = true;
            if let DeliveryReport::Ask(reply) = &mut outbound.report
                && let Some(reply) = reply.take()
            {
                requests.push((lane, number), PendingRequest { handler: outbound.what.handler(), reply });
                *unsent_requests -= 1;
                asked = true;
            }
            if !write(lane, number, outbound) {
                break;
            }
        }
        if !any {
            // Store the waker only when the queue is empty. A busy task polls again anyway, and each wakeup
            // costs the sender a system call.
            keep_waker(&mut connections[carrier as usize].waker, waker);
        }

        let is_idle = !any && state.is_idle(carrier);
        if asked && carrier == Carrier::Bulk {
            self.await_peer(state);
        }
        is_idle
    }

    /// Must be called before the bulk connection writes a batch of messages that begins with `first`.
    pub(crate) fn begin_bulk_batch(&self, first: MessageKind) {
        let mut state = self.lock();
        state.resumed = RecentResumes::Kinds(Vec::new());

        // Only the pings of the main connection can tell a dead path from a long transfer. A broadcast goes
        // without them, because it would need a second connection to every member.
        state.is_bulk_watched = first != MessageKind::Broadcast;
        if state.is_bulk_watched {
            self.await_peer(state);
        }
    }

    /// Establishes or wakes the main connection, over which all answers and resume frames arrive.
    fn await_peer(&self, mut state: MutexGuard<'_, LinkState>) {
        let main = &mut state.connections[Carrier::Main as usize];
        let waker = main.waker.take();
        let ask = main.ask();
        drop(state);

        waker.into_iter().for_each(Waker::wake);
        if ask {
            let _ = self.inbox.push_unbounded(ToLink::Wanted(Carrier::Main));
        }
    }

    /// Waits until the connection has a message to write or the link has ended.
    pub(crate) async fn waits(&self, carrier: Carrier) {
        std::future::poll_fn(|cx| {
            let mut state = self.lock();
            if state.ended.is_some() || state.out.has_next(carrier) {
                return Poll::Ready(());
            }
            state.connections[carrier as usize].waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Applies an acknowledgement from the peer. Returns whether it covers any messages that had not been
    /// acknowledged before.
    pub(crate) fn acknowledged(
        &self,
        core: &Core,
        lane: Lane,
        next: u64,
        refused: &[(u64, Receipt)],
    ) -> Result<bool, InvalidAck> {
        self.update(core, |state, ended| {
            let LinkState { out, requests, .. } = state;
            ended.reserve(out.in_flight(lane, next));
            out.acked(lane, next, refused, |outbound, at, settled| {
                end_message(ended, requests, outbound, at, settled);
            })?;
            state.connections[lane.carrier() as usize].progress |= !ended.is_empty();
            if state.closing_until.is_some() && state.out.is_settled(lane.carrier()) {
                let _ = self.inbox.push_unbounded(ToLink::Gone);
            }
            Ok(!ended.is_empty())
        })
    }

    pub(crate) fn measured(&self, rtt: Duration) {
        self.lock().status.rtt = Some(rtt);
    }

    /// Returns the estimate of the peer's clock, or `None` if the peer has not sent any clock readings.
    pub(crate) fn clock(&self) -> Option<PeerClock> {
        self.lock().clock
    }

    /// Updates the estimate of the peer's clock with a new reading. `round_trip` is `None` for the reading
    /// that arrives during the handshake.
    pub(crate) fn update_clock(&self, reading: u64, at: Instant, round_trip: Option<Duration>) {
        match (&mut self.lock().clock, round_trip) {
            (Some(clock), Some(round_trip)) => clock.update(reading, at, round_trip),
            (clock, _) => *clock = Some(PeerClock::new(reading, at)),
        }
    }

    /// Removes cancelled messages from the queue. Also removes requests that have expired or whose caller has
    /// stopped waiting.
    pub(crate) fn purge(&self, core: &Core, now: Instant) {
        self.update(core, |state, ended| {
            state.requests.retain(|request| !request.reply.is_closed());
            let is_over = |_, outbound: &OutboundMessage| match (&outbound.what, &outbound.report) {
                (MessageKind::Ask(_, until), _) => *until <= now,
                (_, report) => report.is_cancelled(),
            };
            state.out.take_back(is_over, |lane, outbound| {
                let cause = if outbound.report.is_cancelled() { Cause::Invalidated } else { Cause::Expired };
                ended.push(outbound.ended(lane, Err(NotSent::Never(cause))));
            });
        });
    }

    /// Fails all messages that are queued for a connection. Called when the connection has been down for too
    /// long. If the connection is up again, does nothing and returns false.
    pub(crate) fn give_up(&self, core: &Core, carrier: Carrier) -> bool {
        self.update(core, |state, ended| {
            let connection = &mut state.connections[carrier as usize];
            if connection.up {
                return false;
            }
            connection.asked = false;
            state.resume_all();
            let LinkState { out, requests, .. } = state;
            out.give_up(carrier, |outbound, at, settled| end_message(ended, requests, outbound, at, settled));
            out.take_back(
                |lane, _| lane.carrier() == carrier,
                |lane, outbound| ended.push(outbound.ended(lane, Err(NotSent::Never(Cause::LinkLost)))),
            );
            if carrier == Carrier::Main {
                fail_requests(std::mem::take(requests), Cause::LinkLost);
            }
            true
        })
    }

    /// Locks the link's state and calls the closure `change` on it. If the closure completes any messages,
    /// this method counts their outcomes. After releasing the lock, it reports the outcomes to the senders.
    fn update<R>(&self, core: &Core, change: impl FnOnce(&mut LinkState, &mut EndedMessages) -> R) -> R {
        let mut ended = EndedMessages::new();
        let mut state = self.lock();
        let requests = state.requests.len();
        let result = change(&mut state, &mut ended);
        let has_room = !ended.is_empty() || state.requests.len() < requests || state.ended.is_some();

        let mut delivered = [0; Lane::ALL.len()];
        let mut released = 0;
        for message in &ended {
            state.shares.subtract(message.handler, message.bytes, message.when_full);
            state.unsent_requests -= usize::from(message.report.is_unsent_request());
            delivered[message.lane as usize] += u64::from(message.outcome.is_ok());
            released += message.report.queue_bytes(message.bytes);
        }
        let sent: u64 = delivered.iter().sum();
        state.status.sent += sent;
        state.status.dropped += ended.len() as u64 - sent;
        drop(state);

        if has_room {
            self.room.notify_waiters();
        }
        if !ended.is_empty() {
            self.budget.release(released);
            core.counters.delivered(delivered);
            self.report(core, ended);
        }
        result
    }

    /// Reports the messages' outcomes to their senders, and counts the losses.
    fn report(&self, core: &Core, ended: EndedMessages) {
        let mut lost: SortedMap<(Lane, Cause), (u64, u64)> = SortedMap::new();
        // Report in reverse order. Most senders wait for the result of their first message. If that result
        // comes last, the other results are already available when the sender wakes.
        for message in ended.into_iter().rev() {
            let EndedMessage { lane, handler, bytes, report, outcome, .. } = message;
            match outcome {
                Ok(()) => report.end(Ok(())),
                Err(message) => {
                    let why @ (NotSent::Never(cause) | NotSent::Unknown(cause)) = message.why;
                    losses::log_lost(core, self, (&message, bytes), &report);
                    if why == NotSent::Never(Cause::Undecodable) {
                        self.log_undecodable(core, &message);
                    }
                    if let (MessageKind::Tell(_), 1.., Some(observer)) =
                        (message.what, handler.number, core.link_observer.get())
                        && cause != Cause::NoHandler
                    {
                        observer.on_lost(&self.peer, handler.kind, handler.number);
                    }
                    core.counters.drop(DropReason::Undelivered);
                    up(&core.counters.lanes[lane as usize].undelivered);
                    let (count, sum) = lost.entry((lane, cause)).or_default();
                    *count += 1;
                    *sum += bytes as u64;
                    report.end(Err(why));
                }
            }
        }
        for ((lane, cause), (count, bytes)) in lost {
            let peer = self.peer.clone();
            core.link_event(&LinkEvent::Dropped { peer, lane, count, bytes, cause });
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::messaging::handlers::tests::{node, simulate};

    #[test]
    fn expired_request_counts_as_dropped_in_the_status_of_its_link() {
        simulate(async {
            let node = node().await;
            let own = node.core.view.borrow().local().id.clone();
            let link = node.messaging.link_to(&own).unwrap();
            let request = MessageKind::Ask(HandlerName::of("number/1"), now());
            let outbound =
                OutboundMessage::new(request, Bytes::from_static(b"1").into(), DeliveryReport::Log);
            assert!(link.send(&node.core, Lane::Ordered, outbound).is_ok());
            link.purge(&node.core, now());
            assert_eq!((link.status().queued, link.status().dropped), (0, 1));
        });
    }
}
