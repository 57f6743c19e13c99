//! Header field accessors and Internet checksum arithmetic for tests. The code is deliberately
//! simple and independent of the product.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const SCTP: u8 = 132;
pub(crate) const ICMP: u8 = 1;
pub(crate) const ICMPV6: u8 = 58;

pub(crate) const FIN: u8 = 0x01;
pub(crate) const SYN: u8 = 0x02;
pub(crate) const RST: u8 = 0x04;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const ACK: u8 = 0x10;

/// The 5-tuple of a packet. Both ports are 0 if the protocol has no ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tuple {
    pub(crate) src: IpAddr,
    pub(crate) sport: u16,
    pub(crate) dst: IpAddr,
    pub(crate) dport: u16,
    pub(crate) protocol: u8,
}

impl Tuple {
    /// Returns the tuple of the opposite direction, with source and destination swapped.
    pub(crate) fn reversed(self) -> Self {
        Self {
            src: self.dst,
            sport: self.dport,
            dst: self.src,
            dport: self.sport,
            protocol: self.protocol,
        }
    }
}

/// Reads a big-endian `u16` at `offset`. Panics if `bytes` is too short.
pub(crate) fn read_be16(bytes: &[u8], offset: usize) -> u16 {
    u16::from_be_bytes([bytes[offset], bytes[offset + 1]])
}

pub(crate) fn read_be32(bytes: &[u8], offset: usize) -> u32 {
    u32::from(read_be16(bytes, offset)) << 16 | u32::from(read_be16(bytes, offset + 2))
}

pub(crate) fn write_be16(bytes: &mut [u8], offset: usize, value: u16) {
    bytes[offset..offset + 2].copy_from_slice(&value.to_be_bytes());
}

pub(crate) fn write_be32(bytes: &mut [u8], offset: usize, value: u32) {
    bytes[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
}

/// Reads an IPv4 or IPv6 address at `offset`.
pub(crate) fn read_ip(bytes: &[u8], offset: usize, v6: bool) -> IpAddr {
    if v6 {
        let octets: [u8; 16] = bytes[offset..offset + 16]
            .try_into()
            .expect("sixteen bytes");
        Ipv6Addr::from(octets).into()
    } else {
        Ipv4Addr::new(
            bytes[offset],
            bytes[offset + 1],
            bytes[offset + 2],
            bytes[offset + 3],
        )
        .into()
    }
}

pub(crate) fn ip_octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

pub(crate) fn put_ip(bytes: &mut [u8], offset: usize, ip: IpAddr) {
    let octets = ip_octets(ip);
    bytes[offset..offset + octets.len()].copy_from_slice(&octets);
}

/// Returns the offsets of the source and destination addresses within an IP header.
pub(crate) fn address_offsets(v6: bool) -> (usize, usize) {
    if v6 { (8, 24) } else { (12, 16) }
}

// Sums are computed modulo 65,535, which is equivalent to one's complement addition with end-around
// carry (RFC 1071). The value 0 represents both +0 and -0.

const CHECKSUM_MODULUS: u32 = 0xffff;

/// Returns the one's complement sum of the 16-bit words in `bytes`. An odd final byte is padded
/// with zero.
pub(crate) fn sum(bytes: &[u8]) -> u32 {
    let mut total = 0;
    for pair in bytes.chunks(2) {
        let low = pair.get(1).copied().unwrap_or(0);
        total = (total + u32::from(pair[0]) * 256 + u32::from(low)) % CHECKSUM_MODULUS;
    }
    total
}

/// Returns the one's complement sum of the pseudo-header (RFC 9293 section 3.1, RFC 8200 section
/// 8.1).
pub(crate) fn pseudo_header_sum(src: IpAddr, dst: IpAddr, protocol: u8, len: usize) -> u32 {
    let addresses = sum(&ip_octets(src)) + sum(&ip_octets(dst));
    (addresses + u32::from(protocol) + len as u32) % CHECKSUM_MODULUS
}

/// Returns the checksum field for data whose one's complement sum, excluding that field, is
/// `total`.
pub(crate) fn checksum(total: u32) -> u16 {
    // The data is never all zeros, so the true sum is never +0 and its complement is never -0.
    ((CHECKSUM_MODULUS - total % CHECKSUM_MODULUS) % CHECKSUM_MODULUS) as u16
}

/// Returns the new checksum field after the sum of the covered data changes from `old_sum` to
/// `new_sum`.
///
/// A correct checksum is recomputed from scratch. An incorrect checksum stays wrong by the same
/// amount, because a rewrite must not make a corrupted packet look valid.
pub(crate) fn updated_checksum(field: u16, old_sum: u32, new_sum: u32) -> u16 {
    if field == checksum(old_sum) {
        return checksum(new_sum);
    }
    ((u32::from(field) + old_sum + CHECKSUM_MODULUS - new_sum) % CHECKSUM_MODULUS) as u16
}

/// Returns the new UDP checksum field after the covered data changes. A field of 0 means "no
/// checksum" and stays 0. A computed checksum of 0 is sent as 0xffff.
pub(crate) fn updated_udp_checksum(field: u16, old_sum: u32, new_sum: u32) -> u16 {
    if field == 0 {
        return 0;
    }
    match updated_checksum(field, old_sum, new_sum) {
        0 => 0xffff,
        sum => sum,
    }
}
