//! Generic UDP Encapsulation (GUE) for packets exchanged with Naru nodes behind routers.

use lb_common::{
    Addr, AddressRoles, Family, Port, Protocol, Setting, Tuple, Verdict,
    device::node_to_node_source_mac,
    flow::tcp_flag,
    tunnel::{
        PORT, mss_limit_for_family, outer_udp_source_port, previous_vip_owner_hops_from_outer_port,
    },
};

use crate::{
    maps::{ADDRESSES, PEERS, read_setting},
    packet::{
        frame::Frame,
        headers::Headers,
        protocol::{
            ETH_HEADER_LEN, TCP_HEADER_LEN, UDP_HEADER_LEN, address_offsets, ethertype_for,
            ip_header_len,
        },
        simple,
    },
    support::{scratch::Scratch, trace},
};

/// Encapsulates the packet in GUE, addressed to the node at [`Scratch::route_dst`].
#[inline(always)]
pub fn encap<F: Frame>(frame: &mut F, headers: &Headers, scratch: &Scratch) -> Result<(), Verdict> {
    let peer = scratch.route_dst;
    // SAFETY: the entry changes only when this node's address does.
    let local_addr = unsafe { PEERS.get(&peer) }.ok_or(Verdict::NoPeer)?;
    let src_port = outer_udp_source_port(&headers.tuple, scratch.times_forwarded_to_previous_owner);
    let outer = Tuple::new(*local_addr, src_port, peer, PORT, Protocol::Udp as u8);
    trace::trace_gue_outer_tuple(headers, &outer);
    let (family, len) = (peer.family(), headers.ip_len as usize + UDP_HEADER_LEN);
    frame.adjust_room_for_outer_headers(family, true)?;
    frame.write_bytes_at(12, ethertype_for(family))?;
    frame.write_ip_header(ETH_HEADER_LEN, &outer, outer.protocol, len)?;
    // The outer UDP checksum is zero, because the inner packet has its own (RFC 6935).
    let [a, b] = (len as u16).to_be_bytes();
    let length = u32::from_ne_bytes([a, b, 0, 0]);
    let ports = u32::from(src_port.network_order()) | u32::from(PORT.network_order()) << 16;
    frame.write_bytes_at(ETH_HEADER_LEN + ip_header_len(family), [ports, length])
}

/// Clamps the MSS in a local pod's SYN-ACK so that the client's segments fit the GUE tunnel. ECMP
/// may move the flow to another node at any time, and path MTU discovery is unreliable.
#[inline(always)]
pub fn clamp_mss_for_tunnel<F: Frame>(frame: &mut F, headers: &Headers) {
    let has_options = usize::from(headers.l4_header_len) > TCP_HEADER_LEN;
    if headers.tcp_flags & tcp_flag::SYN == 0 || !has_options {
        return;
    }
    let packed_mss = read_setting(Setting::TunnelMss);
    let max_mss = mss_limit_for_family(packed_mss, headers.tuple.family());
    if max_mss != 0 {
        // If the MSS option is missing or is not the first option, path MTU discovery has to handle
        // it.
        let _ = frame.clamp_mss(headers.l4_offset(), max_mss);
    }
}

/// Decapsulates a GUE packet from another Naru node. Writes a marker into the source MAC address,
/// so that later stages treat the frame like one that a node forwarded on the same LAN. Returns an
/// error for any other packet.
#[inline(always)]
pub fn decap<F: Frame>(frame: &mut F) -> Result<(), Verdict> {
    let ctx = frame.context();
    let outer = simple::parse_ip_header(ctx).ok_or(Verdict::NotOurs)?;
    let [ports, _]: [u32; 2] = ctx.view.load(outer.l4_offset).ok_or(Verdict::NotOurs)?;
    if outer.protocol != Protocol::Udp as u8 || (ports >> 16) as u16 != PORT.network_order() {
        return Err(Verdict::NotOurs);
    }
    // SAFETY: the entry changes only when this node's address does.
    let local_addr = unsafe { PEERS.get(&outer.src) }.ok_or(Verdict::NotOurs)?;
    let family = outer.dst.family();
    let inner_first_byte: u8 = ctx
        .view
        .load(outer.l4_offset + UDP_HEADER_LEN)
        .unwrap_or_default();
    let [version, ..] = ctx.view.load::<[u8; 1]>(ETH_HEADER_LEN).unwrap_or_default();
    if local_addr.nonzero_if_different(&outer.dst) != 0
        || inner_first_byte >> 4 != version >> 4
        || ctx.can_hook_rewrite_frame() != Some(true)
    {
        return Err(Verdict::NotOurs);
    }
    let (inner_offset, (_, dst_offset)) =
        (outer.l4_offset + UDP_HEADER_LEN, address_offsets(family));
    let inner_dst = match family {
        Family::V4 => ctx
            .view
            .load(inner_offset + dst_offset)
            .map(Addr::from_v4_word),
        Family::V6 => ctx
            .view
            .load(inner_offset + dst_offset)
            .map(Addr::from_words),
    };
    // Accept only inner packets addressed to a VIP, so that the tunnel cannot carry other traffic
    // past routers and firewalls.
    //
    // SAFETY: the value is one word, so it cannot be torn.
    let usage = inner_dst.and_then(|dst| unsafe { ADDRESSES.get(&dst) });
    if !usage.is_some_and(|usage| usage.contains(AddressRoles::VIP)) {
        return Err(Verdict::NotOurs);
    }
    let [dst_mac, src_mac]: [[u8; 6]; 2] = ctx.view.load(0).ok_or(Verdict::NotOurs)?;
    let previous_owner_hops =
        previous_vip_owner_hops_from_outer_port(Port::from_network_order(ports as u16));
    frame.adjust_room_for_outer_headers(family, false)?;
    frame.write_bytes_at(
        0,
        [
            dst_mac,
            node_to_node_source_mac(src_mac, previous_owner_hops),
        ],
    )?;
    frame.write_bytes_at(12, ethertype_for(family))
}
