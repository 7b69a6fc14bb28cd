//! The local publishers, and an index of all nodes' hubs that shows where the subscribers are.
//!
//! A topic is identified by its name and by the KIND of its messages, which names their type.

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
use super::publisher::{Discovery, Publisher};
use super::recent::MAX_TOTAL_BYTES;
use crate::registry::entry::{Ended, Entry};
use crate::registry::replica::{EntryTable, Event};

/// Cleanup work is measured in visits to a topic. Dropping this many messages takes about as long as one visit.
const MESSAGES_PER_VISIT: usize = 32;

/// The name and KIND of a topic, as stored in a registry entry.
type EntryTopicKey = (Arc<str>, Arc<str>);

/// The publishers of a node, by topic.
#[derive(Default)]
pub(super) struct Publishers {
    by_topic: BTreeMap<TopicKey, Arc<Publisher>>,
    /// The number of publishers created so far on this node. Each new publisher uses the incremented count as
    /// its epoch.
    last_epoch: u64,
    /// The hubs of all nodes by topic, including topics to which this node has not published.
    hubs: BTreeMap<EntryTopicKey, Vec<Arc<Entry>>>,
    /// The number of entries in `hubs` that belong to topics. The library registers some other entries with the role
    /// of a hub too.
    topic_hub_count: usize,
    pub(super) common: Arc<Common<Publisher>>,
    /// The publishers that need a call to `sync_hubs`, because a hub of their topic has opened or reappeared.
    pub(super) needing_sync: Vec<Arc<Publisher>>,
}

impl Publishers {
    /// Returns the local publisher for a topic, creating it if necessary.
    pub(super) fn open<M: PeerMessage>(
        &mut self,
        key: TopicKey,
        counters: impl FnOnce() -> Arc<TopicCounters>,
    ) -> Arc<Publisher> {
        if let Some(publisher) = self.by_topic.get(&key) {
            return publisher.clone();
        }

        self.last_epoch += 1;
        let other_kinds = self.other_kinds(&key);
        let publisher =
            Publisher::new::<M>(key.clone(), self.last_epoch, other_kinds, self.common.clone(), counters());
        let publisher = Arc::new(publisher);

        let (name, kind) = &key;
        let hubs = self.hubs.get(&(name.clone(), (*kind).into()));
        for hub in hubs.into_iter().flatten() {
            publisher.add_hub(hub, Discovery::Immediate);
        }
        // These hubs get the first message, and need a notice only after a loss.
        for destination in &mut publisher.lock().destinations {
            destination.needs_notice = false;
        }

        self.by_topic.insert(key, publisher.clone());
        publisher
    }

    pub(super) fn all(&self) -> Vec<Arc<Publisher>> {
        self.by_topic.values().cloned().collect()
    }

    pub(super) fn get(&self, name: &Arc<str>, kind: &str) -> Option<&Arc<Publisher>> {
        // A direct lookup would need a `'static` KIND.
        let (_, publisher) =
            with_name(&self.by_topic, name).find(|((_, other_kind), _)| *other_kind == kind)?;
        Some(publisher)
    }

    /// Returns whether this node has ever had a publisher, or knows of a subscriber on any node.
    pub(super) fn are_topics_used(&self) -> bool {
        let has_had_publisher = self.last_epoch > 0;
        has_had_publisher || self.topic_hub_count > 0
    }

    /// Returns the nodes whose subscribers to the topic `name` expect a message KIND other than `kind`. Each
    /// node is paired with the KIND that it expects.
    fn other_kinds(&self, (name, kind): &TopicKey) -> Vec<(NodeId, Arc<str>)> {
        let mut mismatches = Vec::new();
        let first_key: EntryTopicKey = (name.clone(), "".into());
        for ((hub_name, hub_kind), hubs) in self.hubs.range(first_key..) {
            if hub_name != name {
                break;
            }
            if **hub_kind != **kind {
                mismatches.extend(hubs.iter().map(|hub| (hub.node.clone(), hub_kind.clone())));
            }
        }
        mismatches
    }

    /// Updates the publishers after this node has rejoined as a new instance. From the peers' point of view,
    /// the new instance has published nothing yet. Peers are notified of the messages that were lost while
    /// the node was not a member.
    pub(super) fn become_instance(&mut self, local_id: &NodeId) {
        for publisher in self.by_topic.values() {
            publisher.retry_later();
            publisher.become_instance();
        }
        self.common.set_instance(local_id);
    }

    /// Handles the opening or closing of a hub.
    pub(super) fn on_hub_event(&mut self, event: &Event, local_id: &NodeId) {
        self.common.set_instance(local_id);
        self.update_hub_index(event);

        let (Event::Up(hub) | Event::Down(hub, _)) = event;
        for (key, publisher) in with_name(&self.by_topic, &hub.record.name) {
            let (_, kind) = key;
            // A hub with another KIND gets no messages, but `publish` reports it.
            if *kind != hub.kind() {
                publisher.lock().other_kinds = self.other_kinds(key);
                continue;
            }

            match event {
                Event::Up(_) => {
                    // A remote hub has been open for some time when its registry entry arrives.
                    let discovery =
                        if hub.node == *local_id { Discovery::Immediate } else { Discovery::Delayed };
                    publisher.add_hub(hub, discovery);
                    self.needing_sync.push(publisher.clone());
                }
                Event::Down(_, Ended::NodeDead) => publisher.suspend_hub(hub),
                Event::Down(..) => publisher.remove_hub(hub),
            }
        }
    }

    /// Adds the event's entry to `hubs` or removes it, and keeps `topic_hub_count` in step.
    fn update_hub_index(&mut self, event: &Event) {
        let (Event::Up(entry) | Event::Down(entry, _)) = event;
        let is_up = matches!(event, Event::Up(_));

        // This label tells the hub of a topic apart from the library's other entries with the same role.
        let is_topic_hub = entry.label() == RETAINS_LABEL;
        if is_topic_hub {
            let difference = if is_up { 1 } else { -1 };
            self.topic_hub_count = self.topic_hub_count.saturating_add_signed(difference);
        }

        let key = (entry.record.name.clone(), entry.record.kind.clone());
        let hubs = self.hubs.entry(key.clone()).or_default();
        hubs.retain(|hub| hub.node != entry.node || hub.number != entry.number);
        if is_up {
            hubs.push(entry.clone());
        } else if hubs.is_empty() {
            self.hubs.remove(&key);
        }
    }

    /// Discards old messages, the state of nodes that are no longer in the registry, and unused topics. A topic is
    /// unused if it has no local handle, no subscribers and no buffered messages, and does not retain messages.
    ///
    /// Visits up to `max_visits` topics after the topic `after`, and returns the last one unless the end was reached.
    /// `on_buffered` gets each topic that still has messages, with the time of its last message.
    pub(super) fn forget_unused(
        &mut self,
        table: &EntryTable,
        after: Option<TopicKey>,
        max_visits: usize,
        mut on_buffered: impl FnMut(&TopicKey, Instant),
    ) -> Option<TopicKey> {
        let now = Instant::now();
        let start = after.map_or(Unbounded, Excluded);
        let mut visits = 0;
        let mut unused_topics = Vec::new();
        let mut last_visited = None;

        for (key, publisher) in self.by_topic.range((start, Unbounded)) {
            let mut state = publisher.lock();
            state.forget_unregistered_hubs(table);
            let affected_messages = state.forget_old_messages(now);

            if let Some(last_time) = state.recent.last_time() {
                on_buffered(key, last_time);
            }
            let needs_buffer = !state.recent.is_empty() || state.recent.retained_count() > 0;
            if !has_handle(publisher) && state.destinations.is_empty() && !needs_buffer {
                unused_topics.push(key.clone());
            }

            visits += 1 + affected_messages / MESSAGES_PER_VISIT;
            if visits >= max_visits {
                last_visited = Some(key.clone());
                break;
            }
        }

        for key in &unused_topics {
            self.by_topic.remove(key);
        }
        last_visited
    }

    /// Returns whether the buffered messages use so much memory that idle topics must give up theirs.
    pub(super) fn is_memory_short(&self) -> bool {
        self.common.buffered_bytes.load(Relaxed) > MAX_TOTAL_BYTES / 2
    }

    /// If memory is short, drops the messages of a topic, and the topic itself if it is unused. Returns the amount of
    /// work, in visits to a topic. A call that drops nothing still counts as one visit.
    pub(super) fn evict_if_memory_is_short(&mut self, key: &TopicKey) -> usize {
        let Some(publisher) = self.by_topic.get(key) else { return 1 };
        if !self.is_memory_short() {
            return 1;
        }

        let mut state = publisher.lock();
        let visits = 1 + state.recent.len() / MESSAGES_PER_VISIT;
        state.recent.clear();
        let is_used = has_handle(publisher) || !state.destinations.is_empty();
        drop(state);

        if !is_used {
            self.by_topic.remove(key);
        }
        visits
    }
}

/// Returns the publishers of the topics called `name`, one for each KIND.
fn with_name<'a>(
    by_topic: &'a BTreeMap<TopicKey, Arc<Publisher>>,
    name: &Arc<str>,
) -> impl Iterator<Item = (&'a TopicKey, &'a Arc<Publisher>)> {
    let first_key: TopicKey = (name.clone(), "");
    by_topic.range(first_key..).take_while(move |((other_name, _), _)| other_name == name)
}

/// Returns whether anything besides [`Publishers::by_topic`] refers to a publisher, such as a `Topic` handle.
fn has_handle(publisher: &Arc<Publisher>) -> bool {
    Arc::strong_count(publisher) > 1
}
