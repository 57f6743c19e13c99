//! Slow path stages that find the backend for a client's packet and create new flows.

use lb_common::{
    Addr, AddressRoles, Backend, BackendId, Mode, NodePortState, Slot, SlotTable, SnatSource,
    Tuple, Verdict, path_probe, service::dsr_table_index,
};

use crate::{
    conntrack::{
        entry,
        flow::{self, FlowLookup},
        reply_filter,
    },
    forward::fib::{self, FibResult},
    maps::{BACKENDS, DEVICES, PREVIOUS_OWNERS},
    packet::{
        frame::Context,
        headers::{FragmentKind, Headers, PayloadKind},
    },
    service::{
        affinity,
        slots::{self, IndexedSlot},
    },
    support::{
        counters,
        plan::{PacketPlan, Step, no_service_verdict},
        scratch::{BackendSelection, Classification, Scratch, StatsDirection, TrackedDirections},
        trace,
    },
};

/// Looks up the flow of a client's packet to a service. Returns a plan to forward or refuse the
/// packet, or to select a backend for a new flow.
#[inline(always)]
pub fn lookup_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let Classification {
        frontend,
        now,
        from_peer,
        ..
    } = scratch.classification;
    trace::record_service(frontend.service());
    // Leave an expiring packet to the stack, which sends the ICMP error. Check this before any
    // state changes.
    if headers.ttl <= 1 {
        return Err(Verdict::TtlExpired);
    }
    let scratch = scratch.with_barrier();
    let hashed = slots::hashed_slot(&headers.tuple, slots::lookup_slot_table(frontend.service()));
    let is_mid_connection = headers.is_tcp() && !headers.is_initial_syn();
    let stateless_backend = find_stateless_backend(ctx, headers, hashed, scratch)?;
    // The flow may still have a translated source port, in which case it has a flow entry.
    let is_local = |backend: &&Backend| backend.mode() == Mode::Local;
    let may_have_nat_entry = stateless_backend.filter(is_local).is_some()
        && reply_filter::may_have_entry(&headers.tuple);
    let backend = match stateless_backend {
        Some(backend) if !may_have_nat_entry => {
            prepare_stateless_forward(headers, hashed, backend, scratch)
        }
        _ => match flow::lookup_client_flow(headers, now, may_have_nat_entry, scratch) {
            FlowLookup::Live(backend)
                if from_peer == 0 || scratch.forwarding_mode == Mode::Local as u32 =>
            {
                trace::record_flow_hit(backend.id);
                backend
            }
            _ if may_have_nat_entry => match stateless_backend {
                Some(backend) => prepare_stateless_forward(headers, hashed, backend, scratch),
                None => return Ok(Step::SelectSlot.without_verdict()),
            },
            // A TCP connection whose backend is gone cannot continue on another backend.
            FlowLookup::BackendGone if is_mid_connection => return Ok(plan_refusal(headers)),
            lookup
                if is_mid_connection
                    && started_on_previous_owner(&lookup, hashed.slot)
                    && try_target_previous_owner(ctx, headers, scratch) =>
            {
                if hashed.slot.is_taken_over() && matches!(lookup, FlowLookup::NotFound) {
                    flow::prepare_previous_owner_flow(headers, now, scratch);
                }
                return Ok(Step::ForwardToPreviousOwner.with_verdict(Verdict::Returned));
            }
            _ => return Ok(Step::SelectSlot.without_verdict()),
        },
    };
    Ok(plan_forward_to_backend(
        backend,
        scratch.forwarding_mode,
        scratch.with_barrier(),
    ))
}

/// Returns whether an established connection should be attributed to the VIP's previous owner. If
/// the slot has merely changed, the connection may equally have started on this node with the
/// slot's previous backend.
#[inline(always)]
fn started_on_previous_owner(lookup: &FlowLookup, slot: Slot) -> bool {
    matches!(lookup, FlowLookup::PreviousOwner) || slot.tracks_all_flows() || slot.is_taken_over()
}

/// Returns the plan to forward a packet to the VIP's previous owner at [`Scratch::route_dst`]. If
/// that node is unreachable, its flow state is lost too, so the packet starts a new flow here.
#[inline(always)]
pub fn forward_to_previous_owner(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let plan = fib::route_to_previous_owner(ctx, headers, scratch);
    if matches!(&plan, Ok(plan) if plan.verdict == Verdict::Returned) {
        return plan;
    }
    scratch.new_flow.directions = TrackedDirections::Untracked as u32;
    match plan {
        // These outcomes are caused by the packet or by this node, not by the previous owner.
        Err(Verdict::LeftToTc | Verdict::TtlExpired | Verdict::Uncut) | Ok(_) => plan,
        Err(_) if headers.payload == PayloadKind::IcmpError => Err(no_service_verdict(
            scratch.classification.dst_roles,
            Verdict::VipError,
        )),
        Err(_) => Ok(Step::SelectSlot.without_verdict()),
    }
}

/// Returns the plan to forward a packet to `backend`, and selects the counters for it. `mode` is a
/// [`Mode`] as a number.
#[inline(always)]
fn plan_forward_to_backend(backend: &Backend, mode: u32, scratch: &mut Scratch) -> PacketPlan {
    let service = scratch.classification.frontend.service();
    scratch
        .pending_stats
        .set_target(StatsDirection::Request, service, backend.id);
    if mode == Mode::Local as u32 {
        Step::RewriteAndPass.with_verdict(Verdict::ForwardLocal)
    } else if mode == Mode::Dsr as u32 {
        scratch.route_dst = backend.peer_addr;
        Step::ForwardDsr.with_verdict(Verdict::ForwardDsr)
    } else {
        scratch.route_dst = backend.addr;
        Step::RewriteAndForward.with_verdict(Verdict::ForwardNat)
    }
}

/// Returns the plan to refuse a packet with a TCP reset or an ICMP port unreachable error.
#[inline(always)]
fn plan_refusal(headers: &Headers) -> PacketPlan {
    Step::Refuse.with_verdict(if headers.is_tcp() {
        Verdict::RefusedReset
    } else {
        Verdict::RefusedUnreachable
    })
}

/// Returns the backend if the packet can be forwarded without a flow entry. This requires a slot
/// whose backend has not changed recently.
#[inline(always)]
fn find_stateless_backend(
    ctx: Context<'_>,
    headers: &Headers,
    hashed: IndexedSlot,
    scratch: &mut Scratch,
) -> Result<Option<&'static Backend>, Verdict> {
    let Classification {
        frontend,
        from_peer,
        ..
    } = scratch.classification;
    if !hashed.slot.is_stateless() {
        return Ok(None);
    }
    let Some(backend) = flow::lookup_backend(hashed.slot.current()) else {
        return Ok(None);
    };
    let mode = backend.mode();
    let is_stateless = match mode {
        // A SYN takes the new-flow path, which clears any state left by an earlier connection.
        Mode::Local => {
            !headers.is_initial_syn()
                && flow::uses_stateless_rev_nat(backend, frontend, &headers.tuple)
        }
        Mode::Dsr => from_peer == 0 && may_use_dsr(ctx, headers, backend, scratch)?,
        Mode::Nat => false,
    };
    Ok(is_stateless.then_some(backend))
}

/// Prepares to forward a packet to its slot's backend without a flow entry. Sets the translated
/// tuple and the mode.
#[inline(always)]
fn prepare_stateless_forward(
    headers: &Headers,
    hashed: IndexedSlot,
    backend: &'static Backend,
    scratch: &mut Scratch,
) -> &'static Backend {
    let mode = backend.mode();
    trace::record_slot(hashed.index, backend.id);
    counters::add_flow_if_syn(
        headers,
        scratch.classification.frontend.service(),
        backend.id,
    );
    flow::dnat_tuple(&mut scratch.translated, &headers.tuple, backend, mode);
    scratch.forwarding_mode = mode as u32;
    backend
}

/// Returns whether a packet of an unknown connection, or an ICMP error about one, can be forwarded
/// to the VIP's previous owner, which knows the connections that started there. If so, stores that
/// node's address in [`Scratch::route_dst`].
#[inline(always)]
pub fn try_target_previous_owner(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> bool {
    if ctx.is_dsr_from_peer() || ctx.previous_owner_hops() > 1 {
        return false;
    }
    // SAFETY: entries are replaced as a whole, and rarely. A torn read would name another node,
    // which refuses the packet.
    let Some(previous_owner) = (unsafe { PREVIOUS_OWNERS.get(&headers.tuple.dst) }) else {
        return false;
    };
    scratch.route_dst = *previous_owner;
    scratch.translated = headers.tuple;
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    true
}

/// Selects the slot table and slot for a flow that is new or has no flow entry, and stores them in
/// `selection`. This is the first stage of creating a flow.
///
/// Session affinity or the slot's previous backend may supply a preferred backend instead. For a
/// packet that a peer forwarded by DSR, only local backends are considered.
#[inline(always)]
pub fn select_slot(
    headers: &Headers,
    classification: &Classification,
    selection: &mut BackendSelection,
) -> Result<PacketPlan, Verdict> {
    // A non-first fragment has no ports, so it cannot start a flow.
    if headers.fragment == FragmentKind::Later {
        return Err(Verdict::VipFragment);
    }
    let Classification {
        frontend,
        now,
        from_peer,
        ..
    } = *classification;
    let service = frontend.service();
    let mut table = slots::lookup_slot_table(service);
    let hashed = slots::hashed_slot(&headers.tuple, table);
    let mut table_index = service;
    // Round robin cannot recover the backend of an established connection, but Maglev can recompute
    // it.
    let is_mid_connection = headers.is_tcp() && !headers.is_initial_syn();
    if !is_mid_connection && classification.node_port == NodePortState::DRAINING {
        return Err(Verdict::HostPort);
    }
    let is_round_robin = !table.is_hash_based();
    let is_eligible = |backend: &&Backend| from_peer == 0 || backend.mode() == Mode::Local;
    let previous_backend =
        slots::find_previous_backend(headers, service, hashed.slot).filter(is_eligible);
    // The backend on which a connection started takes precedence over session affinity.
    let affinity_backend = if is_mid_connection && (is_round_robin || previous_backend.is_some()) {
        None
    } else {
        // The affinity may name a remote backend, chosen while this node was announcing the VIP.
        affinity::lookup_affinity(headers.tuple.src, service, table, now).filter(is_eligible)
    };
    let mut preferred = affinity_backend.or(previous_backend);
    // If the current table is empty, a flow from the previous table needs an entry to outlive that
    // table.
    let mut needs_flow_entry =
        hashed.slot.creates_flow_entries() || is_round_robin || table.is_empty();
    // Also overwrite an earlier flow's entry, which may name another backend.
    needs_flow_entry |=
        hashed.slot.has_stale_entries() && entry::find_flow_entry(&headers.tuple).is_some();
    if from_peer != 0 && preferred.is_none() {
        // Use the slot's backend if it is local, as it is when both nodes see the same endpoints.
        // Otherwise use any local backend.
        preferred = flow::lookup_backend(hashed.slot.current()).filter(is_eligible);
        if preferred.is_none() {
            table_index = dsr_table_index(service);
            table = slots::lookup_slot_table(table_index);
            needs_flow_entry = true;
            if table.is_empty() {
                // The peer will have learned of the change before the client retries.
                return Err(Verdict::NotHere);
            }
        }
    }
    if preferred.is_none() && (table.is_empty() || is_mid_connection && is_round_robin) {
        if is_mid_connection && classification.dst_roles.contains(AddressRoles::HOST) {
            // Conntrack may know the connection. If it does not, the stack sends the reset.
            return Err(Verdict::HostPort);
        }
        if table.has_only_remote_backends() && !is_mid_connection {
            return Err(Verdict::NotHere);
        }
        return Ok(plan_refusal(headers));
    }
    selection.slot_index = match preferred {
        // A preferred backend does not advance the round-robin counter.
        Some(_) => 0,
        // A path probe does not advance the round-robin counter either.
        None if is_round_robin && path_probe::is_probe_port(headers.tuple.src_port) => {
            let port = u32::from(headers.tuple.src_port.get());
            now.wrapping_add(port) % table.len().max(1)
        }
        None if is_round_robin => slots::next_round_robin_slot(table_index, table),
        None => slots::hashed_slot(&headers.tuple, table).index,
    };
    selection.preferred_backend = preferred.map_or(BackendId::NONE, |backend| backend.id);
    selection.table_index = table_index;
    selection.needs_flow_entry = needs_flow_entry.into();
    Ok(Step::NewLocalFlow.without_verdict())
}

/// Resolves the selected backend and creates the flow if the backend is local. This is the second
/// stage of creating a flow. A remote backend, or a local one that needs a translated source port,
/// is passed on to the third stage.
#[inline(always)]
pub fn new_local_flow(headers: &Headers, scratch: &mut Scratch) -> Result<PacketPlan, Verdict> {
    let Classification { frontend, now, .. } = scratch.classification;
    let service = frontend.service();
    let table = slots::lookup_slot_table(scratch.selection.table_index);
    let needs_flow_entry = scratch.selection.needs_flow_entry != 0;
    // The backend may have been removed after the slot was read.
    let backend = resolve_selected_backend(table, &scratch.with_barrier().selection)
        .ok_or(Verdict::TupleClash)?;
    trace::record_backend(backend.id);
    if backend.mode() == Mode::Local
        && flow::try_prepare_local_flow(headers, frontend, backend, needs_flow_entry, now, scratch)
    {
        affinity::update_affinity(headers.tuple.src, service, table, backend.id, now);
        return Ok(plan_forward_to_backend(
            backend,
            Mode::Local as u32,
            scratch,
        ));
    }
    scratch.selection.preferred_backend = backend.id;
    Ok(Step::NewNatOrDsrFlow.without_verdict())
}

/// Returns the preferred backend if there is one, and otherwise the backend of the selected slot.
#[inline(always)]
fn resolve_selected_backend(
    table: SlotTable,
    selection: &BackendSelection,
) -> Option<&'static Backend> {
    let preferred = selection.preferred_backend;
    if !preferred.is_none() {
        // This may be a removed backend, if established connections are allowed to keep using
        // those.
        return BACKENDS
            .get(preferred.index())
            .filter(|backend| backend.has_id(preferred));
    }
    let backend = flow::lookup_backend(slots::read_slot(table, selection.slot_index)?.current())?;
    trace::record_slot(selection.slot_index, backend.id);
    Some(backend)
}

/// Creates a flow to a remote backend by NAT or DSR, or to a local backend with a translated source
/// port. This is the third stage of creating a flow.
#[inline(always)]
pub fn new_nat_or_dsr_flow(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let Classification {
        frontend,
        now,
        from_peer,
        ..
    } = scratch.classification;
    let (service, backend_id) = (frontend.service(), scratch.selection.preferred_backend);
    let needs_flow_entry = scratch.selection.needs_flow_entry != 0;
    let Tuple {
        dst,
        dst_port,
        protocol,
        ..
    } = headers.tuple;
    let pod_ip_backend = Backend::new(backend_id, dst, dst_port, protocol, Mode::Local);
    let backend = match BACKENDS.get(backend_id.index()) {
        _ if backend_id == BackendId::POD_IP => &pod_ip_backend,
        Some(backend) if backend.has_id(backend_id) => backend,
        _ => return Err(Verdict::TupleClash),
    };
    scratch.port_search.port_count = 0;
    let mode = if backend.mode() == Mode::Local {
        let source = SnatSource::keeping_client_addr(headers.tuple.src);
        flow::prepare_nat_flow(headers, service, backend, &source, now, scratch);
        Mode::Local
    } else if from_peer != 0 {
        return Err(Verdict::NotHere);
    } else if backend.mode() == Mode::Dsr && may_use_dsr(ctx, headers, backend, scratch)? {
        flow::prepare_dsr_flow(headers, service, backend, needs_flow_entry, now, scratch);
        Mode::Dsr
    } else {
        let source = select_snat_source(ctx, headers, backend, scratch)?;
        flow::prepare_nat_flow(headers, service, backend, source, now, scratch);
        Mode::Nat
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
    let table = slots::lookup_slot_table(scratch.selection.table_index);
    let (service, backend) = (
        scratch.pending_stats.service_index,
        scratch.pending_stats.backend,
    );
    affinity::update_affinity(
        headers.tuple.src,
        service,
        table,
        backend,
        scratch.classification.now,
    );
}

/// Returns whether the packet can be forwarded by DSR to the backend's node. Packets for node ports
/// cannot, because that node does not know this node's node ports and would route them back. Nor
/// can packets that came from that node.
#[inline(always)]
fn may_use_dsr(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> Result<bool, Verdict> {
    Ok(scratch.classification.node_port == NodePortState::NONE
        && !is_from_backend_node(ctx, headers, backend, scratch)?)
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
    scratch.route_dst = backend.peer_addr;
    // If the neighbour is unresolved, the MAC address in scratch memory is stale. The length is
    // given as 0 because the MTU does not matter here.
    let is_resolved = fib::lookup_route(ctx, headers, scratch, 0)? != FibResult::NeedsTc;
    if fib::is_via_gateway(scratch) {
        return Ok(headers.tuple.src.differing_bits(&backend.peer_addr) == 0);
    }
    Ok(is_resolved && ctx.view.load::<[u8; 6]>(6) == Some(scratch.fib.dmac))
}

/// Returns the SNAT address and port range for a new flow, taken from the interface that routes to
/// the backend.
#[inline(always)]
fn select_snat_source(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    scratch: &mut Scratch,
) -> Result<&'static SnatSource, Verdict> {
    scratch.translated = headers.tuple;
    scratch.translated.src = Addr::UNSPECIFIED;
    scratch.translated.dst_port = backend.port;
    scratch.route_dst = backend.addr;
    fib::lookup_route(ctx, headers, scratch, 0)?;
    // SAFETY: the agent replaces the value as a whole, and rarely. After a torn read, the backend's
    // network would reject the flow rather than misdirect it.
    let source = unsafe { DEVICES.get(scratch.fib.ifindex) }
        .ok_or(Verdict::NoDevice)?
        .snat_source(&backend.addr);
    if source.addr.is_unspecified() {
        return Err(Verdict::NoDevice);
    }
    Ok(source)
}
