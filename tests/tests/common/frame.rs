//! Builds Ethernet frames with correct lengths and checksums. The code is deliberately simple and
//! independent of the product.

use std::net::IpAddr;

use super::wire::{
    ICMP, ICMPV6, TCP, UDP, checksum, ip_octets, pseudo_header_sum, sum, write_be16, write_be32,
};

/// The header fields and payload from which a test frame is built.
#[derive(Clone, Debug)]
pub(crate) struct FrameSpec {
    /// The destination and source MAC addresses, in that order.
    pub(crate) macs: [[u8; 6]; 2],
    /// The TPID and TCI of each VLAN tag, outermost first.
    pub(crate) vlan_tags: Vec<(u16, u16)>,
    pub(crate) src: IpAddr,
    pub(crate) dst: IpAddr,
    pub(crate) protocol: u8,
    pub(crate) ttl: u8,
    pub(crate) traffic_class: u8,
    pub(crate) dont_fragment: bool,
    /// The raw bytes of the IPv4 options.
    pub(crate) ipv4_options: Vec<u8>,
    /// The protocol number and length in bytes of each IPv6 extension header.
    pub(crate) ipv6_extensions: Vec<(u8, usize)>,
    pub(crate) fragment: Option<FragmentSpec>,
    /// The IP payload: the transport or ICMP header and its data.
    pub(crate) ip_payload: Vec<u8>,
    /// The number of Ethernet padding bytes after the IP packet.
    pub(crate) padding_len: usize,
}

/// The fragmentation fields of an IP packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FragmentSpec {
    pub(crate) id: u32,
    /// The fragment offset, in units of eight bytes.
    pub(crate) offset: u16,
    pub(crate) more_fragments: bool,
}

impl FrameSpec {
    /// Creates a frame with the given addresses, TTL 64 and no payload.
    pub(crate) fn new(macs: [[u8; 6]; 2], src: IpAddr, dst: IpAddr) -> Self {
        Self {
            macs,
            vlan_tags: Vec::new(),
            src,
            dst,
            protocol: 0,
            ttl: 64,
            traffic_class: 0,
            dont_fragment: true,
            ipv4_options: Vec::new(),
            ipv6_extensions: Vec::new(),
            fragment: None,
            ip_payload: Vec::new(),
            padding_len: 0,
        }
    }

    pub(crate) fn build_frame(&self) -> Vec<u8> {
        let mut frame = self.macs.concat();
        for (tpid, tci) in &self.vlan_tags {
            frame.extend(tpid.to_be_bytes());
            frame.extend(tci.to_be_bytes());
        }
        let ethertype: u16 = if self.src.is_ipv6() { 0x86dd } else { 0x0800 };
        frame.extend(ethertype.to_be_bytes());
        frame.extend(self.build_ip_packet());
        frame.resize(frame.len() + self.padding_len, 0xaa);
        frame
    }

    /// Builds the IP header and payload, without the Ethernet header.
    pub(crate) fn build_ip_packet(&self) -> Vec<u8> {
        let mut packet = match self.src {
            IpAddr::V4(_) => self.build_ipv4_header(),
            IpAddr::V6(_) => self.build_ipv6_headers(),
        };
        packet.extend(&self.ip_payload);
        packet
    }

    fn build_ipv4_header(&self) -> Vec<u8> {
        let mut header = vec![0; 20];
        header.extend(self.ipv4_options.iter().take(40));
        header.resize(header.len().next_multiple_of(4), 0);
        let length = header.len();
        header[0] = 0x40 + (length / 4) as u8;
        header[1] = self.traffic_class;
        write_be16(&mut header, 2, (length + self.ip_payload.len()) as u16);
        let mut bits = if self.dont_fragment { 0x4000 } else { 0 };
        if let Some(fragment) = self.fragment {
            write_be16(&mut header, 4, fragment.id as u16);
            bits = fragment.offset & 0x1fff | if fragment.more_fragments { 0x2000 } else { 0 };
        }
        write_be16(&mut header, 6, bits);
        header[8] = self.ttl;
        header[9] = self.protocol;
        header[12..16].copy_from_slice(&ip_octets(self.src));
        header[16..20].copy_from_slice(&ip_octets(self.dst));
        let sum = checksum(sum(&header));
        write_be16(&mut header, 10, sum);
        header
    }

    fn build_ipv6_headers(&self) -> Vec<u8> {
        let mut chain = self.ipv6_extensions.clone();
        if self.fragment.is_some() {
            chain.push((44, 8));
        }
        let mut header = vec![0; 40];
        header[0] = 0x60 | self.traffic_class >> 4;
        header[1] = self.traffic_class << 4;
        header[6] = chain.first().map_or(self.protocol, |(kind, _)| *kind);
        header[7] = self.ttl;
        header[8..24].copy_from_slice(&ip_octets(self.src));
        header[24..40].copy_from_slice(&ip_octets(self.dst));
        for (index, (kind, len)) in chain.iter().enumerate() {
            let next = chain
                .get(index + 1)
                .map_or(self.protocol, |(kind, _)| *kind);
            let mut extension = vec![0; *len];
            extension[0] = next;
            if let (44, Some(fragment)) = (*kind, self.fragment) {
                write_be16(
                    &mut extension,
                    2,
                    fragment.offset << 3 | u16::from(fragment.more_fragments),
                );
                write_be32(&mut extension, 4, fragment.id);
            } else {
                extension[1] = (len / 8 - 1) as u8;
                // A single PadN option fills the header.
                extension[2] = 1;
                extension[3] = (len - 4) as u8;
            }
            header.extend(extension);
        }
        let payload = header.len() - 40 + self.ip_payload.len();
        write_be16(&mut header, 4, payload as u16);
        header
    }
}

/// Computes the TCP, UDP, ICMP or ICMPv6 checksum of `message` and writes it into the header.
/// Leaves messages of other protocols unchanged.
pub(crate) fn write_l4_checksum(src: IpAddr, dst: IpAddr, protocol: u8, message: &mut [u8]) {
    let offset = match protocol {
        TCP => 16,
        UDP => 6,
        ICMP | ICMPV6 => 2,
        _ => return,
    };
    write_be16(message, offset, 0);
    let mut total = sum(message);
    if protocol != ICMP {
        total += pseudo_header_sum(src, dst, protocol, message.len());
    }
    let sum = match checksum(total) {
        // In UDP, 0 means "no checksum", so a computed 0 is sent as 0xffff.
        0 if protocol == UDP => 0xffff,
        sum => sum,
    };
    write_be16(message, offset, sum);
}
