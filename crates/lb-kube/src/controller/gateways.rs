//! Writes the status of GatewayClasses, Gateways and routes.

use std::net::IpAddr;

use futures_util::{StreamExt, stream};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, Client,
    api::{DynamicObject, Patch, PatchParams},
};
use lb_ipam::AddressAssignment;
use lb_model::DesiredState;
use lb_source::{
    cluster::format_kube_error,
    gateway::{GatewayAddressAllocation, GatewayEvaluation, GatewayStatus, StatusPatch},
};

use super::{former_addresses, write::MAX_CONCURRENT_WRITES};
use crate::errors::{is_conflict, is_not_found};

/// Adds the former addresses in the Gateways' status to their requests.
pub(super) fn add_former_addresses(
    desired: &mut DesiredState,
    plan: &GatewayEvaluation,
    now: Timestamp,
) {
    for gateway in plan.list_gateway_statuses() {
        let former = former_addresses::read_former_addresses(&gateway, now);
        if !former.is_empty()
            && let Some(request) = desired.address_requests.get_mut(&gateway.name)
        {
            request.former_addresses = former;
        }
    }
}

/// Patches the status of each GatewayClass, Gateway and route that is out of date. Returns an error
/// message for each failed patch.
pub(super) async fn write_gateway_api_statuses(
    client: Client,
    plan: &GatewayEvaluation,
    assignment: &AddressAssignment,
) -> Vec<String> {
    let now = Timestamp::now();
    let patches = plan.status_patches(
        &|gateway| plan_allocation(gateway, assignment, now),
        &Time(now),
    );
    stream::iter(patches)
        .map(|patch| patch_status_and_return_error(client.clone(), patch))
        .buffer_unordered(MAX_CONCURRENT_WRITES)
        .filter_map(|failure| async { failure })
        .collect()
        .await
}

/// Returns what a Gateway's status is to say about its addresses. While no pool exists, as during a
/// reinstallation, it keeps them.
fn plan_allocation(
    gateway: &GatewayStatus,
    assignment: &AddressAssignment,
    now: Timestamp,
) -> GatewayAddressAllocation {
    let (name, desired) = (&gateway.name, &assignment.desired_state_with_addresses);
    let request = desired.address_requests.get(name);
    if desired.pools.is_empty() {
        let kept = gateway.addresses.iter().filter(|_| request.is_some());
        return GatewayAddressAllocation {
            addresses: kept.copied().collect(),
            error: Some("there is no pool; define an IPAddressPool".to_owned()),
            conditions: None,
        };
    }
    let addresses = assignment.addresses.get(name).cloned().unwrap_or_default();
    let error = (assignment.errors.get(name))
        .or(assignment.unmet_requests.get(name))
        .or(assignment.dual_stack_errors.get(name));
    // The pools have taken nothing from a Gateway that requests another one, or whose address is from
    // another controller.
    let requested_pool = request.and_then(|request| request.requested_pool.as_ref());
    let is_loss_to_pools = |ip: &IpAddr| {
        let pool = desired.pools.iter().find(|(_, pool)| pool.contains(*ip));
        let mut names = requested_pool.zip(pool).into_iter();
        gateway.is_written_by_naru() && names.all(|(requested, (actual, _))| requested == actual)
    };
    let former = assignment.former_addresses.get(name).into_iter().flatten();
    let former: Vec<IpAddr> = former.copied().filter(is_loss_to_pools).collect();
    let gets_substitute = gateway.addresses.is_empty() && !addresses.is_empty();
    GatewayAddressAllocation {
        addresses,
        error: error.map(ToString::to_string),
        conditions: former_addresses::plan_conditions(gateway, &former, gets_substitute, now),
    }
}

async fn patch_status_and_return_error(client: Client, write: StatusPatch) -> Option<String> {
    let StatusPatch {
        resource,
        namespace,
        name,
        patch,
    } = write;
    let api: Api<DynamicObject> = match &namespace {
        Some(namespace) => Api::namespaced_with(client, namespace, &resource),
        None => Api::all_with(client, &resource),
    };
    let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
    let error = api.patch_status(&name, &params, &patch).await.err()?;
    // Not a failure: the watch will deliver the newer version or the deletion.
    if is_conflict(&error) || is_not_found(&error) {
        return None;
    }
    let namespace = namespace
        .map(|namespace| namespace + "/")
        .unwrap_or_default();
    let (kind, cause) = (resource.kind, format_kube_error(&error));
    Some(format!(
        "{kind} {namespace}{name} cannot be written: {cause}"
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lb_ipam::{AllocationLedger, AllocatorIdentity};
    use lb_source::{
        SourceLocation,
        kubernetes::{self, KubernetesObjects, TranslateOptions, TranslationCache, WithOrigin},
    };
    use serde_json::{Value, json};

    use super::*;

    fn build_object<T: serde::de::DeserializeOwned>(value: Value) -> Arc<WithOrigin<T>> {
        Arc::new(WithOrigin {
            origin: SourceLocation::Cluster,
            object: serde_json::from_value(value).unwrap(),
        })
    }

    /// Updates the status of `gateway` as a newly started controller does, and returns its address.
    fn reconcile(gateway: &mut Value, pools: &[(&str, &str)]) -> String {
        let class = json!({ "metadata": { "name": "naru" }, "spec": { "controllerName": "naru.dev/naru" } });
        let pools = pools.iter().map(|(name, range)| {
            build_object(json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
                "metadata": { "name": name }, "spec": { "addresses": [range] },
            }))
        });
        let objects = KubernetesObjects {
            gateway_classes: vec![build_object(class)],
            gateways: vec![build_object(gateway.clone())],
            pools: pools.collect(),
            ..KubernetesObjects::default()
        };
        let options = TranslateOptions {
            allocate_only_from_pools: true,
            ..TranslateOptions::default()
        };
        let (mut cache, now) = (TranslationCache::default(), Timestamp::now());
        let loaded = kubernetes::translate(&objects, &options, &mut cache);
        let (mut desired, plan) = (loaded.unwrap().desired, &cache.gateway_evaluation);
        add_former_addresses(&mut desired, plan, now);
        let ledger = AllocationLedger::default();
        let assignment =
            lb_ipam::assign_pool_addresses(&desired, &ledger, AllocatorIdentity::Standalone);
        let patches = plan.status_patches(
            &|status| plan_allocation(status, &assignment, now),
            &Time(now),
        );
        if let Some(write) = patches.iter().find(|write| write.name == "edge") {
            gateway["status"] = write.patch["status"].clone();
        }
        let address = gateway["status"]["addresses"][0]["value"].as_str();
        address.unwrap_or_default().to_owned()
    }

    fn build_gateway() -> Value {
        json!({
            "metadata": { "namespace": "default", "name": "edge" },
            "spec": { "gatewayClassName": "naru", "listeners": [{ "name": "web", "protocol": "TCP", "port": 80 }] },
        })
    }

    #[test]
    fn a_gateway_keeps_its_address_without_pools_and_regains_it_when_an_edit_is_undone() {
        let mut gateway = build_gateway();
        let wide = [("lan", "192.0.2.10-192.0.2.29")];
        assert_eq!(
            reconcile(&mut gateway, &[("lan", "192.0.2.15/32")]),
            "192.0.2.15"
        );
        assert_eq!(reconcile(&mut gateway, &[]), "192.0.2.15");
        assert_eq!(reconcile(&mut gateway, &wide), "192.0.2.15");
        for _ in 0..2 {
            assert_eq!(
                reconcile(&mut gateway, &[("lan", "192.0.2.20/30")]),
                "192.0.2.20"
            );
        }
        assert_eq!(reconcile(&mut gateway, &wide), "192.0.2.15");
        assert!(
            !gateway.to_string().contains("FormerAddresses"),
            "{gateway}"
        );
    }

    #[test]
    fn a_gateway_returns_to_the_addresses_that_978c2df5_has_noted() {
        let stored = include_str!("../../../../tests/formats/stored/978c2df5/gateway.json");
        for (range, address) in [
            ("192.168.56.10-192.168.56.69", "192.168.56.21"),
            ("192.168.56.30-192.168.56.69", "192.168.56.40"),
            ("192.168.56.50-192.168.56.69", "192.168.56.60"),
        ] {
            let mut gateway: Value = serde_json::from_str(stored).unwrap();
            // A Gateway returns only for a week.
            for condition in gateway["status"]["conditions"].as_array_mut().unwrap() {
                condition["lastTransitionTime"] = json!(Time(Timestamp::now()));
            }
            assert_eq!(reconcile(&mut gateway, &[("naru", range)]), address);
        }
    }

    #[test]
    fn a_gateway_does_not_return_to_a_pool_that_it_has_left_or_to_another_controllers_address() {
        let pools = [("a", "192.0.2.10/31"), ("b", "192.0.2.20/31")];
        let mut gateway = build_gateway();
        gateway["status"] = json!({ "addresses": [{ "value": "192.0.2.21" }] });
        assert_eq!(reconcile(&mut gateway, &pools[..1]), "192.0.2.10");
        assert_eq!(reconcile(&mut gateway, &pools), "192.0.2.10");
        gateway["metadata"]["annotations"] = json!({ "metallb.io/address-pool": "b" });
        assert_eq!(reconcile(&mut gateway, &pools), "192.0.2.20");
        gateway["metadata"]["annotations"] = json!({});
        assert_eq!(reconcile(&mut gateway, &pools), "192.0.2.20");
    }
}
