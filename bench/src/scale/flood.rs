//! Measures established and new connections during a SYN flood in which every SYN has a different
//! source.
//!
//! The flood, the clients and the pods share one core, as real and spoofed packets share a receive
//! queue. On separate cores, the core of the clients would take over the flood's NAPI poll of a veth
//! and starve them.

use std::{
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use lb_common::{Algorithm, Family, ForwardingMode};
use naru_lab::{Lab, UPLINK};
use nix::net::if_::if_nametoindex;

use super::{
    clients::{self, ClientResults},
    testbed::{self, DeployedService, NodeState, SynFloodCase, VIP},
};
use crate::{
    args::ScaleArgs,
    cores::{Cores, pin_task, run_on_core},
    kind::name_matches_all_filters,
    lan::NARU_NODE,
    packets::{
        frames::{FrameSpec, PacketDestinations, Segment},
        generator::FrameGenerator,
    },
    report::{Report, Row},
    rounds::quantile,
};

/// The cases in the order of the table, which starts with the default settings. Only the first one finds
/// a node that remembers no size for its flow table.
const CASES: [SynFloodCase; 7] = [
    SynFloodCase::new(
        Algorithm::RoundRobin,
        ForwardingMode::Nat,
        NodeState::GrowingTable,
    ),
    SynFloodCase::new(
        Algorithm::RoundRobin,
        ForwardingMode::Nat,
        NodeState::Steady,
    ),
    SynFloodCase::new(
        Algorithm::RoundRobin,
        ForwardingMode::Local,
        NodeState::Steady,
    ),
    SynFloodCase::new(
        Algorithm::RoundRobin,
        ForwardingMode::Nat,
        NodeState::Conntrack,
    ),
    SynFloodCase::new(
        Algorithm::RoundRobin,
        ForwardingMode::Local,
        NodeState::Conntrack,
    ),
    SynFloodCase::new(Algorithm::Maglev, ForwardingMode::Dsr, NodeState::Steady),
    SynFloodCase::new(
        Algorithm::Maglev,
        ForwardingMode::Local,
        NodeState::DrainWindowOpen,
    ),
];
/// The rate of the flood, as a share of the rate at which processing it would take the whole core.
const SHARE_OF_CAPACITY: f64 = 0.5;
/// The largest share of the core that the flood and its generator take together.
const MAX_SHARE_WITH_GENERATOR: f64 = 0.8;
/// The duration of one burst of SYNs.
const BURST_TIME: Duration = Duration::from_millis(20);
/// The size of the first burst, and the least of any. It suits a flood that reaches the pods.
const MIN_BURST_PACKETS: u32 = 1024;
/// Naru's target: this share of the new connections gets its answer within the deadline.
const MIN_TIMELY_SHARE: f64 = 0.99;
const DEADLINE: Duration = Duration::from_millis(1500);
/// Maximum number of failed connections that are printed individually.
const MAX_PRINTED_FAILURES: usize = 5;

/// The extent of a flood that has been sent.
struct SentFlood {
    packets: u32,
    duration: Duration,
    /// The CPU time of all work that the SYNs have caused, without their generation.
    cpu_time: Duration,
}

/// Runs the flood for each selected case in sequence.
pub(super) fn run_benchmark(args: &ScaleArgs) -> Result<Report> {
    let (naru, cores) = (crate::naru_binary_path()?, Cores::select()?);
    let lab = testbed::build_lab()?;
    for pid in lab.pods().iter().filter_map(|pod| pod.pid()) {
        pin_task(pid, cores.measured)?;
    }
    let mut report = Report::default();
    for case in CASES {
        if !name_matches_all_filters(&args.common.only, &case.name()) {
            continue;
        }
        let deployment = run_on_core(cores.other, || DeployedService::start(&lab, &naru, case))?;
        let open = || clients::open_connections(VIP.into(), args.connections);
        let established = lab.netns("client").run_inside(open)??;
        if case.node_state == NodeState::DrainWindowOpen {
            deployment.add_spare_pod_as_endpoint()?;
        }
        let flows_before = deployment.flows_created()?;
        let duration = Duration::from_secs(args.seconds);
        let (flood, results) = run_on_core(cores.measured, || {
            flood_beside_clients(&lab, established, duration)
        })?;
        let flows = deployment.flows_created()? - flows_before;
        deployment.teardown()?;
        add_row(&mut report, &case.name(), &flood, flows, &results);
    }
    lab.teardown()?;
    Ok(report)
}

fn flood_beside_clients(
    lab: &Lab,
    established: Vec<std::net::TcpStream>,
    duration: Duration,
) -> Result<(SentFlood, ClientResults)> {
    let mut generator = FrameGenerator::load(1)?;
    let syns = FrameSpec::client_packets(
        Family::V4,
        64,
        PacketDestinations::Services(1),
        Segment::Syn,
    )?
    .with_destination_mac(lab.netns(NARU_NODE).mac_address(UPLINK)?);
    let switch_port = lab.switch_port_name(NARU_NODE)?;
    let switch = lab.netns("lan");
    switch.run_inside(|| generator.create_flood_loop(if_nametoindex(switch_port.as_str())?))??;
    // The flood lasts until the last new connection has had its time.
    let flood = || send_paced_flood(&mut generator, syns, duration + DEADLINE);
    let run_clients = || clients::run_clients(VIP.into(), established, duration);
    thread::scope(|scope| {
        let clients = scope.spawn(|| lab.netns("client").run_inside(run_clients));
        let flood = switch.run_inside(flood)??;
        switch.run_ip_batch("link delete flood\n")?;
        let results = clients.join().map_err(|_| anyhow!("a client panicked"))?;
        Ok((flood, results??))
    })
}

/// Sends bursts of SYNs, with pauses that keep the flood at [`SHARE_OF_CAPACITY`].
fn send_paced_flood(
    generator: &mut FrameGenerator,
    syns: FrameSpec,
    duration: Duration,
) -> Result<SentFlood> {
    let (start, mut cpu_time, mut busy_time) = (Instant::now(), Duration::ZERO, Duration::ZERO);
    let (mut packets, mut burst) = (0_u32, MIN_BURST_PACKETS);
    while start.elapsed() < duration {
        let burst_start = Instant::now();
        let ns_per_syn = generator.send_flood(&syns.with_scattered_flows(packets), burst)?;
        let burst_time = burst_start.elapsed();
        packets = packets.saturating_add(burst);
        cpu_time += Duration::from_nanos((ns_per_syn * f64::from(burst)) as u64);
        busy_time += burst_time;
        let fitting_burst = f64::from(burst) * BURST_TIME.div_duration_f64(burst_time);
        burst = (fitting_burst as u32)
            .max(1)
            .next_multiple_of(MIN_BURST_PACKETS);
        let next_burst = Duration::max(
            cpu_time.div_f64(SHARE_OF_CAPACITY),
            busy_time.div_f64(MAX_SHARE_WITH_GENERATOR),
        );
        sleep(next_burst.saturating_sub(start.elapsed()));
    }
    Ok(SentFlood {
        packets,
        duration: start.elapsed(),
        cpu_time,
    })
}

/// Adds the row and the target checks of one case. `flows` is the number of flows that Naru created.
fn add_row(
    report: &mut Report,
    name: &str,
    flood: &SentFlood,
    flows: f64,
    results: &ClientResults,
) {
    let ClientResults { established, new } = results;
    let broken = Vec::from_iter(
        established
            .iter()
            .filter_map(|result| result.as_ref().err()),
    );
    let failed = new.iter().filter_map(|result| result.as_ref().err());
    for error in broken
        .iter()
        .copied()
        .chain(failed)
        .take(MAX_PRINTED_FAILURES)
    {
        println!("    a connection failed: {error:#}");
    }
    let to_ms = |time: &Duration| time.as_secs_f64() * 1e3;
    let request_ms = Vec::from_iter(established.iter().flatten().flatten().map(to_ms));
    let connection_ms = Vec::from_iter(new.iter().flatten().map(to_ms));
    let timely = new
        .iter()
        .flatten()
        .filter(|time| **time <= DEADLINE)
        .count();
    let thousands_per_second = |count: f64| count / flood.duration.as_secs_f64() / 1e3;
    let cpu_percent = (flood.cpu_time.div_duration_f64(flood.duration) * 100.0).round();
    let row = Row::new("Connections under a flood of SYNs", name)
        .with_number(
            "SYNs/s, thousands",
            "flood_kpps",
            thousands_per_second(flood.packets.into()),
        )
        .with_number("% of capacity", "flood_capacity_percent", cpu_percent)
        .with_number(
            "flows begun/s, thousands",
            "begun_kpps",
            thousands_per_second(flows),
        )
        .with_count_of_total(
            "new connections within 1.5 s",
            "new_timely",
            timely,
            new.len(),
        )
        .with_number(
            "their median, ms",
            "new_p50_ms",
            quantile(&connection_ms, 0.5),
        )
        .with_count_of_total(
            "established ones broken",
            "connections_lost",
            broken.len(),
            established.len(),
        )
        .with_number(
            "their requests, p99, ms",
            "request_p99_ms",
            quantile(&request_ms, 0.99),
        );
    println!("{}", row.format_line());
    report.rows.push(row);
    let description = format!(
        "{name}: {timely} of {} new connections in time, {} established ones broken",
        new.len(),
        broken.len()
    );
    let is_met = timely as f64 >= MIN_TIMELY_SHARE * new.len() as f64 && broken.is_empty();
    report.performance_targets_met.push((description, is_met));
}
