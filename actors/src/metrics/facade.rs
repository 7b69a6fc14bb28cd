//! Exports metrics through the `metrics` facade, to any exporter that the application has installed.

use metrics::{Label, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge};

use super::{Described, Histogram, Kind, Metrics, TABLE, Value};

/// Converts the application's labels to the facade's type.
pub(super) fn to_labels(labels: &[(&str, &str)]) -> Vec<Label> {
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
        self.record_with(&to_labels(labels), record_as_plain_series);
    }

    /// Writes all counters and gauges to the metrics recorder. Histograms are passed to `record_histogram` instead.
    pub(super) fn record_with(
        &self,
        common_labels: &[Label],
        mut record_histogram: impl FnMut(&'static str, Vec<Label>, &Histogram),
    ) {
        for sample in self.samples() {
            let mut labels = common_labels.to_vec();
            labels.extend(sample.labels.into_iter().map(|(key, value)| Label::new(key, value)));

            match sample.value {
                Value::Counter(count) => counter!(sample.name, labels).absolute(count),
                Value::Gauge(value) => gauge!(sample.name, labels).set(value),
                Value::Histogram(histogram) => record_histogram(sample.name, labels, &histogram),
            }
        }
    }

    /// Registers the description and unit of each metric with the recorder of the `metrics` facade. Call this
    /// once.
    pub fn describe() {
        for metric in TABLE {
            let Described { name, help, .. } = *metric;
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

/// Records a histogram as the counters and the gauge that [`Metrics::record`] describes.
fn record_as_plain_series(name: &'static str, labels: Vec<Label>, histogram: &Histogram) {
    let upper_bounds = histogram.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
    let mut cumulative_count = 0;
    for (upper_bound, count) in upper_bounds.zip(&histogram.counts) {
        cumulative_count += count;
        let mut bucket_labels = labels.clone();
        bucket_labels.push(Label::new("le", upper_bound));
        counter!(format!("{name}_bucket"), bucket_labels).absolute(cumulative_count);
    }

    counter!(format!("{name}_count"), labels.clone()).absolute(cumulative_count);
    gauge!(format!("{name}_sum"), labels).set(histogram.sum);
}
