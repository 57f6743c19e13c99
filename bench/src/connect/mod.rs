//! `connect`: whole connections and requests a second, through real sockets.

mod cpu_time;
mod datagram;
mod testbed;
mod wrk;

use anyhow::{Context, Result, ensure};
use lb_common::Mode;
use naru_lab::BULK_BYTES;

use self::{
    cpu_time::Meter,
    testbed::Site,
    wrk::{Sample, Use},
};
use crate::{
    args::Connect,
    kind::{Kind, is_wanted},
    plot::{Bar, Chart},
    report::{Report, Row},
    rounds::{self, Ratio, median, ratio},
};

/// One way to use connections.
struct Series {
    how: Use,
    /// Whether the nodes have Flannel's rules: from then on they keep them.
    masquerades: bool,
    title: &'static str,
    /// What Naru is to reach of the rate without a balancer.
    bound: f64,
    picture: Option<&'static str>,
}

const SERIES: [Series; 4] = [
    Series {
        how: Use::KeepAlive,
        masquerades: false,
        title: "Requests over keep-alive connections",
        bound: 1.05,
        picture: Some("connect-keep-alive.svg"),
    },
    Series {
        how: Use::Once,
        masquerades: false,
        title: "Requests over one connection each",
        bound: 0.95,
        picture: Some("connect-connection.svg"),
    },
    Series {
        how: Use::Bulk,
        masquerades: false,
        title: "Answers of 4 MiB",
        bound: 1.0,
        picture: None,
    },
    Series {
        how: Use::KeepAlive,
        masquerades: true,
        title: "Requests over keep-alive connections, on nodes with Flannel's rules",
        bound: 1.2,
        picture: None,
    },
];

/// Pods of a service.
const PODS: usize = 2;

/// Who carries packets, and where the pods are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Case {
    way: Mode,
    kind: Kind,
}

/// What one case measured in one round.
struct Turn {
    sample: Sample,
    /// Processor time of a request, µs.
    cost: f64,
}

/// Lets all candidates take turns over each way to the pods.
pub(crate) fn run(args: &Connect) -> Result<Report> {
    let ways = [Mode::Local, Mode::Nat, Mode::Dsr].map(|way| cases(args, way));
    ensure!(
        ways.iter().any(|it| !it.is_empty()),
        "no candidate has such a name"
    );
    println!("building the LAN, a node for each balancer …");
    let site = Site::build(&crate::naru()?, PODS)?;
    for &case in ways.iter().flatten() {
        site.prepare(case)?;
        site.wait(case)?;
    }
    let mut report = Report::default();
    if ways[0].iter().any(|it| matches!(it.kind, Kind::Naru(..))) {
        datagram::measure(&site, args.rounds, &mut report)?;
    }
    for series in SERIES {
        if series.masquerades {
            site.masquerade()?;
        }
        let mut bars = Vec::new();
        for mut cases in ways.iter().filter(|it| !it.is_empty()).cloned() {
            if series.masquerades {
                cases.retain(|it| it.way == Mode::Local && series.compares(it.kind));
            }
            let Some(first) = cases.first() else { continue };
            let title = format!("{}: {}", series.title, words(first.way));
            let turns = rounds::run(&title, args.rounds, &mut cases, |case| {
                let turn = take_turn(args, &site, *case, series.how);
                turn.with_context(|| case.kind.name())
            });
            bars.extend(rows(&mut report, &title, &series, &cases, &turns));
        }
        let chart = Chart {
            title: series.title,
            axis: "a second, against no balancer over the same way",
            bound: Some(series.bound),
            bars: &bars,
            ..Chart::default()
        };
        if let Some(picture) = series.picture {
            report.draw(picture, &chart)?;
        }
    }
    site.teardown()?;
    Ok(report)
}

/// Who takes part over a way: first what the others are compared with. Nobody where no other is
/// wanted.
fn cases(args: &Connect, way: Mode) -> Vec<Case> {
    let mut kinds = vec![Kind::KernelXdp];
    if way != Mode::Dsr {
        // Nobody else answers past the balancer.
        kinds.extend([Kind::Nftables, Kind::Haproxy]);
    }
    kinds.extend(Kind::naru(&[way]));
    kinds.retain(|it| is_wanted(&args.common.only, &format!("{} {way}", it.name())));
    if !kinds.is_empty() {
        kinds.insert(0, Kind::Kernel);
    }
    kinds.into_iter().map(|kind| Case { way, kind }).collect()
}

fn words(way: Mode) -> &'static str {
    match way {
        Mode::Local => "pods on the balancer's node",
        Mode::Nat => "pods on another node, answers through the balancer",
        Mode::Dsr => "pods on another node, answers straight to the client",
    }
}

impl Series {
    /// Whether nodes with these rules have such a balancer.
    fn compares(&self, kind: Kind) -> bool {
        matches!(kind, Kind::Kernel | Kind::Nftables | Kind::Naru(..))
    }
}

fn take_turn(args: &Connect, site: &Site, case: Case, how: Use) -> Result<Turn> {
    site.prepare(case)?;
    let script = site.dir().join("wrk.lua");
    let target = site.target(case)?;
    let meter = Meter::start(site.servers())?;
    let sample = wrk::run(site.client(), target, how, args, &script)?;
    let used = meter.stop()?.as_secs_f64() * 1e6;
    Ok(Turn {
        sample,
        cost: used / sample.requests,
    })
}

/// The rows and bounds of one table, and the same as bars.
fn rows(
    report: &mut Report,
    title: &str,
    series: &Series,
    cases: &[Case],
    turns: &[Vec<Turn>],
) -> Vec<Bar> {
    let values =
        |turns: &[Turn], field: fn(&Turn) -> f64| turns.iter().map(field).collect::<Vec<_>>();
    let to = |own: &[Turn], kind, field| {
        let index = cases.iter().position(|it| it.kind == kind)?;
        ratio(&values(own, field), &values(&turns[index], field))
    };
    let rate = |it: &Turn| it.sample.rate;
    let told = |it: Ratio| format!("{:.2} ({:.2}–{:.2})", it.middle, it.low, it.high);
    let mut bars = Vec::new();
    for (case, own) in cases.iter().zip(turns).filter(|(_, own)| !own.is_empty()) {
        let middle = |field| median(&values(own, field));
        let name = case.kind.name();
        let row = Row::new(title, &name);
        let row = match series.how {
            Use::Bulk => {
                let gigabits = middle(rate) * BULK_BYTES as f64 * 8.0 / 1e9;
                row.column("Gbit/s", "gigabits_per_second", gigabits)
            }
            _ => row.column("requests/s", "requests_per_second", middle(rate).round()),
        };
        let mut row = row
            .column("p50, ms", "p50_ms", middle(|it| it.sample.p50 / 1e3))
            .column("p99, ms", "p99_ms", middle(|it| it.sample.p99 / 1e3));
        if let Some(it) = to(own, Kind::Kernel, rate) {
            row = row
                .cell("× no balancer", told(it))
                .with("ratio", it.middle)
                .with("ratio_low", it.low)
                .with("ratio_high", it.high);
            let label = format!("{name}, {}", case.way);
            bars.push(Bar::new(label, it.middle, it.low, it.high));
            if name.starts_with("naru") {
                let what = format!("{name}, {title}: {} × no balancer", told(it));
                let what = format!("{what}, wanted {}", series.bound);
                report.bounds.push((what, it.middle >= series.bound));
            }
        }
        row = row.column("CPU, µs", "cpu_us", middle(|it| it.cost));
        if let Some(it) = to(own, Kind::Kernel, |it| it.cost) {
            row = row.cell("× its CPU", told(it)).with("cpu_ratio", it.middle);
        }
        let errors = own.iter().map(|it| it.sample.errors).sum::<u64>();
        report
            .rows
            .push(row.column("errors", "errors", errors as f64));
        for rival in [Kind::Nftables, Kind::Haproxy] {
            let ratio = to(own, rival, rate)
                .filter(|_| series.how == Use::Once && name.starts_with("naru"));
            if let Some(it) = ratio {
                let what = format!("{name}, new connections: {} × {}", told(it), rival.name());
                report.bounds.push((what, it.middle > 1.0));
            }
        }
    }
    bars
}
