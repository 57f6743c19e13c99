//! The `connect` benchmark: connections and HTTP requests per second, through real sockets.

mod cpu_time;
mod datagram;
mod pods;
mod testbed;
mod wrk;

use anyhow::{Context, Result, ensure};
use lb_common::ForwardingMode;
use naru_lab::BULK_BYTES;

use self::{
    cpu_time::CpuMeter,
    testbed::Testbed,
    wrk::{HttpWorkload, WrkResult},
};
use crate::{
    args::{ConnectArgs, ConnectPart},
    kind::{ForwarderKind, name_matches_all_filters},
    plot::{Bar, Chart},
    report::{Measurement, Report, Row},
    rounds::{self, median, median_ratio_to_baseline},
};

/// A workload and node setup that all candidates are measured with, and its performance target.
struct Scenario {
    workload: HttpWorkload,
    /// Whether the nodes have Flannel's masquerade rules. Once installed, the rules stay for all
    /// later scenarios.
    has_flannel_rules: bool,
    title: &'static str,
    /// Naru's target: the minimum ratio of its request rate to the rate without a load balancer.
    min_request_rate_vs_baseline: f64,
    chart_file: Option<&'static str>,
}

const SCENARIOS: [Scenario; 4] = [
    Scenario {
        workload: HttpWorkload::KeepAlive,
        has_flannel_rules: false,
        title: "Requests over keep-alive connections",
        min_request_rate_vs_baseline: 1.05,
        chart_file: Some("connect-keep-alive.svg"),
    },
    Scenario {
        workload: HttpWorkload::ConnectionPerRequest,
        has_flannel_rules: false,
        title: "Requests over one connection each",
        min_request_rate_vs_baseline: 0.95,
        chart_file: Some("connect-connection.svg"),
    },
    Scenario {
        workload: HttpWorkload::BulkDownload,
        has_flannel_rules: false,
        title: "Answers of 4 MiB",
        min_request_rate_vs_baseline: 1.0,
        chart_file: None,
    },
    Scenario {
        workload: HttpWorkload::KeepAlive,
        has_flannel_rules: true,
        title: "Requests over keep-alive connections, on nodes with Flannel's rules",
        min_request_rate_vs_baseline: 1.2,
        chart_file: None,
    },
];

/// Number of backend pods per service.
const PODS_PER_SERVICE: usize = 2;

/// One benchmark case: the load balancer to measure, and the forwarding mode, which determines the
/// node on which the backend pods run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BenchCase {
    forwarding_mode: ForwardingMode,
    forwarder: ForwarderKind,
}

/// The measurements of one case in one round.
struct RoundResult {
    wrk_result: WrkResult,
    /// CPU time per request, in microseconds.
    cpu_us_per_request: f64,
}

/// Returns the parts of the benchmark that the arguments select.
pub(crate) fn list_measurements(args: &ConnectArgs) -> Vec<Measurement<'_>> {
    let build_measurement = |part: &ConnectPart| match part {
        ConnectPart::Outside => Measurement::new("connect", &args.common, || run_benchmark(args)),
        ConnectPart::Pods => Measurement::new("pods", &args.common, || pods::run_benchmark(args)),
    };
    args.part.iter().map(build_measurement).collect()
}

/// Runs the part `outside`: measures every selected candidate in each scenario and forwarding mode.
fn run_benchmark(args: &ConnectArgs) -> Result<Report> {
    let cases_by_mode = [
        ForwardingMode::Local,
        ForwardingMode::Nat,
        ForwardingMode::Dsr,
    ]
    .map(|mode| select_cases(args, mode));
    ensure!(
        cases_by_mode.iter().any(|cases| !cases.is_empty()),
        "no candidate matches --only"
    );
    println!("building the LAN, a node for each balancer …");
    let testbed = Testbed::build(&crate::naru_binary_path()?, PODS_PER_SERVICE)?;
    for &case in cases_by_mode.iter().flatten() {
        testbed.prepare_routes_and_conntrack(case)?;
        testbed.wait_until_serving(case)?;
    }
    let mut report = Report::default();
    if cases_by_mode[0]
        .iter()
        .any(|case| matches!(case.forwarder, ForwarderKind::Naru(..)))
    {
        datagram::measure_uplink_to_pod_time(&testbed, args.rounds, &mut report)?;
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
                    case.forwarding_mode == ForwardingMode::Local
                        && scenario.runs_with_flannel_rules(case.forwarder)
                });
            }
            let Some(first) = cases.first() else { continue };
            let title = format!(
                "{}: {}",
                scenario.title,
                describe_mode(first.forwarding_mode)
            );
            let results = rounds::measure_interleaved(&title, args.rounds, &mut cases, |case| {
                let result = measure_case(args, &testbed, *case, scenario.workload);
                result.with_context(|| case.forwarder.name())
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
            performance_target: Some(scenario.min_request_rate_vs_baseline),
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
fn select_cases(args: &ConnectArgs, mode: ForwardingMode) -> Vec<BenchCase> {
    let mut kinds = vec![ForwarderKind::KernelWithXdpPass];
    if mode != ForwardingMode::Dsr {
        // Only Naru supports DSR.
        kinds.extend([ForwarderKind::Nftables, ForwarderKind::Haproxy]);
    }
    kinds.extend(ForwarderKind::naru_variants(&[mode]));
    kinds.retain(|kind| {
        name_matches_all_filters(&args.common.only, &format!("{} {mode}", kind.name()))
    });
    if !kinds.is_empty() {
        kinds.insert(0, ForwarderKind::KernelForwarding);
    }
    kinds
        .into_iter()
        .map(|kind| BenchCase {
            forwarding_mode: mode,
            forwarder: kind,
        })
        .collect()
}

fn describe_mode(mode: ForwardingMode) -> &'static str {
    match mode {
        ForwardingMode::Local => "pods on the balancer's node",
        ForwardingMode::Nat => "pods on another node, answers through the balancer",
        ForwardingMode::Dsr => "pods on another node, answers straight to the client",
    }
}

impl Scenario {
    /// Returns whether `kind` is measured in the scenario with Flannel's rules.
    fn runs_with_flannel_rules(&self, kind: ForwarderKind) -> bool {
        matches!(
            kind,
            ForwarderKind::KernelForwarding | ForwarderKind::Nftables | ForwarderKind::Naru(..)
        )
    }
}

fn measure_case(
    args: &ConnectArgs,
    testbed: &Testbed,
    case: BenchCase,
    workload: HttpWorkload,
) -> Result<RoundResult> {
    testbed.prepare_routes_and_conntrack(case)?;
    let script = testbed.work_dir().join("wrk.lua");
    let target = testbed.target_address(case)?;
    let meter = CpuMeter::start(testbed.server_pids())?;
    let run = |arguments: &[String]| Ok(testbed.client_namespace().run("wrk", arguments)?);
    let wrk_result = wrk::run_wrk(run, target, workload, args, &script)?;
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
        let index = cases.iter().position(|case| case.forwarder == kind)?;
        median_ratio_to_baseline(
            &values(case_results, field),
            &values(&results[index], field),
        )
    };
    let rate = |result: &RoundResult| result.wrk_result.requests_per_second;
    let mut bars = Vec::new();
    for (case, case_results) in cases
        .iter()
        .zip(results)
        .filter(|(_, case_results)| !case_results.is_empty())
    {
        let median_of = |field| median(&values(case_results, field));
        let name = case.forwarder.name();
        let row = Row::new(title, &name);
        let row = match scenario.workload {
            HttpWorkload::BulkDownload => {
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
        if let Some(ratio) = ratio_to(case_results, ForwarderKind::KernelForwarding, rate) {
            row = row
                .with_cell("× no balancer", ratio.to_string())
                .with_json_value("ratio", ratio.median)
                .with_json_value("ratio_low", ratio.confidence_interval_low)
                .with_json_value("ratio_high", ratio.confidence_interval_high);
            let label = format!("{name}, {}", case.forwarding_mode);
            bars.push(Bar::new(
                label,
                ratio.median,
                ratio.confidence_interval_low,
                ratio.confidence_interval_high,
            ));
            if name.starts_with("naru") {
                let description = format!("{name}, {title}: {ratio} × no balancer");
                let description = format!(
                    "{description}, target at least {}",
                    scenario.min_request_rate_vs_baseline
                );
                report.performance_targets_met.push((
                    description,
                    ratio.median >= scenario.min_request_rate_vs_baseline,
                ));
            }
        }
        row = row.with_number(
            "CPU, µs",
            "cpu_us",
            median_of(|result| result.cpu_us_per_request),
        );
        if let Some(ratio) = ratio_to(case_results, ForwarderKind::KernelForwarding, |result| {
            result.cpu_us_per_request
        }) {
            row = row
                .with_cell("× its CPU", ratio.to_string())
                .with_json_value("cpu_ratio", ratio.median);
        }
        let errors = case_results
            .iter()
            .map(|result| result.wrk_result.errors)
            .sum::<u64>();
        report
            .rows
            .push(row.with_number("errors", "errors", errors as f64));
        for competitor in [ForwarderKind::Nftables, ForwarderKind::Haproxy] {
            let ratio = ratio_to(case_results, competitor, rate).filter(|_| {
                scenario.workload == HttpWorkload::ConnectionPerRequest && name.starts_with("naru")
            });
            if let Some(ratio) = ratio {
                let description =
                    format!("{name}, new connections: {ratio} × {}", competitor.name());
                report
                    .performance_targets_met
                    .push((description, ratio.median > 1.0));
            }
        }
    }
    bars
}
