//! The first stage on a pod's veth, and the only one for packets that need no translation.
//!
//! Between two packets, the kernel's network stack evicts the BPF maps from the CPU caches and the TLB,
//! so each flow table bucket that a program reads is expensive. To avoid that cost, the packets of a
//! busy connection that needs no NAT pass after reading a single word of [`host_cache`].

use aya_ebpf::bindings::__sk_buff;
use lb_common::{ForwardingMode, Hook};

use crate::{
    conntrack::{
        flow,
        host_cache::{self, PassThroughCacheSlot, PassThroughDirection},
    },
    forward::offload,
    internal::{
        bypass,
        lookup::{self, NatNeed},
    },
    maps::FAST,
    packet::{
        frame::{Context, Frame},
        headers::PayloadKind,
        simple::{self, FastPathPacket},
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::{stage::wrap_skb, stage_call::mark_as_used},
    support::{
        addresses::{is_absent_from_address_bloom_filter, is_virtual_ip},
        workspace::Workspace,
    },
};

/// The work that remains for a pod's packet after the fast path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PodFastPathOutcome {
    /// The packet passes unchanged, and needs no further work.
    Pass,
    /// The packet needs no translation, but its next hop may be cached so that later packets can bypass
    /// the host stack.
    Untranslated,
    /// The packet may need translation, so its flow must be looked up. Its headers are already parsed.
    Parsed,
    /// The packet must go through the slow path's parser before its flow is looked up.
    Unparsed,
    /// The packet is a reply to another pod, and may bypass the host stack. Its headers are already parsed.
    ReplyToPod,
    /// The packet is probably a client's, of a known flow. Its headers are already parsed.
    Request,
}

impl PodFastPathOutcome {
    #[inline(always)]
    const fn from_discriminant(number: u32) -> Self {
        match number {
            0 => Self::Pass,
            1 => Self::Untranslated,
            2 => Self::Parsed,
            4 => Self::ReplyToPod,
            5 => Self::Request,
            _ => Self::Unparsed,
        }
    }
}

/// Checks whether a packet that a pod has sent may need NAT, and parses its headers if so. Returns the
/// work that remains.
#[inline(always)]
pub fn classify_packet_from_pod(permit: WritePermit, ctx: Context<'_>) -> PodFastPathOutcome {
    PodFastPathOutcome::from_discriminant(naru_veth_classify_packet_from_pod(
        permit,
        ctx.raw.cast(),
    ))
}

global_function_with_permit!(
    fn naru_veth_classify_packet_from_pod(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(mark_as_used(raw)));
        // A connection to a virtual IP may turn out to be forgotten at any time.
        let may_change = |_, packet: &FastPathPacket| is_virtual_ip(&packet.tuple.dst);
        classify_pod_packet(
            permit,
            frame.context(),
            PassThroughDirection::FromPod,
            lookup::find_nat_need_of_packet_from_pod,
            may_change,
        ) as u32
    }
);

/// Checks whether a packet that is about to enter a pod may be a service's reply that needs reverse
/// NAT, and parses its headers if so. Returns the work that remains.
#[inline(always)]
pub fn classify_packet_to_pod(permit: WritePermit, ctx: Context<'_>) -> PodFastPathOutcome {
    PodFastPathOutcome::from_discriminant(naru_veth_classify_packet_to_pod(permit, ctx.raw.cast()))
}

global_function_with_permit!(
    fn naru_veth_classify_packet_to_pod(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(mark_as_used(raw)));
        let may_teach_bypass = |ctx, packet: &FastPathPacket| {
            !is_absent_from_address_bloom_filter(Hook::TcEgress, &packet.tuple.dst)
                && offload::is_from_attached_interface(ctx)
        };
        classify_pod_packet(
            permit,
            frame.context(),
            PassThroughDirection::ToPod,
            lookup::find_nat_need_of_packet_to_pod,
            may_teach_bypass,
        ) as u32
    }
);

/// Checks whether a packet on a pod's veth may need NAT, by the cache or else by `find_nat_need`. If it
/// may, stores its parsed headers for the later stages. If not, caches that result for the connection's
/// next packets, unless `must_not_cache` returns true. Leaves every packet to the slow path if the fast
/// path is off.
#[inline(always)]
fn classify_pod_packet<'a>(
    permit: WritePermit,
    ctx: Context<'a>,
    pass_kind: PassThroughDirection,
    find_nat_need: impl Fn(Context<'a>, &FastPathPacket) -> NatNeed,
    must_not_cache: impl Fn(Context<'a>, &FastPathPacket) -> bool,
) -> PodFastPathOutcome {
    if FAST.load() == 0 {
        return PodFastPathOutcome::Unparsed;
    }
    let network = simple::parse_ip_header(ctx);
    let Some(packet) = network.and_then(|network| simple::parse_l4_header(ctx.view, &network))
    else {
        return PodFastPathOutcome::Unparsed;
    };
    let slot = match host_cache::is_cacheable_packet(packet.tuple.protocol, packet.tcp_flags) {
        true => PassThroughCacheSlot::locate(&packet.tuple, flow::flow_clock_now()),
        false => None,
    };
    if slot
        .as_ref()
        .is_some_and(|slot| slot.is_pass_through_cached(pass_kind))
    {
        return PodFastPathOutcome::Pass;
    }
    let need = find_nat_need(ctx, &packet);
    let may_bypass =
        need == NatNeed::AtOtherPod && bypass::is_eligible(packet.tuple.protocol, packet.tcp_flags);
    if matches!(need, NatNeed::None | NatNeed::AtOtherPod) && !may_bypass {
        if let Some(slot) = slot.filter(|_| !must_not_cache(ctx, &packet)) {
            slot.cache_pass_through(permit, pass_kind);
        }
        return PodFastPathOutcome::Untranslated;
    }
    let Ok(Workspace { headers, .. }) = Workspace::for_hook(permit, Hook::TcIngress) else {
        return PodFastPathOutcome::Unparsed;
    };
    packet.copy_to_headers(headers);
    (headers.payload_kind, headers.tos) = (PayloadKind::Ports, packet.tos);
    match need {
        NatNeed::AtOtherPod => PodFastPathOutcome::ReplyToPod,
        NatNeed::AsRequest => PodFastPathOutcome::Request,
        NatNeed::None | NatNeed::Possible => PodFastPathOutcome::Parsed,
    }
}

/// Invalidates the cache entries that would let the packets of a newly inserted flow skip NAT. Removes
/// the flow's tuples from the host cache, and stops its replies from bypassing the host stack. This also
/// makes a direct connection to the backend be checked for NAT again, if its tuple equals the flow's
/// translated tuple.
#[inline(always)]
pub fn invalidate_caches_for_new_flow(permit: WritePermit) {
    naru_veth_invalidate_caches_for_new_flow(permit);
}

global_function_with_permit!(
    fn naru_veth_invalidate_caches_for_new_flow(permit: WritePermit) -> u32 {
        let hook = Hook::TcIngress;
        let Ok(Workspace { headers, scratch }) = Workspace::for_hook(permit, hook) else {
            return 0;
        };
        let now = flow::flow_clock_now();
        // A loop over the three tuples would make the verifier of recent kernels walk the whole program twice.
        host_cache::update_pass_through_cache(permit, &headers.tuple, now, None);
        host_cache::update_pass_through_cache(permit, &scratch.translated, now, None);
        host_cache::update_pass_through_cache(permit, &scratch.reply_tuple, now, None);
        // Replies that bypass the stack would miss their reverse NAT on the pod's veth.
        offload::clear_bypass_entry(permit, &scratch.reply_tuple);
        // The agent's approval was for an earlier connection's entry in conntrack.
        if scratch.forwarding_mode == ForwardingMode::Local as u32 {
            offload::clear_bypass_entry(permit, &scratch.translated);
        }
        core::hint::black_box(1)
    }
);
