//! Finds out from the API server why a node has no agent.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{Node, Pod},
};
use kube::{Api, Client, ResourceExt, api::ListParams, core::Selector};
use lb_model::CauseAndRemedy;

use super::{Explain, agents, placement};
use crate::{image::REPOSITORY, progress::describe_wait};

/// The labels of nodes, by their name.
pub type LabelsByNode = BTreeMap<String, BTreeMap<String, String>>;

/// The namespace and the name of the agents' DaemonSet.
#[derive(Clone, Debug)]
pub struct DaemonSetName {
    /// The namespace, which is also that of the pods.
    pub namespace: String,
    /// The name within that namespace.
    pub name: String,
}

/// The state of the agent on a node, according to the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// The DaemonSet does not select the node.
    Unselected,
    /// The node's kubelet starts no pods now.
    NodeNotReady,
    /// The agent's pod is ready.
    Running,
    /// The node is ready and selected, but has no ready agent.
    Missing(CauseAndRemedy),
}

/// Returns the state of the agent on each of `nodes`. The result is empty if the DaemonSet does not exist.
///
/// The labels spare the requests for nodes that are never to run an agent.
pub fn read_coverage<'a>(
    client: &'a Client,
    name: &'a DaemonSetName,
    nodes: &'a LabelsByNode,
) -> BoxFuture<'a, anyhow::Result<BTreeMap<String, Coverage>>> {
    // The agents may list these kinds, but not get them. The API server's cache is recent enough.
    let cached = || ListParams::default().match_any();
    let select_name = move |name: &str| cached().fields(&format!("metadata.name={name}"));
    Box::pin(async move {
        let api = Api::<DaemonSet>::namespaced(client.clone(), &name.namespace);
        let listed = api.list(&select_name(&name.name)).await;
        let mut listed = listed.explain("cannot read the agents' DaemonSet")?.items;
        let (Some(daemon_set), mut coverage) = (listed.pop(), BTreeMap::new()) else {
            return Ok(BTreeMap::new());
        };
        let mut selected = Vec::new();
        for (node, labels) in nodes {
            if placement::matches_labels(&daemon_set, node, labels) {
                let api = Api::<Node>::all(client.clone());
                let listed = api.list(&select_name(node)).await;
                selected.extend(listed.explain("cannot read a Node")?);
            } else {
                coverage.insert(node.clone(), Coverage::Unselected);
            }
        }
        let mut pods = Vec::new();
        if selected.iter().any(can_start_agent) {
            let selector = Selector::try_from(daemon_set.spec.selector.clone())?;
            let api = Api::<Pod>::namespaced(client.clone(), &name.namespace);
            let listed = api.list(&cached().labels_from(&selector)).await;
            pods = listed.explain("cannot list the agents' pods")?.items;
        }
        let judged = selected.iter();
        coverage.extend(judged.map(|node| (node.name_any(), judge_node(&daemon_set, node, &pods))));
        Ok(coverage)
    })
}

/// Returns whether `node` is ready, or only waits for its pod network. Without kube-proxy, that network can in turn
/// wait for the agent.
fn can_start_agent(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    let mut conditions = conditions.flatten();
    let ready = conditions.find(|condition| condition.type_ == "Ready");
    ready.is_some_and(|ready| {
        let message = ready.message.as_deref().unwrap_or_default();
        ready.status == "True"
            || ready.status == "False" && message.contains("NetworkPluginNotReady")
    })
}

/// Judges a node whose labels the DaemonSet selects.
fn judge_node(daemon_set: &DaemonSet, node: &Node, pods: &[Pod]) -> Coverage {
    let (name, namespace) = (node.name_any(), daemon_set.namespace().unwrap_or_default());
    let own = pods
        .iter()
        .filter(|pod| agents::find_target_node(pod) == name);
    let pod = own.max_by_key(|pod| pod.creation_timestamp());
    let suggest_describe = |kind: &str, name: String| {
        format!("`kubectl -n {namespace} describe {kind} {name}` shows more")
    };
    let (cause, remedy) = match pod {
        // A pod stays on a node that gets a `NoSchedule` taint later.
        None if !placement::tolerates_taints(daemon_set, node) => return Coverage::Unselected,
        _ if !can_start_agent(node) => return Coverage::NodeNotReady,
        Some(pod) if agents::is_ready(pod) => return Coverage::Running,
        None => (
            "the DaemonSet has created no pod for it".to_owned(),
            suggest_describe("daemonset", daemon_set.name_any()),
        ),
        Some(pod) => (
            format!("pod {}: {}", pod.name_any(), describe_absence(pod)),
            match find_missing_image(pod) {
                Some(image) => advise_on_image(daemon_set, image).to_owned(),
                None => suggest_describe("pod", pod.name_any()),
            },
        ),
    };
    Coverage::Missing(CauseAndRemedy::new(cause, remedy))
}

/// Returns why the agent of `pod` does not run, or is not ready.
pub fn describe_absence(pod: &Pod) -> String {
    match pod.metadata.deletion_timestamp {
        Some(_) => "it is being deleted".to_owned(),
        None => describe_wait(pod),
    }
}

/// Returns the image that the node of `pod` neither has nor can pull.
fn find_missing_image(pod: &Pod) -> Option<&str> {
    let status = pod.status.as_ref()?;
    let containers = status.init_container_statuses.iter();
    let mut containers = containers.chain(&status.container_statuses).flatten();
    let waiting = containers.find(|container| {
        let state = container.state.as_ref();
        let reason = state.and_then(|state| state.waiting.as_ref()?.reason.as_deref());
        matches!(
            reason,
            Some("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull")
        )
    });
    waiting.map(|container| container.image.as_str())
}

fn advise_on_image(daemon_set: &DaemonSet, image: &str) -> &'static str {
    let manager = daemon_set.labels().get("app.kubernetes.io/managed-by");
    if !image.starts_with(REPOSITORY) {
        "check that the registry has the image, and that the node reaches it"
    } else if manager.is_some_and(|tool| tool == "Helm") {
        "import the image on that node, or give the chart one in a registry"
    } else {
        "run `naru install`, which loads the image there"
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Judges the node `nuc03`, after `edit` has changed the DaemonSet, the node and its pod, which lacks its image.
    fn judge(edit: impl Fn(&mut Value, &mut Value, &mut Value)) -> String {
        let mut daemon_set = json!({
            "metadata": { "name": "naru-agent", "namespace": "naru-system" },
            "spec": { "template": { "spec": { "containers": [] } } },
        });
        let mut node = json!({
            "metadata": { "name": "nuc03" },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        let waiting = json!({ "reason": "ImagePullBackOff", "message": "Back-off pulling image" });
        let mut pod = json!({
            "metadata": { "name": "naru-agent-x" },
            "spec": { "nodeName": "nuc03" },
            "status": { "initContainerStatuses": [
                { "image": "naru.invalid/naru:0.5.0-0123456789ab", "state": { "waiting": waiting } },
            ] },
        });
        edit(&mut daemon_set, &mut node, &mut pod);
        let (daemon_set, node) = (from_value(daemon_set).unwrap(), from_value(node).unwrap());
        match judge_node(&daemon_set, &node, &[from_value(pod).unwrap()]) {
            Coverage::Missing(diagnosis) => diagnosis.to_string(),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn the_remedy_for_a_missing_image_depends_on_where_the_image_comes_from() {
        assert_eq!(
            judge(|_, _, _| {}),
            "pod naru-agent-x: ImagePullBackOff: Back-off pulling image; run `naru install`, which loads \
             the image there"
        );
        let with_helm = judge(|daemon_set, _, _| {
            daemon_set["metadata"]["labels"]["app.kubernetes.io/managed-by"] = "Helm".into();
        });
        assert!(with_helm.contains("; import the image"), "{with_helm}");
        let with_registry = judge(|_, _, pod| {
            pod["status"]["initContainerStatuses"][0]["image"] = "registry.lan/naru:1".into();
        });
        assert!(
            with_registry.contains("; check that the registry"),
            "{with_registry}"
        );
    }

    #[test]
    fn a_pod_that_is_unscheduled_or_was_never_created_is_missing_too() {
        let unscheduled = judge(|_, _, pod| {
            let field = json!({ "key": "metadata.name", "operator": "In", "values": ["nuc03"] });
            pod["spec"] = json!({ "affinity": { "nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [{ "matchFields": [field] }] },
            } } });
            let condition = json!({ "type": "PodScheduled", "status": "False", "message": "Insufficient memory" });
            pod["status"] = json!({ "conditions": [condition] });
        });
        assert!(
            unscheduled.contains(
                "Insufficient memory; `kubectl -n naru-system describe pod naru-agent-x`"
            ),
            "{unscheduled}"
        );
        let without_pod = judge(|_, _, pod| pod["spec"]["nodeName"] = "nuc01".into());
        assert!(
            without_pod.contains("describe daemonset naru-agent"),
            "{without_pod}"
        );
    }

    #[test]
    fn only_a_node_that_could_run_an_agent_lacks_one() {
        for (status, message, expected) in [
            (
                "Unknown",
                "Kubelet stopped posting node status.",
                "NodeNotReady",
            ),
            ("False", "container runtime is down", "NodeNotReady"),
            (
                "False",
                "NetworkReady=false reason:NetworkPluginNotReady",
                "pod naru-agent-x",
            ),
        ] {
            let verdict = judge(|_, node, _| {
                node["status"]["conditions"] =
                    json!([{ "type": "Ready", "status": status, "message": message }]);
            });
            assert!(verdict.starts_with(expected), "{verdict}");
        }
        let tainted = judge(|_, node, pod| {
            node["spec"]["taints"] = json!([{ "key": "gpu", "effect": "NoSchedule" }]);
            pod["spec"]["nodeName"] = "nuc01".into();
        });
        assert_eq!(tainted, "Unselected");
        let ready = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        assert_eq!(judge(|_, _, pod| pod["status"] = ready.clone()), "Running");
    }
}
