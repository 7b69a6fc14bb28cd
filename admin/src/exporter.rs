//! Renders a node's metrics in the Prometheus text format, independently of the application's recorder.

use std::time::{Duration, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist::internal::is_drained;
use actix_memberlist::metrics::v0_25::{Reporter, describe};
use actix_memberlist::metrics::{Metrics, Sample, Value, histograms};
use metrics::{Gauge, Label, counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusRecorder};
use metrics_util::MetricKindMask;

use crate::doctor::paths::Over;
use crate::doctor::reach::{MIN_LOSS, Reach};

/// A gauge that has not been updated for this long is removed. This is needed because some gauges describe
/// individual members, and members can leave.
const GAUGE_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Prometheus tools reject these two names. Both metrics are also exported under valid names.
const INVALID_NAMES: [&str; 2] = ["memberlist_probeNode", "memberlist_pushPullNode"];

/// A private Prometheus recorder for the metrics of one node.
pub(crate) struct Exporter {
    recorder: PrometheusRecorder,
    /// Copies a snapshot of the node's metrics into the recorder.
    reporter: Reporter,
}

impl Exporter {
    pub(crate) fn new() -> Self {
        // The only possible error is an empty list of buckets, and every histogram has buckets.
        let builder = builder_with_buckets().unwrap_or_else(|_| base_builder());
        let recorder = builder.build_recorder();
        metrics::with_local_recorder(&recorder, describe);
        Self { recorder, reporter: Reporter::new(&[]) }
    }

    /// Renders the current values. `reach` has the results of the node's tests of the network paths to its peers.
    pub(crate) fn render(&self, node: &Cluster, reach: &Reach) -> String {
        let mut text = self.render_metrics(node.metrics());
        text += &render_admin_gauges(node, reach);
        text
    }

    fn render_metrics(&self, mut snapshot: Metrics) -> String {
        // Shared maps are rendered separately, because the long-lived recorder would keep the series of closed maps.
        let maps_text = render_maps(&snapshot);
        snapshot.maps.clear();

        metrics::with_local_recorder(&self.recorder, || self.reporter.record(&snapshot));
        let handle = self.recorder.handle();
        handle.run_upkeep();

        let mut text = without_invalid_names(&handle.render());
        text += &maps_text;
        text
    }
}

fn base_builder() -> PrometheusBuilder {
    PrometheusBuilder::new()
        .with_recommended_naming(true)
        .idle_timeout(MetricKindMask::GAUGE, Some(GAUGE_IDLE_TIMEOUT))
}

fn builder_with_buckets() -> Result<PrometheusBuilder, BuildError> {
    let mut builder = base_builder();
    for (name, bounds) in histograms() {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.to_owned()), &bounds)?;
    }
    Ok(builder)
}

/// Removes the lines that contain one of the [`INVALID_NAMES`].
fn without_invalid_names(text: &str) -> String {
    let has_invalid_name = |line: &str| INVALID_NAMES.iter().any(|name| line.contains(name));
    text.split_inclusive('\n').filter(|line| !has_invalid_name(line)).collect()
}

/// Renders the metrics that only the admin routes have. A new recorder is created for each scrape, so that the
/// series of a network path disappears with its problem.
fn render_admin_gauges(node: &Cluster, reach: &Reach) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    let view = node.view();

    metrics::with_local_recorder(&recorder, || {
        describe_gauge!("memberlist_path_failure_ratio", "fraction of failed tests between two members");
        describe_gauge!("memberlist_clock_seconds", "the node's wall-clock time");
        describe_gauge!("memberlist_keys", "encryption keys that the node accepts");
        describe_gauge!("memberlist_ready", "1 while the readiness probe passes");
        describe_gauge!("memberlist_drained", "1 while the node is drained");

        gauge!("memberlist_ready").set(u8::from(node.readiness().is_ready()));
        gauge!("memberlist_drained").set(u8::from(is_drained(node)));
        record_path_failures(view.local().name(), reach);

        let unix_time = node.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        gauge!("memberlist_clock_seconds").set(unix_time);
        let key_count = node.keyring().map_or(0, |keyring| keyring.list().len());
        gauge!("memberlist_keys").set(key_count as f64);
    });
    recorder.handle().render()
}

/// Sets a gauge for each network path from this node that is blocked or loses packets.
fn record_path_failures(local_name: &str, reach: &Reach) {
    for path in &reach.blocked {
        let problem = if path.over == Over::Tcp { "tcp_blocked" } else { "udp_blocked" };
        path_gauge(local_name, &path.to, problem).set(1);
    }

    let is_udp_blocked =
        |peer: &str| reach.blocked.iter().any(|path| path.to == peer && path.over == Over::Udp);
    for (peer, loss) in &reach.losses {
        if loss.share >= MIN_LOSS && !is_udp_blocked(peer) {
            path_gauge(local_name, peer, "loss").set(loss.share);
        }
    }
}

fn path_gauge(local_name: &str, peer: &str, problem: &'static str) -> Gauge {
    // Both ends export the same labels, so that an alert can count the path once.
    let first = local_name.min(peer).to_owned();
    let second = local_name.max(peer).to_owned();
    gauge!("memberlist_path_failure_ratio", "one" => first, "other" => second, "problem" => problem)
}

/// Renders the metrics of shared maps. A new recorder is created for each scrape, because a long-lived
/// recorder would keep exporting the series of maps that have been closed.
fn render_maps(snapshot: &Metrics) -> String {
    if snapshot.maps.is_empty() {
        return String::new();
    }

    let recorder = PrometheusBuilder::new().with_recommended_naming(true).build_recorder();
    metrics::with_local_recorder(&recorder, || {
        describe();
        for sample in snapshot.samples() {
            if sample.name.starts_with("memberlist_map_") {
                record_sample(sample);
            }
        }
    });
    recorder.handle().render()
}

/// Passes a counter or a gauge to the current recorder.
fn record_sample(sample: Sample) {
    let labels: Vec<_> = sample.labels.into_iter().map(|(key, value)| Label::new(key, value)).collect();
    match sample.value {
        Value::Counter(count) => counter!(sample.name, labels).absolute(count),
        Value::Gauge(value) => gauge!(sample.name, labels).set(value),
        Value::Histogram(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_names_are_escaped_and_closed_maps_have_no_series() {
        let exporter = Exporter::new();
        let mut values = Metrics::default();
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
