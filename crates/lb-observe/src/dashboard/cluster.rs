//! Merges the dashboards of several nodes into one for their cluster.
//!
//! It adds up the nodes' rates. A rate of the summed counters would jump whenever a node starts or stops answering.

use std::collections::BTreeMap;

use lb_api::{NodeRow, merge_rows};

use super::{AgentSample, Dashboard, Timestamped, TrafficRates, track_vip_owners};

/// The nodes that a dashboard of a cluster covers, and those that it lacks.
pub struct ClusterNodes {
    /// The number of nodes whose counters it has.
    pub answered_count: usize,
    /// The nodes whose agents have not answered, each with the reason.
    pub unanswered: BTreeMap<String, String>,
}

impl Dashboard {
    /// Merges the dashboards of `nodes`, of which the first supplies the findings and the owners. `previous` is the
    /// last result. Returns `None` if no node has answered.
    pub fn merge(
        nodes: &[&Self],
        unanswered: BTreeMap<String, String>,
        previous: Option<&Self>,
    ) -> Option<Self> {
        let add_rates = |first, second| TrafficRates::sum([first, second].into_iter());
        let (services, service_rates) = merge_table(
            nodes,
            |node| (&node.latest_sample.services.value, &node.service_rates),
            add_rates,
        );
        let (backends, backend_rates) = merge_table(
            nodes,
            |node| (&node.latest_sample.backends.value, &node.backend_rates),
            add_rates,
        );
        let (verdict_counts, verdict_rates) = merge_table(
            nodes,
            |node| {
                (
                    &node.latest_sample.verdict_counts.value,
                    &node.packet_and_bit_rates_by_verdict,
                )
            },
            |first, second| (first.0 + second.0, first.1 + second.1),
        );
        let (first, others) = nodes.split_first()?;
        let mut sample = AgentSample {
            status: Timestamped::now(first.latest_sample.status.value.clone()),
            verdict_counts: Timestamped::now(verdict_counts),
            services: Timestamped::now(services),
            backends: Timestamped::now(backends),
        };
        // The owners come first, because they take each claim in the status for one of its node.
        let vip_owners = track_vip_owners(&sample, previous);
        for other in others {
            let claims = &other.latest_sample.status.value.announced_vips;
            sample.status.value.announced_vips.extend_from_slice(claims);
        }
        let drops = nodes
            .iter()
            .filter_map(|node| node.dropped_packets_per_second);
        Some(Self {
            latest_sample: sample,
            service_rates,
            backend_rates,
            packet_and_bit_rates_by_verdict: verdict_rates,
            total_rates: nodes
                .iter()
                .filter_map(|node| node.total_rates)
                .reduce(add_rates),
            dropped_packets_per_second: drops.reduce(|first, second| first + second),
            vip_owners,
            cluster_nodes: Some(ClusterNodes {
                answered_count: nodes.len(),
                unanswered,
            }),
        })
    }
}

/// Merges the rows that `select` finds on each node, and adds up the rates that are known for them.
fn merge_table<T: NodeRow, R: Copy>(
    nodes: &[&Dashboard],
    select: impl Fn(&Dashboard) -> (&Vec<T>, &Vec<Option<R>>),
    add: impl Fn(R, R) -> R,
) -> (Vec<T>, Vec<Option<R>>) {
    let mut sums: BTreeMap<T::Key, Option<R>> = BTreeMap::new();
    for (rows, rates) in nodes.iter().map(|node| select(node)) {
        for (row, rate) in rows.iter().zip(rates) {
            let sum = sums.entry(row.key()).or_default();
            *sum = sum.iter().chain(rate).copied().reduce(&add);
        }
    }
    let rows = merge_rows(nodes.iter().flat_map(|node| select(node).0));
    (rows, sums.into_values().collect())
}
