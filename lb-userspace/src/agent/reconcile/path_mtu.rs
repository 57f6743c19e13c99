//! Selects the nodes to which the BPF program relays ICMP "packet too big" errors. Each VIP's nodes are
//! stored in one [`PacketTooBigRelayTargets`].

use std::{collections::BTreeMap, net::IpAddr};

use lb_common::{Addr, PacketTooBigRelayTargets};
use lb_model::TrafficPolicy;

use crate::{agent::state::AgentState, election::VipGroup};

impl AgentState {
    /// Writes into the BPF maps the nodes to which ICMP "packet too big" errors are relayed, for each
    /// VIP that has the traffic policy `Local` and is advertised by BGP.
    pub(super) fn update_path_mtu_relays(&mut self) {
        let desired = self.address_assigner.desired_with_addresses();
        let mut relays = BTreeMap::new();
        if let Some(desired) = desired.filter(|desired| !desired.bgp_peers.is_empty()) {
            for (vip, group) in self.address_assigner.build_vip_groups() {
                if group.external_traffic_policy == TrafficPolicy::Local
                    && desired.bgp_advertisements_for(vip).next().is_some()
                {
                    relays.insert(vip, self.select_packet_too_big_relay_targets(vip, &group));
                }
            }
        }
        if let Err(error) = self.datapath.set_packet_too_big_relay_targets(&relays) {
            let failure = format!("{error}; large replies may hang behind a link with a small MTU");
            self.warnings.reconcile_failures.push(failure);
        }
    }

    fn select_packet_too_big_relay_targets(
        &self,
        vip: IpAddr,
        group: &VipGroup<'_>,
    ) -> PacketTooBigRelayTargets {
        let find_address = |node: &str| {
            let is_reachable = !self.gossip.is_node_down(node)
                && !self.dsr_path_monitor.failing_peers().contains(node);
            let address = self.forwarding_peers.peer_address_for_forwarding(node, vip);
            address.filter(|_| is_reachable).map(Addr::from)
        };
        let nodes = group.list_nodes_with_serving_endpoint();
        let this_node = self.options.node_name.as_str();
        let mut later_nodes = nodes.clone().filter(|node| *node > this_node);
        PacketTooBigRelayTargets {
            target_for_errors_from_routers: nodes
                .clone()
                .find_map(find_address)
                .unwrap_or_default(),
            target_for_errors_from_nodes: later_nodes.find_map(find_address).unwrap_or_default(),
        }
    }
}
