//! Histograms of durations and sizes, with fixed buckets. Recording a value costs two atomic additions, and
//! neither locks nor allocates.

use std::marker::PhantomData;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Defines the upper bounds of a histogram's buckets, in nanoseconds or bytes.
pub(crate) trait Scale {
    const BOUNDS: [u64; BOUND_COUNT];
    /// The divisor that converts a value to the exported unit (seconds or bytes).
    const UNIT: f64;
}

/// The number of bucket bounds in each histogram. An extra bucket holds values above the last bound.
const BOUND_COUNT: usize = 16;

const NANOS_PER_MICROSECOND: u64 = 1000;
const NANOS_PER_MILLISECOND: u64 = 1_000_000;
const NANOS_PER_SECOND: f64 = 1e9;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Converts histogram bucket bounds to nanoseconds. `unit` is the number of nanoseconds in one unit of
/// `bounds`.
const fn to_nanos(unit: u64, mut bounds: [u64; BOUND_COUNT]) -> [u64; BOUND_COUNT] {
    let mut i = 0;
    while i < BOUND_COUNT {
        bounds[i] *= unit;
        i += 1;
    }
    bounds
}

/// Histogram buckets from 100 µs to 10 s, for timing a single network exchange.
#[derive(Debug, Default)]
pub(crate) struct ShortTimes;

impl Scale for ShortTimes {
    const BOUNDS: [u64; BOUND_COUNT] = to_nanos(
        NANOS_PER_MICROSECOND,
        [
            100, 250, 500, 1000, 2500, 5000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
            2_500_000, 5_000_000, 10_000_000,
        ],
    );
    const UNIT: f64 = NANOS_PER_SECOND;
}

/// Histogram buckets from 50 ms to 5 minutes, for timing processes that span several gossip or probe rounds.
#[derive(Debug, Default)]
pub(crate) struct LongTimes;

impl Scale for LongTimes {
    const BOUNDS: [u64; BOUND_COUNT] = to_nanos(
        NANOS_PER_MILLISECOND,
        [
            50, 100, 250, 500, 1000, 2000, 3000, 5000, 7500, 10_000, 15_000, 20_000, 30_000, 60_000, 120_000,
            300_000,
        ],
    );
    const UNIT: f64 = NANOS_PER_SECOND;
}

/// Histogram buckets for sizes from 64 bytes to 64 MiB.
#[derive(Debug, Default)]
pub(crate) struct ByteSizes;

impl Scale for ByteSizes {
    // Bounds double up to 64 KiB, then quadruple.
    const BOUNDS: [u64; BOUND_COUNT] = [
        64,
        128,
        256,
        512,
        KIB,
        2 * KIB,
        4 * KIB,
        8 * KIB,
        16 * KIB,
        32 * KIB,
        64 * KIB,
        256 * KIB,
        MIB,
        4 * MIB,
        16 * MIB,
        64 * MIB,
    ];
    const UNIT: f64 = 1.0;
}

/// The atomic counters behind a [`Histogram`].
#[derive(Debug, Default)]
pub(crate) struct Buckets<S> {
    counts: [AtomicU64; BOUND_COUNT + 1],
    sum: AtomicU64,
    scale: PhantomData<S>,
}

impl<S: Scale> Buckets<S> {
    /// Records a duration.
    pub(crate) fn observe(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.observe_value(nanos);
    }

    /// Records a value in the unit of the scale's bounds.
    pub(crate) fn observe_value(&self, value: u64) {
        let bucket = S::BOUNDS.iter().position(|bound| value <= *bound).unwrap_or(BOUND_COUNT);
        self.counts[bucket].fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    pub(crate) fn read(&self) -> Histogram {
        Histogram {
            bounds: S::BOUNDS.iter().map(|bound| *bound as f64 / S::UNIT).collect(),
            counts: self.counts.iter().map(|count| count.load(Relaxed)).collect(),
            sum: self.sum.load(Relaxed) as f64 / S::UNIT,
        }
    }
}

/// A snapshot of a histogram. Values are in seconds or bytes.
///
/// The buckets range from 0.1 ms to 10 s for a single network exchange, from 50 ms to 300 s for detection, suspicion
/// and spread times, and from 64 B to 64 MiB for sizes. The count and the sum are exact, but quantiles are only as
/// precise as the buckets.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Histogram {
    /// The inclusive upper bounds of the buckets, in ascending order.
    pub bounds: Vec<f64>,
    /// The number of values in each bucket. An extra element at the end counts the values above the last
    /// bound.
    pub counts: Vec<u64>,
    /// The sum of all values.
    pub sum: f64,
}

impl Histogram {
    /// Returns the number of recorded values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the mean of all values, or `None` if the histogram is empty.
    #[must_use]
    pub fn mean(&self) -> Option<f64> {
        let count = self.count();
        (count > 0).then(|| self.sum / count as f64)
    }

    /// Returns the upper bound of the bucket that contains the quantile `share` (0 to 1).
    ///
    /// Returns infinity if the quantile is above the last bound, and `None` if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<f64> {
        // The position of the quantile among the sorted values, starting at 1.
        let exact_rank = self.count() as f64 * share.clamp(0.0, 1.0);
        let rank = exact_rank.ceil().max(1.0) as u64;

        let mut cumulative_count = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            cumulative_count += count;
            if cumulative_count >= rank {
                let upper_bound = self.bounds.get(bucket).copied();
                return Some(upper_bound.unwrap_or(f64::INFINITY));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_bounds_ascend_between_the_documented_ones() {
        fn of<S: Scale + Default>() -> (f64, f64) {
            assert!(S::BOUNDS.is_sorted_by(|a, b| a < b));
            let Histogram { bounds, counts, .. } = Buckets::<S>::default().read();
            assert_eq!(counts.len(), bounds.len() + 1);
            (bounds[0], bounds[BOUND_COUNT - 1])
        }
        assert_eq!(of::<ShortTimes>(), (0.0001, 10.0));
        assert_eq!(of::<LongTimes>(), (0.05, 300.0));
        assert_eq!(of::<ByteSizes>(), (64.0, 67_108_864.0));
    }

    #[test]
    fn histogram_counts_a_value_in_the_first_bucket_that_holds_it() {
        let buckets = Buckets::<ShortTimes>::default();
        for time in [0, 100, 101, 1000, 20_000_000].map(Duration::from_micros) {
            buckets.observe(time);
        }
        let histogram = buckets.read();
        assert_eq!(histogram.counts[..4], [2, 1, 0, 1]);
        assert_eq!(histogram.counts[BOUND_COUNT], 1);
        assert_eq!(histogram.count(), 5);
        assert!((histogram.sum - 20.001_201).abs() < 1e-9);
    }

    #[test]
    fn histogram_quantile_is_the_upper_bound_of_its_bucket() {
        let buckets = Buckets::<ShortTimes>::default();
        assert_eq!((buckets.read().quantile(0.5), buckets.read().mean()), (None, None));
        for n in 0..99 {
            buckets.observe(Duration::from_millis(if n < 50 { 1 } else { 80 }));
        }
        let histogram = buckets.read();
        assert_eq!([0.0, 0.5, 0.51, 1.0].map(|q| histogram.quantile(q)), [0.001, 0.001, 0.1, 0.1].map(Some));
        buckets.observe(Duration::from_secs(60));
        assert_eq!(buckets.read().quantile(1.0), Some(f64::INFINITY));
    }
}
