//! The `forward` benchmark at native XDP: the CPU time for packets of established flows, for first
//! packets, and for the packets of a SYN flood.

use anyhow::{Context, Result};
use lb_common::{Algorithm, Family, ForwardingMode};

use super::{
    candidate::{CoreUse, ForwarderUnderTest, TrafficDirection},
    lineup::{Samples, take_samples, with_candidates},
    net::DEFAULT_BACKEND_COUNT,
};
use crate::{
    args::{FlowTableState, ForwardArgs, ServiceAndBackendCounts},
    card::Card,
    kind::{ForwarderKind, name_matches_all_filters},
    plot::{Bar, Chart},
    report::{Report, Row},
    rounds::{MedianWithInterval, median, median_ratio_to_baseline},
};

/// The candidates in the order of the tables. The first is the baseline.
const CANDIDATES: [ForwarderKind; 10] = [
    ForwarderKind::XdpTx,
    ForwarderKind::DEFAULT_REMOTE,
    ForwarderKind::NftablesMasquerade,
    ForwarderKind::DEFAULT_LOCAL,
    ForwarderKind::Nftables,
    ForwarderKind::Iptables,
    ForwarderKind::KernelForwarding,
    ForwarderKind::NaruNonVip,
    ForwarderKind::Naru(Algorithm::RoundRobin, ForwardingMode::Dsr),
    ForwarderKind::Naru(Algorithm::Maglev, ForwardingMode::Dsr),
];

/// The configuration of every balancer.
pub(super) const ONE_SERVICE: ServiceAndBackendCounts = ServiceAndBackendCounts {
    services: 1,
    backends_per_service: DEFAULT_BACKEND_COUNT,
};

// The targets for Naru's default settings, as multiples of the time of `xdp_tx` or nftables.
const MAX_REQUEST_TO_XDP_TX: f64 = 2.0;
const MAX_REPLY_TO_XDP_TX: f64 = 2.5;
const MAX_FIRST_PACKET_TO_XDP_TX: f64 = 4.0;
const MAX_FIRST_PACKET_TO_NFTABLES: f64 = 0.5;
const MAX_FLOOD_PACKET_TO_XDP_TX: f64 = 2.3;

/// The measurement of one part of the benchmark in one address family.
type MeasurePart = fn(&ForwardArgs, Family, &mut [ForwarderUnderTest], &mut Report) -> Result<()>;

/// The samples of one table of established flows.
pub(super) struct EstablishedTable {
    pub(super) title: String,
    pub(super) samples: Vec<Samples>,
    direction: TrafficDirection,
    frame_size: u16,
    flows: u32,
}

pub(super) fn run_established(args: &ForwardArgs) -> Result<Report> {
    let max_flows = args.flows.iter().copied().max().unwrap_or_default();
    run_part(args, max_flows, measure_established)
}

pub(super) fn run_first_packets(args: &ForwardArgs) -> Result<Report> {
    run_part(args, 0, measure_first_packets)
}

pub(super) fn run_flood_packets(args: &ForwardArgs) -> Result<Report> {
    run_part(args, 0, measure_flood_packets)
}

fn run_part(args: &ForwardArgs, max_flows: u32, measure: MeasurePart) -> Result<Report> {
    let mut selected = CANDIDATES.map(|kind| (kind, ONE_SERVICE)).to_vec();
    selected.retain(|(kind, _)| {
        *kind == ForwarderKind::XdpTx || name_matches_all_filters(&args.common.only, &kind.name())
    });
    let mut report = Report::default();
    for family in list_families(args) {
        with_candidates(
            &selected,
            (Card::NativeXdp, CoreUse::One),
            family,
            max_flows,
            |candidates| measure(args, family, candidates, &mut report),
        )?;
    }
    Ok(report)
}

/// Returns the address families that the arguments select.
pub(super) fn list_families(args: &ForwardArgs) -> impl Iterator<Item = Family> {
    let versions = args.family.iter();
    versions.map(|&version| if version == 6 { Family::V6 } else { Family::V4 })
}

fn measure_established(
    args: &ForwardArgs,
    family: Family,
    candidates: &mut [ForwarderUnderTest],
    report: &mut Report,
) -> Result<()> {
    let conntrack_max = read_conntrack_max()?;
    let tables = sample_established_flows(args, family, &args.flows, candidates)?;
    for table in &tables {
        let target = match table.direction {
            TrafficDirection::Forward => MAX_REQUEST_TO_XDP_TX,
            TrafficDirection::Reply => MAX_REPLY_TO_XDP_TX,
        };
        add_table(report, &table.title, &table.samples, target);
    }
    let charted = tables.iter().rfind(|table| {
        table.direction == TrafficDirection::Forward
            && table.frame_size == 64
            && table.flows < conntrack_max
    });
    match charted {
        Some(table) if family == Family::V4 => {
            add_chart(report, "forward-v4-64.svg", &table.title, &table.samples)
        }
        _ => Ok(()),
    }
}

/// Takes the samples of established flows for each number of flows, direction and frame size.
pub(super) fn sample_established_flows(
    args: &ForwardArgs,
    family: Family,
    flow_counts: &[u32],
    candidates: &mut [ForwarderUnderTest],
) -> Result<Vec<EstablishedTable>> {
    let conntrack_max = read_conntrack_max()?;
    let mut flow_counts = flow_counts.to_vec();
    // Each step only adds flows.
    flow_counts.sort_unstable();
    let mut tables = Vec::new();
    for flows in flow_counts {
        for (direction, subject) in [
            (TrafficDirection::Forward, "To the pods"),
            (TrafficDirection::Reply, "Replies"),
        ] {
            for &frame_size in &args.size {
                let title = format!(
                    "{subject}, {} flows: {}, {frame_size} bytes",
                    format_flow_count(flows),
                    family_name(family)
                );
                let eligible = candidates.iter_mut().filter(|candidate| {
                    (flows < conntrack_max || !candidate.kind.uses_conntrack())
                        && (direction == TrafficDirection::Forward
                            || candidate.kind.forwards_replies())
                });
                let prepare = |candidate: &mut ForwarderUnderTest| match direction {
                    TrafficDirection::Forward => candidate.establish_flows(flows),
                    TrafficDirection::Reply => candidate.reply_to_all_flows(flows),
                };
                let samples =
                    take_samples(&title, args.precision, eligible, prepare, |candidate| {
                        candidate.time_established_flows(direction, frame_size.into(), flows)
                    })?;
                tables.push(EstablishedTable {
                    title,
                    samples,
                    direction,
                    frame_size,
                    flows,
                });
            }
        }
    }
    Ok(tables)
}

fn measure_first_packets(
    args: &ForwardArgs,
    family: Family,
    candidates: &mut [ForwarderUnderTest],
    report: &mut Report,
) -> Result<()> {
    // A table that has been filled stays full.
    let tables = [FlowTableState::Empty, FlowTableState::Full].into_iter();
    for table in tables.filter(|table| args.table.contains(table)) {
        let (title, samples) = sample_first_packets(args, family, table, candidates)?;
        add_table(report, &title, &samples, MAX_FIRST_PACKET_TO_XDP_TX);
        if let Some(ratio) = find_ratio(
            &samples,
            ForwarderKind::DEFAULT_REMOTE,
            ForwarderKind::NftablesMasquerade,
        ) {
            let subject = format!("{title}, × nftables");
            report.check_at_most(&subject, ratio, MAX_FIRST_PACKET_TO_NFTABLES);
        }
    }
    Ok(())
}

/// Takes the samples of first packets with the flow table in the given state. Returns them with
/// their title.
pub(super) fn sample_first_packets(
    args: &ForwardArgs,
    family: Family,
    table: FlowTableState,
    candidates: &mut [ForwarderUnderTest],
) -> Result<(String, Vec<Samples>)> {
    let is_full = table == FlowTableState::Full;
    let state = if is_full {
        "a table full of closed flows"
    } else {
        "an empty table"
    };
    let title = format!("First packets, into {state}: {}", family_name(family));
    let prepare = |candidate: &mut ForwarderUnderTest| match table {
        FlowTableState::Empty => Ok(()),
        FlowTableState::Full => candidate.fill_table_with_closed_flows(),
    };
    let samples = take_samples(&title, args.precision, candidates, prepare, |candidate| {
        candidate.time_first_packets(is_full)
    })?;
    Ok((title, samples))
}

fn measure_flood_packets(
    args: &ForwardArgs,
    family: Family,
    candidates: &mut [ForwarderUnderTest],
    report: &mut Report,
) -> Result<()> {
    let title = format!("Packets of a SYN flood: {}", family_name(family));
    let samples = take_samples(
        &title,
        args.precision,
        &mut *candidates,
        ForwarderUnderTest::start_flood,
        ForwarderUnderTest::time_flood_packets,
    )?;
    add_table(report, &title, &samples, MAX_FLOOD_PACKET_TO_XDP_TX);
    for candidate in candidates {
        let percent = (median(&candidate.forwarded_shares_of_flood) * 1e3).round() / 10.0;
        let row = Row::new(&title, candidate.kind.name());
        report
            .rows
            .push(row.with_number("forwarded, %", "forwarded_percent", percent));
    }
    Ok(())
}

/// Adds a row for each candidate, and checks Naru's default settings against `max_ratio_to_xdp_tx`.
fn add_table(report: &mut Report, title: &str, samples: &[Samples], max_ratio_to_xdp_tx: f64) {
    for Samples { kind, times, .. } in samples {
        let ratio_to = |baseline| find_ratio(samples, *kind, baseline);
        let to_kernel = ratio_to(ForwarderKind::KernelForwarding).filter(|_| kind.has_local_pods());
        // Each candidate is compared with the rules that serve pods in the same place.
        let nftables = match kind.has_local_pods() {
            true => ForwarderKind::Nftables,
            false => ForwarderKind::NftablesMasquerade,
        };
        let row = Row::new(title, kind.name())
            .with_number("ns", "ns", median(times).round())
            .with_json_value("rounds", times.len())
            .with_ratio(
                "× xdp_tx",
                "ratio_to_xdp_tx",
                ratio_to(ForwarderKind::XdpTx),
            )
            .with_ratio("× nftables", "ratio_to_nftables", ratio_to(nftables))
            .with_ratio("× kernel-forwarding", "ratio_to_kernel", to_kernel);
        report.rows.push(row);
    }
    if let Some(ratio) = find_ratio(samples, ForwarderKind::DEFAULT_REMOTE, ForwarderKind::XdpTx) {
        report.check_at_most(&format!("{title}, × xdp_tx"), ratio, max_ratio_to_xdp_tx);
    }
}

fn add_chart(report: &mut Report, file: &str, title: &str, samples: &[Samples]) -> Result<()> {
    let bars = samples.iter().filter_map(|Samples { kind, times, .. }| {
        let ratio = median_ratio_to_baseline(times, &samples.first()?.times)?;
        Some(Bar::of_ratio(kind.name(), ratio))
    });
    let chart = Chart {
        title,
        axis_label: "CPU time per packet relative to xdp_tx, with 95 % confidence interval",
        bars: &bars.collect::<Vec<_>>(),
        ..Chart::default()
    };
    report.add_chart(file, &chart)
}

/// Returns the time of `kind` relative to that of `baseline`, if they differ and both were measured.
pub(super) fn find_ratio(
    samples: &[Samples],
    kind: ForwarderKind,
    baseline: ForwarderKind,
) -> Option<MedianWithInterval> {
    let find = |wanted| samples.iter().find(|samples| samples.kind == wanted);
    median_ratio_to_baseline(&find(kind)?.times, &find(baseline)?.times)
        .filter(|_| kind != baseline)
}

pub(super) fn read_conntrack_max() -> Result<u32> {
    let path = "/proc/sys/net/netfilter/nf_conntrack_max";
    let text = std::fs::read_to_string(path).context(path)?;
    text.trim().parse().context(path)
}

pub(super) const fn family_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "IPv4",
        Family::V6 => "IPv6",
    }
}

/// Formats a flow count with a binary suffix, such as `64k` or `1M`.
pub(super) fn format_flow_count(flows: u32) -> String {
    match flows {
        0..0x10_0000 => format!("{}k", flows >> 10),
        _ => format!("{}M", flows >> 20),
    }
}
