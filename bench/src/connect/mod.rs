//! The `connect` benchmark: the CPU time of HTTP requests and connections, through real sockets.

mod body;
pub(crate) mod client;
mod cpu_time;
mod haproxy;
mod links;
mod pods;
mod scenarios;
pub(crate) mod server;
pub(crate) mod slow_backend;
mod testbed;

use std::thread::sleep;

use anyhow::{Context, Result};
use lb_common::Algorithm;

use self::{
    client::ClientProcess,
    scenarios::{MIN_RATE_RATIO, Scenario},
    testbed::{FIRST_SWEEP_WAIT, Testbed},
};
use crate::{
    args::{ConnectArgs, ConnectPart, HttpWorkload},
    card::Card,
    kind::ForwarderKind,
    plot::{Bar, Chart},
    report::{Measurement, Report, Row},
    rounds::{self, median, median_ratio_to_baseline},
};

/// Returns the parts of the benchmark that the arguments select.
pub(crate) fn list_measurements(args: &ConnectArgs) -> Vec<Measurement<'_>> {
    let build_measurement = |part: &ConnectPart| match part {
        ConnectPart::Tc => Measurement::new("connect-tc", &args.common, || {
            run_benchmark(args, Card::Ordinary)
        }),
        ConnectPart::Outside => Measurement::new("connect", &args.common, || {
            run_benchmark(args, Card::NativeXdp)
        }),
        ConnectPart::Pods => Measurement::new("pods", &args.common, || pods::run_benchmark(args)),
    };
    args.part.iter().map(build_measurement).collect()
}

/// Runs the part `outside` or `tc`: measures every selected candidate in each scenario and workload.
fn run_benchmark(args: &ConnectArgs, card: Card) -> Result<Report> {
    let scenarios = Scenario::list_for(card).into_iter();
    let select = |scenario: Scenario| (scenario, scenario.select_cases(&args.common.only));
    let mut selected = Vec::from_iter(scenarios.map(select));
    selected.retain(|(_, cases)| cases.len() > 1);
    let (mut report, mut bars) = (Report::default(), Vec::new());
    if selected.is_empty() {
        rounds::print_warning("a part is skipped, because no candidate of it matches --only");
        return Ok(report);
    }
    println!("building the LAN, a node for each balancer …");
    let testbed = Testbed::build(&crate::naru_binary_path()?, card)?;
    let mut all_cases = selected.iter().flat_map(|(_, cases)| cases);
    if all_cases.any(|case| matches!(case.forwarder, ForwarderKind::Naru(Algorithm::Maglev, _))) {
        sleep(FIRST_SWEEP_WAIT);
    }
    let mut workloads = args.workload.clone();
    workloads.retain(|workload| card == Card::Ordinary || *workload != HttpWorkload::Upload);
    for (scenario, cases) in selected {
        if scenario.has_flannel_rules {
            testbed.install_flannel_rules()?;
        }
        for &workload in &workloads {
            let title = format!("{}: {}", workload.title(), scenario.title());
            let (mut clients, mut gro_rows) = (Vec::new(), Vec::new());
            for &case in &cases {
                let name = case.forwarder.name();
                let context = || format!("{title}: {name}");
                let mut client = testbed.start_client(case, workload).with_context(context)?;
                let aggregation = testbed.measure_aggregation(case, workload, &mut client);
                gro_rows.extend(aggregation.with_context(context)?.map(|frames| {
                    Row::new(&title, &name).with_number("frames per packet", "gro_frames", frames)
                }));
                clients.push(client);
            }
            let times = rounds::measure_until_precise(
                &title,
                args.precision,
                &mut clients,
                ClientProcess::time_requests,
            );
            let kinds = cases.iter().map(|case| case.forwarder);
            let samples = Vec::from_iter(kinds.zip(times));
            let new_bars = add_table(&mut report, &title, scenario, &samples);
            report.rows.extend(gro_rows);
            if card == Card::NativeXdp && !scenario.has_flannel_rules {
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

/// Adds the rows and target checks of one table, from each candidate's microseconds per request.
/// Returns the rate ratios as chart bars.
fn add_table(
    report: &mut Report,
    title: &str,
    scenario: Scenario,
    samples: &[(ForwarderKind, Vec<f64>)],
) -> Vec<Bar> {
    let (mut bars, default_naru) = (Vec::new(), scenario.default_naru());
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
        let label = format!("{name}, {}", scenario.name());
        bars.extend(to_baseline.map(|ratio| Bar::of_ratio(label, ratio)));
        let (baselines, min_ratio) = scenario.target();
        for &baseline in baselines.iter().filter(|_| *kind == default_naru) {
            let baseline_name = match baseline {
                ForwarderKind::KernelForwarding => "no balancer".to_owned(),
                _ => baseline.name(),
            };
            if let Some(ratio) = rate_ratio_to(baseline) {
                report.check_at_least(&format!("{title}, × {baseline_name}"), ratio, min_ratio);
            }
        }
    }
    bars
}
