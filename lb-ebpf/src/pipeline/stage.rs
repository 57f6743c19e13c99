//! The stages that the verifier walks by themselves.
//!
//! Of what calls a global function the verifier walks each path only up to the call and on from
//! any result that there may be; the function it walks once, whoever calls it and how often.
//! Inlined, the paths of one stage would multiply by those of the next. (The kernel's
//! documentation has it in Documentation/bpf/verifier.rst; since Linux 5.6.)
//!
//! Most stages have the name of the function that they call; `bypass` calls `pod_ip_ingress::arrive`, and
//! `way` calls `fib::leave`. Arguments and results are numbers. All other data is in scratch
//! memory ([`Headers`], [`Work`]), which the caller must look up again after each stage.

use aya_ebpf::{
    bindings::{__sk_buff, xdp_action, xdp_md},
    programs::{TcContext, XdpContext},
};
use lb_common::{Hook, Verdict};

use crate::{
    conntrack::{
        entry, flow,
        host_flow::{self, Outbound},
        snat,
    },
    forward::{fib, gue, offload},
    maps::FAST,
    packet::{
        frame::{Context, Frame, Tag},
        headers::Headers,
        parse,
        tc::TcFrame,
        xdp::XdpFrame,
    },
    pipeline::{classify, fast_path, pod_ip_ingress},
    respond::{arp_ndp, icmp, refuse},
    service::new_flow,
    support::{
        plan::{Plan, Step},
        scratch::Work,
    },
};

/// In place of a step: there is no plan, and the verdict says why.
const STOPPED: u32 = 0xff;

/// What a stage comes to, as a number: the verdict in bits 0–7, the step in 8–15.
#[inline(always)]
fn number(outcome: Result<Plan, Verdict>) -> u32 {
    match outcome {
        Ok(Plan { step, verdict }) => (step as u32) << 8 | verdict as u32,
        Err(verdict) => STOPPED << 8 | verdict as u32,
    }
}

#[inline(always)]
fn outcome(number: u32) -> Result<Plan, Verdict> {
    let verdict = number & 0xff;
    if verdict >= Verdict::COUNT as u32 {
        return Err(Verdict::EmitFailed);
    }
    // SAFETY: verdicts are numbered from 0 to there.
    let verdict = unsafe { core::mem::transmute::<u8, Verdict>(verdict as u8) };
    let step = number >> 8;
    if step > Step::LAST as u32 {
        return Err(verdict);
    }
    // SAFETY: as above.
    let step = unsafe { core::mem::transmute::<u8, Step>(step as u8) };
    Ok(step.with(verdict))
}

/// The encoded success of a stage that returns no plan. No verdict has this number.
const SUCCESS: u32 = Verdict::COUNT as u32;

/// Encodes the result of a stage that returns no plan: [`SUCCESS`], or the number of the verdict.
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

/// A pointer to the context that counts as used: the compiler passes no argument that is not,
/// and the verifier wants it.
#[inline(always)]
fn used<T>(raw: *mut T) -> *mut T {
    let mut raw = raw;
    // SAFETY: copies a register onto itself.
    unsafe { core::arch::asm!("{0} = {0}", inout(reg) raw, options(nostack)) };
    raw
}

/// Defines a stage for both kinds of programs, and how it is called. It must use all of its
/// further arguments.
macro_rules! stage {
    ($(#[$doc:meta])* $name:ident = $($rest:tt)*) => {
        stage! { $(#[$doc])* $name -> Plan, number, outcome, $($rest)* }
    };
    // A stage that decides nothing: it succeeds, or stops the packet with a verdict.
    ($(#[$doc:meta])* $name:ident -> () = $($rest:tt)*) => {
        stage! { $(#[$doc])* $name -> (), encode_status, decode_status, $($rest)* }
    };
    ($(#[$doc:meta])* $name:ident -> $output:ty, $encode:ident, $decode:ident, $xdp:ident, $tc:ident,
     |$frame:ident, $headers:ident, $work:ident $(, $argument:ident)*| $body:expr) => {
        $(#[$doc])*
        #[inline(always)]
        pub fn $name(ctx: Context<'_> $(, $argument: u32)*) -> Result<$output, Verdict> {
            $decode(match ctx.hook {
                Hook::Xdp => $xdp(ctx.raw.cast() $(, $argument)*),
                Hook::TcIngress | Hook::TcEgress => $tc(ctx.raw.cast() $(, $argument)*),
            })
        }

        #[unsafe(no_mangle)]
        #[inline(never)]
        extern "C" fn $xdp(raw: *mut xdp_md $(, $argument: u32)*) -> u32 {
            let $frame = &mut XdpFrame::new(XdpContext::new(used(raw)));
            let (Ok($headers), Ok($work)) = (Headers::of(Hook::Xdp), Work::of(Hook::Xdp)) else {
                return $encode(Err(Verdict::EmitFailed));
            };
            $encode($body)
        }

        #[unsafe(no_mangle)]
        #[inline(never)]
        extern "C" fn $tc(raw: *mut __sk_buff $(, $argument: u32)*) -> u32 {
            const HOOK: Hook = Hook::TcIngress;
            let $frame = &mut TcFrame::<false>::again(TcContext::new(used(raw)));
            let (Ok($headers), Ok($work)) = (Headers::of(HOOK), Work::of(HOOK)) else {
                return $encode(Err(Verdict::EmitFailed));
            };
            $encode($body)
        }
    };
}

/// The short way of a frame; its action, or none where it takes the long one.
#[inline(always)]
pub fn fast(raw: *mut xdp_md) -> Option<u32> {
    if FAST.load() == 0 {
        return None;
    }
    match naru_xdp_fast(raw) {
        STOPPED => None,
        fast_path::WRAP => Some(naru_xdp_fast_wrap(raw)),
        action => Some(action),
    }
}

/// A function of its own: on the stack there is no room for both.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_xdp_fast_wrap(raw: *mut xdp_md) -> u32 {
    let frame = &mut XdpFrame::new(XdpContext::new(raw));
    fast_path::wrap(frame).unwrap_or(xdp_action::XDP_DROP)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_xdp_fast(raw: *mut xdp_md) -> u32 {
    let frame = XdpFrame::new(XdpContext::new(raw));
    fast_path::run(frame.context()).unwrap_or(STOPPED)
}

/// The short way of a frame at TC ingress; its action, or none where it takes the long one.
#[inline(always)]
pub fn come(ctx: Context<'_>) -> Option<i32> {
    if FAST.load() == 0 {
        return None;
    }
    let action = naru_tc_fast(ctx.raw.cast());
    (action != STOPPED).then_some(action as i32)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_fast(raw: *mut __sk_buff) -> u32 {
    let frame = &mut TcFrame::<false>::again(TcContext::new(raw));
    fast_path::come(frame).map_or(STOPPED, |action| action as u32)
}

/// The action for a client's packet that TC ingress has rewritten to a pod, if it goes there past the stack.
#[inline(always)]
pub fn enter(ctx: Context<'_>) -> Option<i32> {
    if ctx.hook != Hook::TcIngress || !offload::is_on() || ctx.came_bare() {
        return None;
    }
    let action = naru_tc_enter(ctx.raw.cast());
    (action != STOPPED).then_some(action as i32)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_enter(raw: *mut __sk_buff) -> u32 {
    let frame = &mut TcFrame::<false>::again(TcContext::new(raw));
    fast_path::enter(frame).map_or(STOPPED, |action| action as u32)
}

/// The short way of a frame at TC egress; its action, or none where it takes the long one.
#[inline(always)]
pub fn reply(ctx: Context<'_>) -> Option<i32> {
    if FAST.load() == 0 {
        return None;
    }
    match naru_tc_reply(ctx.raw.cast()) {
        0 => None,
        step if step == fast_path::Egress::Pass as u32 => Some(TcFrame::<true>::PASS),
        step if step == fast_path::Egress::Track as u32 => Some(track_host_flow(ctx)),
        _ => Some(naru_tc_leave(ctx.raw.cast()) as i32),
    }
}

/// Tracks a packet at TC egress if it is the stack's own, and returns the action.
#[inline(always)]
pub fn track_host_flow(ctx: Context<'_>) -> i32 {
    match naru_tc_track(ctx.raw.cast()) {
        0 => TcFrame::<true>::PASS,
        _ => TcFrame::<true>::DROP,
    }
}

/// Returns 0, or 1 if the packet is dropped.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_track(raw: *mut __sk_buff) -> u32 {
    let frame = &mut TcFrame::<true>::again(TcContext::new(raw));
    let Err(verdict) = track_and_translate(frame) else {
        return 0;
    };
    let len = frame.context().frame_len();
    crate::support::counters::verdict(Hook::TcEgress, verdict, len as u64);
    1
}

#[inline(always)]
fn track_and_translate(frame: &mut TcFrame<true>) -> Result<(), Verdict> {
    const HOOK: Hook = Hook::TcEgress;
    let work = Work::of(HOOK)?;
    if core::mem::take(&mut work.from_stack) == 0 || frame.context().has_tag(Tag::Inspected) {
        return Ok(());
    }
    let translates = match host_flow::track_outbound(Headers::of(HOOK)?, flow::now(), work) {
        Outbound::Unchanged => false,
        Outbound::Translated => true,
        Outbound::NeedsPort => {
            allocate_port(frame.context())?;
            host_flow::record_outbound(Headers::of(HOOK)?, Work::of(HOOK)?)?
        }
    };
    if translates {
        frame.rewrite(Headers::of(HOOK)?, &Work::of(HOOK)?.to, false)?;
    }
    Ok(())
}

/// Searches [`Work::ports`] for a free source port, and leaves it in [`Work::to`].
#[inline(always)]
pub fn allocate_port(ctx: Context<'_>) -> Result<(), Verdict> {
    for attempt in 0..snat::ATTEMPTS {
        if naru_try_port(ctx.hook as u32, attempt) != 0 {
            return Ok(());
        }
    }
    Err(Verdict::PortsExhausted)
}

/// Returns 1 if the port is free. `hook` is the number of a [`Hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_try_port(hook: u32, attempt: u32) -> u32 {
    let hook = match hook {
        0 => Hook::Xdp,
        1 => Hook::TcIngress,
        _ => Hook::TcEgress,
    };
    let (Ok(headers), Ok(work)) = (Headers::of(hook), Work::of(hook)) else {
        return 0;
    };
    snat::try_port(headers, attempt, work).into()
}

/// Sends a reply the way that routing rules want for its frontend's address: the stack has asked them
/// about the pod's. Gives the action.
#[inline(always)]
pub fn go(ctx: Context<'_>) -> i32 {
    naru_tc_go(ctx.raw.cast()) as i32
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_go(raw: *mut __sk_buff) -> u32 {
    let frame = &mut TcFrame::<true>::again(TcContext::new(raw));
    let mut action = None;
    if let Ok(work) = Work::of(Hook::TcEgress)
        && work.restored != 0
    {
        work.restored = 0;
        if fib::is_by_source() {
            action = fib::go(frame);
        }
    }
    action.unwrap_or(TcFrame::<true>::PASS) as u32
}

/// Returns a [`fast_path::Egress`], or 0 for the slow path.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_reply(raw: *mut __sk_buff) -> u32 {
    let frame = &mut TcFrame::<true>::again(TcContext::new(raw));
    fast_path::reply(frame).map_or(0, |step| step as u32)
}

/// Lets a reply leave that is its frontend's now: learns how, unless routing rules have their say. A
/// function of its own: on the stack there is no room for both.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_leave(raw: *mut __sk_buff) -> u32 {
    let frame = &mut TcFrame::<true>::again(TcContext::new(raw));
    let action = if fib::is_by_source() {
        fib::go(frame)
    } else {
        let headers = Headers::of(Hook::TcEgress).ok();
        headers.and_then(|it| offload::learn(frame.context(), it, false));
        None
    };
    action.unwrap_or(TcFrame::<true>::PASS) as u32
}

stage! {
    /// Reads the headers of the frame.
    parse -> () = naru_xdp_parse, naru_tc_parse,
    |frame, headers, _work| parse::parse(frame.context(), headers)
}

stage! {
    /// Tells what a packet that came in is to a service.
    arrive = naru_xdp_arrive, naru_tc_arrive,
    |frame, headers, work| classify::arrive(frame.context(), headers, work)
}

stage! {
    /// Sees to what comes by no frontend.
    bypass = naru_xdp_bypass, naru_tc_bypass,
    |_frame, headers, work| pod_ip_ingress::arrive(headers, work)
}

stage! {
    /// Finds the flow of a client's packet.
    find = naru_xdp_find, naru_tc_find,
    |frame, headers, work| new_flow::find(frame.context(), headers, work)
}

stage! {
    /// Gives a packet back to the node that had the VIP before.
    give_back = naru_xdp_give_back, naru_tc_give_back,
    |frame, headers, work| new_flow::give_back(frame.context(), headers, work)
}

stage! {
    /// Begins a flow, or goes on with one without a record.
    begin = naru_xdp_begin, naru_tc_begin,
    |_frame, headers, work| new_flow::begin(headers, &work.arrival, &mut work.search)
}

stage! {
    /// Gives the flow that begins to a backend.
    take = naru_xdp_take, naru_tc_take,
    |_frame, headers, work| new_flow::take(headers, work)
}

stage! {
    /// Begins it with one that sees it by another source, or that is elsewhere.
    reach = naru_xdp_reach, naru_tc_reach,
    |frame, headers, work| new_flow::reach(frame.context(), headers, work)
}

stage! {
    /// Ends that.
    settle -> () = naru_xdp_settle, naru_tc_settle,
    |_frame, headers, work| {
        new_flow::settle(headers, work);
        Ok(())
    }
}

stage! {
    /// Records the flow that has begun.
    store -> () = naru_xdp_store, naru_tc_store,
    |_frame, headers, work| entry::store(headers, work)
}

stage! {
    /// Puts the packet into one to another node.
    wrap -> () = naru_xdp_wrap, naru_tc_wrap,
    |frame, headers, work| gue::wrap(frame, headers, work)
}

stage! {
    /// Leaves a half of the packet.
    halve -> () = naru_xdp_halve, naru_tc_halve,
    |frame, headers, work| gue::halve(frame, headers, work)
}

stage! {
    /// Takes the packet out of one from another node, if it is in such.
    unwrap -> () = naru_xdp_unwrap, naru_tc_unwrap,
    |frame, _headers, _work| gue::unwrap(frame)
}

stage! {
    /// Finds the flow that an ICMP error is about.
    inbound = naru_xdp_inbound, naru_tc_inbound,
    |frame, headers, work| icmp::inbound(frame.context(), headers, work)
}

stage! {
    /// Finds the way for a packet whose plan, as a number, says that it leaves.
    way = naru_xdp_way, naru_tc_way,
    |frame, headers, work, plan| {
        outcome(plan).and_then(|plan| fib::leave(frame.context(), headers, work, plan))
    }
}

/// Finds the way for [`Work::to`] to leave towards [`Work::hop`]; gives the plan, or what to do
/// instead.
#[inline(always)]
pub fn leave(ctx: Context<'_>, plan: Plan) -> Result<Plan, Verdict> {
    way(ctx, number(Ok(plan)))
}

stage! {
    /// Rewrites the frame to [`Work::to`], on its next hop if `hop` is not 0.
    rewritten -> () = naru_xdp_rewrite, naru_tc_rewrite,
    |frame, headers, work, hop| frame.rewrite(headers, &work.to, hop != 0)
}

/// Rewrites the frame to [`Work::to`], on its next hop if `hop`.
#[inline(always)]
pub fn rewrite<F: Frame>(
    frame: &mut F,
    headers: &mut Headers,
    work: &Work,
    hop: bool,
) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        return frame.rewrite(headers, &work.to, hop);
    }
    rewritten(frame.context(), hop.into())
}

stage! {
    /// Makes the frame what a plan, as a number, asks for, where that is no packet of a flow as
    /// it came: an answer, or an ICMP error.
    compose = naru_xdp_compose, naru_tc_compose,
    |frame, headers, work, plan| {
        outcome(plan).and_then(|plan| composed(frame, headers, work, plan.step).map(|()| plan))
    }
}

#[inline(always)]
fn composed<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    work: &mut Work,
    step: Step,
) -> Result<(), Verdict> {
    match step {
        Step::Advertise => arp_ndp::advertise(frame, work),
        Step::Echo => icmp::echo(frame, headers),
        Step::Refuse => refuse::refuse(frame, headers),
        Step::TooBig => refuse::too_big(frame, headers, work),
        Step::Deliver | Step::Send => icmp::translate(frame, headers, work, step == Step::Send),
        _ => Ok(()),
    }
}

/// Makes the frame what a plan asks for that is no packet of a flow as it came.
#[inline(always)]
pub fn make<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    work: &mut Work,
    plan: Plan,
) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        return composed(frame, headers, work, plan.step);
    }
    compose(frame.context(), number(Ok(plan))).map(drop)
}
