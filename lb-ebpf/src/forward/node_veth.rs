//! Redirects packets into the node veth: the veth pair that the agent creates so that a TC program can
//! apply NAT to the packets of the node's own processes. See [`lb_common::internal`].

use lb_common::{
    Verdict,
    internal::{HostTrafficVethPair, NODE_VETH_MAC},
};

use crate::{maps::NODE_VETH, packet::frame::Frame, support::workspace::Workspace};

/// Returns the interface indices of the node veth, the veth pair on which the packets of the node's own
/// processes are translated.
#[inline(always)]
pub fn read_node_veth_ifindexes() -> HostTrafficVethPair {
    HostTrafficVethPair::from_word(NODE_VETH.get(0).copied().unwrap_or_default())
}

/// Delivers the packet to the host stack through the veth pair on which the node's own connections are
/// translated. Conntrack and the reverse path filter expect their replies on that interface. Returns
/// the TC action.
#[inline(always)]
pub fn deliver_to_stack<F: Frame>(frame: &mut F) -> Result<i32, Verdict> {
    send_from_veth_end(frame, read_node_veth_ifindexes().nat_end_ifindex)
}

/// Redirects a packet of the node into the node veth, at whose other end a TC program applies NAT.
/// Returns the TC action.
#[inline(always)]
pub fn redirect_to_node_veth_for_nat<F: Frame>(frame: &mut F) -> Result<i32, Verdict> {
    send_from_veth_end(frame, read_node_veth_ifindexes().host_stack_end_ifindex)
}

#[inline(always)]
fn send_from_veth_end<F: Frame>(frame: &mut F, ifindex: u32) -> Result<i32, Verdict> {
    if ifindex == 0 {
        return Err(Verdict::NoDevice);
    }
    let macs = &mut Workspace::for_packet(frame.context())?
        .scratch
        .dst_and_src_macs;
    *macs = [NODE_VETH_MAC; 2];
    frame.send_with_macs(ifindex, macs)
}
