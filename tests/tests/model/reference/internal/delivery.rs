//! Models how a translated packet of an internal flow travels on, and builds its frame.

use lb_common::Verdict;

use crate::{
    node,
    reference::{
        EarlyExit, HookAction, Input, ModelState, Outcome, Plan, emit,
        entries::Origin,
        fragments::{cut_to_next_fragment, store_fragment_ports},
        parse::{Packet, Payload},
        plan_refusal,
        rewrite::{self, ExpectedFrame, address_to_node_veth},
        routing::{plan_nat_forward, route_or_verdict},
    },
    wire::{Tuple, read_be16, read_ip},
};

/// The treatment of a packet that is neither passed unchanged nor dropped.
pub(super) enum Decision {
    Translate {
        rewrite: Rewrite,
        delivery: Delivery,
        traffic: Option<Traffic>,
    },
    Refuse,
}

pub(super) enum Rewrite {
    /// Gives the packet this tuple.
    Packet(Tuple),
    /// Gives the packet that an ICMP error quotes this tuple, and addresses the error to its sender.
    QuotedPacket(Tuple),
}

/// The counters to which a packet is added.
#[derive(Clone, Copy)]
pub(super) struct Traffic {
    pub(super) service_index: u32,
    pub(super) backend_id: u32,
    pub(super) is_request: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Pass,
    /// Back into the sender's veth.
    Reflect,
    /// To the host stack, through the node veth.
    ToNode,
    /// To the next hop, as a router would.
    Forward,
}

impl Decision {
    /// Translates a packet that is counted for no service.
    pub(super) fn translate(rewrite: Rewrite, delivery: Delivery) -> Self {
        Self::Translate {
            rewrite,
            delivery,
            traffic: None,
        }
    }
}

impl Delivery {
    /// Returns the delivery of a client's packet whose tuple changes from `client` to `translated`.
    pub(super) fn to_backend(origin: Origin, client: &Tuple, translated: &Tuple) -> Self {
        match origin {
            Origin::Node if node::is_alias(translated.src) || translated.src == translated.dst => {
                Self::ToNode
            }
            Origin::Node => Self::Forward,
            _ if translated.dst == client.src => Self::Reflect,
            _ => Self::Pass,
        }
    }

    /// Returns the delivery of a packet that a backend sends into its own veth. Only replies to the
    /// node and to the backend's own pod are translated there.
    pub(super) fn from_backends_veth(
        origin: Origin,
        client: &Tuple,
        reply: &Tuple,
    ) -> Result<Self, Verdict> {
        match origin {
            Origin::Node => Ok(Self::ToNode),
            Origin::Pod if reply.src == client.src => Ok(Self::Reflect),
            _ => Err(Verdict::NotOurs),
        }
    }
}

/// Carries out a decision. `is_bridged` says whether the sender's veth is a port of the pods' bridge.
pub(super) fn deliver(
    state: &mut ModelState,
    input: &Input<'_>,
    packet: &Packet,
    decision: Decision,
    is_bridged: bool,
) -> Result<Outcome, EarlyExit> {
    let Decision::Translate {
        rewrite,
        delivery,
        traffic,
    } = decision
    else {
        return respond(input, packet, plan_refusal(packet));
    };
    let (Rewrite::Packet(mut outer) | Rewrite::QuotedPacket(mut outer)) = rewrite;
    if matches!(rewrite, Rewrite::QuotedPacket(_)) {
        outer = outer.reversed();
    }
    let mut fragment_mtu = None;
    if delivery == Delivery::Forward {
        let forwarded = plan_nat_forward(input, packet, outer, Verdict::ForwardNat)?;
        if forwarded.0 == Verdict::TooBig {
            return respond(input, packet, forwarded);
        }
        fragment_mtu = forwarded.1.find_fragment_mtu();
    }
    let (frame, packet) = &mut cut_to_next_fragment(input.frame, packet, fragment_mtu)?;
    state.intercept_refusal(frame, packet, input.now);
    let input = &Input { frame, ..*input };
    let ttl = packet.ttl - u8::from(delivery == Delivery::Forward);
    let mut output = match (rewrite, packet.payload) {
        (Rewrite::QuotedPacket(quoted), Payload::IcmpError(quote)) => {
            let addrs = (outer.src, outer.dst);
            rewrite::translate_icmp_error(input.frame, packet, addrs, ttl, &quote, &quoted)
        }
        _ => {
            store_fragment_ports(state, packet, input.now);
            rewrite::rewrite_packet(input.frame, packet, &outer, ttl)
        }
    };
    if let Some(traffic) = traffic {
        count_traffic(state, traffic, packet.end_offset as u64);
    }
    let is_to_local_backend = traffic
        .is_some_and(|traffic| traffic.is_request && state.backends[&traffic.backend_id].is_local);
    match delivery {
        Delivery::Pass if is_bridged && is_to_local_backend => {
            let route = route_or_verdict(input.device, &outer).ok();
            let on_bridge = route.filter(|route| route.device.name == "pods");
            if let Some(mac) = on_bridge.and_then(|route| route.next_hop_mac) {
                state.record_coverage("internal: backend on the client's bridge");
                output.bytes[..6].copy_from_slice(&mac);
            }
        }
        // The kernel writes the MAC addresses of a forwarded packet after the redirect.
        Delivery::Pass | Delivery::Forward => {}
        Delivery::Reflect => rewrite::swap_mac_addresses(&mut output.bytes),
        Delivery::ToNode => address_to_node_veth(&mut output),
    }
    let action = match delivery {
        Delivery::Pass => HookAction::Pass,
        _ => HookAction::Redirect,
    };
    Ok(uncounted_outcome(action, output))
}

fn count_traffic(state: &mut ModelState, traffic: Traffic, bytes: u64) {
    state.update_stats(traffic.service_index, traffic.backend_id, |stats| {
        if traffic.is_request {
            stats.packets_from_clients += 1;
            stats.bytes_from_clients += bytes;
        } else {
            stats.packets_to_clients += 1;
            stats.bytes_to_clients += bytes;
        }
    });
}

/// Returns an error response to the sender.
fn respond(
    input: &Input<'_>,
    packet: &Packet,
    (verdict, plan): (Verdict, Plan),
) -> Result<Outcome, EarlyExit> {
    let (action, output) = emit::execute_plan(input, packet, plan, None)?;
    Ok(Outcome {
        verdict,
        action,
        output,
        counted_bytes: Some(packet.end_offset),
    })
}

fn uncounted_outcome(action: HookAction, output: ExpectedFrame) -> Outcome {
    Outcome {
        verdict: Verdict::NotOurs,
        action,
        output,
        counted_bytes: None,
    }
}

/// Returns the outcome for a frame at TC egress if it is untagged and addressed to a cluster IP or
/// an alias.
pub(crate) fn divert_to_node_veth(state: &ModelState, frame: &[u8]) -> Option<Outcome> {
    let dst = match read_be16(frame, 12) {
        0x0800 => read_ip(frame, 14 + 16, false),
        0x86dd => read_ip(frame, 14 + 24, true),
        _ => return None,
    };
    (state.cluster_ips.contains(&dst) || node::is_alias(dst)).then(|| {
        let mut output = ExpectedFrame::from_bytes(frame);
        address_to_node_veth(&mut output);
        uncounted_outcome(HookAction::Redirect, output)
    })
}
