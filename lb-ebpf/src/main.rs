//! Naru's kernel program. It parses each packet, decides what to do with it (a plan: forward,
//! rewrite or respond), does that, and counts the packet under a verdict (the reason for its fate).
//!
//! Every stage returns a typed outcome. On the slow path, only [`run_slow_path`] turns that outcome
//! into an XDP or TC action.
#![no_std]
#![no_main]
#![feature(asm_experimental_arch, core_intrinsics, macro_metavar_expr_concat)]
#![allow(internal_features)]

mod conntrack;
mod forward;
mod internal;
mod maps;
mod packet;
mod permit;
mod pipeline;
mod respond;
mod service;
mod socket;
mod support;

use aya_ebpf::{
    EbpfContext,
    bindings::__sk_buff,
    macros::{classifier, xdp},
    programs::{TcContext, XdpContext},
};
use aya_log_ebpf::debug;
use lb_common::{Addr, Family, Hook, Verdict, verdict::PacketAction};

use crate::{
    maps::{INTERNAL_CLIENTS, SERVES_API_SERVER},
    packet::{
        frame::{Frame, TcIndexFlag},
        headers::Headers,
        parse,
        tc::TcFrame,
        xdp::XdpFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::{
        bridge::{self, IngressHandling},
        classify, emit, fast_path, internal_path, kernel_arp, open_question, slow_path,
        stage::{self, SlowPathEntry, wrap_skb},
        stage_call::define_stage,
        vlan,
    },
    respond::{arp_ndp, probe},
    support::{counters, scratch::StatsDirection, trace, workspace::Workspace},
};

/// XDP entry point for incoming packets on interfaces whose driver supports native XDP.
#[xdp(frags)]
fn naru_xdp(ctx: XdpContext) -> u32 {
    // SAFETY: XDP has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };

    let raw = ctx.as_ptr();
    let frame = XdpFrame::new(ctx);
    let mut outcome = stage::try_fast_path(permit, Hook::Xdp, raw);
    if outcome == Err(SlowPathEntry::Parse) {
        if vlan::should_pass_to_vlan_device_at_xdp(permit, raw.cast()) {
            return XdpFrame::PASS as u32;
        }
        if stage::decap(frame.context()).is_ok() {
            outcome = stage::try_fast_path(permit, Hook::Xdp, raw);
        }
    }
    match outcome {
        Ok(action) => action as u32,
        Err(entry) => call_ingress_slow_path(&frame, entry) as u32,
    }
}

/// Runs the slow path of XDP or TC ingress from `entry`, and returns the action. If its program is missing, a packet that
/// the fast path has matched to a frontend is dropped, and any other passes.
#[inline(always)]
fn call_ingress_slow_path<F: Frame>(frame: &F, entry: SlowPathEntry) -> i32 {
    const MISSING: u32 = 0xff;

    #[inline(always)]
    fn run<F: Frame>(frame: &mut F) -> u32 {
        let Ok(Workspace { scratch, .. }) = Workspace::for_packet(frame.context()) else {
            return MISSING;
        };
        run_slow_path(
            frame,
            SlowPathEntry::from_discriminant(scratch.stage_argument),
        ) as u32
    }

    let at_xdp = define_stage!(
        program(MISSING) xdp naru_xdp_slow_path,
        |raw| run(&mut XdpFrame::new(XdpContext::new(raw)))
    );
    let at_tc = define_stage!(
        program(MISSING) tc naru_tc_slow_path_ingress,
        |raw| run(&mut TcFrame::<false>::from_ethernet(wrap_skb(raw)))
    );
    let ctx = frame.context();
    if let Ok(Workspace { scratch, .. }) = Workspace::for_packet(ctx) {
        scratch.stage_argument = entry as u32;
    }
    let action = match F::HOOK {
        Hook::Xdp => at_xdp(ctx.raw.cast()),
        Hook::TcIngress | Hook::TcEgress => at_tc(ctx.raw.cast()),
    };
    match (action, entry) {
        (MISSING, SlowPathEntry::Parse) => F::PASS,
        (MISSING, SlowPathEntry::LookupFlow) => F::DROP,
        _ => action as i32,
    }
}

/// TC ingress entry point on Ethernet interfaces and on the ports of bridges. Without native XDP, it
/// handles all incoming packets. With native XDP, it handles those that XDP could not rewrite or send.
#[classifier]
fn naru_tc_ingress(ctx: TcContext) -> i32 {
    const PASS: i32 = TcFrame::<false>::PASS;
    let frame = &mut TcFrame::from_program_entry(ctx);
    let Some(permit) = frame.context().write_permit() else {
        return run_dry(frame);
    };
    let role = bridge::select_ingress_handling(frame);
    match role {
        IngressHandling::Pass => return PASS,
        IngressHandling::PassHandled => return pass_to_stack(permit, frame),
        IngressHandling::Cross => {
            return bridge::naru_tc_cross_bridge(permit, frame.context().raw.cast());
        }
        IngressHandling::Handle | IngressHandling::HandleOnPort => {}
    }
    frame.context().clear_flags_of_sender();
    if vlan::should_pass_to_vlan_device_at_tc(permit, frame.context(), Hook::TcIngress) {
        return PASS;
    }
    if open_question::hold_behind_earlier_datagrams(permit, frame.context()) {
        return TcFrame::<false>::DROP;
    }
    if role == IngressHandling::HandleOnPort {
        bridge::naru_tc_record_request_from_peer(permit, frame.context().raw.cast());
    }
    let mut action = run_tc_ingress(permit, frame);
    if action == PASS {
        action =
            pipeline::early_reply::naru_tc_hold_early_reply(permit, frame.context().raw.cast());
    }
    if action == PASS && is_internal_client_nat_active() {
        action = internal_path::drop_if_addressed_to_frontend_alias(permit, frame.context());
    }
    if action == PASS {
        action = stage::redirect_to_pod_or_pass(permit, frame.context());
    }
    if role == IngressHandling::HandleOnPort {
        match action {
            PASS => bridge::mark_as_handled_on_bridge_port(frame),
            TcFrame::<false>::DROP => {}
            _ => _ = bridge::naru_tc_record_sent_request(permit, frame.context().raw.cast()),
        }
    }
    match action {
        PASS => pass_to_stack(permit, frame),
        _ => action,
    }
}

/// Returns the action for an incoming frame that goes on to the host's stack. A bridge overwrites the packet's type, so
/// this runs on the port and again on the bridge.
#[inline(always)]
fn pass_to_stack(permit: WritePermit, frame: &TcFrame<false>) -> i32 {
    if open_question::is_question(frame.context()) {
        return open_question::pass_question(frame.context());
    }
    kernel_arp::hide_request_for_vip(permit, frame.context());
    TcFrame::<false>::PASS
}

/// Runs the slow path on the agent's test packet, and records its decisions instead of changing any state. The kernel
/// does not carry out the action of a test run.
#[inline(always)]
fn run_dry(frame: &mut TcFrame<false>) -> i32 {
    let ctx = frame.context();
    let Ok(workspace) = Workspace::for_packet(ctx) else {
        return TcFrame::<false>::DROP;
    };
    workspace.headers.mark_as_dry_run();
    // A test run compares the destination with the interface's address, even if that is the IP address of a tunnel.
    if ctx.is_from_l3_device() {
        frame.mark_as_addressed_to_host();
    }
    let _ = stage::decap(frame.context());
    call_ingress_slow_path(frame, SlowPathEntry::Parse)
}

#[inline(always)]
fn run_tc_ingress(permit: WritePermit, frame: &mut TcFrame<false>) -> i32 {
    let raw = frame.context().raw;
    let mut outcome = stage::try_fast_path(permit, Hook::TcIngress, raw);
    if outcome == Err(SlowPathEntry::Parse) {
        frame.pull_headers();
        if let Some(action) = probe::record_hook_probe(permit, frame) {
            return action;
        }
        let action = naru_tc_handle_peer_probe(permit, raw.cast());
        if action != TcFrame::<false>::PASS {
            return action;
        }
        if stage::decap(frame.context()).is_ok() {
            outcome = stage::try_fast_path(permit, Hook::TcIngress, raw);
        }
    }
    match outcome {
        Ok(action) => action,
        Err(entry) => call_ingress_slow_path(frame, entry),
    }
}

global_function_with_permit!(
    /// Answers another node's probe of the DSR path, or records the reply to this node's own probe. Returns
    /// the TC action, which passes any other frame.
    fn naru_tc_handle_peer_probe(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = &mut TcFrame::<false>::from_ethernet(wrap_skb(raw));
        probe::handle_peer_probe(permit, frame).unwrap_or(TcFrame::<false>::PASS)
    }
);

/// TC ingress entry point on L3 interfaces (no link header, such as WireGuard or PPP). Handles all
/// incoming packets, because XDP is not attached there.
#[classifier]
fn naru_tc_ingress_ip(ctx: TcContext) -> i32 {
    let frame = TcFrame::from_program_entry(wrap_skb(ctx.as_ptr().cast()));
    frame.context().clear_flags_of_sender();
    if fast_path::can_ignore_packet_on_l3_device(&ctx) {
        return TcFrame::<false>::PASS;
    }
    let frame = TcFrame::<false>::from_l3_device(ctx);
    let _ = stage::decap(frame.context());
    match call_ingress_slow_path(&frame, SlowPathEntry::Parse) {
        TcFrame::<false>::PASS if open_question::is_question(frame.context()) => {
            open_question::pass_question(frame.context())
        }
        action => action,
    }
}

/// TC egress entry point on L3 interfaces (no link header).
#[classifier]
fn naru_tc_egress_ip(ctx: TcContext) -> i32 {
    // SAFETY: this program has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };

    let frame = &mut TcFrame::<true>::from_ethernet(ctx);
    if open_question::end_forwarded_question(permit, frame.context()) {
        return TcFrame::<true>::DROP;
    }
    let action = match naru_tc_l3_egress_slow_path(frame.context().raw.cast()) {
        TcFrame::<true>::PASS => stage::track_host_flow(permit, frame.context()),
        action => action,
    };
    mark_to_skip_host_flow_tracking(frame);
    action
}

/// Runs the slow path of [`naru_tc_egress_ip`] in a separate stack frame.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_l3_egress_slow_path(raw: *mut __sk_buff) -> i32 {
    run_slow_path(
        &mut TcFrame::<true>::from_l3_device(wrap_skb(raw)),
        SlowPathEntry::Parse,
    )
}

/// TC egress entry point on Ethernet interfaces. Applies reverse NAT to replies from local
/// backends, and tracks the host's own connections.
#[classifier]
fn naru_tc_egress(ctx: TcContext) -> i32 {
    // SAFETY: this program has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };

    let frame = &mut TcFrame::<true>::from_ethernet(ctx);
    bridge::clear_handled_on_bridge_port_flags(frame);
    if open_question::end_forwarded_question(permit, frame.context()) {
        return TcFrame::<true>::DROP;
    }
    if frame
        .context()
        .has_tc_index_flag(TcIndexFlag::FastForwarded)
    {
        frame.context().set_flag(TcIndexFlag::SkipHostTracking);
        frame
            .context()
            .clear_tc_index_flag(TcIndexFlag::FastForwarded);
        return TcFrame::<true>::PASS;
    }
    if vlan::should_pass_to_vlan_device_at_tc(permit, frame.context(), Hook::TcEgress) {
        return TcFrame::<true>::PASS;
    }
    if is_internal_client_nat_active() {
        if let Some(action) = pipeline::own_ping::turn_frame_around(frame.context()) {
            return action;
        }
        if let Some(action) = internal_path::divert_cluster_ip_packet_to_node_veth(frame.context())
        {
            return action;
        }
    }
    kernel_arp::correct_sender_of_request(permit, frame.context());
    if pipeline::host_reset::must_drop_packet(permit, frame.context()) {
        return TcFrame::<true>::DROP;
    }
    let action = match stage::try_fast_tc_egress(permit, frame.context()) {
        Some(action) => action,
        None => match call_egress_slow_path(permit, frame) {
            TcFrame::<true>::PASS => match stage::track_host_flow(permit, frame.context()) {
                TcFrame::<true>::PASS => stage::reroute_by_source(permit, frame.context()),
                action => action,
            },
            action => action,
        },
    };
    mark_to_skip_host_flow_tracking(frame);
    action
}

/// Flags an outgoing packet so that TC egress of a lower device, which may see it encapsulated, does
/// not track it again as one of the host's own connections.
///
/// Does nothing in the separate copy of the programs that serves a Kubernetes API server's VIP. The
/// copy that serves the node's Services may run afterwards, and must still track the packet.
#[inline(always)]
fn mark_to_skip_host_flow_tracking(frame: &TcFrame<true>) {
    if SERVES_API_SERVER.load() == 0 {
        frame.context().set_flag(TcIndexFlag::SkipHostTracking);
    }
}

/// Runs the slow path of TC egress, and returns the action. If its program is missing, the packet passes.
#[inline(always)]
fn call_egress_slow_path(_: WritePermit, frame: &TcFrame<true>) -> i32 {
    let call = define_stage!(
        program(TcFrame::<true>::PASS as u32) tc naru_tc_slow_path_egress,
        |raw| {
            // SAFETY: the only caller has a permit.
            let permit = unsafe { WritePermit::new_unchecked() };
            let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
            frame.pull_headers();
            if let Some(action) = probe::record_hook_probe(permit, frame) {
                return action as u32;
            }
            run_slow_path(frame, SlowPathEntry::Parse) as u32
        }
    );
    call(frame.context().raw.cast()) as i32
}

/// TC ingress entry point on the host side of a pod's veth pair, and on the veth pair that translates
/// the node's own traffic. Lets the pod's replies bypass the host stack, and applies NAT to packets
/// that are addressed to services.
#[classifier]
fn naru_tc_from_pod(ctx: TcContext) -> i32 {
    // SAFETY: this program has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };

    let frame = &mut TcFrame::from_program_entry(ctx);
    // A container that sends tagged frames into a bridge is a client of that VLAN, not a pod.
    if !is_internal_client_nat_active() || frame.context().has_vlan_tag_in_skb() {
        return stage::try_redirect_from_pod(permit, frame.context())
            .unwrap_or(TcFrame::<false>::PASS);
    }
    internal_path::translate_packet_from_pod_or_node(permit, frame)
}

/// TC egress entry point on the host side of a pod's veth pair, on the veth pair that translates the
/// node's own traffic, and on the loopback interface. Applies reverse NAT to the replies of services.
/// For other packets that the host stack delivers to a pod, it caches the next hop, so that later
/// packets of the flow can skip both the stack and this program.
#[classifier]
fn naru_tc_to_pod(ctx: TcContext) -> i32 {
    // SAFETY: this program has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };

    let frame = &mut TcFrame::from_program_entry(ctx);
    if is_internal_client_nat_active()
        && let Some(action) = internal_path::translate_packet_to_pod(permit, frame)
    {
        return action;
    }
    stage::learn_path_to_pod(permit, frame.context());
    TcFrame::<false>::PASS
}

/// Returns whether the packets of pods and of the node's own processes may need NAT: load balancing for
/// these clients is enabled, and the veth pair that translates the node's own traffic exists. If
/// kube-proxy runs too, the agent creates that pair only once a frontend needs translation.
#[inline(always)]
fn is_internal_client_nat_active() -> bool {
    INTERNAL_CLIENTS.load() != 0
        && forward::node_veth::read_node_veth_ifindexes().host_stack_end_ifindex != 0
}

#[inline(always)]
fn run_slow_path<F: Frame>(frame: &mut F, entry: SlowPathEntry) -> i32 {
    if maps::has_node_left_cluster() {
        return F::PASS;
    }
    let len = frame.context().view.len() as u64;
    let parsed = match entry {
        SlowPathEntry::Parse => parse_headers(frame),
        SlowPathEntry::LookupFlow => Ok(()),
    };
    match parsed {
        Ok(()) => {
            // Initialised on every path, because the verifier rejects code that might read it
            // uninitialised.
            let mut action = F::DROP;
            let verdict = match decide_and_send_packet(frame, entry, &mut action) {
                Ok(verdict) => verdict,
                Err(verdict) => {
                    action = pass_or_drop_action::<F>(verdict);
                    verdict
                }
            };
            if let Ok(Workspace { headers, .. }) = Workspace::for_packet(frame.context()) {
                log_packet(frame, headers, verdict);
                count_or_trace_verdict(F::HOOK, headers, verdict, headers.frame_len());
            }
            action
        }
        Err(mut verdict) => {
            let mut action = pass_or_drop_action::<F>(verdict);
            if verdict == Verdict::NotIp && F::HOOK != Hook::TcEgress {
                verdict = match arp_ndp::answer_arp_request(frame) {
                    Ok(()) => {
                        action = frame.send_out_of_ingress_interface();
                        Verdict::ArpAnswered
                    }
                    Err(verdict) => {
                        action = pass_or_drop_action::<F>(verdict);
                        verdict
                    }
                };
            }
            if let Ok(Workspace { headers, .. }) = Workspace::for_packet(frame.context()) {
                count_or_trace_verdict(F::HOOK, headers, verdict, len);
            }
            action
        }
    }
}

#[inline(always)]
fn count_or_trace_verdict(hook: Hook, headers: &Headers, verdict: Verdict, bytes: u64) {
    match headers.write_permit() {
        None => trace::trace_verdict(headers, verdict),
        Some(permit) => counters::count_verdict(permit, hook, verdict, bytes),
    }
}

/// Parses the packet's headers into per-CPU scratch memory.
///
/// This is not a closure, which would compile to a separate BPF function: Linux 6.1 adds up the
/// stack frames of a call chain, each rounded up to 32 bytes.
#[inline(always)]
fn parse_headers<F: Frame>(frame: &F) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        parse::parse_frame(
            frame.context(),
            &mut Workspace::for_packet(frame.context())?.headers,
        )?;
    } else {
        stage::parse_frame(frame.context())?;
    }
    let Workspace { headers, scratch } = Workspace::for_packet(frame.context())?;
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    trace::trace_tuple_before_nat(headers);
    Ok(())
}

/// Returns the XDP or TC action (pass or drop) for a packet that the program does not send itself.
#[inline(always)]
fn pass_or_drop_action<F: Frame>(verdict: Verdict) -> i32 {
    match verdict.fate() {
        PacketAction::Pass => F::PASS,
        PacketAction::Forward | PacketAction::Refuse | PacketAction::Drop => F::DROP,
    }
}

/// Decides whether to forward, rewrite or answer the packet, and does so. Returns the verdict (the
/// outcome to count), as `Err` if the packet is not sent.
#[inline(always)]
fn decide_and_send_packet<F: Frame>(
    frame: &mut F,
    entry: SlowPathEntry,
    action: &mut i32,
) -> Result<Verdict, Verdict> {
    let plan = match F::HOOK {
        Hook::Xdp | Hook::TcIngress => slow_path::plan_ingress(frame.context(), entry)?,
        Hook::TcEgress => {
            // TC egress has no dry runs, so the compiler removes the check.
            let permit = frame.context().write_permit().ok_or(Verdict::EmitFailed)?;
            let Workspace { headers, scratch } = Workspace::for_hook(permit, F::HOOK)?;
            classify::classify_egress(permit, frame.context(), headers, scratch)?
        }
    };
    emit::execute_plan(frame, plan, action)
}

/// Logs one line at debug level for every packet that concerns a service. The log level is a
/// load-time constant, so the verifier removes this code when logging is off.
#[inline(always)]
fn log_packet<F: Frame>(frame: &F, headers: &Headers, verdict: Verdict) {
    if verdict == Verdict::NotOurs || headers.is_dry_run() {
        return;
    }
    let tuple = &headers.tuple;
    match tuple.family() {
        Family::V4 => debug!(
            frame.log_context(),
            "hook {}: {:i}:{} -> {:i}:{} protocol {}: verdict {}",
            F::HOOK as u32,
            u32::from_be(tuple.src.v4_word()),
            tuple.src_port.get(),
            u32::from_be(tuple.dst.v4_word()),
            tuple.dst_port.get(),
            tuple.protocol,
            verdict as u8,
        ),
        Family::V6 => debug!(
            frame.log_context(),
            "hook {}: [{:x} {:x} {:x} {:x}]:{} -> [{:x} {:x} {:x} {:x}]:{} protocol {}: verdict {}",
            F::HOOK as u32,
            ipv6_word_in_host_order(&tuple.src, 0),
            ipv6_word_in_host_order(&tuple.src, 1),
            ipv6_word_in_host_order(&tuple.src, 2),
            ipv6_word_in_host_order(&tuple.src, 3),
            tuple.src_port.get(),
            ipv6_word_in_host_order(&tuple.dst, 0),
            ipv6_word_in_host_order(&tuple.dst, 1),
            ipv6_word_in_host_order(&tuple.dst, 2),
            ipv6_word_in_host_order(&tuple.dst, 3),
            tuple.dst_port.get(),
            tuple.protocol,
            verdict as u8,
        ),
    }
}

/// Returns one 32-bit word of an IPv6 address in host byte order. Addresses are logged word by word
/// because a byte array would not fit on the BPF stack.
#[inline(always)]
fn ipv6_word_in_host_order(addr: &Addr, index: usize) -> u32 {
    u32::from_be(addr.words()[index])
}

#[cfg(not(test))]
#[panic_handler]
fn panic(_info: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

/// The program's licence. It must be GPL-compatible because the program calls GPL-only BPF helpers.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
