//! Measures the time that a single packet takes from the node's uplink to a local pod's interface.
//!
//! A client sends UDP datagrams as fast as it can, and the sending core also carries each datagram
//! to the pod. Datagrams dropped at the uplink give the time spent outside the node, which is
//! subtracted.

use std::{net::SocketAddr, net::UdpSocket, time::Instant};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};
use naru_lab::{NetNs, UPLINK};

use super::{BenchCase, testbed::Testbed};
use crate::{
    kind::ForwarderKind,
    lan::{POD_PORT, UDP_SERVICE_PORT},
    report::{Report, Row},
    rounds::{self, median, median_ratio_to_baseline},
};

/// Number of datagrams sent per measurement.
const DATAGRAM_COUNT: u32 = 200_000;
/// Destination port of the datagrams that are dropped at the uplink.
const DISCARD_PORT: u16 = 9;
/// Naru's target: the maximum ratio of its per-packet time in the node to the time of plain kernel
/// forwarding.
const MAX_TIME_RATIO: f64 = 0.6;

/// The point at which an nftables rule counts and drops the datagrams.
#[derive(Clone, Copy, PartialEq)]
enum DatagramDropLocation {
    Uplink,
    Pod(ForwarderKind),
}

/// Measures the uplink-to-pod time with and without Naru, and adds the results to `report`.
pub(super) fn measure_uplink_to_pod_time(
    testbed: &Testbed,
    rounds: u32,
    report: &mut Report,
) -> Result<()> {
    let baseline = BenchCase {
        forwarding_mode: ForwardingMode::Local,
        forwarder: ForwarderKind::KernelForwarding,
    };
    testbed.prepare_routes_and_conntrack(baseline)?;
    let naru = ForwarderKind::Naru(Algorithm::Maglev, ForwardingMode::Local);
    let mut drop_points = [
        DatagramDropLocation::Uplink,
        DatagramDropLocation::Pod(ForwarderKind::KernelForwarding),
        DatagramDropLocation::Pod(naru),
    ];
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
    let pods = || testbed.pod_namespaces(&[baseline.forwarder, naru]);
    testbed.node_namespace(baseline.forwarder).run_with_stdin(
        "nft",
        &["-f", "-"],
        &rules(DISCARD_PORT),
    )?;
    for pod in pods() {
        pod.run_with_stdin("nft", &["-f", "-"], &rules(POD_PORT))?;
    }
    let title = "A datagram's way from the uplink to a pod of this node";
    let samples = rounds::measure_interleaved(title, rounds, &mut drop_points, |drop_point| {
        let (to, sinks) = match *drop_point {
            DatagramDropLocation::Uplink => {
                let shared = testbed.target_address(baseline)?.ip();
                (
                    SocketAddr::new(shared, DISCARD_PORT),
                    vec![testbed.node_namespace(baseline.forwarder)],
                )
            }
            DatagramDropLocation::Pod(ForwarderKind::KernelForwarding) => (
                testbed.target_address(baseline)?,
                testbed.pod_namespaces(&[ForwarderKind::KernelForwarding]),
            ),
            DatagramDropLocation::Pod(kind) => {
                let case = BenchCase {
                    forwarder: kind,
                    ..baseline
                };
                let vip = testbed.target_address(case)?.ip();
                (
                    SocketAddr::new(vip, UDP_SERVICE_PORT),
                    testbed.pod_namespaces(&[kind]),
                )
            }
        };
        let before = count_received_datagrams(&sinks)?;
        let time = testbed
            .client_namespace()
            .run_inside(|| time_datagram_sends(to))??;
        let arrived = count_received_datagrams(&sinks)? - before;
        ensure!(
            arrived >= u64::from(DATAGRAM_COUNT) * 99 / 100,
            "{arrived} of {DATAGRAM_COUNT} datagrams to {to} arrived"
        );
        Ok(time)
    });
    for namespace in pods()
        .into_iter()
        .chain([testbed.node_namespace(baseline.forwarder)])
    {
        namespace.run("nft", &["delete", "table", "netdev", "datagrams"])?;
    }
    let [outside, forwarded, balanced] = &samples[..] else {
        return Ok(());
    };
    let subtract_outside = |samples: &[f64]| -> Vec<f64> {
        let rounds = samples.iter().zip(outside);
        rounds.map(|(total, outside)| total - outside).collect()
    };
    let (forwarded, balanced) = (subtract_outside(forwarded), subtract_outside(balanced));
    for (kind, times) in [
        (ForwarderKind::KernelForwarding, &forwarded),
        (naru, &balanced),
    ] {
        let Some(ratio) = median_ratio_to_baseline(times, &forwarded) else {
            continue;
        };
        let ratio_text = ratio.to_string();
        let row = Row::new(title, kind.name()).with_number("ns", "ns", median(times).round());
        report
            .rows
            .push(row.with_cell("× no balancer", &ratio_text));
        if kind == naru {
            let description = format!(
                "{}: {ratio_text} × no balancer, target at most {MAX_TIME_RATIO}",
                kind.name()
            );
            report
                .performance_targets_met
                .push((description, ratio.median <= MAX_TIME_RATIO));
        }
    }
    Ok(())
}

/// Sends `DATAGRAM_COUNT` datagrams to `to`. Returns the mean time per datagram in nanoseconds.
fn time_datagram_sends(to: SocketAddr) -> Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0").context("binding a UDP socket")?;
    socket.connect(to)?;
    // A warm-up comes first, because a flow's first datagrams populate the caches.
    let send = |count: u32| -> Result<()> {
        for _ in 0..count {
            socket.send(&[0]).context("sending a datagram")?;
        }
        Ok(())
    };
    send(DATAGRAM_COUNT / 100)?;
    let start = Instant::now();
    send(DATAGRAM_COUNT)?;
    Ok(start.elapsed().as_nanos() as f64 / f64::from(DATAGRAM_COUNT))
}

/// Returns the number of datagrams that the nftables rules in these namespaces have counted.
fn count_received_datagrams(sinks: &[&NetNs]) -> Result<u64> {
    let mut sum = 0;
    for sink in sinks {
        let rules = sink.run("nft", &["list", "table", "netdev", "datagrams"])?;
        let count = rules.split_once("counter packets ");
        let count = count.and_then(|(_, rest)| rest.split_whitespace().next()?.parse::<u64>().ok());
        sum += count.context("nft's output has no packet counter")?;
    }
    Ok(sum)
}
