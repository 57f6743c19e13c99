//! The first stage on a pod's veth, and the only one for packets that need no translation.
//!
//! The kernel's stack evicts the maps from the caches and the TLB between two packets, so each bucket
//! of the flow tables that a program reads is expensive. A busy connection that needs nothing
//! therefore passes by one word of [`host_cache`].

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use lb_common::{Hook, Tuple};

use crate::{
    conntrack::{
        flow,
        host_cache::{self, CacheSlot, Passage},
    },
    forward::offload,
    internal::lookup,
    packet::{
        frame::{Context, Frame},
        headers::{Headers, PayloadKind},
        simple::{self, FastPathPacket},
        tc::TcFrame,
    },
    pipeline::stage::mark_as_used,
    support::{
        addresses::{is_ruled_out_by_address_filter, is_virtual_ip},
        scratch::Scratch,
    },
};

/// The work that remains for a pod's packet after the fast path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Screening {
    /// No further work.
    Pass,
    /// No translation, but the host bypass may learn from it.
    Untranslated,
    /// The stages that look for its flow. Its headers are parsed.
    Parsed,
    /// The slow parser, and then the stages that look for its flow.
    Unparsed,
}

impl Screening {
    #[inline(always)]
    const fn from_number(number: u32) -> Self {
        match number {
            0 => Self::Pass,
            1 => Self::Untranslated,
            2 => Self::Parsed,
            _ => Self::Unparsed,
        }
    }
}

/// Screens a packet that a pod has sent.
#[inline(always)]
pub fn screen_sent_packet(ctx: Context<'_>) -> Screening {
    Screening::from_number(naru_veth_screen_sent_packet(ctx.raw.cast()))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_veth_screen_sent_packet(raw: *mut __sk_buff) -> u32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(mark_as_used(raw)));
    // A connection to a virtual IP may turn out to be forgotten at any time.
    let may_change = |_, packet: &FastPathPacket| is_virtual_ip(&packet.tuple.dst);
    screen_packet(
        frame.context(),
        Passage::FromPod,
        lookup::may_translate_sent,
        may_change,
    ) as u32
}

/// Screens a packet that is about to enter a pod.
#[inline(always)]
pub fn screen_packet_to_pod(ctx: Context<'_>) -> Screening {
    Screening::from_number(naru_veth_screen_packet_to_pod(ctx.raw.cast()))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_veth_screen_packet_to_pod(raw: *mut __sk_buff) -> u32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(mark_as_used(raw)));
    let may_teach_bypass = |ctx, packet: &FastPathPacket| {
        !is_ruled_out_by_address_filter(Hook::TcEgress, &packet.tuple.dst)
            && offload::is_from_attached_interface(ctx)
    };
    screen_packet(
        frame.context(),
        Passage::ToPod,
        lookup::may_be_reply,
        may_teach_bypass,
    ) as u32
}

/// Parses a simple packet into the headers of TC ingress if it `may_be_ours`. Otherwise lets the next
/// packets of its connection pass, unless they `need_screening`.
#[inline(always)]
fn screen_packet<'a>(
    ctx: Context<'a>,
    passage: Passage,
    may_be_ours: impl Fn(Context<'a>, &FastPathPacket) -> bool,
    need_screening: impl Fn(Context<'a>, &FastPathPacket) -> bool,
) -> Screening {
    let network = simple::parse_ip_header(ctx);
    let Some(packet) = network.and_then(|network| simple::parse_l4_header(ctx.view, &network))
    else {
        return Screening::Unparsed;
    };
    let slot = match host_cache::covers_packet(packet.tuple.protocol, packet.tcp_flags) {
        true => CacheSlot::locate(&packet.tuple, flow::flow_clock_now()),
        false => None,
    };
    if slot.as_ref().is_some_and(|slot| slot.allows(passage)) {
        return Screening::Pass;
    }
    if !may_be_ours(ctx, &packet) {
        if let Some(slot) = slot.filter(|_| !need_screening(ctx, &packet)) {
            slot.allow(passage);
        }
        return Screening::Untranslated;
    }
    let Ok(headers) = Headers::for_hook(Hook::TcIngress) else {
        return Screening::Unparsed;
    };
    packet.copy_to_headers(headers);
    (headers.payload_kind, headers.tos) = (PayloadKind::Ports, packet.tos);
    Screening::Parsed
}

/// Makes the packets of the flow that has just been inserted, and of a direct connection with its
/// translated tuple, go through the screening again.
#[inline(always)]
pub fn screen_tuples_of_new_flow() {
    naru_veth_screen_tuples_of_new_flow();
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_veth_screen_tuples_of_new_flow() -> u32 {
    let hook = Hook::TcIngress;
    let (Ok(headers), Ok(scratch)) = (Headers::for_hook(hook), Scratch::for_hook(hook)) else {
        return 0;
    };
    let now = flow::flow_clock_now();
    let tuples: [&Tuple; 3] = [&headers.tuple, &scratch.translated, &scratch.reply_tuple];
    for tuple in tuples {
        host_cache::record_packet(tuple, now, None);
    }
    // Replies that bypass the stack would miss their reverse NAT on the pod's veth.
    offload::clear_bypass_entry(&scratch.reply_tuple);
    core::hint::black_box(1)
}
