//! The local publishers, and an index of all nodes' hubs that shows where the subscribers are.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::TopicCounters;
use actix_memberlist::{NodeId, PeerMessage};
use tokio::time::Instant;

use super::TopicKey;
use super::common::Common;
use super::kept::RETAINS_LABEL;
use super::publisher::Publisher;
use super::recent::MAX_TOTAL_BYTES;
use crate::registry::entry::Entry;
use crate::registry::replica::{Event, Registry};

/// Dropping this many messages takes about as long as visiting a topic.
const MESSAGES_PER_VISIT: usize = 32;

/// The name and KIND of a topic, as stored in a registry entry.
type EntryTopicKey = (Arc<str>, Arc<str>);

/// The publishers of a node, by topic.
#[derive(Default)]
pub(super) struct Publishers {
    all: BTreeMap<TopicKey, Arc<Publisher>>,
    /// The number of publishers created so far on this node. Each new publisher uses the incremented count as
    /// its epoch.
    epoch: u64,
    /// The hubs of all nodes by topic, including topics to which this node has not published.
    hubs: BTreeMap<EntryTopicKey, Vec<Arc<Entry>>>,
    /// The number of entries in `hubs` that belong to topics. The remaining entries are marks of the library.
    topic_hubs: usize,
    pub(super) common: Arc<Common<Publisher>>,
    /// The publishers that need a call to `sync_hubs`, because a hub of their topic has opened or reappeared.
    pub(super) due: Vec<Arc<Publisher>>,
}

impl Publishers {
    /// Returns the local publisher for a topic, creating it if necessary.
    pub(super) fn open<M: PeerMessage>(
        &mut self,
        key: TopicKey,
        counters: impl FnOnce() -> Arc<TopicCounters>,
    ) -> Arc<Publisher> {
        if let Some(known) = self.all.get(&key) {
            return known.clone();
        }
        self.epoch += 1;
        let publisher = Publisher::new::<M>(
            key.clone(),
            self.epoch,
            self.other_kinds(&key),
            self.common.clone(),
            counters(),
        );
        let publisher = Arc::new(publisher);
        let hubs = self.hubs.get(&(key.0.clone(), key.1.into()));
        hubs.into_iter().flatten().for_each(|hub| {
            publisher.apply(&Event::Up(hub.clone()), false);
        });
        // These hubs get the first message, and need a notice only after a loss.
        publisher.lock().to.iter_mut().for_each(|to| to.needs_notice = false);
        self.all.insert(key, publisher.clone());
        publisher
    }

    pub(super) fn get(&self, name: &Arc<str>, kind: &str) -> Option<&Arc<Publisher>> {
        let of_name =
            self.all.range::<TopicKey, _>((name.clone(), "")..).take_while(|(key, _)| key.0 == *name);
        of_name.filter(|(key, _)| key.1 == kind).map(|(_, publisher)| publisher).next()
    }

    /// Returns whether this node has a publisher, or knows of a subscriber on any node.
    pub(super) fn are_topics_used(&self) -> bool {
        self.epoch > 0 || self.topic_hubs > 0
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
    pub(super) fn become_instance(&mut self, own: &NodeId) {
        for publisher in self.all.values() {
            publisher.retry_later();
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
        self.common.set_instance(own);
    }

    /// Handles the opening or closing of a hub. `own` is the ID of this node.
    pub(super) fn apply(&mut self, event: &Event, own: &NodeId) {
        self.common.set_instance(own);
        let (Event::Up(entry) | Event::Down(entry, _)) = event;
        if entry.label() == RETAINS_LABEL {
            self.topic_hubs =
                self.topic_hubs.saturating_add_signed(if let Event::Up(_) = event { 1 } else { -1 });
        }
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

    /// Discards old messages, the state of nodes that are no longer in the registry, and unused topics. A topic is
    /// unused if it has no local handle, no subscribers and no buffered messages, and does not retain messages.
    ///
    /// Visits up to `max` topics after the topic `after`, and returns the last one unless the end was reached.
    /// `on_buffered` gets each topic that still has messages, with the time of its last message.
    pub(super) fn forget_unused(
        &mut self,
        registry: &Registry,
        after: Option<TopicKey>,
        max: usize,
        mut on_buffered: impl FnMut(&TopicKey, Instant),
    ) -> Option<TopicKey> {
        let (now, mut work, mut unused, mut last) = (Instant::now(), 0, Vec::new(), None);
        for (key, publisher) in self.all.range((after.map_or(Unbounded, Excluded), Unbounded)) {
            let mut state = publisher.lock();
            state.to.retain(|to| to.is_present || registry.get(&to.node, to.hub).is_some());
            work += 1 + state.forget(now) / MESSAGES_PER_VISIT;
            state.recent.last_at().inspect(|at| on_buffered(key, *at));
            let has_some = !state.recent.is_empty() || state.recent.kept() > 0;
            if Arc::strong_count(publisher) == 1 && state.to.is_empty() && !has_some {
                unused.push(key.clone());
            }
            if work >= max {
                last = Some(key.clone());
                break;
            }
        }
        unused.iter().for_each(|key| drop(self.all.remove(key)));
        last
    }

    /// Returns whether the buffered messages use so much memory that idle topics must give up theirs.
    pub(super) fn is_crowded(&self) -> bool {
        self.common.bytes.load(Relaxed) > MAX_TOTAL_BYTES / 2
    }

    /// Drops the messages of a topic if memory is short. Returns the amount of work, in visits to a topic.
    pub(super) fn evict_if_crowded(&mut self, key: &TopicKey) -> usize {
        let Some(publisher) = self.all.get(key).filter(|_| self.is_crowded()) else { return 1 };
        let mut state = publisher.lock();
        let work = 1 + state.recent.len() / MESSAGES_PER_VISIT;
        state.recent.clear();
        let is_used = Arc::strong_count(publisher) > 1 || !state.to.is_empty();
        drop(state);
        if !is_used {
            self.all.remove(key);
        }
        work
    }
}
