//! Encodes the metrics of the flow table and of the SNAT ports.

use std::fmt;

use lb_api::FlowTableStatus;
use prometheus_client::encoding::DescriptorEncoder;

use super::family::{Labels, MetricKind, encode_metric_family};

/// Encodes the usage of the flow table and of the SNAT ports, and the eviction counters.
pub(super) fn encode_usage_metrics(
    encoder: &mut DescriptorEncoder<'_>,
    table: &FlowTableStatus,
) -> fmt::Result {
    let ports = table.fullest_snat_ports.as_ref();
    let gauges = [
        (
            "naru_flow_table_max_flows",
            "Flows that the flow table is sized for",
            table.max_flows,
        ),
        (
            "naru_flow_table_entries",
            "Flows in the flow table",
            table.entries,
        ),
        (
            "naru_flow_table_established",
            "Established TCP connections and active UDP and SCTP flows in the flow table",
            table.established,
        ),
        (
            "naru_snat_ports_used",
            "SNAT ports in use towards the backend with the largest share in use",
            ports.map_or(0, |ports| ports.used),
        ),
        (
            "naru_snat_ports_max",
            "SNAT ports towards the backend with the largest share in use; 0 if no port is in use",
            ports.map_or(0, |ports| ports.max),
        ),
    ];
    for (name, help, value) in gauges {
        let rows = [(Labels::new(), value.into())];
        encode_metric_family(encoder, MetricKind::Gauge, name, help, rows)?;
    }
    let help =
        "Times that a flow got another backend, because its own refused it or did not answer";
    let retries = [(Vec::new(), table.retries)].into_iter();
    encode_metric_family(
        encoder,
        MetricKind::Counter,
        "naru_flow_retries",
        help,
        retries,
    )?;
    let evicted = table.evicted_by_state.iter();
    let evicted = evicted.map(|(state, &count)| (vec![("state", state.clone())], count));
    let name = "naru_flow_table_evictions";
    let help = "Flows that the full flow table evicted before they expired, by their state";
    encode_metric_family(encoder, MetricKind::Counter, name, help, evicted)
}
