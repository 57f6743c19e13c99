//! The model's packet parser (RFC 791, RFC 8200, RFC 792, RFC 4443). It returns the parsed headers,
//! or the verdict for a frame that cannot be parsed.

use std::net::IpAddr;

use lb_common::Verdict;

use crate::wire::{ICMP, ICMPV6, SCTP, TCP, Tuple, UDP, read_be16, read_be32, read_ip};

/// A parsed packet with a valid IP header.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    /// The offset of the IP header in the frame. It exceeds 14 if the frame has VLAN tags.
    pub(crate) l3_offset: usize,
    /// The offset of the transport header, after any IP options or extension headers.
    pub(crate) l4_offset: usize,
    /// The offset at which the IP packet ends. Ethernet padding may follow.
    pub(crate) end_offset: usize,
    pub(crate) is_ipv6: bool,
    pub(crate) src: IpAddr,
    pub(crate) dst: IpAddr,
    pub(crate) protocol: u8,
    pub(crate) ttl: u8,
    /// Whether routers must not fragment the packet: the IPv4 DF bit, and always true for IPv6.
    pub(crate) dont_fragment: bool,
    pub(crate) fragment: FragmentPosition,
    /// The IP identification value, which all fragments of a packet share.
    pub(crate) fragment_id: u32,
    pub(crate) payload: Payload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FragmentPosition {
    Unfragmented,
    First,
    NonFirst,
}

/// The classification of an IP packet's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    /// A TCP, UDP or SCTP header. All fields are 0 in a non-first fragment.
    Transport {
        sport: u16,
        dport: u16,
        flags: u8,
        /// The length of the transport header in bytes.
        header_len: usize,
    },
    EchoRequest,
    /// An ICMP error that quotes a TCP, UDP or SCTP packet.
    IcmpError(QuotedPacket),
    /// An ICMPv6 neighbour or router discovery message (RFC 4861).
    NeighbourDiscovery,
    BadTcp,
    BadUdp,
    Truncated,
    Other,
}

/// The tuple and header offsets of the packet that an ICMP error quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QuotedPacket {
    pub(crate) tuple: Tuple,
    pub(crate) l3_offset: usize,
    pub(crate) l4_offset: usize,
}

impl Packet {
    /// Returns the packet's 5-tuple. The ports are 0 if the packet has none.
    pub(crate) fn tuple(&self) -> Tuple {
        let (sport, dport) = match self.payload {
            Payload::Transport { sport, dport, .. } => (sport, dport),
            _ => (0, 0),
        };
        Tuple {
            src: self.src,
            sport,
            dst: self.dst,
            dport,
            protocol: self.protocol,
        }
    }

    /// Returns the TCP flags, or 0 if the packet has no TCP header.
    pub(crate) fn tcp_flags(&self) -> u8 {
        match self.payload {
            Payload::Transport { flags, .. } => flags,
            _ => 0,
        }
    }

    /// Returns whether the packet opens a TCP connection: SYN is set and ACK is not.
    pub(crate) fn is_initial_syn(&self) -> bool {
        self.tcp_flags() & (crate::wire::SYN | crate::wire::ACK) == crate::wire::SYN
    }
}

/// Parses an Ethernet frame with up to two VLAN tags. Returns the verdict if the frame is not a
/// valid IP packet.
pub(crate) fn parse_frame(frame: &[u8]) -> Result<Packet, Verdict> {
    let mut l3 = 14;
    let mut ethertype = read_be16(frame, 12);
    let mut tags = 0;
    while matches!(ethertype, 0x8100 | 0x88a8) {
        tags += 1;
        if tags > 2 {
            return Err(Verdict::Unparsed);
        }
        if frame.len() < l3 + 4 {
            return Err(Verdict::Truncated);
        }
        ethertype = read_be16(frame, l3 + 2);
        l3 += 4;
    }
    let mut packet = match ethertype {
        0x0800 => parse_ipv4(frame, l3)?,
        0x86dd => parse_ipv6(frame, l3)?,
        _ => return Err(Verdict::NotIp),
    };
    if packet.end_offset > frame.len() {
        return Err(Verdict::BadLength);
    }
    packet.payload = parse_payload(frame, &packet);
    Ok(packet)
}

fn parse_ipv4(frame: &[u8], l3: usize) -> Result<Packet, Verdict> {
    if frame.len() < l3 + 20 {
        return Err(Verdict::Truncated);
    }
    let header_len = usize::from(frame[l3] & 0x0f) * 4;
    if frame[l3] >> 4 != 4 || header_len < 20 {
        return Err(Verdict::BadHeader);
    }
    let total_len = usize::from(read_be16(frame, l3 + 2));
    if total_len < header_len {
        return Err(Verdict::BadLength);
    }
    let fragment_field = read_be16(frame, l3 + 6);
    Ok(Packet {
        l3_offset: l3,
        l4_offset: l3 + header_len,
        end_offset: l3 + total_len,
        is_ipv6: false,
        src: read_ip(frame, l3 + 12, false),
        dst: read_ip(frame, l3 + 16, false),
        protocol: frame[l3 + 9],
        ttl: frame[l3 + 8],
        dont_fragment: fragment_field & 0x4000 != 0,
        fragment: fragment_position(fragment_field & 0x1fff != 0, fragment_field & 0x2000 != 0),
        fragment_id: read_be16(frame, l3 + 4).into(),
        payload: Payload::Other,
    })
}

fn parse_ipv6(frame: &[u8], l3: usize) -> Result<Packet, Verdict> {
    if frame.len() < l3 + 40 {
        return Err(Verdict::Truncated);
    }
    if frame[l3] >> 4 != 6 {
        return Err(Verdict::BadHeader);
    }
    let (src, dst) = (read_ip(frame, l3 + 8, true), read_ip(frame, l3 + 24, true));
    if is_ipv4_mapped(src) || is_ipv4_mapped(dst) {
        return Err(Verdict::Unparsed);
    }
    let mut packet = Packet {
        l3_offset: l3,
        l4_offset: l3 + 40,
        end_offset: l3 + 40 + usize::from(read_be16(frame, l3 + 4)),
        is_ipv6: true,
        src,
        dst,
        protocol: frame[l3 + 6],
        ttl: frame[l3 + 7],
        dont_fragment: true,
        fragment: FragmentPosition::Unfragmented,
        fragment_id: 0,
        payload: Payload::Other,
    };
    let mut extensions = 0;
    // Skip hop-by-hop, routing, fragment and destination options headers. In a non-first fragment,
    // only payload follows the fragment header.
    while packet.fragment != FragmentPosition::NonFirst
        && matches!(packet.protocol, 0 | 43 | 44 | 60)
    {
        extensions += 1;
        if extensions > 4 {
            return Err(Verdict::Unparsed);
        }
        let offset = packet.l4_offset;
        if frame.len() < offset + 8 {
            return Err(Verdict::Truncated);
        }
        if packet.protocol == 44 {
            let fragment_field = read_be16(frame, offset + 2);
            packet.fragment =
                fragment_position(fragment_field & 0xfff8 != 0, fragment_field & 1 != 0);
            packet.fragment_id = read_be32(frame, offset + 4);
            packet.l4_offset += 8;
        } else {
            packet.l4_offset += (usize::from(frame[offset + 1]) + 1) * 8;
        }
        if packet.l4_offset > l3 + 40 + 256 {
            return Err(Verdict::Unparsed);
        }
        packet.protocol = frame[offset];
    }
    if packet.l4_offset > packet.end_offset {
        return Err(Verdict::BadLength);
    }
    Ok(packet)
}

fn fragment_position(has_offset: bool, more_fragments: bool) -> FragmentPosition {
    match (has_offset, more_fragments) {
        (true, _) => FragmentPosition::NonFirst,
        (false, true) => FragmentPosition::First,
        (false, false) => FragmentPosition::Unfragmented,
    }
}

/// Returns whether `ip` is an IPv4-mapped IPv6 address.
fn is_ipv4_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some())
}

fn parse_payload(frame: &[u8], packet: &Packet) -> Payload {
    let is_non_first = packet.fragment == FragmentPosition::NonFirst;
    match packet.protocol {
        TCP | UDP | SCTP if is_non_first => Payload::Transport {
            sport: 0,
            dport: 0,
            flags: 0,
            header_len: 0,
        },
        TCP | UDP | SCTP => parse_transport(frame, packet),
        ICMP if !packet.is_ipv6 && packet.fragment == FragmentPosition::Unfragmented => {
            parse_icmp(frame, packet)
        }
        ICMPV6 if packet.is_ipv6 && packet.fragment == FragmentPosition::Unfragmented => {
            parse_icmp(frame, packet)
        }
        _ => Payload::Other,
    }
}

fn parse_transport(frame: &[u8], packet: &Packet) -> Payload {
    let l4 = packet.l4_offset;
    let available = packet.end_offset - l4;
    let min_len = match packet.protocol {
        TCP => 20,
        UDP => 8,
        _ => 12,
    };
    if available < min_len {
        return Payload::Truncated;
    }
    let mut flags = 0;
    let mut len = min_len;
    if packet.protocol == TCP {
        flags = frame[l4 + 13];
        len = usize::from(frame[l4 + 12] >> 4) * 4;
        if len < 20 || len > available {
            return Payload::BadTcp;
        }
    }
    if packet.protocol == UDP {
        let udp_len = usize::from(read_be16(frame, l4 + 4));
        // In a fragment, the UDP length field covers the whole datagram and may exceed the
        // fragment.
        if udp_len < 8 || udp_len > available && packet.fragment == FragmentPosition::Unfragmented {
            return Payload::BadUdp;
        }
    }
    Payload::Transport {
        sport: read_be16(frame, l4),
        dport: read_be16(frame, l4 + 2),
        flags,
        header_len: len,
    }
}

fn parse_icmp(frame: &[u8], packet: &Packet) -> Payload {
    if packet.end_offset < packet.l4_offset + 8 {
        return Payload::Truncated;
    }
    match (packet.is_ipv6, frame[packet.l4_offset]) {
        (false, 8) | (true, 128) => Payload::EchoRequest,
        (true, 133..=137) => Payload::NeighbourDiscovery,
        (false, 3 | 11 | 12) | (true, 1..=4) => parse_quoted_packet(
            &frame[..packet.end_offset],
            packet.l4_offset + 8,
            packet.is_ipv6,
        )
        .map_or(Payload::Other, Payload::IcmpError),
        _ => Payload::Other,
    }
}

/// Parses the packet quoted in an ICMP error. Returns `None` unless it is TCP, UDP or SCTP and
/// includes the first eight bytes of the transport header. `bytes` must end where the ICMP message
/// ends.
fn parse_quoted_packet(bytes: &[u8], l3: usize, v6: bool) -> Option<QuotedPacket> {
    let header_len = if v6 { 40 } else { 20 };
    if bytes.len() < l3 + header_len {
        return None;
    }
    let (mut l4, mut protocol) = (l3 + header_len, bytes[l3 + if v6 { 6 } else { 9 }]);
    let (src, dst);
    if v6 {
        (src, dst) = (read_ip(bytes, l3 + 8, true), read_ip(bytes, l3 + 24, true));
        if is_ipv4_mapped(src) || is_ipv4_mapped(dst) {
            return None;
        }
        if protocol == 44 {
            if bytes.len() < l4 + 8 || read_be16(bytes, l4 + 2) & 0xfff8 != 0 {
                return None;
            }
            protocol = bytes[l4];
            l4 += 8;
        }
    } else {
        (src, dst) = (
            read_ip(bytes, l3 + 12, false),
            read_ip(bytes, l3 + 16, false),
        );
        let length = usize::from(bytes[l3] & 0x0f) * 4;
        if bytes[l3] >> 4 != 4 || length < 20 || read_be16(bytes, l3 + 6) & 0x1fff != 0 {
            return None;
        }
        l4 = l3 + length;
    }
    if !matches!(protocol, TCP | UDP | SCTP) || bytes.len() < l4 + 8 {
        return None;
    }
    let tuple = Tuple {
        src,
        sport: read_be16(bytes, l4),
        dst,
        dport: read_be16(bytes, l4 + 2),
        protocol,
    };
    Some(QuotedPacket {
        tuple,
        l3_offset: l3,
        l4_offset: l4,
    })
}
