//! The requests that follow each step, and the parts of their answers that the twins compare.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
};

use crate::{
    plan::{
        FAMILIES, Family, HOST_FRONTEND_PORT, HOSTS, INTERNET_ADDRESS, Machine, PUBLISHED_PORT,
        SERVER_PORTS, SSH_PORT, VIP_PORT, find_host_by_address, second_address,
    },
    sequence::{OutageCause, State},
    worker::{Answer, Transport},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Probe {
    pub(crate) client: Machine,
    /// The destination, or its counterpart in IPv4.
    pub(crate) destination: SocketAddrV4,
    pub(crate) family: Family,
    pub(crate) transport: Transport,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fate {
    /// A server has answered a request that is not for a frontend.
    Answered {
        server: Machine,
        source: IpAddr,
    },
    /// A backend has answered. `balancer` is known only for the clients that are not on or behind a host.
    Balanced {
        backend_port: u16,
        balancer: Option<usize>,
    },
    Refused,
    Unanswered,
}

pub(crate) type Observation = BTreeMap<Probe, Fate>;

impl Probe {
    pub(crate) const fn is_for_vip(&self) -> bool {
        self.destination.port() == VIP_PORT
    }

    pub(crate) const fn is_for_frontend(&self) -> bool {
        self.is_for_vip() || self.destination.port() == HOST_FRONTEND_PORT
    }

    pub(crate) fn judge_answer(&self, answer: Answer) -> Fate {
        match answer {
            Answer::Served(reply) if self.is_for_frontend() => {
                let balancer = reply
                    .server
                    .find_host()
                    .or(find_host_by_address(reply.source));
                Fate::Balanced {
                    backend_port: reply.port,
                    balancer: balancer.filter(|_| self.client.find_host().is_none()),
                }
            }
            Answer::Served(reply) => Fate::Answered {
                server: reply.server,
                source: reply.source,
            },
            Answer::Refused => Fate::Refused,
            Answer::Missing => Fate::Unanswered,
        }
    }
}

impl Fate {
    pub(crate) const fn is_served(self) -> bool {
        !matches!(self, Self::Refused | Self::Unanswered)
    }
}

impl fmt::Display for Fate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Answered { server, source } => {
                write!(formatter, "answered by {} as {source}", server.name())
            }
            Self::Balanced {
                backend_port,
                balancer,
            } => {
                write!(formatter, "served by :{backend_port}")?;
                balancer.map_or(Ok(()), |host| {
                    write!(formatter, " through {}", Machine::Host(host).name())
                })
            }
            Self::Refused => formatter.write_str("refused"),
            Self::Unanswered => formatter.write_str("unanswered"),
        }
    }
}

/// Returns the requests to all frontends, and those of the other traffic to, from and through the hosts.
pub(crate) fn list_probes(state: &State) -> Vec<Probe> {
    let mut pairs = Vec::new();
    for host in HOSTS {
        pairs.extend(list_other_traffic(state, host));
        let mut clients = vec![Machine::Client, Machine::Far];
        // The programs of a host without a link reach no backend or owner, so their fate tells nothing.
        if state.outage != Some((host, OutageCause::PulledCable)) {
            clients.push(Machine::Host(host));
            clients.extend(state.list_machines_behind(host));
        }
        for frontend in state.list_frontends(host) {
            pairs.extend(clients.iter().map(|client| (*client, frontend)));
        }
    }
    pairs.sort();
    pairs.dedup();
    let mut probes = list_ssh_sessions(Transport::Session);
    for (client, destination) in pairs {
        probes.extend(
            [Transport::Tcp, Transport::Udp]
                .into_iter()
                .flat_map(|transport| in_both_families(client, destination, transport)),
        );
    }
    probes
}

/// Returns the administrator's sessions, which are opened before each step and used after it.
pub(crate) fn list_ssh_sessions(transport: Transport) -> Vec<Probe> {
    let servers = HOSTS.map(|host| SocketAddrV4::new(Machine::Host(host).address(), SSH_PORT));
    servers
        .into_iter()
        .flat_map(|server| in_both_families(Machine::Client, server, transport))
        .collect()
}

pub(crate) fn in_both_families(
    client: Machine,
    destination: SocketAddrV4,
    transport: Transport,
) -> [Probe; 2] {
    FAMILIES.map(|family| Probe {
        client,
        destination,
        family,
        transport,
    })
}

fn list_other_traffic(state: &State, host: usize) -> Vec<(Machine, SocketAddrV4)> {
    let ssh_at = |address: Ipv4Addr| SocketAddrV4::new(address, SSH_PORT);
    let server_at = |address: Ipv4Addr| SocketAddrV4::new(address, SERVER_PORTS[0]);
    let own = Machine::Host(host);
    let mut pairs = vec![
        (Machine::Client, ssh_at(own.address())),
        (Machine::Far, ssh_at(own.address())),
        (own, ssh_at(own.address())),
        (own, server_at(Machine::Server.address())),
        (own, server_at(INTERNET_ADDRESS)),
    ];
    if state.has_second_address {
        pairs.push((Machine::Client, ssh_at(second_address(host))));
    }
    for machine in state.list_machines_behind(host) {
        let from_lan = match machine {
            Machine::Container(_) => SocketAddrV4::new(own.address(), PUBLISHED_PORT),
            _ => server_at(machine.address()),
        };
        pairs.extend([
            (machine, ssh_at(machine.gateway())),
            (machine, server_at(Machine::Server.address())),
            (machine, server_at(Machine::Far.address())),
            (own, server_at(machine.address())),
            (Machine::Client, from_lan),
        ]);
    }
    pairs
}
