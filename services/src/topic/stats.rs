//! Statistics for individual topics. They are not exported as metrics, because a node may have too many topics.

use std::sync::Arc;

use super::fan_out::Counts;
use super::node_topics::NodeTopics;
use crate::services::Services;

/// Statistics for one topic on this node. The counters start when the topic gets its first local subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicStats {
    /// The name of the topic.
    pub name: Arc<str>,
    /// The `KIND` of the topic's messages.
    pub kind: &'static str,
    /// The number of subscribers on this node.
    pub subscribers: usize,
    /// The number of messages that have reached this node.
    pub received: u64,
    /// The number of messages that did not reach this node, plus those that each slow subscriber has missed.
    pub missed: u64,
}

impl Services {
    /// Returns statistics for the topics that have subscribers on this node, ordered by name and `KIND`.
    pub fn topics(&self) -> Vec<TopicStats> {
        let hubs = NodeTopics::of(&self.registry).hubs();
        let open_hubs: Vec<_> =
            hubs.open.iter().map(|(key, open)| (key.topic.clone(), open.hub.clone())).collect();
        drop(hubs);

        let stats = open_hubs.into_iter().map(|((name, kind), hub)| {
            let Counts { subscribers, received, missed } = hub.counts();
            TopicStats { name, kind, subscribers, received, missed }
        });
        stats.collect()
    }
}
