//! The `connect` benchmark: the CPU time of HTTP requests and connections, through real sockets.

pub(crate) mod client;
mod cpu_time;
mod pods;
mod testbed;

use std::thread::sleep;

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};

use self::{
    client::ClientProcess,
    testbed::{BenchCase, FIRST_SWEEP_WAIT, Testbed},
};
use crate::{
    args::{ConnectArgs, ConnectPart, HttpWorkload},
    kind::{ForwarderKind, name_matches_all_filters},
    plot::{Bar, Chart},
    report::{Measurement, Report, Row},
    rounds::{self, median, median_ratio_to_baseline},
};

/// A placement of the pods, and the candidates that are compared in it.
struct Scenario {
    /// The word by which `--only` selects the scenario.
    name: &'static str,
    title: &'static str,
    has_local_pods: bool,
    /// Whether the nodes have Flannel's masquerade rules. Once installed, the rules stay for all
    /// later scenarios.
    has_flannel_rules: bool,
    /// The candidates: first the baseline, and then Naru with its default settings.
    candidates: &'static [ForwarderKind],
}

const SCENARIOS: [Scenario; 3] = [
    Scenario {
        name: "local-pods",
        title: "pods on the balancer's node",
        has_local_pods: true,
        has_flannel_rules: false,
        candidates: &[
            ForwarderKind::KernelForwarding,
            ForwarderKind::DEFAULT_LOCAL,
            ForwarderKind::Nftables,
            ForwarderKind::Haproxy,
            ForwarderKind::KernelWithXdpPass,
            ForwarderKind::NaruWithoutBypass,
        ],
    },
    Scenario {
        name: "remote-pods",
        title: "pods on another node",
        has_local_pods: false,
        has_flannel_rules: false,
        candidates: &[
            ForwarderKind::KernelForwarding,
            ForwarderKind::DEFAULT_REMOTE,
            ForwarderKind::Nftables,
            ForwarderKind::Haproxy,
            ForwarderKind::Naru(Algorithm::Maglev, ForwardingMode::Dsr),
        ],
    },
    Scenario {
        name: "flannel",
        title: "pods on the balancer's node, with Flannel's rules",
        has_local_pods: true,
        has_flannel_rules: true,
        candidates: &[
            ForwarderKind::KernelForwarding,
            ForwarderKind::DEFAULT_LOCAL,
            ForwarderKind::Nftables,
            ForwarderKind::NaruWithoutBypass,
        ],
    },
];

/// The target for Naru's default settings: its requests per CPU second, relative to no load
/// balancer and to nftables.
const MIN_RATE_RATIO: f64 = 1.0;

/// Returns the parts of the benchmark that the arguments select.
pub(crate) fn list_measurements(args: &ConnectArgs) -> Vec<Measurement<'_>> {
    let build_measurement = |part: &ConnectPart| match part {
        ConnectPart::Outside => Measurement::new("connect", &args.common, || run_benchmark(args)),
        ConnectPart::Pods => Measurement::new("pods", &args.common, || pods::run_benchmark(args)),
    };
    args.part.iter().map(build_measurement).collect()
}

/// Runs the part `outside`: measures every selected candidate in each scenario and workload.
fn run_benchmark(args: &ConnectArgs) -> Result<Report> {
    let mut selected = Vec::from_iter(
        SCENARIOS
            .iter()
            .map(|scenario| (scenario, scenario.select_cases(args))),
    );
    selected.retain(|(_, cases)| cases.len() > 1);
    ensure!(!selected.is_empty(), "no candidate matches --only");
    println!("building the LAN, a node for each balancer …");
    let testbed = Testbed::build(&crate::naru_binary_path()?)?;
    let mut all_cases = selected.iter().flat_map(|(_, cases)| cases);
    if all_cases.any(|case| matches!(case.forwarder, ForwarderKind::Naru(Algorithm::Maglev, _))) {
        sleep(FIRST_SWEEP_WAIT);
    }
    let (mut report, mut bars) = (Report::default(), Vec::new());
    for (scenario, cases) in selected {
        if scenario.has_flannel_rules {
            testbed.install_flannel_rules()?;
        }
        for &workload in &args.workload {
            let title = format!("{}: {}", workload.title(), scenario.title);
            let start = |case: &BenchCase| {
                let client = testbed.start_client(*case, workload);
                client.with_context(|| format!("{title}: {}", case.forwarder.name()))
            };
            let mut clients = cases.iter().map(start).collect::<Result<Vec<_>>>()?;
            let times = rounds::measure_until_precise(
                &title,
                args.precision,
                &mut clients,
                ClientProcess::time_requests,
            );
            let kinds = cases.iter().map(|case| case.forwarder);
            let samples = Vec::from_iter(kinds.zip(times));
            let new_bars = add_table(&mut report, &title, scenario, &samples);
            if !scenario.has_flannel_rules {
                bars.extend(new_bars.into_iter().map(|bar| (workload, bar)));
            }
        }
    }
    testbed.teardown()?;
    for (workload, file) in [
        (HttpWorkload::KeepAlive, "connect-keep-alive.svg"),
        (HttpWorkload::Connection, "connect-connection.svg"),
    ] {
        let own_bars = bars.iter().filter(|(measured, _)| *measured == workload);
        let chart = Chart {
            title: workload.title(),
            axis_label: "requests per CPU second relative to no load balancer",
            performance_target: Some(MIN_RATE_RATIO),
            bars: &Vec::from_iter(own_bars.map(|(_, bar)| bar.clone())),
            ..Chart::default()
        };
        report.add_chart(file, &chart)?;
    }
    Ok(report)
}

impl Scenario {
    /// Returns the baseline, followed by the cases that `--only` selects.
    fn select_cases(&self, args: &ConnectArgs) -> Vec<BenchCase> {
        let selected = self.candidates.iter().filter(|kind| {
            let name = format!("{} {}", kind.name(), self.name);
            **kind == ForwarderKind::KernelForwarding
                || name_matches_all_filters(&args.common.only, &name)
        });
        let cases = selected.map(|&forwarder| BenchCase {
            has_local_pods: self.has_local_pods,
            forwarder,
        });
        cases.collect()
    }
}

/// Adds the rows and target checks of one table, from each candidate's microseconds per request.
/// Returns the rate ratios as chart bars.
fn add_table(
    report: &mut Report,
    title: &str,
    scenario: &Scenario,
    samples: &[(ForwarderKind, Vec<f64>)],
) -> Vec<Bar> {
    let (mut bars, default_naru) = (Vec::new(), scenario.candidates[1]);
    for (kind, times) in samples.iter().filter(|(_, times)| !times.is_empty()) {
        // The ratio of the rates is the inverse of the ratio of the times.
        let rate_ratio_to = |baseline| {
            let (_, baseline_times) = samples.iter().find(|(other, _)| *other == baseline)?;
            median_ratio_to_baseline(baseline_times, times).filter(|_| *kind != baseline)
        };
        let name = kind.name();
        let to_baseline = rate_ratio_to(ForwarderKind::KernelForwarding);
        let to_nftables = rate_ratio_to(ForwarderKind::Nftables);
        let row = Row::new(title, &name)
            .with_number("CPU, µs", "cpu_us", median(times))
            .with_json_value("rounds", times.len())
            .with_ratio("× no balancer", "ratio", to_baseline)
            .with_ratio("× nftables", "ratio_to_nftables", to_nftables)
            .with_ratio(
                "× Naru's default",
                "ratio_to_default",
                rate_ratio_to(default_naru),
            );
        report.rows.push(row);
        let label = format!("{name}, {}", scenario.name);
        bars.extend(to_baseline.map(|ratio| Bar::of_ratio(label, ratio)));
        for (baseline, ratio) in [("no balancer", to_baseline), ("nftables", to_nftables)] {
            if let Some(ratio) = ratio.filter(|_| *kind == default_naru) {
                report.check_at_least(&format!("{title}, × {baseline}"), ratio, MIN_RATE_RATIO);
            }
        }
    }
    bars
}
