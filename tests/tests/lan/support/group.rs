//! Builds a group of nodes, and waits for the states that its tests start from.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    thread,
};

use naru_lab::{
    Agent, AgentOptions, Cluster, ClusterOptions, IpFamilies, Lab, MachineState, PodKind,
    ServiceSpec, Topology, VipOwnership,
};

use super::scene::{SMALL_FLOW_TABLE_ARGS, VIP, cli_json, naru_binary, wait_until};

/// The addresses of the first two nodes on the LAN.
pub const PAIR_ADDRESSES: [&str; 2] = ["192.168.56.101", "192.168.56.102"];

/// The description of a group. [`start`](Self::start) runs it from shared manifests. A test that
/// prepares its hosts first calls [`build_hosts`](Self::build_hosts) and [`start_members`].
pub struct GroupBuilder {
    topology: Topology,
    options: ClusterOptions,
    ownership: VipOwnership,
}

impl GroupBuilder {
    /// Describes three nodes with the tutorial's five pods and two Services.
    pub fn tutorial() -> Self {
        Self::from_topology(Topology::three_nodes_five_pods())
    }

    /// Describes `count` nodes without pods.
    pub fn nodes(count: u8) -> Self {
        Self::from_topology(Topology::with_node_count(count))
    }

    pub fn from_topology(topology: Topology) -> Self {
        Self {
            topology,
            options: ClusterOptions::new(naru_binary()).with_agent_args(SMALL_FLOW_TABLE_ARGS),
            ownership: VipOwnership::Elected,
        }
    }

    pub fn with_ip_families(mut self, families: IpFamilies) -> Self {
        self.topology = self.topology.with_ip_families(families);
        self
    }

    pub fn with_dual_stack(self) -> Self {
        self.with_ip_families(IpFamilies::DualStack)
    }

    pub fn with_ip_forwarding(mut self) -> Self {
        self.topology = self.topology.with_ip_forwarding();
        self
    }

    /// Adds pods of `app`, which listen in the IP families that are set so far.
    pub fn with_pods(mut self, app: &str, count: usize) -> Self {
        let kind = match self.topology.ip_families.has_ipv6() {
            true => PodKind::EchoDualStack,
            false => PodKind::Echo,
        };
        self.topology.add_pods(app, kind, 3000, count);
        self
    }

    pub fn with_client(mut self, name: &str) -> Self {
        self.topology = self.topology.with_client(name);
        self
    }

    /// Replaces the tutorial's Services.
    pub fn with_services(mut self, services: impl Into<Vec<ServiceSpec>>) -> Self {
        self.options = self.options.with_services(services);
        self
    }

    pub fn with_agent_args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.options = self.options.with_agent_args(args);
        self
    }

    /// Turns gossip off, and lets the first node announce every VIP.
    pub fn with_static_owner(mut self) -> Self {
        self.ownership = VipOwnership::FirstNode;
        self
    }

    /// Keeps a node powered off until the test adds it.
    pub fn without_node(mut self, node: &str) -> Self {
        self.options = self.options.without_node(node);
        self
    }

    /// Starts an agent on every node, and waits until the agents have found each other.
    pub fn start(self) -> Cluster {
        let options = self.options.with_vip_ownership(self.ownership);
        let cluster = Cluster::start(self.topology, &options).unwrap();
        if self.ownership == VipOwnership::Elected {
            wait_until_all_members_are_ready(&cluster);
        }
        cluster
    }

    /// Builds the machines and their gossip key, without Services or agents.
    pub fn build_hosts(self) -> Lab {
        let lab = Lab::build(self.topology).unwrap();
        write_file(&lab, "gossip.key", "no secret, but long enough\n");
        lab
    }
}

/// Writes a private file into the lab's directory, as an editor would, and returns its path.
pub fn write_file(lab: &Lab, name: &str, text: &str) -> PathBuf {
    let (draft, path) = (lab.dir().join("draft"), lab.dir().join(name));
    fs::write(&draft, text).unwrap();
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(draft, &path).unwrap();
    path
}

/// Writes the configuration file that the hosts share. Returns the options of an agent that reads it.
pub fn write_config(lab: &Lab, config: &str) -> AgentOptions {
    agent_options_with_file(&write_file(lab, "naru.yaml", config))
}

/// Returns the options of an agent that reads this configuration file.
pub fn agent_options_with_file(file: &Path) -> AgentOptions {
    let options = AgentOptions::new(naru_binary()).args(SMALL_FLOW_TABLE_ARGS);
    options.arg("--config").arg(file)
}

/// Adds the group's gossip key and these seeds to an agent's options.
pub fn join_group(lab: &Lab, options: AgentOptions, seeds: &[&str]) -> AgentOptions {
    options
        .arg("--gossip-key")
        .arg(lab.dir().join("gossip.key"))
        .args(seeds.iter().flat_map(|seed| ["--join", seed]))
}

/// Starts agents on the first nodes at the same time, as a group with these gossip addresses.
pub fn start_members<const N: usize>(
    lab: &Lab,
    options: AgentOptions,
    addresses: [&str; N],
) -> [Agent; N] {
    thread::scope(|scope| {
        let starts = std::array::from_fn(|index| {
            let mut peers = addresses.to_vec();
            let options = options
                .clone()
                .args(["--gossip-address", peers.remove(index)]);
            let node = &lab.topology().nodes[index].name;
            scope.spawn(move || lab.start_agent(node, join_group(lab, options, &peers)))
        });
        starts.map(|start| start.join().unwrap().unwrap())
    })
}

/// Waits until the agents of all running nodes see each other as ready.
pub fn wait_until_all_members_are_ready(cluster: &Cluster) {
    let is_up = |agent: &&Agent| cluster.machine_state(agent.node_name()) == MachineState::Up;
    let agents = || cluster.agents().filter(is_up);
    wait_until("every node sees all nodes as ready", || {
        agents().all(|agent| {
            let members = &cli_json(agent, "status")["gossip"]["members"];
            agents().all(|peer| members[peer.node_name()]["state"] == "ready")
        })
    });
}

/// Waits until the same single node has answered ARP for the VIP several times in a row, and
/// returns its name.
pub fn wait_for_stable_owner(cluster: &Cluster) -> String {
    let mut last = Vec::new();
    let mut repeats = 0;
    wait_until("one node owns the address", || {
        let owners = cluster.probe_arp_responders(VIP).unwrap();
        repeats = if owners == last { repeats + 1 } else { 0 };
        last = owners;
        last.len() == 1 && repeats >= 5
    });
    last.remove(0)
}

/// Returns the names of all nodes other than `except`.
pub fn other_nodes(cluster: &Cluster, except: &str) -> Vec<String> {
    let nodes = cluster.lab().topology().nodes.iter();
    let others = nodes.filter(|node| node.name != except);
    others.map(|node| node.name.clone()).collect()
}
