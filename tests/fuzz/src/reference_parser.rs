//! Parses frames with etherparse, as an independent reference for the eBPF program's parser.

use std::net::IpAddr;

use etherparse::{
    IpNumber, LinkExtSlice, NetSlice, SlicedPacket, TransportSlice, checksum::Sum16BitWords,
};

use crate::packet::headers::Headers;

/// An IP packet as parsed by etherparse.
pub(crate) struct ReferencePacket<'a> {
    pub(crate) src: IpAddr,
    pub(crate) dst: IpAddr,
    /// Length of the IP header and payload in bytes.
    pub(crate) ip_len: usize,
    pub(crate) ttl: u8,
    pub(crate) transport: Option<TransportSlice<'a>>,
    /// Whether the IPv4 header checksum is correct. Always true for IPv6, which has no header
    /// checksum.
    has_valid_ip_checksum: bool,
    /// Whether TCP or UDP directly follows the IP header, and the eBPF parser supports the frame's
    /// VLAN tags.
    is_simple_tcp_or_udp: bool,
}

impl<'a> ReferencePacket<'a> {
    /// Parses an Ethernet frame. Returns `None` if etherparse rejects it or it is not an IP packet.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let packet = SlicedPacket::from_ethernet(bytes).ok()?;
        let transport = packet.transport;
        let is_vlan_tag = |ext: &LinkExtSlice<'_>| matches!(ext, LinkExtSlice::Vlan(_));
        let has_at_most_two_tags =
            packet.link_exts.len() <= 2 && packet.link_exts.iter().all(is_vlan_tag);
        // The eBPF parser does not support the legacy QinQ EtherType 0x9100.
        let has_legacy_tag = [12, 16]
            .iter()
            .any(|&offset| bytes.get(offset..offset + 2) == Some(&[0x91, 0x00]));
        let is_simple = |protocol| {
            has_at_most_two_tags
                && !has_legacy_tag
                && [IpNumber::TCP, IpNumber::UDP].contains(&protocol)
        };
        match packet.net? {
            NetSlice::Ipv4(ip) => Some(Self {
                src: ip.header().source_addr().into(),
                dst: ip.header().destination_addr().into(),
                ip_len: ip.header().total_len().into(),
                ttl: ip.header().ttl(),
                is_simple_tcp_or_udp: is_simple(ip.header().protocol()),
                transport,
                has_valid_ip_checksum: is_valid_checksum(
                    Sum16BitWords::new().add_slice(ip.header().slice()),
                ),
            }),
            NetSlice::Ipv6(ip) => Some(Self {
                src: ip.header().source_addr().into(),
                dst: ip.header().destination_addr().into(),
                ip_len: 40 + usize::from(ip.header().payload_length()),
                ttl: ip.header().hop_limit(),
                // With a payload length of 0, etherparse takes the rest of the frame as a jumbogram
                // (RFC 2675).
                is_simple_tcp_or_udp: ip.header().payload_length() != 0
                    && is_simple(ip.header().next_header()),
                transport,
                has_valid_ip_checksum: true,
            }),
            NetSlice::Arp(_) => None,
        }
    }

    /// Returns whether the eBPF parser is required to accept this packet: it is simple TCP or UDP
    /// and has no IPv4-mapped address in an IPv6 header.
    pub(crate) fn must_be_accepted(&self) -> bool {
        let is_ipv4_mapped = |ip| matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some());
        let is_tcp_or_udp = matches!(
            self.transport,
            Some(TransportSlice::Tcp(_) | TransportSlice::Udp(_))
        );
        self.is_simple_tcp_or_udp
            && is_tcp_or_udp
            && !is_ipv4_mapped(self.src)
            && !is_ipv4_mapped(self.dst)
    }

    /// Returns whether the eBPF parser found the same addresses and ports. Compares only the
    /// addresses if etherparse found no ports.
    pub(crate) fn has_same_tuple(&self, headers: &Headers) -> bool {
        let tuple = &headers.tuple;
        let expected = (tuple.src_port.get(), tuple.dst_port.get());
        let ports = match &self.transport {
            Some(TransportSlice::Tcp(tcp)) => (tcp.source_port(), tcp.destination_port()),
            Some(TransportSlice::Udp(udp)) => (udp.source_port(), udp.destination_port()),
            _ => expected,
        };
        (self.src, self.dst) == (tuple.src.to_ip(), tuple.dst.to_ip()) && ports == expected
    }

    /// Returns whether the packet's IP and L4 checksums are correct.
    pub(crate) fn has_valid_checksums(&self) -> bool {
        let has_valid_l4_checksum = match &self.transport {
            Some(TransportSlice::Tcp(tcp)) => {
                is_valid_checksum(self.sum_with_pseudo_header(6, tcp.slice()))
            }
            Some(TransportSlice::Udp(udp)) => {
                udp.checksum() == 0
                    || is_valid_checksum(self.sum_with_pseudo_header(17, udp.slice()))
            }
            Some(TransportSlice::Icmpv4(icmp)) => {
                is_valid_checksum(Sum16BitWords::new().add_slice(icmp.slice()))
            }
            Some(TransportSlice::Icmpv6(icmp)) => {
                is_valid_checksum(self.sum_with_pseudo_header(58, icmp.slice()))
            }
            _ => true,
        };
        has_valid_l4_checksum && self.has_valid_ip_checksum
    }

    /// Returns the one's complement sum of `data` and the packet's pseudo-header.
    fn sum_with_pseudo_header(&self, protocol: u8, data: &[u8]) -> Sum16BitWords {
        let mut sum = Sum16BitWords::new().add_slice(data);
        for ip in [self.src, self.dst] {
            sum = match ip {
                IpAddr::V4(ip) => sum.add_4bytes(ip.octets()),
                IpAddr::V6(ip) => sum.add_16bytes(ip.octets()),
            };
        }
        sum.add_2bytes([0, protocol])
            .add_4bytes((data.len() as u32).to_be_bytes())
    }
}

/// Returns whether a checksum is correct, given the sum of the data including the checksum field.
fn is_valid_checksum(sum: Sum16BitWords) -> bool {
    sum.ones_complement() == 0
}
