//! The pipeline stages. Each is a global BPF function or [a program](super::stage_call), which the verifier checks
//! independently.
//!
//! The verifier checks a global function once, however often it is called, and lets the caller
//! continue from any possible return value. If the stages were inlined, the paths through one stage
//! would multiply with those through the next. See Documentation/bpf/verifier.rst in the kernel
//! (function-by-function verification, since Linux 5.6).
//!
//! Arguments and results are integers. All other data is in the per-CPU [`Workspace`],
//! which the caller must look up again after each stage.

use core::{ffi::c_void, ptr::NonNull};

use aya_ebpf::{
    bindings::{__sk_buff, xdp_md},
    programs::{TcContext, XdpContext},
};
use lb_common::{AddressRoles, Hook, Verdict};

use crate::{
    conntrack::{
        attempts, flow,
        host_flow::{self, HostPortTranslation},
        host_socket, snat,
    },
    forward::{fib, gue, ipv4_fragments, next_hop_cache, offload, tunnel_port},
    maps::FAST,
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::Headers,
        parse,
        tc::TcFrame,
        xdp::XdpFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::{
        classify, fast_path, firewall, local_fast_path, pod_ip_ingress, stage_call::define_stage,
    },
    respond::{arp_ndp, icmp, refuse},
    service::{new_flow, retry},
    support::{
        addresses::is_loopback,
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
        workspace::Workspace,
    },
};

/// The sentinel that a global BPF function returns when it has no next step or XDP/TC action to
/// report. In place of a step, it comes with a verdict that says why processing stopped.
const NO_RESULT: u32 = 0xff;

/// Packs a pipeline stage's result into the integer that a global BPF function can return: the
/// verdict in bits 0–7 and the next step in bits 8–15.
#[inline(always)]
pub fn encode_outcome(outcome: Result<PacketPlan, Verdict>) -> u32 {
    match outcome {
        Ok(PacketPlan { next_step, verdict }) => (next_step as u32) << 8 | verdict as u32,
        Err(verdict) => NO_RESULT << 8 | verdict as u32,
    }
}

#[inline(always)]
pub fn decode_outcome(encoded: u32) -> Result<PacketPlan, Verdict> {
    let verdict = encoded & 0xff;
    if verdict >= Verdict::COUNT as u32 {
        return Err(Verdict::EmitFailed);
    }
    // SAFETY: verdicts are numbered consecutively from 0, and the range was checked above.
    let verdict = unsafe { core::mem::transmute::<u8, Verdict>(verdict as u8) };
    let step = encoded >> 8;
    if step > SlowPathStep::LAST as u32 {
        return Err(verdict);
    }
    // SAFETY: steps are numbered consecutively from 0, and the range was checked above.
    let step = unsafe { core::mem::transmute::<u8, SlowPathStep>(step as u8) };
    Ok(step.into_plan_with_verdict(verdict))
}

/// The integer that stands for `Ok(())` in the return value of a global BPF function. Errors are
/// returned as verdict numbers, and no verdict has this number.
const SUCCESS: u32 = Verdict::COUNT as u32;

/// Encodes a result as the integer that a global BPF function can return: [`SUCCESS`] for `Ok`, or
/// the number of the verdict for `Err`.
#[inline(always)]
fn encode_status(result: Result<(), Verdict>) -> u32 {
    match result {
        Ok(()) => SUCCESS,
        Err(verdict) => verdict as u32,
    }
}

/// Decodes the result of [`encode_status`].
#[inline(always)]
fn decode_status(encoded: u32) -> Result<(), Verdict> {
    match encoded {
        SUCCESS => Ok(()),
        // SAFETY: the verdicts are numbered from 0 to `SUCCESS - 1`.
        0..SUCCESS => Err(unsafe { core::mem::transmute::<u8, Verdict>(encoded as u8) }),
        _ => Err(Verdict::EmitFailed),
    }
}

/// Wraps the context pointer that a global function has received.
#[inline(always)]
pub fn wrap_skb(raw: *mut __sk_buff) -> TcContext {
    // SAFETY: the verifier admits only the program's context as such an argument, and that is never null.
    TcContext::new(unsafe { NonNull::new_unchecked(raw) })
}

/// Defines a stage for XDP and for TC, and an inline wrapper that calls the right one. The body must use all of its
/// extra arguments. A stage `with permit` takes a [`WritePermit`] from its caller, so no dry run reaches it.
///
/// Each hook has a `function`, or a `program` with the verdict for a packet that does not find it. That verdict drops
/// only a packet that has matched a frontend or a flow. XDP has functions for the stages of an ordinary new flow,
/// because tail calls would be a noticeable part of its time.
macro_rules! stage {
    ($(#[$doc:meta])* $name:ident = $($rest:tt)*) => {
        stage! { $(#[$doc])* $name -> PacketPlan, encode_outcome, decode_outcome, $($rest)* }
    };
    // A stage that decides nothing: it succeeds, or stops the packet with a verdict.
    ($(#[$doc:meta])* $name:ident -> () = $($rest:tt)*) => {
        stage! { $(#[$doc])* $name -> (), encode_status, decode_status, $($rest)* }
    };
    ($(#[$doc:meta])* $name:ident -> $output:ty, $encode:ident, $decode:ident,
     $xdp_kind:ident $(($xdp_missing:ident))? $xdp:ident, $tc_kind:ident $(($tc_missing:ident))? $tc:ident,
     $(with $permit:ident,)? |$frame:ident, $headers:ident, $scratch:ident $(, $argument:ident)*| $body:expr) => {
        $(#[$doc])*
        #[inline(always)]
        pub fn $name($($permit: WritePermit,)? ctx: Context<'_> $(, $argument: u32)*) -> Result<$output, Verdict> {
            #[inline(always)]
            fn run<F: Frame>($frame: &mut F $(, $argument: u32)*) -> Result<$output, Verdict> {
                // SAFETY: the only caller has a permit.
                $(let $permit = unsafe { WritePermit::new_unchecked() };)?
                let Workspace { headers: $headers, scratch: $scratch } = Workspace::for_packet($frame.context())?;
                $body
            }

            let at_xdp = define_stage!(
                $xdp_kind $(($encode(Err(Verdict::$xdp_missing))))? xdp $xdp,
                |raw $(, $argument)*| $encode(run(&mut XdpFrame::new(XdpContext::new(raw)) $(, $argument)*))
            );
            let at_tc = define_stage!(
                $tc_kind $(($encode(Err(Verdict::$tc_missing))))? tc $tc,
                |raw $(, $argument)*| $encode(run(&mut TcFrame::<false>::from_ethernet(wrap_skb(raw)) $(, $argument)*))
            );
            $(let _ = $permit;)?
            $decode(match ctx.hook {
                Hook::Xdp => at_xdp(ctx.raw.cast() $(, $argument)*),
                Hook::TcIngress | Hook::TcEgress => at_tc(ctx.raw.cast() $(, $argument)*),
            })
        }
    };
}

/// The stage with which a packet enters the slow path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SlowPathEntry {
    /// Start by parsing the headers, because the fast path has stored no results for the packet.
    Parse,
    /// The fast path has parsed and classified the packet, which is for a service.
    LookupFlow,
}

impl SlowPathEntry {
    /// Converts a discriminant that was passed to a stage.
    #[inline(always)]
    pub const fn from_discriminant(entry: u32) -> Self {
        match entry == Self::LookupFlow as u32 {
            true => Self::LookupFlow,
            false => Self::Parse,
        }
    }
}

/// Runs the fast path of XDP or TC ingress if it is enabled. `raw` is the program's context. Returns
/// the action, or `Err` if the packet needs the slow path.
#[inline(always)]
pub fn try_fast_path(
    permit: WritePermit,
    hook: Hook,
    raw: *mut c_void,
) -> Result<i32, SlowPathEntry> {
    if FAST.load() == 0 {
        return Err(SlowPathEntry::Parse);
    }
    let action = match hook {
        Hook::Xdp => naru_xdp_fast_path(permit, raw.cast()),
        _ => naru_tc_fast_path_ingress(permit, raw.cast()),
    };
    match action {
        NO_RESULT => Err(SlowPathEntry::Parse),
        fast_path::ACTION_LOOKUP_FLOW => Err(SlowPathEntry::LookupFlow),
        _ if !fast_path::is_rewrite_or_encap_pending(hook, action) => Ok(action as i32),
        _ if hook == Hook::Xdp => Ok(naru_xdp_fast_path_finish(permit, raw.cast(), action)),
        _ => Ok(naru_tc_fast_path_finish(permit, raw.cast(), action)),
    }
}

global_function_with_permit!(
    fn naru_xdp_fast_path(permit: WritePermit, raw: *mut xdp_md) -> u32 {
        let frame = XdpFrame::new(XdpContext::new(raw));
        fast_path::handle_packet::<XdpFrame>(permit, frame.context()).unwrap_or(NO_RESULT)
    }
);

global_function_with_permit!(
    fn naru_xdp_fast_path_finish(permit: WritePermit, raw: *mut xdp_md, action: u32) -> i32 {
        let frame = &mut XdpFrame::new(XdpContext::new(raw));
        fast_path::apply_pending_rewrite_or_encap(permit, frame, action).unwrap_or(XdpFrame::DROP)
    }
);

global_function_with_permit!(
    fn naru_tc_fast_path_ingress(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(raw));
        fast_path::handle_packet::<TcFrame<false>>(permit, frame.context()).unwrap_or(NO_RESULT)
    }
);

global_function_with_permit!(
    fn naru_tc_fast_path_finish(permit: WritePermit, raw: *mut __sk_buff, action: u32) -> i32 {
        let frame = &mut TcFrame::<false>::from_ethernet(wrap_skb(raw));
        fast_path::apply_pending_rewrite_or_encap(permit, frame, action)
            .unwrap_or(TcFrame::<false>::DROP)
    }
);

/// Redirects a packet that is about to enter the host stack straight to its pod, if its flow may
/// bypass the stack. Returns the TC action.
#[inline(always)]
pub fn redirect_to_pod_or_pass(permit: WritePermit, ctx: Context<'_>) -> i32 {
    match offload::is_host_stack_bypass_enabled() {
        true => naru_tc_redirect_to_pod(permit, ctx.raw.cast()),
        false => TcFrame::<false>::PASS,
    }
}

global_function_with_permit!(
    fn naru_tc_redirect_to_pod(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = &mut TcFrame::<false>::from_ethernet(wrap_skb(raw));
        local_fast_path::redirect_to_pod(permit, frame).unwrap_or(TcFrame::<false>::PASS)
    }
);

/// Redirects a pod's reply to an external client straight to the uplink. Returns the TC action, or
/// `None` if the packet must go through the host stack.
#[inline(always)]
pub fn try_redirect_from_pod(permit: WritePermit, ctx: Context<'_>) -> Option<i32> {
    if !offload::is_host_stack_bypass_enabled() {
        return None;
    }
    let action = naru_tc_redirect_from_pod(permit, ctx.raw.cast());
    (action != NO_RESULT).then_some(action as i32)
}

global_function_with_permit!(
    fn naru_tc_redirect_from_pod(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        local_fast_path::redirect_from_pod(permit, frame).map_or(NO_RESULT, |action| action as u32)
    }
);

/// Caches the interface and MAC addresses of a packet that the host stack delivers to a pod, so that
/// later packets of its flow can bypass the stack.
#[inline(always)]
pub fn learn_path_to_pod(permit: WritePermit, ctx: Context<'_>) {
    if offload::is_host_stack_bypass_enabled() {
        naru_tc_learn_path_to_pod(permit, ctx.raw.cast());
    }
}

global_function_with_permit!(
    fn naru_tc_learn_path_to_pod(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<true>::from_ethernet(wrap_skb(raw));
        local_fast_path::learn_path_to_pod(permit, frame.context())
            .is_some()
            .into()
    }
);

/// Runs the TC egress fast path if it is enabled. Returns the TC action, or `None` if the packet
/// needs the slow path.
#[inline(always)]
pub fn try_fast_tc_egress(permit: WritePermit, ctx: Context<'_>) -> Option<i32> {
    if FAST.load() == 0 {
        return None;
    }
    match naru_tc_fast_path_egress(permit, ctx.raw.cast()) {
        0 => None,
        step if step == local_fast_path::EgressFastPathOutcome::Pass as u32 => {
            Some(TcFrame::<true>::PASS)
        }
        step if step == local_fast_path::EgressFastPathOutcome::TrackHostFlow as u32 => {
            Some(track_host_flow(permit, ctx))
        }
        _ => Some(naru_tc_reroute_or_learn_next_hop(permit, ctx.raw.cast()) as i32),
    }
}

/// Tracks a packet at TC egress if it belongs to one of the host's own connections, and returns the
/// TC action.
#[inline(always)]
pub fn track_host_flow(permit: WritePermit, ctx: Context<'_>) -> i32 {
    match naru_tc_track_host_flow(permit, ctx.raw.cast()) {
        0 => TcFrame::<true>::PASS,
        _ => TcFrame::<true>::DROP,
    }
}

global_function_with_permit!(
    /// Tracks an outgoing host connection and translates its source port if needed. Returns 1 if the
    /// packet must be dropped, and 0 otherwise.
    fn naru_tc_track_host_flow(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let Err(verdict) = track_and_translate_host_flow(permit, frame) else {
            return 0;
        };
        let len = frame.context().frame_len();
        crate::support::counters::count_verdict(permit, Hook::TcEgress, verdict, len as u64);
        1
    }
);

#[inline(always)]
fn track_and_translate_host_flow(
    permit: WritePermit,
    frame: &mut TcFrame<true>,
) -> Result<(), Verdict> {
    const HOOK: Hook = Hook::TcEgress;
    let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
    if core::mem::take(&mut scratch.may_be_hosts_own_connection) == 0
        || frame
            .context()
            .has_tc_index_flag(TcIndexFlag::SkipHostTracking)
    {
        return Ok(());
    }
    tunnel_port::check_host_datagram(frame.context(), headers)?;
    let needs_rewrite = match host_flow::track_outbound_host_packet(
        permit,
        headers,
        flow::flow_clock_now(),
        scratch,
    ) {
        HostPortTranslation::Unchanged => false,
        HostPortTranslation::Translated => true,
        HostPortTranslation::NeedsPort => {
            alloc_snat_port(frame.context())?;
            let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
            host_flow::insert_host_flow_with_allocated_port(permit, headers, scratch)?
        }
    };
    if needs_rewrite {
        let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
        frame.rewrite_tuple(headers, &scratch.translated, false)?;
    }
    Ok(())
}

/// Searches the range in [`Scratch::port_search`] for a free source port, and stores it in
/// [`Scratch::translated`].
#[inline(always)]
pub fn alloc_snat_port(ctx: Context<'_>) -> Result<(), Verdict> {
    for attempt in 0..snat::MAX_PORT_ATTEMPTS {
        let is_free = match naru_try_snat_port(Workspace::select_index(ctx), attempt) {
            PORT_TAKEN => false,
            PORT_FREE_OF_FLOWS if ctx.hook != Hook::TcEgress => {
                check_port_has_no_socket(ctx).is_ok()
            }
            _ => true,
        };
        if is_free {
            return Ok(());
        }
    }
    Err(Verdict::PortsExhausted)
}

const PORT_TAKEN: u32 = 0;
const PORT_FREE: u32 = 1;
/// No flow has the port. It is on the loopback address, whose connections are not tracked as host flows.
const PORT_FREE_OF_FLOWS: u32 = 2;

stage! {
    /// Fails if a socket of the host would receive the replies to the candidate SNAT port.
    check_port_has_no_socket -> () =
        function naru_xdp_check_port,
        function naru_tc_check_port,
    |frame, _headers, scratch| {
        match host_socket::find_receiving_socket(frame.context().raw, &scratch.reply_tuple) {
            Some(_) => Err(Verdict::TupleClash),
            None => Ok(()),
        }
    }
}

/// Tries one candidate SNAT port, and returns one of the `PORT_*` values. The search state is in the
/// workspace `workspace_index`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_try_snat_port(workspace_index: u32, attempt: u32) -> u32 {
    // SAFETY: the only caller passes the index that it has selected for its packet.
    let Ok(Workspace { headers, scratch }) = (unsafe { Workspace::at_index(workspace_index) })
    else {
        return PORT_TAKEN;
    };
    match snat::try_snat_port(headers, attempt, scratch) {
        false => PORT_TAKEN,
        true if is_loopback(&scratch.translated.src) => PORT_FREE_OF_FLOWS,
        true => PORT_FREE,
    }
}

/// Routes a reply again after reverse NAT if policy routing rules match its VIP, because the stack
/// routed it by the pod IP. Returns the TC action.
#[inline(always)]
pub fn reroute_by_source(permit: WritePermit, ctx: Context<'_>) -> i32 {
    naru_tc_reroute_by_source(permit, ctx.raw.cast()) as i32
}

global_function_with_permit!(
    fn naru_tc_reroute_by_source(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let mut action = None;
        if let Ok(Workspace { scratch, .. }) = Workspace::for_hook(permit, Hook::TcEgress)
            && scratch.rev_nat_applied != 0
        {
            scratch.rev_nat_applied = 0;
            if fib::has_policy_routing_rules() {
                action = fib::reroute_reply_by_source_address(permit, frame);
            }
        }
        action.unwrap_or(TcFrame::<true>::PASS) as u32
    }
);

global_function_with_permit!(
    /// Runs the TC egress fast path. Returns the discriminant of the next egress step, or 0 for the
    /// slow path.
    fn naru_tc_fast_path_egress(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        local_fast_path::run_egress_fast_path(permit, frame).map_or(0, |step| step as u32)
    }
);

global_function_with_permit!(
    /// Finishes a fast path reply after reverse NAT: routes it again if policy routing rules apply, and
    /// otherwise learns its next hop for host bypass. It is a separate function because the BPF stack
    /// cannot hold both this and the fast path.
    fn naru_tc_reroute_or_learn_next_hop(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let action = if fib::has_policy_routing_rules() {
            fib::reroute_reply_by_source_address(permit, frame)
        } else {
            if let Ok(Workspace { headers, .. }) = Workspace::for_hook(permit, Hook::TcEgress) {
                offload::learn_next_hop_for_stack_bypass(permit, frame.context(), headers, false);
            }
            None
        };
        action.unwrap_or(TcFrame::<true>::PASS) as u32
    }
);

stage! {
    /// Parses the frame's headers into scratch memory.
    parse_frame -> () =
        function naru_xdp_parse,
        function naru_tc_parse,
    |frame, headers, _scratch| parse::parse_frame(frame.context(), headers)
}

stage! {
    /// Classifies an incoming packet by how it relates to the services on this node.
    classify_ingress =
        program(NotOurs) naru_xdp_classify_ingress,
        program(NotOurs) naru_tc_classify_ingress,
    |frame, headers, scratch| classify::classify_ingress(frame.context(), headers, scratch)
}

stage! {
    /// Fails unless the destination was an address of the host, and the kernel would not forward to it now.
    check_address_is_back -> () =
        function naru_xdp_check_address_is_back,
        function naru_tc_check_address_is_back,
    |frame, headers, scratch| {
        let is_back = scratch.classification.dst_address_roles.contains(AddressRoles::FORMER_HOST)
            && !fib::is_forwarded_to(frame.context(), &mut scratch.fib, &headers.tuple.dst);
        is_back.then_some(()).ok_or(Verdict::VipPort)
    }
}

stage! {
    /// Handles a packet addressed directly to a local backend's pod IP.
    handle_pod_ip_packet =
        program(NotOurs) naru_xdp_handle_pod_ip_packet,
        program(NotOurs) naru_tc_handle_pod_ip_packet,
    |_frame, headers, scratch| pod_ip_ingress::handle_pod_ip_packet(headers, scratch)
}

stage! {
    /// Selects the questions to the host's firewall about the packet's client, which `is_from_container` or not.
    select_questions -> () =
        function naru_xdp_select_questions,
        function naru_tc_select_questions,
    |frame, headers, scratch, is_from_container| {
        firewall::select_questions(frame.context(), headers, scratch, is_from_container != 0);
        Ok(())
    }
}

stage! {
    /// Asks the host's firewall about the flow that the packet starts, unless it has answered.
    ask_firewall =
        function naru_xdp_ask_firewall,
        program(EmitFailed) naru_tc_ask_firewall,
    |frame, headers, scratch| {
        firewall::ask_firewall(frame, headers, scratch).map(|step| step.into_plan_with_verdict(Verdict::FirewallAsked))
    }
}

stage! {
    /// Prepares the packet to become the forward question.
    prepare_forward_question -> () =
        function naru_xdp_prepare_forward_question,
        function naru_tc_prepare_forward_question,
    |frame, headers, scratch| firewall::prepare_forward_question(frame, headers, scratch)
}

stage! {
    /// Looks up the flow of a client's packet to a service.
    lookup_flow =
        function naru_xdp_lookup_flow,
        program(EmitFailed) naru_tc_lookup_flow,
    |frame, headers, scratch| new_flow::lookup_flow(frame.context(), headers, scratch)
}

stage! {
    /// Decides whether a flow whose backend has failed gets another.
    plan_retry =
        program(EmitFailed) naru_xdp_plan_retry,
        program(EmitFailed) naru_tc_plan_retry,
    |frame, headers, scratch| Ok(retry::plan_retry(frame.context(), headers, scratch).into_intermediate_plan())
}

/// Prepares a retry if the packet is a backend's refusal. Unlike other stages, it also runs at TC egress.
#[inline(always)]
pub fn intercept_refusal(ctx: Context<'_>) {
    if let Ok(Workspace { headers, .. }) = Workspace::for_packet(ctx)
        && retry::may_be_refusal(headers)
        && let Some(permit) = headers.write_permit()
    {
        match ctx.hook {
            Hook::TcEgress => _ = naru_tc_intercept_refusal_at_egress(permit, ctx.raw.cast()),
            // Without the stage, the client gets the refusal.
            Hook::Xdp | Hook::TcIngress => _ = intercept_refusal_at_ingress(permit, ctx),
        }
    }
}

stage! {
    /// Prepares a retry for a backend's refusal, and fails for any other packet.
    intercept_refusal_at_ingress -> () =
        program(NotOurs) naru_xdp_intercept_refusal,
        program(NotOurs) naru_tc_intercept_refusal,
        with permit,
    |frame, headers, scratch| retry::intercept_refusal(permit, frame, headers, scratch).ok_or(Verdict::NotOurs)
}

global_function_with_permit!(
    fn naru_tc_intercept_refusal_at_egress(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let Ok(Workspace { headers, scratch }) = Workspace::for_hook(permit, Hook::TcEgress) else {
            return 0;
        };
        retry::intercept_refusal(permit, frame, headers, scratch)
            .is_some()
            .into()
    }
);

stage! {
    /// Decides to forward a packet of an unknown connection to the node that owned the VIP before
    /// this one.
    forward_to_previous_owner =
        program(EmitFailed) naru_xdp_forward_to_previous_owner,
        program(EmitFailed) naru_tc_forward_to_previous_owner,
    |frame, headers, scratch| new_flow::forward_to_previous_owner(frame.context(), headers, scratch)
}

stage! {
    /// Chooses the backend for a flow without a flow entry, from the service's Maglev or
    /// round-robin table or by session affinity.
    select_slot =
        function naru_xdp_select_slot,
        program(EmitFailed) naru_tc_select_slot,
    |_frame, headers, scratch| new_flow::select_slot(headers, &scratch.classification, &mut scratch.selection)
}

stage! {
    /// Chooses the backend for a new flow shortly after a refusal, which may rule some out.
    select_after_refusal =
        program(EmitFailed) naru_xdp_select_after_refusal,
        program(EmitFailed) naru_tc_select_after_refusal,
    |frame, headers, scratch| {
        retry::select_after_refusal(frame.context(), headers, scratch);
        Ok(SlowPathStep::NewLocalFlow.into_intermediate_plan())
    }
}

stage! {
    /// Resolves the selected backend, and creates the flow if the backend is local and needs no
    /// SNAT.
    new_local_flow =
        function naru_xdp_new_local_flow,
        program(EmitFailed) naru_tc_new_local_flow,
    |frame, headers, scratch| new_flow::new_local_flow(frame.context(), headers, scratch)
}

stage! {
    /// Creates a flow that needs SNAT or whose backend is on another node.
    new_nat_or_dsr_flow =
        function naru_xdp_new_nat_or_dsr_flow,
        program(EmitFailed) naru_tc_new_nat_or_dsr_flow,
    |frame, headers, scratch| new_flow::new_nat_or_dsr_flow(frame.context(), headers, scratch)
}

stage! {
    /// Stores a new flow's SNAT port and updates session affinity.
    finish_new_flow -> () =
        function naru_xdp_finish_new_flow,
        function naru_tc_finish_new_flow,
    |_frame, headers, scratch| {
        new_flow::finish_new_flow(headers, scratch);
        Ok(())
    }
}

stage! {
    /// Inserts the new flow into the flow table.
    insert_flow_entry -> () =
        function naru_xdp_insert_flow_entry,
        program(EmitFailed) naru_tc_insert_flow_entry,
        with permit,
    |_frame, headers, scratch| new_flow::store_flow(permit, headers, scratch)
}

stage! {
    /// Records a sample of new connections and counts their retransmissions, from which the agent
    /// learns that clients get no answer. `starts_flow` is non-zero for a flow's first packet.
    sample_attempt -> () =
        function naru_xdp_sample_attempt,
        function naru_tc_sample_attempt,
        with permit,
    |frame, headers, scratch, starts_flow| {
        attempts::sample_connection_attempt(permit, frame.context(), headers, &scratch.pending_stats, starts_flow != 0);
        Ok(())
    }
}

stage! {
    /// Encapsulates the packet in GUE for another node.
    encap -> () =
        function naru_xdp_encap,
        function naru_tc_encap,
    |frame, headers, scratch| gue::encap(frame, headers, scratch)
}

stage! {
    /// Cuts an IPv4 packet down to its next fragment of [`Scratch::fragment_mtu`] bytes.
    fragment_ipv4 -> () =
        function naru_xdp_fragment_ipv4,
        function naru_tc_fragment_ipv4,
    |frame, headers, scratch| ipv4_fragments::cut_to_next_fragment(frame, headers, scratch.fragment_mtu)
}

stage! {
    /// Decapsulates the packet if it is GUE from a peer.
    decap -> () =
        function naru_xdp_decap,
        function naru_tc_decap,
    |frame, _headers, _scratch| gue::decap(frame)
}

stage! {
    /// Plans the translation of an incoming ICMP error by looking up the flow that it quotes.
    plan_inbound_icmp_error =
        program(NotOurs) naru_xdp_plan_inbound_icmp_error,
        program(NotOurs) naru_tc_plan_inbound_icmp_error,
    |frame, headers, scratch| icmp::plan_inbound_icmp_error(frame.context(), headers, scratch)
}

stage! {
    /// Resolves the next hop of a packet that is forwarded to another machine. The argument is the
    /// intended [`PacketPlan`].
    next_hop_stage =
        function naru_xdp_resolve_next_hop,
        program(EmitFailed) naru_tc_resolve_next_hop,
    |frame, headers, scratch| {
        let plan = decode_outcome(scratch.stage_argument)?;
        next_hop_cache::resolve_next_hop(frame.context(), headers, scratch, plan)
    }
}

/// Resolves the next hop towards [`Scratch::route_dst`]. Returns the intended action `plan`
/// unchanged, or another action if the packet exceeds the MTU or must be encapsulated.
#[inline(always)]
pub fn resolve_next_hop(ctx: Context<'_>, plan: PacketPlan) -> Result<PacketPlan, Verdict> {
    Workspace::for_packet(ctx)?.scratch.stage_argument = encode_outcome(Ok(plan));
    next_hop_stage(ctx)
}

stage! {
    /// Rewrites the frame to [`Scratch::translated`]. A non-zero `decrement_ttl` also decrements
    /// the TTL.
    rewrite_stage -> () =
        function naru_xdp_rewrite_packet,
        function naru_tc_rewrite_packet,
    |frame, headers, scratch, decrement_ttl| frame.rewrite_tuple(headers, &scratch.translated, decrement_ttl != 0)
}

/// Rewrites the packet to [`Scratch::translated`], and decrements the TTL if requested.
#[inline(always)]
pub fn rewrite_packet<F: Frame>(
    frame: &mut F,
    headers: &mut Headers,
    scratch: &Scratch,
    decrement_ttl: bool,
) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        return frame.rewrite_tuple(headers, &scratch.translated, decrement_ttl);
    }
    rewrite_stage(frame.context(), decrement_ttl.into())
}

stage! {
    /// Turns the packet into a response (TCP reset, ICMP or neighbour advertisement), or applies
    /// NAT to an ICMP error. The argument is the [`PacketPlan`] that says which.
    control_packet_stage -> () =
        program(EmitFailed) naru_xdp_build_control_packet,
        program(EmitFailed) naru_tc_build_control_packet,
    |frame, headers, scratch| {
        let plan = decode_outcome(scratch.stage_argument)?;
        write_control_packet(frame, headers, scratch, plan.next_step)
    }
}

#[inline(always)]
fn write_control_packet<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &mut Scratch,
    step: SlowPathStep,
) -> Result<(), Verdict> {
    match step {
        SlowPathStep::SendNeighbourAdvertisement => {
            arp_ndp::write_neighbour_advertisement(frame, scratch)
        }
        SlowPathStep::SendEchoReply => icmp::write_echo_reply(frame, headers),
        SlowPathStep::Refuse => refuse::write_reset_or_port_unreachable(frame, headers),
        SlowPathStep::SendPacketTooBig => refuse::write_packet_too_big(frame, headers, scratch),
        SlowPathStep::RewriteAndPass
        | SlowPathStep::RewriteAndForward
        | SlowPathStep::RewriteAndReflect
        | SlowPathStep::RewriteAndDeliverToNode => icmp::translate_icmp_error(
            frame,
            headers,
            scratch,
            step == SlowPathStep::RewriteAndForward,
        ),
        _ => Ok(()),
    }
}

/// Builds a response (reset, ICMP error, echo reply or neighbour advertisement) or translates an
/// ICMP error, as the plan requires.
#[inline(always)]
pub fn build_control_packet<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &mut Scratch,
    plan: PacketPlan,
) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        return write_control_packet(frame, headers, scratch, plan.next_step);
    }
    scratch.stage_argument = encode_outcome(Ok(plan));
    control_packet_stage(frame.context())
}
