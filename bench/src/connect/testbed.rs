//! The LAN on which candidates take turns.
//!
//! Each balancer has a node of its own, so that the rules and programs of one are not in the
//! way of another; whoever is not asked has nothing to do. All uplinks have the same offloads.
//!
//! | node | does |
//! |---|---|
//! | `plain`, `passing` | forwards; `passing` with an empty XDP program on its uplink |
//! | `nftables`, `haproxy`, `naru` | balance |
//! | `far` | has the pods of another node |
//! | `far-naru` | likewise, and runs Naru, which hands over to it |

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, Mode};
use naru_lab::{Agent, Lab, Manifests, NetNs, Process, Protocol, ServiceSpec, UPLINK};

use super::Case;
use crate::{
    kind::Kind,
    kubeproxy::{self, Service},
    lan::{self, DATAGRAMS, FAR, FAR_NARU, NARU, PORT},
};

const NODES: [&str; 7] = [
    "plain", "passing", "nftables", "haproxy", NARU, FAR, FAR_NARU,
];
const HAPROXY_LOG: &str = "haproxy.log";
/// The port of the other balancers' services whose pods are elsewhere.
const REMOTE: u16 = 81;
/// An address that all pods have, for those who ask without a balancer: routers spread its
/// connections over the pods, as a balancer does.
const SHARED: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);
/// Pods are told apart by their addresses: those of others come from the node's.
const FLANNEL: &str = "table ip flannel {
  chain postrouting {
    type nat hook postrouting priority 100
    ip saddr 10.244.0.0/16 ip daddr 10.244.0.0/16 return
    ip saddr 10.244.0.0/16 ip daddr != 224.0.0.0/4 masquerade fully-random
  }
}
";
/// Where the kernel keeps whether bridges show their frames to packet filters; not every one
/// has it.
const BRIDGE_FILTER: &str = "bridge/bridge-nf-call-iptables";
/// How long a balancer may take to answer after it was started.
const PATIENCE: Duration = Duration::from_secs(10);
/// What all uplinks have to agree on, as `ethtool -k` names it.
const OFFLOADS: [&str; 5] = [
    "rx-checksumming",
    "tx-checksumming",
    "tcp-segmentation-offload",
    "generic-segmentation-offload",
    "generic-receive-offload",
];

/// The LAN with all candidates. Dropping it removes all of it.
pub(super) struct Site {
    // Agents and servers end before the lab does.
    _agents: Vec<Agent>,
    haproxy: Process,
    lab: Lab,
}

// === impl Site ===

impl Site {
    /// Builds it, with so many pods a node.
    pub(super) fn build(naru: &Path, pods: usize) -> Result<Self> {
        let lab = Lab::build(lan::topology(&NODES, pods))?;
        like_servers(&lab)?;
        share(&lab)?;
        let haproxy = start_rivals(&lab)?;
        let agents = start_agents(&lab, naru)?;
        lab.attach_pass("passing", UPLINK)?;
        let site = Self {
            _agents: agents,
            haproxy,
            lab,
        };
        site.check_offloads()?;
        Ok(site)
    }

    /// Where the client is.
    pub(super) fn client(&self) -> &NetNs {
        self.lab.node("client")
    }

    /// The node of a candidate.
    pub(super) fn node(&self, kind: Kind) -> &NetNs {
        self.lab.node(node_of(kind))
    }

    /// The pods on the nodes of these candidates.
    pub(super) fn pods_of(&self, kinds: &[Kind]) -> Vec<&NetNs> {
        let pods = kinds
            .iter()
            .flat_map(|it| lan::pods_of(&self.lab, node_of(*it)));
        pods.map(|pod| self.lab.node(&pod.name)).collect()
    }

    /// The processes that serve: pods, and the proxy.
    pub(super) fn servers(&self) -> Vec<u32> {
        let pods = self.lab.pods().iter().filter_map(|pod| pod.pid());
        pods.chain(self.haproxy.pid()).collect()
    }

    /// A place for files.
    pub(super) fn dir(&self) -> PathBuf {
        self.lab.dir()
    }

    /// Whom to ask: the virtual address, or without a balancer the one that all pods have.
    pub(super) fn target(&self, case: Case) -> Result<SocketAddr> {
        let vip = vip_of(&self.lab, node_of(case.kind))?;
        Ok(match case.kind {
            Kind::Naru(algorithm, way) => (vip, service_port(way, algorithm)).into(),
            Kind::Nftables | Kind::Haproxy if case.way == Mode::Local => (vip, PORT).into(),
            Kind::Nftables | Kind::Haproxy => (vip, REMOTE).into(),
            _ => (SHARED, PORT).into(),
        })
    }

    /// Leads packets over the candidate's way, and lets it begin without what earlier
    /// connections have left.
    pub(super) fn prepare(&self, case: Case) -> Result<()> {
        let Case { way, kind } = case;
        let node = node_of(kind);
        if matches!(kind, Kind::Kernel | Kind::KernelXdp) {
            let topology = self.lab.topology();
            let router = topology.address_of(node)?;
            let client = topology.address_of("client")?;
            let onwards = match way {
                Mode::Local => several(&self.lab, node),
                Mode::Nat | Mode::Dsr => format!("via {}", topology.address_of(FAR)?),
            };
            let back = match way {
                Mode::Nat => format!("via {router} dev {UPLINK}"),
                Mode::Local | Mode::Dsr => format!("dev {UPLINK}"),
            };
            for (machine, to, hop) in [
                ("client", SHARED, format!("via {router}")),
                (node, SHARED, onwards),
                (FAR, client, back),
            ] {
                let line = format!("route replace {to} {hop}\n");
                self.lab.node(machine).ip(&line)?;
            }
        }
        if kind == Kind::Nftables {
            self.lab.node(node).run("conntrack", &["-F"])?;
        }
        Ok(())
    }

    /// Waits until a candidate answers.
    pub(super) fn wait(&self, case: Case) -> Result<()> {
        let url = format!("http://{}/", self.target(case)?);
        let answer = lan::retry(PATIENCE, || Ok(self.lab.client().get(&url)?));
        answer.map(drop).with_context(|| {
            let log = match case.kind {
                Kind::Haproxy => fs::read_to_string(self.dir().join(HAPROXY_LOG)),
                _ => Ok(String::new()),
            };
            let log = log.unwrap_or_default();
            format!("{}, {}: {log}", case.kind.name(), case.way)
        })
    }

    /// Gives the nodes Flannel's rules, for which the kernel tracks every connection.
    pub(super) fn masquerade(&self) -> Result<()> {
        for node in ["plain", "nftables", NARU] {
            self.lab.node(node).feed("nft", &["-f", "-"], FLANNEL)?;
        }
        Ok(())
    }

    /// Removes it.
    pub(super) fn teardown(self) -> Result<()> {
        let Self {
            _agents: agents,
            haproxy,
            lab,
        } = self;
        drop((agents, haproxy));
        Ok(lab.teardown()?)
    }

    /// Candidates whose devices do different work are not comparable.
    fn check_offloads(&self) -> Result<()> {
        let of = |namespace: &NetNs, device: &str| -> Result<Vec<String>> {
            let all = namespace.run("ethtool", &["-k", device])?;
            let lines = all.lines().map(str::trim);
            let known = |line: &&str| OFFLOADS.iter().any(|name| line.starts_with(name));
            // Whether it could be changed is of no interest.
            let value = |line: &str| line.split(" [").next().unwrap_or(line).to_owned();
            Ok(lines.filter(known).map(value).collect())
        };
        let mut first = None;
        for node in NODES {
            let uplink = of(self.lab.node(node), UPLINK)?;
            let port = of(self.lab.node("lan"), &self.lab.port(node)?)?;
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

/// The node that does it.
fn node_of(kind: Kind) -> &'static str {
    match kind {
        Kind::KernelXdp => "passing",
        Kind::Nftables => "nftables",
        Kind::Haproxy => "haproxy",
        Kind::Naru(..) => NARU,
        _ => "plain",
    }
}

/// A balancer's virtual address: its node's own, 90 below.
fn vip_of(lab: &Lab, node: &str) -> Result<Ipv4Addr> {
    let own = u32::from(lab.topology().address_of(node)?);
    Ok(Ipv4Addr::from(own - 90))
}

fn service_port(way: Mode, algorithm: Algorithm) -> u16 {
    let way = match way {
        Mode::Local => 0,
        Mode::Nat => 2,
        Mode::Dsr => 4,
    };
    PORT + way + u16::from(algorithm == Algorithm::Maglev)
}

/// A route with all pods of a node as its next hops.
fn several(lab: &Lab, node: &str) -> String {
    let hops = lan::pods_of(lab, node).map(|pod| format!(" nexthop via {}", pod.address));
    hops.collect()
}

/// Room for connections that come and go by the thousand, on whoever opens them; no shortcuts
/// past a router; and a switch that only switches.
fn like_servers(lab: &Lab) -> Result<()> {
    for machine in NODES.into_iter().chain(["client"]) {
        lab.node(machine).sysctl(&[
            ("ipv4/ip_local_port_range", "1024 65000"),
            ("ipv4/tcp_tw_reuse", "1"),
            ("ipv4/conf/all/send_redirects", "0"),
            ("ipv4/conf/default/send_redirects", "0"),
            ("ipv4/conf/eth0/send_redirects", "0"),
            ("ipv4/conf/all/accept_redirects", "0"),
            ("ipv4/conf/eth0/accept_redirects", "0"),
        ])?;
    }
    if Path::new("/proc/sys/net").join(BRIDGE_FILTER).exists() {
        lab.node("lan").sysctl(&[(BRIDGE_FILTER, "0")])?;
    }
    Ok(())
}

/// Gives all pods one more address, which their nodes spread by address and port.
fn share(lab: &Lab) -> Result<()> {
    for pod in lab.pods() {
        let line = format!("address add {SHARED}/32 dev lo\n");
        pod.namespace().ip(&line)?;
    }
    for node in ["plain", "passing", FAR] {
        let namespace = lab.node(node);
        namespace.sysctl(&[("ipv4/fib_multipath_hash_policy", "1")])?;
        let hops = several(lab, node);
        namespace.ip(&format!("route add {SHARED}{hops}\n"))?;
    }
    Ok(())
}

/// The rules of one and the process of the other; both addresses are ordinary ones.
fn start_rivals(lab: &Lab) -> Result<Process> {
    let services = |balancer: &str| -> Result<[Service; 2]> {
        let vip = vip_of(lab, balancer)?;
        let line = format!("address add {vip}/32 dev {UPLINK}\n");
        lab.node(balancer).ip(&line)?;
        let service = |port, node| Service {
            vip: (vip, port).into(),
            pods: lan::pods_of(lab, node)
                .map(|pod| (pod.address, pod.port).into())
                .collect(),
            local: node == balancer,
        };
        Ok([service(PORT, balancer), service(REMOTE, FAR)])
    };
    let rules = kubeproxy::nftables(&services("nftables")?);
    lab.node("nftables").feed("nft", &["-f", "-"], &rules)?;

    let config = lab.dir().join("haproxy.cfg");
    let text = haproxy(&services("haproxy")?);
    fs::write(&config, text).with_context(|| config.display().to_string())?;
    let args = [Path::new("-db"), Path::new("-f"), &config];
    let log = lab.dir().join(HAPROXY_LOG);
    Ok(lab.node("haproxy").start("haproxy", &args, &log)?)
}

/// HAProxy at layer 4: bytes are passed on, connections are its own on both sides.
fn haproxy(services: &[Service]) -> String {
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

/// Naru with a service for each way and algorithm, on the node that balances and on the one
/// that is handed to.
fn start_agents(lab: &Lab, naru: &Path) -> Result<Vec<Agent>> {
    let manifests = Manifests::create(lab.dir().join("manifests"))?;
    manifests.nodes(lab.topology())?;
    let vip = vip_of(lab, NARU)?;
    for way in [Mode::Local, Mode::Nat, Mode::Dsr] {
        for algorithm in [Algorithm::RoundRobin, Algorithm::Maglev] {
            let service = lan::service(way, algorithm, vip, service_port(way, algorithm));
            manifests.service(&service)?;
            manifests.endpoints(&service, lan::pods_of(lab, lan::behind(way)))?;
        }
    }
    let datagrams = ServiceSpec::new("local-datagrams", vip, DATAGRAMS, PORT).over(Protocol::Udp);
    manifests.service(&datagrams)?;
    manifests.endpoints(&datagrams, lan::pods_of(lab, NARU))?;
    let start = |node| lab.agent(node, lan::options(naru, &manifests, node));
    let agents = vec![start(FAR_NARU)?, start(NARU)?];
    lan::check_modes(&agents[1])?;
    Ok(agents)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn haproxy_knows_every_pod() {
        let pods = ["10.244.1.2:80", "10.244.1.3:80"].map(|it| it.parse().unwrap());
        let text = haproxy(&[Service {
            vip: "192.168.56.11:80".parse().unwrap(),
            pods: pods.into(),
            local: true,
        }]);
        assert!(text.contains("    bind 192.168.56.11:80\n"), "{text}");
        assert!(text.contains("    server pod1 10.244.1.3:80\n"), "{text}");
    }
}
