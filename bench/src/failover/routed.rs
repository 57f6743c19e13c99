//! The failover benchmark for BGP: each node is in its own subnet and advertises the VIP to a
//! router, which spreads connections over the nodes by ECMP.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use naru_lab::{
    BirdRouter, Cluster, ClusterOptions, ConnectionFate, Fault, PodKind, Protocol, ServiceSpec,
    Topology, TrialPlan,
};

use super::{
    table::{self, FaultRuns, TrialResult},
    testbed::{repetitions_for_fault, select_faults},
};
use crate::{args::FailoverArgs, report::Report};

/// Number of TCP connections kept open across each fault.
const OPEN_CONNECTIONS: usize = 1_000;
/// Maximum time for the router to learn the routes of all nodes.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the routed failover benchmark, injecting each fault into a different node from run to run.
pub(super) fn run_benchmark(args: &FailoverArgs) -> anyhow::Result<Report> {
    let is_applicable = |fault: &Fault| {
        !matches!(
            fault,
            Fault::Partition | Fault::ClockAhead | Fault::ClockBack
        )
    };
    let mut report = Report::default();
    let (mut recovered, mut total) = (0, 0);
    for &node_count in &args.nodes {
        for fault in select_faults(args).filter(is_applicable) {
            let (run_count, description) =
                (repetitions_for_fault(args, fault), fault.descriptions()[0]);
            let mut runs = FaultRuns::new(fault);
            for number in 1..=run_count {
                let node = format!("nuc{:02}", 1 + number % u32::from(node_count));
                let trial = run_fault_in_new_cluster(args, node_count, fault, &node)?;
                let (pause, line) = (trial.metrics.longest_flow_gap_ms, trial.format_line());
                println!("  {number:>3}/{run_count} {description:<24} pause {pause} ms, {line}");
                recovered += u32::from(trial.metrics.recovered);
                runs.injections.push(trial);
            }
            total += run_count;
            report.rows.push(table::bgp_failover_row(node_count, &runs));
        }
    }
    let description = format!("{recovered} of {total} runs ended with a working service");
    report
        .performance_targets_met
        .push((description, recovered == total));
    Ok(report)
}

/// Injects one fault into a newly built cluster. Clusters are not reused, because an earlier fault
/// affects forwarding for a whole drain window (the period after a backend change in which existing
/// flows keep their old backend).
fn run_fault_in_new_cluster(
    args: &FailoverArgs,
    node_count: u8,
    fault: Fault,
    node: &str,
) -> anyhow::Result<TrialResult> {
    let mut topology = Topology::routed(node_count);
    topology.add_pods(
        "nest-server",
        PodKind::Echo,
        3000,
        usize::from(node_count) + 2,
    );
    let service = ServiceSpec::new("web", [10, 99, 7, 0].into(), 80, 3000);
    let tcp_service = service.with_annotation("metallb.io/allow-shared-ip", "web");
    let udp_service = ServiceSpec {
        name: "web-datagrams".to_owned(),
        ..tcp_service.clone().with_protocol(Protocol::Udp)
    };
    let options = ClusterOptions::new(crate::select_naru_binary(args.naru.as_deref())?)
        .with_services([tcp_service, udp_service]);
    let (options, initial_nodes) = match fault {
        Fault::NodeAdded => (options.without_node(node), node_count - 1),
        _ => (options, node_count),
    };
    let cluster = Cluster::start(topology, &options)?;
    let router = BirdRouter::start(&cluster)?;
    wait_for_bgp_routes_to_vip(&cluster, &router, initial_nodes.into())?;
    let plan = TrialPlan::new(&cluster).with_connections(OPEN_CONNECTIONS);
    let recording = plan.run_trial(&cluster, |cluster| fault.inject(cluster, node))?;
    // A connection that is silent but still open may be waiting to retransmit a lost segment.
    let connections = recording.connections.iter();
    for (connection, _) in connections
        .filter(|(_, fate)| *fate == ConnectionFate::Unexplained)
        .take(5)
    {
        let end = connection
            .close_reason
            .as_deref()
            .unwrap_or("open, but silent");
        println!(
            "  unexplained: {} to {}: {end}",
            connection.client_addr, connection.pod
        );
    }
    drop(router);
    cluster.teardown()?;
    Ok(TrialResult::new(&recording))
}

/// Waits until the router has had `node_count` next hops for the VIP in ten consecutive checks, and
/// checks that the agents still run.
fn wait_for_bgp_routes_to_vip(
    cluster: &Cluster,
    router: &BirdRouter,
    node_count: usize,
) -> anyhow::Result<()> {
    let address = cluster.services()[0].address;
    let (start, mut stable_checks) = (Instant::now(), 0);
    while stable_checks < 10 {
        let next_hops = router.count_next_hops(cluster, address.into())?;
        stable_checks = if next_hops == node_count {
            stable_checks + 1
        } else {
            0
        };
        ensure!(
            start.elapsed() < CONVERGENCE_TIMEOUT,
            "after {} s the router has {next_hops} next hops for {address}, expected {node_count}",
            CONVERGENCE_TIMEOUT.as_secs()
        );
        sleep(Duration::from_millis(200));
    }
    if cluster.agents().filter(|agent| agent.is_running()).count() < node_count {
        bail!("an agent has exited");
    }
    Ok(())
}
