//! The open hubs of a node.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use actix_memberlist::Subscription;

use super::TopicKey;

/// The hubs of a node, by topic.
#[derive(Default)]
pub(crate) struct Hubs {
    pub(super) open: BTreeMap<TopicKey, OpenHub>,
    /// The total size of the messages that the hubs retain for new subscribers, in bytes.
    pub(super) kept: Arc<AtomicUsize>,
}

/// The hub of a topic that has local subscribers.
pub(crate) struct OpenHub {
    pub(super) subscribers: Arc<dyn Any + Send + Sync>,
    /// The registration number of the hub's registry entry.
    pub(super) number: u64,
    pub(super) _keepers: Option<Subscription>,
}
