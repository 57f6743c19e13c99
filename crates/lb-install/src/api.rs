//! Reads the cluster, and writes and deletes the objects of an installation.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use itertools::Itertools;
use k8s_openapi::{
    api::{
        authorization::v1::SelfSubjectAccessReview,
        core::v1::{ConfigMap, Service},
    },
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams},
};
use lb_source::{
    cluster::SERVICE_SELECTOR,
    gateway::types::{Gateway, GatewayClass},
    metallb::{
        self, crd, default_pool,
        legacy::{CONFIG_MAP_NAME, LegacyMetalLbConfig},
        types::IpAddressPool,
    },
};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{
    objects::{self, Object, Settings},
    progress::report,
    survey::Survey,
};
use crate::remote::{
    Cluster, Explain,
    agents::{self, NAMESPACE},
    find_status_code,
};

const FIELD_MANAGER: &str = "naru-install";
/// The number of tries to write a workload whose controller keeps changing its status.
const MAX_WRITE_ATTEMPTS: usize = 8;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;

/// The verbs that a command needs for the objects of the manifests.
pub(super) const READ_VERBS: &[&str] = &["get"];
pub(super) const INSTALL_VERBS: &[&str] = &["get", "create", "patch", "update"];
pub(super) const UNINSTALL_VERBS: &[&str] = &["get", "delete"];

/// Checks that the user may apply `verbs` to the objects, and reads the cluster.
pub(super) async fn survey_cluster(cluster: &Cluster, verbs: &[&str]) -> anyhow::Result<Survey> {
    let (client, all) = (&cluster.client, &ListParams::default());
    let version = client.apiserver_version().await;
    let version = version.explain(format_args!("the cluster {} does not answer", cluster.name))?;
    let mut objects = objects::parse_manifests()?;
    check_rights(cluster, &objects, verbs).await?;
    objects.push(objects::build_metallb_namespace());
    try_join_all(objects.iter_mut().map(|object| read_object(client, object))).await?;
    // An existing namespace of MetalLB is not Naru's to write.
    objects.pop_if(|namespace| namespace.live.is_some());
    let pods = Api::namespaced(client.clone(), NAMESPACE);
    let pods = pods
        .list(&ListParams::default().labels(agents::SELECTOR))
        .await;
    let nodes = Api::all(client.clone()).list(all).await;
    let daemon_sets = Api::all(client.clone()).list(all).await;
    let served = ListParams::default().labels(SERVICE_SELECTOR);
    Ok(Survey {
        pools: list_pools(client).await?,
        services: list_all(client, ApiResource::erase::<Service>(&()), &served).await?,
        gateways: list_all(client, ApiResource::erase::<Gateway>(&"v1"), all).await?,
        gateway_classes: list_all(client, ApiResource::erase::<GatewayClass>(&"v1"), all).await?,
        version: version.git_version,
        nodes: nodes.explain("cannot list the nodes")?.items,
        daemon_sets: daemon_sets.explain("cannot list the DaemonSets")?.items,
        agent_pods: pods.explain("cannot list the agents")?.items,
        objects,
    })
}

/// Lists the objects of a kind in all namespaces. A kind without a definition has none. An object that does not fit
/// its type is left out, as the agents ignore it too.
async fn list_all<T: DeserializeOwned>(
    client: &Client,
    resource: ApiResource,
    params: &ListParams,
) -> anyhow::Result<Vec<T>> {
    let listed = Api::<DynamicObject>::all_with(client.clone(), &resource)
        .list(params)
        .await;
    if find_status_code(&listed) == Some(NOT_FOUND) {
        return Ok(Vec::new());
    }
    let objects = listed.explain(format_args!("cannot list the {}", resource.plural))?;
    let decoded = objects
        .iter()
        .map(|object| serde_json::from_value(json!(object)));
    Ok(decoded.filter_map(Result::ok).collect())
}

async fn list_pools(client: &Client) -> anyhow::Result<Vec<IpAddressPool>> {
    let resource = ApiResource::erase::<IpAddressPool>(&());
    let mut pools = list_all(client, resource, &ListParams::default()).await?;
    let fields = format!(
        "metadata.namespace={},metadata.name={CONFIG_MAP_NAME}",
        metallb::NAMESPACE
    );
    let (resource, params) = (
        ApiResource::erase::<ConfigMap>(&()),
        ListParams::default().fields(&fields),
    );
    for map in list_all::<ConfigMap>(client, resource, &params).await? {
        pools.extend(LegacyMetalLbConfig::from(map).list_pools().cloned());
    }
    Ok(pools)
}

async fn check_rights(cluster: &Cluster, objects: &[Object], verbs: &[&str]) -> anyhow::Result<()> {
    let right = |group: &str, resource: &str, namespace: Option<&str>, verb: &str| {
        [resource, verb, group, namespace.unwrap_or_default()].map(str::to_owned)
    };
    let mut rights = BTreeSet::from([
        right("", "nodes", None, "list"),
        right("", "services", None, "list"),
        right("metallb.io", "ipaddresspools", None, "list"),
        right("apps", "daemonsets", None, "list"),
        right("", "pods", Some(NAMESPACE), "list"),
    ]);
    for (object, verb) in objects.iter().cartesian_product(verbs) {
        let resource = object.resource();
        rights.insert(right(
            &resource.group,
            &resource.plural,
            object.namespace(),
            verb,
        ));
    }
    if verbs != READ_VERBS {
        for namespace in [NAMESPACE, "kube-system"] {
            let verbs = ["create", "get", "list", "delete"];
            rights.extend(verbs.map(|verb| right("", "pods", Some(namespace), verb)));
            // The request for a WebSocket has the verb `get`.
            rights.extend(
                ["create", "get"].map(|verb| right("", "pods/exec", Some(namespace), verb)),
            );
        }
    }
    let api = &Api::<SelfSubjectAccessReview>::all(cluster.client.clone());
    let reviews = rights.iter().map(|[resource, verb, group, namespace]| async move {
        let (name, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let attributes = json!({
            "group": group, "resource": name, "subresource": subresource, "namespace": namespace, "verb": verb,
        });
        let review = serde_json::from_value(json!({ "spec": { "resourceAttributes": attributes } }))?;
        let review = api.create(&PostParams::default(), &review).await;
        let review = review.explain(format_args!("the cluster {} refuses the user", cluster.name))?;
        anyhow::Ok((!review.status.is_some_and(|status| status.allowed)).then_some((resource, verb)))
    });
    let mut denied: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (resource, verb) in try_join_all(reviews).await?.into_iter().flatten() {
        denied.entry(resource).or_default().insert(verb);
    }
    let mut lines = (denied.iter())
        .map(|(resource, verbs)| format!("  {resource}: {}", verbs.iter().join(", ")));
    ensure!(
        denied.is_empty(),
        "nothing was changed, because the user of {} lacks these rights; use the kubeconfig of a cluster-admin\n{}",
        cluster.name,
        lines.join("\n")
    );
    Ok(())
}

fn open_api(client: &Client, object: &Object) -> Api<DynamicObject> {
    match object.namespace() {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &object.resource()),
        None => Api::all_with(client.clone(), &object.resource()),
    }
}

async fn read_object(client: &Client, object: &mut Object) -> anyhow::Result<()> {
    let live = open_api(client, object).get(object.name()).await;
    object.live = match find_status_code(&live) {
        Some(NOT_FOUND) => None,
        _ => Some(serde_json::to_value(
            live.explain(format_args!("cannot read {object}"))?,
        )?),
    };
    Ok(())
}

/// Writes `object` with `settings`. A dry run only asks whether the API server and its admission would accept it.
pub(super) async fn write_object(
    client: &Client,
    object: &Object,
    settings: &Settings,
    is_dry_run: bool,
) -> anyhow::Result<()> {
    let (api, name) = (open_api(client, object), object.name());
    let patch = PatchParams {
        dry_run: is_dry_run,
        ..PatchParams::apply(FIELD_MANAGER).force()
    };
    let post = PostParams {
        dry_run: is_dry_run,
        field_manager: Some(FIELD_MANAGER.to_owned()),
    };
    let mut current = Object {
        manifest: object.manifest.clone(),
        live: None,
    };
    for _ in 0..MAX_WRITE_ATTEMPTS {
        if object.is_workload() {
            read_object(client, &mut current).await?;
        }
        let rendered = serde_json::from_value(current.render(settings))?;
        let written = match (object.is_workload(), &current.live) {
            (false, _) => api.patch(name, &patch, &Patch::Apply(&rendered)).await,
            (true, None) => api.create(&post, &rendered).await,
            (true, Some(_)) => api.replace(name, &post, &rendered).await,
        };
        match find_status_code(&written) {
            Some(CONFLICT) => {}
            // The dry run has not created the namespace or the role.
            Some(NOT_FOUND) if is_dry_run => return Ok(()),
            _ => {
                return written
                    .map(drop)
                    .explain(format_args!("the cluster refuses {object}"));
            }
        }
    }
    None.with_context(|| format!("something else keeps changing {object}; run the command again"))
}

/// Creates those of MetalLB's definitions that are missing. The controller does that only when it starts.
pub(super) async fn restore_definitions(client: &Client) -> anyhow::Result<()> {
    let resource = ApiResource::erase::<CustomResourceDefinition>(&());
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
    // That of the pools comes last, because its appearance makes the agents watch the other kinds again.
    for definition in crd::metallb_crds()?.iter().rev() {
        let name = definition.name_any();
        let existing = api.get(&name).await;
        if find_status_code(&existing) == Some(NOT_FOUND) {
            apply(&api, &serde_json::from_value(json!(definition))?).await?;
            report(format_args!("restored the definition {name}"));
        } else {
            existing.explain(format_args!("cannot read the definition {name}"))?;
        }
    }
    Ok(())
}

/// Gives the pool `addresses`. The controller does that only when it starts with a new value.
pub(super) async fn write_pool(client: &Client, addresses: &[String]) -> anyhow::Result<()> {
    for (resource, object) in default_pool::build_objects(addresses) {
        apply(
            &Api::namespaced_with(client.clone(), NAMESPACE, &resource),
            &object,
        )
        .await?;
    }
    Ok(())
}

async fn apply(api: &Api<DynamicObject>, object: &DynamicObject) -> anyhow::Result<()> {
    let (name, params) = (object.name_any(), PatchParams::apply(FIELD_MANAGER).force());
    let applied = api.patch(&name, &params, &Patch::Apply(object)).await;
    let kind = object.types.as_ref().map_or("", |types| &types.kind);
    applied
        .map(drop)
        .explain(format_args!("the cluster refuses {kind} {name}"))
}

pub(super) async fn delete_object(client: &Client, object: &Object) -> anyhow::Result<()> {
    let (api, params) = (open_api(client, object), DeleteParams::background());
    let deleted = api.delete(object.name(), &params).await;
    match find_status_code(&deleted) {
        Some(NOT_FOUND) => Ok(()),
        _ => deleted
            .map(drop)
            .explain(format_args!("cannot delete {object}")),
    }
}
