//! Exports metrics to version 0.25 of the `metrics` facade, which `metrics-exporter-prometheus` 0.19 reads.
//!
//! An exporter for version 0.24 receives nothing from this module, and needs the feature `metrics` instead.
//! [docs/reference/metrics.md](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/reference/metrics.md#prometheus)
//! has an example for Prometheus.

use super::facade::{self, Text, declare_facade};
use super::reporter::FacadeReporter;
use super::{Kind, Metrics};

declare_facade!(Version25, metrics_0_25);

/// Registers the description and unit of each metric with the recorder. Call this once, after installing the exporter.
pub fn describe() {
    facade::describe::<Version25>();
}

/// Exports the metrics of one node to version 0.25 of the `metrics` facade.
///
/// Use the same reporter for the node's whole lifetime, because each call records only the histogram values
/// that are new since the previous call.
///
/// The count, sum and buckets of each exported histogram match the node's. The node does not store individual
/// values, so the reporter records substitute values that fall into the same buckets. If an exporter needs
/// bucket bounds, pass it the result of [`histograms`](super::histograms).
#[derive(Debug)]
pub struct Reporter(FacadeReporter<Version25>);

impl Reporter {
    /// Creates a reporter that adds `labels` to every metric. Nodes in the same process need distinct labels, whose
    /// keys must not clash with a metric's own label keys. Counters start at 0 with each node, so give a node that
    /// restarts in the same process a new label value.
    pub fn new(labels: &[(&str, &str)]) -> Self {
        Self(FacadeReporter::new(labels))
    }

    /// Writes `metrics` to the recorder. Call this before each scrape, or periodically if the exporter pushes.
    ///
    /// The facade cannot remove a series, so the gauges of a closed shared map are set to NaN once. An
    /// exporter with an idle timeout then drops the gauges. Likewise, the gauge for a scheduled job's next
    /// run is set to NaN when the job has no further runs.
    pub fn record(&self, metrics: &Metrics) {
        self.0.record(metrics);
    }
}
