//! Connection tracking: looks up the backend of an existing flow, prepares new flows, and matches
//! replies to their flows.

use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_ktime_get_coarse_ns};
use lb_common::{
    Addr, Backend, BackendId, Flow, FlowState, FlowTuples, FrontendValue, Mode, Protocol,
    SnatSource, Tuple,
    device::MIN_STATELESS_PORT,
    flow::{self, ns_to_ticks, tcp_flag},
};

use crate::{
    conntrack::{
        entry::{self, EvictPolicy},
        pod_ip, reply_filter, snat,
        table::{self, EntrySnapshot},
        vip_clients,
    },
    maps::{BACKENDS, CLOCK, FLOWS, LEAVE_GONE, SNAT_ADDRS, is_dry_run},
    packet::{headers::Headers, view::hide_from_optimiser},
    support::{
        block, counters,
        scratch::{Scratch, TrackedDirections},
    },
};

/// Returns the current tick (about 1.07 s) of the flow clock. Each CPU caches the value for one
/// jiffy, because reading jiffies needs no helper call, so the result can lag by up to a jiffy.
#[inline(always)]
pub fn current_tick() -> u32 {
    // SAFETY: the helper takes no arguments.
    let jiffies = unsafe { bpf_jiffies64() } << 32;
    // SAFETY: the helper takes no arguments.
    let read_clock = || ns_to_ticks(unsafe { bpf_ktime_get_coarse_ns() });
    let Some(cached) = CLOCK.get_ptr_mut(0) else {
        return read_clock();
    };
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
    /// The flow is live and uses this backend. The mode is in [`Scratch::forwarding_mode`], and the
    /// translated tuple in [`Scratch::translated`].
    Live(&'static Backend),
    /// The flow has an entry, but its backend is gone.
    BackendGone,
    /// The flow started on the node that previously owned the VIP.
    PreviousOwner,
    /// The flow has no entry, or its entry is no longer valid.
    NotFound,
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

/// Looks up the flow of a client's packet and refreshes its timeout. With `nat_only`, ignores flows
/// whose source port is not translated.
#[inline(always)]
pub fn lookup_client_flow(
    headers: &Headers,
    now: u32,
    nat_only: bool,
    scratch: &mut Scratch,
) -> FlowLookup {
    let Some((found, tuples)) = entry::find_flow_entry(&headers.tuple) else {
        return FlowLookup::NotFound;
    };
    let flow = Flow::from_entry(found.entry);
    if flow.is_expired(now) || nat_only && !flow.state.contains(FlowState::NAT) {
        return FlowLookup::NotFound;
    }
    if headers.is_initial_syn() && flow.state.is_closing() {
        return FlowLookup::NotFound;
    }
    if flow.backend == BackendId::PREVIOUS_OWNER && !headers.is_initial_syn() {
        refresh_flow(
            found,
            state_after_client_packet(flow.state, headers.tcp_flags, true),
            headers.is_tcp(),
            now,
        );
        return FlowLookup::PreviousOwner;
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
    let (mode, is_nat) = (
        effective_mode(backend, flow.state),
        flow.state.contains(FlowState::NAT),
    );
    if is_nat {
        scratch.translated = tuples.translated;
        if !table::has_same_fingerprint(&FLOWS, found) {
            return FlowLookup::NotFound;
        }
    } else {
        dnat_tuple(&mut scratch.translated, &headers.tuple, backend, mode);
    }
    let stateless_rev_nat =
        !is_nat && uses_stateless_rev_nat(backend, scratch.classification.frontend, &headers.tuple);
    let state = state_after_client_packet(
        flow.state,
        headers.tcp_flags,
        mode == Mode::Dsr || stateless_rev_nat,
    );
    refresh_flow(found, state, headers.is_tcp(), now);
    scratch.forwarding_mode = mode as u32;
    FlowLookup::Live(backend)
}

/// Sets a flow's state and restarts its timeout at tick `now`. Returns whether the entry was
/// updated.
#[inline(always)]
pub fn refresh_flow(found: EntrySnapshot, state: FlowState, is_tcp: bool, now: u32) -> bool {
    let flow = Flow::from_entry(found.entry).refreshed(now, state, is_tcp);
    !is_dry_run() && table::try_update_entry(&FLOWS, found, flow.to_entry(found.entry.0[0]))
}

/// Returns the forwarding mode of a flow. A flow that was created with NAT keeps using `nat` even
/// if its backend's mode is `dsr`.
#[inline(always)]
pub fn effective_mode(backend: &Backend, state: FlowState) -> Mode {
    match backend.mode() {
        Mode::Dsr if state.contains(FlowState::NAT) => Mode::Nat,
        mode => mode,
    }
}

/// Returns whether a local backend's replies to this client and frontend can get reverse NAT
/// without a flow entry.
#[inline(always)]
pub fn uses_stateless_rev_nat(backend: &Backend, frontend: FrontendValue, client: &Tuple) -> bool {
    backend.stateless_rev_nat != 0
        && !frontend.needs_flow_entries()
        && client.src_port.get() >= MIN_STATELESS_PORT
}

/// Returns a flow's state after a packet from its client. `replies_untracked` is true if replies
/// never update the flow, as with DSR and stateless reverse NAT.
#[inline(always)]
pub fn state_after_client_packet(
    state: FlowState,
    tcp_flags: u8,
    replies_untracked: bool,
) -> FlowState {
    if replies_untracked {
        state.after_client_packet_one_way(tcp_flags)
    } else {
        state.after_client_packet(tcp_flags)
    }
}

/// Copies the client's tuple to `translated` and replaces the destination with the backend's
/// address and port, except in `dsr` mode. The source is unchanged.
#[inline(always)]
pub fn dnat_tuple(translated: &mut Tuple, client: &Tuple, backend: &Backend, mode: Mode) {
    *translated = *client;
    if mode != Mode::Dsr {
        translated.dst = backend.addr.copy_by_words();
        translated.dst_port = backend.port;
    }
}

/// Sets up a new or so far stateless flow to a `local` backend, and stores the translated tuple in
/// [`Scratch::translated`]. A flow entry is requested if `needs_flow_entry` is set or reverse NAT
/// requires one.
///
/// Returns false if the backend could confuse the flow with another, because the client may use the
/// same source port for two of the backend's frontends, or for a frontend and the pod IP.
#[inline(always)]
pub fn try_prepare_local_flow(
    headers: &Headers,
    frontend: FrontendValue,
    backend: &Backend,
    needs_flow_entry: bool,
    now: u32,
    scratch: &mut Scratch,
) -> bool {
    let client = &headers.tuple;
    let stateless_rev_nat = uses_stateless_rev_nat(backend, frontend, client);
    vip_clients::insert_vip_client(&client.src);
    // Flows from this port to the backend's stateless frontend have no entry, so a collision would
    // go unnoticed.
    let may_collide_with_stateless =
        backend.stateless_rev_nat != 0 && client.src_port.get() >= MIN_STATELESS_PORT;
    if headers.is_initial_syn() && frontend.needs_flow_entries() && may_collide_with_stateless {
        return false;
    }
    init_new_flow(headers, backend, stateless_rev_nat, now, scratch);
    dnat_tuple(&mut scratch.translated, client, backend, Mode::Local);
    // Do not reuse the tuple of another flow's closed connection. The backend's socket may be in
    // TIME_WAIT and ignore the SYN, which would delay the client by a second.
    let free =
        entry::is_reply_tuple_available(headers, now, EvictPolicy::ExpiredOrReset as u32, scratch);
    if !free || headers.is_initial_syn() && pod_ip::has_live_pod_ip_flow(&scratch.reply_tuple, now)
    {
        return false;
    }
    if stateless_rev_nat {
        pod_ip::remove_pod_ip_flow(&scratch.reply_tuple);
    }
    if needs_flow_entry || !stateless_rev_nat {
        let directions = if stateless_rev_nat {
            TrackedDirections::RequestsOnly
        } else {
            TrackedDirections::RequestsAndReplies
        };
        scratch
            .new_flow
            .request_tracking(directions, frontend.service());
    } else {
        entry::evict_conflicting_flow(scratch);
        counters::add_flow_if_syn(headers, frontend.service(), backend.id);
    }
    true
}

/// Sets up a new flow to a `dsr` backend, and requests a flow entry if `needs_flow_entry` is set.
/// Replies do not pass through this node, so they are not tracked.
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
        counters::add_flow_if_syn(headers, service, backend.id);
        return;
    }
    init_new_flow(headers, backend, true, now, scratch);
    scratch.new_flow.conflicting_flow_index = FlowTuples::NO_INDEX;
    scratch
        .new_flow
        .request_tracking(TrackedDirections::RequestsOnly, service);
}

/// Sets up a new flow with SNAT to `source`, requests a flow entry, and starts the source port
/// search that [`snat::try_port`] continues. Stores the translated tuple in
/// [`Scratch::translated`].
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
        .request_tracking(TrackedDirections::RequestsAndReplies, service);
    scratch.new_flow.flow.state.0 |= FlowState::NAT.0;
    dnat_tuple(&mut scratch.translated, &headers.tuple, backend, Mode::Nat);
    scratch.translated.src = source.addr;
    let backend_is_local = backend.mode() == Mode::Local;
    if backend_is_local {
        reply_filter::mark_tuple(&headers.tuple);
    } else {
        scratch.new_flow.flow.snat_addr_index = snat_addr_index(&source.addr);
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
            u32::from(headers.tuple.src_port.get()) & u32::from(MIN_STATELESS_PORT - 1);
        if offset >= scratch.port_search.port_count {
            offset -= scratch.port_search.port_count;
        }
        scratch.port_search.preferred_port = scratch.port_search.first_port + offset;
    } else if headers.is_tcp() {
        // UDP has no TIME_WAIT, and its ports should stay hard to guess (RFC 6056).
        snat::prefer_oldest_port(backend.id, &mut scratch.port_search);
    }
}

/// Returns the index of an SNAT address in `SNAT_ADDRS`, or 0 if another address occupies that
/// index.
#[inline(always)]
fn snat_addr_index(addr: &Addr) -> u8 {
    let index = flow::snat_addr_index(addr);
    let stored_addr = block::read_element(&SNAT_ADDRS, index.into()).unwrap_or_default();
    let difference = addr.differing_bits(&stored_addr);
    // Branch-free test for zero. A branch would make the verifier check all following code twice.
    let same = hide_from_optimiser(u64::from(difference)).wrapping_sub(1) >> 63;
    index * same as u8
}

/// Requests a flow entry that marks a connection as belonging to the VIP's previous owner.
#[inline(always)]
pub fn prepare_previous_owner_flow(headers: &Headers, now: u32, scratch: &mut Scratch) {
    scratch.new_flow.flow = Flow::new(
        BackendId::PREVIOUS_OWNER,
        now,
        state_after_client_packet(FlowState::default(), headers.tcp_flags, true),
        headers.is_tcp(),
    );
    scratch.new_flow.conflicting_flow_index = FlowTuples::NO_INDEX;
    scratch
        .new_flow
        .request_tracking(TrackedDirections::RequestsOnly, 0);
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
    let state =
        state_after_client_packet(FlowState::default(), headers.tcp_flags, replies_untracked);
    scratch.new_flow.flow = Flow::new(backend.id, now, state, headers.is_tcp());
}

/// Looks up and refreshes the flow of a backend's reply, and stores the tuple after reverse NAT in
/// `translated`. Returns the service index and backend for the counters.
#[inline(always)]
pub fn lookup_reply_flow(
    headers: &Headers,
    now: u32,
    translated: &mut Tuple,
) -> Option<(u32, BackendId)> {
    let reply_entry = entry::find_reply_entry(&headers.tuple)?;
    let flags = headers.tcp_flags;
    if !reply_entry.was_recently_refreshed(now) || tcp_flag::changes_tcp_state(flags) {
        let (found, tuples) = entry::find_flow_by_reply(&headers.tuple)?;
        let flow = Flow::from_entry(found.entry);
        // A SYN-ACK after the flow has ended answers a client that connected directly to the pod IP
        // from the same port. Remove the reply entry, so that the new connection does not get
        // reverse NAT.
        let has_syn = flags & tcp_flag::SYN != 0;
        let expired_without_nat = flow.is_expired(now) && !flow.state.contains(FlowState::NAT);
        if !is_dry_run() && has_syn && (flow.state.backend_may_reuse_tuple() || expired_without_nat)
        {
            entry::remove_reply_entry(tuples.reply_index, found.index);
            return None;
        }
        let state = flow.state.after_backend_packet(flags);
        if refresh_flow(found, state, headers.is_tcp(), now) {
            reply_entry.mark_refreshed(now, state, headers.is_tcp());
        }
    }
    let reply = reply_entry.reply;
    *translated = reply.client_tuple.reversed();
    let (service, backend) = (reply.service, reply.backend);
    reply_entry.is_still_valid().then_some((service, backend))
}
