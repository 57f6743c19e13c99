//! The `scale` benchmark: the cost of many services, and the effect of a SYN flood.

mod flood;
mod keep_alive;
mod syn;
mod testbed;

use std::time::Duration;

use anyhow::Result;
use lb_common::{Algorithm, ForwardingMode};

use self::flood::FloodParams;
use crate::{
    args::{ScaleArgs, ScalePart as Part},
    kind::{ForwarderKind, name_matches_all_filters},
    packets,
    plot::{Bar, Chart},
    report::Report,
    update,
};

/// The state of the nodes during a SYN flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeStateDuringSynFlood {
    /// No endpoint has changed recently, so no existing flow has to be kept on a previous backend.
    SteadyState,
    /// An endpoint was added just before the flood, so the whole flood falls within the drain
    /// window (the period in which existing flows keep their old backend).
    DrainWindowOpen,
    /// The nodes use conntrack and drop packets in state `invalid`.
    Conntrack,
}

/// One SYN flood scenario: Naru's forwarding mode and algorithm, and the state of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SynFloodCase {
    mode: ForwardingMode,
    algorithm: Algorithm,
    node_state: NodeStateDuringSynFlood,
}

/// Runs the selected parts of the `scale` benchmark in sequence.
pub(crate) fn run_benchmark(args: &ScaleArgs) -> Result<Report> {
    let mut report = Report::default();
    if args.part.contains(&Part::Packets) {
        packets::measure_packet_time_by_service_count(args, &mut report)?;
    }
    if args.part.contains(&Part::Memory) {
        update::measure_agent_by_service_count(&mut report, &args.memory, 20)?;
    }
    if args.part.contains(&Part::Flood) {
        let mut cases = SynFloodCase::all_combinations();
        cases.retain(|case| name_matches_all_filters(&args.common.only, &case.name()));
        let plan = FloodParams {
            connections: args.connections.into(),
            pre_flood_duration: Duration::from_secs(args.quiet),
            flood_duration: Duration::from_secs(args.seconds),
        };
        flood::run_syn_flood_cases(&mut report, &cases, plan)?;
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

impl SynFloodCase {
    fn all_combinations() -> Vec<Self> {
        let conditions = [
            NodeStateDuringSynFlood::SteadyState,
            NodeStateDuringSynFlood::DrainWindowOpen,
            NodeStateDuringSynFlood::Conntrack,
        ];
        let kinds = || {
            ForwarderKind::naru_variants(&[
                ForwardingMode::Local,
                ForwardingMode::Nat,
                ForwardingMode::Dsr,
            ])
        };
        let cases_for = |condition| {
            kinds().filter_map(move |kind| match kind {
                ForwarderKind::Naru(algorithm, mode) => Some(Self {
                    mode,
                    algorithm,
                    node_state: condition,
                }),
                _ => None,
            })
        };
        conditions.into_iter().flat_map(cases_for).collect()
    }

    fn name(self) -> String {
        let name = ForwarderKind::Naru(self.algorithm, self.mode).name();
        let condition = match self.node_state {
            NodeStateDuringSynFlood::SteadyState => "plain",
            NodeStateDuringSynFlood::DrainWindowOpen => "drain window open",
            NodeStateDuringSynFlood::Conntrack => "conntrack",
        };
        format!("{name}, {condition}")
    }

    /// Returns whether established connections need no flow entries in steady state. NAT must store
    /// its SNAT ports, and a round-robin choice cannot be recomputed from the packet.
    fn needs_no_flow_entries(self) -> bool {
        self.algorithm == Algorithm::Maglev && self.mode != ForwardingMode::Nat
    }
}
