//! Detects sysctls, routes and options that keep packets from reaching the backends even though the
//! maps are correct.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{Backend, Family, ForwardingMode, device::DeviceFlags};
use lb_compile::image::MapImage;
use lb_findings::{Finding, FindingId, Symptom};
use lb_linux::net::{Link, NetworkSnapshot, is_local_endpoint, locate_forwarding_sysctl};
use lb_model::{DesiredState, Endpoint, Service};
use lb_source::ConfigSource;

use crate::{
    host::{
        HostNetwork,
        backend_routes::BackendRoutes,
        forwarding::{LOOPBACK, RouteLookups},
        links::HostInterfaces,
    },
    options::{Options, interfaces},
    peers::Peers,
    state::apply::AppliedState,
};

/// Minimum interval between misconfiguration checks that are triggered by endpoint changes or sysctls.
/// Endpoints may change many times a second.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The misconfigurations that the last check has found, and the schedule of the next check.
#[derive(Debug, Default)]
pub(crate) struct MisconfigurationCheck {
    findings: BTreeSet<Finding>,
    /// The sysctl values that the last check has read. They are polled, because they change without
    /// notification.
    sysctls: SysctlSnapshot,
    /// The time until which a check is postponed if only endpoints or sysctls have changed.
    next_check_allowed_at: Option<Instant>,
    is_deferred: bool,
}

impl MisconfigurationCheck {
    fn is_check_allowed(&self) -> bool {
        self.next_check_allowed_at
            .is_none_or(|time| time <= Instant::now())
    }

    /// Checks now, unless the check `may_wait` and the last one was too recent. In a large cluster every
    /// check may wait, because it takes longer than the change itself, and would delay the announcement.
    pub(crate) fn check_or_defer(
        &mut self,
        options: &Options,
        host: &HostNetwork,
        peers: &Peers,
        applied: &AppliedState,
        snapshot: &NetworkSnapshot,
        may_wait: bool,
    ) {
        let interval = applied.scale_interval_to_services().max(MIN_CHECK_INTERVAL);
        self.is_deferred = (may_wait || interval > MIN_CHECK_INTERVAL) && !self.is_check_allowed();
        if !self.is_deferred {
            self.sysctls = SysctlSnapshot::default();
            self.findings =
                find_misconfigurations(options, host, peers, applied, snapshot, &mut self.sysctls);
            self.next_check_allowed_at = Some(Instant::now() + interval);
        }
    }

    /// Runs a deferred check without a reconcile, which would delay the next change for longer.
    pub(crate) fn run_deferred_check_if_due(
        &mut self,
        options: &Options,
        host: &HostNetwork,
        peers: &Peers,
        applied: &AppliedState,
        snapshot: &NetworkSnapshot,
    ) {
        // A network change empties the cache of routes. Its reconcile then fills it and checks.
        if self.is_deferred && host.backend_routes().has_looked_up_routes() {
            self.check_or_defer(options, host, peers, applied, snapshot, true);
        }
    }

    /// Returns whether a sysctl has changed since the last check, and another check is allowed.
    pub(crate) fn has_sysctl_changed(&self) -> bool {
        self.is_check_allowed() && self.sysctls.has_any_changed()
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }
}

/// Checks sysctls, routes and options against the applied services.
fn find_misconfigurations(
    options: &Options,
    host: &HostNetwork,
    peers: &Peers,
    applied: &AppliedState,
    snapshot: &NetworkSnapshot,
    sysctls: &mut SysctlSnapshot,
) -> BTreeSet<Finding> {
    let (links, desired) = (host.links(), &applied.desired);
    let mut findings = BTreeSet::new();
    let image = &keep_only_backends_needing_forwarding(&applied.bpf_map_contents, desired);
    check_ip_forwarding(
        sysctls,
        image,
        snapshot,
        host.route_lookups(),
        &mut findings,
    );
    check_snat_addresses(options, links, snapshot, &mut findings);
    findings
        .extend(check_ipvs_strict_arp(sysctls, links, snapshot).filter(|_| options.announce_vips));
    check_dsr_fallback_to_nat(options, peers, applied, image, &mut findings);
    findings.extend(report_services_broken_by_ecmp(desired));
    findings.extend(report_unselected_dhcp_interfaces(options, desired, links));
    let routes = host.backend_routes();
    check_backend_routes(
        options,
        image,
        desired,
        snapshot,
        links,
        routes,
        &mut findings,
    );
    let mut selected = links.interfaces_selected_for_attachment();
    if links.plan().missing_interfaces.is_empty()
        && !selected.any(|index| links.is_client_facing(index))
    {
        findings.insert(report_missing_uplink(options, snapshot));
    }
    findings
}

/// Leaves out the removed endpoints, because removing a backend is the remedy for a finding about it.
fn list_configured_endpoints(service: &Service) -> impl Iterator<Item = &SocketAddr> {
    let endpoints = service.endpoints.iter();
    endpoints.filter_map(|(address, endpoint)| (!endpoint.is_finishing()).then_some(address))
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
    if !services.clone().all(|service| {
        service.is_externally_reachable() && !service.endpoints.values().any(Endpoint::is_finishing)
    }) {
        let reached: BTreeSet<IpAddr> = services
            .filter(|service| service.is_externally_reachable())
            .flat_map(|service| list_configured_endpoints(service).map(SocketAddr::ip))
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

/// Returns the finding that no interface faces clients, and suggests a NIC that could.
fn report_missing_uplink(options: &Options, snapshot: &NetworkSnapshot) -> Finding {
    let cause = match interfaces::is_discovery_enabled(&options.interfaces) {
        true => "there is no default route, and no interface is in the subnet of a virtual IP",
        false => "no --interface matches one",
    };
    let mut links = snapshot.links.values();
    let nic = links.find(|link| {
        let has_subnet = snapshot.subnets(link.index).next().is_some();
        has_subnet && !link.is_tunnel() && snapshot.leads_off_host(link, false)
    });
    let cause = format!("waiting for an interface that leads to clients: {cause}");
    let finding = Finding::about_this_node(FindingId::NoUplink, cause);
    let Some(Link { name, .. }) = nic else {
        return finding;
    };
    let arguments = interfaces::suggest_flags_to_add_interface(&options.interfaces, name);
    finding.with_remedy(format!("if clients are behind {name}, add {arguments}"))
}

/// Reports each attached interface on which IP forwarding is disabled although some backends need it. Those
/// are the backends that the host's stack forwards packets to, and remote ones if the program cannot look up
/// their routes otherwise.
fn check_ip_forwarding(
    sysctls: &mut SysctlSnapshot,
    image: &MapImage,
    snapshot: &NetworkSnapshot,
    route_lookups: &RouteLookups,
    findings: &mut BTreeSet<Finding>,
) {
    let host_addresses = snapshot.host_addresses();
    for family in [Family::V4, Family::V6] {
        let mut backends: Vec<&Backend> = image.backends.values().collect();
        backends.retain(|backend| {
            let routed_to = match backend.mode() {
                ForwardingMode::Dsr => backend.dsr_node_addr,
                _ => backend.addr,
            };
            routed_to.family() == family && !host_addresses.contains(&routed_to.to_ip())
        });
        if backends.is_empty() {
            continue;
        }
        // A change of this sysctl must cause a reconcile, which turns it on again.
        sysctls.read_and_record(locate_forwarding_sysctl(family, LOOPBACK));
        let behind_stack = backends
            .iter()
            .find(|backend| backend.mode() == ForwardingMode::Local);
        for Link { name, index, .. } in snapshot.links.values() {
            let obstacle = route_lookups.find_obstacle(*index, family);
            if obstacle.is_none() && !image.devices.contains_key(index) {
                continue;
            }
            let value = sysctls.read_and_record(locate_forwarding_sysctl(family, name));
            let consequence = match (value.as_deref(), obstacle, behind_stack) {
                (Some("0"), Some(obstacle), _) => {
                    format!("only backends on this host are reached ({obstacle})")
                }
                (Some("0"), None, Some(backend)) => {
                    format!("they do not reach the backend {}", backend.addr)
                }
                _ => continue,
            };
            let key = match family {
                // sysctl(8) writes the dot in `flannel.1` as a slash.
                Family::V4 => format!("ipv4.conf.{}", name.replace('.', "/")),
                // IPv6 forwarding depends on the global sysctl, which also sets the value of every
                // interface.
                Family::V6 => "ipv6.conf.all".to_owned(),
            };
            let cause = format!(
                "the kernel does not forward packets that arrive on {name}, so {consequence}"
            );
            let remedy = format!("set sysctl net.{key}.forwarding=1");
            // A side network may have no clients.
            let device = image.devices.get(index);
            let is_in_use = device.is_some_and(|device| !device.flags.contains(DeviceFlags::SIDE));
            let finding = Finding::new(FindingId::ForwardingOff, name, cause).with_remedy(remedy);
            let cut_off = backends.iter().filter(|backend| {
                is_in_use && (obstacle.is_some() || backend.mode() == ForwardingMode::Local)
            });
            let finding = finding.with_symptoms(cut_off.map(|backend| {
                Symptom::BackendFails((backend.addr.to_ip(), backend.port.get()).into())
            }));
            findings.insert(finding.demote_unless(obstacle.is_some() && is_in_use));
        }
    }
}

/// Returns a finding if `arp_ignore` is 0 while kube-proxy runs in IPVS mode, because the kernel of
/// every node then answers ARP for the Service addresses.
fn check_ipvs_strict_arp(
    sysctls: &mut SysctlSnapshot,
    links: &HostInterfaces,
    snapshot: &NetworkSnapshot,
) -> Option<Finding> {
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
        let name = &ipvs.name;
        let cause = format!(
            "the kernel answers ARP for the Service addresses on {name}, on every node at once"
        );
        Finding::new(FindingId::IpvsAnswersArp, name, cause)
    })
}

/// Reports each `--snat-address` that the host itself uses, or that is outside the subnets of the
/// selected interfaces.
fn check_snat_addresses(
    options: &Options,
    links: &HostInterfaces,
    snapshot: &NetworkSnapshot,
    findings: &mut BTreeSet<Finding>,
) {
    for addr in &options.snat.dedicated_addresses {
        if snapshot.has_address(*addr) {
            let cause = format!(
                "--snat-address {addr} is an address of this host, and the host's own connections use its ports"
            );
            findings.insert(Finding::new(FindingId::SnatAddressUnusable, addr, cause));
        } else if !links
            .interfaces_selected_for_attachment()
            .any(|index| snapshot.is_on_link(index, *addr))
        {
            let subnets = links
                .interfaces_selected_for_attachment()
                .flat_map(|index| snapshot.subnets(index));
            let subnets: Vec<String> = subnets.map(|subnet| subnet.trunc().to_string()).collect();
            let cause = format!(
                "--snat-address {addr} is not in a network of any interface that Naru is attached to, so it \
                 is not used"
            );
            let remedy = format!("give an address of such a network ({})", subnets.join(", "));
            findings.insert(
                Finding::new(FindingId::SnatAddressUnusable, addr, cause).with_remedy(remedy),
            );
        }
    }
}

/// Reports endpoints of DSR services that fall back to NAT, because packets cannot be forwarded to
/// their node by DSR.
fn check_dsr_fallback_to_nat(
    options: &Options,
    peers: &Peers,
    applied: &AppliedState,
    image: &MapImage,
    findings: &mut BTreeSet<Finding>,
) {
    let nat = LazyCell::new(|| find_backends_reached_only_by_nat(image));
    let services = applied.desired.services.iter();
    for (name, service) in
        services.filter(|(_, service)| service.remote_forwarding_mode == ForwardingMode::Dsr)
    {
        let endpoints = service.endpoints.iter();
        for (addr, endpoint) in endpoints.filter(|(addr, endpoint)| {
            endpoint.weight > 0
                && !addr.ip().is_loopback()
                && nat.contains(&(addr.ip(), addr.port()))
        }) {
            match &endpoint.node {
                Some(peer) if peers.gossip().is_converged() => {
                    findings.extend(explain_dsr_fallback(options, peers, applied, peer, addr));
                }
                // BGP only prefers `dsr`, and plain servers are on no node.
                None if service.set_by_user.forwarding_mode_is_set => {
                    let cause = format!(
                        "{} is in mode dsr, but the source does not say on which node each backend is, so \
                         those are reached by nat",
                        name.label()
                    );
                    findings.insert(
                        Finding::new(FindingId::DsrUnavailable, name, cause)
                            .with_remedy("name their nodes"),
                    );
                }
                _ => {}
            }
        }
    }
}

/// Returns the reason why DSR does not reach `peer`. Returns `None` if it does, and the peer only lacks
/// the service: that ends by itself, or is reported as a difference of the configurations.
fn explain_dsr_fallback(
    options: &Options,
    peers: &Peers,
    applied: &AppliedState,
    peer: &String,
    endpoint: &SocketAddr,
) -> Option<Finding> {
    let (gossip, facts) = (peers.gossip(), applied.last_compile_inputs().unzip().1);
    let join_remedy = match options.config_source {
        ConfigSource::Cluster(_) | ConfigSource::Manifests(_) => {
            "run naru on both nodes with the same --gossip-key, and give each a Node object with an InternalIP"
        }
        ConfigSource::Config(_) | ConfigSource::Flags(_) => {
            "run naru on both nodes with the same --gossip-key, and name the other one with --join"
        }
    };
    let (reason, remedy) = if gossip.is_standalone() {
        ("this agent does not gossip".to_owned(), join_remedy)
    } else if facts.is_some_and(|facts| facts.endpoints_unknown_to_their_node.contains(endpoint)) {
        (
            format!("backends on node {peer} have changed while its agent was away"),
            "start naru there",
        )
    } else if let Some(client) = peers.return_obstacles().unrouted_client_by_peer.get(peer) {
        (
            format!("node {peer} has no route to the client {client}"),
            "add a route there",
        )
    } else if facts.is_some_and(|facts| facts.peers_unreachable_by_dsr.contains(peer)) {
        (
            format!("node {peer} does not answer the probes of mode dsr"),
            "check that naru runs there, that the switch admits other source MAC addresses, that routers \
             pass UDP port 6080, and that no second card there answers ARP (arp_ignore=1)",
        )
    } else if !gossip.is_known_peer(peer) {
        (
            format!("node {peer} does not take part in gossip"),
            join_remedy,
        )
    } else if (peers.forwarding())
        .peer_address_for_forwarding(peer, endpoint.ip())
        .is_some()
        && gossip.has_heard_peer(peer)
    {
        return None;
    } else {
        (
            format!("node {peer} has no address that DSR can forward packets to"),
            "give both nodes an address of each IP family",
        )
    };
    let cause =
        format!("{reason}, so the backends on node {peer} are reached by nat instead of dsr");
    Some(Finding::new(FindingId::DsrUnavailable, peer, cause).with_remedy(remedy))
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

/// Returns a finding for each pool that leases its addresses on an interface that `--interface` leaves out.
fn report_unselected_dhcp_interfaces(
    options: &Options,
    applied_desired: &DesiredState,
    links: &HostInterfaces,
) -> impl Iterator<Item = Finding> {
    applied_desired.pools.iter().filter_map(|(pool_name, pool)| {
        let name = pool.dhcp_interface.as_ref()?;
        let link = links.by_index.values().find(|link| link.name == *name)?;
        (!links.is_client_facing(link.index)).then(|| {
            let cause = format!("pool {pool_name} leases its addresses on {name}, where Naru does not announce them");
            let arguments = interfaces::suggest_flags_to_add_interface(&options.interfaces, name);
            Finding::new(FindingId::DhcpInterfaceUnused, pool_name, cause).with_remedy(format!("add {arguments}"))
        })
    })
}

/// Returns a finding for each service that is advertised by BGP but explicitly uses NAT or round
/// robin. Its connections break when ECMP moves them to another node.
fn report_services_broken_by_ecmp(applied_desired: &DesiredState) -> impl Iterator<Item = Finding> {
    let advertised = applied_desired
        .services
        .iter()
        .filter(|(_, service)| applied_desired.is_advertised_by_bgp(service));
    advertised.filter_map(|(name, service)| {
        let choice = describe_choice_that_ecmp_breaks(service)?;
        let cause = format!(
            "{} has {choice}, and its address is advertised by BGP: its connections break when a \
             router sends them to another node",
            name.label()
        );
        Some(Finding::new(FindingId::EcmpBreaksConnections, name, cause))
    })
}

/// Returns the IP addresses of the remote backends that are not reached through a peer.
fn routed_backend_addresses(image: &MapImage) -> BTreeSet<IpAddr> {
    let backends = image.backends.values();
    let routed = backends.filter(|backend| backend.is_remote_and_routed_by_backend_addr());
    routed.map(|backend| backend.addr.to_ip()).collect()
}

/// Returns a finding for each service in mode `direct` that has a backend behind a router.
fn report_direct_mode_backends_behind_routers<'a>(
    applied_desired: &'a DesiredState,
    backend_routes: &'a BackendRoutes,
) -> impl Iterator<Item = Finding> + 'a {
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
        let backend = list_configured_endpoints(service).find(is_behind_router)?.ip();
        let cause = format!(
            "{} has mode direct, but backend {backend} is behind a router, so it is reached by nat and \
             does not see the client's address", name.label()
        );
        Some(Finding::new(FindingId::DirectBackendRouted, name, cause))
    })
}

/// Reports backends that no attached interface leads to.
fn check_backend_routes(
    options: &Options,
    image: &MapImage,
    applied_desired: &DesiredState,
    snapshot: &NetworkSnapshot,
    links: &HostInterfaces,
    backend_routes: &BackendRoutes,
    findings: &mut BTreeSet<Finding>,
) {
    findings.extend(report_direct_mode_backends_behind_routers(
        applied_desired,
        backend_routes,
    ));
    // Both collections are built lazily, because they are needed only if there is a finding.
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
        // Emit one finding per cause, because thousands of backends may be behind one interface.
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
            let report = |state: String| {
                Finding::new(
                    FindingId::BackendUnreachable,
                    addr,
                    format!("backend {subject_and_verb} {state}"),
                )
            };
            findings.insert(match (link, node) {
                (Some(Link { name, .. }), Some(node)) => {
                    let cause = format!(
                        "backend {subject_and_verb} on this host according to the route ({name}), but on node \
                         {node} according to the source, and this node is {}",
                        options.node_name
                    );
                    Finding::new(FindingId::WrongNodeName, addr, cause)
                        .with_remedy(format!("start the agent with --node-name {node}"))
                }
                (Some(link), None) if link.is_host_only() => {
                    report(format!("routed to {}, which leads nowhere", link.name))
                        .with_remedy(format!("correct {possessive} route"))
                }
                (Some(Link { name, .. }), None) => {
                    let arguments = interfaces::suggest_flags_to_add_interface(&options.interfaces, name);
                    let state = format!(
                        "reached through {name}, which Naru is not attached to, so {possessive} replies would be lost"
                    );
                    report(state).with_remedy(format!("add {arguments}"))
                }
                (None, _) if backend_routes.has_policy_routing_for_forwarded_packets => continue,
                (None, _) => report("unreachable, because this host has no route there".to_owned()),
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

/// Returns a finding if the host has several attached interfaces and `rp_filter` is
/// strict on one of them. That interface drops a client's packets if the route back to the client uses
/// another interface.
pub(crate) fn report_strict_rp_filter(links: &HostInterfaces) -> Option<Finding> {
    let read_mode = |name: &str| read_sysctl(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
    let mut names = links.bpf_attachments.keys();
    let is_strict = |name: &&String| read_mode("all").max(read_mode(name)).as_deref() == Some("1");
    let name = names
        .find(is_strict)
        .filter(|_| links.bpf_attachments.len() > 1)?;
    let cause = format!(
        "rp_filter is strict on {name}, which drops clients that are routed through another interface"
    );
    Some(Finding::new(FindingId::StrictRpFilter, name, cause))
}

fn read_sysctl(path: &str) -> Option<String> {
    fs::read_to_string(path)
        .ok()
        .map(|value| value.trim().to_owned())
}

/// Returns the user's setting with which a connection breaks when a router sends it to another node.
pub(crate) fn describe_choice_that_ecmp_breaks(service: &Service) -> Option<String> {
    let set_by_user = &service.set_by_user;
    if set_by_user.forwarding_mode_is_set && service.remote_forwarding_mode == ForwardingMode::Nat {
        return Some("mode nat".to_owned());
    }
    (set_by_user.algorithm_is_set && !service.algorithm.is_hash_based())
        .then(|| format!("algorithm {}", service.algorithm.name()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{VIP, parse_state};

    #[test]
    fn only_a_chosen_mode_or_algorithm_of_a_routed_service_is_blamed_for_ecmp() {
        const BGP: &str = "bgp: {asn: 64512, routers: [{address: 192.168.56.1, asn: 64513}]}";
        let report = |fields: &str, bgp: &str| {
            let service = format!("{{frontend: '{VIP}:80', backends: ['10.0.0.1:80'], {fields}}}");
            let desired = parse_state(&format!("services: [{service}]\n{bgp}"));
            String::from_iter(
                report_services_broken_by_ecmp(&desired).map(|finding| finding.to_string()),
            )
        };
        assert_eq!(report("name: web", BGP), "");
        assert_eq!(report("mode: nat", ""), "");
        assert!(report("mode: nat", BGP).contains("has mode nat"));
        assert!(report("algorithm: round-robin", BGP).contains("has algorithm round-robin"));
    }
}
