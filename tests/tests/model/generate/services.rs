//! Generates random services, backends and clients.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use lb_common::Algorithm;

use crate::{
    node::{self, candidate_vips, find_device, host_in_subnet},
    rng::Rng,
    scenario::{Backend, BackendState, Service},
    wire::{SCTP, TCP, UDP},
};

const FRONTEND_PORTS: [u16; 3] = [80, 53, 8080];

/// Generates one to five services. No two of them share a frontend.
pub(super) fn random_services(rng: &mut Rng) -> Vec<Service> {
    let mut used_frontends = BTreeSet::new();
    let mut services = Vec::new();
    for _ in 0..1 + rng.next_below(5) {
        let v6 = rng.percent_chance(40);
        let protocol = rng.choose(&[TCP, TCP, TCP, UDP, UDP, SCTP]);
        let vips = candidate_vips(v6);
        let mut frontends = Vec::new();
        for _ in 0..1 + rng.next_below(3) {
            let vip = vips[rng.choose(&[0, 0, 0, 1, 2, 3])];
            let port = rng.choose(&FRONTEND_PORTS);
            if used_frontends.insert((vip, port, protocol)) {
                frontends.push(SocketAddr::new(vip, port));
            }
        }
        let Some(first) = frontends.first().copied() else {
            continue;
        };
        if protocol == SCTP {
            // SCTP ports are not rewritten, so all frontends must use the backends' port.
            frontends.retain(|frontend| frontend.port() == first.port());
        }
        let mut service = Service {
            algorithm: rng.choose(&[Algorithm::RoundRobin, Algorithm::Maglev, Algorithm::Maglev]),
            protocol,
            frontends,
            cluster_ip: None,
            affinity_seconds: rng.percent_chance(20).then_some(600),
            uses_dsr: rng.percent_chance(40),
            source_ranges: random_source_ranges(rng, v6),
            backends: Vec::new(),
        };
        for _ in 0..rng.choose(&[0, 1, 1, 2, 2, 3, 4, 5]) {
            add_random_backend(rng, &mut service);
        }
        services.push(service);
    }
    services
}

/// Generates the allowed source ranges of a service. Most services get an empty list, which allows
/// every client.
fn random_source_ranges(rng: &mut Rng, v6: bool) -> Vec<(IpAddr, u8)> {
    if rng.percent_chance(85) {
        return Vec::new();
    }
    let host = host_in_subnet(find_device("uplink"), 1, v6);
    let subnet = |name: &str| host_in_subnet(find_device(name), 0, v6);
    let (host_len, subnet_len) = if v6 { (128, 64) } else { (32, 24) };
    rng.choose(&[
        vec![(host, host_len)],
        vec![(subnet("uplink"), subnet_len), (subnet("pods"), subnet_len)],
        vec![
            (subnet("east"), subnet_len),
            (subnet("uplink"), host_len - 6),
        ],
    ])
}

fn add_random_backend(rng: &mut Rng, service: &mut Service) {
    let v6 = service.frontends[0].is_ipv6();
    let host_on = |name: &str, n: u8| host_in_subnet(find_device(name), n, v6);
    let pod = 2 + rng.next_below(3) as u8;
    let ip = match rng.next_below(30) {
        0..=12 => host_on("pods", pod),
        13..=19 => host_on("uplink", 102),
        20..=21 => host_on("uplink", 103),
        22..=23 => host_on("east", 9),
        24 => host_on("slow", 9),
        25..=26 => host_on("narrow", 9),
        27 => host_on("side", 9),
        28 => candidate_vips(v6)[2],
        _ if v6 => IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 9]),
        _ => IpAddr::from([203, 0, 113, 9]),
    };
    let port = if service.protocol == SCTP {
        service.frontends[0].port()
    } else {
        rng.choose(&[3000, 3000, 3001])
    };
    let addr = SocketAddr::new(ip, port);
    if service.backends.iter().any(|backend| backend.addr == addr) {
        return;
    }
    let [one, two, three, zero] = [1, 2, 3, 0].map(BackendState::Weight);
    let share = rng.choose(&[
        one,
        one,
        one,
        two,
        three,
        zero,
        BackendState::Draining,
        BackendState::Unhealthy,
    ]);
    service.backends.push(Backend { addr, state: share });
}

/// Makes one random change: adds or removes a backend, changes weights or health, switches a
/// service's algorithm, deletes a service, or replaces all services.
pub(super) fn change_services_randomly(rng: &mut Rng, services: &mut Vec<Service>) {
    if services.is_empty() || rng.percent_chance(10) {
        *services = random_services(rng);
        return;
    }
    // Prefer a Maglev service, because only those have stateless flows.
    let mut index = rng.next_below(services.len());
    if services[index].algorithm == Algorithm::RoundRobin {
        index = rng.next_below(services.len());
    }
    let service = &mut services[index];
    match rng.next_below(9) {
        0 | 1 if !service.backends.is_empty() => {
            let removed = rng.next_below(service.backends.len());
            service.backends.remove(removed);
        }
        2 if !service.backends.is_empty() => {
            let drained = rng.next_below(service.backends.len());
            let [zero, two] = [0, 2].map(BackendState::Weight);
            service.backends[drained].state =
                rng.choose(&[BackendState::Draining, BackendState::Unhealthy, zero, two]);
        }
        3 => {
            services.remove(index);
        }
        4 | 5 => {
            service.algorithm = match service.algorithm.is_hash_based() {
                true => Algorithm::RoundRobin,
                false => Algorithm::Maglev,
            };
        }
        // Leave the service without any backend that accepts new flows.
        6 if rng.percent_chance(50) => {
            let [zero, failed] = [BackendState::Weight(0), BackendState::Unhealthy];
            for backend in &mut service.backends {
                backend.state = rng.choose(&[zero, zero, failed]);
            }
        }
        _ => add_random_backend(rng, service),
    }
}

/// Generates client addresses and ports: on-link hosts with and without a neighbour entry, an
/// unroutable remote host, a local pod, and invalid source addresses.
pub(super) fn random_clients(rng: &mut Rng) -> Vec<(IpAddr, u16)> {
    let mut clients = Vec::new();
    for v6 in [false, true] {
        for _ in 0..4 {
            let ip = match rng.next_below(20) {
                0..=9 => host_in_subnet(find_device("uplink"), 1, v6),
                10..=14 => host_in_subnet(find_device("uplink"), 2, v6),
                15 => host_in_subnet(find_device("uplink"), 50, v6),
                16 => host_in_subnet(find_device("east"), 9, v6),
                17 => host_in_subnet(find_device("pods"), 7, v6),
                18 if v6 => IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1]),
                18 => IpAddr::from([198, 51, 100, 1]),
                _ => random_invalid_source(rng, v6),
            };
            // Occasionally use a port below the usual ephemeral range.
            let first_port = if rng.percent_chance(10) {
                1_024
            } else {
                40_000
            };
            clients.push((ip, first_port + rng.next_below(3) as u16));
        }
    }
    clients
}

/// Chooses a multicast, broadcast, loopback or other special address that is not a valid client
/// address.
fn random_invalid_source(rng: &mut Rng, v6: bool) -> IpAddr {
    let text = if v6 {
        rng.choose(&["ff02::1", "::", "::1", "fe80::1", "fd00::"])
    } else {
        rng.choose(&[
            "224.0.0.5",
            "255.255.255.255",
            "0.0.0.0",
            "127.0.0.1",
            "192.168.56.255",
        ])
    };
    text.parse().expect("an address")
}

/// Chooses a client address and port of the given address family.
pub(super) fn choose_client(rng: &mut Rng, clients: &[(IpAddr, u16)], v6: bool) -> (IpAddr, u16) {
    let mut candidates = clients.to_vec();
    candidates.retain(|(ip, _)| ip.is_ipv6() == v6);
    rng.choose(&candidates)
}

/// Returns the interface whose subnet contains `ip`, or the uplink if there is none.
pub(super) fn interface_towards(ip: IpAddr) -> &'static node::Device {
    node::DEVICES
        .iter()
        .find(|device| {
            [false, true].into_iter().any(|v6| {
                let octets = |ip| crate::wire::ip_octets(ip);
                let (subnet, host) = (octets(host_in_subnet(device, 0, v6)), octets(ip));
                let prefix = if v6 { 8 } else { 3 };
                subnet.len() == host.len() && subnet[..prefix] == host[..prefix]
            })
        })
        .unwrap_or_else(|| find_device("uplink"))
}
