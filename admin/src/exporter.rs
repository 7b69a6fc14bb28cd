//! Renders a node's metrics in the Prometheus text format, independently of the application's recorder.

use std::time::{Duration, SystemTime};

use actix_memberlist::internal::Probe;
use actix_memberlist::metrics::{Reporter, Sample, Value, histograms};
use actix_memberlist::{Cluster, Metrics};
use metrics::{Label, counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};
use metrics_util::MetricKindMask;

use crate::doctor::paths::Over;
use crate::doctor::reach::{MIN_LOSS, Reach};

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
    pub(crate) fn render(&self, node: &Cluster, reach: &Reach, probe: &Probe) -> String {
        self.render_metrics(node.metrics()) + &render_checks(node, reach, probe)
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

/// Renders the metrics that only the admin routes have. A new recorder is created for each scrape, so that the
/// series of a network path disappears with its problem.
fn render_checks(node: &Cluster, reach: &Reach, probe: &Probe) -> String {
    let (recorder, view) = (PrometheusBuilder::new().build_recorder(), node.view());
    let path = |peer: &str, problem: &'static str| {
        // Both ends export the same labels, so that an alert can count the path once.
        let own = view.local().name();
        let (one, other) = (own.min(peer).to_owned(), own.max(peer).to_owned());
        gauge!("memberlist_path_failure_ratio", "one" => one, "other" => other, "problem" => problem)
    };
    metrics::with_local_recorder(&recorder, || {
        describe_gauge!("memberlist_path_failure_ratio", "fraction of failed tests between two members");
        describe_gauge!("memberlist_clock_seconds", "the node's wall-clock time");
        describe_gauge!("memberlist_keys", "encryption keys that the node accepts");
        describe_gauge!("memberlist_ready", "1 while the readiness probe passes");
        describe_gauge!("memberlist_drained", "1 while the node is drained");

        gauge!("memberlist_ready").set(u8::from(probe.is_ready()));
        gauge!("memberlist_drained").set(u8::from(probe.is_drained));
        for blocked in &reach.blocked {
            path(&blocked.to, if blocked.over == Over::Tcp { "tcp_blocked" } else { "udp_blocked" }).set(1);
        }
        let is_blocked = |to| reach.blocked.iter().any(|path| path.to == to && path.over == Over::Udp);
        for (to, loss) in &reach.losses {
            if loss.share >= MIN_LOSS && !is_blocked(to.as_str()) {
                path(to, "loss").set(loss.share);
            }
        }
        let time = node.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        gauge!("memberlist_clock_seconds").set(time);
        gauge!("memberlist_keys").set(node.keyring().map_or(0, |ring| ring.list().len()) as f64);
    });
    recorder.handle().render()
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
