//! TC ingress on the ports of a bridge that Naru is attached to.
//!
//! With `br_netfilter`, conntrack and the NAT rules see a packet on its bridge port, and never again on
//! the bridge. Naru must translate the packet before they see it. So TC ingress runs on each port too,
//! and handles the frames for this host there as if they had arrived on the bridge.
//!
//! With direct server return (DSR), conntrack may then see only one direction of a connection, which a
//! firewall drops as invalid. Those packets are therefore redirected straight from port to port (a
//! *shortcut*), past conntrack. This applies to the replies to a request that this node has forwarded
//! by DSR, and to the requests of a VM or container on the bridge whose backend is on this host.
//!
//! The shortcut covers the 4,096 latest flows. conntrack's window check is turned off for those
//! that have crossed the bridge before.
//!
//! Translating on the bridge and injecting the packet again would reset its conntrack state. But
//! kube-proxy's rules would still see it first, and conntrack would have reassembled its fragments.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_redirect};
use lb_common::{LinkProperty, Tuple};

use crate::{
    forward::fib,
    maps::{BRIDGE_SHORTCUTS, LINK_PROPERTIES, SERVES_API_SERVER},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        simple::{self, FastPathPacket},
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::stage::wrap_skb,
    support::addresses::is_virtual_ip,
};

const PASS: i32 = TcFrame::<false>::PASS;

/// The way in which TC ingress treats a frame, depending on whether it has arrived on a bridge port and
/// whom it is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IngressHandling {
    /// Pass the frame on: it is on a bridge port and has a VLAN tag.
    Pass,
    /// Pass the frame on: it has already been handled on its bridge port.
    PassHandled,
    /// The frame is on a bridge port and is for another machine. It is passed on, or redirected
    /// straight to its egress port.
    Cross,
    /// Handle the frame normally: it has arrived on an attached interface.
    Handle,
    /// Handle the frame as if it had arrived on the bridge: it is for this host, and is on a port of an
    /// attached bridge.
    HandleOnPort,
}

/// Decides whether TC ingress handles the frame here. On a bridge port, it also makes the bridge the
/// frame's ingress interface.
#[inline(always)]
pub fn select_ingress_handling(frame: &mut TcFrame<false>) -> IngressHandling {
    let ctx = frame.context();
    // The cache spares the other attached interfaces the hash map lookup.
    if fib::read_interface_mac(ctx.ifindex).is_none()
        // SAFETY: the agent replaces the value as a whole.
        && let Some(port) = unsafe { LINK_PROPERTIES.get(LinkProperty::bridge_port(ctx.ifindex)) }
    {
        if ctx.has_vlan_tag_in_skb() {
            return IngressHandling::Pass;
        }
        if ctx.view.load::<[u8; 6]>(0) != Some(port.mac) {
            return IngressHandling::Cross;
        }
        frame.treat_as_delivered_by_bridge(port.untagged_frames_ifindex);
        return IngressHandling::HandleOnPort;
    }
    if ctx.has_tc_index_flag(select_handled_on_bridge_port_flag()) {
        ctx.clear_tc_index_flag(select_handled_on_bridge_port_flag());
        return IngressHandling::PassHandled;
    }
    IngressHandling::Handle
}

global_function_with_permit!(
    /// Records the bridge port of a request that this node redirects with a virtual IP still as its
    /// destination (DSR). The replies are then redirected straight to that port, past the bridge and
    /// conntrack.
    pub fn naru_tc_record_sent_request(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(raw));
        if let Some(request) = parse_packet(frame.context())
            && is_virtual_ip(&request.tuple.dst)
        {
            record_egress_bridge_port(
                permit,
                &request.tuple.reversed(),
                read_bridge_port_ifindex(raw),
            );
        }
        0
    }
);

global_function_with_permit!(
    /// Records the bridge port on which another node has forwarded a TCP request to this node by DSR. The
    /// connection's further requests that cross the bridge are then redirected straight to that port, past
    /// conntrack.
    pub fn naru_tc_record_request_from_peer(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(raw));
        if frame.context().is_dsr_from_peer()
            && let Some(request) = parse_packet(frame.context())
            && request.is_tcp()
        {
            record_egress_bridge_port(permit, &request.tuple, read_bridge_port_ifindex(raw));
        }
        0
    }
);

#[inline(always)]
fn record_egress_bridge_port(permit: WritePermit, tuple: &Tuple, egress_port: u32) {
    // SAFETY: the value is one word, so it cannot be torn.
    if unsafe { BRIDGE_SHORTCUTS.get(tuple) } != Some(&egress_port) {
        // If the insert fails, the next packet repeats it.
        let _ = BRIDGE_SHORTCUTS.insert(permit, tuple, &egress_port, 0);
    }
}

global_function_with_permit!(
    /// Handles a frame on a bridge port that is for another machine. Redirects it straight to its egress
    /// port if `BRIDGE_SHORTCUTS` has its tuple, and otherwise passes it to the bridge. Returns the TC
    /// action.
    pub fn naru_tc_cross_bridge(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(raw));
        let Some(packet) = parse_packet(frame.context()) else {
            return PASS;
        };
        let tuple = &packet.tuple;
        if is_virtual_ip(&tuple.dst) {
            // Another node has the address, so conntrack sees the request and must see the reply too.
            // These calls fail only if there is no entry.
            let _ = BRIDGE_SHORTCUTS.remove(permit, tuple.reversed());
            if packet.is_initial_syn() {
                let _ = BRIDGE_SHORTCUTS.remove(permit, tuple);
            }
        } else if !is_virtual_ip(&tuple.src) {
            return PASS;
        }
        // SAFETY: the value is one word, so it cannot be torn. The helper takes only integers.
        unsafe {
            match BRIDGE_SHORTCUTS.get(tuple) {
                Some(&port) if port != read_bridge_port_ifindex(raw) => {
                    bpf_redirect(port, 0) as i32
                }
                _ => PASS,
            }
        }
    }
);

/// Returns the ifindex of the bridge port on which the program runs, whereas `Context::ifindex` may
/// name the bridge.
#[inline(always)]
fn read_bridge_port_ifindex(raw: *mut __sk_buff) -> u32 {
    // SAFETY: the pointer is this program's context.
    unsafe { (*raw).ifindex }
}

#[inline(always)]
fn parse_packet(ctx: Context<'_>) -> Option<FastPathPacket> {
    simple::parse_l4_header(ctx.view, &simple::parse_ip_header(ctx)?)
}

/// Flags a frame as handled on its bridge port, so that TC ingress does not handle it again on the
/// bridge device.
#[inline(always)]
pub fn mark_as_handled_on_bridge_port(frame: &TcFrame<false>) {
    frame
        .context()
        .add_tc_index_flag(select_handled_on_bridge_port_flag());
}

/// Clears the flags of [`mark_as_handled_on_bridge_port`] in an outgoing frame. One remains while a
/// port has the program and its bridge does not. A veth pair would carry it to the next node, whose
/// TC ingress would pass the frame untranslated.
#[inline(always)]
pub fn clear_handled_on_bridge_port_flags(frame: &TcFrame<true>) {
    let flags = TcIndexFlag::HandledOnBridgePort as u32
        | TcIndexFlag::HandledOnBridgePortForApiServer as u32;
    frame.context().update_tc_index(flags, 0);
}

/// Returns the `tc_index` flag with which this program marks a frame as handled on its bridge port. A
/// control-plane node may run a second agent for the API server's address. Each agent has its own flag,
/// because a port may have the program of only one of them.
#[inline(always)]
fn select_handled_on_bridge_port_flag() -> TcIndexFlag {
    match SERVES_API_SERVER.load() {
        0 => TcIndexFlag::HandledOnBridgePort,
        _ => TcIndexFlag::HandledOnBridgePortForApiServer,
    }
}
