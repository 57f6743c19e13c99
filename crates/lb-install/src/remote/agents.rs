//! Finds the pods of the agents, whatever has installed them.

use std::collections::BTreeSet;

use anyhow::ensure;
use futures_util::future::LocalBoxFuture;
use itertools::Itertools;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::{Explain, find_status_code, placement::find_affinity_terms};

/// The namespace of the manifests in `deploy/`.
pub(crate) const NAMESPACE: &str = "naru-system";
/// The name of the agent's container.
pub const CONTAINER: &str = "agent";
/// The path of the program in the image.
pub const PROGRAM: &str = "/naru";
/// The label selector of the agents' pods.
pub(crate) const SELECTOR: &str = "app=naru-agent";

/// Returns the pods whose agent runs, by the name of their node and the ready ones first.
pub async fn list_running_agents(client: &Client) -> anyhow::Result<Vec<Pod>> {
    let mut pods = list_agent_pods(client).await?;
    pods.retain(is_agent_running);
    pods.sort_by_cached_key(|pod| (!is_ready(pod), read_node_name(pod).to_owned()));
    Ok(pods)
}

/// Returns the pods of the agents, in any state. It looks beyond [`NAMESPACE`] only if that has none, because any user
/// can give a pod the label.
pub fn list_agent_pods(client: &Client) -> LocalBoxFuture<'_, anyhow::Result<Vec<Pod>>> {
    Box::pin(async move {
        const PURPOSE: &str = "cannot list the agents' pods";
        let params = ListParams::default().labels(SELECTOR);
        let api = Api::<Pod>::namespaced(client.clone(), NAMESPACE);
        let mut listed = api.list(&params).await;
        if !listed.as_ref().is_ok_and(|pods| !pods.items.is_empty()) {
            let everywhere = Api::all(client.clone()).list(&params).await;
            if find_status_code(&everywhere).is_none() {
                listed = everywhere;
            }
        }
        let pods = listed.explain(PURPOSE)?.items;
        let namespaces: BTreeSet<String> = pods.iter().filter_map(ResourceExt::namespace).collect();
        ensure!(
            namespaces.len() <= 1,
            "the namespaces {} have pods with the label {SELECTOR}; use `kubectl exec`",
            namespaces.iter().join(" and ")
        );
        Ok(pods)
    })
}

/// Returns whether the agent's container runs, which it does before it is ready.
pub fn is_agent_running(pod: &Pod) -> bool {
    let statuses = pod.status.iter().flat_map(|it| &it.container_statuses);
    statuses.flatten().any(|status| {
        status.name == CONTAINER && status.state.as_ref().is_some_and(|it| it.running.is_some())
    })
}

/// Returns whether `pod` is ready and is not being deleted.
pub(crate) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    pod.metadata.deletion_timestamp.is_none()
        && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns the name of the node of `pod`, which is empty until it is scheduled.
pub fn read_node_name(pod: &Pod) -> &str {
    let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    name.unwrap_or_default()
}

/// Returns the name of the node that `pod` is for. Until it is scheduled, the DaemonSet's controller names that node
/// only in the pod's affinity.
pub fn find_target_node(pod: &Pod) -> &str {
    let name = pod.spec.as_ref().and_then(|spec| {
        spec.node_name.as_ref().or_else(|| {
            let fields = find_affinity_terms(spec)?.first()?.match_fields.as_ref()?;
            fields.first()?.values.as_ref()?.first()
        })
    });
    name.map_or("", String::as_str)
}
