//! Writes metrics to the `metrics` facade, and thus to any exporter that the application has installed.
//!
//! Each version of the facade has its own recorder, which an exporter for another version never reads. The modules
//! `v0_24` and `v0_25` therefore each implement [`Facade`] for one version.

use std::borrow::Cow;
use std::fmt::Debug;

use super::{Histogram, Kind, Metrics, TABLE, Value};

pub(super) type Text = Cow<'static, str>;

/// The recorder of one version of the `metrics` crate.
pub(super) trait Facade {
    type Label: Clone + Debug + Ord;

    fn label(key: Text, value: Text) -> Self::Label;
    fn set_counter(name: Text, labels: Vec<Self::Label>, count: u64);
    fn set_gauge(name: Text, labels: Vec<Self::Label>, value: f64);
    /// Registers a histogram, and records each value as often as its count says.
    fn add_to_histogram(name: Text, labels: Vec<Self::Label>, values: &[(f64, usize)]);
    fn describe(name: Text, kind: Kind, unit: Option<&str>, help: &'static str);
}

/// Declares a type that implements [`Facade`] with the given version of the `metrics` crate.
macro_rules! declare_facade {
    ($name:ident, $metrics:ident) => {
        #[derive(Debug)]
        struct $name;

        impl $crate::metrics::facade::Facade for $name {
            type Label = ::$metrics::Label;

            fn label(key: Text, value: Text) -> Self::Label {
                ::$metrics::Label::new(key, value)
            }

            fn set_counter(name: Text, labels: Vec<Self::Label>, count: u64) {
                ::$metrics::counter!(name, labels).absolute(count);
            }

            fn set_gauge(name: Text, labels: Vec<Self::Label>, value: f64) {
                ::$metrics::gauge!(name, labels).set(value);
            }

            fn add_to_histogram(name: Text, labels: Vec<Self::Label>, values: &[(f64, usize)]) {
                let histogram = ::$metrics::histogram!(name, labels);
                for &(value, count) in values {
                    histogram.record_many(value, count);
                }
            }

            fn describe(name: Text, kind: Kind, unit: Option<&str>, help: &'static str) {
                let unit = unit.map(|unit| match unit {
                    "seconds" => ::$metrics::Unit::Seconds,
                    "bytes" => ::$metrics::Unit::Bytes,
                    _ => ::$metrics::Unit::Count,
                });
                ::$metrics::with_recorder(|recorder| match kind {
                    Kind::Counter => recorder.describe_counter(name.into(), unit, help.into()),
                    Kind::Gauge => recorder.describe_gauge(name.into(), unit, help.into()),
                    Kind::Histogram => recorder.describe_histogram(name.into(), unit, help.into()),
                });
            }
        }
    };
}
pub(super) use declare_facade;

/// Converts the application's labels to the facade's type.
pub(super) fn to_labels<F: Facade>(labels: &[(&str, &str)]) -> Vec<F::Label> {
    labels.iter().map(|(key, value)| F::label(key.to_string().into(), value.to_string().into())).collect()
}

/// Writes all counters and gauges to the recorder. Histograms are passed to `record_histogram` instead.
pub(super) fn record<F: Facade>(
    metrics: &Metrics,
    common_labels: &[F::Label],
    mut record_histogram: impl FnMut(&'static str, Vec<F::Label>, &Histogram),
) {
    for sample in metrics.samples() {
        let mut labels = common_labels.to_vec();
        labels.extend(sample.labels.into_iter().map(|(key, value)| F::label(key.into(), value)));

        match sample.value {
            Value::Counter(count) => F::set_counter(sample.name.into(), labels, count),
            Value::Gauge(value) => F::set_gauge(sample.name.into(), labels, value),
            Value::Histogram(histogram) => record_histogram(sample.name, labels, &histogram),
        }
    }
}

/// Registers the description and the unit of each metric.
pub(super) fn describe<F: Facade>() {
    for metric in TABLE {
        F::describe(metric.name.into(), metric.kind, Some(metric.unit), metric.help);
    }
}
