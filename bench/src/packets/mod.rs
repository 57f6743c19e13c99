//! Measures the CPU time per packet. Frames circulate over veth pairs, without a NIC. After a frame
//! has passed through the candidate, an XDP program counts it, rewrites its headers for the next
//! flow and sends it again.

mod candidate;
mod frames;
mod generator;
mod measure;
mod net;
mod netns;
mod node;

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use lb_common::{Family, ForwardingMode, Hook};
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use self::{
    candidate::{ForwarderConfig, ForwarderUnderTest, TrafficDirection},
    measure::{NEW_FLOWS_PER_ROUND, PacketTimeMeasurement, family_name},
};
use crate::{
    args::{ForwardArgs, ScaleArgs, ServiceAndBackendCounts},
    kind::{ForwarderKind, name_matches_all_filters},
    plot::{Bar, Chart},
    report::{Report, Row},
    rounds::{
        self, MedianWithInterval, half_interquartile_range, median, median_ratio_to_baseline,
        print_progress, print_warning,
    },
};

/// Maximum number of services that receive traffic. Any further services are configured but idle.
const MAX_ACTIVE_SERVICES: u32 = 10;
/// Maximum number of local backends, which is more than the pods of a real node.
const MAX_LOCAL_BACKENDS: u32 = 1_000;
const MODES: [ForwardingMode; 3] = [
    ForwardingMode::Dsr,
    ForwardingMode::Nat,
    ForwardingMode::Local,
];
/// Naru's target: the maximum ratio of the per-packet time with 10,000 services to the time at the
/// first (baseline) size.
const MAX_SCALE_SLOWDOWN: f64 = 1.1;

/// The number of measurement rounds, and of packets per candidate and round.
#[derive(Clone, Copy)]
struct MeasurementLength {
    rounds: u32,
    packets_per_round: u32,
}

/// The samples of one measurement for all candidates.
struct MeasurementSamples {
    measurement: PacketTimeMeasurement,
    /// Nanoseconds per packet, indexed by candidate and then by round. Empty for a candidate that
    /// was not measured.
    ns_per_packet: Vec<Vec<f64>>,
}

/// Runs the `forward` benchmark: measures all selected candidates with one service at each flow
/// count.
pub(crate) fn run_forward_benchmark(args: &ForwardArgs) -> Result<Report> {
    let run_length = MeasurementLength {
        rounds: args.rounds,
        packets_per_round: args.packets,
    };
    let only = &args.common.only;
    let mut kinds = vec![
        ForwarderKind::XdpTx,
        ForwarderKind::GeneratorOnly,
        ForwarderKind::KernelForwarding,
        ForwarderKind::Nftables,
        ForwarderKind::Iptables,
    ];
    kinds.extend(ForwarderKind::naru_variants(&MODES).chain([ForwarderKind::NaruNonVip]));
    // `XdpTx` is the baseline and is always measured.
    kinds.retain(|kind| {
        *kind == ForwarderKind::XdpTx || name_matches_all_filters(only, &kind.name())
    });
    let mut report = Report::default();
    // Each chart shows the largest flow count among those at which the most candidates were
    // measured.
    let mut charts: BTreeMap<String, (String, Vec<Bar>)> = BTreeMap::new();
    run_on_pinned_thread(|| {
        for family in address_families(&args.family) {
            let size = ServiceAndBackendCounts {
                services: 1,
                backends_per_service: net::DEFAULT_BACKEND_COUNT,
            };
            let configs: Vec<(ForwarderKind, ServiceAndBackendCounts)> =
                kinds.iter().map(|kind| (*kind, size)).collect();
            let (flows, max_flows) = sort_flow_counts(&args.flows)?;
            let mut candidates = set_up_candidates(&configs, family, (max_flows, 0))?;
            for flows in flows {
                for samples in run_measurements(
                    &mut candidates,
                    &PacketTimeMeasurement::all_for_established_flows(&args.size),
                    flows,
                    run_length,
                ) {
                    let bars = add_candidate_rows(&mut report, &samples, &kinds, family, flows);
                    let Some(name) = samples.measurement.chart_file_name(family) else {
                        continue;
                    };
                    let chart = charts.entry(name).or_default();
                    if bars.len() >= chart.1.len() {
                        let title = samples.measurement.table_title(family);
                        *chart = (format!("{title}, {} flows", format_flow_count(flows)), bars);
                    }
                }
            }
        }
        Ok(())
    })?;
    for (name, (title, bars)) in &charts {
        let chart = Chart {
            title,
            axis_label: "nanoseconds per packet on one core",
            bars,
            ..Chart::default()
        };
        report.add_chart(name, &chart)?;
    }
    Ok(report)
}

/// Adds one row per candidate to the report, for one measurement at one flow count. Returns the
/// results as chart bars.
fn add_candidate_rows(
    report: &mut Report,
    samples: &MeasurementSamples,
    kinds: &[ForwarderKind],
    family: Family,
    flows: u32,
) -> Vec<Bar> {
    let MeasurementSamples {
        measurement,
        ns_per_packet,
    } = samples;
    let times_of = |kind| {
        let index = kinds
            .iter()
            .position(|candidate_kind| *candidate_kind == kind)?;
        ns_per_packet.get(index)
    };
    let is_full_path = matches!(measurement, PacketTimeMeasurement::FullPath(..));
    let unit = match measurement {
        PacketTimeMeasurement::Dispatcher => "percent",
        _ => "ns",
    };
    let mut bars = Vec::new();
    for (kind, candidate_times) in kinds
        .iter()
        .zip(ns_per_packet)
        .filter(|(_, candidate_times)| !candidate_times.is_empty())
    {
        let ratio_to = |kind| {
            median_ratio_to_baseline(candidate_times, times_of(kind)?)
                .filter(|_| is_full_path)
                .map(|ratio| ratio.median)
        };
        let (ns, spread_ns) = (
            median(candidate_times),
            half_interquartile_range(candidate_times),
        );
        let mut text = format!("{ns:.0} ± {spread_ns:.0}");
        let baselines = [
            ("xdp_tx", ForwarderKind::XdpTx),
            ("nftables", ForwarderKind::Nftables),
            ("kernel", ForwarderKind::KernelForwarding),
        ];
        let baselines = baselines.map(|(name, kind)| (name, ratio_to(kind)));
        if let Some(ratio) = baselines[0].1 {
            let nftables_ratio = baselines[1]
                .1
                .map_or(String::new(), |ratio| format!(", {ratio:.2}"));
            text += &format!(" ({ratio:.2}{nftables_ratio})");
        }
        let mut row = Row::new(measurement.table_title(family), kind.name())
            .with_cell(format_flow_count(flows), text)
            .with_json_value("flows", flows)
            .with_json_value(unit, ns)
            .with_json_value(&format!("spread_{unit}"), spread_ns);
        for (baseline, ratio) in baselines {
            if let Some(ratio) = ratio {
                row = row.with_json_value(&format!("ratio_to_{baseline}"), ratio);
            }
        }
        report.rows.push(row);
        bars.push(Bar::new(kind.name(), ns, ns - spread_ns, ns + spread_ns));
    }
    bars
}

/// Measures Naru's per-packet time at each configuration size, for every forwarding mode and
/// algorithm. The sizes are interleaved within each round.
pub(crate) fn measure_packet_time_by_service_count(
    args: &ScaleArgs,
    report: &mut Report,
) -> Result<()> {
    let run_length = MeasurementLength {
        rounds: args.rounds,
        packets_per_round: 1 << 18,
    };
    let measurements = [
        PacketTimeMeasurement::FullPath(TrafficDirection::Forward, 64),
        PacketTimeMeasurement::FullPath(TrafficDirection::Reply, 64),
        PacketTimeMeasurement::ProgramOnly(Hook::Xdp, TrafficDirection::Forward),
        PacketTimeMeasurement::NewFlows,
    ];
    let kinds = ForwarderKind::naru_variants(&MODES)
        .filter(|kind| name_matches_all_filters(&args.common.only, &kind.name()));
    let kinds: Vec<ForwarderKind> = kinds.collect();
    let mut bars = Vec::new();
    run_on_pinned_thread(|| {
        for family in address_families(&args.family) {
            for kind in &kinds {
                let fits = |size: &ServiceAndBackendCounts| {
                    !matches!(kind, ForwarderKind::Naru(_, ForwardingMode::Local))
                        || count_backends_with_traffic(*size) <= MAX_LOCAL_BACKENDS
                };
                let sizes = args.sizes.iter().copied().filter(fits);
                let configs: Vec<_> = sizes.map(|size| (*kind, size)).collect();
                let (flows, max_flows) = sort_flow_counts(&args.flows)?;
                let new_flows = NEW_FLOWS_PER_ROUND * args.rounds * flows.len() as u32;
                let mut candidates = set_up_candidates(&configs, family, (max_flows, new_flows))?;
                for flows in flows {
                    for samples in
                        run_measurements(&mut candidates, &measurements, flows, run_length)
                    {
                        bars.extend(add_config_size_rows(
                            report, &samples, &configs, family, flows,
                        ));
                    }
                }
            }
        }
        Ok(())
    })?;
    let chart = Chart {
        title: "A packet to one of ten services out of 10,000",
        axis_label: "time relative to ten services, with 95 % confidence interval",
        performance_target: Some(MAX_SCALE_SLOWDOWN),
        bars: &bars,
        ..Chart::default()
    };
    report.add_chart("scale-services.svg", &chart)
}

/// Adds one row per configuration size to the report. Returns chart bars for the forward path with
/// 10,000 services.
fn add_config_size_rows(
    report: &mut Report,
    samples: &MeasurementSamples,
    configs: &[(ForwarderKind, ServiceAndBackendCounts)],
    family: Family,
    flows: u32,
) -> Vec<Bar> {
    let MeasurementSamples {
        measurement,
        ns_per_packet,
    } = samples;
    let mut bars = Vec::new();
    for ((kind, size), candidate_times) in configs.iter().zip(ns_per_packet) {
        let Some(MedianWithInterval {
            median: middle,
            confidence_interval_low,
            confidence_interval_high,
        }) = median_ratio_to_baseline(candidate_times, &ns_per_packet[0])
        else {
            continue;
        };
        let (ns, spread_ns) = (
            median(candidate_times),
            half_interquartile_range(candidate_times),
        );
        let label = format!("{}, {} flows", kind.name(), format_flow_count(flows));
        let title = format!(
            "{}, {} flows",
            measurement.table_title(family),
            format_flow_count(flows)
        );
        let row = Row::new(title, kind.name())
            .with_cell(
                size.to_string(),
                format!("{ns:.0} ± {spread_ns:.0} ({middle:.2})"),
            )
            .with_json_value("flows", flows)
            .with_json_value("services", size.services)
            .with_json_value("backends", size.backends_per_service)
            .with_json_value("ns", ns)
            .with_json_value("spread_ns", spread_ns)
            .with_json_value("ratio_to_first", middle);
        report.rows.push(row);
        if size.services == 10_000
            && *measurement == PacketTimeMeasurement::FullPath(TrafficDirection::Forward, 64)
        {
            let first = configs[0].1;
            let description = format!(
                "{label}: {size} costs {middle:.2} × {first}, target at most {MAX_SCALE_SLOWDOWN}"
            );
            report
                .performance_targets_met
                .push((description, middle <= MAX_SCALE_SLOWDOWN));
            bars.push(Bar::new(
                label,
                middle,
                confidence_interval_low,
                confidence_interval_high,
            ));
        }
    }
    bars
}

fn set_up_candidates(
    configs: &[(ForwarderKind, ServiceAndBackendCounts)],
    family: Family,
    (max_flows, new_flows): (u32, u32),
) -> Result<Vec<ForwarderUnderTest>> {
    let set_up = |&(kind, size): &(ForwarderKind, ServiceAndBackendCounts)| {
        let name = format!("{}, {size}", kind.name());
        print_progress(&format!("{}: setting up {name}", family_name(family)));
        let capacity = ForwarderConfig {
            family,
            size,
            max_established_flows: max_flows,
            single_packet_flow_count: new_flows,
        };
        ForwarderUnderTest::new(kind, capacity).with_context(|| name)
    };
    configs.iter().map(set_up).collect()
}

/// Establishes `flows` flows on each candidate, then takes every measurement in interleaved rounds.
/// A candidate that fails is reported and skipped.
fn run_measurements(
    candidates: &mut [ForwarderUnderTest],
    measurements: &[PacketTimeMeasurement],
    flows: u32,
    run_length: MeasurementLength,
) -> Vec<MeasurementSamples> {
    let description = format!("{} flows", format_flow_count(flows));
    let establish = |candidate: &mut ForwarderUnderTest| {
        print_progress(&format!(
            "{description}: establishing flows on {}",
            candidate.kind.name()
        ));
        let result = candidate.establish_flows(flows);
        if let Err(error) = &result {
            print_warning(&format!(
                "{description}: skipping {}: {error:#}",
                candidate.kind.name()
            ));
        }
        result.is_ok()
    };
    let ready: Vec<bool> = candidates.iter_mut().map(establish).collect();
    let run_measurement = |&measurement: &PacketTimeMeasurement| {
        let indexed = candidates.iter_mut().enumerate();
        let eligible = indexed
            .filter(|(index, candidate)| ready[*index] && measurement.applies_to(candidate.kind));
        let (indices, mut eligible): (Vec<usize>, Vec<&mut ForwarderUnderTest>) = eligible.unzip();
        let description = format!("{description}, {}", measurement.table_title(Family::V4));
        let samples = rounds::measure_interleaved(
            &description,
            run_length.rounds,
            &mut eligible,
            |candidate| {
                let sample =
                    measurement.take_sample(candidate, flows, run_length.packets_per_round);
                sample.with_context(|| candidate.kind.name())
            },
        );
        let mut times = vec![Vec::new(); ready.len()];
        for (index, samples) in indices.into_iter().zip(samples) {
            times[index] = samples;
        }
        MeasurementSamples {
            measurement,
            ns_per_packet: times,
        }
    };
    measurements.iter().map(run_measurement).collect()
}

/// Runs `run` in a new thread pinned to one core. Softirqs run on the core that raises them, so the
/// whole packet path stays on that core. The separate thread also keeps namespace changes away from
/// the caller.
fn run_on_pinned_thread<T: Send>(run: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    node::remove_stale_pin_dirs()?;
    let run = || {
        pin_to_one_core()?;
        run()
    };
    let joined = std::thread::scope(|scope| scope.spawn(run).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn pin_to_one_core() -> Result<()> {
    let this_thread = Pid::from_raw(0);
    let allowed = sched_getaffinity(this_thread)?;
    // Use the last allowed core, because most interrupts go to the first.
    for cpu in (0..CpuSet::count()).rev() {
        if allowed.is_set(cpu)? {
            let mut single_cpu = CpuSet::new();
            single_cpu.set(cpu)?;
            return Ok(sched_setaffinity(this_thread, &single_cpu)?);
        }
    }
    bail!("no core to run on")
}

/// Returns the distinct flow counts in ascending order, so that each step only adds flows, and the
/// largest count.
fn sort_flow_counts(flows: &[u32]) -> Result<(Vec<u32>, u32)> {
    let mut flows = flows.to_vec();
    flows.sort_unstable();
    flows.dedup();
    let max_flows = flows.last().copied().unwrap_or_default();
    ensure!(max_flows > 0, "no flow count was given");
    Ok((flows, max_flows))
}

/// Converts IP version numbers (4 or 6) to address families.
fn address_families(ip_versions: &[u8]) -> impl Iterator<Item = Family> + '_ {
    ip_versions.iter().map(|family| match family {
        6 => Family::V6,
        _ => Family::V4,
    })
}

/// Returns the number of services that receive traffic. These are the first services of the
/// configuration.
fn count_services_with_traffic(size: ServiceAndBackendCounts) -> u32 {
    size.services.min(MAX_ACTIVE_SERVICES)
}

/// Returns the total number of backends of the services that receive traffic.
fn count_backends_with_traffic(size: ServiceAndBackendCounts) -> u32 {
    count_services_with_traffic(size) * size.backends_per_service
}

/// Formats a flow count with a binary suffix, such as `128k` or `1M`.
fn format_flow_count(flows: u32) -> String {
    match flows {
        0..1024 => flows.to_string(),
        1024..0x10_0000 => format!("{}k", flows >> 10),
        _ => format!("{}M", flows >> 20),
    }
}
