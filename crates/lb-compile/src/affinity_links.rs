//! Builds the `AFFINITY_LINKS` map, which lets one session affinity span several ports of a Service. It
//! joins the backends that one server has on those ports in a circular list, see
//! [`lb_common::affinity_link`].

use std::{collections::BTreeMap, net::IpAddr};

use lb_common::{
    affinity_link::{MAX_LINKED_PORTS, SHARES_AFFINITY_FLAG, ServiceBackend},
    config::MAX_AFFINITY_LINKS,
};
use lb_model::{Service, ServiceName, TrafficPolicy};

use super::{
    image::{MapEntryShortage, MapImage},
    slots,
    variants::{ServiceFamilyPolicyKey, ServiceVariant},
};

/// The ports that share one session affinity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AffinityScope<'a> {
    Group(&'a str),
    Port(&'a ServiceName),
}

/// Returns whether the service's session affinity may span several ports or traffic policies. Its
/// backends then need entries in `AFFINITY_LINKS`.
fn may_share_affinity(service: &Service) -> bool {
    let policies = [service.external_policy, service.internal_policy];
    service.affinity_group.is_some()
        || service.affinity_timeout.is_some() && policies.contains(&TrafficPolicy::Local)
}

/// Fills the `AFFINITY_LINKS` map, so that a client stays with one server on all ports and traffic
/// policies that share a session affinity. Each server (IP address) has one backend per port, and the
/// map chains these backends into a circular list. The list omits the ports on which that server does
/// not accept clients with an affinity.
pub(super) fn link_backends_with_shared_affinity(
    image: &mut MapImage,
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
    service_indices: &BTreeMap<ServiceFamilyPolicyKey, u32>,
) {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, variant) in variants
        .iter()
        .filter(|(_, variant)| may_share_affinity(variant.service))
    {
        let group = variant.service.affinity_group.as_deref();
        let scope = group.map_or(AffinityScope::Port(variant.name), AffinityScope::Group);
        // Groups get their links first, because protocols such as FTP fail without them.
        let ports = groups.entry((
            group.is_none(),
            variant.service.creation_time_sort_key(),
            scope,
            key.family,
        ));
        ports.or_default().push((service_indices[key], variant));
    }
    // If the program could not walk a whole ring, each policy gets its own.
    let groups = groups.into_values().flat_map(|ports| {
        let fits = ports.len() <= MAX_LINKED_PORTS;
        let is_in_first = |(_, variant): &(_, &ServiceVariant<'_>)| {
            fits || variant.policy == TrafficPolicy::Cluster
        };
        <[Vec<_>; 2]>::from(ports.into_iter().partition(is_in_first))
    });
    for ports in groups {
        let links = build_circular_lists_of_same_ip_backends(&ports);
        if image.next_backend_sharing_affinity.len() + links.len() > MAX_AFFINITY_LINKS {
            let names = ports.iter().map(|(_, variant)| variant.name.clone());
            (image.map_entry_shortages)
                .extend(names.map(|name| (MapEntryShortage::AffinityLinks, name)));
            continue;
        }
        image.next_backend_sharing_affinity.extend(links);
        for (index, _) in ports {
            if let Some(setting) = image.affinity_timeout_by_service.get_mut(&index) {
                *setting |= SHARES_AFFINITY_FLAG;
            }
        }
    }
}

/// Returns the `AFFINITY_LINKS` entries for `ports`, which share a session affinity. The backends with
/// the same IP address form a circular list, and each entry pairs a backend with the next one in its
/// list.
fn build_circular_lists_of_same_ip_backends(
    ports: &[(u32, &ServiceVariant<'_>)],
) -> Vec<(ServiceBackend, ServiceBackend)> {
    let mut rings: BTreeMap<IpAddr, Vec<ServiceBackend>> = BTreeMap::new();
    for &(service_index, variant) in ports {
        let active = slots::endpoints_for_new_flows(variant).into_iter();
        for endpoint in active.chain(slots::endpoints_kept_for_affinities(variant)) {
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
