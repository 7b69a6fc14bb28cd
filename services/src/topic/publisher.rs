//! The sending side of a topic. The publisher numbers this node's messages and sends them to the nodes with
//! subscribers.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::internal::{LogLimiter, lock};
use actix_memberlist::{Cause, Cluster, NodeId, NotSent, Peer, PeerMessage, SendError, Sent, TraceContext};
use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::TopicKey;
use super::kept::KeepsLast;
use super::publication::{AnyMessage, MAX_SHORT_MESSAGE, Position, Publication, publications};
use super::reach::{Delivery, Missed, Published, Reach, SentLater};
use super::recent::Recent;
use crate::registry::entry::Ended;
use crate::registry::replica::Event;

/// The publisher of one topic on this node.
pub(super) struct Publisher(Mutex<PublisherState>);

pub(super) struct PublisherState {
    pub(super) epoch: u64,
    /// The sequence number of the most recently published message.
    pub(super) number: u64,
    pub(super) to: Vec<Destination>,
    pub(super) recent: Recent,
    /// The sequence number of the oldest message that may be replayed to new subscribers as a retained
    /// message.
    kept_from: u64,
    /// When this node last rejoined as a new instance, and the first sequence number that it used afterwards.
    pub(super) renamed: Option<(Instant, u64)>,
    /// A reusable buffer into which outgoing messages are encoded.
    buffer: BytesMut,
    topic: TopicKey,
    /// The nodes whose subscribers expect a different message KIND than this publisher sends. Each node is
    /// paired with the KIND that it expects.
    pub(super) other_kinds: Vec<(NodeId, Arc<str>)>,
    /// Limits the warnings about a KIND mismatch across all topics. The field becomes `None` once a mismatch
    /// has been logged for this topic, so that it is logged only once.
    warnings: Option<Arc<LogLimiter>>,
    send: SendEncoded,
}

/// A function that sends an already encoded [`Publication`] of the topic's message type.
type SendEncoded = fn(&Peer, Bytes) -> Result<Sent, SendError>;

/// The state of a hub that is catching up. New messages for the hub are held back, in order, until it has
/// caught up.
#[derive(Default)]
pub(super) struct CatchUpState {
    /// The sequence number of the next message to replay to the hub. `None` until the hub's node has reported
    /// how long the hub has been open.
    pub(super) next: Option<u64>,
    /// Whether a catch-up task is running.
    pub(super) has_task: bool,
    /// The channels that report delivery results to pending `publish` calls. There is one channel for each
    /// message that is held back for this hub. Each channel is paired with the sequence number of its
    /// message.
    pub(super) waiting: VecDeque<(u64, oneshot::Sender<SentLater>)>,
}

impl CatchUpState {
    /// Creates the catch-up state for a hub that needs all messages from sequence number `next` onwards.
    pub(super) fn from(next: u64) -> Self {
        Self { next: Some(next), ..Self::default() }
    }

    /// Fails the pending `publish` calls whose messages are no longer buffered. These are the messages with a
    /// sequence number below `first`.
    pub(super) fn give_up(&mut self, first: u64) {
        while self.waiting.front().is_some_and(|(number, _)| *number < first)
            && let Some((_, caller)) = self.waiting.pop_front()
        {
            let _ = caller.send(Err(SendError::Full));
        }
    }

    /// Passes the delivery futures of a message to the `publish` call that is waiting for them. `number` is
    /// the message's sequence number. There is one future per piece of the message.
    pub(super) fn report(&mut self, number: u64, sent: Vec<Sent>) {
        self.give_up(number);
        if self.waiting.front().is_some_and(|(waiting, _)| *waiting == number)
            && let Some((_, caller)) = self.waiting.pop_front()
        {
            let _ = caller.send(Ok(sent));
        }
    }
}

/// A hub to which this publisher sends messages. The hub's node has subscribers, or had subscribers when it
/// was declared dead.
pub(super) struct Destination {
    pub(super) node: NodeId,
    /// The hub's registration number.
    pub(super) hub: u64,
    /// The sequence number of the first message that this hub should receive.
    pub(super) first: u64,
    /// The sequence number of the first message published after the hub opened.
    pub(super) live: u64,
    pub(super) is_present: bool,
    /// Whether the hub still needs to be sent the publisher's last sequence number, which lets the hub detect
    /// lost messages.
    pub(super) needs_notice: bool,
    /// The sequence number of the first message that could not be queued for the hub. Only failures since the
    /// hub was last sent a sequence-number notice are considered.
    pub(super) lost: Option<u64>,
    peer: Option<Peer>,
    /// The progress of replaying the messages that were published before this node knew of the hub. `None`
    /// once the hub has caught up.
    pub(super) behind: Option<CatchUpState>,
    /// Whether the hub supports [`KeepsLast`].
    can_keep: bool,
    /// Whether [`KeepsLast`] has been sent to the hub.
    pub(super) knows_retention: bool,
}

impl Destination {
    /// Sends [`KeepsLast`] to ask the hub to retain the last `count` messages, unless that request was
    /// already sent.
    fn send_keeps_last(&mut self, node: &Cluster, epoch: u64, count: u64) -> Result<(), SendError> {
        if count > 0 && self.can_keep && !self.knows_retention {
            let (first, live) = (self.first, self.live);
            // If the link drops the notice, it is sent again.
            drop(self.peer(node)?.send(&KeepsLast { epoch, count, first, live })?);
            self.knows_retention = true;
        }
        Ok(())
    }

    /// Sends a published message, or one piece of a large message, to the hub.
    fn send(
        &mut self,
        node: &Cluster,
        send: SendEncoded,
        bytes: Bytes,
        trace: Option<TraceContext>,
    ) -> Result<Sent, SendError> {
        let peer = self.peer(node)?;
        if trace.is_some() { send(&peer.with_trace_context(trace), bytes) } else { send(peer, bytes) }
    }

    fn peer(&mut self, node: &Cluster) -> Result<&Peer, SendError> {
        if self.peer.is_none() {
            let is_own = node.view().local().id == self.node;
            let peer = if is_own { Some(node.loopback()) } else { node.peer(&self.node) };
            // Notices are not traced, and a message has the context of its `publish` call.
            self.peer = peer.map(|peer| peer.at(self.hub).with_trace_context(None));
        }
        self.peer.as_ref().ok_or(SendError::Gone)
    }
}

impl PublisherState {
    /// Logs a warning that subscribers expect a different message KIND. The warning is logged only once per
    /// topic, and at most once per second across all topics.
    fn warn(&mut self, now: Instant) {
        let (Some((node, theirs)), Some(warnings)) = (self.other_kinds.first(), &self.warnings) else {
            return;
        };
        if warnings.allow("kind", now.into_std()).is_none() {
            return;
        }
        self.warnings = None;
        let ((topic, kind), nodes) = (&self.topic, self.other_kinds.len());
        tracing::warn!(%topic, kind, %node, %theirs, nodes, "subscribers expect a different KIND and do not receive the published messages");
    }

    /// Sends a published message, or one piece of a large message, to a hub.
    pub(super) fn send(
        &mut self,
        node: &Cluster,
        to: usize,
        bytes: Bytes,
        trace: Option<TraceContext>,
    ) -> Result<Sent, SendError> {
        self.to[to].send(node, self.send, bytes, trace)
    }

    /// Chooses the first message to send to a hub. `live` is the sequence number of the first message
    /// published after the hub opened. If the topic retains messages, sending starts earlier, at the first
    /// retained message, but never before sequence number `oldest`.
    pub(super) fn begin(&mut self, to: usize, live: u64, oldest: u64) {
        let (to, kept) = (&mut self.to[to], self.recent.kept());
        let first =
            if to.can_keep { live.saturating_sub(kept).max(oldest).max(self.kept_from) } else { live };
        (to.first, to.live) = (first.min(live), live);
    }

    /// Sends [`KeepsLast`] to a hub if this topic retains messages and the hub has not been notified.
    pub(super) fn send_keeps_last(&mut self, node: &Cluster, to: usize) -> Result<(), SendError> {
        self.to[to].send_keeps_last(node, self.epoch, self.recent.kept())
    }

    /// Sends a hub the sequence number of the last published message, so that the hub can detect lost
    /// messages.
    pub(super) fn send_last(&mut self, node: &Cluster, to: usize, number: u64) -> Result<Sent, SendError> {
        self.send_keeps_last(node, to)?;
        let (first, at) = (self.to[to].first, Position { epoch: self.epoch, number });
        // This notice also reaches a hub whose message type is incompatible. That hub rejects the messages,
        // and learns from the notice that it has missed them.
        self.to[to].peer(node)?.send(&Publication::<AnyMessage>::Last { first, at })
    }
}

impl Publisher {
    pub(super) fn new<M: PeerMessage>(
        topic: TopicKey,
        epoch: u64,
        recent: Recent,
        other_kinds: Vec<(NodeId, Arc<str>)>,
        warnings: Arc<LogLimiter>,
    ) -> Self {
        Self(Mutex::new(PublisherState {
            epoch,
            number: 0,
            to: Vec::new(),
            recent,
            kept_from: 1,
            renamed: None,
            buffer: BytesMut::new(),
            topic,
            other_kinds,
            warnings: Some(warnings),
            send: |peer, bytes| peer.send_encoded::<Publication<M>>(bytes),
        }))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PublisherState> {
        lock(&self.0)
    }

    /// Applies a registry event for a hub. `may_be_behind` indicates that messages may have been published
    /// since the hub opened. Returns whether anything must be sent to the hub.
    pub(super) fn apply(&self, event: &Event, may_be_behind: bool) -> bool {
        let mut state = self.lock();
        let first = state.number + 1;
        match event {
            Event::Up(entry) => {
                let known = state.to.iter_mut().find(|to| to.node == entry.node && to.hub == entry.number);
                match known {
                    // The hub's node was declared dead, so the hub has missed the messages published in the
                    // meantime.
                    Some(to) => (to.is_present, to.needs_notice) = (true, true),
                    None => {
                        state.to.push(Destination {
                            node: entry.node.clone(),
                            hub: entry.number,
                            first,
                            live: first,
                            is_present: true,
                            // The notice tells the hub the first sequence number.
                            needs_notice: true,
                            lost: None,
                            peer: None,
                            behind: (may_be_behind && first > 1).then(CatchUpState::default),
                            can_keep: entry.record.label.is_some(),
                            knows_retention: false,
                        });
                        if !may_be_behind {
                            let at = state.to.len() - 1;
                            state.begin(at, first, 1);
                            let to = &mut state.to[at];
                            to.behind = (to.first < first).then(|| CatchUpState::from(to.first));
                        }
                    }
                }
                return true;
            }
            Event::Down(entry, Ended::NodeDead) => {
                let of = state.to.iter_mut().filter(|to| to.node == entry.node && to.hub == entry.number);
                of.for_each(|to| {
                    to.is_present = false;
                    to.behind.iter_mut().for_each(|behind| behind.waiting.clear());
                });
            }
            Event::Down(entry, _) => {
                state.to.retain(|to| to.node != entry.node || to.hub != entry.number);
            }
        }
        false
    }

    /// Retains the last `count` messages for later subscribers. Returns whether the hubs must be notified.
    pub(super) fn keep_last(&self, count: usize) -> bool {
        let mut state = self.lock();
        if state.recent.kept() == 0 {
            state.kept_from = state.recent.first().unwrap_or(state.number + 1);
        }
        let is_more = state.recent.keep(count);
        if is_more {
            state.to.iter_mut().for_each(|to| (to.needs_notice, to.knows_retention) = (true, false));
        }
        is_more
    }

    pub(super) fn publish(&self, node: &Cluster, message: &Bytes) -> Result<Published, SendError> {
        let trace = node.trace_context();
        let mut guard = self.lock();
        let state = &mut *guard;
        let kept = state.recent.kept();
        let at = Position { epoch: state.epoch, number: state.number + 1 };
        let mut longest = usize::MAX;
        if message.len() > MAX_SHORT_MESSAGE {
            // Include the local limit, because the message may later be replayed to hubs that are not known
            // yet.
            let peers = state.to.iter_mut().filter(|to| to.is_present).filter_map(|to| to.peer(node).ok());
            longest = peers.map(Peer::max_ordered).fold(node.loopback().max_ordered(), usize::min);
        }
        let pieces = publications(at, message, longest, &mut state.buffer)?;
        let (mut deliveries, mut missed) = (VecDeque::with_capacity(state.to.len()), Vec::new());
        for to in state.to.iter_mut().filter(|to| to.is_present) {
            if let Some(behind) = &mut to.behind {
                let (sender, sent) = oneshot::channel();
                behind.waiting.push_back((at.number, sender));
                deliveries.push_back((to.node.clone(), Delivery::Later(sent)));
                continue;
            }
            let mut ready = to.send_keeps_last(node, at.epoch, kept);
            for (i, piece) in pieces.iter().enumerate() {
                let ready = std::mem::replace(&mut ready, Ok(()));
                let ends = i + 1 == pieces.len();
                // Subscribers get the message in the span of its last piece.
                match ready.and_then(|()| to.send(node, state.send, piece.clone(), trace.filter(|_| ends))) {
                    Ok(sent) => {
                        let delivery = Delivery::Sent { sent, ends };
                        deliveries.push_back((to.node.clone(), delivery));
                    }
                    Err(error) => {
                        to.needs_notice = true;
                        to.lost.get_or_insert(at.number);
                        missed.push((to.node.clone(), Missed::NotQueued(error)));
                        break;
                    }
                }
            }
        }
        let now = Instant::now();
        state.number = at.number;
        state.recent.push(at.number, now, pieces, trace);
        state.warn(now);
        let first = state.recent.first().unwrap_or(at.number + 1);
        state.to.iter_mut().filter_map(|to| to.behind.as_mut()).for_each(|behind| behind.give_up(first));
        deliveries.retain(|(to, _)| {
            let is_unreachable = node.with_view(|view| view.is_unreachable(to.name()));
            if is_unreachable && !missed.iter().any(|(known, _)| known == to) {
                // The message stays queued, because the node may become reachable in time.
                missed.push((to.clone(), Missed::NotSent(NotSent::Unknown(Cause::Unreachable))));
            }
            !is_unreachable
        });
        let reach = Reach { reached: Vec::new(), missed, other_kinds: state.other_kinds.clone() };
        Ok(Published { deliveries, reach })
    }
}
