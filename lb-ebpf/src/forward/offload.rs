//! Host bypass: packets to and from local pods skip the host stack if the stack has recently
//! forwarded a packet of the same flow. Packets with SYN, FIN or RST always go through the stack.
//!
//! About once a second, one packet in each direction goes through the stack. A changed rule, route
//! or pod thus takes effect without the agent's help. Those packets are outside conntrack's window,
//! so the agent sets `IP_CT_TCP_FLAG_BE_LIBERAL` before the first packet bypasses the stack.

use aya_ebpf::helpers::generated::bpf_redirect_peer;
use lb_common::{
    Setting, StackBypassEntry, Tuple,
    flow::tcp_flag,
    hash,
    offload::{self, EgressPath},
};

use crate::{
    forward::next_hop_cache,
    maps::{
        BYPASS_REQUESTS, DEVICES, HASH_SECRET, OFFLOAD, POD_VETHS, agent_block_field, read_setting,
    },
    packet::{frame::Context, headers::Headers, simple::FastPathPacket},
    permit::WritePermit,
    support::block,
};

/// Returns whether pod traffic may skip the host's network stack: the feature is enabled, and at
/// least one pod's veth allows it.
#[inline(always)]
pub fn is_host_stack_bypass_enabled() -> bool {
    OFFLOAD.load() != 0 && read_setting(Setting::BypassingVeths) != 0
}

/// Returns whether the pod veth on which the program runs allows its packets to skip the stack.
#[inline(always)]
pub fn may_pod_bypass_stack(ctx: Context<'_>) -> bool {
    // SAFETY: only one word is read.
    unsafe { POD_VETHS.get(ctx.ifindex) }.is_some_and(|veth| veth.may_bypass_stack != 0)
}

/// Returns the hash of a tuple and a pointer to its bypass entry. Each direction of a flow
/// has its own entry.
#[inline(always)]
pub fn locate_bypass_cache_entry(tuple: &Tuple) -> Option<(u64, *const StackBypassEntry)> {
    let key = hash::tuple_hash(tuple, HASH_SECRET.get(0).copied()?);
    let index = hash::reduce_to_range(key, offload::LEN as u32);
    Some((
        key,
        block::element_ptr(agent_block_field!(bypass_entries), index)?,
    ))
}

#[inline(always)]
fn has_bypass_entry(tuple: &Tuple) -> bool {
    locate_bypass_cache_entry(tuple).is_some_and(|(key, entry_ptr)| {
        // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
        unsafe { entry_ptr.read_volatile() }.belongs_to_flow(key)
    })
}

/// Returns the cached interface and MAC addresses for a packet that may bypass the host stack.
#[inline(always)]
pub fn lookup_next_hop_for_stack_bypass(
    ctx: Context<'_>,
    packet: &FastPathPacket,
) -> Option<EgressPath> {
    if !is_host_stack_bypass_enabled() || packet.changes_tcp_state() {
        return None;
    }
    let generation = next_hop_cache::next_hop_cache_generation();
    let (key, entry_ptr) = locate_bypass_cache_entry(&packet.tuple)?;
    // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
    let cached = unsafe { entry_ptr.read_volatile() };
    cached.egress_path_if_valid(key, generation, packet.wire_ip_len(ctx))
}

/// Caches the interface and MAC addresses with which the host stack sent a packet, so that later
/// packets of the flow can skip the stack. Asks the agent to approve that if necessary. `to_pod` is
/// true for a client's packet and false for a reply.
#[inline(always)]
pub fn learn_next_hop_for_stack_bypass(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    to_pod: bool,
) -> Option<()> {
    if !is_host_stack_bypass_enabled() || tcp_flag::changes_tcp_state(headers.tcp_flags) {
        return None;
    }
    learn_path(
        permit,
        ctx,
        headers,
        to_pod,
        next_hop_cache::next_hop_cache_generation(),
    )
}

/// Does the work of [`learn_next_hop_for_stack_bypass`] for a packet that qualifies. The path holds for `generation`.
#[inline(always)]
pub fn learn_path(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    to_pod: bool,
    generation: u32,
) -> Option<()> {
    let (key, entry_ptr) = locate_bypass_cache_entry(&headers.tuple)?;
    let [dst_mac, src_mac] = [0, 6].map(|offset| {
        let [a, b, c] = ctx.view.load::<[u16; 3]>(offset)?.map(u16::from_le);
        Some(u64::from(a) | u64::from(b) << 16 | u64::from(c) << 32)
    });
    let observed = EgressPath {
        ifindex: ctx.ifindex,
        dst_mac: dst_mac?,
        src_mac: src_mac?,
        len: ctx.wire_ip_len(headers),
    };
    // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
    let cached = unsafe { entry_ptr.read_volatile() };
    let learned = cached.update_for_observed_egress_path(
        key,
        generation,
        &observed,
        // Only a request shows that the pod sees the same tuple as the uplink.
        !headers.is_tcp() && (to_pod || has_bypass_entry(&headers.tuple.reversed())),
    );
    if let Some(entry) = learned.new_entry {
        // SAFETY: the pointer is to a map value, and readers detect a half-written entry.
        unsafe { permit.unlock(entry_ptr).write_volatile(entry) };
    }
    if learned.ask_agent_to_allow_bypass && headers.is_tcp() {
        let client = match to_pod {
            true => headers.tuple,
            false => headers.tuple.reversed(),
        };
        // If the ring buffer is full, the request is repeated in the next tick.
        let _ = BYPASS_REQUESTS.output(permit, client, 0);
    }
    Some(())
}

/// Removes the tuple's cached permission to bypass the host stack if the packet is a SYN. The
/// permission belongs to an earlier connection with the same tuple, and the new one has not been given
/// it yet.
#[inline(always)]
pub fn clear_bypass_entry_on_syn(permit: WritePermit, packet: &FastPathPacket) {
    if packet.tcp_flags & tcp_flag::SYN != 0 {
        clear_bypass_entry(permit, &packet.tuple);
    }
}

/// Makes the packets with this tuple go through the host stack again.
#[inline(always)]
pub fn clear_bypass_entry(permit: WritePermit, tuple: &Tuple) {
    if !is_host_stack_bypass_enabled() {
        return;
    }
    if let Some((key, entry_ptr)) = locate_bypass_cache_entry(tuple) {
        // SAFETY: the pointer is to a map value, and the entry's check word detects a torn read.
        if unsafe { entry_ptr.read_volatile() }.belongs_to_flow(key) {
            // SAFETY: the pointer is to a map value, and readers detect a half-written entry.
            unsafe {
                permit
                    .unlock(entry_ptr)
                    .write_volatile(StackBypassEntry::default());
            };
        }
    }
}

/// Returns whether the packet entered the node through an interface that Naru is attached to.
#[inline(always)]
pub fn is_from_attached_interface(ctx: Context<'_>) -> bool {
    // SAFETY: the value is not read.
    unsafe { DEVICES.get(ctx.ingress_ifindex()) }.is_some()
}

/// Redirects the frame to the pod side of the veth pair `ifindex`, and returns the TC action.
#[inline(always)]
pub fn redirect_to_veth_peer(ifindex: u32) -> i32 {
    // SAFETY: the helper takes only integers.
    unsafe { bpf_redirect_peer(ifindex, 0) as i32 }
}
