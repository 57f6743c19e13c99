//! The fast path. Handles packets that are not for a service, and packets of established flows
//! that need only a slot or flow table lookup. All other packets take the slow path, which must
//! give the same result. A simple packet for a service skips the stages whose work is already done.

use aya_ebpf::{bindings::xdp_action, programs::TcContext};
use lb_common::{
    Addr, Backend, BackendId, CachedDevice, Flow, FlowOrigin, FlowState, ForwardingMode, Frontend,
    FrontendMapValue, Hook, Port, Verdict,
    device::{packed_dsr_source_mac, packed_mac_has_dsr_prefix},
    filter,
    flow::tcp_flag,
    frontend_cache::{FrontendCacheKey, FrontendCacheLookup},
    next_hop, path_probe, tunnel,
};

use crate::{
    conntrack::{entry, flow, host_flow, local_backend, syn_flood, table},
    forward::{fib, next_hop_cache, offload},
    maps::{ADDRESS_FILTER, DEVICE_CACHE, FLOWS, FRONTEND_CACHE, FRONTENDS, SNAT_ADDRS},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::Headers,
        simple::{FastPathIpHeader, FastPathPacket, parse_ip_header, parse_l4_header},
        view::PacketView,
    },
    pipeline::classify,
    service::{port_range, slots},
    support::{block, counters, scratch::Scratch},
};

/// A pseudo-action of the XDP fast path: the caller must run [`encap_and_transmit`] next.
pub const ACTION_ENCAP: u32 = 0xfe;
/// A pseudo-action of the XDP fast path: the packet is for a service. It is parsed and classified,
/// and the slow path must continue with the lookup of its flow.
pub const ACTION_LOOKUP_FLOW: u32 = 0xfd;

/// The backend and forwarding mode that the fast path has chosen for a packet.
struct ForwardingDecision {
    backend_id: BackendId,
    backend: &'static Backend,
    mode: ForwardingMode,
    /// The client's source port as a local backend sees it.
    client_port: Port,
}

/// Runs the XDP fast path. Returns the XDP action, or `None` if the packet needs the slow path.
#[inline(always)]
pub fn fast_xdp(ctx: Context<'_>) -> Option<u32> {
    let network = parse_ip_header(ctx)?;
    if is_ruled_out_by_address_filter(Hook::Xdp, &network.dst) {
        counters::count_verdict(
            Hook::Xdp,
            Verdict::NotOurs,
            network.ip_packet_end_offset as u64,
        );
        return Some(xdp_action::XDP_PASS);
    }
    let packet = parse_l4_header(ctx.view, &network)?;
    let own_mac = read_mac(ctx.view, 0)?;
    let device = block::read_element(&DEVICE_CACHE, ctx.ifindex % CachedDevice::LEN as u32)?;
    if packet.ttl <= 1 || !device.is_native_xdp_with_mac(ctx.ifindex, own_mac) {
        return None;
    }
    let tuple = &packet.tuple;
    let frontend = &mut Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
    let frontend_value = match lookup_frontend(frontend) {
        Some(value) => value,
        None if tuple.dst_port == tunnel::PORT => return None,
        // Ranges come last, so that they cost the replies of other services nothing.
        None => match entry::find_reply_entry(tuple) {
            Some(reply) => return reverse_nat_remote_backend_reply(ctx, &packet, &reply, own_mac),
            None if classify::is_dhcp_reply(tuple) => return None,
            None => port_range::lookup_range(frontend)?,
        },
    };
    if !frontend_value.skips_source_range_and_reply_checks() {
        return None;
    }
    let decision = match choose_backend_by_maglev_hash(&packet, frontend_value) {
        Some(decision) => decision,
        None if packet.is_initial_syn() => return screen_syn(ctx, &packet, frontend_value),
        None => match choose_backend_by_flow_entry(&packet) {
            Some(decision) => decision,
            None => return hand_over_to_slow_path(ctx, &packet, frontend_value),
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
            dsr_forward(ctx, &packet, (backend_id, backend), own_mac)?,
            Verdict::ForwardDsr,
        ),
        ForwardingMode::Local
            if packet.rewrite_to_local_backend(ctx.view, client_port, backend) =>
        {
            (xdp_action::XDP_PASS, Verdict::ForwardLocal)
        }
        ForwardingMode::Nat => (
            nat_forward(ctx, &packet, backend_id, own_mac)?,
            Verdict::ForwardNat,
        ),
        ForwardingMode::Local => return None,
    };
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_verdict(Hook::Xdp, verdict, bytes);
    counters::count_packet_from_client(frontend_value.service_index(), backend_id, bytes);
    if packet.is_initial_syn() {
        counters::count_new_flow(frontend_value.service_index(), backend_id);
    }
    Some(action)
}

/// Encapsulates the packet in GUE, keeping the MAC addresses already written to the frame. Returns
/// the XDP action.
#[inline(always)]
pub fn encap_and_transmit<F: Frame>(frame: &mut F) -> Option<u32> {
    let macs: [u32; 3] = frame.context().view.load(0)?;
    let (headers, scratch) = (
        Headers::for_hook(F::HOOK).ok()?,
        Scratch::for_hook(F::HOOK).ok()?,
    );
    crate::forward::gue::encap(frame, headers, scratch).ok()?;
    frame.write_bytes_at(0, macs).ok()?;
    Some(xdp_action::XDP_TX)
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
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<ForwardingDecision> {
    let table = slots::lookup_slot_table(frontend.service_index());
    let slot = slots::maglev_slot_for_tuple(&packet.tuple, table).slot;
    if !slot.is_stateless() || host_flow::may_be_adopted_from_conntrack(&packet.tuple) {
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
fn screen_syn(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<u32> {
    let (service, now) = (frontend.service_index(), flow::flow_clock_now());
    if syn_flood::must_await_retransmission(ctx.view, packet.l4_offset, &packet.tuple, service, now)
    {
        let bytes = packet.ip_packet_end_offset as u64;
        counters::count_verdict(Hook::Xdp, Verdict::SynFlood, bytes);
        return Some(xdp_action::XDP_DROP);
    }
    hand_over_to_slow_path(ctx, packet, frontend)
}

/// Stores the headers and the classification of a client's packet for the slow path. Returns
/// [`ACTION_LOOKUP_FLOW`], or `None` if netfilter may know the packet's connection.
#[inline(always)]
fn hand_over_to_slow_path(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    frontend: FrontendMapValue,
) -> Option<u32> {
    if host_flow::may_be_adopted_from_conntrack(&packet.tuple) {
        return None;
    }
    classify::classify_packet_to_frontend(ctx, packet, frontend)?;
    Some(ACTION_LOOKUP_FLOW)
}

/// Chooses the backend from the packet's flow entry and refreshes the entry's timeout. Returns
/// `None` if there is no live entry or the packet would change the flow's state. In `nat` mode,
/// stores the translated tuple in [`Scratch::translated`].
#[inline(always)]
fn choose_backend_by_flow_entry(packet: &FastPathPacket) -> Option<ForwardingDecision> {
    if packet.changes_tcp_state() {
        return None;
    }
    let now = flow::flow_clock_now();
    let found = table::find_entry(&FLOWS, &table::flow_key(&packet.tuple))?;
    let flow = Flow::from_entry(found.entry);
    if flow.is_expired(now) || flow.state.is_closing() {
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
        let translated = &mut Scratch::for_hook(Hook::Xdp).ok()?.translated;
        flow::write_dnat_tuple(translated, &packet.tuple, backend, ForwardingMode::Nat);
        let source = block::read_element(&SNAT_ADDRS, flow.snat_addr_cache_index.into())?;
        translated.src = source.copy_by_words();
        translated.src_port = flow.snat_port;
    }
    let is_nat = flow.state.contains(FlowState::NAT);
    // A flow that was taken over from another node may need a new source address even though its
    // backend is local.
    if is_nat && mode == ForwardingMode::Local && flow.snat_addr_cache_index != 0 {
        return None;
    }
    let state =
        flow::state_after_client_packet(flow.state, packet.tcp_flags, mode == ForwardingMode::Dsr);
    if state != flow.state {
        return None;
    }
    flow::update_flow_state_and_timeout(found, state, packet.is_tcp(), now);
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
    ctx: Context<'_>,
    packet: &FastPathPacket,
    reply_entry: &entry::ReverseNatMatch,
    own_mac: u64,
) -> Option<u32> {
    if packed_mac_has_dsr_prefix(read_mac(ctx.view, 6)?) {
        return None;
    }
    let (origin, _) = FlowOrigin::split_service_index(reply_entry.rev_nat_data.service_index);
    let client_port = reply_entry.rev_nat_data.client_tuple.src_port;
    if origin != FlowOrigin::External || path_probe::is_reserved_for_synthetic_probes(client_port) {
        return None;
    }
    let now = flow::flow_clock_now();
    if !reply_entry.was_timeout_recently_refreshed(now) || packet.changes_tcp_state() {
        let (found, _) = entry::find_flow_by_reply(&packet.tuple)?;
        let flow = Flow::from_entry(found.entry);
        let state = flow.state.after_backend_packet(packet.tcp_flags);
        if flow.is_expired(now) || !flow.state.contains(FlowState::NAT) {
            return None;
        }
        if flow::update_flow_state_and_timeout(found, state, packet.is_tcp(), now) {
            reply_entry.record_timeout_refresh(now, state, packet.is_tcp());
        }
    }
    let scratch = Scratch::for_hook(Hook::Xdp).ok()?;
    let reply = reply_entry.rev_nat_data;
    scratch.translated = reply.client_tuple.reversed();
    scratch.route_dst = scratch.translated.dst;
    let (service, backend) = (reply.service_index, reply.backend);
    // If the destination is already the client's address, the flow does not use SNAT.
    if !reply_entry.is_unchanged_since_lookup()
        || scratch
            .translated
            .dst
            .nonzero_if_different(&packet.tuple.dst)
            == 0
    {
        return None;
    }
    let next_hop_mac = next_hop_cache::client_next_hop_mac(ctx, packet, scratch)?;
    if !packet.rewrite_and_decrement_ttl(ctx.view, &scratch.translated)
        || !write_macs(ctx.view, next_hop_mac, own_mac)
    {
        return None;
    }
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_verdict(Hook::Xdp, Verdict::ReplyNat, bytes);
    counters::count_packet_to_client(service, backend, bytes);
    Some(xdp_action::XDP_TX)
}

/// Runs the TC ingress fast path: passes a packet that is not for a service, or redirects it to a
/// local pod past the host stack. Counts the packet and returns the TC action, or returns `None`
/// for the slow path.
#[inline(always)]
pub fn fast_tc_ingress<F: Frame>(frame: &mut F) -> Option<i32> {
    let network = parse_ip_header(frame.context())?;
    let action = match redirect_parsed_packet_to_pod(frame, &network) {
        Some(action) => action,
        None if is_ruled_out_by_address_filter(Hook::TcIngress, &network.dst) => F::PASS,
        None => return None,
    };
    counters::count_verdict(
        Hook::TcIngress,
        Verdict::NotOurs,
        network.ip_packet_end_offset as u64,
    );
    Some(action)
}

/// Redirects a packet to a local backend's pod, bypassing the host stack. Returns the TC action, or
/// `None` if the flow may not bypass the stack.
#[inline(always)]
pub fn redirect_to_pod<F: Frame>(frame: &mut F) -> Option<i32> {
    let network = parse_ip_header(frame.context())?;
    redirect_parsed_packet_to_pod(frame, &network)
}

#[inline(always)]
fn redirect_parsed_packet_to_pod<F: Frame>(
    frame: &mut F,
    network: &FastPathIpHeader,
) -> Option<i32> {
    if !offload::is_host_stack_bypass_enabled()
        || network.ttl <= 1
        || is_ruled_out_by_address_filter(Hook::TcEgress, &network.dst)
    {
        return None;
    }
    let packet = parse_l4_header(frame.context().view, network)?;
    let next_hop = offload::lookup_bypass_next_hop(frame.context(), &packet)?;
    frame
        .decrement_ttl(network.dst.family(), network.ttl)
        .ok()?;
    Some(offload::redirect_to_veth_peer(next_hop.ifindex))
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
    dst.is_some_and(|dst| is_ruled_out_by_address_filter(Hook::Xdp, &dst))
}

/// The next step for a packet after the fast path of TC egress.
pub enum EgressFastPathOutcome {
    /// Transmit the packet without further processing.
    Pass = 1,
    /// The packet is a reply that has had reverse NAT. It may need a new route because of policy
    /// routing rules, or its next hop may be cached so that later replies can skip the host stack.
    CheckRoute = 2,
    /// The host sent the packet from an address that Naru also uses, so its connection must be
    /// tracked.
    TrackHostFlow = 3,
}

/// Runs the TC egress fast path, which applies reverse NAT to replies from local backends. Returns
/// `None` if the packet needs the slow path.
#[inline(always)]
pub fn fast_tc_egress<F: Frame>(frame: &mut F) -> Option<EgressFastPathOutcome> {
    let network = parse_ip_header(frame.context())?;
    if is_ruled_out_by_address_filter(Hook::TcEgress, &network.src) {
        // The XDP address filter contains every address that Naru uses.
        let needs_tracking = !frame.context().has_flag(TcIndexFlag::SkipHostTracking)
            && !is_ruled_out_by_address_filter(Hook::Xdp, &network.src);
        if needs_tracking {
            let packet = parse_l4_header(frame.context().view, &network)?;
            packet.copy_to_headers(Headers::for_hook(Hook::TcEgress).ok()?);
            Scratch::for_hook(Hook::TcEgress)
                .ok()?
                .may_be_hosts_own_connection = 1;
        }
        counters::count_verdict(
            Hook::TcEgress,
            Verdict::NotOurs,
            network.ip_packet_end_offset as u64,
        );
        return Some(if needs_tracking {
            EgressFastPathOutcome::TrackHostFlow
        } else {
            EgressFastPathOutcome::Pass
        });
    }
    let packet = parse_l4_header(frame.context().view, &network)?;
    if packet.changes_tcp_state() {
        offload::clear_bypass_entry_on_syn(&packet);
    }
    reverse_nat_local_backend_reply(frame, &packet, false)?;
    Some(
        match offload::is_host_stack_bypass_enabled() || fib::has_policy_routing_rules() {
            true => EgressFastPathOutcome::CheckRoute,
            false => EgressFastPathOutcome::Pass,
        },
    )
}

/// Rewrites the source of a local backend's reply to its frontend, and decrements the TTL if
/// requested. Returns `None` if the fast path cannot translate the packet.
#[inline(always)]
fn reverse_nat_local_backend_reply<F: Frame>(
    frame: &mut F,
    packet: &FastPathPacket,
    decrement_ttl: bool,
) -> Option<()> {
    // Without ACK, a SYN means that the backend is opening a connection of its own, as a client,
    // and an RST may have to be held back.
    if packet.tcp_flags & (tcp_flag::SYN | tcp_flag::RST) != 0
        && packet.tcp_flags & tcp_flag::ACK == 0
    {
        return None;
    }
    local_backend::lookup_source(&packet.tuple)?;
    let headers = Headers::for_hook(F::HOOK).ok()?;
    packet.copy_to_headers(headers);
    let mut translated = packet.tuple;
    let (service, backend) =
        flow::lookup_reply_flow(headers, flow::flow_clock_now(), &mut translated)?;
    if path_probe::is_reserved_for_synthetic_probes(translated.dst_port) {
        return None;
    }
    // If the source remained the pod IP, TC egress of the uplink would mistake the packet for
    // another reply.
    if decrement_ttl && translated.src.nonzero_if_different(&packet.tuple.src) == 0 {
        return None;
    }
    frame
        .rewrite_tuple(headers, &translated, decrement_ttl)
        .ok()?;
    crate::forward::gue::clamp_mss_for_tunnel(frame, headers);
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_packet_to_client(service, backend, bytes);
    counters::count_verdict(Hook::TcEgress, Verdict::ReplyLocal, bytes);
    Some(())
}

/// Applies reverse NAT to a reply at the pod's veth and redirects it to the uplink, bypassing the
/// host stack. Returns the TC action, or `None` if the reply must go through the stack.
#[inline(always)]
pub fn redirect_from_pod<F: Frame>(frame: &mut F) -> Option<i32> {
    let packet = parse_local_backend_packet(frame.context(), |network| network.src)?;
    if packet.ttl <= 1 {
        return None;
    }
    let next_hop = offload::lookup_bypass_next_hop(frame.context(), &packet)?;
    if !offload::may_pod_bypass_stack(frame.context()) {
        return None;
    }
    reverse_nat_local_backend_reply(frame, &packet, true)?;
    let scratch = Scratch::for_hook(F::HOOK).ok()?;
    scratch.dst_and_src_macs = [next_hop.dst_mac, next_hop.src_mac].map(|mac| {
        let [a, b, c, d, e, f, ..] = mac.to_le_bytes();
        [a, b, c, d, e, f]
    });
    frame
        .send_with_macs(next_hop.ifindex, &scratch.dst_and_src_macs)
        .ok()
}

/// Learns the next hop of a client's packet that the host stack delivers to a pod, so that later
/// packets of the flow can bypass the stack.
#[inline(always)]
pub fn learn_path_to_pod(ctx: Context<'_>) -> Option<()> {
    let packet = parse_local_backend_packet(ctx, |network| network.dst)?;
    if packet.changes_tcp_state() {
        offload::clear_bypass_entry_on_syn(&packet);
    } else if offload::is_from_attached_interface(ctx) && offload::may_pod_bypass_stack(ctx) {
        let headers = Headers::for_hook(Hook::TcEgress).ok()?;
        packet.copy_to_headers(headers);
        offload::learn_bypass_next_hop(ctx, headers, true)?;
    }
    Some(())
}

/// Parses a TCP or UDP packet for the fast path if the address picked by `select_addr` (source or
/// destination) may belong to a backend on this node.
#[inline(always)]
fn parse_local_backend_packet(
    ctx: Context<'_>,
    select_addr: impl Fn(&FastPathIpHeader) -> Addr,
) -> Option<FastPathPacket> {
    let network = parse_ip_header(ctx)
        .filter(|network| !is_ruled_out_by_address_filter(Hook::TcEgress, &select_addr(network)))?;
    parse_l4_header(ctx.view, &network)
}

/// Returns whether the hook's Bloom filter proves that an address is unrelated to Naru.
#[inline(always)]
fn is_ruled_out_by_address_filter(hook: Hook, addr: &Addr) -> bool {
    let (word, bit) = filter::bloom_filter_word_and_mask(hook, addr);
    block::read_element(&ADDRESS_FILTER, word).is_some_and(|word| word & bit == 0)
}

/// Forwards the frame to the node of a `dsr` backend, using the cached next hop. Returns the XDP
/// action or [`ACTION_ENCAP`], or `None` for the slow path.
#[inline(always)]
fn dsr_forward(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    (backend_id, backend): (BackendId, &Backend),
    own_mac: u64,
) -> Option<u32> {
    let next_hop_mac = next_hop_cache::backend_next_hop_mac(ctx, packet, backend_id)?;
    let src_mac = read_mac(ctx.view, 6)?;
    if next_hop_mac & next_hop::NEEDS_ENCAP != 0 {
        let from_backend_node = packet
            .tuple
            .src
            .nonzero_if_different(&backend.dsr_node_addr)
            == 0;
        if from_backend_node || packed_mac_has_dsr_prefix(src_mac) {
            return None;
        }
        packet.copy_to_headers(Headers::for_hook(Hook::Xdp).ok()?);
        let scratch = Scratch::for_hook(Hook::Xdp).ok()?;
        (scratch.route_dst, scratch.times_forwarded_to_previous_owner) =
            (backend.dsr_node_addr.copy_by_words(), 0);
        return write_macs(ctx.view, next_hop_mac & !next_hop::NEEDS_ENCAP, own_mac)
            .then_some(ACTION_ENCAP);
    }
    // DSR cannot send a packet back to the node it came from, and a packet from a peer is never
    // forwarded again.
    if src_mac == next_hop_mac || packed_mac_has_dsr_prefix(src_mac) {
        return None;
    }
    write_macs(ctx.view, next_hop_mac, packed_dsr_source_mac(own_mac)).then_some(xdp_action::XDP_TX)
}

/// Applies SNAT and DNAT and forwards the packet to a remote backend, using the cached next hop.
#[inline(always)]
fn nat_forward(
    ctx: Context<'_>,
    packet: &FastPathPacket,
    backend_id: BackendId,
    own_mac: u64,
) -> Option<u32> {
    let next_hop_mac = next_hop_cache::backend_next_hop_mac(ctx, packet, backend_id)?;
    if packed_mac_has_dsr_prefix(read_mac(ctx.view, 6)?) {
        return None;
    }
    let sent = packet
        .rewrite_and_decrement_ttl(ctx.view, &Scratch::for_hook(Hook::Xdp).ok()?.translated)
        && write_macs(ctx.view, next_hop_mac, own_mac);
    sent.then_some(xdp_action::XDP_TX)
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
