//! Exports metrics through the `metrics` facade, to any exporter that the application has installed.

use metrics::{Label, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge};

use super::{Histogram, Kind, Metrics, TABLE, Value};

/// Converts the application's labels to the facade's type.
pub(super) fn labels(labels: &[(&str, &str)]) -> Vec<Label> {
    labels.iter().map(|(key, value)| Label::new(key.to_string(), value.to_string())).collect()
}

impl Metrics {
    /// Writes these values to the recorder of the `metrics` facade, adding `labels` to every metric.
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
    /// breaks the histogram. Use a [`Reporter`](super::Reporter) to record real histograms.
    pub fn record(&self, labels: &[(&str, &str)]) {
        self.record_in(&self::labels(labels), buckets);
    }

    /// Writes all counters and gauges to the metrics recorder. Histograms are passed to the `histogram`
    /// callback instead.
    pub(super) fn record_in(
        &self,
        common: &[Label],
        mut histogram: impl FnMut(&'static str, Vec<Label>, &Histogram),
    ) {
        for sample in self.samples() {
            let mut labels = common.to_vec();
            labels.extend(sample.labels.into_iter().map(|(key, value)| Label::new(key, value)));
            match sample.value {
                Value::Counter(n) => counter!(sample.name, labels).absolute(n),
                Value::Gauge(n) => gauge!(sample.name, labels).set(n),
                Value::Histogram(values) => histogram(sample.name, labels, &values),
            }
        }
    }

    /// Registers the description and unit of each metric with the recorder of the `metrics` facade. Call this
    /// once.
    pub fn describe() {
        for metric in TABLE {
            let (name, help) = (metric.name, metric.help);
            let unit = match metric.unit {
                "seconds" => Unit::Seconds,
                "bytes" => Unit::Bytes,
                _ => Unit::Count,
            };
            match metric.kind {
                Kind::Counter => describe_counter!(name, unit, help),
                Kind::Gauge => describe_gauge!(name, unit, help),
                Kind::Histogram => {
                    describe_histogram!(name, unit, help);
                    // `record` exports a histogram as these three series.
                    describe_counter!(format!("{name}_bucket"), help);
                    describe_counter!(format!("{name}_count"), help);
                    describe_gauge!(format!("{name}_sum"), unit, help);
                }
            }
        }
    }
}

fn buckets(name: &'static str, labels: Vec<Label>, histogram: &Histogram) {
    let mut below = 0;
    let bounds = histogram.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
    for (bound, n) in bounds.zip(&histogram.counts) {
        below += n;
        let mut labels = labels.clone();
        labels.push(Label::new("le", bound));
        counter!(format!("{name}_bucket"), labels).absolute(below);
    }
    counter!(format!("{name}_count"), labels.clone()).absolute(below);
    gauge!(format!("{name}_sum"), labels).set(histogram.sum);
}
