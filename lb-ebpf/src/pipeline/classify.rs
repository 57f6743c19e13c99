//! Classification: determines from the parsed headers how a packet relates to the services on this
//! node.

use lb_common::{AddressRoles, Frontend, FrontendValue, Hook, NodePortState, Verdict, path_probe};

use crate::{
    conntrack::{flow, fragment, host_flow, pod_ip},
    forward::next_hop_cache,
    maps::{ADDRESSES, FRONTENDS, NODE_PORTS},
    packet::{
        frame::{Context, TcIndexFlag},
        headers::{FragmentKind, Headers, PayloadKind},
        protocol::is_unicast,
    },
    respond::{arp_ndp, icmp},
    service::affinity,
    support::{
        counters,
        plan::{PacketPlan, Step, no_service_verdict},
        scratch::{Classification, Scratch, StatsDirection, TrackedDirections},
        trace,
    },
};

/// Classifies an incoming packet. Returns either its final plan or a plan that names the next
/// lookup stage.
#[inline(always)]
pub fn classify_ingress(
    ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    scratch.new_flow.directions = TrackedDirections::Untracked as u32;
    if headers.payload == PayloadKind::NeighbourDiscovery {
        return arp_ndp::plan_ndp_response(ctx, headers, scratch);
    }
    if ctx.has_flag(TcIndexFlag::HostPortRestored) {
        return Err(Verdict::NotOurs);
    }
    // SAFETY: the value is one word, so it cannot be torn.
    let usage = match unsafe { ADDRESSES.get(&headers.tuple.dst) } {
        // TC skips packets to a pod IP that XDP has already seen and tracked.
        Some(usage)
            if ctx.hook == Hook::Xdp
                || *usage != AddressRoles::LOCAL_BACKEND
                || ctx.is_tc_without_native_xdp() =>
        {
            *usage
        }
        _ => return Err(Verdict::NotOurs),
    };
    let now = flow::current_tick();
    let Some(can_rewrite) = ctx.can_rewrite() else {
        // A backend behind a bridge has its own MAC address, so frames for it are not addressed to
        // this host.
        if ctx.hook == Hook::Xdp
            && headers.payload == PayloadKind::Ports
            && usage.contains(AddressRoles::LOCAL_BACKEND)
        {
            pod_ip::track_pod_ip_packet(headers, now, scratch);
        }
        return Err(Verdict::OtherHost);
    };
    scratch.classification = Classification {
        frontend: FrontendValue::default(),
        dst_roles: usage,
        node_port: NodePortState::NONE,
        now,
        next_hop_generation: next_hop_cache::current_generation(),
        from_peer: ctx.is_dsr_from_peer().into(),
    };
    match headers.payload {
        PayloadKind::Ports => {
            if !fragment::fill_in_ports(headers, now) {
                return Err(no_service_verdict(usage, Verdict::VipFragment));
            }
            if usage.contains(AddressRoles::SNAT)
                && can_rewrite
                && !ctx.is_dsr_from_peer()
                && let Some((service, backend)) =
                    flow::lookup_reply_flow(headers, now, &mut scratch.translated)
            {
                if path_probe::is_probe_port(scratch.translated.dst_port) {
                    return Err(Verdict::EchoReply);
                }
                scratch.route_dst = scratch.translated.dst;
                scratch
                    .pending_stats
                    .set_target(StatsDirection::Reply, service, backend);
                return Ok(Step::RewriteAndForward.with_verdict(Verdict::ReplyNat));
            }
            if usage.contains(AddressRoles::VIP) {
                let frontend = Frontend::new(
                    headers.tuple.dst,
                    headers.tuple.dst_port,
                    headers.tuple.protocol,
                );
                // SAFETY: the value is one word, so it cannot be torn.
                if let Some(entry) = unsafe { FRONTENDS.get(frontend) } {
                    if let Some(plan) = host_flow::track_inbound(ctx, headers, true, scratch) {
                        return plan;
                    }
                    let service = entry.service();
                    if entry.has_source_ranges()
                        && !affinity::is_source_allowed(headers.tuple.src, service)
                    {
                        trace::record_service(service);
                        return Err(Verdict::SourceDenied);
                    }
                    if !can_rewrite {
                        return Err(Verdict::LeftToTc);
                    }
                    scratch.classification.frontend = *entry;
                    if usage.contains(AddressRoles::HOST)
                        // SAFETY: the value is one word, so it cannot be torn.
                        && let Some(node_port) = unsafe { NODE_PORTS.get(frontend) }
                    {
                        scratch.classification.node_port = *node_port;
                    }
                    return Ok(Step::LookupFlow.without_verdict());
                }
            }
            if ctx.hook != Hook::Xdp
                && usage != AddressRoles::LOCAL_BACKEND
                && let Some(plan) = host_flow::track_inbound(ctx, headers, false, scratch)
            {
                return plan;
            }
            // Only the first hook may treat this as a direct packet, because TC also sees packets
            // that XDP has translated to a pod IP.
            let is_first_hook =
                ctx.hook == Hook::Xdp && can_rewrite || ctx.is_tc_without_native_xdp();
            if usage.contains(AddressRoles::LOCAL_BACKEND) && is_first_hook {
                return Ok(Step::HandlePodIp.without_verdict());
            }
        }
        PayloadKind::IcmpError if !can_rewrite => return Err(Verdict::LeftToTc),
        PayloadKind::IcmpError => return Ok(Step::LookupQuotedFlow.without_verdict()),
        PayloadKind::EchoRequest if usage.contains(AddressRoles::ANSWERS_PING) => {
            if !can_rewrite {
                return Err(Verdict::LeftToTc);
            }
            if !is_unicast(&headers.tuple.src) {
                return Err(Verdict::RefusalSuppressed);
            }
            return Ok(Step::SendEchoReply.with_verdict(Verdict::EchoReply));
        }
        _ => {}
    }
    Err(no_service_verdict(usage, headers.payload.drop_verdict()))
}

/// Classifies an outgoing packet, and plans reverse NAT if it is a reply from a local backend.
#[inline(always)]
pub fn classify_egress(
    ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let now = flow::current_tick();
    if headers.payload == PayloadKind::IcmpError {
        if !ctx.has_flag(TcIndexFlag::SkipHostTracking)
            && let Some(plan) = host_flow::plan_outbound_error(headers, now, scratch)
        {
            return Ok(plan);
        }
        return icmp::plan_outbound_icmp_error(headers, scratch);
    }
    if headers.payload != PayloadKind::Ports || !fragment::fill_in_ports(headers, now) {
        return Err(Verdict::NotOurs);
    }
    let Some(rev_nat) = pod_ip::lookup_stateless_rev_nat(&headers.tuple) else {
        scratch.may_be_host_flow = (headers.fragment != FragmentKind::Later).into();
        return Err(Verdict::NotOurs);
    };
    if let Some((service, backend)) = flow::lookup_reply_flow(headers, now, &mut scratch.translated)
    {
        if path_probe::is_probe_port(scratch.translated.dst_port) {
            return Err(Verdict::EchoReply);
        }
        counters::add_reply_packet(service, backend, headers.frame_len());
    } else {
        if !pod_ip::is_stateless_rev_nat_active(rev_nat) || pod_ip::has_pod_ip_flow(&headers.tuple)
        {
            return Err(Verdict::NotOurs);
        }
        if headers.is_initial_syn() {
            // The backend is opening a connection as a client, from a port that it also serves.
            pod_ip::update_pod_ip_flow(&headers.tuple, headers.tcp_flags, now);
            return Err(Verdict::NotOurs);
        }
        counters::add_reply_packet(rev_nat.service, rev_nat.backend, headers.frame_len());
        scratch.translated = headers.tuple;
        scratch.translated.src = rev_nat.addr;
        scratch.translated.src_port = rev_nat.port;
    }
    fragment::cache_ports(headers, now);
    Ok(Step::RewriteAndPass.with_verdict(Verdict::ReplyLocal))
}
