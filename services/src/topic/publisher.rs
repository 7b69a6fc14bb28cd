//! The sending side of a topic. The publisher numbers this node's messages and sends them to the nodes with
//! subscribers.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::internal::{LogLimiter, TopicCounters, has_version_5, lock};
use actix_memberlist::{Cause, Cluster, NodeId, NotSent, Peer, PeerMessage, SendError, Sent, TraceContext};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::TopicKey;
use super::common::Common;
use super::departures::Finished;
use super::destination::{CatchUpState, Destination, SendEncoded};
use super::merge::Ages;
use super::publication::{
    AnyMessage, MAX_SHORT_MESSAGE, Position, Publication, PublicationBuffer, encode_pieces, max_piece,
};
use super::reach::{Delivery, Missed, Published};
use super::recent::Recent;
use crate::registry::entry::Ended;
use crate::registry::replica::Event;

/// The number of messages whose ages are reported in addition to the retained messages. They may have been published
/// after the hub opened.
const EXTRA_AGES: u64 = 256;

/// The publisher of one topic on this node.
pub(super) struct Publisher {
    state: Mutex<PublisherState>,
    pub(super) common: Arc<Common<Self>>,
    counters: Arc<TopicCounters>,
    /// Whether the publisher is among the retries in `common`.
    is_scheduled: AtomicBool,
}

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
    buffer: PublicationBuffer,
    /// The time until which a further message would not change the time of the node's last publication.
    recorded_until: Option<Instant>,
    topic: TopicKey,
    /// The nodes whose subscribers expect a different message KIND than this publisher sends. Each node is
    /// paired with the KIND that it expects.
    pub(super) other_kinds: Vec<(NodeId, Arc<str>)>,
    /// Whether a KIND mismatch has been logged for this topic.
    has_warned: bool,
    send: SendEncoded,
}

impl PublisherState {
    /// Logs a warning that subscribers expect a different message KIND. The warning is logged only once per
    /// topic, and at most once per second across all topics.
    fn warn(&mut self, warnings: &LogLimiter, now: Instant) {
        let Some((node, theirs)) = self.other_kinds.first().filter(|_| !self.has_warned) else { return };
        if warnings.allow("kind", now.into_std()).is_none() {
            return;
        }
        self.has_warned = true;
        let ((topic, kind), nodes) = (&self.topic, self.other_kinds.len());
        tracing::warn!(%topic, kind, %node, %theirs, nodes, "subscribers expect a different KIND and do not receive the published messages");
    }

    /// Returns the size above which a message of `len` bytes must be split.
    #[inline]
    fn max_piece(&mut self, node: &Cluster, len: usize) -> usize {
        if len <= MAX_SHORT_MESSAGE {
            return MAX_SHORT_MESSAGE;
        }

        // Include the local limit, because the message may later be replayed to hubs that are not known yet.
        let peers = self.to.iter_mut().filter(|to| to.is_present).filter_map(|to| to.peer(node).ok());
        max_piece(peers.map(Peer::max_ordered).fold(node.loopback().max_ordered(), usize::min))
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

    /// Drops the old messages, and the spare memory of a quiet topic. Returns the number of messages that were
    /// dropped or copied.
    pub(super) fn forget(&mut self, now: Instant) -> usize {
        let before = self.recent.len();
        self.recent.forget(now);
        if self.recent.compact_if_quiet(now) {
            self.buffer = PublicationBuffer::default();
            return before;
        }
        before - self.recent.len()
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
        other_kinds: Vec<(NodeId, Arc<str>)>,
        common: Arc<Common<Self>>,
        counters: Arc<TopicCounters>,
    ) -> Self {
        let state = PublisherState {
            epoch,
            number: 0,
            to: Vec::new(),
            recent: Recent::new(common.bytes.clone()),
            kept_from: 1,
            renamed: None,
            buffer: PublicationBuffer::default(),
            recorded_until: None,
            topic,
            other_kinds,
            has_warned: false,
            send: |peer, bytes| peer.send_encoded::<Publication<M>>(bytes),
        };
        Self { state: Mutex::new(state), common, counters, is_scheduled: AtomicBool::new(false) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PublisherState> {
        lock(&self.state)
    }

    /// Schedules a call to [`sync_hubs`](super::behind::sync_hubs) for the next tick.
    pub(super) fn retry_later(self: &Arc<Self>) {
        if !self.is_scheduled.swap(true, Relaxed) {
            self.common.add_retry(self);
        }
    }

    /// Takes the next publisher from the retries in `common`.
    pub(super) fn next_retry(common: &Common<Self>) -> Option<Arc<Self>> {
        common.next_retry().inspect(|publisher| publisher.is_scheduled.store(false, Relaxed))
    }

    /// Records that a link has lost a message to a hub. A notice lets the hub detect the loss.
    pub(super) fn mark_lost(self: &Arc<Self>, node: &NodeId, hub: u64) {
        for to in self.lock().to.iter_mut().filter(|to| to.node == *node && to.hub == hub) {
            (to.needs_notice, to.may_have_lost, to.knows_retention) = (true, true, false);
        }
        self.retry_later();
    }

    /// Returns the nodes whose hubs may lack messages without knowing it.
    pub(super) fn incomplete_nodes(&self) -> Vec<NodeId> {
        let state = self.lock();
        state
            .to
            .iter()
            .filter(|to| to.may_have_lost || to.behind.is_some())
            .map(|to| to.node.clone())
            .collect()
    }

    /// Returns the ages of the latest messages at the wall-clock time `now`, or `None` if no message is retained.
    pub(super) fn ages(&self, now: u64) -> Option<Ages> {
        let (state, instant) = (self.lock(), Instant::now());
        let kept = Some(state.recent.kept()).filter(|kept| *kept > 0)?;
        let number = state.recent.first()?.max(state.number.saturating_sub(kept + EXTRA_AGES));
        let messages = state.recent.from(number).filter(|piece| piece.ends);
        let ages =
            messages.map(|piece| instant.saturating_duration_since(piece.at).as_micros() as u64).collect();
        Some(Ages { first: Position { epoch: state.epoch, number }, ages, now })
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
                    Some(to) => (to.is_present, to.needs_notice, to.may_have_lost) = (true, true, true),
                    None => {
                        let behind = (may_be_behind && first > 1).then(CatchUpState::default);
                        // A room usually has subscribers on few nodes.
                        state.to.reserve_exact(1);
                        state.to.push(Destination::new(entry, first, behind));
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

    pub(super) fn publish(self: &Arc<Self>, node: &Cluster, message: &[u8]) -> Result<Published, SendError> {
        let trace = node.trace_context();
        let state = &mut *self.lock();
        let at = Position { epoch: state.epoch, number: state.number + 1 };
        let now = Instant::now();
        if state.recorded_until.is_none_or(|until| now >= until) {
            state.recorded_until = Some(self.common.record_publication(now));
        }

        let mut published = Published::new();
        let max_piece = state.max_piece(node, message.len());
        if message.len() <= max_piece {
            let whole = [state.buffer.encode(at, message, || state.recent.is_busy(now))?];
            self.send_to_hubs(node, state, at, &whole, trace, &mut published);
            state.recent.push(at.number, now, whole, trace);
        } else {
            let pieces = encode_pieces(at, message, max_piece)?;
            self.send_to_hubs(node, state, at, &pieces, trace, &mut published);
            state.recent.push(at.number, now, pieces, trace);
        }
        state.number = at.number;
        self.counters.published.fetch_add(1, Relaxed);

        for behind in state.to.iter_mut().filter_map(|to| to.behind.as_mut()) {
            behind.give_up(state.recent.first().unwrap_or(at.number + 1));
        }
        if !state.other_kinds.is_empty() {
            state.warn(&self.common.warnings, now);
            published.set_other_kinds(&state.other_kinds);
        }
        Ok(published)
    }

    /// Queues the pieces of a new message for all present hubs, and adds the deliveries to `published`.
    #[inline]
    fn send_to_hubs(
        self: &Arc<Self>,
        node: &Cluster,
        state: &mut PublisherState,
        at: Position,
        pieces: &[Bytes],
        trace: Option<TraceContext>,
        published: &mut Published,
    ) {
        for to in state.to.iter_mut().filter(|to| to.is_present) {
            let is_unreachable = to.is_unreachable(node);
            let mut send = || {
                if let Some(behind) = &mut to.behind {
                    let (sender, sent) = oneshot::channel();
                    behind.waiting.push_back((at.number, sender));
                    if !is_unreachable {
                        published.wait_for(&to.node, Delivery::Later(sent));
                    }
                    return Ok(());
                }

                to.send_keeps_last(node, at.epoch, state.recent.kept())?;
                for (index, piece) in pieces.iter().enumerate() {
                    let ends = index + 1 == pieces.len();
                    // Subscribers get the message in the span of its last piece.
                    let sent = to.send(node, state.send, piece.clone(), trace.filter(|_| ends))?;
                    if !is_unreachable {
                        published.wait_for(&to.node, Delivery::Sent { sent, ends });
                    }
                }
                Ok(())
            };

            match send() {
                Err(error) => {
                    self.note_not_queued(node, to, at, &error);
                    published.note_missed(to.node.clone(), Missed::NotQueued(error));
                }
                // The message stays queued, because the node may become reachable in time.
                Ok(()) if is_unreachable => published
                    .note_missed(to.node.clone(), Missed::NotSent(NotSent::Unknown(Cause::Unreachable))),
                Ok(()) => {}
            }
        }
    }

    #[cold]
    fn note_not_queued(
        self: &Arc<Self>,
        node: &Cluster,
        to: &mut Destination,
        at: Position,
        error: &SendError,
    ) {
        if *error == SendError::Leaving
            && !to.may_have_lost
            && let Some(peer) = node.peer(&to.node).filter(has_version_5)
        {
            let _ = peer.cast(&Finished::Revoked);
        }

        to.needs_notice = true;
        to.may_have_lost = true;
        to.lost.get_or_insert(at.number);
        self.retry_later();
    }
}
