//! The [host bypass](crate::forward::offload) between two pods of the node, for TCP connections to a service.
//!
//! A path holds only for the veth on which the stack has received the packet, and only for the tuple that the stack
//! has delivered. So a packet that netfilter translates, or that crosses a further device, keeps taking the stack.

use lb_common::{
    Hook, Protocol, Verdict, flow::tcp_flag, offload::generation_for_packets_from_veth,
};

use crate::{
    forward::{next_hop_cache::next_hop_cache_generation, offload},
    maps::POD_VETHS,
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::Headers,
        simple::{parse_ip_header, parse_l4_header},
        tc::TcFrame,
    },
    permit::WritePermit,
    support::{scratch::Scratch, workspace::Workspace},
};

/// Returns whether a packet between two pods is of a kind that can bypass the stack.
#[inline(always)]
pub fn is_eligible(protocol: u8, tcp_flags: u8) -> bool {
    protocol == Protocol::Tcp as u8
        && !tcp_flag::changes_tcp_state(tcp_flags)
        && offload::is_host_stack_bypass_enabled()
}

/// Stores in `scratch` the path by which the stack would deliver a pod's packet to another pod. The fast path has parsed
/// the packet into `headers`, and its present tuple is in [`Scratch::translated`]. If the path is not known, returns `None`, and marks the packet for
/// [`learn_path`] unless its connection is young.
#[inline(always)]
pub fn find_path(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Option<()> {
    if !is_eligible(headers.tuple.protocol, headers.tcp_flags) || headers.ttl <= 1 {
        return None;
    }
    let (key, entry) = offload::locate_bypass_cache_entry(&scratch.translated)?;
    // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
    let cached = unsafe { entry.read_volatile() };
    if let Some(counted) = cached.count_packet_if_flow_is_young(key) {
        // SAFETY: the pointer is to a map value, and readers detect a half-written entry.
        unsafe { permit.unlock(entry).write_volatile(counted) };
        return None;
    }
    let generation = generation_for_packets_from_veth(next_hop_cache_generation(), ctx.ifindex);
    let Some(path) = cached.egress_path_if_valid(key, generation, ctx.wire_ip_len(headers)) else {
        ctx.add_tc_index_flag(TcIndexFlag::BetweenPods);
        return None;
    };
    scratch.fib.ifindex = path.ifindex;
    scratch.set_macs(path.dst_mac, path.src_mac);
    Some(())
}

/// Changes the frame as the stack would on the path of [`find_path`], and returns the action that delivers it.
#[inline(always)]
pub fn redirect_to_pod(frame: &mut TcFrame<false>, scratch: &Scratch) -> Result<i32, Verdict> {
    let ctx = frame.context();
    let src_mac: [u8; 6] = ctx.view.load(6).ok_or(Verdict::EmitFailed)?;
    let network = parse_ip_header(ctx).ok_or(Verdict::EmitFailed)?;
    // A bridge keeps the source MAC address and the TTL, and a router changes both.
    if src_mac != scratch.dst_and_src_macs[1] {
        let packet = parse_l4_header(ctx.view, &network).ok_or(Verdict::EmitFailed)?;
        frame.decrement_ttl(packet.tuple.family(), packet.ttl)?;
    }
    frame.write_bytes_at(0, scratch.dst_and_src_macs)?;
    // The pod's stack would ignore a frame that has arrived here as one for another host.
    frame.mark_as_addressed_to_host();
    Ok(offload::redirect_to_veth_peer(scratch.fib.ifindex))
}

/// Caches the path of a packet that [`find_path`] has marked, and that the stack now delivers to a pod.
#[inline(always)]
pub fn learn_path(permit: WritePermit, ctx: Context<'_>) -> Option<()> {
    let packet = parse_l4_header(ctx.view, &parse_ip_header(ctx)?)
        .filter(|packet| is_eligible(packet.tuple.protocol, packet.tcp_flags))?;
    let source = ctx.ingress_ifindex();
    // SAFETY: only one word is read.
    let may_source_bypass = unsafe { POD_VETHS.get(source) }?.may_bypass_stack != 0;
    if !may_source_bypass || !offload::may_pod_bypass_stack(ctx) {
        return None;
    }
    let headers = &mut Workspace::for_hook(permit, Hook::TcEgress).ok()?.headers;
    packet.copy_to_headers(headers);
    let generation = generation_for_packets_from_veth(next_hop_cache_generation(), source);
    offload::learn_path(permit, ctx, headers, true, generation)
}
