//! Decides how a packet of a connection from a pod or the node is delivered after NAT: through the host
//! stack, back into the same pod, to the node's own sockets, or by forwarding.

use aya_ebpf::helpers::generated::bpf_skb_change_type;
use lb_common::{
    FlowOrigin, Tuple, Verdict,
    device::{pack_mac, unpack_mac},
    internal,
};

use crate::{
    forward::{
        fib::{self, FibMacs, FibResult},
        next_hop_cache,
    },
    maps::POD_VETHS,
    packet::{
        frame::{Context, Frame},
        headers::Headers,
    },
    permit::WritePermit,
    support::{
        addresses::{is_loopback, is_translated_for_loopback_backend},
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
    },
};

/// `PACKET_OTHERHOST`: the frame is addressed to another machine.
const PACKET_OTHERHOST: u32 = 3;

/// Decides how a packet from a pod or the node reaches its backend: through the host stack, back into
/// the same pod, through the node veth, or by forwarding. `original` is the flow's tuple before NAT.
/// The translated addresses must be in [`Scratch::translated`].
#[inline(always)]
pub fn plan_delivery_to_backend(original: &Tuple, scratch: &mut Scratch) -> PacketPlan {
    let step =
        if is_translated_for_loopback_backend(&scratch.translated.src, &scratch.translated.dst) {
            SlowPathStep::RewriteAndDeliverToNode
        } else if scratch.internal_client.origin == FlowOrigin::Pod as u32 {
            match scratch.translated.dst.nonzero_if_different(&original.src) {
                0 => SlowPathStep::RewriteAndReflect,
                _ => SlowPathStep::RewriteAndPass,
            }
        } else if internal::is_frontend_alias_addr(&scratch.translated.src)
            || scratch
                .translated
                .src
                .nonzero_if_different(&scratch.translated.dst)
                == 0
        {
            SlowPathStep::RewriteAndDeliverToNode
        } else {
            SlowPathStep::RewriteAndForward
        };
    scratch.route_dst = scratch.translated.dst.copy_by_words();
    step.into_intermediate_plan()
}

/// Decides how a reply that a backend pod sends through its veth reaches the client. The reply gets
/// reverse NAT on this veth only if the client is a process of the node, or the backend pod itself,
/// or if the backend is on a loopback address.
/// Otherwise returns `Err`, and the reply gets reverse NAT on the interface through which it leaves.
#[inline(always)]
pub fn plan_delivery_to_client(
    origin: FlowOrigin,
    original: &Tuple,
    reply: &Tuple,
    is_on_node_veth: bool,
) -> Result<PacketPlan, Verdict> {
    let step = match origin {
        FlowOrigin::Node => SlowPathStep::RewriteAndDeliverToNode,
        _ if is_on_node_veth && is_loopback(&reply.src) => SlowPathStep::RewriteAndForward,
        FlowOrigin::Pod if reply.src.nonzero_if_different(&original.src) == 0 => {
            SlowPathStep::RewriteAndReflect
        }
        FlowOrigin::Pod | FlowOrigin::External => return Err(Verdict::NotOurs),
    };
    Ok(step.into_intermediate_plan())
}

/// Addresses the frame to a local backend if that is on the same bridge as the client. The node would
/// otherwise route the packet back into the bridge and send ICMP redirects, and conntrack would miss
/// the replies, which are bridged.
#[inline(always)]
pub fn set_dst_mac_if_backend_on_same_bridge<F: Frame>(
    permit: WritePermit,
    frame: &mut F,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<(), Verdict> {
    let Some(mac) = next_hop_cache::resolve_dst_mac_for_packet_from_pod(
        permit,
        frame.context(),
        scratch,
        |ctx, scratch| find_mac_of_bridged_backend(ctx, headers, scratch),
    ) else {
        return Ok(());
    };
    // SAFETY: the helper gets this program's context. It fails only for another packet type.
    unsafe { bpf_skb_change_type(frame.context().raw.cast(), PACKET_OTHERHOST) };
    frame.write_bytes_at(0, unpack_mac(mac))
}

/// Returns the backend's MAC address, packed into a word, if the backend is on the same bridge as the
/// client pod's veth, and otherwise 0. Returns `None` if the route or the neighbour is not resolved
/// yet.
#[inline(always)]
fn find_mac_of_bridged_backend(
    mut ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Option<u64> {
    if !try_use_bridge_as_ingress_interface(&mut ctx) {
        return Some(0);
    }
    let is_resolved = fib::lookup_route(ctx, headers, scratch, 0) == Ok(FibResult::Resolved);
    is_resolved.then(|| match scratch.fib.ifindex == ctx.ifindex {
        true => pack_mac(scratch.fib.macs().dmac),
        false => 0,
    })
}

/// Replaces the pod's veth in `ctx.ifindex` with the bridge that it is a port of, so that FIB lookups
/// use the bridge as the ingress interface. Returns false if the veth is on no bridge.
#[inline(always)]
pub fn try_use_bridge_as_ingress_interface(ctx: &mut Context<'_>) -> bool {
    // SAFETY: only one word is read.
    let bridge = unsafe { POD_VETHS.get(ctx.ifindex) }.map_or(0, |veth| veth.bridge_ifindex);
    if bridge != 0 {
        ctx.ifindex = bridge;
    }
    bridge != 0
}
