//! Encodes a metric family from a list of labelled values.

use std::{borrow::Cow, fmt};

use lb_model::escape_control_characters;
use prometheus_client::{
    encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};

/// The labels of one time series, as pairs of name and value.
pub(super) type Labels = Vec<(&'static str, String)>;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricKind {
    /// A monotonically increasing counter. The encoder appends `_total` to its name.
    Counter,
    /// A value that can go up and down. Also used for counters whose MetalLB name does not end in
    /// `_total`.
    Gauge,
}

/// Encodes a metric family with one time series for each pair of labels and value in `rows`.
pub(super) fn encode_metric_family(
    encoder: &mut DescriptorEncoder<'_>,
    kind: MetricKind,
    name: &str,
    help: &str,
    rows: impl IntoIterator<Item = (Labels, u64)>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, kind.into())?;
    rows.into_iter().try_for_each(|(labels, value)| {
        let labels = labels
            .iter()
            .map(|(name, text)| (*name, escape_control_characters(text)));
        encode_series(&mut metric, kind, &Vec::from_iter(labels), value)
    })
}

/// Encodes a metric family like [`encode_metric_family`], but allocates no memory for a series.
pub(super) fn encode_borrowed_family<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    kind: MetricKind,
    name: &str,
    help: &str,
    mut rows: impl Iterator<Item = ([(&'static str, &'a str); N], u64)>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, kind.into())?;
    rows.try_for_each(|(labels, value)| {
        let labels = labels.map(|(name, text)| (name, escape_control_characters(text)));
        encode_series(&mut metric, kind, &labels, value)
    })
}

fn encode_series(
    metric: &mut MetricEncoder<'_>,
    kind: MetricKind,
    labels: &[(&'static str, Cow<'_, str>)],
    value: u64,
) -> fmt::Result {
    let series = metric.encode_family(&labels)?;
    match kind {
        MetricKind::Counter => ConstCounter::new(value).encode(series),
        MetricKind::Gauge => {
            ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)).encode(series)
        }
    }
}

impl From<MetricKind> for MetricType {
    fn from(kind: MetricKind) -> Self {
        match kind {
            MetricKind::Counter => Self::Counter,
            MetricKind::Gauge => Self::Gauge,
        }
    }
}
