//! Models the translation of ICMP errors that quote a packet of a tracked or stateless flow.

use lb_common::Verdict;

use super::{
    Decision, EarlyExit, Input, ModelState, Plan,
    parse::{Packet, QuotedPacket},
    routing::{plan_dsr_forward, plan_nat_forward, plan_return_to_internal_client},
    slots::POD_IP_BACKEND_ID,
};
use crate::wire::Tuple;

/// Decides how to translate an incoming ICMP error. Returns `None` if the quoted packet belongs to
/// no flow.
pub(super) fn decide_ingress_icmp_error(
    state: &mut ModelState,
    input: &Input<'_>,
    packet: &Packet,
    quote: QuotedPacket,
) -> Result<Option<(Verdict, Plan)>, EarlyExit> {
    let key = quote.tuple.reversed();
    let mut outer = packet.tuple();
    let (verdict, quoted);
    if let Some(flow) = state.flows.get(&key) {
        // The error quotes a reply, so it goes to the backend that sent the reply.
        if flow.backend_id == POD_IP_BACKEND_ID {
            let sport = flow.snat.map_or(key.sport, |(_, port)| port);
            quoted = Tuple { sport, ..key }.reversed();
            let plan = Plan::TranslateIcmpError(outer, quote, quoted, None);
            return Ok(Some((Verdict::ErrorLocal, plan)));
        }
        let Some(backend) = state.backends.get(&flow.backend_id) else {
            return Ok(None);
        };
        quoted = state.tuple_at_backend(&key, backend, flow).reversed();
        outer.dst = backend.addr.ip();
        if backend.is_local {
            let plan = Plan::TranslateIcmpError(outer, quote, quoted, None);
            return Ok(Some((Verdict::ErrorLocal, plan)));
        }
        if input.is_dsr_from_peer() {
            return Err(Verdict::NotHere.into());
        }
        if let Some(peer) = backend.dsr_peer.filter(|_| flow.snat.is_none()) {
            return plan_dsr_forward(input, packet, peer, Verdict::ErrorDsr).map(Some);
        }
        outer.src = flow.snat.map_or(outer.src, |(addr, _)| addr);
        verdict = Verdict::ErrorNat;
    } else if let Some(reply) = state.replies.get(&key)
        && !input.is_dsr_from_peer()
    {
        // The error quotes a request, so it goes to the client with the VIP as its source.
        quoted = reply.client_tuple;
        (outer.src, outer.dst) = (quoted.dst, quoted.src);
        verdict = Verdict::ErrorReply;
        let translation = Plan::TranslateIcmpError(outer, quote, quoted, None);
        if let Some(plan) = plan_return_to_internal_client(state, input, &quoted, translation)? {
            return Ok(Some((verdict, plan)));
        }
    } else {
        return decide_stateless_icmp_error(state, input, packet, quote);
    }
    Ok(Some(
        match plan_nat_forward(input, packet, outer, verdict)? {
            (verdict, Plan::RewriteAndForward(outer, next_hop)) => (
                verdict,
                Plan::TranslateIcmpError(outer, quote, quoted, Some(next_hop)),
            ),
            decision => decision,
        },
    ))
}

/// Decides how to translate an ICMP error that quotes a reply of a stateless flow. The flow's slot
/// identifies the backend.
fn decide_stateless_icmp_error(
    state: &mut ModelState,
    input: &Input<'_>,
    packet: &Packet,
    quote: QuotedPacket,
) -> Result<Option<(Verdict, Plan)>, EarlyExit> {
    let client = quote.tuple.reversed();
    let Some(backend) = state.backend_of_stateless_flow(&client) else {
        return Ok(None);
    };
    state.record_coverage("ICMP error for a stateless flow");
    if let Some(peer) = backend.dsr_peer {
        if input.is_dsr_from_peer() {
            return Err(Verdict::NotHere.into());
        }
        return plan_dsr_forward(input, packet, peer, Verdict::ErrorDsr).map(Some);
    }
    let quoted = Tuple {
        src: backend.addr.ip(),
        sport: backend.addr.port(),
        ..quote.tuple
    };
    let mut outer = packet.tuple();
    outer.dst = backend.addr.ip();
    let plan = Plan::TranslateIcmpError(outer, quote, quoted, None);
    Ok(Some((Verdict::ErrorLocal, plan)))
}

/// Decides how to translate an outgoing ICMP error about a client's packet to a local backend. The
/// frontend becomes both the error's source and the quoted destination.
pub(super) fn decide_egress_icmp_error(
    state: &ModelState,
    packet: &Packet,
    quote: QuotedPacket,
) -> Decision {
    let key = quote.tuple.reversed();
    let quoted = state
        .replies
        .get(&key)
        .ok_or(Verdict::NotOurs)?
        .client_tuple;
    let mut outer = packet.tuple();
    outer.src = quoted.dst;
    let plan = Plan::TranslateIcmpError(outer, quote, quoted, None);
    Ok((Verdict::ErrorReply, plan))
}
