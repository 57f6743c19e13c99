//! Generates ICMP errors that quote packets of load-balanced flows.

use super::{
    ScenarioGenerator,
    build::{self, build_transport_message},
    packets::{
        PacketDraft, inbound_draft, outbound_draft, random_client_to_backend_tuple, random_payload,
        random_tcp_flags,
    },
    services::{choose_client, interface_towards},
};
use crate::{
    common::frame::{FragmentSpec, FrameSpec},
    node::{self, find_device, host_in_subnet},
    reference::ModelState,
    rng::Rng,
    wire::Tuple,
};

/// Chooses the tuple that an ICMP error quotes: a reply from a frontend to a client, or a request
/// to a backend.
fn choose_quoted_tuple(generator: &mut ScenarioGenerator, state: &ModelState) -> Option<Tuple> {
    let replies = state.external_replies();
    if !replies.is_empty() && generator.rng.percent_chance(55) {
        let (reply, client) = generator.rng.choose(&replies);
        return Some(match generator.rng.percent_chance(50) {
            true => client.reversed(),
            false => reply.reversed(),
        });
    }
    if generator.rng.percent_chance(35) {
        return random_client_to_backend_tuple(generator, false);
    }
    let rng = &mut generator.rng;
    let services = &generator.services;
    let service = services.get(rng.next_below(services.len().max(1)))?;
    let frontend = rng.choose(&service.frontends);
    let (dst, dport) = choose_client(rng, &generator.clients, frontend.is_ipv6());
    Some(Tuple {
        src: frontend.ip(),
        sport: frontend.port(),
        dst,
        dport,
        protocol: service.protocol,
    })
}

/// Generates an ICMP error about a packet of a tracked flow or of a possible stateless flow.
pub(super) fn random_icmp_error(
    generator: &mut ScenarioGenerator,
    state: &ModelState,
) -> Option<PacketDraft> {
    let quoted = choose_quoted_tuple(generator, state)?;
    let rng = &mut generator.rng;
    let v6 = quoted.dst.is_ipv6();
    let router = match rng.next_below(4) {
        0 => host_in_subnet(find_device("uplink"), 1, v6),
        1 => host_in_subnet(find_device("uplink"), 250, v6),
        _ => quoted.dst,
    };
    let mut draft = if node::is_local_pod(quoted.dst) || rng.percent_chance(5) {
        outbound_draft(find_device("uplink"), router, quoted.src)
    } else {
        inbound_draft(rng, interface_towards(quoted.dst), router, quoted.src)
    };
    add_icmp_error(rng, &mut draft, &quoted);
    Some(draft)
}

/// Makes the packet an ICMP error that quotes a packet with the tuple `quoted`.
pub(super) fn add_icmp_error(rng: &mut Rng, draft: &mut PacketDraft, quoted: &Tuple) {
    let v6 = quoted.dst.is_ipv6();
    let mut inner = FrameSpec::new([[0; 6]; 2], quoted.src, quoted.dst);
    inner.protocol = quoted.protocol;
    let bytes = random_payload(rng);
    let flags = random_tcp_flags(rng);
    inner.ip_payload = build_transport_message(quoted, flags, &bytes, rng);
    if rng.percent_chance(10) {
        inner.ipv4_options = vec![1; 4 * rng.next_below(11)];
    }
    if rng.percent_chance(8) {
        inner.fragment = Some(FragmentSpec {
            id: 7,
            offset: rng.choose(&[0, 0, 185]),
            more_fragments: true,
        });
    }
    if rng.percent_chance(5) {
        inner.ipv6_extensions.push((60, 8));
    }
    let mut quote = inner.build_ip_packet();
    let headers = if v6 { 40 } else { 20 };
    match rng.next_below(4) {
        0 => quote.truncate(headers + 8),
        1 => quote.truncate(headers + rng.next_below(40)),
        _ => {}
    }
    let (icmp_type, code) = if v6 {
        rng.choose(&[(1, 4), (1, 4), (2, 0), (3, 0), (4, 1), (5, 0)])
    } else {
        rng.choose(&[
            (3, 3),
            (3, 3),
            (3, 4),
            (3, 1),
            (11, 0),
            (12, 0),
            (4, 0),
            (5, 1),
        ])
    };
    let mut body = vec![0, 0, 5, 0];
    body.extend(quote);
    let (src, dst) = (draft.spec.src, draft.spec.dst);
    (draft.spec.protocol, draft.spec.ip_payload) =
        build::build_icmp_message(src, dst, icmp_type, code, &body);
}
