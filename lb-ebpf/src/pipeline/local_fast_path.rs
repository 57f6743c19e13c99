//! The fast path between the node and its local backends: reverse NAT at TC egress, and the host
//! bypass in both directions. All other packets take the slow path or the host stack, which must
//! give the same result.

use lb_common::{Addr, Hook, Verdict, flow::tcp_flag};

use crate::{
    conntrack::{
        flow,
        host_cache::{self, PassThroughCacheSlot, PassThroughDirection},
        local_backend,
    },
    forward::{fib, gue, offload, tunnel_port},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        simple::{FastPathIpHeader, FastPathPacket, parse_ip_header, parse_l4_header},
    },
    permit::WritePermit,
    support::{addresses::is_absent_from_address_bloom_filter, counters, workspace::Workspace},
};

/// Redirects a packet to a local backend's pod, bypassing the host stack. Returns the TC action, or
/// `None` if the flow may not bypass the stack.
#[inline(always)]
pub fn redirect_to_pod<F: Frame>(permit: WritePermit, frame: &mut F) -> Option<i32> {
    let packet = parse_local_backend_packet(frame.context(), |network| network.dst)?;
    if packet.ttl <= 1 || !frame.context().is_addressed_to_host {
        return None;
    }
    let Some(next_hop) = offload::lookup_next_hop_for_stack_bypass(frame.context(), &packet) else {
        // The address filter also has the node's address if a backend is in the node's network. Tuples
        // rarely clash with TCP, whose short connections would pay for the lookup.
        if packet.is_tcp()
            || local_backend::lookup_by_reply_source(&packet.tuple.reversed()).is_some()
        {
            frame
                .context()
                .add_tc_index_flag(TcIndexFlag::AddressedToBackend);
        }
        return None;
    };
    frame
        .decrement_ttl(packet.tuple.family(), packet.ttl)
        .ok()?;
    // A pod's own stack ignores the MAC addresses of a redirected frame, but a guest behind it does not.
    let scratch = &mut Workspace::for_hook(permit, F::HOOK).ok()?.scratch;
    scratch.set_macs(next_hop.dst_mac, next_hop.src_mac);
    frame.write_bytes_at(0, scratch.dst_and_src_macs).ok()?;
    Some(offload::redirect_to_veth_peer(next_hop.ifindex))
}

/// The next step for a packet after the fast path of TC egress.
pub enum EgressFastPathOutcome {
    /// Transmit the packet without further processing.
    Pass = 1,
    /// The packet is a reply that has had reverse NAT. It may need a new route because of policy
    /// routing rules, or its next hop may be cached so that later replies can skip the host stack.
    CheckRoute = 2,
    /// The host sent the packet from an address that Naru also uses, so its connection must be
    /// tracked.
    TrackHostFlow = 3,
}

/// Runs the TC egress fast path, which applies reverse NAT to replies from local backends. Returns
/// `None` if the packet needs the slow path.
#[inline(always)]
pub fn run_egress_fast_path<F: Frame>(
    permit: WritePermit,
    frame: &mut F,
) -> Option<EgressFastPathOutcome> {
    let network = parse_ip_header(frame.context())?;
    let may_be_reply = !is_absent_from_address_bloom_filter(Hook::TcEgress, &network.src);
    // The XDP address filter contains every address that Naru uses.
    let may_need_tracking = !frame
        .context()
        .has_tc_index_flag(TcIndexFlag::SkipHostTracking)
        && !is_absent_from_address_bloom_filter(Hook::Xdp, &network.src);
    if !may_be_reply && !may_need_tracking {
        return Some(count_non_service_packet(
            permit,
            network.ip_packet_end_offset,
            EgressFastPathOutcome::Pass,
        ));
    }
    let packet = parse_l4_header(frame.context().view, &network)?;
    if may_be_reply {
        if packet.changes_tcp_state() {
            offload::clear_bypass_entry_on_syn(permit, &packet);
        }
        if reverse_nat_local_backend_reply(permit, frame, &packet, false).is_some() {
            return Some(
                match offload::is_host_stack_bypass_enabled() || fib::has_policy_routing_rules() {
                    true => EgressFastPathOutcome::CheckRoute,
                    false => EgressFastPathOutcome::Pass,
                },
            );
        }
    }
    if host_cache::is_cacheable_packet(packet.tuple.protocol, packet.tcp_flags)
        && !tunnel_port::has_tunnel_port(&packet.tuple)
        && PassThroughCacheSlot::locate(&packet.tuple.reversed(), flow::flow_clock_now())
            .is_some_and(|slot| slot.is_pass_through_cached(PassThroughDirection::Outbound))
    {
        return Some(count_non_service_packet(
            permit,
            packet.ip_packet_end_offset,
            EgressFastPathOutcome::Pass,
        ));
    }
    if may_be_reply {
        return None;
    }
    packet.copy_to_headers(&mut Workspace::for_hook(permit, Hook::TcEgress).ok()?.headers);
    Workspace::for_hook(permit, Hook::TcEgress)
        .ok()?
        .scratch
        .may_be_hosts_own_connection = 1;
    Some(count_non_service_packet(
        permit,
        packet.ip_packet_end_offset,
        EgressFastPathOutcome::TrackHostFlow,
    ))
}

/// Counts an outgoing frame of `len` bytes that is not a backend's reply, and returns `outcome`.
#[inline(always)]
fn count_non_service_packet(
    permit: WritePermit,
    len: usize,
    outcome: EgressFastPathOutcome,
) -> EgressFastPathOutcome {
    counters::count_verdict(permit, Hook::TcEgress, Verdict::NotOurs, len as u64);
    outcome
}

/// Rewrites the source of a local backend's reply to its frontend, and decrements the TTL if
/// requested. Returns `None` if the fast path cannot translate the packet.
#[inline(always)]
fn reverse_nat_local_backend_reply<F: Frame>(
    permit: WritePermit,
    frame: &mut F,
    packet: &FastPathPacket,
    decrement_ttl: bool,
) -> Option<()> {
    // Without ACK, a SYN means that the backend is opening a connection of its own, as a client.
    // An RST may have to be held back, or lead to a retry.
    if packet.tcp_flags & tcp_flag::RST != 0 || packet.is_initial_syn() {
        return None;
    }
    local_backend::lookup_by_reply_source(&packet.tuple)?;
    let headers = &mut Workspace::for_hook(permit, F::HOOK).ok()?.headers;
    packet.copy_to_headers(headers);
    let mut translated = packet.tuple;
    let (_, service, backend) =
        flow::lookup_reply_flow(headers, flow::flow_clock_now(), &mut translated)?;
    // If the source remained the pod IP, TC egress of the uplink would mistake the packet for
    // another reply.
    if decrement_ttl && translated.src.nonzero_if_different(&packet.tuple.src) == 0 {
        return None;
    }
    frame
        .rewrite_tuple(headers, &translated, decrement_ttl)
        .ok()?;
    gue::clamp_mss_for_tunnel(frame, headers);
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_packet_to_client(permit, service, backend, bytes);
    counters::count_verdict(permit, Hook::TcEgress, Verdict::ReplyLocal, bytes);
    Some(())
}

/// Applies reverse NAT to a reply at the pod's veth and redirects it to the uplink, bypassing the
/// host stack. Returns the TC action, or `None` if the reply must go through the stack.
#[inline(always)]
pub fn redirect_from_pod<F: Frame>(permit: WritePermit, frame: &mut F) -> Option<i32> {
    let packet = parse_local_backend_packet(frame.context(), |network| network.src)?;
    if packet.ttl <= 1 {
        return None;
    }
    let next_hop = offload::lookup_next_hop_for_stack_bypass(frame.context(), &packet)?;
    if !offload::may_pod_bypass_stack(frame.context()) {
        return None;
    }
    reverse_nat_local_backend_reply(permit, frame, &packet, true)?;
    let scratch = &mut Workspace::for_hook(permit, F::HOOK).ok()?.scratch;
    scratch.set_macs(next_hop.dst_mac, next_hop.src_mac);
    frame
        .send_with_macs(next_hop.ifindex, &scratch.dst_and_src_macs)
        .ok()
}

/// Caches the next hop of a client's packet that the host stack delivers to a pod, so that later
/// packets of the flow can bypass the stack.
///
/// Ignores a packet that netfilter has translated, as for a `hostPort`. One of Naru's own flows may
/// have the same tuple after DNAT. That flow must keep passing the stack, where conntrack resolves the
/// clash by changing its source port.
#[inline(always)]
pub fn learn_path_to_pod(permit: WritePermit, ctx: Context<'_>) -> Option<()> {
    let packet = parse_local_backend_packet(ctx, |network| network.dst)?;
    if packet.changes_tcp_state() {
        offload::clear_bypass_entry_on_syn(permit, &packet);
    } else if ctx.has_tc_index_flag(TcIndexFlag::AddressedToBackend)
        && offload::is_from_attached_interface(ctx)
        && offload::may_pod_bypass_stack(ctx)
    {
        let headers = &mut Workspace::for_hook(permit, Hook::TcEgress).ok()?.headers;
        packet.copy_to_headers(headers);
        offload::learn_next_hop_for_stack_bypass(permit, ctx, headers, true)?;
    }
    Some(())
}

/// Parses a TCP or UDP packet for the fast path if the address picked by `select_addr` (source or
/// destination) may belong to a backend on this node.
#[inline(always)]
fn parse_local_backend_packet(
    ctx: Context<'_>,
    select_addr: impl Fn(&FastPathIpHeader) -> Addr,
) -> Option<FastPathPacket> {
    let network = parse_ip_header(ctx).filter(|network| {
        !is_absent_from_address_bloom_filter(Hook::TcEgress, &select_addr(network))
    })?;
    parse_l4_header(ctx.view, &network)
}
