//! Models the ARP and NDP responder for claimed VIPs (RFC 826, and RFC 4861 sections 7.1.1 and
//! 7.2.4).

use std::net::{IpAddr, Ipv6Addr};

use lb_common::Hook;

use super::{Input, ModelState, parse::Packet};
use crate::{
    common::frame::{FrameSpec, write_l4_checksum},
    node::Device,
    wire::{ICMPV6, ip_octets, pseudo_header_sum, put_ip, read_ip, sum},
};

/// The interfaces on which the node answers ARP and NDP for its VIPs.
pub(crate) const ANNOUNCING_INTERFACES: [&str; 2] = ["uplink", "slow"];

/// The maximum total length in bytes of the NDP options in a solicitation that is answered.
const MAX_NDP_OPTIONS_LEN: usize = 32;

/// Builds the expected reply to an ARP request. Returns `None` if the request must not be answered.
pub(super) fn build_arp_reply(state: &ModelState, input: &Input<'_>) -> Option<Vec<u8>> {
    let frame = input.frame;
    if frame.len() < 42 || frame[12..22] != [8, 6, 0, 1, 8, 0, 6, 4, 0, 1] {
        return None;
    }
    let (sender_mac, sender_ip) = (&frame[22..28], &frame[28..32]);
    let target = read_ip(frame, 38, false);
    let device = answering_interface(state, input, target)?;
    let is_for_device = frame[..6] == device.mac || frame[..6] == [0xff; 6];
    if !is_for_device || !is_other_unicast_mac(sender_mac, device) || *sender_ip == frame[38..42] {
        return None;
    }
    let mut reply = frame.to_vec();
    reply[..6].copy_from_slice(sender_mac);
    reply[6..12].copy_from_slice(&device.mac);
    reply[21] = 2;
    reply[22..28].copy_from_slice(&device.mac);
    put_ip(&mut reply, 28, target);
    reply[32..42].copy_from_slice(&frame[22..32]);
    Some(reply)
}

/// Builds the expected neighbour advertisement for a solicitation. Returns `None` if the
/// solicitation must not be answered.
pub(super) fn build_neighbour_advertisement(
    state: &ModelState,
    input: &Input<'_>,
    packet: &Packet,
) -> Option<Vec<u8>> {
    let message = &input.frame[packet.l4_offset..packet.end_offset];
    if packet.l3_offset != 14 || packet.l4_offset != 54 || packet.ttl != 255 {
        return None;
    }
    if message.len() < 24 || message.len() > 24 + MAX_NDP_OPTIONS_LEN || message[..2] != [135, 0] {
        return None;
    }
    let total = sum(message) + pseudo_header_sum(packet.src, packet.dst, ICMPV6, message.len());
    let IpAddr::V6(target) = read_ip(message, 8, true) else {
        return None;
    };
    let device = answering_interface(state, input, target.into())?;
    let group = solicited_node_group(target);
    let [.., a, b, c] = target.octets();
    let dst_mac = &input.frame[..6];
    let is_for_device = *dst_mac == device.mac || *dst_mac == [0x33, 0x33, 0xff, a, b, c];
    let (to_group, to_target) = (packet.dst == group, packet.dst == target);
    if !total.is_multiple_of(0xffff) || !is_for_device || !(to_group || to_target) {
        return None;
    }
    let is_dad_probe = packet.src == Ipv6Addr::UNSPECIFIED;
    let frame_source = input.frame[6..12].try_into().ok().filter(|_| !to_group);
    let source_mac = find_source_mac_option(&message[24..])?.or(frame_source);
    let (dst_mac, dst, flags) = match (is_dad_probe, source_mac) {
        (true, None) if to_group => (
            [0x33, 0x33, 0, 0, 0, 1],
            Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).into(),
            0x20,
        ),
        (false, Some(mac)) if is_other_unicast_mac(&mac, device) => (mac, packet.src, 0x40),
        _ => return None,
    };
    let has_unicast_source = !packet.src.is_multicast() && ip_octets(packet.src)[..12] != [0; 12];
    if !is_dad_probe && (!has_unicast_source || packet.src == target) {
        return None;
    }
    let mut message = vec![136, 0, 0, 0, flags, 0, 0, 0];
    message.extend(ip_octets(target.into()));
    message.extend([&[2, 1], &device.mac[..]].concat());
    write_l4_checksum(target.into(), dst, ICMPV6, &mut message);
    let reply = FrameSpec {
        protocol: ICMPV6,
        ttl: 255,
        ip_payload: message,
        ..FrameSpec::new([dst_mac, device.mac], target.into(), dst)
    };
    Some(reply.build_frame())
}

/// Returns the ingress interface if the request arrived at an ingress hook and `target` is claimed on that
/// interface.
fn answering_interface(
    state: &ModelState,
    input: &Input<'_>,
    target: IpAddr,
) -> Option<&'static Device> {
    let can_answer =
        input.hook != Hook::TcEgress && ANNOUNCING_INTERFACES.contains(&input.device.name);
    (can_answer && state.is_claimed(target)).then_some(input.device)
}

/// Returns whether `mac` is a nonzero unicast MAC address other than that of `device`.
fn is_other_unicast_mac(mac: &[u8], device: &Device) -> bool {
    mac[0] & 1 == 0 && *mac != [0; 6] && *mac != device.mac
}

/// Returns the solicited-node multicast address of `target` (RFC 4291 section 2.7.1).
pub(crate) fn solicited_node_group(target: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = target.octets();
    let mut octets = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).octets();
    octets[13..].copy_from_slice(&[a, b, c]);
    octets.into()
}

/// Finds the source link-layer address in NDP options. Returns `None` if the options are malformed,
/// and `Some(None)` if they contain no such address.
fn find_source_mac_option(mut options: &[u8]) -> Option<Option<[u8; 6]>> {
    let mut found = None;
    while !options.is_empty() {
        let len = usize::from(*options.get(1)?) * 8;
        if len == 0 || len > options.len() {
            return None;
        }
        if options[0] == 1 {
            found = options[2..8].try_into().ok();
        }
        options = &options[len..];
    }
    Some(found)
}
