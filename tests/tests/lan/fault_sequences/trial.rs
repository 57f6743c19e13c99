//! Runs one fault sequence under traffic, and judges the result.
//!
//! A connection's node is the one that received its SYN. A node stays up while its agent is paused
//! or dead, and while it is cut off from the network. A connection may break in only two cases:
//! - its node or its pod's node lost power;
//! - its SNAT address was a host address that the node gave up, so that the pod's replies have no
//!   destination any more. Connections in mode `dsr` and those to local pods have no SNAT address.

use std::{
    net::IpAddr,
    ops::Range,
    thread::{self, sleep},
    time::{Duration, Instant, SystemTime},
};

use naru_lab::{ArpProbeLog, Cluster};

use super::{
    sequence::{Fault, NodeFault, Sequence},
    testbed::{OwnerWatch, Testbed},
    traffic::{Connection, Traffic},
};

/// The time from the end of the last fault until every VIP must have been seen with a stable owner.
pub const OWNER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which the traffic continues while VIPs have yet to move back to their usual owners.
const MOVE_BACK_TIMEOUT: Duration = Duration::from_secs(4);
/// The time that connections get to resume, in addition to the length of the outage. With
/// exponential backoff, the next retransmission can be as far away as the outage was long.
const RESUME_TIMEOUT: Duration = Duration::from_secs(8);

/// The observations and the verdict of one sequence. All times are relative to `started_at`.
pub struct Outcome {
    pub started_at: SystemTime,
    pub duration: Duration,
    /// The actual period of each fault, which includes the time to restart an agent.
    pub fault_periods: Vec<Range<Duration>>,
    /// The violations that concern the cluster as a whole.
    pub cluster_problems: Vec<String>,
    /// The connections that broke although they had to survive.
    pub broken: Vec<Connection>,
    /// The number of established connections that had to survive.
    pub checked_count: usize,
    /// The number of established connections that were allowed to break.
    pub exempt_count: usize,
    /// The ARP probes for each VIP.
    pub arp_logs: Vec<ArpProbeLog>,
    /// The name of each node, and the lines that its agent logged during the sequence.
    pub agent_logs: Vec<(String, String)>,
}

/// The things that a sequence has destroyed, and that take their connections with them.
struct Casualties<'a> {
    /// The nodes that lost power, each with the time at which it was running again.
    rebooted_nodes: Vec<(&'a str, Duration)>,
    /// The addresses that nodes gave up.
    removed_addresses: Vec<IpAddr>,
}

/// Runs `sequence` in `testbed`, and waits for the cluster and the connections to recover.
pub fn run_sequence(testbed: &mut Testbed, sequence: &Sequence) -> Outcome {
    let cluster = &testbed.cluster;
    let log_offsets: Vec<usize> = cluster
        .agents()
        .map(|agent| agent.read_log().len())
        .collect();
    let mut removed_addresses = node_addresses(cluster);
    let (start, started_at) = (Instant::now(), SystemTime::now());
    let owner_watch = OwnerWatch::start(cluster, start);
    let traffic = testbed.listeners.start_traffic(cluster, start);

    let (fault_periods, mut cluster_problems) = run_faults(testbed, sequence, start);
    let faults_ended_at = start.elapsed();
    let current_addresses = node_addresses(cluster);
    removed_addresses.retain(|address| !current_addresses.contains(address));
    let casualties = Casualties {
        rebooted_nodes: list_rebooted_nodes(sequence, &fault_periods),
        removed_addresses,
    };

    let owners = owner_watch.wait_for_owners(faults_ended_at, OWNER_TIMEOUT, |_| true);
    let settled_at = start.elapsed();
    if owners.is_some() {
        // The move back to a recovered node is part of what the connections must survive.
        let is_usual = |owners: &[String]| owners == testbed.usual_owners;
        owner_watch.wait_for_owners(faults_ended_at, MOVE_BACK_TIMEOUT, is_usual);
    } else {
        cluster_problems.push(format!(
            "a VIP has no single owner {OWNER_TIMEOUT:?} after the faults"
        ));
    }
    let moved_back_at = start.elapsed();

    let (checked, exempt): (Vec<_>, Vec<_>) = {
        let connections = traffic.snapshot().into_iter().enumerate();
        let established = connections.filter(|(_, connection)| connection.is_established);
        established.partition(|(_, connection)| !casualties.include(connection))
    };
    let deadline = Instant::now() + faults_ended_at + RESUME_TIMEOUT;
    let broken = wait_for_data_both_ways(&traffic, &checked, deadline);
    cluster_problems.extend(wait_for_new_connections(
        cluster, &traffic, settled_at, deadline,
    ));
    let final_owners = owner_watch.wait_for_owners(faults_ended_at, OWNER_TIMEOUT, |_| true);
    traffic.stop().unwrap();
    let arp_logs = owner_watch.stop();
    if owners.is_some()
        && (final_owners.is_none()
            || arp_logs
                .iter()
                .any(|log| has_two_owners(log, moved_back_at)))
    {
        cluster_problems.push(format!(
            "a VIP had no owner or two again after {moved_back_at:.2?}"
        ));
    }
    let exited = cluster.agents().filter(|agent| !agent.is_running());
    cluster_problems
        .extend(exited.map(|agent| format!("the agent on {} has exited", agent.node_name())));

    let logs = cluster.agents().zip(log_offsets);
    let agent_logs = logs
        .map(|(agent, offset)| {
            (
                agent.node_name().to_owned(),
                agent.read_log().split_off(offset),
            )
        })
        .collect();
    testbed.usual_owners = final_owners.unwrap_or_default();
    Outcome {
        started_at,
        duration: start.elapsed(),
        fault_periods,
        cluster_problems,
        broken,
        checked_count: checked.len(),
        exempt_count: exempt.len(),
        arp_logs,
        agent_logs,
    }
}

/// Runs each fault on its own thread, so that a slow restart does not delay the others. Returns the
/// period of each fault, and the errors of those that could not be injected or reverted.
fn run_faults(
    testbed: &Testbed,
    sequence: &Sequence,
    start: Instant,
) -> (Vec<Range<Duration>>, Vec<String>) {
    let (periods, errors): (Vec<_>, Vec<_>) = thread::scope(|scope| {
        let faults = sequence.faults.iter().enumerate();
        let threads: Vec<_> = faults
            .map(|(id, timed)| {
                scope.spawn(move || {
                    sleep(timed.start.saturating_sub(start.elapsed()));
                    let began_at = start.elapsed();
                    let error = testbed.run_fault(id, &timed.fault, timed.duration).err();
                    (
                        began_at..start.elapsed(),
                        error.map(|error| format!("{}: {error}", timed.fault)),
                    )
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .unzip()
    });
    (periods, errors.into_iter().flatten().collect())
}

fn node_addresses(cluster: &Cluster) -> Vec<IpAddr> {
    let nodes = cluster.lab().topology().nodes.iter();
    nodes
        .map(|node| cluster.node_address(&node.name).unwrap().into())
        .collect()
}

fn list_rebooted_nodes<'a>(
    sequence: &'a Sequence,
    periods: &[Range<Duration>],
) -> Vec<(&'a str, Duration)> {
    let faults = sequence.faults.iter().zip(periods);
    let nodes = faults.filter_map(|(timed, period)| match &timed.fault {
        Fault::Node(node, NodeFault::PoweredOff) => Some((node.as_str(), period.end)),
        _ => None,
    });
    nodes.collect()
}

/// Waits until each connection, given by its index and an earlier snapshot, has carried new data
/// both ways or has been closed. Returns those that have not carried data.
fn wait_for_data_both_ways(
    traffic: &Traffic,
    connections: &[(usize, Connection)],
    deadline: Instant,
) -> Vec<Connection> {
    loop {
        sleep(Duration::from_millis(100));
        let current = traffic.snapshot();
        let pairs = connections
            .iter()
            .map(|(index, earlier)| (&current[*index], earlier));
        let silent = pairs.filter(|(now, earlier)| !now.has_carried_data_since(earlier));
        let silent: Vec<Connection> = silent.map(|(now, _)| now.clone()).collect();
        if silent.iter().all(Connection::is_closed) || Instant::now() > deadline {
            return silent;
        }
    }
}

/// Waits until every Service has answered on a connection opened after `since`. Returns a problem
/// for each Service that has not.
fn wait_for_new_connections(
    cluster: &Cluster,
    traffic: &Traffic,
    since: Duration,
    deadline: Instant,
) -> Vec<String> {
    loop {
        let mut answered = traffic.snapshot();
        answered.retain(|new| new.opened_at >= since && new.client_end.bytes_received > 0);
        let services = cluster.services().iter().enumerate();
        let problems: Vec<String> = services
            .filter(|(index, _)| !answered.iter().any(|new| new.service == *index))
            .map(|(_, service)| format!("{} accepts no new connections", service.name))
            .collect();
        if problems.is_empty() || Instant::now() > deadline {
            return problems;
        }
        sleep(Duration::from_millis(100));
    }
}

/// Returns whether several nodes answered two consecutive probes after `since`. A single probe
/// proves nothing, because a late reply from before a move counts for the following probe.
fn has_two_owners(log: &ArpProbeLog, since: Duration) -> bool {
    let mut pairs = log.0.windows(2);
    pairs.any(|pair| {
        pair.iter()
            .all(|probe| probe.sent_at >= since && probe.replies.len() > 1)
    })
}

// === impl Outcome ===

impl Outcome {
    pub fn has_passed(&self) -> bool {
        self.cluster_problems.is_empty() && self.broken.is_empty() && self.checked_count > 0
    }
}

// === impl Casualties ===

impl Casualties<'_> {
    /// Returns whether `connection` depended on something that was destroyed.
    fn include(&self, connection: &Connection) -> bool {
        let first_hop = connection.next_hops.first().map(|(_, node)| node);
        let rebooted = self.rebooted_nodes.iter();
        let mut rebooted = rebooted.filter(|(_, running_at)| connection.opened_at < *running_at);
        match &connection.pod {
            Some((pod_node, source)) => {
                self.removed_addresses.contains(source)
                    || rebooted.any(|(node, _)| {
                        node == pod_node || first_hop.is_some_and(|hop| hop == node)
                    })
            }
            // No data has reached the pod, so its node and the SNAT address are unknown.
            None => !self.removed_addresses.is_empty() || rebooted.next().is_some(),
        }
    }
}
