//! Stages that create the flow entry for a new connection from a pod or one of the node's own processes
//! to a service.
//!
//! The direct connections of pods are not tracked, because that would cost an entry for every
//! connection in the cluster. One of them can collide with a connection to a service that has the
//! same source port and backend. If the direct one comes second, it gets another port. If it came
//! first, its backend answers the new SYN with a challenge ACK, of which Linux sends two a second,
//! and the retransmitted SYN gets another port.

use lb_common::{
    Addr, AddressRoles, Backend, BackendId, FlowOrigin, ForwardingMode, FrontendMapValue,
    LinkProperty, NodePortState, Setting, SnatSource, Verdict, device::DeviceFlags,
    firewall::QuestionStyle, internal,
};

use crate::{
    conntrack::{entry, flow},
    forward::fib::{self, FibMacs, FibResult},
    internal::{
        delivery, forgotten,
        frontend::{self, FrontendKind},
        loopback,
    },
    maps::{ADDRESSES, BACKENDS, LINK_PROPERTIES, POD_VETHS, SERVES_API_SERVER, read_setting},
    packet::{
        frame::{Context, TcIndexFlag},
        headers::{FragmentKind, Headers},
    },
    permit::WritePermit,
    service::{affinity, new_flow, port_range, slots},
    support::{
        addresses::is_loopback,
        plan::{PacketPlan, SlowPathStep},
        scratch::{Scratch, StatsDirection},
    },
};

/// Finds the service for a packet that belongs to no flow, and checks that the client may use it.
/// `resolve_requested_frontend` must have stored the packet's frontend in `scratch`.
#[inline(always)]
pub fn match_frontend(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let tuple = &headers.tuple;
    let is_from_pod = scratch.internal_client.origin == FlowOrigin::Pod as u32;
    // Only a later fragment whose first one may be waiting for the firewall's answer goes on.
    let is_later_fragment = headers.fragment_kind == FragmentKind::Later;
    if is_later_fragment && !(is_from_pod && does_firewall_judge_containers()) {
        return Err(Verdict::NotOurs);
    }
    if headers.is_tcp() && !headers.is_initial_syn() {
        let is_forgotten = match is_from_pod {
            true => {
                forgotten::has_untranslated_segment(tuple)
                    && forgotten::is_retransmission_of_untranslated_segment(ctx, headers)
            }
            false => {
                internal::is_frontend_alias_addr(&tuple.dst)
                    || forgotten::is_retransmission_of_untranslated_segment(ctx, headers)
            }
        };
        if is_forgotten {
            return Ok(new_flow::plan_reset_or_port_unreachable(headers));
        }
        // A pod's segment goes on. If it is for a cluster IP and nothing translates it, it comes back
        // through the node veth.
        if !is_from_pod {
            forgotten::record_untranslated_segment(permit, ctx, tuple, headers.l4_offset());
        }
        return Err(Verdict::NotOurs);
    }
    let Some((service, kind)) =
        frontend::lookup_service_index_and_frontend_kind(&mut scratch.internal_client.frontend)
    else {
        return match (is_from_pod, is_loopback(&tuple.dst)) {
            _ if is_later_fragment => Err(Verdict::NotOurs),
            // A flow would carry this forged packet to a server on the node's localhost.
            (true, true) => Err(Verdict::NotOurs),
            (true, false) => Ok(SlowPathStep::HandlePodIp.into_intermediate_plan()),
            (false, true) if !ctx.has_tc_index_flag(TcIndexFlag::Forwarded) => {
                Ok(SlowPathStep::HandlePodIp.into_intermediate_plan())
            }
            (false, _) => Ok(new_flow::plan_reset_or_port_unreachable(headers)),
        };
    };
    // The socket programs have looked for the host's own sockets before replacing a destination.
    let may_be_for_host = scratch
        .internal_client
        .frontend
        .addr
        .nonzero_if_different(&tuple.dst)
        == 0;
    if may_be_for_host
        && port_range::is_packet_for_host_stack(
            ctx.raw,
            headers,
            frontend::find_host_precedence(&scratch.internal_client.frontend, kind),
            scratch.classification.arrival_time_ticks,
        )
    {
        return Err(Verdict::NotOurs);
    }
    // The source of a forwarded packet may be the node's, in place of the client's.
    let is_forwarded = !is_from_pod && ctx.has_tc_index_flag(TcIndexFlag::Forwarded);
    // The flow would get the node's address, and pass neither the pod's nor the backend's policies.
    if is_forwarded && ctx.has_tc_index_flag(TcIndexFlag::MayBeFromPod) {
        return Err(Verdict::SourceDenied);
    }
    match kind {
        // A container on the bridge of an attached interface is a machine of that network.
        FrontendKind::External(_)
            if is_from_pod
                && LINK_PROPERTIES
                    .get_ptr(LinkProperty::bridge_port(ctx.ifindex))
                    .is_some() =>
        {
            return Err(Verdict::NotOurs);
        }
        FrontendKind::External(value) => {
            if value.has_source_ranges()
                && (is_forwarded
                    || !is_source_allowed(&tuple.src, value, scratch.internal_client.origin))
            {
                return Err(Verdict::SourceDenied);
            }
        }
        FrontendKind::Loopback if is_from_pod || is_forwarded => return Err(Verdict::SourceDenied),
        FrontendKind::ClusterIp
            if is_from_pod
                && may_be_for_host
                && frontend::has_bound_socket(
                    ctx.raw,
                    &tuple.dst,
                    tuple.dst_port,
                    tuple.protocol,
                ) =>
        {
            return Err(Verdict::NotOurs);
        }
        FrontendKind::Loopback | FrontendKind::ClusterIp => {}
    }
    set_matched_frontend(FrontendMapValue::new(service, false), scratch);
    if let FrontendKind::External(value) = kind
        && is_from_pod & may_be_for_host & value.asks_firewall()
        && does_firewall_judge_containers()
    {
        let classification = &mut scratch.classification;
        classification.frontend = classification.frontend.with_asks_firewall_flag(true);
        // SAFETY: the value is one word, so it cannot be torn.
        let roles = unsafe { ADDRESSES.get(&tuple.dst) };
        classification.dst_address_roles = roles.copied().unwrap_or_default();
    } else if is_later_fragment {
        return Err(Verdict::NotOurs);
    }
    Ok(SlowPathStep::SelectSlot.into_intermediate_plan())
}

/// Returns whether the clients on veths are the containers of a plain host, whose packets to a proxy would pass INPUT.
#[inline(always)]
fn does_firewall_judge_containers() -> bool {
    SERVES_API_SERVER.load() == 0
        && QuestionStyle(read_setting(Setting::QuestionStyle))
            .contains(QuestionStyle::REACHES_INPUT)
}

/// Returns whether the service's `loadBalancerSourceRanges` allow the address `source`. Also checks the
/// extra range that the agent allows only for the node's own processes. That range is stored under the
/// service index combined with `origin`, the kind of client (a `FlowOrigin` as a number).
#[inline(always)]
fn is_source_allowed(source: &Addr, frontend: FrontendMapValue, origin: u32) -> bool {
    let service = frontend.service_index();
    let tagged = FlowOrigin::from_number(origin).pack_with_service_index(service);
    affinity::is_source_allowed(*source, service) || affinity::is_source_allowed(*source, tagged)
}

#[inline(always)]
fn set_matched_frontend(frontend: FrontendMapValue, scratch: &mut Scratch) {
    let classification = &mut scratch.classification;
    classification.frontend = frontend;
    classification.dst_address_roles = AddressRoles::default();
    classification.node_port = NodePortState::NONE;
    classification.is_dsr_from_peer_node = 0;
    classification.ingress_flags = DeviceFlags::default();
}

/// Handles a SYN or datagram for no frontend, from a pod or within the node's localhost. It passes unchanged,
/// unless its tuple equals the tuple that a flow to a service has after DNAT. In that case the packet
/// starts a flow of its own, which translates its source port.
#[inline(always)]
pub fn handle_non_service_packet(
    permit: WritePermit,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    if entry::try_leave_tuple_untranslated(
        permit,
        headers,
        scratch.classification.arrival_time_ticks,
        scratch,
    ) {
        return Err(Verdict::NotOurs);
    }
    set_matched_frontend(FrontendMapValue::NONE, scratch);
    scratch.selection.slot_table_index = FrontendMapValue::NONE.service_index();
    scratch.selection.sticky_backend_override = BackendId::POD_IP;
    set_snat_address_and_non_ephemeral_ports(&headers.tuple.src, scratch);
    Ok(SlowPathStep::NewNatOrDsrFlow.into_intermediate_plan())
}

/// Resolves the selected backend, and prepares the flow if it can keep its source address and port.
/// Otherwise chooses the SNAT address and port range for [`prepare_snat_flow`].
#[inline(always)]
pub fn prepare_dnat_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let tuple = &headers.tuple;
    let service = scratch.classification.frontend.service_index();
    let now = scratch.classification.arrival_time_ticks;
    let table = slots::lookup_slot_table(scratch.selection.slot_table_index);
    // The backend may have been removed after the slot was read.
    let backend =
        new_flow::resolve_selected_backend(table, &scratch.selection).ok_or(Verdict::TupleClash)?;
    scratch.selection.sticky_backend_override = backend.id;
    scratch.forwarding_mode = backend.mode.into();
    scratch
        .pending_stats
        .set_service_and_backend(StatsDirection::Request, service, backend.id);
    let tagged_service = FlowOrigin::Pod.pack_with_service_index(service);
    if is_loopback(&backend.addr) {
        set_snat_address_and_non_ephemeral_ports(&backend.select_snat_addr_on_loopback(), scratch);
    } else if scratch.internal_client.origin == FlowOrigin::Node as u32 {
        select_snat_source_for_node_flow(ctx, headers, backend, scratch)?;
    } else if backend.addr.nonzero_if_different(&tuple.src) == 0 {
        // A pod would not send the reply to its own address through its veth.
        let frontend_addr = scratch.internal_client.frontend.addr.copy_by_words();
        set_snat_address_and_non_ephemeral_ports(&frontend_addr, scratch);
    } else if backend.mode() != ForwardingMode::Local
        && let Some(pod) = find_pod_acting_as_gateway(ctx, headers, scratch)
    {
        // The backend's node may have no route to the clients of a VPN pod.
        set_snat_address_and_non_ephemeral_ports(&pod, scratch);
    } else if scratch.internal_client.needs_source_port_translation == 0
        && flow::try_prepare_dnat_flow(headers, tagged_service, backend, now, scratch)
    {
        return Ok(delivery::plan_delivery_to_backend(tuple, scratch));
    } else {
        set_snat_address_and_non_ephemeral_ports(&tuple.src, scratch);
    }
    Ok(SlowPathStep::NewNatOrDsrFlow.into_intermediate_plan())
}

/// Returns the address of the sending pod if it acts as a router for the packet's source, as a VPN pod
/// does: the node's route to that source has the pod as its gateway. Returns `None` otherwise.
#[inline(always)]
fn find_pod_acting_as_gateway(
    mut ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Option<Addr> {
    let is_bridged = delivery::try_use_bridge_as_ingress_interface(&mut ctx);
    scratch.translated = headers.tuple.copy_by_words().reversed();
    scratch.route_dst = headers.tuple.src.copy_by_words();
    let route = fib::lookup_route(ctx, headers, scratch, 0).ok()?;
    let is_sender = !is_bridged
        || route == FibResult::Resolved
            && ctx.view.load::<[u8; 6]>(6) == Some(scratch.fib.macs().dmac);
    fib::read_routable_gateway(scratch).filter(|_| is_sender && scratch.fib.ifindex == ctx.ifindex)
}

/// Chooses the SNAT address and port range for a flow from one of the node's own processes. The choice
/// makes the backend's replies pass one of Naru's programs. It also keeps them distinct from the
/// replies that the same socket gets when it sends directly to the backend's address.
#[inline(always)]
fn select_snat_source_for_node_flow(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> Result<(), Verdict> {
    let is_local = backend.mode() == ForwardingMode::Local;
    let hairpin_source = internal::snat_addr_for_host_process_flows(headers.tuple.family());
    set_snat_address_and_non_ephemeral_ports(&hairpin_source, scratch);
    if loopback::is_node_address(&backend.addr) {
        // The packets of another machine must not pass the node's firewall as loopback traffic.
        if !ctx.has_tc_index_flag(TcIndexFlag::Forwarded) {
            set_snat_address_and_non_ephemeral_ports(&backend.addr, scratch);
        }
        return Ok(());
    }
    match new_flow::select_snat_source(ctx, headers, backend, scratch) {
        Ok(source) => {
            (
                scratch.internal_client.snat_source,
                scratch.internal_client.uses_ports_below_ephemeral_range,
            ) = (source, 0)
        }
        Err(Verdict::NoDevice) if is_local && POD_VETHS.get_ptr(scratch.fib.ifindex).is_some() => {
            if let Some(source) = loopback::replace_loopback_source(&headers.tuple.src) {
                set_snat_address_and_non_ephemeral_ports(source, scratch);
            }
        }
        // The stack reports the error.
        Err(Verdict::NoRoute) => {}
        Err(Verdict::NoDevice | Verdict::ForwardingOff) if is_local => {}
        Err(verdict) => return Err(verdict),
    }
    Ok(())
}

#[inline(always)]
fn set_snat_address_and_non_ephemeral_ports(addr: &Addr, scratch: &mut Scratch) {
    scratch.internal_client.snat_source = SnatSource::remapping_port_only(addr.copy_by_words());
    scratch.internal_client.uses_ports_below_ephemeral_range = 1;
}

/// Prepares a flow that needs SNAT, with the backend and the SNAT address that the previous stage has
/// stored in `scratch`, and starts the search for its source port.
#[inline(always)]
pub fn prepare_snat_flow(headers: &Headers, scratch: &mut Scratch) -> Result<PacketPlan, Verdict> {
    let tuple = &headers.tuple;
    let backend_id = scratch.selection.sticky_backend_override;
    let mode = ForwardingMode::Local;
    let direct_backend = Backend::new(backend_id, tuple.dst, tuple.dst_port, tuple.protocol, mode);
    let backend = match BACKENDS.get(backend_id.index()) {
        _ if backend_id == BackendId::POD_IP => &direct_backend,
        Some(backend) if backend.has_id(backend_id) => backend,
        _ => return Err(Verdict::TupleClash),
    };
    let service = scratch.classification.frontend.service_index();
    let service =
        FlowOrigin::from_number(scratch.internal_client.origin).pack_with_service_index(service);
    let now = scratch.classification.arrival_time_ticks;
    let source = scratch.internal_client.snat_source;
    flow::prepare_nat_flow(headers, service, backend, &source, now, scratch);
    scratch.port_search.may_overflow_to_next_port_range =
        scratch.internal_client.uses_ports_below_ephemeral_range;
    let scratch = scratch.with_compiler_barrier();
    Ok(delivery::plan_delivery_to_backend(tuple, scratch))
}
