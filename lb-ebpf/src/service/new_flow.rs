//! Slow path stages that find the backend for a client's packet and create new flows.

use lb_common::{
    Addr, AddressRoles, Backend, BackendId, ForwardingMode, FrontendMapValue, Hook, NodePortState,
    Protocol, Slot, SlotTable, SnatSource, Tuple, Verdict, avoidance::Exclusion,
    config::MAX_SERVICES, device::DeviceFlags, service::dsr_lookup_table_index,
};

use crate::{
    conntrack::{
        entry, failures,
        flow::{self, FlowLookup},
        syn_flood,
    },
    forward::{
        fib::{self, FibMacs, FibResult},
        next_hop_cache,
    },
    maps::{BACKENDS, DEVICES, PREVIOUS_OWNERS},
    packet::{
        frame::Context,
        headers::{FragmentKind, Headers, PayloadKind},
    },
    permit::WritePermit,
    service::{
        affinity, avoidance, least_connections, retry,
        slots::{self, BackendSlotWithIndex},
    },
    support::{
        addresses::is_loopback,
        counters,
        plan::{PacketPlan, SlowPathStep, verdict_when_no_service_matches},
        scratch::{
            BackendSelection, IngressClassification, Scratch, StatsDirection, TrackedDirections,
        },
        trace,
    },
};

/// Looks up the flow of a client's packet to a service. Returns the next step: forward the packet,
/// refuse it, or select a backend for a new flow.
#[inline(always)]
pub fn lookup_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let IngressClassification {
        frontend,
        arrival_time_ticks,
        is_dsr_from_peer_node,
        ..
    } = scratch.classification;
    trace::trace_matched_service(headers, frontend.service_index());
    scratch.classification.ingress_flags = ctx.read_flags_of_side_network();
    // Leave an expiring packet to the stack, which sends the ICMP error. Check this before any
    // state changes.
    if headers.ttl <= 1 {
        return Err(Verdict::TtlExpired);
    }
    let scratch = scratch.with_compiler_barrier();
    let hashed = slots::maglev_slot_for_tuple(
        &headers.tuple,
        slots::lookup_slot_table(frontend.service_index()),
    );
    let is_mid_connection = headers.is_tcp() && !headers.is_initial_syn();
    let stateless_backend = find_backend_without_flow_entry(ctx, headers, hashed, scratch)?;
    let backend = match stateless_backend {
        Some(backend) => prepare_forward_without_flow_entry(headers, hashed, backend, scratch),
        None if is_syn_dropped_by_flood_defence(ctx, headers, scratch) => {
            return Err(Verdict::SynFlood);
        }
        None => {
            match flow::lookup_client_flow(headers, arrival_time_ticks, scratch) {
                FlowLookup::Live(backend)
                    if is_dsr_from_peer_node == 0
                        || scratch.forwarding_mode == ForwardingMode::Local as u32 =>
                {
                    trace::trace_flow_table_hit(headers, backend.id);
                    backend
                }
                FlowLookup::BackendFailed => {
                    return Ok(SlowPathStep::RetryFlow.into_intermediate_plan());
                }
                // A TCP connection whose backend is gone cannot continue on another backend.
                FlowLookup::BackendGone if is_mid_connection => {
                    return Ok(plan_reset_or_port_unreachable(headers));
                }
                FlowLookup::OtherNode if try_prepare_forward_to_node(ctx, headers, scratch) => {
                    return Ok(SlowPathStep::ForwardToPreviousOwner
                        .into_plan_with_verdict(Verdict::Returned));
                }
                lookup
                    if is_mid_connection
                        && flow_started_on_previous_vip_owner(&lookup, hashed.slot)
                        && try_prepare_forward_to_previous_vip_owner(ctx, headers, scratch) =>
                {
                    if hashed.slot.may_have_flows_on_previous_vip_owner()
                        && matches!(lookup, FlowLookup::NotFound)
                    {
                        flow::pin_flow_to_previous_vip_owner(headers, arrival_time_ticks, scratch);
                    }
                    return Ok(SlowPathStep::ForwardToPreviousOwner
                        .into_plan_with_verdict(Verdict::Returned));
                }
                _ => return Ok(SlowPathStep::SelectSlot.into_intermediate_plan()),
            }
        }
    };
    Ok(plan_forward_to_backend(
        backend,
        scratch.forwarding_mode,
        scratch.with_compiler_barrier(),
    ))
}

/// Returns whether the packet is a SYN that the flood defence drops. It spares dry runs, so that a flood does not
/// move the VIP.
#[inline(always)]
fn is_syn_dropped_by_flood_defence(ctx: Context<'_>, headers: &Headers, scratch: &Scratch) -> bool {
    let Some(permit) = headers.write_permit().filter(|_| headers.is_initial_syn()) else {
        return false;
    };
    syn_flood::must_drop_syn_until_retransmitted(
        permit,
        ctx,
        headers.l4_offset(),
        &headers.tuple,
        scratch.classification.frontend.service_index(),
        scratch.classification.arrival_time_ticks,
    )
}

/// Returns whether an established connection is assumed to have started on the node that owned the
/// VIP before this one. A mere change of the Maglev slot's backend is not enough, because the
/// connection may then have started on this node with the earlier backend.
#[inline(always)]
fn flow_started_on_previous_vip_owner(lookup: &FlowLookup, slot: Slot) -> bool {
    matches!(lookup, FlowLookup::PreviousOwner)
        || slot.tracks_all_flows()
        || slot.may_have_flows_on_previous_vip_owner()
}

/// Decides to forward a packet to the node that owned the VIP before this one, whose address is in
/// [`Scratch::route_dst`]. If that node is unreachable, the packet is handled here, like any
/// other packet without a flow entry.
#[inline(always)]
pub fn forward_to_previous_owner(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let plan = fib::route_to_previous_vip_owner(ctx, headers, scratch);
    if matches!(&plan, Ok(plan) if plan.verdict == Verdict::Returned) {
        return plan;
    }
    scratch.new_flow.tracked_directions = TrackedDirections::Untracked as u32;
    match plan {
        // These outcomes are caused by the packet or by this node, not by the previous owner.
        Err(Verdict::LeftToTc | Verdict::TtlExpired | Verdict::Uncut) | Ok(_) => plan,
        Err(_) if headers.payload_kind == PayloadKind::IcmpError => {
            Err(verdict_when_no_service_matches(
                scratch.classification.dst_address_roles,
                Verdict::VipError,
            ))
        }
        Err(_) if scratch.classification.frontend == FrontendMapValue::NONE => {
            Err(Verdict::VipPort)
        }
        Err(_) => Ok(SlowPathStep::SelectSlot.into_intermediate_plan()),
    }
}

/// Returns the action that forwards a packet to `backend`, and records which service and backend to
/// count the packet for. `mode` is the forwarding [`ForwardingMode`] as a number.
#[inline(always)]
fn plan_forward_to_backend(backend: &Backend, mode: u32, scratch: &mut Scratch) -> PacketPlan {
    let service = scratch.classification.frontend.service_index();
    scratch
        .pending_stats
        .set_service_and_backend(StatsDirection::Request, service, backend.id);
    if mode == ForwardingMode::Local as u32 {
        SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ForwardLocal)
    } else if mode == ForwardingMode::Dsr as u32 {
        scratch.route_dst = backend.dsr_node_addr;
        SlowPathStep::ForwardDsr.into_plan_with_verdict(Verdict::ForwardDsr)
    } else {
        scratch.route_dst = backend.addr;
        SlowPathStep::RewriteAndForward.into_plan_with_verdict(Verdict::ForwardNat)
    }
}

/// Returns the action that refuses a packet with a TCP reset or an ICMP port unreachable error.
#[inline(always)]
pub fn plan_reset_or_port_unreachable(headers: &Headers) -> PacketPlan {
    SlowPathStep::Refuse.into_plan_with_verdict(if headers.is_tcp() {
        Verdict::RefusedReset
    } else {
        Verdict::RefusedUnreachable
    })
}

/// Returns the backend if the Maglev hash alone determines it, so that the packet can be forwarded
/// without a flow entry. This requires mode `dsr`, and that the backend of the hashed slot has
/// not changed recently.
#[inline(always)]
fn find_backend_without_flow_entry(
    ctx: Context<'_>,
    headers: &Headers,
    hashed: BackendSlotWithIndex,
    scratch: &mut Scratch,
) -> Result<Option<&'static Backend>, Verdict> {
    if !hashed.slot.is_stateless()
        || scratch.classification.is_dsr_from_peer_node != 0
        || is_admitted_by_flow_entry(headers, scratch.classification.frontend)
    {
        return Ok(None);
    }
    let Some(backend) = flow::lookup_backend(hashed.slot.current_backend()) else {
        return Ok(None);
    };
    let is_stateless = scratch.classification.select_forwarding_mode(backend)
        == ForwardingMode::Dsr
        && may_use_dsr(ctx, headers, backend, scratch)?;
    Ok(is_stateless.then_some(backend))
}

/// Returns whether only a flow entry shows that the firewall has admitted the packet's flow, which has no handshake.
#[inline(always)]
const fn is_admitted_by_flow_entry(headers: &Headers, frontend: FrontendMapValue) -> bool {
    frontend.asks_firewall() & !headers.is_tcp()
}

/// Prepares to forward a packet to the backend that its Maglev hash selects, without a flow entry.
/// Stores the unchanged tuple and the forwarding mode in `scratch`.
#[inline(always)]
fn prepare_forward_without_flow_entry(
    headers: &Headers,
    hashed: BackendSlotWithIndex,
    backend: &'static Backend,
    scratch: &mut Scratch,
) -> &'static Backend {
    trace::trace_selected_slot(headers, hashed.index, backend.id);
    counters::count_new_flow_if_syn(
        headers,
        scratch.classification.frontend.service_index(),
        backend.id,
    );
    scratch.translated = headers.tuple.copy_by_words();
    scratch.forwarding_mode = ForwardingMode::Dsr as u32;
    backend
}

/// Returns whether a packet of an unknown connection, or an ICMP error about one, can be forwarded
/// to the VIP's previous owner, which knows the connections that started there. If so, stores that
/// node's address in [`Scratch::route_dst`].
#[inline(always)]
pub fn try_prepare_forward_to_previous_vip_owner(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> bool {
    // SAFETY: entries are replaced as a whole, and rarely. A torn read would name another node,
    // which refuses the packet.
    let Some(previous_owner) = (unsafe { PREVIOUS_OWNERS.get(&headers.tuple.dst) }) else {
        return false;
    };
    scratch.route_dst = *previous_owner;
    try_prepare_forward_to_node(ctx, headers, scratch)
}

/// Prepares to forward the packet unchanged to the node at [`Scratch::route_dst`]. Returns false if
/// other nodes have already forwarded it as often as allowed.
#[inline(always)]
fn try_prepare_forward_to_node(ctx: Context<'_>, headers: &Headers, scratch: &mut Scratch) -> bool {
    if ctx.is_dsr_from_peer() || ctx.hop_count_to_previous_vip_owners() > 1 {
        return false;
    }
    scratch.translated = headers.tuple;
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    true
}

/// Chooses the entry (slot) of the service's Maglev or round-robin table for a flow without a flow
/// entry, and stores it in `selection`. This is the first stage of creating a flow.
///
/// Session affinity, or the backend that the slot had before a recent change, may override the
/// slot's current backend. For a packet that another node forwarded by DSR, only local backends are
/// considered.
#[inline(always)]
pub fn select_slot(
    headers: &Headers,
    classification: &IngressClassification,
    selection: &mut BackendSelection,
) -> Result<PacketPlan, Verdict> {
    // A non-first fragment has no ports, so it cannot start a flow.
    if headers.fragment_kind == FragmentKind::Later {
        return Err(Verdict::VipFragment);
    }
    let IngressClassification {
        frontend,
        arrival_time_ticks,
        is_dsr_from_peer_node,
        ..
    } = *classification;
    let service = frontend.service_index();
    let mut table = slots::lookup_slot_table(service);
    let hashed = slots::maglev_slot_for_tuple(&headers.tuple, table);
    let mut table_index = service;
    // Round robin cannot recover the backend of an established connection, but Maglev can recompute
    // it.
    let is_mid_connection = headers.is_tcp() && !headers.is_initial_syn();
    if !is_mid_connection && classification.node_port == NodePortState::DRAINING {
        return Err(Verdict::HostPort);
    }
    let is_round_robin = !table.is_hash_based();
    let may_skip_backends =
        avoidance::may_skip_backends(table, headers.tuple.protocol, arrival_time_ticks);
    let is_eligible =
        |backend: &&Backend| is_dsr_from_peer_node == 0 || backend.mode() == ForwardingMode::Local;
    let previous_backend =
        slots::find_backend_before_table_change(headers, service, hashed.slot).filter(is_eligible);
    // The backend on which a connection started takes precedence over session affinity.
    let affinity_backend = if is_mid_connection && (is_round_robin || previous_backend.is_some()) {
        None
    } else {
        // The affinity may name a remote backend, chosen while this node was announcing the VIP.
        affinity::lookup_affinity(headers.tuple.src, service, table, arrival_time_ticks)
            .filter(is_eligible)
    };
    let mut preferred = affinity_backend.or(previous_backend);
    // If the current table is empty, a flow from the previous table needs an entry to outlive that
    // table.
    let mut needs_flow_entry =
        hashed.slot.creates_flow_entries() || is_round_robin || table.is_empty();
    // Later fragments cannot select a backend, so they need the entry of the first one.
    needs_flow_entry |= headers.fragment_kind == FragmentKind::First;
    needs_flow_entry |= is_admitted_by_flow_entry(headers, frontend);
    // Also overwrite an earlier flow's entry, which may name another backend.
    needs_flow_entry |= hashed.slot.may_have_old_backend_flows()
        && entry::find_flow_entry(&headers.tuple).is_some();
    if is_dsr_from_peer_node != 0 && preferred.is_none() {
        // Use the slot's backend if it is local, as it is when both nodes see the same endpoints.
        // Otherwise use any local backend.
        preferred = flow::lookup_backend(hashed.slot.current_backend()).filter(is_eligible);
        if preferred.is_none() {
            table_index = dsr_lookup_table_index(service);
            table = slots::lookup_slot_table(table_index);
            needs_flow_entry = true;
            if table.is_empty() {
                // The peer will have learned of the change before the client retries.
                return Err(Verdict::NotHere);
            }
        }
    }
    if preferred.is_none() && (table.is_empty() || is_mid_connection && is_round_robin) {
        let roles = classification.dst_address_roles;
        let stays_on_host =
            roles.contains(AddressRoles::HOST) && !roles.contains(AddressRoles::FLOATING);
        if is_mid_connection
            && !stays_on_host
            && flow::are_tcp_resets_suppressed(&headers.tuple.dst, arrival_time_ticks)
        {
            return Err(Verdict::RefusalSuppressed);
        }
        let is_left_to_proxy = classification.node_port == NodePortState::DRAINING;
        if is_mid_connection && (roles.contains(AddressRoles::HOST) || is_left_to_proxy) {
            // Conntrack may know the connection. If it does not, the stack sends the reset.
            return Err(Verdict::HostPort);
        }
        if table.has_only_remote_backends() && !is_mid_connection {
            return Err(Verdict::NotHere);
        }
        if !is_mid_connection && let Some(permit) = headers.write_permit() {
            failures::record_service_without_backend(permit, service);
        }
        return Ok(plan_reset_or_port_unreachable(headers));
    }
    selection.sticky_backend_override = preferred.map_or(BackendId::NONE, |backend| backend.id);
    selection.slot_table_index = table_index;
    selection.needs_flow_entry = needs_flow_entry.into();
    selection.slot_index = match preferred {
        // A preferred backend does not advance the round-robin counter.
        Some(_) => 0,
        None if may_skip_backends => {
            return Ok(SlowPathStep::SelectAfterRefusal.into_intermediate_plan());
        }
        None if is_round_robin => {
            let next = slots::next_round_robin_slot(headers.write_permit(), table_index, table);
            match table.uses_least_connections() {
                true => least_connections::select_least_loaded_slot(table, next, Exclusion::NONE),
                false => next,
            }
        }
        None => slots::maglev_slot_for_tuple(&headers.tuple, table).index,
    };
    Ok(SlowPathStep::NewLocalFlow.into_intermediate_plan())
}

/// Resolves the selected backend and creates the flow if the backend is local. This is the second
/// stage of creating a flow. A remote backend, or a local one that needs a translated source port,
/// is passed on to the third stage.
#[inline(always)]
pub fn new_local_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let IngressClassification {
        frontend,
        arrival_time_ticks,
        ..
    } = scratch.classification;
    let service = frontend.service_index();
    let table = slots::lookup_slot_table(scratch.selection.slot_table_index);
    // The backend may have been removed after the slot was read.
    let backend = resolve_selected_backend(table, &scratch.with_compiler_barrier().selection)
        .ok_or(Verdict::TupleClash)?;
    trace::trace_selected_backend(headers, backend.id, &scratch.selection);
    if is_guest_on_ingress_bridge(ctx, headers, backend, scratch) {
        let flags = &mut scratch.classification.ingress_flags;
        *flags = flags.with(DeviceFlags::HAIRPIN, true);
    }
    let scratch = scratch.with_compiler_barrier();
    if scratch.classification.select_forwarding_mode(backend) == ForwardingMode::Local
        && flow::try_prepare_flow_to_local_backend(
            headers,
            service,
            backend,
            arrival_time_ticks,
            scratch,
        )
    {
        if let Some(permit) = headers.write_permit() {
            affinity::update_affinity(
                permit,
                headers.tuple.src,
                service,
                table,
                backend.id,
                arrival_time_ticks,
            );
        }
        return Ok(plan_forward_to_backend(
            backend,
            ForwardingMode::Local as u32,
            scratch,
        ));
    }
    scratch.selection.sticky_backend_override = backend.id;
    Ok(SlowPathStep::NewNatOrDsrFlow.into_intermediate_plan())
}

/// Returns whether `backend` is a guest on the side bridge on which the packet has arrived. Without SNAT, its
/// replies would cross the bridge untranslated.
#[inline(always)]
fn is_guest_on_ingress_bridge(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> bool {
    if ctx.hook == Hook::Xdp
        || !scratch.classification.is_from_side_network()
        || backend.mode() != ForwardingMode::Local
        || backend.own_snat_addr().is_none()
    {
        return false;
    }
    scratch.translated = headers.tuple.copy_by_words();
    scratch.route_dst = backend.addr.copy_by_words();
    fib::lookup_route(ctx, headers, scratch, 0).is_ok() && scratch.fib.ifindex == ctx.ifindex
}

/// Returns the backend for a new flow: the override from session affinity or a recent table change
/// if there is one, and otherwise the backend in the selected Maglev or round-robin slot.
#[inline(always)]
pub fn resolve_selected_backend(
    table: SlotTable,
    selection: &BackendSelection,
) -> Option<&'static Backend> {
    let preferred = selection.sticky_backend_override;
    if !preferred.is_none() {
        // This may be a removed backend, if established connections are allowed to keep using
        // those.
        return BACKENDS
            .get(preferred.index())
            .filter(|backend| backend.has_id(preferred));
    }
    flow::lookup_backend(slots::read_backend_slot(table, selection.slot_index)?.current_backend())
}

/// Creates a flow to a remote backend by NAT or DSR, or to a local backend with a translated source
/// port. This is the third stage of creating a flow.
#[inline(always)]
pub fn new_nat_or_dsr_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let IngressClassification {
        frontend,
        arrival_time_ticks,
        is_dsr_from_peer_node,
        ..
    } = scratch.classification;
    let (service, backend_id) = (
        frontend.service_index(),
        scratch.selection.sticky_backend_override,
    );
    let needs_flow_entry = scratch.selection.needs_flow_entry != 0;
    let Tuple {
        dst,
        dst_port,
        protocol,
        ..
    } = headers.tuple;
    let pod_ip_backend = Backend::new(backend_id, dst, dst_port, protocol, ForwardingMode::Local);
    let backend = match BACKENDS.get(backend_id.index()) {
        _ if backend_id == BackendId::POD_IP => &pod_ip_backend,
        Some(backend) if backend.has_id(backend_id) => backend,
        _ => return Err(Verdict::TupleClash),
    };
    scratch.port_search.port_count = 0;
    let mode = scratch.classification.select_forwarding_mode(backend);
    let mode = if mode == ForwardingMode::Local {
        let source = SnatSource::remapping_port_only(headers.tuple.src);
        flow::prepare_nat_flow(
            headers,
            service,
            backend,
            &source,
            arrival_time_ticks,
            scratch,
        );
        ForwardingMode::Local
    } else if is_dsr_from_peer_node != 0 {
        return Err(Verdict::NotHere);
    } else if mode == ForwardingMode::Dsr && may_use_dsr(ctx, headers, backend, scratch)? {
        flow::prepare_dsr_flow(
            headers,
            service,
            backend,
            needs_flow_entry,
            arrival_time_ticks,
            scratch,
        );
        ForwardingMode::Dsr
    } else {
        // The backend would reset a connection that continues from a new source port.
        if headers.is_tcp()
            && !headers.is_initial_syn()
            && flow::are_tcp_resets_suppressed(&headers.tuple.dst, arrival_time_ticks)
        {
            return Err(Verdict::RefusalSuppressed);
        }
        let source = select_snat_source(ctx, headers, backend, scratch)?;
        flow::prepare_nat_flow(
            headers,
            service,
            backend,
            &source,
            arrival_time_ticks,
            scratch,
        );
        scratch.port_search.may_overflow_to_next_port_range =
            source.is_lower_half_of_vip_ports().into();
        ForwardingMode::Nat
    };
    Ok(plan_forward_to_backend(backend, mode as u32, scratch))
}

/// Completes a new flow after source port allocation: stores the allocated port, if any, and
/// updates session affinity.
#[inline(always)]
pub fn finish_new_flow(headers: &Headers, scratch: &mut Scratch) {
    if scratch.port_search.port_count != 0 {
        scratch.new_flow.flow.snat_port = scratch.translated.src_port;
    }
    let Some(permit) = headers.write_permit() else {
        return;
    };
    let table = slots::lookup_slot_table(scratch.selection.slot_table_index);
    let (service, backend) = (
        scratch.pending_stats.service_index,
        scratch.pending_stats.backend,
    );
    affinity::update_affinity(
        permit,
        headers.tuple.src,
        service,
        table,
        backend,
        scratch.classification.arrival_time_ticks,
    );
}

/// Inserts a new flow into the flow table. A full table is no error if the service uses Maglev and the
/// flow's replies need no entry: the flow then continues without an entry, because hashing selects a
/// backend for each packet. Such a flow may be an established connection that had no entry so far, and
/// gets one only because the backend in its Maglev slot has changed.
#[inline(always)]
pub fn store_flow(
    permit: WritePermit,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<(), Verdict> {
    counters::count_insertion(permit);
    retry::exclude_syn_with_data(headers, scratch);
    let scratch = scratch.with_compiler_barrier();
    // The index is out of range for the flows of internal clients, and for those to a pod IP.
    let service = scratch.new_flow.service_index;
    if headers.is_initial_syn() && service < MAX_SERVICES as u32 {
        syn_flood::count_half_open_flow(permit, service, scratch.classification.arrival_time_ticks);
    }
    match entry::insert_flow_entry(permit, headers, scratch) {
        Err(Verdict::TableFull)
            if scratch.new_flow.tracked_directions == TrackedDirections::RequestsOnly as u32
                && slots::lookup_slot_table(scratch.new_flow.service_index).is_hash_based() =>
        {
            Ok(())
        }
        inserted => inserted,
    }
}

/// Returns whether the packet can be forwarded by DSR to the backend's node. Packets for node ports and
/// cluster IPs cannot, because that node may not serve them and would route them back. Nor can packets
/// that came from that node, or whose backend runs no Naru and is behind a router, which would need a
/// tunnel.
#[inline(always)]
fn may_use_dsr(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> Result<bool, Verdict> {
    let roles = scratch.classification.dst_address_roles;
    let node_may_serve = scratch.classification.node_port == NodePortState::NONE
        && !roles.contains(AddressRoles::CLUSTER_IP);
    if !node_may_serve || is_from_backend_node(ctx, headers, backend, scratch)? {
        return Ok(false);
    }
    // The check above has looked up the route.
    Ok(!(backend.is_external_server_without_snat() && fib::is_via_gateway(scratch)))
}

/// Returns whether the packet came from the node that hosts the backend. With DSR, the reply would
/// never leave that node, so it would not get reverse NAT.
#[inline(always)]
fn is_from_backend_node(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> Result<bool, Verdict> {
    scratch.translated = headers.tuple;
    scratch.route_dst = backend.dsr_node_addr;
    // If the neighbour is unresolved, the MAC address in scratch memory is stale. The length is
    // given as 0 because the MTU does not matter here.
    let is_resolved = fib::lookup_route(ctx, headers, scratch, 0)? != FibResult::NeedsTc;
    if fib::is_via_gateway(scratch) {
        return Ok(headers
            .tuple
            .src
            .nonzero_if_different(&backend.dsr_node_addr)
            == 0);
    }
    Ok(is_resolved && ctx.view.load::<[u8; 6]>(6) == Some(scratch.fib.macs().dmac))
}

/// Returns the SNAT address and port range for a new flow: those of the interface that routes to
/// the backend, the VIP itself if its services ask for that, or the address in the backend's entry.
#[inline(always)]
pub fn select_snat_source(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> Result<SnatSource, Verdict> {
    if let Some(hop) = next_hop_cache::lookup_nat_backend_next_hop(ctx, headers, backend.id) {
        scratch.fib.ifindex = hop.egress_ifindex;
    } else if is_loopback(&backend.addr) {
        let addr = backend.select_snat_addr_on_loopback();
        return Ok(SnatSource::remapping_port_only(addr));
    } else if (scratch.classification.ingress_flags).contains(DeviceFlags::HAIRPIN) {
        let addr = backend.own_snat_addr().ok_or(Verdict::NoDevice)?;
        return Ok(SnatSource::remapping_port_only(addr.copy_by_words()));
    } else {
        scratch.translated = headers.tuple;
        scratch.translated.src = Addr::UNSPECIFIED;
        scratch.translated.dst_port = backend.target_port_for(headers.tuple.dst_port);
        scratch.route_dst = backend.addr;
        fib::lookup_route(ctx, headers, scratch, 0)?;
    }
    // SAFETY: the agent replaces the value as a whole, and rarely. After a torn read, the backend's
    // network would reject the flow rather than misdirect it.
    let source = unsafe { DEVICES.get(scratch.fib.ifindex) }
        .ok_or(Verdict::NoDevice)?
        .snat_source(&backend.addr);
    if source.addr.is_unspecified() {
        return Err(Verdict::NoDevice);
    }
    if backend.mode() == ForwardingMode::Nat {
        let roles = scratch.classification.dst_address_roles;
        if roles.contains(AddressRoles::VIP_SNAT) && !scratch.classification.is_from_side_network()
        {
            let follows_takeover =
                flow::follows_takeover(scratch.classification.arrival_time_ticks);
            return Ok(match headers.tuple.protocol == Protocol::Udp as u8 {
                true => SnatSource::for_udp_from_vip(headers.tuple.dst, follows_takeover),
                false => SnatSource::from_vip(headers.tuple.dst),
            });
        }
        if let Some(addr) = backend.own_snat_addr() {
            return Ok(SnatSource {
                addr: addr.copy_by_words(),
                ..*source
            });
        }
    }
    Ok(*source)
}
