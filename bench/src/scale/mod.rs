//! The `scale` benchmark: the cost of many services, and the effect of a SYN flood.

mod flood;
mod keep_alive;
mod syn;
mod testbed;

use std::time::Duration;

use anyhow::Result;
use lb_common::{Algorithm, Mode};

use self::flood::FloodParams;
use crate::{
    args::{ScaleArgs, ScalePart as Part},
    kind::{CandidateKind, matches_only_filters},
    packets,
    plot::{Bar, Chart},
    report::Report,
    update,
};

/// The state of the nodes during a SYN flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FloodCondition {
    /// No endpoint has changed for longer than the drain window.
    SteadyState,
    /// An endpoint was added just before the flood, and the drain window stays open throughout.
    DrainWindowOpen,
    /// The nodes use conntrack and drop packets in state `invalid`.
    Conntrack,
}

/// One SYN flood scenario: Naru's forwarding mode and algorithm, and the state of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FloodCase {
    mode: Mode,
    algorithm: Algorithm,
    condition: FloodCondition,
}

/// Runs the selected parts of the `scale` benchmark in sequence.
pub(crate) fn run_benchmark(args: &ScaleArgs) -> Result<Report> {
    let mut report = Report::default();
    if args.part.contains(&Part::Packets) {
        packets::measure_config_sizes(args, &mut report)?;
    }
    if args.part.contains(&Part::Memory) {
        update::measure_agent_at_sizes(&mut report, &args.memory, 20)?;
    }
    if args.part.contains(&Part::Flood) {
        let mut cases = FloodCase::all_combinations();
        cases.retain(|case| matches_only_filters(&args.common.only, &case.name()));
        let plan = FloodParams {
            connections: args.connections.into(),
            baseline_duration: Duration::from_secs(args.quiet),
            flood_duration: Duration::from_secs(args.seconds),
        };
        flood::run_cases(&mut report, &cases, plan)?;
    }
    let bars = report.rows.iter().filter_map(|row| {
        let value = row.json_number("flood_p50_ms")?;
        Some(Bar::new(
            &row.case_name,
            value,
            value,
            row.json_number("flood_p99_ms")?,
        ))
    });
    let chart = Chart {
        title: "Requests over established connections under a flood of SYNs",
        axis_label: "milliseconds: median, with a line to the 99th percentile",
        bars: &bars.collect::<Vec<_>>(),
        logarithmic: true,
        ..Chart::default()
    };
    report.add_chart("scale-flood.svg", &chart)?;
    Ok(report)
}

// === impl FloodCase ===

impl FloodCase {
    fn all_combinations() -> Vec<Self> {
        let conditions = [
            FloodCondition::SteadyState,
            FloodCondition::DrainWindowOpen,
            FloodCondition::Conntrack,
        ];
        let kinds = || CandidateKind::naru_variants(&[Mode::Local, Mode::Nat, Mode::Dsr]);
        let cases_for = |condition| {
            kinds().filter_map(move |kind| match kind {
                CandidateKind::Naru(algorithm, mode) => Some(Self {
                    mode,
                    algorithm,
                    condition,
                }),
                _ => None,
            })
        };
        conditions.into_iter().flat_map(cases_for).collect()
    }

    fn name(self) -> String {
        let name = CandidateKind::Naru(self.algorithm, self.mode).name();
        let condition = match self.condition {
            FloodCondition::SteadyState => "plain",
            FloodCondition::DrainWindowOpen => "drain window open",
            FloodCondition::Conntrack => "conntrack",
        };
        format!("{name}, {condition}")
    }

    /// Returns whether established connections need no flow entries in steady state. NAT must store
    /// its SNAT ports, and a round-robin choice cannot be recomputed from the packet.
    fn is_stateless(self) -> bool {
        self.algorithm == Algorithm::Maglev && self.mode != Mode::Nat
    }
}
