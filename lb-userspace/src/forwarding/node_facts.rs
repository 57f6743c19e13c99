//! Gathers this node's interfaces, addresses, local endpoints and peers, from which the contents of the
//! BPF maps are computed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use lb_linux::net::NetworkSnapshot;
use lb_model::{DesiredState, NodeFacts};

use super::LocalNode;

/// The address that Debian's `/etc/hosts` gives to the host's own name.
const OWN_NAME_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

impl LocalNode {
    /// Gathers the information about this node from which the BPF map contents are computed: its
    /// interfaces, addresses, local endpoints and peers.
    pub(super) async fn collect_node_facts(
        &mut self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeMap<u32, bool>,
    ) -> anyhow::Result<NodeFacts> {
        let indices: BTreeSet<_> = attached.keys().copied().collect();
        let direct_vips = self.find_direct_mode_vips_on_loopback(snapshot);
        let endpoints = self.source.endpoint_ips_without_node_name();
        let local = self
            .host
            .select_local_endpoints(endpoints, &indices)
            .await?;
        let desired_with_network_facts = self.source.desired_with_network_facts.as_ref();
        // Forwarding to an on-link peer rewrites the Ethernet header, so L3 interfaces do not
        // qualify.
        let mut ethernet_interfaces = indices;
        ethernet_interfaces.retain(|index| self.host.links().is_client_facing(*index));
        for attachment in self
            .host
            .links()
            .bpf_attachments
            .values()
            .filter(|attachment| attachment.is_l3)
        {
            ethernet_interfaces.remove(&attachment.ifindex);
        }
        let options = &self.options;
        let routes = self.host.backend_routes().backends_grouped_by_route.iter();
        let route_sources = routes
            .filter_map(|group| group.route.preferred_source)
            .collect();
        let mut node_facts = snapshot.build_node_facts(
            &options.node_name,
            attached,
            local,
            &options.snat,
            &route_sources,
        );
        (node_facts.host_addresses).retain(|ip| !direct_vips.contains(ip));
        // Services on a floating address take only their own ports, as on an address of the host.
        let floating_ips = desired_with_network_facts
            .into_iter()
            .flat_map(DesiredState::floating_ips);
        let floating_frontends = floating_ips.filter(|ip| {
            let services = desired_with_network_facts.iter();
            let services = services.flat_map(|desired| desired.services.values());
            let mut frontends = services.flat_map(|service| &service.frontends);
            frontends.any(|frontend| frontend.addr.ip() == *ip)
        });
        node_facts.host_addresses.extend(floating_frontends);
        let addresses = snapshot.addresses.iter();
        node_facts.client_facing_addresses = addresses
            .filter(|address| {
                address.global && self.host.links().is_client_facing(address.interface)
            })
            .map(|address| address.addr)
            .collect();
        self.host
            .links()
            .complete_device_facts(&mut node_facts, options);
        // The connections of an address that can move to another host would lose their replies.
        let mut stable_addresses = &snapshot.global_addresses(&[]) - &direct_vips;
        for ip in desired_with_network_facts
            .into_iter()
            .flat_map(DesiredState::floating_ips)
        {
            stable_addresses.remove(&ip);
        }
        (self.host.backend_routes()).apply_route_sources(&mut node_facts, &options.snat, |ip| {
            stable_addresses.contains(&ip)
        });
        self.peers
            .discover_forwarding_paths(
                &self.source,
                &ethernet_interfaces,
                &snapshot.host_addresses(),
                &mut self.host,
                &mut node_facts,
            )
            .await?;
        node_facts.maglev_seed = options.datapath.flow_hash_seed;
        node_facts.socket_lb_enabled =
            options.socket_lb_cgroup.is_some() || options.datapath.serves_internal_clients;
        node_facts.vips_can_move_between_nodes = options.gossip.is_some();
        let networks = &options.node_port_networks;
        node_facts.node_port_addresses = &snapshot.global_addresses(networks) - &direct_vips;
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let is_in_networks = |ip: &IpAddr| networks.iter().any(|network| network.contains(ip));
        let own_name = options
            .config_source
            .is_plain()
            .then_some(OWN_NAME_ADDRESS.into());
        let loopback = loopback.into_iter().chain(own_name);
        let loopback = loopback.filter(|ip| networks.is_empty() || is_in_networks(ip));
        node_facts.node_port_loopback_addresses = loopback.collect();
        Ok(node_facts)
    }
}
