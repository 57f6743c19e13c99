//! Selects the interfaces to attach to. That precedes each write of the maps, so the interface that
//! leads to a new backend is attached before that backend gets a connection.

use std::collections::{BTreeMap, BTreeSet};

use kube_core::{Selector, SelectorExt};
use lb_compile::image::MapImage;
use lb_datapath::{AttachMode, Datapath};
use lb_linux::net::{NetError, NetworkSnapshot};
use lb_model::{DesiredState, Node, Pool};
use lb_source::ConfigSource;

use super::{HostNetwork, discovery::InterfaceDiscoveryInputs, plan::PlanOptions};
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
    /// Selects the interfaces at startup. Returns the indices of those to write into the maps
    /// before anything is attached, each with whether it runs native XDP. For a new interface the
    /// flag is false, because the mode is known only after attaching.
    pub(crate) async fn select_interfaces_at_startup(
        &mut self,
        snapshot: &NetworkSnapshot,
        inputs: &SelectionInputs<'_>,
    ) -> anyhow::Result<BTreeMap<u32, bool>> {
        let mut inherited = inputs.datapath.links.attached_interfaces()?;
        // Side interfaces have no entry, and must not get a role for having been attached.
        let devices = &inputs.maps.devices;
        inherited.retain(|index| devices.is_empty() || devices.contains_key(index));
        self.links
            .adopt_interfaces_of_previous_agent(&inherited, snapshot);
        for (&index, device) in &inputs.maps.devices {
            for source in [device.snat_v4, device.snat_v6] {
                self.links
                    .record_fallback_snat_address(index, source.addr.to_ip(), snapshot);
            }
        }
        self.select_interfaces(snapshot, inputs).await?;
        let mut initial: BTreeSet<u32> = self.links.interfaces_selected_for_attachment().collect();
        // The previous agent's programs are forwarding traffic, so an additional interface must not
        // appear in the maps until it is attached.
        if !initial.is_disjoint(&inherited) {
            initial.retain(|index| inherited.contains(index));
        }
        // An interface with native XDP stays marked as native. If the maps lacked that mark
        // even briefly, TC ingress would process packets that XDP has already rewritten.
        let keeps_native = |index: u32| {
            let device = inputs.maps.devices.get(&index);
            matches!(
                inputs.options.attach_mode,
                AttachMode::Auto | AttachMode::Native
            ) && inherited.contains(&index)
                && device.is_some_and(|device| device.has_native_xdp != 0)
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
        Ok(())
    }
}
