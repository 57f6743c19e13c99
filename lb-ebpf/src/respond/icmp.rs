//! Translation of ICMP errors for load-balanced flows, and replies to pings.
//!
//! An ICMP error quotes the original packet as it looked where the error occurred. The sender
//! accepts the error only if the quote matches what it sent (RFC 5508 section 4), so both the outer
//! and the quoted headers are translated.

use lb_common::{
    Addr, AddressRoles, BackendId, Family, Flow, FlowOrigin, FlowState, ForwardingMode, Protocol,
    Tuple, Verdict, checksum::ChecksumDelta,
};

use crate::{
    conntrack::{entry, flow, host_flow},
    maps::PATH_MTU_RELAYS,
    packet::{
        frame::{Context, Frame},
        headers::Headers,
        protocol::{
            DEFAULT_TTL, IPV4_CHECKSUM_OFFSET, IPV4_TTL_OFFSET, IPV6_HOP_LIMIT_OFFSET,
            address_offsets, checksum_offset_in_l4_header, icmp_protocol_for,
            icmp_too_big_type_and_code,
        },
        view::WireValue,
    },
    service::{new_flow, slots},
    support::{
        counters::{self, ErrorResponse},
        plan::{PacketPlan, SlowPathStep, plan_return_to_client, verdict_when_no_service_matches},
        scratch::Scratch,
    },
};

/// Offset of the checksum in an ICMP header.
const ICMP_CHECKSUM_OFFSET: usize = 2;

/// Decides how to translate and where to deliver an incoming ICMP error, by finding the flow of the
/// packet that it quotes.
#[inline(always)]
pub fn plan_inbound_icmp_error(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    if let Some(plan) = host_flow::plan_inbound_host_icmp_error(ctx, headers, scratch) {
        return plan;
    }
    if let Some(plan) = plan_icmp_error_for_tracked_flow(ctx, headers, scratch)? {
        return Ok(plan);
    }
    if try_relay_pmtu_error_to_peer_node(ctx, headers, scratch) {
        return Ok(SlowPathStep::ForwardDsr.into_plan_with_verdict(Verdict::ErrorDsr));
    }
    let is_tcp = headers.icmp_quoted_tuple.protocol == Protocol::Tcp as u8;
    if scratch
        .classification
        .dst_address_roles
        .contains(AddressRoles::VIP)
        && is_tcp
        && new_flow::try_prepare_forward_to_previous_vip_owner(ctx, headers, scratch)
    {
        return Ok(SlowPathStep::ForwardToPreviousOwner.into_plan_with_verdict(Verdict::Returned));
    }
    Err(verdict_when_no_service_matches(
        scratch.classification.dst_address_roles,
        Verdict::VipError,
    ))
}

/// Returns whether an ICMP error about an unknown connection reports the path MTU, and another node may
/// know the connection. If so, stores that node's address in [`Scratch::route_dst`].
#[inline(always)]
fn try_relay_pmtu_error_to_peer_node(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> bool {
    let type_and_code = ctx.view.load::<[u8; 2]>(headers.l4_offset());
    if type_and_code != Some(icmp_too_big_type_and_code(headers.tuple.family())) {
        return false;
    }
    // SAFETY: entries are replaced as a whole, and rarely. A torn read would lose this error.
    let Some(relay) = (unsafe { PATH_MTU_RELAYS.get(&headers.tuple.dst) }) else {
        return false;
    };
    scratch.route_dst = match ctx.is_dsr_from_peer() {
        true => relay.target_for_errors_from_nodes,
        false => relay.target_for_errors_from_routers,
    };
    scratch.translated = headers.tuple;
    // A forged error would otherwise cost one packet for each node.
    !scratch.route_dst.is_unspecified()
        && counters::try_consume_rate_limit(headers, ErrorResponse::TooBig, flow::flow_clock_now())
}

/// Decides how to translate an ICMP error that quotes a packet from a VIP to a client, or from this
/// node to a backend. Returns `None` if the quoted packet matches no flow. Stores the error's new
/// addresses in [`Scratch::translated`] and the quoted packet's new tuple in
/// [`Scratch::translated_icmp_quote`].
#[inline(always)]
fn plan_icmp_error_for_tracked_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<Option<PacketPlan>, Verdict> {
    scratch.translated = headers.tuple;
    scratch.reply_tuple = headers.icmp_quoted_tuple.reversed();
    if let Some((found, tuples)) = entry::find_flow_entry(&scratch.reply_tuple) {
        let flow = Flow::from_entry(found.entry);
        if flow.backend == BackendId::POD_IP {
            scratch.translated_icmp_quote = tuples.translated.reversed();
            return Ok(Some(
                SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ErrorLocal),
            ));
        }
        let Some(backend) =
            flow::backend_for_established_flow(flow.backend, scratch.reply_tuple.protocol)
        else {
            return Ok(None);
        };
        let mode = flow::forwarding_mode_of_flow(backend, flow.state);
        if mode != ForwardingMode::Local && ctx.is_dsr_from_peer() {
            return Err(Verdict::NotHere);
        }
        if mode == ForwardingMode::Dsr {
            scratch.route_dst = backend.dsr_node_addr;
            return Ok(Some(
                SlowPathStep::ForwardDsr.into_plan_with_verdict(Verdict::ErrorDsr),
            ));
        }
        scratch.translated.dst = backend.addr;
        if mode == ForwardingMode::Local {
            flow::write_dnat_tuple(
                &mut scratch.translated_icmp_quote,
                &scratch.reply_tuple,
                backend,
                mode,
            );
            if flow.state.contains(FlowState::NAT) {
                scratch.translated_icmp_quote.src = tuples.translated.src;
                scratch.translated_icmp_quote.src_port = flow.snat_port;
            }
            scratch.translated_icmp_quote = scratch.translated_icmp_quote.reversed();
            return Ok(Some(
                SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ErrorLocal),
            ));
        }
        scratch.translated_icmp_quote = tuples.translated.reversed();
        scratch.translated.src = tuples.translated.src;
        scratch.route_dst = backend.addr;
        return Ok(Some(
            SlowPathStep::RewriteAndForward.into_plan_with_verdict(Verdict::ErrorNat),
        ));
    }
    let tuples = match entry::find_flow_by_reply(&scratch.reply_tuple) {
        Some((_, tuples)) if !ctx.is_dsr_from_peer() => tuples,
        _ => return plan_icmp_error_for_stateless_flow(ctx, scratch),
    };
    scratch.translated_icmp_quote = tuples.original;
    scratch.translated.src = tuples.original.dst;
    scratch.translated.dst = tuples.original.src;
    scratch.route_dst = tuples.original.src;
    let (origin, _) = FlowOrigin::unpack_origin_and_service_index(tuples.service_index);
    plan_return_to_client(ctx.hook, origin, Verdict::ErrorReply).map(Some)
}

/// Decides how to translate an ICMP error about a flow that has no flow entry, whose backend
/// follows from the Maglev hash alone.
#[inline(always)]
fn plan_icmp_error_for_stateless_flow(
    ctx: Context<'_>,
    scratch: &mut Scratch,
) -> Result<Option<PacketPlan>, Verdict> {
    let Some(backend) = slots::backend_of_stateless_flow(&scratch.reply_tuple) else {
        return Ok(None);
    };
    if backend.mode() == ForwardingMode::Local {
        flow::write_dnat_tuple(
            &mut scratch.translated_icmp_quote,
            &scratch.reply_tuple,
            backend,
            ForwardingMode::Local,
        );
        scratch.translated_icmp_quote = scratch.translated_icmp_quote.reversed();
        scratch.translated.dst = backend.addr;
        return Ok(Some(
            SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ErrorLocal),
        ));
    }
    if ctx.is_dsr_from_peer() {
        return Err(Verdict::NotHere);
    }
    scratch.route_dst = backend.dsr_node_addr;
    Ok(Some(
        SlowPathStep::ForwardDsr.into_plan_with_verdict(Verdict::ErrorDsr),
    ))
}

/// Decides how to translate an outgoing ICMP error about a client's packet to a local backend. The
/// error is rewritten so that it comes from the VIP and quotes a packet to the VIP.
#[inline(always)]
pub fn plan_outbound_icmp_error(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    scratch.reply_tuple = headers.icmp_quoted_tuple.reversed();
    scratch.translated = headers.tuple;
    let (_, tuples) = entry::find_flow_by_reply(&scratch.reply_tuple).ok_or(Verdict::NotOurs)?;
    scratch.translated_icmp_quote = tuples.original;
    scratch.translated.src = scratch.translated_icmp_quote.dst;
    Ok(SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ErrorReply))
}

/// Rewrites an ICMP error's outer addresses to [`Scratch::translated`] and its quoted packet to
/// [`Scratch::translated_icmp_quote`], and updates all checksums.
#[inline(always)]
pub fn translate_icmp_error<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &Scratch,
    decrement_ttl: bool,
) -> Result<(), Verdict> {
    let (from, to) = (&headers.tuple, &scratch.translated);
    let family = from.family();
    let address_delta = ChecksumDelta::NONE
        .replace_addr(&from.src, &to.src)
        .replace_addr(&from.dst, &to.dst);
    let mut icmp_delta =
        rewrite_quoted_packet(frame, headers, &scratch.translated_icmp_quote, family)?;
    let ttl = headers.ttl - u8::from(decrement_ttl);
    match family {
        Family::V4 => {
            let old = u16::from_ne_bytes([headers.ttl, from.protocol]);
            let new = u16::from_ne_bytes([ttl, from.protocol]);
            let offset = headers.l3_offset() + IPV4_CHECKSUM_OFFSET;
            let checksum: u16 = read_at(frame, offset)?;
            frame.write_and_update_skb_csum(headers.l3_offset() + IPV4_TTL_OFFSET, new)?;
            frame.write_and_update_skb_csum(
                offset,
                address_delta.replace_u16(old, new).apply(checksum),
            )?;
        }
        Family::V6 => {
            frame.write_and_update_skb_csum(headers.l3_offset() + IPV6_HOP_LIMIT_OFFSET, ttl)?;
            // The ICMPv6 checksum also covers the outer addresses, through the pseudo-header.
            icmp_delta = icmp_delta
                .replace_addr(&from.src, &to.src)
                .replace_addr(&from.dst, &to.dst);
        }
    }
    let (src, dst) = address_offsets(family);
    write_address(frame, headers.l3_offset() + src, &to.src, family)?;
    write_address(frame, headers.l3_offset() + dst, &to.dst, family)?;
    update_checksum_field(
        frame,
        headers.l4_offset() + ICMP_CHECKSUM_OFFSET,
        |checksum| icmp_delta.apply(checksum),
    )
    .map(drop)
}

/// Rewrites the packet quoted in an ICMP error to the tuple `to`. Returns the resulting change to
/// the ICMP checksum.
#[inline(always)]
fn rewrite_quoted_packet<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    to: &Tuple,
    family: Family,
) -> Result<ChecksumDelta, Verdict> {
    let from = &headers.icmp_quoted_tuple;
    let (l3, l4) = (headers.quoted_l3_offset(), headers.quoted_l4_offset());
    let address_delta = ChecksumDelta::NONE
        .replace_addr(&from.src, &to.src)
        .replace_addr(&from.dst, &to.dst);
    let tuple_delta = address_delta
        .replace_port(from.src_port, to.src_port)
        .replace_port(from.dst_port, to.dst_port);
    let mut icmp_delta = tuple_delta;
    if family == Family::V4 {
        icmp_delta = icmp_delta.combine(update_checksum_field(
            frame,
            l3 + IPV4_CHECKSUM_OFFSET,
            |checksum| address_delta.apply(checksum),
        )?);
    }
    let (src, dst) = address_offsets(family);
    write_address(frame, l3 + src, &to.src, family)?;
    write_address(frame, l3 + dst, &to.dst, family)?;
    frame.write_and_update_skb_csum(
        l4,
        [to.src_port.network_order(), to.dst_port.network_order()],
    )?;
    if let Some(offset) = checksum_offset_in_l4_header(from.protocol) {
        // The quote may end before the transport checksum.
        let is_quoted = l4 + offset + 2 <= headers.end_offset();
        if is_quoted && frame.context().view.load::<u16>(l4 + offset).is_some() {
            let is_tcp = headers.icmp_quoted_tuple.protocol == Protocol::Tcp as u8;
            let delta = update_checksum_field(frame, l4 + offset, |checksum| {
                if is_tcp {
                    tuple_delta.apply(checksum)
                } else {
                    tuple_delta.apply_udp(checksum)
                }
            })?;
            icmp_delta = icmp_delta.combine(delta);
        }
    }
    Ok(icmp_delta)
}

/// Rewrites an ICMP or ICMPv6 echo request in place into an echo reply.
#[inline(always)]
pub fn write_echo_reply<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    let family = headers.tuple.family();
    let [dst, src]: [[u8; 6]; 2] = read_at(frame, 0)?;
    frame.write_bytes_at(0, [src, dst])?;
    let (old_type, new_type): (u8, u8) = match family {
        Family::V4 => (8, 0),
        Family::V6 => (128, 129),
    };
    let type_delta = ChecksumDelta::NONE.replace_u16(
        u16::from_ne_bytes([old_type, 0]),
        u16::from_ne_bytes([new_type, 0]),
    );
    let protocol = icmp_protocol_for(family);
    match family {
        Family::V4 => {
            let old = u16::from_ne_bytes([headers.ttl, protocol]);
            let new = u16::from_ne_bytes([DEFAULT_TTL, protocol]);
            frame.write_and_update_skb_csum(headers.l3_offset() + IPV4_TTL_OFFSET, new)?;
            update_checksum_field(
                frame,
                headers.l3_offset() + IPV4_CHECKSUM_OFFSET,
                |checksum| ChecksumDelta::NONE.replace_u16(old, new).apply(checksum),
            )?;
        }
        Family::V6 => frame
            .write_and_update_skb_csum(headers.l3_offset() + IPV6_HOP_LIMIT_OFFSET, DEFAULT_TTL)?,
    }
    let (src_offset, dst_offset) = address_offsets(family);
    write_address(
        frame,
        headers.l3_offset() + src_offset,
        &headers.tuple.dst,
        family,
    )?;
    write_address(
        frame,
        headers.l3_offset() + dst_offset,
        &headers.tuple.src,
        family,
    )?;
    frame.write_and_update_skb_csum(headers.l4_offset(), new_type)?;
    update_checksum_field(
        frame,
        headers.l4_offset() + ICMP_CHECKSUM_OFFSET,
        |checksum| type_delta.apply(checksum),
    )
    .map(drop)
}

#[inline(always)]
fn read_at<F: Frame, T: WireValue>(frame: &F, offset: usize) -> Result<T, Verdict> {
    frame.context().view.load(offset).ok_or(Verdict::EmitFailed)
}

/// Replaces the checksum field at `offset`. Returns the resulting change to any enclosing checksum.
#[inline(always)]
fn update_checksum_field<F: Frame>(
    frame: &mut F,
    offset: usize,
    update: impl Fn(u16) -> u16,
) -> Result<ChecksumDelta, Verdict> {
    let old: u16 = read_at(frame, offset)?;
    let new = update(old);
    frame.write_and_update_skb_csum(offset, new)?;
    Ok(ChecksumDelta::NONE.replace_u16(old, new))
}

#[inline(always)]
fn write_address<F: Frame>(
    frame: &mut F,
    offset: usize,
    addr: &Addr,
    family: Family,
) -> Result<(), Verdict> {
    match family {
        Family::V4 => frame.write_and_update_skb_csum(offset, addr.v4_word()),
        Family::V6 => frame.write_and_update_skb_csum(offset, addr.words()),
    }
}
