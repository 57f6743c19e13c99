//! A lab with an agent on every node, configured by manifest files, and the node failures that can
//! be injected into it.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::Read;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::Duration;

use crate::agent::{Agent, AgentOptions};
use crate::container_limits::ContainerLimits;
use crate::error::{Error, Result};
use crate::lab::Lab;
use crate::manifests::{Manifests, Protocol, ServiceSpec, nodes_yaml};
use crate::pod::Pod;
use crate::topology::Topology;

/// Path of libfaketime on Debian. The library fakes the wall clock of a process.
const LIBFAKETIME_PATH: &str = match cfg!(target_arch = "aarch64") {
    true => "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
    false => "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
};

/// Time for which pods keep serving after their endpoints are removed, as with a Kubernetes preStop
/// hook.
const TERMINATION_GRACE: Duration = Duration::from_secs(1);

/// Options for the agents and Services of a [`Cluster`].
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    naru_binary: PathBuf,
    vip_ownership: VipOwnership,
    services: Vec<ServiceSpec>,
    agent_args: Vec<String>,
    fake_clocks: bool,
    absent_nodes: Vec<String>,
    agent_limits: Option<ContainerLimits>,
}

/// Selects how the node that announces a VIP is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VipOwnership {
    /// The nodes elect an owner by gossip, using a key generated for this lab.
    Elected,
    /// The first node announces all VIPs. Gossip is off, so there is no failover.
    FirstNode,
}

/// The simulated power and network state of a lab machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineState {
    /// The machine is running and reachable.
    Up,
    /// The machine is powered off.
    PoweredOff,
    /// The machine hangs: its links are up, but it sends and receives nothing.
    Frozen,
    /// The machine is running, but the first client cannot reach it.
    Unreachable,
}

/// A lab with an agent on every node. Dropping this value stops the agents and removes the lab.
#[derive(Debug)]
pub struct Cluster {
    // Fields drop in declaration order, so the agents stop before the lab is removed.
    agents: BTreeMap<String, Agent>,
    machine_states: Mutex<BTreeMap<String, MachineState>>,
    /// The lab's topology with the addresses that the nodes have now.
    current_topology: Mutex<Topology>,
    manifests: Manifests,
    services: Vec<ServiceSpec>,
    lab: Lab,
}

// === impl ClusterOptions ===

impl ClusterOptions {
    /// Creates options that run the given `naru` binary, elect VIP owners and serve
    /// [`tutorial_services`].
    pub fn new(naru: impl Into<PathBuf>) -> Self {
        Self {
            naru_binary: naru.into(),
            vip_ownership: VipOwnership::Elected,
            services: tutorial_services().to_vec(),
            agent_args: Vec::new(),
            fake_clocks: false,
            absent_nodes: Vec::new(),
            agent_limits: None,
        }
    }

    /// Sets how the node that announces each VIP is chosen.
    #[must_use]
    pub fn with_vip_ownership(self, vip_ownership: VipOwnership) -> Self {
        Self {
            vip_ownership,
            ..self
        }
    }

    /// Sets the Services to serve. The pods of the app `nest-server` are the backends of all of
    /// them.
    #[must_use]
    pub fn with_services(self, services: impl Into<Vec<ServiceSpec>>) -> Self {
        let services = services.into();
        Self { services, ..self }
    }

    /// Appends arguments to the `naru agent` command line on every node.
    #[must_use]
    pub fn with_agent_args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.agent_args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets whether each agent gets a fake wall clock, which [`Cluster::set_clock_offset`]
    /// requires.
    #[must_use]
    pub fn with_fake_clocks(self, fake_clocks: bool) -> Self {
        Self {
            fake_clocks,
            ..self
        }
    }

    /// Runs each agent with the CPU weight and the capabilities of a container.
    #[must_use]
    pub fn with_agent_limits(mut self, limits: ContainerLimits) -> Self {
        self.agent_limits = Some(limits);
        self
    }

    /// Keeps a node powered off and out of the manifests until [`Cluster::add_node`] adds it.
    #[must_use]
    pub fn without_node(mut self, node: &str) -> Self {
        self.absent_nodes.push(node.to_owned());
        self
    }

    fn build_agent_options(
        &self,
        lab: &Lab,
        manifests: &Manifests,
        key: &Path,
        node: &str,
    ) -> AgentOptions {
        let options = AgentOptions::new(&self.naru_binary).with_manifests(manifests);
        let options = match self.vip_ownership {
            VipOwnership::Elected => options.arg("--gossip-key").arg(key),
            VipOwnership::FirstNode if lab.topology().nodes[0].name == node => options,
            VipOwnership::FirstNode => options.arg("--no-announce"),
        };
        let options = options.args(&self.agent_args);
        if !self.fake_clocks {
            return options;
        }
        options
            .env("LD_PRELOAD", LIBFAKETIME_PATH)
            .env("FAKETIME_TIMESTAMP_FILE", clock_offset_path(lab, node))
            .env("FAKETIME_NO_CACHE", "1")
            // Fake only the wall clock. A real monotonic clock never jumps.
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
    }
}

/// Returns the tutorial's TCP Service and a UDP Service with the same VIP and port.
pub fn tutorial_services() -> [ServiceSpec; 2] {
    let tcp = ServiceSpec::nest_server();
    let udp = ServiceSpec {
        name: "nest-datagrams".to_owned(),
        ..tcp.clone().with_protocol(Protocol::Udp)
    };
    [tcp, udp]
}

// === impl Cluster ===

impl Cluster {
    /// Builds the lab, starts an agent on every node, and waits until all agents are ready.
    pub fn start(topology: Topology, options: &ClusterOptions) -> Result<Self> {
        if options.fake_clocks && !can_fake_clocks() {
            let subject = format!("{LIBFAKETIME_PATH} (`apt-get install libfaketime`)");
            return Err(Error::new(subject, "is not installed"));
        }
        let lab = Lab::build(topology.with_pod_network())?;
        let manifests = Manifests::create(lab.dir().join("manifests"))?;
        let key = lab.dir().join("gossip.key");
        write_gossip_key(&key)?;
        let mut cluster = Self {
            agents: BTreeMap::new(),
            machine_states: Mutex::default(),
            current_topology: Mutex::new(lab.topology().clone()),
            manifests,
            services: options.services.clone(),
            lab,
        };
        for service in &options.services {
            cluster.manifests.write_service(service)?;
        }
        let absent_nodes: Vec<&str> = options.absent_nodes.iter().map(String::as_str).collect();
        cluster.write_nodes_and_endpoints(&absent_nodes)?;
        // Start the agents sequentially, because each keeps a core busy while the kernel verifies
        // its BPF programs.
        for node in cluster.lab.topology().nodes.clone() {
            if options.fake_clocks {
                cluster.set_clock_offset(&node.name, 0)?;
            }
            let launcher = match &options.agent_limits {
                Some(limits) => cluster.lab.create_launcher(&node.name, limits)?,
                None => Vec::new(),
            };
            let options = options
                .build_agent_options(&cluster.lab, &cluster.manifests, &key, &node.name)
                .with_launcher(launcher);
            let agent = cluster.lab.start_agent(&node.name, options)?;
            cluster.agents.insert(node.name, agent);
        }
        absent_nodes
            .iter()
            .try_for_each(|node| cluster.power_off(node))?;
        Ok(cluster)
    }

    /// Returns the lab that the cluster runs in.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the manifest directory that all agents read.
    pub fn manifests(&self) -> &Manifests {
        &self.manifests
    }

    /// Returns the Services that the cluster was started with.
    pub fn services(&self) -> &[ServiceSpec] {
        &self.services
    }

    /// Returns the agent of a node, or an error if there is no such node.
    pub fn agent(&self, node: &str) -> Result<&Agent> {
        let agent = self.agents.get(node);
        let missing = || {
            Error::new(
                node,
                format!("is not one of the nodes {:?}", self.agents.keys()),
            )
        };
        agent.ok_or_else(missing)
    }

    /// Returns all agents, sorted by node name.
    pub fn agents(&self) -> impl Iterator<Item = &Agent> {
        self.agents.values()
    }

    /// Returns the simulated state of a machine, which is `Up` unless a fault was injected.
    pub fn machine_state(&self, machine: &str) -> MachineState {
        let state = self.lock_machine_states().get(machine).copied();
        state.unwrap_or(MachineState::Up)
    }

    /// Simulates a power failure: the node's switch port loses carrier, its agent and pods are
    /// killed, and its BPF state is removed.
    pub fn power_off(&self, node: &str) -> Result<()> {
        let agent = self.set_machine_state(node, MachineState::PoweredOff)?;
        // Unplug the cable first, so that the dying processes cannot notify their peers.
        self.lab.unplug_cable(node)?;
        agent.kill()?;
        self.pods_on_node(node).try_for_each(|pod| pod.kill())?;
        agent.detach()
    }

    /// Powers a node on: starts its pods, plugs its cable in, and starts its agent.
    pub fn power_on(&self, node: &str) -> Result<()> {
        self.start_pods_and_link(node)?;
        self.agent(node)?.restart()
    }

    /// Starts a node's pods and plugs its cable in, without starting its agent.
    fn start_pods_and_link(&self, node: &str) -> Result<()> {
        self.agent(node)?;
        self.pods_on_node(node).try_for_each(Pod::spawn_server)?;
        self.pods_on_node(node)
            .try_for_each(Pod::wait_until_serving)?;
        self.replug_cable(node)
    }

    /// Makes a node hang like a paused virtual machine: its links stay up, its traffic is dropped,
    /// and its processes get SIGSTOP.
    pub fn freeze_node(&self, node: &str) -> Result<()> {
        let agent = self.set_machine_state(node, MachineState::Frozen)?;
        self.lab.block_traffic(node)?;
        agent.pause()?;
        self.pods_on_node(node).try_for_each(|pod| pod.pause())
    }

    /// Resumes a frozen node. Its traffic is unblocked first, so its kernel responds before any of
    /// its processes runs.
    pub fn thaw_node(&self, node: &str) -> Result<()> {
        let agent = self.set_machine_state(node, MachineState::Up)?;
        self.lab.unblock_traffic(node)?;
        agent.resume()?;
        self.pods_on_node(node).try_for_each(|pod| pod.resume())
    }

    /// Unplugs a node's cable and marks the node as unreachable.
    pub fn unplug_cable(&self, node: &str) -> Result<()> {
        self.set_machine_state(node, MachineState::Unreachable)?;
        self.lab.unplug_cable(node)
    }

    /// Plugs a node's cable back in and marks the node as up.
    pub fn replug_cable(&self, node: &str) -> Result<()> {
        self.set_machine_state(node, MachineState::Up)?;
        self.lab.replug_cable(node)
    }

    /// Partitions the LAN, with `node` on one side and all other machines on the other. If there
    /// are several clients, the last client is on the side of `node`.
    pub fn partition_node(&self, node: &str) -> Result<()> {
        self.set_machine_state(node, MachineState::Unreachable)?;
        let topology = self.lab.topology();
        let last_client = topology.clients.iter().skip(1).next_back();
        let is_isolated = |machine: &&str| {
            *machine == node || last_client.is_some_and(|last| last.name == *machine)
        };
        let machines = topology.machines().map(|(name, _)| name);
        let (isolated, remaining): (Vec<&str>, Vec<&str>) = machines.partition(is_isolated);
        self.lab.partition_network(&[&remaining, &isolated])
    }

    /// Removes the partition that [`partition_node`](Self::partition_node) created.
    pub fn heal_partition(&self, node: &str) -> Result<()> {
        self.set_machine_state(node, MachineState::Up)?;
        self.lab.heal_partition()
    }

    /// Adds an absent node to the cluster: powers it on, writes its Node object and endpoints, and
    /// starts its agent.
    pub fn add_node(&self, node: &str) -> Result<()> {
        let is_absent =
            |name: &&str| *name != node && self.machine_state(name) == MachineState::PoweredOff;
        let nodes = self.lab.topology().nodes.iter();
        let absent_nodes: Vec<&str> = nodes.map(|node| &*node.name).filter(is_absent).collect();
        // Publish the endpoints only after their pods are serving.
        self.start_pods_and_link(node)?;
        self.write_nodes_and_endpoints(&absent_nodes)?;
        self.agent(node)?.restart()
    }

    /// Removes a node gracefully: removes its Node object and endpoints, waits for a grace period,
    /// stops its agent, and powers it off. Reverses [`add_node`](Self::add_node).
    pub fn remove_node(&self, node: &str) -> Result<()> {
        self.write_nodes_and_endpoints(&[node])?;
        sleep(TERMINATION_GRACE);
        self.agent(node)?.stop()?;
        self.power_off(node)
    }

    /// Returns the address that a node has on the LAN now.
    pub fn node_address(&self, node: &str) -> Result<Ipv4Addr> {
        self.lock_current_topology().machine_address(node)
    }

    /// Gives a node another IPv4 address on the LAN, as a new DHCP lease does. Then updates the pod
    /// routes and the Node objects. Requires [`crate::PodRoutes::Lan`] and a cluster without absent
    /// nodes.
    pub fn change_node_address(&self, node: &str, address: Ipv4Addr) -> Result<()> {
        let mut topology = self.lock_current_topology();
        let changed = topology.nodes.iter_mut().find(|other| other.name == node);
        let changed = changed.ok_or_else(|| Error::new(node, "is not a node"))?;
        let old_address = std::mem::replace(&mut changed.address, address);
        let changed = changed.clone();
        self.lab
            .replace_node_address(&topology, &changed, old_address)?;
        self.manifests.write_nodes(&topology)
    }

    /// Offsets the wall clock of a node's agent from the real time by `offset_secs` seconds.
    /// Requires [`ClusterOptions::with_fake_clocks`].
    pub fn set_clock_offset(&self, node: &str, offset_secs: i64) -> Result<()> {
        let path = clock_offset_path(&self.lab, node);
        let temp_path = path.with_extension("clock.draft");
        fs::write(&temp_path, format!("{offset_secs:+}\n"))
            .map_err(Error::io(temp_path.display()))?;
        // Replace the file atomically, because a partly written number would also be a valid
        // offset.
        fs::rename(&temp_path, &path).map_err(Error::io(path.display()))
    }

    /// Sends ARP probes for `address` from the first client, and returns the names of the nodes
    /// that replied.
    pub fn probe_arp_responders(&self, address: Ipv4Addr) -> Result<Vec<String>> {
        let client = &self.lab.topology().clients[0].name;
        let duration = Duration::from_millis(150);
        self.lab.probe_arp_responders(client, address, duration)
    }

    /// Kills all agents, then removes the lab.
    pub fn teardown(self) -> Result<()> {
        let Self { agents, lab, .. } = self;
        drop(agents);
        lab.teardown()
    }

    /// Writes the Node objects and EndpointSlices, omitting `absent_nodes` and their pods.
    fn write_nodes_and_endpoints(&self, absent_nodes: &[&str]) -> Result<()> {
        let topology = self.lock_current_topology();
        let nodes = nodes_yaml(&topology, absent_nodes);
        self.manifests.write_file("nodes.yaml", &nodes)?;
        for service in &self.services {
            let pods = topology.pods_of_app("nest-server");
            let pods = pods.filter(|pod| !absent_nodes.contains(&&*pod.node));
            self.manifests.write_endpoints(service, pods)?;
        }
        Ok(())
    }

    fn pods_on_node<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a Pod> {
        let pods = self.lab.pods().iter();
        pods.filter(move |pod| pod.spec().node == node)
    }

    /// Records the new state of a node and returns the node's agent.
    fn set_machine_state(&self, node: &str, state: MachineState) -> Result<&Agent> {
        let agent = self.agent(node)?;
        self.lock_machine_states().insert(node.to_owned(), state);
        Ok(agent)
    }

    fn lock_current_topology(&self) -> MutexGuard<'_, Topology> {
        let topology = self.current_topology.lock();
        topology.unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_machine_states(&self) -> MutexGuard<'_, BTreeMap<String, MachineState>> {
        let states = self.machine_states.lock();
        states.unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether libfaketime is installed on the host.
pub fn can_fake_clocks() -> bool {
    Path::new(LIBFAKETIME_PATH).is_file()
}

/// Returns the path of the file from which libfaketime reads the clock offset of a node's agent.
fn clock_offset_path(lab: &Lab, node: &str) -> PathBuf {
    lab.dir().join(format!("{node}.clock"))
}

/// Writes a random 32-byte gossip key in hex to a file that only its owner can read.
pub(crate) fn write_gossip_key(path: &Path) -> Result<()> {
    let mut bytes = [0; 32];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut bytes))
        .map_err(Error::io("/dev/urandom"))?;
    let text = bytes.map(|byte| format!("{byte:02x}")).concat() + "\n";
    write_private_file(path, &text)
}

/// Writes a file and sets its mode to 0600.
pub(crate) fn write_private_file(path: &Path, text: &str) -> Result<()> {
    let io_error = || Error::io(path.display());
    fs::write(path, text).map_err(io_error())?;
    fs::set_permissions(path, Permissions::from_mode(0o600)).map_err(io_error())
}
