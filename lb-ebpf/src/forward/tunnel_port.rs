//! Keeps the host's own senders out of the peers' tunnel port.

use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use lb_common::{Protocol, Tuple, Verdict, peer_probe, tunnel::PORT};

use crate::{
    maps::PEERS,
    packet::{frame::Context, headers::Headers, protocol::UDP_HEADER_LEN},
};

/// Fails for a datagram of the host's stack that a peer would decapsulate. The peer trusts the source address, which
/// this host's processes and masqueraded containers share. Only the agent's probes may pass.
#[inline(always)]
pub fn check_host_datagram(ctx: Context<'_>, headers: &Headers) -> Result<(), Verdict> {
    let tuple = &headers.tuple;
    let is_for_peer = has_tunnel_port(tuple)
        && PEERS.get_ptr(&tuple.dst).is_some()
        // This host may be the router between two peers.
        && PEERS.get_ptr(&tuple.src).is_none();
    if !is_for_peer {
        return Ok(());
    }
    let (mut kind, offset) = ([0_u8; 4], (headers.l4_offset() + UDP_HEADER_LEN) as u32);
    // SAFETY: the helper gets this program's context and a buffer of that length, which stays zero if it fails. A
    // socket's payload is often outside the linear area.
    unsafe { bpf_skb_load_bytes(ctx.raw, offset, kind.as_mut_ptr().cast(), 4) };
    // The other datagrams of a GSO packet could have any content.
    match kind {
        peer_probe::REQUEST | peer_probe::REPLY if ctx.is_non_gso_skb() => Ok(()),
        _ => Err(Verdict::TunnelDenied),
    }
}

/// Returns whether a packet is a datagram to the tunnel port.
#[inline(always)]
pub fn has_tunnel_port(tuple: &Tuple) -> bool {
    tuple.dst_port == PORT && tuple.protocol == Protocol::Udp as u8
}
