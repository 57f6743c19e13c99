//! Checks the eBPF program's responses to ARP requests and IPv6 neighbour solicitations.

use etherparse::{
    Ethernet2Header, Icmpv6Slice, Icmpv6Type, Ipv6Header, NetSlice, SlicedPacket, TransportSlice,
};

use crate::{
    machine::{self, programs},
    packet::{frame::Frame, parse, xdp::XdpFrame},
    respond::arp_ndp,
    support::workspace::Workspace,
};

/// The MAC address that the program announces in its responses.
const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x65];
/// Offset of the IPv6 header in a frame without VLAN tags.
const L3_OFFSET: usize = 14;
/// Offset of the ICMPv6 header in a frame without VLAN tags or extension headers.
const L4_OFFSET: usize = L3_OFFSET + 40;
/// Offset of the ICMPv6 checksum in a frame without VLAN tags or extension headers.
const CHECKSUM_OFFSET: usize = L4_OFFSET + 2;

/// Runs a frame through the ARP responder and the NDP responder. If `fix_checksum` is set, corrects
/// the ICMPv6 checksum first.
pub(crate) fn check_arp_and_ndp(bytes: &[u8], fix_checksum: bool) {
    check_arp_reply(bytes);
    let mut bytes = bytes.to_vec();
    if fix_checksum && let Some(checksum) = expected_icmpv6_checksum(&bytes) {
        bytes[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 2].copy_from_slice(&checksum.to_be_bytes());
    }
    check_neighbour_advertisement(&bytes);
}

/// Checks that only ARP requests are answered, and that the reply swaps sender and target (RFC
/// 826).
fn check_arp_reply(request: &[u8]) {
    let mut mock_frame = machine::MockFrame::new(request);
    let mut frame = XdpFrame::new(programs::XdpContext::new(&mut mock_frame));
    let Ok(Workspace { scratch, .. }) = Workspace::for_packet(frame.context()) else {
        return;
    };
    if arp_ndp::parse_arp_request(frame.context().view, scratch).is_none() {
        return;
    }
    scratch.dst_and_src_macs[1] = OWN_MAC;
    assert_eq!(arp_ndp::write_arp_reply(&mut frame, scratch), Ok(()));
    let mut expected = request.to_vec();
    let (sender_mac, sender_ip) = (&request[22..28], &request[28..32]);
    let target_ip = &request[38..42];
    assert_eq!(request[12..22], [8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
    assert!(
        sender_mac[0] & 1 == 0 && sender_ip != target_ip,
        "{request:02x?}"
    );
    expected[..6].copy_from_slice(sender_mac);
    expected[6..12].copy_from_slice(&OWN_MAC);
    expected[21] = 2;
    expected[22..28].copy_from_slice(&OWN_MAC);
    expected[28..32].copy_from_slice(target_ip);
    expected[32..38].copy_from_slice(sender_mac);
    expected[38..42].copy_from_slice(sender_ip);
    assert_eq!(mock_frame.bytes(), expected);
}

/// Checks that only valid neighbour solicitations are answered (RFC 4861 section 7.1.1), and that
/// the response is a valid advertisement of the target (section 7.1.2).
fn check_neighbour_advertisement(request: &[u8]) {
    let mut mock_frame = machine::MockFrame::new(request);
    let mut frame = XdpFrame::new(programs::XdpContext::new(&mut mock_frame));
    let Ok(Workspace { headers, scratch }) = Workspace::for_packet(frame.context()) else {
        return;
    };
    if parse::parse_frame(frame.context(), headers).is_err()
        || !arp_ndp::parse_solicitation(frame.context().view, headers, scratch)
    {
        return;
    }
    scratch.dst_and_src_macs[1] = OWN_MAC;
    assert_eq!(
        arp_ndp::write_neighbour_advertisement(&mut frame, scratch),
        Ok(())
    );
    let response = mock_frame.bytes();

    let request_ip = parse_ipv6_header(request);
    assert_eq!(
        (request_ip.hop_limit, &request[L4_OFFSET..L4_OFFSET + 2]),
        (255, &[135, 0][..])
    );
    assert_eq!(
        expected_icmpv6_checksum(request),
        Some(u16::from_be_bytes([
            request[CHECKSUM_OFFSET],
            request[CHECKSUM_OFFSET + 1]
        ]))
    );
    let target = &request[L4_OFFSET + 8..L4_OFFSET + 24];
    assert_ne!(target[0], 0xff, "the target is a multicast address");
    let (ethernet, response_ip) = (
        Ethernet2Header::from_slice(response),
        parse_ipv6_header(response),
    );
    let ethernet = ethernet.expect("an Ethernet header").0;
    assert_eq!((ethernet.source, response_ip.hop_limit), (OWN_MAC, 255));
    assert_eq!(response_ip.source[..], *target);
    let is_dad_probe = request_ip.source == [0; 16];
    let flags = if is_dad_probe { 0x20 } else { 0x40 };
    assert_eq!(response[L4_OFFSET..L4_OFFSET + 2], [136, 0]);
    assert_eq!(response[L4_OFFSET + 4..L4_OFFSET + 8], [flags, 0, 0, 0]);
    assert_eq!(response[L4_OFFSET + 8..L4_OFFSET + 24], *target);
    assert_eq!(response[L4_OFFSET + 24..], [&[2, 1], &OWN_MAC[..]].concat());
    assert_eq!(
        expected_icmpv6_checksum(response),
        Some(u16::from_be_bytes([
            response[CHECKSUM_OFFSET],
            response[CHECKSUM_OFFSET + 1]
        ]))
    );
    if is_dad_probe {
        assert_eq!(ethernet.destination, [0x33, 0x33, 0, 0, 0, 1]);
    } else {
        assert_eq!(response_ip.destination, request_ip.source);
        assert_eq!(ethernet.destination[0] & 1, 0);
    }
}

/// Parses the IPv6 header of a frame without VLAN tags.
fn parse_ipv6_header(frame: &[u8]) -> Ipv6Header {
    Ipv6Header::from_slice(&frame[L3_OFFSET..])
        .expect("an IPv6 header")
        .0
}

/// Returns the correct ICMPv6 checksum of a frame. Returns `None` unless the frame is untagged and
/// ICMPv6 directly follows the IPv6 header.
fn expected_icmpv6_checksum(frame: &[u8]) -> Option<u16> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp))) =
        (packet.net, packet.transport)
    else {
        return None;
    };
    let offset = icmp.slice().as_ptr() as usize - frame.as_ptr() as usize;
    (offset == L4_OFFSET).then(|| compute_icmpv6_checksum(&ip.header(), &icmp))
}

fn compute_icmpv6_checksum(ip: &etherparse::Ipv6HeaderSlice<'_>, icmp: &Icmpv6Slice<'_>) -> u16 {
    // Treat every message type as unknown, so that etherparse sums the raw bytes.
    let [type_u8, code_u8, _, _, a, b, c, d, body @ ..] = icmp.slice() else {
        return 0;
    };
    let icmp_type = Icmpv6Type::Unknown {
        type_u8: *type_u8,
        code_u8: *code_u8,
        bytes5to8: [*a, *b, *c, *d],
    };
    icmp_type
        .calc_checksum(ip.source(), ip.destination(), body)
        .expect("a short message")
}
