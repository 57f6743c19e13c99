//! TC ingress on the ports of an attached bridge.
//!
//! With `br_netfilter`, conntrack and the NAT rules see a packet on its bridge port, and never again
//! on the bridge. The packet must be translated before that. So TC ingress runs on each port too,
//! and handles the frames for this host there as if they had arrived on the bridge.

use crate::{
    forward::fib,
    maps::{BRIDGE_PORTS, SERVES_API_SERVER},
    packet::{
        frame::{Frame, TcIndexFlag},
        tc::TcFrame,
    },
};

/// The part that TC ingress has in a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IngressRole {
    /// The frame is only crossing a bridge, or has been handled on its port.
    Pass,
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
        if ctx.has_vlan_tag_in_skb() || ctx.view.load::<[u8; 6]>(0) != Some(port.mac) {
            return IngressRole::Pass;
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
