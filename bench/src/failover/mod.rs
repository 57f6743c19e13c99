//! The `failover` benchmark: injects each fault repeatedly and measures the outage that clients
//! see.

mod chart;
mod routed;
mod table;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use lb_common::Algorithm;
use naru_lab::{
    Cluster, ClusterOptions, CpuBurners, Fault, PodKind, Topology, TrialMetrics, TrialPlan,
    VipOwnership, can_fake_clocks, tutorial_services,
};

use crate::args::FailoverArgs;
use crate::kind::name_matches_all_filters;
use crate::report::Report;

/// Maximum time between two runs for the VIP to have a single stable owner again.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Name of the second client, which is on the other side of a network partition.
const PARTITIONED_CLIENT: &str = "far";
/// Number of TCP connections kept open across each fault.
const OPEN_CONNECTIONS: usize = 30;

/// The result of injecting or clearing one fault once.
struct FaultInjectionResult {
    fault_name: &'static str,
    /// Human-readable description of the event, for the report.
    description: &'static str,
    node_count: u8,
    metrics: TrialMetrics,
}

/// Runs the `failover` benchmark: injects each selected fault repeatedly at each cluster size.
pub(crate) fn run_benchmark(args: &FailoverArgs) -> anyhow::Result<Report> {
    let mut runs = Vec::new();
    let mut report = Report::default();
    let only = &args.common.only;
    let selected_faults = Fault::ALL
        .into_iter()
        .filter(|fault| name_matches_all_filters(only, fault.name()));
    let (clock_faults, other_faults): (Vec<Fault>, Vec<Fault>) =
        selected_faults.partition(|fault| matches!(fault, Fault::ClockAhead | Fault::ClockBack));
    if args.routed {
        return routed::run_benchmark(args, &other_faults);
    }
    let needs_chart = args.common.plot.is_some() || args.common.write;
    for &node_count in &args.nodes {
        if !other_faults.is_empty() || args.busy > 0 {
            let cluster = start_cluster(args, node_count, false)?;
            for fault in &other_faults {
                run_fault_repeatedly(args, &cluster, node_count, *fault, &mut runs)?;
            }
            if args.busy > 0 {
                runs.push(run_under_cpu_load(&cluster, node_count, args.busy)?);
            }
            if needs_chart && node_count == args.nodes[0] {
                report
                    .charts
                    .push(("failover.svg".to_owned(), record_failover_chart(&cluster)?));
            }
            cluster.teardown()?;
        }
        if !clock_faults.is_empty() && !can_fake_clocks() {
            println!("clock faults skipped; they need `apt-get install libfaketime`");
        } else if !clock_faults.is_empty() {
            let cluster = start_cluster(args, node_count, true)?;
            for fault in &clock_faults {
                run_fault_repeatedly(args, &cluster, node_count, *fault, &mut runs)?;
            }
            cluster.teardown()?;
        }
    }
    report.rows = table::layer2_failover_table_rows(&runs);
    let recovered = runs.iter().filter(|run| run.metrics.recovered).count();
    let description = format!(
        "{recovered} of {} runs ended with a single VIP owner and a working service",
        runs.len()
    );
    report
        .performance_targets_met
        .push((description, recovered == runs.len()));
    Ok(report)
}

/// Returns the number of runs that `--runs` requests for `fault`.
fn repetitions_for_fault(args: &FailoverArgs, fault: Fault) -> u32 {
    let count_for = |fault_name: Option<&str>| {
        let found = args
            .runs
            .iter()
            .find(|(named, _)| named.as_deref() == fault_name);
        found.map(|(_, number)| *number)
    };
    count_for(Some(fault.name()))
        .or_else(|| count_for(None))
        .unwrap_or(5)
}

/// Starts a cluster whose services use Maglev and DSR, so that every node sends a flow to the same
/// pod and replies go directly to the client.
fn start_cluster(
    args: &FailoverArgs,
    node_count: u8,
    fake_clocks: bool,
) -> anyhow::Result<Cluster> {
    let start = Instant::now();
    let mut topology = Topology::with_node_count(node_count).with_client(PARTITIONED_CLIENT);
    topology.add_pods(
        "nest-server",
        PodKind::Echo,
        3000,
        usize::from(node_count) + 2,
    );
    let services = tutorial_services().map(|service| {
        service
            .with_algorithm(Algorithm::Maglev)
            .with_annotation("naru.dev/mode", "dsr")
    });
    let options = ClusterOptions::new(crate::naru_binary_path()?)
        .with_vip_ownership(match args.static_owner {
            true => VipOwnership::FirstNode,
            false => VipOwnership::Elected,
        })
        .with_services(services)
        .with_fake_clocks(fake_clocks);
    println!("{node_count} nodes: building the LAN and starting an agent on each …");
    let cluster = Cluster::start(topology, &options)?;
    let owner = wait_for_stable_vip_owner(&cluster)?;
    println!(
        "{node_count} nodes: ready after {:.0} s, {owner} owns the address",
        start.elapsed().as_secs_f64()
    );
    Ok(cluster)
}

/// Injects and clears one fault repeatedly, and appends the metrics of both phases to `runs`.
fn run_fault_repeatedly(
    args: &FailoverArgs,
    cluster: &Cluster,
    node_count: u8,
    fault: Fault,
    runs: &mut Vec<FaultInjectionResult>,
) -> anyhow::Result<()> {
    let plan = TrialPlan {
        second_client: (fault == Fault::Partition).then(|| PARTITIONED_CLIENT.to_owned()),
        ..TrialPlan::new(cluster).with_connections(OPEN_CONNECTIONS)
    };
    let run_count = repetitions_for_fault(args, fault);
    for number in 1..=run_count {
        let owner = wait_for_stable_vip_owner(cluster)?;
        if fault == Fault::NodeAdded {
            cluster.remove_node(&owner)?;
            wait_for_stable_vip_owner(cluster)?;
        }
        let start = Instant::now();
        let injection = plan.run_trial(cluster, |cluster| fault.inject(cluster, &owner))?;
        sleep(fault.min_duration().saturating_sub(start.elapsed()));
        let recovery = plan.run_trial(cluster, |cluster| fault.revert(cluster, &owner))?;
        if fault == Fault::NodeAdded {
            cluster.add_node(&owner)?;
        }
        for (recording, description) in [injection, recovery].iter().zip(fault.descriptions()) {
            let metrics = recording.compute_metrics();
            println!(
                "  {number:>3}/{run_count} {node_count} nodes, {description:<24} {}",
                table::format_failover_metrics(&metrics)
            );
            runs.push(FaultInjectionResult {
                fault_name: fault.name(),
                description,
                node_count,
                metrics,
            });
        }
    }
    Ok(())
}

/// Loads all cores for `seconds` without injecting a fault, and records whether the VIP moves.
fn run_under_cpu_load(
    cluster: &Cluster,
    node_count: u8,
    seconds: u64,
) -> anyhow::Result<FaultInjectionResult> {
    wait_for_stable_vip_owner(cluster)?;
    println!("  {node_count} nodes: all cores are busy for {seconds} s …");
    let time = Duration::from_secs(seconds);
    let plan = TrialPlan {
        time_after_fault: (time, time),
        ..TrialPlan::new(cluster)
    };
    let mut burners = None;
    let recording = plan.run_trial(cluster, |_| {
        burners = Some(CpuBurners::start());
        Ok(())
    })?;
    drop(burners);
    let metrics = recording.compute_metrics();
    println!(
        "  {node_count} nodes: {} owner changes, {}",
        metrics.owner_changes,
        table::format_failover_metrics(&metrics)
    );
    Ok(FaultInjectionResult {
        fault_name: "busy",
        description: "nothing, but all cores are busy",
        node_count,
        metrics,
    })
}

/// Waits until several consecutive checks find the same single owner of the VIP. Returns that
/// node's name.
fn wait_for_stable_vip_owner(cluster: &Cluster) -> anyhow::Result<String> {
    let vip = cluster.services()[0].address;
    let start = Instant::now();
    let mut last_owners: Vec<String> = Vec::new();
    let mut unchanged_checks = 0;
    while start.elapsed() < CONVERGENCE_TIMEOUT {
        let owners = cluster.probe_arp_responders(vip)?;
        unchanged_checks = if owners == last_owners {
            unchanged_checks + 1
        } else {
            0
        };
        last_owners = owners;
        if let ([owner], true) = (&last_owners[..], unchanged_checks >= 5) {
            return Ok(owner.clone());
        }
    }
    bail!(
        "no single owner of {vip} after {} s: {last_owners:?}",
        CONVERGENCE_TIMEOUT.as_secs()
    )
}

/// Powers off the VIP's owner while the client sends at ten times the usual rate. Returns an SVG
/// chart of the failover.
fn record_failover_chart(cluster: &Cluster) -> anyhow::Result<String> {
    let owner = wait_for_stable_vip_owner(cluster)?;
    let plan = TrialPlan {
        probe_interval: Duration::from_millis(1),
        time_before_fault: Duration::from_secs(2),
        ..TrialPlan::new(cluster)
    };
    let recording = plan.run_trial(cluster, |cluster| cluster.power_off(&owner))?;
    cluster.power_on(&owner)?;
    chart::render_svg(&recording)
}
