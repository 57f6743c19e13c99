//! The ingress slow path. Runs the stages in a fixed order.

use lb_common::{Hook, Verdict};

use crate::{
    conntrack::{flow, fragment},
    packet::{
        frame::Context,
        headers::{Headers, PayloadKind},
    },
    pipeline::stage::{self, SlowPathEntry},
    support::{
        plan::{PacketPlan, SlowPathStep},
        scratch::TrackedDirections,
        workspace::Workspace,
    },
};

/// Runs the slow path stages for an incoming packet, and returns their decision on how to rewrite,
/// forward or answer it.
#[inline(always)]
pub fn plan_ingress(ctx: Context<'_>, entry: SlowPathEntry) -> Result<PacketPlan, Verdict> {
    let mut plan = match entry {
        SlowPathEntry::Parse => stage::classify_ingress(ctx)
            .map_err(|verdict| flow::uncount_datagram_if_left_to_tc(ctx, verdict))
            .map_err(|verdict| pass_if_address_is_back(ctx, verdict))?,
        SlowPathEntry::LookupFlow => SlowPathStep::LookupFlow.into_intermediate_plan(),
    };
    if plan.next_step == SlowPathStep::LookupFlow {
        // A flow entry does not admit a SYN, because any segment of a banned client may have created one.
        if let Some(question) = ask_firewall_if(ctx, Headers::is_initial_syn)? {
            return Ok(question);
        }
        plan = stage::lookup_flow(ctx)?;
        if plan.next_step == SlowPathStep::RetryFlow {
            plan = retry_flow(ctx, stage::lookup_flow)?;
        }
    } else if plan.next_step == SlowPathStep::HandlePodIp {
        plan = stage::handle_pod_ip_packet(ctx)?;
    } else if plan.next_step == SlowPathStep::LookupQuotedFlow {
        plan = stage::plan_inbound_icmp_error(ctx)
            .map_err(|verdict| pass_if_address_is_back(ctx, verdict))?;
    }
    if plan.next_step == SlowPathStep::ForwardToPreviousOwner {
        plan = stage::forward_to_previous_owner(ctx)?;
    }
    if plan.next_step == SlowPathStep::SelectSlot {
        if let Some(question) = ask_firewall_if(ctx, |headers| !headers.is_tcp())? {
            return Ok(question);
        }
        plan = select_backend(ctx)?;
    }
    if plan.next_step == SlowPathStep::NewLocalFlow {
        plan = stage::new_local_flow(ctx)?;
    }
    if plan.next_step == SlowPathStep::NewNatOrDsrFlow {
        plan = stage::new_nat_or_dsr_flow(ctx)?;
        if Workspace::for_packet(ctx)?.scratch.port_search.port_count != 0 {
            stage::alloc_snat_port(ctx)?;
        }
        stage::finish_new_flow(ctx)?;
    }
    let Workspace { headers, scratch } = Workspace::for_packet(ctx)?;
    if scratch.new_flow.tracked_directions != TrackedDirections::Untracked as u32
        && let Some(permit) = headers.write_permit()
    {
        let inserted = stage::insert_flow_entry(permit, ctx);
        // A packet for the VIP's previous owner is forwarded even if its flow entry could not be
        // inserted.
        if plan.verdict != Verdict::Returned {
            inserted?;
        }
    }
    if plan.next_step.needs_next_hop() {
        plan = stage::resolve_next_hop(ctx, plan)
            .map_err(|verdict| flow::uncount_datagram_if_left_to_tc(ctx, verdict))?;
    }
    // Look up the scratch memory again: no reference to it may be held while a stage runs.
    let Workspace { headers, scratch } = Workspace::for_packet(ctx)?;
    // A refused packet leaves no fragment entry and is not counted for a service.
    if headers.payload_kind == PayloadKind::Ports
        && plan.next_step != SlowPathStep::Refuse
        && let Some(permit) = headers.write_permit()
    {
        fragment::cache_ports_of_first_fragment(
            permit,
            headers,
            scratch.classification.arrival_time_ticks,
        );
        scratch.pending_stats.add_to_counters(permit, headers);
        stage::sample_attempt(permit, ctx, scratch.new_flow.tracked_directions)?;
    }
    Ok(plan)
}

/// Leaves a packet that is for none of a VIP's services to the stack, if the host has that address again.
#[inline(always)]
fn pass_if_address_is_back(ctx: Context<'_>, verdict: Verdict) -> Verdict {
    let is_for_no_service = matches!(
        verdict,
        Verdict::VipPort
            | Verdict::VipProtocol
            | Verdict::VipEcho
            | Verdict::VipError
            | Verdict::VipFragment
    );
    match is_for_no_service && stage::check_address_is_back(ctx).is_ok() {
        true => Verdict::HostPort,
        false => verdict,
    }
}

/// Lets the host's firewall judge a packet that `starts_flow`, if a rule may stop the clients of its frontend. Returns
/// `None` if the packet may go on, and the plan for one that becomes the forward question.
#[inline(always)]
fn ask_firewall_if(
    ctx: Context<'_>,
    starts_flow: impl FnOnce(&Headers) -> bool,
) -> Result<Option<PacketPlan>, Verdict> {
    let Workspace { headers, scratch } = Workspace::for_packet(ctx)?;
    if !(scratch.classification.frontend.asks_firewall() && starts_flow(headers)) {
        return Ok(None);
    }
    stage::select_questions(ctx, false.into())?;
    let plan = stage::ask_firewall(ctx)?;
    if ctx.hook == Hook::Xdp || plan.next_step != SlowPathStep::RewriteAndPass {
        return Ok(None);
    }
    stage::prepare_forward_question(ctx)?;
    Ok(Some(
        SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::FirewallAsked),
    ))
}

/// Runs the stages that choose the backend of a new flow.
#[inline(always)]
pub fn select_backend(ctx: Context<'_>) -> Result<PacketPlan, Verdict> {
    let plan = stage::select_slot(ctx)?;
    match plan.next_step {
        SlowPathStep::SelectAfterRefusal => stage::select_after_refusal(ctx),
        _ => Ok(plan),
    }
}

/// Gives a flow whose backend has failed another one, or else repeats the stage `look_up_flow`.
#[inline(always)]
pub fn retry_flow(
    ctx: Context<'_>,
    look_up_flow: impl Fn(Context<'_>) -> Result<PacketPlan, Verdict>,
) -> Result<PacketPlan, Verdict> {
    let mut plan = stage::plan_retry(ctx)?;
    if plan.next_step == SlowPathStep::LookupFlow {
        plan = look_up_flow(ctx)?;
    }
    match plan.next_step {
        // Another CPU has changed the flow meanwhile.
        SlowPathStep::RetryFlow => Err(Verdict::TupleClash),
        _ => Ok(plan),
    }
}
