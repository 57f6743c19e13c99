//! The parsed headers of the current packet. The parser writes them, and all later stages read
//! them.

use lb_common::{Addr, Port, Protocol, Tuple, flow::tcp_flag};

use crate::{
    packet::{protocol::ETH_HEADER_LEN, view},
    permit::WritePermit,
};

/// The parsed network and transport headers of the current packet.
///
/// The struct lives in a per-CPU map, whose contents the verifier does not track. All parser paths
/// therefore merge into one verifier state afterwards. In exchange, offsets must be bounded again
/// each time they are read.
#[repr(C)]
pub struct Headers {
    /// The packet's 5-tuple. The parser leaves the ports 0 in non-first fragments, and if
    /// `payload_kind` is not [`PayloadKind::Ports`].
    pub tuple: Tuple,
    /// For an ICMP error, the 5-tuple of the quoted (original) packet.
    pub icmp_quoted_tuple: Tuple,
    l3_offset: u32,
    l4_offset: u32,
    quoted_l3_offset: u32,
    quoted_l4_offset: u32,
    /// Total length of the IP packet in bytes, including its header.
    pub ip_len: u32,
    /// The IP identification field, which all fragments of one packet share.
    pub fragment_id: u32,
    /// Length of the transport header in bytes: 20 to 60 for TCP, 8 for UDP, 12 for SCTP.
    pub l4_header_len: u8,
    /// The IPv4 TTL or IPv6 hop limit.
    pub ttl: u8,
    /// The IPv4 type of service or IPv6 traffic class.
    pub tos: u8,
    /// The flags byte of the TCP header, or 0 for other protocols.
    pub tcp_flags: u8,
    /// The kind of payload that follows the IP header.
    pub payload_kind: PayloadKind,
    /// Whether the packet is unfragmented, a first fragment or a later fragment.
    pub fragment_kind: FragmentKind,
    /// Whether routers must not fragment the packet: the DF bit for IPv4, and always true for IPv6.
    pub dont_fragment: bool,
    /// Whether the packet is that of a dry run, which must change no state. It is a constant of the workspace.
    is_dry_run: bool,
    /// A buffer in which TC assembles the rewritten IP and transport headers before storing them in
    /// the packet.
    pub header_rewrite_buffer: [u32; L3_WORDS + L4_WORDS],
}

/// Number of 32-bit words of an IP header that a rewrite can cover: the whole IPv6 header except
/// its first word.
pub const L3_WORDS: usize = 9;
/// Number of 32-bit words of a transport header that a rewrite can cover: a TCP header without
/// options.
pub const L4_WORDS: usize = 5;

/// The kind of payload that follows the IP header. Zero must be a valid value, because map memory
/// starts out zeroed.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PayloadKind {
    /// A protocol that Naru does not load-balance.
    Other = 0,
    /// A TCP, UDP or SCTP packet, which has ports.
    Ports = 1,
    /// An ICMP or ICMPv6 echo request.
    EchoRequest = 2,
    /// An ICMP or ICMPv6 error that quotes a TCP, UDP or SCTP packet.
    IcmpError = 3,
    /// A neighbour discovery message (RFC 4861). It is left to the host unless it solicits a VIP
    /// that this node announces.
    NeighbourDiscovery = 4,
    /// A TCP header with an invalid data offset.
    BadTcp = 5,
    /// A UDP header with an invalid length field.
    BadUdp = 6,
    /// The packet is truncated within its transport header.
    Truncated = 7,
}

/// The position of a packet within a fragmented IP datagram.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FragmentKind {
    /// The packet is not a fragment.
    Unfragmented = 0,
    /// The first fragment, which carries the transport header.
    First = 1,
    /// A non-first fragment, which has no transport header.
    Later = 2,
}

impl Headers {
    /// Returns `self` through a compiler barrier, so that the compiler reloads the fields and
    /// assumes no more about them than the verifier does.
    #[inline(always)]
    pub fn with_compiler_barrier(&mut self) -> &mut Self {
        view::compiler_barrier(self)
    }

    /// Marks these headers as those of the dry runs' workspace.
    #[inline(always)]
    pub const fn mark_as_dry_run(&mut self) {
        self.is_dry_run = true;
    }

    /// Returns whether the packet is that of a dry run.
    #[inline(always)]
    pub const fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    /// Returns the permit to write maps, unless the packet is that of a dry run.
    #[inline(always)]
    pub const fn write_permit(&self) -> Option<WritePermit> {
        match self.is_dry_run {
            true => None,
            // SAFETY: a dry run reaches only the headers of its own workspace, which are marked before its first stage.
            false => Some(unsafe { WritePermit::new_unchecked() }),
        }
    }

    /// Resets the struct for a new packet whose IP header is at offset `l3` and whose transport
    /// header is at offset `l4`.
    #[inline(always)]
    pub fn reset(&mut self, src: Addr, dst: Addr, protocol: u8, l3: usize, l4: usize) {
        self.tuple = Tuple::new(src, Port::default(), dst, Port::default(), protocol);
        self.l3_offset = l3 as u32;
        self.l4_offset = l4 as u32;
        self.l4_header_len = 0;
        self.tcp_flags = 0;
        self.payload_kind = PayloadKind::Other;
        self.fragment_kind = FragmentKind::Unfragmented;
        self.fragment_id = 0;
    }

    /// Marks the packet as an ICMP error, and stores the tuple and header offsets of the packet
    /// that it quotes.
    #[inline(always)]
    pub fn set_icmp_quoted_packet(&mut self, tuple: Tuple, l3: usize, l4: usize) {
        self.icmp_quoted_tuple = tuple;
        self.quoted_l3_offset = l3 as u32;
        self.quoted_l4_offset = l4 as u32;
        self.payload_kind = PayloadKind::IcmpError;
    }

    /// Returns the offset of the IP header, which is the length of the link header including VLAN
    /// tags.
    #[inline(always)]
    pub const fn l3_offset(&self) -> usize {
        (self.l3_offset & 0x1f) as usize
    }

    /// Returns the offset of the transport header from the start of the frame.
    #[inline(always)]
    pub const fn l4_offset(&self) -> usize {
        (self.l4_offset & 0x1ff) as usize
    }

    /// Returns the offset of the IP header of the packet quoted in an ICMP error.
    #[inline(always)]
    pub const fn quoted_l3_offset(&self) -> usize {
        (self.quoted_l3_offset & 0x1ff) as usize
    }

    /// Returns the offset of the transport header of the packet quoted in an ICMP error.
    #[inline(always)]
    pub const fn quoted_l4_offset(&self) -> usize {
        (self.quoted_l4_offset & 0x3ff) as usize
    }

    /// Returns the offset at which the IP packet ends, excluding any Ethernet padding.
    #[inline(always)]
    pub const fn end_offset(&self) -> usize {
        self.l3_offset() + self.ip_len as usize
    }

    /// Returns whether the frame has a VLAN tag.
    #[inline(always)]
    pub const fn has_vlan_tag(&self) -> bool {
        self.l3_offset() != ETH_HEADER_LEN
    }

    /// Returns whether the packet's protocol is TCP.
    #[inline(always)]
    pub const fn is_tcp(&self) -> bool {
        self.tuple.protocol == Protocol::Tcp as u8
    }

    /// Returns whether the packet opens a TCP connection (SYN without ACK).
    #[inline(always)]
    pub const fn is_initial_syn(&self) -> bool {
        self.tcp_flags & (tcp_flag::SYN | tcp_flag::ACK) == tcp_flag::SYN
    }

    /// Returns whether a TCP segment carries data.
    #[inline(always)]
    pub const fn has_tcp_data(&self) -> bool {
        self.end_offset() > self.l4_offset() + self.l4_header_len as usize
    }

    /// Returns the frame length in bytes for the counters, excluding any Ethernet padding.
    #[inline(always)]
    pub const fn frame_len(&self) -> u64 {
        self.end_offset() as u64
    }

    /// Returns the `FRAGMENTS` key that all fragments of one packet share: the 5-tuple with the IP
    /// identification in place of the ports.
    #[inline(always)]
    pub const fn fragment_key(&self) -> Tuple {
        let id = self.fragment_id;
        Tuple::new(
            self.tuple.src,
            Port::from_network_order(id as u16),
            self.tuple.dst,
            Port::from_network_order((id >> 16) as u16),
            self.tuple.protocol,
        )
    }
}
