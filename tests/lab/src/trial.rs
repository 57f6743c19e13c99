//! Measures the effect of one fault from a client's point of view. UDP probes, ARP probes and
//! long-lived connections run while the fault is injected.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::arping::ArpProber;
use crate::cluster::{Cluster, MachineState};
use crate::error::Result;
use crate::long_lived::{ConnectionStatus, LongLivedConnections};
use crate::prober::{SourcePorts, UdpProber};
use crate::timeline::{ArpProbeLog, UdpProbeLog};

/// Probes younger than this may still be in flight, so they do not count as lost yet.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(300);
/// Number of long-lived UDP flows in a routed lab. One probe is sent every millisecond, on each
/// flow in turn.
const UDP_FLOW_COUNT: usize = 20;

/// The parameters of a failover trial: the traffic to send, and how long to observe it.
#[derive(Clone, Debug)]
pub struct TrialPlan {
    /// The VIP and port that the client sends TCP and UDP traffic to.
    pub frontend: (Ipv4Addr, u16),
    /// The interval between UDP probes.
    pub probe_interval: Duration,
    /// The choice of source ports for the UDP probes.
    pub source_ports: SourcePorts,
    /// The number of long-lived TCP connections to keep open during the trial.
    pub connection_count: usize,
    /// The name of the client machine that sends the traffic.
    pub client: String,
    /// The name of a second client that sends only ARP probes, to observe the other side of a
    /// network partition.
    pub second_client: Option<String>,
    /// The observation time before the fault is injected.
    pub time_before_fault: Duration,
    /// The minimum and maximum observation time after the fault is injected.
    pub time_after_fault: (Duration, Duration),
    /// The trial ends early once every probe was answered and the VIP had a single owner for this
    /// long.
    pub stable_period: Duration,
}

/// The raw observations of a failover trial.
#[derive(Clone, Debug)]
pub struct TrialRecording {
    /// The time at which fault injection started.
    pub fault_started_at: Duration,
    /// The time at which fault injection finished.
    pub injection_finished_at: Duration,
    /// The interval between ARP probes.
    pub arp_probe_interval: Duration,
    /// The client's UDP probes and their replies.
    pub udp_probes: UdpProbeLog,
    /// In a routed lab, the probes of each long-lived UDP flow whose pod survived the fault.
    pub surviving_flows: Vec<UdpProbeLog>,
    /// The ARP probes for the VIP from the main client.
    pub arp_probes: ArpProbeLog,
    /// The ARP probes for the VIP from the second client, if there is one.
    pub second_client_arp_probes: Option<ArpProbeLog>,
    /// The final status of each long-lived connection, and whether it survived or why it broke.
    pub connections: Vec<(ConnectionStatus, ConnectionFate)>,
    /// True if the cluster became stable again before the maximum observation time.
    pub recovered: bool,
}

/// Records whether a long-lived connection survived a fault, and if not, why it broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConnectionFate {
    /// The connection survived.
    Alive,
    /// The connection broke because its pod's node is powered off, frozen or unreachable.
    PodGone,
    /// The connection broke although its pod is up, because its hash slot now selects another
    /// backend.
    SlotChanged,
    /// The connection broke although its pod is up and its hash slot is not known to have changed.
    Unexplained,
}

/// The metrics computed from one failover trial.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrialMetrics {
    /// The number of UDP probes sent after the fault.
    #[serde(rename = "requests")]
    pub probes_after_fault: usize,
    /// The number of UDP probes in the whole trial that got no reply.
    #[serde(rename = "lost")]
    pub lost_probes: usize,
    /// The longest gap between two replies in milliseconds, or `None` if replies never resumed.
    #[serde(rename = "gap")]
    pub longest_gap_ms: Option<u64>,
    /// The longest gap between replies on any of [`TrialRecording::surviving_flows`] in
    /// milliseconds, or `u64::MAX` if a flow never resumed.
    #[serde(rename = "pause")]
    pub longest_flow_gap_ms: u64,
    /// The time from the fault to the last lost probe, in milliseconds.
    #[serde(rename = "lossy")]
    pub time_to_last_loss_ms: u64,
    /// The total time during which no node answered ARP for the VIP, in milliseconds.
    #[serde(rename = "unowned")]
    pub no_owner_ms: u64,
    /// The total time during which several nodes answered ARP for the VIP, in milliseconds. With
    /// two clients, this is the larger of their measurements.
    #[serde(rename = "several")]
    pub multiple_owners_ms: u64,
    /// The time from the fault to the last ARP probe that several nodes answered, in milliseconds.
    #[serde(rename = "single_after")]
    pub time_to_single_owner_ms: u64,
    /// The number of times that the VIP's owner changed.
    #[serde(rename = "changes")]
    pub owner_changes: usize,
    /// The number of long-lived connections that survived, and that broke for each reason.
    #[serde(rename = "connections")]
    pub connections_by_fate: BTreeMap<ConnectionFate, usize>,
    /// True if the cluster became stable again before the maximum observation time.
    #[serde(rename = "calm")]
    pub recovered: bool,
}

// === impl TrialPlan ===

impl TrialPlan {
    /// Creates the default plan, for which the documented failover times hold: the first client
    /// probes the cluster's first Service every 10 ms, each time as a new flow.
    pub fn new(cluster: &Cluster) -> Self {
        let service = &cluster.services()[0];
        Self {
            frontend: (service.address, service.port),
            probe_interval: Duration::from_millis(10),
            source_ports: SourcePorts::NewPerProbe,
            connection_count: 0,
            client: cluster.lab().topology().clients[0].name.clone(),
            second_client: None,
            time_before_fault: Duration::from_secs(1),
            time_after_fault: (Duration::from_secs(3), Duration::from_secs(15)),
            stable_period: Duration::from_millis(1500),
        }
    }

    /// Adds `count` long-lived connections and extends the minimum observation time, because TCP
    /// may take up to 3.2 s to retransmit a lost segment.
    #[must_use]
    pub fn with_connections(self, count: usize) -> Self {
        Self {
            connection_count: count,
            time_after_fault: (Duration::from_secs(5), self.time_after_fault.1),
            ..self
        }
    }

    /// Runs the trial: starts the probes and connections, calls `inject_fault`, and records until
    /// the cluster is stable or the time is up.
    pub fn run_trial(
        &self,
        cluster: &Cluster,
        inject_fault: impl FnOnce(&Cluster) -> Result<()>,
    ) -> Result<TrialRecording> {
        let (lab, start_time) = (cluster.lab(), Instant::now());
        let target = SocketAddr::from(self.frontend);
        let namespace = lab.netns(&self.client);
        let arp_interval = self.arp_probe_interval();
        let start_arp_prober =
            |from: &str| ArpProber::start(lab, from, self.frontend.0, arp_interval, start_time);
        let long_lived = LongLivedConnections::open(namespace, target, self.connection_count)?;
        // In a routed lab the client does not resolve the VIP by ARP.
        let arp_probes = (!lab.is_routed()).then(|| start_arp_prober(&self.client));
        let arp_probes = arp_probes.transpose()?;
        let second_arp_probes = self
            .second_client
            .as_deref()
            .map(start_arp_prober)
            .transpose()?;
        let prober = UdpProber::start(
            namespace,
            target,
            self.probe_interval,
            self.source_ports,
            start_time,
        );
        let (period, ports) = (Duration::from_millis(1), SourcePorts::Fixed(UDP_FLOW_COUNT));
        let flow_probes = lab
            .is_routed()
            .then(|| UdpProber::start(namespace, target, period, ports, start_time));
        sleep(self.time_before_fault);
        let fault_started_at = start_time.elapsed();
        inject_fault(cluster)?;
        let injection_finished_at = start_time.elapsed();
        let recovered = self.wait_until_stable(start_time, &prober, arp_probes.as_ref());
        let max_idle = Duration::from_secs(1);
        let connections = long_lived.stop()?.into_iter();
        let connections: Vec<_> = connections
            .map(|connection| (connection.is_alive(max_idle), connection))
            .collect();
        let requests = prober.stop()?;
        let flow_probes = flow_probes
            .map(UdpProber::stop)
            .transpose()?
            .unwrap_or_default();
        let arp_probes = arp_probes
            .map(ArpProber::stop)
            .transpose()?
            .unwrap_or_default();
        let second_arp_probes = second_arp_probes.map(ArpProber::stop).transpose()?;
        let fates = connections.into_iter().map(|(alive, connection)| {
            let fate = match alive {
                true => ConnectionFate::Alive,
                false => diagnose_broken_connection(cluster, self, &connection),
            };
            (connection, fate)
        });
        Ok(TrialRecording {
            fault_started_at,
            injection_finished_at,
            arp_probe_interval: arp_interval,
            udp_probes: requests,
            surviving_flows: surviving_flows(cluster, &flow_probes),
            arp_probes,
            second_client_arp_probes: second_arp_probes,
            connections: fates.collect(),
            recovered,
        })
    }

    /// Returns the interval between ARP probes: that of the UDP probes, but at least 10 ms, because
    /// every machine receives the broadcasts.
    fn arp_probe_interval(&self) -> Duration {
        self.probe_interval.max(Duration::from_millis(10))
    }

    /// Waits until the cluster is stable, within the limits of `time_after_fault`. Returns whether
    /// it became stable.
    fn wait_until_stable(
        &self,
        start_time: Instant,
        prober: &UdpProber,
        arp_prober: Option<&ArpProber>,
    ) -> bool {
        let (min_wait, max_wait) = self.time_after_fault;
        let wait_start = start_time.elapsed();
        loop {
            sleep(Duration::from_millis(100));
            let now = start_time.elapsed();
            let since = now.saturating_sub(self.stable_period + IN_FLIGHT_GRACE);
            let has_single_owner = arp_prober
                .is_none_or(|prober| prober.snapshot().responders_since(since).len() == 1);
            let is_stable = since >= wait_start
                && has_single_owner
                && all_probes_answered(&prober.snapshot(), since, now);
            if (is_stable && now >= wait_start + min_wait) || now >= wait_start + max_wait {
                return is_stable;
            }
        }
    }
}

/// Splits the probe log by flow, and returns the flows whose first reply came from a pod on a node
/// that is still up.
fn surviving_flows(cluster: &Cluster, probes: &UdpProbeLog) -> Vec<UdpProbeLog> {
    let flow = |index| {
        UdpProbeLog(
            probes
                .0
                .iter()
                .skip(index)
                .step_by(UDP_FLOW_COUNT)
                .cloned()
                .collect(),
        )
    };
    let pod_is_up = |flow: &UdpProbeLog| {
        let first = flow.0.iter().find_map(|probe| probe.reply.as_ref());
        first.is_some_and(|(_, pod)| {
            cluster.machine_state(&cluster.lab().pod(pod).spec().node) == MachineState::Up
        })
    };
    (0..UDP_FLOW_COUNT).map(flow).filter(pod_is_up).collect()
}

/// Returns whether every probe sent since `since` was answered, ignoring probes that may still be
/// in flight.
fn all_probes_answered(requests: &UdpProbeLog, since: Duration, now: Duration) -> bool {
    let until = now.saturating_sub(IN_FLIGHT_GRACE);
    let recent = requests
        .0
        .iter()
        .rev()
        .take_while(|probe| probe.sent_at >= since);
    let mut due = recent.filter(|probe| probe.sent_at <= until);
    due.all(|probe| probe.reply.is_some())
}

/// Determines why a connection broke. Runs `naru explain` on a node without a flow entry for the
/// connection, to see which backend its slot selects now.
fn diagnose_broken_connection(
    cluster: &Cluster,
    plan: &TrialPlan,
    connection: &ConnectionStatus,
) -> ConnectionFate {
    let topology = cluster.lab().topology();
    let pod = topology.pods.iter().find(|pod| pod.name == connection.pod);
    let Some(pod) = pod else {
        return ConnectionFate::Unexplained;
    };
    if cluster.machine_state(&pod.node) != MachineState::Up {
        return ConnectionFate::PodGone;
    }
    let (vip, port) = plan.frontend;
    let (from, target) = (connection.client_addr.to_string(), format!("{vip}:{port}"));
    let original_backend = format!("{}:{}", pod.address, pod.port);
    let same_backend = topology.nodes.iter().filter_map(|node| {
        let agent = cluster.agent(&node.name).ok()?;
        let explanation = agent.run_cli_json(&["explain", &from, &target]).ok()?;
        let has_no_flow_entry = explanation["from_flow"] == serde_json::json!(false);
        has_no_flow_entry
            .then(|| explanation["backend"].as_str().unwrap_or_default() == original_backend)
    });
    match same_backend.into_iter().next() {
        Some(false) => ConnectionFate::SlotChanged,
        _ => ConnectionFate::Unexplained,
    }
}

// === impl TrialRecording ===

impl TrialRecording {
    /// Computes the trial's metrics from the recorded probes and connections.
    pub fn compute_metrics(&self) -> TrialMetrics {
        let sides = || {
            [
                Some(&self.arp_probes),
                self.second_client_arp_probes.as_ref(),
            ]
            .into_iter()
            .flatten()
        };
        let longest = |metric: &dyn Fn(&ArpProbeLog) -> Duration| {
            to_millis(sides().map(metric).max().unwrap_or_default())
        };
        let mut connections = BTreeMap::new();
        for (_, fate) in &self.connections {
            *connections.entry(*fate).or_default() += 1;
        }
        let flow_gap_ms = |flow: &UdpProbeLog| {
            flow.longest_reply_gap(self.fault_started_at)
                .map_or(u64::MAX, to_millis)
        };
        TrialMetrics {
            longest_flow_gap_ms: self
                .surviving_flows
                .iter()
                .map(flow_gap_ms)
                .max()
                .unwrap_or_default(),
            probes_after_fault: self.udp_probes.count_sent_since(self.fault_started_at),
            lost_probes: self.udp_probes.count_lost(),
            longest_gap_ms: self
                .udp_probes
                .longest_reply_gap(self.fault_started_at)
                .map(to_millis),
            time_to_last_loss_ms: to_millis(
                self.udp_probes.time_to_last_loss(self.fault_started_at),
            ),
            no_owner_ms: to_millis(
                self.arp_probes
                    .time_without_responder(self.fault_started_at, self.arp_probe_interval),
            ),
            multiple_owners_ms: longest(&|log| {
                log.time_with_multiple_responders(self.fault_started_at)
            }),
            time_to_single_owner_ms: longest(&|log| {
                log.time_to_single_responder(self.fault_started_at)
            }),
            owner_changes: self.arp_probes.owner_history().len().saturating_sub(1),
            connections_by_fate: connections,
            recovered: self.recovered,
        }
    }
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
