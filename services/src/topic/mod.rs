//! Publish/subscribe topics. A message is sent once to each node with subscribers, where the topic's *hub* receives it
//! for all subscribers on that node.
//!
//! ```text
//!  publish ──► one message per node ══ links ══► Hub ──► local subscribers
//! ```
//!
//! A publisher learns of a hub only shortly after the hub opens. The publisher therefore buffers its recent
//! messages. It asks how long a new hub has been open, and replays the messages from that period. Newer
//! messages are sent after the replay.
//!
//! A publisher numbers the messages of each topic, so that a hub can detect gaps. It also sends a *notice* with the
//! first and last sequence numbers when a hub is new, and after a link has dropped messages. This reveals losses at
//! either end of the sequence.

use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

use actix::Recipient;
use actix_memberlist::internal::lock;
use actix_memberlist::internal::{encode_in, topic_counters};
use actix_memberlist::{PeerMessage, SendError};

use crate::registry::entry::{Entry, Record, Role, check_name};
use crate::registry::error::ServicesError;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;
use crate::services::Services;

mod backlog;
mod behind;
mod common;
mod departures;
mod destination;
mod fan_out;
mod group;
mod handoff;
mod hub;
mod kept;
mod merge;
mod node_topics;
mod pacing;
mod publication;
mod publisher;
mod publishers;
mod reach;
mod recent;
#[cfg(test)]
pub(crate) mod released;
mod sequence;
mod stats;
mod subscriber;
mod upkeep;

use self::behind::sync_hubs;
pub(crate) use self::handoff::Inheritance;
pub(crate) use self::node_topics::NodeTopics;
pub use self::publication::MAX_PUBLISHED;
use self::publisher::Publisher;
pub use self::reach::{Missed, Published, Reach};
pub use self::stats::TopicStats;
pub use self::subscriber::{TopicEvent, TopicMessage};
pub(crate) use self::upkeep::start;

/// The name of a topic and the KIND of its messages.
pub(crate) type TopicKey = (Arc<str>, &'static str);

/// A named publish/subscribe topic for messages of type `M`, returned by
/// [`Services::topic`](crate::Services::topic).
#[doc(alias = "pubsub")]
pub struct Topic<M> {
    registry: Arc<Registry>,
    name: Arc<str>,
    /// This node's publisher for the topic, created by the first call to `publish` or `keep_last`.
    publisher: OnceLock<Arc<Publisher>>,
    _publishes: PhantomData<fn(M)>,
}

impl<M> Clone for Topic<M> {
    fn clone(&self) -> Self {
        Self {
            registry: self.registry.clone(),
            name: self.name.clone(),
            publisher: self.publisher.clone(),
            _publishes: PhantomData,
        }
    }
}

impl<M> std::fmt::Debug for Topic<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Topic").field(&self.name).finish()
    }
}

impl Services {
    /// Returns a handle to a publish/subscribe topic, whose messages go to subscribers on all nodes.
    ///
    /// Keep the handle for as long as you publish, because it holds the sequence numbers of the messages.
    ///
    /// The name has 1 to 255 bytes, without control characters or `*`, because topics have no wildcards. With an
    /// invalid name, subscribing fails, and publishing has no effect and warns once for each message type.
    pub fn topic<M: PeerMessage + Sync>(&self, name: &str) -> Topic<M> {
        Topic {
            registry: self.registry.clone(),
            name: name.into(),
            publisher: OnceLock::new(),
            _publishes: PhantomData,
        }
    }
}

impl<M: PeerMessage + Sync> Topic<M> {
    /// Subscribes an actor to all messages that any node publishes from now on.
    ///
    /// The messages of each publishing node arrive in order and at most once. [`TopicEvent::Missed`] reports
    /// the number of messages that did not arrive.
    ///
    /// A subscriber receives nothing if it expects a different message `KIND` than the publisher sends. The
    /// publisher logs the nodes of those subscribers.
    ///
    /// A topic needs one registry entry for each subscriber, and one for each node with subscribers.
    ///
    /// Call this method on the actor's thread if you can. A topic with many subscribers passes its messages to them
    /// on the threads that subscribed them.
    ///
    /// If a publisher learns of the subscription late, it replays the messages that it published in the
    /// meantime. The replay may include a message from just before the subscription. Use
    /// [`Registration::known`] to wait until all nodes know of the subscription.
    ///
    /// For this replay, each publisher buffers the messages of the last minute. The buffer holds up to 4,096
    /// messages or 4 MiB per topic, and 64 MiB in total. Messages that were evicted from a full buffer are
    /// reported to the subscriber as missed.
    ///
    /// # Slow subscribers
    /// A slow subscriber misses the middle of a burst. Its mailbox holds up to 4,096 messages, or as few as
    /// 128 if the node has thousands of subscribers for the topic. The node keeps the latest 4,096 messages
    /// or 16 MiB for it, and reports the messages in between as `Missed`.
    ///
    /// # Errors
    /// Returns a [`ServicesError`] in these cases:
    ///
    /// - The topic's name is invalid.
    /// - The registry is full.
    /// - Another message type has the same KIND.
    /// - The actor or the node has stopped.
    pub fn subscribe(&self, to: impl Into<Recipient<TopicEvent<M>>>) -> Result<Registration, ServicesError> {
        self.subscribe_as("", to)
    }

    /// Subscribes an actor like [`subscribe`](Topic::subscribe), with a label that
    /// [`presence`](Topic::presence) reports.
    ///
    /// # Errors
    /// Returns the errors of [`subscribe`](Topic::subscribe), or [`ServicesError::Text`] if the label is
    /// longer than 255 bytes.
    pub fn subscribe_as(
        &self,
        label: &str,
        to: impl Into<Recipient<TopicEvent<M>>>,
    ) -> Result<Registration, ServicesError> {
        check_topic_name(&self.name).map_err(|reason| ServicesError::text(&self.name, reason))?;
        let recipient = to.into();
        let unsubscribe = node_topics::subscribe(&self.registry, self.key(), recipient.clone())?;

        let label = if label.is_empty() { None } else { Some(label.into()) };
        let record = Record { name: self.name.clone(), kind: M::KIND.into(), label, role: Role::Subscriber };
        let is_connected = Arc::new(move || recipient.connected());
        // The subscriber gets its messages from the hub, so its own entry needs no handler.
        Registration::register_shared(&self.registry, record, is_connected, Some(unsubscribe), |_, _| {
            Ok(None)
        })
    }

    /// Returns the subscribers on all nodes. Use [`Entry::is_unreachable`] to find the subscribers that are
    /// currently unreachable.
    pub fn presence(&self) -> Vec<Arc<Entry>> {
        let state = self.registry.read();
        let entries = state.table.all_of_name(&self.name);
        entries.filter(|entry| entry.is_subscriber() && entry.kind() == M::KIND).cloned().collect()
    }

    /// Retains the last `count` messages that this node publishes to the topic, and replays them to later
    /// subscribers on any node.
    ///
    /// A new subscriber first receives the retained messages, marked by
    /// [`TopicMessage::is_kept`](crate::TopicMessage::is_kept), and then the subsequent messages without a
    /// gap. If several nodes retain messages, the subscriber receives those of each node, merged into the order of
    /// their publication.
    ///
    /// The setting applies to everything that this node publishes to the topic, until the node stops. At most
    /// 4,096 messages or 4 MiB are retained per topic. When the node's total budget runs low, it evicts the
    /// messages of the topics that have been idle longest. A subscriber receives [`TopicEvent::Missed`] for
    /// evicted messages.
    ///
    /// A node that leaves hands its retained messages to a peer, so they survive a deploy. They are dropped once
    /// later publishers have handed off `count` newer messages. A node takes over at most 32 MiB. A crash
    /// loses the messages that the node has retained or taken over, and so does a stop of all nodes.
    ///
    /// The total budget is 64 MiB. A wrong clock disturbs the merged order by at most one round trip. A new
    /// subscriber waits up to two seconds for a slow publisher, and receives its messages later otherwise.
    #[must_use]
    #[doc(alias = "retain", alias = "replay")]
    pub fn keep_last(self, count: usize) -> Self {
        if count > 0 {
            node_topics::mark_as_retaining(&self.registry);
        }

        let publisher = self.publisher();
        let must_notify_hubs = publisher.keep_last(count);
        if must_notify_hubs && let Some(node) = self.registry.node.upgrade() {
            sync_hubs(publisher, &node);
        }
        self
    }

    fn publisher(&self) -> &Arc<Publisher> {
        self.publisher.get_or_init(|| {
            self.warn_if_name_is_invalid();

            let node = self.registry.node.upgrade();
            let counters = || match &node {
                Some(node) => topic_counters(node, M::KIND),
                None => Arc::default(),
            };
            NodeTopics::of(&self.registry).publishers().open::<M>(self.key(), counters)
        })
    }

    /// Warns only once for each type, because names can come from outside input.
    fn warn_if_name_is_invalid(&self) {
        let Err(reason) = check_topic_name(&self.name) else { return };
        let is_first = lock(&NodeTopics::of(&self.registry).misnamed_kinds).insert(M::KIND);
        if is_first {
            let error = ServicesError::text(&self.name, reason);
            tracing::warn!(kind = M::KIND, %error, "this topic cannot have subscribers, so its messages are lost");
        }
    }

    /// Publishes a message to the subscribers on all nodes, including this node.
    ///
    /// This is the usual way to notify all nodes. To collect responses, use
    /// [`Cluster::ask_all`](actix_memberlist::Cluster::ask_all).
    ///
    /// The message is sent immediately. The returned future reports which nodes received it, and dropping the
    /// future does not cancel delivery. This method never waits: if the queue to a node is full, that node
    /// misses the message and its subscribers receive [`TopicEvent::Missed`].
    ///
    /// Await the future, or limit the number of pending futures, to avoid such losses. The future takes longer
    /// while a node is still passing earlier messages to its subscribers.
    ///
    /// # Backpressure
    /// While an eighth of a node's subscribers are more than 1,024 messages behind, that node pauses the
    /// topic's publishers, and `publish` takes longer to complete. Other topics are not affected. A publisher
    /// may keep a few thousand messages in flight.
    ///
    /// A node does not wait for fewer than an eighth of its subscribers. It does not wait for subscribers
    /// that handle fewer than 5,000 messages a second in total either. If a burst begins before the node has
    /// seen their speed, they pause the publishers once, for up to 0.2 s.
    ///
    /// # Errors
    /// Nothing is sent if one of these errors is returned:
    ///
    /// - [`SendError::Encode`] if the message cannot be serialized.
    /// - [`SendError::TooLarge`] if the message exceeds 20 MiB.
    /// - [`SendError::Stopped`] if the node has stopped, and its last `Cluster` handle has been dropped. While a
    ///   handle remains, the report lists each known node with subscribers as missed.
    pub fn publish(&self, msg: &M) -> Result<Published, SendError> {
        encode_in(msg, |message| {
            if message.len() > MAX_PUBLISHED {
                return Err(SendError::TooLarge { len: message.len(), max: MAX_PUBLISHED });
            }
            let publisher = self.publisher();
            let node = self.registry.node.upgrade().ok_or(SendError::Stopped)?;
            publisher.publish(&node, message)
        })?
    }

    fn key(&self) -> TopicKey {
        (self.name.clone(), M::KIND)
    }
}

fn check_topic_name(name: &str) -> Result<(), &'static str> {
    if name.contains('*') {
        return Err("topics have no wildcards, so subscribe to each topic by its full name");
    }
    check_name(name)
}
