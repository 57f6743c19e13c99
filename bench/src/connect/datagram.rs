//! What the way of a single packet to a pod costs: from the node's uplink to the pod's interface.
//!
//! A client sends datagrams as fast as it can, and the core that sends one also carries it to the pod.
//! Datagrams that end at the uplink tell how much of the time is not the node's.

use std::{net::SocketAddr, net::UdpSocket, time::Instant};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, Mode};
use naru_lab::{NetNs, UPLINK};

use super::{Case, testbed::Site};
use crate::{
    kind::Kind,
    lan::{DATAGRAMS, PORT},
    report::{Report, Row},
    rounds::{self, median, ratio},
};

/// In a turn.
const COUNT: u32 = 200_000;
/// Where they end at the uplink.
const DISCARD: u16 = 9;
/// What the node's part through Naru may be of that without a balancer.
const BOUND: f64 = 0.6;

#[derive(Clone, Copy, PartialEq)]
enum End {
    Uplink,
    Pod(Kind),
}

/// Measures it in so many rounds.
pub(super) fn measure(site: &Site, rounds: u32, report: &mut Report) -> Result<()> {
    let plain = Case {
        way: Mode::Local,
        kind: Kind::Kernel,
    };
    site.prepare(plain)?;
    let naru = Kind::Naru(Algorithm::Maglev, Mode::Local);
    let mut ends = [End::Uplink, End::Pod(Kind::Kernel), End::Pod(naru)];
    let rules = |port| {
        format!(
            "table netdev datagrams {{
               chain ingress {{
                 type filter hook ingress device {UPLINK} priority 0
                 udp dport {port} counter drop
               }}
             }}
"
        )
    };
    let pods = || site.pods_of(&[plain.kind, naru]);
    site.node(plain.kind)
        .feed("nft", &["-f", "-"], &rules(DISCARD))?;
    for pod in pods() {
        pod.feed("nft", &["-f", "-"], &rules(PORT))?;
    }
    let title = "A datagram's way from the uplink to a pod of this node";
    let turns = rounds::run(title, rounds, &mut ends, |end| {
        let (to, sinks) = match *end {
            End::Uplink => {
                let shared = site.target(plain)?.ip();
                (
                    SocketAddr::new(shared, DISCARD),
                    vec![site.node(plain.kind)],
                )
            }
            End::Pod(Kind::Kernel) => (site.target(plain)?, site.pods_of(&[Kind::Kernel])),
            End::Pod(kind) => {
                let case = Case { kind, ..plain };
                let vip = site.target(case)?.ip();
                (SocketAddr::new(vip, DATAGRAMS), site.pods_of(&[kind]))
            }
        };
        let before = arrived(&sinks)?;
        let time = site.client().enter(|| send(to))??;
        let arrived = arrived(&sinks)? - before;
        ensure!(
            arrived >= u64::from(COUNT) * 99 / 100,
            "{arrived} of {COUNT} datagrams to {to} arrived"
        );
        Ok(time)
    });
    for namespace in pods().into_iter().chain([site.node(plain.kind)]) {
        namespace.run("nft", &["delete", "table", "netdev", "datagrams"])?;
    }
    let [outside, forwarded, balanced] = &turns[..] else {
        return Ok(());
    };
    let ways = |turns: &[f64]| -> Vec<f64> {
        let rounds = turns.iter().zip(outside);
        rounds.map(|(all, outside)| all - outside).collect()
    };
    let (forwarded, balanced) = (ways(forwarded), ways(balanced));
    for (kind, own) in [(Kind::Kernel, &forwarded), (naru, &balanced)] {
        let Some(it) = ratio(own, &forwarded) else {
            continue;
        };
        let told = format!("{:.2} ({:.2}–{:.2})", it.middle, it.low, it.high);
        let row = Row::new(title, kind.name()).column("ns", "ns", median(own).round());
        report.rows.push(row.cell("× no balancer", &told));
        if kind == naru {
            let what = format!("{}: {told} × no balancer, wanted {BOUND}", kind.name());
            report.bounds.push((what, it.middle <= BOUND));
        }
    }
    Ok(())
}

/// The nanoseconds that each datagram takes.
fn send(to: SocketAddr) -> Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0").context("a socket")?;
    socket.connect(to)?;
    // What is learnt of a flow comes with its first datagrams.
    let send = |count: u32| -> Result<()> {
        for _ in 0..count {
            socket.send(&[0]).context("a datagram")?;
        }
        Ok(())
    };
    send(COUNT / 100)?;
    let began = Instant::now();
    send(COUNT)?;
    Ok(began.elapsed().as_nanos() as f64 / f64::from(COUNT))
}

/// How many datagrams have ended there.
fn arrived(sinks: &[&NetNs]) -> Result<u64> {
    let mut sum = 0;
    for sink in sinks {
        let rules = sink.run("nft", &["list", "table", "netdev", "datagrams"])?;
        let count = rules.split_once("counter packets ");
        let count = count.and_then(|(_, rest)| rest.split_whitespace().next()?.parse::<u64>().ok());
        sum += count.context("nft tells no number of packets")?;
    }
    Ok(sum)
}
