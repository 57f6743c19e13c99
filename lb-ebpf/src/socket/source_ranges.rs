//! Who may use a service from the node itself and from its pods. The socket has its address once a
//! packet leaves it, so whether that is admitted is asked here, and only while some service has ranges.

use aya_ebpf::{
    EbpfContext, helpers::generated::bpf_get_socket_cookie, macros::cgroup_skb,
    programs::SkBuffContext,
};
use lb_common::{Addr, Frontend, Port, Protocol, Socket};

use crate::{
    maps::{FRONTENDS, SOCKETS},
    service::affinity,
};

const PASS: i32 = 1;
const DROP: i32 = 0;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// For what leaves by a socket whose peer was translated.
#[cgroup_skb(egress)]
fn naru_guard(ctx: SkBuffContext) -> i32 {
    match is_denied(&ctx) {
        Some(true) => DROP,
        _ => PASS,
    }
}

/// Whether the packet begins a flow to a service that its sender may not use.
#[inline(always)]
fn is_denied(ctx: &SkBuffContext) -> Option<bool> {
    let first: u8 = ctx.load(0).ok()?;
    let (src, dst, protocol, header): (_, _, u8, _) = match first >> 4 {
        4 => (
            Addr::from_v4_word(ctx.load(12).ok()?),
            Addr::from_v4_word(ctx.load(16).ok()?),
            ctx.load(9).ok()?,
            usize::from(first & 0x0f) * 4,
        ),
        _ => (
            Addr::from_words(ctx.load(8).ok()?),
            Addr::from_words(ctx.load(24).ok()?),
            ctx.load(6).ok()?,
            40,
        ),
    };
    if protocol == Protocol::Tcp as u8 && ctx.load::<u8>(header + 13).ok()? & (SYN | ACK) != SYN {
        return None;
    }
    let port = Port::from_word(ctx.load(header + 2).ok()?);
    // SAFETY: a helper on this run's context.
    let cookie = unsafe { bpf_get_socket_cookie(ctx.as_ptr()) };
    // SAFETY: the entry is this socket's own.
    let peer = unsafe { SOCKETS.get(&Socket::new(cookie, dst, port)) }?;
    let frontend = Frontend::new(peer.addr, peer.port, protocol);
    // SAFETY: the value is one word.
    let entry = unsafe { FRONTENDS.get(frontend) }?;
    Some(entry.is_guarded() && !affinity::is_admitted(src, entry.service()))
}
