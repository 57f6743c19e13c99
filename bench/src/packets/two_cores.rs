//! The part `cores` of the `forward` benchmark: how much faster two cores serve one Service than one core.

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};

use super::{
    candidate::{CoreUse, ForwarderUnderTest},
    forward::{ONE_SERVICE, family_name, format_flow_count, list_families},
    lineup::with_candidates,
};
use crate::{
    args::{ForwardArgs, PrecisionArgs},
    card::Card,
    cores::Cores,
    kind::{ForwarderKind, name_matches_all_filters},
    report::{Report, Row},
    rounds::{measure_until_precise, median, median_ratio_to_baseline, median_with_interval},
};

/// The candidates in the order of the tables. The first is the baseline.
const CANDIDATES: [ForwarderKind; 3] = [
    ForwarderKind::XdpTx,
    ForwarderKind::DEFAULT_REMOTE,
    ForwarderKind::Naru(Algorithm::Maglev, ForwardingMode::Dsr),
];

/// The target for Naru's gain from the second core, as a multiple of the gain of `xdp_tx`.
const MIN_SPEED_UP_TO_XDP_TX: f64 = 0.9;

/// The nanoseconds that a core takes per packet, in round order.
struct Times {
    kind: ForwarderKind,
    alone: Vec<f64>,
    beside_other_core: Vec<f64>,
}

pub(super) fn run_benchmark(args: &ForwardArgs) -> Result<Report> {
    let cores = Cores::select()?;
    ensure!(cores.measured != cores.other, "this part needs two cores");
    let mut selected = CANDIDATES.map(|kind| (kind, ONE_SERVICE)).to_vec();
    selected.retain(|(kind, _)| {
        *kind == ForwarderKind::XdpTx || name_matches_all_filters(&args.common.only, &kind.name())
    });
    let mut flow_counts = args.flows.clone();
    // Each step only adds flows.
    flow_counts.sort_unstable();
    let max_flows = flow_counts.last().copied().unwrap_or_default();
    let mut report = Report::default();
    for family in list_families(args) {
        let setup = (Card::NativeXdp, CoreUse::Two);
        with_candidates(&selected, setup, family, max_flows, |candidates| {
            let title = format!("First packets on two cores: {}", family_name(family));
            let sample = ForwarderUnderTest::time_first_packets_on;
            let times = take_turns(&title, args.precision, cores, candidates, sample);
            add_table(&mut report, &title, &times)?;
            for &flows in &flow_counts {
                for candidate in &mut *candidates {
                    candidate.establish_flows(flows)?;
                }
                let (count, family) = (format_flow_count(flows), family_name(family));
                let title = format!("To the pods on two cores, {count} flows: {family}");
                let times = take_turns(
                    &title,
                    args.precision,
                    cores,
                    candidates,
                    |candidate, cores| candidate.time_established_flows_on(cores, flows),
                );
                add_table(&mut report, &title, &times)?;
            }
            Ok(())
        })?;
    }
    Ok(report)
}

/// Takes a sample of each candidate on one core and on both in every round.
fn take_turns(
    title: &str,
    precision: PrecisionArgs,
    cores: Cores,
    candidates: &mut [ForwarderUnderTest],
    take_sample: impl Fn(&mut ForwarderUnderTest, &[usize]) -> Result<f64>,
) -> Vec<Times> {
    let both = [cores.measured, cores.other];
    let turns = (0..candidates.len()).flat_map(|index| [(index, &both[..1]), (index, &both[..])]);
    let samples = measure_until_precise(title, precision, &mut Vec::from_iter(turns), |turn| {
        let (index, cores) = *turn;
        let candidate = &mut candidates[index];
        take_sample(candidate, cores).with_context(|| candidate.kind.name())
    });
    let times = candidates.iter().zip(samples.as_chunks().0);
    let times = times.map(|(candidate, [alone, beside_other_core])| Times {
        kind: candidate.kind,
        alone: alone.clone(),
        beside_other_core: beside_other_core.clone(),
    });
    times.collect()
}

/// Adds a row for each candidate, and checks Naru against the target.
fn add_table(report: &mut Report, title: &str, all_times: &[Times]) -> Result<()> {
    let baseline = all_times.first().context("no baseline")?.list_speed_ups();
    for times in all_times {
        let (name, speed_ups) = (times.kind.name(), times.list_speed_ups());
        let to_xdp_tx = median_ratio_to_baseline(&speed_ups, &baseline)
            .filter(|_| times.kind != ForwarderKind::XdpTx);
        let row = Row::new(title, &name)
            .with_number("one core, ns", "ns", median(&times.alone).round())
            .with_number(
                "each of two, ns",
                "ns_on_two_cores",
                median(&times.beside_other_core).round(),
            )
            .with_ratio("speed-up", "speed_up", median_with_interval(speed_ups))
            .with_ratio("× that of xdp_tx", "speed_up_to_xdp_tx", to_xdp_tx);
        report.rows.push(row);
        if let Some(ratio) = to_xdp_tx {
            let subject = format!("{title}, {name}, speed-up × that of xdp_tx");
            report.check_at_least(&subject, ratio, MIN_SPEED_UP_TO_XDP_TX);
        }
    }
    Ok(())
}

impl Times {
    /// Returns the packet rate of both cores together as a multiple of that of one, for each round.
    fn list_speed_ups(&self) -> Vec<f64> {
        let rounds = self.alone.iter().zip(&self.beside_other_core);
        rounds.map(|(alone, beside)| 2.0 * alone / beside).collect()
    }
}
