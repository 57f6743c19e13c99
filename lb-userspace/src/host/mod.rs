//! This node's network: its interfaces, its routes, the pods' veth pairs, and the programs on them.

pub(crate) mod attach_mode;
pub(crate) mod attach_turns;
pub(crate) mod backend_routes;
mod bridge_ports;
mod conntrack;
pub(crate) mod discovery;
pub(crate) mod forwarding;
mod hooks;
pub(crate) mod links;
mod netlink_cache;
pub(crate) mod own_name;
mod plan;
mod pods;
mod route_sources;
pub(crate) mod rule_job;
mod selection;
mod side_interfaces;
mod silence;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_common::AddressRoles;
use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};
use lb_linux::net::{
    ChangedLinks, Link, NetError, NetlinkClient, NetworkSnapshot, Route, RouteKind,
    is_local_endpoint,
};
use lb_model::{DesiredState, Node, NodeFacts};

pub(crate) use self::selection::SelectionInputs;
use self::{
    backend_routes::BackendRoutes,
    bridge_ports::BridgePorts,
    forwarding::RouteLookups,
    hooks::HookMonitor,
    links::{AttachFailure, HostInterfaces},
    netlink_cache::NetlinkCache,
    pods::{PodVethInputs, PodVeths},
    silence::SilentInterfaceMonitor,
};
use crate::{
    options::{Options, interfaces},
    runtime::outdated::Outdated,
    state::source::ConfigSourceState,
};

/// The host's network as the agent knows it, and the attachments of the programs.
pub(crate) struct HostNetwork {
    netlink: NetlinkClient,
    cache: NetlinkCache,
    links: HostInterfaces,
    pod_veths: PodVeths,
    bridge_ports: BridgePorts,
    hook_monitor: HookMonitor,
    silent_interfaces: SilentInterfaceMonitor,
    route_lookups: RouteLookups,
    /// The endpoints without a node name that were on this host when they last had a route.
    local_endpoints: BTreeSet<IpAddr>,
    conntrack_findings: Vec<Finding>,
}

/// The configuration on which the attachments depend.
#[derive(Clone, Copy)]
pub(crate) struct HostConfig<'a> {
    options: &'a Options,
    desired: Option<&'a DesiredState>,
    /// This node's Node object, if the configuration has one.
    node: Option<&'a Node>,
}

impl<'a> HostConfig<'a> {
    pub(crate) fn new(options: &'a Options, source: &'a ConfigSourceState) -> Self {
        Self {
            options,
            desired: source.desired_with_network_facts.as_ref(),
            node: source.find_node(&options.node_name),
        }
    }

    fn build_pod_veth_inputs(
        self,
        snapshot: &'a NetworkSnapshot,
        links: &'a HostInterfaces,
        default_route_interfaces: &'a [u32],
        datapath: &Datapath,
    ) -> PodVethInputs<'a> {
        PodVethInputs {
            snapshot,
            links,
            default_route_interfaces,
            node: self.node,
            needs_service_dnat: needs_dnat_for_internal_clients(self.options, datapath),
            serves_unnamed_interfaces: interfaces::is_discovery_enabled(&self.options.interfaces),
        }
    }
}

impl HostNetwork {
    pub(crate) fn new(netlink: NetlinkClient) -> Self {
        Self {
            netlink,
            cache: NetlinkCache::default(),
            links: HostInterfaces::default(),
            pod_veths: PodVeths::default(),
            bridge_ports: BridgePorts::default(),
            hook_monitor: HookMonitor::default(),
            silent_interfaces: SilentInterfaceMonitor::default(),
            local_endpoints: BTreeSet::new(),
            route_lookups: RouteLookups::default(),
            conntrack_findings: Vec::new(),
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

    pub(crate) const fn bridge_ports(&self) -> &BridgePorts {
        &self.bridge_ports
    }

    pub(crate) const fn route_lookups(&self) -> &RouteLookups {
        &self.route_lookups
    }

    /// Returns the pods' veths by name, each with the reason why it cannot bypass the host's stack.
    pub(crate) const fn bypass_blockers(&self) -> &BTreeMap<String, Option<&'static str>> {
        &self.pod_veths.host_stack_bypass_blockers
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

    /// Writes the maps that describe this host. They are empty in a new agent, whose programs get packets as soon
    /// as they are attached. Each reconcile writes them again, and reports a failure.
    pub(crate) async fn write_maps_at_startup(
        &mut self,
        config: HostConfig<'_>,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let snapshot = self.snapshot().await?;
        let uplinks = self
            .cache
            .find_default_routes(&self.netlink)
            .await?
            .list_interfaces();
        let inputs = config.build_pod_veth_inputs(&snapshot, &self.links, &uplinks, datapath);
        self.pod_veths
            .write_maps(inputs, (&self.netlink, &mut self.cache), datapath)
            .await;
        self.links.write_attached_vlans(&snapshot, datapath)?;
        self.sync_policy_routing_of_replies(datapath).await
    }

    /// Attaches the programs to the selected interfaces, and detaches them from all others.
    pub(crate) fn attach_to_interfaces(
        &mut self,
        snapshot: &NetworkSnapshot,
        config: HostConfig<'_>,
        datapath: &mut Datapath,
    ) -> Vec<AttachFailure> {
        self.links
            .sync_attachments(config.options, config.desired, datapath, snapshot)
    }

    /// Attaches the programs to the ports of the attached bridges, to the pods' veths and to the node veth.
    pub(crate) async fn attach_to_ports_and_veths(
        &mut self,
        config: HostConfig<'_>,
        datapath: &mut Datapath,
    ) -> Result<(), NetError> {
        let snapshot = self.snapshot().await?;
        // The ports come first: a veth's programs take a container on an attached bridge for a pod
        // until its port is in `LINK_PROPERTIES`.
        let attached = self.links.list_interfaces_with_programs();
        self.bridge_ports
            .sync_attachments(&snapshot, &attached, &self.netlink, datapath)
            .await;
        let uplinks = self
            .cache
            .find_default_routes(&self.netlink)
            .await?
            .list_interfaces();
        let inputs = config.build_pod_veth_inputs(&snapshot, &self.links, &uplinks, datapath);
        self.pod_veths
            .sync_attachments(inputs, (&self.netlink, &mut self.cache), datapath)
            .await;
        Ok(())
    }

    /// Returns whether the maps have changed the pods' need for DNAT since their veths were attached.
    pub(crate) fn are_pod_veths_outdated(&self, options: &Options, datapath: &Datapath) -> bool {
        self.pod_veths.is_service_dnat_enabled != needs_dnat_for_internal_clients(options, datapath)
    }

    /// Makes the datapath route replies by their source address if a policy routing rule matches a
    /// VIP as the source. Replies to a VIP that is a SNAT source need the same second route lookup,
    /// because the stack has routed them to the VIP and not to the client.
    pub(crate) async fn sync_policy_routing_of_replies(
        &self,
        datapath: &mut Datapath,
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

    /// Lets the program look up routes for the packets of interfaces without forwarding, where that is safe.
    pub(crate) async fn prepare_route_lookups(
        &mut self,
        node_facts: &NodeFacts,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let snapshot = self.snapshot().await?;
        let mut own_routing = match self.cache.interfaces_with_own_routing.take() {
            Some(cached) => cached,
            None => {
                self.netlink
                    .list_interfaces_with_own_routing(&snapshot)
                    .await?
            }
        };
        self.cache.interfaces_with_own_routing = Some(own_routing.clone());
        let wanted = BTreeSet::from_iter(self.links.list_wanted_interfaces());
        own_routing.retain(|(index, _)| wanted.contains(index));
        datapath
            .services
            .set_interfaces_with_own_routing(&own_routing)?;
        self.route_lookups.enable(
            &self.links,
            &self.cache.backend_routes,
            &node_facts.on_link_peer_addresses,
            &own_routing,
            datapath,
        );
        Ok(())
    }

    /// Asks the kernel to keep these neighbours resolved. `is_due` repeats an unchanged request.
    pub(crate) async fn keep_neighbours_resolved(
        &mut self,
        neighbours: BTreeSet<(u32, IpAddr)>,
        is_due: bool,
    ) -> Result<(), NetError> {
        if self.cache.installed_peer_neighbours.take().as_ref() != Some(&neighbours) || is_due {
            self.netlink.keep_neighbours_resolved(&neighbours).await?;
        }
        self.cache.installed_peer_neighbours = Some(neighbours);
        Ok(())
    }

    pub(crate) fn raise_conntrack_limits(&mut self, datapath: &Datapath) {
        self.conntrack_findings = conntrack::raise_limits(datapath);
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

    /// Checks and repairs the hooks of the programs, and scans the bridge ports and the pods' veths if that is due.
    pub(crate) async fn on_tick(
        &mut self,
        config: HostConfig<'_>,
        datapath: &mut Datapath,
    ) -> Outdated {
        self.raise_conntrack_limits(datapath);
        let have_hooks_changed = self.hook_monitor.check_hooks(&mut self.links, datapath);
        // The reconcile repeats a failed scan, and reports its error.
        let has_scan_failed = (self.pod_veths.is_scan_due() || self.bridge_ports.is_scan_due())
            && self
                .attach_to_ports_and_veths(config, datapath)
                .await
                .is_err();
        self.pod_veths
            .report_veth_coverage_to_socket_programs(datapath);
        Outdated::MAPS.when(
            self.links.refresh_xdp_redirect_targets() || have_hooks_changed || has_scan_failed,
        )
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let pods = self.pod_veths.problems.iter().map(|text| ("pods", text));
        let ports = self.bridge_ports.problems.iter();
        pods.chain(ports.map(|text| ("bridge ports", text)))
            .map(|(subject, text)| Finding::from_error(FindingId::AttachFailed, subject, text))
            .chain(self.links.list_findings())
            .chain(self.hook_monitor.list_findings())
            .chain(self.silent_interfaces.list_findings())
            .chain(self.conntrack_findings.iter().cloned())
    }
}

/// Returns whether the TC programs must apply DNAT to the packets that pods and the node's processes
/// send to services. While another service proxy such as kube-proxy runs, this is needed only if Naru
/// itself serves a service address for those clients.
fn needs_dnat_for_internal_clients(options: &Options, datapath: &Datapath) -> bool {
    let detector = options.kube_proxy_detector.as_ref();
    datapath.serves_internal_clients()
        && (detector.is_none_or(|detector| detector.status.borrow().is_served_by_naru())
            || datapath.services.needs_internal_client_programs())
}
