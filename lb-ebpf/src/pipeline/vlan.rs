//! The handling of VLAN tags that precedes all other stages.
//!
//! A frame of a VLAN passes the hooks of both the parent device and the VLAN device. If Naru is
//! attached to both, the program on the parent must leave the frame alone. If it applied DNAT, the
//! program on the VLAN device would mistake the packet for one that the client has addressed to the pod
//! IP.

use aya_ebpf::{
    bindings::{__sk_buff, xdp_md},
    helpers::generated::bpf_xdp_adjust_head,
    programs::XdpContext,
};
use lb_common::{Hook, LinkProperty, Verdict, vlan::ID_MASK};

use crate::{
    maps::LINK_PROPERTIES,
    packet::{
        frame::{Context, Frame},
        protocol::{ETHERTYPE_QINQ, ETHERTYPE_VLAN, VLAN_TAG_LEN},
        xdp::XdpFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    respond::arp_ndp,
    support::{counters, workspace::Workspace},
};

/// Returns whether a frame at XDP is tagged for a VLAN device that Naru is attached to. Such a frame is
/// counted here, and must be passed on to that device. Also removes the priority tag (VLAN ID 0) from
/// an ARP or NDP request for a VIP.
#[inline(always)]
pub fn should_pass_to_vlan_device_at_xdp(permit: WritePermit, raw: *mut xdp_md) -> bool {
    naru_xdp_vlan_tag(permit, raw) != 0
}

/// Returns whether a packet at TC is tagged for a VLAN device that Naru is attached to, and counts the
/// packet if so. At TC, the outer VLAN tag is in the skb metadata, not in the frame.
#[inline(always)]
pub fn should_pass_to_vlan_device_at_tc(permit: WritePermit, ctx: Context<'_>, hook: Hook) -> bool {
    ctx.has_vlan_tag_in_skb()
        && naru_tc_vlan_tag(permit, ctx.raw.cast(), (hook == Hook::TcEgress).into()) != 0
}

global_function_with_permit!(
    fn naru_xdp_vlan_tag(permit: WritePermit, raw: *mut xdp_md) -> u32 {
        let frame = &mut XdpFrame::new(XdpContext::new(raw));
        let ctx = frame.context();
        let Some([ETHERTYPE_VLAN | ETHERTYPE_QINQ, control]) = ctx.view.load::<[u16; 2]>(12) else {
            return 0;
        };
        let id = u16::from_be(control) & ID_MASK;
        if id == 0 {
            let _ = untag_arp_ndp_request_for_vip(permit, frame);
            return 0;
        }
        if !is_vlan_attached(ctx.ifindex, id) {
            return 0;
        }
        counters::count_verdict(permit, Hook::Xdp, Verdict::NotOurs, ctx.frame_len() as u64);
        1
    }
);

global_function_with_permit!(
    fn naru_tc_vlan_tag(permit: WritePermit, raw: *mut __sk_buff, is_egress: u32) -> u32 {
        // SAFETY: `raw` is this program's context.
        let (ifindex, control, len) = unsafe { ((*raw).ifindex, (*raw).vlan_tci, (*raw).len) };
        if !is_vlan_attached(ifindex, control as u16 & ID_MASK) {
            return 0;
        }
        let hook = match is_egress {
            0 => Hook::TcIngress,
            _ => Hook::TcEgress,
        };
        counters::count_verdict(permit, hook, Verdict::NotOurs, len.into());
        1
    }
);

#[inline(always)]
fn is_vlan_attached(parent: u32, id: u16) -> bool {
    let property = LinkProperty::attached_vlan(parent, id);
    LINK_PROPERTIES.get_ptr(property).is_some()
}

/// Removes the priority tag (VLAN ID 0) from an ARP request or neighbour solicitation for a VIP that
/// this node announces. Such a frame belongs to the untagged network, and the responder reads only
/// untagged frames. Returns `None` for any other frame, which stays unchanged.
#[inline(always)]
fn untag_arp_ndp_request_for_vip(permit: WritePermit, frame: &mut XdpFrame) -> Option<()> {
    let (ctx, scratch) = (
        frame.context(),
        &mut Workspace::for_hook(permit, Hook::Xdp).ok()?.scratch,
    );
    if !arp_ndp::is_vlan_tagged_request_for_vip(ctx, scratch) {
        return None;
    }
    let macs: [u32; 3] = ctx.view.load(0)?;
    // SAFETY: the helper gets this program's context, and no packet view is used afterwards.
    if unsafe { bpf_xdp_adjust_head(ctx.raw.cast(), VLAN_TAG_LEN as i32) } != 0 {
        return None;
    }
    frame.write_bytes_at(0, macs).ok()
}
