//! Checks the TCP RSTs and ICMP errors that the eBPF program sends for packets it cannot forward.

use std::net::IpAddr;

use etherparse::{TcpHeader, TransportSlice};
use lb_common::{Family, flow::tcp_flag};

use crate::{
    packet::headers::{FragmentKind, Headers},
    reference_parser::ReferencePacket,
    wire::{read_be16, read_be32},
};

/// Maximum length of an IP header, in bytes, that the program quotes in an ICMP error.
const MAX_QUOTED_IP_HEADER_LEN: usize = 128;
/// Maximum length of an ICMPv6 error packet, in bytes (RFC 4443 section 2.4).
const MAX_ICMPV6_ERROR_LEN: usize = 1280;

/// Returns whether the program must not respond to a packet: its source is not a single host, it is
/// a non-first fragment or an RST, or its IP header is too long to quote.
pub(crate) fn must_suppress_response(headers: &Headers) -> bool {
    let has_invalid_source = match headers.tuple.src.to_ip() {
        IpAddr::V4(ip) => {
            let [first, ..] = ip.octets();
            first == 0 || first == 127 || first >= 224
        }
        // No host has an address in ::/96: unspecified, loopback and the deprecated IPv4-compatible
        // range.
        IpAddr::V6(ip) => ip.is_multicast() || ip.octets()[..12] == [0; 12],
    };
    has_invalid_source && !is_reply_of_server_on_localhost(headers)
        || headers.fragment_kind == FragmentKind::Later
        || headers.tcp_flags & tcp_flag::RST != 0
        || headers.l4_offset() - headers.l3_offset() > MAX_QUOTED_IP_HEADER_LEN
}

/// Returns whether a packet has the addresses of a reply from a backend on localhost, which must learn the path MTU.
fn is_reply_of_server_on_localhost(headers: &Headers) -> bool {
    let (src, dst) = (headers.tuple.src.to_ip(), headers.tuple.dst.to_ip());
    let is_snat_address = match dst {
        IpAddr::V4(ip) => ip.octets() == [247, 78, 0, 4],
        IpAddr::V6(ip) => ip.segments() == [0x100, 0, 0, 0, 0, 0, 0x6e61, 4],
    };
    src.is_loopback() && (dst.is_loopback() || is_snat_address)
}

/// Asserts that `response` is the RST that RFC 9293 section 3.10.7.1 requires for `request`.
pub(crate) fn assert_valid_tcp_reset(request: &[u8], headers: &Headers, response: &[u8]) {
    let Some(TransportSlice::Tcp(tcp)) =
        assert_returns_to_sender(request, headers, response).transport
    else {
        panic!("no TCP in {response:02x?}");
    };
    assert_eq!(
        response.len(),
        headers.l3_offset() + ip_header_len(headers) + 20
    );
    let l4 = headers.l4_offset();
    let (seq, ack) = (read_be32(request, l4 + 4), read_be32(request, l4 + 8));
    let payload_len = headers.end_offset() - l4 - usize::from(headers.l4_header_len);
    let count_flag = |flag| u32::from(headers.tcp_flags & flag != 0);
    let sequence_len = payload_len as u32 + count_flag(tcp_flag::SYN) + count_flag(tcp_flag::FIN);
    let mut expected = TcpHeader::new(read_be16(request, l4 + 2), read_be16(request, l4), 0, 0);
    expected.rst = true;
    if headers.tcp_flags & tcp_flag::ACK != 0 {
        expected.sequence_number = ack;
    } else {
        expected.ack = true;
        expected.acknowledgment_number = seq.wrapping_add(sequence_len);
    }
    expected.checksum = tcp.checksum();
    assert_eq!(tcp.to_header(), expected);
}

/// Asserts that `response` is a valid ICMP error (RFC 792, RFC 4443) about `request`, with the
/// given type and code. `rest_of_header` is the expected 32-bit field after the checksum.
pub(crate) fn assert_valid_icmp_error(
    request: &[u8],
    headers: &Headers,
    response: &[u8],
    type_and_code: [u8; 2],
    rest_of_header: u32,
) {
    assert_returns_to_sender(request, headers, response);
    let l3 = headers.l3_offset();
    let l4 = l3 + ip_header_len(headers);
    assert_eq!(response[l4..l4 + 2], type_and_code);
    assert_eq!(read_be32(response, l4 + 4), rest_of_header);
    let quote = &response[l4 + 8..];
    let min_quote_len = headers.l4_offset() - l3 + 8;
    assert!(
        quote.len() >= min_quote_len,
        "{} bytes are quoted",
        quote.len()
    );
    assert!(
        request[l3..headers.end_offset()].starts_with(quote),
        "{quote:02x?}"
    );
    if headers.tuple.family() == Family::V6 {
        assert!(response.len() - l3 <= MAX_ICMPV6_ERROR_LEN);
    }
}

/// Asserts that `response` is addressed to the sender of `request` and has a valid length, TTL and
/// checksums. Returns the parsed response.
fn assert_returns_to_sender<'a>(
    request: &[u8],
    headers: &Headers,
    response: &'a [u8],
) -> ReferencePacket<'a> {
    let l3 = headers.l3_offset();
    assert_eq!(response[..6], request[6..12]);
    assert_eq!(response[6..12], request[..6]);
    assert_eq!(response[12..l3], request[12..l3]);
    let Some(packet) = ReferencePacket::parse(response) else {
        panic!("{response:02x?} cannot be parsed");
    };
    assert!(packet.has_valid_checksums(), "{response:02x?}");
    let tuple = &headers.tuple;
    assert_eq!(
        (packet.src, packet.dst, packet.ip_len, packet.ttl),
        (
            tuple.dst.to_ip(),
            tuple.src.to_ip(),
            response.len() - l3,
            64
        )
    );
    packet
}

fn ip_header_len(headers: &Headers) -> usize {
    match headers.tuple.family() {
        Family::V4 => 20,
        Family::V6 => 40,
    }
}
