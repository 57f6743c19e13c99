//! The fast path's parser and rewriter for simple packets: unfragmented TCP or UDP without VLAN
//! tags, IP options or extension headers. All header offsets in such packets are fixed.

use lb_common::{
    Addr, Backend, Family, Port, Protocol, Tuple, checksum::ChecksumDelta, flow::tcp_flag,
};

use crate::packet::{
    frame::Context,
    headers::Headers,
    protocol::{
        ETH_HEADER_LEN, ETHERTYPE_IPV4, ETHERTYPE_IPV6, IPV4_CHECKSUM_OFFSET, IPV4_DONT_FRAGMENT,
        IPV4_FRAGMENT_OFFSET_MASK, IPV4_HEADER_LEN, IPV4_MORE_FRAGMENTS, IPV4_TTL_OFFSET,
        IPV6_HEADER_LEN, IPV6_HOP_LIMIT_OFFSET, TCP_HEADER_LEN, UDP_HEADER_LEN, address_offsets,
        checksum_offset_in_l4_header,
    },
    view::PacketView,
};

/// The parsed IP header of an unfragmented packet without VLAN tags, IP options or extension
/// headers.
pub struct FastPathIpHeader {
    pub src: Addr,
    pub dst: Addr,
    pub protocol: u8,
    pub ttl: u8,
    /// The IPv4 type of service. It is 0 for IPv6, whose traffic class is not used in route
    /// lookups.
    pub tos: u8,
    /// Offset of the transport header from the start of the frame.
    pub l4_offset: usize,
    /// Offset at which the IP packet ends, from the start of the frame.
    pub ip_packet_end_offset: usize,
}

/// The parsed headers of an unfragmented TCP or UDP packet without VLAN tags, IP options or
/// extension headers.
pub struct FastPathPacket {
    pub tuple: Tuple,
    pub ttl: u8,
    pub tos: u8,
    /// Offset of the transport header from the start of the frame.
    pub l4_offset: usize,
    /// Length of the TCP or UDP header in bytes.
    pub l4_header_len: usize,
    /// Offset at which the IP packet ends, from the start of the frame.
    pub ip_packet_end_offset: usize,
    /// The flags byte of the TCP header, or 0 for UDP.
    pub tcp_flags: u8,
}

/// Parses the IP header of an unfragmented TCP or UDP packet without VLAN tags, IP options or
/// extension headers. Returns `None` for any other packet, including all ICMP, because an ICMP
/// error must be classified by the packet that it quotes.
#[inline(always)]
pub fn parse_ip_header(ctx: Context<'_>) -> Option<FastPathIpHeader> {
    let view = ctx.view;
    let network = match view.load::<u16>(12)? {
        ETHERTYPE_IPV4 => {
            let words: [u32; 5] = view.load(ETH_HEADER_LEN)?;
            let [version, tos, high, low] = words[0].to_ne_bytes();
            let [_, _, fragment_high, fragment_low] = words[1].to_ne_bytes();
            let [ttl, protocol, ..] = words[2].to_ne_bytes();
            let fragment_bits = u16::from_ne_bytes([fragment_high, fragment_low])
                & (IPV4_MORE_FRAGMENTS | IPV4_FRAGMENT_OFFSET_MASK);
            if version != 0x45 || fragment_bits != 0 {
                return None;
            }
            FastPathIpHeader {
                src: Addr::from_v4_word(words[3]),
                dst: Addr::from_v4_word(words[4]),
                protocol,
                ttl,
                tos,
                l4_offset: ETH_HEADER_LEN + IPV4_HEADER_LEN,
                ip_packet_end_offset: ETH_HEADER_LEN + usize::from(u16::from_be_bytes([high, low])),
            }
        }
        ETHERTYPE_IPV6 => {
            let words: [u32; 10] = view.load(ETH_HEADER_LEN)?;
            let [version, ..] = words[0].to_ne_bytes();
            let [high, low, protocol, ttl] = words[1].to_ne_bytes();
            let src = Addr::from_words([words[2], words[3], words[4], words[5]]);
            let dst = Addr::from_words([words[6], words[7], words[8], words[9]]);
            if version >> 4 != 6 || src.family() == Family::V4 || dst.family() == Family::V4 {
                return None;
            }
            let l4 = ETH_HEADER_LEN + IPV6_HEADER_LEN;
            let end = l4 + usize::from(u16::from_be_bytes([high, low]));
            FastPathIpHeader {
                src,
                dst,
                protocol,
                ttl,
                tos: 0,
                l4_offset: l4,
                ip_packet_end_offset: end,
            }
        }
        _ => return None,
    };
    let is_tcp_or_udp =
        network.protocol == Protocol::Tcp as u8 || network.protocol == Protocol::Udp as u8;
    let is_complete = view.len() >= network.ip_packet_end_offset
        || ctx.frame_len() >= network.ip_packet_end_offset;
    (is_tcp_or_udp && is_complete && network.l4_offset <= network.ip_packet_end_offset)
        .then_some(network)
}

/// Returns the source address of any IP packet without VLAN tags.
#[inline(always)]
pub fn read_source(view: PacketView<'_>) -> Option<Addr> {
    read_address(view, |family| ETH_HEADER_LEN + address_offsets(family).0)
}

/// Returns the destination address of any IP packet without VLAN tags.
#[inline(always)]
pub fn read_destination(view: PacketView<'_>) -> Option<Addr> {
    read_address(view, |family| ETH_HEADER_LEN + address_offsets(family).1)
}

#[inline(always)]
fn read_address(view: PacketView<'_>, offset: impl Fn(Family) -> usize) -> Option<Addr> {
    match view.load::<u16>(12)? {
        ETHERTYPE_IPV4 => view.load(offset(Family::V4)).map(Addr::from_v4_word),
        ETHERTYPE_IPV6 => view.load(offset(Family::V6)).map(Addr::from_words),
        _ => None,
    }
}

/// Parses the ports and flags of a TCP or UDP header. Returns `None` if the header is truncated or
/// its length is invalid.
#[inline(always)]
pub fn parse_l4_header(view: PacketView<'_>, network: &FastPathIpHeader) -> Option<FastPathPacket> {
    let FastPathIpHeader {
        l4_offset,
        ip_packet_end_offset,
        ..
    } = *network;
    let (ports, tcp_flags, len, l4_header_len): (u32, u8, usize, usize);
    if network.protocol == Protocol::Tcp as u8 {
        let words: [u32; 5] = view.load(l4_offset)?;
        let [offset, bits, ..] = words[3].to_ne_bytes();
        (ports, tcp_flags, len) = (words[0], bits, usize::from(offset >> 4) * 4);
        l4_header_len = len;
        if len < TCP_HEADER_LEN {
            return None;
        }
    } else {
        let words: [u32; 2] = view.load(l4_offset)?;
        let [high, low, ..] = words[1].to_ne_bytes();
        (ports, tcp_flags, len) = (words[0], 0, usize::from(u16::from_be_bytes([high, low])));
        l4_header_len = UDP_HEADER_LEN;
        if len < UDP_HEADER_LEN {
            return None;
        }
    }
    if l4_offset + len > ip_packet_end_offset {
        return None;
    }
    let [a, b, c, d] = ports.to_ne_bytes();
    let src_port = Port::from_network_order(u16::from_ne_bytes([a, b]));
    let dst_port = Port::from_network_order(u16::from_ne_bytes([c, d]));
    Some(FastPathPacket {
        tuple: Tuple::new(
            network.src,
            src_port,
            network.dst,
            dst_port,
            network.protocol,
        ),
        ttl: network.ttl,
        tos: network.tos,
        l4_offset,
        l4_header_len,
        ip_packet_end_offset,
        tcp_flags,
    })
}

impl FastPathPacket {
    /// Returns whether the packet opens a TCP connection (SYN without ACK).
    #[inline(always)]
    pub const fn is_initial_syn(&self) -> bool {
        self.tcp_flags & (tcp_flag::SYN | tcp_flag::ACK) == tcp_flag::SYN
    }

    /// Returns whether the packet has SYN, FIN or RST set, and so may change the state of its flow.
    #[inline(always)]
    pub const fn changes_tcp_state(&self) -> bool {
        tcp_flag::changes_tcp_state(self.tcp_flags)
    }

    /// Returns whether the packet is TCP rather than UDP.
    #[inline(always)]
    pub const fn is_tcp(&self) -> bool {
        self.tuple.protocol == Protocol::Tcp as u8
    }

    /// Returns whether routers must not fragment the packet: the DF bit for IPv4, and always true for
    /// IPv6.
    #[inline(always)]
    pub fn forbids_fragmentation(&self, view: PacketView<'_>) -> bool {
        let flags: u16 = view.load(ETH_HEADER_LEN + 6).unwrap_or_default();
        self.tuple.family() == Family::V6 || flags & IPV4_DONT_FRAGMENT != 0
    }

    /// Returns the IP length of the packet on the wire. For a GRO or GSO packet this is the length of
    /// one segment, or 0 if that is unknown.
    #[inline(always)]
    pub fn wire_ip_len(&self, ctx: Context<'_>) -> u32 {
        ctx.segment_ip_len(
            (self.ip_packet_end_offset - ETH_HEADER_LEN) as u32,
            (self.l4_offset + self.l4_header_len - ETH_HEADER_LEN) as u32,
        )
    }

    /// Copies the parsed fields into `headers`, for code that is shared with the slow path.
    #[inline(always)]
    pub fn copy_to_headers(&self, headers: &mut Headers) {
        let tuple = &self.tuple;
        headers.reset(
            tuple.src,
            tuple.dst,
            tuple.protocol,
            ETH_HEADER_LEN,
            self.l4_offset,
        );
        headers.tuple = self.tuple;
        headers.ttl = self.ttl;
        headers.tcp_flags = self.tcp_flags;
        headers.ip_len = (self.ip_packet_end_offset - ETH_HEADER_LEN) as u32;
        headers.l4_header_len = self.l4_header_len as u8;
    }

    /// Rewrites the destination to a local backend and the source port to `client_port`, and
    /// updates the checksums. Returns false if the frame is too short.
    #[inline(always)]
    #[must_use]
    pub fn rewrite_to_local_backend(
        &self,
        view: PacketView<'_>,
        client_port: Port,
        backend: &Backend,
    ) -> bool {
        let tuple = &self.tuple;
        let backend_port = backend.target_port_for(tuple.dst_port);
        let address_delta = ChecksumDelta::NONE.replace_addr(&tuple.dst, &backend.addr);
        let (_, dst) = address_offsets(tuple.family());
        let tuple_delta = address_delta
            .replace_port(tuple.src_port, client_port)
            .replace_port(tuple.dst_port, backend_port);
        let mut written = self.update_l4_checksum(view, tuple_delta);
        match tuple.family() {
            Family::V4 => {
                written &= self.update_ipv4_checksum(view, address_delta);
                written &= view.store(ETH_HEADER_LEN + dst, backend.addr.v4_word());
            }
            Family::V6 => written &= view.store(ETH_HEADER_LEN + dst, backend.addr.words()),
        }
        written
            & view.store(
                self.l4_offset,
                [client_port.network_order(), backend_port.network_order()],
            )
    }

    /// Rewrites addresses and ports to the tuple `to`, decrements the TTL, and updates the
    /// checksums. Returns false if the frame is too short.
    #[inline(always)]
    #[must_use]
    pub fn rewrite_and_decrement_ttl(&self, view: PacketView<'_>, to: &Tuple) -> bool {
        let from = &self.tuple;
        let address_delta = ChecksumDelta::NONE
            .replace_addr(&from.src, &to.src)
            .replace_addr(&from.dst, &to.dst);
        let tuple_delta = address_delta
            .replace_port(from.src_port, to.src_port)
            .replace_port(from.dst_port, to.dst_port);
        let (src, _) = address_offsets(from.family());
        let mut written = self.update_l4_checksum(view, tuple_delta);
        match from.family() {
            Family::V4 => {
                let old = u16::from_ne_bytes([self.ttl, from.protocol]);
                let new = u16::from_ne_bytes([self.ttl.wrapping_sub(1), from.protocol]);
                written &= self.update_ipv4_checksum(view, address_delta.replace_u16(old, new));
                written &= view.store(ETH_HEADER_LEN + IPV4_TTL_OFFSET, new);
                let words = [to.src.v4_word(), to.dst.v4_word()];
                written &= view.store(ETH_HEADER_LEN + src, words);
            }
            Family::V6 => {
                written &= view.store(
                    ETH_HEADER_LEN + IPV6_HOP_LIMIT_OFFSET,
                    self.ttl.wrapping_sub(1),
                );
                let ([a, b, c, d], [e, f, g, h]) = (to.src.words(), to.dst.words());
                written &= view.store(ETH_HEADER_LEN + src, [a, b, c, d, e, f, g, h]);
            }
        }
        written
            & view.store(
                self.l4_offset,
                [to.src_port.network_order(), to.dst_port.network_order()],
            )
    }

    /// Applies an incremental update to the IPv4 header checksum.
    #[inline(always)]
    fn update_ipv4_checksum(&self, view: PacketView<'_>, delta: ChecksumDelta) -> bool {
        let checksum_offset = ETH_HEADER_LEN + IPV4_CHECKSUM_OFFSET;
        let sum = view.load(checksum_offset).map(|sum| delta.apply(sum));
        sum.is_some_and(|sum| view.store(checksum_offset, sum))
    }

    /// Applies an incremental update to the TCP or UDP checksum.
    #[inline(always)]
    fn update_l4_checksum(&self, view: PacketView<'_>, delta: ChecksumDelta) -> bool {
        let Some(offset) = checksum_offset_in_l4_header(self.tuple.protocol) else {
            return true;
        };
        let checksum_offset = self.l4_offset + offset;
        let sum = view.load(checksum_offset).map(|sum| match self.is_tcp() {
            true => delta.apply(sum),
            false => delta.apply_udp(sum),
        });
        sum.is_some_and(|sum| view.store(checksum_offset, sum))
    }
}
