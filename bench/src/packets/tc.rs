//! The part `tc` of the `forward` benchmark: the CPU time per packet on a card without native XDP.

use anyhow::Result;
use lb_common::Family;

use super::{
    candidate::{CoreUse, ForwarderUnderTest},
    forward::{
        ONE_SERVICE, find_ratio, list_families, read_conntrack_max, sample_established_flows,
        sample_first_packets,
    },
    lineup::{Samples, with_candidates},
};
use crate::{
    args::{FlowTableState, ForwardArgs},
    card::Card,
    kind::{ForwarderKind, name_matches_all_filters},
    report::{Report, Row},
    rounds::median,
};

/// A kind of traffic, and the candidates that are compared with it.
struct Scenario {
    /// The word by which `--only` selects the scenario.
    name: &'static str,
    title: &'static str,
    nftables: ForwarderKind,
    naru: ForwarderKind,
    /// The baseline, which forwards the packets and does nothing else.
    lower_bound: ForwarderKind,
    target: Option<Target>,
}

/// Naru's target for the packets of established flows, relative to nftables.
#[derive(Clone, Copy)]
enum Target {
    MaxTime(f64),
    MinRate(f64),
}

const SCENARIOS: [Scenario; 3] = [
    Scenario {
        name: "remote-pods",
        title: "pods on another node",
        nftables: ForwarderKind::NftablesMasquerade,
        naru: ForwarderKind::DEFAULT_REMOTE,
        lower_bound: ForwarderKind::TcRedirect,
        target: Some(Target::MaxTime(0.5)),
    },
    Scenario {
        name: "local-pods",
        title: "pods on the balancer's node",
        nftables: ForwarderKind::Nftables,
        naru: ForwarderKind::DEFAULT_LOCAL,
        lower_bound: ForwarderKind::KernelForwarding,
        target: None,
    },
    Scenario {
        name: "other-traffic",
        title: "pods of no Service",
        nftables: ForwarderKind::NftablesNonVip,
        naru: ForwarderKind::NaruNonVip,
        lower_bound: ForwarderKind::KernelForwarding,
        target: Some(Target::MinRate(0.98)),
    },
];

/// Measures the selected scenarios. Each has its own namespaces, because all namespaces share
/// conntrack's hash table, and the flows of one scenario would slow down nftables in the next.
pub(super) fn run_benchmark(args: &ForwardArgs) -> Result<Report> {
    let conntrack_max = read_conntrack_max()?;
    let mut flow_counts = args.flows.clone();
    flow_counts.retain(|flows| *flows < conntrack_max);
    let max_flows = flow_counts.iter().copied().max().unwrap_or_default();
    let mut report = Report::default();
    for scenario in &SCENARIOS {
        let is_selected = |kind: &ForwarderKind| {
            let name = format!("{} {}", kind.name(), scenario.name);
            name_matches_all_filters(&args.common.only, &name)
        };
        let mut kinds = vec![scenario.lower_bound, scenario.naru, scenario.nftables];
        if !kinds.iter().any(is_selected) {
            continue;
        }
        kinds.retain(|kind| *kind == scenario.lower_bound || is_selected(kind));
        let kinds = Vec::from_iter(kinds.into_iter().map(|kind| (kind, ONE_SERVICE)));
        for family in list_families(args) {
            with_candidates(
                &kinds,
                (Card::Ordinary, CoreUse::One),
                family,
                max_flows,
                |candidates| scenario.measure(args, family, &flow_counts, candidates, &mut report),
            )?;
        }
    }
    Ok(report)
}

impl Scenario {
    /// Measures first packets while the flow tables are empty, and then established flows.
    fn measure(
        &self,
        args: &ForwardArgs,
        family: Family,
        flow_counts: &[u32],
        candidates: &mut [ForwarderUnderTest],
        report: &mut Report,
    ) -> Result<()> {
        if self.naru != ForwarderKind::NaruNonVip && args.table.contains(&FlowTableState::Empty) {
            let (title, samples) =
                sample_first_packets(args, family, FlowTableState::Empty, candidates)?;
            self.add_table(report, &title, &samples, None);
        }
        for table in sample_established_flows(args, family, flow_counts, candidates)? {
            self.add_table(report, &table.title, &table.samples, self.target);
        }
        Ok(())
    }

    /// Adds a row for each candidate, and checks Naru against `target`.
    fn add_table(
        &self,
        report: &mut Report,
        subject: &str,
        samples: &[Samples],
        target: Option<Target>,
    ) {
        let title = format!("{subject}, at TC, {}", self.title);
        for Samples { kind, times, .. } in samples {
            let to_nftables = find_ratio(samples, *kind, self.nftables);
            let to_lower_bound = find_ratio(samples, *kind, self.lower_bound);
            let lower_bound_column = format!("× {}", self.lower_bound.name());
            let row = Row::new(&title, kind.name())
                .with_number("ns", "ns", median(times).round())
                .with_json_value("rounds", times.len())
                .with_ratio("× nftables", "ratio_to_nftables", to_nftables)
                .with_ratio(&lower_bound_column, "ratio_to_lower_bound", to_lower_bound);
            report.rows.push(row);
        }
        let time_ratio = find_ratio(samples, self.naru, self.nftables);
        // The ratio of the rates is the inverse of the ratio of the times.
        let rate_ratio = find_ratio(samples, self.nftables, self.naru);
        match (target, time_ratio.zip(rate_ratio)) {
            (Some(Target::MaxTime(limit)), Some((ratio, _))) => {
                report.check_at_most(&format!("{title}, time × nftables"), ratio, limit);
            }
            (Some(Target::MinRate(limit)), Some((_, ratio))) => {
                report.check_at_least(&format!("{title}, rate × nftables"), ratio, limit);
            }
            _ => {}
        }
    }
}
