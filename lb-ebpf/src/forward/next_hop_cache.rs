//! The next-hop cache, which lets packets at XDP reuse the results of recent FIB lookups.

use aya_ebpf::helpers::generated::bpf_jiffies64;
use lb_common::{
    BackendId, CachedNextHop, ClientNextHop, ForwardingMode, Hook, Verdict, device::pack_mac, hash,
    next_hop, tunnel::encap_overhead,
};

use crate::{
    forward::fib::{self, FibResult},
    maps::{BACKEND_NEXT_HOPS, BACKENDS, CLIENT_NEXT_HOPS, FAST, HASH_SECRET, NEXT_HOP_EPOCH},
    packet::{frame::Context, headers::Headers, protocol::ETH_HEADER_LEN, simple::FastPathPacket},
    support::{
        block,
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
    },
};

/// Returns the current cache generation. A cached next hop is valid only if it was stored in this
/// generation.
///
/// The generation changes when the agent reports a network change, and every 256 jiffies (0.26 to
/// 2.6 s, depending on `HZ`). Jiffies are used because reading them needs no helper call.
#[inline(always)]
pub fn next_hop_cache_generation() -> u32 {
    // SAFETY: the helper takes no arguments.
    let jiffies = unsafe { bpf_jiffies64() };
    let epoch = NEXT_HOP_EPOCH.get(0).copied().unwrap_or_default();
    next_hop::next_hop_cache_generation((jiffies >> 8) as u32, epoch)
}

/// Resolves the next hop of a slow path packet as [`fib::resolve_next_hop`] does. At XDP, the next
/// hop of a `nat` backend comes from the cache if possible, and that of any backend is cached.
#[inline(always)]
pub fn resolve_next_hop(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
    plan: PacketPlan,
) -> Result<PacketPlan, Verdict> {
    if plan.verdict == Verdict::ForwardNat
        && let Some(mac) = nat_backend_next_hop_mac(ctx, headers, scratch.pending_stats.backend)
        && let Some(own_mac) = ctx.view.load(0)
    {
        let [a, b, c, d, e, f, ..] = mac.to_le_bytes();
        let fib = &mut scratch.fib;
        (fib.ifindex, fib.dmac, fib.smac) = (ctx.ifindex, [a, b, c, d, e, f], own_mac);
        return Ok(plan);
    }
    let plan = fib::resolve_next_hop(ctx, headers, scratch, plan)?;
    let mode = match plan.verdict {
        Verdict::ForwardNat if ctx.hook == Hook::Xdp => ForwardingMode::Nat,
        Verdict::ForwardDsr if ctx.hook == Hook::Xdp => ForwardingMode::Dsr,
        _ => return Ok(plan),
    };
    let tunnel_flag = match plan.next_step {
        SlowPathStep::Encapsulate => next_hop::NEEDS_ENCAP,
        _ => 0,
    };
    cache_next_hop(ctx.ifindex, mode, scratch, tunnel_flag);
    Ok(plan)
}

/// Caches the result of the last FIB lookup as the next hop of the current packet's backend. Does
/// nothing unless the packet's forwarding `mode` is also the backend's configured mode, because NAT
/// and DSR may use different next hops.
#[inline(always)]
fn cache_next_hop(ifindex: u32, mode: ForwardingMode, scratch: &Scratch, tunnel_flag: u64) {
    let backend_index = scratch.pending_stats.backend.index();
    let backend_mode = BACKENDS.get(backend_index).map(|backend| backend.mode());
    if FAST.load() == 0 || scratch.fib.ifindex != ifindex || backend_mode != Some(mode) {
        return;
    }
    // SAFETY: any bit pattern is valid for this union field.
    let mtu = u32::from(unsafe { scratch.fib.__bindgen_anon_1.mtu_result });
    let inner_mtu = match tunnel_flag {
        0 => mtu,
        _ => mtu.saturating_sub(encap_overhead(scratch.route_dst.family()) as u32),
    };
    let (Some(next_hop), Some(entry)) = (
        CachedNextHop::new(
            pack_mac(scratch.fib.dmac) | tunnel_flag,
            ifindex,
            inner_mtu,
            scratch.classification.next_hop_cache_generation,
        ),
        block::element_ptr(&BACKEND_NEXT_HOPS, backend_index),
    ) else {
        return;
    };
    // SAFETY: the entry is two aligned words, each stored atomically. Readers detect a half-written
    // entry and ignore it.
    unsafe { entry.write_volatile(next_hop) };
}

/// Returns the cached next-hop MAC address of a backend, if the entry is current, is for this
/// interface, and the packet fits its MTU.
#[inline(always)]
pub fn backend_next_hop_mac(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    backend_id: BackendId,
) -> Option<u64> {
    let len = (packet.ip_packet_end_offset - ETH_HEADER_LEN) as u32;
    block::read_element(&BACKEND_NEXT_HOPS, backend_id.index())?.mac_if_valid(
        next_hop_cache_generation(),
        ctx.ifindex,
        len,
    )
}

/// Returns the cached next-hop MAC address for a slow path packet to a backend in mode `nat`, if XDP
/// can send the packet there through its ingress interface.
#[inline(always)]
pub fn nat_backend_next_hop_mac(
    ctx: Context<'_>,
    headers: &Headers,
    backend_id: BackendId,
) -> Option<u64> {
    if ctx.hook != Hook::Xdp
        || FAST.load() == 0
        || headers.has_vlan_tag()
        || BACKENDS.get(backend_id.index())?.mode() != ForwardingMode::Nat
    {
        return None;
    }
    block::read_element(&BACKEND_NEXT_HOPS, backend_id.index())?.mac_if_valid(
        next_hop_cache_generation(),
        ctx.ifindex,
        headers.ip_len,
    )
}

/// Returns the next-hop MAC address for the reply in [`Scratch::translated`], from the cache or
/// else from a FIB lookup. Returns `None` unless the reply leaves through its ingress interface.
#[inline(always)]
pub fn client_next_hop_mac(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    scratch: &mut Scratch,
) -> Option<u64> {
    let key = next_hop::client_next_hop_cache_key(
        &scratch.translated,
        packet.tos,
        HASH_SECRET.get(0).copied()?,
    );
    let entry = block::element_ptr(
        &CLIENT_NEXT_HOPS,
        hash::reduce_to_range(key, next_hop::CLIENT_CACHE_LEN as u32),
    )?;
    let (generation, len) = (
        next_hop_cache_generation(),
        packet.ip_packet_end_offset - ETH_HEADER_LEN,
    );
    // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
    let cached_mac =
        unsafe { entry.read_volatile() }.mac_if_valid(key, generation, ctx.ifindex, len as u32);
    if cached_mac.is_some() {
        return cached_mac;
    }
    let headers = Headers::for_hook(Hook::Xdp).ok()?;
    headers.tos = packet.tos;
    let fib_result = fib::lookup_route(ctx, headers, scratch, len as u16).ok()?;
    if fib_result != FibResult::Resolved || scratch.fib.ifindex != ctx.ifindex {
        return None;
    }
    // SAFETY: any bit pattern is valid for this union field.
    let mtu = u32::from(unsafe { scratch.fib.__bindgen_anon_1.mtu_result });
    let mac = pack_mac(scratch.fib.dmac);
    let next_hop = CachedNextHop::new(mac, ctx.ifindex, mtu, generation)?;
    // SAFETY: the pointer is to a map value, and readers detect a half-written entry.
    unsafe { entry.write_volatile(ClientNextHop::new(key, next_hop)) };
    Some(mac)
}
