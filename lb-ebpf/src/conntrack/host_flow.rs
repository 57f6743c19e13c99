//! Tracking of the host's own connections (host flows) on addresses that Naru also uses.
//!
//! TC egress sees a connection after the socket layer or netfilter has chosen its source port. If a
//! `nat` flow already uses that tuple, the connection gets another port here, and TC ingress
//! restores the original one.
//!
//! XDP cannot restore the port: the restored tuple equals the reply tuple of a `nat` flow, so the
//! packet needs a tag for later hooks, and XDP metadata does not reach TC with every driver.
//!
//! The conntrack kfuncs would avoid this table, but they need a kernel with BTF, and a host without
//! stateful rules tracks nothing.

use lb_common::{
    AddressRoles, Flow, FlowState, Frontend, Hook, HostStackConnection, Port, Tuple, Verdict,
    config::DEFAULT_SNAT_PORTS, eviction::awaits_answer, flow::tcp_flag,
};

use crate::{
    conntrack::{
        entry::{self, EvictPolicy},
        host_cache::{self, PassThroughDirection},
    },
    maps::{
        ADDRESSES, ADOPTIONS, FRONTENDS, HOST_FLOWS, HOST_PORTS, PREVIOUS_OWNERS, SERVES_API_SERVER,
    },
    packet::{
        frame::{Context, TcIndexFlag},
        headers::Headers,
    },
    permit::WritePermit,
    support::{
        atomic::compare_and_swap,
        counters,
        plan::{PacketPlan, SlowPathStep},
        scratch::{Scratch, StatsDirection},
        workspace::Workspace,
    },
};

/// The source port translation that a packet sent by the host needs.
pub enum HostPortTranslation {
    /// The host's outgoing packet keeps its source port.
    Unchanged,
    /// The host's outgoing packet belongs to a connection whose source port is translated, and must
    /// be rewritten to [`Scratch::translated`].
    Translated,
    /// The host's outgoing packet starts a connection, for which a free source port must be
    /// allocated from [`Scratch::port_search`].
    NeedsPort,
}

/// An unexpired entry of `HOST_FLOWS`: a pointer to it, and its value at the time of the lookup.
struct HostFlowEntry {
    value_ptr: *const u64,
    flow: HostStackConnection,
}

impl HostFlowEntry {
    /// Replaces the entry, unless another CPU has changed it since the lookup. Returns whether `flow`
    /// differs from the entry.
    #[inline(always)]
    fn replace_if_unchanged(&self, permit: WritePermit, flow: HostStackConnection) -> bool {
        if flow != self.flow {
            compare_and_swap(permit, self.value_ptr, self.flow.0, flow.0);
        }
        flow != self.flow
    }
}

#[inline(always)]
fn lookup_host_flow(inbound: &Tuple, now: u32) -> Option<HostFlowEntry> {
    let value_ptr = HOST_FLOWS.get_ptr(inbound)?.cast::<u64>();
    // SAFETY: an aligned word in a map value.
    let flow = HostStackConnection(unsafe { value_ptr.read_volatile() });
    (!flow.is_expired(now)).then_some(HostFlowEntry { value_ptr, flow })
}

/// Returns whether `HOST_FLOWS` tracks an unexpired connection of the host's own stack whose incoming
/// packets have the tuple `inbound`.
#[inline(always)]
pub fn has_host_flow(inbound: &Tuple, now: u32) -> bool {
    lookup_host_flow(inbound, now).is_some()
}

#[inline(always)]
fn remove_host_flow(permit: WritePermit, inbound: &Tuple, now: u32) {
    host_cache::update_pass_through_cache(permit, inbound, now, None);
    // The only failure is that the entry is gone already.
    let _ = HOST_FLOWS.remove(permit, inbound);
}

/// Looks up an outgoing packet among the host's own tracked connections. Stores the tuple that the
/// packet must have on the wire in [`Scratch::translated`].
#[inline(always)]
fn lookup_outbound_host_flow(
    outbound: &Tuple,
    now: u32,
    scratch: &mut Scratch,
) -> Option<HostFlowEntry> {
    scratch.translated = *outbound;
    // SAFETY: the value is one aligned integer.
    if let Some(&wire_port) = unsafe { HOST_PORTS.get(outbound) } {
        scratch.translated.src_port = Port::from_network_order(wire_port);
    }
    scratch.reply_tuple = scratch.translated.reversed();
    lookup_host_flow(&scratch.reply_tuple, now)
        .filter(|found| found.flow.local_port_before_nat() == outbound.src_port)
}

/// Tracks a TCP, UDP or SCTP packet that the host sends, and returns whether its source port needs
/// translation.
#[inline(always)]
pub fn track_outbound_host_packet(
    permit: WritePermit,
    headers: &Headers,
    now: u32,
    scratch: &mut Scratch,
) -> HostPortTranslation {
    let tuple = &headers.tuple;
    // SAFETY: the value is one word, so it cannot be torn.
    let Some(&usage) = (unsafe { ADDRESSES.get(&tuple.src) }) else {
        return HostPortTranslation::Unchanged;
    };
    if usage == AddressRoles::LOCAL_BACKEND {
        return HostPortTranslation::Unchanged;
    }
    scratch.classification.arrival_time_ticks = now;
    let (flags, is_tcp) = (headers.tcp_flags, headers.is_tcp());
    match lookup_outbound_host_flow(tuple, now, scratch) {
        // A SYN must reserve its port again, because a `nat` flow may have taken it in the
        // meantime.
        Some(_) if headers.is_initial_syn() => remove_host_flow(permit, &scratch.reply_tuple, now),
        Some(found) => {
            let has_changed = found
                .replace_if_unchanged(permit, found.flow.after_outbound_packet(flags, is_tcp, now));
            let keeps_port = scratch.translated.src_port == tuple.src_port;
            cache_outbound_packet_if(permit, headers, now, keeps_port & !has_changed);
            return match keeps_port {
                true => HostPortTranslation::Unchanged,
                false => HostPortTranslation::Translated,
            };
        }
        None if is_tcp && flags & tcp_flag::SYN == 0 => {
            cache_outbound_packet_if(permit, headers, now, true);
            return HostPortTranslation::Unchanged;
        }
        None => scratch.translated.src_port = tuple.src_port,
    }
    cache_outbound_packet_if(permit, headers, now, false);
    if !headers.is_initial_syn() {
        let source = Frontend::new(tuple.src, tuple.src_port, tuple.protocol);
        // SAFETY: the value is not read.
        if unsafe { FRONTENDS.get(source) }.is_some() {
            track_connection_served_by_host(permit, headers, now, scratch);
            return HostPortTranslation::Unchanged;
        }
        // A connection accepted on a port that is not a frontend cannot be mistaken for one of
        // Naru's flows.
        if is_tcp {
            return HostPortTranslation::Unchanged;
        }
    }
    let (first, last) = (*DEFAULT_SNAT_PORTS.start(), *DEFAULT_SNAT_PORTS.end());
    scratch
        .port_search
        .start_search(tuple, first, last - first + 1);
    scratch.port_search.port_to_try_first = scratch.translated.src_port.get().into();
    scratch.port_search.backend_is_local = 0;
    // The host's packet does not say which backend it is for.
    scratch.port_search.backend_answers = 1;
    scratch.port_search.is_for_host = 1;
    HostPortTranslation::NeedsPort
}

/// Lets the next outgoing packets of a connection skip the lookups if this one `needs_nothing`, and otherwise stops that.
#[inline(always)]
fn cache_outbound_packet_if(permit: WritePermit, headers: &Headers, now: u32, needs_nothing: bool) {
    let tuple = &headers.tuple;
    let is_cached =
        needs_nothing && host_cache::is_cacheable_packet(tuple.protocol, headers.tcp_flags);
    host_cache::update_pass_through_cache(
        permit,
        &tuple.reversed(),
        now,
        is_cached.then_some(PassThroughDirection::Outbound),
    );
}

/// Tracks a connection to a service address that the host stack (usually kube-proxy) serves instead
/// of Naru, given a reply that the host sends on it. The source port of such a reply is never
/// translated.
#[inline(always)]
fn track_connection_served_by_host(
    permit: WritePermit,
    headers: &Headers,
    now: u32,
    scratch: &mut Scratch,
) {
    // The only SYN-ACKs from the API server's address are those with which the agent provokes resets.
    if SERVES_API_SERVER.load() != 0 {
        return;
    }
    scratch.reply_tuple = headers.tuple.reversed();
    if let Some((found, _)) = entry::find_flow_entry(&scratch.reply_tuple) {
        let flow = Flow::from_entry(found.entry);
        if !flow.is_expired(now) && !flow.state.is_closing() {
            return;
        }
    }
    insert_host_flow(permit, headers, now, scratch);
}

#[inline(always)]
fn insert_host_flow(permit: WritePermit, headers: &Headers, now: u32, scratch: &Scratch) {
    let state = FlowState::of_first_packet(headers.tcp_flags);
    let flow = HostStackConnection::new(headers.tuple.src_port, state, headers.is_tcp(), now);
    // The insert does not fail for lack of space, because an LRU map evicts an old entry.
    let _ = HOST_FLOWS.insert(permit, &scratch.reply_tuple, &flow, 0);
    counters::count_insertion(permit);
    host_cache::update_pass_through_cache(permit, &scratch.reply_tuple, now, None);
}

/// Starts tracking a connection that the host has opened, with the source port allocated in
/// [`Scratch::translated`]. Returns whether that port differs from the one that the host chose.
#[inline(always)]
pub fn insert_host_flow_with_allocated_port(
    permit: WritePermit,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<bool, Verdict> {
    entry::evict_conflicting_flow(permit, scratch);
    let wire_port = scratch.translated.src_port;
    let translated = wire_port != headers.tuple.src_port;
    if translated {
        let inserted = HOST_PORTS.insert(permit, &headers.tuple, &wire_port.network_order(), 0);
        inserted.map_err(|_| Verdict::PortsExhausted)?;
    } else {
        // Remove any translation left by an earlier connection. Usually there is none.
        let _ = HOST_PORTS.remove(permit, &headers.tuple);
    }
    insert_host_flow(
        permit,
        headers,
        scratch.classification.arrival_time_ticks,
        scratch,
    );
    Ok(translated)
}

/// Evicts the tracking entry of the host's own connection that receives on the tuple `inbound`, if
/// `evict_policy` (an [`EvictPolicy`] as a number) allows it. Returns whether the tuple is now
/// free.
#[inline(always)]
pub fn try_evict_host_flow(
    headers: &Headers,
    inbound: &Tuple,
    now: u32,
    evict_policy: u32,
) -> bool {
    let Some(found) = lookup_host_flow(inbound, now) else {
        return true;
    };
    let state = found.flow.state();
    let is_needed = state.is_assured(headers.is_tcp())
        || !headers.is_tcp() && awaits_answer(state, found.flow.idle_ticks(now, false), true);
    let evicts = state.is_closed() && evict_policy >= EvictPolicy::Closed as u32
        || !is_needed && evict_policy >= EvictPolicy::Unassured as u32;
    if evicts && let Some(permit) = headers.write_permit() {
        remove_host_flow(permit, inbound, now);
    }
    evicts
}

/// Handles an incoming packet if it belongs to one of the host's own tracked connections, and updates
/// that connection's state. Returns the rewrite to apply (`Ok`) or the verdict for passing the packet
/// on (`Err`). Returns `None` if normal processing continues.
///
/// The caller sets `pass_kind` if the rest of the datapath would pass the packet to the host unchanged.
/// If this function changes neither the packet nor the connection's state, it stores `pass_kind` in
/// the host cache, so that the next packets skip the lookups.
#[inline(always)]
pub fn track_inbound_host_packet(
    ctx: Context<'_>,
    headers: &Headers,
    (to_frontend, pass_kind): (bool, Option<PassThroughDirection>),
    scratch: &mut Scratch,
) -> Option<Result<PacketPlan, Verdict>> {
    let (tuple, now) = (&headers.tuple, scratch.classification.arrival_time_ticks);
    let Some(found) = lookup_host_flow(tuple, now) else {
        if pass_kind.is_some()
            && let Some(permit) = headers.write_permit()
        {
            host_cache::update_pass_through_cache(permit, tuple, now, pass_kind);
        }
        return None;
    };
    if to_frontend && headers.is_initial_syn() {
        // The client is reusing its port for a new connection, which Naru handles.
        if let Some(permit) = headers.write_permit() {
            remove_host_flow(permit, tuple, now);
        }
        return None;
    }
    // The client may also have reused its port on another node, from which a router has now moved the
    // connection here. The host's conntrack would take it for the closed one.
    if to_frontend
        && found.flow.has_finished_closing(now)
        && PREVIOUS_OWNERS.get_ptr(&tuple.dst).is_some()
    {
        return None;
    }
    if ctx.hook == Hook::Xdp {
        return Some(Err(Verdict::NotOurs));
    }
    // A UDP flow that conntrack sends to a dead pod must time out, even if its client keeps
    // sending.
    if (headers.is_tcp() || !to_frontend)
        && let Some(permit) = headers.write_permit()
    {
        let flags = headers.tcp_flags;
        let has_changed = found.replace_if_unchanged(
            permit,
            found
                .flow
                .after_inbound_packet(flags, headers.is_tcp(), now),
        );
        let needs_nothing = !has_changed && found.flow.local_port_before_nat() == tuple.dst_port;
        host_cache::update_pass_through_cache(
            permit,
            tuple,
            now,
            pass_kind.filter(|_| needs_nothing),
        );
    }
    if found.flow.local_port_before_nat() == tuple.dst_port {
        return to_frontend.then_some(Err(Verdict::NotOurs));
    }
    scratch.translated = *tuple;
    scratch.translated.dst_port = found.flow.local_port_before_nat();
    Some(Ok(plan_undoing_host_port_translation(ctx, scratch)))
}

/// Decides how to handle an incoming ICMP error about one of the host's own tracked connections.
/// Returns `None` if the error is about something else.
#[inline(always)]
pub fn plan_inbound_host_icmp_error(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Option<Result<PacketPlan, Verdict>> {
    scratch.reply_tuple = headers.icmp_quoted_tuple.reversed();
    let stack_port = lookup_host_flow(
        &scratch.reply_tuple,
        scratch.classification.arrival_time_ticks,
    )?
    .flow
    .local_port_before_nat();
    if ctx.hook == Hook::Xdp || stack_port == headers.icmp_quoted_tuple.src_port {
        return Some(Err(Verdict::NotOurs));
    }
    scratch.translated = headers.tuple;
    scratch.translated_icmp_quote = headers.icmp_quoted_tuple;
    scratch.translated_icmp_quote.src_port = stack_port;
    Some(Ok(plan_undoing_host_port_translation(ctx, scratch)))
}

/// Returns the rewrite for an outgoing ICMP error about one of the host's own connections whose
/// source port Naru translates, or `None` for any other error.
#[inline(always)]
pub fn plan_outbound_host_icmp_error(
    headers: &Headers,
    now: u32,
    scratch: &mut Scratch,
) -> Option<PacketPlan> {
    scratch.translated_icmp_quote = headers.icmp_quoted_tuple.reversed();
    let stack_port = scratch.translated_icmp_quote.src_port;
    // SAFETY: the value is one aligned integer.
    scratch.translated_icmp_quote.src_port =
        Port::from_network_order(*unsafe { HOST_PORTS.get(&scratch.translated_icmp_quote) }?);
    scratch.translated_icmp_quote = scratch.translated_icmp_quote.reversed();
    lookup_host_flow(&scratch.translated_icmp_quote, now)
        .filter(|found| found.flow.local_port_before_nat() == stack_port)?;
    scratch.translated = headers.tuple;
    Some(SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::NotOurs))
}

/// Returns the plan that undoes Naru's source port translation for an incoming packet of one of the
/// host's own connections. Only TC ingress does this: the restored tuple equals the reply tuple of a
/// load-balanced flow, so the packet must be flagged, which XDP cannot do.
#[inline(always)]
fn plan_undoing_host_port_translation(ctx: Context<'_>, scratch: &mut Scratch) -> PacketPlan {
    ctx.set_flag(TcIndexFlag::HostPortRestored);
    scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
    SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::NotOurs)
}

/// Returns whether a packet to a VIP may belong to a connection that netfilter handled before Naru
/// began to serve the address.
#[inline(always)]
pub fn may_be_imported_from_conntrack(permit: WritePermit, hook: Hook, inbound: &Tuple) -> bool {
    if ADOPTIONS.get(0).is_none_or(|count| *count == 0) {
        return false;
    }
    // The key is built in scratch memory because the fast path has no stack space left.
    let Ok(Workspace { scratch, .. }) = Workspace::for_hook(permit, hook) else {
        return true;
    };
    scratch.reply_tuple = *inbound;
    HOST_FLOWS.get_ptr(&scratch.reply_tuple).is_some()
}
