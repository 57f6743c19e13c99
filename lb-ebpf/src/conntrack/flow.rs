//! Connection tracking: looks up the backend of an existing flow, prepares new flows, and matches
//! replies to their flows.

use lb_common::{
    Addr, Backend, BackendId, Flow, FlowOrigin, FlowState, FlowTuples, ForwardingMode, Hook,
    NodePortState, Port, Protocol, Setting, SlotTable, SnatSource, Tuple, Verdict,
    device::FIRST_EPHEMERAL_PORT,
    eviction::ANSWER_WAIT_TICKS,
    flow::{self, ns_to_ticks, tcp_flag},
};

use crate::{
    conntrack::{
        entry::{self, EvictPolicy},
        failures, open_flows, pod_ip, snat, syn_flood,
        table::{self, TableEntrySnapshot},
        time_wait,
    },
    maps::{
        ARP_DEADLINE, BACKENDS, CPU_STATE, FLOWS, LEAVE_GONE, PREVIOUS_OWNERS, RESET_HOLDS,
        SERVICES, SNAT_ADDRS, read_setting,
    },
    packet::{
        frame::Context,
        headers::{FragmentKind, Headers},
        view::hide_from_optimiser,
    },
    permit::{WritePermit, global_function_with_permit},
    support::{
        block, clock, counters,
        scratch::{Scratch, StatsDirection, TrackedDirections},
        workspace::Workspace,
    },
};

/// Returns the current tick (about 1.07 s) of the flow clock. Each CPU caches the value for one
/// jiffy, because reading jiffies needs no helper call, so the result can lag by up to a jiffy.
#[inline(always)]
pub fn flow_clock_now() -> u32 {
    let jiffies = clock::read_jiffies() << 32;
    let read_clock = || ns_to_ticks(clock::read_coarse_ns());
    let Some(state) = CPU_STATE.get_ptr(0) else {
        return read_clock();
    };
    // A dry run may write the cache, because a real packet would store the same.
    // SAFETY: the pointer is to a map value.
    let cached = unsafe { &raw const (*state).cached_tick_and_jiffies }.cast_mut();
    // SAFETY: the value is per-CPU. A socket hook may be interrupted here, but the value is one
    // word that is read and written atomically.
    let word = unsafe { cached.read_volatile() };
    if word >> 32 << 32 == jiffies {
        return word as u32;
    }
    let now = read_clock();
    // SAFETY: the value is per-CPU and is written as one word.
    unsafe { cached.write_volatile(jiffies | u64::from(now)) };
    now
}

/// The result of looking up a client's packet in the flow table.
pub enum FlowLookup {
    /// The packet belongs to a live flow that uses this backend. The forwarding mode is in
    /// [`Scratch::forwarding_mode`], and the tuple after NAT in [`Scratch::translated`].
    Live(&'static Backend),
    /// The flow has an entry, but its backend is gone.
    BackendGone,
    /// The flow's backend has refused it or has not answered, so it may get another try.
    BackendFailed,
    /// The flow started on the node that previously owned the VIP.
    PreviousOwner,
    /// Another node serves the flow, and the flow's entry has that node's address. The address is
    /// stored in [`Scratch::route_dst`].
    OtherNode,
    /// The flow has no entry, or its entry is no longer valid.
    NotFound,
}

/// Returns whether a TCP segment to `vip` that matches no flow must be dropped at tick `now`, instead
/// of being answered with a reset. That is so while the VIP may be moving, because another node may
/// still serve the connection.
#[inline(always)]
pub fn are_tcp_resets_suppressed(vip: &Addr, now: u32) -> bool {
    // SAFETY: the value is one word, so it cannot be torn.
    let last_tick = unsafe { RESET_HOLDS.get(vip) };
    last_tick.is_some_and(|last_tick| !flow::has_expired(*last_tick, now))
        || has_agent_just_stopped()
}

/// Returns whether the agent appears to have just stopped: `ARP_DEADLINE`, which a running agent keeps
/// renewing, expired less than 30 s ago. A deadline of 0 means that none is set.
///
/// This node's VIPs then move to other nodes, and TCP segments that match no flow must not get a reset
/// meanwhile. The program has to detect this itself, because no agent is there to suppress the resets.
#[inline(always)]
fn has_agent_just_stopped() -> bool {
    const HOLD_NS: u64 = 30_000_000_000;
    let now = clock::read_boot_ns();
    ARP_DEADLINE
        .get(0)
        .is_some_and(|&deadline| deadline != 0 && now.wrapping_sub(deadline) < HOLD_NS)
}

/// Returns the backend with this ID, unless it has been removed or its index has been reused.
#[inline(always)]
pub fn lookup_backend(id: BackendId) -> Option<&'static Backend> {
    BACKENDS
        .get(id.index())
        .filter(|backend| backend.exists_with_id(id))
}

/// Returns the backend with this ID, unless it has been removed or is known to have failed.
#[inline(always)]
pub fn lookup_healthy_backend(id: BackendId) -> Option<&'static Backend> {
    BACKENDS
        .get(id.index())
        .filter(|backend| backend.is_healthy_with_id(id))
}

/// Returns the backend that an established flow continues to use. If `LEAVE_GONE` is set, a TCP
/// flow keeps even a removed backend, which may still serve its existing connections.
#[inline(always)]
pub fn backend_for_established_flow(id: BackendId, protocol: u8) -> Option<&'static Backend> {
    let allow_removed = LEAVE_GONE.load() != 0 && protocol == Protocol::Tcp as u8;
    BACKENDS.get(id.index()).filter(|backend| {
        backend.exists_with_id(id) || allow_removed && backend.has_id(id) && !id.is_none()
    })
}

/// Returns whether a client's packet finds that its flow has failed, and may try another backend or its port again.
#[inline(always)]
pub fn is_retry_due(headers: &Headers, flow: &Flow, tuples: &FlowTuples, now: u32) -> bool {
    if time_wait::is_repeat_after_rejection(headers, flow) {
        return !headers.is_dry_run() && time_wait::may_keep_port(flow, now);
    }
    has_backend_failed(headers, flow, tuples, now) && !headers.is_dry_run() && {
        let (_, service) = FlowOrigin::unpack_origin_and_service_index(tuples.service_index);
        block::read_element(&SERVICES, service).is_some_and(SlotTable::allows_retries)
            || time_wait::is_unanswered_trial(flow)
    }
}

/// Returns whether a client's packet shows that its flow was refused or not answered. The SYN that follows
/// a TCP reset is not among them: it starts a new flow, perhaps from another port.
#[inline(always)]
fn has_backend_failed(headers: &Headers, flow: &Flow, tuples: &FlowTuples, now: u32) -> bool {
    if !headers.is_tcp() {
        let is_refused = flow.state.contains(FlowState::BACKEND_RST);
        return is_refused & (headers.fragment_kind != FragmentKind::Later);
    }
    if !flow.state.precedes_data() || flow.state.is_closing() {
        return false;
    }
    // With DSR, only the client's reset shows that the backend's node has intercepted a refusal. Silence shows
    // nothing, because a SYN-ACK may be on its way.
    if tuples.translated.protocol == 0 {
        return headers.tcp_flags & tcp_flag::RST != 0;
    }
    // A SYN in the same tick may be the same packet, which XDP has left to TC.
    headers.is_initial_syn()
        & (headers.tcp_flags & tcp_flag::RST == 0)
        & !flow.state.contains(FlowState::REPLIED)
        & (flow.idle_ticks(now, true) != 0)
}

/// Returns whether a peer has forwarded the reset or the repeated SYN with which a client reacts to the refusal of a
/// local backend.
#[inline(always)]
pub fn is_reaction_to_refusal(headers: &Headers, flow: &Flow, is_dsr_from_peer: bool) -> bool {
    flow.state.is_refused_before_reaction()
        && is_dsr_from_peer
        && (headers.is_initial_syn() | (headers.tcp_flags & tcp_flag::RST != 0))
        && !headers.is_dry_run()
}

/// Returns whether a client acknowledges a SYN-ACK that has not passed this node, just after the VIP has moved.
/// Its first SYN has then reached a slow backend through the previous owner, and only the repeat has come here.
#[inline(always)]
fn completes_handshake_of_previous_owner(
    headers: &Headers,
    flow: &Flow,
    tuples: &FlowTuples,
    now: u32,
) -> bool {
    let is_ack =
        headers.tcp_flags & (tcp_flag::SYN | tcp_flag::RST | tcp_flag::ACK) == tcp_flag::ACK;
    let awaits_reply =
        (flow.state.0 & !FlowState::NAT.0 == FlowState::NEW.0) & (tuples.translated.protocol != 0);
    is_ack & awaits_reply
        && PREVIOUS_OWNERS.get_ptr(&headers.tuple.dst).is_some()
        && are_tcp_resets_suppressed(&headers.tuple.dst, now)
}

/// Returns whether the repeat of a SYN must follow the first to the node that has sent the half-open `flow`. A client
/// that got a SYN-ACK through each node could accept the one whose backend its ACK does not reach.
///
/// That node may have given the address up because it cannot serve, so later repeats stay here.
#[inline(always)]
const fn may_other_node_answer_syn(flow: &Flow, now: u32) -> bool {
    /// The age in ticks of a first repeat. The clocks of two nodes do not tick at the same moment.
    const FIRST_REPEAT_TICKS: u32 = 2;
    /// The age in ticks at which a backend repeats its SYN-ACK for the third time.
    const THIRD_SYN_ACK_REPEAT_TICKS: u32 = 8;
    let max_age = match flow.state.contains(FlowState::REPLIED) {
        true => THIRD_SYN_ACK_REPEAT_TICKS,
        false => FIRST_REPEAT_TICKS,
    };
    flow.state.awaits_client() && flow.idle_ticks(now, true) <= max_age
}

/// Looks up the flow of a client's packet and refreshes its timeout.
#[inline(always)]
pub fn lookup_client_flow(headers: &Headers, now: u32, scratch: &mut Scratch) -> FlowLookup {
    let Some((found, tuples)) = entry::find_flow_entry(&headers.tuple) else {
        return FlowLookup::NotFound;
    };
    let flow = Flow::from_entry(found.entry);
    if !flow.is_unexpired_or_may_survive_reset(now) {
        return FlowLookup::NotFound;
    }
    let is_dsr_from_peer = scratch.classification.is_dsr_from_peer_node != 0;
    if (is_reaction_to_refusal(headers, &flow, is_dsr_from_peer)
        || is_retry_due(headers, &flow, tuples, now))
        && tuples.service_index == scratch.classification.frontend.service_index()
        && scratch.classification.node_port != NodePortState::DRAINING
    {
        return FlowLookup::BackendFailed;
    }
    if headers.is_initial_syn() && flow.state.is_closing() {
        return FlowLookup::NotFound;
    }
    if completes_handshake_of_previous_owner(headers, &flow, tuples, now) {
        if let Some(permit) = headers.write_permit() {
            entry::try_remove_unchanged_flow(permit, found, tuples);
        }
        return FlowLookup::NotFound;
    }
    if flow.backend == BackendId::PREVIOUS_OWNER
        && (!headers.is_initial_syn() || may_other_node_answer_syn(&flow, now))
    {
        // Only the other node's replicas keep a datagram flow alive, so that it gets a new backend if
        // that node stops serving it unnoticed.
        if headers.is_tcp()
            && !headers.is_initial_syn()
            && let Some(permit) = headers.write_permit()
        {
            let state = state_after_client_packet(flow.state, headers.tcp_flags, true);
            update_flow_state_and_timeout(permit, found, state, true, now);
        }
        scratch.route_dst = tuples.translated.dst.copy_by_words();
        return match scratch.route_dst.nonzero_if_different(&headers.tuple.dst) {
            0 => FlowLookup::PreviousOwner,
            _ => FlowLookup::OtherNode,
        };
    }
    // A retransmitted SYN or a UDP datagram is better sent to another backend than to one that has
    // failed.
    let usable_backend =
        if headers.is_initial_syn() || headers.tuple.protocol == Protocol::Udp as u8 {
            lookup_healthy_backend(flow.backend)
        } else {
            backend_for_established_flow(flow.backend, headers.tuple.protocol)
        };
    let Some(backend) = usable_backend else {
        return FlowLookup::BackendGone;
    };
    let is_nat = flow.state.contains(FlowState::NAT);
    // A flow from a side network may have got SNAT whatever the backend's mode is.
    let mode = match is_nat
        && scratch.classification.is_from_side_network()
        && (tuples.translated.src).nonzero_if_different(&headers.tuple.src) != 0
    {
        true => ForwardingMode::Nat,
        false => forwarding_mode_of_flow(backend, flow.state),
    };
    if is_nat {
        scratch.translated = tuples.translated;
        if !table::is_fingerprint_unchanged(&FLOWS, found) {
            return FlowLookup::NotFound;
        }
    } else {
        write_dnat_tuple(&mut scratch.translated, &headers.tuple, backend, mode);
    }
    scratch.forwarding_mode = mode as u32;
    let Some(permit) = headers.write_permit() else {
        return FlowLookup::Live(backend);
    };
    let mut state =
        state_after_client_packet(flow.state, headers.tcp_flags, mode == ForwardingMode::Dsr);
    if headers.is_tcp() {
        if flow.state.awaits_client() && state.contains(FlowState::CONFIRMED) {
            state.0 &= !FlowState::INFERRED.0;
            // With DSR, only the client shows that the backend has accepted it.
            if mode == ForwardingMode::Dsr {
                failures::record_acceptance(permit, flow.backend);
            }
        }
        let service = scratch.classification.frontend.service_index();
        syn_flood::count_completed_handshake(permit, service, flow.state, state, now);
    }
    update_flow_state_and_timeout(permit, found, state, headers.is_tcp(), now);
    FlowLookup::Live(backend)
}

/// Sets a flow's state and restarts its timeout at tick `now`. Returns whether the entry was
/// updated.
#[inline(always)]
pub fn update_flow_state_and_timeout(
    permit: WritePermit,
    found: TableEntrySnapshot,
    state: FlowState,
    is_tcp: bool,
    now: u32,
) -> bool {
    let before = Flow::from_entry(found.entry);
    let entry = before
        .with_timeout_restarted(now, state, is_tcp)
        .to_entry(found.entry.0[0]);
    let is_updated = table::try_update_entry(permit, &FLOWS, found, entry);
    let (mut old_state, mut new_state) = (before.state, state);
    if !is_updated {
        // The other direction of the flow may run on another CPU, and have changed the entry first. Both
        // FINs must count, or a closed connection would keep its entry for an hour.
        let flags = state.0 & !before.state.0;
        if flags == 0 {
            return false;
        }
        let Some(replaced) =
            table::add_flow_state_flags(permit, found.index, found.entry.0[0], flags)
        else {
            return false;
        };
        (old_state, new_state) = (replaced, FlowState(replaced.0 | flags));
    }
    open_flows::update_open_flow_count_on_state_change(
        permit,
        before.backend,
        old_state,
        new_state,
    );
    is_updated
}

/// Takes back the count of a datagram if XDP ends with a `verdict` that leaves it to TC, which counts it again. Returns that
/// verdict.
#[inline(always)]
pub fn uncount_datagram_if_left_to_tc(ctx: Context<'_>, verdict: Verdict) -> Verdict {
    if ctx.hook == Hook::Xdp
        && verdict == Verdict::LeftToTc
        && let Some(permit) = ctx.write_permit()
    {
        naru_xdp_uncount_datagram(permit);
    }
    verdict
}

global_function_with_permit!(
    fn naru_xdp_uncount_datagram(permit: WritePermit) -> u32 {
        let Ok(Workspace { headers, scratch }) = Workspace::for_hook(permit, Hook::Xdp) else {
            return 0;
        };
        let direction = scratch.pending_stats.direction;
        let is_reply = direction == StatsDirection::Reply as u32;
        let found = match is_reply {
            _ if headers.is_tcp() || direction == StatsDirection::Uncounted as u32 => None,
            true if headers.fragment_kind == FragmentKind::Later => None,
            true => entry::find_flow_by_reply(&headers.tuple),
            false => entry::find_flow_entry(&headers.tuple),
        };
        let Some((found, _)) = found else {
            return 0;
        };
        let flow = Flow::from_entry(found.entry);
        let state = flow.state.before_repeated_datagram(is_reply);
        (state != flow.state
            && update_flow_state_and_timeout(permit, found, state, false, flow_clock_now()))
        .into()
    }
);

/// Returns the forwarding mode of a flow. A flow that was created with NAT keeps using `nat` even
/// if its backend's mode is `dsr`.
#[inline(always)]
pub fn forwarding_mode_of_flow(backend: &Backend, state: FlowState) -> ForwardingMode {
    match backend.mode() {
        ForwardingMode::Dsr if state.contains(FlowState::NAT) => ForwardingMode::Nat,
        mode => mode,
    }
}

/// Returns a flow's state after a packet from its client. `replies_untracked` is true if replies
/// never update the flow, as with DSR.
#[inline(always)]
pub fn state_after_client_packet(
    state: FlowState,
    tcp_flags: u8,
    replies_untracked: bool,
) -> FlowState {
    if replies_untracked {
        state.after_client_packet_of_one_way_flow(tcp_flags)
    } else {
        state.after_client_packet(tcp_flags)
    }
}

/// Copies the client's tuple to `translated` and replaces the destination with the backend's
/// address and port, except in `dsr` mode. The source is unchanged.
#[inline(always)]
pub fn write_dnat_tuple(
    translated: &mut Tuple,
    client: &Tuple,
    backend: &Backend,
    mode: ForwardingMode,
) {
    *translated = client.copy_by_words();
    if mode != ForwardingMode::Dsr {
        translated.dst = backend.addr.copy_by_words();
        translated.dst_port = backend.target_port_for(client.dst_port);
    }
}

/// Prepares the flow entry for an external client's new connection to a backend on this node, with DNAT
/// only.
///
/// Returns false if the source port must be translated too: the client uses the same port towards
/// the same backend through another service address or the pod IP, and the backend could not
/// distinguish the two connections.
#[inline(always)]
pub fn try_prepare_flow_to_local_backend(
    headers: &Headers,
    service: u32,
    backend: &Backend,
    now: u32,
    scratch: &mut Scratch,
) -> bool {
    try_prepare_dnat_flow(headers, service, backend, now, scratch)
        && !(headers.is_initial_syn()
            && pod_ip::has_live_direct_pod_connection(&scratch.reply_tuple, now))
}

/// Prepares a new flow that gets only DNAT, and marks it for insertion into the flow table. Returns
/// false if another flow has the same tuple after DNAT.
#[inline(always)]
pub fn try_prepare_dnat_flow(
    headers: &Headers,
    service: u32,
    backend: &Backend,
    now: u32,
    scratch: &mut Scratch,
) -> bool {
    init_new_flow(headers, backend, false, now, scratch);
    scratch
        .new_flow
        .mark_for_flow_table_insertion(TrackedDirections::RequestsAndReplies, service);
    let translated = &mut scratch.translated;
    write_dnat_tuple(translated, &headers.tuple, backend, ForwardingMode::Local);
    entry::prefetch_for_flow_insertion(&headers.tuple, scratch);
    // Do not reuse the tuple of another flow's closed connection. The backend's socket may be in
    // TIME_WAIT and ignore the SYN, which would delay the client by a second.
    entry::is_reply_tuple_available(headers, now, EvictPolicy::ExpiredOrReset as u32, scratch)
}

/// Prepares a new flow that is forwarded by direct server return, and marks it for insertion into
/// the flow table if `needs_flow_entry` is set. Replies do not pass through this node, so they are
/// not tracked.
#[inline(always)]
pub fn prepare_dsr_flow(
    headers: &Headers,
    service: u32,
    backend: &Backend,
    needs_flow_entry: bool,
    now: u32,
    scratch: &mut Scratch,
) {
    if !needs_flow_entry {
        counters::count_new_flow_if_syn(headers, service, backend.id);
        return;
    }
    init_new_flow(headers, backend, true, now, scratch);
    scratch.new_flow.flow_index_to_evict = FlowTuples::NO_INDEX;
    scratch
        .new_flow
        .mark_for_flow_table_insertion(TrackedDirections::RequestsOnly, service);
}

/// Prepares a new flow that gets DNAT to `backend` and SNAT to `source`, and marks it for insertion
/// into the flow table.
///
/// Stores the tuple after NAT in [`Scratch::translated`]. Its source port is chosen later: this
/// function only starts the search that [`snat::try_snat_port`] continues.
#[inline(always)]
pub fn prepare_nat_flow(
    headers: &Headers,
    service: u32,
    backend: &Backend,
    source: &SnatSource,
    now: u32,
    scratch: &mut Scratch,
) {
    init_new_flow(headers, backend, false, now, scratch);
    scratch
        .new_flow
        .mark_for_flow_table_insertion(TrackedDirections::RequestsAndReplies, service);
    scratch.new_flow.flow.state.0 |= FlowState::NAT.0;
    write_dnat_tuple(
        &mut scratch.translated,
        &headers.tuple,
        backend,
        ForwardingMode::Nat,
    );
    scratch.translated.src = source.addr;
    let backend_is_local =
        scratch.classification.select_forwarding_mode(backend) == ForwardingMode::Local;
    if !backend_is_local {
        scratch.new_flow.flow.snat_addr_cache_index = snat_addr_index(&source.addr);
    }
    scratch.port_search.backend_is_local = backend_is_local.into();
    scratch
        .port_search
        .start_search(&headers.tuple, source.first_port, source.port_count);
    if backend_is_local {
        // Map each client port to a fixed translated port. A new connection from the same client
        // port then matches the sequence numbers of the backend's TIME_WAIT socket, which a
        // connection from another port would not.
        let mut offset =
            u32::from(headers.tuple.src_port.get()) & u32::from(FIRST_EPHEMERAL_PORT - 1);
        if offset >= scratch.port_search.port_count {
            offset -= scratch.port_search.port_count;
        }
        scratch.port_search.port_to_try_first = scratch.port_search.first_port + offset;
    } else if headers.is_tcp() {
        // UDP has no TIME_WAIT, and its ports should stay hard to guess (RFC 6056).
        snat::prefer_least_recently_used_port(headers, backend.id, &mut scratch.port_search);
    }
    scratch.port_search.backend_answers = failures::is_answering(backend.id, now).into();
    let scratch = scratch.with_compiler_barrier();
    scratch.translated.src_port = Port::new(scratch.port_search.port_to_try_first as u16);
    entry::prefetch_for_flow_insertion(&headers.tuple, scratch);
}

/// Returns the index of an SNAT address in `SNAT_ADDRS`, or 0 if another address occupies that
/// index.
#[inline(always)]
fn snat_addr_index(addr: &Addr) -> u8 {
    let index = flow::snat_addr_cache_index(addr);
    let stored_addr = block::read_element(&SNAT_ADDRS, index.into()).unwrap_or_default();
    let difference = addr.nonzero_if_different(&stored_addr);
    // Branch-free test for zero. A branch would make the verifier check all following code twice.
    let same = hide_from_optimiser(u64::from(difference)).wrapping_sub(1) >> 63;
    index * same as u8
}

/// Prepares a flow entry that sends the rest of a connection to the node that owned the VIP before
/// this one, where the connection started.
#[inline(always)]
pub fn pin_flow_to_previous_vip_owner(headers: &Headers, now: u32, scratch: &mut Scratch) {
    scratch.new_flow.flow = Flow::new(
        BackendId::PREVIOUS_OWNER,
        now,
        state_after_client_packet(FlowState::default(), headers.tcp_flags, true),
        headers.is_tcp(),
    );
    scratch.new_flow.flow_index_to_evict = FlowTuples::NO_INDEX;
    scratch
        .new_flow
        .mark_for_flow_table_insertion(TrackedDirections::RequestsOnly, 0);
}

/// Initialises [`Scratch::new_flow`] from the flow's first packet. `replies_untracked` is true if
/// replies will never update the flow.
#[inline(always)]
fn init_new_flow(
    headers: &Headers,
    backend: &Backend,
    replies_untracked: bool,
    now: u32,
    scratch: &mut Scratch,
) {
    let state = match replies_untracked {
        true => FlowState::NEW.after_client_packet_of_one_way_flow(headers.tcp_flags),
        false => FlowState::of_first_packet(headers.tcp_flags),
    };
    scratch.new_flow.flow = Flow::new(backend.id, now, state, headers.is_tcp());
    let is_mid_connection = headers.is_tcp() & !headers.is_initial_syn();
    scratch.new_flow.flow.state.0 |= u8::from(is_mid_connection) * FlowState::INFERRED.0;
}

/// Returns whether answers to the UDP flows of a VIP's previous owner may still arrive at tick `now`.
#[inline(always)]
pub fn follows_takeover(now: u32) -> bool {
    !flow::has_expired(read_setting(Setting::TakeoverEnd) as u32, now)
}

/// Returns whether a datagram flow may be left from an earlier time in which this node had its VIP. The owner in between
/// got no replica of it, and may have sent a query from the same port.
#[inline(always)]
fn may_have_lost_port_to_previous_owner(flow: &Flow, tuples: &FlowTuples, now: u32) -> bool {
    follows_takeover(now)
        && !flow.state.is_assured(false)
            & (flow.idle_ticks(now, false) > ANSWER_WAIT_TICKS)
            & (tuples
                .translated
                .src
                .nonzero_if_different(&tuples.original.dst)
                == 0)
}

/// Looks up and refreshes the flow of a backend's reply, and stores the tuple after reverse NAT in
/// `translated`. Returns the flow's origin, service index and backend.
#[inline(always)]
pub fn lookup_reply_flow(
    headers: &Headers,
    now: u32,
    translated: &mut Tuple,
) -> Option<(FlowOrigin, u32, BackendId)> {
    let reply_entry = entry::find_reply_entry(&headers.tuple)?;
    refresh_flow_of_reply(&reply_entry, headers, now, translated)
}

/// Updates the state and idle timeout of the flow whose reply has matched `reply_entry`, and stores the
/// tuple after reverse NAT in `translated`. Returns the flow's origin, service index and backend.
#[inline(always)]
pub fn refresh_flow_of_reply(
    reply_entry: &entry::ReverseNatMatch,
    headers: &Headers,
    now: u32,
    translated: &mut Tuple,
) -> Option<(FlowOrigin, u32, BackendId)> {
    let flags = headers.tcp_flags;
    let is_refresh_due =
        !reply_entry.was_timeout_recently_refreshed(now) || tcp_flag::changes_tcp_state(flags);
    // The fragments of one datagram must not count as several replies.
    let is_refresh_due = is_refresh_due & (headers.fragment_kind != FragmentKind::Later);
    if is_refresh_due && let Some(permit) = headers.write_permit() {
        let (found, tuples) = entry::find_flow_by_reply(&headers.tuple)?;
        let flow = Flow::from_entry(found.entry);
        // A SYN-ACK after the flow has ended answers a client that connected directly to the pod IP
        // from the same port. Remove the reply entry, so that the new connection does not get
        // reverse NAT.
        let has_syn = flags & tcp_flag::SYN != 0;
        let expired_without_nat = flow.is_expired(now) && !flow.state.contains(FlowState::NAT);
        if has_syn && (flow.state.backend_may_reuse_tuple() || expired_without_nat) {
            entry::remove_reply_entry(permit, tuples.reply_entry_index, found.index);
            return None;
        }
        if !headers.is_tcp() && may_have_lost_port_to_previous_owner(&flow, tuples, now) {
            return None;
        }
        let state = flow.state.after_backend_packet(flags);
        failures::record_first_reply(permit, &flow, flags, now);
        if update_flow_state_and_timeout(permit, found, state, headers.is_tcp(), now) {
            reply_entry.record_timeout_refresh(permit, now, state, headers.is_tcp());
        } else if !table::is_fingerprint_unchanged(&FLOWS, found) {
            // Another CPU may be retrying the flow, whose client must not get two SYN-ACKs.
            return None;
        }
    }
    let reply = reply_entry.rev_nat_data;
    *translated = reply.client_tuple.reversed();
    let (origin, service) = FlowOrigin::unpack_origin_and_service_index(reply.service_index);
    reply_entry
        .is_unchanged_since_lookup()
        .then_some((origin, service, reply.backend))
}
