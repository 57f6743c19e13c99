//! Finds the connections and UDP flows that depend on a node which can no longer serve them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::{Addr, Protocol};
use lb_model::{EndpointCondition, Service};
use lb_node::datapath::{DeadNode, FailedBackends, FailedBackendsByService};

use super::{Ending, Inputs};

/// Time for which a VIP's previous owner must be down before the connections through it are reset.
const RESET_DELAY: Duration = Duration::from_secs(7);
/// Time allowed for the last replicated flow entries to arrive from an address's previous owner after a
/// handover.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct DeadNodeRules {
    /// The nodes that are down, and whose connections have been reset.
    already_reset: BTreeSet<String>,
}

impl DeadNodeRules {
    /// Resets the connections that depend on a node once it has been down for [`RESET_DELAY`]. Does so
    /// once per outage.
    ///
    /// If this node hears no peer, its own switch may have failed, so it resets nothing until packets
    /// from the LAN show that its link works. To get such packets, it probes a few clients of these
    /// connections.
    pub(super) fn end_connections(&mut self, inputs: &Inputs<'_>, now: Instant) -> Vec<Ending> {
        let mut down: BTreeMap<&String, Instant> =
            inputs.excluded_nodes.list_down_nodes().collect();
        self.already_reset
            .retain(|name| down.remove(name).is_some());
        let has_vips = |node: &DeadNode| !node.vips.is_empty();
        if inputs.excluded_nodes.may_this_node_be_isolated() {
            let nodes = down
                .into_keys()
                .map(|name| describe_dead_node(inputs, name));
            return nodes
                .filter(has_vips)
                .map(Ending::ProbeClientsOfNode)
                .collect();
        }
        let mut endings = Vec::new();
        if !down.is_empty() {
            endings.extend(move_udp_flows_off_shared_backends(inputs));
        }
        for (name, _) in down
            .into_iter()
            .filter(|(_, since)| now >= *since + RESET_DELAY)
        {
            self.already_reset.insert(name.clone());
            let node = Some(describe_dead_node(inputs, name)).filter(has_vips);
            endings.extend(
                node.map(|node| Ending::ResetThroughNode(name.clone(), node, Duration::ZERO)),
            );
        }
        endings
    }
}

/// Removes a service's UDP flows to a backend on a dead node if another service keeps that backend
/// as its last one. Such a backend still counts as alive in the BPF maps, so the BPF program does
/// not move its flows to another backend, as it does for all other dead backends.
fn move_udp_flows_off_shared_backends(inputs: &Inputs<'_>) -> Option<Ending> {
    let list_on_dead_nodes = |service: &Service, is_unhealthy: bool| {
        let endpoints = service.endpoints.iter().filter(|(_, endpoint)| {
            let node = endpoint.node.as_ref();
            node.is_some_and(|node| inputs.excluded_nodes.contains(node))
                && (endpoint.condition == EndpointCondition::Unhealthy) == is_unhealthy
        });
        endpoints
            .map(|(address, _)| *address)
            .collect::<BTreeSet<_>>()
    };
    let services = inputs
        .maps
        .service_names
        .iter()
        .filter_map(|(index, name)| {
            let service = inputs.desired.services.get(name)?;
            (service.protocol() == Some(Protocol::Udp)).then_some((*index, service))
        });
    let services: Vec<_> = services.collect();
    let kept = services
        .iter()
        .flat_map(|(_, service)| list_on_dead_nodes(service, false));
    let kept: BTreeSet<_> = kept.collect();
    let failed = services.iter().filter_map(|(index, service)| {
        let failed = FailedBackends {
            addresses: &list_on_dead_nodes(service, true) & &kept,
            ..FailedBackends::default()
        };
        (!failed.addresses.is_empty()).then_some((*index, failed))
    });
    let failed: FailedBackendsByService = failed.collect();
    (!failed.is_empty()).then_some(Ending::RemoveUdpFlowsToBackends(failed))
}

/// Resets the connections that pass through the previous owner of a `gained` floating address, if that
/// node cannot send replies to the clients without the address.
pub(super) fn reset_through_stranded_owners(
    inputs: &Inputs<'_>,
    gained: &BTreeMap<IpAddr, bool>,
) -> Vec<Ending> {
    let previous_owners = inputs.ownership.list_previous_owners();
    let stranded = previous_owners.filter(|(ip, _)| gained.get(ip) == Some(&false));
    let endings = stranded.map(|(ip, name)| {
        let node = DeadNode {
            vips: [ip.into()].into(),
            are_backends_reachable: true,
            ..describe_dead_node(inputs, name)
        };
        Ending::ResetThroughNode(name.clone(), node, REPLICATION_DELAY)
    });
    endings.collect()
}

/// Returns the VIPs that this node has taken over from the node `name`, and the addresses of that node
/// and of its backends.
fn describe_dead_node(inputs: &Inputs<'_>, name: &String) -> DeadNode {
    let ownership = inputs.ownership;
    let taken_over = ownership.list_owner_histories().filter(|(ip, history)| {
        history.previous_owner.as_ref() == Some(name)
            && ownership.announced_addresses().contains_key(ip)
    });
    let endpoints = inputs
        .desired
        .services
        .values()
        .flat_map(|service| &service.endpoints);
    let backends = endpoints.filter(|(_, endpoint)| endpoint.node.as_ref() == Some(name));
    let addresses = backends
        .map(|(address, _)| address.ip())
        .chain((inputs.list_host_addresses)(name));
    DeadNode {
        are_backends_reachable: false,
        vips: taken_over.map(|(ip, _)| ip.into()).collect(),
        addresses: addresses.map(Addr::from).collect(),
    }
}
