//! ARP for IPv4 over Ethernet: RFC 826, and RFC 5227 for probes and announcements.

use std::net::Ipv4Addr;

use etherparse::{ArpEthIpv4Packet, ArpOperation, ArpPacket, EtherType, Ethernet2Header};

use crate::net::Mac;

/// See [`super::discovery::Protocol::hear`].
pub(super) fn hear(own: Mac, frame: &[u8]) -> Option<(Mac, Ipv4Addr)> {
    let (ethernet, payload) = Ethernet2Header::from_slice(frame).ok()?;
    // A promiscuous interface also gets what is meant for others.
    let to = Mac(ethernet.destination);
    if ethernet.ether_type != EtherType::ARP || to != Mac::BROADCAST && to != own {
        return None;
    }
    let arp = ArpPacket::from_slice(payload).ok()?.try_eth_ipv4().ok()?;
    let (sender, addr) = (Mac(arp.sender_mac), arp.sender_ipv4_addr());
    // Nobody but a forger sends as a group, and who only probes for an address has none yet.
    (sender.is_station() && !addr.is_unspecified()).then_some((sender, addr))
}

pub(super) fn probe(own: Mac, vip: Ipv4Addr) -> Vec<u8> {
    let nobody = Ipv4Addr::UNSPECIFIED;
    frame(own, ArpOperation::REQUEST, nobody, Mac::ZERO, vip)
}

/// As a request (RFC 5227, section 3: what everybody understands) and as a reply
/// (for those that learn from replies only; the target is then the station
/// itself, RFC 5944, section 4.6), both to all stations.
pub(super) fn announcement(own: Mac, vip: Ipv4Addr) -> [Vec<u8>; 2] {
    [
        frame(own, ArpOperation::REQUEST, vip, Mac::ZERO, vip),
        frame(own, ArpOperation::REPLY, vip, own, vip),
    ]
}

/// 42 bytes to all stations; the driver pads them to the Ethernet minimum.
fn frame(
    own: Mac,
    operation: ArpOperation,
    sender: Ipv4Addr,
    target: Mac,
    target_addr: Ipv4Addr,
) -> Vec<u8> {
    let ethernet = Ethernet2Header {
        source: own.0,
        destination: Mac::BROADCAST.0,
        ether_type: EtherType::ARP,
    };
    let arp = ArpEthIpv4Packet {
        operation,
        sender_mac: own.0,
        sender_ipv4: sender.octets(),
        target_mac: target.0,
        target_ipv4: target_addr.octets(),
    };
    [&ethernet.to_bytes()[..], &arp.to_bytes()[..]].concat()
}
