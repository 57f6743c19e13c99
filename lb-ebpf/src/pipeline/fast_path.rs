//! The fast path of XDP and TC ingress. Handles packets that are not for a service, and packets of
//! established flows that need only a Maglev or flow table lookup. All other packets take the slow
//! path, which must give the same result. If the fast path has already parsed a packet and matched it
//! to a service, the slow path skips those stages.
//!
//! Both hooks make the same decisions, and change the frame in place. Two kinds of packet are finished
//! by [`apply_pending_rewrite_or_encap`] instead, because the fast path has no BPF stack space left for
//! them: those whose checksum the kernel must adjust, such as GRO packets, and those that need
//! encapsulation.
//!
//! A new flow has no fast path of its own. Backend selection, affinity and port allocation would
//! exist twice, and most of their time goes into cache misses that a second path would have too.

use aya_ebpf::{bindings::xdp_action, helpers::generated::bpf_redirect, programs::TcContext};
use lb_common::{
    Addr, Backend, BackendId, Flow, FlowOrigin, FlowState, ForwardingMode, Frontend,
    FrontendMapValue, Hook, Port, Verdict,
    device::{packed_dsr_source_mac, packed_mac_has_dsr_prefix},
    frontend_cache::{FrontendCacheKey, FrontendCacheLookup},
    next_hop::{self, NextHop},
    tunnel,
};

use crate::{
    conntrack::{
        attempts, entry, failures, flow,
        host_cache::{self, PassThroughCacheSlot},
        host_flow, syn_flood,
        table::{self, Prefetch},
    },
    forward::{fib, gue, next_hop_cache},
    maps::{FLOWS, FRONTEND_CACHE, FRONTENDS, SNAT_ADDRS},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        simple::{FastPathPacket, parse_ip_header, parse_l4_header},
        view::PacketView,
    },
    permit::WritePermit,
    pipeline::classify,
    service::{port_range, slots},
    support::{
        addresses::is_absent_from_address_bloom_filter, block, counters, workspace::Workspace,
    },
};

/// A return value of the fast path in place of an XDP or TC action: the packet is for a service. It is
/// parsed and classified, and the slow path must continue with the lookup of its flow.
pub const ACTION_LOOKUP_FLOW: u32 = 0xfe;
/// A return value of the fast path in place of an XDP or TC action: [`apply_pending_rewrite_or_encap`] must encapsulate
/// the packet and send it.
const ACTION_ENCAP: u32 = 0xfd;
/// A return value of the fast path in place of a TC action: [`apply_pending_rewrite_or_encap`] must rewrite the packet
/// and send it.
const ACTION_REWRITE_AND_SEND: u32 = 0xfc;
/// A return value of the fast path in place of a TC action: [`apply_pending_rewrite_or_encap`] must rewrite the packet
/// and pass it to the host stack.
const ACTION_REWRITE_AND_PASS: u32 = 0xfb;

/// The backend and forwarding mode that the fast path has chosen for a packet.
struct ForwardingDecision {
    backend_id: BackendId,
    backend: &'static Backend,
    mode: ForwardingMode,
    /// The client's source port as a local backend sees it.
    client_port: Port,
}

/// Runs the fast path. Returns `None` if the packet needs the slow path. Otherwise returns either the
/// XDP or TC action, or an `ACTION_*` value that asks the caller to rewrite or encapsulate the packet.
#[inline(always)]
pub fn handle_packet<F: Frame>(permit: WritePermit, ctx: Context<'_>) -> Option<u32> {
    let network = parse_ip_header(ctx)?;
    if is_absent_from_address_bloom_filter(F::HOOK, &network.dst) {
        let bytes = network.ip_packet_end_offset as u64;
        counters::count_verdict(permit, F::HOOK, Verdict::NotOurs, bytes);
        return Some(F::PASS as u32);
    }
    let packet = parse_l4_header(ctx.view, &network)?;
    let own_mac = read_mac(ctx.view, 0)?;
    if packet.ttl <= 1 || !may_rewrite_frame(ctx, own_mac) {
        return None;
    }
    let tuple = &packet.tuple;
    let frontend = &mut Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
    let frontend_value = match lookup_frontend(frontend) {
        Some(value) => value,
        None if tuple.dst_port == tunnel::PORT => return None,
        // Ranges come last, so that they cost the replies of other services nothing.
        None => {
            match entry::find_reply_entry_with_prefetch(tuple, select_flow_bucket_prefetch(F::HOOK))
            {
                Some(reply) => {
                    return reverse_nat_remote_backend_reply(permit, ctx, &packet, &reply, own_mac);
                }
                None if classify::is_dhcp_reply(tuple) => return None,
                None => match find_cached_verdict_for_host_flow(F::HOOK, &packet) {
                    Some(verdict) => {
                        counters::count_verdict(
                            permit,
                            F::HOOK,
                            verdict,
                            packet.ip_packet_end_offset as u64,
                        );
                        return Some(F::PASS as u32);
                    }
                    None => port_range::lookup_range(frontend)?,
                },
            }
        }
    };
    if !frontend_value.skips_source_range_and_reply_checks() {
        return None;
    }
    let decision = match choose_backend_by_maglev_hash(permit, F::HOOK, &packet, frontend_value) {
        Some(decision)
            if attempts::needs_slow_path_for_attempt_sampling(ctx, &packet, decision.backend) =>
        {
            return hand_over_to_slow_path(permit, ctx, &packet, frontend_value);
        }
        Some(decision) => decision,
        None if packet.is_initial_syn() => {
            return drop_flood_syn_or_defer_to_slow_path::<F>(permit, ctx, &packet, frontend_value);
        }
        None => match choose_backend_by_flow_entry(permit, ctx, &packet) {
            Some(decision) => decision,
            None => return hand_over_to_slow_path(permit, ctx, &packet, frontend_value),
        },
    };
    let ForwardingDecision {
        backend_id,
        backend,
        mode,
        client_port,
    } = decision;
    let (action, verdict) = match mode {
        ForwardingMode::Dsr => (
            forward_by_dsr(permit, ctx, &packet, (backend_id, backend), own_mac)?,
            Verdict::ForwardDsr,
        ),
        ForwardingMode::Local => (
            forward_to_local_backend::<F>(permit, ctx, &packet, client_port, backend)?,
            Verdict::ForwardLocal,
        ),
        ForwardingMode::Nat => (
            forward_by_nat(permit, ctx, &packet, backend_id, own_mac)?,
            Verdict::ForwardNat,
        ),
    };
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_verdict(permit, F::HOOK, verdict, bytes);
    counters::count_packet_from_client(permit, frontend_value.service_index(), backend_id, bytes);
    if packet.is_initial_syn() {
        counters::count_new_flow(permit, frontend_value.service_index(), backend_id);
    }
    Some(action)
}

/// Returns whether a flow table lookup at `hook` prefetches both candidate buckets or only the first.
/// At TC, the network stack competes for TLB entries. Prefetching the second bucket's page in every
/// lookup then costs more than the cache misses of the few lookups that need that bucket.
#[inline(always)]
const fn select_flow_bucket_prefetch(hook: Hook) -> Prefetch {
    match hook {
        Hook::Xdp => Prefetch::BothBuckets,
        _ => Prefetch::FirstBucket,
    }
}

/// Returns the verdict to count if the host cache says that the packet belongs to one of the host's own
/// connections and may pass unchanged. Returns `None` otherwise, and always at XDP.
#[inline(always)]
fn find_cached_verdict_for_host_flow(hook: Hook, packet: &FastPathPacket) -> Option<Verdict> {
    if hook == Hook::Xdp
        || !host_cache::is_cacheable_packet(packet.tuple.protocol, packet.tcp_flags)
    {
        return None;
    }
    PassThroughCacheSlot::locate(&packet.tuple, flow::flow_clock_now())?.find_inbound_verdict()
}

/// Returns whether the fast path may change a frame that is addressed to `dst_mac`.
#[inline(always)]
fn may_rewrite_frame(ctx: Context<'_>, dst_mac: u64) -> bool {
    match ctx.hook {
        Hook::Xdp => {
            fib::read_cached_device(ctx.ifindex).is_native_xdp_with_mac(ctx.ifindex, dst_mac)
        }
        _ => {
            ctx.is_addressed_to_host
                && !ctx.has_vlan_tag_in_skb()
                && !ctx.has_tc_index_flag(TcIndexFlag::HostPortRestored)
        }
    }
}

/// Returns whether `action` is not yet an XDP or TC action, but asks [`apply_pending_rewrite_or_encap`] to rewrite or
/// encapsulate the packet.
#[inline(always)]
pub const fn is_rewrite_or_encap_pending(hook: Hook, action: u32) -> bool {
    match hook {
        Hook::Xdp => action == ACTION_ENCAP,
        _ => matches!(action, ACTION_REWRITE_AND_PASS..=ACTION_ENCAP),
    }
}

/// Does the encapsulation or rewrite that the fast path has requested with `action`, and sends or
/// passes the packet. Uses the headers, translated tuple and next hop in scratch memory. Returns the
/// XDP or TC action.
#[inline(always)]
pub fn apply_pending_rewrite_or_encap<F: Frame>(
    permit: WritePermit,
    frame: &mut F,
    action: u32,
) -> Result<i32, Verdict> {
    let Workspace { headers, scratch } = Workspace::for_hook(permit, F::HOOK)?;
    if action == ACTION_ENCAP {
        gue::encap(frame, headers, scratch)?;
    } else if F::HOOK != Hook::Xdp {
        let is_forwarded = action == ACTION_REWRITE_AND_SEND;
        frame.rewrite_tuple(headers, &scratch.translated, is_forwarded)?;
        if !is_forwarded {
            return Ok(F::PASS);
        }
    }
    frame.context().mark_as_fast_forwarded();
    frame.send_with_macs(scratch.fib.ifindex, &scratch.dst_and_src_macs)
}

/// Looks up a frontend in the direct-mapped cache, and falls back to the `FRONTENDS` hash map if
/// several frontends share the cache entry.
#[inline(always)]
fn lookup_frontend(frontend: &Frontend) -> Option<FrontendMapValue> {
    let cache_key = FrontendCacheKey::new(frontend);
    match block::read_element(&FRONTEND_CACHE, cache_key.cache_index)?.lookup(&cache_key) {
        FrontendCacheLookup::Hit(value) => Some(value),
        // SAFETY: the value is one word, so it cannot be torn.
        FrontendCacheLookup::Collision => unsafe { FRONTENDS.get(frontend) }.copied(),
        FrontendCacheLookup::Absent => None,
    }
}

/// Chooses the backend from the packet's Maglev slot alone. Returns `None` if the flow may have a
/// flow entry or needs one.
#[inline(always)]
fn choose_backend_by_maglev_hash(
    permit: WritePermit,
    hook: Hook,
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<ForwardingDecision> {
    let table = slots::lookup_slot_table(frontend.service_index());
    let slot = slots::maglev_slot_for_tuple(&packet.tuple, table).slot;
    if !slot.is_stateless()
        || host_flow::may_be_imported_from_conntrack(permit, hook, &packet.tuple)
    {
        return None;
    }
    // Only a flow entry shows that the firewall has admitted a datagram's flow.
    if frontend.asks_firewall() && (!packet.is_tcp() || packet.is_initial_syn()) {
        return None;
    }
    let backend_id = slot.current_backend();
    let backend = flow::lookup_backend(backend_id)?;
    let mode = backend.mode();
    (mode == ForwardingMode::Dsr).then_some(ForwardingDecision {
        backend_id,
        backend,
        mode,
        client_port: packet.tuple.src_port,
    })
}

/// Drops a SYN if the flood defence requires that, and otherwise hands it over to the slow path.
#[inline(always)]
fn drop_flood_syn_or_defer_to_slow_path<F: Frame>(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<u32> {
    let (service, now) = (frontend.service_index(), flow::flow_clock_now());
    if syn_flood::must_drop_syn_until_retransmitted(
        permit,
        ctx,
        packet.l4_offset,
        &packet.tuple,
        service,
        now,
    ) {
        let bytes = packet.ip_packet_end_offset as u64;
        counters::count_verdict(permit, F::HOOK, Verdict::SynFlood, bytes);
        return Some(F::DROP as u32);
    }
    hand_over_to_slow_path(permit, ctx, packet, frontend)
}

/// Stores the parsed headers and the matched frontend of a client's packet, so that the slow path can
/// start at the flow lookup, and returns [`ACTION_LOOKUP_FLOW`]. Returns `None`, which selects the
/// whole slow path, if the connection may have been imported from netfilter's conntrack.
#[inline(always)]
fn hand_over_to_slow_path(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<u32> {
    if host_flow::may_be_imported_from_conntrack(permit, ctx.hook, &packet.tuple) {
        return None;
    }
    classify::fill_scratch_for_matched_frontend(permit, ctx, packet, frontend)?;
    Some(ACTION_LOOKUP_FLOW)
}

/// Chooses the backend from the packet's flow entry and refreshes the entry's timeout. Returns
/// `None` if there is no live entry or the packet would change the flow's state. In `nat` mode,
/// stores the translated tuple in `Scratch::translated`.
#[inline(always)]
fn choose_backend_by_flow_entry(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
) -> Option<ForwardingDecision> {
    let hook = ctx.hook;
    if packet.changes_tcp_state() {
        return None;
    }
    let now = flow::flow_clock_now();
    let found = table::find_entry_with_prefetch(
        &FLOWS,
        &table::flow_key(&packet.tuple),
        select_flow_bucket_prefetch(hook),
    )?;
    let flow = Flow::from_entry(found.entry);
    if flow.is_expired(now) || flow.state.is_closing() {
        return None;
    }
    // A retransmission follows a pause, so only a flow's first packet in each tick needs the check.
    if packet.is_tcp()
        && flow.idle_ticks(now, true) != 0
        && attempts::may_be_sampled_data_retransmission(ctx, packet, flow.backend)
    {
        return None;
    }
    let backend = match packet.is_tcp() {
        true => flow::lookup_backend(flow.backend)?,
        false => flow::lookup_healthy_backend(flow.backend)?,
    };
    let mode = flow::forwarding_mode_of_flow(backend, flow.state);
    if mode == ForwardingMode::Nat {
        // A NAT flow to a `dsr` backend may have a different next hop from the one cached for DSR.
        if backend.mode() != ForwardingMode::Nat || flow.snat_addr_cache_index == 0 {
            return None;
        }
        let translated = &mut Workspace::for_hook(permit, hook).ok()?.scratch.translated;
        flow::write_dnat_tuple(translated, &packet.tuple, backend, ForwardingMode::Nat);
        let source = block::read_element(&SNAT_ADDRS, flow.snat_addr_cache_index.into())?;
        translated.src = source.copy_by_words();
        translated.src_port = flow.snat_port;
    }
    let is_nat = flow.state.contains(FlowState::NAT);
    // A flow that was taken over from another node may need a new source address even though its
    // backend is local, and so may one from a side interface to a plain server or a guest.
    if is_nat
        && mode == ForwardingMode::Local
        && (flow.snat_addr_cache_index != 0
            || backend.is_external_server_without_snat()
            || backend.own_snat_addr().is_some())
    {
        return None;
    }
    let (state, is_one_way) = (flow.state, mode == ForwardingMode::Dsr);
    if !state.is_settled()
        && flow::state_after_client_packet(state, packet.tcp_flags, is_one_way) != state
    {
        return None;
    }
    flow::update_flow_state_and_timeout(permit, found, state, packet.is_tcp(), now);
    Some(ForwardingDecision {
        backend_id: flow.backend,
        backend,
        mode,
        client_port: if is_nat {
            flow.snat_port
        } else {
            packet.tuple.src_port
        },
    })
}

/// Applies reverse NAT to a reply from a remote backend and sends it to the client. Called for
/// packets that match no frontend. Returns `None` if the packet needs the slow path.
#[inline(always)]
fn reverse_nat_remote_backend_reply(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    reply_entry: &entry::ReverseNatMatch,
    own_mac: u64,
) -> Option<u32> {
    if packed_mac_has_dsr_prefix(read_mac(ctx.view, 6)?) {
        return None;
    }
    let (origin, _) =
        FlowOrigin::unpack_origin_and_service_index(reply_entry.rev_nat_data.service_index);
    if origin != FlowOrigin::External {
        return None;
    }
    let scratch = &mut Workspace::for_hook(permit, ctx.hook).ok()?.scratch;
    let reply = reply_entry.rev_nat_data;
    scratch.translated = reply.client_tuple.reversed();
    scratch.route_dst = scratch.translated.dst;
    // If the destination is already the client's address, the flow does not use SNAT.
    if scratch
        .translated
        .dst
        .nonzero_if_different(&packet.tuple.dst)
        == 0
    {
        return None;
    }
    // The route comes before the flow's state, because the slow path would count a datagram again.
    let hop = next_hop_cache::resolve_client_next_hop(permit, ctx, packet, scratch)?;
    let egress_mac = read_egress_mac(ctx, hop, own_mac)?;
    let (service, backend) = (reply.service_index, reply.backend);
    if !reply_entry.is_unchanged_since_lookup() {
        return None;
    }
    let now = flow::flow_clock_now();
    if !reply_entry.was_timeout_recently_refreshed(now) || packet.changes_tcp_state() {
        let (found, _) = entry::find_flow_by_reply(&packet.tuple)?;
        let flow = Flow::from_entry(found.entry);
        let state = flow.state.after_backend_packet(packet.tcp_flags);
        // The slow path intercepts refusals, checks datagrams after a takeover, and settles a race with another CPU.
        if flow.is_expired(now)
            || !packet.is_tcp() && flow::follows_takeover(now)
            || !flow.state.contains(FlowState::NAT)
            || state.contains(FlowState::BACKEND_RST)
            || !flow::update_flow_state_and_timeout(permit, found, state, packet.is_tcp(), now)
        {
            return None;
        }
        reply_entry.record_timeout_refresh(permit, now, state, packet.is_tcp());
        failures::record_first_reply(permit, &flow, packet.tcp_flags, now);
    }
    let action = rewrite_and_send(permit, ctx, packet, hop, egress_mac)?;
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_verdict(permit, ctx.hook, Verdict::ReplyNat, bytes);
    counters::count_packet_to_client(permit, service, backend, bytes);
    Some(action)
}

/// Returns whether a packet received on an L3 interface is certainly not addressed to Naru, and can
/// pass without further processing.
#[inline(always)]
pub fn can_ignore_packet_on_l3_device(ctx: &TcContext) -> bool {
    // SAFETY: the pointers come from this program's context, and no helper moves the packet while
    // the view is alive.
    let view = unsafe { PacketView::new(ctx.data(), ctx.data_end()) };
    let version = view.load::<u8>(0).unwrap_or_default() >> 4;
    let dst = match version {
        4 => view.load(16).map(Addr::from_v4_word),
        6 => view.load(24).map(Addr::from_words),
        _ => None,
    };
    dst.is_some_and(|dst| is_absent_from_address_bloom_filter(Hook::Xdp, &dst))
}

/// Applies DNAT towards a local backend, which sees the source port `client_port`.
#[inline(always)]
fn forward_to_local_backend<F: Frame>(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    client_port: Port,
    backend: &Backend,
) -> Option<u32> {
    ctx.add_tc_index_flag(TcIndexFlag::Translated);
    if ctx.can_rewrite_in_place() {
        let is_rewritten = packet.rewrite_to_local_backend(ctx.view, client_port, backend);
        return is_rewritten.then_some(F::PASS as u32);
    }
    packet.copy_to_headers(&mut Workspace::for_hook(permit, ctx.hook).ok()?.headers);
    let translated = &mut Workspace::for_hook(permit, ctx.hook)
        .ok()?
        .scratch
        .translated;
    flow::write_dnat_tuple(translated, &packet.tuple, backend, ForwardingMode::Local);
    translated.src_port = client_port;
    Some(ACTION_REWRITE_AND_PASS)
}

/// Forwards the frame to the node of a `dsr` backend, using the cached next hop.
#[inline(always)]
fn forward_by_dsr(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    (backend_id, backend): (BackendId, &Backend),
    own_mac: u64,
) -> Option<u32> {
    let mut hop =
        next_hop_cache::lookup_backend_next_hop(ctx, packet.wire_ip_len(ctx), backend_id)?;
    let src_mac = read_mac(ctx.view, 6)?;
    // A packet from a peer is never forwarded again.
    if packed_mac_has_dsr_prefix(src_mac) {
        return None;
    }
    let egress_mac = read_egress_mac(ctx, hop, own_mac)?;
    if hop.mac & next_hop::NEEDS_ENCAP != 0 {
        let from_backend_node = packet
            .tuple
            .src
            .nonzero_if_different(&backend.dsr_node_addr)
            == 0;
        if from_backend_node {
            return None;
        }
        packet.copy_to_headers(&mut Workspace::for_hook(permit, ctx.hook).ok()?.headers);
        let scratch = &mut Workspace::for_hook(permit, ctx.hook).ok()?.scratch;
        (scratch.route_dst, scratch.times_forwarded_to_previous_owner) =
            (backend.dsr_node_addr.copy_by_words(), 0);
        hop.mac &= !next_hop::NEEDS_ENCAP;
        return store_next_hop(permit, ctx, hop, egress_mac).map(|()| ACTION_ENCAP);
    }
    // DSR cannot send a packet back to the node it came from.
    if src_mac == hop.mac {
        return None;
    }
    send_frame(ctx, hop, packed_dsr_source_mac(egress_mac))
}

/// Applies SNAT and DNAT and forwards the packet to a remote backend, using the cached next hop.
#[inline(always)]
fn forward_by_nat(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    backend_id: BackendId,
    own_mac: u64,
) -> Option<u32> {
    let hop = next_hop_cache::lookup_backend_next_hop(ctx, packet.wire_ip_len(ctx), backend_id)?;
    if packed_mac_has_dsr_prefix(read_mac(ctx.view, 6)?) {
        return None;
    }
    rewrite_and_send(
        permit,
        ctx,
        packet,
        hop,
        read_egress_mac(ctx, hop, own_mac)?,
    )
}

/// Rewrites the packet to `Scratch::translated`, decrements its TTL and sends it to `hop`.
#[inline(always)]
fn rewrite_and_send(
    permit: WritePermit,
    ctx: Context<'_>,
    packet: &FastPathPacket,
    hop: NextHop,
    egress_mac: u64,
) -> Option<u32> {
    if ctx.can_rewrite_in_place() {
        let translated = &Workspace::for_hook(permit, ctx.hook)
            .ok()?
            .scratch
            .translated;
        packet
            .rewrite_and_decrement_ttl(ctx.view, translated)
            .then_some(())?;
        return send_frame(ctx, hop, egress_mac);
    }
    store_next_hop(permit, ctx, hop, egress_mac)?;
    packet.copy_to_headers(&mut Workspace::for_hook(permit, ctx.hook).ok()?.headers);
    Some(ACTION_REWRITE_AND_SEND)
}

/// Addresses the frame from `src_mac` to `hop`, and returns the action that sends it.
#[inline(always)]
fn send_frame(ctx: Context<'_>, hop: NextHop, src_mac: u64) -> Option<u32> {
    write_macs(ctx.view, hop.mac, src_mac).then_some(())?;
    if ctx.hook == Hook::Xdp {
        return Some(xdp_action::XDP_TX);
    }
    ctx.mark_as_fast_forwarded();
    // SAFETY: the helper takes only integers.
    Some(unsafe { bpf_redirect(hop.egress_ifindex, 0) } as u32)
}

/// Returns the MAC address of the interface that leads to `hop`, or `None` unless that is an attached
/// Ethernet interface. `own_mac` is that of the ingress interface, the only one that XDP uses.
#[inline(always)]
fn read_egress_mac(ctx: Context<'_>, hop: NextHop, own_mac: u64) -> Option<u64> {
    match ctx.hook {
        Hook::Xdp => Some(own_mac),
        _ => fib::read_interface_mac(hop.egress_ifindex),
    }
}

/// Stores the egress interface and the MAC addresses for [`apply_pending_rewrite_or_encap`].
#[inline(always)]
fn store_next_hop(permit: WritePermit, ctx: Context<'_>, hop: NextHop, src_mac: u64) -> Option<()> {
    let scratch = &mut Workspace::for_hook(permit, ctx.hook).ok()?.scratch;
    scratch.fib.ifindex = hop.egress_ifindex;
    scratch.set_macs(hop.mac, src_mac);
    Some(())
}

/// Writes the frame's destination and source MAC addresses, each given as a little-endian integer.
#[inline(always)]
#[must_use]
fn write_macs(view: PacketView<'_>, dst_mac: u64, src_mac: u64) -> bool {
    let ([a, b, c], [d, e, f]) = (mac_to_wire_words(dst_mac), mac_to_wire_words(src_mac));
    view.store(0, [a, b, c, d, e, f])
}

/// Reads the MAC address at `offset` as a little-endian integer.
#[inline(always)]
fn read_mac(view: PacketView<'_>, offset: usize) -> Option<u64> {
    let [a, b, c] = view.load::<[u16; 3]>(offset)?.map(u16::from_le);
    Some(u64::from(a) | u64::from(b) << 16 | u64::from(c) << 32)
}

/// Converts a MAC address from a little-endian integer to three 16-bit words in wire order.
#[inline(always)]
const fn mac_to_wire_words(mac: u64) -> [u16; 3] {
    [
        (mac as u16).to_le(),
        ((mac >> 16) as u16).to_le(),
        ((mac >> 32) as u16).to_le(),
    ]
}
