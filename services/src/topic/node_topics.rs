//! The hubs and publishers of one node.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard};

use actix_memberlist::internal::lock;
use actix_memberlist::{Cluster, NodeId, Subscription, WeakCluster};

use super::TopicKey;
use super::behind::sync_hubs;
use super::publishers::Publishers;
use crate::registry::extension::Extension;
use crate::registry::inner::Inner;
use crate::registry::replica::{Event, Registry};

/// Lock order: `hubs`, then the registry's state, then `publishers`.
#[derive(Default)]
pub(crate) struct NodeTopics {
    hubs: Mutex<Hubs>,
    publishers: Mutex<Publishers>,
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

    fn on_new_instance(&self) {
        self.publishers().become_instance();
    }

    fn forget_unused(&self, registry: &Registry) {
        self.publishers().forget_unused(registry);
    }

    fn after_change(&self, node: &WeakCluster) {
        let due = std::mem::take(&mut self.publishers().due);
        if !due.is_empty()
            && let Some(node) = node.upgrade()
        {
            due.iter().for_each(|publisher| sync_hubs(publisher, &node));
        }
    }

    fn on_tick(&self, node: &Cluster) {
        self.publishers().sync_hubs(node);
    }

    fn on_dropped_messages(&self, peer: Option<&NodeId>) {
        self.publishers().schedule_notices(|node| peer.is_none_or(|peer| node == peer));
    }
}

/// The hubs of a node, by topic.
#[derive(Default)]
pub(super) struct Hubs {
    pub(super) open: BTreeMap<TopicKey, OpenHub>,
    /// The total size of the messages that the hubs retain for new subscribers, in bytes.
    pub(super) kept: Arc<AtomicUsize>,
}

/// The hub of a topic that has local subscribers.
pub(super) struct OpenHub {
    pub(super) subscribers: Arc<dyn Any + Send + Sync>,
    /// The registration number of the hub's registry entry.
    pub(super) number: u64,
    pub(super) _keepers: Option<Subscription>,
}
