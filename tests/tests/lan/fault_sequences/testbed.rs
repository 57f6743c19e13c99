//! The cluster that fault sequences run in, and the injection of each fault.

use std::{
    net::Ipv4Addr,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{Algorithm, ArpProbeLog, ArpProber, Cluster, PodKind, ServiceSpec, Topology};

use super::{
    sequence::{CLIENT, Fault, Layout, NodeFault},
    traffic::PodListeners,
};
use crate::scene::{START_TIMEOUT, cluster_options};

const ARP_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of consecutive probes that show an owner to be stable.
const STABLE_PROBES: usize = 12;

/// A cluster with one pod on each node, and a VIP for each of [`services`].
pub struct Testbed {
    pub listeners: PodListeners,
    /// The owner of each VIP before the current sequence.
    pub usual_owners: Vec<String>,
    pub cluster: Cluster,
}

/// Records which nodes answer ARP for each VIP.
pub struct OwnerWatch(Vec<ArpProber>);

/// Returns two Services with default settings, and one in mode `dsr` for each algorithm.
pub fn services() -> [ServiceSpec; 4] {
    let service = |name: &str, number: u8| {
        let vip = Ipv4Addr::new(192, 168, 56, 10 + number);
        ServiceSpec::new(name, vip, 80, 4000 + u16::from(number))
    };
    let dsr = |name, number| service(name, number).with_annotation("naru.dev/mode", "dsr");
    [
        service("default-a", 1),
        service("default-b", 2),
        dsr("dsr", 3),
        dsr("dsr-maglev", 4).with_algorithm(Algorithm::Maglev),
    ]
}

// === impl Testbed ===

impl Testbed {
    /// Starts the cluster, and waits until every VIP has an owner.
    pub fn start(layout: Layout) -> Self {
        let mut topology = Topology::with_node_count(layout.node_count);
        topology.add_pods("nest-server", PodKind::Echo, 3000, layout.node_count.into());
        let mut options = cluster_options().with_services(services());
        if layout.fast_heartbeat {
            options = options.with_agent_args(["--heartbeat-interval", "10ms"]);
        }
        let cluster = Cluster::start(topology, &options).unwrap();
        limit_retransmission_backoff(&cluster);
        let listeners = PodListeners::bind(&cluster);
        // The last agent joins the elections only after it has listened to gossip for a while.
        sleep(Duration::from_millis(1500));
        let watch = OwnerWatch::start(&cluster, Instant::now());
        let owners = watch.wait_for_owners(Duration::ZERO, START_TIMEOUT, |_| true);
        Self {
            listeners,
            usual_owners: owners.unwrap_or_else(|| panic!("{layout}: a VIP gets no single owner")),
            cluster,
        }
    }

    /// Injects a fault and reverts it after `duration`. `id` tells overlapping faults apart.
    pub fn run_fault(&self, id: usize, fault: &Fault, duration: Duration) -> naru_lab::Result<()> {
        let (cluster, lab) = (&self.cluster, self.cluster.lab());
        let hold = |()| sleep(duration);
        let (node, fault) = match fault {
            Fault::Node(node, fault) => (node, fault),
            Fault::Loss(loss) => {
                lab.start_packet_loss(id, loss).map(hold)?;
                return lab.end_packet_loss(id);
            }
        };
        let agent = cluster.agent(node)?;
        match fault {
            NodeFault::AgentPaused => agent.pause().map(hold).and_then(|()| agent.resume()),
            NodeFault::AgentKilled => agent.kill().map(hold).and_then(|()| agent.restart()),
            NodeFault::AgentStopped => agent.stop().map(hold).and_then(|()| agent.restart()),
            NodeFault::CablePulled => {
                lab.unplug_cable(node).map(hold)?;
                lab.replug_cable(node)
            }
            NodeFault::PoweredOff => {
                cluster.power_off(node).map(hold)?;
                cluster.power_on(node)
            }
            NodeFault::AddressChanged => {
                // Each node cycles through its own addresses: nuc01 has .101, .111 and so on.
                let [a, b, c, host] = cluster.node_address(node)?.octets();
                let host = 100 + (host - 100 + 10) % 140;
                cluster.change_node_address(node, Ipv4Addr::new(a, b, c, host))
            }
        }
    }
}

/// Makes the client and the pods retransmit at least once a second, on kernels that can (Linux
/// 6.15). Connections then resume sooner after a fault, and send more segments during it.
fn limit_retransmission_backoff(cluster: &Cluster) {
    if !Path::new("/proc/sys/net/ipv4/tcp_rto_max_ms").exists() {
        return;
    }
    let lab = cluster.lab();
    for name in lab.pods().iter().map(|pod| pod.name()).chain([CLIENT]) {
        // TCP gives up after a number of retransmissions, which now pass much sooner.
        let sysctls = [
            ("ipv4/tcp_rto_max_ms", "1000"),
            ("ipv4/tcp_retries2", "100"),
        ];
        lab.netns(name).set_sysctls(&sysctls).unwrap();
    }
}

// === impl OwnerWatch ===

impl OwnerWatch {
    /// Starts probing from the client. All times are relative to `start_time`.
    pub fn start(cluster: &Cluster, start_time: Instant) -> Self {
        let start_prober = |service: &ServiceSpec| {
            ArpProber::start(
                cluster.lab(),
                CLIENT,
                service.address,
                ARP_PROBE_INTERVAL,
                start_time,
            )
            .unwrap()
        };
        Self(cluster.services().iter().map(start_prober).collect())
    }

    /// Waits until every VIP has a stable owner, judged by probes sent after `since`, and `accept`
    /// approves of these owners. Returns them, or `None` after `timeout`.
    pub fn wait_for_owners(
        &self,
        since: Duration,
        timeout: Duration,
        accept: impl Fn(&[String]) -> bool,
    ) -> Option<Vec<String>> {
        let deadline = Instant::now() + timeout;
        loop {
            let owners = self
                .0
                .iter()
                .map(|prober| find_stable_owner(&prober.snapshot(), since));
            let owners = owners
                .collect::<Option<Vec<_>>>()
                .filter(|owners| accept(owners));
            if owners.is_some() || Instant::now() > deadline {
                return owners;
            }
            sleep(2 * ARP_PROBE_INTERVAL);
        }
    }

    /// Stops probing, and returns the log of each VIP.
    pub fn stop(self) -> Vec<ArpProbeLog> {
        self.0
            .into_iter()
            .map(|prober| prober.stop().unwrap())
            .collect()
    }
}

/// Returns the node that alone answered the latest probes, all of which were sent after `since`.
fn find_stable_owner(log: &ArpProbeLog, since: Duration) -> Option<String> {
    let latest = &log.0[log.0.len().checked_sub(STABLE_PROBES)?..];
    let responders = log.responders_since(latest[0].sent_at);
    // The last probe may be in flight, and a late reply counts for the following probe.
    let unanswered = latest
        .iter()
        .filter(|probe| probe.replies.is_empty())
        .count();
    let is_stable = latest[0].sent_at >= since && responders.len() == 1 && unanswered <= 2;
    responders
        .first()
        .filter(|_| is_stable)
        .map(ToString::to_string)
}
