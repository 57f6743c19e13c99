//! One LAN with hosts, servers and clients, and what its clients see of an action.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    thread::{self, sleep},
    time::Duration,
};

use naru_lab::{ClientSpec, Lab, NetNs, Process, Topology, UPLINK, retry_until_ok};

use super::{Action, ServerEvent};
use crate::operator::{
    HOST_COUNT, Intent, SERVER_COUNT, Step, VIP,
    agents::{run_at_once, send_request},
    files::{PORTS, SERVER_PORT},
};

pub(super) const CLIENTS_PER_SECOND: usize = 10;
/// The time for which a client waits. It allows for two retransmissions of the SYN.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time after an action for which clients keep coming. It covers a takeover by VRRP.
const AFTERMATH: Duration = Duration::from_millis(4500);
const OUTAGE: Duration = Duration::from_secs(4);
const RESTART_TIME: Duration = Duration::from_millis(500);
const CONNECTION_COUNT: usize = 12;

/// The present address of each server.
pub(super) type ServerAddresses = [SocketAddr; SERVER_COUNT];

/// The programs on the hosts.
pub(super) trait Balancer: Send {
    /// Brings the hosts' files and programs in line with `intent`, and does the rest of the `step` that has led to it.
    fn carry_out(
        &mut self,
        lab: &Lab,
        step: Option<&Step>,
        intent: &Intent,
        servers: &ServerAddresses,
    );
}

#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) lost_clients: usize,
    /// For each server that had connections, whether all of them still work.
    pub(super) are_connections_kept: BTreeMap<String, bool>,
}

pub(super) struct Site<B> {
    // The processes go first, so that they are dropped before their machines.
    pub(super) balancer: B,
    servers: Vec<Process>,
    addresses: ServerAddresses,
    lab: Lab,
}

impl<B: Balancer> Site<B> {
    pub(super) fn start(mut balancer: B, intent: &Intent) -> Self {
        let mut topology = Topology::with_node_count(HOST_COUNT as u8);
        let list_ip = |server| Ipv4Addr::new(192, 168, 56, 21 + server as u8);
        topology
            .clients
            .extend((0..SERVER_COUNT).map(|server| ClientSpec {
                name: name_server(server),
                address: list_ip(server),
            }));
        let lab = Lab::build(topology).unwrap();
        let servers = (0..SERVER_COUNT)
            .map(|server| start_server(&lab, server))
            .collect();
        let addresses = std::array::from_fn(|server| (list_ip(server), SERVER_PORT).into());
        balancer.carry_out(&lab, None, intent, &addresses);
        retry_until_ok(Duration::from_secs(30), || {
            connect(lab.netns("client"), PORTS[0])
        })
        .unwrap();
        sleep(AFTERMATH);
        Self {
            balancer,
            servers,
            addresses,
            lab,
        }
    }

    /// Carries `action` out while clients use `ports`.
    pub(super) fn observe_action(
        &mut self,
        action: &Action<'_>,
        intent: &Intent,
        ports: &[u16],
    ) -> Outcome {
        let client = &self.lab.netns("client").clone();
        let opened = ports
            .iter()
            .cycle()
            .take(CONNECTION_COUNT)
            .map(|&port| move || connect(client, port));
        let connections = run_at_once(opened).into_iter().flatten();
        let lost_clients = thread::scope(|scope| {
            let actor = scope.spawn(|| {
                match *action {
                    Action::Operator(step) => {
                        self.balancer
                            .carry_out(&self.lab, Some(step), intent, &self.addresses);
                    }
                    Action::Server(server, event) => self.disturb_server(server, event, intent),
                }
                sleep(AFTERMATH);
            });
            let mut clients = Vec::new();
            for &port in ports.iter().cycle().take_while(|_| !actor.is_finished()) {
                clients.push(scope.spawn(move || connect(client, port).is_err()));
                sleep(Duration::from_secs(1) / CLIENTS_PER_SECOND as u32);
            }
            clients
                .into_iter()
                .map(|client| usize::from(client.join().unwrap()))
                .sum()
        });
        let requests = connections.map(|(server, mut stream)| {
            move || (server, send_request(&mut stream, CLIENT_TIMEOUT).is_ok())
        });
        let mut are_connections_kept = BTreeMap::new();
        for (server, is_kept) in run_at_once(requests) {
            *are_connections_kept.entry(server).or_insert(true) &= is_kept;
        }
        Outcome {
            lost_clients,
            are_connections_kept,
        }
    }

    fn disturb_server(&mut self, server: usize, event: ServerEvent, intent: &Intent) {
        let (lab, name, process) = (&self.lab, name_server(server), &mut self.servers[server]);
        match event {
            ServerEvent::Restart | ServerEvent::Stop => {
                process.kill().unwrap();
                sleep(if matches!(event, ServerEvent::Stop) {
                    OUTAGE
                } else {
                    RESTART_TIME
                });
                *process = start_server(lab, server);
            }
            ServerEvent::Hang => {
                process.pause().unwrap();
                sleep(CLIENT_TIMEOUT + OUTAGE);
                process.resume().unwrap();
            }
            ServerEvent::PulledCable => {
                lab.unplug_cable(&name).unwrap();
                sleep(OUTAGE);
                lab.replug_cable(&name).unwrap();
            }
            ServerEvent::NewAddress => {
                let old = self.addresses[server].ip();
                let candidates =
                    [21, 31].map(|first| Ipv4Addr::new(192, 168, 56, first + server as u8));
                let new = candidates[usize::from(candidates[0] == old)];
                let commands = format!(
                    "address del {old}/24 dev {UPLINK}\naddress add {new}/24 dev {UPLINK}\n"
                );
                lab.netns(&name).run_ip_batch(&commands).unwrap();
                self.addresses[server].set_ip(new.into());
                sleep(OUTAGE);
                self.balancer.carry_out(lab, None, intent, &self.addresses);
            }
        }
    }
}

fn name_server(server: usize) -> String {
    format!("server{server}")
}

fn start_server(lab: &Lab, server: usize) -> Process {
    let name = name_server(server);
    let args = [
        "pod",
        "--name",
        &name,
        "--listen",
        &format!("0.0.0.0:{SERVER_PORT}"),
    ];
    let log = lab.dir().join(format!("{name}.log"));
    lab.netns(&name)
        .spawn_process(&lab.lab_binary().to_string_lossy(), &args, &log)
        .unwrap()
}

/// Returns a connection whose first request has been answered, with the name of its server.
fn connect(client: &NetNs, port: u16) -> io::Result<(String, TcpStream)> {
    let mut stream = client
        .run_inside(|| TcpStream::connect_timeout(&(VIP, port).into(), CLIENT_TIMEOUT))
        .unwrap()?;
    Ok((send_request(&mut stream, CLIENT_TIMEOUT)?, stream))
}
