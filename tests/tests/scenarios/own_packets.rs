//! Compares the packets that no client has sent to a backend with the table in `docs/design/mechanisms.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use libtest_mimic::Failed;
use naru_lab::scenario::{Fault, ForeignPacket, NodeFault, Value::*};

use crate::{
    finding::{Finding, Kind},
    observations::Observations,
};

/// An agent sends a backend at most this many probes in [`BUDGET_PERIOD`].
const BUDGET: usize = 3;
const BUDGET_PERIOD: Duration = Duration::from_secs(30);
/// The time after which TCP repeats a SYN, which a node takes for a failure.
const RETRANSMISSION_TIME: Duration = Duration::from_secs(1);

impl Observations {
    /// Returns a finding for the first of a backend's `packets` that is neither a health check nor a probe.
    pub fn judge_foreign_packets(&self, packets: &[ForeignPacket]) -> Option<Finding> {
        let scenario = self.scenario;
        let (mut sockets, mut times_by_node) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
        // A client's kernel resets a closed connection without the socket's mark.
        let mut packets = packets
            .iter()
            .filter(|packet| !packet.text.contains("Flags [R"));
        packets.find_map(|packet| {
            // A socket's further packets belong to its SYN, and a bridge shows each one twice.
            sockets.insert(packet.source).then_some(())?;
            let node = (0..scenario.node_count()).find(|node| {
                packet
                    .source
                    .is_some_and(|source| scenario.is_source_of_node(*node, source.ip()))
            });
            let (time, times) = (packet.arrived_at, times_by_node.entry(node).or_default());
            times.push(time);
            times.retain(|earlier| *earlier + BUDGET_PERIOD > time);
            let period = time.saturating_sub(times[0]);
            let fault = match node {
                None => "has no node's address as its source",
                Some(_) if !packet.text.contains("Flags [S]") => "is no SYN",
                Some(node) if times.len() > self.count_allowed_syns(node, time, period) => {
                    "is one too many"
                }
                Some(_) => return None,
            };
            Some(Finding::new(
                Kind::UnexplainedPacket,
                format!("`{}` {fault}", packet.text),
            ))
        })
    }

    /// Returns the number of SYNs that `node` may send to one backend in the `period` before `time`.
    fn count_allowed_syns(&self, node: u8, time: Duration, period: Duration) -> usize {
        use NodeFault::{AgentKilled, AgentStopped, Detached, PoweredOff};
        let scenario = self.scenario;
        let restarts = self.faults.iter().filter(|(fault, period)| {
            period.start < time
                && match fault {
                    Fault::Node(hit, AgentKilled | AgentStopped | Detached | PoweredOff) => {
                        *hit == node
                    }
                    other => matches!(other, Fault::RollingRestart | Fault::DiskFull),
                }
        });
        let starts = 1 + restarts.count();
        let mut requests = self.clients.iter().flat_map(|log| &log.requests);
        let has_client_failed = requests.any(|request| {
            request.started_at < time
                && (request.result.is_err()
                    || request.ended_at - request.started_at >= RETRANSMISSION_TIME)
        });
        // A retry on another backend hides a refusal from the client, but not from the node.
        let mut faults = self.faults.iter();
        let was_refused =
            faults.any(|(fault, period)| *fault == Fault::ServerDies && period.start < time);
        let probes_per_start =
            match has_client_failed || was_refused || scenario.has(OverlappingFaults) {
                true => BUDGET,
                false => usize::from(scenario.node_count() > 1),
            };
        // A start adds one check to the period: it begins a new schedule, or its first SYN waits a second
        // for a neighbour. A widened port is a new service port, whose checks have a schedule of their own.
        let is_widened = scenario.has(PortWidened)
            && self.faults.iter().any(|(fault, period)| {
                period.start < time && *fault == Fault::Node(node, NodeFault::Edited)
            });
        let schedules = starts + usize::from(is_widened);
        starts * probes_per_start
            + self.count_health_checks() * (period.as_secs() as usize + 1 + schedules)
    }

    /// Returns the number of health checks of one backend, each of which runs once a second. Each protocol
    /// has its own, and in manifests also a range and the added Service.
    fn count_health_checks(&self) -> usize {
        let scenario = self.scenario;
        let count_copies =
            |values| 1 + usize::from(scenario.has(Manifests) && scenario.has_any(values));
        usize::from(scenario.has(HealthCheck))
            * scenario.values().in_dimension_of(Tcp).count()
            * count_copies(&[PortRange, PortWidened])
            * count_copies(&[ServiceAdded])
    }
}

/// Judges the SYNs of a check that runs once a second. The first waits a second for a neighbour.
pub fn check_allowance_for_an_edit() -> Result<(), Failed> {
    let is_accepted = |edited_node: u8, arrivals_ms: &[u64]| {
        let edit = Duration::from_millis(3100)..Duration::from_secs(5);
        let observations = Observations {
            scenario: "file health-check port-widened".parse().unwrap(),
            clients: Vec::new(),
            outsider: None,
            statuses: Vec::new(),
            ready_at: Duration::ZERO,
            faults: vec![(Fault::Node(edited_node, NodeFault::Edited), edit)],
        };
        let packets = (40000..).zip(arrivals_ms).map(|(port, ms)| ForeignPacket {
            arrived_at: Duration::from_millis(*ms),
            source: Some(SocketAddr::from(([192, 168, 56, 101], port))),
            text: "Flags [S]".to_owned(),
        });
        let packets = Vec::from_iter(packets);
        observations.judge_foreign_packets(&packets).is_none()
    };
    assert!(is_accepted(0, &[1000, 1000, 2000, 3000, 3300, 4300]));
    assert!(!is_accepted(1, &[1000, 1000, 2000, 3000, 3300, 4300]));
    // The check of the former port must end.
    assert!(!is_accepted(0, &[1000, 1000, 2000, 3000, 3300, 4000, 4300]));
    Ok(())
}
