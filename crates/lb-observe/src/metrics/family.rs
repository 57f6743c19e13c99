//! Encodes a metric family from a list of labelled values.

use std::{borrow::Cow, fmt};

use lb_model::escape_control_characters;
use prometheus_client::{
    encoding::{DescriptorEncoder, EncodeMetric},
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
    let metric_type = match kind {
        MetricKind::Counter => MetricType::Counter,
        MetricKind::Gauge => MetricType::Gauge,
    };
    let mut metric = encoder.encode_descriptor(name, help, None, metric_type)?;
    for (mut labels, value) in rows {
        for (_, text) in &mut labels {
            if let Cow::Owned(escaped) = escape_control_characters(text) {
                *text = escaped;
            }
        }
        let row = metric.encode_family(&labels)?;
        match kind {
            MetricKind::Counter => ConstCounter::new(value).encode(row)?,
            MetricKind::Gauge => {
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                ConstGauge::new(value).encode(row)?;
            }
        }
    }
    Ok(())
}
