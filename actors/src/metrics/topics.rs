//! The metrics of topics and of the registry. The services crate writes them, and the node exports them.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{SortedMap, btree_map, lock};
use memberlist_protocol::membership::Name;

use super::accusers::OTHER;
use super::services::MAX_NAMES;

/// The metrics of all topics with the same message type, on one node. After the first 256 types, further types share
/// the name `other`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicMetrics {
    /// The number of topics that have subscribers on this node.
    pub topics: u64,
    /// The number of subscribers on this node.
    pub subscribers: u64,
    /// The number of received messages that have not been passed to all local subscribers yet.
    pub backlog: u64,
    /// The number of messages that this node has published.
    pub published: u64,
    /// The number of messages that this node has received for its subscribers.
    pub received: u64,
    /// The number of messages that did not reach this node.
    pub lost: u64,
    /// The number of messages that reached this node but were skipped for a slow subscriber, counted once for
    /// each such subscriber.
    pub skipped: u64,
}

impl TopicMetrics {
    /// Returns the values for export, in the order in which the metrics table lists them.
    pub(super) fn values(&self) -> [u64; 7] {
        let Self { topics, subscribers, backlog, published, received, lost, skipped } = *self;
        [topics, subscribers, backlog, published, received, lost, skipped]
    }
}

/// The counters behind [`TopicMetrics`].
#[derive(Debug, Default)]
#[expect(missing_docs, reason = "`TopicMetrics` documents the fields")]
pub struct TopicCounters {
    pub topics: AtomicU64,
    pub subscribers: AtomicU64,
    pub backlog: AtomicU64,
    pub published: AtomicU64,
    pub received: AtomicU64,
    pub lost: AtomicU64,
    pub skipped: AtomicU64,
}

impl TopicCounters {
    fn read(&self) -> TopicMetrics {
        TopicMetrics {
            topics: self.topics.load(Relaxed),
            subscribers: self.subscribers.load(Relaxed),
            backlog: self.backlog.load(Relaxed),
            published: self.published.load(Relaxed),
            received: self.received.load(Relaxed),
            lost: self.lost.load(Relaxed),
            skipped: self.skipped.load(Relaxed),
        }
    }
}

/// The counters of topics, by the KIND of their messages. A label for each topic would have no bound, because
/// applications open a topic for each user or room.
#[derive(Debug, Default)]
pub(crate) struct TopicsByKind {
    entries: Mutex<SortedMap<&'static str, Arc<TopicCounters>>>,
}

impl TopicsByKind {
    /// Returns the counters for `kind`. After the first [`MAX_NAMES`] kinds, further kinds share one entry.
    pub(crate) fn entry(&self, kind: &'static str) -> Arc<TopicCounters> {
        let mut entries = lock(&self.entries);
        let has_own_entry = entries.len() < MAX_NAMES || entries.contains_key(kind);
        let key = if has_own_entry { kind } else { OTHER };
        entries.entry(key).or_default().clone()
    }

    pub(super) fn read(&self) -> BTreeMap<Name, TopicMetrics> {
        let entries = lock(&self.entries);
        let snapshots = entries.iter().map(|(kind, counters)| (Name::from(*kind), counters.read()));
        btree_map(snapshots)
    }
}

/// The size of a node's copy of the registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegistryMetrics {
    /// The number of entries of all members.
    pub entries: u64,
    /// The size of those entries, in bytes.
    pub bytes: u64,
    /// The size from which this node refuses subscriptions and registrations, in bytes.
    pub budget: u64,
    /// The number of subscriptions and registrations that this node has refused because the registry was full.
    pub refused: u64,
}
