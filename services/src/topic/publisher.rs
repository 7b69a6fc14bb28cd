//! The sending side of a topic. The publisher numbers this node's messages and sends them to the topic's hubs.
//!
//! A hub that this node discovers late must first [catch up](super::behind) on the messages that it has missed.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::internal::{LogLimiter, TopicCounters, lock, max_ordered, send_encoded};
use actix_memberlist::{
    Cause, Cluster, MessageType, NodeId, NotSent, PeerMessage, SendError, Sent, TraceContext,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::TopicKey;
use super::common::Common;
use super::departures::Finished;
use super::destination::{CatchUpState, Destination, NewMessage, SendEncoded};
use super::handoff::Retained;
use super::kept::KeepsLast;
use super::merge::Ages;
use super::publication::{
    AnyMessage, MAX_SHORT_MESSAGE, Position, Publication, PublicationBuffer, encode_pieces, max_piece,
};
use super::reach::{Missed, Published};
use super::recent::Recent;
use crate::registry::entry::Entry;
use crate::registry::replica::EntryTable;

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
    /// Tells this publisher's sequence numbers apart from those of an earlier publisher for the same topic.
    epoch: u64,
    /// The sequence number of the most recently published message. The first message has the number 1.
    pub(super) last_number: u64,
    pub(super) destinations: Vec<Destination>,
    pub(super) recent: Recent,
    /// The sequence number of the oldest message that may be replayed to new subscribers as a retained
    /// message.
    retention_start: u64,
    /// Replaces `retention_start` after a rejoin, because an heir replays the earlier messages.
    handed_off_before: u64,
    pub(super) last_rejoin: Option<Rejoin>,
    buffer: PublicationBuffer,
    /// Until this time, a further message need not update the time of the node's last publication in [`Common`].
    recorded_until: Option<Instant>,
    topic: TopicKey,
    /// The nodes whose subscribers expect a different message KIND than this publisher sends. Each node is
    /// paired with the KIND that it expects.
    pub(super) other_kinds: Vec<(NodeId, Arc<str>)>,
    /// Whether a KIND mismatch has been logged for this topic.
    has_warned: bool,
    pub(super) send_encoded: SendEncoded,
    message_type: fn() -> MessageType,
}

/// The point at which this node rejoined the cluster as a new instance.
pub(super) struct Rejoin {
    pub(super) time: Instant,
    /// The first sequence number that the new instance uses.
    pub(super) first_number: u64,
}

/// How soon a publisher has learned of a hub.
#[derive(Clone, Copy)]
pub(super) enum Discovery {
    /// Nothing has been published since the hub opened.
    Immediate,
    /// Messages may have been published since the hub opened.
    Delayed,
}

impl PublisherState {
    /// Returns the index of a hub in `destinations`.
    pub(super) fn index_of(&self, hub_node: &NodeId, hub_number: u64) -> Option<usize> {
        self.destinations.iter().position(|destination| destination.is_hub(hub_node, hub_number))
    }

    /// Returns the sequence number of the oldest buffered message, or of the next message if the buffer is empty.
    #[inline]
    pub(super) fn oldest_buffered_number(&self) -> u64 {
        self.recent.first_number().unwrap_or(self.last_number + 1)
    }

    /// Returns the ages of the buffered messages from the sequence number `oldest` onwards.
    fn ages_from(&self, oldest: u64, wall_clock: u64) -> Ages {
        let first = Position { epoch: self.epoch, number: self.oldest_buffered_number().max(oldest) };
        let last_pieces = self.recent.pieces_from(first.number).filter(|piece| piece.is_last);
        let ages = last_pieces.map(|piece| piece.time.elapsed().as_micros() as u64).collect();
        Ages { first, ages, now: wall_clock }
    }

    /// Logs a warning that subscribers expect a different message KIND. The warning is logged only once per
    /// topic, and at most once per second across all topics.
    fn warn_of_other_kinds(&mut self, warnings: &LogLimiter, now: Instant) {
        let Some((node, expected_kind)) = self.other_kinds.first() else { return };
        if self.has_warned || warnings.allow("kind", now.into_std()).is_none() {
            return;
        }

        self.has_warned = true;
        let (topic, kind) = &self.topic;
        tracing::warn!(
            %topic,
            kind,
            peer = %node,
            theirs = %expected_kind,
            nodes = self.other_kinds.len(),
            "subscribers expect a different KIND and do not receive the published messages"
        );
    }

    /// Returns the size above which a message of `len` bytes must be split.
    #[inline]
    fn max_piece(&mut self, node: &Cluster, len: usize) -> usize {
        if len <= MAX_SHORT_MESSAGE {
            return MAX_SHORT_MESSAGE;
        }

        // Include the local limit, because the message may later be replayed to hubs that are not known yet.
        let mut link_limit = max_ordered(&node.loopback());
        for destination in &mut self.destinations {
            if destination.is_present
                && let Ok(peer) = destination.peer(node)
            {
                link_limit = link_limit.min(max_ordered(peer));
            }
        }
        max_piece(link_limit)
    }

    /// Drops the hubs of dead nodes whose entries the registry has discarded.
    pub(super) fn forget_unregistered_hubs(&mut self, table: &EntryTable) {
        self.destinations.retain(|destination| {
            destination.is_present || table.get(&destination.node, destination.hub_number).is_some()
        });
    }

    /// Drops the old messages, and the spare memory of a quiet topic. Returns the number of messages that were
    /// dropped or copied.
    pub(super) fn forget_old_messages(&mut self, now: Instant) -> usize {
        let len_before = self.recent.len();
        self.recent.forget_expired(now);

        let has_compacted = self.recent.compact_if_quiet(now);
        if has_compacted {
            self.buffer = PublicationBuffer::default();
            // Each message was either dropped, or visited by the compaction.
            return len_before;
        }
        len_before - self.recent.len()
    }

    /// Sets `first_number`, the sequence number at which sending starts, for the destination at `index`.
    ///
    /// The hub gets all *live* messages, which were published after it opened and begin at `first_live_number`. It also
    /// gets the retained messages before them, but none before `oldest_allowed`. For example, if the live messages
    /// begin at 10 and three messages are retained, sending starts at 7, or at 9 if `oldest_allowed` is 9.
    pub(super) fn choose_first_message(&mut self, index: usize, first_live_number: u64, oldest_allowed: u64) {
        let destination = &mut self.destinations[index];
        destination.first_live_number = first_live_number;
        destination.first_number = first_live_number;

        if destination.supports_retention {
            let wanted_start = first_live_number.saturating_sub(self.recent.retained_count());
            let lower_bound = oldest_allowed.max(self.retention_start);
            // The bound applies only to retained messages, and must not exclude a live message.
            destination.first_number = wanted_start.max(lower_bound).min(first_live_number);
        }
    }

    /// Asks the destination at `index` to retain messages, if this topic retains messages and the hub has not been
    /// asked yet.
    pub(super) fn send_keeps_last(&mut self, node: &Cluster, index: usize) -> Result<(), SendError> {
        self.destinations[index].send_keeps_last(node, self.epoch, self.recent.retained_count())
    }

    /// Notifies the destination at `index` that it should have received the messages up to `last_number`, so that
    /// the hub can detect lost messages.
    pub(super) fn send_notice(
        &mut self,
        node: &Cluster,
        index: usize,
        last_number: u64,
    ) -> Result<Sent, SendError> {
        self.send_keeps_last(node, index)?;

        // With `AnyMessage`, the notice also reaches a hub whose message type is incompatible. That hub rejects the
        // messages, and learns from the notice that it has missed them.
        let destination = &mut self.destinations[index];
        let position = Position { epoch: self.epoch, number: last_number };
        let notice = Publication::<AnyMessage>::Last { first: destination.first_number, at: position };
        destination.peer(node)?.send(&notice)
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
            last_number: 0,
            destinations: Vec::new(),
            recent: Recent::new(common.buffered_bytes.clone()),
            retention_start: 1,
            handed_off_before: 1,
            last_rejoin: None,
            buffer: PublicationBuffer::default(),
            recorded_until: None,
            topic,
            other_kinds,
            has_warned: false,
            send_encoded: |peer, bytes| send_encoded::<Publication<M>>(peer, bytes),
            message_type: MessageType::of::<M>,
        };

        Self { state: Mutex::new(state), common, counters, is_scheduled: AtomicBool::new(false) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PublisherState> {
        lock(&self.state)
    }

    /// Schedules a call to [`sync_hubs`](super::behind::sync_hubs) for the next tick.
    pub(super) fn retry_later(self: &Arc<Self>) {
        let was_scheduled = self.is_scheduled.swap(true, Relaxed);
        if !was_scheduled {
            self.common.add_retry(self);
        }
    }

    /// Takes the next publisher from the retries in `common`.
    pub(super) fn next_retry(common: &Common<Self>) -> Option<Arc<Self>> {
        let publisher = common.next_retry()?;
        publisher.is_scheduled.store(false, Relaxed);
        Some(publisher)
    }

    /// Records that a link has lost a message to a hub. A notice lets the hub detect the loss.
    pub(super) fn mark_lost(self: &Arc<Self>, hub_node: &NodeId, hub_number: u64) {
        for destination in &mut self.lock().destinations {
            if destination.is_hub(hub_node, hub_number) {
                destination.mark_possible_loss();
                // The lost message may have been the request to retain messages.
                destination.knows_retention = false;
            }
        }
        self.retry_later();
    }

    /// Returns the nodes whose hubs may lack messages without knowing it.
    pub(super) fn incomplete_nodes(&self) -> Vec<NodeId> {
        let state = self.lock();
        let incomplete = state
            .destinations
            .iter()
            .filter(|destination| destination.may_have_lost || destination.catch_up.is_some());
        incomplete.map(|destination| destination.node.clone()).collect()
    }

    /// Returns the ages of the latest messages, or `None` if no message is retained. `wall_clock` is the current time
    /// in microseconds since 1970.
    pub(super) fn ages(&self, wall_clock: u64) -> Option<Ages> {
        let state = self.lock();
        let retained_count = state.recent.retained_count();
        let oldest_needed = state.last_number.saturating_sub(retained_count + EXTRA_AGES);
        (retained_count > 0 && !state.recent.is_empty()).then(|| state.ages_from(oldest_needed, wall_clock))
    }

    /// Returns the retained messages for an heir, if there are any.
    pub(super) fn hand_off(&self, local_id: &NodeId, wall_clock: u64) -> Option<Retained> {
        let mut state = self.lock();
        let count = state.recent.retained_count();
        let live = state.last_number + 1;
        let first = live.saturating_sub(count).max(state.retention_start);
        if first >= live {
            return None;
        }

        state.handed_off_before = live;
        Some(Retained {
            topic: (&state.topic).into(),
            publisher: (local_id.name().to_owned(), local_id.run()),
            description: Bytes::copy_from_slice((state.message_type)().description()),
            notice: KeepsLast { epoch: state.epoch, count, first, live },
            ages: state.ages_from(first, wall_clock),
            pieces: state.recent.pieces_from(first).map(|piece| piece.bytes.clone()).collect(),
        })
    }

    /// Adds a hub that has opened, or resumes a [suspended](Self::suspend_hub) hub.
    pub(super) fn add_hub(&self, hub: &Entry, discovery: Discovery) {
        let mut state = self.lock();
        if let Some(index) = state.index_of(&hub.node, hub.number) {
            // The hub's node was declared dead, so the hub has missed the messages published in the meantime.
            let destination = &mut state.destinations[index];
            destination.is_present = true;
            destination.mark_possible_loss();
            return;
        }

        let next_number = state.last_number + 1;
        let index = state.destinations.len();
        // A topic usually has subscribers on few nodes.
        state.destinations.reserve_exact(1);
        state.destinations.push(Destination::new(hub, next_number));

        // Decide where the hub's messages start, and whether it must catch up from there.
        state.destinations[index].catch_up = match discovery {
            // The hub lacks only the retained messages, so its start is known now. `choose_first_message` moves the
            // destination's `first_number` back to include them.
            Discovery::Immediate => {
                // Sequence numbers begin at 1, so this allows any message.
                let oldest_allowed = 1;
                state.choose_first_message(index, next_number, oldest_allowed);
                let first_number = state.destinations[index].first_number;
                (first_number < next_number).then(|| CatchUpState::starting_at(first_number))
            }
            // If anything has been published, a catch-up task finds out what the hub lacks, and chooses the start.
            Discovery::Delayed => (state.last_number > 0).then(CatchUpState::default),
        };
    }

    /// Stops sending to a hub whose node was declared dead. The hub stays known, because the node may return.
    pub(super) fn suspend_hub(&self, hub: &Entry) {
        let mut state = self.lock();
        let Some(index) = state.index_of(&hub.node, hub.number) else { return };
        let destination = &mut state.destinations[index];
        destination.is_present = false;
        if let Some(catch_up) = &mut destination.catch_up {
            // Dropping the senders makes the waiting `publish` calls report the node as gone.
            catch_up.held_back.clear();
        }
    }

    pub(super) fn remove_hub(&self, hub: &Entry) {
        self.lock().destinations.retain(|destination| !destination.is_hub(&hub.node, hub.number));
    }

    /// Restarts the sequence of each hub, because this node has rejoined as a new instance.
    pub(super) fn become_instance(&self) {
        let mut state = self.lock();
        let next_number = state.last_number + 1;
        state.last_rejoin = Some(Rejoin { time: Instant::now(), first_number: next_number });
        state.retention_start = state.retention_start.max(state.handed_off_before);
        for destination in &mut state.destinations {
            destination.restart_sequence(next_number);
        }
    }

    /// Retains the last `count` messages for later subscribers. Returns whether the hubs must be notified.
    pub(super) fn keep_last(&self, count: usize) -> bool {
        let mut state = self.lock();
        // Messages that were dropped before retention began must not be reported as missed.
        if state.recent.retained_count() == 0 {
            state.retention_start = state.oldest_buffered_number();
        }

        let has_increased = state.recent.retain_at_least(count);
        if has_increased {
            for destination in &mut state.destinations {
                destination.needs_notice = true;
                destination.knows_retention = false;
            }
        }
        has_increased
    }

    /// Sends an encoded message to all hubs, and buffers it for replays.
    pub(super) fn publish(self: &Arc<Self>, node: &Cluster, message: &[u8]) -> Result<Published, SendError> {
        let trace = node.trace_context();
        let state = &mut *self.lock();
        let position = Position { epoch: state.epoch, number: state.last_number + 1 };
        let now = Instant::now();
        // When this node leaves, it reports the time of its last publication to its peers.
        if state.recorded_until.is_none_or(|until| now >= until) {
            state.recorded_until = Some(self.common.record_publication(now));
        }

        let mut published = Published::new();
        let max_piece = state.max_piece(node, message.len());
        if message.len() <= max_piece {
            // An array avoids an allocation in this usual case. `encode` calls the closure only when it needs a new
            // buffer: a busy topic gets a large one, which the following messages share.
            let pieces = [state.buffer.encode(position, message, || state.recent.is_busy(now))?];
            self.send_to_hubs(node, state, position, &pieces, trace, &mut published);
            state.recent.push(position.number, now, pieces, trace);
        } else {
            let pieces = encode_pieces(position, message, max_piece)?;
            self.send_to_hubs(node, state, position, &pieces, trace, &mut published);
            state.recent.push(position.number, now, pieces, trace);
        }

        // The number is used up only now, so that an encoding error leaves no gap in the sequence.
        state.last_number = position.number;
        self.counters.published.fetch_add(1, Relaxed);

        // The new message may have evicted older messages that are still held back for a hub.
        for catch_up in state.destinations.iter_mut().filter_map(|destination| destination.catch_up.as_mut())
        {
            let oldest_buffered = state.recent.first_number().unwrap_or(position.number + 1);
            catch_up.fail_messages_before(oldest_buffered);
        }

        if !state.other_kinds.is_empty() {
            state.warn_of_other_kinds(&self.common.warnings, now);
            published.set_other_kinds(&state.other_kinds);
        }
        Ok(published)
    }

    /// Queues the pieces of a new message for all present hubs, and records each hub in `published`:
    ///
    /// - Usually, `Destination::queue` adds a delivery, which the application can await.
    /// - If queuing fails or the hub's node is unreachable, this function lists the node as missed.
    #[inline]
    fn send_to_hubs(
        self: &Arc<Self>,
        node: &Cluster,
        state: &mut PublisherState,
        position: Position,
        pieces: &[Bytes],
        trace: Option<TraceContext>,
        published: &mut Published,
    ) {
        let retained_count = state.recent.retained_count();
        let message =
            NewMessage { position, pieces, trace, retained_count, send_encoded: state.send_encoded };

        for destination in state.destinations.iter_mut().filter(|destination| destination.is_present) {
            // The message is queued even for an unreachable node, which may become reachable in time. That
            // delivery is not awaited.
            let is_unreachable = destination.is_unreachable(node);
            let awaited_by = if is_unreachable { None } else { Some(&mut *published) };

            if let Err(error) = destination.queue(node, &message, awaited_by) {
                self.handle_queue_failure(node, destination, position, &error);
                published.record_missed(destination.node.clone(), Missed::NotQueued(error));
            } else if is_unreachable {
                let reason = Missed::NotSent(NotSent::Unknown(Cause::Unreachable));
                published.record_missed(destination.node.clone(), reason);
            }
        }
    }

    /// Lets a hub know that it has missed a message that could not be queued. Records the loss and schedules a notice.
    /// If this node is leaving, also sends [`Finished::Revoked`].
    #[cold]
    fn handle_queue_failure(
        self: &Arc<Self>,
        node: &Cluster,
        destination: &mut Destination,
        position: Position,
        error: &SendError,
    ) {
        // A leaving node may already have sent `Finished::Delivered`, which states that the hub has all messages. The
        // first loss makes that untrue.
        if *error == SendError::Leaving
            && !destination.may_have_lost
            && let Some(peer) = node.peer(&destination.node)
        {
            let _ = peer.cast(&Finished::Revoked);
        }

        destination.mark_possible_loss();
        destination.first_lost_number.get_or_insert(position.number);
        self.retry_later();
    }
}
