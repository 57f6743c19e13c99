//! A running scenario: its network, servers and agents, and the injection of its faults.

use std::{
    fs,
    net::Ipv4Addr,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    thread::{self, sleep},
    time::Duration,
};

use super::{
    Scenario, Value,
    capture::{self, ForeignPacket},
    configuration::Configuration,
    events::{Fault, NodeFault, TimedFault},
    network::Network,
    plan::{Backend, LAN, ROUTER, host_in, node_name},
    traffic::{self, Phase},
};
use crate::{
    agent::{Agent, AgentOptions},
    cgroup::Cgroup,
    cluster::write_gossip_key,
    error::{Error, Result},
    host_command::{run_command, system_command},
    lab::Lab,
    process::Process,
};

/// The file in the lab's directory whose presence makes the agents' disks full.
const DISK_FULL_MARKER: &str = "disk-full";
/// The time between two agents in a rolling restart.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// A scenario whose servers and agents run. Dropping this value removes the lab.
#[derive(Debug)]
pub struct RunningScenario {
    // Fields drop in declaration order, so the processes stop before the lab is removed.
    agents: Vec<Agent>,
    servers: Vec<Process>,
    captures: Vec<Process>,
    /// The cgroup of each node, if pods or processes of a node are clients.
    cgroups: Vec<Cgroup>,
    node_addresses: Mutex<Vec<Ipv4Addr>>,
    network: Network,
}

impl RunningScenario {
    /// Builds the network, and starts the servers and an agent of the binary `naru` on each node.
    pub fn start(scenario: Scenario, naru: &Path) -> Result<Self> {
        let network = Network::build(scenario)?;
        network.install_rules()?;
        if scenario.has(Value::FirewallClosed) {
            network.track_backend_connections()?;
        }
        let nodes = &network.lab.topology().nodes;
        let needs_cgroups = scenario.has_any(&[Value::PodClient, Value::NodeClient]);
        let cgroups = nodes.iter().filter(|_| needs_cgroups);
        let cgroups = cgroups.map(|node| network.lab.create_cgroup(&node.name));
        let mut running = Self {
            agents: Vec::new(),
            servers: Vec::new(),
            captures: Vec::new(),
            cgroups: cgroups.collect::<Result<_>>()?,
            node_addresses: Mutex::new(nodes.iter().map(|node| node.address).collect()),
            network,
        };
        write_gossip_key(&running.key_path())?;
        if scenario.has(Value::NamedBackends) {
            running.write_hosts_files()?;
        }
        for backend in scenario.backends() {
            let log = running.lab().dir().join(format!("{}.log", backend.name));
            let server = Process::new(&backend.name, log);
            running.start_server(&server, &backend)?;
            running.servers.push(server);
            let capture = capture::start_capture(running.lab(), scenario, &backend)?;
            running.captures.push(capture);
        }
        // The agents start one by one, because each keeps a core busy while its programs are verified.
        for node in 0..scenario.node_count() {
            running.write_configuration(node, false)?;
            let options = running.build_agent_options(node, naru);
            let agent = running.lab().start_agent(&node_name(node), options)?;
            running.agents.push(agent);
        }
        Ok(running)
    }

    /// Returns the scenario that runs.
    pub fn scenario(&self) -> Scenario {
        self.network.scenario
    }

    /// Returns the lab that the scenario runs in.
    pub fn lab(&self) -> &Lab {
        &self.network.lab
    }

    /// Returns the agents, by the index of their node.
    pub fn agents(&self) -> &[Agent] {
        &self.agents
    }

    /// Returns the cgroup in which the agent of a node serves the node's processes, if it does.
    pub fn cgroup(&self, node: u8) -> Option<&Cgroup> {
        self.cgroups.get(usize::from(node))
    }

    /// Returns the path of a node's manifests or configuration file.
    pub fn configuration_path(&self, node: u8) -> PathBuf {
        self.lab().dir().join(format!("{}.yaml", node_name(node)))
    }

    /// Starts a client process on `machine`, and in the cgroup of `node` if there is one. Its log
    /// consists of [`traffic::Record`]s.
    pub fn start_client(&self, machine: &str, node: Option<u8>) -> Result<Process> {
        let (scenario, dir) = (self.scenario(), self.lab().dir());
        let client = Process::new(machine, dir.join(format!("{machine}.traffic")));
        let mut command = self.lab().netns(machine).command("sh");
        let cgroup = node.and_then(|node| self.cgroup(node));
        let procs = cgroup.map_or_else(|| "/dev/null".into(), Cgroup::procs_file);
        command.args(["-ec", r#"echo $$ > "$0"; exec "$@""#]);
        command.arg(procs).arg(self.lab().lab_binary());
        command.arg("scenario-client").arg(dir);
        client.spawn(command.arg(scenario.to_string()))?;
        Ok(client)
    }

    /// Returns, for each backend, the packets that it has got and that no client has sent.
    pub fn list_foreign_packets(&self) -> Vec<Vec<ForeignPacket>> {
        self.captures.iter().map(capture::read_packets).collect()
    }

    /// Tells all clients and servers that a phase has begun.
    pub fn begin_phase(&self, phase: Phase) -> Result<()> {
        let path = phase.marker_path(&self.lab().dir());
        fs::write(&path, "").map_err(Error::io(path.display()))
    }

    /// Runs each fault on its own thread, so that a slow restart does not delay the others. Returns
    /// the period of each, as [`traffic::now`] tells the time, and whether it could be reverted.
    pub fn run_faults(&self, faults: &[TimedFault]) -> Vec<(Range<Duration>, Result<()>)> {
        let run = |id, timed: &TimedFault| {
            sleep(timed.start);
            let start = traffic::now();
            let result = self.run_fault(id, &timed.fault, timed.duration);
            (start..traffic::now(), result)
        };
        thread::scope(|scope| {
            let faults = faults.iter().enumerate();
            let threads = faults.map(|(id, timed)| scope.spawn(move || run(id, timed)));
            let threads = threads.collect::<Vec<_>>().into_iter();
            threads
                .map(|thread| {
                    thread
                        .join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                })
                .collect()
        })
    }

    /// Cuts a node's power: it loses its carrier, its agent, its programs and conntrack's entries.
    pub fn power_off(&self, node: u8) -> Result<()> {
        // The cables go first, so that the dying agent cannot notify its peers.
        self.set_cables(node, "down")?;
        self.network.set_heartbeat_card(node, "down")?;
        let agent = &self.agents[usize::from(node)];
        agent.kill()?;
        agent.detach()?;
        let namespace = self.lab().netns(agent.node_name());
        namespace.run("conntrack", &["--flush"]).map(drop)
    }

    /// Reverts [`power_off`](Self::power_off).
    pub fn power_on(&self, node: u8) -> Result<()> {
        self.set_cables(node, "up")?;
        self.network.set_heartbeat_card(node, "up")?;
        self.agents[usize::from(node)].restart()
    }

    /// Kills all processes, then removes the lab.
    pub fn teardown(self) -> Result<()> {
        drop((self.agents, self.servers, self.captures));
        self.network.lab.teardown()
    }

    /// Injects a fault and reverts it after `duration`. `id` tells overlapping faults apart.
    fn run_fault(&self, id: usize, fault: &Fault, duration: Duration) -> Result<()> {
        let (lab, hold) = (self.lab(), |()| sleep(duration));
        match fault {
            Fault::Node(node, fault) => self.run_node_fault(*node, *fault, duration),
            Fault::Loss(loss) => {
                lab.start_packet_loss(id, loss).map(hold)?;
                lab.end_packet_loss(id)
            }
            Fault::RollingRestart => {
                let restart =
                    |agent: &Agent| agent.restart_like_systemd().map(|()| sleep(RESTART_PAUSE));
                self.agents.iter().try_for_each(restart)
            }
            Fault::DiskFull => {
                self.set_disks_full(true)?;
                let restarted = self.agents[0].restart_like_systemd().map(hold);
                self.set_disks_full(false).and(restarted)
            }
            Fault::SwitchOutage => {
                lab.replace_switch_table("outage", "drop\n").map(hold)?;
                lab.replace_switch_table("outage", "")
            }
            Fault::FirewallClosed | Fault::DataBlocked => {
                let condition = match fault {
                    Fault::FirewallClosed => "ct state new meta l4proto { tcp, udp }",
                    _ => "tcp flags & psh == psh",
                };
                self.network
                    .set_backend_firewalls(Some(condition))
                    .map(hold)?;
                self.network.set_backend_firewalls(None)
            }
            Fault::ServerDies => {
                self.servers[0].kill().map(hold)?;
                self.start_server(&self.servers[0], &self.scenario().backends()[0])
            }
            Fault::BackendsDrained => {
                self.drain_backends(&[])?;
                for machine in [ROUTER, "client"] {
                    self.network.ip(machine, "neighbour flush all\n")?;
                }
                sleep(duration);
                self.drain_backends(&["--undo"])
            }
        }
    }

    fn run_node_fault(&self, node: u8, fault: NodeFault, duration: Duration) -> Result<()> {
        let (agent, hold) = (&self.agents[usize::from(node)], |()| sleep(duration));
        match fault {
            NodeFault::AgentPaused => agent.pause().map(hold).and_then(|()| agent.resume()),
            NodeFault::AgentKilled => agent.kill().map(hold).and_then(|()| agent.restart()),
            NodeFault::AgentStopped => agent.stop().map(hold).and_then(|()| agent.restart()),
            NodeFault::Detached => agent.detach().map(hold).and_then(|()| agent.restart()),
            NodeFault::CablePulled => {
                self.set_cables(node, "down").map(hold)?;
                self.set_cables(node, "up")
            }
            NodeFault::CutOff => {
                let ports = self.network.switch_ports(node)?.join(", ");
                let rules = format!("iifname {{ {ports} }} drop\noifname {{ {ports} }} drop\n");
                self.lab().replace_switch_table("cut", &rules).map(hold)?;
                self.lab().replace_switch_table("cut", "")
            }
            NodeFault::PoweredOff => self
                .power_off(node)
                .map(hold)
                .and_then(|()| self.power_on(node)),
            NodeFault::AddressChanged => self.change_address(node).map(hold),
            NodeFault::Edited => self.write_configuration(node, true).map(hold),
        }
    }

    /// Runs `naru drain` with `options` for each backend on each node.
    fn drain_backends(&self, options: &[&str]) -> Result<()> {
        let scenario = self.scenario();
        for agent in &self.agents {
            for backend in scenario.backends() {
                let ip = scenario.backend_address(&backend).ip().to_string();
                agent.run_cli(&[&["drain", &ip], options].concat())?;
            }
        }
        Ok(())
    }

    fn set_cables(&self, node: u8, state: &str) -> Result<()> {
        let ports = self.network.switch_ports(node)?.into_iter();
        let commands = ports.map(|port| format!("link set {port} {state}\n"));
        self.network.ip("lan", &commands.collect::<String>())
    }

    /// Gives a node another address, as a new DHCP lease does. Then updates the routes to its pods
    /// and the files, as a CNI plugin and a kubelet would.
    fn change_address(&self, node: u8) -> Result<()> {
        let (network, scenario, name) = (&self.network, self.scenario(), &*node_name(node));
        let mut addresses = self.lock_node_addresses();
        let old_host = addresses[usize::from(node)].octets()[3];
        let new_host = if old_host < 110 { 111 } else { 101 } + node;
        addresses[usize::from(node)] = host_in(LAN, new_host);
        drop(addresses);
        let promote = [("ipv4/conf/all/promote_secondaries", "1")];
        self.lab().netns(name).set_sysctls(&promote)?;
        network.change_address("add", name, network.lan_interface(), LAN, new_host)?;
        network.change_address("del", name, network.lan_interface(), LAN, old_host)?;
        network.route_pods(ROUTER, node, host_in(LAN, new_host))?;
        (0..scenario.node_count()).try_for_each(|other| {
            if other != node {
                network.route_pods(&node_name(other), node, host_in(LAN, new_host))?;
            }
            self.write_configuration(other, false)
        })
    }

    /// Makes every write of the agents to a file fail or succeed. A limit on the size of files does
    /// that without a mount, which would outlive a test that is killed.
    fn set_disks_full(&self, are_full: bool) -> Result<()> {
        let marker = self.lab().dir().join(DISK_FULL_MARKER);
        let (changed, limit) = match are_full {
            true => (fs::write(&marker, ""), "--fsize=0:"),
            false => (fs::remove_file(&marker), "--fsize=unlimited:"),
        };
        changed.map_err(Error::io(marker.display()))?;
        let mut pids = self.agents.iter().filter_map(|agent| agent.pid());
        pids.try_for_each(|pid| {
            run_command(system_command("prlimit").args([limit, &format!("--pid={pid}")])).map(drop)
        })
    }

    fn build_agent_options(&self, node: u8, naru: &Path) -> AgentOptions {
        let configuration = Configuration {
            scenario: self.scenario(),
            node_addresses: &self.lock_node_addresses(),
            is_edited: false,
        };
        let (file, key) = (self.configuration_path(node), self.key_path());
        let marker = self.lab().dir().join(DISK_FULL_MARKER);
        let script = r#"trap '' XFSZ; [ ! -e "$0" ] || ulimit -S -f 0; exec "$@""#;
        let launcher = ["sh", "-c", script, &marker.to_string_lossy()].map(str::to_owned);
        let options = AgentOptions::new(naru).with_launcher(launcher.into());
        let options = options.args(configuration.render_arguments(node, &file, &key));
        match self.cgroup(node) {
            Some(cgroup) => options.arg("--cgroup").arg(cgroup.path()),
            None => options,
        }
    }

    fn write_configuration(&self, node: u8, is_edited: bool) -> Result<()> {
        // The lock also keeps two faults from writing the same draft.
        let node_addresses = &self.lock_node_addresses();
        let configuration = Configuration {
            scenario: self.scenario(),
            node_addresses,
            is_edited,
        };
        let path = self.configuration_path(node);
        let draft = path.with_extension("draft");
        fs::write(&draft, configuration.render_file())
            .and_then(|()| fs::rename(&draft, &path))
            .map_err(Error::io(path.display()))
    }

    fn start_server(&self, server: &Process, backend: &Backend) -> Result<()> {
        let (scenario, lab) = (self.scenario(), self.lab());
        let mut command = lab.netns(&backend.machine).command(lab.lab_binary());
        command.arg("scenario-server").arg(lab.dir());
        command.args([
            &backend.name,
            &scenario.backend_address(backend).to_string(),
        ]);
        if scenario.has_any(&[Value::Direct, Value::Floating]) {
            command.arg(scenario.frontend().to_string());
        }
        if scenario.has(Value::Floating) {
            command.arg(format!("127.0.0.1:{}", scenario.frontend().port()));
        }
        let earlier_log = server.read_log();
        server.spawn(&mut command)?;
        server.wait_ready(SERVER_TIMEOUT, || match server.read_log() == earlier_log {
            true => Err(server.make_error("does not listen yet")),
            false => Ok(()),
        })
    }

    fn write_hosts_files(&self) -> Result<()> {
        let scenario = self.scenario();
        let render_line = |backend: &Backend| {
            format!(
                "{} {}\n",
                scenario.backend_address(backend).ip(),
                backend.name
            )
        };
        let lines: String = scenario.backends().iter().map(render_line).collect();
        (0..scenario.node_count())
            .try_for_each(|node| self.lab().write_hosts_file(&node_name(node), &lines))
    }

    fn key_path(&self) -> PathBuf {
        self.lab().dir().join("gossip.key")
    }

    fn lock_node_addresses(&self) -> MutexGuard<'_, Vec<Ipv4Addr>> {
        let addresses = self.node_addresses.lock();
        addresses.unwrap_or_else(PoisonError::into_inner)
    }
}
