//! Exports metrics to version 0.25 of the `metrics` facade, which `metrics-exporter-prometheus` 0.19 reads.
//!
//! An exporter for another version of the facade receives nothing.
//! [docs/reference/metrics.md](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/reference/metrics.md#prometheus)
//! has an example for Prometheus.

use std::sync::Mutex;

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::Name;
use metrics::{Label, Unit, counter, gauge, histogram};

use super::samples::LabelValue;
use super::{Histogram, Kind, Metrics, TABLE, Value};

/// Maximum number of values per histogram bucket that one call to `record` passes to the metrics recorder.
/// Later calls pass the remaining values.
///
/// The limit bounds memory use, because a recorder stores each value until the exporter reads it. Millions of
/// values can accumulate if `record` is not called for a week.
const MAX_VALUES_PER_CALL: u64 = 100_000;

/// Identifies one series by the name of its metric and its labels.
type Series = (&'static str, Vec<Label>);

/// Registers the description and unit of each metric with the recorder. Call this once, after installing the exporter.
pub fn describe() {
    for metric in TABLE {
        let name = metric.name.into();
        let help = metric.help.into();
        let unit = Some(match metric.unit {
            "seconds" => Unit::Seconds,
            "bytes" => Unit::Bytes,
            _ => Unit::Count,
        });
        metrics::with_recorder(|recorder| match metric.kind {
            Kind::Counter => recorder.describe_counter(name, unit, help),
            Kind::Gauge => recorder.describe_gauge(name, unit, help),
            Kind::Histogram => recorder.describe_histogram(name, unit, help),
        });
    }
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
pub struct Reporter {
    labels: Vec<Label>,
    /// The part of each histogram that is already recorded.
    reported: Mutex<SortedMap<Series, Reported>>,
    /// The shared maps that were open at the previous call to `record`.
    open_maps: Mutex<Vec<Name>>,
    /// The scheduled jobs that had an upcoming run when `record` was last called.
    pending_jobs: Mutex<Vec<Name>>,
}

impl Reporter {
    /// Creates a reporter that adds `labels` to every metric. Nodes in the same process need distinct labels, whose
    /// keys must not clash with a metric's own label keys. Counters start at 0 with each node, so give a node that
    /// restarts in the same process a new label value.
    pub fn new(labels: &[(&str, &str)]) -> Self {
        Self {
            labels: labels.iter().map(|&(key, value)| Label::new(key.to_owned(), value.to_owned())).collect(),
            reported: Mutex::default(),
            open_maps: Mutex::default(),
            pending_jobs: Mutex::default(),
        }
    }

    /// Writes `metrics` to the recorder. Call this before each scrape, or periodically if the exporter pushes.
    ///
    /// The facade cannot remove a series, so the gauges of a closed shared map are set to NaN once. An
    /// exporter with an idle timeout then drops the gauges. Likewise, the gauge for a scheduled job's next
    /// run is set to NaN when the job has no further runs.
    pub fn record(&self, metrics: &Metrics) {
        let mut reported = lock(&self.reported);
        for sample in metrics.samples() {
            let mut labels = self.labels.clone();
            labels.extend(sample.labels.into_iter().map(|(key, value)| Label::new(key, value)));

            match sample.value {
                Value::Counter(count) => counter!(sample.name, labels).absolute(count),
                Value::Gauge(value) => gauge!(sample.name, labels).set(value),
                Value::Histogram(current) => {
                    let progress = reported.entry((sample.name, labels.clone())).or_default();
                    let histogram = histogram!(sample.name, labels);
                    for (value, count) in progress.take_new_values(&current) {
                        histogram.record_many(value, count);
                    }
                }
            }
        }

        self.clear_closed_maps(metrics);
        self.clear_ended_schedules(metrics);
    }

    fn clear_closed_maps(&self, metrics: &Metrics) {
        let mut open_maps = lock(&self.open_maps);
        let currently_open = metrics.maps.keys().cloned().collect();
        let previously_open = std::mem::replace(&mut *open_maps, currently_open);

        for name in &previously_open {
            if !metrics.maps.contains_key(name) {
                self.clear_gauges("memberlist_map_", name);
            }
        }
    }

    fn clear_ended_schedules(&self, metrics: &Metrics) {
        let mut pending_jobs = lock(&self.pending_jobs);
        let currently_pending = metrics
            .schedules
            .iter()
            .filter(|(_, job)| job.next_occurrence.is_some())
            .map(|(name, _)| name.clone())
            .collect();
        let previously_pending = std::mem::replace(&mut *pending_jobs, currently_pending);

        for name in &previously_pending {
            if !pending_jobs.contains(name) {
                self.clear_gauges("memberlist_schedule_next_occurrence_", name);
            }
        }
    }

    /// Sets the gauges of one map or job to NaN, in all metrics whose names begin with `prefix`.
    fn clear_gauges(&self, prefix: &str, name: &Name) {
        let name_label = Label::new("name", name.text());
        let labels = [self.labels.as_slice(), &[name_label]].concat();
        for metric in TABLE {
            if metric.kind == Kind::Gauge && metric.name.starts_with(prefix) {
                gauge!(metric.name, labels.clone()).set(f64::NAN);
            }
        }
    }
}

/// The bucket counts and the sum that have already been passed to the metrics recorder for one histogram.
#[derive(Debug, Default)]
struct Reported {
    counts: Vec<u64>,
    sum: f64,
}

/// The bounds of one bucket, and the number of its values that must be recorded now.
struct BucketGrowth {
    lower: f64,
    upper: f64,
    count: u64,
}

impl Reported {
    /// Returns the new histogram values to pass to the metrics recorder, and marks them as reported. The real values
    /// are not stored, so each bucket that has grown since the last call yields one substitute value and a repeat
    /// count.
    ///
    /// Together, the substitutes have the same count and sum as the real values. All substitutes lie at the
    /// same relative position between their bucket's bounds. If no such position produces the right sum, the
    /// substitute in the overflow bucket is adjusted to make up the difference.
    fn take_new_values(&mut self, current: &Histogram) -> Vec<(f64, usize)> {
        self.counts.resize(current.counts.len(), 0);
        let buckets = self.growth(current);
        // The count and the sum are not read atomically. The next call corrects any mismatch.
        let new_sum = current.sum - self.sum;

        // Find the position between the lower bounds (0) and the upper bounds (1) that gives the new sum.
        let min_sum: f64 = buckets.iter().map(|bucket| bucket.lower * bucket.count as f64).sum();
        let max_sum: f64 = buckets.iter().map(|bucket| bucket.upper * bucket.count as f64).sum();
        let position =
            if max_sum > min_sum { ((new_sum - min_sum) / (max_sum - min_sum)).clamp(0.0, 1.0) } else { 0.0 };
        // If the new sum exceeds `max_sum`, the excess belongs to the overflow bucket.
        let excess_sum = (new_sum - max_sum).max(0.0);

        let mut values = Vec::new();
        for (index, BucketGrowth { lower, upper, count }) in buckets.into_iter().enumerate() {
            if count == 0 {
                continue;
            }

            let is_overflow_bucket = index == current.bounds.len();
            let mut value = if is_overflow_bucket {
                lower + excess_sum / count as f64
            } else {
                (lower + position * (upper - lower)).min(upper)
            };
            // Lower bounds are exclusive, except in the first bucket.
            if index > 0 {
                value = value.max(lower.next_up());
            }

            self.counts[index] += count;
            self.sum += value * count as f64;
            values.push((value, count as usize));
        }
        values
    }

    /// Returns the growth of each bucket. Both bounds of the overflow bucket are the histogram's last bound.
    fn growth(&self, current: &Histogram) -> Vec<BucketGrowth> {
        let last_bound = current.bounds.last().copied().unwrap_or_default();
        let lower_bounds = std::iter::once(0.0).chain(current.bounds.iter().copied());
        let upper_bounds = current.bounds.iter().copied().chain([last_bound]);
        let new_counts = current
            .counts
            .iter()
            .zip(&self.counts)
            .map(|(total, reported)| total.saturating_sub(*reported).min(MAX_VALUES_PER_CALL));

        lower_bounds
            .zip(upper_bounds)
            .zip(new_counts)
            .map(|((lower, upper), count)| BucketGrowth { lower, upper, count })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::histogram::{Buckets, ShortTimes};

    /// Sorts `values` into the buckets of `histogram`, and returns the count for each bucket.
    fn counted(values: &[(f64, usize)], histogram: &Histogram) -> Vec<u64> {
        let bounds = &histogram.bounds;
        let mut counts = vec![0; histogram.counts.len()];
        for (value, count) in values {
            let bucket = bounds.iter().position(|bound| value <= bound).unwrap_or(bounds.len());
            counts[bucket] += *count as u64;
        }
        counts
    }

    #[test]
    fn reported_values_have_the_buckets_count_and_sum_of_the_histogram() {
        let (buckets, mut reported) = (Buckets::<ShortTimes>::default(), Reported::default());
        let (mut counts, mut sum) = (vec![0; buckets.read().counts.len()], 0.0);
        // Values on a bound, inside a bucket, at zero and above the last bound.
        for round in
            [&[100, 100, 250][..], &[], &[0], &[70, 9_000_000, 10_000_000], &[10_000_001, 60_000_000, 3]]
        {
            for micros in round {
                buckets.observe(Duration::from_micros(*micros));
            }
            let now = buckets.read();
            let values = reported.take_new_values(&now);
            sum += values.iter().map(|(value, n)| value * *n as f64).sum::<f64>();
            for (total, new) in counts.iter_mut().zip(counted(&values, &now)) {
                *total += new;
            }
            assert_eq!(counts, now.counts, "{values:?}");
            assert!((sum - now.sum).abs() < 1e-9, "{sum} of {} by {values:?}", now.sum);
            assert_eq!(reported.take_new_values(&now), [], "no value is reported twice");
        }
    }

    #[test]
    fn reported_values_beyond_the_limit_come_with_the_next_call() {
        let mut now = Buckets::<ShortTimes>::default().read();
        (now.counts[3], now.sum) =
            (2 * MAX_VALUES_PER_CALL + 1, 0.0007 * (2 * MAX_VALUES_PER_CALL + 1) as f64);
        let mut reported = Reported::default();
        let times: Vec<usize> =
            (0..4).flat_map(|_| reported.take_new_values(&now)).map(|(_, times)| times).collect();
        assert_eq!(times, [MAX_VALUES_PER_CALL as usize, MAX_VALUES_PER_CALL as usize, 1]);
    }
}
