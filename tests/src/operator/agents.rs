//! Runs a sequence with real agents, servers and clients in a LAN of network namespaces.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use naru_lab::{Agent, AgentOptions, Cgroup, Lab, PodKind, Topology};

use super::{
    HOST_COUNT, Intent, SERVER_COUNT, Sequence, Step, VIP,
    files::{PORTS, SERVER_PORT, host_name, server_address},
};

/// The time in which an agent applies an edit. It waits half a second if a service has vanished.
const EDIT_DELAY: Duration = Duration::from_millis(800);
/// The time after a step within which all new clients must be served again. It covers the handover of the
/// address at a reboot, and is too short for anyone to step in.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The time for which a new client waits. It allows for two retransmissions of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for which the last connections stay idle. It outlasts the datapath's grace periods.
const IDLE_TIME: Duration = Duration::from_secs(11);
/// The time without an answer or a reset after which a connection counts as hanging. A node holds back
/// resets for 30 s after an address has moved, and by then the client repeats a segment only every 26 s.
const HANG_TIMEOUT: Duration = Duration::from_secs(55);
const CLIENTS_PER_ROUND: usize = 8;

struct Group<'a> {
    /// The agents go first, so that they are dropped before their machines.
    agents: Vec<Agent>,
    cgroups: Vec<Cgroup>,
    lab: Lab,
    program: &'a Path,
    uses_manifests: bool,
    /// The open connections, each with its port.
    connections: Vec<(u16, TcpStream)>,
}

/// Runs `sequence` with the agent `program`.
///
/// # Errors
///
/// Returns the first violation of the rule, with the steps that lead to it.
pub fn run_sequence(sequence: &Sequence, program: &Path) -> Result<(), String> {
    let mut intent = Intent::new(&sequence.first_config);
    let mut group = Group::start(sequence, &intent, program);
    for count in 0..=sequence.steps.len() {
        if let Some(step) = sequence.steps[..count].last() {
            intent.apply(step);
            group.carry_out(step, &intent);
        }
        // The operator may take a port away from its clients.
        let has_port = |port: &u16| {
            intent
                .members
                .iter()
                .all(|member| member.config.list_ports().contains(port))
        };
        group.connections.retain(|(port, _)| has_port(port));
        let served = PORTS
            .into_iter()
            .try_for_each(|port| group.open_connections(port, &intent));
        served.map_err(|violation| group.describe_violation(sequence, count, &violation))?;
    }
    sleep(IDLE_TIME);
    let answered = group.use_connections();
    answered
        .map_err(|violation| group.describe_violation(sequence, sequence.steps.len(), &violation))
}

impl<'a> Group<'a> {
    fn start(sequence: &Sequence, intent: &Intent, program: &'a Path) -> Self {
        let mut topology = Topology::with_node_count(HOST_COUNT as u8);
        topology.add_pods("web", PodKind::Echo, SERVER_PORT, SERVER_COUNT);
        let lab = Lab::build(topology).unwrap();
        let cgroups = (0..HOST_COUNT).map(|host| lab.create_cgroup(&host_name(host)).unwrap());
        let mut group = Self {
            agents: Vec::new(),
            cgroups: cgroups.collect(),
            lab,
            program,
            uses_manifests: sequence.uses_manifests,
            connections: Vec::new(),
        };
        write_private_file(
            &group.lab.dir().join("gossip.key"),
            "no secret, but long enough\n",
        );
        group.write_files(intent);
        group.agents = thread::scope(|scope| {
            let group = &group;
            let starts =
                (0..intent.members.len()).map(|host| scope.spawn(move || group.start_agent(host)));
            Vec::from_iter(starts)
                .into_iter()
                .map(|start| start.join().unwrap())
                .collect()
        });
        group
    }

    fn find_file(&self, host: usize) -> PathBuf {
        self.lab.dir().join(format!("{}.yaml", host_name(host)))
    }

    fn write_files(&self, intent: &Intent) {
        for (host, member) in intent.members.iter().enumerate() {
            let text = member.config.render(self.uses_manifests);
            let text = if member.has_typo {
                text.replace('}', "")
            } else {
                text
            };
            if fs::read_to_string(self.find_file(host)).ok().as_ref() != Some(&text) {
                write_private_file(&self.find_file(host), &text);
            }
        }
    }

    fn start_agent(&self, host: usize) -> Agent {
        let options =
            AgentOptions::new(self.program).args(["--max-flows", "16384", "--gossip-key"]);
        let options = options.arg(self.lab.dir().join("gossip.key"));
        let options = match self.uses_manifests {
            true => options
                .arg("--cgroup")
                .arg(self.cgroups[host].path())
                .arg("--manifests"),
            false => options.arg("--config"),
        };
        self.lab
            .start_agent(&host_name(host), options.arg(self.find_file(host)))
            .unwrap()
    }

    fn carry_out(&mut self, step: &Step, intent: &Intent) {
        self.write_files(intent);
        match step {
            Step::AddHost => self.agents.push(self.start_agent(HOST_COUNT - 1)),
            step => command_agents(&mut self.agents, step, server_address),
        }
    }

    /// Waits until a whole round of new clients is served at `port`, unless no backend need be usable.
    /// Keeps some of their connections open.
    fn open_connections(&mut self, port: u16, intent: &Intent) -> Result<(), String> {
        let (deadline, client) = (Instant::now() + SETTLE_TIME, self.lab.netns("client"));
        while intent.must_any_owner_serve(port) || self.must_present_owner_serve(port, intent) {
            let connect = || {
                let mut stream =
                    TcpStream::connect_timeout(&SocketAddr::from((VIP, port)), CONNECT_TIMEOUT)?;
                send_request(&mut stream, CONNECT_TIMEOUT).map(|_| stream)
            };
            let round =
                run_at_once((0..CLIENTS_PER_ROUND).map(|_| || client.run_inside(connect).unwrap()));
            match io::Result::<Vec<_>>::from_iter(round) {
                Ok(streams) => {
                    self.connections
                        .extend(streams.into_iter().take(4).map(|stream| (port, stream)));
                    break;
                }
                Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(200)),
                Err(error) => {
                    return Err(format!(
                        "new clients of port {port} are not served: {error}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn must_present_owner_serve(&self, port: u16, intent: &Intent) -> bool {
        let owners = self
            .lab
            .probe_arp_responders("client", VIP, Duration::from_millis(150))
            .unwrap();
        let mut members = intent.members.iter().enumerate();
        members.any(|(host, member)| owners.contains(&host_name(host)) && member.must_serve(port))
    }

    /// Sends a request on every open connection. Each must get an answer or a reset.
    fn use_connections(&mut self) -> Result<(), String> {
        let requests = self.connections.iter_mut().map(|(_, stream)| {
            || {
                (
                    send_request(stream, HANG_TIMEOUT),
                    stream.local_addr().unwrap(),
                )
            }
        });
        let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
        let hanging = run_at_once(requests)
            .into_iter()
            .filter(|(result, _)| result.as_ref().is_err_and(is_timeout));
        match Vec::from_iter(hanging.map(|(_, address)| address)) {
            hanging if hanging.is_empty() => Ok(()),
            hanging => Err(format!("the connections from {hanging:?} hang")),
        }
    }

    fn describe_violation(
        &self,
        sequence: &Sequence,
        step_count: usize,
        violation: &str,
    ) -> String {
        let reports = self.agents.iter().map(|agent| {
            let flows = agent.run_cli(&["flows"]).unwrap_or_default();
            format!("\n--- {}\n{}{flows}", agent.node_name(), agent.read_log())
        });
        sequence.describe_violation(step_count, violation) + &String::from_iter(reports)
    }
}

/// Does what the operator does to the running `agents`. A command may be refused, and an agent may fail to start:
/// only the clients judge.
pub(super) fn command_agents(
    agents: &mut Vec<Agent>,
    step: &Step,
    server_address: impl Fn(usize) -> SocketAddr,
) {
    let report = |result: naru_lab::Result<()>| {
        result.unwrap_or_else(|error| println!("{step:?}: {error}"));
    };
    match *step {
        Step::Drain {
            host,
            server,
            is_drained,
            is_local,
        } => {
            let mut words = vec!["drain".to_owned(), server_address(server).to_string()];
            words.extend((!is_drained).then(|| "--undo".to_owned()));
            words.extend(is_local.then(|| "--local".to_owned()));
            report(agents[host].run_cli(&words).map(drop));
        }
        Step::Maintenance { host, is_on } => {
            let words = ["maintenance", if is_on { "on" } else { "off" }];
            report(agents[host].run_cli(&words).map(drop));
        }
        Step::Edit(..) | Step::Typo(_) => sleep(EDIT_DELAY),
        Step::Restart(ref hosts) => {
            (agents[hosts.clone()].iter()).for_each(|agent| report(agent.restart_like_systemd()));
        }
        Step::Reboot(ref hosts) => {
            (agents[hosts.clone()].iter())
                .for_each(|agent| report(agent.detach().and_then(|()| agent.restart())));
        }
        Step::AddHost => {}
        Step::RemoveHost => {
            let agent = agents.pop().unwrap();
            report(agent.detach());
            // The host comes back as a new one.
            fs::remove_dir_all(agent.state_dir()).unwrap();
        }
    }
}

pub(super) fn run_at_once<T: Send>(
    tasks: impl Iterator<Item = impl FnOnce() -> T + Send>,
) -> Vec<T> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(tasks.map(|task| scope.spawn(task)));
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// Sends a request, and returns the server's name, which ends the answer together with a newline.
pub(super) fn send_request(stream: &mut TcpStream, timeout: Duration) -> io::Result<String> {
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")?;
    let (mut answer, mut buffer) = (Vec::new(), [0; 1024]);
    while !answer.ends_with(b"\n") || answer.ends_with(b"\r\n") {
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => answer.extend(&buffer[..length]),
        }
    }
    Ok(String::from_utf8_lossy(&answer)
        .split_whitespace()
        .last()
        .unwrap_or_default()
        .to_owned())
}

/// Replaces a file in one step, as an editor does.
pub fn write_private_file(path: &Path, text: &str) {
    let draft = path.with_extension("draft");
    fs::write(&draft, text).unwrap();
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(draft, path).unwrap();
}
