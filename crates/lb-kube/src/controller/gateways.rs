//! Writes the status of GatewayClasses, Gateways and routes.

use futures_util::{StreamExt, stream};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, Client,
    api::{DynamicObject, Patch, PatchParams},
};
use lb_ipam::AddressAssignment;
use lb_model::LoadBalancerName;
use lb_source::{
    cluster::format_kube_error,
    gateway::{GatewayAddressAllocation, GatewayEvaluation, StatusPatch},
};

use super::write::MAX_CONCURRENT_WRITES;
use crate::errors::{is_conflict, is_not_found};

/// Patches the status of each GatewayClass, Gateway and route that is out of date. Returns an error
/// message for each failed patch.
pub(super) async fn write_gateway_api_statuses(
    client: Client,
    plan: &GatewayEvaluation,
    assignment: &AddressAssignment,
) -> Vec<String> {
    let patches = plan.status_patches(
        &|name| gateway_addresses_and_error(name, assignment),
        &Time(Timestamp::now()),
    );
    stream::iter(patches)
        .map(|patch| patch_status_and_return_error(client.clone(), patch))
        .buffer_unordered(MAX_CONCURRENT_WRITES)
        .filter_map(|failure| async { failure })
        .collect()
        .await
}

fn gateway_addresses_and_error(
    name: &LoadBalancerName,
    assignment: &AddressAssignment,
) -> GatewayAddressAllocation {
    let addresses = assignment.addresses.get(name).cloned().unwrap_or_default();
    let refusal = match assignment
        .errors
        .get(name)
        .or(assignment.unmet_requests.get(name))
        .or(assignment.dual_stack_errors.get(name))
    {
        _ if assignment.desired_state_with_addresses.pools.is_empty() => {
            Some("there is no pool; define an IPAddressPool".to_owned())
        }
        error => error.map(ToString::to_string),
    };
    GatewayAddressAllocation {
        addresses,
        error: refusal,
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
