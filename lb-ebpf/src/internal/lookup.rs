//! Stages that find the existing flow of a packet or ICMP error, for connections that pods and the
//! node's own processes open to services.

use lb_common::{
    BackendId, Flow, FlowOrigin, FlowState, ForwardingMode, Frontend, Protocol, SocketTranslation,
    Tuple, Verdict, flow::tcp_flag,
};

use crate::{
    conntrack::{
        entry,
        flow::{self, backend_for_established_flow, lookup_healthy_backend},
        fragment,
        table::{self, Prefetch},
    },
    internal::{datagram_peers, delivery, forgotten, frontend},
    maps::{FLOWS, LEAVE_GONE, REPLIES},
    packet::{
        frame::Context,
        headers::{Headers, PayloadKind},
        simple::FastPathPacket,
    },
    permit::WritePermit,
    service::slots,
    support::{
        plan::{PacketPlan, SlowPathStep},
        scratch::{Scratch, StatsDirection},
    },
};

/// The relation of a packet on a pod's veth to the services.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NatNeed {
    /// The packet certainly needs no NAT on this veth.
    None,
    /// The packet is a reply to another pod, and gets reverse NAT when it enters that pod.
    AtOtherPod,
    /// The packet may need NAT on this veth.
    Possible,
    /// The packet matches a fingerprint in `FLOWS`, so it is no reply to an outside client.
    AsRequest,
}

impl NatNeed {
    #[inline(always)]
    const fn possible_if(condition: bool) -> Self {
        if condition {
            Self::Possible
        } else {
            Self::None
        }
    }
}

/// Returns whether a packet that a pod has sent needs NAT.
#[inline(always)]
pub fn find_nat_need_of_packet_from_pod(ctx: Context<'_>, packet: &FastPathPacket) -> NatNeed {
    let tuple = &packet.tuple;
    let may_start_flow = !packet.is_tcp() || packet.is_initial_syn();
    if packet.is_initial_syn() {
        entry::prefetch_for_unknown_tuple(tuple);
    }
    // A miss reads two buckets that no other packet of the connection needs, so the likelier table comes first.
    let is_likely_reply = !may_start_flow && tuple.src_port.get() < tuple.dst_port.get();
    if !is_likely_reply && has_flow_entry(tuple) {
        return NatNeed::AsRequest;
    }
    if let Some(reply) = entry::find_reply_entry_with_prefetch(tuple, Prefetch::FirstBucket) {
        let (origin, _) =
            FlowOrigin::unpack_origin_and_service_index(reply.rev_nat_data.service_index);
        let is_for_other_pod = origin == FlowOrigin::Pod
            && (tuple.src).nonzero_if_different(&reply.rev_nat_data.client_tuple.src) != 0;
        return if is_for_other_pod {
            NatNeed::AtOtherPod
        } else {
            NatNeed::Possible
        };
    }
    if is_likely_reply && has_flow_entry(tuple) {
        return NatNeed::AsRequest;
    }
    NatNeed::possible_if(match may_start_flow {
        false => forgotten::has_untranslated_segment(tuple),
        true => {
            lookup_service_by_destination(tuple).is_some()
                || has_reply_entry(&tuple.reversed())
                || datagram_peers::find_backends_of_sending_socket(ctx, tuple).is_some()
        }
    })
}

/// Returns whether a packet to a pod may be a service's reply, because its tuple matches a fingerprint
/// in `REPLIES`.
#[inline(always)]
pub fn find_nat_need_of_packet_to_pod(_ctx: Context<'_>, packet: &FastPathPacket) -> NatNeed {
    NatNeed::possible_if(has_reply_entry(&packet.tuple))
}

#[inline(always)]
fn has_flow_entry(tuple: &Tuple) -> bool {
    table::find_entry_with_prefetch(&FLOWS, &table::flow_key(tuple), Prefetch::FirstBucket)
        .is_some()
}

#[inline(always)]
fn has_reply_entry(tuple: &Tuple) -> bool {
    table::find_entry_with_prefetch(&REPLIES, &table::reply_key(tuple), Prefetch::FirstBucket)
        .is_some()
}

/// Looks up the flow of a packet that a pod or the node has sent as a client.
#[inline(always)]
pub fn lookup_flow_of_client_packet(
    permit: WritePermit,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let now = reset_scratch_for_packet(scratch);
    if headers.payload_kind == PayloadKind::IcmpError {
        return Ok(SlowPathStep::LookupQuotedFlow.into_intermediate_plan());
    }
    if headers.payload_kind != PayloadKind::Ports
        || !fragment::restore_ports_of_later_fragment(headers, now)
    {
        return Err(Verdict::NotOurs);
    }
    let Some((found, tuples)) =
        entry::find_flow_entry_with_prefetch(&headers.tuple, Prefetch::FirstBucket)
    else {
        return Ok(SlowPathStep::LookupReply.into_intermediate_plan());
    };
    let start_again = Ok(SlowPathStep::MatchFrontend.into_intermediate_plan());
    let flow = Flow::from_entry(found.entry);
    let (origin, service) = FlowOrigin::unpack_origin_and_service_index(tuples.service_index);
    scratch.translated = tuples.translated.copy_by_words();
    if !flow.is_unexpired_or_may_survive_reset(now) {
        return start_again;
    }
    if flow::is_retry_due(headers, &flow, tuples, now)
        && origin as u32 == scratch.internal_client.origin
    {
        return Ok(SlowPathStep::RetryFlow.into_intermediate_plan());
    }
    if headers.is_initial_syn() && flow.state.is_closing()
        || !table::is_fingerprint_unchanged(&FLOWS, found)
    {
        return start_again;
    }
    // A flow that a pod opened before its veth had the programs continues through the node veth.
    if origin as u32 != scratch.internal_client.origin {
        return Err(Verdict::NotOurs);
    }
    let may_move = headers.is_initial_syn() || !headers.is_tcp();
    let backend = match headers.is_initial_syn() || headers.tuple.protocol == Protocol::Udp as u8 {
        true => lookup_healthy_backend(flow.backend),
        false => backend_for_established_flow(flow.backend, headers.tuple.protocol),
    };
    if let Some(backend) = backend {
        scratch.forwarding_mode = backend.mode.into();
        scratch
            .pending_stats
            .set_service_and_backend(StatsDirection::Request, service, backend.id);
    } else if flow.backend != BackendId::POD_IP {
        if may_move {
            return start_again;
        }
        // If the frontend is gone too, Naru has handed the Service back to kube-proxy or the
        // Service was deleted. The pod may be alive then, and keeps its connections.
        if LEAVE_GONE.load() == 0 && lookup_service_by_destination(&headers.tuple).is_some() {
            let state = FlowState(flow.state.0 | FlowState::BACKEND_RST.0);
            flow::update_flow_state_and_timeout(permit, found, state, true, now);
            return Ok(SlowPathStep::Refuse.into_plan_with_verdict(Verdict::RefusedReset));
        }
    }
    if headers.is_initial_syn() || headers.is_tcp() && !flow.state.contains(FlowState::REPLIED) {
        scratch.reply_tuple = scratch.translated.copy_by_words().reversed();
        // `lookup_reply_to_pod` has found that another connection uses the reply tuple.
        if entry::find_reply_entry_with_prefetch(&scratch.reply_tuple, Prefetch::FirstBucket)
            .is_none()
        {
            // The socket answers the backend's ACK with a reset, which would end that connection.
            if !headers.is_initial_syn() {
                return Err(Verdict::TupleClash);
            }
            scratch.internal_client.needs_source_port_translation = 1;
            return start_again;
        }
    }
    let state = flow.state.after_client_packet(headers.tcp_flags);
    flow::update_flow_state_and_timeout(permit, found, state, headers.is_tcp(), now);
    Ok(delivery::plan_delivery_to_backend(&headers.tuple, scratch))
}

/// Stores the frontend that a client's packet is meant for in [`InternalClientPacketState::frontend`]. That is
/// usually the packet's destination. If the destination is an alias, or a connected UDP socket's
/// backend that has left its service, it is the frontend that the application asked for.
///
/// [`InternalClientPacketState::frontend`]: crate::support::scratch::InternalClientPacketState::frontend
#[inline(always)]
pub fn resolve_requested_frontend(ctx: Context<'_>, headers: &Headers, scratch: &mut Scratch) {
    let (tuple, key) = (&headers.tuple, &mut scratch.internal_client.frontend);
    if let Some(peers) = datagram_peers::find_backends_of_sending_socket(ctx, tuple)
        && let Some(peer) = peers.find_by_backend(&tuple.dst, tuple.dst_port)
    {
        let SocketTranslation {
            addr,
            port,
            backend,
            ..
        } = peer.frontend;
        *key = Frontend::new(addr, port, tuple.protocol);
        if frontend::lookup_service_index(key).is_some_and(|service| {
            slots::find_backend_if_udp_flows_may_stay(service, backend).is_none()
        }) {
            return;
        }
    }
    let addr = frontend::resolve_alias_to_frontend_address(&tuple.dst).unwrap_or(&tuple.dst);
    *key = Frontend::new(addr.copy_by_words(), tuple.dst_port, tuple.protocol);
}

#[inline(always)]
const fn is_on_node_veth(scratch: &Scratch) -> bool {
    scratch.internal_client.origin == FlowOrigin::Node as u32
}

/// Resets the scratch memory for a new packet, and returns the current tick.
#[inline(always)]
fn reset_scratch_for_packet(scratch: &mut Scratch) -> u32 {
    let now = flow::flow_clock_now();
    scratch.classification.arrival_time_ticks = now;
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    scratch.forwarding_mode = ForwardingMode::Nat as u32;
    scratch.internal_client.needs_source_port_translation = 0;
    now
}

/// Returns the index of the service that currently has the destination of a client's packet as a
/// frontend. A destination that is an alias is first resolved to its frontend address.
#[inline(always)]
fn lookup_service_by_destination(client: &Tuple) -> Option<u32> {
    let addr = frontend::resolve_alias_to_frontend_address(&client.dst).unwrap_or(&client.dst);
    let key = &mut Frontend::new(addr.copy_by_words(), client.dst_port, client.protocol);
    frontend::lookup_service_index(key)
}

/// Looks up the flow of a packet that a pod or the node has sent as a backend.
#[inline(always)]
pub fn lookup_reply_from_backend(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let Some(reply_entry) =
        entry::find_reply_entry_with_prefetch(&headers.tuple, Prefetch::FirstBucket)
    else {
        // Conntrack may know the connection, from the time when kube-proxy served the frontend.
        let is_mid_connection = headers.is_tcp() && !headers.is_initial_syn();
        if is_mid_connection
            && scratch.internal_client.origin == FlowOrigin::Pod as u32
            && !forgotten::has_untranslated_segment(&headers.tuple)
        {
            return Err(Verdict::NotOurs);
        }
        return Ok(SlowPathStep::MatchFrontend.into_intermediate_plan());
    };
    let reply = reply_entry.rev_nat_data;
    let (origin, _) = FlowOrigin::unpack_origin_and_service_index(reply.service_index);
    let plan = delivery::plan_delivery_to_client(
        origin,
        &reply.client_tuple,
        &headers.tuple,
        is_on_node_veth(scratch),
    )?;
    prepare_reverse_nat(&reply_entry, headers, scratch)?;
    scratch.route_dst = scratch.translated.dst.copy_by_words();
    Ok(plan)
}

/// Plans reverse NAT for a reply that bypasses the host stack, and so also the program on its client's veth.
#[inline(always)]
pub fn lookup_reply_to_other_pod(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    reset_scratch_for_packet(scratch);
    let reply_entry = entry::find_reply_entry_with_prefetch(&headers.tuple, Prefetch::FirstBucket)
        .ok_or(Verdict::NotOurs)?;
    prepare_reverse_nat(&reply_entry, headers, scratch)?;
    Ok(SlowPathStep::RewriteAndPass.into_intermediate_plan())
}

/// Looks up the flow of a packet that is about to enter a pod, and plans reverse NAT if the pod is
/// the flow's client.
#[inline(always)]
pub fn lookup_reply_to_pod(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let now = reset_scratch_for_packet(scratch);
    if headers.payload_kind == PayloadKind::IcmpError {
        scratch.reply_tuple = headers.icmp_quoted_tuple.reversed();
        let Ok(origin) = prepare_icmp_error_to_client(headers, scratch) else {
            forgotten::remember_undeliverable_segment(permit, ctx, headers);
            return Err(Verdict::NotOurs);
        };
        return match origin {
            FlowOrigin::Pod => Ok(SlowPathStep::RewriteAndPass.into_intermediate_plan()),
            FlowOrigin::Node | FlowOrigin::External => Err(Verdict::NotOurs),
        };
    }
    if headers.payload_kind != PayloadKind::Ports
        || !fragment::restore_ports_of_later_fragment(headers, now)
    {
        return Err(Verdict::NotOurs);
    }
    let reply_entry = entry::find_reply_entry_with_prefetch(&headers.tuple, Prefetch::FirstBucket)
        .ok_or(Verdict::NotOurs)?;
    let (origin, _) =
        FlowOrigin::unpack_origin_and_service_index(reply_entry.rev_nat_data.service_index);
    if origin != FlowOrigin::Pod {
        return Err(Verdict::NotOurs);
    }
    let answers_syn = headers.tcp_flags & (tcp_flag::SYN | tcp_flag::RST) != 0;
    let is_released = headers.is_tcp()
        && !answers_syn
        && !reply_entry.was_timeout_recently_refreshed(now)
        && remove_reply_entry_if_syn_unanswered(permit, &headers.tuple, scratch)?;
    if !is_released {
        prepare_reverse_nat(&reply_entry, headers, scratch)?;
    } else if !is_bare_ack(headers) {
        return Err(Verdict::NotOurs);
    }
    Ok(SlowPathStep::RewriteAndPass.into_intermediate_plan())
}

/// Removes the reverse NAT entry that matches `reply` if the SYN of its flow is still unanswered, and
/// returns whether it has done so. [`Scratch::translated`] then holds the tuple that delivers the
/// packet to the socket that has sent the SYN.
///
/// Call this only for a segment with neither SYN nor RST, which cannot be the answer to a SYN. Such a
/// segment belongs to another connection, without a flow entry, that the pod has opened from the same
/// port directly to the backend. Usually the segment is the challenge ACK for the SYN (RFC 5961 section
/// 4), or the ACK of a socket in TIME-WAIT. If the connecting socket receives that ACK, Linux
/// retransmits the SYN at once, and the new flow takes another source port.
#[inline(always)]
fn remove_reply_entry_if_syn_unanswered(
    permit: WritePermit,
    reply: &Tuple,
    scratch: &mut Scratch,
) -> Result<bool, Verdict> {
    let (found, tuples) = entry::find_flow_by_reply(reply).ok_or(Verdict::NotOurs)?;
    if Flow::from_entry(found.entry)
        .state
        .contains(FlowState::REPLIED)
    {
        return Ok(false);
    }
    scratch.translated = tuples.original.copy_by_words().reversed();
    entry::remove_reply_entry(permit, tuples.reply_entry_index, found.index);
    Ok(true)
}

/// Returns whether a TCP segment has no data and no FIN. Its connection loses nothing if the segment is
/// delivered to another socket.
#[inline(always)]
fn is_bare_ack(headers: &Headers) -> bool {
    let headers_len =
        headers.l4_offset() - headers.l3_offset() + usize::from(headers.l4_header_len);
    headers.tcp_flags & tcp_flag::FIN == 0 && headers.ip_len as usize <= headers_len
}

#[inline(always)]
fn prepare_reverse_nat(
    reply_entry: &entry::ReverseNatMatch,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<(), Verdict> {
    let now = scratch.classification.arrival_time_ticks;
    let (_, service, backend) =
        flow::refresh_flow_of_reply(reply_entry, headers, now, &mut scratch.translated)
            .ok_or(Verdict::NotOurs)?;
    scratch
        .pending_stats
        .set_service_and_backend(StatsDirection::Reply, service, backend);
    Ok(())
}

/// Plans the translation of an ICMP error that a pod or the node has sent, either as a client about
/// a reply or as a backend about a request.
#[inline(always)]
pub fn lookup_quoted_flow(headers: &Headers, scratch: &mut Scratch) -> Result<PacketPlan, Verdict> {
    scratch.reply_tuple = headers.icmp_quoted_tuple.reversed();
    let Some((_, tuples)) = entry::find_flow_entry(&scratch.reply_tuple) else {
        let origin = prepare_icmp_error_to_client(headers, scratch)?;
        scratch.route_dst = scratch.translated.dst.copy_by_words();
        let original = &scratch.translated_icmp_quote;
        return delivery::plan_delivery_to_client(
            origin,
            original,
            &scratch.reply_tuple,
            is_on_node_veth(scratch),
        );
    };
    if FlowOrigin::unpack_origin_and_service_index(tuples.service_index).0 as u32
        != scratch.internal_client.origin
    {
        return Err(Verdict::NotOurs);
    }
    scratch.translated_icmp_quote = tuples.translated.reversed();
    scratch.translated = headers.tuple;
    scratch.translated.src = tuples.translated.src;
    scratch.translated.dst = tuples.translated.dst;
    Ok(delivery::plan_delivery_to_backend(
        &tuples.original,
        scratch,
    ))
}

/// Prepares the translation of an ICMP error about a request, whose reversed tuple must be in
/// [`Scratch::reply_tuple`]. Returns the origin of the request's flow.
#[inline(always)]
fn prepare_icmp_error_to_client(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<FlowOrigin, Verdict> {
    let (_, tuples) = entry::find_flow_by_reply(&scratch.reply_tuple).ok_or(Verdict::NotOurs)?;
    scratch.translated_icmp_quote = tuples.original;
    scratch.translated = headers.tuple;
    scratch.translated.src = tuples.original.dst;
    scratch.translated.dst = tuples.original.src;
    Ok(FlowOrigin::unpack_origin_and_service_index(tuples.service_index).0)
}
