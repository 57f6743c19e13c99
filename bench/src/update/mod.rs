//! The `update` benchmark: how quickly endpoint changes take effect, and their cost in memory and
//! lost traffic.

mod churn;
pub(crate) mod cluster;
pub(crate) mod costs;
mod flip;
mod maglev;
mod probe;
mod scale;
mod testbed;

use anyhow::Result;
use lb_common::{Algorithm, ForwardingMode};

use self::testbed::Testbed;
use crate::{
    args::{ServiceAndBackendCounts, UpdateArgs, UpdatePart as Part},
    kind::{ForwarderKind, name_matches_all_filters},
    plot::{Bar, Chart},
    report::{Report, Row},
};

/// Target for the 99th percentile of the time from a manifest change to the first packet that
/// reflects it, in milliseconds.
const MAX_PROPAGATION_MS: f64 = 20.0;
/// Target for the agent's anonymous resident memory with 1,000 services, in MiB.
const MAX_MEMORY_MIB: f64 = 30.0;
/// Number of pods that remain endpoints throughout the churn test.
const STABLE_POD_COUNT: usize = 8;
/// Number of timed Maglev table builds per backend count.
const MAGLEV_BUILD_COUNT: usize = 100;

/// Runs the selected parts of the `update` benchmark in sequence.
pub(crate) fn run_benchmark(args: &UpdateArgs) -> Result<Report> {
    let naru = crate::naru_binary_path()?;
    let is_selected = |part| args.part.is_empty() || args.part.contains(&part);
    let algorithms = || {
        let all = [Algorithm::Maglev, Algorithm::RoundRobin].into_iter();
        all.filter(|algorithm| {
            name_matches_all_filters(&args.common.only, &candidate_name(*algorithm))
        })
    };
    let mut report = Report::default();
    let testbed = Testbed::build(STABLE_POD_COUNT)?;
    if is_selected(Part::Flip) {
        for algorithm in algorithms() {
            let row =
                flip::measure_endpoint_switch_latency(&testbed, &naru, args.flips, algorithm)?;
            print_and_add_row(&mut report, row);
        }
    }
    if is_selected(Part::Scale) {
        add_rows_per_service_count(&mut report, &testbed, &args.sizes, args.updates)?;
    }
    if is_selected(Part::Maglev) {
        for backends in [100, 1_000, 10_000] {
            print_and_add_row(
                &mut report,
                maglev::measure_maglev_table_build(backends, MAGLEV_BUILD_COUNT),
            );
        }
    }
    if is_selected(Part::Churn) {
        for algorithm in algorithms() {
            let row = churn::measure_loss_during_endpoint_churn(
                &testbed,
                &naru,
                algorithm,
                args.changes,
            )?;
            print_and_add_row(&mut report, row);
        }
    }
    testbed.lab.teardown()?;
    check_performance_targets(&mut report);
    // Chart only the rows that measure the latency from a manifest change to a packet.
    let bars = report.rows.iter().filter_map(|row| {
        row.json_number("changes")?;
        let value = row.json_number("p50_ms")?;
        Some(Bar::new(
            &row.case_name,
            value,
            value,
            row.json_number("p99_ms")?,
        ))
    });
    let chart = Chart {
        title: "From a changed EndpointSlice to the first packet that follows",
        axis_label: "milliseconds: median, with a line to the 99th percentile",
        performance_target: Some(MAX_PROPAGATION_MS),
        bars: &bars.collect::<Vec<_>>(),
        logarithmic: true,
    };
    report.add_chart("update.svg", &chart)?;
    Ok(report)
}

fn add_rows_per_service_count(
    report: &mut Report,
    testbed: &Testbed,
    sizes: &[ServiceAndBackendCounts],
    changes: u32,
) -> Result<()> {
    let naru = crate::naru_binary_path()?;
    for size in sizes {
        print_and_add_row(
            report,
            scale::measure_sync_time_and_memory(testbed, &naru, *size, changes)?,
        );
    }
    Ok(())
}

fn print_and_add_row(report: &mut Report, row: Row) {
    println!("{}", row.format_line());
    report.rows.push(row);
}

/// Returns the candidate name for `algorithm`. The mode is always `local`, because these benchmarks
/// run their pods on the balancing node.
fn candidate_name(algorithm: Algorithm) -> String {
    ForwarderKind::Naru(algorithm, ForwardingMode::Local).name()
}

fn check_performance_targets(report: &mut Report) {
    for row in &report.rows {
        let case = &row.case_name;
        if let Some(time) = row
            .json_number("p99_ms")
            .filter(|_| row.json_number("flips").is_some())
        {
            let description =
                format!("{case}: p99 {time:.1} ms, target at most {MAX_PROPAGATION_MS}");
            report
                .performance_targets_met
                .push((description, time <= MAX_PROPAGATION_MS));
        }
        let memory = row
            .json_number("rss_anon_mib")
            .filter(|_| row.json_number("services") == Some(1_000.0));
        if let Some(memory) = memory {
            let description =
                format!("{case}: RssAnon {memory:.1} MiB, target at most {MAX_MEMORY_MIB}");
            report
                .performance_targets_met
                .push((description, memory <= MAX_MEMORY_MIB));
        }
        if let Some(broken) = row.json_number("covered_broken") {
            let description = format!("{case}: {broken} connections to stable pods were broken");
            report
                .performance_targets_met
                .push((description, broken == 0.0));
        }
    }
}
