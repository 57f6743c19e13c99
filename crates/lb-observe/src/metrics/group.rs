//! The metrics of the gossip group's nodes and standbys, and of how often this node has started and
//! stopped announcing each address.

use std::{collections::BTreeMap, fmt};

use lb_api::Status;
use prometheus_client::encoding::DescriptorEncoder;

use super::family::{Labels, MetricKind, encode_metric_family};

/// The values of the `state` label of the metric `naru_nodes`. Each always has a time series, so that an
/// alert sees a count return to zero.
const NODE_STATES: [&str; 9] = [
    "ready",
    "starting",
    "held down",
    "leaving",
    "maintenance",
    "stopped",
    "lost",
    "unreachable",
    "never heard",
];

pub(super) fn encode_node_and_address_move_metrics(
    encoder: &mut DescriptorEncoder<'_>,
    status: &Status,
) -> fmt::Result {
    let moves = status.address_moves.iter().flat_map(|(ip, moves)| {
        [("gained", moves.gains), ("lost", moves.losses)].map(|(direction, count)| {
            (
                vec![("ip", ip.to_string()), ("direction", direction.to_owned())],
                count,
            )
        })
    });
    let help = "Gains and losses of an address by this node";
    encode_metric_family(
        encoder,
        MetricKind::Counter,
        "naru_address_moves",
        help,
        moves,
    )?;
    let owned = status.list_owners().into_keys().map(|ip| (ip, 0));
    let without_standby = status.addresses_without_standby.iter().map(|ip| (*ip, 1));
    let rows = BTreeMap::from_iter(owned.chain(without_standby)).into_iter();
    encode_metric_family(
        encoder,
        MetricKind::Gauge,
        "naru_address_without_standby",
        "1 if other nodes are meant to take over an address, but none of them can",
        rows.map(|(ip, value)| (vec![("ip", ip.to_string())], value)),
    )?;
    let nodes = status.gossip.iter().flat_map(|gossip| {
        NODE_STATES.map(|state| {
            let count = gossip
                .list_node_states()
                .filter(|(_, other)| *other == state)
                .count();
            let labels: Labels = vec![("state", state.replace(' ', "_"))];
            (labels, count as u64)
        })
    });
    let help = "Nodes of the gossip group, by their state as this node sees it";
    encode_metric_family(encoder, MetricKind::Gauge, "naru_nodes", help, nodes)
}
