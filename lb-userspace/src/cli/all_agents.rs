//! Asks all agents of a cluster from a workstation. It runs commands with `-o json` in their pods, so it needs no
//! listener, and works with the agents of every release.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, anyhow};
use futures_util::{StreamExt, stream};
use itertools::Itertools;
use k8s_openapi::api::core::v1::Pod;
use lb_api::client::ClientError;
use lb_install::remote::{
    Cluster,
    agents::{self, CONTAINER, PROGRAM},
    coverage::describe_absence,
    exec,
};
use lb_model::escape_control_characters;
use lb_observe::dashboard::UNEXPECTED_REPLY;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::remote::{self, ClusterArgs, EXIT_NO_AGENT, NoAgent};

/// The number of agents that are asked at once.
pub(super) const PARALLEL_AGENTS: usize = 16;
/// The time in which an agent's answer must be complete.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The way to the agents of a cluster.
pub(super) struct Agents {
    cluster: Cluster,
    /// The flags of this process that name the agents' directories.
    directory_flags: Vec<String>,
}

/// The pods of the agents, by node. A node whose agent does not run has the reason instead.
pub(super) type PodsByNode = BTreeMap<String, Result<Pod, String>>;

/// The answers to one question, by node.
pub(super) struct Answers<T> {
    pub(super) values: Vec<(String, T)>,
    /// The reason for each node that has given none.
    pub(super) unanswered: BTreeMap<String, String>,
}

impl Agents {
    pub(super) async fn connect(args: &ClusterArgs) -> anyhow::Result<Self> {
        Ok(Self {
            cluster: args.connect().await?,
            directory_flags: remote::list_directory_flags(),
        })
    }

    /// Lists the pods. Fails if no agent runs.
    pub(super) async fn list_pods(&self) -> anyhow::Result<PodsByNode> {
        let mut pods = agents::list_agent_pods(&self.cluster.client).await?;
        // While a pod replaces another, the one that runs is inserted last.
        pods.sort_by_key(agents::is_agent_running);
        let pods = pods.into_iter().map(|pod| {
            let node = agents::find_target_node(&pod).to_owned();
            match agents::is_agent_running(&pod) {
                true => (node, Ok(pod)),
                false => (
                    node,
                    Err(format!(
                        "its agent does not run ({})",
                        describe_absence(&pod)
                    )),
                ),
            }
        });
        let pods: PodsByNode = pods.collect();
        match pods.values().any(Result::is_ok) {
            true => Ok(pods),
            false => Err(NoAgent::in_cluster(&self.cluster).into()),
        }
    }

    /// Runs the subcommand `words` in `pod`, and parses its output.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        pod: &Pod,
        words: &[&str],
    ) -> anyhow::Result<T> {
        let (subcommand, arguments) = words.split_first().context("the command is empty")?;
        let mut command = vec![PROGRAM, subcommand, "-o", "json"];
        command.extend(self.directory_flags.iter().map(String::as_str));
        command.extend(arguments);
        let output = exec::run_command(&self.cluster.client, (pod, CONTAINER), &command, &[]);
        let output = timeout(ANSWER_TIMEOUT, output).await;
        let output =
            output.map_err(|_| anyhow!("it has not answered within {ANSWER_TIMEOUT:?}"))??;
        let message = output.stderr.trim().trim_start_matches("naru: ");
        match output.exit_status {
            0 => serde_json::from_str(&output.stdout).context(UNEXPECTED_REPLY),
            EXIT_NO_AGENT => Err(NoAgent(message.to_owned()).into()),
            status if message.is_empty() => Err(anyhow!("the command exits with status {status}")),
            _ => Err(ClientError::Failed(message.to_owned()).into()),
        }
    }
}

/// Calls `ask` for each pod that runs. Fails if none answers.
pub(super) async fn ask_each<T>(
    pods: &PodsByNode,
    ask: impl AsyncFn(&Pod) -> anyhow::Result<T>,
) -> anyhow::Result<Answers<T>> {
    let ask = &ask;
    let results = stream::iter(pods).map(|(node, pod)| async move {
        let result = match pod {
            Ok(pod) => ask(pod).await,
            Err(reason) => Err(NoAgent(reason.clone()).into()),
        };
        (node.clone(), result)
    });
    Answers::from_results(results.buffer_unordered(PARALLEL_AGENTS).collect().await)
}

impl<T> Answers<T> {
    fn from_results(results: BTreeMap<String, anyhow::Result<T>>) -> anyhow::Result<Self> {
        let (values, errors): (Vec<_>, Vec<_>) = (results.into_iter())
            .map(|(node, result)| match result {
                Ok(value) => Ok((node, value)),
                Err(error) => Err((node, error)),
            })
            .partition_result();
        let unanswered = errors
            .iter()
            .map(|(node, error)| (node.clone(), format!("{error:#}")));
        let answers = Self {
            values,
            unanswered: unanswered.collect(),
        };
        if !answers.values.is_empty() {
            return Ok(answers);
        }
        // If all agents that reply refuse in the same words, the question is wrong, as with an unknown service.
        let refusals = errors.iter().filter(|(_, error)| error.is::<ClientError>());
        let message = match refusals
            .map(|(_, error)| error.to_string())
            .all_equal_value()
        {
            Ok(reason) => reason,
            Err(_) => answers.describe_unanswered().join("\n"),
        };
        match errors.iter().all(|(_, error)| error.is::<NoAgent>()) {
            true => Err(NoAgent(message).into()),
            false => Err(anyhow!(message)),
        }
    }

    fn describe_unanswered(&self) -> impl Iterator<Item = String> {
        let unanswered = self.unanswered.iter();
        unanswered.map(|(node, reason)| format!("no answer from {node}: {reason}"))
    }

    /// Names the nodes without an answer on standard error, which leaves the JSON on standard output valid.
    pub(super) fn warn_of_unanswered(&self) {
        for line in self.describe_unanswered() {
            eprintln!("warning: {}", escape_control_characters(&line));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn collect(results: [anyhow::Result<u8>; 2]) -> anyhow::Result<Answers<u8>> {
        let nodes = ["nuc01", "nuc02"].map(str::to_owned);
        Answers::from_results(nodes.into_iter().zip(results).collect())
    }

    #[test]
    fn one_answer_is_enough_and_the_other_nodes_are_named() {
        let answers = collect([Err(anyhow!("timeout")), Ok(7)]).unwrap();
        assert_eq!(answers.values, [("nuc02".to_owned(), 7)]);
        assert_eq!(
            answers.describe_unanswered().join(""),
            "no answer from nuc01: timeout"
        );
    }

    #[test]
    fn without_an_answer_the_error_is_the_refusal_or_else_names_each_node() {
        let describe = |errors: [anyhow::Error; 2]| {
            let error = collect(errors.map(Err)).err().unwrap();
            (error.to_string(), error.is::<NoAgent>())
        };
        let stopped = || anyhow::Error::from(NoAgent("stopped".to_owned()));
        let refusal = ClientError::Failed("no such service".to_owned());
        assert_eq!(
            describe([stopped(), refusal.into()]),
            ("no such service".to_owned(), false)
        );
        assert!(describe([stopped(), stopped()]).1);
        assert_eq!(
            describe([stopped(), anyhow!("timeout")]),
            (
                "no answer from nuc01: stopped\nno answer from nuc02: timeout".to_owned(),
                false
            )
        );
    }
}
