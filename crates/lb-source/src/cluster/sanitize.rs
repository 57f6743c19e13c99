//! Strips the possibly invalid fields from an object. The result is the fallback for an invalid
//! object without a last valid version, for example after a restart.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use k8s_openapi::api::core::v1::Service;

use crate::{
    kubernetes::{self, TranslateOptions, WithOrigin, load_balancer_ingress},
    metallb::{
        ALLOCATED_FROM_POOL,
        types::{IpAddressPool, IpAddressPoolSpec},
    },
};

/// Returns the Service without its address requests, external IPs and Naru annotations, so that its
/// cluster IP keeps working. Returns `None` if there is nothing to remove.
pub(super) fn strip_possibly_invalid_service_fields(
    sourced: &WithOrigin<Service>,
    options: &TranslateOptions,
) -> Option<Service> {
    let service = &sourced.object;
    let mut sanitized = service.clone();
    if let Some(annotations) = &mut sanitized.metadata.annotations {
        annotations.retain(|key, _| !kubernetes::is_annotation_value_validated(key));
    }
    let spec = sanitized.spec.as_mut()?;
    spec.load_balancer_ip = None;
    spec.external_ips = None;
    // An address from another load balancer is not the user's mistake, but may cause a conflict.
    if spec.type_.as_deref() == Some("LoadBalancer") && !options.matches_load_balancer_class(spec) {
        spec.type_ = Some("ClusterIP".to_owned());
    }
    // Keep an assigned address only if the source ranges are valid. A Service without an address
    // must not be allocated one that it did not request.
    let keeps_address =
        !load_balancer_ingress(service).is_empty() && kubernetes::has_valid_source_ranges(sourced);
    if spec.type_.as_deref() == Some("LoadBalancer") && !keeps_address {
        let mut ports = spec.ports.iter().flatten();
        let has_node_ports = ports.all(|port| port.node_port.is_some_and(|number| number != 0));
        let fallback_type = if has_node_ports {
            "NodePort"
        } else {
            "ClusterIP"
        };
        spec.type_ = Some(fallback_type.to_owned());
    }
    (sanitized != *service).then_some(sanitized)
}

/// Returns the pool reduced to the addresses that Services and Gateways were already allocated from it, with
/// `autoAssign` off. Returns `None` if nothing uses the pool.
///
/// A Gateway does not record its pool. `unclaimed` has the Gateways' addresses that are in no other pool, and
/// loses those that this one takes. A pool that has assigned addresses takes them all, because the invalid
/// edit may have replaced their range.
pub(super) fn pool_reduced_to_allocated_addresses<'a>(
    pool: &IpAddressPool,
    services: impl Iterator<Item = &'a Arc<WithOrigin<Service>>>,
    unclaimed: &mut BTreeSet<IpAddr>,
) -> Option<IpAddressPool> {
    let name = pool.metadata.name.as_ref()?;
    let pool_users = services.filter(|service| {
        let annotations = service.object.metadata.annotations.as_ref();
        annotations.and_then(|map| map.get(ALLOCATED_FROM_POOL)) == Some(name)
    });
    let has_assigned = |ip: &IpAddr| {
        let counter = match ip {
            IpAddr::V4(_) => "assignedIPv4",
            IpAddr::V6(_) => "assignedIPv6",
        };
        let mut status = pool.status.iter();
        status.any(|status| status[counter].as_u64() > Some(0))
    };
    let of_gateways = unclaimed.extract_if(.., |ip| pool.contains(*ip) || has_assigned(ip));
    let allocated: BTreeSet<IpAddr> = pool_users
        .flat_map(|service| load_balancer_ingress(&service.object))
        .filter_map(|entry| entry.ip.as_deref()?.parse().ok())
        .chain(of_gateways)
        .collect();
    if allocated.is_empty() {
        return None;
    }
    let mut sanitized = pool.clone();
    sanitized.metadata.annotations = None;
    sanitized.spec = IpAddressPoolSpec {
        addresses: allocated.iter().map(|ip| format!("{ip}-{ip}")).collect(),
        auto_assign: Some(false),
        ..IpAddressPoolSpec::default()
    };
    Some(sanitized)
}
