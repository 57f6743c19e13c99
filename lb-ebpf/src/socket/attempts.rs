//! Follows the connection attempts of TCP sockets whose `connect()` was rewritten to a backend's
//! address, for [`lb_common::attempt`] and [`lb_common::avoidance`]. Their packets carry no frontend address,
//! so `sock_ops` callbacks report the handshake and the retransmissions.

use aya_ebpf::{
    bindings::{
        BPF_SOCK_OPS_RTO_CB, BPF_SOCK_OPS_RTO_CB_FLAG, BPF_SOCK_OPS_STATE_CB,
        BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TCP_CONNECT_CB, BPF_TCP_CLOSE,
        BPF_TCP_ESTABLISHED, BPF_TCP_SYN_SENT,
    },
    helpers::generated::bpf_get_netns_cookie,
    macros::sock_ops,
    programs::SockOpsContext,
};
use lb_common::{
    Addr, Family, FlowState, Frontend, Port, Protocol, SocketTranslation, Tuple,
    attempt::ConnectionAttemptSample,
    avoidance::{Arrival, Evidence, FlowKind},
};

use crate::{
    conntrack::{attempts, failures, flow},
    internal::frontend,
    permit::WritePermit,
    service::slots,
    socket::translate,
    support::clock,
};

const TCP: u8 = Protocol::Tcp as u8;
/// The return value of a `sock_ops` program that changes neither TCP's behaviour nor the results of
/// other such programs.
const CONTINUE: u32 = 1;

/// Reads a field of the context. The access is volatile because the verifier rejects one that the
/// compiler has narrowed, or merged with another through a computed offset.
macro_rules! read_field {
    ($ctx:ident.$($field:tt)+) => {
        // SAFETY: the pointer is this program's context.
        unsafe { (&raw const (*$ctx.ops).$($field)+).read_volatile() }
    };
}

#[sock_ops]
fn naru_sock_ops(ctx: SockOpsContext) -> u32 {
    // SAFETY: this program has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };
    match ctx.op() {
        BPF_SOCK_OPS_TCP_CONNECT_CB => watch_handshake(permit, &ctx),
        BPF_SOCK_OPS_RTO_CB => count_retransmission(permit, &ctx),
        BPF_SOCK_OPS_STATE_CB => record_end_of_handshake(permit, &ctx),
        _ => None,
    };
    CONTINUE
}

/// Enables the callback for the state changes of a connecting socket that has got a backend.
#[inline(always)]
fn watch_handshake(permit: WritePermit, ctx: &SockOpsContext) -> Option<()> {
    let peer = lookup_connect_translation(ctx)?;
    enable_callback(ctx, BPF_SOCK_OPS_STATE_CB_FLAG)?;
    start_connection_attempt_sample(permit, ctx, peer)
}

#[inline(always)]
fn enable_callback(ctx: &SockOpsContext, flag: u32) -> Option<()> {
    ctx.set_cb_flags((ctx.cb_flags() | flag) as i32).ok()
}

/// Records a connecting socket as a sampled connection attempt, if its backend is due for a sample.
/// Only then does it enable the socket's callback for retransmission timeouts.
#[inline(always)]
fn start_connection_attempt_sample(
    permit: WritePermit,
    ctx: &SockOpsContext,
    peer: &SocketTranslation,
) -> Option<()> {
    let client_port = read_client_port(ctx);
    let now = attempts::read_clock_for_attempt_samples();
    // No packet looks for the sample of a socket, so any tag will do.
    let sample = attempts::reserve_sample(permit, peer.backend, client_port, 0, now)?;
    let service = lookup_service_index(peer)?;
    enable_callback(ctx, BPF_SOCK_OPS_RTO_CB_FLAG)?;
    let ipv4_client = Addr::from_v4_word(read_field!(ctx.local_ip4));
    let client = match peer.addr.family() {
        Family::V4 => ipv4_client,
        Family::V6 => Addr::from_words([
            read_field!(ctx.local_ip6[0]),
            read_field!(ctx.local_ip6[1]),
            read_field!(ctx.local_ip6[2]),
            read_field!(ctx.local_ip6[3]),
        ]),
    };
    *sample = ConnectionAttemptSample {
        tuple: Tuple::new(client, client_port, peer.addr, peer.port, TCP),
        service_index: service,
        backend: peer.backend,
        started_at: now,
        last_sent_at: now,
        is_from_socket_lb: 1,
        ..ConnectionAttemptSample::default()
    };
    Some(())
}

/// Counts a retransmission timeout of the SYN or of the first data.
#[inline(always)]
fn count_retransmission(permit: WritePermit, ctx: &SockOpsContext) -> Option<()> {
    let sample = find_sample_of_socket(permit, ctx)?;
    // The SYN counts as one byte.
    let acknowledged_bytes = read_field!(ctx.bytes_acked);
    let now = attempts::read_clock_for_attempt_samples();
    (acknowledged_bytes <= 1)
        .then(|| sample.count_retransmission_if_late(acknowledged_bytes == 0, now))
}

/// Records whether the backend has accepted or reset the SYN. A socket that closes without having
/// received a segment has got an ICMP error, or was given up by its process.
#[inline(always)]
fn record_end_of_handshake(permit: WritePermit, ctx: &SockOpsContext) -> Option<()> {
    let outcome = match (ctx.arg(0), ctx.arg(1)) {
        (BPF_TCP_SYN_SENT, BPF_TCP_ESTABLISHED) => FlowState::CONFIRMED,
        (BPF_TCP_SYN_SENT, BPF_TCP_CLOSE) if read_field!(ctx.segs_in) != 0 => {
            FlowState::BACKEND_RST
        }
        _ => return None,
    };
    if let Some(sample) = find_sample_of_socket(permit, ctx) {
        sample.state = outcome;
    }
    let peer = lookup_connect_translation(ctx)?;
    if outcome == FlowState::CONFIRMED {
        failures::record_acceptance(permit, peer.backend);
    } else if let Some(service) = lookup_service_index(peer)
        && slots::lookup_slot_table(service).allows_retries()
    {
        // SAFETY: the helper gets this program's context.
        let cookie = unsafe { bpf_get_netns_cookie(ctx.ops.cast()) };
        let client = translate::identify_client_by_netns(cookie);
        let arrival = Arrival::new(FlowKind::Socket, &client, clock::read_coarse_ns());
        let backend = flow::lookup_backend(peer.backend)?;
        failures::announce_refusal(permit, flow::flow_clock_now());
        failures::record_refusal(permit, service, backend, arrival, Evidence::Backend);
    }
    Some(())
}

#[inline(always)]
fn lookup_service_index(peer: &SocketTranslation) -> Option<u32> {
    frontend::lookup_service_index(&mut Frontend::new(peer.addr, peer.port, TCP))
}

/// Returns the sampled connection attempt of this socket, or `None` if it was not sampled or another
/// attempt has overwritten it.
#[inline(always)]
fn find_sample_of_socket(
    permit: WritePermit,
    ctx: &SockOpsContext,
) -> Option<&'static mut ConnectionAttemptSample> {
    let (backend, client_port) = (
        lookup_connect_translation(ctx)?.backend,
        read_client_port(ctx),
    );
    attempts::access_sample(permit, backend, client_port).filter(|sample| {
        sample.is_from_socket_lb != 0
            && sample.backend == backend
            && sample.tuple.src_port == client_port
    })
}

#[inline(always)]
fn lookup_connect_translation(ctx: &SockOpsContext) -> Option<&SocketTranslation> {
    let socket = read_field!(ctx.__bindgen_anon_2.sk);
    if socket.is_null() {
        return None;
    }
    translate::find_connect_translation(socket)
}

#[inline(always)]
fn read_client_port(ctx: &SockOpsContext) -> Port {
    Port::new(read_field!(ctx.local_port) as u16)
}
