//! Drops the resets with which the host's stack answers the connections of a floating address's previous owner.
//! That host may only be frozen, and then gets the address back.

use aya_ebpf::bindings::__sk_buff;
use lb_common::{
    Hook, Setting, Verdict,
    flow::{has_expired, tcp_flag},
};

use crate::{
    conntrack::flow,
    maps::read_setting,
    packet::{
        frame::{Context, Frame},
        simple,
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::stage::wrap_skb,
    support::counters,
};

/// Returns whether an outgoing packet must be dropped, and counts it if so.
#[inline(always)]
pub fn must_drop_packet(permit: WritePermit, ctx: Context<'_>) -> bool {
    read_setting(Setting::HostResetHoldEnd) != 0
        && naru_tc_hold_host_reset(permit, ctx.raw.cast()) != 0
}

global_function_with_permit!(
    fn naru_tc_hold_host_reset(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let ctx = frame.context();
        if is_held_reset(ctx) != Some(true) {
            return 0;
        }
        counters::count_verdict(
            permit,
            Hook::TcEgress,
            Verdict::RefusalSuppressed,
            ctx.frame_len() as u64,
        );
        1
    }
);

/// A reset that refuses a SYN or aborts a socket carries an ACK (RFC 9293), and is never held.
#[inline(always)]
fn is_held_reset(ctx: Context<'_>) -> Option<bool> {
    let packet = simple::parse_l4_header(ctx.view, &simple::parse_ip_header(ctx)?)?;
    let now = flow::flow_clock_now();
    Some(
        packet.is_tcp()
            && tcp_flag::is_rst_without_ack(packet.tcp_flags)
            && !has_expired(read_setting(Setting::HostResetHoldEnd) as u32, now)
            && flow::are_tcp_resets_suppressed(&packet.tuple.src, now),
    )
}
