//! The part `takeover`: measures the time without an answer after the cable of a VIP's owner is
//! pulled, for Naru and keepalived in turns.

use std::fs::File;
use std::net::SocketAddrV4;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context;
use naru_lab::{Cluster, Fault, Lab, ServiceSpec, SourcePorts, UdpProbeLog, UdpProber};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::keepalived::KeepalivedGroup;
use super::table::add_median_and_worst;
use super::testbed::{
    NaruSettings, repetitions_for_fault, start_cluster, wait_for_stable_vip_owner,
};
use crate::args::FailoverArgs;
use crate::kind::name_matches_all_filters;
use crate::report::{Report, Row};

/// Interval between requests, and so the resolution of the measurement.
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// A run ends once this many consecutive requests after the fault were answered.
const ANSWERS_TO_END_RUN: usize = 300;
/// A run ends after this time, even if requests are still lost.
const RUN_TIMEOUT: Duration = Duration::from_secs(15);

/// A failover mechanism with its settings.
#[derive(Clone, Copy)]
enum Candidate {
    Naru(NaruSettings),
    /// keepalived with this `advert_int`.
    Keepalived(&'static str),
}

const CANDIDATES: [Candidate; 7] = [
    Candidate::Naru(NaruSettings::DEFAULT),
    Candidate::Naru(NaruSettings::FAST),
    Candidate::Naru(NaruSettings::DSR),
    Candidate::Naru(NaruSettings::FAST_DSR),
    Candidate::Keepalived("1"),
    Candidate::Keepalived("0.1"),
    Candidate::Keepalived("0.01"),
];

/// The running nodes of one candidate.
enum Group {
    Naru(Cluster),
    Keepalived(KeepalivedGroup),
}

/// The result of one run, in milliseconds.
#[derive(Clone, Copy)]
struct Outage {
    /// The longest time between two answers, or `u64::MAX` if answers never resumed.
    longest_gap_ms: u64,
    /// The time from the first lost request to the last. It exceeds the gap while requests still go
    /// to pods of the failed node.
    lossy_ms: u64,
}

/// Measures every selected candidate once per round, at each cluster size.
pub(super) fn run_benchmark(args: &FailoverArgs) -> anyhow::Result<Report> {
    reserve_file_descriptors().context("reserving file descriptors")?;
    let service = ServiceSpec::nest_server();
    let frontend = SocketAddrV4::new(service.address, service.port);
    let round_count = repetitions_for_fault(args, Fault::CableUnplugged);
    let mut report = Report::default();
    for &node_count in &args.nodes {
        let mut groups = Vec::new();
        for candidate in CANDIDATES {
            if name_matches_all_filters(&args.common.only, &candidate.name()) {
                println!("{}", candidate.name());
                groups.push((
                    candidate,
                    candidate.start(args, node_count, frontend)?,
                    Vec::new(),
                ));
            }
        }
        for round in 1..=round_count {
            for (candidate, group, outages) in &mut groups {
                let name = candidate.name();
                let outage = measure_outage(group.lab(), frontend).context(name.clone())?;
                println!(
                    "  {round:>3}/{round_count} {name:<36} {} ms",
                    outage.longest_gap_ms
                );
                outages.push(outage);
            }
        }
        for (candidate, _, outages) in groups {
            let title = format!("The owner's cable is pulled, {node_count} nodes");
            let gaps: Vec<u64> = outages.iter().map(|outage| outage.longest_gap_ms).collect();
            report
                .performance_targets_met
                .extend(candidate.check_target(&gaps));
            let lossy_times = outages.iter().map(|outage| outage.lossy_ms).collect();
            let row =
                Row::new(title, candidate.name()).with_number("runs", "runs", round_count.into());
            let row = add_median_and_worst(row, "without an answer, ms", "gap_ms", gaps);
            report.rows.push(add_median_and_worst(
                row,
                "first to last lost request, ms",
                "lossy_ms",
                lossy_times,
            ));
        }
    }
    Ok(report)
}

/// Makes room for the sockets of all unanswered requests, each of which stays open for two seconds.
/// Growing the descriptor table waits for an RCU grace period, which would stall the client during
/// an outage.
fn reserve_file_descriptors() -> std::io::Result<()> {
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;
    let files: std::io::Result<Vec<File>> = (0..2500).map(|_| File::open("/dev/null")).collect();
    files.map(drop)
}

/// Pulls the cable of the VIP's owner under traffic, and plugs it in again once all requests are
/// answered.
fn measure_outage(lab: &Lab, frontend: SocketAddrV4) -> anyhow::Result<Outage> {
    let owner = wait_for_stable_vip_owner(lab, *frontend.ip())?;
    // The outage depends on the time since the last heartbeat, so the fault must not be in phase
    // with the heartbeats.
    sleep(Duration::from_millis(fastrand::u64(..1000)));
    let (client, start) = (lab.netns(&lab.topology().clients[0].name), Instant::now());
    let prober = UdpProber::start(
        client,
        frontend.into(),
        PROBE_INTERVAL,
        SourcePorts::NewPerProbe,
        start,
    );
    sleep(Duration::from_millis(200));
    let fault_started_at = start.elapsed();
    lab.unplug_cable(&owner)?;
    let unplugged_at = start.elapsed();
    let probes = loop {
        sleep(Duration::from_millis(500));
        let mut probes = prober.snapshot();
        // The latest requests may still be in flight.
        probes.0.truncate(probes.0.len().saturating_sub(20));
        let recent = probes.0.iter().rev();
        let answered =
            recent.take_while(|probe| probe.reply.is_some() && probe.sent_at > unplugged_at);
        if answered.count() >= ANSWERS_TO_END_RUN || start.elapsed() > RUN_TIMEOUT {
            break probes;
        }
    };
    lab.replug_cable(&owner)?;
    prober.stop()?;
    Ok(Outage::from_probes(&probes, fault_started_at))
}

// === impl Candidate ===

impl Candidate {
    fn name(self) -> String {
        match self {
            Self::Naru(settings) => settings.name().to_owned(),
            Self::Keepalived("1") => "keepalived, default settings".to_owned(),
            Self::Keepalived(interval) => format!("keepalived, advert_int {interval}"),
        }
    }

    fn start(
        self,
        args: &FailoverArgs,
        node_count: u8,
        frontend: SocketAddrV4,
    ) -> anyhow::Result<Group> {
        Ok(match self {
            Self::Naru(settings) => {
                Group::Naru(start_cluster(node_count, &settings.cluster_options(args)?)?)
            }
            Self::Keepalived(interval) => {
                Group::Keepalived(KeepalivedGroup::start(node_count, frontend, interval)?)
            }
        })
    }

    /// Compares the median of `gaps_ms` with this candidate's target, if it has one.
    fn check_target(self, gaps_ms: &[u64]) -> Option<(String, bool)> {
        let Self::Naru(settings) = self else {
            return None;
        };
        let limit = if settings.fast_heartbeat { 60 } else { 250 };
        let within_limit = gaps_ms.iter().filter(|gap| **gap <= limit).count();
        let description = format!("{}: median of at most {limit} ms", settings.name());
        Some((description, 2 * within_limit > gaps_ms.len()))
    }
}

// === impl Group ===

impl Group {
    fn lab(&self) -> &Lab {
        match self {
            Self::Naru(cluster) => cluster.lab(),
            Self::Keepalived(group) => &group.lab,
        }
    }
}

// === impl Outage ===

impl Outage {
    fn from_probes(probes: &UdpProbeLog, fault_started_at: Duration) -> Self {
        let to_millis = |time: Duration| (time.as_secs_f64() * 1000.0).round() as u64;
        let mut after_fault = probes
            .0
            .iter()
            .filter(|probe| probe.sent_at >= fault_started_at);
        let first_lost = after_fault.find(|probe| probe.reply.is_none());
        Self {
            longest_gap_ms: probes
                .longest_reply_gap(fault_started_at)
                .map_or(u64::MAX, to_millis),
            lossy_ms: first_lost.map_or(0, |probe| {
                to_millis(probes.time_to_last_loss(probe.sent_at))
            }),
        }
    }
}
