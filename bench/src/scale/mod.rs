//! `scale`: what many services cost, and what a flood of SYNs does.

mod flood;
mod keep_alive;
mod syn;
mod testbed;

use std::time::Duration;

use anyhow::Result;
use lb_common::{Algorithm, Mode};

use self::flood::Plan;
use crate::{
    args::{Scale, ScalePart as Part},
    kind::{Kind, is_wanted},
    packets,
    plot::{Bar, Chart},
    report::Report,
    update,
};

/// What else is so during a flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// Nothing has changed for longer than a drain window.
    Plain,
    /// An endpoint has come just before, and the drain window stays open.
    Drain,
    /// The nodes track connections, and drop what belongs to none.
    Conntrack,
}

/// What a flood meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Case {
    way: Mode,
    algorithm: Algorithm,
    condition: Condition,
}

/// Measures one part after the other.
pub(crate) fn run(args: &Scale) -> Result<Report> {
    let mut report = Report::default();
    if args.part.contains(&Part::Packets) {
        packets::sizes(args, &mut report)?;
    }
    if args.part.contains(&Part::Memory) {
        update::sizes(&mut report, &args.memory, 20)?;
    }
    if args.part.contains(&Part::Flood) {
        let mut cases = Case::all();
        cases.retain(|case| is_wanted(&args.common.only, &case.name()));
        let plan = Plan {
            connections: args.connections.into(),
            quiet: Duration::from_secs(args.quiet),
            flood: Duration::from_secs(args.seconds),
        };
        flood::run(&mut report, &cases, plan)?;
    }
    let bars = report.rows.iter().filter_map(|row| {
        let value = row.get("flood_p50_ms")?;
        Some(Bar::new(&row.case, value, value, row.get("flood_p99_ms")?))
    });
    let chart = Chart {
        title: "Requests over established connections under a flood of SYNs",
        axis: "milliseconds: the median, and from there to the 99th percentile",
        bars: &bars.collect::<Vec<_>>(),
        logarithmic: true,
        ..Chart::default()
    };
    report.draw("scale-flood.svg", &chart)?;
    Ok(report)
}

// === impl Case ===

impl Case {
    fn all() -> Vec<Self> {
        let conditions = [Condition::Plain, Condition::Drain, Condition::Conntrack];
        let kinds = || Kind::naru(&[Mode::Local, Mode::Nat, Mode::Dsr]);
        let of = |condition| {
            kinds().filter_map(move |kind| match kind {
                Kind::Naru(algorithm, way) => Some(Self {
                    way,
                    algorithm,
                    condition,
                }),
                _ => None,
            })
        };
        conditions.into_iter().flat_map(of).collect()
    }

    fn name(self) -> String {
        let name = Kind::Naru(self.algorithm, self.way).name();
        let condition = match self.condition {
            Condition::Plain => "plain",
            Condition::Drain => "drain window open",
            Condition::Conntrack => "conntrack",
        };
        format!("{name}, {condition}")
    }

    /// Whether established connections need no records as long as nothing changes: `nat` has
    /// ports to remember, and turns are nothing to compute a backend from.
    fn goes_without_records(self) -> bool {
        self.algorithm == Algorithm::Maglev && self.way != Mode::Nat
    }
}
