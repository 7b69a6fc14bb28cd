//! The busiest publish/subscribe topics of all members, and the members that miss messages.
//!
//! Each member lists a limited number of topics by name. It sums up the remaining topics in one nameless status for
//! each kind of message.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_services::TopicStats;
use actix_memberlist_services::internal::running_services;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::handle::ClusterData;
use super::survey::{Status, Survey, local_name, survey};

/// The number of topics that each member lists by name. Applications open a topic for each user or room.
const MAX_TOPICS: usize = 50;

/// The time between two samples of the counters. Their difference is therefore a rate per second.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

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
    /// Orders named topics first. Among those, topics with missed messages come first, and then the busiest.
    fn sort_key(&self) -> impl Ord + use<> {
        let is_summary = self.name.is_none();
        let is_healthy = self.missed.is_empty();
        let busiest_first = Reverse((self.per_second, self.received, self.subscribers));
        // `false` sorts before `true`.
        (is_summary, is_healthy, busiest_first)
    }

    /// Adds the counts of another topic on the same member.
    fn add_counts(&mut self, other: &Self) {
        self.subscribers = self.subscribers.saturating_add(other.subscribers);
        self.per_second = self.per_second.saturating_add(other.per_second);
        self.received = self.received.saturating_add(other.received);
    }
}

/// Returns the value of [`TopicStatus::missed`] for a single node.
fn missed_on(node: &str, count: u64) -> BTreeMap<String, u64> {
    if count > 0 { BTreeMap::from([(node.to_owned(), count)]) } else { BTreeMap::new() }
}

/// Returns the open topics of one node, from two samples that are a second apart.
fn open_topics(node: &str, first_sample: &[TopicStats], second_sample: &[TopicStats]) -> Vec<TopicStatus> {
    let status = |topic: &TopicStats| TopicStatus {
        name: Some(topic.name.to_string()),
        kind: topic.kind.to_owned(),
        subscribers: topic.subscribers as u64,
        per_second: topic.received.saturating_sub(received_in(first_sample, topic)),
        received: topic.received,
        missed: missed_on(node, topic.missed),
    };
    second_sample.iter().map(status).collect()
}

/// Returns the number of messages that `topic` had received in a sample, which is ordered by name and kind.
fn received_in(sample: &[TopicStats], topic: &TopicStats) -> u64 {
    match sample.binary_search_by_key(&(&topic.name, topic.kind), |other| (&other.name, other.kind)) {
        Ok(index) => sample[index].received,
        Err(_) => 0,
    }
}

/// Returns the number of missed messages that the topics of one kind account for.
fn count_missed(topics: &[TopicStatus], kind: &str) -> u64 {
    topics.iter().filter(|topic| topic.kind == kind).flat_map(|topic| topic.missed.values()).sum()
}

/// Sums up the counts of the topics of one kind in a nameless status, without missed messages.
fn summarize(topics: &[TopicStatus], kind: &str) -> TopicStatus {
    let mut summary = TopicStatus { kind: kind.to_owned(), ..TopicStatus::default() };
    for topic in topics.iter().filter(|topic| topic.kind == kind) {
        summary.add_counts(topic);
    }
    summary
}

impl Status for TopicStatus {
    const SUBJECT: &str = "topics";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        let Some(services) = running_services(node) else { return Vec::new() };
        let local_name = local_name(node);

        let first_sample = services.topics();
        sleep(SAMPLE_INTERVAL).await;
        // The totals are read first, so that a message that is missed in between is not attributed to other topics.
        let totals_by_kind = node.metrics().topics;
        let second_sample = services.topics();

        let mut listed = open_topics(&local_name, &first_sample, &second_sample);
        listed.sort_by_key(Self::sort_key);
        let unlisted = listed.split_off(listed.len().min(MAX_TOPICS));

        for (kind, totals) in totals_by_kind {
            // The summary gets all missed messages that no listed topic accounts for.
            let total_missed = totals.lost + totals.skipped;
            let unlisted_missed = total_missed.saturating_sub(count_missed(&listed, &kind));
            let mut summary = summarize(&unlisted, &kind);
            summary.missed = missed_on(&local_name, unlisted_missed);
            if summary.subscribers > 0 || unlisted_missed > 0 {
                listed.push(summary);
            }
        }
        listed
    }

    fn key(&self) -> String {
        format!("{:?} {}", self.name, self.kind)
    }

    /// Takes the maximum of the message counts, because several members receive the same messages.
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
        topics.items.sort_by_key(TopicStatus::sort_key);
        topics
    }
}
