//! Writes the status of GatewayClasses, Gateways and routes.

use futures_util::{StreamExt, stream};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, Client,
    api::{DynamicObject, Patch, PatchParams},
};
use lb_model::BalancerName;
use lb_source::{
    cluster::causes,
    gateway::{Assigned, Plan, StatusPatch},
};

use super::write::AT_ONCE;
use crate::{
    ipam::Assignment,
    k8s::errors::{is_conflict, is_gone},
};

/// Updates each status that is out of date. Returns the failures.
pub(super) async fn write(client: Client, plan: &Plan, assignment: &Assignment) -> Vec<String> {
    let patches = plan.patches(&|it| assigned(it, assignment), &Time(Timestamp::now()));
    stream::iter(patches)
        .map(|it| failure(client.clone(), it))
        .buffer_unordered(AT_ONCE)
        .filter_map(|it| async { it })
        .collect()
        .await
}

fn assigned(name: &BalancerName, assignment: &Assignment) -> Assigned {
    let addresses = assignment.addresses.get(name).cloned().unwrap_or_default();
    let refusal = match assignment
        .refused
        .get(name)
        .or(assignment.lacking.get(name))
    {
        _ if assignment.desired.pools.is_empty() => {
            Some("there is no pool; define an IPAddressPool".to_owned())
        }
        why => why.map(ToString::to_string),
    };
    Assigned { addresses, refusal }
}

async fn failure(client: Client, write: StatusPatch) -> Option<String> {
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
    // The watch delivers the newer version, or the deletion.
    if is_conflict(&error) || is_gone(&error) {
        return None;
    }
    let namespace = namespace.map(|it| it + "/").unwrap_or_default();
    let (kind, why) = (resource.kind, causes(&error));
    Some(format!("{kind} {namespace}{name} cannot be written: {why}"))
}
