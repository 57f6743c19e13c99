//! Drops a backend's TCP replies in mode `dnat` while their flow entry, which another node has created,
//! has not been replicated to this node yet.
//!
//! The stack would forward such a segment untranslated, and perhaps masquerade it. The client would
//! answer with a reset, which ends the connection at the server.
//!
//! The hold lasts two to three seconds after the node has gained an address.

use aya_ebpf::bindings::__sk_buff;
use lb_common::{
    Hook, Verdict,
    flow::{self as flow_time, DROP_UNMATCHED_REPLIES_KEY},
};

use crate::{
    conntrack::{entry, flow, host_socket, local_backend, pod_ip},
    maps::{NODE_ADDRESSES, RESET_HOLDS},
    packet::{
        frame::{Context, Frame},
        simple,
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::stage::wrap_skb,
    support::{addresses::is_absent_from_address_bloom_filter, counters},
};

global_function_with_permit!(
    /// Drops a TCP segment from a server in mode `dnat` if its flow's entry may still be on its way from
    /// another node, and passes any other packet to the stack. Returns the TC action.
    pub fn naru_tc_hold_early_reply(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(raw));
        let ctx = frame.context();
        if is_reply_awaiting_flow_replication(ctx) != Some(true) {
            return TcFrame::<false>::PASS;
        }
        counters::count_verdict(
            permit,
            Hook::TcIngress,
            Verdict::RefusalSuppressed,
            ctx.frame_len() as u64,
        );
        TcFrame::<false>::DROP
    }
);

#[inline(always)]
fn is_reply_awaiting_flow_replication(ctx: Context<'_>) -> Option<bool> {
    let network = simple::parse_ip_header(ctx)?;
    // The filter of TC egress has the addresses of the local backends.
    if is_absent_from_address_bloom_filter(Hook::TcEgress, &network.src) {
        return None;
    }
    // SAFETY: the value is one word, so it cannot be torn.
    let last_tick = *unsafe { RESET_HOLDS.get(DROP_UNMATCHED_REPLIES_KEY) }?;
    let now = flow::flow_clock_now();
    let packet = simple::parse_l4_header(ctx.view, &network)?;
    if flow_time::has_expired(last_tick, now) || !packet.is_tcp() || packet.is_initial_syn() {
        return None;
    }
    let tuple = &packet.tuple;
    let backend = flow::lookup_backend(local_backend::lookup_by_reply_source(tuple)?.backend)?;
    Some(
        backend.is_external_server_without_snat()
            && entry::find_reply_entry(tuple).is_none()
            && !pod_ip::has_live_direct_pod_connection(tuple, now)
            // The node masquerades the connections of its pods.
            && NODE_ADDRESSES.get_ptr(tuple.dst).is_none()
            && host_socket::find_receiving_socket(ctx.raw, tuple).is_none(),
    )
}
