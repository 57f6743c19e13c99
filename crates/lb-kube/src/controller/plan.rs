//! Computes the status patches and Events that record an address assignment in the cluster's
//! objects.
//!
//! This module does no I/O. It produces no patch for an object whose status is already correct.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use k8s_openapi::{
    api::core::v1::{LoadBalancerIngress, ObjectReference, Service},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
    jiff::Timestamp,
};
use kube::Resource;
use lb_common::Family;
use lb_ipam::{AddressAssignment, AllocationError, PoolUsage};
use lb_model::{CauseAndRemedy, DesiredState, LoadBalancerName};
use lb_source::{
    ConfigWarning,
    cluster::ClusterSnapshot,
    kubernetes::{self, WithOrigin},
    metallb::{
        ALLOCATED_FROM_POOL,
        types::{IpAddressPool, IpAddressPoolStatus},
    },
};
use serde_json::{Value, json};

use super::former_addresses;

/// The `ipMode` of each ingress entry. With `VIP`, kube-proxy or its replacement handles pods'
/// traffic to the address on the node itself.
const IP_MODE: &str = "VIP";

/// A merge patch for an object's status. For a Service, it applies only to the resource version
/// that was read.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StatusWrite {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) patch: Value,
    /// The Event to publish once the patch has been accepted.
    pub(super) event_on_success: Option<PlannedEvent>,
}

impl StatusWrite {
    /// Returns the `namespace/name` of the patched object.
    pub(super) fn namespaced_name(&self) -> LoadBalancerName {
        LoadBalancerName(format!("{}/{}", self.namespace, self.name))
    }

    /// Returns the addresses that this patch puts into a Service's `status.loadBalancer.ingress`.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        let ingress = self.patch["status"]["loadBalancer"]["ingress"].as_array();
        let entries = ingress.into_iter().flatten();
        entries
            .filter_map(|entry| entry["ip"].as_str()?.parse().ok())
            .collect()
    }
}

/// A Kubernetes Event to publish. Events about a Service's address use the same reasons as
/// MetalLB's.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PlannedEvent {
    pub(super) regarding: ObjectReference,
    pub(super) reason: &'static str,
    pub(super) is_warning: bool,
    pub(super) note: String,
}

/// Returns the addresses in the status of LoadBalancer Services that Naru does not manage, each
/// with its Service.
pub(super) fn addresses_of_unmanaged_services<'a>(
    services: impl Iterator<Item = &'a Service>,
    is_managed: impl Fn(&LoadBalancerName) -> bool,
) -> BTreeMap<IpAddr, LoadBalancerName> {
    let unmanaged = services.filter_map(|service| {
        let name = namespaced_name(&service.metadata);
        let is_load_balancer = service.spec.as_ref()?.type_.as_deref() == Some("LoadBalancer");
        (is_load_balancer && !is_managed(&name)).then_some((name, service))
    });
    let addresses = unmanaged.flat_map(|(name, service)| {
        let ips = kubernetes::load_balancer_ingress(service)
            .iter()
            .filter_map(|entry| entry.ip.as_deref()?.parse().ok());
        ips.map(move |ip| (ip, name.clone())).collect::<Vec<_>>()
    });
    addresses.collect()
}

/// Adds the former addresses in the Services' status to their requests.
pub(super) fn add_former_addresses<'a>(
    desired: &mut DesiredState,
    services: impl Iterator<Item = &'a Service>,
    now: Timestamp,
) {
    for service in services {
        let former = former_addresses::read_former_addresses(service, now);
        if !former.is_empty()
            && let Some(request) = desired
                .address_requests
                .get_mut(&namespaced_name(&service.metadata))
        {
            request.former_addresses = former;
        }
    }
}

/// Returns the patches that bring the Services' status and pool annotation in line with the
/// assignment. While no pool exists, as during a reinstallation, Services keep their status.
pub(super) fn plan_service_status_writes<'a>(
    services: impl Iterator<Item = &'a Service>,
    assignment: &AddressAssignment,
    now: Timestamp,
) -> Vec<StatusWrite> {
    let has_pools = !assignment.desired_state_with_addresses.pools.is_empty();
    let writes = services.filter_map(|service| {
        let name = namespaced_name(&service.metadata);
        if let Some(request) = assignment
            .desired_state_with_addresses
            .address_requests
            .get(&name)
        {
            let allocated = assignment.addresses.get(&name);
            let pool = assignment
                .ledger
                .get(&name)
                .map(|entry| entry.pool.as_str());
            // The pools have taken nothing from a Service that requests another one, or whose address is
            // from another controller.
            let is_loss_to_pools = match pool_name_from_annotation(service) {
                Some(held) => request
                    .requested_pool
                    .as_ref()
                    .is_none_or(|requested| requested == held),
                None => request.status_addresses.is_empty(),
            };
            let former = assignment
                .former_addresses
                .get(&name)
                .filter(|_| is_loss_to_pools);
            let former = former.map_or(&[][..], Vec::as_slice);
            let write = plan_service_status_write(service, allocated.zip(pool), former, now);
            return write.filter(|_| has_pools);
        }
        // Clear only Services that are no longer LoadBalancers. A LoadBalancer of another class
        // belongs to another controller.
        let service_type = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
        let type_changed =
            service_type != Some("LoadBalancer") && pool_name_from_annotation(service).is_some();
        type_changed
            .then(|| plan_service_status_write(service, None, &[], now))
            .flatten()
    });
    writes.collect()
}

/// Returns the patch that stores a Service's allocated addresses, its pool and its `former` addresses, or
/// clears them. Returns `None` if no change is needed.
fn plan_service_status_write(
    service: &Service,
    allocated: Option<(&BTreeSet<IpAddr>, &str)>,
    former: &[IpAddr],
    now: Timestamp,
) -> Option<StatusWrite> {
    let ingress = allocated.map_or_else(Vec::new, |(addresses, _)| {
        build_load_balancer_ingress(service, addresses)
    });
    let pool = allocated.map(|(_, pool)| pool);
    let current = kubernetes::load_balancer_ingress(service);
    // Without the pool annotation, any address in the status was written by another controller.
    let is_foreign = allocated.is_none() && pool_name_from_annotation(service).is_none();
    // Keep the existing order: MetalLB's controller would restore its own order, and elections
    // depend on it.
    let unchanged =
        current.len() == ingress.len() && ingress.iter().all(|entry| current.contains(entry));
    let gets_substitute = current.is_empty() && !ingress.is_empty();
    let conditions = former_addresses::plan_conditions(service, former, gets_substitute, now);
    if is_foreign || unchanged && pool_name_from_annotation(service) == pool && conditions.is_none()
    {
        return None;
    }
    let mut status = json!({});
    if let Some(conditions) = conditions {
        status["conditions"] = json!(conditions);
    }
    let ips = |entries: &[LoadBalancerIngress]| -> BTreeSet<String> {
        entries
            .iter()
            .filter_map(|entry| entry.ip.clone())
            .collect()
    };
    let (old_ips, new_ips) = (ips(current), ips(&ingress));
    let event = (old_ips != new_ips && !new_ips.is_empty()).then(|| PlannedEvent {
        regarding: service.object_ref(&()),
        reason: "IPAllocated",
        is_warning: false,
        note: format!("Assigned IP {new_ips:?}"),
    });
    let ingress = if unchanged { current.to_vec() } else { ingress };
    let ingress = Some(ingress).filter(|entries| !entries.is_empty());
    status["loadBalancer"] = json!({ "ingress": ingress });
    let metadata = &service.metadata;
    Some(StatusWrite {
        namespace: metadata.namespace.clone().unwrap_or_default(),
        name: metadata.name.clone().unwrap_or_default(),
        patch: json!({
            "metadata": {
                "resourceVersion": metadata.resource_version,
                "annotations": { ALLOCATED_FROM_POOL: pool },
            },
            "status": status,
        }),
        event_on_success: event,
    })
}

/// Builds the `status.loadBalancer.ingress` entries, with the address of the Service's primary IP
/// family first.
fn build_load_balancer_ingress(
    service: &Service,
    addresses: &BTreeSet<IpAddr>,
) -> Vec<LoadBalancerIngress> {
    let spec = service.spec.as_ref();
    let primary_family = spec.and_then(|spec| spec.ip_families.as_ref()?.first());
    let mut addresses: Vec<IpAddr> = addresses.iter().copied().collect();
    addresses
        .sort_by_key(|ip| primary_family.is_some_and(|family| family != Family::of(*ip).name()));
    let ingress = addresses.into_iter().map(|ip| LoadBalancerIngress {
        ip: Some(ip.to_string()),
        ip_mode: Some(IP_MODE.to_owned()),
        ..LoadBalancerIngress::default()
    });
    ingress.collect()
}

/// Returns an `AllocationFailed` Event for each Service whose allocation error is new or has
/// changed. Waiting for a DHCP lease causes no Event.
pub(super) fn allocation_failure_events<'a>(
    services: impl Iterator<Item = &'a Service>,
    errors: &BTreeMap<LoadBalancerName, AllocationError>,
    previous_errors: &BTreeMap<LoadBalancerName, AllocationError>,
) -> Vec<PlannedEvent> {
    let events = services.filter_map(|service| {
        let name = namespaced_name(&service.metadata);
        let error = errors
            .get(&name)
            .filter(|error| **error != AllocationError::WaitingForDhcpLease)?;
        (previous_errors.get(&name) != Some(error)).then(|| PlannedEvent {
            regarding: service.object_ref(&()),
            reason: "AllocationFailed",
            is_warning: true,
            note: format!("Failed to allocate IP for {name}: {error}"),
        })
    });
    events.collect()
}

/// Returns an `Invalid` Event for each validation error that is not in `previous`, on the Service,
/// pool, advertisement or ConfigMap that it concerns.
pub(super) fn invalid_object_events(
    snapshot: &ClusterSnapshot,
    diagnostics: &[ConfigWarning],
    previous: &[ConfigWarning],
) -> Vec<PlannedEvent> {
    let new: Vec<&ConfigWarning> = diagnostics
        .iter()
        .filter(|diagnostic| diagnostic.object_rejected && !previous.contains(diagnostic))
        .collect();
    if new.is_empty() {
        return Vec::new();
    }
    fn references_by_display_name<K>(
        objects: &[Arc<WithOrigin<K>>],
    ) -> impl Iterator<Item = (String, ObjectReference)>
    where
        K: Resource<DynamicType = ()>,
    {
        objects.iter().map(|sourced| {
            let name = namespaced_name(sourced.object.meta());
            let label = format!("{} {name}", K::kind(&()));
            (label, sourced.object.object_ref(&()))
        })
    }
    let config = snapshot.legacy_config_map.iter().map(|reference| {
        let or_empty = |field: &Option<String>| field.clone().unwrap_or_default();
        let label = format!(
            "ConfigMap {}/{}",
            or_empty(&reference.namespace),
            or_empty(&reference.name)
        );
        (label, reference.clone())
    });
    let objects: BTreeMap<String, ObjectReference> = references_by_display_name(&snapshot.services)
        .chain(references_by_display_name(&snapshot.pools))
        .chain(references_by_display_name(&snapshot.l2_advertisements))
        .chain(config)
        .collect();
    let events = new.into_iter().filter_map(|diagnostic| {
        Some(PlannedEvent {
            regarding: objects.get(&diagnostic.object_name)?.clone(),
            reason: "Invalid",
            is_warning: true,
            note: CauseAndRemedy::new(&diagnostic.message, &diagnostic.remedy).to_string(),
        })
    });
    events.collect()
}

/// Returns the allocation error of each Service that has no address, including when no pool exists.
pub(super) fn allocation_errors(
    assignment: &AddressAssignment,
) -> BTreeMap<LoadBalancerName, AllocationError> {
    let names = assignment
        .desired_state_with_addresses
        .address_requests
        .keys();
    let unallocated = names.filter(|name| !assignment.addresses.contains_key(*name));
    let errors = unallocated.map(|name| {
        let error = assignment.errors.get(name).cloned();
        (
            name.clone(),
            error.unwrap_or_else(|| {
                AllocationError::explain_lack_of_pools(&assignment.desired_state_with_addresses)
            }),
        )
    });
    errors.collect()
}

/// Returns the patches that update the address counters in each pool's status.
pub(super) fn plan_pool_status_writes<'a>(
    pools: impl Iterator<Item = &'a IpAddressPool>,
    assignment: &AddressAssignment,
) -> Vec<StatusWrite> {
    let usage = lb_ipam::pool_usage(assignment);
    let usage: BTreeMap<&str, &PoolUsage> = usage
        .iter()
        .map(|pool| (pool.name.as_str(), pool))
        .collect();
    let writes = pools.filter_map(|pool| {
        let metadata = &pool.metadata;
        let PoolUsage { in_use, free, .. } = usage.get(metadata.name.as_deref()?)?;
        // The API's counters are signed 64-bit integers, so saturate.
        let to_i64 = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let status = json!(IpAddressPoolStatus {
            assigned_v4: to_i64(in_use.v4),
            assigned_v6: to_i64(in_use.v6),
            available_v4: to_i64(free.v4),
            available_v6: to_i64(free.v6),
        });
        (pool.status.as_ref() != Some(&status)).then(|| StatusWrite {
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            patch: json!({ "status": status }),
            event_on_success: None,
        })
    });
    writes.collect()
}

pub(super) fn namespaced_name(metadata: &ObjectMeta) -> LoadBalancerName {
    let or_empty = |field: &Option<String>| field.clone().unwrap_or_default();
    LoadBalancerName(format!(
        "{}/{}",
        or_empty(&metadata.namespace),
        or_empty(&metadata.name)
    ))
}

/// Returns the pool named in a Service's `ip-allocated-from-pool` annotation.
fn pool_name_from_annotation(service: &Service) -> Option<&str> {
    let annotations = service.metadata.annotations.as_ref()?;
    annotations.get(ALLOCATED_FROM_POOL).map(String::as_str)
}

#[cfg(test)]
mod tests;
