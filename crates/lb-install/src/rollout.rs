//! Reads how far the agents and the controller have come.

use std::collections::BTreeSet;

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, Deployment},
    core::v1::Pod,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, ListParams},
};
use lb_source::metallb::types::IpAddressPool;

use super::progress::{State, describe_wait};
use crate::remote::{
    Explain,
    agents::{self, NAMESPACE},
};

const REVISION_LABEL: &str = "controller-revision-hash";

pub(super) async fn list_pods(client: &Client, selector: &str) -> anyhow::Result<Vec<Pod>> {
    let api = Api::namespaced(client.clone(), NAMESPACE);
    let pods = api.list(&ListParams::default().labels(selector)).await;
    Ok(pods.explain("cannot list the pods")?.items)
}

/// Returns the state of the agent on each of `nodes` that the DaemonSet selects.
pub(super) async fn read_agent_states(
    client: &Client,
    nodes: &BTreeSet<String>,
) -> anyhow::Result<Vec<(String, State)>> {
    let daemon_set = Api::<DaemonSet>::namespaced(client.clone(), NAMESPACE);
    let daemon_set = daemon_set
        .get("naru-agent")
        .await
        .explain("cannot read the DaemonSet")?;
    let revisions = Api::<ControllerRevision>::namespaced(client.clone(), NAMESPACE);
    let revisions = revisions
        .list(&ListParams::default().labels(agents::SELECTOR))
        .await;
    let revisions = revisions
        .explain("cannot list the DaemonSet's revisions")?
        .items;
    let latest = revisions.iter().max_by_key(|revision| revision.revision);
    let latest = latest.and_then(|revision| revision.labels().get(REVISION_LABEL));
    let pods = list_pods(client, agents::SELECTOR).await?;
    let status = daemon_set.status.unwrap_or_default();
    let strategy = daemon_set
        .spec
        .update_strategy
        .and_then(|strategy| strategy.type_);
    let states = pods
        .iter()
        .filter(|pod| nodes.contains(agents::read_node_name(pod)))
        .map(|pod| {
            let state = if pod.metadata.deletion_timestamp.is_some() {
                State::Waiting("the old agent stops".to_owned())
            } else if pod.labels().get(REVISION_LABEL) == latest {
                match agents::is_ready(pod) {
                    true => State::Done("the agent is ready"),
                    false => State::Waiting(describe_wait(pod)),
                }
            } else if strategy.as_deref() == Some("OnDelete") {
                State::Done("keeps its old agent until you delete that pod")
            } else {
                State::Waiting("waits for its turn".to_owned())
            };
            (agents::read_node_name(pod).to_owned(), state)
        });
    let is_current = status.observed_generation >= daemon_set.metadata.generation;
    let scheduled = pods
        .iter()
        .filter(|pod| !agents::read_node_name(pod).is_empty())
        .count();
    let has_all_pods =
        usize::try_from(status.desired_number_scheduled).is_ok_and(|desired| scheduled >= desired);
    let unscheduled = pods
        .iter()
        .find(|pod| agents::read_node_name(pod).is_empty());
    let waiting = State::Waiting(unscheduled.map_or_else(|| "starting".to_owned(), describe_wait));
    let missing = (!is_current || !has_all_pods).then(|| ("agents".to_owned(), waiting));
    // The states of the pods mean nothing until the DaemonSet's controller has seen the change.
    Ok(states.filter(|_| is_current).chain(missing).collect())
}

/// Returns the state of the controller. It is done once it has defined the pools.
pub(super) async fn read_controller_state(client: &Client) -> anyhow::Result<State> {
    let deployment = Api::<Deployment>::namespaced(client.clone(), NAMESPACE);
    let deployment = deployment
        .get("naru-controller")
        .await
        .explain("cannot read the Deployment")?;
    let status = deployment.status.unwrap_or_default();
    let wanted = deployment.spec.replicas.filter(|count| *count != 0);
    let is_rolled_out = status.observed_generation >= deployment.metadata.generation
        && [status.replicas, status.updated_replicas] == [wanted; 2]
        && status.available_replicas.is_some();
    if wanted.is_some() && !is_rolled_out {
        let pods = list_pods(client, "app=naru-controller").await?;
        let pod = pods
            .iter()
            .find(|pod| pod.metadata.deletion_timestamp.is_none() && !agents::is_ready(pod));
        return Ok(State::Waiting(
            pod.map_or_else(|| "starting".to_owned(), describe_wait),
        ));
    }
    let kind = ApiResource::erase::<IpAddressPool>(&());
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), NAMESPACE, &kind);
    Ok(match (api.list(&ListParams::default()).await, wanted) {
        (Err(_), _) => State::Waiting("sets up the pools".to_owned()),
        (Ok(_), Some(_)) => State::Done("ready"),
        (Ok(_), None) => State::Done("is scaled to zero, so no Service gets an address"),
    })
}
