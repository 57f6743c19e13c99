//! Tracks the addresses that are in use, and decides whether Services may share an address.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, SocketAddr},
};

use lb_model::{
    AddressRange, AddressRequest, DesiredState, Frontend, LoadBalancerName, ServiceName,
    TrafficPolicy,
};

use super::AllocationError;

/// The addresses that are allocated or reserved during one allocation run.
pub(super) struct AddressesInUse<'a> {
    desired: &'a DesiredState,
    services_by_address: BTreeMap<IpAddr, Vec<&'a LoadBalancerName>>,
    /// Built on first use, because that visits every service, and an agent in a cluster never needs it.
    reservations: OnceCell<Reservations<'a>>,
}

/// The addresses and frontends that are in use without having been allocated.
struct Reservations<'a> {
    /// The frontends on cluster IPs, each with its service.
    cluster_ip_frontends: BTreeMap<Frontend, &'a ServiceName>,
    /// The addresses that automatic allocation skips, such as node addresses and external and
    /// cluster IPs.
    reserved: BTreeSet<IpAddr>,
    /// The addresses that automatic allocation skips only because a Service lists them in `externalIPs`,
    /// or waits to get them back. They may still be allocated when a pool has no other free address.
    weakly_reserved: BTreeSet<IpAddr>,
}

impl<'a> AddressesInUse<'a> {
    pub(super) fn new(desired: &'a DesiredState) -> Self {
        Self {
            desired,
            services_by_address: BTreeMap::new(),
            reservations: OnceCell::new(),
        }
    }

    fn get_reservations(&self) -> &Reservations<'a> {
        self.reservations
            .get_or_init(|| Self::collect_reservations(self.desired))
    }

    fn collect_reservations(desired: &'a DesiredState) -> Reservations<'a> {
        let services = desired.services.iter();
        let cluster_ip_frontends = services
            .flat_map(|(name, service)| {
                service
                    .cluster_ip_frontends
                    .iter()
                    .map(move |frontend| (*frontend, name))
            })
            .collect();
        let mut reserved = Self::addresses_assigned_elsewhere(desired);
        let requests = desired.address_requests.values();
        let former = requests.flat_map(|request| &request.former_addresses);
        let reclaimable: BTreeSet<_> = Self::external_ips(desired)
            .chain(former.copied())
            .filter(|ip| !reserved.contains(ip))
            .collect();
        reserved.extend(&reclaimable);
        Reservations {
            cluster_ip_frontends,
            reserved,
            weakly_reserved: reclaimable,
        }
    }

    /// Returns the addresses that automatic allocation skips: the Services' external and cluster IPs,
    /// the addresses of nodes and other hosts, those allocated by other controllers, and unusable
    /// addresses.
    pub(super) fn reserved_addresses(desired: &DesiredState) -> BTreeSet<IpAddr> {
        let mut reserved = Self::addresses_assigned_elsewhere(desired);
        reserved.extend(Self::external_ips(desired));
        reserved
    }

    fn external_ips(desired: &DesiredState) -> impl Iterator<Item = IpAddr> {
        let frontends = desired
            .services
            .values()
            .flat_map(|service| &service.external_ip_frontends);
        frontends.map(|frontend| frontend.addr.ip())
    }

    /// Returns the addresses of nodes and other hosts, cluster IPs, addresses allocated by other
    /// controllers, and unusable addresses.
    fn addresses_assigned_elsewhere(desired: &DesiredState) -> BTreeSet<IpAddr> {
        let nodes = desired.nodes.values().flat_map(|node| &node.addresses);
        let services = desired.services.values();
        let cluster_ips = services.flat_map(|service| &service.cluster_ip_frontends);
        let cluster_ips = cluster_ips.map(|frontend| frontend.addr.ip());
        let foreign = desired.unmanaged_service_addresses.keys().copied();
        let unusable = desired.unallocatable_addresses.keys().copied();
        let assigned = nodes.copied().chain(cluster_ips).chain(foreign);
        assigned
            .chain(unusable)
            .chain(desired.host_addresses.iter().copied())
            .collect()
    }

    /// Iterates over the unallocated addresses in `range` that are reserved only because a Service
    /// lists them as external IPs, or has had them. They are allocated when no other address is left, so that no user
    /// can exhaust a pool by listing its addresses.
    pub(super) fn list_weakly_reserved_addresses(
        &self,
        range: &AddressRange,
    ) -> impl Iterator<Item = IpAddr> {
        let addresses = self
            .get_reservations()
            .weakly_reserved
            .range(range.first..=range.last);
        addresses.copied().filter(|ip| !self.is_allocated(*ip))
    }

    pub(super) fn mark_allocated(
        &mut self,
        name: &'a LoadBalancerName,
        addresses: &BTreeSet<IpAddr>,
    ) {
        for ip in addresses {
            self.services_by_address.entry(*ip).or_default().push(name);
        }
    }

    pub(super) fn mark_released(&mut self, name: &LoadBalancerName, ip: IpAddr) {
        if let Entry::Occupied(mut holders) = self.services_by_address.entry(ip) {
            holders.get_mut().retain(|holder| *holder != name);
            if holders.get().is_empty() {
                holders.remove();
            }
        }
    }

    /// Returns whether `ip` is allocated to any Service.
    pub(super) fn is_allocated(&self, ip: IpAddr) -> bool {
        self.services_by_address.contains_key(&ip)
    }

    /// Returns the lowest allocated address in `range` that the Service may share through its
    /// sharing key.
    pub(super) fn find_shareable_address_in_range(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        range: &AddressRange,
    ) -> Option<IpAddr> {
        request.ip_sharing_key.as_ref()?;
        let mut allocated = self.services_by_address.range(range.first..=range.last);
        let found = allocated.find(|(ip, _)| {
            let usable = !self.desired.unallocatable_addresses.contains_key(*ip);
            usable
                && self
                    .check_address_sharing_conflict(name, request, **ip)
                    .is_none()
                && self.error_if_ip_is_own_endpoint(request, **ip).is_none()
        });
        found.map(|(ip, _)| *ip)
    }

    /// Returns whether any address in `range` is allocated.
    pub(super) fn has_allocation_in(&self, range: &AddressRange) -> bool {
        let mut allocated = self.services_by_address.range(range.first..=range.last);
        allocated.next().is_some()
    }

    /// Returns whether `ip` belongs to a node, to another host or to another controller.
    pub(super) fn is_assigned_elsewhere(&self, ip: IpAddr) -> bool {
        self.is_reserved(ip) && !self.get_reservations().weakly_reserved.contains(&ip)
    }

    /// Returns whether automatic allocation must skip `ip`.
    pub(super) fn is_reserved(&self, ip: IpAddr) -> bool {
        self.get_reservations().reserved.contains(&ip)
    }

    /// Returns an error if `ip` is allocated to another Service with which this Service may not
    /// share it.
    pub(super) fn check_address_sharing_conflict(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
        ip: IpAddr,
    ) -> Option<AllocationError> {
        let holders = self.services_by_address.get(&ip).into_iter().flatten();
        let mut holders = holders.filter(|holder| **holder != name);
        holders.find_map(|holder| {
            let reason = match self.desired.address_requests.get(*holder) {
                Some(holder_request) => reason_services_cannot_share_ip(request, holder_request)?,
                None => "this node does not know that Service yet".to_owned(),
            };
            Some(AllocationError::AddressInUse {
                ip,
                holder: (*holder).clone(),
                reason,
            })
        })
    }

    /// Returns an error if the Service of `request` cannot have `ip` because a Service that Naru does
    /// not manage has it, or because another Service uses it as a cluster IP on one of the requested
    /// ports. An address that is already in the requesting Service's status never conflicts.
    pub(super) fn find_cluster_ip_or_unmanaged_service_conflict(
        &self,
        request: &AddressRequest,
        ip: IpAddr,
    ) -> Option<AllocationError> {
        if request.status_addresses.contains(&ip) {
            return None;
        }
        if let Some(owner) = self.desired.unmanaged_service_addresses.get(&ip) {
            return Some(AllocationError::AddressInUse {
                ip,
                holder: owner.clone(),
                reason: "that Service belongs to another load balancer, or is not valid".to_owned(),
            });
        }
        request.ports.values().find_map(|ports| {
            let frontend = ports.to_frontend_at(ip);
            let owner = *self
                .get_reservations()
                .cluster_ip_frontends
                .get(&frontend)?;
            let is_own_port = request.ports.contains_key(owner);
            (!is_own_port).then(|| AllocationError::ClusterIpConflict {
                frontend,
                owner: owner.clone(),
            })
        })
    }

    /// Returns an error if a frontend on `ip` would equal one of the Service's own endpoints, which
    /// would make packets loop.
    pub(super) fn error_if_ip_is_own_endpoint(
        &self,
        request: &AddressRequest,
        ip: IpAddr,
    ) -> Option<AllocationError> {
        request.ports.iter().find_map(|(name, ports)| {
            // The endpoints of a port range have the port 0.
            let addr = SocketAddr::new(ip, ports.last.map_or(ports.first, |_| 0));
            let service = self.desired.services.get(name)?;
            let is_own_endpoint = service.endpoints.contains_key(&addr);
            is_own_endpoint.then_some(AllocationError::EndpointLoop(addr))
        })
    }
}

/// Serializes the properties that decide whether a Service may share an address: its
/// `allow-shared-ip` key, the key that identifies its pods under traffic policy `Local`, and its
/// ports.
pub(super) fn serialize_ip_sharing_settings(request: &AddressRequest) -> String {
    let AddressRequest {
        ip_sharing_key,
        ports,
        ..
    } = request;
    let ports: BTreeSet<_> = ports.values().collect();
    let ports: Vec<_> = ports.iter().map(ToString::to_string).collect();
    let key = ip_sharing_key.as_deref().unwrap_or_default();
    let selector = pod_selector_if_traffic_policy_local(request);
    format!("{key} {selector} {}", ports.join(","))
}

/// Returns the Service's pod selector if its `externalTrafficPolicy` is `Local`, under which the node
/// that announces its address must run one of those pods. Returns an empty string for `Cluster`.
fn pod_selector_if_traffic_policy_local(request: &AddressRequest) -> &str {
    match request.external_policy {
        TrafficPolicy::Local => &request.pod_selector,
        TrafficPolicy::Cluster => "",
    }
}

/// Returns whether a result of [`serialize_ip_sharing_settings`] has a sharing key.
pub(super) fn has_ip_sharing_key(settings: &str) -> bool {
    settings
        .split_once(' ')
        .is_some_and(|(key, _)| !key.is_empty())
}

/// Returns the reason why two Services may not share an address, or `None` if they may.
pub(super) fn reason_services_cannot_share_ip(
    first: &AddressRequest,
    second: &AddressRequest,
) -> Option<String> {
    let keys = (
        first.ip_sharing_key.as_deref().unwrap_or_default(),
        second.ip_sharing_key.as_deref().unwrap_or_default(),
    );
    if keys.0.is_empty() || keys.0 != keys.1 {
        let reason = "they do not have the same annotation metallb.io/allow-shared-ip";
        return Some(reason.to_owned());
    }
    // The policies may differ, as they do while a pair of Services is edited.
    if pod_selector_if_traffic_policy_local(first) != pod_selector_if_traffic_policy_local(second)
        && !first.selects_same_pods_as(second)
    {
        let reason = "with externalTrafficPolicy Local, only Services with the same pods can share an \
                   address";
        return Some(reason.to_owned());
    }
    first.ports.values().find_map(|ports| {
        let mut others = second.ports.values();
        let other = others.find(|other| other.conflicts_with(*ports))?;
        Some(match ports.last {
            None => format!("both have port {ports}"),
            Some(_) => format!("their port ranges {ports} and {other} overlap"),
        })
    })
}
