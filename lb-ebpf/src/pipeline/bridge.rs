//! TC ingress on the ports of an attached bridge.
//!
//! With `br_netfilter`, conntrack and the NAT rules see a packet on its bridge port, and never again
//! on the bridge. The packet must be translated before that. So TC ingress runs on each port too,
//! and handles the frames for this host there as if they had arrived on the bridge.
//!
//! With direct server return, conntrack may then see only one direction of a connection, which a
//! firewall drops as invalid. So that direction takes a *shortcut* from port to port: the replies to a
//! request that was sent on from its port, and the requests of a guest whose backend is on this host.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_redirect, programs::TcContext};
use lb_common::Tuple;

use crate::{
    forward::fib,
    maps::{BRIDGE_PORTS, BRIDGE_SHORTCUTS, SERVES_API_SERVER, is_dry_run},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        simple::{self, FastPathPacket},
        tc::TcFrame,
    },
    support::addresses::is_virtual_ip,
};

const PASS: i32 = TcFrame::<false>::PASS;

/// The part that TC ingress has in a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IngressRole {
    /// The frame has been handled on its port, or has a VLAN tag there.
    Pass,
    /// The frame is only crossing a bridge.
    Cross,
    /// The frame has arrived on an attached interface.
    Handle,
    /// The frame is for this host, and has arrived on a port of an attached bridge.
    HandleOnPort,
}

/// Decides whether TC ingress handles the frame here. On a bridge port, it also makes the bridge the
/// frame's ingress interface.
#[inline(always)]
pub fn select_ingress_role(frame: &mut TcFrame<false>) -> IngressRole {
    let ctx = frame.context();
    // The cache spares the other attached interfaces the hash map lookup.
    if fib::read_interface_mac(ctx.ifindex).is_none()
        // SAFETY: the agent replaces the value as a whole.
        && let Some(port) = unsafe { BRIDGE_PORTS.get(ctx.ifindex) }
    {
        if ctx.has_vlan_tag_in_skb() {
            return IngressRole::Pass;
        }
        if ctx.view.load::<[u8; 6]>(0) != Some(port.mac) {
            return IngressRole::Cross;
        }
        frame.attribute_to_bridge(port.interface);
        return IngressRole::HandleOnPort;
    }
    if ctx.has_flag(select_handled_flag()) {
        ctx.clear_flag(select_handled_flag());
        return IngressRole::Pass;
    }
    IngressRole::Handle
}

/// Lets the replies skip the bridge if a request is being redirected, and is still addressed to a
/// virtual IP.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn naru_tc_record_sent_request(raw: *mut __sk_buff) -> i32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(raw));
    if let Some(request) = parse_packet(frame.context())
        && is_virtual_ip(&request.tuple.dst)
    {
        record_shortcut(&request.tuple.reversed(), read_port(raw));
    }
    0
}

/// Lets a connection's further requests skip the bridge if another node has handed one to this node.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn naru_tc_record_request_from_peer(raw: *mut __sk_buff) -> i32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(raw));
    if frame.context().is_dsr_from_peer()
        && let Some(request) = parse_packet(frame.context())
        && request.is_tcp()
    {
        record_shortcut(&request.tuple, read_port(raw));
    }
    0
}

#[inline(always)]
fn record_shortcut(tuple: &Tuple, egress_port: u32) {
    // SAFETY: the value is one word, so it cannot be torn.
    if unsafe { BRIDGE_SHORTCUTS.get(tuple) } != Some(&egress_port) && !is_dry_run() {
        // If the insert fails, the next packet repeats it.
        let _ = BRIDGE_SHORTCUTS.insert(tuple, &egress_port, 0);
    }
}

/// Returns the TC action for a frame that is crossing the bridge.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn naru_tc_cross_bridge(raw: *mut __sk_buff) -> i32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(raw));
    let Some(packet) = parse_packet(frame.context()).filter(|_| !is_dry_run()) else {
        return PASS;
    };
    let tuple = &packet.tuple;
    if is_virtual_ip(&tuple.dst) {
        // Another node has the address, so conntrack sees the request and must see the reply too.
        // These calls fail only if there is no entry.
        let _ = BRIDGE_SHORTCUTS.remove(tuple.reversed());
        if packet.is_initial_syn() {
            let _ = BRIDGE_SHORTCUTS.remove(tuple);
        }
    } else if !is_virtual_ip(&tuple.src) {
        return PASS;
    }
    // SAFETY: the value is one word, so it cannot be torn. The helper takes only integers.
    unsafe {
        match BRIDGE_SHORTCUTS.get(tuple) {
            Some(&port) if port != read_port(raw) => bpf_redirect(port, 0) as i32,
            _ => PASS,
        }
    }
}

/// Returns the index of the port on which the program runs, even if the frame counts as the bridge's.
#[inline(always)]
fn read_port(raw: *mut __sk_buff) -> u32 {
    // SAFETY: the pointer is this program's context.
    unsafe { (*raw).ifindex }
}

#[inline(always)]
fn parse_packet(ctx: Context<'_>) -> Option<FastPathPacket> {
    simple::parse_l4_header(ctx.view, &simple::parse_ip_header(ctx)?)
}

/// Makes TC ingress of the bridge pass a frame that has been handled on its port.
#[inline(always)]
pub fn mark_as_handled(frame: &TcFrame<false>) {
    frame.context().add_flag(select_handled_flag());
}

/// Returns the flag of this program's agent. The two agents of a control-plane node each have one,
/// because a port may have the program of only one of them.
#[inline(always)]
fn select_handled_flag() -> TcIndexFlag {
    match SERVES_API_SERVER.load() {
        0 => TcIndexFlag::HandledOnBridgePort,
        _ => TcIndexFlag::HandledOnBridgePortForApiServer,
    }
}
