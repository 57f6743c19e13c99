//! `update`: how fast changes of endpoints take effect, and what they cost.

mod churn;
mod flip;
mod maglev;
mod probe;
mod scale;
mod testbed;

use anyhow::Result;
use lb_common::{Algorithm, Mode};

use self::testbed::Scene;
use crate::{
    args::{Size, Update, UpdatePart as Part},
    kind::{Kind, is_wanted},
    plot::{Bar, Chart},
    report::{Report, Row},
};

/// From file to packet, ms at p99.
const PROPAGATION: f64 = 20.0;
/// Memory of an agent with 1,000 services, MiB.
const MEMORY: f64 = 30.0;
/// Pods that stay.
const KEPT: usize = 8;
/// How often a table is built.
const BUILDS: usize = 100;

/// Measures one part after the other.
pub(crate) fn run(args: &Update) -> Result<Report> {
    let naru = crate::naru()?;
    let wanted = |part| args.part.is_empty() || args.part.contains(&part);
    let algorithms = || {
        let all = [Algorithm::Maglev, Algorithm::RoundRobin].into_iter();
        all.filter(|it| is_wanted(&args.common.only, &name(*it)))
    };
    let mut report = Report::default();
    let scene = Scene::build(KEPT)?;
    if wanted(Part::Flip) {
        for algorithm in algorithms() {
            let row = flip::run(&scene, &naru, args.flips, algorithm)?;
            add(&mut report, row);
        }
    }
    if wanted(Part::Scale) {
        add_sizes(&mut report, &scene, &args.sizes, args.updates)?;
    }
    if wanted(Part::Maglev) {
        for backends in [100, 1_000, 10_000] {
            add(&mut report, maglev::run(backends, BUILDS));
        }
    }
    if wanted(Part::Churn) {
        for algorithm in algorithms() {
            let row = churn::run(&scene, &naru, algorithm, args.changes)?;
            add(&mut report, row);
        }
    }
    scene.lab.teardown()?;
    judge(&mut report);
    // Cases in which a packet follows a file.
    let bars = report.rows.iter().filter_map(|row| {
        row.get("changes")?;
        let value = row.get("p50_ms")?;
        Some(Bar::new(&row.case, value, value, row.get("p99_ms")?))
    });
    let chart = Chart {
        title: "From a changed EndpointSlice to the first packet that follows",
        axis: "milliseconds: the median, and from there to the 99th percentile",
        bound: Some(PROPAGATION),
        bars: &bars.collect::<Vec<_>>(),
        logarithmic: true,
    };
    report.draw("update.svg", &chart)?;
    Ok(report)
}

/// An agent at each size, with its memory and its maps.
pub(crate) fn sizes(report: &mut Report, sizes: &[Size], changes: u32) -> Result<()> {
    let scene = Scene::build(0)?;
    add_sizes(report, &scene, sizes, changes)?;
    scene.lab.teardown()?;
    judge(report);
    Ok(())
}

fn add_sizes(report: &mut Report, scene: &Scene, sizes: &[Size], changes: u32) -> Result<()> {
    let naru = crate::naru()?;
    for size in sizes {
        add(report, scale::run(scene, &naru, *size, changes)?);
    }
    Ok(())
}

fn add(report: &mut Report, row: Row) {
    println!("{}", row.line());
    report.rows.push(row);
}

/// Pods of these benchmarks are on the node that balances.
fn name(algorithm: Algorithm) -> String {
    Kind::Naru(algorithm, Mode::Local).name()
}

fn judge(report: &mut Report) {
    for row in &report.rows {
        let case = &row.case;
        if let Some(time) = row.get("p99_ms").filter(|_| row.get("flips").is_some()) {
            let what = format!("{case}: p99 {time:.1} ms, wanted {PROPAGATION} at most");
            report.bounds.push((what, time <= PROPAGATION));
        }
        let memory = row
            .get("rss_anon_mib")
            .filter(|_| row.get("services") == Some(1_000.0));
        if let Some(memory) = memory {
            let what = format!("{case}: RssAnon {memory:.1} MiB, wanted {MEMORY} at most");
            report.bounds.push((what, memory <= MEMORY));
        }
        if let Some(broken) = row.get("covered_broken") {
            let what = format!("{case}: {broken} connections to pods that stay were broken");
            report.bounds.push((what, broken == 0.0));
        }
    }
}
