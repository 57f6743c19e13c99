//! Execution of a plan: the packet is rewritten and sent, or turned into a response to its sender.

use lb_common::{Hook, Mode, Verdict};

use crate::{
    forward::{fib, gue, next_hop_cache},
    packet::{
        frame::Frame,
        headers::{Headers, PayloadKind},
    },
    pipeline::stage,
    support::{
        plan::{PacketPlan, Step},
        scratch::Scratch,
        trace,
    },
};

/// Executes a plan and stores the XDP or TC action in `action`. `Err` holds the verdict for a
/// packet that is not sent.
#[inline(always)]
pub fn execute_plan<F: Frame>(
    frame: &mut F,
    plan: PacketPlan,
    action: &mut i32,
) -> Result<Verdict, Verdict> {
    // Look up the scratch memory again: no reference to it may be held while a stage runs.
    let (headers, scratch) = (Headers::for_hook(F::HOOK)?, Scratch::for_hook(F::HOOK)?);
    let is_error_response = matches!(plan.step, Step::Refuse | Step::SendPacketTooBig);
    let needs_route_to_client =
        is_error_response && !headers.has_vlan_tag() && frame.context().is_forwarded_by_peer();
    if needs_route_to_client {
        fib::route_response_to_client(frame.context(), headers, scratch)?;
    }
    match plan.step {
        Step::RewriteAndPass | Step::RewriteAndForward => {
            let decrement_ttl = plan.step == Step::RewriteAndForward;
            scratch.rev_nat_applied = (F::HOOK == Hook::TcEgress).into();
            if headers.payload == PayloadKind::IcmpError {
                stage::build_control_packet(frame, headers, scratch, plan)?;
            } else {
                trace::record_translated_tuple(&scratch.translated);
                stage::rewrite_packet(frame, headers, scratch, decrement_ttl)?;
                if F::HOOK == Hook::TcEgress {
                    gue::clamp_mss_for_tunnel(frame, headers);
                }
            }
            if !decrement_ttl {
                *action = F::PASS;
                if F::HOOK == Hook::TcIngress {
                    *action = stage::try_redirect_to_pod(frame.context()).unwrap_or(F::PASS);
                }
                return Ok(plan.verdict);
            }
            frame.pop_vlan_tags(headers)?;
            let macs = [scratch.fib.dmac, scratch.fib.smac];
            *action = frame.send_to_next_hop(scratch.fib.ifindex, macs)?;
            if F::HOOK == Hook::Xdp && plan.verdict == Verdict::ForwardNat {
                next_hop_cache::cache_backend_next_hop(frame.context().ifindex, Mode::Nat, scratch);
            }
            return Ok(plan.verdict);
        }
        Step::Encapsulate | Step::FragmentAndEncapsulate => {
            frame.pop_vlan_tags(headers)?;
            if F::HOOK == Hook::TcIngress && plan.step == Step::FragmentAndEncapsulate {
                stage::fragment_ipv4(frame.context())?;
            }
            stage::encap(frame.context())?;
            *action = frame
                .send_to_next_hop(scratch.fib.ifindex, [scratch.fib.dmac, scratch.fib.smac])?;
            if F::HOOK == Hook::Xdp && plan.verdict == Verdict::ForwardDsr {
                next_hop_cache::cache_tunnel_next_hop(frame.context().ifindex, scratch);
            }
            return Ok(plan.verdict);
        }
        Step::ForwardDsr | Step::ForwardToPreviousOwner => {
            frame.pop_vlan_tags(headers)?;
            scratch.macs = [scratch.fib.dmac, scratch.fib.smac];
            *action = frame.send_with_macs(scratch.fib.ifindex, &scratch.macs)?;
            if F::HOOK == Hook::Xdp && plan.verdict == Verdict::ForwardDsr {
                next_hop_cache::cache_backend_next_hop(frame.context().ifindex, Mode::Dsr, scratch);
            }
            return Ok(plan.verdict);
        }
        _ => stage::build_control_packet(frame, headers, scratch, plan)?,
    }
    *action = if needs_route_to_client {
        frame.send_to_next_hop(scratch.fib.ifindex, [scratch.fib.dmac, scratch.fib.smac])?
    } else {
        frame.send_back()
    };
    Ok(plan.verdict)
}
