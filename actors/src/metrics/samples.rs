//! Metrics in their exported form: values with names and labels.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use memberlist_protocol::internal::btree_map;
use memberlist_protocol::membership::Name;

use super::{Counters, Histogram, InboxMetrics, LaneMetrics};
use memberlist_protocol::util::text::name;

/// The kind of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of values over buckets.
    Histogram,
}

/// The descriptor of a metric: its name, kind, unit, label keys and help text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "descriptor")]
pub struct Described {
    /// The exported name.
    pub name: &'static str,
    /// Whether the metric is a counter, a gauge or a histogram.
    pub kind: Kind,
    /// The unit: `seconds`, `bytes`, or an empty string for plain numbers.
    pub unit: &'static str,
    /// The label keys.
    pub labels: &'static [&'static str],
    /// A short help text.
    pub help: &'static str,
}

impl Described {
    pub(super) const fn new(
        name: &'static str,
        kind: Kind,
        unit: &'static str,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        Self { name, kind, unit, labels, help }
    }
}

/// Returns the upper bucket bounds of each histogram, by metric name. Some exporters need the bounds in
/// advance.
#[must_use]
pub fn histograms() -> BTreeMap<&'static str, Vec<f64>> {
    let samples = Counters::default().read().samples().into_iter();
    let bounds = samples.filter_map(|sample| match sample.value {
        Value::Histogram(histogram) => Some((sample.name, histogram.bounds)),
        _ => None,
    });
    btree_map(bounds)
}

/// The value of a metric.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// The value of a counter.
    Counter(u64),
    /// The value of a gauge.
    Gauge(f64),
    /// The value of a histogram.
    Histogram(Histogram),
}

/// A single value, with its metric name and labels.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Sample {
    /// The metric's name, as listed in [`TABLE`](super::TABLE).
    pub name: &'static str,
    /// The labels, as key-value pairs. Values that come from peers are escaped and truncated.
    pub labels: Vec<(&'static str, Cow<'static, str>)>,
    /// The value.
    pub value: Value,
}

/// A value that can be converted to exported samples for one row of the metrics table.
pub(super) trait ToSamples {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>);
}

impl ToSamples for Value {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        samples.extend(row.iter().map(|metric| Sample {
            name: metric.name,
            labels: metric.labels.iter().copied().zip(labels.iter().cloned()).collect(),
            value: self.clone(),
        }));
    }
}

impl ToSamples for u64 {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let is_gauge = row.first().is_some_and(|metric| metric.kind == Kind::Gauge);
        let value = if is_gauge { Value::Gauge(*self as f64) } else { Value::Counter(*self) };
        value.export(row, labels, samples);
    }
}

/// Exports a duration as a gauge, in seconds.
impl ToSamples for Duration {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        Value::Gauge(self.as_secs_f64()).export(row, labels, samples);
    }
}

/// Exports a time as a Unix timestamp, in seconds.
impl ToSamples for SystemTime {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        self.duration_since(Self::UNIX_EPOCH).ok().export(row, labels, samples);
    }
}

/// Exports the contained value. `None` produces no sample.
impl<T: ToSamples> ToSamples for Option<T> {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        if let Some(value) = self {
            value.export(row, labels, samples);
        }
    }
}

impl ToSamples for Histogram {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        Value::Histogram(self.clone()).export(row, labels, samples);
    }
}

/// Exports each array element as a separate metric. The first element belongs to the first metric in the
/// table row, and so on.
impl<const N: usize> ToSamples for [u64; N] {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        row.chunks(1).zip(self).for_each(|(metric, value)| value.export(metric, labels, samples));
    }
}

impl ToSamples for LaneMetrics {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let Self { queued, queued_bytes, delivered, undelivered, received, received_bytes, refused } = *self;
        [queued, queued_bytes, delivered, undelivered, received, received_bytes, refused]
            .export(row, labels, samples);
    }
}

impl ToSamples for InboxMetrics {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let Self { offered, taken, dropped, coalesced, refused, waiting } = *self;
        [offered, taken, dropped, coalesced, refused, waiting].export(row, labels, samples);
    }
}

impl<K: LabelValue, V: ToSamples> ToSamples for BTreeMap<K, V> {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        for (label, value) in self {
            value.export(row, &[labels, &[label.text()]].concat(), samples);
        }
    }
}

impl<K: LabelValue, V: ToSamples> ToSamples for Vec<(K, V)> {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        for (label, value) in self {
            value.export(row, &[labels, &[label.text()]].concat(), samples);
        }
    }
}

/// Exports the samples of the tuple's first element, followed by those of its second element.
impl<A: ToSamples, B: ToSamples> ToSamples for (A, B) {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        self.0.export(row, labels, samples);
        self.1.export(row, labels, samples);
    }
}

impl<T: ToSamples> ToSamples for &T {
    fn export(&self, row: &[Described], labels: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        (**self).export(row, labels, samples);
    }
}

/// A type that can be used as the value of a metric label.
pub(super) trait LabelValue {
    fn text(&self) -> Cow<'static, str>;
}

impl LabelValue for &'static str {
    fn text(&self) -> Cow<'static, str> {
        Cow::Borrowed(self)
    }
}

/// Escapes and truncates a name for use as a label value, because names can come from peers.
impl LabelValue for Name {
    fn text(&self) -> Cow<'static, str> {
        name(self).to_string().into()
    }
}
