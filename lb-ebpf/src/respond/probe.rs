//! Handles the agent's test packets. Redirects the frames that check that the TC programs run (hook probes)
//! from TC egress to ingress. Also answers the datagrams with which other nodes test their DSR path to this
//! one (peer probes).

use aya_ebpf::{bindings::BPF_F_INGRESS, helpers::generated::bpf_redirect};
use lb_common::{Family, Hook, Protocol, Tuple, hook_probe, peer_probe, tunnel};

use crate::{
    maps::{PEERS, agent_block_field},
    packet::{
        frame::Frame,
        protocol::{
            ETH_HEADER_LEN, ETHERTYPE_IPV4, IPV4_HEADER_LEN, IPV4_TTL_OFFSET, UDP_HEADER_LEN,
            address_offsets,
        },
        simple,
    },
    permit::WritePermit,
    support::block,
};

/// Records that one of the agent's test frames for the TC hooks has reached this hook, see
/// [`hook_probe`]. Returns the TC action, or `None` if the frame is not a probe of this program's
/// agent.
#[inline(always)]
pub fn record_hook_probe<F: Frame>(permit: WritePermit, frame: &F) -> Option<i32> {
    let ctx = frame.context();
    let [_, protocol]: [u8; 2] = ctx.view.load(ETH_HEADER_LEN + IPV4_TTL_OFFSET)?;
    if protocol != hook_probe::IP_PROTOCOL || ctx.view.load::<u16>(12)? != ETHERTYPE_IPV4 {
        return None;
    }
    let token: hook_probe::HookProbeToken = ctx.view.load(ETH_HEADER_LEN + IPV4_HEADER_LEN)?;
    let probe = find_pending_probe(permit, token)?;
    if F::HOOK == Hook::TcIngress {
        probe.seen |= hook_probe::SEEN_AT_INGRESS;
        return Some(F::DROP);
    }
    probe.seen |= hook_probe::SEEN_AT_EGRESS;
    // SAFETY: the helper takes only integers.
    Some(unsafe { bpf_redirect(ctx.ifindex, BPF_F_INGRESS.into()) } as i32)
}

#[inline(always)]
fn find_pending_probe(
    permit: WritePermit,
    token: hook_probe::HookProbeToken,
) -> Option<&'static mut hook_probe::PendingProbe> {
    let probes = agent_block_field!(pending_probes);
    // SAFETY: the pointer is to a map value, which only the one probe with this token writes.
    let probe = unsafe {
        &mut *permit.unlock(block::element_ptr(probes, hook_probe::locate_probe(token))?)
    };
    let [first, second] = token;
    let is_match = (probe.token[0] == first) & (probe.token[1] == second) & (first | second != 0);
    is_match.then_some(probe)
}

/// Returns whether a datagram has the ports of a peer probe or its reply.
#[inline(always)]
pub fn has_peer_probe_ports(tuple: &Tuple) -> bool {
    tuple.protocol == Protocol::Udp as u8
        && tuple.dst_port == tunnel::PORT
        && tuple.src_port.get() == peer_probe::SOURCE_PORT
}

/// Answers another node's probe of the DSR path, or records the reply to this node's own probe, see
/// [`peer_probe`]. Returns the TC action, or `None` if the frame is neither.
#[inline(always)]
pub fn handle_peer_probe<F: Frame>(permit: WritePermit, frame: &mut F) -> Option<i32> {
    let ctx = frame.context();
    let ip = simple::parse_ip_header(ctx)?;
    let [_, dst_port]: [u16; 2] = ctx.view.load(ip.l4_offset)?;
    if ip.protocol != Protocol::Udp as u8
        || dst_port != tunnel::PORT.network_order()
        || !ctx.is_addressed_to_host
    {
        return None;
    }
    let payload = ip.l4_offset + UDP_HEADER_LEN;
    let kind: [u8; 4] = ctx.view.load(payload)?;
    if kind == peer_probe::REPLY {
        let token: hook_probe::HookProbeToken =
            ctx.view.load(payload + peer_probe::TOKEN_OFFSET)?;
        let seen = match ctx.frame_len() > ip.ip_packet_end_offset {
            true => hook_probe::SEEN_AT_INGRESS,
            false => hook_probe::SEEN_AT_INGRESS | hook_probe::SEEN_WITHOUT_TRAILER,
        };
        find_pending_probe(permit, token)?.seen |= seen;
        return Some(F::DROP);
    }
    // As for DSR itself, the sender is on this link or is a known peer.
    if kind != peer_probe::REQUEST || !ctx.is_dsr_from_peer() && PEERS.get_ptr(&ip.src).is_none() {
        return None;
    }
    let own_mac: [u8; 6] = ctx.view.load(0)?;
    let sender_mac: [u8; 6] = match ctx.is_dsr_from_peer() {
        true => ctx.view.load(payload + peer_probe::MAC_OFFSET)?,
        false => ctx.view.load(6)?,
    };
    // Neither change affects a checksum.
    frame.write_bytes_at(payload, peer_probe::REPLY).ok()?;
    let addresses = ETH_HEADER_LEN + address_offsets(ip.dst.family()).0;
    let swapped = match ip.dst.family() {
        Family::V4 => frame.write_bytes_at(addresses, [ip.dst.v4_word(), ip.src.v4_word()]),
        Family::V6 => frame.write_bytes_at(addresses, [ip.dst.words(), ip.src.words()]),
    };
    match swapped.and_then(|()| frame.write_bytes_at(0, [sender_mac, own_mac])) {
        Ok(()) => Some(frame.send_out_of_ingress_interface()),
        Err(_) => Some(F::DROP),
    }
}
