//! Plan → what leaves: the packet is changed and sent, or made the answer to itself.

use lb_common::{Hook, Mode, Verdict};

use crate::{
    forward::{fib, gue, next_hop_cache},
    packet::{
        frame::Frame,
        headers::{Headers, Payload},
    },
    pipeline::stage,
    support::{
        plan::{Plan, Step},
        scratch::Work,
        trace,
    },
};

/// Carries out a plan; the hook's action is then in `action`. An error is the verdict on a packet
/// that is not sent.
#[inline(always)]
pub fn emit<F: Frame>(frame: &mut F, plan: Plan, action: &mut i32) -> Result<Verdict, Verdict> {
    // As the stages have left them: no reference to them lives while one runs.
    let (headers, work) = (Headers::of(F::HOOK)?, Work::of(F::HOOK)?);
    let refuses = matches!(plan.step, Step::Refuse | Step::TooBig);
    let sent_on = refuses && !headers.is_tagged() && frame.context().is_sent_on();
    if sent_on {
        fib::way_back(frame.context(), headers, work)?;
    }
    match plan.step {
        Step::Deliver | Step::Send => {
            let hop = plan.step == Step::Send;
            work.restored = (F::HOOK == Hook::TcEgress).into();
            if headers.payload == Payload::Error {
                stage::make(frame, headers, work, plan)?;
            } else {
                trace::rewritten(&work.to);
                stage::rewrite(frame, headers, work, hop)?;
                if F::HOOK == Hook::TcEgress {
                    gue::limit(frame, headers);
                }
            }
            if !hop {
                *action = F::PASS;
                if F::HOOK == Hook::TcIngress {
                    *action = stage::enter(frame.context()).unwrap_or(F::PASS);
                }
                return Ok(plan.verdict);
            }
            frame.untag(headers)?;
            let link = [work.fib.dmac, work.fib.smac];
            *action = frame.send(work.fib.ifindex, link)?;
            if F::HOOK == Hook::Xdp && plan.verdict == Verdict::ForwardNat {
                next_hop_cache::learn(frame.context().ifindex, Mode::Nat, work);
            }
            return Ok(plan.verdict);
        }
        Step::Tunnel | Step::Halves => {
            frame.untag(headers)?;
            if F::HOOK == Hook::TcIngress && plan.step == Step::Halves {
                stage::halve(frame.context())?;
            }
            stage::wrap(frame.context())?;
            *action = frame.send(work.fib.ifindex, [work.fib.dmac, work.fib.smac])?;
            if F::HOOK == Hook::Xdp && plan.verdict == Verdict::ForwardDsr {
                next_hop_cache::learn_tunnel(frame.context().ifindex, work);
            }
            return Ok(plan.verdict);
        }
        Step::HandOver | Step::GiveBack => {
            frame.untag(headers)?;
            work.link = [work.fib.dmac, work.fib.smac];
            *action = frame.hand_over(work.fib.ifindex, &work.link)?;
            if F::HOOK == Hook::Xdp && plan.verdict == Verdict::ForwardDsr {
                next_hop_cache::learn(frame.context().ifindex, Mode::Dsr, work);
            }
            return Ok(plan.verdict);
        }
        _ => stage::make(frame, headers, work, plan)?,
    }
    *action = if sent_on {
        frame.send(work.fib.ifindex, [work.fib.dmac, work.fib.smac])?
    } else {
        frame.send_back()
    };
    Ok(plan.verdict)
}
