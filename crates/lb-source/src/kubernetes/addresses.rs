//! Determines where a Service is reachable: load balancer IPs, external IPs, cluster IPs, node
//! ports and IP families.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use lb_common::Family;
use lb_model::AddressRequest;

use super::{LOAD_BALANCER_CLASS, TranslateOptions, address_request, input::ParsedPort};
use crate::{ObjectDiagnostics, rules};

/// The `clusterIP` value of a headless Service, whose clients find the endpoints through DNS.
const HEADLESS: &str = "None";

/// The IP addresses of a Service, and whether its node ports are served.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceAddresses {
    /// The load balancer IPs to announce on the LAN. Empty if they are allocated from a pool.
    pub(super) load_balancer_ips: BTreeSet<IpAddr>,
    /// The Service's request for load balancer IPs, or `None` if Naru is not its load balancer.
    pub(super) address_request: Option<AddressRequest>,
    /// Whether the load balancer IPs will be allocated from a pool in a later step.
    pub(super) allocates_ips_from_pool: bool,
    /// `spec.externalIPs` and IPs assigned by another load balancer. Naru serves them but does not
    /// announce them.
    pub(super) external_ips: BTreeSet<IpAddr>,
    /// The subset of `external_ips` that another load balancer has assigned.
    pub(super) ips_from_other_load_balancer: BTreeSet<IpAddr>,
    /// `spec.clusterIPs`, unless they are left to kube-proxy.
    pub(super) cluster_ips: BTreeSet<IpAddr>,
    /// Whether Naru serves the node ports listed in the spec.
    pub(super) serves_node_ports: bool,
    /// Whether the node ports listed in the spec are left to kube-proxy.
    pub(super) node_ports_left_to_kube_proxy: bool,
    /// Whether every port is expected to have a node port, as for type NodePort.
    pub(super) every_port_needs_node_port: bool,
    /// The Service's IP families. Empty if neither its spec nor its addresses indicate one.
    pub(super) families: BTreeSet<Family>,
}

impl ServiceAddresses {
    /// Returns whether Naru has anything to serve for the Service port: an external address, a
    /// cluster IP, or a node port that is left to kube-proxy but may still have connections through
    /// Naru.
    pub(super) fn has_anything_to_serve_on_port(&self, port: &ParsedPort) -> bool {
        let drains = self.node_ports_left_to_kube_proxy && port.node_port.is_some();
        !self.cluster_ips.is_empty() || self.is_externally_reachable(port) || drains
    }

    /// Returns whether the port is reachable from outside through a load balancer IP, an external
    /// IP or a node port.
    pub(super) fn is_externally_reachable(&self, port: &ParsedPort) -> bool {
        let has_address = !self.load_balancer_ips.is_empty() || !self.external_ips.is_empty();
        has_address
            || self.allocates_ips_from_pool
            || self.serves_node_ports && port.node_port.is_some()
    }
}

impl TranslateOptions {
    /// Returns whether a LoadBalancer Service has a `loadBalancerClass` that Naru handles.
    pub(crate) fn matches_load_balancer_class(&self, spec: &ServiceSpec) -> bool {
        let service_class = spec.load_balancer_class.as_deref();
        match self.load_balancer_class.as_deref() {
            Some(class) => service_class == Some(class),
            None => service_class.is_none_or(|class| class == LOAD_BALANCER_CLASS),
        }
    }
}

/// Parses the addresses of a Service. Returns `None` if the Service is of type ExternalName or has
/// no address or node port.
pub(super) fn parse_addresses(
    service: &Service,
    spec: &ServiceSpec,
    options: &TranslateOptions,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Option<ServiceAddresses> {
    let mut addresses = ServiceAddresses::default();
    let declared = parse_ip_families(spec, reporter);
    let mut external = spec.external_ips.as_deref().unwrap_or_default();
    let cluster = cluster_ips(spec);
    match spec.type_.as_deref().unwrap_or("ClusterIP") {
        "LoadBalancer" if options.matches_load_balancer_class(spec) => {
            let request = address_request::parse_load_balancer_ip_request(
                service,
                spec,
                options.allocate_only_from_pools,
                reporter,
            );
            addresses.allocates_ips_from_pool = options.allocate_only_from_pools;
            if !options.allocate_only_from_pools {
                let ips = match request.requested_addresses.as_slice() {
                    [] => &request.status_addresses,
                    requested => requested,
                };
                addresses.load_balancer_ips = ips.iter().copied().collect();
                if addresses.load_balancer_ips.is_empty() {
                    reporter.warn(
                        "it has no address, and there is no pool to take one from: set \
                         spec.loadBalancerIP, or define an IPAddressPool",
                    );
                }
            }
            addresses.address_request = Some(request);
            addresses.serves_node_ports = true;
        }
        "LoadBalancer" => {
            let other_class = spec.load_balancer_class.as_deref();
            let other_class =
                other_class.map_or("no class".to_owned(), |class| format!("class {class}"));
            let own_class = options
                .load_balancer_class
                .as_deref()
                .unwrap_or(LOAD_BALANCER_CLASS);
            reporter.warn(format!(
                "another load balancer assigns its addresses: {other_class} (naru's class is {own_class})"
            ));
            // The other load balancer forwards traffic to the node ports, or assigns an address
            // that the nodes must serve themselves.
            addresses.serves_node_ports = true;
            if options.coexists_with_kube_proxy {
                external = &[];
            } else {
                addresses.external_ips = address_request::ingress_ips_with_vip_mode(service);
                addresses
                    .ips_from_other_load_balancer
                    .clone_from(&addresses.external_ips);
            }
        }
        "NodePort" => {
            (
                addresses.serves_node_ports,
                addresses.every_port_needs_node_port,
            ) = (true, true);
        }
        "ClusterIP" => {
            if external.is_empty() && cluster.is_empty() && !is_headless(spec) {
                reporter.warn(
                    "it has no cluster IP, and Naru does not allocate one: set \
                            spec.clusterIP",
                );
            }
        }
        "ExternalName" => {
            reporter
                .warn("type ExternalName is served by DNS alone, so there is nothing to balance");
            return None;
        }
        other => reporter.add_problem(
            format!("spec.type `{other}` does not exist"),
            "write LoadBalancer, NodePort or ClusterIP",
        ),
    }
    if is_headless(spec) && !external.is_empty() {
        // kube-proxy also skips headless Services.
        reporter.warn("its external IPs are not served, because it is headless (clusterIP: None)");
        external = &[];
    }
    for text in external {
        addresses
            .external_ips
            .extend(reporter.ok_or_report(rules::parse_vip(text)));
    }
    addresses
        .external_ips
        .retain(|ip| !addresses.load_balancer_ips.contains(ip));
    for text in cluster {
        addresses
            .cluster_ips
            .extend(reporter.ok_or_report(rules::parse_vip(text)));
    }

    let undeclared = |ip: &&IpAddr| !declared.is_empty() && !declared.contains(&Family::of(**ip));
    let requested = addresses
        .address_request
        .iter()
        .flat_map(|request| &request.requested_addresses);
    for ip in requested
        .chain(&addresses.load_balancer_ips)
        .filter(undeclared)
    {
        reporter.add_problem(
            format!("{ip} is of a family that spec.ipFamilies does not name"),
            "name both families there, with ipFamilyPolicy PreferDualStack, or remove it",
        );
    }
    // Skip these without an error, as kube-proxy does: `externalIPs` predates `ipFamilies`.
    addresses.external_ips.retain(|ip| {
        let skipped = undeclared(&ip);
        if skipped {
            reporter.warn(format!(
                "external IP {ip} is of a family that spec.ipFamilies does not name"
            ));
        }
        !skipped
    });
    if let Some(request) = &mut addresses.address_request {
        request.families =
            address_request::families_needing_load_balancer_ip(&declared, spec, request);
    }
    addresses.families = declared_or_inferred_ip_families(declared, spec, &addresses);
    if options.coexists_with_kube_proxy {
        addresses.cluster_ips.clear();
        addresses.node_ports_left_to_kube_proxy = addresses.serves_node_ports;
        (
            addresses.serves_node_ports,
            addresses.every_port_needs_node_port,
        ) = (false, false);
    }
    let has_node_ports = (addresses.serves_node_ports || addresses.node_ports_left_to_kube_proxy)
        && specifies_node_ports(spec);
    let uses_node_ports = addresses.every_port_needs_node_port || has_node_ports;
    let ip_sets = [
        &addresses.load_balancer_ips,
        &addresses.external_ips,
        &addresses.cluster_ips,
    ];
    let reachable = uses_node_ports
        || addresses.allocates_ips_from_pool
        || ip_sets.iter().any(|ips| !ips.is_empty());
    reachable.then_some(addresses)
}

/// Returns the cluster IPs of a Service. The list is empty for a headless Service.
pub(super) fn cluster_ips(spec: &ServiceSpec) -> Vec<&str> {
    let listed = spec.cluster_ips.as_deref().unwrap_or_default();
    // `clusterIP` repeats the first of `clusterIPs`, and is the only field in older manifests.
    let listed = match listed {
        [] => spec.cluster_ip.as_slice(),
        listed => listed,
    };
    let texts = listed.iter().map(String::as_str);
    texts
        .filter(|text| !matches!(*text, "" | HEADLESS))
        .collect()
}

fn is_headless(spec: &ServiceSpec) -> bool {
    let mut all = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    all.any(|text| text == HEADLESS)
}

fn specifies_node_ports(spec: &ServiceSpec) -> bool {
    let mut ports = spec.ports.iter().flatten();
    ports.any(|port| port.node_port.is_some_and(|number| number != 0))
}

/// Parses the IP families declared by `spec.ipFamilies` and `spec.ipFamilyPolicy`.
fn parse_ip_families(spec: &ServiceSpec, reporter: &mut ObjectDiagnostics<'_>) -> BTreeSet<Family> {
    let both = [Family::V4, Family::V6];
    let mut families = BTreeSet::new();
    for text in spec.ip_families.iter().flatten() {
        match both.into_iter().find(|family| family.name() == text) {
            Some(family) if families.insert(family) => {}
            Some(_) => reporter.add_problem(
                format!("spec.ipFamilies names {text} twice"),
                "name it once",
            ),
            None => reporter.add_problem(
                format!("spec.ipFamilies: `{text}` is not an address family"),
                "write IPv4 or IPv6",
            ),
        }
    }
    match spec.ip_family_policy.as_deref() {
        None | Some("") => {}
        Some("SingleStack") if families.len() > 1 => reporter.add_problem(
            "ipFamilyPolicy is SingleStack, but spec.ipFamilies names two",
            "write PreferDualStack, or name one family",
        ),
        Some("SingleStack") => {}
        Some("PreferDualStack" | "RequireDualStack") => families.extend(both),
        Some(other) => reporter.add_problem(
            format!("spec.ipFamilyPolicy `{other}` does not exist"),
            "write SingleStack, PreferDualStack or RequireDualStack",
        ),
    }
    families
}

/// Returns the declared IP families, or the families of the Service's addresses if none are
/// declared.
fn declared_or_inferred_ip_families(
    declared: BTreeSet<Family>,
    spec: &ServiceSpec,
    addresses: &ServiceAddresses,
) -> BTreeSet<Family> {
    if !declared.is_empty() {
        return declared;
    }
    let assigned = addresses
        .load_balancer_ips
        .union(&addresses.external_ips)
        .copied();
    let assigned = assigned.map(Family::of);
    assigned
        .chain(address_request::cluster_ip_families(spec))
        .collect()
}
