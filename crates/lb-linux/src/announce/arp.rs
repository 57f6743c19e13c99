//! ARP for IPv4 over Ethernet: RFC 826, and RFC 5227 for probes and announcements.

use std::net::Ipv4Addr;

use etherparse::{ArpEthIpv4Packet, ArpOperation, ArpPacket, EtherType, Ethernet2Header};
use lb_model::Mac;
use socket2::SockFilter;

/// A socket filter that accepts only ARP replies.
pub(super) const REPLY_FILTER: [SockFilter; 4] = [
    // ldh [20]; jeq #2
    SockFilter::new(0x28, 0, 0, 20),
    SockFilter::new(0x15, 1, 0, ArpOperation::REPLY.0 as u32),
    // reject, accept
    SockFilter::new(0x06, 0, 0, 0),
    SockFilter::new(0x06, 0, 0, u32::MAX),
];

/// Returns the sender's MAC and IP address from an ARP frame. See
/// [`super::discovery::NeighbourProtocol::parse_sender`].
pub(super) fn parse_sender(own_mac: Mac, frame: &[u8]) -> Option<(Mac, Ipv4Addr)> {
    let (ethernet, payload) = Ethernet2Header::from_slice(frame).ok()?;
    // A promiscuous interface also receives frames for other hosts.
    let destination = Mac(ethernet.destination);
    if ethernet.ether_type != EtherType::ARP
        || destination != Mac::BROADCAST && destination != own_mac
    {
        return None;
    }
    let arp = ArpPacket::from_slice(payload).ok()?.try_eth_ipv4().ok()?;
    let (sender, addr) = (Mac(arp.sender_mac), arp.sender_ipv4_addr());
    // A multicast sender MAC is forged, and the sender of an ARP probe has no IP address yet.
    (sender.is_unicast() && !addr.is_unspecified()).then_some((sender, addr))
}

pub(super) fn build_probe(own_mac: Mac, vip: Ipv4Addr) -> Vec<u8> {
    build_request(own_mac, Ipv4Addr::UNSPECIFIED, vip)
}

pub(super) fn build_request(own_mac: Mac, source: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    build_frame(own_mac, ArpOperation::REQUEST, source, Mac::ZERO, target)
}

/// Builds the two broadcast forms of a gratuitous ARP: a request, which every host understands (RFC
/// 5227, section 3), and a reply for hosts that learn only from replies. The reply's target is the
/// sender itself (RFC 5944, section 4.6).
pub(super) fn build_announcement(own_mac: Mac, vip: Ipv4Addr) -> [Vec<u8>; 2] {
    [
        build_frame(own_mac, ArpOperation::REQUEST, vip, Mac::ZERO, vip),
        build_frame(own_mac, ArpOperation::REPLY, vip, own_mac, vip),
    ]
}

/// Builds a 42-byte broadcast ARP frame. The driver pads it to the Ethernet minimum.
fn build_frame(
    own_mac: Mac,
    operation: ArpOperation,
    sender: Ipv4Addr,
    target: Mac,
    target_addr: Ipv4Addr,
) -> Vec<u8> {
    let ethernet = Ethernet2Header {
        source: own_mac.0,
        destination: Mac::BROADCAST.0,
        ether_type: EtherType::ARP,
    };
    let arp = ArpEthIpv4Packet {
        operation,
        sender_mac: own_mac.0,
        sender_ipv4: sender.octets(),
        target_mac: target.0,
        target_ipv4: target_addr.octets(),
    };
    [&ethernet.to_bytes()[..], &arp.to_bytes()[..]].concat()
}
