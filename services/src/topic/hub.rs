//! The receiving side of a topic. A node's hub receives each message once, detects gaps, and passes the
//! message to the [`FanOut`], which serves the local subscribers.
//!
//! A publisher may retain its latest messages, and replay them to each new hub. If several publishers do so, the hub
//! [merges](super::merge) their replays before it passes anything on.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use actix::Recipient;
use actix_memberlist::internal::{SavedSpan, decode_received, lock, now, report_unreadable, spawn};
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{MessageType, NodeId, PeerMessage, from_bytes, to_bytes};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::TopicKey;
use super::fan_out::{Counts, FanOut};
use super::handoff::{self, Retained};
use super::kept::{KeepsLast, Kept, Retention};
use super::merge::{MERGE_TIMEOUT, Merge, PublishingTimes};
use super::publication::{Position, Publication};
use super::sequence::SequenceState;
use super::subscriber::{Event, Subscriber, TopicEvent, replay};
use crate::registry::entry::RETAINS;
use crate::registry::shared::Registry;

/// A hub merges replays only if the first one begins this soon after the hub has opened. A later notice comes from a
/// publisher that has only begun to retain messages.
pub(super) const MAX_MERGE_AGE: Duration = Duration::from_secs(10);

/// A hub of any message type.
pub(super) trait AnyHub: Any + Send + Sync {
    /// Notifies the subscribers that an unknown number of messages may have been lost.
    fn report_possible_loss(&self);

    fn counts(&self) -> Counts;

    /// Starts to fetch and replay the retained messages of the publishers that have left.
    fn fetch_inherited(self: Arc<Self>, registry: &Arc<Registry>);
}

/// Receives the messages of a topic on behalf of all local subscribers.
pub(super) struct Hub<M: Send + Sync + 'static> {
    state: Mutex<State<M>>,
    pub(super) fan_out: Arc<FanOut<M>>,
    topic: TopicKey,
    services: Weak<Registry>,
}

struct State<M> {
    /// The state of the received sequence numbers, for each node that publishes to the topic.
    sequences: BTreeMap<NodeId, SequenceState>,
    /// The retained messages, which are replayed to new subscribers.
    kept: Kept,
    opened_at: Instant,
    /// Whether a publisher has announced retained messages.
    has_notice: bool,
    /// Holds back all arrivals while the replays of several publishers are being merged.
    merge: Option<Box<Merge<Arrival<M>>>>,
    /// Whether the hub is still fetching the retained messages of the publishers that have left.
    is_fetching: bool,
}

/// A message or a notice from a publisher.
struct Arrival<M> {
    from: NodeId,
    position: Position,
    /// The number of lost messages that this arrival has revealed.
    missed: u64,
    /// `None` for a notice, and for a message that cannot be decoded.
    message: Option<M>,
    bytes: usize,
    span: SavedSpan,
}

impl<M: PeerMessage + Sync> Hub<M> {
    /// `kept_bytes` is the total size of the messages that the node's hubs retain.
    pub(super) fn new(
        registry: &Arc<Registry>,
        topic: TopicKey,
        fan_out: FanOut<M>,
        kept_bytes: Arc<AtomicUsize>,
    ) -> Self {
        let state = State {
            sequences: BTreeMap::new(),
            kept: Kept::new(kept_bytes),
            opened_at: now(),
            has_notice: false,
            merge: None,
            is_fetching: false,
        };
        let services = Arc::downgrade(registry);
        Self { state: Mutex::new(state), fan_out: Arc::new(fan_out), topic, services }
    }

    /// Adds a subscriber, and sends it the retained messages.
    pub(super) fn add_subscriber(&self, recipient: Recipient<TopicEvent<M>>) -> Arc<Subscriber<M>> {
        // The lock keeps a new message from arriving between the replay and the subscription.
        let mut state = lock(&self.state);
        self.forget_departed(&mut state);
        for kept in state.kept.messages() {
            match kept.bytes.map(|bytes| from_bytes(bytes)) {
                Some(Ok(message)) => replay(&recipient, kept.from, kept.missed, Some(message)),
                // A message that cannot be decoded counts as missed.
                Some(Err(_)) => replay(&recipient, kept.from, kept.missed + 1, None),
                None => replay(&recipient, kept.from, kept.missed, None),
            }
        }
        self.fan_out.add(recipient)
    }

    /// Handles a publication of the size `bytes`. Returns whether the subscribers all keep up on the thread that
    /// opened the hub. Only then may the node run the topic's connections on that thread. The result is also `true` if
    /// nothing was passed to the subscribers.
    pub(super) fn receive(&self, FromPeer { from, msg }: FromPeer<Publication<M>>, mut bytes: usize) -> bool {
        let position = msg.position();
        let state = &mut *lock(&self.state);
        let sequence = match state.sequences.get_mut(&from) {
            Some(sequence) => sequence,
            None => self.add_publisher(state, &from, &msg),
        };

        // Record the sequence number, and extract the message. `missed` counts the messages that were lost before it.
        let (missed, message) = match msg {
            Publication::Message(_, embedded) => (sequence.record_message(position), Some(embedded.0)),
            Publication::Last { first, .. } => (sequence.record_notice(first, position), None),
            Publication::Piece { index, left, bytes: piece, .. } => {
                let Some(whole) = sequence.add_piece(position.number, index, left, &piece) else {
                    // The message is not complete, so there is nothing to pass on.
                    return true;
                };
                bytes = whole.len();
                match self.decode_pieces(&from, &whole) {
                    Some(message) => (sequence.record_message(position), Some(message)),
                    None => (sequence.record_unreadable_message(position), None),
                }
            }
        };
        // Ignore duplicates and outdated publications.
        let Some(missed) = missed else { return true };

        let arrival = Arrival { from, position, missed, message, bytes, span: SavedSpan::current() };
        if let Some(merge) = &mut state.merge {
            merge.hold(arrival.from.clone(), position, bytes, arrival);
            self.end_merge_if_complete(state);
            return true;
        }
        self.deliver(&mut state.kept, arrival)
    }

    /// Starts to track the sequence numbers of a publisher, given its first publication.
    fn add_publisher<'a>(
        &self,
        state: &'a mut State<M>,
        from: &NodeId,
        publication: &Publication<M>,
    ) -> &'a mut SequenceState {
        self.forget_departed(state);

        let position = publication.position();
        let first_number = match publication {
            Publication::Last { first, .. } => *first,
            Publication::Message(..) | Publication::Piece { .. } => position.number,
        };
        state.sequences.entry(from.clone()).or_insert(SequenceState::new(position.epoch, first_number))
    }

    /// Discards the state of the publishers that the registry no longer knows, unless their messages are still retained.
    fn forget_departed(&self, state: &mut State<M>) {
        // Until the replays have ended, their sequence numbers are needed to recognize duplicates.
        if state.is_fetching || now() < state.opened_at + MAX_MERGE_AGE + MERGE_TIMEOUT {
            return;
        }
        let Some(services) = self.services.upgrade() else { return };
        let table = &services.read().table;
        state.kept.forget_superseded(|node| !table.knows(node));
        state.sequences.retain(|node, _| table.knows(node) || state.kept.has_publisher(node));
    }

    /// Handles inherited messages as if their publisher had sent them. Their sequence numbers reveal duplicates.
    fn replay(
        self: &Arc<Self>,
        Retained { publisher: (name, run), description, notice, ages, pieces, .. }: Retained,
    ) {
        let from = NodeId::new(name, run);
        self.on_retention_notice(FromPeer { from: from.clone(), msg: notice });
        if let Some(merge) = &mut lock(&self.state).merge {
            merge.ages.insert(from.clone(), ages);
        }

        // The notices before and after the messages report those that were evicted, or cannot be decoded.
        let notice_before = |number: u64| {
            let at = Position { epoch: notice.epoch, number: number.saturating_sub(1) };
            (Publication::Last { first: notice.first, at }, 0)
        };
        let mut publications = vec![notice_before(notice.first)];
        if MessageType::of::<M>().check_written_as(&description).is_ok() {
            publications
                .extend(pieces.iter().filter_map(|piece| Some((from_bytes(piece).ok()?, piece.len()))));
        }
        publications.push(notice_before(notice.live));

        for (msg, bytes) in publications {
            self.receive(FromPeer { from: from.clone(), msg }, bytes);
        }
    }

    /// Decodes a message that has arrived in pieces, and reports a failure. The link that carried the pieces saw only
    /// bytes, so it cannot report the failure itself.
    fn decode_pieces(&self, from: &NodeId, whole: &[u8]) -> Option<M> {
        let message = decode_received::<M, M>(whole).ok();
        if message.is_none()
            && let Some(services) = self.services.upgrade()
            && let Some(node) = services.node.upgrade()
        {
            report_unreadable::<M>(&node, from, whole);
        }
        message
    }

    /// Passes an arrival to the subscribers, and retains its message if the publisher has asked for that. The result
    /// has the same meaning as that of [`receive`](Self::receive).
    fn deliver(
        &self,
        kept: &mut Kept,
        Arrival { from, position, missed, message, bytes, span }: Arrival<M>,
    ) -> bool {
        let retention = kept.retention(&from, position);
        if retention != Retention::Disabled {
            // An arrival without a message is added too, so that later subscribers learn of the gap.
            let encoded = message.as_ref().and_then(|message| to_bytes(message).ok());
            kept.add(&from, position, encoded);
        }

        // A notice that reveals no loss is of no interest to the subscribers.
        if missed == 0 && message.is_none() {
            return true;
        }
        if missed > 0 {
            self.fan_out.report_lost(&from, missed);
        }
        if message.is_some() {
            self.fan_out.counters.received.fetch_add(1, Relaxed);
        }

        let event = Event {
            missed: (missed > 0).then_some(missed),
            message: message.map(|message| (from, Arc::new(message))),
            is_kept: retention == Retention::Replayed,
            span,
        };
        self.fan_out.push(event, bytes)
    }

    /// Handles a publisher's notice that it retains messages.
    pub(super) fn on_retention_notice(self: &Arc<Self>, FromPeer { from, msg }: FromPeer<KeepsLast>) {
        let state = &mut *lock(&self.state);
        // Only the first notice can begin a merge.
        let had_notice = std::mem::replace(&mut state.has_notice, true);
        if !had_notice && now() < state.opened_at + MAX_MERGE_AGE {
            state.merge = self.begin_merge(&from, state.is_fetching);
        }

        state.kept.apply_notice(from, msg);
        self.end_merge_if_complete(state);
    }

    /// Asks the nodes that may retain messages when they published them. Returns `None` if there is nothing to merge,
    /// because `first_publisher` is the only such node, and no inherited messages can follow.
    fn begin_merge(
        self: &Arc<Self>,
        first_publisher: &NodeId,
        is_fetching: bool,
    ) -> Option<Box<Merge<Arrival<M>>>> {
        let services = self.services.upgrade()?;
        let node = services.node.upgrade()?;

        let state = services.read();
        // Each node that retains messages for any topic has marked itself with this registry entry.
        let marks = state.table.of_name(RETAINS).filter(|mark| !mark.is_unreachable());
        let publishers: Vec<NodeId> = marks.map(|mark| mark.node.clone()).collect();
        drop(state);
        if !is_fetching && publishers.iter().all(|publisher| publisher == first_publisher) {
            return None;
        }

        let merge = Merge::new(publishers.len());
        let responses =
            publishers.into_iter().map(|id| PublishingTimes::fetch(&node, id, &self.topic)).collect();
        spawn(&node, self.clone().run_merge(responses)).ok()?;
        Some(Box::new(merge))
    }

    /// Adds the publishers' responses to the merge, and ends the merge at the latest after [`MERGE_TIMEOUT`].
    async fn run_merge(
        self: Arc<Self>,
        mut responses: FuturesUnordered<impl Future<Output = Option<PublishingTimes>>>,
    ) {
        let deadline = tokio::time::Instant::now() + MERGE_TIMEOUT;
        while let Some(response) = responses.next().await {
            let state = &mut *lock(&self.state);
            if let Some(merge) = &mut state.merge {
                merge.add_response(response);
            }
            self.end_merge_if_complete(state);
        }

        // All requests have ended, but some replays may still be outstanding.
        let is_merging = lock(&self.state).merge.is_some();
        if is_merging {
            tokio::time::sleep_until(deadline).await;
            self.end_merge(&mut lock(&self.state));
        }
    }

    fn end_merge_if_complete(&self, state: &mut State<M>) {
        let Some(merge) = &state.merge else { return };
        let has_replayed = |publisher: &NodeId| {
            let next_number = state.sequences.get(publisher).map(|sequence| sequence.next_number);
            state.kept.is_replayed(publisher, next_number)
        };
        if merge.is_full() || (!state.is_fetching && merge.has_all_replays(has_replayed)) {
            self.end_merge(state);
        }
    }

    /// Delivers the arrivals that the merge has held back, unless the merge has ended already.
    fn end_merge(&self, state: &mut State<M>) {
        let Some(merge) = state.merge.take() else { return };
        for arrival in merge.into_ordered() {
            self.deliver(&mut state.kept, arrival);
        }
    }
}

impl<M: PeerMessage + Sync> AnyHub for Hub<M> {
    fn fetch_inherited(self: Arc<Self>, registry: &Arc<Registry>) {
        let Some(node) = registry.node.upgrade().filter(|_| handoff::may_have_heirs(registry)) else {
            return;
        };
        lock(&self.state).is_fetching = true;

        let registry = registry.clone();
        let _ = spawn(&node, async move {
            let is_complete =
                handoff::fetch(&registry, (&self.topic).into(), |retained| self.replay(retained)).await;
            if !is_complete {
                self.report_possible_loss();
            }
            let state = &mut *lock(&self.state);
            state.is_fetching = false;
            self.end_merge_if_complete(state);
        });
    }

    fn report_possible_loss(&self) {
        // `Missed(0)` stands for an unknown number of messages.
        let event = Event { missed: Some(0), message: None, is_kept: false, span: SavedSpan::current() };
        self.fan_out.push(event, 0);
    }

    fn counts(&self) -> Counts {
        self.fan_out.counts()
    }
}
