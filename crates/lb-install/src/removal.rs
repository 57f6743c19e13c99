//! `naru uninstall`: deletes the objects of the manifests, and leaves the rest to the agents.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, future::join_all};
use itertools::Itertools;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Client, ResourceExt};
use lb_model::escape_control_characters;

use super::{
    api,
    helpers::{Helpers, Job},
    image::is_loaded_image,
    plan::find_foreign_installation,
    progress::{Interruptions, State, report, wait_until_done},
    rollout::list_pods,
    survey::{Survey, is_down},
};
use crate::remote::{
    Cluster,
    agents::{self, CONTAINER, PROGRAM},
    exec,
};

/// The longest wait for the pods that unpin the images. The removal succeeds without them.
const MAX_UNPIN_TIME: Duration = Duration::from_secs(60);

/// The way of docs/kube-proxy.md. `kubeadm init phase addon kube-proxy` would replace the user's settings.
const KUBE_PROXY_REMEDY: &str = "Bring kube-proxy back first, as docs/kube-proxy.md says: run `kubectl create -f \
    kube-proxy.yaml` with the file that you saved when you removed it, or start k3s without --disable-kube-proxy. \
    Then wait until `naru status` names it";

/// The user's decision about a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// The command only tells what it would do.
    DryRun,
    /// The command asks on standard input.
    Ask,
    /// The command goes ahead.
    Given,
}

/// Removes Naru from `cluster`. Namespaces, CustomResourceDefinitions and the user's objects stay.
pub fn uninstall(
    cluster: &Cluster,
    helper_image: Option<String>,
    timeout: Duration,
    consent: Consent,
) -> LocalBoxFuture<'_, anyhow::Result<()>> {
    Box::pin(async move {
        report(format_args!("cluster {}", cluster.name));
        let (client, survey) = (
            &cluster.client,
            &api::survey_cluster(cluster, api::UNINSTALL_VERBS).await?,
        );
        if let Some(obstacle) = find_foreign_installation(survey) {
            return Err(anyhow!("nothing was changed: {obstacle}"));
        }
        let mut objects: Vec<_> = survey
            .objects
            .iter()
            .filter(|object| object.live.is_some())
            .collect();
        objects
            .retain(|object| object.kind() != "Namespace" && object.find_managing_tool().is_none());
        let nodes: Vec<&Node> = survey.nodes.iter().filter(|node| !is_down(node)).collect();
        let with_agent = check_agents(client, survey, &nodes).await?;
        if !objects.is_empty() {
            describe_consequences(survey).into_iter().for_each(report);
        }
        match consent {
            Consent::DryRun => {
                for object in &objects {
                    report(format_args!("would delete {object}"));
                }
                report(match objects.is_empty() {
                    true => "Naru is not installed",
                    false => "nothing was changed, because this is a dry run",
                });
                return Ok(());
            }
            Consent::Ask if !objects.is_empty() => ask_for_consent(&cluster.name)?,
            Consent::Ask | Consent::Given => {}
        }
        let helpers = Helpers::new(client, survey, timeout.min(MAX_UNPIN_TIME));
        let mut interruptions = Interruptions::catch()?;
        let helper_image = survey.select_helper_image(helper_image);
        let unpinned = unpin_images(
            &helpers,
            survey,
            &nodes,
            helper_image.as_deref(),
            &mut interruptions,
        )
        .await;
        helpers.remove_pods().await?;
        unpinned?;
        // An agent needs its rights to see that its DaemonSet is gone, and only then removes its programs.
        let (workloads, others): (Vec<_>, Vec<_>) =
            objects.iter().partition(|object| object.is_workload());
        let delete = async {
            for object in workloads {
                api::delete_object(client, object).await?;
            }
            wait_until_done(timeout, async || {
                read_stop_states(client, &with_agent).await
            })
            .await?;
            for object in others {
                api::delete_object(client, object).await?;
            }
            Ok(())
        };
        interruptions.run(delete).await?;
        report(match objects.is_empty() {
            true => "Naru is not installed",
            false => "Naru is removed. Its namespace, the pools and their definitions stay",
        });
        Ok(())
    })
}

/// Returns the lines that name the Services and Gateways which Naru balances.
fn describe_consequences(survey: &Survey) -> Vec<String> {
    let holders = survey.list_address_holders(&[]);
    let heading = match (holders.is_empty(), survey.find_speaker_args()) {
        (true, _) => "no Service has a load balancer address from Naru",
        (false, None) => "these will lose their load balancing:",
        (false, Some(_)) => {
            "these will lose Naru's load balancing; MetalLB goes on serving the Services of its pools:"
        }
    };
    let lines = holders.iter().map(|holder| format!("  {holder}"));
    [heading.to_owned()].into_iter().chain(lines).collect()
}

/// Asks on the terminal, and fails unless the answer is yes.
fn ask_for_consent(cluster: &str) -> anyhow::Result<()> {
    let (cluster, mut answer) = (escape_control_characters(cluster), String::new());
    write!(
        io::stderr(),
        "Remove Naru from the cluster {cluster}? [y/N] "
    )
    .and_then(|()| io::stdin().read_line(&mut answer))
    .context("nothing was changed: cannot ask on the terminal; give --yes")?;
    ensure!(
        matches!(&*answer.trim().to_lowercase(), "y" | "yes"),
        "nothing was changed, because the answer was not yes"
    );
    Ok(())
}

/// Fails if an agent does the work of kube-proxy. Returns the nodes whose agents will remove their programs.
async fn check_agents(
    client: &Client,
    survey: &Survey,
    nodes: &[&Node],
) -> anyhow::Result<BTreeSet<String>> {
    let asked = survey.agent_pods.iter().map(|pod| async move {
        let node = agents::read_node_name(pod);
        let is_up = nodes.iter().any(|up| up.name_any() == node);
        (
            node,
            if is_up {
                ask_for_proxy(client, pod).await
            } else {
                None
            },
        )
    });
    let answers = join_all(asked).await;
    let replacing = answers
        .iter()
        .filter(|(_, proxy)| proxy.as_deref() == Some("naru"));
    let replacing = replacing.map(|(node, _)| node).sorted().join(", ");
    ensure!(
        replacing.is_empty(),
        "nothing was changed: Naru does the work of kube-proxy on {replacing}, where no pod would reach a \
         Service or the API server without it. {KUBE_PROXY_REMEDY}"
    );
    let mut with_agent = BTreeSet::new();
    for (node, proxy) in answers {
        match proxy {
            Some(_) => drop(with_agent.insert(node.to_owned())),
            None => report(format_args!(
                "warning: the agent on {node} does not answer, so its programs may stay; run `naru detach` \
                 there, or reboot"
            )),
        }
    }
    Ok(with_agent)
}

/// Returns the name of the program that serves the cluster IPs on the agent's node, or `None` without an answer.
async fn ask_for_proxy(client: &Client, pod: &Pod) -> Option<String> {
    // `naru status` gives a busy agent little time.
    for _ in 0..3 {
        let command = [PROGRAM, "status", "-o", "json"];
        let output = exec::run_command(client, (pod, CONTAINER), &command, &[])
            .await
            .ok()?;
        if let Ok(status) = serde_json::from_str::<serde_json::Value>(&output.stdout) {
            return Some(
                status["service_proxy"]["served_by"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned(),
            );
        }
    }
    None
}

async fn unpin_images(
    helpers: &Helpers,
    survey: &Survey,
    nodes: &[&Node],
    helper_image: Option<&str>,
    interruptions: &mut Interruptions,
) -> anyhow::Result<()> {
    let has_loaded_image = |node: &&Node| {
        survey
            .find_running_image(&node.name_any())
            .is_some_and(is_loaded_image)
    };
    let nodes: Vec<&Node> = nodes.iter().copied().filter(has_loaded_image).collect();
    let job = &Job::RunCommands(helper_image);
    let warn =
        |error: anyhow::Error| report(format_args!("warning: an image stays pinned: {error:#}"));
    let pods = helpers
        .create_pods(&nodes, job)
        .await
        .map_err(warn)
        .unwrap_or_default();
    let unpin = pods.iter().map(|helper| async move {
        let node = helper.node.name_any();
        let unpinned = match helper.wait_until_started(job).await {
            Ok(true) => helper.unpin_images(&[]).await,
            Ok(false) => Err(anyhow!("the node is down")),
            Err(error) => Err(error),
        };
        unpinned.unwrap_or_else(|error| warn(error.context(node)));
    });
    interruptions.run(join_all(unpin).map(Ok)).await.map(drop)
}

async fn read_stop_states(
    client: &Client,
    nodes: &BTreeSet<String>,
) -> anyhow::Result<Vec<(String, State)>> {
    let pods = list_pods(client, agents::SELECTOR).await?;
    let read_state =
        |node: &String| match pods.iter().any(|pod| agents::read_node_name(pod) == node) {
            true => State::Waiting("the agent stops".to_owned()),
            false => State::Done("the agent is gone"),
        };
    Ok(nodes
        .iter()
        .map(|node| (node.clone(), read_state(node)))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_kube_proxy_is_the_command_of_the_manual() {
        let page = include_str!("../../../docs/kube-proxy.md");
        let command = KUBE_PROXY_REMEDY.split('`').nth(1).expect("a command");
        assert!(page.contains(&format!(
            "## Bring kube-proxy back\n\n```sh\n{command}\n```"
        )));
    }
}
