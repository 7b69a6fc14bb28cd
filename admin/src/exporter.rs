//! Renders a node's metrics in the Prometheus text format, independently of the application's recorder.

use std::time::Duration;

use actix_memberlist::metrics::{Reporter, Sample, Value, histograms};
use actix_memberlist::{Cluster, Metrics};
use metrics::{Label, counter, gauge};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};
use metrics_util::MetricKindMask;

/// A gauge that has not been updated for this long is removed. This is needed because some gauges describe
/// individual members, and members can leave.
const GAUGE_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A private Prometheus recorder for the metrics of one node.
pub(crate) struct Exporter {
    recorder: PrometheusRecorder,
    reporter: Reporter,
}

impl Exporter {
    pub(crate) fn new() -> Self {
        let begin = || {
            let builder = PrometheusBuilder::new().with_recommended_naming(true);
            builder.idle_timeout(MetricKindMask::GAUGE, Some(GAUGE_IDLE_TIMEOUT))
        };
        let builder = histograms().into_iter().try_fold(begin(), |builder, (name, bounds)| {
            builder.set_buckets_for_metric(Matcher::Full(name.to_owned()), &bounds)
        });
        // The only possible error is an empty list of buckets, and every histogram has buckets.
        let recorder = builder.unwrap_or_else(|_| begin()).build_recorder();
        metrics::with_local_recorder(&recorder, Metrics::describe);
        Self { recorder, reporter: Reporter::new(&[]) }
    }

    /// Renders the current values.
    pub(crate) fn render(&self, node: &Cluster) -> String {
        self.render_metrics(node.metrics())
    }

    fn render_metrics(&self, mut values: Metrics) -> String {
        let maps = render_maps(&values);
        values.maps.clear();
        metrics::with_local_recorder(&self.recorder, || self.reporter.record(&values));
        let handle = self.recorder.handle();
        handle.run_upkeep();
        // Prometheus tools reject these two names. Both metrics are also exported under valid names.
        let invalid_names = ["memberlist_probeNode", "memberlist_pushPullNode"];
        let is_valid = |line: &&str| !invalid_names.iter().any(|name| line.contains(name));
        handle.render().split_inclusive('\n').filter(is_valid).chain([&*maps]).collect()
    }
}

/// Renders the metrics of shared maps. A new recorder is created for each scrape, because a long-lived
/// recorder would keep exporting the series of maps that have been closed.
fn render_maps(values: &Metrics) -> String {
    if values.maps.is_empty() {
        return String::new();
    }
    let recorder = PrometheusBuilder::new().with_recommended_naming(true).build_recorder();
    metrics::with_local_recorder(&recorder, || {
        Metrics::describe();
        let samples =
            values.samples().into_iter().filter(|sample| sample.name.starts_with("memberlist_map_"));
        for Sample { name, labels, value, .. } in samples {
            let labels: Vec<_> = labels.into_iter().map(|(key, value)| Label::new(key, value)).collect();
            match value {
                Value::Counter(count) => counter!(name, labels).absolute(count),
                Value::Gauge(value) => gauge!(name, labels).set(value),
                Value::Histogram(_) => {}
            }
        }
    });
    recorder.handle().render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_names_are_escaped_and_closed_maps_have_no_series() {
        let (exporter, mut values) = (Exporter::new(), Metrics::default());
        values.maps.entry("a\"} 1\nb\\".into()).or_default().bytes = 7;
        values.maps.entry("flags".into()).or_default().save_failures = 2;
        let text = exporter.render_metrics(values.clone());
        for line in [
            r#"memberlist_map_bytes{name="a\"} 1\\nb\\"} 7"#,
            r#"memberlist_map_save_failures_total{name="flags"} 2"#,
            "# TYPE memberlist_map_budget_used_bytes gauge",
        ] {
            assert_eq!(text.lines().filter(|other| *other == line).count(), 1, "{line} in\n{text}");
        }
        values.maps.remove("flags");
        let text = exporter.render_metrics(values);
        assert!(!text.contains(r#"name="flags""#) && text.contains("memberlist_map_bytes{"), "{text}");
    }
}
