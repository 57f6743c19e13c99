//! Lets the owner of a VIP ping it.
//!
//! No interface has a VIP, so the host asks the LAN for it, and a switch returns no frame to its sender. TC egress
//! therefore turns these frames around: the host's requests to TC ingress, and the answers to the stack.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS},
    helpers::generated::{bpf_clone_redirect, bpf_redirect},
};
use lb_common::{Addr, AddressRoles, ArpNdpResponderKey, Protocol, SnatSource, flow::tcp_flag};

use crate::{
    maps::{ADDRESSES, CLAIMS},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        protocol::{
            ETH_HEADER_LEN, ETHERTYPE_IPV4, ETHERTYPE_IPV6, ICMP, ICMPV6, IPV4_HEADER_LEN,
            IPV6_HEADER_LEN,
        },
        simple,
        tc::TcFrame,
    },
    pipeline::stage::wrap_skb,
    respond::arp_ndp::{self, ARP_SENDER_IP_OFFSET, ETHERTYPE_ARP},
};

type EgressFrame = TcFrame<true>;
const AF_PACKET: u32 = 17;

/// Returns the TC action for an outgoing frame that is turned around.
#[inline(always)]
pub fn turn_frame_around(ctx: Context<'_>) -> Option<i32> {
    let is_arp_or_icmp = match ctx.view.load::<u16>(12)? {
        ETHERTYPE_IPV4 => ctx.view.load(ETH_HEADER_LEN + 9) == Some(ICMP),
        ETHERTYPE_IPV6 => ctx.view.load(ETH_HEADER_LEN + 6) == Some(ICMPV6),
        ethertype => ethertype == ETHERTYPE_ARP,
    };
    if !is_arp_or_icmp {
        return None;
    }
    Some(naru_tc_turn_frame_around(ctx.raw.cast())).filter(|action| *action != EgressFrame::PASS)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_turn_frame_around(raw: *mut __sk_buff) -> i32 {
    // SAFETY: the pointer is this program's context, and the socket is checked for null.
    let socket = unsafe { (*raw).__bindgen_anon_2.sk.as_ref() };
    // The agent's probes must find other hosts.
    if socket.is_some_and(|socket| socket.family == AF_PACKET) {
        return EgressFrame::PASS;
    }
    let frame = EgressFrame::from_ethernet(wrap_skb(raw));
    let ctx = frame.context();
    let is_request = is_claimed(ctx, arp_ndp::read_target_of_request(ctx.view, 0));
    if is_request {
        ctx.add_tc_index_flag(TcIndexFlag::TurnedAround);
    }
    if is_for_own_mac(ctx)
        && (is_request
            || is_claimed(ctx, simple::read_destination(ctx.view))
            || is_claimed(ctx, read_sender(ctx)))
    {
        // SAFETY: the helper takes only integers.
        return unsafe { bpf_redirect(ctx.ifindex, BPF_F_INGRESS.into()) } as i32;
    }
    if is_request {
        // SAFETY: the helper gets this program's context. If it fails, the stack asks again.
        unsafe { bpf_clone_redirect(raw, ctx.ifindex, BPF_F_INGRESS.into()) };
        ctx.clear_tc_index_flag(TcIndexFlag::TurnedAround);
    }
    EgressFrame::PASS
}

/// Returns whether the host sends a segment of an open TCP connection to itself, because it has resolved `dst`,
/// its own VIP. A new connection must not find a way to the VIP that its client otherwise lacks. A backend's reply
/// does not count, which goes to the VIP if that is the SNAT address of its flow.
#[inline(always)]
pub fn is_segment_for_own_vip(ctx: Context<'_>, dst: Addr) -> bool {
    is_for_own_mac(ctx)
        && read_tcp_flags(ctx).is_some_and(|flags| flags & tcp_flag::SYN == 0)
        && is_claimed(ctx, Some(dst))
        && !is_for_snat_port(ctx, dst)
}

/// Returns whether a segment goes to a SNAT port of the VIP `dst`. A missing flow entry says nothing about such a
/// segment: the previous owner may not have replicated the flow yet.
#[inline(always)]
fn is_for_snat_port(ctx: Context<'_>, dst: Addr) -> bool {
    // SAFETY: the value is one word, so it cannot be torn.
    let roles = unsafe { ADDRESSES.get(&dst) };
    roles.is_some_and(|roles| roles.contains(AddressRoles::VIP_SNAT_REPLIES))
        && simple::parse_ip_header(ctx)
            .and_then(|network| simple::parse_l4_header(ctx.view, &network))
            .is_some_and(|packet| packet.tuple.dst_port.get() >= SnatSource::FIRST_VIP_PORT)
}

/// Returns the flags of a TCP segment without IP options or extension headers.
#[inline(always)]
fn read_tcp_flags(ctx: Context<'_>) -> Option<u8> {
    const TCP: u8 = Protocol::Tcp as u8;
    const FLAGS_OFFSET: usize = 13;
    let read_byte = |offset: usize| ctx.view.load::<u8>(ETH_HEADER_LEN + offset);
    match read_byte(0)? {
        0x45 if read_byte(9)? == TCP => read_byte(IPV4_HEADER_LEN + FLAGS_OFFSET),
        0x60..=0x6f if read_byte(6)? == TCP => read_byte(IPV6_HEADER_LEN + FLAGS_OFFSET),
        _ => None,
    }
}

#[inline(always)]
fn is_for_own_mac(ctx: Context<'_>) -> bool {
    let macs = ctx.view.load::<[u16; 6]>(0);
    macs.is_some_and(|[a, b, c, d, e, f]| (a ^ d) | (b ^ e) | (c ^ f) == 0)
}

#[inline(always)]
fn read_sender(ctx: Context<'_>) -> Option<Addr> {
    match ctx.view.load::<u16>(12)? {
        ETHERTYPE_ARP => ctx.view.load(ARP_SENDER_IP_OFFSET).map(Addr::from_v4_word),
        _ => simple::read_source(ctx.view),
    }
}

#[inline(always)]
fn is_claimed(ctx: Context<'_>, addr: Option<Addr>) -> bool {
    let ifindex = ctx.ifindex;
    addr.is_some_and(|addr| {
        CLAIMS
            .get_ptr(ArpNdpResponderKey { addr, ifindex })
            .is_some()
    })
}
