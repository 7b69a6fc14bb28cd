//! The receiving side of a topic. A node's hub receives each message once, detects gaps, and passes the
//! message to the [`FanOut`].

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use actix::Recipient;
use actix_memberlist::internal::{SavedSpan, lock, now, report_unreadable};
use actix_memberlist::{FromPeer, NodeId, PeerMessage, from_bytes, to_bytes};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::TopicKey;
use super::fan_out::FanOut;
use super::kept::{KeepsLast, Kept};
use super::merge::{MERGE_TIMEOUT, Merge, PublishingTimes};
use super::publication::{Position, Publication};
use super::sequence::SequenceState;
use super::subscriber::{Event, Subscriber, TopicEvent, replay};
use crate::registry::entry::RETAINS;
use crate::registry::inner::Inner;

/// A hub merges replays only if the first one begins this soon after the hub has opened. A later notice comes from a
/// publisher that has only begun to retain messages.
const MAX_MERGE_AGE: Duration = Duration::from_secs(10);

/// A hub of any message type.
pub(super) trait AnyHub: Any + Send + Sync {
    /// Notifies the subscribers that an unknown number of messages may have been lost.
    fn report_possible_loss(&self);

    /// Returns the numbers of subscribers, of received messages and of missed messages.
    fn counts(&self) -> (usize, u64, u64);
}

/// Receives the messages of a topic on behalf of all local subscribers.
pub(super) struct Hub<M: Send + Sync + 'static> {
    state: Mutex<State<M>>,
    pub(super) fan_out: Arc<FanOut<M>>,
    topic: TopicKey,
    services: Weak<Inner>,
}

struct State<M> {
    /// The state of the received sequence numbers, for each node that publishes to the topic.
    received: BTreeMap<NodeId, SequenceState>,
    /// The retained messages, which are replayed to new subscribers.
    kept: Kept,
    /// When the hub opened. `None` once a publisher has announced retained messages.
    opened: Option<Instant>,
    merge: Option<Box<Merge<Arrival<M>>>>,
}

/// A message or a notice from a publisher.
struct Arrival<M> {
    from: NodeId,
    at: Position,
    missed: u64,
    message: Option<M>,
    bytes: usize,
    span: SavedSpan,
}

impl<M: PeerMessage + Sync> Hub<M> {
    /// `kept` is the total size of the messages that the node's hubs retain.
    pub(super) fn new(
        inner: &Arc<Inner>,
        topic: TopicKey,
        fan_out: FanOut<M>,
        kept: Arc<AtomicUsize>,
    ) -> Self {
        let state =
            State { received: BTreeMap::new(), kept: Kept::new(kept), opened: Some(now()), merge: None };
        Self { state: Mutex::new(state), fan_out: Arc::new(fan_out), topic, services: Arc::downgrade(inner) }
    }

    /// Adds a subscriber, and sends it the retained messages.
    pub(super) fn add(&self, to: Recipient<TopicEvent<M>>) -> Arc<Subscriber<M>> {
        let state = lock(&self.state);
        for kept in state.kept.all() {
            let message = kept.bytes.and_then(|bytes| from_bytes(bytes).ok());
            let unread = u64::from(kept.bytes.is_some() && message.is_none());
            replay(&to, kept.from, kept.missed + unread, message);
        }
        self.fan_out.add(to)
    }

    /// Handles a publication of the size `bytes`. Returns whether the subscribers all keep up on the thread that
    /// opened the hub.
    pub(super) fn receive(&self, FromPeer { from, msg }: FromPeer<Publication<M>>, mut bytes: usize) -> bool {
        let (at, first) = match &msg {
            Publication::Message(at, _) | Publication::Piece { at, .. } => (*at, None),
            Publication::Last { first, at } => (*at, Some(*first)),
        };
        let state = &mut *lock(&self.state);
        let received = match state.received.get_mut(&from) {
            Some(received) => received,
            None => {
                self.forget(state);
                state
                    .received
                    .entry(from.clone())
                    .or_insert(SequenceState::new(at.epoch, first.unwrap_or(at.number)))
            }
        };
        let message = match msg {
            Publication::Message(_, message) => Some(message.0),
            Publication::Last { .. } => None,
            Publication::Piece { index, left, bytes: piece, .. } => {
                let Some(whole) = received.add(at.number, index, left, &piece) else { return true };
                bytes = whole.len();
                self.decode_pieces(&from, &whole)
            }
        };
        let Some(missed) = received.note(at, first) else { return true };
        // A message that cannot be decoded counts as missed.
        let missed = missed.saturating_add(u64::from(first.is_none() && message.is_none()));
        let arrival = Arrival { from, at, missed, message, bytes, span: SavedSpan::current() };
        let Some(merge) = &mut state.merge else { return self.deliver(&mut state.kept, arrival) };
        merge.hold(arrival.from.clone(), at, bytes, arrival);
        self.end_merge_if_complete(state);
        true
    }

    /// Decodes a message that has arrived in pieces. The link saw only bytes, so it cannot report a failure.
    fn decode_pieces(&self, from: &NodeId, whole: &[u8]) -> Option<M> {
        let message = from_bytes(whole).ok();
        if message.is_none() {
            report_unreadable::<M>(&self.services.upgrade()?.node.upgrade()?, from, whole);
        }
        message
    }

    fn deliver(
        &self,
        kept: &mut Kept,
        Arrival { from, at, missed, message, bytes, span }: Arrival<M>,
    ) -> bool {
        let is_kept = kept.keeps(&from, at);
        if is_kept.is_some() {
            kept.add(&from, at, message.as_ref().and_then(|message| to_bytes(message).ok()));
        }
        let counters = &self.fan_out.counters;
        if missed > 0 {
            self.fan_out.report_lost(&from, missed);
        } else if message.is_none() {
            return true;
        }
        counters.received.fetch_add(message.is_some().into(), Relaxed);
        let (missed, message) =
            ((missed > 0).then_some(missed), message.map(|message| (from, Arc::new(message))));
        self.fan_out.push(Event { missed, message, is_kept: is_kept == Some(true), span }, bytes)
    }

    /// Handles a publisher's notice that it retains messages.
    pub(super) fn keep(self: &Arc<Self>, FromPeer { from, msg }: FromPeer<KeepsLast>) {
        let state = &mut *lock(&self.state);
        if state.opened.take().is_some_and(|opened| now() < opened + MAX_MERGE_AGE) {
            state.merge = self.begin_merge(&from);
        }
        state.kept.apply(from, msg);
        self.end_merge_if_complete(state);
    }

    /// Asks the nodes that may retain messages when they published them, unless `first` is the only such node.
    fn begin_merge(self: &Arc<Self>, first: &NodeId) -> Option<Box<Merge<Arrival<M>>>> {
        let services = self.services.upgrade()?;
        let (node, state) = (services.node.upgrade()?, services.read());
        let marks = state.registry.of_name(RETAINS).filter(|mark| !mark.is_unreachable());
        let nodes: Vec<_> = marks.map(|mark| mark.node.clone()).collect();
        drop(state);
        if nodes.iter().all(|node| node == first) {
            return None;
        }
        let (hub, merge) = (self.clone(), Merge::new(nodes.len()));
        let mut responses: FuturesUnordered<_> =
            nodes.into_iter().map(|id| PublishingTimes::fetch(&node, id, &self.topic)).collect();
        let task = async move {
            let deadline = tokio::time::Instant::now() + MERGE_TIMEOUT;
            while let Some(times) = responses.next().await {
                let state = &mut *lock(&hub.state);
                state.merge.iter_mut().for_each(|merge| merge.add_response(times.clone()));
                hub.end_merge_if_complete(state);
            }
            if lock(&hub.state).merge.is_some() {
                tokio::time::sleep_until(deadline).await;
                hub.end_merge(&mut lock(&hub.state));
            }
        };
        node.spawn(task).ok().map(|()| Box::new(merge))
    }

    fn end_merge_if_complete(&self, state: &mut State<M>) {
        let has_replayed = |node: &NodeId| {
            state.kept.is_replayed(node, state.received.get(node).map(|received| received.next))
        };
        if state.merge.as_ref().is_some_and(|merge| merge.is_complete(has_replayed)) {
            self.end_merge(state);
        }
    }

    fn end_merge(&self, state: &mut State<M>) {
        for arrival in state.merge.take().into_iter().flat_map(|merge| merge.into_ordered()) {
            self.deliver(&mut state.kept, arrival);
        }
    }

    /// Discards the state of publishing nodes that the registry no longer knows. Called before a new
    /// publisher is added.
    fn forget(&self, state: &mut State<M>) {
        if let Some(services) = self.services.upgrade() {
            let registry = &services.read().registry;
            state.received.retain(|node, _| registry.knows(node));
            state.kept.forget(|node| registry.knows(node));
        }
    }
}

impl<M: PeerMessage + Sync> AnyHub for Hub<M> {
    fn report_possible_loss(&self) {
        self.fan_out
            .push(Event { missed: Some(0), message: None, is_kept: false, span: SavedSpan::current() }, 0);
    }

    fn counts(&self) -> (usize, u64, u64) {
        self.fan_out.counts()
    }
}
