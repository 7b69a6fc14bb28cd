//! The busiest topics of all members, and the members that miss messages.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_services::TopicStats;
use actix_memberlist_services::internal::running_services;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::handle::ClusterData;
use super::survey::{Status, Survey, own_name, survey};

/// The number of topics that each member lists by name. Applications open a topic for each user or room.
const MAX_TOPICS: usize = 50;

/// The status of a topic, or of all unlisted topics with one message type.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TopicStatus {
    /// The name of the topic. `None` stands for the topics that are less busy, or have no subscribers any more.
    pub name: Option<String>,
    /// The `KIND` of the messages.
    pub kind: String,
    /// The number of subscribers on all members.
    pub subscribers: u64,
    /// The number of messages in one second of the survey, on the member that received most.
    pub per_second: u64,
    /// The number of messages so far, on the member that received most.
    pub received: u64,
    /// The number of missed messages, for each member that has missed any.
    pub missed: BTreeMap<String, u64>,
}

impl TopicStatus {
    fn rank(&self) -> impl Ord + use<> {
        (
            self.name.is_none(),
            self.missed.is_empty(),
            Reverse((self.per_second, self.received, self.subscribers)),
        )
    }

    fn add_counts(&mut self, other: &Self) {
        self.subscribers = self.subscribers.saturating_add(other.subscribers);
        self.per_second = self.per_second.saturating_add(other.per_second);
        self.received = self.received.saturating_add(other.received);
    }
}

fn missed_on(node: &str, count: u64) -> BTreeMap<String, u64> {
    (count > 0).then(|| (node.to_owned(), count)).into_iter().collect()
}

/// Returns the open topics of one node, from two samples that are a second apart.
fn open_topics(node: &str, before: &[TopicStats], after: &[TopicStats]) -> Vec<TopicStatus> {
    let status = |topic: &TopicStats| {
        let earlier =
            before.binary_search_by(|other| (&other.name, other.kind).cmp(&(&topic.name, topic.kind)));
        TopicStatus {
            name: Some(topic.name.to_string()),
            kind: topic.kind.to_owned(),
            subscribers: topic.subscribers as u64,
            per_second: topic.received.saturating_sub(earlier.map_or(0, |index| before[index].received)),
            received: topic.received,
            missed: missed_on(node, topic.missed),
        }
    };
    after.iter().map(status).collect()
}

impl Status for TopicStatus {
    const SUBJECT: &str = "topics";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        let Some(services) = running_services(node) else { return Vec::new() };
        let (own, before) = (own_name(node), services.topics());
        sleep(Duration::from_secs(1)).await;
        // The totals are read first, so that a message that is missed in between is not attributed to other topics.
        let totals = node.metrics().topics;
        let mut listed = open_topics(&own, &before, &services.topics());
        listed.sort_by_key(Self::rank);
        let unlisted = listed.split_off(listed.len().min(MAX_TOPICS));
        for (kind, total) in totals {
            let is_of_kind = |topic: &&Self| topic.kind == *kind;
            let explained: u64 =
                listed.iter().filter(is_of_kind).flat_map(|topic| topic.missed.values()).sum();
            let missed = missed_on(&own, (total.lost + total.skipped).saturating_sub(explained));
            let mut others = Self { kind: kind.to_string(), missed, ..Self::default() };
            unlisted.iter().filter(is_of_kind).for_each(|topic| others.add_counts(topic));
            listed.extend((others.subscribers > 0 || !others.missed.is_empty()).then_some(others));
        }
        listed
    }

    fn key(&self) -> String {
        format!("{:?} {}", self.name, self.kind)
    }

    fn merge(&mut self, other: Self) {
        self.subscribers = self.subscribers.saturating_add(other.subscribers);
        self.per_second = self.per_second.max(other.per_second);
        self.received = self.received.max(other.received);
        self.missed.extend(other.missed);
    }
}

impl ClusterData {
    /// Returns the topics that have subscribers. Those with missed messages come first, and then the busiest.
    ///
    /// This takes a second, in which each member measures the rates. Each member lists up to 50 topics by name.
    pub async fn topics(&self) -> Survey<TopicStatus> {
        let mut topics = survey(&self.node).await;
        topics.items.sort_by_key(TopicStatus::rank);
        topics
    }
}
