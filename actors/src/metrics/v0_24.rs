//! Exports metrics to version 0.24 of the `metrics` facade.

use metrics::Label;

use super::facade::{self, Facade, Text, declare_facade};
use super::reporter::FacadeReporter;
use super::{Described, Histogram, Kind, Metrics, TABLE};

declare_facade!(Version24, metrics);

/// Exports the metrics of one node to version 0.24 of the `metrics` facade, with real histograms.
///
/// An exporter for version 0.25, such as `metrics-exporter-prometheus` 0.19, receives nothing from this reporter. Use
/// `metrics::v0_25::Reporter` for it, which the feature `metrics-0_25` adds.
///
/// Use the same reporter for the node's whole lifetime, because each call records only the histogram values
/// that are new since the previous call.
///
/// The count, sum and buckets of each exported histogram match the node's. The node does not store individual
/// values, so the reporter records substitute values that fall into the same buckets. If an exporter needs
/// bucket bounds, pass it the result of [`histograms`](super::histograms).
/// [docs/reference/metrics.md](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/reference/metrics.md#prometheus)
/// has an example for Prometheus.
#[derive(Debug)]
pub struct Reporter(FacadeReporter<Version24>);

impl Reporter {
    /// Creates a reporter that adds `labels` to every metric. Nodes in the same process need distinct labels. Counters
    /// start at 0 with each node, so give a node that restarts in the same process a new label value.
    pub fn new(labels: &[(&str, &str)]) -> Self {
        Self(FacadeReporter::new(labels))
    }

    /// Writes `metrics` to the recorder, like [`Metrics::record`]. Call this before each scrape, or
    /// periodically if the exporter pushes.
    ///
    /// The facade cannot remove a series, so the gauges of a closed shared map are set to NaN once. An
    /// exporter with an idle timeout then drops the gauges. Likewise, the gauge for a scheduled job's next
    /// run is set to NaN when the job has no further runs.
    pub fn record(&self, metrics: &Metrics) {
        self.0.record(metrics);
    }
}

impl Metrics {
    /// Writes these values to the recorder of the `metrics` facade, adding `labels` to every metric. Only an exporter
    /// for version 0.24 of the facade receives them.
    ///
    /// Call this before responding to a scrape, or every few seconds if the exporter pushes. There is no
    /// overhead between calls.
    ///
    /// Nodes in the same process need distinct labels, or they overwrite each other's values. The keys in
    /// `labels` must not clash with a metric's own label keys.
    ///
    /// A histogram is exported as `.._bucket` counters with the label `le`, a `.._count` counter and a
    /// `.._sum` gauge. The sum is a gauge because the facade's counters are integers. This format needs no
    /// exporter configuration, but the exporter does not know that these series form one histogram. An
    /// exporter that renames counters, such as the Prometheus exporter with recommended naming, therefore
    /// breaks the histogram. Use a [`Reporter`] to record real histograms.
    pub fn record(&self, labels: &[(&str, &str)]) {
        let labels = facade::to_labels::<Version24>(labels);
        facade::record::<Version24>(self, &labels, record_as_plain_series);
    }

    /// Registers the description and unit of each metric with the recorder of version 0.24 of the `metrics` facade.
    /// Call this once.
    pub fn describe() {
        facade::describe::<Version24>();

        // `record` exports a histogram as these three series.
        for &Described { name, unit, help, .. } in
            TABLE.iter().filter(|metric| metric.kind == Kind::Histogram)
        {
            Version24::describe(format!("{name}_bucket").into(), Kind::Counter, None, help);
            Version24::describe(format!("{name}_count").into(), Kind::Counter, None, help);
            Version24::describe(format!("{name}_sum").into(), Kind::Gauge, Some(unit), help);
        }
    }
}

/// Records a histogram as the counters and the gauge that [`Metrics::record`] describes.
fn record_as_plain_series(name: &'static str, labels: Vec<Label>, histogram: &Histogram) {
    let upper_bounds = histogram.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
    let mut cumulative_count = 0;
    for (upper_bound, count) in upper_bounds.zip(&histogram.counts) {
        cumulative_count += count;
        let mut bucket_labels = labels.clone();
        bucket_labels.push(Label::new("le", upper_bound));
        Version24::set_counter(format!("{name}_bucket").into(), bucket_labels, cumulative_count);
    }

    Version24::set_counter(format!("{name}_count").into(), labels.clone(), cumulative_count);
    Version24::set_gauge(format!("{name}_sum").into(), labels, histogram.sum);
}
