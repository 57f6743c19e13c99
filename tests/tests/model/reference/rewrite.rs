//! Builds the expected output frame, either by rewriting the input or by generating a response to
//! it.

use std::net::IpAddr;

use lb_common::internal::NODE_VETH_MAC;

use super::parse::{FragmentPosition, Packet, Payload, QuotedPacket};
use crate::{
    common::frame::{FrameSpec, write_l4_checksum},
    wire::{
        ACK, FIN, ICMP, ICMPV6, RST, SYN, TCP, Tuple, UDP, address_offsets, pseudo_header_sum,
        put_ip, read_be16, read_be32, sum, updated_checksum, updated_udp_checksum, write_be16,
        write_be32,
    },
};

/// The TTL of packets that the load balancer generates itself.
const RESPONSE_TTL: u8 = 64;

/// The expected output frame. A checksum field that arrived as -0 (0xffff) may leave as either
/// 0x0000 or 0xffff, and `either_zero_offsets` lists the offsets of such fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpectedFrame {
    pub(crate) bytes: Vec<u8>,
    pub(crate) either_zero_offsets: Vec<usize>,
}

impl ExpectedFrame {
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self {
            bytes: bytes.to_vec(),
            either_zero_offsets: Vec::new(),
        }
    }

    fn allow_either_zero_checksum(&mut self, offset: usize) {
        if read_be16(&self.bytes, offset) == 0xffff {
            self.either_zero_offsets.push(offset);
        }
    }
}

/// Rewrites the packet's addresses, ports and TTL, and updates the checksums that cover them.
pub(crate) fn rewrite_packet(
    frame: &[u8],
    packet: &Packet,
    translated: &Tuple,
    ttl: u8,
) -> ExpectedFrame {
    let mut output = ExpectedFrame::from_bytes(frame);
    rewrite_ip_header(&mut output, packet, translated.src, translated.dst, ttl);
    if packet.fragment == FragmentPosition::NonFirst {
        return output;
    }
    let (l4, end) = (packet.l4_offset, packet.end_offset);
    let field = match packet.protocol {
        TCP => Some(l4 + 16),
        UDP => Some(l4 + 6),
        _ => None,
    };
    let covered_sum = |bytes: &[u8], src, dst| {
        let mut bytes = bytes[l4..end].to_vec();
        if let Some(field) = field {
            write_be16(&mut bytes, field - l4, 0);
        }
        pseudo_header_sum(src, dst, packet.protocol, end - l4) + sum(&bytes)
    };
    let old_sum = covered_sum(&output.bytes, packet.src, packet.dst);
    write_be16(&mut output.bytes, l4, translated.sport);
    write_be16(&mut output.bytes, l4 + 2, translated.dport);
    let new_sum = covered_sum(&output.bytes, translated.src, translated.dst);
    if let Some(offset) = field {
        update_l4_checksum(&mut output, offset, packet.protocol, old_sum, new_sum);
    }
    output
}

/// Updates the transport checksum at `offset` after the sum of the covered data has changed.
fn update_l4_checksum(
    output: &mut ExpectedFrame,
    offset: usize,
    protocol: u8,
    old_sum: u32,
    new_sum: u32,
) {
    let old = read_be16(&output.bytes, offset);
    let new = if protocol == UDP {
        updated_udp_checksum(old, old_sum % 0xffff, new_sum % 0xffff)
    } else {
        output.allow_either_zero_checksum(offset);
        updated_checksum(old, old_sum % 0xffff, new_sum % 0xffff)
    };
    write_be16(&mut output.bytes, offset, new);
}

/// Writes new addresses and a new TTL into the IP header.
fn rewrite_ip_header(
    output: &mut ExpectedFrame,
    packet: &Packet,
    src: IpAddr,
    dst: IpAddr,
    ttl: u8,
) {
    let l3 = packet.l3_offset;
    if packet.is_ipv6 {
        output.bytes[l3 + 7] = ttl;
        put_ip(&mut output.bytes, l3 + 8, src);
        put_ip(&mut output.bytes, l3 + 24, dst);
    } else {
        let l4 = packet.l4_offset;
        edit_ipv4_header(output, l3, l4, |bytes| {
            bytes[l3 + 8] = ttl;
            put_ip(bytes, l3 + 12, src);
            put_ip(bytes, l3 + 16, dst);
        });
    }
}

/// Applies `change` to the IPv4 header between offsets `l3` and `l4`, and updates the header
/// checksum.
fn edit_ipv4_header(
    output: &mut ExpectedFrame,
    l3: usize,
    l4: usize,
    change: impl FnOnce(&mut Vec<u8>),
) {
    let field = l3 + 10;
    let covered_sum = |bytes: &[u8]| (sum(&bytes[l3..field]) + sum(&bytes[field + 2..l4])) % 0xffff;
    output.allow_either_zero_checksum(field);
    let old_sum = covered_sum(&output.bytes);
    change(&mut output.bytes);
    let new = updated_checksum(
        read_be16(&output.bytes, field),
        old_sum,
        covered_sum(&output.bytes),
    );
    write_be16(&mut output.bytes, field, new);
}

/// Translates an ICMP error: sets the outer addresses and rewrites the quoted packet to the tuple
/// `quoted`. RFC 5508 section 4 requires translating both headers.
pub(crate) fn translate_icmp_error(
    frame: &[u8],
    packet: &Packet,
    outer_addrs: (IpAddr, IpAddr),
    ttl: u8,
    quote: &QuotedPacket,
    quoted: &Tuple,
) -> ExpectedFrame {
    let mut output = ExpectedFrame::from_bytes(frame);
    let field = packet.l4_offset + 2;
    let message_sum = |bytes: &[u8], src, dst| {
        let body_sum =
            sum(&bytes[packet.l4_offset..field]) + sum(&bytes[field + 2..packet.end_offset]);
        let addresses = if packet.is_ipv6 {
            pseudo_header_sum(src, dst, ICMPV6, packet.end_offset - packet.l4_offset)
        } else {
            0
        };
        (body_sum + addresses) % 0xffff
    };
    let old_sum = message_sum(&output.bytes, packet.src, packet.dst);
    rewrite_quoted_packet(&mut output, packet, quote, quoted);
    rewrite_ip_header(&mut output, packet, outer_addrs.0, outer_addrs.1, ttl);
    let new_sum = message_sum(&output.bytes, outer_addrs.0, outer_addrs.1);
    output.allow_either_zero_checksum(field);
    let new = updated_checksum(read_be16(&output.bytes, field), old_sum, new_sum);
    write_be16(&mut output.bytes, field, new);
    output
}

/// Rewrites the packet quoted in an ICMP error. Its transport checksum can only be updated
/// incrementally, because the quote may be truncated.
fn rewrite_quoted_packet(
    output: &mut ExpectedFrame,
    packet: &Packet,
    quote: &QuotedPacket,
    quoted: &Tuple,
) {
    let old = &quote.tuple;
    let (src, dst) = address_offsets(packet.is_ipv6);
    let set_addresses = |bytes: &mut Vec<u8>| {
        put_ip(bytes, quote.l3_offset + src, quoted.src);
        put_ip(bytes, quote.l3_offset + dst, quoted.dst);
    };
    if packet.is_ipv6 {
        set_addresses(&mut output.bytes);
    } else {
        edit_ipv4_header(output, quote.l3_offset, quote.l4_offset, set_addresses);
    }
    write_be16(&mut output.bytes, quote.l4_offset, quoted.sport);
    write_be16(&mut output.bytes, quote.l4_offset + 2, quoted.dport);
    let offset = match old.protocol {
        TCP => quote.l4_offset + 16,
        UDP => quote.l4_offset + 6,
        _ => return,
    };
    if offset + 2 <= packet.end_offset {
        let tuple_sum = |tuple: &Tuple| {
            let ports = u32::from(tuple.sport) + u32::from(tuple.dport);
            pseudo_header_sum(tuple.src, tuple.dst, 0, 0) + ports
        };
        update_l4_checksum(
            output,
            offset,
            old.protocol,
            tuple_sum(old),
            tuple_sum(quoted),
        );
    }
}

/// Builds the ICMP echo reply for an echo request.
pub(crate) fn build_echo_reply(frame: &[u8], packet: &Packet) -> ExpectedFrame {
    let mut output = ExpectedFrame::from_bytes(frame);
    swap_mac_addresses(&mut output.bytes);
    rewrite_ip_header(&mut output, packet, packet.dst, packet.src, RESPONSE_TTL);
    let (l4, field) = (packet.l4_offset, packet.l4_offset + 2);
    output.allow_either_zero_checksum(field);
    let old_sum = sum(&output.bytes[l4..field]);
    output.bytes[l4] = if packet.is_ipv6 { 129 } else { 0 };
    let new_sum = sum(&output.bytes[l4..field]);
    // Only the word with the type and code changed, so an incremental update keeps a valid checksum
    // valid.
    let new_checksum =
        (u32::from(read_be16(&output.bytes, field)) + old_sum + 0xffff - new_sum) % 0xffff;
    write_be16(&mut output.bytes, field, new_checksum as u16);
    output
}

pub(super) fn address_to_node_veth(output: &mut ExpectedFrame) {
    output.bytes[..12].copy_from_slice(&[NODE_VETH_MAC; 2].concat());
}

pub(super) fn swap_mac_addresses(frame: &mut [u8]) {
    for offset in 0..6 {
        frame.swap(offset, offset + 6);
    }
}

/// Builds a response frame that carries `message` from the packet's destination back to its source.
fn build_response_frame(
    frame: &[u8],
    packet: &Packet,
    protocol: u8,
    mut message: Vec<u8>,
) -> Vec<u8> {
    write_l4_checksum(packet.dst, packet.src, protocol, &mut message);
    let response = FrameSpec {
        protocol,
        ttl: RESPONSE_TTL,
        ip_payload: message,
        ..FrameSpec::new([[0; 6]; 2], packet.dst, packet.src)
    };
    // Keep the VLAN tags of the incoming frame.
    let mut output = frame[..packet.l3_offset].to_vec();
    swap_mac_addresses(&mut output);
    output.extend(response.build_ip_packet());
    output
}

/// Builds the TCP RST that a closed port sends in response to the packet (RFC 9293 section
/// 3.10.7.1).
pub(crate) fn build_tcp_reset(frame: &[u8], packet: &Packet) -> Vec<u8> {
    let Payload::Transport {
        sport,
        dport,
        flags,
        header_len,
    } = packet.payload
    else {
        unreachable!("TCP has ports")
    };
    let mut tcp = vec![0; 20];
    write_be16(&mut tcp, 0, dport);
    write_be16(&mut tcp, 2, sport);
    tcp[12] = 5 << 4;
    if flags & ACK != 0 {
        write_be32(&mut tcp, 4, read_be32(frame, packet.l4_offset + 8));
        tcp[13] = RST;
    } else {
        let data_len = packet.end_offset - packet.l4_offset - header_len;
        let sequence_len = data_len + usize::from(flags & SYN != 0) + usize::from(flags & FIN != 0);
        let ack_number = read_be32(frame, packet.l4_offset + 4).wrapping_add(sequence_len as u32);
        write_be32(&mut tcp, 8, ack_number);
        tcp[13] = RST | ACK;
    }
    build_response_frame(frame, packet, TCP, tcp)
}

/// Builds an ICMP error about the packet. The quote is truncated so that the error is at most 576
/// bytes for IPv4 or 1,280 bytes for IPv6.
pub(crate) fn build_icmp_error(
    frame: &[u8],
    packet: &Packet,
    icmp_type: u8,
    code: u8,
    rest_of_header: u32,
) -> Vec<u8> {
    let max_quote_len = if packet.is_ipv6 { 1280 - 48 } else { 576 - 28 };
    let quoted = &frame[packet.l3_offset..packet.end_offset.min(packet.l3_offset + max_quote_len)];
    let mut message = vec![icmp_type, code, 0, 0, 0, 0, 0, 0];
    write_be32(&mut message, 4, rest_of_header);
    message.extend(quoted);
    let protocol = if packet.is_ipv6 { ICMPV6 } else { ICMP };
    build_response_frame(frame, packet, protocol, message)
}
