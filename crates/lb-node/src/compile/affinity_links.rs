//! Builds the contents of the `AFFINITY_LINKS` map, see [`lb_common::affinity_link`].

use std::{collections::BTreeMap, net::IpAddr};

use lb_common::{
    affinity_link::{HAS_LINKS, ServiceBackend},
    config::MAX_AFFINITY_LINKS,
};

use super::{
    image::{MapImage, Shortage},
    slots,
    variants::{ServiceFamilyPolicyKey, ServiceVariant},
};

/// Joins the backends of each server in a ring, across the ports that share a session affinity. A
/// server that takes no new flows on one port is not linked to that port.
pub(super) fn link_backends_across_ports(
    image: &mut MapImage,
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    service_indices: &BTreeMap<ServiceFamilyPolicyKey, u32>,
) {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, variant) in variants {
        if let Some(group) = &variant.service.affinity_group {
            let ports = groups.entry((variant.service.age_rank(), group, variant.policy));
            ports.or_default().push((service_indices[key], variant));
        }
    }
    for ports in groups.into_values() {
        let links = build_rings(&ports);
        if image.affinity_links.len() + links.len() > MAX_AFFINITY_LINKS {
            let names = ports.iter().map(|(_, variant)| variant.name.clone());
            (image.shortages).extend(names.map(|name| (Shortage::AffinityLinks, name)));
            continue;
        }
        image.affinity_links.extend(links);
        for (index, _) in ports {
            if let Some(setting) = image.affinity_timeout_by_service.get_mut(&index) {
                *setting |= HAS_LINKS;
            }
        }
    }
}

/// Returns each backend of `ports` with its successor in the ring of its server.
fn build_rings(ports: &[(u32, &ServiceVariant<'_>)]) -> Vec<(ServiceBackend, ServiceBackend)> {
    let mut rings: BTreeMap<IpAddr, Vec<ServiceBackend>> = BTreeMap::new();
    for &(service_index, variant) in ports {
        for endpoint in slots::endpoints_for_new_flows(variant) {
            let ring = rings.entry(endpoint.addr.ip()).or_default();
            if ring
                .last()
                .is_none_or(|last| last.service_index != service_index)
            {
                ring.push(ServiceBackend {
                    service_index,
                    backend: endpoint.backend_id,
                });
            }
        }
    }
    let rings = rings.values().filter(|ring| ring.len() > 1);
    let links = rings.flat_map(|ring| ring.iter().zip(ring.iter().cycle().skip(1)));
    links.map(|(member, next)| (*member, *next)).collect()
}
