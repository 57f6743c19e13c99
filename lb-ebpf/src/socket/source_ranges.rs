//! Enforces source ranges for clients on the node itself and in its pods. A socket's source address
//! is known only when it sends a packet, so the check runs at cgroup egress. The program is
//! attached only while some service has source ranges.

use aya_ebpf::{
    EbpfContext, helpers::generated::bpf_get_socket_cookie, macros::cgroup_skb,
    programs::SkBuffContext,
};
use lb_common::{Addr, Frontend, Port, Protocol, SocketKey};

use crate::{
    maps::{FRONTENDS, SOCKETS},
    service::affinity,
};

const PASS: i32 = 1;
const DROP: i32 = 0;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// cgroup egress entry point. Drops a packet of a socket that was redirected from a service to a
/// backend, if the packet's source address is outside that service's allowed source ranges.
#[cgroup_skb(egress)]
fn naru_guard(ctx: SkBuffContext) -> i32 {
    match is_source_denied(&ctx) {
        Some(true) => DROP,
        _ => PASS,
    }
}

/// Returns `Some(true)` if the packet starts a flow to a service whose source ranges exclude the
/// sender.
#[inline(always)]
fn is_source_denied(ctx: &SkBuffContext) -> Option<bool> {
    let first_byte: u8 = ctx.load(0).ok()?;
    let (src, dst, protocol, ip_header_len): (_, _, u8, _) = match first_byte >> 4 {
        4 => (
            Addr::from_v4_word(ctx.load(12).ok()?),
            Addr::from_v4_word(ctx.load(16).ok()?),
            ctx.load(9).ok()?,
            usize::from(first_byte & 0x0f) * 4,
        ),
        _ => (
            Addr::from_words(ctx.load(8).ok()?),
            Addr::from_words(ctx.load(24).ok()?),
            ctx.load(6).ok()?,
            40,
        ),
    };
    if protocol == Protocol::Tcp as u8
        && ctx.load::<u8>(ip_header_len + 13).ok()? & (SYN | ACK) != SYN
    {
        return None;
    }
    let port = Port::from_network_order(ctx.load(ip_header_len + 2).ok()?);
    // SAFETY: the helper is called with this program's context.
    let cookie = unsafe { bpf_get_socket_cookie(ctx.as_ptr()) };
    // SAFETY: only this socket writes the entry.
    let peer = unsafe { SOCKETS.get(&SocketKey::new(cookie, dst, port)) }?;
    let frontend = Frontend::new(peer.addr, peer.port, protocol);
    // SAFETY: the value is one word, so it cannot be torn.
    let entry = unsafe { FRONTENDS.get(frontend) }?;
    Some(entry.has_source_ranges() && !affinity::is_source_allowed(src, entry.service_index()))
}
