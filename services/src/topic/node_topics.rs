//! The hubs and publishers of one node.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use actix::Recipient;
use actix_memberlist::internal::{LogLimiter, lock, now, serve_topic, topic_counters};
use actix_memberlist::{Cluster, NodeId, PeerMessage, Stopped, Subscription, WeakCluster};
use tokio::sync::Notify;

use super::TopicKey;
use super::behind::sync_hubs;
use super::departures::Departures;
use super::fan_out::FanOut;
use super::hub::{AnyHub, Hub};
use super::kept::RETAINS_LABEL;
use super::publisher::Publisher;
use super::publishers::Publishers;
use super::subscriber::TopicEvent;
use crate::registry::entry::{Ended, RETAINS, Record, Role};
use crate::registry::error::ServicesError;
use crate::registry::extension::Extension;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::replica::{Event, Transition};

/// The minimum time between two warnings about slow subscribers.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// If more publishers find a new hub together, the upkeep task paces their notices.
const MAX_SYNCED_AT_ONCE: usize = 64;

/// Lock order: `hubs`, then a hub, then the registry's state, then `publishers`.
#[derive(Default)]
pub(crate) struct NodeTopics {
    hubs: Mutex<Hubs>,
    publishers: Mutex<Publishers>,
    pub(super) departures: Mutex<Departures>,
    /// The hubs to which a link has lost messages, by their node and registration number.
    pub(super) losses: Mutex<BTreeSet<(NodeId, u64)>>,
    pub(super) needs_sweep: AtomicBool,
    /// Wakes the task in [`upkeep`](super::upkeep).
    pub(super) has_work: Notify,
    /// Whether this node has the registry entry [`RETAINS`].
    is_marked: AtomicBool,
}

/// The hubs of a node, by topic.
pub(super) struct Hubs {
    pub(super) open: BTreeMap<TopicKey, OpenHub>,
    /// The total size of the messages that the hubs retain for new subscribers, in bytes.
    kept: Arc<AtomicUsize>,
    warnings: Arc<LogLimiter>,
}

impl Default for Hubs {
    fn default() -> Self {
        Self {
            open: BTreeMap::new(),
            kept: Arc::default(),
            warnings: Arc::new(LogLimiter::new(1, WARNING_INTERVAL)),
        }
    }
}

/// The hub of a topic that has local subscribers.
pub(super) struct OpenHub {
    pub(super) hub: Arc<dyn AnyHub>,
    /// The registration number of the hub's registry entry.
    pub(super) number: u64,
    pub(super) opened: Instant,
    _keepers: Option<Subscription>,
}

impl NodeTopics {
    pub(super) fn of(inner: &Inner) -> &Self {
        inner.extensions.get()
    }

    pub(super) fn hubs(&self) -> MutexGuard<'_, Hubs> {
        lock(&self.hubs)
    }

    pub(super) fn publishers(&self) -> MutexGuard<'_, Publishers> {
        lock(&self.publishers)
    }
}

impl Extension for NodeTopics {
    fn on_hub_event(&self, event: &Event, own: &NodeId) {
        self.publishers().apply(event, own);
    }

    fn on_member(&self, transition: &Transition) {
        lock(&self.departures).apply(transition, now());
    }

    fn on_new_instance(&self, own: &NodeId) {
        self.publishers().become_instance(own);
    }

    fn forget_unused(&self) {
        self.needs_sweep.store(true, Relaxed);
    }

    fn after_change(&self, node: &WeakCluster) {
        let due = std::mem::take(&mut self.publishers().due);
        if due.len() > MAX_SYNCED_AT_ONCE {
            due.iter().for_each(Publisher::retry_later);
            self.has_work.notify_one();
        } else if !due.is_empty()
            && let Some(node) = node.upgrade()
        {
            due.iter().for_each(|publisher| drop(sync_hubs(publisher, &node)));
        }
    }

    fn on_tick(&self, _: &Cluster) {
        let has_retries = self.publishers().common.retries() > 0;
        let has_doubts = lock(&self.departures).has_doubts();
        if has_retries || has_doubts || self.needs_sweep.load(Relaxed) || !lock(&self.losses).is_empty() {
            self.has_work.notify_one();
        }
    }
}

/// Adds a subscriber to the local hub, opening the hub if necessary. Returns a function that removes the subscriber.
pub(super) fn join<M: PeerMessage + Sync>(
    inner: &Arc<Inner>,
    key: TopicKey,
    to: Recipient<TopicEvent<M>>,
) -> Result<Box<dyn FnOnce() + Send + Sync>, ServicesError> {
    inner.check_type::<M>()?;
    let mut hubs = NodeTopics::of(inner).hubs();
    let open = hubs.open.get(&key).map(|open| -> Arc<dyn Any + Send + Sync> { open.hub.clone() });
    let (hub, subscriber) = match open.and_then(|hub| hub.downcast::<Hub<M>>().ok()) {
        Some(hub) => (hub.clone(), hub.add(to)),
        None => {
            let counters = topic_counters(&inner.node.upgrade().ok_or(Stopped)?, M::KIND);
            let fan_out = FanOut::new(inner.node.clone(), key.0.clone(), counters, hubs.warnings.clone());
            let hub = Arc::new(Hub::new(inner, key.clone(), fan_out, hubs.kept.clone()));
            // The first message may arrive as soon as the hub is registered.
            let subscriber = hub.add(to);
            hubs.open.insert(key.clone(), register(inner, &key, &hub)?);
            (hub, subscriber)
        }
    };
    let inner = Arc::downgrade(inner);
    Ok(Box::new(move || {
        // Dropping an actor's address may run application code, so it outlives the lock.
        let _address = subscriber.cancel();
        let Some(inner) = inner.upgrade() else { return };
        let mut hubs = NodeTopics::of(&inner).hubs();
        let closed = if hub.fan_out.remove(&subscriber) { hubs.open.remove(&key) } else { None };
        drop(hubs);
        if let Some(closed) = closed {
            inner.end(closed.number, Ended::Stopped);
        }
    }))
}

fn register<M: PeerMessage + Sync>(
    inner: &Arc<Inner>,
    key: &TopicKey,
    hub: &Arc<Hub<M>>,
) -> Result<OpenHub, ServicesError> {
    let record = Record {
        name: key.0.clone(),
        kind: M::KIND.into(),
        label: Some(RETAINS_LABEL.into()),
        role: Role::Hub,
    };
    let (opened, mut keepers, keeper, receiver) = (now(), None, hub.clone(), hub.clone());
    let registration = Registration::enter(inner, record, Arc::new(|| true), None, |node, number| {
        keepers = Some(node.serve_in_place(number, move |notice| keeper.keep(notice))?);
        let receive = move |publication, bytes| receiver.receive(publication, bytes);
        serve_topic(node, number, key.clone(), hub.fan_out.gate.clone(), receive).map(Some)
    })?;
    let number = registration.number();
    registration.detach();
    Ok(OpenHub { hub: hub.clone(), number, opened, _keepers: keepers })
}

/// Announces that this node retains messages, so that new hubs wait for its replays.
pub(super) fn mark_as_retaining(inner: &Arc<Inner>) {
    let is_marked = &NodeTopics::of(inner).is_marked;
    if !is_marked.swap(true, Relaxed) {
        let record = Record { name: RETAINS.into(), kind: RETAINS.into(), label: None, role: Role::Hub };
        let mark = Registration::enter(inner, record, Arc::new(|| true), None, |_, _| Ok(None));
        is_marked.store(mark.map(Registration::detach).is_ok(), Relaxed);
    }
}
