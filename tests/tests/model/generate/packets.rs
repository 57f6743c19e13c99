//! Generates random packets: client requests, backend replies, ICMP errors, pings and unrelated
//! traffic.

use std::net::IpAddr;

use lb_common::Hook;

use super::{
    ScenarioGenerator,
    build::{self, build_transport_message},
    decorate::randomise_headers,
    errors,
    mutate::corrupt_frame,
    services::{choose_client, interface_towards},
};
use crate::{
    common::{
        frame::FrameSpec,
        node::{PEER_NODES, neighbour_mac},
        variant::test_run_accepts,
        veths::{BRIDGED_VETH, ROUTED_VETH},
    },
    node::{self, Device, candidate_vips, find_device, host_in_subnet},
    reference::{ModelState, parse::parse_frame},
    rng::Rng,
    scenario::{Entry, Step},
    wire::{ACK, FIN, PSH, RST, SCTP, SYN, TCP, Tuple, UDP},
};

/// The length in bytes of the shortest frame that BPF_PROG_TEST_RUN accepts.
pub(super) const MIN_FRAME_LEN: usize = 14;
/// The maximum length in bytes of a generated frame. It leaves room for the headers of an ICMP
/// error within an MTU of 1,500.
const MAX_FRAME_LEN: usize = 1_440;

/// The MAC address of an arbitrary other host on the LAN.
const LAN_HOST_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 0x01];

/// A packet under construction, with the program that will get it.
pub(super) struct PacketDraft {
    pub(super) entry: Entry,
    pub(super) spec: FrameSpec,
}

pub(super) fn random_packet(generator: &mut ScenarioGenerator, state: &ModelState) -> Step {
    let draft = match generator.rng.next_below(100) {
        0..=42 => random_request(generator, state),
        43..=52 => random_tracked_reply(generator, state),
        53..=62 => random_untracked_reply(generator),
        63..=66 => random_pod_ip_packet(generator, state),
        67..=82 => errors::random_icmp_error(generator, state),
        83..=86 => random_ping(generator),
        _ => random_unrelated_packet(generator),
    };
    let draft = draft.unwrap_or_else(|| {
        random_unrelated_packet(generator).expect("unrelated traffic can always be generated")
    });
    finish_packet(generator, draft)
}

/// Varies the headers of a packet, and sometimes corrupts its frame.
pub(super) fn finish_packet(generator: &mut ScenarioGenerator, mut draft: PacketDraft) -> Step {
    let rng = &mut generator.rng;
    randomise_headers(rng, &mut draft.spec, &mut generator.fragment_ids);
    let mut frame = draft.spec.build_frame();
    frame.truncate(MAX_FRAME_LEN);
    match rng.next_below(200) {
        0 => frame[12..14].copy_from_slice(&[0x08, 0x06]),
        1 => {
            let len = MIN_FRAME_LEN + rng.next_below(100);
            frame = rng.random_bytes(len);
        }
        2..=40 => corrupt_frame(rng, &mut frame),
        _ => {}
    }
    // A frame to its sender's own MAC address is for a VIP of the node, which the model does not turn around.
    if frame[..6] == frame[6..12] {
        frame[0] ^= 4;
    }
    let entry = match draft.entry {
        // The program caches the MAC address of a bridged backend for all sources. If the FIB lookup
        // refuses the source, the frame's destination therefore depends on the age of the cache.
        Entry::Veth(program, BRIDGED_VETH)
            if parse_frame(&frame).is_ok_and(|packet| node::is_unforwardable(packet.src)) =>
        {
            Entry::Veth(program, ROUTED_VETH)
        }
        entry if test_run_accepts(entry.hook(), &frame) => entry,
        Entry::Interface(_, device) => Entry::Interface(Hook::Xdp, device),
        Entry::Veth(..) => Entry::Interface(Hook::Xdp, "uplink"),
    };
    Step::Packet { entry, frame }
}

/// Starts a packet that arrives at XDP or TC ingress. It usually arrives on `device` and is usually
/// addressed to the MAC address of the interface.
pub(super) fn inbound_draft(
    rng: &mut Rng,
    device: &'static Device,
    src: IpAddr,
    dst: IpAddr,
) -> PacketDraft {
    let device = if rng.percent_chance(8) {
        find_device(rng.choose(&["uplink", "east", "slow", "narrow", "still", "side", "pods"]))
    } else {
        device
    };
    let dst_mac = match rng.next_below(40) {
        0 => [0xff; 6],
        1 => LAN_HOST_MAC,
        _ => device.mac,
    };
    let hook = rng.choose(&[
        Hook::Xdp,
        Hook::Xdp,
        Hook::Xdp,
        Hook::TcIngress,
        Hook::TcIngress,
    ]);
    PacketDraft {
        entry: Entry::Interface(hook, device.name),
        spec: FrameSpec::new([dst_mac, random_source_mac(rng)], src, dst),
    }
}

/// Chooses a source MAC address. Most frames come from an ordinary host. The others come from a
/// peer's real MAC address, or carry the marker for DSR or for forwarding to a VIP's previous
/// owner.
fn random_source_mac(rng: &mut Rng) -> [u8; 6] {
    match rng.next_below(20) {
        0..=2 => [0x6e, 0x61, 0x72, 0, 0, rng.next_u8()],
        3 => {
            let (_, device, n) = rng.choose(&PEER_NODES);
            neighbour_mac(find_device(device), n)
        }
        4 => [0x6e, 0x61, rng.choose(&[0x73, 0x74]), 0, 0, rng.next_u8()],
        5 => [0x6e, 0x61, rng.next_u8(), 0, 0, 1],
        _ => LAN_HOST_MAC,
    }
}

pub(super) fn outbound_draft(device: &'static Device, src: IpAddr, dst: IpAddr) -> PacketDraft {
    PacketDraft {
        entry: Entry::Interface(Hook::TcEgress, device.name),
        spec: FrameSpec::new([LAN_HOST_MAC, device.mac], src, dst),
    }
}

pub(super) fn random_tcp_flags(rng: &mut Rng) -> u8 {
    match rng.next_below(20) {
        0..=8 => SYN,
        9..=12 => ACK,
        13 => ACK | PSH,
        14 => FIN | ACK,
        15 => RST,
        16 => RST | ACK,
        17 => SYN | ACK,
        18 => 0,
        _ => rng.next_u8(),
    }
}

pub(super) fn random_reply_flags(rng: &mut Rng) -> u8 {
    match rng.next_below(12) {
        0..=2 => SYN | ACK,
        3..=6 => ACK,
        7 => FIN | ACK,
        8 | 9 => RST | ACK,
        _ => random_tcp_flags(rng),
    }
}

pub(super) fn random_payload(rng: &mut Rng) -> Vec<u8> {
    let len = match rng.next_below(20) {
        0..=9 => 0,
        10..=15 => rng.next_below(12),
        16 | 17 => 1_150 + rng.next_below(200),
        _ => rng.next_below(200),
    };
    rng.random_bytes(len)
}

pub(super) fn add_transport_message(
    rng: &mut Rng,
    draft: &mut PacketDraft,
    tuple: &Tuple,
    flags: u8,
) {
    let payload = random_payload(rng);
    draft.spec.protocol = tuple.protocol;
    draft.spec.ip_payload = build_transport_message(tuple, flags, &payload, rng);
}

/// Generates a client's packet, either for an existing flow or to a random frontend.
fn random_request(generator: &mut ScenarioGenerator, state: &ModelState) -> Option<PacketDraft> {
    let rng = &mut generator.rng;
    let flows = state.external_flows();
    let tuple = if !flows.is_empty() && rng.percent_chance(45) {
        rng.choose(&flows)
    } else {
        let service = &generator
            .services
            .get(rng.next_below(generator.services.len().max(1)))?;
        let frontend = rng.choose(&service.frontends);
        let (src, sport) = choose_client(rng, &generator.clients, frontend.is_ipv6());
        Tuple {
            src,
            sport,
            dst: frontend.ip(),
            dport: frontend.port(),
            protocol: service.protocol,
        }
    };
    let mut draft = inbound_draft(rng, find_device("uplink"), tuple.src, tuple.dst);
    let flags = random_tcp_flags(rng);
    add_transport_message(rng, &mut draft, &tuple, flags);
    Some(draft)
}

/// Generates a backend's reply for a flow that has a reply entry.
fn random_tracked_reply(
    generator: &mut ScenarioGenerator,
    state: &ModelState,
) -> Option<PacketDraft> {
    let rng = &mut generator.rng;
    let replies = state.external_replies();
    if replies.is_empty() {
        return None;
    }
    let (mut tuple, _) = rng.choose(&replies);
    if rng.percent_chance(5) {
        tuple.sport ^= 1;
    }
    let local = node::is_local_pod(tuple.src) || node::is_host_address(tuple.src);
    let mut draft = if local != rng.percent_chance(4) {
        outbound_draft(interface_towards(tuple.dst), tuple.src, tuple.dst)
    } else {
        inbound_draft(rng, interface_towards(tuple.src), tuple.src, tuple.dst)
    };
    let flags = random_reply_flags(rng);
    add_transport_message(rng, &mut draft, &tuple, flags);
    Some(draft)
}

/// Chooses a tuple from a client to a backend's own address, as the backend sees it without SNAT.
/// `local_only` restricts the choice to backends on this node.
pub(super) fn random_client_to_backend_tuple(
    generator: &mut ScenarioGenerator,
    local_only: bool,
) -> Option<Tuple> {
    let rng = &mut generator.rng;
    let services = generator.services.iter();
    let is_local = |ip| node::is_local_pod(ip) || node::is_host_address(ip);
    let backends = services.flat_map(|service| {
        let addrs = service.backends.iter().map(|backend| backend.addr);
        addrs.map(|addr| (addr, service.protocol))
    });
    let candidates: Vec<_> = backends
        .filter(|(addr, _)| !local_only || is_local(addr.ip()))
        .collect();
    if candidates.is_empty() {
        return None;
    }
    let (addr, protocol) = rng.choose(&candidates);
    let (src, sport) = choose_client(rng, &generator.clients, addr.is_ipv6());
    Some(Tuple {
        src,
        sport,
        dst: addr.ip(),
        dport: addr.port(),
        protocol,
    })
}

/// Generates a packet from a local backend's service port to a random client, whether or not that
/// client has a flow.
fn random_untracked_reply(generator: &mut ScenarioGenerator) -> Option<PacketDraft> {
    let tuple = random_client_to_backend_tuple(generator, true)?.reversed();
    let rng = &mut generator.rng;
    let mut draft = outbound_draft(interface_towards(tuple.dst), tuple.src, tuple.dst);
    let flags = match rng.next_below(12) {
        0..=2 => SYN | ACK,
        3..=7 => ACK,
        8 => SYN,
        _ => random_tcp_flags(rng),
    };
    add_transport_message(rng, &mut draft, &tuple, flags);
    Some(draft)
}

/// Generates a client's packet to a local backend's own IP address, sometimes on a connection that
/// is already tracked.
fn random_pod_ip_packet(
    generator: &mut ScenarioGenerator,
    state: &ModelState,
) -> Option<PacketDraft> {
    let tuple = if !state.pod_ip_connections.is_empty() && generator.rng.percent_chance(30) {
        let index = generator.rng.next_below(state.pod_ip_connections.len());
        state.pod_ip_connections.keys().nth(index)?.reversed()
    } else {
        random_client_to_backend_tuple(generator, true)?
    };
    let rng = &mut generator.rng;
    let mut draft = inbound_draft(rng, interface_towards(tuple.src), tuple.src, tuple.dst);
    let flags = random_tcp_flags(rng);
    add_transport_message(rng, &mut draft, &tuple, flags);
    Some(draft)
}

fn random_ping(generator: &mut ScenarioGenerator) -> Option<PacketDraft> {
    let rng = &mut generator.rng;
    let (src, _) = rng.choose(&generator.clients);
    let v6 = src.is_ipv6();
    let dst = rng.choose(&candidate_vips(v6));
    let mut draft = inbound_draft(rng, find_device("uplink"), src, dst);
    let icmp_type = if v6 {
        rng.choose(&[128, 128, 128, 129, 135])
    } else {
        rng.choose(&[8, 8, 8, 0, 13])
    };
    let len = 4 + rng.next_below(60);
    let body = rng.random_bytes(len);
    (draft.spec.protocol, draft.spec.ip_payload) =
        build::build_icmp_message(src, dst, icmp_type, 0, &body);
    Some(draft)
}

/// Generates a packet that usually matches no service: another port, protocol or address, or
/// traffic that a pod originates.
fn random_unrelated_packet(generator: &mut ScenarioGenerator) -> Option<PacketDraft> {
    let rng = &mut generator.rng;
    let (src, sport) = rng.choose(&generator.clients);
    let v6 = src.is_ipv6();
    let uplink = find_device("uplink");
    let pod = host_in_subnet(find_device("pods"), 2 + rng.next_below(3) as u8, v6);
    let dst = match rng.next_below(8) {
        0 => host_in_subnet(uplink, 102, v6),
        1 => pod,
        _ => rng.choose(&candidate_vips(v6)),
    };
    let tuple = Tuple {
        src,
        sport,
        dst,
        dport: rng.choose(&[80, 53, 8080, 22, 65_520, 65_535]),
        protocol: rng.choose(&[TCP, TCP, UDP, SCTP, 47, 51, 59]),
    };
    let (tuple, mut draft) = if rng.percent_chance(25) {
        let tuple = Tuple {
            src: pod,
            sport: 3000,
            dst: src,
            dport: sport,
            ..tuple
        };
        (
            tuple,
            outbound_draft(interface_towards(src), tuple.src, tuple.dst),
        )
    } else {
        (tuple, inbound_draft(rng, uplink, tuple.src, tuple.dst))
    };
    let flags = random_tcp_flags(rng);
    add_transport_message(rng, &mut draft, &tuple, flags);
    Some(draft)
}
