//! The `connect` benchmark: connections and HTTP requests per second, through real sockets.

mod cpu_time;
mod datagram;
mod testbed;
mod wrk;

use anyhow::{Context, Result, ensure};
use lb_common::Mode;
use naru_lab::BULK_BYTES;

use self::{
    cpu_time::CpuMeter,
    testbed::Testbed,
    wrk::{Workload, WrkResult},
};
use crate::{
    args::ConnectArgs,
    kind::{CandidateKind, matches_only_filters},
    plot::{Bar, Chart},
    report::{Report, Row},
    rounds::{self, Ratio, median, paired_ratio},
};

/// A workload and node setup that all candidates are measured with, and its performance target.
struct Scenario {
    workload: Workload,
    /// Whether the nodes have Flannel's masquerade rules. Once installed, the rules stay for all
    /// later scenarios.
    has_flannel_rules: bool,
    title: &'static str,
    /// Naru's target: the minimum ratio of its request rate to the rate without a load balancer.
    min_rate_ratio: f64,
    chart_file: Option<&'static str>,
}

const SCENARIOS: [Scenario; 4] = [
    Scenario {
        workload: Workload::KeepAlive,
        has_flannel_rules: false,
        title: "Requests over keep-alive connections",
        min_rate_ratio: 1.05,
        chart_file: Some("connect-keep-alive.svg"),
    },
    Scenario {
        workload: Workload::ConnectionPerRequest,
        has_flannel_rules: false,
        title: "Requests over one connection each",
        min_rate_ratio: 0.95,
        chart_file: Some("connect-connection.svg"),
    },
    Scenario {
        workload: Workload::BulkDownload,
        has_flannel_rules: false,
        title: "Answers of 4 MiB",
        min_rate_ratio: 1.0,
        chart_file: None,
    },
    Scenario {
        workload: Workload::KeepAlive,
        has_flannel_rules: true,
        title: "Requests over keep-alive connections, on nodes with Flannel's rules",
        min_rate_ratio: 1.2,
        chart_file: None,
    },
];

/// Number of backend pods per service.
const PODS_PER_SERVICE: usize = 2;

/// A candidate together with the forwarding mode, which determines where the backend pods run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BenchCase {
    mode: Mode,
    kind: CandidateKind,
}

/// The measurements of one case in one round.
struct RoundResult {
    wrk_result: WrkResult,
    /// CPU time per request, in microseconds.
    cpu_us_per_request: f64,
}

/// Runs the `connect` benchmark: measures every selected candidate in each scenario and forwarding
/// mode.
pub(crate) fn run_benchmark(args: &ConnectArgs) -> Result<Report> {
    let cases_by_mode = [Mode::Local, Mode::Nat, Mode::Dsr].map(|mode| select_cases(args, mode));
    ensure!(
        cases_by_mode.iter().any(|cases| !cases.is_empty()),
        "no candidate matches --only"
    );
    println!("building the LAN, a node for each balancer …");
    let testbed = Testbed::build(&crate::naru_binary_path()?, PODS_PER_SERVICE)?;
    for &case in cases_by_mode.iter().flatten() {
        testbed.prepare_case(case)?;
        testbed.wait_until_serving(case)?;
    }
    let mut report = Report::default();
    if cases_by_mode[0]
        .iter()
        .any(|case| matches!(case.kind, CandidateKind::Naru(..)))
    {
        datagram::measure_uplink_to_pod(&testbed, args.rounds, &mut report)?;
    }
    for scenario in SCENARIOS {
        if scenario.has_flannel_rules {
            testbed.install_flannel_rules()?;
        }
        let mut bars = Vec::new();
        for mut cases in cases_by_mode
            .iter()
            .filter(|cases| !cases.is_empty())
            .cloned()
        {
            if scenario.has_flannel_rules {
                cases.retain(|case| {
                    case.mode == Mode::Local && scenario.runs_with_flannel_rules(case.kind)
                });
            }
            let Some(first) = cases.first() else { continue };
            let title = format!("{}: {}", scenario.title, describe_mode(first.mode));
            let results = rounds::measure_interleaved(&title, args.rounds, &mut cases, |case| {
                let result = measure_case(args, &testbed, *case, scenario.workload);
                result.with_context(|| case.kind.name())
            });
            bars.extend(add_result_rows(
                &mut report,
                &title,
                &scenario,
                &cases,
                &results,
            ));
        }
        let chart = Chart {
            title: scenario.title,
            axis_label: "request rate relative to no load balancer on the same path",
            target_line: Some(scenario.min_rate_ratio),
            bars: &bars,
            ..Chart::default()
        };
        if let Some(picture) = scenario.chart_file {
            report.add_chart(picture, &chart)?;
        }
    }
    testbed.teardown()?;
    Ok(report)
}

/// Returns the cases to measure in a forwarding mode, starting with the baseline. Returns none if
/// `--only` selects no candidate in that mode.
fn select_cases(args: &ConnectArgs, mode: Mode) -> Vec<BenchCase> {
    let mut kinds = vec![CandidateKind::KernelWithXdpPass];
    if mode != Mode::Dsr {
        // Only Naru supports DSR.
        kinds.extend([CandidateKind::Nftables, CandidateKind::Haproxy]);
    }
    kinds.extend(CandidateKind::naru_variants(&[mode]));
    kinds
        .retain(|kind| matches_only_filters(&args.common.only, &format!("{} {mode}", kind.name())));
    if !kinds.is_empty() {
        kinds.insert(0, CandidateKind::KernelForwarding);
    }
    kinds
        .into_iter()
        .map(|kind| BenchCase { mode, kind })
        .collect()
}

fn describe_mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Local => "pods on the balancer's node",
        Mode::Nat => "pods on another node, answers through the balancer",
        Mode::Dsr => "pods on another node, answers straight to the client",
    }
}

impl Scenario {
    /// Returns whether `kind` is measured in the scenario with Flannel's rules.
    fn runs_with_flannel_rules(&self, kind: CandidateKind) -> bool {
        matches!(
            kind,
            CandidateKind::KernelForwarding | CandidateKind::Nftables | CandidateKind::Naru(..)
        )
    }
}

fn measure_case(
    args: &ConnectArgs,
    testbed: &Testbed,
    case: BenchCase,
    workload: Workload,
) -> Result<RoundResult> {
    testbed.prepare_case(case)?;
    let script = testbed.work_dir().join("wrk.lua");
    let target = testbed.target_address(case)?;
    let meter = CpuMeter::start(testbed.server_pids())?;
    let wrk_result = wrk::run_load(testbed.client_namespace(), target, workload, args, &script)?;
    let cpu_us = meter.stop()?.as_secs_f64() * 1e6;
    Ok(RoundResult {
        wrk_result,
        cpu_us_per_request: cpu_us / wrk_result.requests,
    })
}

/// Adds the rows and target checks of one table to the report. Returns the rate ratios as chart
/// bars.
fn add_result_rows(
    report: &mut Report,
    title: &str,
    scenario: &Scenario,
    cases: &[BenchCase],
    results: &[Vec<RoundResult>],
) -> Vec<Bar> {
    let values = |results: &[RoundResult], field: fn(&RoundResult) -> f64| {
        results.iter().map(field).collect::<Vec<_>>()
    };
    let ratio_to = |case_results: &[RoundResult], kind, field| {
        let index = cases.iter().position(|case| case.kind == kind)?;
        paired_ratio(
            &values(case_results, field),
            &values(&results[index], field),
        )
    };
    let rate = |result: &RoundResult| result.wrk_result.requests_per_second;
    let format_ratio = |ratio: Ratio| {
        format!(
            "{:.2} ({:.2}–{:.2})",
            ratio.median, ratio.interval_low, ratio.interval_high
        )
    };
    let mut bars = Vec::new();
    for (case, case_results) in cases
        .iter()
        .zip(results)
        .filter(|(_, case_results)| !case_results.is_empty())
    {
        let median_of = |field| median(&values(case_results, field));
        let name = case.kind.name();
        let row = Row::new(title, &name);
        let row = match scenario.workload {
            Workload::BulkDownload => {
                let gigabits = median_of(rate) * BULK_BYTES as f64 * 8.0 / 1e9;
                row.with_number("Gbit/s", "gigabits_per_second", gigabits)
            }
            _ => row.with_number("requests/s", "requests_per_second", median_of(rate).round()),
        };
        let mut row = row
            .with_number(
                "p50, ms",
                "p50_ms",
                median_of(|result| result.wrk_result.p50_latency_us / 1e3),
            )
            .with_number(
                "p99, ms",
                "p99_ms",
                median_of(|result| result.wrk_result.p99_latency_us / 1e3),
            );
        if let Some(ratio) = ratio_to(case_results, CandidateKind::KernelForwarding, rate) {
            row = row
                .with_cell("× no balancer", format_ratio(ratio))
                .with_json_value("ratio", ratio.median)
                .with_json_value("ratio_low", ratio.interval_low)
                .with_json_value("ratio_high", ratio.interval_high);
            let label = format!("{name}, {}", case.mode);
            bars.push(Bar::new(
                label,
                ratio.median,
                ratio.interval_low,
                ratio.interval_high,
            ));
            if name.starts_with("naru") {
                let description = format!("{name}, {title}: {} × no balancer", format_ratio(ratio));
                let description =
                    format!("{description}, target at least {}", scenario.min_rate_ratio);
                report
                    .target_checks
                    .push((description, ratio.median >= scenario.min_rate_ratio));
            }
        }
        row = row.with_number(
            "CPU, µs",
            "cpu_us",
            median_of(|result| result.cpu_us_per_request),
        );
        if let Some(ratio) = ratio_to(case_results, CandidateKind::KernelForwarding, |result| {
            result.cpu_us_per_request
        }) {
            row = row
                .with_cell("× its CPU", format_ratio(ratio))
                .with_json_value("cpu_ratio", ratio.median);
        }
        let errors = case_results
            .iter()
            .map(|result| result.wrk_result.errors)
            .sum::<u64>();
        report
            .rows
            .push(row.with_number("errors", "errors", errors as f64));
        for competitor in [CandidateKind::Nftables, CandidateKind::Haproxy] {
            let ratio = ratio_to(case_results, competitor, rate).filter(|_| {
                scenario.workload == Workload::ConnectionPerRequest && name.starts_with("naru")
            });
            if let Some(ratio) = ratio {
                let description = format!(
                    "{name}, new connections: {} × {}",
                    format_ratio(ratio),
                    competitor.name()
                );
                report.target_checks.push((description, ratio.median > 1.0));
            }
        }
    }
    bars
}
