//! The reconcile step that selects the interfaces to attach to. It runs before the maps are
//! written, so the interface that leads to a new backend is attached before that backend gets a
//! connection.

use std::collections::{BTreeMap, BTreeSet};

use kube_core::{Selector, SelectorExt};
use lb_model::{DesiredState, Node, Pool};
use lb_node::{
    datapath::AttachMode,
    net::{NetError, NetworkSnapshot},
};
use lb_source::ConfigSource;

use crate::agent::{
    host::{discovery::InterfaceDiscoveryInputs, interfaces},
    state::{AgentState, announceable_vips},
};

impl AgentState {
    /// Selects the interfaces at startup. Returns the indices of those to write into the maps
    /// before anything is attached, each with whether it runs native XDP. For a new interface the
    /// flag is false, because the mode is known only after attaching.
    pub(crate) async fn select_interfaces_at_startup(
        &mut self,
        snapshot: &NetworkSnapshot,
    ) -> anyhow::Result<BTreeMap<u32, bool>> {
        let mut inherited = self.datapath.attached_interfaces()?;
        // Side interfaces have no entry, and must not get a role for having been attached.
        let devices = &self.applied.bpf_map_contents.devices;
        inherited.retain(|index| devices.is_empty() || devices.contains_key(index));
        if interfaces::is_discovery_enabled(&self.options.interfaces) {
            let mut announced = BTreeSet::new();
            if self
                .netlink_cache
                .default_route_interfaces(&self.netlink)
                .await?
                .is_empty()
            {
                announced.extend(self.datapath.arp_ndp_addresses().into_values().flatten());
            }
            self.links
                .discovery
                .adopt_interfaces_from_previous_run(&inherited, &announced, snapshot);
        }
        for (&index, device) in &self.applied.bpf_map_contents.devices {
            for source in [device.snat_v4, device.snat_v6] {
                self.links
                    .record_fallback_snat_address(index, source.addr.to_ip(), snapshot);
            }
        }
        self.select_interfaces(snapshot).await?;
        let mut initial: BTreeSet<u32> = self.links.interfaces_selected_for_attachment().collect();
        // The previous agent's programs are forwarding traffic, so an additional interface must not
        // appear in the maps until it is attached.
        if !initial.is_disjoint(&inherited) {
            initial.retain(|index| inherited.contains(index));
        }
        // An interface with native XDP stays marked as native. If the maps lacked that mark
        // even briefly, TC ingress would process packets that XDP has already rewritten.
        let keeps_native = |index: u32| {
            let device = self.applied.bpf_map_contents.devices.get(&index);
            matches!(
                self.options.attach_mode,
                AttachMode::Auto | AttachMode::Native
            ) && inherited.contains(&index)
                && device.is_some_and(|device| device.accepts_xdp_redirect != 0)
        };
        Ok(initial
            .into_iter()
            .map(|index| (index, keeps_native(index)))
            .collect())
    }

    /// Updates the set of interfaces to attach to from the current services and routes.
    pub(crate) async fn select_interfaces(
        &mut self,
        snapshot: &NetworkSnapshot,
    ) -> Result<(), NetError> {
        let (netlink_cache, network) = (&mut self.netlink_cache, &self.netlink);
        let desired_with_addresses = self.address_assigner.desired_with_addresses();
        if let Some(desired_with_addresses) = desired_with_addresses {
            let backends = &mut netlink_cache.backend_routes;
            backends
                .look_up_routes_to_new_endpoints(
                    &desired_with_addresses.services,
                    (
                        &self.options.node_name,
                        self.datapath.serves_internal_clients(),
                    ),
                    network,
                )
                .await?;
            let floating_ips = desired_with_addresses.floating_ips();
            backends.frontend_ips.extend(floating_ips);
        } else {
            // The source has never been valid, so use the backends that the previous agent left in
            // the maps.
            let backends = self.applied.bpf_map_contents.backends.values();
            let remote = backends.filter(|backend| backend.is_remote_and_routed_by_backend_addr());
            let remote = remote.map(|backend| backend.addr.to_ip()).collect();
            netlink_cache
                .backend_routes
                .add_backends(remote, true, network)
                .await?;
            let announceable = announceable_vips(&self.datapath);
            netlink_cache
                .backend_routes
                .frontend_ips
                .extend(announceable);
        }

        let default_node = Node::default();
        let node =
            desired_with_addresses.and_then(|desired| desired.nodes.get(&self.options.node_name));
        let node = node.unwrap_or(&default_node);
        let selects_this_node = |selectors: &[Selector]| {
            selectors.is_empty()
                || selectors
                    .iter()
                    .any(|selector| selector.matches(&node.labels))
        };
        let mut bgp_interfaces = BTreeSet::new();
        let bgp_peers = desired_with_addresses
            .iter()
            .flat_map(|desired| desired.bgp_peers.values());
        for peer in bgp_peers.filter(|peer| selects_this_node(&peer.node_selectors)) {
            if let Some(name) = &peer.interface {
                let link = snapshot.links.values().find(|link| link.name == *name);
                bgp_interfaces.extend(link.map(|link| link.index));
            } else if peer.vrf.is_none() {
                let route = netlink_cache
                    .routes_to_peers
                    .get_or_lookup(network, peer.address.ip())
                    .await?;
                bgp_interfaces.extend(route.egress_ifindex);
            }
        }
        let advertised = desired_with_addresses
            .iter()
            .flat_map(|desired| desired.l2_advertisements.values())
            .filter(|advertisement| selects_this_node(&advertisement.node_selectors))
            .flat_map(|advertisement| advertisement.interfaces.iter().map(String::as_str));
        let floating = desired_with_addresses
            .iter()
            .flat_map(|desired| &desired.floating_address_groups);
        let floating = floating.flat_map(|group| &group.addresses);

        let pools = desired_with_addresses
            .iter()
            .flat_map(|desired| desired.pools.values());

        // Without configured addresses, the other nodes forward connections to the gossip address.
        let mut node_addresses = node.addresses.clone();
        if node_addresses.is_empty()
            && let Some((address, Some(index))) = self.gossip.find_local_address()
            && snapshot
                .links
                .get(&index)
                .is_some_and(|link| !link.is_tunnel())
        {
            node_addresses.insert(address);
        }
        let defaults = netlink_cache.default_route_interfaces(network).await?;
        let inputs = InterfaceDiscoveryInputs {
            default_route_interfaces: &defaults,
            backend_routes: &netlink_cache.backend_routes,
            node_addresses,
            interfaces_to_bgp_peers: bgp_interfaces,
            interfaces_in_l2_advertisements: advertised.collect(),
            interfaces_of_floating_addresses: floating
                .filter_map(|address| address.interface.as_deref())
                .collect(),
            dhcp_leased_prefixes: pools.flat_map(Pool::list_dhcp_leased_prefixes).collect(),
            serves_internal_clients: self.datapath.serves_internal_clients(),
            has_pods: self.datapath.serves_internal_clients()
                || matches!(self.options.config_source, ConfigSource::Cluster(_)),
            serves_only_api_server_vip: self.datapath.serves_api_server(),
        };
        self.links
            .select_interfaces_to_attach(&self.options.interfaces, snapshot, &inputs);
        Ok(())
    }

    /// Marks endpoints as unhealthy if none of the `attached` interfaces leads to them, so that
    /// they get no new flows.
    pub(crate) fn exclude_unreachable_backends(
        &self,
        effective_desired: &mut DesiredState,
        attached: &BTreeSet<u32>,
    ) {
        let peers = &self.forwarding_peers;
        let is_dsr_peer = |node: &str| {
            peers.gue_tunnels.contains_key(node)
                || peers.on_link_addresses().any(|(name, _)| name == node)
        };
        self.netlink_cache
            .backend_routes
            .exclude_unreachable_backends(
                effective_desired,
                &self.options.node_name,
                attached,
                is_dsr_peer,
            );
    }
}
