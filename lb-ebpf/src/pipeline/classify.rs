//! Classification: determines from the parsed headers how a packet relates to the services on this
//! node.

use lb_common::{
    AddressRoles, Frontend, FrontendMapValue, Hook, NodePortState, Port, Protocol, Setting,
    SnatSource, Tuple, Verdict,
    device::DeviceFlags,
    flow::{DROP_UNMATCHED_REPLIES_KEY, has_expired, tcp_flag},
};

use crate::{
    conntrack::{
        flow, fragment,
        host_cache::{self, PassThroughDirection},
        host_flow, local_backend, pod_ip,
    },
    forward::{next_hop_cache, tunnel_port},
    maps::{ADDRESSES, AGENT_BLOCK, FRONTENDS, NODE_PORTS, RESET_HOLDS, read_setting},
    packet::{
        frame::{Context, TcIndexFlag},
        headers::{FragmentKind, Headers, PayloadKind},
        protocol::is_unicast,
        simple::FastPathPacket,
    },
    permit::WritePermit,
    respond::{arp_ndp, icmp, probe},
    service::{
        affinity, new_flow,
        port_range::{self, HostPrecedence},
    },
    support::{
        counters,
        plan::{PacketPlan, SlowPathStep, plan_return_to_client, verdict_when_no_service_matches},
        scratch::{IngressClassification, Scratch, StatsDirection, TrackedDirections},
        trace,
        workspace::Workspace,
    },
};

/// Determines what an incoming packet is for Naru, such as a request to a service, a backend's
/// reply or unrelated traffic. Returns the next step: either a final action, or the lookup to run
/// next.
#[inline(always)]
pub fn classify_ingress(
    ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    scratch.new_flow.tracked_directions = TrackedDirections::Untracked as u32;
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    if headers.payload_kind == PayloadKind::NeighbourDiscovery {
        return arp_ndp::plan_ndp_response(ctx, headers, scratch);
    }
    if ctx.has_tc_index_flag(TcIndexFlag::HostPortRestored) {
        return Err(Verdict::NotOurs);
    }
    // SAFETY: the value is one word, so it cannot be torn.
    let usage = match unsafe { ADDRESSES.get(&headers.tuple.dst) } {
        // TC skips packets to a pod IP that XDP has already seen and tracked.
        Some(usage) if *usage != AddressRoles::LOCAL_BACKEND || ctx.is_before_any_dnat_hook() => {
            *usage
        }
        _ => return Err(Verdict::NotOurs),
    };
    let now = flow::flow_clock_now();
    let Some(can_rewrite) = ctx.can_hook_rewrite_frame() else {
        // A backend behind a bridge has its own MAC address, so frames for it are not addressed to
        // this host.
        if headers.payload_kind == PayloadKind::Ports
            && usage.contains(AddressRoles::LOCAL_BACKEND)
            && ctx.is_before_any_dnat_hook()
        {
            pod_ip::track_direct_packet_to_pod(headers, now, scratch);
        }
        return Err(Verdict::OtherHost);
    };
    if !can_rewrite {
        return Err(Verdict::LeftToTc);
    }
    scratch.classification = IngressClassification {
        frontend: FrontendMapValue::default(),
        dst_address_roles: usage,
        node_port: NodePortState::NONE,
        arrival_time_ticks: now,
        next_hop_cache_generation: next_hop_cache::next_hop_cache_generation(),
        is_dsr_from_peer_node: ctx.is_dsr_from_peer().into(),
        ingress_flags: DeviceFlags::default(),
    };
    match headers.payload_kind {
        PayloadKind::Ports => {
            if !fragment::restore_ports_of_later_fragment(headers, now) {
                return Err(verdict_when_no_service_matches(usage, Verdict::VipFragment));
            }
            if usage.receives_snat_replies()
                && !ctx.is_dsr_from_peer()
                && let Some((origin, service, backend)) =
                    flow::lookup_reply_flow(headers, now, &mut scratch.translated)
            {
                scratch.route_dst = scratch.translated.dst;
                scratch.pending_stats.set_service_and_backend(
                    StatsDirection::Reply,
                    service,
                    backend,
                );
                return plan_return_to_client(ctx.hook, origin, Verdict::ReplyNat);
            }
            if usage.contains(AddressRoles::VIP) {
                let frontend = &mut Frontend::new(
                    headers.tuple.dst,
                    headers.tuple.dst_port,
                    headers.tuple.protocol,
                );
                // SAFETY: the value is one word, so it cannot be torn.
                let entry = match unsafe { FRONTENDS.get(&*frontend) } {
                    Some(entry) => Some(*entry),
                    None if is_dhcp_reply(&headers.tuple) => None,
                    None => port_range::lookup_range(frontend),
                };
                if let Some(entry) = entry
                    && !yields_to_host(ctx, headers, frontend, scratch)
                {
                    if let Some(plan) =
                        host_flow::track_inbound_host_packet(ctx, headers, (true, None), scratch)
                    {
                        return plan;
                    }
                    let service = entry.service_index();
                    if entry.has_source_ranges()
                        && !affinity::is_source_allowed(headers.tuple.src, service)
                    {
                        trace::trace_matched_service(headers, service);
                        return Err(Verdict::SourceDenied);
                    }
                    scratch.classification.frontend = entry;
                    return Ok(SlowPathStep::LookupFlow.into_intermediate_plan());
                }
                // A DHCP server answers a renewal by unicast to the VIP. The agent's packet socket
                // gets the answer between XDP and TC ingress, which drops it. TC ingress also records the
                // reply to a peer probe from the VIP.
                if ctx.hook == Hook::Xdp
                    && (is_dhcp_reply(&headers.tuple)
                        || probe::has_peer_probe_ports(&headers.tuple))
                {
                    return Err(verdict_when_no_service_matches(usage, Verdict::LeftToTc));
                }
                if may_be_reply_of_unreplicated_flow(headers, scratch) {
                    return Err(Verdict::RefusalSuppressed);
                }
                // A container with a published port replies through its host, which routes the
                // packet to the VIP's owner.
                if usage.contains(AddressRoles::VIP_SNAT_REPLIES)
                    && !usage.contains(AddressRoles::HOST)
                    && ctx.is_on_client_only_interface()
                {
                    return Err(Verdict::NotOurs);
                }
                // A previous owner without its agent cannot replicate its newest flows.
                if usage.contains(AddressRoles::VIP_SNAT_REPLIES)
                    && !usage.intersects(AddressRoles::HOST.with(AddressRoles::EXTERNAL_IP))
                    && may_be_tcp_reply_to_vip(headers)
                    && new_flow::try_prepare_forward_to_previous_vip_owner(ctx, headers, scratch)
                {
                    scratch.classification.frontend = FrontendMapValue::NONE;
                    return Ok(SlowPathStep::ForwardToPreviousOwner
                        .into_plan_with_verdict(Verdict::Returned));
                }
                sample_dropped_destination(headers, usage);
            }
            if ctx.hook != Hook::Xdp
                && usage != AddressRoles::LOCAL_BACKEND
                && let Some(plan) = host_flow::track_inbound_host_packet(
                    ctx,
                    headers,
                    (false, select_host_flow_cache_direction(headers, usage)),
                    scratch,
                )
            {
                return plan;
            }
            if usage.contains(AddressRoles::LOCAL_BACKEND) && ctx.is_before_any_dnat_hook() {
                return Ok(SlowPathStep::HandlePodIp.into_intermediate_plan());
            }
        }
        PayloadKind::IcmpError => {
            return Ok(SlowPathStep::LookupQuotedFlow.into_intermediate_plan());
        }
        PayloadKind::EchoRequest if usage.contains(AddressRoles::ANSWERS_PING) => {
            if !is_unicast(&headers.tuple.src) {
                return Err(Verdict::RefusalSuppressed);
            }
            return Ok(SlowPathStep::SendEchoReply.into_plan_with_verdict(Verdict::EchoReply));
        }
        _ => {}
    }
    Err(verdict_when_no_service_matches(
        usage,
        headers.payload_kind.drop_verdict_if_no_service(),
    ))
}

/// Tells the agent which port of a VIP a client has asked for in vain.
#[inline(always)]
fn sample_dropped_destination(headers: &Headers, usage: AddressRoles) {
    let tuple = &headers.tuple;
    if verdict_when_no_service_matches(usage, Verdict::VipPort) == Verdict::VipPort
        && (headers.is_initial_syn() || !headers.is_tcp())
        && let Some(permit) = headers.write_permit()
        && !is_dhcp_reply(tuple)
        && read_setting(Setting::DroppedDestination) == 0
        && let Some(block) = AGENT_BLOCK.get_ptr_mut(permit, 0)
    {
        let sample = Frontend::pack_for_sample(&tuple.dst, tuple.dst_port, tuple.protocol);
        // SAFETY: the pointer is to a map value, and the setting is one word.
        unsafe { (*block).settings[Setting::DroppedDestination as usize] = sample };
    }
}

/// Returns whether a packet may be a backend's TCP reply in a flow whose SNAT address is the VIP.
#[inline(always)]
fn may_be_tcp_reply_to_vip(headers: &Headers) -> bool {
    headers.is_tcp()
        && !headers.is_initial_syn()
        && headers.tuple.dst_port.get() >= SnatSource::FIRST_VIP_PORT
}

/// Returns whether a TCP segment may be a backend's reply whose flow entry has not been replicated to
/// this node yet. This happens just after a floating address that is also the SNAT address has moved
/// here. The stack would answer the segment with a reset.
#[inline(always)]
fn may_be_reply_of_unreplicated_flow(headers: &Headers, scratch: &mut Scratch) -> bool {
    let (tuple, now) = (&headers.tuple, scratch.classification.arrival_time_ticks);
    let roles = scratch.classification.dst_address_roles;
    if !roles.contains(AddressRoles::HOST.with(AddressRoles::VIP_SNAT_REPLIES))
        || !may_be_tcp_reply_to_vip(headers)
    {
        return false;
    }
    // The key is built in scratch memory to save stack space.
    scratch.route_dst = DROP_UNMATCHED_REPLIES_KEY;
    // SAFETY: the value is one word, so it cannot be torn.
    let last_tick = unsafe { RESET_HOLDS.get(&scratch.route_dst) };
    last_tick.is_some_and(|last_tick| !has_expired(*last_tick, now))
        && !host_flow::has_host_flow(tuple, now)
}

/// Returns the direction to store in the host cache for a packet that matches no frontend and no flow.
/// The cache entry lets later packets of the connection pass to the host stack without lookups. Returns
/// `None` if nothing may be cached, because the next packet may need different handling.
#[inline(always)]
fn select_host_flow_cache_direction(
    headers: &Headers,
    usage: AddressRoles,
) -> Option<PassThroughDirection> {
    let tuple = &headers.tuple;
    if !host_cache::is_cacheable_packet(tuple.protocol, headers.tcp_flags)
        || usage.contains(AddressRoles::LOCAL_BACKEND)
            && local_backend::lookup_by_reply_source(&tuple.reversed()).is_some()
    {
        return None;
    }
    match verdict_when_no_service_matches(usage, Verdict::VipPort) {
        Verdict::NotOurs => Some(PassThroughDirection::Inbound),
        Verdict::HostPort => Some(PassThroughDirection::InboundToFrontendAddress),
        _ => None,
    }
}

/// Returns whether the host gets a packet that matches `frontend`, because a wildcard or a port range takes no
/// port from its sockets, or the agent has stopped. Also stores the frontend's [`NodePortState`].
#[inline(always)]
fn yields_to_host(
    ctx: Context<'_>,
    headers: &Headers,
    frontend: &Frontend,
    scratch: &mut Scratch,
) -> bool {
    let classification = &mut scratch.classification;
    let roles = classification.dst_address_roles;
    if !roles.intersects(AddressRoles::HOST.with(AddressRoles::EXTERNAL_IP)) {
        return false;
    }
    // SAFETY: the value is one word, so it cannot be torn.
    classification.node_port = unsafe { NODE_PORTS.get(frontend) }
        .copied()
        .unwrap_or_default();
    if !roles.contains(AddressRoles::HOST) {
        return false;
    }
    let now = classification.arrival_time_ticks;
    let precedence = HostPrecedence::of_frontend(frontend, classification.node_port);
    is_new_client_after_stop(ctx, headers, roles, now)
        || port_range::is_packet_for_host_stack(ctx.raw, headers, precedence, now)
}

/// Returns whether a packet to one of the host's addresses would start a flow although the agent has stopped for good.
/// The port is then the host's again, as after a proxy's exit.
#[inline(always)]
fn is_new_client_after_stop(
    ctx: Context<'_>,
    headers: &Headers,
    roles: AddressRoles,
    now: u32,
) -> bool {
    let last_tick = read_setting(Setting::HostFrontendsEnd);
    last_tick != 0
        && u64::from(now) > last_tick
        && !roles.contains(AddressRoles::FLOATING)
        && !ctx.is_forwarded_by_peer()
        && (headers.is_initial_syn()
            || !headers.is_tcp() && !port_range::has_open_flow(&headers.tuple, now))
}

/// Fills in the per-CPU headers and classification for a packet that the fast path has matched to
/// `frontend`, so that the slow path can skip its parser and [`classify_ingress`]. The frontend must
/// have no source ranges, and must not receive replies of SNAT flows or of the host's connections.
#[inline(always)]
pub fn fill_scratch_for_matched_frontend(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<()> {
    let Workspace { headers, scratch } = Workspace::for_hook(permit, ctx.hook).ok()?;
    packet.copy_to_headers(headers);
    headers.payload_kind = PayloadKind::Ports;
    headers.tos = packet.tos;
    headers.dont_fragment = packet.forbids_fragmentation(ctx.view);
    scratch.new_flow.tracked_directions = TrackedDirections::Untracked as u32;
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    scratch.classification = IngressClassification {
        frontend,
        // SAFETY: the value is one word, so it cannot be torn.
        dst_address_roles: *unsafe { ADDRESSES.get(&headers.tuple.dst) }?,
        node_port: NodePortState::NONE,
        arrival_time_ticks: flow::flow_clock_now(),
        next_hop_cache_generation: next_hop_cache::next_hop_cache_generation(),
        is_dsr_from_peer_node: ctx.is_dsr_from_peer().into(),
        ingress_flags: DeviceFlags::default(),
    };
    Some(())
}

/// Returns whether the packet is a DHCP server's answer, which the agent needs to renew a VIP.
#[inline(always)]
pub fn is_dhcp_reply(tuple: &Tuple) -> bool {
    tuple.protocol == Protocol::Udp as u8
        && tuple.src_port == Port::new(67)
        && tuple.dst_port == Port::new(68)
}

/// Classifies an outgoing packet, and plans reverse NAT if it is a reply from a local backend.
#[inline(always)]
pub fn classify_egress(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let now = flow::flow_clock_now();
    if headers.payload_kind == PayloadKind::IcmpError {
        if !ctx.has_tc_index_flag(TcIndexFlag::SkipHostTracking)
            && let Some(plan) = host_flow::plan_outbound_host_icmp_error(headers, now, scratch)
        {
            return Ok(plan);
        }
        return icmp::plan_outbound_icmp_error(headers, scratch);
    }
    if headers.payload_kind != PayloadKind::Ports
        || !fragment::restore_ports_of_later_fragment(headers, now)
    {
        return Err(Verdict::NotOurs);
    }
    let Some(source) = local_backend::lookup_by_reply_source(&headers.tuple) else {
        scratch.may_be_hosts_own_connection = (headers.fragment_kind != FragmentKind::Later).into();
        return Err(Verdict::NotOurs);
    };
    let Some((_, service, backend)) =
        flow::lookup_reply_flow(headers, now, &mut scratch.translated)
    else {
        // The backend may be the host itself.
        scratch.may_be_hosts_own_connection = (headers.fragment_kind != FragmentKind::Later
            && (local_backend::serves_port_range(source)
                || tunnel_port::has_tunnel_port(&headers.tuple)))
        .into();
        return Err(Verdict::NotOurs);
    };
    counters::count_packet_to_client(permit, service, backend, headers.frame_len());
    // While a VIP moves, a hash may send a connection to the wrong backend for a moment.
    if tcp_flag::is_rst_without_ack(headers.tcp_flags)
        && flow::are_tcp_resets_suppressed(&scratch.translated.src, now)
    {
        return Err(Verdict::RefusalSuppressed);
    }
    fragment::cache_ports_of_first_fragment(permit, headers, now);
    Ok(SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ReplyLocal))
}
