//! Builds transport and ICMP messages with correct lengths and checksums.

use std::net::IpAddr;

use crate::{
    common::frame::write_l4_checksum,
    rng::Rng,
    wire::{ICMP, ICMPV6, SCTP, TCP, Tuple, UDP, write_be16, write_be32},
};

/// Builds a transport header followed by `payload`. `flags` applies only to TCP.
pub(super) fn build_transport_message(
    tuple: &Tuple,
    flags: u8,
    payload: &[u8],
    rng: &mut Rng,
) -> Vec<u8> {
    let mut bytes = match tuple.protocol {
        TCP => {
            let options = rng.choose(&[0, 0, 0, 4, 12, 20, 40]);
            let mut header = rng.random_bytes(20);
            // A retry needs a refusal that acknowledges the SYN, and a SYN that repeats its number.
            if rng.percent_chance(70) {
                let sequence_number = rng.choose(&[0xffff, 0xffff, 0xffff, u32::MAX]);
                write_be32(&mut header, 4, sequence_number);
                write_be32(&mut header, 8, sequence_number.wrapping_add(1));
            }
            header[12] = (5 + options as u8 / 4) << 4;
            header[13] = flags;
            header.resize(20 + options, 1);
            header
        }
        UDP => {
            let mut header = vec![0; 8];
            write_be16(&mut header, 4, 8 + payload.len() as u16);
            header
        }
        SCTP => rng.random_bytes(12),
        _ => rng.random_bytes(8),
    };
    write_be16(&mut bytes, 0, tuple.sport);
    write_be16(&mut bytes, 2, tuple.dport);
    bytes.extend(payload);
    if tuple.protocol != UDP || !rng.percent_chance(15) {
        write_l4_checksum(tuple.src, tuple.dst, tuple.protocol, &mut bytes);
    }
    bytes
}

/// Builds an ICMP or ICMPv6 message, depending on the address family. Returns its IP protocol
/// number and its bytes.
pub(super) fn build_icmp_message(
    src: IpAddr,
    dst: IpAddr,
    icmp_type: u8,
    code: u8,
    body: &[u8],
) -> (u8, Vec<u8>) {
    let mut bytes = vec![icmp_type, code, 0, 0];
    bytes.extend(body);
    let protocol = if src.is_ipv6() { ICMPV6 } else { ICMP };
    write_l4_checksum(src, dst, protocol, &mut bytes);
    (protocol, bytes)
}
