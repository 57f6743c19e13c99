//! Decides which Service gets a frontend (IP, port and protocol) on an external IP if several use it.
//!
//! Any user may write any address into `spec.externalIPs`, so cluster IPs, load balancer IPs and node
//! ports take precedence over external IPs. The losing Service keeps all of its other frontends.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lb_common::Protocol;
use lb_model::{DesiredState, Frontend, Node, Service};

use super::{ObjectKey, addresses, input::CachedServiceTranslation, service::parse_port};
use crate::{ConfigWarning, Diagnostics, SourceLocation, object::KubeObject};

type TranslatedServices = BTreeMap<ObjectKey, CachedServiceTranslation>;

/// The way in which a Service uses an IP address and port. If several Services use the same ones, the
/// earlier variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FrontendUsage {
    ClusterIp,
    LoadBalancerIp,
    NodePort,
    ExternalIp,
}

/// One Service's claim to a frontend (IP, port and protocol) that other Services may claim too. Claims
/// are ordered by their fields, from first to last, and the claim that sorts first wins the frontend.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FrontendClaim<'a> {
    kind: FrontendUsage,
    /// Whether the claiming Service did not own the frontend in the last translation. `false` sorts
    /// first, so the previous owner wins against other claims of the same `kind`.
    is_new_claimant: bool,
    /// Whether the time of the Service's last change is unknown, and that time. The flag comes first so
    /// that an unknown time sorts last, and loses a conflict.
    modification_time_sort_key: (bool, Option<&'a Time>),
    service: &'a ObjectKey,
}

/// Maps each frontend (IP, port and protocol) from any Service's external IPs to the one Service that gets
/// its traffic, and to the way in which that Service uses the address.
#[derive(Clone, Debug, Default)]
pub(super) struct ExternalIpOwners(BTreeMap<Frontend, (ObjectKey, FrontendUsage)>);

impl ExternalIpOwners {
    /// Selects the Service that gets each frontend (IP, port and protocol) on an external IP. `self` is the
    /// previous selection: among Services that list the same external IP, the previous winner keeps it.
    pub(super) fn select_new_owners(
        &self,
        services: &TranslatedServices,
        nodes: &BTreeMap<String, Node>,
    ) -> Self {
        let mut winners: BTreeMap<Frontend, FrontendClaim<'_>> = BTreeMap::new();
        let build_claim = |key, frontend: &Frontend, kind| {
            let (service, entry) = services.get_key_value::<ObjectKey>(key)?;
            let modified = entry.input.service.object.last_modified();
            Some(FrontendClaim {
                kind,
                is_new_claimant: self
                    .0
                    .get(frontend)
                    .is_none_or(|(owner, _)| owner != service),
                modification_time_sort_key: (modified.is_none(), modified),
                service,
            })
        };
        for (key, entry) in services {
            let ports = entry.translated.ports.iter();
            for frontend in ports.flat_map(|(_, port)| &port.external_ip_frontends) {
                let kind = match entry
                    .translated
                    .ips_from_other_load_balancer
                    .contains(&frontend.addr.ip())
                {
                    true => FrontendUsage::LoadBalancerIp,
                    false => FrontendUsage::ExternalIp,
                };
                if let Some(claim) = build_claim(key, frontend, kind) {
                    let winner = winners.entry(*frontend).or_insert(claim);
                    *winner = claim.min(*winner);
                }
            }
        }
        if winners.is_empty() {
            return Self::default();
        }
        let external_ips: BTreeSet<IpAddr> =
            winners.keys().map(|frontend| frontend.addr.ip()).collect();
        let node_ips = select_node_addresses(nodes, &external_ips);
        for (key, entry) in services {
            for (assigned, kind) in list_assigned_frontends(entry, &external_ips, &node_ips) {
                for (frontend, winner) in winners.range_mut(assigned.first_to_last_port_frontends())
                {
                    if frontend.protocol == assigned.protocol
                        && let Some(claim) = build_claim(key, frontend, kind)
                    {
                        *winner = claim.min(*winner);
                    }
                }
            }
        }
        let winners = winners.into_iter();
        Self(
            winners
                .map(|(frontend, claim)| (frontend, (claim.service.clone(), claim.kind)))
                .collect(),
        )
    }

    /// Returns whether each frontend that is in both selections has the same owner.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        let mut owners = self.0.iter();
        owners.all(|(frontend, owner)| other.0.get(frontend).is_none_or(|other| other == owner))
    }

    /// Returns the external IPs that are also addresses of `nodes`, on which a node port takes precedence.
    pub(super) fn list_node_addresses(&self, nodes: &BTreeMap<String, Node>) -> Vec<IpAddr> {
        let external_ips = self.0.keys().map(|frontend| frontend.addr.ip()).collect();
        select_node_addresses(nodes, &external_ips)
    }

    /// Returns whether a Service has an external IP, or a frontend that another Service lists as one.
    pub(super) fn may_depend_on_service(
        &self,
        entry: &CachedServiceTranslation,
        nodes: &BTreeMap<String, Node>,
    ) -> bool {
        let external_ips = self.0.keys().map(|frontend| frontend.addr.ip()).collect();
        let node_ips = select_node_addresses(nodes, &external_ips);
        let is_contested = |(frontend, _): &(Frontend, _)| {
            self.0
                .range(frontend.first_to_last_port_frontends())
                .next()
                .is_some()
        };
        let mut ports = entry.translated.ports.iter();
        ports.any(|(_, port)| !port.external_ip_frontends.is_empty())
            || list_assigned_frontends(entry, &external_ips, &node_ips)
                .iter()
                .any(is_contested)
    }

    /// Adds the ports of a Service to `desired`, and warns of the frontends that it has lost to other Services.
    pub(super) fn add_service_ports(
        &self,
        (key, entry): (&ObjectKey, &CachedServiceTranslation),
        desired: &mut DesiredState,
        diagnostics: &mut Diagnostics,
    ) {
        self.report_frontends_of_other_services((key, entry), diagnostics);
        for (name, port) in &entry.translated.ports {
            let port = self.remove_frontends_of_other_services(key, port);
            desired.services.insert(name.clone(), port);
        }
    }

    /// Returns `port` of the Service `key` without the frontends on external IPs that conflict resolution
    /// has given to other Services.
    fn remove_frontends_of_other_services(
        &self,
        key: &ObjectKey,
        port: &Arc<Service>,
    ) -> Arc<Service> {
        let is_lost = |frontend: &Frontend| self.find_other_owning_service(key, frontend).is_some();
        let mut port = Arc::clone(port);
        if port.external_ip_frontends.iter().any(is_lost) {
            Arc::make_mut(&mut port)
                .external_ip_frontends
                .retain(|frontend| !is_lost(frontend));
        }
        port
    }

    /// Adds one warning for the Service `key` if any of its frontends on external IPs was given to another
    /// Service.
    pub(super) fn report_frontends_of_other_services(
        &self,
        (key, entry): (&ObjectKey, &CachedServiceTranslation),
        diagnostics: &mut Diagnostics,
    ) {
        let (origin, ports) = (&entry.input.service.origin, &entry.translated.ports);
        let frontends = ports
            .iter()
            .flat_map(|(_, port)| &port.external_ip_frontends);
        let mut lost = frontends.filter_map(|frontend| {
            Some((frontend, self.find_other_owning_service(key, frontend)?))
        });
        let Some((frontend, (owner, kind))) = lost.next() else {
            return;
        };
        let role = match kind {
            FrontendUsage::ClusterIp => "the cluster IP",
            FrontendUsage::LoadBalancerIp => "the load balancer IP",
            FrontendUsage::NodePort => "a node port",
            FrontendUsage::ExternalIp => "an external IP",
        };
        let others = match lost.count() {
            0 => String::new(),
            count => format!(", and {count} more of its frontends are also taken"),
        };
        diagnostics.warnings.push(ConfigWarning {
            origin: origin.clone(),
            object_name: format!("Service {key}"),
            message: format!(
                "it is not served at {frontend}, which is already taken as {role} of Service \
                 {owner}{others}"
            ),
            remedy: "use another external IP or port".to_owned(),
            withholds_address: false,
            // The controller publishes an Event for a rejection. In a file, a rejection would mark
            // the whole configuration as not applied.
            object_rejected: *origin == SourceLocation::Cluster,
            fails_config_check: false,
        });
    }

    fn find_other_owning_service(
        &self,
        key: &ObjectKey,
        frontend: &Frontend,
    ) -> Option<&(ObjectKey, FrontendUsage)> {
        self.0.get(frontend).filter(|(owner, _)| owner != key)
    }
}

/// Returns the addresses of nodes that are among `external_ips`.
fn select_node_addresses(
    nodes: &BTreeMap<String, Node>,
    external_ips: &BTreeSet<IpAddr>,
) -> Vec<IpAddr> {
    let addresses = nodes.values().flat_map(|node| &node.addresses).copied();
    addresses.filter(|ip| external_ips.contains(ip)).collect()
}

/// Lists a Service's frontends on load balancer IPs, cluster IPs and node ports, which take precedence over
/// other Services' external IPs. Cluster IPs and node ports come from the spec, because they are taken even
/// if kube-proxy serves them.
fn list_assigned_frontends(
    entry: &CachedServiceTranslation,
    external_ips: &BTreeSet<IpAddr>,
    node_ips: &[IpAddr],
) -> Vec<(Frontend, FrontendUsage)> {
    let ports = entry.translated.ports.iter();
    let load_balancer = ports.flat_map(|(_, port)| &port.frontends);
    let mut frontends: Vec<_> = load_balancer
        .map(|frontend| (*frontend, FrontendUsage::LoadBalancerIp))
        .collect();
    let ports = entry.translated.ports.iter();
    let on_cluster_ips = ports.flat_map(|(_, port)| &port.cluster_ip_frontends);
    let ranges = on_cluster_ips.filter(|frontend| frontend.is_range());
    frontends.extend(ranges.map(|range| (*range, FrontendUsage::ClusterIp)));
    let Some(spec) = &entry.input.service.object.spec else {
        return frontends;
    };
    let cluster_ips = addresses::cluster_ips(spec).into_iter();
    let cluster_ips = cluster_ips.filter_map(|text| text.trim().parse().ok());
    // A Service has at most one cluster IP of each family.
    let cluster_ips: Vec<IpAddr> = cluster_ips
        .take(2)
        .filter(|ip| external_ips.contains(ip))
        .collect();
    let node_ips = match spec.type_.as_deref() {
        Some("NodePort" | "LoadBalancer") => node_ips,
        _ => &[],
    };
    if cluster_ips.is_empty() && node_ips.is_empty() {
        return frontends;
    }
    let mut add = |ips: &[IpAddr], port: Option<u16>, protocol, kind| {
        let addrs = ips
            .iter()
            .filter_map(|&ip| Some(SocketAddr::new(ip, port?)));
        frontends.extend(addrs.map(|addr| (Frontend::new(addr, protocol), kind)));
    };
    for port in spec
        .ports
        .iter()
        .flatten()
        .filter_map(|port| parse_port(port).ok())
    {
        add(
            &cluster_ips,
            Some(port.number),
            port.protocol,
            FrontendUsage::ClusterIp,
        );
        add(
            node_ips,
            port.node_port,
            port.protocol,
            FrontendUsage::NodePort,
        );
    }
    let health_port = spec
        .health_check_node_port
        .and_then(|port| u16::try_from(port).ok());
    add(
        node_ips,
        health_port,
        Protocol::Tcp,
        FrontendUsage::NodePort,
    );
    frontends
}
