//! Generates the packets of internal clients and of their backends.

use std::net::{IpAddr, SocketAddr};

use lb_datapath::VethProgram;

use super::{
    ScenarioGenerator,
    errors::add_icmp_error,
    packets::{
        PacketDraft, add_transport_message, finish_packet, inbound_draft, outbound_draft,
        random_reply_flags, random_tcp_flags,
    },
    services::interface_towards,
};
use crate::{
    common::{
        frame::FrameSpec,
        veths::{BRIDGED_VETH, NODE_VETH, ROUTED_VETH},
    },
    node::{self, find_device, host_in_subnet},
    reference::{ModelState, entries::Origin},
    rng::Rng,
    scenario::{Entry, Service, Step},
    wire::Tuple,
};

/// The first source port of internal clients. External clients use other ports, because a packet
/// from outside with the tuple of an internal flow is forged.
const FIRST_CLIENT_PORT: u16 = 50_000;

/// Gives each service that has no cluster IP one that no other service has.
pub(super) fn assign_cluster_ips(services: &mut [Service]) {
    for index in 0..services.len() {
        let frontend = services[index].frontends[0];
        let is_free = |ip: &IpAddr| {
            let mut assigned = services.iter().filter_map(|service| service.cluster_ip);
            !assigned.any(|addr| addr.ip() == *ip)
        };
        let free = node::cluster_ips(frontend.is_ipv6()).find(is_free);
        let free = free.map(|ip| SocketAddr::new(ip, frontend.port()));
        services[index].cluster_ip = services[index].cluster_ip.or(free);
    }
}

/// Generates a packet of an internal client's flow, or an ICMP error about one. Returns `None` if
/// there is no service or flow for the chosen kind of packet.
pub(super) fn random_internal_packet(
    generator: &mut ScenarioGenerator,
    state: &ModelState,
) -> Option<Step> {
    let rng = &mut generator.rng;
    let kind = rng.next_below(100);
    let (tuple, mut draft, flags) = if kind < 60 {
        let (tuple, origin) = match kind < 35 {
            true => random_new_request(rng, &generator.services)?,
            false => random_flow(rng, state)?,
        };
        (
            tuple,
            client_draft(rng, &tuple, origin),
            random_tcp_flags(rng),
        )
    } else {
        let index = rng.next_below(state.replies.len().max(1));
        let (reply, entry) = state.replies.iter().nth(index)?;
        let origin = state.flows[&entry.client_tuple].origin;
        (
            *reply,
            backend_draft(rng, reply, origin),
            random_reply_flags(rng),
        )
    };
    match rng.percent_chance(12) {
        true => add_icmp_error(rng, &mut draft, &tuple.reversed()),
        false => add_transport_message(rng, &mut draft, &tuple, flags),
    }
    Some(finish_packet(generator, draft))
}

/// Chooses a client, and a frontend, an alias or a backend's own address as its destination.
pub(super) fn random_new_request(rng: &mut Rng, services: &[Service]) -> Option<(Tuple, Origin)> {
    let service = services.get(rng.next_below(services.len().max(1)))?;
    let frontend = match rng.percent_chance(60) {
        true => service.cluster_ip?,
        false => rng.choose(&service.frontends),
    };
    let v6 = frontend.is_ipv6();
    let (origin, src, alias_percent) = if rng.percent_chance(65) {
        let pod = host_in_subnet(find_device("pods"), rng.choose(&[2, 3, 7, 7]), v6);
        (Origin::Pod, pod, 5)
    } else {
        let device = find_device(rng.choose(&["uplink", "uplink", "east"]));
        let addr = if v6 {
            device.ipv6_addr.into()
        } else {
            device.ipv4_addr.into()
        };
        (Origin::Node, addr, 80)
    };
    let mut dst = frontend;
    if origin == Origin::Pod && !service.backends.is_empty() && rng.percent_chance(25) {
        dst = rng.choose(&service.backends).addr;
    } else if rng.percent_chance(alias_percent) {
        dst.set_ip(node::alias_of(frontend.ip()));
    }
    let tuple = Tuple {
        src,
        sport: FIRST_CLIENT_PORT + rng.next_below(2) as u16,
        dst: dst.ip(),
        dport: dst.port() + u16::from(rng.percent_chance(3)),
        protocol: service.protocol,
    };
    Some((tuple, origin))
}

fn random_flow(rng: &mut Rng, state: &ModelState) -> Option<(Tuple, Origin)> {
    let index = rng.next_below(state.flows.len().max(1));
    let (tuple, flow) = state.flows.iter().nth(index)?;
    Some((*tuple, flow.origin))
}

/// Starts a packet from the client of a flow, usually on the veth that such a client has.
pub(super) fn client_draft(rng: &mut Rng, tuple: &Tuple, origin: Origin) -> PacketDraft {
    let is_routed_to_uplink = !node::is_alias(tuple.dst) && !node::is_host_address(tuple.dst);
    if origin == Origin::Node && is_routed_to_uplink && rng.percent_chance(20) {
        return outbound_draft(find_device("uplink"), tuple.src, tuple.dst);
    }
    // A new flow of the node's own must not take over the tuple of an external client.
    let uses_other_veth = origin != Origin::External && rng.percent_chance(3);
    let is_from_node = (origin == Origin::Node) != uses_other_veth;
    match origin {
        Origin::External => veth_draft(rng, VethProgram::ToPod, false, tuple),
        _ => veth_draft(rng, VethProgram::FromPod, is_from_node, tuple),
    }
}

/// Starts a backend's reply at one of the programs that it passes on its way to the client.
pub(super) fn backend_draft(rng: &mut Rng, reply: &Tuple, origin: Origin) -> PacketDraft {
    let is_from_pod = node::is_local_pod(reply.src);
    match origin {
        Origin::Node if node::is_alias(reply.dst) || reply.src == reply.dst => {
            veth_draft(rng, VethProgram::FromPod, true, reply)
        }
        Origin::Node if !is_from_pod => {
            inbound_draft(rng, interface_towards(reply.src), reply.src, reply.dst)
        }
        Origin::Pod if !is_from_pod && rng.percent_chance(15) => {
            inbound_draft(rng, interface_towards(reply.src), reply.src, reply.dst)
        }
        // The client may be a container on the bridge of an attached interface.
        Origin::Pod if is_from_pod && rng.percent_chance(10) => {
            outbound_draft(find_device("uplink"), reply.src, reply.dst)
        }
        Origin::Pod if rng.percent_chance(65) => veth_draft(rng, VethProgram::ToPod, false, reply),
        _ => veth_draft(rng, VethProgram::FromPod, false, reply),
    }
}

fn veth_draft(
    rng: &mut Rng,
    program: VethProgram,
    is_node_veth: bool,
    tuple: &Tuple,
) -> PacketDraft {
    let veth = match is_node_veth {
        true => NODE_VETH,
        false => rng.choose(&[ROUTED_VETH, BRIDGED_VETH]),
    };
    let macs = [find_device("pods").mac, [0x02, 0, 0, 2, 0, rng.next_u8()]];
    PacketDraft {
        entry: Entry::Veth(program, veth),
        spec: FrameSpec::new(macs, tuple.src, tuple.dst),
    }
}
