//! The receiving side of a topic. A node's hub receives each message once, detects gaps, and passes the
//! message to all local subscribers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::{self, ThreadId};

use actix::Recipient;
use actix_memberlist::internal::lock;
use actix_memberlist::{FromPeer, NodeId, PeerMessage, from_bytes, to_bytes};

use super::TopicKey;
use super::kept::{KeepsLast, Kept, RETAINS_LABEL};
use super::node_topics::{NodeTopics, OpenHub};
use super::publication::{MAX_PUBLISHED, Position, Publication};
use super::subscriber::{Subscriber, TopicEvent};
use crate::registry::entry::{Ended, Record, Role};
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;

impl OpenHub {
    fn subscribers<M: Send + Sync + 'static>(&self) -> Option<Arc<Subscribers<M>>> {
        self.subscribers.clone().downcast().ok()
    }
}

/// Adds a subscriber to the local hub, opening the hub if necessary. Returns the subscriber's ID within the
/// hub.
pub(super) fn join<M: PeerMessage + Sync>(
    inner: &Arc<Inner>,
    key: TopicKey,
    to: Recipient<TopicEvent<M>>,
) -> Result<u64, ServicesError> {
    inner.check_type::<M>()?;
    let mut hubs = NodeTopics::of(inner).hubs();
    if let Some(hub) = hubs.open.get(&key).and_then(OpenHub::subscribers) {
        return Ok(hub.add(to));
    }
    let subscribers = Arc::new(Subscribers::new(Kept::new(hubs.kept.clone())));
    let number = subscribers.add(to);
    let (services, shared) = (Arc::downgrade(inner), subscribers.clone());
    let mut hub = Hub { subscribers: subscribers.clone(), received: BTreeMap::new(), services };
    let (kind, label) = (M::KIND.into(), Some(RETAINS_LABEL.into()));
    let record = Record { name: key.0.clone(), kind, label, role: Role::Hub };
    let mut keepers = None;
    let registration = Registration::enter(inner, record, Arc::new(|| true), None, |node, number| {
        let apply = move |keeps: FromPeer<KeepsLast>| shared.lock().kept.apply(keeps.from, keeps.msg);
        keepers = Some(node.serve_in_place(number, apply)?);
        node.serve_topic_in_place(number, key.clone(), move |m| hub.fan_out(m)).map(Some)
    })?;
    hubs.open.insert(key, OpenHub { subscribers, number: registration.number(), _keepers: keepers });
    registration.detach();
    Ok(number)
}

/// Removes a subscriber from the local hub, and closes the hub if no subscribers remain.
pub(super) fn leave<M: PeerMessage + Sync>(inner: &Inner, key: &TopicKey, number: u64) {
    let mut hubs = NodeTopics::of(inner).hubs();
    let subscribers = hubs.open.get(key).and_then(OpenHub::subscribers::<M>);
    let left = subscribers.map(|subscribers| subscribers.remove(number));
    let closed = left.as_ref().filter(|(_, is_empty)| *is_empty).and_then(|_| hubs.open.remove(key));
    drop(hubs);
    // Dropping an actor's address may run application code, so do it after releasing the lock.
    drop(left);
    if let Some(hub) = closed {
        inner.end(hub.number, Ended::Stopped);
    }
}

/// The subscribers of a topic on one node.
struct Subscribers<M: Send + Sync + 'static>(Mutex<SubscriberList<M>>);

struct SubscriberList<M: Send + Sync + 'static> {
    /// The ID for the next subscriber.
    next: u64,
    all: Vec<(u64, Subscriber<M>)>,
    /// The retained messages, which are replayed to new subscribers.
    kept: Kept,
    /// The thread that opened the hub.
    thread: ThreadId,
}

impl<M: PeerMessage + Sync> Subscribers<M> {
    fn add(&self, to: Recipient<TopicEvent<M>>) -> u64 {
        let mut subscribers = self.lock();
        let (number, subscriber) = (subscribers.next, Subscriber::new(to, subscribers.thread));
        for kept in subscribers.kept.all() {
            let message = kept.bytes.and_then(|bytes| from_bytes(bytes).ok());
            let unread = u64::from(kept.bytes.is_some() && message.is_none());
            subscriber.replay(kept.from, kept.missed + unread, message);
        }
        subscribers.next += 1;
        subscribers.all.push((number, subscriber));
        number
    }
}

impl<M: Send + Sync + 'static> Subscribers<M> {
    fn new(kept: Kept) -> Self {
        Self(Mutex::new(SubscriberList { next: 0, all: Vec::new(), kept, thread: thread::current().id() }))
    }

    fn lock(&self) -> MutexGuard<'_, SubscriberList<M>> {
        lock(&self.0)
    }

    /// Removes a subscriber. Returns the subscriber, and whether the list is now empty.
    fn remove(&self, number: u64) -> (Option<Subscriber<M>>, bool) {
        let mut subscribers = self.lock();
        let at = subscribers.all.iter().position(|(n, _)| *n == number);
        let removed = at.map(|at| subscribers.all.remove(at).1);
        (removed, subscribers.all.is_empty())
    }
}

/// Receives the messages of a topic on behalf of all local subscribers.
struct Hub<M: Send + Sync + 'static> {
    subscribers: Arc<Subscribers<M>>,
    /// The state of the received sequence numbers, for each node that publishes to the topic.
    received: BTreeMap<NodeId, SequenceState>,
    services: Weak<Inner>,
}

/// Tracks the sequence numbers received from one publisher.
struct SequenceState {
    epoch: u64,
    next: u64,
    /// The first sequence number that this hub received from the publisher. The publisher later reports where
    /// the hub's sequence should have started, and the value is then cleared.
    began: Option<u64>,
    pieces: Option<Pieces>,
}

/// A partially received message that is sent in several pieces.
struct Pieces {
    number: u64,
    next: u32,
    bytes: Vec<u8>,
}

impl SequenceState {
    /// Records the sequence number of a received message, and returns how many messages were missed before
    /// it. Returns `None` for a duplicate. If `first` is set, the hub has received a notice instead of a
    /// message: `first` and `at` are then the publisher's first and last sequence numbers.
    fn note(&mut self, at: Position, first: Option<u64>) -> Option<u64> {
        let begins = first.unwrap_or(at.number);
        if at.epoch > self.epoch {
            *self = Self::new(at.epoch, begins);
        }
        let is_message = first.is_none();
        if at.epoch < self.epoch || is_message && at.number < self.next {
            return None;
        }
        let mut missed = first.and_then(|first| Some(self.began.take()?.saturating_sub(first))).unwrap_or(0);
        missed =
            missed.saturating_add(at.number.saturating_add(u64::from(!is_message)).saturating_sub(self.next));
        self.next = self.next.max(at.number.saturating_add(1));
        // A partially received message counts as missed.
        self.pieces = self.pieces.take().filter(|pieces| pieces.number >= self.next);
        Some(missed)
    }

    fn new(epoch: u64, begins: u64) -> Self {
        Self { epoch, next: begins, began: Some(begins), pieces: None }
    }

    /// Adds one piece of a large message, and returns the reassembled message after the last piece. If a
    /// piece is missing, the whole message is treated as missed.
    fn add(&mut self, number: u64, index: u32, left: u32, bytes: &[u8]) -> Option<Vec<u8>> {
        let begun = self.pieces.take().filter(|pieces| pieces.number == number && pieces.next == index);
        let mut pieces = match begun {
            Some(pieces) => pieces,
            None if index == 0 => Pieces { number, next: 0, bytes: Vec::new() },
            None => return None,
        };
        if pieces.bytes.len() + bytes.len() > MAX_PUBLISHED {
            return None;
        }
        pieces.bytes.extend_from_slice(bytes);
        pieces.next += 1;
        if left == 0 {
            return Some(pieces.bytes);
        }
        self.pieces = Some(pieces);
        None
    }
}

impl<M: PeerMessage + Sync> Hub<M> {
    /// Passes a message to all subscribers. Returns whether they all keep up on the thread that opened the
    /// hub.
    fn fan_out(&mut self, m: FromPeer<Publication<M>>) -> bool {
        let (at, first) = match &m.msg {
            Publication::Message(at, _) | Publication::Piece { at, .. } => (*at, None),
            Publication::Last { first, at } => (*at, Some(*first)),
        };
        if !self.received.contains_key(&m.from) {
            self.forget();
        }
        let begins = first.unwrap_or(at.number);
        let received =
            self.received.entry(m.from.clone()).or_insert_with(|| SequenceState::new(at.epoch, begins));
        let message = match m.msg {
            Publication::Message(_, message) => Some(message),
            Publication::Last { .. } => None,
            Publication::Piece { index, left, bytes, .. } => {
                match received.add(at.number, index, left, &bytes) {
                    Some(whole) => from_bytes(&whole).ok(),
                    None => return true,
                }
            }
        };
        let Some(mut missed) = received.note(at, first) else { return true };
        // A message that cannot be decoded counts as missed.
        missed = missed.saturating_add(u64::from(first.is_none() && message.is_none()));
        let mut subscribers = self.subscribers.lock();
        let is_kept = subscribers.kept.keeps(&m.from, at);
        if is_kept.is_some() {
            let bytes = message.as_ref().and_then(|message| to_bytes(message).ok());
            subscribers.kept.add(&m.from, at, bytes);
        }
        let (message, is_old) = (message.map(Arc::new), is_kept == Some(true));
        for (_, subscriber) in &subscribers.all {
            subscriber.deliver(&m.from, missed, message.as_ref(), is_old);
        }
        subscribers.all.iter().all(|(_, subscriber)| subscriber.keeps_up_on_hub_thread())
    }
}

impl<M: Send + Sync + 'static> Hub<M> {
    /// Discards the state of publishing nodes that the registry no longer knows. Called before a new
    /// publisher is added.
    fn forget(&mut self) {
        if let Some(services) = self.services.upgrade() {
            let state = services.read();
            self.received.retain(|node, _| state.registry.knows(node));
            self.subscribers.lock().kept.forget(|node| state.registry.knows(node));
        }
    }
}
