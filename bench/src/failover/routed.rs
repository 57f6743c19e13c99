//! The same faults where a router spreads connections over nodes in networks of their own, which it
//! learns of by BGP.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use naru_lab::{
    Cluster, ClusterOptions, Fate, Fault, Outcome, Plan, PodKind, Protocol, Router, ServiceSpec,
    Topology,
};

use super::{Run, table, times_of};
use crate::{args::Failover, report::Report};

/// Connections that are held open over each fault.
const HELD: usize = 1_000;
/// How long the router may take to know all nodes.
const SETTLED: Duration = Duration::from_secs(60);

/// Lets faults happen to one node after the other.
pub(super) fn run(args: &Failover, faults: &[Fault]) -> anyhow::Result<Report> {
    let faults = faults.iter().filter(|it| **it != Fault::Split);
    let mut runs = Vec::new();
    for &nodes in &args.nodes {
        for &fault in faults.clone() {
            let (times, what) = (times_of(args, fault), fault.words()[0]);
            for number in 1..=times {
                let node = format!("nuc{:02}", 1 + number % u32::from(nodes));
                let outcome = once(nodes, fault, &node)?;
                let (pause, line) = (outcome.pause, table::line(&outcome));
                println!("  {number:>3}/{times} {what:<24} pause {pause} ms, {line}");
                runs.push(Run {
                    fault: fault.name(),
                    what,
                    nodes,
                    outcome,
                });
            }
        }
    }
    let calm = runs.iter().filter(|run| run.outcome.calm).count();
    let what = format!("{calm} of {} runs ended with answers", runs.len());
    Ok(Report {
        rows: table::routed_rows(&runs),
        bounds: vec![(what, calm == runs.len())],
        ..Report::default()
    })
}

/// One fault, in a site of its own: an earlier one would have effects for a whole drain window.
fn once(nodes: u8, fault: Fault, node: &str) -> anyhow::Result<Outcome> {
    let mut topology = Topology::routed(nodes);
    topology.add_pods("nest-server", PodKind::Echo, 3000, usize::from(nodes) + 2);
    let service = ServiceSpec::new("web", [10, 99, 7, 0].into(), 80, 3000);
    let shared = service.annotated("metallb.io/allow-shared-ip", "web");
    let datagrams = ServiceSpec {
        name: "web-datagrams".to_owned(),
        ..shared.clone().over(Protocol::Udp)
    };
    let options = ClusterOptions::new(crate::naru()?).services([shared, datagrams]);
    let (options, there) = match fault {
        Fault::NodeAdded => (options.without(node), nodes - 1),
        _ => (options, nodes),
    };
    let cluster = Cluster::start(topology, &options)?;
    let router = Router::start(&cluster)?;
    settle(&cluster, &router, there.into())?;
    let plan = Plan::new(&cluster).holding(HELD);
    let seen = plan.observe(&cluster, |cluster| fault.begin(cluster, node))?;
    // A connection that is only silent may be waiting to repeat a lost segment.
    let all = seen.connections.iter();
    for (it, _) in all.filter(|(_, fate)| *fate == Fate::Unexplained).take(5) {
        let end = it.ended.as_deref().unwrap_or("open, but silent");
        println!("  unexplained: {} to {}: {end}", it.from, it.pod);
    }
    drop(router);
    cluster.teardown()?;
    Ok(seen.outcome())
}

/// Waits until the router leads to the address by so many nodes, for a while.
fn settle(cluster: &Cluster, router: &Router, nodes: usize) -> anyhow::Result<()> {
    let address = cluster.services()[0].address;
    let (began, mut times) = (Instant::now(), 0);
    while times < 10 {
        let ways = router.ways(cluster, address.into())?;
        times = if ways == nodes { times + 1 } else { 0 };
        ensure!(
            began.elapsed() < SETTLED,
            "{} s and {ways} ways to {address}, not {nodes}",
            SETTLED.as_secs()
        );
        sleep(Duration::from_millis(200));
    }
    if cluster.agents().filter(|it| it.is_running()).count() < nodes {
        bail!("an agent has ended");
    }
    Ok(())
}
