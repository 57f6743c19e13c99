//! Models next-hop resolution, and the TTL, MTU and interface checks before a packet is forwarded.

use std::net::IpAddr;

use lb_common::{Hook, Verdict};

use super::{
    Decision, EarlyExit, Input, ModelState, NextHop, Plan,
    entries::Origin,
    parse::{Packet, Payload},
    snat::unspecified_address,
};
use crate::{
    node::{self, Device, RouteError},
    wire::Tuple,
};

/// Plans to rewrite a packet to the tuple `translated` and forward it.
pub(super) fn plan_nat_forward(
    input: &Input<'_>,
    packet: &Packet,
    translated: Tuple,
    verdict: Verdict,
) -> Decision {
    plan_forward(input, packet, translated, verdict, |next_hop| {
        Plan::RewriteAndForward(translated, next_hop)
    })
}

/// Plans the return of a backend's packet that has arrived on an interface, if the flow of `client`
/// is internal. `translation` is the plan that rewrites and passes the packet.
pub(super) fn plan_return_to_internal_client(
    state: &ModelState,
    input: &Input<'_>,
    client: &Tuple,
    translation: Plan,
) -> Result<Option<Plan>, Verdict> {
    match state.flows[client].origin {
        Origin::External => Ok(None),
        // The pod's veth applies reverse NAT.
        Origin::Pod => Err(Verdict::NotOurs),
        Origin::Node if input.hook == Hook::Xdp => Err(Verdict::LeftToTc),
        Origin::Node => Ok(Some(Plan::DeliverToNode(Box::new(translation)))),
    }
}

/// Plans to forward a packet by DSR to the node at `peer`.
pub(super) fn plan_dsr_forward(
    input: &Input<'_>,
    packet: &Packet,
    peer: IpAddr,
    verdict: Verdict,
) -> Decision {
    let (verdict, plan) = plan_forward(
        input,
        packet,
        peer_lookup_tuple(packet, peer),
        verdict,
        Plan::ForwardDsr,
    )?;
    match plan {
        Plan::ForwardDsr(next_hop) if next_hop.mac == [0; 6] => Err(Verdict::NoPeer.into()),
        Plan::ForwardDsr(next_hop) if !next_hop.device.naru_attached => {
            Err(Verdict::NoDevice.into())
        }
        plan => Ok((verdict, plan)),
    }
}

/// Returns the tuple for the FIB lookup of the route to `peer`.
pub(super) fn peer_lookup_tuple(packet: &Packet, peer: IpAddr) -> Tuple {
    let tuple = packet.tuple();
    let src = if tuple.src.is_ipv6() == peer.is_ipv6() {
        tuple.src
    } else {
        unspecified_address(peer.is_ipv6())
    };
    Tuple {
        src,
        dst: peer,
        ..tuple
    }
}

/// Resolves the next hop for a RST or ICMP error about a packet that another node forwarded. The
/// response is routed to the client instead of being sent back to that node. Returns `None` for all
/// other packets and plans.
pub(super) fn route_response(
    input: &Input<'_>,
    packet: &Packet,
    plan: &Plan,
) -> Result<Option<NextHop>, EarlyExit> {
    let is_response = matches!(
        plan,
        Plan::SendTcpReset | Plan::SendPortUnreachable | Plan::SendPacketTooBig(_)
    );
    if !is_response || !input.is_forwarded_by_peer(packet) {
        return Ok(None);
    }
    let route = route_or_verdict(input.device, &packet.tuple().reversed())?;
    let same_interface = route.device.name == input.device.name;
    let xdp_can_send = same_interface || route.device.has_native_xdp(input.variant);
    if input.hook == Hook::Xdp && (route.next_hop_mac.is_none() || !xdp_can_send) {
        return Err(Verdict::LeftToTc.into());
    }
    Ok(Some(NextHop {
        device: route.device,
        mac: route.next_hop_mac.unwrap_or_default(),
        needs_fragments: false,
    }))
}

fn plan_forward(
    input: &Input<'_>,
    packet: &Packet,
    lookup_tuple: Tuple,
    verdict: Verdict,
    make_plan: impl Fn(NextHop) -> Plan,
) -> Decision {
    if packet.ttl <= 1 {
        return Err(Verdict::TtlExpired.into());
    }
    let route = route_or_verdict(input.device, &lookup_tuple)?;
    let xdp = input.hook == Hook::Xdp;
    let fits_mtu = packet.end_offset - packet.l3_offset <= route.device.mtu;
    if !fits_mtu && !xdp && packet.dont_fragment {
        return Ok((Verdict::TooBig, Plan::SendPacketTooBig(route.device.mtu)));
    }
    let has_ports = matches!(packet.payload, Payload::Transport { .. });
    if !(fits_mtu || xdp || has_ports && packet.l4_offset == 34) {
        return Err(Verdict::Uncut.into());
    }
    let same_interface = route.device.name == input.device.name;
    let xdp_can_send = same_interface || route.device.has_native_xdp(input.variant);
    let mac = match route.next_hop_mac {
        Some(mac) => mac,
        None if xdp => return Err(Verdict::LeftToTc.into()),
        None => [0; 6],
    };
    if xdp && (!fits_mtu || !xdp_can_send || packet.l3_offset != 14) {
        return Err(Verdict::LeftToTc.into());
    }
    let next_hop = NextHop {
        device: route.device,
        mac,
        needs_fragments: !fits_mtu,
    };
    Ok((verdict, make_plan(next_hop)))
}

pub(super) fn route_or_verdict(ingress: &Device, tuple: &Tuple) -> Result<node::Route, EarlyExit> {
    node::lookup_route(ingress, tuple.src, tuple.dst).map_err(|error| {
        EarlyExit::Verdict(match error {
            RouteError::NoRoute => Verdict::NoRoute,
            RouteError::ForwardingOff => Verdict::ForwardingOff,
        })
    })
}
