//! The lab LAN of the `connect` benchmark.
//!
//! Each load balancer has its own node, so that its rules and programs do not affect the others. A
//! node is idle unless its candidate is being measured. All uplinks have the same offload settings.
//!
//! | node | role |
//! |---|---|
//! | `plain`, `passing` | kernel forwarding; `passing` has a pass-all XDP program on its uplink |
//! | `nftables`, `haproxy`, `naru` | load balancers |
//! | `far` | hosts remote pods |
//! | `far-naru` | hosts remote pods, and runs Naru to receive DSR traffic |

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};
use naru_lab::{Agent, Lab, Manifests, NetNs, Process, Protocol, ServiceSpec, UPLINK};

use super::BenchCase;
use crate::{
    kind::ForwarderKind,
    kubeproxy::{self, Service},
    lan::{self, NARU_NODE, POD_PORT, REMOTE_DSR_NODE, REMOTE_NODE, UDP_SERVICE_PORT},
};

const NODES: [&str; 7] = [
    "plain",
    "passing",
    "nftables",
    "haproxy",
    NARU_NODE,
    REMOTE_NODE,
    REMOTE_DSR_NODE,
];
const HAPROXY_LOG: &str = "haproxy.log";
/// Frontend port of the nftables and HAProxy services whose pods are on another node.
const REMOTE_SERVICE_PORT: u16 = 81;
/// An anycast address on all pods, used by the cases without a load balancer. ECMP routes spread
/// its connections over the pods, as a load balancer would.
const POD_ANYCAST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);
/// Flannel's masquerade rules: pod-to-pod traffic keeps its source address, and other traffic from
/// pods gets the node's address.
pub(super) const FLANNEL_RULES: &str = "table ip flannel {
  chain postrouting {
    type nat hook postrouting priority 100
    ip saddr 10.244.0.0/16 ip daddr 10.244.0.0/16 return
    ip saddr 10.244.0.0/16 ip daddr != 224.0.0.0/4 masquerade fully-random
  }
}
";
/// The sysctl that passes bridged frames to netfilter. Not every kernel has it.
const BRIDGE_NETFILTER_SYSCTL: &str = "bridge/bridge-nf-call-iptables";
/// Maximum time for a load balancer to answer its first request after it starts.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Offload features that must be the same on all uplinks, as named by `ethtool -k`.
const OFFLOADS: [&str; 5] = [
    "rx-checksumming",
    "tx-checksumming",
    "tcp-segmentation-offload",
    "generic-segmentation-offload",
    "generic-receive-offload",
];

/// The lab LAN with all candidates running. Dropping it stops them and removes the LAN.
pub(super) struct Testbed {
    // Fields drop in order: agents and servers must stop before the lab is removed.
    _agents: Vec<Agent>,
    haproxy: Process,
    lab: Lab,
}

// === impl Testbed ===

impl Testbed {
    /// Builds the LAN with `pods_per_node` pods on each node, and starts all load balancers.
    pub(super) fn build(naru: &Path, pods_per_node: usize) -> Result<Self> {
        let lab = Lab::build(lan::topology_with_http_pods(&NODES, pods_per_node))?;
        tune_sysctls(&lab)?;
        set_up_pod_anycast(&lab)?;
        let haproxy = start_nftables_and_haproxy(&lab)?;
        let agents = start_agents(&lab, naru)?;
        lab.attach_xdp_pass("passing", UPLINK)?;
        let testbed = Self {
            _agents: agents,
            haproxy,
            lab,
        };
        testbed.check_nic_offloads_match()?;
        Ok(testbed)
    }

    /// Returns the client's network namespace.
    pub(super) fn client_namespace(&self) -> &NetNs {
        self.lab.netns("client")
    }

    /// Returns the network namespace of the node that runs the candidate.
    pub(super) fn node_namespace(&self, kind: ForwarderKind) -> &NetNs {
        self.lab.netns(node_name_for(kind))
    }

    /// Returns the network namespaces of the pods on the nodes of these candidates.
    pub(super) fn pod_namespaces(&self, kinds: &[ForwarderKind]) -> Vec<&NetNs> {
        let pods = kinds
            .iter()
            .flat_map(|kind| lan::pods_on_node(&self.lab, node_name_for(*kind)));
        pods.map(|pod| self.lab.netns(&pod.name)).collect()
    }

    /// Returns the PIDs of the pods' servers and of HAProxy.
    pub(super) fn server_pids(&self) -> Vec<u32> {
        let pods = self.lab.pods().iter().filter_map(|pod| pod.pid());
        pods.chain(self.haproxy.pid()).collect()
    }

    /// Returns the lab's directory for temporary files.
    pub(super) fn work_dir(&self) -> PathBuf {
        self.lab.dir()
    }

    /// Returns the address to send requests to: the candidate's VIP, or the pods' anycast address
    /// if there is no load balancer.
    pub(super) fn target_address(&self, case: BenchCase) -> Result<SocketAddr> {
        let vip = vip_for_node(&self.lab, node_name_for(case.forwarder))?;
        Ok(match case.forwarder {
            ForwarderKind::Naru(algorithm, mode) => (vip, service_port(mode, algorithm)).into(),
            ForwarderKind::Nftables | ForwarderKind::Haproxy
                if case.forwarding_mode == ForwardingMode::Local =>
            {
                (vip, POD_PORT).into()
            }
            ForwarderKind::Nftables | ForwarderKind::Haproxy => (vip, REMOTE_SERVICE_PORT).into(),
            _ => (POD_ANYCAST_ADDRESS, POD_PORT).into(),
        })
    }

    /// Prepares a measurement: routes traffic along the case's path for the kernel candidates, and
    /// flushes conntrack entries of earlier runs for nftables.
    pub(super) fn prepare_routes_and_conntrack(&self, case: BenchCase) -> Result<()> {
        let BenchCase {
            forwarding_mode,
            forwarder,
        } = case;
        let node = node_name_for(forwarder);
        if matches!(
            forwarder,
            ForwarderKind::KernelForwarding | ForwarderKind::KernelWithXdpPass
        ) {
            let topology = self.lab.topology();
            let router = topology.machine_address(node)?;
            let client = topology.machine_address("client")?;
            let forward_next_hop = match forwarding_mode {
                ForwardingMode::Local => multipath_next_hops(&self.lab, node),
                ForwardingMode::Nat | ForwardingMode::Dsr => {
                    format!("via {}", topology.machine_address(REMOTE_NODE)?)
                }
            };
            let return_next_hop = match forwarding_mode {
                ForwardingMode::Nat => format!("via {router} dev {UPLINK}"),
                ForwardingMode::Local | ForwardingMode::Dsr => format!("dev {UPLINK}"),
            };
            for (machine, to, next_hop) in [
                ("client", POD_ANYCAST_ADDRESS, format!("via {router}")),
                (node, POD_ANYCAST_ADDRESS, forward_next_hop),
                (REMOTE_NODE, client, return_next_hop),
            ] {
                let line = format!("route replace {to} {next_hop}\n");
                self.lab.netns(machine).run_ip_batch(&line)?;
            }
        }
        if forwarder == ForwarderKind::Nftables {
            self.lab.netns(node).run("conntrack", &["-F"])?;
        }
        Ok(())
    }

    /// Waits until an HTTP request through the case's candidate succeeds.
    pub(super) fn wait_until_serving(&self, case: BenchCase) -> Result<()> {
        let url = format!("http://{}/", self.target_address(case)?);
        let response = lan::retry_until_ok(STARTUP_TIMEOUT, || Ok(self.lab.client().get(&url)?));
        response.map(drop).with_context(|| {
            let log = match case.forwarder {
                ForwarderKind::Haproxy => fs::read_to_string(self.work_dir().join(HAPROXY_LOG)),
                _ => Ok(String::new()),
            };
            let log = log.unwrap_or_default();
            format!("{}, {}: {log}", case.forwarder.name(), case.forwarding_mode)
        })
    }

    /// Installs Flannel's masquerade rules on the nodes, which makes the kernel track every
    /// connection.
    pub(super) fn install_flannel_rules(&self) -> Result<()> {
        for node in ["plain", "nftables", NARU_NODE] {
            self.lab
                .netns(node)
                .run_with_stdin("nft", &["-f", "-"], FLANNEL_RULES)?;
        }
        Ok(())
    }

    /// Stops the agents and HAProxy, and removes the LAN.
    pub(super) fn teardown(self) -> Result<()> {
        let Self {
            _agents: agents,
            haproxy,
            lab,
        } = self;
        drop((agents, haproxy));
        Ok(lab.teardown()?)
    }

    /// Checks that all uplinks and their switch ports have the same offload settings. Otherwise the
    /// results would not be comparable.
    fn check_nic_offloads_match(&self) -> Result<()> {
        let read_offloads = |namespace: &NetNs, device: &str| -> Result<Vec<String>> {
            let features = namespace.run("ethtool", &["-k", device])?;
            let lines = features.lines().map(str::trim);
            let is_compared = |line: &&str| OFFLOADS.iter().any(|name| line.starts_with(name));
            // Strip suffixes such as `[fixed]`: only the current value matters.
            let value = |line: &str| line.split(" [").next().unwrap_or(line).to_owned();
            Ok(lines.filter(is_compared).map(value).collect())
        };
        let mut first = None;
        for node in NODES {
            let uplink = read_offloads(self.lab.netns(node), UPLINK)?;
            let port = read_offloads(self.lab.netns("lan"), &self.lab.switch_port_name(node)?)?;
            let both = (uplink, port);
            let first = first.get_or_insert_with(|| both.clone());
            ensure!(
                *first == both,
                "offloads differ: {node} has {both:?}, others {first:?}"
            );
        }
        Ok(())
    }
}

/// Returns the name of the node that runs the candidate.
fn node_name_for(kind: ForwarderKind) -> &'static str {
    match kind {
        ForwarderKind::KernelWithXdpPass => "passing",
        ForwarderKind::Nftables => "nftables",
        ForwarderKind::Haproxy => "haproxy",
        ForwarderKind::Naru(..) => NARU_NODE,
        _ => "plain",
    }
}

/// Returns the VIP of the load balancer on `node`: the node's own address minus 90.
fn vip_for_node(lab: &Lab, node: &str) -> Result<Ipv4Addr> {
    let node_address = u32::from(lab.topology().machine_address(node)?);
    Ok(Ipv4Addr::from(node_address - 90))
}

fn service_port(mode: ForwardingMode, algorithm: Algorithm) -> u16 {
    let mode_offset = match mode {
        ForwardingMode::Local => 0,
        ForwardingMode::Nat => 2,
        ForwardingMode::Dsr => 4,
    };
    POD_PORT + mode_offset + u16::from(algorithm == Algorithm::Maglev)
}

/// Returns the `ip route` arguments for a multipath route with every pod on `node` as a next hop.
fn multipath_next_hops(lab: &Lab, node: &str) -> String {
    let hops = lan::pods_on_node(lab, node).map(|pod| format!(" nexthop via {}", pod.address));
    hops.collect()
}

/// Sets sysctls for the benchmark: a wide ephemeral port range and TIME_WAIT reuse for high
/// connection rates, no ICMP redirects, and no netfilter on the LAN bridge.
fn tune_sysctls(lab: &Lab) -> Result<()> {
    for machine in NODES.into_iter().chain(["client"]) {
        lab.netns(machine).set_sysctls(&[
            ("ipv4/ip_local_port_range", "1024 65000"),
            ("ipv4/tcp_tw_reuse", "1"),
            ("ipv4/conf/all/send_redirects", "0"),
            ("ipv4/conf/default/send_redirects", "0"),
            ("ipv4/conf/eth0/send_redirects", "0"),
            ("ipv4/conf/all/accept_redirects", "0"),
            ("ipv4/conf/eth0/accept_redirects", "0"),
        ])?;
    }
    if Path::new("/proc/sys/net")
        .join(BRIDGE_NETFILTER_SYSCTL)
        .exists()
    {
        lab.netns("lan")
            .set_sysctls(&[(BRIDGE_NETFILTER_SYSCTL, "0")])?;
    }
    Ok(())
}

/// Adds the anycast address to all pods, and ECMP routes to it, hashed by address and port, to
/// their nodes.
fn set_up_pod_anycast(lab: &Lab) -> Result<()> {
    for pod in lab.pods() {
        let line = format!("address add {POD_ANYCAST_ADDRESS}/32 dev lo\n");
        pod.namespace().run_ip_batch(&line)?;
    }
    for node in ["plain", "passing", REMOTE_NODE] {
        let namespace = lab.netns(node);
        namespace.set_sysctls(&[("ipv4/fib_multipath_hash_policy", "1")])?;
        let hops = multipath_next_hops(lab, node);
        namespace.run_ip_batch(&format!("route add {POD_ANYCAST_ADDRESS}{hops}\n"))?;
    }
    Ok(())
}

/// Installs kube-proxy's nftables rules and starts HAProxy. Both VIPs are ordinary addresses on the
/// uplink. Returns the HAProxy process.
fn start_nftables_and_haproxy(lab: &Lab) -> Result<Process> {
    let services = |balancer: &str| -> Result<[Service; 2]> {
        let vip = vip_for_node(lab, balancer)?;
        let line = format!("address add {vip}/32 dev {UPLINK}\n");
        lab.netns(balancer).run_ip_batch(&line)?;
        let service = |port, node| Service {
            vip: (vip, port).into(),
            pods: lan::pods_on_node(lab, node)
                .map(|pod| (pod.address, pod.port).into())
                .collect(),
            has_local_traffic_policy: node == balancer,
        };
        Ok([
            service(POD_PORT, balancer),
            service(REMOTE_SERVICE_PORT, REMOTE_NODE),
        ])
    };
    let rules = kubeproxy::nftables_ruleset(&services("nftables")?);
    lab.netns("nftables")
        .run_with_stdin("nft", &["-f", "-"], &rules)?;

    let config = lab.dir().join("haproxy.cfg");
    let text = haproxy_config(&services("haproxy")?);
    fs::write(&config, text).with_context(|| config.display().to_string())?;
    let args = [Path::new("-db"), Path::new("-f"), &config];
    let log = lab.dir().join(HAPROXY_LOG);
    Ok(lab.netns("haproxy").spawn_process("haproxy", &args, &log)?)
}

/// Returns an HAProxy configuration in TCP mode, which terminates the client's connection and opens
/// its own to the pod.
fn haproxy_config(services: &[Service]) -> String {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut text = format!(
        "global
    maxconn 4000
    nbthread {threads}
defaults
    mode tcp
    balance roundrobin
    timeout connect 5s
    timeout client 60s
    timeout server 60s
"
    );
    for Service { vip, pods, .. } in services {
        text += &format!("listen service-{}\n    bind {vip}\n", vip.port());
        for (index, pod) in pods.iter().enumerate() {
            text += &format!("    server pod{index} {pod}\n");
        }
    }
    text
}

/// Starts Naru on the balancing node and on the DSR backend node, with one service per forwarding
/// mode and algorithm.
fn start_agents(lab: &Lab, naru: &Path) -> Result<Vec<Agent>> {
    let manifests = Manifests::create(lab.dir().join("manifests"))?;
    manifests.write_nodes(lab.topology())?;
    let vip = vip_for_node(lab, NARU_NODE)?;
    for mode in [
        ForwardingMode::Local,
        ForwardingMode::Nat,
        ForwardingMode::Dsr,
    ] {
        for algorithm in [Algorithm::RoundRobin, Algorithm::Maglev] {
            let service = lan::service_spec(mode, algorithm, vip, service_port(mode, algorithm));
            manifests.write_service(&service)?;
            manifests.write_endpoints(
                &service,
                lan::pods_on_node(lab, lan::backend_node_for_mode(mode)),
            )?;
        }
    }
    let udp_service = ServiceSpec::new("local-datagrams", vip, UDP_SERVICE_PORT, POD_PORT)
        .with_protocol(Protocol::Udp);
    manifests.write_service(&udp_service)?;
    manifests.write_endpoints(&udp_service, lan::pods_on_node(lab, NARU_NODE))?;
    let start = |node| lab.start_agent(node, lan::agent_options(naru, &manifests, node));
    let agents = vec![start(REMOTE_DSR_NODE)?, start(NARU_NODE)?];
    lan::check_backends_use_expected_mode(&agents[1])?;
    Ok(agents)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn haproxy_config_binds_the_vip_and_lists_the_pods() {
        let pods = ["10.244.1.2:80", "10.244.1.3:80"].map(|pod| pod.parse().unwrap());
        let text = haproxy_config(&[Service {
            vip: "192.168.56.11:80".parse().unwrap(),
            pods: pods.into(),
            has_local_traffic_policy: true,
        }]);
        assert!(text.contains("    bind 192.168.56.11:80\n"), "{text}");
        assert!(text.contains("    server pod1 10.244.1.3:80\n"), "{text}");
    }
}
