//! Where clients reach a Service: its addresses, their families, its node ports, its
//! cluster IPs.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use lb_common::Family;
use lb_model::Balancer;

use super::{LOAD_BALANCER_CLASS, Terms, address_request, input::Port, policies};
use crate::{About, rules};

/// In the place of a cluster IP: clients find the endpoints by DNS.
const HEADLESS: &str = "None";

/// Where clients reach a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Addresses {
    /// Given to this Service, to be claimed on the LAN.
    pub(super) load_balancer: BTreeSet<IpAddr>,
    /// What it asks of a load balancer, if naru is that.
    pub(super) wish: Option<Balancer>,
    /// Whether its addresses on the LAN come from a pool, later.
    pub(super) pooled: bool,
    /// `spec.externalIPs`, and what another load balancer gave: somebody else brings their packets
    /// to the node.
    pub(super) external: BTreeSet<IpAddr>,
    /// `spec.clusterIPs`: for sockets of the node and its pods alone.
    pub(super) cluster: BTreeSet<IpAddr>,
    /// Whether node ports that are written are served.
    pub(super) node_ports: bool,
    /// Whether node ports that are written are kube-proxy's.
    pub(super) node_ports_left: bool,
    /// Whether each port should have a node port.
    pub(super) wants_node_ports: bool,
    /// The families that it is of, as far as it says; empty where nothing tells.
    pub(super) families: BTreeSet<Family>,
}

impl Addresses {
    /// Whether there is a way to a port.
    pub(super) fn reach(&self, port: &Port) -> bool {
        let drains = self.node_ports_left && port.on_node.is_some();
        !self.cluster.is_empty() || self.take_packets(port) || drains
    }

    /// Whether there is a way in to a port from outside.
    pub(super) fn take_packets(&self, port: &Port) -> bool {
        let named = !self.load_balancer.is_empty() || !self.external.is_empty();
        named || self.pooled || self.node_ports && port.on_node.is_some()
    }
}

impl Terms {
    /// Whether a Service of type LoadBalancer is for this load balancer.
    pub(crate) fn is_ours(&self, spec: &ServiceSpec) -> bool {
        let of = spec.load_balancer_class.as_deref();
        match self.class.as_deref() {
            Some(class) => of == Some(class),
            None => of.is_none_or(|of| of == LOAD_BALANCER_CLASS),
        }
    }
}

/// Reads them; `None` for a Service that is not to be served, or that nobody reaches.
pub(super) fn read(
    service: &Service,
    spec: &ServiceSpec,
    terms: &Terms,
    about: &mut About<'_>,
) -> Option<Addresses> {
    let mut found = Addresses::default();
    let declared = declared(spec, about);
    let mut external = spec.external_ips.as_deref().unwrap_or_default();
    let cluster = cluster_addresses(spec);
    match spec.type_.as_deref().unwrap_or("ClusterIP") {
        "LoadBalancer" if terms.is_ours(spec) => {
            let wish = address_request::wish(service, spec, terms.pooled, about);
            found.pooled = terms.pooled;
            if !terms.pooled {
                let has = match wish.requested.as_slice() {
                    [] => &wish.given,
                    requested => requested,
                };
                found.load_balancer = has.iter().copied().collect();
                if found.load_balancer.is_empty() {
                    about.note(
                        "it has no address, and there is no pool to take one from: set \
                         spec.loadBalancerIP, or define an IPAddressPool",
                    );
                }
            }
            found.wish = Some(wish);
            found.node_ports = true;
        }
        "LoadBalancer" => {
            let other = spec.load_balancer_class.as_deref();
            let other = other.map_or("no class".to_owned(), |it| format!("class {it}"));
            let own = terms.class.as_deref().unwrap_or(LOAD_BALANCER_CLASS);
            about.note(format!(
                "another load balancer gives it addresses: {other} (naru's class is {own})"
            ));
            // Where that one sends packets on, or to whom it gives an address that is the nodes' own
            // to serve.
            found.node_ports = true;
            if terms.beside_kube_proxy {
                external = &[];
            } else if !policies::has_ranges(service, spec) {
                // Only addresses that Naru gives are guarded.
                found.external = address_request::served_elsewhere(service);
            }
        }
        "NodePort" => (found.node_ports, found.wants_node_ports) = (true, true),
        "ClusterIP" => {
            if external.is_empty() && cluster.is_empty() && !is_headless(spec) {
                about.note(
                    "it has no cluster IP, and Naru does not allocate one: set \
                            spec.clusterIP",
                );
            }
        }
        "ExternalName" => {
            about.note("type ExternalName is served by DNS alone, so there is nothing to balance");
            return None;
        }
        other => about.problem(
            format!("spec.type `{other}` does not exist"),
            "write LoadBalancer, NodePort or ClusterIP",
        ),
    }
    if is_headless(spec) && !external.is_empty() {
        // As kube-proxy does, which passes such Services over.
        about.note("its external IPs are not served, because it is headless (clusterIP: None)");
        external = &[];
    }
    for text in external {
        found.external.extend(about.read(rules::vip(text)));
    }
    found
        .external
        .retain(|ip| !found.load_balancer.contains(ip));
    for text in cluster {
        found.cluster.extend(about.read(rules::vip(text)));
    }

    let undeclared = |ip: &&IpAddr| !declared.is_empty() && !declared.contains(&Family::of(**ip));
    let asked = found.wish.iter().flat_map(|wish| &wish.requested);
    for ip in asked.chain(&found.load_balancer).filter(undeclared) {
        about.problem(
            format!("{ip} is of a family that spec.ipFamilies does not name"),
            "name both families there, with ipFamilyPolicy PreferDualStack, or remove it",
        );
    }
    // As kube-proxy does: the field is older than families.
    found.external.retain(|ip| {
        let skipped = undeclared(&ip);
        if skipped {
            about.note(format!(
                "external IP {ip} is of a family that spec.ipFamilies does not name"
            ));
        }
        !skipped
    });
    if let Some(wish) = &mut found.wish {
        wish.families = address_request::families(&declared, spec, wish);
    }
    found.families = families(declared, spec, &found);
    if terms.beside_kube_proxy {
        found.cluster.clear();
        found.node_ports_left = found.node_ports;
        (found.node_ports, found.wants_node_ports) = (false, false);
    }
    let has_node_ports = (found.node_ports || found.node_ports_left) && writes_node_ports(spec);
    let on_node = found.wants_node_ports || has_node_ports;
    let named = [&found.load_balancer, &found.external, &found.cluster];
    let reachable = on_node || found.pooled || named.iter().any(|addresses| !addresses.is_empty());
    reachable.then_some(found)
}

/// The cluster IPs that a Service was given; none where it is headless.
fn cluster_addresses(spec: &ServiceSpec) -> Vec<&str> {
    let listed = spec.cluster_ips.as_deref().unwrap_or_default();
    // The older field names the first of them, or stands alone in older manifests.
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

fn writes_node_ports(spec: &ServiceSpec) -> bool {
    let mut ports = spec.ports.iter().flatten();
    ports.any(|port| port.node_port.is_some_and(|number| number != 0))
}

/// The families that `spec.ipFamilies` and `spec.ipFamilyPolicy` name.
fn declared(spec: &ServiceSpec, about: &mut About<'_>) -> BTreeSet<Family> {
    let both = [Family::V4, Family::V6];
    let mut families = BTreeSet::new();
    for text in spec.ip_families.iter().flatten() {
        match both.into_iter().find(|family| family.name() == text) {
            Some(family) if families.insert(family) => {}
            Some(_) => about.problem(
                format!("spec.ipFamilies names {text} twice"),
                "name it once",
            ),
            None => about.problem(
                format!("spec.ipFamilies: `{text}` is not an address family"),
                "write IPv4 or IPv6",
            ),
        }
    }
    match spec.ip_family_policy.as_deref() {
        None | Some("") => {}
        Some("SingleStack") if families.len() > 1 => about.problem(
            "ipFamilyPolicy is SingleStack, but spec.ipFamilies names two",
            "write PreferDualStack, or name one family",
        ),
        Some("SingleStack") => {}
        Some("PreferDualStack" | "RequireDualStack") => families.extend(both),
        Some(other) => about.problem(
            format!("spec.ipFamilyPolicy `{other}` does not exist"),
            "write SingleStack, PreferDualStack or RequireDualStack",
        ),
    }
    families
}

/// The families that a Service is of: those it names, else those of its addresses.
fn families(
    declared: BTreeSet<Family>,
    spec: &ServiceSpec,
    addresses: &Addresses,
) -> BTreeSet<Family> {
    if !declared.is_empty() {
        return declared;
    }
    let given = addresses.load_balancer.union(&addresses.external).copied();
    let given = given.map(Family::of);
    given
        .chain(address_request::cluster_families(spec))
        .collect()
}
