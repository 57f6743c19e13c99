//! Next-hop resolution with `bpf_fib_lookup`, which uses the kernel's routing and neighbour tables.

use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH,
        BPF_FIB_LKUP_RET_NOT_FWDED, BPF_FIB_LKUP_RET_SUCCESS, bpf_fib_lookup as FibParams,
        bpf_fib_lookup__bindgen_ty_6__bindgen_ty_2 as MacPair,
    },
    helpers::generated::{bpf_fib_lookup, bpf_redirect_neigh},
};
use lb_common::{
    Addr, CachedDevice, Device, Family, Hook, LinkProperty, Port, Setting, Verdict,
    device::{DeviceFlags, hops_to_previous_vip_owner, mac_has_dsr_prefix, pack_mac},
    internal::LOOPBACK_IFINDEX,
    tunnel::encap_overhead,
};

use crate::{
    forward::{ipv4_fragments, neighbours},
    maps::{BACKENDS, DEVICE_CACHE, DEVICES, LINK_PROPERTIES, PEERS, read_setting},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::{Headers, PayloadKind},
        simple,
        view::hide_from_optimiser,
    },
    permit::WritePermit,
    support::{
        block,
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
        trace,
        workspace::Workspace,
    },
};

/// Access to the MAC addresses that a lookup returns. They share a union with the mark that it can take.
pub trait FibMacs {
    fn macs(&self) -> &MacPair;
    fn macs_mut(&mut self) -> &mut MacPair;
}

impl FibMacs for FibParams {
    #[inline(always)]
    fn macs(&self) -> &MacPair {
        // SAFETY: the parameters lie in a map value, whose bytes are all initialised.
        unsafe { &self.__bindgen_anon_6.__bindgen_anon_2 }
    }

    #[inline(always)]
    fn macs_mut(&mut self) -> &mut MacPair {
        // SAFETY: as in `macs`.
        unsafe { &mut self.__bindgen_anon_6.__bindgen_anon_2 }
    }
}

/// The outcome of a FIB lookup that found a route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FibResult {
    /// The next hop's MAC address is known.
    Resolved,
    /// Only TC can send the packet. Either the neighbour is unresolved, or the packet exceeds the
    /// MTU at XDP and may turn out to be a GRO aggregate at TC.
    NeedsTc,
    /// The packet exceeds the MTU of the route.
    ExceedsMtu,
}

/// Looks up the route to [`Scratch::route_dst`] for the tuple [`Scratch::translated`]. Stores the
/// egress interface and MAC addresses in [`Scratch::fib`].
///
/// If `len` exceeds the MTU, only the MTU is stored. Pass a length of 0 to get the interface
/// regardless of the MTU.
#[inline(always)]
pub fn lookup_route(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
    len: u16,
) -> Result<FibResult, Verdict> {
    let Scratch {
        fib,
        translated,
        route_dst,
        ..
    } = scratch;
    // A DSR peer may be known by an address of the other family. The source address, which only
    // policy rules use, is then left unspecified.
    let same_family = translated.family() == route_dst.family();
    fib.l4_protocol = translated.protocol;
    fib.sport = translated.src_port.network_order();
    fib.dport = translated.dst_port.network_order();
    fib.__bindgen_anon_1.tot_len = len;
    fib.ifindex = ctx.ifindex;
    match route_dst.family() {
        Family::V4 => {
            fib.family = 2;
            fib.__bindgen_anon_2.rt_metric = 0;
            fib.__bindgen_anon_2.tos = headers.tos;
            fib.__bindgen_anon_3.ipv4_src = if same_family {
                translated.src.v4_word()
            } else {
                0
            };
            fib.__bindgen_anon_4.ipv4_dst = route_dst.v4_word();
        }
        Family::V6 => {
            fib.family = 10;
            fib.__bindgen_anon_2.flowinfo = 0;
            // Hide the zeros from the compiler, which would otherwise emit a call to `memset`.
            let unspecified = [hide_from_optimiser(0) as u32; 4];
            fib.__bindgen_anon_3.ipv6_src = if same_family {
                translated.src.words()
            } else {
                unspecified
            };
            fib.__bindgen_anon_4.ipv6_dst = route_dst.words();
        }
    }
    fib.__bindgen_anon_5.tbid = 0;
    let mut ret = call_fib_helper(ctx, fib, 0);
    // The helper refuses an interface without forwarding. The agent enables forwarding on the loopback
    // interface instead, which makes the host no router. The packet is then routed as a proxy's would be.
    if ret == BPF_FIB_LKUP_RET_FWD_DISABLED && !has_own_routing(fib) {
        fib.ifindex = LOOPBACK_IFINDEX;
        ret = call_fib_helper(ctx, fib, 0);
    }
    let fib_result = match ret {
        BPF_FIB_LKUP_RET_SUCCESS => {
            neighbours::report_next_hop(headers, scratch);
            FibResult::Resolved
        }
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // The kernel reports no MTU in this case. The packet must still be sent, to trigger
            // neighbour resolution.
            fib.__bindgen_anon_1.mtu_result = u16::MAX;
            // An earlier lookup has left its MAC addresses, see `is_ethernet_header_resolved`.
            fib.macs_mut().smac = [0; 6];
            FibResult::NeedsTc
        }
        // The driver may have aggregated several packets, which XDP cannot detect.
        BPF_FIB_LKUP_RET_FRAG_NEEDED if ctx.hook == Hook::Xdp => FibResult::NeedsTc,
        BPF_FIB_LKUP_RET_FRAG_NEEDED => return Ok(FibResult::ExceedsMtu),
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Verdict::ForwardingOff),
        _ => return Err(Verdict::NoRoute),
    };
    trace::trace_egress_interface(headers, scratch.fib.ifindex);
    Ok(fib_result)
}

/// Looks up the route to `destination` for no packet in particular, and returns the helper's result.
#[inline(always)]
pub fn look_up_destination(
    ctx: Context<'_>,
    fib: &mut FibParams,
    destination: &Addr,
    flags: u32,
) -> u32 {
    (fib.l4_protocol, fib.sport, fib.dport) = (0, 0, 0);
    fib.__bindgen_anon_1.tot_len = 0;
    fib.__bindgen_anon_2.rt_metric = 0;
    // Hide the zeros from the compiler, which would otherwise emit a call to `memset`.
    fib.__bindgen_anon_3.ipv6_src = [hide_from_optimiser(0) as u32; 4];
    match destination.family() {
        Family::V4 => (fib.family, fib.__bindgen_anon_4.ipv4_dst) = (2, destination.v4_word()),
        Family::V6 => (fib.family, fib.__bindgen_anon_4.ipv6_dst) = (10, destination.words()),
    }
    fib.__bindgen_anon_5.tbid = 0;
    fib.ifindex = ctx.ifindex;
    match call_fib_helper(ctx, fib, flags) {
        BPF_FIB_LKUP_RET_FWD_DISABLED => {
            fib.ifindex = LOOPBACK_IFINDEX;
            call_fib_helper(ctx, fib, flags)
        }
        result => result,
    }
}

/// Returns false if `destination` has a local route, or none. The helper does not tell the two apart.
#[inline(always)]
pub fn is_forwarded_to(ctx: Context<'_>, fib: &mut FibParams, destination: &Addr) -> bool {
    look_up_destination(ctx, fib, destination, 0) != BPF_FIB_LKUP_RET_NOT_FWDED
}

/// Returns whether a routing rule or a VRF applies to the ingress interface of a lookup. The lookup must then
/// name that interface, even if it fails because forwarding is off there.
#[inline(always)]
fn has_own_routing(fib: &FibParams) -> bool {
    if read_setting(Setting::RulesMatchIngress) == 0 {
        return false;
    }
    let family = if fib.family == 2 {
        Family::V4
    } else {
        Family::V6
    };
    let property = LinkProperty::own_routing(fib.ifindex, family);
    LINK_PROPERTIES.get_ptr(property).is_some()
}

#[inline(always)]
fn call_fib_helper(ctx: Context<'_>, fib: &mut FibParams, flags: u32) -> u32 {
    // SAFETY: the helper gets this program's context and a struct of the stated size.
    unsafe { bpf_fib_lookup(ctx.raw, fib, size_of::<FibParams>() as i32, flags) as u32 }
}

/// Returns the entry of the direct-mapped `DEVICE_CACHE` to which `ifindex` maps. The entry may be
/// empty, or describe another interface that maps to the same index.
#[inline(always)]
pub fn read_cached_device(ifindex: u32) -> CachedDevice {
    block::read_element(&DEVICE_CACHE, ifindex % CachedDevice::LEN as u32).unwrap_or_default()
}

/// Returns the MAC address of an attached Ethernet interface, or `None` if it is not cached.
#[inline(always)]
pub fn read_interface_mac(ifindex: u32) -> Option<u64> {
    read_cached_device(ifindex).mac_of_interface(ifindex)
}

/// Returns whether the last FIB lookup has given the whole link header of the packet: the neighbour
/// is resolved, and the egress interface is known to be Ethernet.
#[inline(always)]
pub fn is_ethernet_header_resolved(scratch: &Scratch) -> bool {
    read_interface_mac(scratch.fib.ifindex) == Some(pack_mac(scratch.fib.macs().smac))
}

/// Sends the packet to the next hop of the last FIB lookup, and returns the action.
#[inline(always)]
pub fn send_to_next_hop<F: Frame>(frame: &mut F, scratch: &mut Scratch) -> Result<i32, Verdict> {
    if F::HOOK != Hook::Xdp && !is_ethernet_header_resolved(scratch) {
        return send_without_link_header(frame, scratch);
    }
    scratch.dst_and_src_macs = [scratch.fib.macs().dmac, scratch.fib.macs().smac];
    frame.send_with_macs(scratch.fib.ifindex, &scratch.dst_and_src_macs)
}

/// Sends the packet out of the interface of the last FIB lookup, and lets the kernel add the link header.
#[inline(always)]
pub fn send_without_link_header<F: Frame>(
    frame: &mut F,
    scratch: &mut Scratch,
) -> Result<i32, Verdict> {
    // For IPv6, `bpf_fib_lookup` ignores a rule's `suppress_prefixlength`. A second lookup by the
    // kernel could then find a gateway that is not behind this interface.
    if scratch.route_dst.family() == Family::V6
        && has_policy_routing_rules()
        && read_interface_mac(scratch.fib.ifindex).is_some()
    {
        return Ok(send_to_unresolved_next_hop(frame.context(), scratch));
    }
    frame.send_through_neighbour_subsystem(scratch.fib.ifindex)
}

/// Returns the MTU that the last FIB lookup has found.
#[inline(always)]
fn read_mtu(scratch: &Scratch) -> u16 {
    // SAFETY: any bit pattern is valid for this union field.
    unsafe { scratch.fib.__bindgen_anon_1.mtu_result }
}

/// Returns whether an interface is a tunnel device.
#[inline(always)]
pub fn is_tunnel_device(ifindex: u32) -> bool {
    // SAFETY: only one byte is read.
    unsafe { DEVICES.get(ifindex) }.is_some_and(|device| device.is_tunnel != 0)
}

/// Checks the TTL, looks up the route to [`Scratch::route_dst`], and checks that this hook can send
/// the packet. Returns [`FibResult::ExceedsMtu`] only if the sender should get an ICMP error, and sets
/// [`Scratch::fragment_mtu`].
#[inline(always)]
fn lookup_forwarding_route(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<FibResult, Verdict> {
    if headers.ttl <= 1 {
        return Err(Verdict::TtlExpired);
    }
    scratch.fragment_mtu = 0;
    let len = ctx.wire_ip_len(headers) as u16;
    let mut fib_result = lookup_route(ctx, headers, scratch, len)?;
    trace::trace_tuple_after_nat(headers, &scratch.translated);
    if fib_result == FibResult::ExceedsMtu {
        if headers.dont_fragment {
            return Ok(fib_result);
        }
        // A sender that does not set DF ignores ICMP errors about the MTU. The first lookup applied
        // any path MTU that this node has learned. The kernel ignores that when it forwards, and
        // lets a later router fragment. A lookup without a length returns the interface's MTU.
        scratch.fragment_mtu = read_mtu(scratch).into();
        fib_result = lookup_route(ctx, headers, scratch, 0)?;
        if fib_result == FibResult::Resolved && len <= read_mtu(scratch) {
            scratch.fragment_mtu = 0;
        } else if is_tunnel_device(scratch.fib.ifindex) {
            // The kernel fragments the outer packet.
            (scratch.fragment_mtu, fib_result) = (0, FibResult::NeedsTc);
        } else if !ipv4_fragments::can_fragment(ctx, headers) {
            return Err(Verdict::Uncut);
        } else if fib_result == FibResult::ExceedsMtu {
            // Without a length, the helper checks the MTU last, after it has resolved the neighbour.
            neighbours::report_next_hop(headers, scratch);
            fib_result = FibResult::Resolved;
        }
    }
    if ctx.can_hook_send_via_interface(
        headers,
        scratch.fib.ifindex,
        fib_result == FibResult::Resolved,
    ) {
        Ok(fib_result)
    } else {
        Err(Verdict::LeftToTc)
    }
}

/// Resolves the next hop towards [`Scratch::route_dst`]. Returns the intended action `plan`
/// unchanged, or another action if the packet exceeds the MTU or must be encapsulated.
#[inline(always)]
pub fn resolve_next_hop(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
    plan: PacketPlan,
) -> Result<PacketPlan, Verdict> {
    let fib_result = lookup_forwarding_route(ctx, headers, scratch)?;
    if fib_result == FibResult::ExceedsMtu {
        return Ok(SlowPathStep::SendPacketTooBig.into_plan_with_verdict(Verdict::TooBig));
    }
    if plan.next_step != SlowPathStep::ForwardDsr {
        return Ok(plan);
    }
    if needs_encapsulation(headers, scratch) {
        scratch.times_forwarded_to_previous_owner = 0;
        return plan_encapsulation(ctx, headers, scratch, plan.verdict);
    }
    // The agent keeps the neighbour entries of its peers alive, but not those of plain servers.
    if fib_result != FibResult::Resolved
        && plan.verdict == Verdict::ForwardDsr
        && (BACKENDS.get(scratch.pending_stats.backend.index()))
            .is_some_and(|backend| backend.is_external_server_without_snat())
    {
        return Ok(SlowPathStep::ForwardToUnresolvedServer.into_plan_with_verdict(plan.verdict));
    }
    scratch.fib.macs_mut().smac = egress_device_to_peer_node(scratch, fib_result)?.dsr_source_mac();
    Ok(plan)
}

/// Returns whether a packet for the node at [`Scratch::route_dst`] needs the GUE tunnel: that node is behind
/// a router, or behind a bridge whose conntrack must not see the packet again.
#[inline(always)]
fn needs_encapsulation(headers: &Headers, scratch: &Scratch) -> bool {
    is_via_gateway(scratch)
        || read_setting(Setting::EncapsulateOnLink) != 0
            && headers.tuple.family() == scratch.route_dst.family()
            && PEERS.get_ptr(&scratch.route_dst).is_some()
}

/// Returns whether the last FIB lookup found that [`Scratch::route_dst`] is behind a gateway rather
/// than on-link.
#[inline(always)]
pub fn is_via_gateway(scratch: &Scratch) -> bool {
    let Scratch { fib, route_dst, .. } = scratch;
    // SAFETY: any bit pattern is valid for these union fields. The kernel overwrites the
    // destination with the gateway's address.
    unsafe {
        match route_dst.family() {
            Family::V4 => fib.family != 2 || fib.__bindgen_anon_4.ipv4_dst != route_dst.v4_word(),
            Family::V6 => fib.__bindgen_anon_4.ipv6_dst != route_dst.words(),
        }
    }
}

/// Returns the gateway that the last FIB lookup has found, unless it is link-local or has another
/// family than [`Scratch::route_dst`].
#[inline(always)]
pub fn read_routable_gateway(scratch: &Scratch) -> Option<Addr> {
    // SAFETY: any bit pattern is valid for this union field. An IPv4 address is its first word.
    let [a, b, c, d] = unsafe { scratch.fib.__bindgen_anon_4.ipv6_dst };
    let [first, second, ..] = a.to_ne_bytes();
    let gateway = match (scratch.route_dst.family(), scratch.fib.family) {
        (Family::V4, 2) if [first, second] != [169, 254] => Addr::from_v4_word(a),
        (Family::V6, _) if [first, second & 0xc0] != [0xfe, 0x80] => Addr::from_words([a, b, c, d]),
        _ => return None,
    };
    (gateway.nonzero_if_different(&scratch.route_dst) != 0).then_some(gateway)
}

/// Decides how to send a packet through the GUE tunnel: encapsulate it if it fits the tunnel MTU,
/// and otherwise fragment it or respond with an ICMP error.
#[inline(always)]
fn plan_encapsulation(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
    verdict: Verdict,
) -> Result<PacketPlan, Verdict> {
    let mtu = match scratch.fragment_mtu {
        0 => read_mtu(scratch),
        route_mtu => route_mtu as u16,
    };
    let inner_mtu = mtu.saturating_sub(encap_overhead(scratch.route_dst.family()) as u16);
    if ctx.wire_ip_len(headers) <= inner_mtu.into() {
        return Ok(SlowPathStep::Encapsulate.into_plan_with_verdict(verdict));
    }
    if ctx.hook == Hook::Xdp {
        return Err(Verdict::LeftToTc);
    }
    scratch.fib.__bindgen_anon_1.mtu_result = inner_mtu;
    if !headers.dont_fragment {
        scratch.fragment_mtu = inner_mtu.into();
        return match ipv4_fragments::can_fragment(ctx, headers) {
            true => Ok(SlowPathStep::Encapsulate.into_plan_with_verdict(verdict)),
            false => Err(Verdict::Uncut),
        };
    }
    Ok(SlowPathStep::SendPacketTooBig.into_plan_with_verdict(Verdict::TooBig))
}

/// Resolves the next hop towards the node that owned the VIP before this one, and returns the
/// action that forwards the packet there.
#[inline(always)]
pub fn route_to_previous_vip_owner(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let fib_result = lookup_forwarding_route(ctx, headers, scratch)?;
    if fib_result == FibResult::ExceedsMtu {
        return Ok(SlowPathStep::SendPacketTooBig.into_plan_with_verdict(Verdict::TooBig));
    }
    if needs_encapsulation(headers, scratch) {
        scratch.times_forwarded_to_previous_owner = 1 + ctx.hop_count_to_previous_vip_owners();
        return plan_encapsulation(ctx, headers, scratch, Verdict::Returned);
    }
    let device = egress_device_to_peer_node(scratch, fib_result)?;
    // The packet came from the previous owner, so that node no longer runs Naru or does not know
    // the VIP.
    if ctx.view.load::<[u8; 6]>(6) == Some(scratch.fib.macs().dmac) {
        return Err(Verdict::NoPeer);
    }
    // Without the mark in the source address, only the TTL ends a loop among three nodes.
    let may_omit_mark =
        headers.payload_kind == PayloadKind::Ports && read_setting(Setting::OwnSourceMac) != 0;
    scratch.fib.macs_mut().smac = match may_omit_mark {
        true => device.mac,
        false => device
            .source_mac_for_relay_to_previous_vip_owner(ctx.hop_count_to_previous_vip_owners()),
    };
    Ok(SlowPathStep::ForwardToPreviousOwner.into_plan_with_verdict(Verdict::Returned))
}

/// Returns the egress interface towards an on-link Naru node. Fails if that node's MAC address is
/// unresolved.
#[inline(always)]
fn egress_device_to_peer_node(
    scratch: &Scratch,
    fib_result: FibResult,
) -> Result<&'static Device, Verdict> {
    if fib_result != FibResult::Resolved {
        return Err(Verdict::NoPeer);
    }
    // SAFETY: the entry's MAC address changes only when the interface's MAC address does.
    unsafe { DEVICES.get(scratch.fib.ifindex) }.ok_or(Verdict::NoDevice)
}

/// Looks up the route for an error response to the client, for a packet that another node forwarded
/// here. Stores the route in [`Scratch::fib`] but preserves the MTU there, which the response may
/// report.
#[inline(always)]
pub fn lookup_route_for_error_to_client(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<(), Verdict> {
    let mtu = read_mtu(scratch);
    scratch.translated = headers.tuple.reversed();
    scratch.route_dst = headers.tuple.src;
    let fib_result = lookup_route(ctx, headers, scratch, 0)?;
    if !ctx.can_hook_send_via_interface(
        headers,
        scratch.fib.ifindex,
        fib_result == FibResult::Resolved,
    ) {
        return Err(Verdict::LeftToTc);
    }
    scratch.fib.__bindgen_anon_1.mtu_result = mtu;
    Ok(())
}

/// Sends the packet to the next hop of the last FIB lookup, and lets the kernel resolve its MAC
/// address. Returns the TC action.
#[inline(always)]
pub fn send_to_unresolved_next_hop(ctx: Context<'_>, scratch: &mut Scratch) -> i32 {
    let Scratch { fib, neighbour, .. } = scratch;
    neighbour.nh_family = fib.family.into();
    // SAFETY: any bit pattern is valid for this union field. An IPv4 address is its first word.
    let [a, b, c, d] = unsafe { fib.__bindgen_anon_4.ipv6_dst };
    neighbour.__bindgen_anon_1.ipv6_nh = [a, b, c, d];
    ctx.set_flag(TcIndexFlag::SkipHostTracking);
    // SAFETY: the helper gets a struct of the stated size.
    unsafe { bpf_redirect_neigh(fib.ifindex, neighbour, size_of_val(neighbour) as i32, 0) as i32 }
}

/// Returns whether any policy routing rule matches a frontend address as the source.
#[inline(always)]
pub fn has_policy_routing_rules() -> bool {
    read_setting(Setting::PolicyRouting) != 0
}

/// Routes an outgoing reply again, using its addresses after reverse NAT. Returns the TC action, or
/// `None` if the frame is already on the right route.
#[inline(always)]
pub fn reroute_reply_by_source_address<F: Frame>(
    permit: WritePermit,
    frame: &mut F,
) -> Option<i32> {
    let Workspace { headers, scratch } = Workspace::for_hook(permit, F::HOOK).ok()?;
    // Copy the fields to scratch memory at once, because Linux 6.1 has no stack space left here.
    {
        let network = simple::parse_ip_header(frame.context())?;
        (scratch.translated.src, scratch.translated.dst) = (network.src, network.dst);
        (scratch.translated.src_port, scratch.translated.dst_port) =
            (Port::default(), Port::default());
        (scratch.translated.protocol, headers.tos) = (network.protocol, network.tos);
    }
    scratch.route_dst = scratch.translated.dst;
    let fib_result = lookup_route(frame.context(), headers, scratch, 0).ok()?;
    if fib_result != FibResult::Resolved {
        return send_without_link_header(frame, scratch).ok();
    }
    let (ctx, fib) = (frame.context(), &scratch.fib);
    if fib.ifindex == ctx.ifindex && ctx.view.load::<[u8; 6]>(0) == Some(fib.macs().dmac) {
        return None;
    }
    scratch.dst_and_src_macs = [fib.macs().dmac, fib.macs().smac];
    frame
        .send_with_macs(fib.ifindex, &scratch.dst_and_src_macs)
        .ok()
}

impl Context<'_> {
    /// Returns whether another Naru node forwarded the frame here by direct server return (DSR). This
    /// node must not forward such a frame to a third node, unless it is an ICMP "packet too big" error.
    #[inline(always)]
    pub fn is_dsr_from_peer(&self) -> bool {
        self.view.load(6).is_some_and(mac_has_dsr_prefix)
    }

    /// Returns how many times (0, 1 or 2) Naru nodes have already passed this frame on to an
    /// earlier owner of its VIP, in search of the node where its connection started.
    #[inline(always)]
    pub fn hop_count_to_previous_vip_owners(&self) -> u32 {
        self.view.load(6).map_or(0, hops_to_previous_vip_owner)
    }

    /// Returns whether another Naru node forwarded the frame. Its source MAC address then does not
    /// lead back to the client.
    #[inline(always)]
    pub fn is_forwarded_by_peer(&self) -> bool {
        self.is_dsr_from_peer() || self.hop_count_to_previous_vip_owners() != 0
    }

    /// Returns whether the current hook may rewrite the frame, or `None` if the frame is not
    /// addressed to this host's MAC address.
    ///
    /// XDP may do so only once `DEVICES` marks the interface as native. Until then, TC ingress would
    /// take the result for an untranslated packet.
    #[inline(always)]
    pub fn can_hook_rewrite_frame(&self) -> Option<bool> {
        if self.hook != Hook::Xdp {
            return self.is_addressed_to_host.then_some(true);
        }
        // SAFETY: the entry's MAC address changes only when the interface's MAC address does.
        let device = unsafe { DEVICES.get(self.ifindex) }?;
        let native = device.has_native_xdp != 0;
        (self.view.load::<[u8; 6]>(0) == Some(device.mac)).then_some(native)
    }

    /// Returns whether no earlier hook can have applied DNAT to the packet, so that a pod IP as its
    /// destination was chosen by the client itself. This is false at TC ingress behind native XDP.
    #[inline(always)]
    pub fn is_before_any_dnat_hook(&self) -> bool {
        // SAFETY: only one word is read.
        let device = || unsafe { DEVICES.get(self.ifindex) };
        self.hook == Hook::Xdp
            || !self.has_tc_index_flag(TcIndexFlag::Translated)
                && device().is_some_and(|device| device.has_native_xdp == 0)
    }

    /// Returns whether the packet arrived on an interface that Naru uses only to serve clients, such as
    /// a VPN interface. Such an interface has Naru's TC programs attached, but no entry in `DEVICES`.
    #[inline(always)]
    pub fn is_on_client_only_interface(&self) -> bool {
        self.hook != Hook::Xdp
            && read_interface_mac(self.ifindex).is_none()
            && DEVICES.get_ptr(self.ifindex).is_none()
    }

    /// Returns the flags of the ingress interface if it may lead to a side network, and none otherwise.
    #[inline(always)]
    pub fn read_flags_of_side_network(&self) -> DeviceFlags {
        if self.is_on_client_only_interface() {
            return DeviceFlags::SIDE;
        }
        if read_setting(Setting::SideInterfaces) >> (self.ifindex % u64::BITS) & 1 == 0 {
            return DeviceFlags::default();
        }
        // SAFETY: only one byte is read.
        unsafe { DEVICES.get(self.ifindex) }.map_or(DeviceFlags::default(), |device| device.flags)
    }

    /// Returns whether this hook can send the packet through interface `egress`. If not, the packet
    /// is left to TC ingress. `resolved` says whether the next hop's MAC address is known.
    #[inline(always)]
    pub fn can_hook_send_via_interface(
        &self,
        headers: &Headers,
        egress: u32,
        resolved: bool,
    ) -> bool {
        if self.hook != Hook::Xdp {
            return true;
        }
        if headers.has_vlan_tag() {
            return false;
        }
        let supports_redirect = || {
            // SAFETY: only one word is read.
            unsafe { DEVICES.get(egress) }.is_some_and(Device::accepts_xdp_redirect)
        };
        resolved && (egress == self.ifindex || supports_redirect())
    }
}
