//! Generates the packets of handshakes that lead to retries. Among wholly random packets they are too rare.

use lb_common::Algorithm;

use super::{
    ScenarioGenerator,
    errors::add_icmp_error,
    internal::{backend_draft, client_draft, random_new_request},
    packets::{PacketDraft, add_transport_message, finish_packet, inbound_draft, outbound_draft},
    services::{choose_client, interface_towards},
};
use crate::{
    node::{self, find_device},
    reference::{ModelState, entries::Origin},
    rng::Rng,
    scenario::Step,
    wire::{ACK, RST, SYN, TCP, Tuple},
};

/// Generates a SYN, an answer to one, or the client's reaction to that. Returns `None` if no service has retries.
pub(super) fn random_handshake_packet(
    generator: &mut ScenarioGenerator,
    state: &ModelState,
) -> Option<Step> {
    let flows = state.list_refusable_flows();
    if flows.is_empty() || generator.rng.percent_chance(25) {
        let (tuple, origin) = choose_new_flow(generator)?;
        let draft = build_client_packet(&mut generator.rng, &tuple, origin, SYN);
        return Some(finish_packet(generator, draft));
    }
    let rng = &mut generator.rng;
    let mut tuple = rng.choose(&flows);
    let origin = state.flows[&tuple].origin;
    let mut replies = state.replies.iter();
    let reply = replies.find(|(_, entry)| entry.client_tuple == tuple);
    let draft = match reply.filter(|_| rng.percent_chance(50)) {
        Some((reply, _)) => build_answer(rng, reply, origin),
        None => {
            // A NAT may give the repeated SYN another port.
            tuple.sport ^= u16::from(rng.percent_chance(25));
            let flags = rng.choose(&[SYN, SYN, SYN, RST, RST | ACK]);
            build_client_packet(rng, &tuple, origin, flags)
        }
    };
    Some(finish_packet(generator, draft))
}

fn choose_new_flow(generator: &mut ScenarioGenerator) -> Option<(Tuple, Origin)> {
    let rng = &mut generator.rng;
    let service = generator.services.iter().find(|service| {
        service.algorithm == Algorithm::RoundRobin
            && service.affinity_seconds.is_none()
            && service.backends.len() > 1
    })?;
    if generator.has_internal_clients {
        return random_new_request(rng, std::slice::from_ref(service));
    }
    let frontend = rng.choose(&service.frontends);
    let (src, sport) = choose_client(rng, &generator.clients, frontend.is_ipv6());
    let tuple = Tuple {
        src,
        sport,
        dst: frontend.ip(),
        dport: frontend.port(),
        protocol: service.protocol,
    };
    Some((tuple, Origin::External))
}

fn build_client_packet(rng: &mut Rng, tuple: &Tuple, origin: Origin, flags: u8) -> PacketDraft {
    let mut draft = match origin {
        Origin::External => inbound_draft(rng, find_device("uplink"), tuple.src, tuple.dst),
        _ => client_draft(rng, tuple, origin),
    };
    add_transport_message(rng, &mut draft, tuple, flags);
    draft
}

fn build_answer(rng: &mut Rng, reply: &Tuple, origin: Origin) -> PacketDraft {
    let is_local = node::is_local_pod(reply.src) || node::is_host_address(reply.src);
    let mut draft = match origin {
        Origin::External if is_local => {
            outbound_draft(interface_towards(reply.dst), reply.src, reply.dst)
        }
        Origin::External => inbound_draft(rng, interface_towards(reply.src), reply.src, reply.dst),
        _ => backend_draft(rng, reply, origin),
    };
    match (rng.percent_chance(70), reply.protocol) {
        (false, _) => {
            // A socket in TIME_WAIT answers with an ACK.
            let flags = rng.choose(&[SYN | ACK, ACK]);
            add_transport_message(rng, &mut draft, reply, flags);
        }
        (true, TCP) => add_transport_message(rng, &mut draft, reply, RST | ACK),
        (true, _) => add_icmp_error(rng, &mut draft, &reply.reversed()),
    }
    draft
}
