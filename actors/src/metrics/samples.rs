//! Metrics in their exported form: values with names and labels.
//!
//! A *row* of the table in `table.rs` pairs one value with the descriptors of the metrics that it feeds.
//! [`ToSamples`] walks that value: each map adds a label value, and each number or histogram becomes a [`Sample`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use memberlist_protocol::internal::btree_map;
use memberlist_protocol::membership::Name;
use memberlist_protocol::util::text::name;

use super::{Counters, Histogram, InboxMetrics, LaneMetrics};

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
    let empty_metrics = Counters::default().read();
    let bounds = empty_metrics.samples().into_iter().filter_map(|sample| match sample.value {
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
    /// Appends this value's samples to `samples`.
    ///
    /// `row` describes the metrics of the table row, including their label keys. `label_values` starts empty, and each
    /// enclosing map or list adds the key under which it holds this value.
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>);
}

impl ToSamples for Value {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        for metric in row {
            let label_keys = metric.labels.iter().copied();
            let labels = label_keys.zip(label_values.iter().cloned()).collect();
            samples.push(Sample { name: metric.name, labels, value: self.clone() });
        }
    }
}

/// Exports a number as a gauge or as a counter, whichever the row declares.
impl ToSamples for u64 {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let is_gauge = row.first().is_some_and(|metric| metric.kind == Kind::Gauge);
        let value = if is_gauge { Value::Gauge(*self as f64) } else { Value::Counter(*self) };
        value.export(row, label_values, samples);
    }
}

/// Exports a duration as a gauge, in seconds.
impl ToSamples for Duration {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        Value::Gauge(self.as_secs_f64()).export(row, label_values, samples);
    }
}

/// Exports a time as a Unix timestamp, in seconds.
impl ToSamples for SystemTime {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        if let Ok(since_epoch) = self.duration_since(Self::UNIX_EPOCH) {
            since_epoch.export(row, label_values, samples);
        }
    }
}

/// Exports the contained value. `None` produces no sample.
impl<T: ToSamples> ToSamples for Option<T> {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        if let Some(value) = self {
            value.export(row, label_values, samples);
        }
    }
}

impl ToSamples for Histogram {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        Value::Histogram(self.clone()).export(row, label_values, samples);
    }
}

/// Exports each array element as a separate metric. The first element belongs to the first metric in the
/// table row, and so on.
impl<const N: usize> ToSamples for [u64; N] {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        for (metric, value) in row.iter().zip(self) {
            value.export(std::slice::from_ref(metric), label_values, samples);
        }
    }
}

impl ToSamples for LaneMetrics {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let Self { queued, queued_bytes, delivered, undelivered, received, received_bytes, refused } = *self;
        let values = [queued, queued_bytes, delivered, undelivered, received, received_bytes, refused];
        values.export(row, label_values, samples);
    }
}

impl ToSamples for InboxMetrics {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let Self { offered, taken, dropped, coalesced, refused, waiting } = *self;
        let values = [offered, taken, dropped, coalesced, refused, waiting];
        values.export(row, label_values, samples);
    }
}

/// Exports each value, with its key as a further label value.
impl<K: LabelValue, V: ToSamples> ToSamples for BTreeMap<K, V> {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        for (key, value) in self {
            let with_key = [label_values, &[key.text()]].concat();
            value.export(row, &with_key, samples);
        }
    }
}

/// Exports each value, with its key as a further label value.
impl<K: LabelValue, V: ToSamples> ToSamples for Vec<(K, V)> {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        for (key, value) in self {
            let with_key = [label_values, &[key.text()]].concat();
            value.export(row, &with_key, samples);
        }
    }
}

/// Exports the samples of the tuple's first element, followed by those of its second element.
impl<A: ToSamples, B: ToSamples> ToSamples for (A, B) {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        let (first, second) = self;
        first.export(row, label_values, samples);
        second.export(row, label_values, samples);
    }
}

impl<T: ToSamples> ToSamples for &T {
    fn export(&self, row: &[Described], label_values: &[Cow<'static, str>], samples: &mut Vec<Sample>) {
        (**self).export(row, label_values, samples);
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
