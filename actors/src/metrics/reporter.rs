//! Exports histograms to the `metrics` facade. The facade expects individual values, but a node keeps only
//! bucket counts.

use std::sync::Mutex;

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::Name;
use metrics::{Label, gauge, histogram};

use super::samples::LabelValue;
use super::{Histogram, Kind, Metrics, TABLE, facade};

/// Maximum number of values per histogram bucket that one call to `record` passes to the metrics recorder.
/// Later calls pass the remaining values.
///
/// The limit bounds memory use, because a recorder stores each value until the exporter reads it. Millions of
/// values can accumulate if `record` is not called for a week.
const MAX_VALUES_PER_CALL: u64 = 100_000;

/// Exports the metrics of one node to the `metrics` facade, with real histograms.
///
/// Use the same reporter for the node's whole lifetime, because each call records only the histogram values
/// that are new since the previous call.
///
/// The count, sum and buckets of each exported histogram match the node's. The node does not store individual
/// values, so the reporter records substitute values that fall into the same buckets. If an exporter needs
/// bucket bounds, pass it the result of [`histograms`](super::histograms).
/// [docs/metrics.md](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/metrics.md#prometheus)
/// has an example for Prometheus.
#[derive(Debug)]
pub struct Reporter {
    labels: Vec<Label>,
    reported: Mutex<SortedMap<(&'static str, Vec<Label>), Reported>>,
    /// The shared maps that were open at the previous call to `record`.
    open_maps: Mutex<Vec<Name>>,
    /// The scheduled jobs that had an upcoming run when `record` was last called.
    pending_jobs: Mutex<Vec<Name>>,
}

impl Reporter {
    /// Creates a reporter that adds `labels` to every metric. Nodes in the same process need distinct labels.
    pub fn new(labels: &[(&str, &str)]) -> Self {
        Self {
            labels: facade::labels(labels),
            reported: Mutex::default(),
            open_maps: Mutex::default(),
            pending_jobs: Mutex::default(),
        }
    }

    /// Writes `metrics` to the recorder, like [`Metrics::record`]. Call this before each scrape, or
    /// periodically if the exporter pushes.
    ///
    /// The facade cannot remove a series, so the gauges of a closed shared map are set to NaN once. An
    /// exporter with an idle timeout then drops the gauges. Likewise, the gauge for a scheduled job's next
    /// run is set to NaN when the job has no further runs.
    pub fn record(&self, metrics: &Metrics) {
        let mut reported = lock(&self.reported);
        metrics.record_in(&self.labels, |name, labels, now| {
            let histogram = histogram!(name, labels.clone());
            for (value, times) in reported.entry((name, labels)).or_default().new_values(now) {
                histogram.record_many(value, times);
            }
        });
        let mut open_maps = lock(&self.open_maps);
        let previous = std::mem::replace(&mut *open_maps, metrics.maps.keys().cloned().collect());
        for name in previous.iter().filter(|name| !metrics.maps.contains_key(*name)) {
            self.clear_gauges("memberlist_map_", name);
        }
        let pending = metrics.schedules.iter().filter(|(_, job)| job.next_occurrence.is_some());
        let mut pending_jobs = lock(&self.pending_jobs);
        let previous = std::mem::replace(&mut *pending_jobs, pending.map(|(name, _)| name.clone()).collect());
        for name in previous.iter().filter(|name| !pending_jobs.contains(name)) {
            self.clear_gauges("memberlist_schedule_next_occurrence_", name);
        }
    }

    fn clear_gauges(&self, prefix: &str, name: &Name) {
        let labels = [&self.labels[..], &[Label::new("name", name.text())]].concat();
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

impl Reported {
    /// Returns the new histogram values to pass to the metrics recorder. The real values are not stored, so
    /// each bucket that has grown since the last call yields one substitute value and a repeat count.
    ///
    /// Together, the substitutes have the same count and sum as the real values. All substitutes lie at the
    /// same relative position between their bucket's bounds. If no such position produces the right sum, the
    /// substitute in the overflow bucket is adjusted to make up the difference.
    fn new_values(&mut self, now: &Histogram) -> Vec<(f64, usize)> {
        self.counts.resize(now.counts.len(), 0);
        let counts = now.counts.iter().zip(&self.counts);
        let new: Vec<u64> =
            counts.map(|(now, reported)| now.saturating_sub(*reported).min(MAX_VALUES_PER_CALL)).collect();
        let last = now.bounds.last().copied().unwrap_or_default();
        let lower = std::iter::once(0.0).chain(now.bounds.iter().copied());
        let upper = now.bounds.iter().copied().chain([last]);
        let buckets: Vec<(f64, f64, u64)> =
            lower.zip(upper).zip(&new).map(|((lower, upper), n)| (lower, upper, *n)).collect();
        let total = |of: fn(&(f64, f64, u64)) -> f64| buckets.iter().map(|b| of(b) * b.2 as f64).sum::<f64>();
        let (least, most) = (total(|b| b.0), total(|b| b.1));
        // The count and the sum are not read atomically. The next call corrects any mismatch.
        let sum = now.sum - self.sum;
        let share = if most > least { ((sum - least) / (most - least)).clamp(0.0, 1.0) } else { 0.0 };
        let mut values = Vec::new();
        for (at, (lower, upper, n)) in buckets.into_iter().enumerate().filter(|(_, bucket)| bucket.2 > 0) {
            let value = if at < now.bounds.len() {
                (lower + share * (upper - lower)).min(upper)
            } else {
                lower + (sum - most).max(0.0) / n as f64
            };
            // Lower bounds are exclusive, except in the first bucket.
            let value = if at == 0 { value } else { value.max(lower.next_up()) };
            self.counts[at] += n;
            self.sum += value * n as f64;
            values.push((value, n as usize));
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::histogram::{Buckets, ShortTimes};

    /// Sorts `values` into buckets that have the same bounds as the histogram `like`, and returns the count
    /// for each bucket.
    fn counted(values: &[(f64, usize)], like: &Histogram) -> Vec<u64> {
        let mut counts = vec![0; like.counts.len()];
        for (value, n) in values {
            counts[like.bounds.iter().position(|bound| value <= bound).unwrap_or(like.bounds.len())] +=
                *n as u64;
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
            round.iter().for_each(|micros| buckets.observe(Duration::from_micros(*micros)));
            let now = buckets.read();
            let values = reported.new_values(&now);
            sum += values.iter().map(|(value, n)| value * *n as f64).sum::<f64>();
            counts.iter_mut().zip(counted(&values, &now)).for_each(|(all, new)| *all += new);
            assert_eq!(counts, now.counts, "{values:?}");
            assert!((sum - now.sum).abs() < 1e-9, "{sum} of {} by {values:?}", now.sum);
            assert_eq!(reported.new_values(&now), [], "no value is reported twice");
        }
    }

    #[test]
    fn reported_values_beyond_the_limit_come_with_the_next_call() {
        let mut now = Buckets::<ShortTimes>::default().read();
        (now.counts[3], now.sum) =
            (2 * MAX_VALUES_PER_CALL + 1, 0.0007 * (2 * MAX_VALUES_PER_CALL + 1) as f64);
        let mut reported = Reported::default();
        let times: Vec<usize> =
            (0..4).flat_map(|_| reported.new_values(&now)).map(|(_, times)| times).collect();
        assert_eq!(times, [MAX_VALUES_PER_CALL as usize, MAX_VALUES_PER_CALL as usize, 1]);
    }
}
