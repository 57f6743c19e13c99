//! Selects the interfaces to attach to. That precedes each write of the maps, so the interface that
//! leads to a new backend is attached before that backend gets a connection.

use std::collections::BTreeSet;

use kube_core::{Selector, SelectorExt};
use lb_common::Family;
use lb_compile::image::MapImage;
use lb_datapath::{AttachMode, Datapath, DatapathError, HostPart};
use lb_linux::net::{self, NetError, NetworkSnapshot};
use lb_model::{DesiredState, Node, Pool};
use lb_source::ConfigSource;

use super::{HostNetwork, discovery::InterfaceDiscoveryInputs, interface_plan::PlanOptions};
use crate::{options::Options, state::apply::list_announceable_vips};

/// The services, peers and options that decide which interfaces Naru needs.
pub(crate) struct SelectionInputs<'a> {
    pub(crate) options: &'a Options,
    /// `None` until a valid configuration has been loaded.
    pub(crate) desired_with_addresses: Option<&'a DesiredState>,
    pub(crate) maps: &'a MapImage,
    pub(crate) datapath: &'a Datapath,
}

impl HostNetwork {
    /// Takes over the interfaces and the SNAT addresses that the previous agent has left.
    pub(crate) fn adopt_previous_agent(
        &mut self,
        snapshot: &NetworkSnapshot,
        inputs: &SelectionInputs<'_>,
    ) -> Result<(), DatapathError> {
        let (links, devices) = (&inputs.datapath.links, &inputs.maps.devices);
        let mut attached = links.attached_interfaces()?;
        // Side interfaces have no entry, and must not get a role for having been attached.
        attached.retain(|index| devices.is_empty() || devices.contains_key(index));
        let allows_xdp = inputs.options.attach_mode != AttachMode::Tc;
        let attached = attached.into_iter();
        let attached = attached.map(|index| (index, allows_xdp && links.has_native_xdp(index)));
        self.links
            .adopt_interfaces_of_previous_agent(attached.collect(), snapshot);
        for (&index, device) in devices {
            for source in [device.snat_v4, device.snat_v6] {
                self.links
                    .record_fallback_snat_address(index, source.addr.to_ip(), snapshot);
            }
        }
        Ok(())
    }

    /// Updates the set of interfaces to attach to from the current services and routes.
    pub(crate) async fn select_interfaces(
        &mut self,
        snapshot: &NetworkSnapshot,
        inputs: &SelectionInputs<'_>,
    ) -> Result<(), NetError> {
        let (netlink_cache, network) = (&mut self.cache, &self.netlink);
        let desired_with_addresses = inputs.desired_with_addresses;
        if let Some(desired_with_addresses) = desired_with_addresses {
            let backends = &mut netlink_cache.backend_routes;
            backends
                .look_up_routes_to_new_endpoints(
                    &desired_with_addresses.services,
                    &inputs.options.node_name,
                    inputs.datapath.serves_internal_clients(),
                    network,
                )
                .await?;
            let floating_ips = desired_with_addresses.floating_ips();
            backends.frontend_ips.extend(floating_ips);
        } else {
            // The source has never been valid, so use the backends that the previous agent left in
            // the maps.
            let backends = inputs.maps.backends.values();
            let remote = backends.filter(|backend| backend.is_remote_and_routed_by_backend_addr());
            let remote = remote.map(|backend| backend.addr.to_ip()).collect();
            netlink_cache
                .backend_routes
                .add_backends(remote, true, network)
                .await?;
            let announceable = list_announceable_vips(inputs.datapath);
            netlink_cache
                .backend_routes
                .frontend_ips
                .extend(announceable);
        }

        let default_node = Node::default();
        let node =
            desired_with_addresses.and_then(|desired| desired.nodes.get(&inputs.options.node_name));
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

        let defaults = netlink_cache.find_default_routes(network).await?;
        let discovery_inputs = InterfaceDiscoveryInputs {
            default_routes: &defaults,
            backend_routes: &netlink_cache.backend_routes,
            node_addresses: node.addresses.clone(),
            interfaces_to_bgp_peers: bgp_interfaces,
            interfaces_in_l2_advertisements: advertised.collect(),
            interfaces_of_floating_addresses: floating
                .filter_map(|address| address.interface.as_deref())
                .collect(),
            dhcp_leased_prefixes: pools.flat_map(Pool::list_dhcp_leased_prefixes).collect(),
            serves_internal_clients: inputs.datapath.serves_internal_clients(),
            has_pods: inputs.datapath.serves_internal_clients()
                || matches!(inputs.options.config_source, ConfigSource::Cluster(_)),
            are_backends_pods: !inputs.options.config_source.is_plain(),
            serves_only_api_server_vip: inputs.datapath.serves_api_server(),
        };
        let options = PlanOptions {
            selectors: &inputs.options.interfaces,
            attach_mode: inputs.options.attach_mode,
            gossip: inputs.options.gossip.as_ref(),
        };
        self.links.update_plan(options, snapshot, discovery_inputs);
        self.follow_selection(inputs.options.attach_mode, snapshot)
            .await
    }

    /// Reads how the selected interfaces route, and makes the next plan follow them.
    async fn follow_selection(
        &mut self,
        requested: AttachMode,
        snapshot: &NetworkSnapshot,
    ) -> Result<(), NetError> {
        let with_own_routing = match &self.cache.interfaces_with_own_routing {
            Some(cached) => cached.clone(),
            None => {
                // The network has changed, and a link that has been down has lost its neighbours.
                self.writer.recheck([HostPart::Neighbours]);
                let listed = self.netlink.list_interfaces_with_own_routing(snapshot);
                (self.cache.interfaces_with_own_routing.insert(listed.await?)).clone()
            }
        };
        let wanted = self.links.list_wanted_interfaces();
        let without_forwarding = wanted
            .filter_map(|index| snapshot.links.get(&index))
            .flat_map(|link| [(link, Family::V4), (link, Family::V6)])
            .filter(|(link, family)| net::is_forwarding_off(*family, &link.name));
        let routes = &self.cache.backend_routes;
        (self.route_lookups).follow_network(without_forwarding, &with_own_routing, routes);
        (self.links).choose_hooks(requested, snapshot, with_own_routing);
        self.devices.request_scan();
        self.writer.recheck([HostPart::Interfaces]);
        self.writer.retry_failures();
        Ok(())
    }
}
