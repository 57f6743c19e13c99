//! The part `busy`: checks that no connection breaks while other pods use all CPU time.
//!
//! The agents run with the CPU request and the capabilities of the DaemonSet in `deploy/`. They
//! compete with a container that requests every core, and runs a busy loop on each.

use std::num::NonZero;
use std::panic::resume_unwind;
use std::slice;
use std::thread::{self, available_parallelism, sleep};
use std::time::Duration;

use anyhow::{Context, ensure};
use naru_lab::{Cluster, ContainerLimits, Lab, Process, TrialPlan};
use serde_json::Value;

use super::table::{
    self, ConnectionOutcome, LONGEST_GAP, OWNER_CHANGES, REQUESTS_LOST, TrialResult,
};
use super::testbed::{NaruSettings, OPEN_CONNECTIONS, start_cluster};
use crate::args::FailoverArgs;
use crate::kind::name_matches_all_filters;
use crate::report::{Report, Row};

const AGENT_MANIFEST: &str = include_str!("../../../deploy/agent.yaml");

/// Runs a cluster for each heartbeat setting, all at the same time, under CPU load for `seconds`.
pub(super) fn run_benchmark(args: &FailoverArgs, seconds: u64) -> anyhow::Result<Report> {
    let limits = parse_agent_limits(AGENT_MANIFEST).context("deploy/agent.yaml")?;
    let mut report = Report::default();
    for &node_count in &args.nodes {
        let mut clusters = Vec::new();
        for settings in [NaruSettings::DEFAULT, NaruSettings::FAST] {
            if name_matches_all_filters(&args.common.only, settings.name()) {
                let options = settings
                    .cluster_options(args)?
                    .with_agent_limits(limits.clone());
                clusters.push((settings.name(), start_cluster(node_count, &options)?));
            }
        }
        let Some((_, first_cluster)) = clusters.first() else {
            break;
        };
        println!("all cores are busy for {seconds} s; the agents have {limits:?} …");
        let busy_loops = start_busy_loops(first_cluster.lab())?;
        let trials = thread::scope(|scope| {
            let threads: Vec<_> = clusters
                .iter()
                .map(|(_, cluster)| scope.spawn(move || observe_cluster(cluster, seconds)))
                .collect();
            let results = threads
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
            results.collect::<anyhow::Result<Vec<_>>>()
        })?;
        for busy_loop in busy_loops {
            ensure!(
                busy_loop.is_running(),
                "a busy loop has exited: {}",
                busy_loop.read_log()
            );
        }
        for ((name, _), trial) in clusters.iter().zip(&trials) {
            let title = format!("All cores are busy for {seconds} s, {node_count} nodes");
            let trials = slice::from_ref(trial);
            let row = Row::new(title, *name).with_cell(
                "connections broken",
                table::format_broken_connections(trials),
            );
            report.rows.push(table::add_columns(
                row,
                trials,
                &[OWNER_CHANGES, REQUESTS_LOST, LONGEST_GAP],
            ));
            let all_alive = trial
                .connections
                .iter()
                .all(|outcome| *outcome == ConnectionOutcome::Alive);
            report
                .performance_targets_met
                .push((format!("{name}: no connection breaks"), all_alive));
        }
    }
    Ok(report)
}

/// Sends requests and holds connections open for `seconds`, without injecting a fault.
fn observe_cluster(cluster: &Cluster, seconds: u64) -> anyhow::Result<TrialResult> {
    let plan = TrialPlan::new(cluster).with_connections(OPEN_CONNECTIONS);
    let recording = plan.run_trial(cluster, |_| {
        sleep(Duration::from_secs(seconds));
        Ok(())
    })?;
    Ok(TrialResult::new(&recording))
}

/// Starts one busy loop per core, in a container that requests all cores.
fn start_busy_loops(lab: &Lab) -> anyhow::Result<Vec<Process>> {
    let cores = available_parallelism().map_or(1, NonZero::get);
    let limits = ContainerLimits {
        cpu_request_millicores: 1000 * cores as u64,
        capabilities: Vec::new(),
    };
    let mut command = lab.create_launcher("busy", &limits)?;
    command.extend(["sh", "-c", "while :; do :; done"].map(String::from));
    // The lab kills the processes in its namespaces even if this program is interrupted.
    let (namespace, log) = (lab.netns("lan"), lab.dir().join("busy.log"));
    let spawn = |_| Ok(namespace.spawn_process(&command[0], &command[1..], &log)?);
    (0..cores).map(spawn).collect()
}

/// Reads the CPU request and the capabilities of the agent's container from its DaemonSet.
fn parse_agent_limits(manifest: &str) -> anyhow::Result<ContainerLimits> {
    let objects: Vec<Value> = serde_saphyr::from_multiple(manifest)?;
    let daemon_set = objects.iter().find(|object| object["kind"] == "DaemonSet");
    let container =
        &daemon_set.context("no DaemonSet")?["spec"]["template"]["spec"]["containers"][0];
    let cpu_request = container["resources"]["requests"]["cpu"].as_str();
    let millicores = cpu_request.and_then(|text| text.strip_suffix('m')?.parse().ok());
    let capabilities = container["securityContext"]["capabilities"]["add"].clone();
    Ok(ContainerLimits {
        cpu_request_millicores: millicores.context("no CPU request in millicores")?,
        capabilities: serde_json::from_value(capabilities).context("no list of capabilities")?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cpu_request_and_capabilities_are_read_from_the_deployed_daemon_set() {
        let limits = parse_agent_limits(AGENT_MANIFEST).unwrap();
        let request = format!("cpu: {}m", limits.cpu_request_millicores);
        assert!(AGENT_MANIFEST.contains(&request), "{limits:?}");
        assert!(
            limits.capabilities.contains(&"BPF".to_owned()),
            "{limits:?}"
        );
    }
}
