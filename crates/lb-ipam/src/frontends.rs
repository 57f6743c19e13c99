//! Turns allocated addresses into the frontends of their Services.

use std::{collections::BTreeSet, net::IpAddr};

use lb_model::{DesiredState, Frontend, LoadBalancerName, Service, ServiceName};

use super::ConflictingFrontend;

/// Adds a frontend for each `served` address and port, and removes the services that are left without one.
/// Returns the external and cluster IPs that had to give way.
pub(super) fn add_allocated_frontends(
    desired: &mut DesiredState,
    served: &[(LoadBalancerName, Vec<IpAddr>)],
) -> BTreeSet<ConflictingFrontend> {
    let mut displaced = BTreeSet::new();
    let mut allocated = BTreeSet::new();
    for (name, addresses) in served {
        let request = desired.address_requests.get(name);
        for (port, numbers) in request.iter().flat_map(|request| &request.ports) {
            let frontends = addresses.iter().map(|ip| numbers.to_frontend_at(*ip));
            if let Some(service) = desired.services.get_mut(port) {
                service.frontends.extend(frontends);
                allocated.extend(service.frontends.iter().copied());
            }
        }
    }
    allocated.extend(find_external_ips_in_allocated_port_ranges(
        desired, &allocated,
    ));
    desired.services.update_where(
        |_, service| {
            !allocated.is_disjoint(&service.external_ip_frontends)
                || !allocated.is_disjoint(&service.cluster_ip_frontends)
        },
        |name, service| {
            displaced.extend(remove_conflicting_frontends(name, service, &allocated));
        },
    );
    desired.services.retain(|_, service| service.has_frontend());
    displaced
}

/// Returns the `externalIPs` frontends whose address and port fall into a port range among the
/// `allocated` frontends. They must not be served: any user can set `externalIPs`, and could otherwise
/// take a port away from the Service that has the range.
fn find_external_ips_in_allocated_port_ranges(
    desired: &DesiredState,
    allocated: &BTreeSet<Frontend>,
) -> Vec<Frontend> {
    let mut ranges = allocated
        .iter()
        .filter(|frontend| frontend.is_range())
        .peekable();
    if ranges.peek().is_none() {
        return Vec::new();
    }
    let services = desired.services.values();
    let external: BTreeSet<Frontend> = services
        .flat_map(|service| &service.external_ip_frontends)
        .copied()
        .collect();
    let inside = ranges.flat_map(|range| {
        let candidates = external.range(range.first_to_last_port_frontends());
        candidates.filter(|frontend| frontend.overlaps(range))
    });
    inside.copied().collect()
}

/// Removes a service's external and cluster IPs that collide with frontends allocated to other
/// Services, and returns them. Also removes, without reporting them, external IPs that duplicate
/// the service's own allocated frontends.
fn remove_conflicting_frontends(
    name: &ServiceName,
    service: &mut Service,
    allocated: &BTreeSet<Frontend>,
) -> Vec<ConflictingFrontend> {
    let own = &service.frontends;
    let static_frontends = service
        .external_ip_frontends
        .union(&service.cluster_ip_frontends)
        .copied();
    let displaced =
        static_frontends.filter(|frontend| allocated.contains(frontend) && !own.contains(frontend));
    let displaced: BTreeSet<_> = displaced.collect();
    service
        .external_ip_frontends
        .retain(|frontend| !allocated.contains(frontend));
    service
        .cluster_ip_frontends
        .retain(|frontend| !displaced.contains(frontend));
    let displaced = displaced.into_iter().map(|frontend| ConflictingFrontend {
        service: name.clone(),
        frontend,
    });
    displaced.collect()
}
