//! Naru's kernel program: packet → parse → plan → emit → verdict.
//!
//! Every stage returns a typed outcome; only [`run`] turns it into the hook's action.
#![no_std]
#![no_main]
#![feature(asm_experimental_arch, core_intrinsics)]
#![allow(internal_features)]

mod conntrack;
mod forward;
mod maps;
mod packet;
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
use lb_common::{Addr, Family, Hook, Verdict, verdict::Fate};

use crate::{
    packet::{
        frame::{Frame, Tag},
        headers::Headers,
        parse,
        tc::TcFrame,
        xdp::XdpFrame,
    },
    pipeline::{classify, emit, fast_path, slow_path, stage},
    respond::{arp_ndp, probe},
    support::{
        counters,
        scratch::{Counted, Work},
        trace,
    },
};

/// On every interface, for what comes in.
#[xdp(frags)]
fn naru_xdp(ctx: XdpContext) -> u32 {
    xdp(ctx)
}

/// On interfaces whose driver has no XDP. Without `frags`: to those programs the kernel
/// gives a copy of the packet that has lost the length of its link header, which TC
/// ingress then misses (seen with Linux 6.18).
#[xdp]
fn naru_xdp_generic(ctx: XdpContext) -> u32 {
    xdp(ctx)
}

#[inline(always)]
fn xdp(ctx: XdpContext) -> u32 {
    let raw = ctx.as_ptr().cast();
    if let Some(action) = stage::fast(raw) {
        return action;
    }
    let frame = &mut XdpFrame::new(ctx);
    if stage::unwrap(frame.context()).is_ok()
        && let Some(action) = stage::fast(raw)
    {
        return action;
    }
    run(frame) as u32
}

/// On every interface, for what XDP could not emit itself.
#[classifier]
fn naru_tc_ingress(ctx: TcContext) -> i32 {
    let frame = &mut TcFrame::<false>::again(ctx);
    // A veth pair keeps the tags of the node that sent the packet.
    frame.context().clear_tag(Tag::Inspected);
    if let Some(action) = stage::come(frame.context()) {
        return action;
    }
    frame.pull();
    let _ = stage::unwrap(frame.context());
    run(frame)
}

/// The same on interfaces whose packets have no link header, for all that comes in: there is no XDP.
#[classifier]
fn naru_tc_ingress_ip(ctx: TcContext) -> i32 {
    let frame = TcFrame::<false>::again(TcContext::new(ctx.as_ptr().cast()));
    frame.context().clear_tag(Tag::Inspected);
    if fast_path::passes_bare(&ctx) {
        return TcFrame::<false>::PASS;
    }
    let frame = &mut TcFrame::<false>::bare(ctx);
    let _ = stage::unwrap(frame.context());
    run(frame)
}

/// And for what leaves by them.
#[classifier]
fn naru_tc_egress_ip(ctx: TcContext) -> i32 {
    let frame = &mut TcFrame::<true>::again(ctx);
    let action = match naru_tc_restore_ip(frame.context().raw.cast()) {
        TcFrame::<true>::PASS => stage::track_host_flow(frame.context()),
        action => action,
    };
    frame.context().set_tag(Tag::Inspected);
    action
}

/// The slow path of [`naru_tc_egress_ip`], in a stack frame of its own.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_restore_ip(raw: *mut __sk_buff) -> i32 {
    run(&mut TcFrame::<true>::bare(TcContext::new(raw)))
}

/// On every interface, for the replies of local backends and the stack's own connections.
#[classifier]
fn naru_tc_egress(ctx: TcContext) -> i32 {
    let frame = &mut TcFrame::<true>::again(ctx);
    let action = match stage::reply(frame.context()) {
        Some(action) => action,
        None => match naru_tc_restore(frame.context().raw.cast()) {
            TcFrame::<true>::PASS => match stage::track_host_flow(frame.context()) {
                TcFrame::<true>::PASS => stage::go(frame.context()),
                action => action,
            },
            action => action,
        },
    };
    // A lower device sees the packet again, or a tunnel's outer packet.
    frame.context().set_tag(Tag::Inspected);
    action
}

/// The long way of a reply. A function of its own, so that its stack and that of the short way do not
/// add up.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn naru_tc_restore(raw: *mut __sk_buff) -> i32 {
    let frame = &mut TcFrame::<true>::again(TcContext::new(raw));
    frame.pull();
    run(frame)
}

/// On the host's end of a pod's cable, for what the pod sends.
#[classifier]
fn naru_tc_from_pod(ctx: TcContext) -> i32 {
    let frame = &mut TcFrame::<true>::again(ctx);
    fast_path::leave(frame).unwrap_or(TcFrame::<true>::PASS)
}

/// The same for what it gets by the stack.
#[classifier]
fn naru_tc_to_pod(ctx: TcContext) -> i32 {
    let _ = fast_path::delivered(TcFrame::<true>::again(ctx).context());
    TcFrame::<true>::PASS
}

#[inline(always)]
fn run<F: Frame>(frame: &mut F) -> i32 {
    let len = frame.context().view.len() as u64;
    match parsed(frame) {
        Ok(()) => {
            // Never unset, whatever the path: the verifier takes the compiler at its word.
            let mut action = F::DROP;
            let verdict = match process(frame, &mut action) {
                Ok(verdict) => verdict,
                Err(verdict) => {
                    action = stop::<F>(verdict);
                    verdict
                }
            };
            if let Ok(headers) = Headers::of(F::HOOK) {
                log(frame, headers, verdict);
                counters::verdict(F::HOOK, verdict, headers.frame_len());
            }
            action
        }
        Err(mut verdict) => {
            let mut action = stop::<F>(verdict);
            if F::HOOK == Hook::Xdp && verdict == Verdict::NotIp {
                verdict = match arp_ndp::arp(frame) {
                    Ok(()) => {
                        action = frame.send_back();
                        Verdict::ArpAnswered
                    }
                    Err(verdict) => {
                        action = stop::<F>(verdict);
                        verdict
                    }
                };
            }
            if F::HOOK == Hook::TcEgress && verdict == Verdict::NotIp {
                action = probe::begin(frame).unwrap_or(action);
            }
            counters::verdict(F::HOOK, verdict, len);
            action
        }
    }
}

/// Reads the packet's headers. No closure, which would be a function of its own: kernel 6.1
/// counts the stacks of all functions under way together, in steps of 32 bytes.
#[inline(always)]
fn parsed<F: Frame>(frame: &F) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        parse::parse(frame.context(), Headers::of(F::HOOK)?)?;
    } else {
        stage::parse(frame.context())?;
    }
    let (headers, work) = (Headers::of(F::HOOK)?, Work::of(F::HOOK)?);
    work.count.what = Counted::Not as u32;
    trace::begin(&headers.tuple);
    Ok(())
}

/// The action for a packet that is not sent.
#[inline(always)]
fn stop<F: Frame>(verdict: Verdict) -> i32 {
    match verdict.fate() {
        Fate::Pass => F::PASS,
        Fate::Forward | Fate::Refuse | Fate::Drop => F::DROP,
    }
}

/// Plans and carries out; an error is the verdict on a packet that is not sent.
#[inline(always)]
fn process<F: Frame>(frame: &mut F, action: &mut i32) -> Result<Verdict, Verdict> {
    let plan = match F::HOOK {
        Hook::Xdp | Hook::TcIngress => slow_path::plan(frame.context())?,
        Hook::TcEgress => {
            classify::egress(frame.context(), Headers::of(F::HOOK)?, Work::of(F::HOOK)?)?
        }
    };
    emit::emit(frame, plan, action)
}

/// A line for every packet that concerns a service, at level debug. The level is a
/// load-time constant: switched off, the verifier removes all of this.
#[inline(always)]
fn log<F: Frame>(frame: &F, headers: &Headers, verdict: Verdict) {
    if verdict == Verdict::NotOurs {
        return;
    }
    let tuple = &headers.tuple;
    match tuple.family() {
        Family::V4 => debug!(
            frame.logger(),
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
            frame.logger(),
            "hook {}: [{:x} {:x} {:x} {:x}]:{} -> [{:x} {:x} {:x} {:x}]:{} protocol {}: verdict {}",
            F::HOOK as u32,
            word(&tuple.src, 0),
            word(&tuple.src, 1),
            word(&tuple.src, 2),
            word(&tuple.src, 3),
            tuple.src_port.get(),
            word(&tuple.dst, 0),
            word(&tuple.dst, 1),
            word(&tuple.dst, 2),
            word(&tuple.dst, 3),
            tuple.dst_port.get(),
            tuple.protocol,
            verdict as u8,
        ),
    }
}

/// A quarter of an IPv6 address as a number. In words, since an array of its bytes would
/// not fit on the stack beside all else.
#[inline(always)]
fn word(addr: &Addr, quarter: usize) -> u32 {
    u32::from_be(addr.words()[quarter])
}

#[cfg(not(test))]
#[panic_handler]
fn panic(_info: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

/// Helpers that the program calls are for GPL-compatible programs only.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
