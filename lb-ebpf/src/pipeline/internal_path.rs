//! The slow path for the packets of pods and of the node's own processes. Runs its stages in order, and
//! then rewrites and sends the packet as they have decided.
//!
//! Packets from a pod and packets to a pod both use the stages and the per-CPU scratch memory of TC
//! ingress. They cannot overwrite each other's data: a TC program runs with softirqs disabled, and the
//! kernel carries out a redirect only after the program has returned.

use aya_ebpf::bindings::__sk_buff;
use lb_common::{
    Addr, FlowOrigin, ForwardingMode, Hook, Verdict,
    internal::{self, LOOPBACK_IFINDEX},
    verdict::PacketAction,
};

use crate::{
    conntrack::fragment,
    forward::{node_veth, offload},
    internal::{bypass, delivery, frontend, lookup, loopback, new_flow},
    maps::PODLESS_DEVICES,
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::PayloadKind,
        simple,
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::{
        open_question,
        pod_fast_path::{self, PodFastPathOutcome},
        slow_path,
        stage::{self, decode_outcome, encode_outcome, wrap_skb},
        stage_call::define_stage,
    },
    support::{
        counters,
        plan::{PacketPlan, SlowPathStep},
        workspace::Workspace,
    },
};

type VethFrame = TcFrame<false>;
const HOOK: Hook = VethFrame::HOOK;

/// Defines a stage that runs only at TC, and its inline wrapper. It is a `function` or a `program`, as in [`stage`].
macro_rules! veth_stage {
    ($name:ident = $kind:ident $(($missing:ident))? $symbol:ident,
     |$permit:ident, $frame:ident, $headers:ident, $scratch:ident| $body:expr) => {
        #[inline(always)]
        fn $name(_: WritePermit, ctx: Context<'_>) -> Result<PacketPlan, Verdict> {
            #[inline(always)]
            fn run($frame: &mut VethFrame) -> Result<PacketPlan, Verdict> {
                // SAFETY: the only caller has a permit.
                let $permit = unsafe { WritePermit::new_unchecked() };
                let Workspace { headers: $headers, scratch: $scratch } = Workspace::for_hook($permit, HOOK)?;
                $body
            }

            let call = define_stage!(
                $kind $((encode_outcome(Err(Verdict::$missing))))? tc $symbol,
                |raw| encode_outcome(run(&mut VethFrame::from_ethernet(wrap_skb(raw))))
            );
            decode_outcome(call(ctx.raw.cast()))
        }
    };
}

veth_stage!(
    lookup_request = function naru_veth_lookup_request,
    |permit, _frame, headers, scratch| {
        lookup::lookup_flow_of_client_packet(permit, headers, scratch)
    }
);
veth_stage!(
    resolve_requested_frontend = function naru_veth_resolve_destination,
    |_permit, frame, headers, scratch| {
        lookup::resolve_requested_frontend(frame.context(), headers, scratch);
        Ok(SlowPathStep::MatchFrontend.into_intermediate_plan())
    }
);
veth_stage!(
    lookup_reply = function naru_veth_lookup_reply,
    |_permit, _frame, headers, scratch| lookup::lookup_reply_from_backend(headers, scratch)
);
veth_stage!(
    lookup_quoted_flow = program(NotOurs) naru_veth_lookup_quoted_flow,
    |_permit, _frame, headers, scratch| lookup::lookup_quoted_flow(headers, scratch)
);
veth_stage!(
    lookup_reply_to_pod = function naru_veth_lookup_reply_to_pod,
    |permit, frame, headers, scratch| {
        lookup::lookup_reply_to_pod(permit, frame.context(), headers, scratch)
    }
);
veth_stage!(
    lookup_reply_to_other_pod = function naru_veth_lookup_reply_to_other_pod,
    |_permit, _frame, headers, scratch| lookup::lookup_reply_to_other_pod(headers, scratch)
);
veth_stage!(
    find_bypass = function naru_veth_find_bypass,
    |permit, frame, headers, scratch| {
        bypass::find_path(permit, frame.context(), headers, scratch)
            .ok_or(Verdict::NotOurs)
            .map(|()| SlowPathStep::RewriteAndPass.into_intermediate_plan())
    }
);
veth_stage!(
    learn_bypass = function naru_veth_learn_bypass,
    |permit, frame, _headers, _scratch| {
        bypass::learn_path(permit, frame.context())
            .ok_or(Verdict::NotOurs)
            .map(|()| SlowPathStep::RewriteAndPass.into_intermediate_plan())
    }
);
veth_stage!(
    match_frontend = program(NotOurs) naru_veth_match_frontend,
    |permit, frame, headers, scratch| {
        new_flow::match_frontend(permit, frame.context(), headers, scratch)
    }
);
veth_stage!(
    handle_non_service_packet = program(NotOurs) naru_veth_handle_direct_packet,
    |permit, _frame, headers, scratch| {
        new_flow::handle_non_service_packet(permit, headers, scratch)
    }
);
veth_stage!(
    prepare_dnat_flow = program(EmitFailed) naru_veth_prepare_dnat_flow,
    |_permit, frame, headers, scratch| {
        new_flow::prepare_dnat_flow(frame.context(), headers, scratch)
    }
);
veth_stage!(
    prepare_snat_flow = program(EmitFailed) naru_veth_prepare_snat_flow,
    |_permit, _frame, headers, scratch| new_flow::prepare_snat_flow(headers, scratch)
);
veth_stage!(
    bridge_to_backend = function naru_veth_bridge_to_backend,
    |permit, frame, headers, scratch| {
        delivery::set_dst_mac_if_backend_on_same_bridge(permit, frame, headers, scratch)
            .map(|()| SlowPathStep::RewriteAndPass.into_intermediate_plan())
    }
);
veth_stage!(
    classify_loopback_packet = function naru_veth_classify_loopback_packet,
    |_permit, frame, _headers, _scratch| loopback::classify_packet(frame.context())
);
veth_stage!(
    match_reply_to_node_flow = function naru_veth_match_reply_of_node,
    |_permit, _frame, headers, scratch| loopback::match_reply_to_node_flow(headers, scratch)
);
veth_stage!(
    match_packet_to_localhost = function naru_veth_match_packet_to_localhost,
    |permit, frame, headers, scratch| {
        loopback::match_packet_to_localhost(permit, frame.context(), headers, scratch)
    }
);
veth_stage!(
    match_packet_for_loopback = function naru_veth_match_packet_for_loopback,
    |_permit, frame, _headers, _scratch| loopback::match_packet_for_loopback(frame.context())
);
veth_stage!(
    plan_replacing_alias_in_icmp_error = function naru_veth_prepare_error_from_frontend,
    |_permit, frame, headers, scratch| {
        loopback::plan_replacing_alias_in_icmp_error(frame.context(), headers, scratch)
    }
);

/// Applies NAT to a packet that a pod or one of the node's own processes has sent, if it belongs to a
/// service's flow or starts one. Returns the TC action.
#[inline(always)]
pub fn translate_packet_from_pod_or_node(permit: WritePermit, frame: &mut VethFrame) -> i32 {
    let ends = node_veth::read_node_veth_ifindexes();
    if frame.context().ifindex == ends.host_stack_end_ifindex {
        return deliver_on_loopback(permit, frame).unwrap_or(VethFrame::PASS);
    }
    let origin = match frame.context().ifindex == ends.nat_end_ifindex {
        true => FlowOrigin::Node,
        false => FlowOrigin::Pod,
    };
    let remaining_work = match origin {
        // Only the slow parser reads the fields that forwarding needs.
        FlowOrigin::Node => PodFastPathOutcome::Unparsed,
        _ => pod_fast_path::classify_packet_from_pod(permit, frame.context()),
    };
    if remaining_work == PodFastPathOutcome::ReplyToPod {
        return redirect_reply_to_pod(permit, frame).unwrap_or(VethFrame::PASS);
    }
    if remaining_work == PodFastPathOutcome::Parsed
        && let Some(action) = stage::try_redirect_from_pod(permit, frame.context())
    {
        return action;
    }
    // Initialised on every path, because the verifier rejects code that might read it
    // uninitialised.
    let mut action = VethFrame::DROP;
    match parse_if_unparsed(frame, remaining_work)
        .and_then(|()| plan_and_send_packet(permit, frame, origin, remaining_work, &mut action))
    {
        Ok(()) => action,
        Err(verdict) if verdict.fate() != PacketAction::Pass => {
            count_and_drop(permit, frame, verdict)
        }
        Err(Verdict::FirewallAsked) => pass_question_of_container(permit, frame.context()),
        Err(_) if origin == FlowOrigin::Pod => VethFrame::PASS,
        // The stack would route the packet into the node veth again.
        Err(_) => VethFrame::DROP,
    }
}

#[inline(always)]
fn pass_question_of_container(permit: WritePermit, mut ctx: Context<'_>) -> i32 {
    counters::count_verdict(permit, HOOK, Verdict::FirewallAsked, ctx.frame_len() as u64);
    delivery::try_use_bridge_as_ingress_interface(&mut ctx);
    open_question::pass_question(ctx)
}

/// Applies reverse NAT to a reply from one pod to another, and returns the action that delivers it. Returns `Err` if
/// the reply must take the host stack.
#[inline(always)]
fn redirect_reply_to_pod(permit: WritePermit, frame: &mut VethFrame) -> Result<i32, Verdict> {
    let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
    scratch.translated = headers.tuple.copy_by_words();
    find_bypass(permit, frame.context())?;
    let plan = lookup_reply_to_other_pod(permit, frame.context())?;
    rewrite_packet(permit, frame, plan)?;
    Ok(naru_veth_deliver_by_bypass(
        permit,
        frame.context().raw.cast(),
    ))
}

global_function_with_permit!(
    fn naru_veth_deliver_by_bypass(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = &mut VethFrame::from_ethernet(wrap_skb(raw));
        let delivered = Workspace::for_hook(permit, HOOK)
            .and_then(|workspace| bypass::redirect_to_pod(frame, &workspace.scratch));
        delivered.unwrap_or_else(|verdict| count_and_drop(permit, frame, verdict))
    }
);

#[inline(always)]
fn plan_and_send_packet(
    permit: WritePermit,
    frame: &mut VethFrame,
    origin: FlowOrigin,
    parsed_as: PodFastPathOutcome,
    action: &mut i32,
) -> Result<(), Verdict> {
    Workspace::for_hook(permit, HOOK)?
        .scratch
        .internal_client
        .origin = origin as u32;
    let plan = plan_packet_from_pod_or_node(permit, frame.context())?;
    if matches!(
        plan.next_step,
        SlowPathStep::Refuse | SlowPathStep::SendPacketTooBig
    ) {
        let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
        stage::build_control_packet(frame, headers, scratch, plan)?;
        counters::count_verdict(
            permit,
            HOOK,
            plan.verdict,
            Workspace::for_hook(permit, HOOK)?.headers.frame_len(),
        );
        *action = frame.send_out_of_ingress_interface();
        return Ok(());
    }
    rewrite_packet(permit, frame, plan)?;
    *action = match plan.next_step {
        SlowPathStep::RewriteAndForward => {
            let egress = Workspace::for_hook(permit, HOOK)?.scratch.fib.ifindex;
            frame.send_through_neighbour_subsystem(egress)?
        }
        SlowPathStep::RewriteAndDeliverToNode => node_veth::deliver_to_stack(frame)?,
        SlowPathStep::RewriteAndReflect => {
            let macs: Option<[[u8; 6]; 2]> = frame.context().view.load(0);
            let [dst, src] = macs.ok_or(Verdict::EmitFailed)?;
            frame.write_bytes_at(0, [src, dst])?;
            frame.send_out_of_ingress_interface()
        }
        _ if Workspace::for_hook(permit, HOOK)?.scratch.forwarding_mode
            != ForwardingMode::Local as u32 =>
        {
            VethFrame::PASS
        }
        _ if parsed_as == PodFastPathOutcome::Request
            && find_bypass(permit, frame.context()).is_ok() =>
        {
            naru_veth_deliver_by_bypass(permit, frame.context().raw.cast())
        }
        _ => {
            frame.context().add_tc_index_flag(TcIndexFlag::Translated);
            bridge_to_backend(permit, frame.context()).map(|_| VethFrame::PASS)?
        }
    };
    Ok(())
}

#[inline(always)]
fn plan_packet_from_pod_or_node(
    permit: WritePermit,
    ctx: Context<'_>,
) -> Result<PacketPlan, Verdict> {
    let mut plan = lookup_request(permit, ctx)?;
    if plan.next_step == SlowPathStep::RetryFlow {
        plan = slow_path::retry_flow(ctx, |ctx| lookup_request(permit, ctx))?;
    }
    if plan.next_step == SlowPathStep::LookupReply {
        plan = lookup_reply(permit, ctx)?;
    } else if plan.next_step == SlowPathStep::LookupQuotedFlow {
        plan = lookup_quoted_flow(permit, ctx)?;
    }
    let has_retry_backend = plan.next_step == SlowPathStep::NewLocalFlow;
    if has_retry_backend
        || matches!(
            plan.next_step,
            SlowPathStep::MatchFrontend | SlowPathStep::SelectSlot
        )
    {
        resolve_requested_frontend(permit, ctx)?;
        plan = match_frontend(permit, ctx)?;
        if has_retry_backend && plan.next_step == SlowPathStep::SelectSlot {
            let scratch = &mut Workspace::for_hook(permit, HOOK)?.scratch;
            if scratch.selection.slot_table_index == scratch.classification.frontend.service_index()
            {
                plan.next_step = SlowPathStep::NewLocalFlow;
            }
        }
    }
    if plan.next_step == SlowPathStep::HandlePodIp {
        plan = handle_non_service_packet(permit, ctx)?;
    } else if plan.next_step == SlowPathStep::SelectSlot {
        let scratch = &Workspace::for_hook(permit, HOOK)?.scratch;
        if scratch.classification.frontend.asks_firewall() {
            stage::select_questions(ctx, true.into())?;
            stage::ask_firewall(ctx)?;
        }
        plan = slow_path::select_backend(ctx)?;
    }
    let is_new_flow = matches!(
        plan.next_step,
        SlowPathStep::NewLocalFlow | SlowPathStep::NewNatOrDsrFlow
    );
    if is_new_flow {
        Workspace::for_hook(permit, HOOK)?
            .scratch
            .port_search
            .port_count = 0;
        if plan.next_step == SlowPathStep::NewLocalFlow {
            plan = prepare_dnat_flow(permit, ctx)?;
        }
        if plan.next_step == SlowPathStep::NewNatOrDsrFlow {
            plan = prepare_snat_flow(permit, ctx)?;
            stage::alloc_snat_port(ctx)?;
        }
        stage::finish_new_flow(ctx)?;
        stage::insert_flow_entry(permit, ctx)?;
        pod_fast_path::invalidate_caches_for_new_flow(permit);
    }
    if plan.next_step != SlowPathStep::Refuse {
        stage::sample_attempt(permit, ctx, is_new_flow.into())?;
    }
    if plan.next_step == SlowPathStep::RewriteAndForward {
        plan = stage::resolve_next_hop(ctx, plan)?;
        if Workspace::for_hook(permit, HOOK)?.scratch.fragment_mtu != 0 {
            stage::fragment_ipv4(ctx)?;
        }
    }
    Ok(plan)
}

/// Applies reverse NAT to a packet that is about to enter a pod, if it is a service's reply. Returns
/// the TC action, or `None` for an untranslated packet whose next hop the caller may cache, so that
/// later packets can bypass the host stack.
#[inline(always)]
pub fn translate_packet_to_pod(permit: WritePermit, frame: &mut VethFrame) -> Option<i32> {
    if frame.context().ifindex == LOOPBACK_IFINDEX {
        return Some(divert_from_loopback_to_node_veth(permit, frame).unwrap_or(VethFrame::PASS));
    }
    // The alias prefixes are routed, so other machines could reach them through this node.
    if frame.context().ifindex == node_veth::read_node_veth_ifindexes().host_stack_end_ifindex {
        let ingress = frame.context().ingress_ifindex();
        if ingress != 0 {
            frame.context().set_flag(TcIndexFlag::Forwarded);
            // A new pod sends before the agent knows its interface, so the map lists the others.
            if PODLESS_DEVICES.get_ptr(ingress).is_none() {
                frame.context().add_tc_index_flag(TcIndexFlag::MayBeFromPod);
            }
        }
        return Some(match offload::is_from_attached_interface(frame.context()) {
            true => count_and_drop(permit, frame, Verdict::SourceDenied),
            false => VethFrame::PASS,
        });
    }
    if frame.context().has_tc_index_flag(TcIndexFlag::BetweenPods) {
        // A packet without a path only keeps taking the stack.
        let _ = learn_bypass(permit, frame.context());
    }
    if frame.context().has_tc_index_flag(TcIndexFlag::Translated) {
        // A client's packet needs no reverse NAT. The flag would survive the veth, and a tunnel in the pod.
        frame.context().clear_tc_index_flag(TcIndexFlag::Translated);
        return None;
    }
    let remaining_work = pod_fast_path::classify_packet_to_pod(permit, frame.context());
    if remaining_work == PodFastPathOutcome::Pass {
        return Some(VethFrame::PASS);
    }
    match apply_reverse_nat(permit, frame, remaining_work) {
        Ok(()) => Some(VethFrame::PASS),
        Err(verdict) if verdict.fate() == PacketAction::Pass => None,
        Err(verdict) => Some(count_and_drop(permit, frame, verdict)),
    }
}

#[inline(always)]
fn apply_reverse_nat(
    permit: WritePermit,
    frame: &mut VethFrame,
    remaining_work: PodFastPathOutcome,
) -> Result<(), Verdict> {
    parse_if_unparsed(frame, remaining_work)?;
    lookup_reply_to_pod(permit, frame.context())?;
    rewrite_packet(
        permit,
        frame,
        SlowPathStep::RewriteAndPass.into_intermediate_plan(),
    )
}

/// Redirects a packet from the loopback interface to the veth pair that translates the node's own
/// traffic. This applies to a packet for an alias (a frontend's substitute address) or a frontend on
/// localhost, and to a local server's reply to a flow. Returns the TC action, or `Err` for any other packet.
#[inline(always)]
fn divert_from_loopback_to_node_veth(
    permit: WritePermit,
    frame: &mut VethFrame,
) -> Result<i32, Verdict> {
    let next_step = classify_loopback_packet(permit, frame.context())?.next_step;
    if next_step == SlowPathStep::LookupFlow {
        pull_and_parse_headers(frame)?;
        match_packet_to_localhost(permit, frame.context())?;
    } else if next_step == SlowPathStep::LookupReply {
        let remaining_work = pod_fast_path::classify_packet_to_pod(permit, frame.context());
        parse_if_unparsed(frame, remaining_work)?;
        match_reply_to_node_flow(permit, frame.context())?;
    }
    node_veth::redirect_to_node_veth_for_nat(frame)
}

/// Moves a translated packet from the node veth to the loopback interface if both its sender and its
/// receiver are on the node. Returns the TC action, or `Err` for any other packet.
#[inline(always)]
fn deliver_on_loopback(permit: WritePermit, frame: &mut VethFrame) -> Result<i32, Verdict> {
    match_packet_for_loopback(permit, frame.context())?;
    pull_and_parse_headers(frame)?;
    if let Ok(plan) = plan_replacing_alias_in_icmp_error(permit, frame.context()) {
        let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
        stage::build_control_packet(frame, headers, scratch, plan)?;
    }
    // This gives the packet an output route. The input route lookup would reject a local source.
    frame.send_through_neighbour_subsystem(LOOPBACK_IFINDEX)
}

/// Redirects an outgoing packet for a cluster IP or an alias (a frontend's substitute address) to the
/// veth pair that translates the node's own traffic. Returns the TC action, or `None` for any other
/// packet.
///
/// A packet for a cluster IP is still untranslated here if it comes from an SCTP socket, from a UDP
/// socket that is older than its Service or from an interface without Naru's programs, or if its
/// connection has lost its NAT state. A packet for an alias gets here if its socket names the egress
/// interface, which overrides the route for aliases. A connection to a VIP that this node announces is diverted
/// too if it has lost its NAT state, because no other machine would reset it.
#[inline(always)]
pub fn divert_cluster_ip_packet_to_node_veth(ctx: Context<'_>) -> Option<i32> {
    let action = naru_tc_divert_cluster_ip(ctx.raw.cast());
    (action != VethFrame::PASS).then_some(action)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_divert_cluster_ip(raw: *mut __sk_buff) -> i32 {
    let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
    let ctx = frame.context();
    let is_diverted = simple::read_destination(ctx.view).is_some_and(|dst| {
        internal::is_frontend_alias_addr(&dst)
            || frontend::is_cluster_ip(&dst)
            || super::own_ping::is_segment_for_own_vip(ctx, dst)
    }) && !ctx.has_tc_index_flag(TcIndexFlag::SkipHostTracking)
        && !offload::is_from_attached_interface(ctx);
    match is_diverted {
        true => node_veth::redirect_to_node_veth_for_nat(frame).unwrap_or(VethFrame::PASS),
        false => VethFrame::PASS,
    }
}

/// Drops a packet from another machine if its destination is an alias, a frontend's substitute address
/// that only this node's sockets may use. Passes any other packet. Returns the TC action.
///
/// The route of the IPv6 aliases makes them local addresses, so the node's own servers would answer.
#[inline(always)]
pub fn drop_if_addressed_to_frontend_alias(permit: WritePermit, ctx: Context<'_>) -> i32 {
    naru_tc_drop_packet_for_alias(permit, ctx.raw.cast())
}

global_function_with_permit!(
    fn naru_tc_drop_packet_for_alias(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = &VethFrame::from_ethernet(wrap_skb(raw));
        // A guest on a side bridge replies to the node's processes at this address, which is not local.
        let is_reply_of_guest = |dst: &Addr| {
            dst.nonzero_if_different(&internal::snat_addr_for_host_process_flows(dst.family())) == 0
                && frame.context().is_on_client_only_interface()
        };
        match simple::read_destination(frame.context().view) {
            Some(dst) if internal::is_frontend_alias_addr(&dst) && !is_reply_of_guest(&dst) => {
                count_and_drop(permit, frame, Verdict::SourceDenied)
            }
            _ => VethFrame::PASS,
        }
    }
);

/// Runs the slow path's parser if the fast path has not parsed the packet. Returns `Err` if the fast
/// path has found that the packet needs no translation.
#[inline(always)]
fn parse_if_unparsed(
    frame: &mut VethFrame,
    remaining_work: PodFastPathOutcome,
) -> Result<(), Verdict> {
    match remaining_work {
        PodFastPathOutcome::Pass | PodFastPathOutcome::Untranslated => Err(Verdict::NotOurs),
        PodFastPathOutcome::Parsed
        | PodFastPathOutcome::ReplyToPod
        | PodFastPathOutcome::Request => Ok(()),
        PodFastPathOutcome::Unparsed => pull_and_parse_headers(frame),
    }
}

#[inline(always)]
fn pull_and_parse_headers(frame: &mut VethFrame) -> Result<(), Verdict> {
    frame.pull_headers();
    stage::parse_frame(frame.context())
}

/// Rewrites the packet to `Scratch::translated`, and counts it for its service and backend.
#[inline(always)]
fn rewrite_packet(
    permit: WritePermit,
    frame: &mut VethFrame,
    plan: PacketPlan,
) -> Result<(), Verdict> {
    stage::intercept_refusal(frame.context());
    let Workspace { headers, scratch } = Workspace::for_hook(permit, HOOK)?;
    if headers.payload_kind == PayloadKind::IcmpError {
        return stage::build_control_packet(frame, headers, scratch, plan);
    }
    fragment::cache_ports_of_first_fragment(
        permit,
        headers,
        scratch.classification.arrival_time_ticks,
    );
    scratch.pending_stats.add_to_counters(permit, headers);
    let decrement_ttl = plan.next_step == SlowPathStep::RewriteAndForward;
    stage::rewrite_packet(frame, headers, scratch, decrement_ttl)
}

#[inline(always)]
fn count_and_drop(permit: WritePermit, frame: &VethFrame, verdict: Verdict) -> i32 {
    counters::count_verdict(permit, HOOK, verdict, frame.context().frame_len() as u64);
    VethFrame::DROP
}
