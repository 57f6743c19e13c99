//! Derives the network of an example from the addresses that it names, and builds it.
//!
//! The hosts, the client and one machine with all other servers share the LAN of the first virtual IP. That machine
//! is also the hosts' router, which leads to the addresses of other networks.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use ipnet::{Ipv4Net, Ipv6Net};
use lb_common::{Family, Protocol};
use lb_model::{DesiredState, FloatingPriority, Frontend, HealthProbe};
use naru_lab::{ClientSpec, Lab, NetNs, Topology};

const CLIENT: &str = "client";
const SERVERS: &str = "servers";
const ANSWER: &[u8] = b"HTTP/1.0 200 OK\r\n\r\n";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The port of the hosts' server at a floating address, unless a health check names another.
const FLOATING_PORT: u16 = 8080;

pub(super) struct Site {
    pub(super) lab: Lab,
    /// The places at which a client must be served.
    pub(super) frontends: Vec<Frontend>,
}

impl Site {
    pub(super) fn build(desired: &DesiredState) -> Self {
        let mut site = Self {
            lab: Lab::build(plan_topology(desired)).unwrap(),
            frontends: Vec::new(),
        };
        let router = site.lab.topology().machine_address(SERVERS).unwrap();
        for host in site.list_hosts() {
            host.run_ip_batch(&format!("route add default via {router}"))
                .unwrap();
        }
        let mut servers = site.add_services(desired);
        servers.extend(site.add_floating_addresses(desired));
        for address in servers {
            site.start_server(address);
        }
        site
    }

    /// Sends a request from the client, or from the first host if the frontend is on localhost.
    pub(super) fn ask(&self, frontend: Frontend) -> io::Result<()> {
        let machine = match frontend.addr.ip().is_loopback() {
            true => self.list_hosts()[0],
            false => self.lab.netns(CLIENT),
        };
        let answer = machine.run_inside(|| exchange(frontend)).unwrap()?;
        assert_eq!(answer, ANSWER);
        Ok(())
    }

    /// Adds the services' frontends, and returns the addresses at which they need a server.
    fn add_services(&mut self, desired: &DesiredState) -> BTreeSet<SocketAddr> {
        let mut servers = BTreeSet::new();
        let host_ips =
            list_floating_ips(desired).chain([self.lab.topology().nodes[0].address.into()]);
        let host_ips = Vec::from_iter(host_ips);
        for service in desired.services.values() {
            let wildcards = service.node_port.iter().flat_map(|wildcard| {
                let ips = host_ips
                    .iter()
                    .filter(|ip| wildcard.families.contains(&Family::of(**ip)));
                ips.map(|ip| Frontend::new((*ip, wildcard.port).into(), wildcard.protocol))
            });
            let written = service
                .frontends
                .iter()
                .chain(&service.loopback_frontends)
                .copied();
            for frontend in written
                .chain(wildcards)
                .filter(|frontend| frontend.protocol != Protocol::Sctp)
            {
                let port = frontend.last_port.unwrap_or(frontend.addr.port());
                self.frontends.push(Frontend::new(
                    (frontend.addr.ip(), port).into(),
                    frontend.protocol,
                ));
                for backend in service.endpoints.keys() {
                    let served = if backend.port() == 0 {
                        port
                    } else {
                        backend.port()
                    };
                    let checked = service.health_check.as_ref().and_then(|check| check.port);
                    let ports = checked.into_iter().chain([served]);
                    servers.extend(ports.map(|port| SocketAddr::new(backend.ip(), port)));
                }
            }
        }
        servers
    }

    /// Adds a frontend for each floating address, and returns the addresses at which they need a server.
    fn add_floating_addresses(&mut self, desired: &DesiredState) -> BTreeSet<SocketAddr> {
        let mut servers = BTreeSet::new();
        for group in &desired.floating_address_groups {
            let checked_port = group.health_checks.iter().find_map(|check| check.port);
            let port = checked_port.unwrap_or(FLOATING_PORT);
            servers.insert((Ipv6Addr::UNSPECIFIED, port).into());
            for ip in group.ips() {
                self.frontends
                    .push(Frontend::new((ip, port).into(), Protocol::Tcp));
                if let IpAddr::V6(ip) = ip {
                    self.add_ipv6_subnet(Ipv6Net::new_assert(ip, 64));
                }
            }
            for check in &group.health_checks {
                if let HealthProbe::Command(command) = &check.probe {
                    let asked = command
                        .arguments
                        .iter()
                        .filter_map(|word| word.parse().ok());
                    servers.extend(asked.map(|ip| SocketAddr::new(ip, FLOATING_PORT)));
                }
            }
        }
        servers
    }

    fn add_ipv6_subnet(&self, subnet: Ipv6Net) {
        let machines = self
            .list_hosts()
            .into_iter()
            .chain([self.lab.netns(CLIENT)]);
        for (machine, ip) in machines.zip(subnet.hosts().skip(0x101)) {
            machine
                .run_ip_batch(&format!("address add {ip}/64 dev eth0 nodad"))
                .unwrap();
        }
    }

    fn start_server(&self, address: SocketAddr) {
        let (ip, mut nodes) = (address.ip(), self.lab.topology().nodes.iter());
        let machines = if ip.is_loopback() || ip.is_unspecified() {
            self.list_hosts()
        } else if let Some(node) = nodes.find(|node| node.address == ip) {
            vec![self.lab.netns(&node.name)]
        } else {
            let servers = self.lab.netns(SERVERS);
            servers
                .run_ip_batch(&format!("address replace {ip} dev eth0"))
                .unwrap();
            vec![servers]
        };
        for machine in machines {
            machine.run_inside(|| serve(address)).unwrap().unwrap();
        }
    }

    fn list_hosts(&self) -> Vec<&NetNs> {
        let nodes = self.lab.topology().nodes.iter();
        nodes.map(|node| self.lab.netns(&node.name)).collect()
    }
}

fn list_floating_ips(desired: &DesiredState) -> impl Iterator<Item = IpAddr> {
    desired
        .floating_address_groups
        .iter()
        .flat_map(|group| group.ips())
}

fn plan_topology(desired: &DesiredState) -> Topology {
    let mut names = BTreeSet::from_iter(desired.nodes.keys());
    for group in &desired.floating_address_groups {
        if let FloatingPriority::ByNode(priorities) = &group.priority {
            names.extend(priorities.keys());
        }
    }
    let mut topology = Topology::with_node_count(names.len().max(1) as u8);
    for (node, name) in topology.nodes.iter_mut().zip(names) {
        node.name.clone_from(name);
    }
    let routers = desired.bgp_peers.values().map(|router| router.address.ip());
    let frontends = desired
        .services
        .values()
        .flat_map(|service| &service.frontends);
    let mut on_lan = routers
        .chain(list_floating_ips(desired))
        .chain(frontends.map(|frontend| frontend.addr.ip()));
    if let Some(IpAddr::V4(ip)) = on_lan.find(IpAddr::is_ipv4) {
        topology.lan_subnet = Ipv4Net::new_assert(ip, 24).trunc();
    }
    let [a, b, c, _] = topology.lan_subnet.addr().octets();
    for node in &mut topology.nodes {
        node.address = Ipv4Addr::new(a, b, c, node.address.octets()[3]);
    }
    // The client is its own BGP router, at the address that the manual gives to routers.
    let client_host = if desired.bgp_peers.is_empty() { 2 } else { 1 };
    let machines = [(CLIENT, client_host), (SERVERS, 254)].map(|(name, host)| ClientSpec {
        name: name.to_owned(),
        address: Ipv4Addr::new(a, b, c, host),
    });
    topology.clients = machines.into();
    topology
}

/// Answers TCP and UDP at `address` for as long as the process runs.
fn serve(address: SocketAddr) -> io::Result<()> {
    let (listener, socket) = (TcpListener::bind(address)?, UdpSocket::bind(address)?);
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // A health check may close its connection at once.
            drop(
                stream
                    .read(&mut [0; 1000])
                    .and_then(|_| stream.write_all(ANSWER)),
            );
        }
    });
    thread::spawn(move || {
        while let Ok((_, peer)) = socket.recv_from(&mut [0; 1000]) {
            socket.send_to(ANSWER, peer).unwrap();
        }
    });
    Ok(())
}

fn exchange(frontend: Frontend) -> io::Result<Vec<u8>> {
    let mut answer = vec![0; ANSWER.len()];
    if frontend.protocol == Protocol::Tcp {
        let mut stream = TcpStream::connect_timeout(&frontend.addr, REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.write_all(b"?")?;
        stream.read_exact(&mut answer)?;
    } else {
        let socket = UdpSocket::bind("[::]:0")?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.connect(frontend.addr)?;
        socket.send(b"?")?;
        socket.recv(&mut answer)?;
    }
    Ok(answer)
}
