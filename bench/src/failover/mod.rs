//! `failover`: every fault, many times, and what it cost.

mod chart;
mod routed;
mod table;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use lb_common::Algorithm;
use naru_lab::{
    Burners, Cluster, ClusterOptions, Fault, Outcome, OwnerChoice, Plan, PodKind, Topology,
    can_fake_clocks, tutorial_services,
};

use crate::args::Failover;
use crate::kind::is_wanted;
use crate::report::Report;

/// How long the LAN may take to have one owner again between two runs.
const SETTLED: Duration = Duration::from_secs(60);
/// The other client, which is on the far side of a split.
const FAR: &str = "far";
/// Connections that are held open over each fault.
const HELD: usize = 30;

/// One run of one fault.
struct Run {
    fault: &'static str,
    /// What happened, for people.
    what: &'static str,
    nodes: u8,
    outcome: Outcome,
}

/// Lets every fault happen, many times.
pub(crate) fn run(args: &Failover) -> anyhow::Result<Report> {
    let mut runs = Vec::new();
    let mut report = Report::default();
    let only = &args.common.only;
    let chosen = Fault::ALL
        .into_iter()
        .filter(|it| is_wanted(only, it.name()));
    let (clocks, others): (Vec<Fault>, Vec<Fault>) =
        chosen.partition(|it| matches!(it, Fault::ClockAhead | Fault::ClockBack));
    if args.routed {
        return routed::run(args, &others);
    }
    let drawn = args.common.plot.is_some() || args.common.write;
    for &nodes in &args.nodes {
        if !others.is_empty() || args.busy > 0 {
            let cluster = start(args, nodes, false)?;
            for fault in &others {
                repeat(args, &cluster, nodes, *fault, &mut runs)?;
            }
            if args.busy > 0 {
                runs.push(keep_busy(&cluster, nodes, args.busy)?);
            }
            if drawn && nodes == args.nodes[0] {
                report
                    .pictures
                    .push(("failover.svg".to_owned(), draw(&cluster)?));
            }
            cluster.teardown()?;
        }
        if !clocks.is_empty() && !can_fake_clocks() {
            println!("clocks: left out; `apt-get install libfaketime` lets them jump");
        } else if !clocks.is_empty() {
            let cluster = start(args, nodes, true)?;
            for fault in &clocks {
                repeat(args, &cluster, nodes, *fault, &mut runs)?;
            }
            cluster.teardown()?;
        }
    }
    report.rows = table::rows(&runs);
    let calm = runs.iter().filter(|run| run.outcome.calm).count();
    let what = format!(
        "{calm} of {} runs ended with one owner and answers",
        runs.len()
    );
    report.bounds.push((what, calm == runs.len()));
    Ok(report)
}

/// How often a fault happens.
fn times_of(args: &Failover, fault: Fault) -> u32 {
    let of = |wanted: Option<&str>| {
        let found = args
            .runs
            .iter()
            .find(|(named, _)| named.as_deref() == wanted);
        found.map(|(_, number)| *number)
    };
    of(Some(fault.name())).or_else(|| of(None)).unwrap_or(5)
}

/// A LAN whose nodes hand over to each other, by Maglev: so that every node sends a flow
/// to the same pod, and answers come from there straight.
fn start(args: &Failover, nodes: u8, clocks: bool) -> anyhow::Result<Cluster> {
    let began = Instant::now();
    let mut topology = Topology::nuc_of(nodes).with_client(FAR);
    topology.add_pods("nest-server", PodKind::Echo, 3000, usize::from(nodes) + 2);
    let services =
        tutorial_services().map(|it| it.by(Algorithm::Maglev).annotated("naru.dev/mode", "dsr"));
    let options = ClusterOptions::new(crate::naru()?)
        .owner(match args.static_owner {
            true => OwnerChoice::First,
            false => OwnerChoice::Elected,
        })
        .services(services)
        .clocks(clocks);
    println!("{nodes} nodes: building the LAN and starting an agent on each …");
    let cluster = Cluster::start(topology, &options)?;
    let owner = settle(&cluster)?;
    println!(
        "{nodes} nodes: ready after {:.0} s, {owner} owns the address",
        began.elapsed().as_secs_f64()
    );
    Ok(cluster)
}

/// One fault many times, each with its end.
fn repeat(
    args: &Failover,
    cluster: &Cluster,
    nodes: u8,
    fault: Fault,
    runs: &mut Vec<Run>,
) -> anyhow::Result<()> {
    let plan = Plan {
        far: (fault == Fault::Split).then(|| FAR.to_owned()),
        ..Plan::new(cluster).holding(HELD)
    };
    let times = times_of(args, fault);
    for number in 1..=times {
        let owner = settle(cluster)?;
        if fault == Fault::NodeAdded {
            cluster.leave(&owner)?;
            settle(cluster)?;
        }
        let began = Instant::now();
        let first = plan.observe(cluster, |cluster| fault.begin(cluster, &owner))?;
        sleep(fault.lasts().saturating_sub(began.elapsed()));
        let second = plan.observe(cluster, |cluster| fault.end(cluster, &owner))?;
        if fault == Fault::NodeAdded {
            cluster.join(&owner)?;
        }
        for (seen, what) in [first, second].iter().zip(fault.words()) {
            let outcome = seen.outcome();
            println!(
                "  {number:>3}/{times} {nodes} nodes, {what:<24} {}",
                table::line(&outcome)
            );
            runs.push(Run {
                fault: fault.name(),
                what,
                nodes,
                outcome,
            });
        }
    }
    Ok(())
}

/// Every core has something better to do for so long; nothing else happens.
fn keep_busy(cluster: &Cluster, nodes: u8, seconds: u64) -> anyhow::Result<Run> {
    settle(cluster)?;
    println!("  {nodes} nodes: all cores are busy for {seconds} s …");
    let time = Duration::from_secs(seconds);
    let plan = Plan {
        after: (time, time),
        ..Plan::new(cluster)
    };
    let mut burners = None;
    let seen = plan.observe(cluster, |_| {
        burners = Some(Burners::start());
        Ok(())
    })?;
    drop(burners);
    let outcome = seen.outcome();
    println!(
        "  {nodes} nodes: {} changes of the owner, {}",
        outcome.changes,
        table::line(&outcome)
    );
    Ok(Run {
        fault: "busy",
        what: "nothing, but all cores are busy",
        nodes,
        outcome,
    })
}

/// Waits until exactly one node has had the address for a while; gives its name.
fn settle(cluster: &Cluster) -> anyhow::Result<String> {
    let vip = cluster.services()[0].address;
    let began = Instant::now();
    let mut stayed: Vec<String> = Vec::new();
    let mut times = 0;
    while began.elapsed() < SETTLED {
        let owners = cluster.owners(vip)?;
        times = if owners == stayed { times + 1 } else { 0 };
        stayed = owners;
        if let ([owner], true) = (&stayed[..], times >= 5) {
            return Ok(owner.clone());
        }
    }
    bail!(
        "{} s and no single owner of {vip}: {stayed:?}",
        SETTLED.as_secs()
    )
}

/// One failover with ten times as many requests, as a picture.
fn draw(cluster: &Cluster) -> anyhow::Result<String> {
    let owner = settle(cluster)?;
    let plan = Plan {
        period: Duration::from_millis(1),
        before: Duration::from_secs(2),
        ..Plan::new(cluster)
    };
    let seen = plan.observe(cluster, |cluster| cluster.off(&owner))?;
    cluster.on(&owner)?;
    chart::draw(&seen)
}
