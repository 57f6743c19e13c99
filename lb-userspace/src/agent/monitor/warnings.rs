//! Detects sysctls, routes and options that keep packets from reaching the backends even though the
//! maps are correct.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{Backend, Family, ForwardingMode};
use lb_model::{DesiredState, NodeFacts};
use lb_node::{
    compile::image::MapImage,
    net::{Link, NetworkSnapshot, is_local_endpoint},
};

use crate::agent::{
    Options,
    apply::AppliedState,
    host::{backend_routes::BackendRoutes, interfaces, links::HostInterfaces},
    peer::members::GossipState,
};

/// Minimum interval between misconfiguration checks that are triggered by endpoint changes or sysctls.
/// Endpoints may change many times a second.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that each service adds to the minimum interval between misconfiguration checks, which is
/// never below [`MIN_CHECK_INTERVAL`]. A check visits every endpoint, so this bounds its share of the
/// CPU time in a large cluster.
const CHECK_INTERVAL_PER_SERVICE: Duration = Duration::from_millis(1);

/// The failures of the last reconcile, and the misconfigurations found by the last check.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    /// The error messages of the last reconcile. The reconcile is retried on every tick while there
    /// are any.
    pub(crate) reconcile_failures: Vec<String>,
    /// A warning for each misconfiguration that keeps packets from their backends.
    pub(crate) misconfigurations: BTreeSet<String>,
    /// The sysctl values that the last misconfiguration check read. They are polled, because they
    /// change without notification.
    sysctls_at_last_check: SysctlSnapshot,
    /// The time until which misconfiguration checks are postponed if only endpoints or sysctls have
    /// changed.
    next_check_allowed_at: Option<Instant>,
    is_misconfiguration_check_deferred: bool,
}

impl Warnings {
    fn has_min_time_between_checks_elapsed(&self) -> bool {
        self.next_check_allowed_at
            .is_none_or(|time| time <= Instant::now())
    }

    /// Defers the misconfiguration check if the last one was too recent. Returns whether it was
    /// deferred.
    pub(crate) fn defer_misconfig_check_if_too_soon(&mut self) -> bool {
        self.is_misconfiguration_check_deferred = !self.has_min_time_between_checks_elapsed();
        self.is_misconfiguration_check_deferred
    }

    /// Returns whether a check was deferred, and the minimum interval has elapsed.
    pub(crate) fn is_deferred_check_due(&self) -> bool {
        self.is_misconfiguration_check_deferred && self.has_min_time_between_checks_elapsed()
    }

    /// Returns whether a sysctl has changed since the last check, and the minimum interval has
    /// elapsed.
    pub(crate) fn is_recheck_due_after_sysctl_change(&self) -> bool {
        self.has_min_time_between_checks_elapsed() && self.sysctls_at_last_check.has_any_changed()
    }

    /// Logs and records a failure to apply the configuration at startup, after which the previous
    /// agent's configuration stays in the maps.
    pub(crate) fn record_startup_failure(&mut self, failure: String) {
        tracing::error!("{failure}; the previous agent's settings remain in effect");
        self.reconcile_failures.push(failure);
    }

    /// Checks for misconfigurations that block traffic, adds the warnings in `refused_settings`, and
    /// logs those that are new.
    pub(crate) fn check_misconfigurations(
        &mut self,
        options: &Options,
        applied: &AppliedState,
        gossip: &GossipState,
        snapshot: &NetworkSnapshot,
        (links, backend_routes): (&HostInterfaces, &BackendRoutes),
        refused_settings: Vec<String>,
    ) {
        let mut sysctls = SysctlSnapshot::default();
        let runs_naru = |node: &str| gossip.is_converged().then(|| gossip.is_known_peer(node));
        let (_, node_facts) = applied.last_compile_inputs().unzip();
        let mut misconfigurations = find_misconfigurations(
            (options, &mut sysctls),
            &applied.bpf_map_contents,
            &applied.desired,
            snapshot,
            (links, backend_routes),
            (runs_naru, node_facts),
        );
        misconfigurations.extend(refused_settings);
        for warning in misconfigurations.difference(&self.misconfigurations) {
            tracing::warn!("{warning}");
        }
        self.misconfigurations = misconfigurations;
        self.sysctls_at_last_check = sysctls;
        let interval = CHECK_INTERVAL_PER_SERVICE.mul_f64(applied.desired.services.len() as f64);
        self.next_check_allowed_at = Some(Instant::now() + interval.max(MIN_CHECK_INTERVAL));
        self.is_misconfiguration_check_deferred = false;
    }
}

/// Checks sysctls, routes and options, and returns warnings that each name the object and the
/// remedy. `runs_naru` returns whether a node runs Naru, or `None` if that is not known yet.
fn find_misconfigurations(
    (options, sysctls): (&Options, &mut SysctlSnapshot),
    image: &MapImage,
    applied_desired: &DesiredState,
    snapshot: &NetworkSnapshot,
    (links, backend_routes): (&HostInterfaces, &BackendRoutes),
    (runs_naru, node_facts): (impl Fn(&str) -> Option<bool>, Option<&NodeFacts>),
) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let image = &keep_only_backends_needing_forwarding(image, applied_desired);
    check_ip_forwarding(sysctls, image, snapshot, &mut warnings);
    check_snat_addresses(options, links, snapshot, &mut warnings);
    warnings
        .extend(check_ipvs_strict_arp(sysctls, links, snapshot).filter(|_| options.announce_vips));
    check_dsr_fallback_to_nat(
        options,
        image,
        applied_desired,
        (runs_naru, node_facts),
        &mut warnings,
    );
    warnings.extend(warn_of_services_broken_by_ecmp(applied_desired));
    warnings.extend(warn_of_unselected_dhcp_interfaces(
        options,
        applied_desired,
        links,
    ));
    check_backend_routes(
        options,
        image,
        applied_desired,
        snapshot,
        (links, backend_routes),
        &mut warnings,
    );
    if links.missing_interfaces.is_empty()
        && !links
            .interfaces_selected_for_attachment()
            .any(|index| links.is_client_facing(index))
    {
        warnings.insert(no_uplink_warning(options, snapshot));
    }
    warnings
}

/// Returns a reduced copy of the BPF map contents, with the interfaces and only those backends that
/// receive forwarded packets. Backends reached only by socket-level load balancing do not depend on
/// IP forwarding.
fn keep_only_backends_needing_forwarding(
    image: &MapImage,
    applied_desired: &DesiredState,
) -> MapImage {
    let services = applied_desired.services.values();
    let mut backends = image.backends.clone();
    if !services
        .clone()
        .all(|service| service.is_externally_reachable())
    {
        let reached: BTreeSet<IpAddr> = services
            .filter(|service| service.is_externally_reachable())
            .flat_map(|service| service.endpoints.keys().map(SocketAddr::ip))
            .collect();
        let all_backends = backends.into_iter();
        backends = all_backends
            .filter(|(_, backend)| reached.contains(&backend.addr.to_ip()))
            .collect();
    }
    MapImage {
        backends,
        backends_kept_for_old_flows: image.backends_kept_for_old_flows.clone(),
        devices: image.devices.clone(),
        ..MapImage::default()
    }
}

/// Formats the warning that no interface faces clients, and suggests a NIC that could.
fn no_uplink_warning(options: &Options, snapshot: &NetworkSnapshot) -> String {
    let cause = match interfaces::is_discovery_enabled(&options.interfaces) {
        true => "there is no default route, and no interface is in the subnet of a virtual IP",
        false => "no --interface matches one",
    };
    let mut links = snapshot.links.values();
    let nic = links.find(|link| {
        let has_subnet = snapshot.subnets(link.index).next().is_some();
        has_subnet && !link.is_tunnel() && snapshot.leads_off_host(link, false)
    });
    let remedy = nic.map_or_else(String::new, |Link { name, .. }| {
        let arguments = interfaces::suggest_flags_to_add_interface(&options.interfaces, name);
        format!("; if clients are behind {name}, add {arguments}")
    });
    format!("waiting for an interface that leads to clients: {cause}{remedy}")
}

/// Warns of each attached interface on which IP forwarding is disabled although some backends need
/// it.
fn check_ip_forwarding(
    sysctls: &mut SysctlSnapshot,
    image: &MapImage,
    snapshot: &NetworkSnapshot,
    warnings: &mut BTreeSet<String>,
) {
    let host_addresses = snapshot.host_addresses();
    let needs_forwarding = |family: &Family| {
        let mut addresses = image.backends.values().map(|backend| backend.addr);
        addresses.any(|addr| addr.family() == *family && !host_addresses.contains(&addr.to_ip()))
    };
    for family in [Family::V4, Family::V6]
        .into_iter()
        .filter(needs_forwarding)
    {
        let directory = family.name().to_lowercase();
        for Link { name, .. } in image
            .devices
            .keys()
            .filter_map(|index| snapshot.links.get(index))
        {
            let path = format!("/proc/sys/net/{directory}/conf/{name}/forwarding");
            if sysctls.read_and_record(path).as_deref() != Some("0") {
                continue;
            }
            let key = match family {
                // sysctl(8) writes the dot in `flannel.1` as a slash.
                Family::V4 => name.replace('.', "/"),
                // IPv6 forwarding depends on the global sysctl, which also sets the value of every
                // interface.
                Family::V6 => "all".to_owned(),
            };
            warnings.insert(format!(
                "the kernel does not forward packets that arrive on {name}, so only backends \
                 on this host are reached; set sysctl net.{directory}.conf.{key}.forwarding=1"
            ));
        }
    }
}

/// Returns a warning if `arp_ignore` is 0 while kube-proxy runs in IPVS mode, because the kernel of
/// every node then answers ARP for the Service addresses.
fn check_ipvs_strict_arp(
    sysctls: &mut SysctlSnapshot,
    links: &HostInterfaces,
    snapshot: &NetworkSnapshot,
) -> Option<String> {
    let ipvs = snapshot
        .links
        .values()
        .find(|link| link.holds_ipvs_service_addresses())?;
    let mut is_off = |name: &str| {
        let path = format!("/proc/sys/net/ipv4/conf/{name}/arp_ignore");
        sysctls.read_and_record(path).as_deref() == Some("0")
    };
    let facing_clients = links
        .interfaces_selected_for_attachment()
        .filter(|index| links.is_client_facing(*index));
    let mut nics = facing_clients.filter_map(|index| snapshot.links.get(&index));
    (is_off("all") && nics.any(|nic| !nic.noarp && is_off(&nic.name))).then(|| {
        format!(
            "the kernel answers ARP for the Service addresses on {}, on every node at once; set \
             strictARP: true in kube-proxy's configuration, or set sysctl \
             net.ipv4.conf.all.arp_ignore=1",
            ipvs.name
        )
    })
}

/// Warns of each `--snat-address` that the host itself uses, or that is outside the subnets of the
/// selected interfaces.
fn check_snat_addresses(
    options: &Options,
    links: &HostInterfaces,
    snapshot: &NetworkSnapshot,
    warnings: &mut BTreeSet<String>,
) {
    for addr in &options.snat.dedicated_addresses {
        if snapshot.has_address(*addr) {
            warnings.insert(format!(
                "--snat-address {addr} is an address of this host, and the host's own connections \
                 use its ports; give an address that nothing else uses"
            ));
        } else if !links
            .interfaces_selected_for_attachment()
            .any(|index| snapshot.is_on_link(index, *addr))
        {
            let subnets = links
                .interfaces_selected_for_attachment()
                .flat_map(|index| snapshot.subnets(index));
            let subnets: Vec<String> = subnets.map(|subnet| subnet.trunc().to_string()).collect();
            warnings.insert(format!(
                "--snat-address {addr} is not in a network of any interface that Naru is attached to, \
                 so it is not used; give an address of such a network ({})",
                subnets.join(", ")
            ));
        }
    }
}

/// Warns of endpoints of DSR services that fall back to NAT, because packets cannot be forwarded to
/// their node by DSR.
fn check_dsr_fallback_to_nat(
    options: &Options,
    image: &MapImage,
    applied_desired: &DesiredState,
    (runs_naru, node_facts): (impl Fn(&str) -> Option<bool>, Option<&NodeFacts>),
    warnings: &mut BTreeSet<String>,
) {
    let nat = LazyCell::new(|| find_backends_reached_only_by_nat(image));
    let services = applied_desired.services.iter();
    for (name, service) in
        services.filter(|(_, service)| service.remote_forwarding_mode == ForwardingMode::Dsr)
    {
        for (addr, endpoint) in &service.endpoints {
            let unknown = endpoint
                .node
                .as_ref()
                .is_some_and(|node| runs_naru(node).is_none());
            if unknown || !nat.contains(&(addr.ip(), addr.port())) {
                continue;
            }
            warnings.insert(match &endpoint.node {
                Some(node) if options.gossip.is_none() => format!(
                    "this agent does not gossip, so endpoints on node {node} of services in mode dsr \
                     are reached by nat; run naru on both nodes with the same --gossip-key, and \
                     give each a Node object with an InternalIP"
                ),
                Some(node) if node_facts.is_some_and(|facts| facts.endpoints_unknown_to_their_node.contains(addr)) => format!(
                    "endpoints on node {node} have changed while its agent was away, so they are \
                     reached by nat instead of dsr; start naru there"
                ),
                Some(node) if node_facts.is_some_and(|facts| facts.peers_unreachable_by_dsr.contains(node)) => format!(
                    "node {node} does not answer the probes of mode dsr, so its endpoints are reached \
                     by nat; check that naru runs there, that the switch admits other source MAC \
                     addresses, that routers pass UDP port 6080, and that no second card there answers \
                     ARP (arp_ignore=1)"
                ),
                Some(node) if runs_naru(node) == Some(false) => format!(
                    "node {node} does not take part in gossip, so its endpoints of services in \
                     mode dsr are reached by nat; run naru there with the same --gossip-key, and \
                     give both nodes a Node object with an InternalIP"
                ),
                Some(node) => format!(
                    "node {node} has no address that DSR can forward packets to, so its endpoints \
                     of services in mode dsr are reached by nat; add an InternalIP of each family to \
                     both nodes' Node objects, and run the same version of naru there"
                ),
                None => format!(
                    "{name} is in mode dsr, but the source does not say on which node each endpoint \
                     is, so those are reached by nat; name their nodes"
                ),
            });
        }
    }
}

/// Returns the address and port of each backend whose new flows all use NAT.
fn find_backends_reached_only_by_nat(image: &MapImage) -> BTreeSet<(IpAddr, u16)> {
    let backends = image.backends.iter();
    let backends =
        backends.filter(|(index, _)| !image.backends_kept_for_old_flows.contains(*index));
    let address_of = |backend: &Backend| (backend.addr.to_ip(), backend.port.get());
    let (nat, non_nat): (Vec<_>, Vec<_>) = backends
        .map(|(_, backend)| backend)
        .partition(|backend| backend.mode() == ForwardingMode::Nat);
    // A NAT entry may belong to another service, so ignore backends that also have an entry in
    // another mode.
    let non_nat: BTreeSet<_> = non_nat.into_iter().map(address_of).collect();
    let nat = nat.into_iter().map(address_of);
    nat.filter(|address| !non_nat.contains(address)).collect()
}

/// Returns a warning for each pool that leases its addresses on an interface that `--interface` leaves out.
fn warn_of_unselected_dhcp_interfaces(
    options: &Options,
    applied_desired: &DesiredState,
    links: &HostInterfaces,
) -> impl Iterator<Item = String> {
    applied_desired.pools.iter().filter_map(|(pool_name, pool)| {
        let name = pool.dhcp_interface.as_ref()?;
        let link = links.by_index.values().find(|link| link.name == *name)?;
        (!links.is_client_facing(link.index)).then(|| {
            format!(
                "pool {pool_name} leases its addresses on {name}, where Naru does not announce them; add {}",
                interfaces::suggest_flags_to_add_interface(&options.interfaces, name)
            )
        })
    })
}

/// Returns a warning for each service that is advertised by BGP but explicitly uses NAT or round
/// robin. Its connections break when ECMP moves them to another node.
fn warn_of_services_broken_by_ecmp(applied_desired: &DesiredState) -> impl Iterator<Item = String> {
    let advertised = applied_desired
        .services
        .iter()
        .filter(|(_, service)| applied_desired.is_advertised_by_bgp(service));
    advertised.filter_map(|(name, service)| {
        let choice = match (service.remote_forwarding_mode, service.algorithm.is_hash_based()) {
            (ForwardingMode::Nat, _) if service.set_by_user.forwarding_mode_is_set => "mode nat".to_owned(),
            (_, false) if service.set_by_user.algorithm_is_set => {
                format!("algorithm {}", service.algorithm.name())
            }
            _ => return None,
        };
        Some(format!(
            "{name} has {choice}, and its address is advertised by BGP: its connections break when a \
             router sends them to another node; leave that choice out"
        ))
    })
}

/// Returns the IP addresses of the remote backends that are not reached through a peer.
fn routed_backend_addresses(image: &MapImage) -> BTreeSet<IpAddr> {
    let backends = image.backends.values();
    let routed = backends.filter(|backend| backend.is_remote_and_routed_by_backend_addr());
    routed.map(|backend| backend.addr.to_ip()).collect()
}

/// Returns a warning for each service in mode `direct` that has a backend behind a router.
fn warn_of_direct_mode_backends_behind_routers<'a>(
    applied_desired: &'a DesiredState,
    backend_routes: &'a BackendRoutes,
) -> impl Iterator<Item = String> + 'a {
    let is_behind_router = |addr: &&SocketAddr| {
        let mut groups = backend_routes.backends_grouped_by_route.iter();
        groups.any(|group| {
            let has_backend = !group.on_other_node && group.backend_addresses.contains(&addr.ip());
            has_backend && group.route.gateway.is_some()
        })
    };
    let services = applied_desired.services.iter();
    let direct = services.filter(|(_, service)| service.uses_direct_routing());
    direct.filter_map(move |(name, service)| {
        let backend = service.endpoints.keys().find(is_behind_router)?.ip();
        Some(format!(
            "{name} has mode direct, but backend {backend} is behind a router, so it is reached by \
             nat and does not see the client's address; put it on a LAN of this node, or use mode nat"
        ))
    })
}

/// Warns of backends that no attached interface leads to.
fn check_backend_routes(
    options: &Options,
    image: &MapImage,
    applied_desired: &DesiredState,
    snapshot: &NetworkSnapshot,
    (links, backend_routes): (&HostInterfaces, &BackendRoutes),
    warnings: &mut BTreeSet<String>,
) {
    warnings.extend(warn_of_direct_mode_backends_behind_routers(
        applied_desired,
        backend_routes,
    ));
    // Both collections are built lazily, because they are needed only if there is a warning.
    let routed_backends = LazyCell::new(|| routed_backend_addresses(image));
    let nodes = LazyCell::new(|| -> BTreeMap<IpAddr, &str> {
        let endpoints = applied_desired
            .services
            .values()
            .flat_map(|service| &service.endpoints);
        let named =
            endpoints.filter_map(|(addr, endpoint)| Some((addr.ip(), endpoint.node.as_deref()?)));
        named.collect()
    });
    // Use the selected interfaces: one that failed to attach is already reported as a reconcile
    // failure.
    let selected: BTreeSet<u32> = links.interfaces_selected_for_attachment().collect();
    for group in backend_routes
        .backends_grouped_by_route
        .iter()
        .filter(|group| group.is_unreachable(&selected))
    {
        let link = group
            .route
            .egress_ifindex
            .and_then(|index| snapshot.links.get(&index));
        let is_routed_locally = is_local_endpoint(&group.route, &selected)
            && link.is_some_and(|link| !snapshot.leads_off_host(link, false));
        // Emit one warning per cause, because thousands of backends may be behind one interface.
        let mut by_node: BTreeMap<Option<&str>, (IpAddr, usize)> = BTreeMap::new();
        for addr in group.backend_addresses.intersection(&routed_backends) {
            let node = nodes.get(addr).copied().filter(|_| is_routed_locally);
            by_node.entry(node).or_insert((*addr, 0)).1 += 1;
        }
        for (node, (addr, count)) in by_node {
            let (subject_and_verb, possessive) = match count {
                1 => (format!("{addr} is"), "its"),
                _ => (format!("{addr} and {} more are", count - 1), "their"),
            };
            warnings.extend(match (link, node) {
                (Some(Link { name, .. }), Some(node)) => Some(format!(
                    "endpoint {subject_and_verb} on this host according to the route ({name}), but on node {node} \
                     according to the source, and this node is {}; start the agent with --node-name \
                     {node}",
                    options.node_name
                )),
                (Some(Link { name, .. }), None) if link.is_some_and(Link::is_host_only) => {
                    Some(format!(
                        "backend {subject_and_verb} routed to {name}, which leads nowhere; correct {possessive} route"
                    ))
                }
                (Some(Link { name, .. }), None) => Some(format!(
                    "backend {subject_and_verb} reached through {name}, which Naru is not attached to, so {possessive} \
                     replies would be lost; add {}",
                    interfaces::suggest_flags_to_add_interface(&options.interfaces, name)
                )),
                (None, _) if backend_routes.has_policy_routing_for_forwarded_packets => None,
                (None, _) => Some(format!(
                    "backend {subject_and_verb} unreachable, because this host has no route there; add a route, or \
                     start the pod network on this node"
                )),
            });
        }
    }
}

/// The sysctl values that were read, by path under `/proc/sys`, stored in order to detect later
/// changes.
#[derive(Debug, Default)]
struct SysctlSnapshot(BTreeMap<String, Option<String>>);

impl SysctlSnapshot {
    fn read_and_record(&mut self, path: String) -> Option<String> {
        let value = read_sysctl(&path);
        self.0.insert(path, value.clone());
        value
    }

    fn has_any_changed(&self) -> bool {
        self.0
            .iter()
            .any(|(path, value)| read_sysctl(path) != *value)
    }
}

/// Returns a hint for the operator if the host has several attached interfaces and `rp_filter` is
/// strict on one of them. That interface drops a client's packets if the route back to the client uses
/// another interface.
pub(crate) fn describe_strict_rp_filter(links: &HostInterfaces) -> Option<String> {
    let read_mode = |name: &str| read_sysctl(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
    let mut names = links.bpf_attachments.keys();
    let is_strict = |name: &&String| read_mode("all").max(read_mode(name)).as_deref() == Some("1");
    let name = names
        .find(is_strict)
        .filter(|_| links.bpf_attachments.len() > 1)?;
    Some(format!(
        "rp_filter is strict on {name}, which drops clients that are routed through another interface; \
         set sysctl net.ipv4.conf.all.rp_filter=2"
    ))
}

fn read_sysctl(path: &str) -> Option<String> {
    fs::read_to_string(path)
        .ok()
        .map(|value| value.trim().to_owned())
}
