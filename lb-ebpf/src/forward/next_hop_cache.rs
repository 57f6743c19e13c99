//! The next-hop cache, which lets packets reuse the results of recent FIB lookups.
//!
//! Two FIB lookups would be most of the cost of a packet in mode `dsr`.

use lb_common::{
    BackendId, CachedNextHop, ClientNextHop, ForwardingMode, Hook, Setting, Verdict,
    device::{pack_mac, unpack_mac},
    hash,
    next_hop::{self, NextHop},
    tunnel::encap_overhead,
};

use crate::{
    forward::fib::{self, FibMacs, FibResult},
    maps::{BACKENDS, FAST, HASH_SECRET, agent_block_field, read_setting},
    packet::{frame::Context, headers::Headers, simple::FastPathPacket},
    permit::WritePermit,
    support::{
        addresses::is_translated_for_loopback_backend,
        block, clock,
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
        trace,
        workspace::Workspace,
    },
};

/// Returns the current cache generation. A cached next hop is valid only if it was stored in this
/// generation.
///
/// The generation changes when the agent reports a network change, and every 256 jiffies (0.26 to
/// 2.6 s, depending on `HZ`). Jiffies are used because reading them needs no helper call.
#[inline(always)]
pub fn next_hop_cache_generation() -> u32 {
    let jiffies = clock::read_jiffies();
    let epoch = read_setting(Setting::NextHopEpoch);
    next_hop::next_hop_cache_generation((jiffies >> 8) as u32, epoch)
}

/// Resolves the next hop of a slow path packet by [`fib::resolve_next_hop`], and caches the result for
/// its backend. For a backend in mode `nat`, a cached next hop saves the FIB lookup.
#[inline(always)]
pub fn resolve_next_hop(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
    plan: PacketPlan,
) -> Result<PacketPlan, Verdict> {
    if plan.verdict == Verdict::ForwardNat
        && let Some(hop) = lookup_nat_backend_next_hop(ctx, headers, scratch.pending_stats.backend)
        && let Some(own_mac) = fib::read_interface_mac(hop.egress_ifindex)
    {
        scratch.fragment_mtu = 0;
        let fib = &mut scratch.fib;
        fib.ifindex = hop.egress_ifindex;
        fib.macs_mut().dmac = unpack_mac(hop.mac);
        fib.macs_mut().smac = unpack_mac(own_mac);
        return Ok(plan);
    }
    if plan.next_step == SlowPathStep::RewriteAndForward
        && is_translated_for_loopback_backend(&scratch.translated.src, &scratch.translated.dst)
    {
        trace::trace_tuple_after_nat(headers, &scratch.translated);
        return match ctx.hook {
            Hook::Xdp => Err(Verdict::LeftToTc),
            _ => Ok(SlowPathStep::RewriteAndDeliverToNode.into_plan_with_verdict(plan.verdict)),
        };
    }
    let plan = fib::resolve_next_hop(ctx, headers, scratch, plan)?;
    let Some(permit) = headers.write_permit() else {
        return Ok(plan);
    };
    let mode = match plan.verdict {
        Verdict::ForwardNat => ForwardingMode::Nat,
        Verdict::ForwardDsr => ForwardingMode::Dsr,
        _ => return Ok(plan),
    };
    match plan.next_step {
        // This step has a resolved neighbour, and has replaced the source MAC address.
        SlowPathStep::ForwardDsr => cache_next_hop(permit, ctx, mode, scratch, 0),
        _ if !fib::is_ethernet_header_resolved(scratch) => {}
        SlowPathStep::RewriteAndForward => cache_next_hop(permit, ctx, mode, scratch, 0),
        // The fast path takes the next hop of an encapsulated packet for a router.
        _ if !fib::is_via_gateway(scratch) => {}
        _ => cache_next_hop(permit, ctx, mode, scratch, next_hop::NEEDS_ENCAP),
    }
    Ok(plan)
}

/// Returns whether the fast path at this hook can send a packet out of interface `egress`. At TC it can
/// use any interface, and at XDP only the one on which the packet arrived.
#[inline(always)]
fn can_fast_path_send_via_interface(ctx: Context<'_>, egress: u32) -> bool {
    ctx.hook != Hook::Xdp || egress == ctx.ifindex
}

/// Caches the result of the last FIB lookup as the next hop of the current packet's backend. Does
/// nothing unless the packet's forwarding `mode` is also the backend's configured mode, because NAT
/// and DSR may use different next hops.
#[inline(always)]
fn cache_next_hop(
    permit: WritePermit,
    ctx: Context<'_>,
    mode: ForwardingMode,
    scratch: &Scratch,
    tunnel_flag: u64,
) {
    let backend_index = scratch.pending_stats.backend.index();
    let backend_mode = BACKENDS.get(backend_index).map(|backend| backend.mode());
    // A backend has one entry, which packets from an interface without a fast path must not take.
    if FAST.load() == 0
        || backend_mode != Some(mode)
        || !can_fast_path_send_via_interface(ctx, scratch.fib.ifindex)
        || fib::read_interface_mac(ctx.ifindex).is_none()
    {
        return;
    }
    // SAFETY: any bit pattern is valid for this union field.
    let mtu = u32::from(unsafe { scratch.fib.__bindgen_anon_1.mtu_result });
    let inner_mtu = match tunnel_flag {
        0 => mtu,
        _ => mtu.saturating_sub(encap_overhead(scratch.route_dst.family()) as u32),
    };
    let hop = NextHop {
        mac: pack_mac(scratch.fib.macs().dmac) | tunnel_flag,
        egress_ifindex: scratch.fib.ifindex,
    };
    let generation = scratch.classification.next_hop_cache_generation;
    let (Some(cached), Some(entry)) = (
        CachedNextHop::new(hop, ctx.ifindex, inner_mtu, generation),
        block::backend_next_hop_ptr(backend_index),
    ) else {
        return;
    };
    // SAFETY: the entry is two aligned words, each stored atomically. Readers detect a half-written
    // entry and ignore it.
    unsafe { permit.unlock(entry).write_volatile(cached) };
}

/// Returns the cached next hop of a backend, if the entry is current, is for this ingress interface,
/// and an IP packet of `len` bytes fits its MTU.
#[inline(always)]
pub fn lookup_backend_next_hop(
    ctx: Context<'_>,
    len: u32,
    backend_id: BackendId,
) -> Option<NextHop> {
    // SAFETY: any bit pattern is a valid entry, and a torn one is detected.
    unsafe { *block::backend_next_hop_ptr(backend_id.index())? }
        .get_if_valid(next_hop_cache_generation(), ctx.ifindex, len)
        .filter(|hop| can_fast_path_send_via_interface(ctx, hop.egress_ifindex))
}

/// Returns the cached next hop for a slow path packet to a backend in mode `nat`. A dry run gets none, because
/// it is to test the route.
#[inline(always)]
pub fn lookup_nat_backend_next_hop(
    ctx: Context<'_>,
    headers: &Headers,
    backend_id: BackendId,
) -> Option<NextHop> {
    if FAST.load() == 0
        || headers.has_vlan_tag() | headers.is_dry_run()
        || BACKENDS.get(backend_id.index())?.mode() != ForwardingMode::Nat
    {
        return None;
    }
    lookup_backend_next_hop(ctx, ctx.wire_ip_len(headers), backend_id)
}

/// Returns the next hop for the reply in [`Scratch::translated`], from the cache or else from a FIB
/// lookup. Returns `None` if the fast path cannot send the reply.
#[inline(always)]
pub fn resolve_client_next_hop(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    scratch: &mut Scratch,
) -> Option<NextHop> {
    let key = next_hop::client_next_hop_cache_key(
        &scratch.translated,
        packet.tos,
        HASH_SECRET.get(0).copied()?,
    );
    let entry = block::element_ptr(
        agent_block_field!(client_next_hops),
        hash::reduce_to_range(key, next_hop::CLIENT_CACHE_LEN as u32),
    )?;
    let (generation, len) = (next_hop_cache_generation(), packet.wire_ip_len(ctx));
    // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
    let cached = unsafe { entry.read_volatile() };
    if let Some(hop) = cached.get_if_valid(key, generation, ctx.ifindex, len) {
        return can_fast_path_send_via_interface(ctx, hop.egress_ifindex).then_some(hop);
    }
    let headers = &mut Workspace::for_hook(permit, ctx.hook).ok()?.headers;
    headers.tos = packet.tos;
    let fib_result = fib::lookup_route(ctx, headers, scratch, len as u16).ok()?;
    if fib_result != FibResult::Resolved
        || !can_fast_path_send_via_interface(ctx, scratch.fib.ifindex)
    {
        return None;
    }
    // SAFETY: any bit pattern is valid for this union field.
    let mtu = u32::from(unsafe { scratch.fib.__bindgen_anon_1.mtu_result });
    let hop = NextHop {
        mac: pack_mac(scratch.fib.macs().dmac),
        egress_ifindex: scratch.fib.ifindex,
    };
    let cached = CachedNextHop::new(hop, ctx.ifindex, mtu, generation)?;
    // SAFETY: the pointer is to a map value, and readers detect a half-written entry.
    unsafe {
        permit
            .unlock(entry)
            .write_volatile(ClientNextHop::new(key, cached));
    };
    Some(hop)
}

/// Returns the new destination MAC address, packed into a word, for a pod's packet to
/// [`Scratch::route_dst`]. Returns `None` if the frame's address must stay unchanged. On a cache miss,
/// `resolve` computes the answer: the address, 0 for "unchanged", or `None` for a failure, which is not
/// cached.
#[inline(always)]
pub fn resolve_dst_mac_for_packet_from_pod<'a>(
    permit: WritePermit,
    ctx: Context<'a>,
    scratch: &mut Scratch,
    resolve: impl FnOnce(Context<'a>, &mut Scratch) -> Option<u64>,
) -> Option<u64> {
    let key = hash::addr_and_number_hash(&scratch.route_dst, ctx.ifindex.into());
    let index = hash::reduce_to_range(key, next_hop::CLIENT_CACHE_LEN as u32);
    let entry = block::element_ptr(agent_block_field!(client_next_hops), index)?;
    // The key tells the veths apart, whose indices may not fit into an entry.
    let (generation, ingress) = (next_hop_cache_generation(), 1);
    // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
    let mac = match unsafe { entry.read_volatile() }.get_if_valid(key, generation, ingress, 0) {
        Some(hop) if FAST.load() != 0 => hop.mac,
        _ => {
            let mac = resolve(ctx, scratch)?;
            let cached = CachedNextHop::new(
                NextHop {
                    mac,
                    egress_ifindex: 0,
                },
                ingress,
                0,
                generation,
            )?;
            // SAFETY: the pointer is to a map value, and readers detect a half-written entry.
            unsafe {
                permit
                    .unlock(entry)
                    .write_volatile(ClientNextHop::new(key, cached));
            };
            mac
        }
    };
    (mac != 0).then_some(mac)
}
