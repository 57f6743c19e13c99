//! Decides which nodes can no longer serve their connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::Addr;
use lb_compile::flow_failures::DeadNode;

use super::{Ending, Inputs};

/// Time for which a VIP's previous owner must be down before the connections through it are reset.
const RESET_DELAY: Duration = Duration::from_secs(7);
/// Time allowed for the last replicated flow entries to arrive from an address's previous owner after a
/// handover.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);
/// Time for which a dead node's backends lose their connections although they still get new ones. A connection
/// that is established later shows that such a backend works.
const FULL_RESET_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct DeadNodeRules {
    /// The time since which each node counts as dead.
    dead_since_by_node: BTreeMap<String, Instant>,
    /// The takeover time of each floating address whose previous owner is stranded. A stranded node reached the clients
    /// only through that address, so it can no longer send them replies.
    stranded_since_by_address: BTreeMap<IpAddr, Instant>,
    unplugged_since_by_vip: BTreeMap<IpAddr, Instant>,
}

impl DeadNodeRules {
    /// Returns the VIPs for which this node itself has been without a way to the backends for [`RESET_DELAY`].
    pub(super) fn list_unplugged_vips(
        &mut self,
        inputs: &Inputs<'_>,
        now: Instant,
    ) -> BTreeSet<Addr> {
        let since_by_vip = &mut self.unplugged_since_by_vip;
        since_by_vip.retain(|ip, _| inputs.unplugged_vips.contains(ip));
        let vips = inputs.unplugged_vips.iter().copied();
        vips.filter(|ip| now >= *since_by_vip.entry(*ip).or_insert(now) + RESET_DELAY)
            .map(Addr::from)
            .collect()
    }

    /// Records the `gained` floating addresses, each with whether its previous owner still reaches the clients.
    pub(super) fn record_stranded_owners(&mut self, gained: &BTreeMap<IpAddr, bool>, now: Instant) {
        for (&ip, reaches_clients) in gained {
            match reaches_clients {
                true => self.stranded_since_by_address.remove(&ip),
                false => self.stranded_since_by_address.insert(ip, now),
            };
        }
    }

    /// Returns the former owners that are stranded, or have been down for [`RESET_DELAY`]. If this node hears
    /// no peer, its own switch may have failed, so no node is down until packets show that its link works.
    pub(super) fn list_dead_nodes(&mut self, inputs: &Inputs<'_>, now: Instant) -> Vec<DeadNode> {
        let (excluded, ownership) = (inputs.excluded_nodes, inputs.ownership);
        let down = excluded.list_down_nodes().filter(|(_, since)| {
            now >= *since + RESET_DELAY && !excluded.may_this_node_be_isolated()
        });
        let mut dead =
            Vec::from_iter(down.filter_map(|(name, _)| describe_dead_node(inputs, name)));
        self.dead_since_by_node
            .retain(|name, _| dead.iter().any(|node| node.name == *name));
        for node in &mut dead {
            let since = *self
                .dead_since_by_node
                .entry(node.name.clone())
                .or_insert(now);
            node.spares_backends_in_use = now >= since + FULL_RESET_PERIOD;
        }
        self.stranded_since_by_address
            .retain(|ip, _| ownership.announced_addresses().contains_key(ip));
        let stranded = self
            .stranded_since_by_address
            .iter()
            .filter(|(_, since)| now >= **since + REPLICATION_DELAY);
        dead.extend(stranded.filter_map(|(&ip, _)| {
            let (_, name) = ownership
                .list_previous_owners()
                .find(|(vip, _)| *vip == ip)?;
            Some(DeadNode {
                vips: [ip.into()].into(),
                vips_with_lost_backends: BTreeSet::new(),
                ..describe_dead_node(inputs, name)?
            })
        }));
        dead
    }
}

/// Asks a few clients of the nodes that seem down for a packet, while this node may itself be cut off.
pub(super) fn probe_clients_if_isolated(inputs: &Inputs<'_>) -> Option<Ending> {
    let excluded = inputs.excluded_nodes;
    let down = excluded
        .list_down_nodes()
        .filter(|_| excluded.may_this_node_be_isolated());
    let nodes = Vec::from_iter(down.filter_map(|(name, _)| describe_dead_node(inputs, name)));
    (!nodes.is_empty()).then_some(Ending::ProbeClientsOfNodes(nodes))
}

/// Returns the VIPs that have moved to this node, and the addresses of the node `name` and of its backends.
/// Returns `None` if none has moved here.
fn describe_dead_node(inputs: &Inputs<'_>, name: &String) -> Option<DeadNode> {
    let ownership = inputs.ownership;
    let moved = Vec::from_iter(ownership.list_owner_histories().filter(|(ip, history)| {
        history.previous_owner.is_some() && ownership.announced_addresses().contains_key(ip)
    }));
    if moved.is_empty() {
        return None;
    }
    let taken_over = moved
        .iter()
        .filter(|(_, history)| history.previous_owner.as_ref() == Some(name));
    let endpoints = inputs
        .desired
        .services
        .values()
        .flat_map(|service| &service.endpoints);
    let backends = endpoints.filter(|(_, endpoint)| endpoint.node.as_ref() == Some(name));
    let addresses = backends
        .map(|(address, _)| address.ip())
        .chain((inputs.list_host_addresses)(name));
    Some(DeadNode {
        name: name.clone(),
        vips: moved.iter().map(|(ip, _)| Addr::from(*ip)).collect(),
        vips_with_lost_backends: taken_over.map(|(ip, _)| Addr::from(*ip)).collect(),
        addresses: addresses.map(Addr::from).collect(),
        ..DeadNode::default()
    })
}
