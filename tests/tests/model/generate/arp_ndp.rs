//! Generates ARP requests and neighbour solicitations for VIPs.

use std::net::{IpAddr, Ipv6Addr};

use lb_common::Hook;

use crate::{
    common::{
        frame::{FrameSpec, write_l4_checksum},
        variant::test_run_accepts,
    },
    node::{self, candidate_vips, find_device},
    reference::arp_ndp::{ANNOUNCING_INTERFACES, solicited_node_group},
    rng::Rng,
    scenario::{Entry, Step},
    wire::{ICMPV6, ip_octets},
};

const CLIENT_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 0x01];

/// Generates an ARP request or neighbour solicitation for an address that may be a claimed VIP.
/// Some of the frames are malformed.
pub(super) fn random_arp_or_ndp_request(rng: &mut Rng) -> Step {
    let device = if rng.percent_chance(80) {
        find_device(rng.choose(&ANNOUNCING_INTERFACES))
    } else {
        find_device(rng.choose(&["east", "side"]))
    };
    let sender_mac = match rng.next_below(12) {
        0 => device.mac,
        1 => [0xff; 6],
        2 => [0; 6],
        _ => CLIENT_MAC,
    };
    let mut frame = if rng.percent_chance(50) {
        random_arp_frame(rng, device, sender_mac)
    } else {
        random_ndp_frame(rng, device, sender_mac)
    };
    if rng.percent_chance(30) {
        let offset = rng.next_below(frame.len());
        frame[offset] = rng.next_u8();
    }
    if rng.percent_chance(10) {
        let len = 14 + rng.next_below(frame.len() - 14);
        frame.truncate(len);
    }
    if rng.percent_chance(20) {
        let len = rng.next_below(20);
        frame.extend(rng.random_bytes(len));
    }
    let at_tc = rng.percent_chance(10) && test_run_accepts(Hook::TcIngress, &frame);
    let hook = if at_tc { Hook::TcIngress } else { Hook::Xdp };
    Step::Packet {
        entry: Entry::Interface(hook, device.name),
        frame,
    }
}

fn random_arp_frame(rng: &mut Rng, device: &node::Device, sender_mac: [u8; 6]) -> Vec<u8> {
    let target = ip_octets(rng.choose(&candidate_vips(false)));
    let sender_ip = match rng.next_below(10) {
        0 => target.clone(),
        1 => vec![0; 4],
        _ => vec![192, 168, 56, 1],
    };
    let dst_mac = rng.choose(&[[0xff; 6], [0xff; 6], device.mac, CLIENT_MAC]);
    let operation = rng.choose(&[1, 1, 1, 1, 2]);
    [
        &dst_mac[..],
        &CLIENT_MAC,
        &[8, 6, 0, 1, 8, 0, 6, 4, 0, operation],
        &sender_mac,
        &sender_ip,
        &[0; 6],
        &target,
    ]
    .concat()
}

fn random_ndp_frame(rng: &mut Rng, device: &node::Device, sender_mac: [u8; 6]) -> Vec<u8> {
    let IpAddr::V6(target) = rng.choose(&candidate_vips(true)) else {
        return Vec::from([0; 14]);
    };
    let client: Ipv6Addr = "fd00::1".parse().expect("an address");
    let src = rng.choose(&[client, client, client, Ipv6Addr::UNSPECIFIED, target]);
    let dst = rng.choose(&[
        solicited_node_group(target),
        solicited_node_group(target),
        target,
        client,
    ]);
    let [.., a, b, c] = target.octets();
    let dst_mac = rng.choose(&[[0x33, 0x33, 0xff, a, b, c], device.mac, [0xff; 6]]);
    let mut message = vec![rng.choose(&[135, 135, 135, 135, 136]), 0, 0, 0, 0, 0, 0, 0];
    message.extend(target.octets());
    // Add up to two nonce options. The source link-layer address option that follows is usually
    // omitted if the source address is unspecified.
    for _ in 0..rng.choose(&[0, 0, 0, 1, 2]) {
        message.extend([14, 1, 1, 2, 3, 4, 5, 6]);
    }
    if rng.percent_chance(if src.is_unspecified() { 20 } else { 90 }) {
        message.extend([1, 1]);
        message.extend(sender_mac);
    }
    let macs = [dst_mac, CLIENT_MAC];
    let mut spec = FrameSpec::new(macs, src.into(), dst.into());
    spec.protocol = ICMPV6;
    spec.ttl = rng.choose(&[255, 255, 255, 255, 255, 254]);
    write_l4_checksum(src.into(), dst.into(), ICMPV6, &mut message);
    spec.ip_payload = message;
    spec.build_frame()
}
