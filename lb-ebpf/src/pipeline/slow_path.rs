//! The way of a packet that came in, from stage to stage: each has its turn once at most.

use lb_common::Verdict;

use crate::{
    conntrack::fragment,
    packet::{
        frame::Context,
        headers::{Headers, Payload},
    },
    pipeline::stage,
    support::{
        plan::{Plan, Step},
        scratch::{Recorded, Work},
    },
};

/// Decides what shall become of the packet.
#[inline(always)]
pub fn plan(ctx: Context<'_>) -> Result<Plan, Verdict> {
    let mut plan = stage::arrive(ctx)?;
    if plan.step == Step::Find {
        plan = stage::find(ctx)?;
    } else if plan.step == Step::Bypass {
        plan = stage::bypass(ctx)?;
    } else if plan.step == Step::FindQuoted {
        plan = stage::inbound(ctx)?;
    }
    if plan.step == Step::GiveBack {
        plan = stage::give_back(ctx)?;
    }
    if plan.step == Step::Begin {
        plan = stage::begin(ctx)?;
    }
    if plan.step == Step::Take {
        plan = stage::take(ctx)?;
    }
    if plan.step == Step::Reach {
        plan = stage::reach(ctx)?;
        if Work::of(ctx.hook)?.ports.count != 0 {
            stage::allocate_port(ctx)?;
        }
        stage::settle(ctx)?;
    }
    if Work::of(ctx.hook)?.begun.ways != Recorded::Not as u32 {
        let recorded = stage::store(ctx);
        // Without a record it goes back all the same.
        if plan.verdict != Verdict::Returned {
            recorded?;
        }
    }
    if plan.step.leaves() {
        plan = stage::leave(ctx, plan)?;
    }
    // As the stages have left them: no reference to them lives while one runs.
    let (headers, work) = (Headers::of(ctx.hook)?, Work::of(ctx.hook)?);
    // What nobody serves leaves nothing behind.
    if headers.payload == Payload::Ports && plan.step != Step::Refuse {
        fragment::record(headers, work.arrival.now);
        work.count.add(headers);
    }
    Ok(plan)
}
