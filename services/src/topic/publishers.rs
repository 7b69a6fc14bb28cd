//! The local publishers, and an index of all nodes' hubs that shows where the subscribers are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use actix_memberlist::internal::LogLimiter;
use actix_memberlist::{Cluster, NodeId, PeerMessage};
use tokio::time::Instant;

use super::TopicKey;
use super::behind::sync_hubs;
use super::publisher::Publisher;
use super::recent::{MAX_TOTAL_BYTES, Recent};
use crate::registry::entry::Entry;
use crate::registry::replica::{Event, Registry};

/// The name and KIND of a topic, as stored in a registry entry.
type EntryTopicKey = (Arc<str>, Arc<str>);

/// The publishers of a node, by topic.
pub(super) struct Publishers {
    all: BTreeMap<TopicKey, Arc<Publisher>>,
    /// The number of publishers created so far on this node. Each new publisher uses the incremented count as
    /// its epoch.
    epoch: u64,
    /// The hubs of all nodes by topic, including topics to which this node has not published.
    hubs: BTreeMap<EntryTopicKey, Vec<Arc<Entry>>>,
    /// The total size of the buffered messages, in bytes.
    kept: Arc<AtomicUsize>,
    /// Limits the warnings about a KIND mismatch.
    warnings: Arc<LogLimiter>,
    /// The publishers that need a call to `sync_hubs`, because a hub of their topic has opened or reappeared.
    pub(super) due: Vec<Arc<Publisher>>,
}

impl Default for Publishers {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            epoch: 0,
            hubs: BTreeMap::new(),
            kept: Arc::default(),
            warnings: Arc::new(LogLimiter::new(1, Duration::from_secs(1))),
            due: Vec::new(),
        }
    }
}

impl Publishers {
    /// Returns the local publisher for a topic, creating it if necessary.
    pub(super) fn open<M: PeerMessage>(&mut self, key: TopicKey) -> Arc<Publisher> {
        if let Some(known) = self.all.get(&key) {
            return known.clone();
        }
        self.epoch += 1;
        let (recent, other_kinds) = (Recent::new(self.kept.clone()), self.other_kinds(&key));
        let publisher =
            Publisher::new::<M>(key.clone(), self.epoch, recent, other_kinds, self.warnings.clone());
        let publisher = Arc::new(publisher);
        let hubs = self.hubs.get(&(key.0.clone(), key.1.into()));
        hubs.into_iter().flatten().for_each(|hub| {
            publisher.apply(&Event::Up(hub.clone()), false);
        });
        self.all.insert(key, publisher.clone());
        publisher
    }

    /// Returns the nodes whose subscribers to the topic `name` expect a message KIND other than `kind`. Each
    /// node is paired with the KIND that it expects.
    fn other_kinds(&self, (name, kind): &TopicKey) -> Vec<(NodeId, Arc<str>)> {
        let of_name = self
            .hubs
            .range::<EntryTopicKey, _>((name.clone(), "".into())..)
            .take_while(|((other, _), _)| other == name);
        let others = of_name.filter(|((_, other), _)| **other != **kind);
        others
            .flat_map(|((_, kind), hubs)| hubs.iter().map(move |hub| (hub.node.clone(), kind.clone())))
            .collect()
    }

    /// Updates the publishers after this node has rejoined as a new instance. From the peers' point of view,
    /// the new instance has published nothing yet. Peers are notified of the messages that were lost while
    /// the node was not a member.
    pub(super) fn become_instance(&mut self) {
        for publisher in self.all.values() {
            let mut state = publisher.lock();
            let next = state.number + 1;
            state.renamed = Some((Instant::now(), next));
            for to in &mut state.to {
                (to.first, to.needs_notice) = (to.lost.take().unwrap_or(next), true);
                (to.live, to.knows_retention) = (to.first, false);
                if let Some(behind) = &mut to.behind {
                    behind.next = Some(to.first);
                }
            }
        }
    }

    /// Handles the opening or closing of a hub. `own` is the ID of this node.
    pub(super) fn apply(&mut self, event: &Event, own: &NodeId) {
        let (Event::Up(entry) | Event::Down(entry, _)) = event;
        let key = (entry.record.name.clone(), entry.record.kind.clone());
        let hubs = self.hubs.entry(key.clone()).or_default();
        hubs.retain(|hub| hub.node != entry.node || hub.number != entry.number);
        if let Event::Up(_) = event {
            hubs.push(entry.clone());
        } else if hubs.is_empty() {
            self.hubs.remove(&key);
        }
        let of_name = self.all.range::<TopicKey, _>((entry.record.name.clone(), "")..);
        for (key, publisher) in of_name.take_while(|((name, _), _)| *name == entry.record.name) {
            if key.1 != entry.kind() {
                publisher.lock().other_kinds = self.other_kinds(key);
            } else if publisher.apply(event, entry.node != *own) {
                self.due.push(publisher.clone());
            }
        }
    }

    /// Marks hubs as needing a notice of each publisher's last sequence number. Only hubs on the nodes that
    /// `to_whom` selects are marked. Called when links have dropped messages, so that those hubs can detect
    /// the loss.
    pub(super) fn schedule_notices(&self, to_whom: impl Fn(&NodeId) -> bool) {
        for publisher in self.all.values() {
            let mut state = publisher.lock();
            let those = state.to.iter_mut().filter(|to| to_whom(&to.node));
            those.for_each(|to| (to.needs_notice, to.knows_retention) = (true, false));
        }
    }

    /// Calls [`sync_hubs`] for all publishers.
    pub(super) fn sync_hubs(&self, node: &Cluster) {
        self.all.values().for_each(|publisher| sync_hubs(publisher, node));
    }

    /// Discards the state of nodes that are no longer in the registry, and discards unused topics. A topic is
    /// unused if it has no local handle, no subscribers and no buffered messages. A topic that is configured
    /// to retain messages is not treated as unused.
    pub(super) fn forget_unused(&mut self, registry: &Registry) {
        self.all.retain(|_, publisher| {
            let mut state = publisher.lock();
            state.to.retain(|to| to.is_present || registry.get(&to.node, to.hub).is_some());
            state.recent.forget(Instant::now());
            let has_some = !state.recent.is_empty() || state.recent.kept() > 0;
            Arc::strong_count(publisher) > 1 || !state.to.is_empty() || has_some
        });
        if self.kept.load(Relaxed) > MAX_TOTAL_BYTES / 2 {
            self.evict_idle_topics();
        }
    }

    /// Frees memory by dropping the messages of the topics that have been idle longest.
    fn evict_idle_topics(&mut self) {
        let mut all: Vec<_> = self
            .all
            .iter()
            .map(|(key, publisher)| (publisher.lock().recent.last_at(), key.clone()))
            .collect();
        all.sort_unstable();
        for (_, key) in all {
            if self.kept.load(Relaxed) <= MAX_TOTAL_BYTES / 2 {
                break;
            }
            let Some(publisher) = self.all.get(&key) else { continue };
            let mut state = publisher.lock();
            state.recent.clear();
            let is_used = Arc::strong_count(publisher) > 1 || !state.to.is_empty();
            drop(state);
            if !is_used {
                self.all.remove(&key);
            }
        }
    }
}
