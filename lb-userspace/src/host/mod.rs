//! This node's network: its interfaces, its routes, the pods' veth pairs, and the programs on them.

pub(crate) mod attach_mode;
pub(crate) mod attach_turns;
pub(crate) mod backend_routes;
mod devices;
pub(crate) mod discovery;
pub(crate) mod forwarding;
mod hooks;
mod interface_plan;
pub(crate) mod links;
mod netlink_cache;
pub(crate) mod own_name;
mod planning;
mod pods;
mod route_sources;
pub(crate) mod rule_job;
mod selection;
mod settling;
mod side_interfaces;
mod silence;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_common::AddressRoles;
use lb_datapath::{Datapath, HostWriter};
use lb_findings::{Finding, FindingId};
use lb_linux::net::{
    self, ChangedLinks, Link, NetError, NetlinkClient, NetworkSnapshot, Route, RouteKind,
    is_local_endpoint,
};

use self::{
    backend_routes::BackendRoutes, devices::GuestDevices, forwarding::RouteLookups,
    hooks::HookMonitor, links::HostInterfaces, netlink_cache::NetlinkCache,
    silence::SilentInterfaceMonitor,
};
pub(crate) use self::{planning::PlanInputs, selection::SelectionInputs};
use crate::runtime::outdated::Outdated;

/// The host's network as the agent knows it, and the attachments of the programs.
pub(crate) struct HostNetwork {
    netlink: NetlinkClient,
    cache: NetlinkCache,
    links: HostInterfaces,
    devices: GuestDevices,
    hook_monitor: HookMonitor,
    silent_interfaces: SilentInterfaceMonitor,
    route_lookups: RouteLookups,
    /// The endpoints without a node name that were on this host when they last had a route.
    local_endpoints: BTreeSet<IpAddr>,
    writer: HostWriter,
    are_maps_usable: bool,
}

impl HostNetwork {
    pub(crate) fn new(netlink: NetlinkClient) -> Self {
        Self {
            netlink,
            cache: NetlinkCache::default(),
            links: HostInterfaces::default(),
            devices: GuestDevices::default(),
            hook_monitor: HookMonitor::default(),
            silent_interfaces: SilentInterfaceMonitor::default(),
            local_endpoints: BTreeSet::new(),
            route_lookups: RouteLookups::default(),
            writer: HostWriter::default(),
            are_maps_usable: false,
        }
    }

    pub(crate) const fn netlink(&self) -> &NetlinkClient {
        &self.netlink
    }

    pub(crate) const fn links(&self) -> &HostInterfaces {
        &self.links
    }

    pub(crate) const fn backend_routes(&self) -> &BackendRoutes {
        &self.cache.backend_routes
    }

    /// Returns the backends whose routes lead only through attached interfaces without a carrier.
    pub(crate) fn list_unplugged_backends(&self) -> BTreeSet<IpAddr> {
        let unplugged =
            &self.links.attached_interfaces() - &self.links.attached_interfaces_with_carrier();
        self.cache.backend_routes.list_backends_behind(&unplugged)
    }

    pub(crate) const fn silent_interfaces(&self) -> &SilentInterfaceMonitor {
        &self.silent_interfaces
    }

    pub(crate) const fn route_lookups(&self) -> &RouteLookups {
        &self.route_lookups
    }

    /// Returns the pods' veths by name, each with the reason why it cannot bypass the host's stack.
    pub(crate) const fn bypass_blockers(&self) -> &BTreeMap<String, Option<&'static str>> {
        &self.devices.pods.host_stack_bypass_blockers
    }

    /// Forgets the cached links, addresses and routes, after the kernel has reported a change.
    pub(crate) fn invalidate_cache(&mut self, changed_links: ChangedLinks) {
        self.cache.invalidate(&self.netlink, changed_links);
    }

    /// Returns the host's links and addresses, from the cache if it has them.
    pub(crate) async fn snapshot(&mut self) -> Result<Arc<NetworkSnapshot>, NetError> {
        self.cache.snapshot(&self.netlink).await
    }

    /// Brings [`Self::links`] up to date. Returns the snapshot, and the links as they were before.
    pub(crate) async fn refresh_links(
        &mut self,
    ) -> Result<(Arc<NetworkSnapshot>, BTreeMap<u32, Link>), NetError> {
        self.cache.invalidate_if_oversized(&self.netlink);
        let snapshot = self.snapshot().await?;
        let previous_links = self.links.update_from_snapshot(&snapshot);
        Ok((snapshot, previous_links))
    }

    /// Returns the route to another node or to a BGP peer.
    pub(crate) async fn look_up_route_to_peer(
        &mut self,
        peer: IpAddr,
    ) -> Result<Arc<Route>, NetError> {
        let routes = &mut self.cache.routes_to_peers;
        routes.get_or_lookup(&self.netlink, peer).await
    }

    /// Returns those of `endpoints` that are on this host according to their routes.
    pub(crate) async fn select_local_endpoints(
        &mut self,
        endpoints: BTreeSet<IpAddr>,
        attached: &BTreeSet<u32>,
    ) -> Result<BTreeSet<IpAddr>, NetError> {
        let routes = &mut self.cache.routes_to_endpoints_without_node_name;
        routes
            .cache_routes_and_evict_others(&self.netlink, endpoints)
            .await?;
        // A restart of the network removes addresses and routes for a moment, and connections survive that.
        let local = routes.iter().filter(|(ip, route)| match route.kind {
            RouteKind::Unreachable => self.local_endpoints.contains(ip),
            _ => is_local_endpoint(route, attached),
        });
        self.local_endpoints = local.map(|(ip, _)| ip).collect();
        Ok(self.local_endpoints.clone())
    }

    /// Makes the datapath route replies by their source address if a policy routing rule matches a
    /// VIP as the source. Replies to a VIP that is a SNAT source need the same second route lookup,
    /// because the stack has routed them to the VIP and not to the client.
    pub(crate) async fn sync_policy_routing_of_replies(
        &self,
        datapath: &Datapath,
    ) -> anyhow::Result<()> {
        let rule_sources = self.netlink.policy_rule_source_prefixes().await?;
        let mut frontends = datapath.services.addresses();
        let has_rule_for_vip = frontends.any(|(addr, usage)| {
            let ip = addr.to_ip();
            usage.contains(AddressRoles::VIP_SNAT_REPLIES)
                || usage.contains(AddressRoles::VIP)
                    && rule_sources.iter().any(|network| network.contains(&ip))
        });
        datapath
            .services
            .set_reply_routing_uses_vip_as_source(has_rule_for_vip);
        Ok(())
    }

    /// Finds the interfaces to which XDP can redirect frames.
    pub(crate) fn refresh_xdp_redirect_targets(&mut self) {
        self.links.refresh_xdp_redirect_targets();
    }

    /// Updates netfilter conntrack, in the background, for the connections of a bridge's guests to the
    /// VIPs that this node has `gained`. Those connections could otherwise hang when a VIP leaves this
    /// node.
    pub(crate) fn prepare_conntrack_for_bridge_guests(&self, gained: &BTreeSet<IpAddr>) {
        if gained.is_empty() || self.devices.ports.as_known().is_none_or(BTreeMap::is_empty) {
            return;
        }
        let vips = gained.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = net::relax_conntrack_for_bridged_connections(&vips) {
                tracing::warn!(
                    "updating conntrack: {error}; the connections of the bridge's guests may hang \
                     when an address leaves this node (the kernel needs the module nf_conntrack_netlink)"
                );
            }
        });
    }

    /// Looks for attached interfaces that receive nothing. `list_nodes` returns the addresses of
    /// Naru's nodes and VIPs, and `live_peers` has those of the members.
    pub(crate) async fn detect_silent_interfaces(
        &mut self,
        list_nodes: impl Fn() -> BTreeSet<IpAddr>,
        live_peers: &BTreeSet<IpAddr>,
    ) -> anyhow::Result<Outdated> {
        let list_cut_off = |monitor: &SilentInterfaceMonitor| {
            [false, true].map(|is_owner| monitor.list_interfaces_cut_off_from_clients(is_owner))
        };
        let (snapshot, attached) = (self.snapshot().await?, self.links.attached_interfaces());
        let monitor = &mut self.silent_interfaces;
        let cut_off_before = list_cut_off(monitor);
        monitor
            .poll(&attached, &snapshot, &self.netlink, list_nodes, live_peers)
            .await?;
        Ok(Outdated::ANNOUNCEMENTS.when(cut_off_before != list_cut_off(monitor)))
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let obstacles = self.devices.pods.obstacles.iter();
        obstacles
            .map(|text| Finding::from_error(FindingId::AttachFailed, "pods", text))
            .chain(self.list_failures())
            .chain(self.links.list_findings())
            .chain(self.hook_monitor.list_findings())
            .chain(self.silent_interfaces.list_findings())
    }
}

#[cfg(test)]
mod tests;
