//! The lab LAN of the `connect` benchmark.
//!
//! Each load balancer has its own node, so that its rules and programs do not affect the others. A
//! node is idle unless its candidate is being measured. All uplinks have the same offload settings.
//!
//! | node | role |
//! |---|---|
//! | `plain`, `passing` | kernel forwarding; `passing` has a pass-all XDP program on its uplink |
//! | `nftables`, `haproxy`, `naru` | load balancers |
//! | `naru-stack` | Naru with `--local-path stack` |
//! | `far` | hosts remote pods |
//! | `far-naru` | hosts remote pods, and runs Naru to receive DSR traffic |
//!
//! With ordinary cards, the LAN has only `plain`, `nftables`, `naru` and `far`.

use std::{
    collections::BTreeMap,
    env,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};
use naru_lab::{Agent, AgentOptions, Lab, Manifests, NetNs, Pod, Process, UPLINK};

use super::{client::ClientProcess, haproxy::start_haproxy, links};
use crate::{
    args::HttpWorkload,
    card::{Card, check_gro_without_xdp},
    cores::{Cores, run_on_core},
    kind::ForwarderKind,
    kubeproxy::{self, Service},
    lan::{self, NARU_NODE, POD_PORT, REMOTE_DSR_NODE, REMOTE_NODE},
};

const NARU_STACK_NODE: &str = "naru-stack";
const NODES: [&str; 8] = [
    "plain",
    "passing",
    "nftables",
    "haproxy",
    NARU_NODE,
    NARU_STACK_NODE,
    REMOTE_NODE,
    REMOTE_DSR_NODE,
];
const ORDINARY_CARD_NODES: [&str; 4] = ["plain", "nftables", NARU_NODE, REMOTE_NODE];
const PODS_PER_NODE: usize = 2;
/// Time until the agents' first sweep has ended. On a node that has just gained a VIP, the packets
/// of Maglev flows take the slow path until then.
pub(super) const FIRST_SWEEP_WAIT: Duration = Duration::from_secs(32);
/// Frontend port of the nftables and HAProxy services whose pods are on another node.
const REMOTE_SERVICE_PORT: u16 = 81;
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
/// The sysctls of the servers' namespaces.
pub(super) const SERVER_SYSCTLS: [(&str, &str); 3] = [
    // One client soon reuses its ports, and a SYN that meets TIME_WAIT may be delayed for a second.
    ("ipv4/tcp_max_tw_buckets", "0"),
    // Above 60 s, FIN_WAIT2 needs no TIME_WAIT bucket, so that the client's FIN gets an ACK.
    ("ipv4/tcp_fin_timeout", "120"),
    // Connections are idle during the turns of other candidates.
    ("ipv4/tcp_slow_start_after_idle", "0"),
];
/// The sysctl that passes bridged frames to netfilter. Not every kernel has it.
const BRIDGE_NETFILTER_SYSCTL: &str = "bridge/bridge-nf-call-iptables";
/// Maximum time for a load balancer to answer its first request after it starts.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Offload features that must be the same on all uplinks, as named by `ethtool -k`.
const OFFLOADS: [&str; 5] = [
    "rx-checksumming",
    "tx-checksumming",
    "tcp-segmentation-offload",
    "generic-segmentation-offload",
    "generic-receive-offload",
];

/// The place of the servers that answer the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerPlace {
    /// The balancer's node itself, at its own address.
    Host,
    LocalPods,
    RemotePods,
}

/// A load balancer, and the place of its servers.
#[derive(Clone, Copy, Debug)]
pub(super) struct BenchCase {
    pub(super) servers: ServerPlace,
    pub(super) forwarder: ForwarderKind,
}

/// The lab LAN with all candidates running. Dropping it stops them and removes the LAN.
pub(super) struct Testbed {
    // Fields drop in order: agents and servers must stop before the lab is removed.
    agents: Vec<Agent>,
    /// The servers other than nginx, by the name of their node or pod.
    servers: BTreeMap<String, Process>,
    lab: Lab,
    card: Card,
}

// === impl BenchCase ===

impl BenchCase {
    /// Returns the name of the node on which the servers run.
    fn server_node(self) -> &'static str {
        match (self.forwarder, self.servers) {
            (ForwarderKind::Naru(_, mode), _) => lan::backend_node_for_mode(mode),
            (_, ServerPlace::RemotePods) => REMOTE_NODE,
            (kind, _) => node_name_for(kind),
        }
    }
}

// === impl Testbed ===

impl Testbed {
    /// Builds the LAN and starts all load balancers.
    pub(super) fn build(naru: &Path, card: Card) -> Result<Self> {
        let nodes = list_nodes(card);
        let lab = Lab::build(lan::topology_with_http_pods(nodes, PODS_PER_NODE))?;
        tune_sysctls(&lab)?;
        set_up_pod_anycast(&lab)?;
        let rules = kubeproxy::nftables_ruleset(&add_vip(&lab, "nftables")?);
        lab.netns("nftables")
            .run_with_stdin("nft", &["-f", "-"], &rules)?;
        let servers = match card {
            Card::NativeXdp => {
                lab.attach_xdp_pass("passing", UPLINK)?;
                let haproxy = start_haproxy(&lab, "roundrobin", &add_vip(&lab, "haproxy")?)?;
                BTreeMap::from([("haproxy".to_owned(), haproxy)])
            }
            Card::Ordinary => {
                let mut machines = nodes.iter().chain(&["client"]);
                machines.try_for_each(|machine| links::emulate_ordinary_card(&lab, machine))?;
                start_own_servers(&lab)?
            }
        };
        let agents = run_on_core(Cores::select()?.other, || start_agents(&lab, naru, card))?;
        let testbed = Self {
            agents,
            servers,
            lab,
            card,
        };
        testbed.check_nic_offloads_match()?;
        Ok(testbed)
    }

    /// Starts a client that sends its requests through the case's candidate, and warms it up.
    pub(super) fn start_client(
        &self,
        case: BenchCase,
        workload: HttpWorkload,
    ) -> Result<ClientProcess> {
        self.wait_until_serving(case)?;
        let servers = self.list_server_pids(case);
        let (namespace, target) = (self.lab.netns("client"), self.target_address(case)?);
        let mut client = ClientProcess::start(namespace, target, workload, servers)?;
        client.warm_up()?;
        Ok(client)
    }

    /// Returns the processes that work for the case's requests.
    fn list_server_pids(&self, case: BenchCase) -> Vec<u32> {
        let node = node_name_for(case.forwarder);
        let mut processes = Vec::new();
        if case.servers == ServerPlace::Host || case.forwarder == ForwarderKind::Haproxy {
            processes.extend(self.servers.get(node));
        }
        if case.servers != ServerPlace::Host {
            for pod in lan::pods_on_node(&self.lab, case.server_node()) {
                let nginx: &Process = self.lab.pod(&pod.name);
                processes.push(self.servers.get(&pod.name).unwrap_or(nginx));
            }
        }
        processes.into_iter().filter_map(Process::pid).collect()
    }

    /// Checks that a balancer with an ordinary card has GRO and no XDP program. For a bulk workload,
    /// returns the number of frames per packet on the first machine that receives the data.
    pub(super) fn measure_aggregation(
        &self,
        case: BenchCase,
        workload: HttpWorkload,
        client: &mut ClientProcess,
    ) -> Result<Option<f64>> {
        if self.card != Card::Ordinary {
            return Ok(None);
        }
        let balancer = node_name_for(case.forwarder);
        let check = || check_gro_without_xdp(UPLINK);
        self.lab.netns(balancer).run_inside(check)??;
        let receiver = match (workload, case.servers) {
            (HttpWorkload::KeepAlive | HttpWorkload::Connection, _) => return Ok(None),
            (HttpWorkload::Bulk, ServerPlace::Host | ServerPlace::LocalPods) => "client",
            (HttpWorkload::Bulk | HttpWorkload::Upload, _) => balancer,
        };
        links::measure_aggregation(&self.lab, receiver, || client.run_batch()).map(Some)
    }

    /// Returns the address to send requests to: the host's own, the candidate's VIP, or the pods'
    /// anycast address if there is no load balancer.
    fn target_address(&self, case: BenchCase) -> Result<SocketAddr> {
        let node = node_name_for(case.forwarder);
        let vip = vip_for_node(&self.lab, node)?;
        Ok(match (case.forwarder, case.servers) {
            (_, ServerPlace::Host) => (self.lab.topology().machine_address(node)?, POD_PORT).into(),
            (ForwarderKind::Naru(algorithm, mode), _) => {
                (vip, service_port(mode, algorithm)).into()
            }
            (ForwarderKind::KernelForwarding | ForwarderKind::KernelWithXdpPass, _) => (
                pod_anycast_address(&self.lab, case.server_node())?,
                POD_PORT,
            )
                .into(),
            (_, ServerPlace::LocalPods) => (vip, POD_PORT).into(),
            (_, ServerPlace::RemotePods) => (vip, REMOTE_SERVICE_PORT).into(),
        })
    }

    /// Waits until an HTTP request through the case's candidate succeeds.
    fn wait_until_serving(&self, case: BenchCase) -> Result<()> {
        let url = format!("http://{}/", self.target_address(case)?);
        let response = lan::retry_until_ok(STARTUP_TIMEOUT, || Ok(self.lab.client().get(&url)?));
        let server = self.servers.get(node_name_for(case.forwarder));
        response.map(drop).with_context(|| match server {
            Some(haproxy) if case.forwarder == ForwarderKind::Haproxy => haproxy.read_log(),
            _ => "no answer".to_owned(),
        })
    }

    /// Installs Flannel's masquerade rules on the nodes, which makes the kernel track every
    /// connection.
    pub(super) fn install_flannel_rules(&self) -> Result<()> {
        let nodes = ["plain", "nftables", NARU_NODE, NARU_STACK_NODE].into_iter();
        for node in nodes.filter(|node| has_node(&self.lab, node)) {
            // Each scenario with these rules installs them, and they must not pile up.
            let rules = format!("add table ip flannel\nflush table ip flannel\n{FLANNEL_RULES}");
            self.lab
                .netns(node)
                .run_with_stdin("nft", &["-f", "-"], &rules)?;
        }
        Ok(())
    }

    /// Stops the agents and servers, and removes the LAN.
    pub(super) fn teardown(self) -> Result<()> {
        drop((self.agents, self.servers));
        Ok(self.lab.teardown()?)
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
        for node in list_nodes(self.card) {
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

const fn list_nodes(card: Card) -> &'static [&'static str] {
    match card {
        Card::NativeXdp => &NODES,
        Card::Ordinary => &ORDINARY_CARD_NODES,
    }
}

fn has_node(lab: &Lab, name: &str) -> bool {
    lab.topology().nodes.iter().any(|node| node.name == name)
}

/// Returns the name of the node that runs the candidate.
fn node_name_for(kind: ForwarderKind) -> &'static str {
    match kind {
        ForwarderKind::KernelWithXdpPass => "passing",
        ForwarderKind::Nftables => "nftables",
        ForwarderKind::Haproxy => "haproxy",
        ForwarderKind::Naru(..) | ForwarderKind::NaruNonVip => NARU_NODE,
        ForwarderKind::NaruWithoutBypass => NARU_STACK_NODE,
        _ => "plain",
    }
}

/// Returns the VIP of the load balancer on `node`: the node's own address minus 90.
pub(super) fn vip_for_node(lab: &Lab, node: &str) -> Result<Ipv4Addr> {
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

/// Sets sysctls for the benchmark: those of the pods, no ICMP redirects, and no netfilter on the LAN
/// bridge.
pub(super) fn tune_sysctls(lab: &Lab) -> Result<()> {
    for pod in lab.pods() {
        pod.namespace().set_sysctls(&SERVER_SYSCTLS)?;
    }
    if has_node(lab, "haproxy") {
        lab.netns("haproxy").set_sysctls(&SERVER_SYSCTLS)?;
    }
    // Linux's default range. Maglev flows from lower ports have entries.
    let client_ports = [("ipv4/ip_local_port_range", "32768 60999")];
    lab.netns("client").set_sysctls(&client_ports)?;
    let nodes = lab.topology().nodes.iter().map(|node| node.name.as_str());
    for machine in nodes.chain(["client"]) {
        lab.netns(machine).set_sysctls(&[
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

/// Returns the address that all pods of `node` share in the cases without a load balancer.
fn pod_anycast_address(lab: &Lab, node: &str) -> Result<Ipv4Addr> {
    let [.., host] = lab.topology().machine_address(node)?.octets();
    Ok(Ipv4Addr::new(10, 99, 0, host))
}

/// Routes the anycast addresses by ECMP, which spreads connections over the pods as a load balancer
/// would. The packets of the remote pods pass the node `plain` in both directions.
fn set_up_pod_anycast(lab: &Lab) -> Result<()> {
    let add_route = |machine, to: Ipv4Addr, next_hop| -> Result<()> {
        let next_hop = lab.topology().machine_address(next_hop)?;
        let line = format!("route add {to} via {next_hop}\n");
        Ok(lab.netns(machine).run_ip_batch(&line)?)
    };
    let routers = [
        ("plain", "plain"),
        ("passing", "passing"),
        (REMOTE_NODE, "plain"),
    ];
    for (node, router) in routers.into_iter().filter(|(node, _)| has_node(lab, node)) {
        let address = pod_anycast_address(lab, node)?;
        for pod in lan::pods_on_node(lab, node) {
            let line = format!("address add {address}/32 dev lo\n");
            lab.netns(&pod.name).run_ip_batch(&line)?;
        }
        let namespace = lab.netns(node);
        namespace.set_sysctls(&[("ipv4/fib_multipath_hash_policy", "1")])?;
        let hops = multipath_next_hops(lab, node);
        namespace.run_ip_batch(&format!("route add {address}{hops}\n"))?;
        add_route("client", address, router)?;
    }
    add_route("plain", pod_anycast_address(lab, REMOTE_NODE)?, REMOTE_NODE)?;
    add_route(
        REMOTE_NODE,
        lab.topology().machine_address("client")?,
        "plain",
    )
}

/// Adds the VIP of nftables or HAProxy to the uplink, as an ordinary address. Returns its services,
/// with local and with remote pods.
fn add_vip(lab: &Lab, balancer: &str) -> Result<[Service; 2]> {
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
}

/// Starts the benchmark's own HTTP server on each node, and in each pod in place of nginx. Returns
/// the processes by the name of their node or pod.
fn start_own_servers(lab: &Lab) -> Result<BTreeMap<String, Process>> {
    lab.pods().iter().try_for_each(|pod| pod.kill())?;
    let program = env::current_exe()?;
    let nodes = lab.topology().nodes.iter().map(|node| node.name.as_str());
    let start = |name: &str| {
        let (namespace, log) = (
            lab.netns(name),
            lab.dir().join(format!("{name}.server.log")),
        );
        namespace.set_sysctls(&SERVER_SYSCTLS)?;
        let process =
            namespace.spawn_process(&program.to_string_lossy(), &["http-server"], &log)?;
        Ok((name.to_owned(), process))
    };
    nodes
        .chain(lab.pods().iter().map(Pod::name))
        .map(start)
        .collect()
}

/// Starts Naru on the balancing nodes and on the DSR backend node, with a service for each of its
/// candidates. With ordinary cards there is one agent, which has the default options.
fn start_agents(lab: &Lab, naru: &Path, card: Card) -> Result<Vec<Agent>> {
    let all_services = [
        (Algorithm::RoundRobin, ForwardingMode::Local),
        (Algorithm::RoundRobin, ForwardingMode::Nat),
        (Algorithm::Maglev, ForwardingMode::Local),
        (Algorithm::Maglev, ForwardingMode::Dsr),
    ];
    let write_manifests = |balancer: &str, services: &[(Algorithm, ForwardingMode)]| {
        let manifests = Manifests::create(lab.dir().join(format!("manifests-{balancer}")))?;
        manifests.write_nodes(lab.topology())?;
        let vip = vip_for_node(lab, balancer)?;
        for &(algorithm, mode) in services {
            let service = lan::service_spec(mode, algorithm, vip, service_port(mode, algorithm));
            let pod_node = match mode {
                ForwardingMode::Local => balancer,
                _ => lan::backend_node_for_mode(mode),
            };
            manifests.write_service(&service)?;
            manifests.write_endpoints(&service, lan::pods_on_node(lab, pod_node))?;
        }
        anyhow::Ok(manifests)
    };
    if card == Card::Ordinary {
        let manifests = write_manifests(NARU_NODE, &all_services[..2])?;
        let options = AgentOptions::new(naru).with_manifests(&manifests);
        let agent = lab.start_agent(NARU_NODE, options)?;
        lan::check_backends_use_expected_mode(&agent)?;
        return Ok(vec![agent]);
    }
    let manifests = write_manifests(NARU_NODE, &all_services)?;
    let stack_manifests = write_manifests(NARU_STACK_NODE, &all_services[..3])?;
    // Maglev flows to a new local backend have entries during its first drain window.
    let start = |node, manifests, local_path| {
        let options = lan::native_agent_options(naru, manifests, node);
        lab.start_agent(
            node,
            options.args(["--drain-window", "1", "--local-path", local_path]),
        )
    };
    let agents = vec![
        start(REMOTE_DSR_NODE, &manifests, "auto")?,
        start(NARU_NODE, &manifests, "auto")?,
        start(NARU_STACK_NODE, &stack_manifests, "stack")?,
    ];
    agents[1..]
        .iter()
        .try_for_each(lan::check_backends_use_expected_mode)?;
    Ok(agents)
}
