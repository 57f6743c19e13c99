//! The last stage of the slow path, which carries out the earlier stages' decision: the packet is
//! rewritten and sent, or turned into a response to its sender.

use lb_common::{Hook, Verdict, device};

use crate::{
    forward::{
        fib::{self, FibMacs},
        gue, node_veth,
    },
    packet::{
        frame::{Frame, TcIndexFlag},
        headers::PayloadKind,
    },
    pipeline::stage,
    support::{
        plan::{PacketPlan, SlowPathStep},
        trace,
        workspace::Workspace,
    },
};

/// Rewrites, forwards or answers the packet as `plan` says, and stores the XDP or TC action in
/// `action`. Returns the verdict (the outcome to count), as `Err` if the packet is not sent.
#[inline(always)]
pub fn execute_plan<F: Frame>(
    frame: &mut F,
    plan: PacketPlan,
    action: &mut i32,
) -> Result<Verdict, Verdict> {
    if F::HOOK == Hook::TcIngress
        && plan.next_step.sends_to_next_hop()
        && let Workspace { headers, scratch } = Workspace::for_packet(frame.context())?
        && scratch.fragment_mtu != 0
        // Fragmentation sends a clone.
        && !headers.is_dry_run()
    {
        stage::fragment_ipv4(frame.context())?;
    }
    if matches!(
        plan.verdict,
        Verdict::ReplyNat | Verdict::ReplyLocal | Verdict::ErrorReply
    ) {
        stage::intercept_refusal(frame.context());
    }
    // Look up the scratch memory again: no reference to it may be held while a stage runs.
    let Workspace { headers, scratch } = Workspace::for_packet(frame.context())?;
    let is_error_response = matches!(
        plan.next_step,
        SlowPathStep::Refuse | SlowPathStep::SendPacketTooBig
    );
    let needs_route_to_client =
        is_error_response && !headers.has_vlan_tag() && frame.context().is_forwarded_by_peer();
    if needs_route_to_client {
        fib::lookup_route_for_error_to_client(frame.context(), headers, scratch)?;
    }
    match plan.next_step {
        SlowPathStep::RewriteAndPass
        | SlowPathStep::RewriteAndForward
        | SlowPathStep::RewriteAndDeliverToNode => {
            let decrement_ttl = plan.next_step == SlowPathStep::RewriteAndForward;
            scratch.rev_nat_applied = (F::HOOK == Hook::TcEgress).into();
            if headers.payload_kind == PayloadKind::IcmpError {
                stage::build_control_packet(frame, headers, scratch, plan)?;
            } else {
                trace::trace_tuple_after_nat(headers, &scratch.translated);
                stage::rewrite_packet(frame, headers, scratch, decrement_ttl)?;
                if F::HOOK == Hook::TcEgress {
                    gue::clamp_mss_for_tunnel(frame, headers);
                }
            }
            if F::HOOK == Hook::TcIngress && plan.next_step == SlowPathStep::RewriteAndDeliverToNode
            {
                frame.pop_vlan_tags(headers)?;
                *action = node_veth::deliver_to_stack(frame)?;
                return Ok(plan.verdict);
            }
            if !decrement_ttl {
                if F::HOOK == Hook::TcIngress
                    && matches!(plan.verdict, Verdict::ForwardLocal | Verdict::FirewallAsked)
                {
                    frame.context().add_tc_index_flag(TcIndexFlag::Translated);
                }
                *action = F::PASS;
                return Ok(plan.verdict);
            }
            frame.pop_vlan_tags(headers)?;
            *action = fib::send_to_next_hop(frame, scratch)?;
            return Ok(plan.verdict);
        }
        SlowPathStep::Encapsulate => {
            frame.pop_vlan_tags(headers)?;
            stage::encap(frame.context())?;
            *action = fib::send_to_next_hop(frame, scratch)?;
            return Ok(plan.verdict);
        }
        SlowPathStep::ForwardDsr | SlowPathStep::ForwardToPreviousOwner => {
            if plan.verdict == Verdict::Returned
                && device::hops_to_previous_vip_owner(scratch.fib.macs().smac) == 0
            {
                stage::rewrite_packet(frame, headers, scratch, true)?;
            }
            frame.pop_vlan_tags(headers)?;
            scratch.dst_and_src_macs = [scratch.fib.macs().dmac, scratch.fib.macs().smac];
            *action = frame.send_with_macs(scratch.fib.ifindex, &scratch.dst_and_src_macs)?;
            return Ok(plan.verdict);
        }
        SlowPathStep::ForwardToUnresolvedServer if F::HOOK == Hook::TcIngress => {
            frame.pop_vlan_tags(headers)?;
            *action = fib::send_to_unresolved_next_hop(frame.context(), scratch);
            return Ok(plan.verdict);
        }
        _ => stage::build_control_packet(frame, headers, scratch, plan)?,
    }
    *action = if needs_route_to_client {
        fib::send_to_next_hop(frame, scratch)?
    } else {
        frame.send_out_of_ingress_interface()
    };
    Ok(plan.verdict)
}
