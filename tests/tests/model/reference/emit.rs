//! Converts a plan into the expected hook action and output frame.

use std::net::IpAddr;

use lb_common::Verdict;

use super::{
    EarlyExit, HookAction, Input, NextHop, Plan,
    parse::{FragmentPosition, Packet, Payload},
    rewrite::{self, ExpectedFrame, address_to_node_veth},
};
use crate::wire::RST;

/// Applies `plan` to the frame and returns the hook action and the output bytes.
pub(super) fn execute_plan(
    input: &Input<'_>,
    packet: &Packet,
    plan: Plan,
    response_next_hop: Option<NextHop>,
) -> Result<(HookAction, ExpectedFrame), EarlyExit> {
    let frame = input.frame;
    let bounce_action = input.bounce_action();
    let send_response = |output: ExpectedFrame| match response_next_hop {
        Some(next_hop) => transmit_frame(input, packet, output, next_hop),
        None => (bounce_action, output),
    };
    Ok(match plan {
        Plan::RewriteAndPass(translated) => (
            HookAction::Pass,
            rewrite::rewrite_packet(frame, packet, &translated, packet.ttl),
        ),
        Plan::RewriteAndForward(translated, next_hop) => {
            let output = rewrite::rewrite_packet(frame, packet, &translated, packet.ttl - 1);
            transmit_frame(input, packet, output, next_hop)
        }
        Plan::DeliverToNode(translation) => {
            let (_, mut output) = execute_plan(input, packet, *translation, None)?;
            strip_vlan_tags(&mut output, packet);
            address_to_node_veth(&mut output);
            (HookAction::Redirect, output)
        }
        Plan::ForwardDsr(next_hop) => forward_with_marker(input, packet, next_hop, *b"nar"),
        Plan::ForwardToPreviousOwner(next_hop) if input.previous_owner_hops() == 0 => {
            forward_with_marker(input, packet, next_hop, *b"nas")
        }
        Plan::ForwardToPreviousOwner(next_hop) => {
            forward_with_marker(input, packet, next_hop, *b"nat")
        }
        Plan::TranslateIcmpError(outer, quote, quoted, next_hop) => {
            let ttl = packet.ttl - u8::from(next_hop.is_some());
            let outer_addrs = (outer.src, outer.dst);
            let output =
                rewrite::translate_icmp_error(frame, packet, outer_addrs, ttl, &quote, &quoted);
            match next_hop {
                Some(next_hop) => transmit_frame(input, packet, output, next_hop),
                None => (HookAction::Pass, output),
            }
        }
        Plan::SendEchoReply => (bounce_action, rewrite::build_echo_reply(frame, packet)),
        Plan::SendNeighbourAdvertisement(advertisement) => {
            (bounce_action, ExpectedFrame::from_bytes(&advertisement))
        }
        Plan::SendTcpReset => {
            check_refusal_allowed(packet)?;
            send_response(ExpectedFrame::from_bytes(&rewrite::build_tcp_reset(
                frame, packet,
            )))
        }
        Plan::SendPortUnreachable => {
            check_refusal_allowed(packet)?;
            let (icmp_type, code) = if packet.is_ipv6 { (1, 4) } else { (3, 3) };
            send_response(ExpectedFrame::from_bytes(&rewrite::build_icmp_error(
                frame, packet, icmp_type, code, 0,
            )))
        }
        Plan::SendPacketTooBig(mtu) => {
            check_refusal_allowed(packet)?;
            let (icmp_type, code) = if packet.is_ipv6 { (2, 0) } else { (3, 4) };
            let error = rewrite::build_icmp_error(frame, packet, icmp_type, code, mtu as u32);
            send_response(ExpectedFrame::from_bytes(&error))
        }
    })
}

/// Forwards the unmodified IP packet to another node, with `marker` in the first three bytes of the
/// source MAC address.
fn forward_with_marker(
    input: &Input<'_>,
    packet: &Packet,
    next_hop: NextHop,
    marker: [u8; 3],
) -> (HookAction, ExpectedFrame) {
    let (action, mut output) = transmit_frame(
        input,
        packet,
        ExpectedFrame::from_bytes(input.frame),
        next_hop,
    );
    output.bytes[..6].copy_from_slice(&next_hop.mac);
    output.bytes[6..9].copy_from_slice(&marker);
    output.bytes[9..12].copy_from_slice(&next_hop.device.mac[3..]);
    (action, output)
}

/// Models the transmission of a rewritten frame. TC leaves the MAC addresses to the kernel if the
/// neighbour is unresolved or Naru is not attached to the egress interface.
fn transmit_frame(
    input: &Input<'_>,
    packet: &Packet,
    mut output: ExpectedFrame,
    next_hop: NextHop,
) -> (HookAction, ExpectedFrame) {
    if next_hop.mac != [0; 6] && next_hop.device.naru_attached {
        output.bytes[..6].copy_from_slice(&next_hop.mac);
        output.bytes[6..12].copy_from_slice(&next_hop.device.mac);
    }
    strip_vlan_tags(&mut output, packet);
    match next_hop.device.name == input.device.name {
        true => (input.bounce_action(), output),
        false => (HookAction::Redirect, output),
    }
}

fn strip_vlan_tags(output: &mut ExpectedFrame, packet: &Packet) {
    let tags_len = packet.l3_offset - 14;
    output.bytes.drain(12..12 + tags_len);
    for offset in &mut output.either_zero_offsets {
        *offset -= tags_len;
    }
}

/// Returns whether `ip` can be the unicast address of another host.
pub(super) fn is_remote_unicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            let first = ip.octets()[0];
            first != 0 && first != 127 && first < 224
        }
        IpAddr::V6(ip) => !ip.is_multicast() && ip.segments()[..6] != [0; 6],
    }
}

/// Checks that a packet may be answered with a RST or an ICMP error (RFC 1122 section 3.2.2). This
/// excludes RSTs, non-first fragments, ICMP errors and packets from non-unicast sources. It also
/// excludes packets with more than 128 bytes of IP headers, which a response could not quote.
fn check_refusal_allowed(packet: &Packet) -> Result<(), EarlyExit> {
    let is_unicast = is_remote_unicast(packet.src);
    let error = matches!(packet.payload, Payload::IcmpError(_));
    let reset = packet.tcp_flags() & RST != 0;
    let is_later_fragment = packet.fragment == FragmentPosition::NonFirst;
    if is_later_fragment
        || error
        || reset
        || !is_unicast
        || packet.l4_offset - packet.l3_offset > 128
    {
        return Err(Verdict::RefusalSuppressed.into());
    }
    Ok(())
}
