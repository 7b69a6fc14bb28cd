//! The metrics that the services update, and that the node exports.

use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::lock;

use crate::Cluster;
use crate::metrics::{JobMetrics, KeyedMetrics, RateLimitMetrics, RegistryMetrics, ScheduleMetrics};

pub use crate::metrics::topics::TopicCounters;

/// Returns the metrics of the keyed actors that are hosted under `name`.
pub fn keyed_metrics(cluster: &Cluster, name: &str) -> Arc<Mutex<KeyedMetrics>> {
    cluster.node().core.counters.keyed.entry(name)
}

/// Returns the metrics of the singleton or job called `name`.
pub fn job_metrics(cluster: &Cluster, name: &str) -> Arc<Mutex<JobMetrics>> {
    cluster.node().core.counters.jobs.entry(name)
}

/// Returns the metrics of the scheduled job called `name`.
pub fn schedule_metrics(cluster: &Cluster, name: &str) -> Arc<Mutex<ScheduleMetrics>> {
    cluster.node().core.counters.schedules.entry(name)
}

/// Returns the metrics of the rate limiter called `name`.
pub fn rate_limit_metrics(cluster: &Cluster, name: &str) -> Arc<Mutex<RateLimitMetrics>> {
    cluster.node().core.counters.rate_limits.entry(name)
}

/// Returns the counters of the topics whose messages have this `kind`.
pub fn topic_counters(cluster: &Cluster, kind: &'static str) -> Arc<TopicCounters> {
    cluster.node().core.counters.topics.entry(kind)
}

/// Changes the metrics of the registry.
pub fn update_registry_metrics(cluster: &Cluster, change: impl FnOnce(&mut RegistryMetrics)) {
    let mut metrics = lock(&cluster.node().core.counters.registry);
    change(metrics.get_or_insert_default());
}
