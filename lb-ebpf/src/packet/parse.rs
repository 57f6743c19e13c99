//! The slow path's packet parser. Locates the headers and extracts the fields that later stages
//! need.

use lb_common::{Addr, Family, Verdict};

use crate::packet::{
    frame::Context,
    headers::{FragmentKind, Headers, PayloadKind},
    protocol::{
        ETHERTYPE_IPV4, ETHERTYPE_IPV6, ETHERTYPE_QINQ, ETHERTYPE_VLAN, IPV4_DONT_FRAGMENT,
        IPV4_FRAGMENT_OFFSET_MASK, IPV4_HEADER_LEN, IPV4_MORE_FRAGMENTS, IPV6_FRAGMENT_OFFSET_MASK,
        IPV6_HEADER_LEN, IPV6_MORE_FRAGMENTS, VLAN_TAG_LEN, next_header,
    },
    transport,
    view::PacketView,
};

/// Maximum number of VLAN tags that are parsed: two, as in 802.1ad (QinQ).
const MAX_VLAN_TAGS: usize = 2;
/// Maximum number of IPv6 extension headers that are parsed.
const MAX_EXTENSION_HEADERS: usize = 4;
/// Maximum total length of the IPv6 extension headers, in bytes.
const MAX_EXTENSION_BYTES: usize = 256;

/// Parses a frame's headers into `headers`. `Err` holds the verdict for a frame that cannot be
/// parsed.
#[inline(always)]
pub fn parse_frame(ctx: Context<'_>, headers: &mut Headers) -> Result<(), Verdict> {
    let view = ctx.view;
    let mut l3 = ctx.link_header_len;
    let mut ethertype: u16 = match l3 {
        0 => ctx.skb_ethertype(),
        _ => view.load(12).ok_or(Verdict::Truncated)?,
    };
    for _ in 0..MAX_VLAN_TAGS {
        if ethertype != ETHERTYPE_VLAN && ethertype != ETHERTYPE_QINQ {
            break;
        }
        ethertype = view.load(l3 + 2).ok_or(Verdict::Truncated)?;
        l3 += VLAN_TAG_LEN;
    }
    let family = match ethertype {
        ETHERTYPE_IPV4 => {
            parse_ipv4(view, headers, l3)?;
            Family::V4
        }
        ETHERTYPE_IPV6 => {
            parse_ipv6(view, headers, l3)?;
            Family::V6
        }
        ETHERTYPE_VLAN | ETHERTYPE_QINQ => return Err(Verdict::Unparsed),
        _ => return Err(Verdict::NotIp),
    };
    let headers = headers.with_compiler_barrier();
    if view.len() < headers.end_offset() && ctx.frame_len() < headers.end_offset() {
        return Err(Verdict::BadLength);
    }
    transport::parse_transport_header(view, headers, family);
    Ok(())
}

#[inline(always)]
fn parse_ipv4(view: PacketView<'_>, headers: &mut Headers, l3: usize) -> Result<(), Verdict> {
    let words: [u32; 5] = view.load(l3).ok_or(Verdict::Truncated)?;
    let [version, tos, len_high, len_low] = words[0].to_ne_bytes();
    let [id_high, id_low, fragment_high, fragment_low] = words[1].to_ne_bytes();
    let [ttl, protocol, ..] = words[2].to_ne_bytes();
    let header_len = usize::from(version & 0x0f) * 4;
    if version >> 4 != 4 || header_len < IPV4_HEADER_LEN {
        return Err(Verdict::BadHeader);
    }
    let ip_len = u16::from_be_bytes([len_high, len_low]);
    if usize::from(ip_len) < header_len {
        return Err(Verdict::BadLength);
    }
    headers.reset(
        Addr::from_v4_word(words[3]),
        Addr::from_v4_word(words[4]),
        protocol,
        l3,
        l3 + header_len,
    );
    headers.ip_len = ip_len.into();
    headers.ttl = ttl;
    headers.tos = tos;
    let fragment_field = u16::from_ne_bytes([fragment_high, fragment_low]);
    headers.dont_fragment = fragment_field & IPV4_DONT_FRAGMENT != 0;
    headers.fragment_id = u16::from_ne_bytes([id_high, id_low]).into();
    headers.fragment_kind = classify_fragment(
        fragment_field & IPV4_FRAGMENT_OFFSET_MASK,
        fragment_field & IPV4_MORE_FRAGMENTS,
    );
    Ok(())
}

#[inline(always)]
fn parse_ipv6(view: PacketView<'_>, headers: &mut Headers, l3: usize) -> Result<(), Verdict> {
    let words: [u32; 10] = view.load(l3).ok_or(Verdict::Truncated)?;
    let [version, class, ..] = words[0].to_ne_bytes();
    let [len_high, len_low, mut protocol, ttl] = words[1].to_ne_bytes();
    if version >> 4 != 6 {
        return Err(Verdict::BadHeader);
    }
    let src = Addr::from_words([words[2], words[3], words[4], words[5]]);
    let dst = Addr::from_words([words[6], words[7], words[8], words[9]]);
    // IPv4-mapped addresses are invalid in an IPv6 header, and would be mistaken for IPv4
    // addresses.
    if src.family() == Family::V4 || dst.family() == Family::V4 {
        return Err(Verdict::Unparsed);
    }
    let ip_len = IPV6_HEADER_LEN as u32 + u32::from(u16::from_be_bytes([len_high, len_low]));
    let mut l4 = l3 + IPV6_HEADER_LEN;
    let mut fragment = FragmentKind::Unfragmented;
    let mut fragment_id = 0;
    for _ in 0..MAX_EXTENSION_HEADERS {
        // A non-first fragment contains no further headers, whatever its next-header field says.
        if fragment == FragmentKind::Later || !is_extension_header(protocol) {
            break;
        }
        let [kind_len, word]: [u32; 2] = view.load(l4).ok_or(Verdict::Truncated)?;
        let [next_header, len, high, low] = kind_len.to_ne_bytes();
        if protocol == next_header::FRAGMENT {
            let fragment_field = u16::from_ne_bytes([high, low]);
            fragment = classify_fragment(
                fragment_field & IPV6_FRAGMENT_OFFSET_MASK,
                fragment_field & IPV6_MORE_FRAGMENTS,
            );
            fragment_id = word;
            l4 += 8;
        } else {
            l4 += (usize::from(len) + 1) * 8;
        }
        if l4 > l3 + IPV6_HEADER_LEN + MAX_EXTENSION_BYTES {
            return Err(Verdict::Unparsed);
        }
        protocol = next_header;
    }
    if fragment != FragmentKind::Later && is_extension_header(protocol) {
        return Err(Verdict::Unparsed);
    }
    headers.reset(src, dst, protocol, l3, l4);
    headers.ip_len = ip_len;
    headers.ttl = ttl;
    headers.tos = version << 4 | class >> 4;
    headers.dont_fragment = true;
    headers.fragment_id = fragment_id;
    headers.fragment_kind = fragment;
    if l4 > headers.end_offset() {
        return Err(Verdict::BadLength);
    }
    Ok(())
}

#[inline(always)]
const fn is_extension_header(protocol: u8) -> bool {
    matches!(
        protocol,
        next_header::HOP_BY_HOP
            | next_header::ROUTING
            | next_header::FRAGMENT
            | next_header::DESTINATION
    )
}

/// Classifies a packet by its fragment offset and More Fragments flag. An IPv6 packet with a
/// fragment header can still be unfragmented (an atomic fragment, RFC 6946).
#[inline(always)]
const fn classify_fragment(offset: u16, more_fragments: u16) -> FragmentKind {
    if offset != 0 {
        FragmentKind::Later
    } else if more_fragments != 0 {
        FragmentKind::First
    } else {
        FragmentKind::Unfragmented
    }
}

impl PayloadKind {
    /// Returns the drop verdict for a packet with this kind of payload that is addressed to a VIP
    /// but matches no service.
    #[inline(always)]
    pub const fn drop_verdict_if_no_service(self) -> Verdict {
        match self {
            Self::Ports => Verdict::VipPort,
            Self::IcmpError => Verdict::VipError,
            Self::EchoRequest => Verdict::VipEcho,
            Self::BadTcp => Verdict::BadTcp,
            Self::BadUdp => Verdict::BadUdp,
            Self::Truncated => Verdict::Short,
            Self::Other | Self::NeighbourDiscovery => Verdict::VipProtocol,
        }
    }
}
