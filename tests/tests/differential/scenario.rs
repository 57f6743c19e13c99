//! Draws the Services, their changes and the traffic of one seed.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use fastrand::Rng;
use lb_common::{Family, Protocol};

use crate::{
    machine::{FAMILIES, LAN_SUBNET, Machine, POD_CIDR, format_subnet},
    service::{
        EndpointState, FIRST_TARGET_PORT, Port, SERVICES_PER_SLOT, Service, ServiceType,
        TARGET_PORTS_PER_SLOT,
    },
    worker::{SocketKind, Target},
};

/// The number of configurations of a seed: the first, and one after each change.
pub(crate) const STEPS: usize = 3;
const PROBES_PER_SERVICE: usize = 12;
const MAX_ENDPOINTS: usize = 4;
const SERVICE_TYPES: [ServiceType; 4] = [
    ServiceType::ClusterIP,
    ServiceType::NodePort,
    ServiceType::LoadBalancer,
    ServiceType::LoadBalancer,
];

/// The address at which a client asks for a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frontend {
    ClusterIp,
    LoadBalancerIp,
    ExternalIp,
    /// The node port on the primary address of this node.
    NodePort(Machine),
    /// The node port on the pod gateway address of the client's node.
    GatewayNodePort,
    LoopbackNodePort,
}

/// A client's traffic to one frontend. It is sent at each step, also if the frontend does not exist
/// then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) client: Machine,
    pub(crate) frontend: Frontend,
    pub(crate) family: Family,
    pub(crate) port_index: usize,
    pub(crate) socket_kind: SocketKind,
    /// Whether an IPv6 socket sends to the IPv4-mapped address, as Java does.
    pub(crate) is_ipv4_mapped: bool,
    /// Whether request and answer exceed the MTU.
    pub(crate) is_large: bool,
}

/// One Service of a seed.
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) service_by_step: Vec<Service>,
    pub(crate) probes: Vec<Probe>,
}

impl Probe {
    /// Returns whether the probe's packets reach the translating node through its uplink.
    pub(crate) fn is_from_other_machine(&self) -> bool {
        self.client == Machine::Outside
            || matches!(self.frontend, Frontend::NodePort(node) if self.client.node() != Some(node))
    }

    /// Returns whether `service` has the probe's frontend.
    pub(crate) fn is_frontend_of(&self, service: &Service) -> bool {
        let has_address = match self.frontend {
            Frontend::ClusterIp => true,
            Frontend::LoadBalancerIp => service.service_type == ServiceType::LoadBalancer,
            Frontend::ExternalIp => service.has_external_ip,
            _ => service.service_type >= ServiceType::NodePort,
        };
        has_address && !service.is_deleted && service.ports[self.port_index].is_listed
    }

    pub(crate) fn resolve_target(&self, service: &Service) -> Target {
        let (port, family) = (service.ports[self.port_index], self.family);
        let (address, port) = match self.frontend {
            Frontend::ClusterIp => (service.cluster_ip(family), port.number),
            Frontend::LoadBalancerIp => (service.load_balancer_ip(family), port.number),
            Frontend::ExternalIp => (service.external_ip(family), port.number),
            Frontend::NodePort(node) => (node.address(family), port.node_port),
            Frontend::GatewayNodePort => (self.client.pod_gateway(family), port.node_port),
            Frontend::LoopbackNodePort => match family {
                Family::V4 => (Ipv4Addr::LOCALHOST.into(), port.node_port),
                Family::V6 => (Ipv6Addr::LOCALHOST.into(), port.node_port),
            },
        };
        let address = match SocketAddr::new(address, port) {
            SocketAddr::V4(v4) if self.is_ipv4_mapped => (v4.ip().to_ipv6_mapped(), port).into(),
            address => address,
        };
        Target {
            address,
            socket_kind: self.socket_kind,
            is_large: self.is_large,
        }
    }
}

/// Draws the Services of a seed. `slot` determines only their addresses and ports. The Services
/// share the slot's target ports, so they can have backends in common.
pub(crate) fn draw_scenarios(seed: u64, slot: u8) -> Vec<Scenario> {
    let rng = &mut Rng::with_seed(seed);
    let draw_scenario = |number| {
        let mut service_by_step = vec![draw_service(rng, slot, number)];
        for step in 1..STEPS {
            let mut service = service_by_step[step - 1].clone();
            service.is_deleted = false;
            for _ in 0..rng.usize(1..=2) {
                change_service(rng, &mut service);
            }
            service_by_step.push(service);
        }
        let has_affinity = service_by_step.iter().any(|service| service.has_affinity);
        let mut probes: Vec<Probe> = Vec::new();
        for _ in 0..PROBES_PER_SERVICE {
            let service = &service_by_step[rng.usize(..STEPS)];
            let probe = draw_probe(rng, service);
            // Concurrent probes of one client would race for its affinity.
            if !has_affinity || probes.iter().all(|other| other.client != probe.client) {
                probes.push(probe);
            }
        }
        Scenario {
            seed,
            service_by_step,
            probes,
        }
    };
    (0..SERVICES_PER_SLOT).map(draw_scenario).collect()
}

fn pick_one<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

fn is_one_in(rng: &mut Rng, count: u32) -> bool {
    rng.u32(..count) == 0
}

fn draw_service(rng: &mut Rng, slot: u8, number: u8) -> Service {
    use Protocol::{Tcp, Udp};
    let layouts: [&[(u16, Protocol)]; 5] = [
        &[(80, Tcp)],
        &[(8125, Udp)],
        &[(53, Udp), (53, Tcp)],
        &[(80, Tcp), (443, Tcp)],
        &[(514, Udp), (8125, Udp)],
    ];
    let first_node_port = 30_000 + 8 * u16::from(slot) + 2 * u16::from(number);
    let ports = pick_one(rng, &layouts).iter().zip(first_node_port..);
    let ports = ports.map(|(&(number, protocol), node_port)| Port {
        number,
        protocol,
        node_port,
        target_port: draw_target_port(rng, slot),
        is_listed: true,
    });
    let ports = ports.collect();
    let families: [&[Family]; 4] = [
        &[Family::V4],
        &[Family::V6],
        &[Family::V4, Family::V6],
        &[Family::V6, Family::V4],
    ];
    Service {
        slot,
        number,
        is_deleted: false,
        service_type: pick_one(rng, &SERVICE_TYPES),
        families: pick_one(rng, &families).to_vec(),
        ports,
        entry_node: pick_one(rng, &Machine::NODES),
        has_external_ip: is_one_in(rng, 3),
        is_internal_policy_local: is_one_in(rng, 4),
        is_external_policy_local: is_one_in(rng, 3),
        has_affinity: is_one_in(rng, 6),
        source_ranges: draw_source_ranges(rng),
        endpoints: draw_endpoints(rng),
    }
}

fn draw_target_port(rng: &mut Rng, slot: u8) -> u16 {
    FIRST_TARGET_PORT + TARGET_PORTS_PER_SLOT * u16::from(slot) + rng.u16(..TARGET_PORTS_PER_SLOT)
}

fn draw_source_ranges(rng: &mut Rng) -> Vec<String> {
    let subnets = [
        (Machine::Outside.ipv4_address(), 32),
        (Machine::BridgeNode.ipv4_address(), 32),
        (Machine::RoutedPodA.ipv4_address(), 32),
        LAN_SUBNET,
        (Ipv4Addr::new(192, 0, 2, 0), 24),
        POD_CIDR,
    ];
    let mut ranges = Vec::new();
    for _ in 0..pick_one(rng, &[0, 0, 0, 1, 2]) {
        let subnet = pick_one(rng, &subnets);
        let families = FAMILIES.into_iter().filter(|_| !is_one_in(rng, 6));
        ranges.extend(families.map(|family| format_subnet(subnet, family)));
    }
    ranges
}

fn draw_endpoints(rng: &mut Rng) -> BTreeMap<Machine, EndpointState> {
    let count = pick_one(rng, &[0, 1, 1, 2, 2, 3, 3, MAX_ENDPOINTS]);
    (0..count).map(|_| draw_endpoint(rng)).collect()
}

fn draw_endpoint(rng: &mut Rng) -> (Machine, EndpointState) {
    let machine = match is_one_in(rng, 5) {
        true => pick_one(rng, &Machine::NODES),
        false => pick_one(rng, &Machine::PODS),
    };
    let state = match is_one_in(rng, 4) {
        true => draw_unready_state(rng),
        false => EndpointState::Ready,
    };
    (machine, state)
}

fn draw_unready_state(rng: &mut Rng) -> EndpointState {
    match rng.u8(..4) {
        0 => EndpointState::NotReady,
        1 => EndpointState::TerminatingNotServing,
        _ => EndpointState::TerminatingServing,
    }
}

fn change_service(rng: &mut Rng, service: &mut Service) {
    let endpoint = rng.choice(service.endpoints.keys().copied().collect::<Vec<_>>());
    let port = rng.usize(..service.ports.len());
    match (rng.u8(..20), endpoint) {
        (0..3, Some(endpoint)) => drop(service.endpoints.remove(&endpoint)),
        (3..6, Some(endpoint)) => drop(service.endpoints.insert(endpoint, draw_unready_state(rng))),
        (0..8, _) if service.endpoints.len() < MAX_ENDPOINTS => {
            service.endpoints.extend([draw_endpoint(rng)]);
        }
        (0..11, _) => service.endpoints = draw_endpoints(rng),
        (11, _) => service.is_internal_policy_local ^= true,
        (12, _) => service.is_external_policy_local ^= true,
        (13, _) => service.has_affinity ^= true,
        (14, _) => service.has_external_ip ^= true,
        (15, _) => service.source_ranges = draw_source_ranges(rng),
        (16, _) => service.service_type = pick_one(rng, &SERVICE_TYPES),
        // A Service must keep one port.
        (17, _) if port > 0 => service.ports[port].is_listed ^= true,
        (17 | 18, _) => service.ports[port].target_port = draw_target_port(rng, service.slot),
        _ => service.is_deleted = true,
    }
}

fn draw_probe(rng: &mut Rng, service: &Service) -> Probe {
    let client = match rng.u8(..4) {
        0 => Machine::Outside,
        1 => pick_one(rng, &Machine::NODES),
        _ => pick_one(rng, &Machine::PODS),
    };
    let mut frontends = vec![Frontend::ClusterIp];
    if client != Machine::Outside {
        frontends.extend([Frontend::ClusterIp; 2]);
    }
    if service.has_external_ip {
        frontends.extend([Frontend::ExternalIp; 3]);
    }
    if service.service_type >= ServiceType::NodePort {
        frontends.extend(Machine::NODES.map(Frontend::NodePort).repeat(2));
        frontends.extend(client.is_pod().then_some(Frontend::GatewayNodePort));
        frontends.extend(client.is_node().then_some(Frontend::LoopbackNodePort));
    }
    if service.service_type == ServiceType::LoadBalancer {
        frontends.extend([Frontend::LoadBalancerIp; 5]);
    }
    let family = pick_one(rng, &service.families);
    let port_index = rng.usize(..service.ports.len());
    Probe {
        client,
        frontend: pick_one(rng, &frontends),
        family,
        port_index,
        socket_kind: match service.ports[port_index].protocol {
            Protocol::Tcp => SocketKind::Tcp,
            _ if is_one_in(rng, 3) => SocketKind::UnconnectedUdp,
            _ => SocketKind::ConnectedUdp,
        },
        is_ipv4_mapped: family == Family::V4 && is_one_in(rng, 5),
        is_large: is_one_in(rng, 6),
    }
}
