//! What a packet costs. Frames circulate between virtual cables, without a network card: where
//! one has gone through the candidate, a program counts it, writes the headers of the next flow
//! into it and sends it again.

mod candidate;
mod frames;
mod generator;
mod measure;
mod net;
mod netns;
mod node;

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use lb_common::{Family, Hook, Mode};
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use self::{
    candidate::{Candidate, Direction, Setting},
    measure::{FRESH, Measure, label},
};
use crate::{
    args::{Forward, Scale, Size},
    kind::{Kind, is_wanted},
    plot::{Bar, Chart},
    report::{Report, Row},
    rounds::{self, Ratio, median, ratio, spread, tell, warn},
};

/// How many of a node's services packets go to, at most; others are only there.
const ASKED: u32 = 10;
/// Backends on the node at most: more than a node has pods.
const MOST_LOCAL: u32 = 1_000;
const MODES: [Mode; 3] = [Mode::Dsr, Mode::Nat, Mode::Local];
/// What many services may cost, against the first size.
const MANY: f64 = 1.1;

/// How often and how long.
#[derive(Clone, Copy)]
struct Turns {
    rounds: u32,
    packets: u32,
}

/// The nanoseconds a packet that each candidate took, by round; none where it was not measured.
struct Taken {
    measure: Measure,
    times: Vec<Vec<f64>>,
}

/// All candidates over numbers of flows, for one service.
pub(crate) fn forward(args: &Forward) -> Result<Report> {
    let turns = Turns {
        rounds: args.rounds,
        packets: args.packets,
    };
    let only = &args.common.only;
    let mut kinds = vec![
        Kind::Tx,
        Kind::Generator,
        Kind::Kernel,
        Kind::Nftables,
        Kind::Iptables,
    ];
    kinds.extend(Kind::naru(&MODES).chain([Kind::Stranger]));
    // All are compared with the first.
    kinds.retain(|it| *it == Kind::Tx || is_wanted(only, &it.name()));
    let mut report = Report::default();
    // Of several numbers of flows the largest one that most candidates were measured at.
    let mut charts: BTreeMap<String, (String, Vec<Bar>)> = BTreeMap::new();
    apart(|| {
        for family in families(&args.family) {
            let size = Size {
                services: 1,
                backends: net::BACKENDS,
            };
            let all: Vec<(Kind, Size)> = kinds.iter().map(|kind| (*kind, size)).collect();
            let (flows, most) = ascending(&args.flows)?;
            let mut candidates = set_up(&all, family, (most, 0))?;
            for flows in flows {
                for taken in take(&mut candidates, &Measure::all(&args.size), flows, turns) {
                    let bars = rows(&mut report, &taken, &kinds, family, flows);
                    let Some(name) = taken.measure.picture(family) else {
                        continue;
                    };
                    let chart = charts.entry(name).or_default();
                    if bars.len() >= chart.1.len() {
                        let title = taken.measure.title(family);
                        *chart = (format!("{title}, {} flows", short(flows)), bars);
                    }
                }
            }
        }
        Ok(())
    })?;
    for (name, (title, bars)) in &charts {
        let chart = Chart {
            title,
            axis: "nanoseconds a packet, one core",
            bars,
            ..Chart::default()
        };
        report.draw(name, &chart)?;
    }
    Ok(report)
}

/// The rows of one measure at one number of flows, and the same as bars.
fn rows(
    report: &mut Report,
    taken: &Taken,
    kinds: &[Kind],
    family: Family,
    flows: u32,
) -> Vec<Bar> {
    let Taken { measure, times } = taken;
    let of = |kind| {
        let index = kinds.iter().position(|it| *it == kind)?;
        times.get(index)
    };
    let path = matches!(measure, Measure::Path(..));
    let mut bars = Vec::new();
    for (kind, own) in kinds.iter().zip(times).filter(|(_, own)| !own.is_empty()) {
        let to = |kind| ratio(own, of(kind)?).filter(|_| path).map(|it| it.middle);
        let (ns, half) = (median(own), spread(own));
        let mut text = format!("{ns:.0} ± {half:.0}");
        let others = [
            ("xdp_tx", Kind::Tx),
            ("nftables", Kind::Nftables),
            ("kernel", Kind::Kernel),
        ];
        let others = others.map(|(name, kind)| (name, to(kind)));
        if let Some(ratio) = others[0].1 {
            let second = others[1].1.map_or(String::new(), |it| format!(", {it:.2}"));
            text += &format!(" ({ratio:.2}{second})");
        }
        let mut row = Row::new(measure.title(family), kind.name())
            .cell(short(flows), text)
            .with("flows", flows)
            .with("ns", ns)
            .with("spread_ns", half);
        for (other, ratio) in others {
            if let Some(ratio) = ratio {
                row = row.with(&format!("ratio_to_{other}"), ratio);
            }
        }
        report.rows.push(row);
        bars.push(Bar::new(kind.name(), ns, ns - half, ns + half));
    }
    bars
}

/// Naru in each mode and by each algorithm at all sizes, which take turns.
pub(crate) fn sizes(args: &Scale, report: &mut Report) -> Result<()> {
    let turns = Turns {
        rounds: args.rounds,
        packets: 1 << 18,
    };
    let measures = [
        Measure::Path(Direction::Forward, 64),
        Measure::Path(Direction::Reply, 64),
        Measure::Program(Hook::Xdp, Direction::Forward),
        Measure::Fresh,
    ];
    let kinds = Kind::naru(&MODES).filter(|it| is_wanted(&args.common.only, &it.name()));
    let kinds: Vec<Kind> = kinds.collect();
    let mut bars = Vec::new();
    apart(|| {
        for family in families(&args.family) {
            for kind in &kinds {
                let fits = |size: &Size| {
                    !matches!(kind, Kind::Naru(_, Mode::Local)) || reached(*size) <= MOST_LOCAL
                };
                let sizes = args.sizes.iter().copied().filter(fits);
                let all: Vec<_> = sizes.map(|size| (*kind, size)).collect();
                let (flows, most) = ascending(&args.flows)?;
                let fresh = FRESH * args.rounds * flows.len() as u32;
                let mut candidates = set_up(&all, family, (most, fresh))?;
                for flows in flows {
                    for taken in take(&mut candidates, &measures, flows, turns) {
                        bars.extend(size_rows(report, &taken, &all, family, flows));
                    }
                }
            }
        }
        Ok(())
    })?;
    let chart = Chart {
        title: "A packet to one of ten services out of 10,000",
        axis: "against ten services alone, with the interval of 95 %",
        bound: Some(MANY),
        bars: &bars,
        ..Chart::default()
    };
    report.draw("scale-services.svg", &chart)
}

/// The rows of one measure at all sizes, and bars where there are 10,000 services.
fn size_rows(
    report: &mut Report,
    taken: &Taken,
    all: &[(Kind, Size)],
    family: Family,
    flows: u32,
) -> Vec<Bar> {
    let Taken { measure, times } = taken;
    let mut bars = Vec::new();
    for ((kind, size), own) in all.iter().zip(times) {
        let Some(Ratio { middle, low, high }) = ratio(own, &times[0]) else {
            continue;
        };
        let (ns, half) = (median(own), spread(own));
        let label = format!("{}, {} flows", kind.name(), short(flows));
        let title = format!("{}, {} flows", measure.title(family), short(flows));
        let row = Row::new(title, kind.name())
            .cell(
                size.to_string(),
                format!("{ns:.0} ± {half:.0} ({middle:.2})"),
            )
            .with("flows", flows)
            .with("services", size.services)
            .with("backends", size.backends)
            .with("ns", ns)
            .with("spread_ns", half)
            .with("ratio_to_first", middle);
        report.rows.push(row);
        if size.services == 10_000 && *measure == Measure::Path(Direction::Forward, 64) {
            let first = all[0].1;
            let what =
                format!("{label}: {size} costs {middle:.2} × {first}, wanted {MANY} at most");
            report.bounds.push((what, middle <= MANY));
            bars.push(Bar::new(label, middle, low, high));
        }
    }
    bars
}

fn set_up(
    all: &[(Kind, Size)],
    family: Family,
    (most, fresh): (u32, u32),
) -> Result<Vec<Candidate>> {
    let set_up = |&(kind, size): &(Kind, Size)| {
        let name = format!("{}, {size}", kind.name());
        tell(&format!("{}: setting up {name}", label(family)));
        let setting = Setting {
            family,
            size,
            most,
            fresh,
        };
        Candidate::new(kind, setting).with_context(|| name)
    };
    all.iter().map(set_up).collect()
}

/// Begins so many flows with all candidates and lets them take turns. Whoever cannot is reported
/// and left out.
fn take(
    candidates: &mut [Candidate],
    measures: &[Measure],
    flows: u32,
    turns: Turns,
) -> Vec<Taken> {
    let what = format!("{} flows", short(flows));
    let begin = |candidate: &mut Candidate| {
        tell(&format!(
            "{what}: beginning them with {}",
            candidate.kind.name()
        ));
        let begun = candidate.begin(flows);
        if let Err(error) = &begun {
            warn(&format!("{what}: no {}: {error:#}", candidate.kind.name()));
        }
        begun.is_ok()
    };
    let ready: Vec<bool> = candidates.iter_mut().map(begin).collect();
    let take = |&measure: &Measure| {
        let all = candidates.iter_mut().enumerate();
        let able = all.filter(|(index, it)| ready[*index] && measure.meets(it.kind));
        let (places, mut able): (Vec<usize>, Vec<&mut Candidate>) = able.unzip();
        let what = format!("{what}, {}", measure.title(Family::V4));
        let taken = rounds::run(&what, turns.rounds, &mut able, |it| {
            let taken = measure.take(it, flows, turns.packets);
            taken.with_context(|| it.kind.name())
        });
        let mut times = vec![Vec::new(); ready.len()];
        for (place, taken) in places.into_iter().zip(taken) {
            times[place] = taken;
        }
        Taken { measure, times }
    };
    measures.iter().map(take).collect()
}

/// Runs this in a thread of its own, on one core: softirqs run where they are raised, so the
/// whole path does. The namespaces that the thread enters are left with it.
fn apart<T: Send>(run: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    node::sweep()?;
    let run = || {
        stay_on_one_core()?;
        run()
    };
    let ended = std::thread::scope(|scope| scope.spawn(run).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn stay_on_one_core() -> Result<()> {
    let this = Pid::from_raw(0);
    let allowed = sched_getaffinity(this)?;
    // The last one: interrupts go to the first, mostly.
    for cpu in (0..CpuSet::count()).rev() {
        if allowed.is_set(cpu)? {
            let mut only = CpuSet::new();
            only.set(cpu)?;
            return Ok(sched_setaffinity(this, &only)?);
        }
    }
    bail!("no core to run on")
}

/// Numbers of flows, each of which adds to the one before, and the last.
fn ascending(flows: &[u32]) -> Result<(Vec<u32>, u32)> {
    let mut flows = flows.to_vec();
    flows.sort_unstable();
    flows.dedup();
    let most = flows.last().copied().unwrap_or_default();
    ensure!(most > 0, "no number of flows");
    Ok((flows, most))
}

/// The families of these numbers, 4 or 6.
fn families(numbers: &[u8]) -> impl Iterator<Item = Family> + '_ {
    numbers.iter().map(|family| match family {
        6 => Family::V6,
        _ => Family::V4,
    })
}

/// How many services packets go to, the first ones.
fn asked(size: Size) -> u32 {
    size.services.min(ASKED)
}

/// How many backends those have.
fn reached(size: Size) -> u32 {
    asked(size) * size.backends
}

/// A number of flows, as people say it.
fn short(flows: u32) -> String {
    match flows {
        0..1024 => flows.to_string(),
        1024..0x10_0000 => format!("{}k", flows >> 10),
        _ => format!("{}M", flows >> 20),
    }
}
