//! Builders for test packets. Serialising a packet computes all lengths and checksums from scratch.

use std::net::{IpAddr, SocketAddr};

use etherparse::{NetHeaders, PacketHeaders, TransportHeader};

pub(crate) use crate::common::wire::{ACK, FIN, PSH, RST, SYN};
use crate::common::{
    frame::{FragmentSpec, FrameSpec, write_l4_checksum},
    wire::{ICMP, ICMPV6, SCTP, TCP, UDP, write_be16},
};

/// MAC address of this node's uplink. The client and the remote node nuc02 are on the same link.
pub(crate) const NODE_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 0x65];
pub(crate) const CLIENT_MAC: [u8; 6] = [0x02, 0, 0, 1, 0, 1];
pub(crate) const REMOTE_MAC: [u8; 6] = [0x02, 0, 0, 1, 0, 102];

/// Default sequence number of test segments.
pub(crate) const SEQ: u32 = 0x0102_0304;
pub(crate) const ACK_NUMBER: u32 = 0x0a0b_0c0d;

/// A frame that can be serialised and sent through the BPF program.
pub(crate) trait ToFrameBytes {
    fn to_bytes(&self) -> Vec<u8>;
}

impl ToFrameBytes for Vec<u8> {
    fn to_bytes(&self) -> Vec<u8> {
        self.clone()
    }
}

/// Builder for an Ethernet frame with an IPv4 or IPv6 packet.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    /// The Ethernet and IP header fields. The IP addresses, protocol and payload in it are
    /// overwritten on serialisation.
    pub(crate) headers: FrameSpec,
    pub(crate) src: SocketAddr,
    pub(crate) dst: SocketAddr,
    transport: Transport,
    payload: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum Transport {
    /// TCP with its flags, sequence number, acknowledgement number and window.
    Tcp(u8, u32, u32, u16),
    Udp {
        has_checksum: bool,
    },
    /// SCTP with fixed dummy bytes as its checksum.
    Sctp,
    /// ICMP or ICMPv6 with its type, code and the 32-bit field after the checksum.
    Icmp(u8, u8, u32),
}

/// Parses `ip:port`, or a bare IP address, which gets port 0.
pub(crate) fn parse_addr(text: &str) -> SocketAddr {
    let ip = || text.trim_matches(['[', ']']).parse();
    text.parse()
        .unwrap_or_else(|_| SocketAddr::new(ip().unwrap(), 0))
}

/// Builds a packet in a frame from the client's MAC address to this node's.
fn packet_from_client(src: &str, dst: &str, transport: Transport, payload: &[u8]) -> Packet {
    let (src, dst) = (parse_addr(src), parse_addr(dst));
    Packet {
        headers: FrameSpec::new([NODE_MAC, CLIENT_MAC], src.ip(), dst.ip()),
        src,
        dst,
        transport,
        payload: payload.to_vec(),
    }
}

pub(crate) fn tcp(src: &str, dst: &str, flags: u8) -> Packet {
    let ack = if flags & ACK == 0 { 0 } else { ACK_NUMBER };
    packet_from_client(src, dst, Transport::Tcp(flags, SEQ, ack, 64_240), b"")
}

pub(crate) fn udp(src: &str, dst: &str, payload: &[u8]) -> Packet {
    packet_from_client(src, dst, Transport::Udp { has_checksum: true }, payload)
}

pub(crate) fn sctp(src: &str, dst: &str, payload: &[u8]) -> Packet {
    packet_from_client(src, dst, Transport::Sctp, payload)
}

/// Builds an ICMP or ICMPv6 message from its type, code, rest-of-header field and body.
pub(crate) fn icmp(
    src: &str,
    dst: &str,
    (icmp_type, code, rest_of_header): (u8, u8, u32),
    body: &[u8],
) -> Packet {
    packet_from_client(
        src,
        dst,
        Transport::Icmp(icmp_type, code, rest_of_header),
        body,
    )
}

/// Builds an ICMP or ICMPv6 echo request.
pub(crate) fn echo_request(src: &str, dst: &str) -> Packet {
    let icmp_type = if parse_addr(src).is_ipv4() { 8 } else { 128 };
    icmp(src, dst, (icmp_type, 0, 0x0001_0007), b"ping")
}

/// A kind of ICMP error that exists in both IPv4 and IPv6.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IcmpError {
    /// "Fragmentation needed" or "packet too big", with the next-hop MTU.
    TooBig(u32),
    HostUnreachable,
    PortUnreachable,
    TimeExceeded,
}

/// Builds an ICMP or ICMPv6 error that quotes `quote`, the start of the offending packet.
pub(crate) fn icmp_error(src: &str, dst: &str, error: IcmpError, quote: &[u8]) -> Packet {
    let (v4, v6) = match error {
        IcmpError::TooBig(mtu) => ((3, 4, mtu), (2, 0, mtu)),
        IcmpError::HostUnreachable => ((3, 1, 0), (1, 3, 0)),
        IcmpError::PortUnreachable => ((3, 3, 0), (1, 4, 0)),
        IcmpError::TimeExceeded => ((11, 0, 0), (3, 0, 0)),
    };
    let header = if parse_addr(dst).is_ipv4() { v4 } else { v6 };
    icmp(src, dst, header, quote)
}

impl Packet {
    pub(crate) fn with_vlan_tags(mut self, tags: &[u16]) -> Self {
        self.headers.vlan_tags = tags.iter().map(|tag| (0x8100, *tag)).collect();
        self
    }

    /// Adds IPv6 hop-by-hop and destination options headers of eight bytes each. Has no effect on
    /// IPv4.
    pub(crate) fn with_extension_headers(mut self) -> Self {
        self.headers.ipv6_extensions = vec![(0, 8), (60, 8)];
        self
    }

    pub(crate) fn without_df_flag(mut self) -> Self {
        self.headers.dont_fragment = false;
        self
    }

    pub(crate) fn with_src(mut self, src: &str) -> Self {
        self.src = parse_addr(src);
        self
    }

    pub(crate) fn with_dst(mut self, dst: &str) -> Self {
        self.dst = parse_addr(dst);
        self
    }

    pub(crate) fn with_macs(mut self, src: [u8; 6], dst: [u8; 6]) -> Self {
        self.headers.macs = [dst, src];
        self
    }

    pub(crate) fn with_ttl(mut self, ttl: u8) -> Self {
        self.headers.ttl = ttl;
        self
    }

    /// Returns the packet as this node forwards it: with new MAC addresses and a decremented TTL.
    pub(crate) fn forwarded_to(self, next_hop_mac: [u8; 6]) -> Self {
        let ttl = self.headers.ttl - 1;
        self.with_macs(NODE_MAC, next_hop_mac).with_ttl(ttl)
    }

    pub(crate) fn with_payload(mut self, payload: &[u8]) -> Self {
        self.payload = payload.to_vec();
        self
    }

    pub(crate) fn with_ipv4_options(mut self, options: &[u8]) -> Self {
        self.headers.ipv4_options = options.to_vec();
        self
    }

    pub(crate) fn without_checksum(mut self) -> Self {
        self.transport = Transport::Udp {
            has_checksum: false,
        };
        self
    }

    /// Returns the ACK into which the program turns the refusal of a SYN, to make the client repeat it.
    pub(crate) fn into_unacceptable_ack(mut self) -> Self {
        self.transport = Transport::Tcp(ACK, 0, SEQ, 5);
        self
    }

    /// Sets a TCP header with the given flags, sequence and acknowledgement numbers, and a zero
    /// window.
    pub(crate) fn with_tcp_header(mut self, flags: u8, seq: u32, ack: u32) -> Self {
        self.transport = Transport::Tcp(flags, seq, ack, 0);
        self
    }

    /// Returns the packet's bytes without the Ethernet header, as an ICMP error quotes them.
    pub(crate) fn ip_bytes(&self) -> Vec<u8> {
        self.to_frame_parts().build_ip_packet()
    }

    /// Returns the ICMP error that the packet's destination would send, with the longest allowed
    /// quote.
    pub(crate) fn icmp_error_response(&self, error: IcmpError) -> Packet {
        let (src, dst) = (self.dst.to_string(), self.src.to_string());
        let max_quote_len = if self.dst.is_ipv4() { 548 } else { 1232 };
        let quote = self.ip_bytes();
        let mut response = icmp_error(&src, &dst, error, &quote[..quote.len().min(max_quote_len)]);
        response.headers.vlan_tags = self.headers.vlan_tags.clone();
        response.with_macs(NODE_MAC, CLIENT_MAC)
    }

    /// Returns the expected echo reply to this echo request.
    pub(crate) fn echo_reply(&self) -> Packet {
        let mut reply = self.clone().with_macs(NODE_MAC, CLIENT_MAC);
        (reply.src, reply.dst) = (self.dst, self.src);
        if let Transport::Icmp(icmp_type, ..) = &mut reply.transport {
            *icmp_type = if self.src.is_ipv4() { 0 } else { 129 };
        }
        reply
    }

    /// Splits the packet into fragments for an MTU of 1,280 bytes, and returns their frames.
    pub(crate) fn fragment_for_min_mtu(&self, id: u32) -> Vec<Vec<u8>> {
        self.clone().without_df_flag().fragment_by_size(id, 1_232)
    }

    /// Splits the packet into fragments of `size` payload bytes, which must be a multiple of eight
    /// (RFC 791, RFC 8200).
    pub(crate) fn fragment_by_size(&self, id: u32, size: usize) -> Vec<Vec<u8>> {
        let whole = self.to_frame_parts();
        let count = whole.ip_payload.len().div_ceil(size);
        let chunks = whole.ip_payload.chunks(size).enumerate();
        let frames = chunks.map(|(n, chunk)| {
            let (offset, more) = ((n * size / 8) as u16, n + 1 < count);
            let parts = FrameSpec {
                fragment: Some(FragmentSpec {
                    id,
                    offset,
                    more_fragments: more,
                }),
                ip_payload: chunk.to_vec(),
                ..whole.clone()
            };
            parts.build_frame()
        });
        frames.collect()
    }

    fn to_frame_parts(&self) -> FrameSpec {
        let (src, dst) = (self.src.ip(), self.dst.ip());
        let (protocol, message) = self.encode_l4();
        FrameSpec {
            src,
            dst,
            protocol,
            ip_payload: message,
            ..self.headers.clone()
        }
    }

    /// Returns the IP protocol number and the IP payload: the L4 header and data, with a valid
    /// checksum.
    fn encode_l4(&self) -> (u8, Vec<u8>) {
        let ports = [self.src.port(), self.dst.port()].map(u16::to_be_bytes);
        let ports = ports.concat();
        let (protocol, header) = match self.transport {
            Transport::Tcp(flags, seq, ack, window) => {
                let numbers = [seq, ack].map(u32::to_be_bytes).concat();
                let window = window.to_be_bytes();
                (
                    TCP,
                    [&ports[..], &numbers, &[5 << 4, flags], &window, &[0; 4]].concat(),
                )
            }
            Transport::Udp { .. } => {
                let length = 8 + self.payload.len() as u16;
                (UDP, [&ports, &length.to_be_bytes()[..], &[0; 2]].concat())
            }
            Transport::Sctp => (SCTP, [&ports[..], &[1, 2, 3, 4, 5, 6, 7, 8]].concat()),
            Transport::Icmp(icmp_type, code, rest_of_header) => {
                let protocol = if self.src.is_ipv4() { ICMP } else { ICMPV6 };
                (
                    protocol,
                    [&[icmp_type, code, 0, 0], &rest_of_header.to_be_bytes()[..]].concat(),
                )
            }
        };
        let mut message = [header, self.payload.clone()].concat();
        write_l4_checksum(self.src.ip(), self.dst.ip(), protocol, &mut message);
        if let Transport::Udp {
            has_checksum: false,
        } = self.transport
        {
            write_be16(&mut message, 6, 0);
        }
        (protocol, message)
    }
}

impl ToFrameBytes for Packet {
    fn to_bytes(&self) -> Vec<u8> {
        self.to_frame_parts().build_frame()
    }
}

/// Returns the source and destination of a TCP or UDP frame, each as `ip:port`.
pub(crate) fn src_and_dst(frame: &[u8]) -> (String, String) {
    let packet = PacketHeaders::from_ethernet_slice(frame).unwrap();
    let (src, dst): (IpAddr, IpAddr) = match packet.net {
        Some(NetHeaders::Ipv4(ip, _)) => (ip.source.into(), ip.destination.into()),
        Some(NetHeaders::Ipv6(ip, _)) => (ip.source.into(), ip.destination.into()),
        other => panic!("neither IPv4 nor IPv6: {other:?}"),
    };
    let (src_port, dst_port) = match packet.transport {
        Some(TransportHeader::Tcp(tcp)) => (tcp.source_port, tcp.destination_port),
        Some(TransportHeader::Udp(udp)) => (udp.source_port, udp.destination_port),
        other => panic!("neither TCP nor UDP: {other:?}"),
    };
    let text = |ip, port| SocketAddr::new(ip, port).to_string();
    (text(src, src_port), text(dst, dst_port))
}
