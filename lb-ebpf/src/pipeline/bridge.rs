//! TC ingress on the ports of an attached bridge.
//!
//! With `br_netfilter`, conntrack and the NAT rules see a packet on its bridge port, and never again
//! on the bridge. The packet must be translated before that. So TC ingress runs on each port too,
//! and handles the frames for this host there as if they had arrived on the bridge.
//!
//! Conntrack never sees a request that is sent on from there with the virtual IP as its destination.
//! If the reply crosses the bridge, a firewall would drop it as invalid, so it skips the bridge too.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_redirect, programs::TcContext};
use lb_common::Tuple;

use crate::{
    forward::fib,
    maps::{BRIDGE_PORTS, CLIENT_PORTS, SERVES_API_SERVER, is_dry_run},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        simple,
        tc::TcFrame,
    },
    service::addresses::is_virtual_ip,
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

/// Remembers the port of a request that is being redirected, if it is still addressed to a virtual IP.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn naru_tc_record_client_port(raw: *mut __sk_buff) -> i32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(raw));
    let (ctx, port) = (frame.context(), read_port(raw));
    let Some(request) = parse_tuple(ctx).filter(|tuple| is_virtual_ip(&tuple.dst)) else {
        return 0;
    };
    // SAFETY: the value is one word, so it cannot be torn.
    if unsafe { CLIENT_PORTS.get(&request) } != Some(&port) && !is_dry_run() {
        // If the insert fails, the next packet repeats it.
        let _ = CLIENT_PORTS.insert(&request, &port, 0);
    }
    0
}

/// Returns the TC action for a frame that is crossing the bridge.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn naru_tc_cross_bridge(raw: *mut __sk_buff) -> i32 {
    let frame = TcFrame::<false>::from_ethernet(TcContext::new(raw));
    let Some(tuple) = parse_tuple(frame.context()) else {
        return PASS;
    };
    if is_virtual_ip(&tuple.dst) && !is_dry_run() {
        // Another node has the address, so conntrack sees the request and must see the reply too. The
        // call fails only if there is no entry.
        let _ = CLIENT_PORTS.remove(&tuple);
    } else if is_virtual_ip(&tuple.src)
        // SAFETY: the value is one word, so it cannot be torn.
        && let Some(&client_port) = unsafe { CLIENT_PORTS.get(tuple.reversed()) }
        && client_port != read_port(raw)
    {
        // SAFETY: the helper takes only integers.
        return unsafe { bpf_redirect(client_port, 0) } as i32;
    }
    PASS
}

/// Returns the index of the port on which the program runs, even if the frame counts as the bridge's.
#[inline(always)]
fn read_port(raw: *mut __sk_buff) -> u32 {
    // SAFETY: the pointer is this program's context.
    unsafe { (*raw).ifindex }
}

#[inline(always)]
fn parse_tuple(ctx: Context<'_>) -> Option<Tuple> {
    let network = simple::parse_ip_header(ctx)?;
    Some(simple::parse_l4_header(ctx.view, &network)?.tuple)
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
