//! The ingress slow path. Runs the stages in a fixed order, each at most once per packet.

use lb_common::Verdict;

use crate::{
    conntrack::fragment,
    packet::{
        frame::Context,
        headers::{Headers, PayloadKind},
    },
    pipeline::stage,
    support::{
        plan::{PacketPlan, Step},
        scratch::{Scratch, TrackedDirections},
    },
};

/// Runs the slow path stages for an incoming packet and returns the final plan.
#[inline(always)]
pub fn plan_ingress(ctx: Context<'_>) -> Result<PacketPlan, Verdict> {
    let mut plan = stage::classify_ingress(ctx)?;
    if plan.step == Step::LookupFlow {
        plan = stage::lookup_flow(ctx)?;
    } else if plan.step == Step::HandlePodIp {
        plan = stage::handle_pod_ip_packet(ctx)?;
    } else if plan.step == Step::LookupQuotedFlow {
        plan = stage::plan_inbound_icmp_error(ctx)?;
    }
    if plan.step == Step::ForwardToPreviousOwner {
        plan = stage::forward_to_previous_owner(ctx)?;
    }
    if plan.step == Step::SelectSlot {
        plan = stage::select_slot(ctx)?;
    }
    if plan.step == Step::NewLocalFlow {
        plan = stage::new_local_flow(ctx)?;
    }
    if plan.step == Step::NewNatOrDsrFlow {
        plan = stage::new_nat_or_dsr_flow(ctx)?;
        if Scratch::for_hook(ctx.hook)?.port_search.port_count != 0 {
            stage::alloc_snat_port(ctx)?;
        }
        stage::finish_new_flow(ctx)?;
    }
    if Scratch::for_hook(ctx.hook)?.new_flow.directions != TrackedDirections::Untracked as u32 {
        let inserted = stage::insert_flow_entry(ctx);
        // A packet for the VIP's previous owner is forwarded even if its flow entry could not be
        // inserted.
        if plan.verdict != Verdict::Returned {
            inserted?;
        }
    }
    if plan.step.needs_next_hop() {
        plan = stage::resolve_next_hop(ctx, plan)?;
    }
    // Look up the scratch memory again: no reference to it may be held while a stage runs.
    let (headers, scratch) = (Headers::for_hook(ctx.hook)?, Scratch::for_hook(ctx.hook)?);
    // A refused packet leaves no fragment entry and is not counted for a service.
    if headers.payload == PayloadKind::Ports && plan.step != Step::Refuse {
        fragment::cache_ports(headers, scratch.classification.now);
        scratch.pending_stats.add_to_counters(headers);
    }
    Ok(plan)
}
