//! The part `faults`: injects each fault repeatedly into the owner of a VIP, and reverts it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use naru_lab::{Cluster, Fault, TrialPlan, can_fake_clocks};

use super::chart;
use super::table::{self, FaultRuns, TrialResult};
use super::testbed::{
    NaruSettings, OPEN_CONNECTIONS, PARTITIONED_CLIENT, repetitions_for_fault, select_faults,
    start_cluster, wait_for_stable_vip_owner,
};
use crate::args::FailoverArgs;
use crate::report::Report;

/// Age of the connections at the time of the fault. Only connections older than a second are meant
/// to survive the death of their node.
const CONNECTION_AGE: Duration = Duration::from_millis(1500);

/// Injects each selected fault at each cluster size, with the default settings and in mode `dsr`.
pub(super) fn run_benchmark(args: &FailoverArgs) -> anyhow::Result<Report> {
    let (mut clock_faults, other_faults): (Vec<Fault>, Vec<Fault>) = select_faults(args)
        .partition(|fault| matches!(fault, Fault::ClockAhead | Fault::ClockBack));
    if !clock_faults.is_empty() && !can_fake_clocks() {
        println!("clock faults skipped; they need `apt-get install libfaketime`");
        clock_faults.clear();
    }
    let needs_chart = args.common.plot.is_some() || args.common.write;
    let mut report = Report::default();
    let mut recovered = Vec::new();
    for settings in [NaruSettings::DEFAULT, NaruSettings::DSR] {
        for &node_count in &args.nodes {
            let title = format!("{}, {node_count} nodes", settings.name());
            for (faults, fake_clocks) in [(&other_faults, false), (&clock_faults, true)] {
                if faults.is_empty() {
                    continue;
                }
                println!("{title}");
                let options = settings
                    .cluster_options(args)?
                    .with_fake_clocks(fake_clocks);
                let cluster = start_cluster(node_count, &options)?;
                for &fault in faults {
                    let runs = run_fault_repeatedly(args, &cluster, fault)?;
                    let trials = runs.injections.iter().chain(&runs.recoveries);
                    recovered.extend(trials.map(|trial| trial.metrics.recovered));
                    report.rows.push(table::layer2_failover_row(&title, &runs));
                }
                if needs_chart && report.charts.is_empty() {
                    let svg = record_failover_chart(&cluster)?;
                    report.charts.push(("failover.svg".to_owned(), svg));
                }
                cluster.teardown()?;
            }
        }
    }
    let good = recovered.iter().filter(|recovered| **recovered).count();
    let description = format!(
        "{good} of {} runs ended with a single VIP owner and a working service",
        recovered.len()
    );
    report
        .performance_targets_met
        .push((description, good == recovered.len()));
    Ok(report)
}

/// Injects and reverts one fault repeatedly, and measures both phases.
fn run_fault_repeatedly(
    args: &FailoverArgs,
    cluster: &Cluster,
    fault: Fault,
) -> anyhow::Result<FaultRuns> {
    let plan = TrialPlan {
        second_client: (fault == Fault::Partition).then(|| PARTITIONED_CLIENT.to_owned()),
        time_before_fault: CONNECTION_AGE,
        ..TrialPlan::new(cluster).with_connections(OPEN_CONNECTIONS)
    };
    let wait_for_owner = || wait_for_stable_vip_owner(cluster.lab(), plan.frontend.0);
    let run_count = repetitions_for_fault(args, fault);
    let mut runs = FaultRuns::new(fault);
    for number in 1..=run_count {
        let owner = wait_for_owner()?;
        if fault == Fault::NodeAdded {
            cluster.remove_node(&owner)?;
            wait_for_owner()?;
        }
        let start = Instant::now();
        let injection = plan.run_trial(cluster, |cluster| fault.inject(cluster, &owner))?;
        sleep(fault.min_duration().saturating_sub(start.elapsed()));
        let recovery = plan.run_trial(cluster, |cluster| fault.revert(cluster, &owner))?;
        if fault == Fault::NodeAdded {
            cluster.add_node(&owner)?;
        }
        let [injection, recovery] = [&injection, &recovery].map(TrialResult::new);
        for (trial, description) in [&injection, &recovery]
            .into_iter()
            .zip(fault.descriptions())
        {
            println!(
                "  {number:>3}/{run_count} {description:<24} {}",
                trial.format_line()
            );
        }
        runs.injections.push(injection);
        runs.recoveries.push(recovery);
    }
    Ok(runs)
}

/// Powers off the VIP's owner while the client sends at ten times the usual rate. Returns an SVG
/// chart of the failover.
fn record_failover_chart(cluster: &Cluster) -> anyhow::Result<String> {
    let owner = wait_for_stable_vip_owner(cluster.lab(), cluster.services()[0].address)?;
    let plan = TrialPlan {
        probe_interval: Duration::from_millis(1),
        time_before_fault: Duration::from_secs(2),
        ..TrialPlan::new(cluster)
    };
    let recording = plan.run_trial(cluster, |cluster| cluster.power_off(&owner))?;
    cluster.power_on(&owner)?;
    chart::render_svg(&recording)
}
