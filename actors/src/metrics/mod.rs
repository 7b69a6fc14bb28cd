//! Node metrics: atomic counters, the [`Metrics`] snapshot, and the names under which metrics are exported.
//!
//! Metrics are defined in `metrics/table.rs`, and drop reasons in `metrics/reasons.rs`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use memberlist_protocol::internal::{btree_map, lock};
use memberlist_protocol::wire::message::Message;

use crate::metrics::actor_names::{
    BACKGROUND, DELEGATES, DETECTOR, LINK, NODE, QUEUE, REPLICATOR, STATE, TRANSPORT,
};

mod accusers;
pub(crate) mod actor_names;
mod histogram;
mod lanes;
mod maps;
mod reasons;
mod samples;
mod services;
mod stalls;
mod table;
pub(crate) mod topics;
#[cfg(feature = "metrics-0_25")]
pub mod v0_25;

pub use histogram::Histogram;
use lanes::LaneCounters;
pub use lanes::LaneMetrics;
pub use maps::MapMetrics;
pub(crate) use reasons::DropReason;
use reasons::Reason;
pub use samples::{Described, Kind, Sample, Value, histograms};
pub(crate) use services::StateCounts;
pub use services::{JobMetrics, KeyedMetrics, RateLimitMetrics, ScheduleMetrics};
pub(crate) use table::Counters;
pub use table::{Metrics, TABLE};
pub use topics::{RegistryMetrics, TopicMetrics};

/// The actors whose restarts are counted.
const ACTORS: [&str; 9] = [STATE, QUEUE, DETECTOR, TRANSPORT, DELEGATES, REPLICATOR, LINK, NODE, BACKGROUND];

/// The counters of a labelled metric, one per label value.
#[derive(Debug)]
struct LabelledCounters<const N: usize>([AtomicU64; N]);

impl<const N: usize> Default for LabelledCounters<N> {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; N])
    }
}

impl<const N: usize> LabelledCounters<N> {
    /// Returns the counts by label value. The `label_values` must be in the order of the counters.
    fn read(&self, label_values: impl IntoIterator<Item = &'static str>) -> BTreeMap<&'static str, u64> {
        let counts = self.iter().map(|counter| counter.load(Relaxed));
        btree_map(label_values.into_iter().zip(counts))
    }
}

impl<const N: usize> std::ops::Deref for LabelledCounters<N> {
    type Target = [AtomicU64];

    fn deref(&self) -> &[AtomicU64] {
        &self.0
    }
}

/// Increments a counter.
pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Relaxed);
}

impl Counters {
    /// Increments the drop counter for `reason`.
    pub(crate) fn count_drop(&self, reason: impl Into<Reason>) {
        increment(&self.dropped[reason.into().index]);
    }

    /// Adds `count` to the drop counter for `reason`.
    pub(crate) fn count_drops(&self, reason: impl Into<Reason>, count: usize) {
        self.dropped[reason.into().index].fetch_add(count as u64, Relaxed);
    }

    /// Returns the number of messages that this node has received or delivered over links, excluding the bulk lane.
    pub(crate) fn non_bulk_messages(&self) -> u64 {
        let [urgent, ordered, _bulk] = &self.lanes;
        urgent.delivered_and_received() + ordered.delivered_and_received()
    }

    /// Counts a message that was sent in a packet.
    pub(crate) fn sent(&self, message: &Message) {
        increment(&self.sent[message.kind()]);
    }

    /// Counts a message that was received in a packet.
    pub(crate) fn received(&self, message: &Message) {
        increment(&self.received[message.kind()]);
    }

    /// Counts the messages that a peer has accepted.
    pub(crate) fn delivered(&self, counts_by_lane: [u64; 3]) {
        for (lane, count) in self.lanes.iter().zip(counts_by_lane) {
            if count > 0 {
                lane.delivered.fetch_add(count, Relaxed);
                self.user_messages_sent.fetch_add(count, Relaxed);
            }
        }
    }

    /// Counts a broadcast that arrived in a relay message.
    pub(crate) fn received_relay(&self) {
        increment(&self.received[Message::USER]);
    }

    /// Counts a restart of `actor`, if it is one of the [`ACTORS`].
    pub(crate) fn restarted(&self, actor: &str) {
        if let Some(index) = ACTORS.iter().position(|name| *name == actor) {
            increment(&self.restarts[index]);
        }
    }

    /// Returns a snapshot of all counters. Values that `Counters` does not track, such as queue lengths, are
    /// left at their defaults and must be filled in afterwards.
    pub(crate) fn read(&self) -> Metrics {
        let lane_metrics = self.lanes.iter().map(LaneCounters::read);
        let drop_reasons = Reason::all_labels().map(|labels| labels.reason);

        Metrics {
            lanes: btree_map(lanes::NAMES.into_iter().zip(lane_metrics)),
            messages_sent: self.sent.read(Message::NAMES),
            messages_received: self.received.read(Message::NAMES),
            dropped: self.dropped.read(drop_reasons),
            restarts: self.restarts.read(ACTORS),
            suspicions_own: self.accusers.raised_by_this_node(),
            suspicions_heard: self.accusers.raised_by_peers(),
            accusers: self.accusers.by_name(),
            keyed: self.keyed.read(),
            jobs: self.jobs.read(),
            schedules: self.schedules.read(),
            rate_limits: self.rate_limits.read(),
            topics: self.topics.read(),
            registry: *lock(&self.registry),
            longest_stall: self.recent_stalls.longest(Instant::now()),
            other_accusers: self.accusers.unnamed(),
            suspicion_time: btree_map([
                ("refuted", self.suspicion_refuted.read()),
                ("dead", self.suspicion_dead.read()),
                ("left", self.suspicion_left.read()),
            ]),
            spread_time: btree_map([("news", self.spread_news.read()), ("user", self.spread_user.read())]),
            ..self.read_table()
        }
    }
}

/// The counters of one actor's inbox. Each message that was added to the inbox is counted in exactly one of
/// `taken`, `dropped`, `coalesced` and `waiting`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct InboxMetrics {
    /// Messages added to the inbox.
    pub offered: u64,
    /// Messages that the actor has taken from the inbox.
    pub taken: u64,
    /// Membership updates that were evicted to make room for newer updates.
    pub dropped: u64,
    /// Notices that were replaced in the inbox by a notice with a higher incarnation number. This applies
    /// only to notices that report this node as suspect or dead.
    pub coalesced: u64,
    /// Commands that were refused because the inbox was full. They are not included in `offered`.
    pub refused: u64,
    /// Messages currently in the inbox.
    pub waiting: u64,
}

#[cfg(test)]
mod tests {
    use super::reasons::REASON_COUNT;
    use memberlist_protocol::detector::probe::ProbeDropReason;
    use memberlist_protocol::membership::table::UpdateDropReason;
    use memberlist_protocol::wire::WireError;

    use super::*;

    #[test]
    fn drop_reasons_have_a_counter_and_a_name_each() {
        let counters = Counters::default();
        for error in WireError::ALL {
            counters.count_drop(error);
        }
        for ignored in UpdateDropReason::ALL {
            counters.count_drop(ignored);
        }
        for unheard in ProbeDropReason::ALL {
            counters.count_drop(unheard);
        }
        for reason in DropReason::ALL {
            counters.count_drop(*reason);
        }
        let dropped = counters.read().dropped;
        assert_eq!(dropped.len(), REASON_COUNT);
        assert!(dropped.values().all(|n| *n == 1), "{dropped:?}");
    }
}
