//! The hubs and publishers of one node.
//!
//! A hub opens with the first subscriber, and closes with the last. Each hub has a registry entry, through which the
//! publishers on all nodes find it.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use actix::Recipient;
use actix_memberlist::internal::{LogLimiter, lock, now, serve_in_place, serve_topic, topic_counters};
use actix_memberlist::{Cluster, NodeId, PeerMessage, Stopped, Subscription, WeakCluster};
use tokio::sync::Notify;

use super::TopicKey;
use super::behind::sync_hubs;
use super::departures::Departures;
use super::fan_out::FanOut;
use super::handoff::HEIR_MARK;
use super::hub::{AnyHub, Hub};
use super::kept::RETAINS_LABEL;
use super::publishers::Publishers;
use super::subscriber::{Subscriber, TopicEvent};
use crate::registry::entry::{Ended, RETAINS, Record, Role};
use crate::registry::error::ServicesError;
use crate::registry::extension::Extension;
use crate::registry::registration::Registration;
use crate::registry::replica::{Event, Transition};
use crate::registry::shared::Registry;

/// The minimum time between two warnings about slow subscribers.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// If one registry change affects more publishers than this, the upkeep task sends their notices in slices.
const MAX_SYNCED_AT_ONCE: usize = 64;

/// Lock order: `hubs`, then a hub, then the registry's state, then `publishers`.
#[derive(Default)]
pub(crate) struct NodeTopics {
    hubs: Mutex<Hubs>,
    publishers: Mutex<Publishers>,
    pub(super) departures: Mutex<Departures>,
    /// The hubs to which a link has lost messages, by their node and registration number.
    pub(super) losses: Mutex<BTreeSet<(NodeId, u64)>>,
    /// Whether the upkeep task must free old messages and unused topics.
    pub(super) needs_sweep: AtomicBool,
    /// Whether this node has learned of an heir, which its new hubs have not asked yet.
    pub(super) has_new_heir: AtomicBool,
    /// Wakes the task in [`upkeep`](super::upkeep).
    pub(super) has_work: Notify,
    /// Whether this node has the registry entry [`RETAINS`].
    is_marked_as_retaining: AtomicBool,
    /// The `KIND`s for which a topic with an invalid name has already been logged.
    pub(super) misnamed_kinds: Mutex<BTreeSet<&'static str>>,
}

/// Identifies a hub. Two Rust types with the same `KIND` and fields share a topic, but each needs its own hub.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HubKey {
    pub(super) topic: TopicKey,
    message_type: TypeId,
}

impl HubKey {
    fn of<M: PeerMessage>(topic: &TopicKey) -> Self {
        Self { topic: topic.clone(), message_type: TypeId::of::<M>() }
    }
}

/// The hubs of a node.
pub(super) struct Hubs {
    pub(super) open: BTreeMap<HubKey, OpenHub>,
    /// The total size of the messages that the hubs retain for new subscribers, in bytes.
    kept_bytes: Arc<AtomicUsize>,
    warnings: Arc<LogLimiter>,
}

impl Default for Hubs {
    fn default() -> Self {
        Self {
            open: BTreeMap::new(),
            kept_bytes: Arc::default(),
            warnings: Arc::new(LogLimiter::new(1, WARNING_INTERVAL)),
        }
    }
}

/// The hub of a topic that has local subscribers.
pub(super) struct OpenHub {
    pub(super) hub: Arc<dyn AnyHub>,
    /// The registration number of the hub's registry entry.
    pub(super) number: u64,
    pub(super) opened_at: Instant,
    /// Receives the publishers' notices that they retain messages.
    _retention_handler: Option<Subscription>,
}

impl NodeTopics {
    pub(super) fn of(registry: &Registry) -> &Self {
        registry.extensions.get()
    }

    pub(super) fn hubs(&self) -> MutexGuard<'_, Hubs> {
        lock(&self.hubs)
    }

    pub(super) fn publishers(&self) -> MutexGuard<'_, Publishers> {
        lock(&self.publishers)
    }
}

impl Extension for NodeTopics {
    fn on_hub_event(&self, event: &Event, local_id: &NodeId) {
        self.publishers().on_hub_event(event, local_id);
        if matches!(event, Event::Up(entry) if &*entry.record.name == HEIR_MARK) {
            self.has_new_heir.store(true, Relaxed);
            self.has_work.notify_one();
        }
    }

    fn on_member(&self, transition: &Transition) {
        lock(&self.departures).on_member(transition, now());
    }

    fn on_new_instance(&self, local_id: &NodeId) {
        self.publishers().become_instance(local_id);
    }

    fn forget_unused(&self) {
        self.needs_sweep.store(true, Relaxed);
    }

    /// Sends notices and replays to the hubs that the registry change has added.
    fn after_change(&self, node: &WeakCluster) {
        let publishers = std::mem::take(&mut self.publishers().needing_sync);
        if publishers.is_empty() {
            return;
        }

        if publishers.len() > MAX_SYNCED_AT_ONCE {
            for publisher in &publishers {
                publisher.retry_later();
            }
            self.has_work.notify_one();
        } else if let Some(node) = node.upgrade() {
            for publisher in &publishers {
                sync_hubs(publisher, &node);
            }
        }
    }

    /// Wakes the upkeep task if any of its work is waiting.
    fn on_tick(&self, _: &Cluster) {
        let has_retries = self.publishers().common.retry_count() > 0;
        let has_possible_losses = lock(&self.departures).has_possible_losses();
        if has_retries
            || has_possible_losses
            || self.needs_sweep.load(Relaxed)
            || !lock(&self.losses).is_empty()
        {
            self.has_work.notify_one();
        }
    }
}

/// Adds a subscriber to the local hub, opening the hub if necessary. Returns a function that removes the subscriber.
pub(super) fn subscribe<M: PeerMessage + Sync>(
    registry: &Arc<Registry>,
    key: TopicKey,
    recipient: Recipient<TopicEvent<M>>,
) -> Result<Box<dyn FnOnce() + Send + Sync>, ServicesError> {
    registry.check_type::<M>()?;

    let mut hubs = NodeTopics::of(registry).hubs();
    let open_hub = hubs.get::<M>(&key);
    let is_new = open_hub.is_none();
    let hub = match open_hub {
        Some(hub) => hub,
        None => hubs.create(registry, &key)?,
    };

    // Add the subscriber first, because a message may arrive as soon as the hub is registered.
    let subscriber = hub.add_subscriber(recipient);
    if is_new {
        hub.clone().fetch_inherited(registry);
        let registered = register_hub(registry, &key, &hub)?;
        hubs.open.insert(HubKey::of::<M>(&key), registered);
    }

    let registry = Arc::downgrade(registry);
    Ok(Box::new(move || unsubscribe(&subscriber, &registry, &hub, &key)))
}

/// Removes a subscriber from its hub, and closes the hub if that was the last subscriber.
fn unsubscribe<M: PeerMessage + Sync>(
    subscriber: &Subscriber<M>,
    registry: &Weak<Registry>,
    hub: &Hub<M>,
    key: &TopicKey,
) {
    // Dropping an actor's address may run application code, so the address outlives the lock.
    let _address = subscriber.cancel();
    let Some(registry) = registry.upgrade() else { return };

    let mut hubs = NodeTopics::of(&registry).hubs();
    let was_last = hub.fan_out.remove(subscriber);
    let closed_hub = if was_last { hubs.open.remove(&HubKey::of::<M>(key)) } else { None };
    drop(hubs);

    if let Some(closed_hub) = closed_hub {
        registry.end(closed_hub.number, Ended::Stopped);
    }
}

impl Hubs {
    /// Returns the open hub of a topic for the message type `M`.
    fn get<M: PeerMessage + Sync>(&self, key: &TopicKey) -> Option<Arc<Hub<M>>> {
        let hub: Arc<dyn Any + Send + Sync> = self.open.get(&HubKey::of::<M>(key))?.hub.clone();
        hub.downcast().ok()
    }

    /// Creates a hub, which is not open until it is [registered](register_hub).
    fn create<M: PeerMessage + Sync>(
        &self,
        registry: &Arc<Registry>,
        key: &TopicKey,
    ) -> Result<Arc<Hub<M>>, Stopped> {
        let (name, _) = key;
        let counters = topic_counters(&registry.node.upgrade().ok_or(Stopped)?, M::KIND);
        let fan_out = FanOut::new(registry.node.clone(), name.clone(), counters, self.warnings.clone());
        Ok(Arc::new(Hub::new(registry, key.clone(), fan_out, self.kept_bytes.clone())))
    }
}

/// Installs the message handlers of a hub, and adds its entry to the registry.
fn register_hub<M: PeerMessage + Sync>(
    registry: &Arc<Registry>,
    key: &TopicKey,
    hub: &Arc<Hub<M>>,
) -> Result<OpenHub, ServicesError> {
    let (name, _) = key;
    let record = Record {
        name: name.clone(),
        kind: M::KIND.into(),
        label: Some(RETAINS_LABEL.into()),
        role: Role::Hub,
    };
    let opened_at = now();

    // The registration owns only the handler for publications, so `OpenHub` owns the second handler.
    let mut retention_handler = None;
    let install_handlers = |node: &Cluster, number| {
        let receiver = hub.clone();
        let on_notice = move |notice| receiver.on_retention_notice(notice);
        retention_handler = Some(serve_in_place(node, number, on_notice)?);

        let receiver = hub.clone();
        let on_publication = move |publication, bytes| receiver.receive(publication, bytes);
        serve_topic(node, number, key.clone(), hub.fan_out.gate.clone(), on_publication).map(Some)
    };

    // A hub has no actor that could stop. `unsubscribe` ends its registration.
    let is_connected = Arc::new(|| true);
    let registration = Registration::register_shared(registry, record, is_connected, None, install_handlers)?;

    let number = registration.number();
    registration.detach();
    Ok(OpenHub { hub: hub.clone(), number, opened_at, _retention_handler: retention_handler })
}

/// Announces that this node retains messages, so that new hubs wait for its replays.
pub(super) fn mark_as_retaining(registry: &Arc<Registry>) {
    let is_marked = &NodeTopics::of(registry).is_marked_as_retaining;
    let was_marked = is_marked.swap(true, Relaxed);
    if was_marked {
        return;
    }

    // After an error, the next call tries again.
    is_marked.store(register_mark(registry, RETAINS).is_ok(), Relaxed);
}

/// Adds a registry entry that has no actor that could stop, and receives no messages.
pub(super) fn register_mark(registry: &Arc<Registry>, name: &str) -> Result<(), ServicesError> {
    let record = Record { name: name.into(), kind: RETAINS.into(), label: None, role: Role::Hub };
    Registration::register_shared(registry, record, Arc::new(|| true), None, |_, _| Ok(None))?.detach();
    Ok(())
}
