//! Injection of path probes: synthetic SYNs that the agent sends through the real ingress path to
//! test a VIP.

use aya_ebpf::{bindings::BPF_F_INGRESS, helpers::generated::bpf_redirect};
use lb_common::path_probe;

use crate::packet::{
    frame::Frame,
    protocol::{ETH_HEADER_LEN, ETHERTYPE_IPV4, ETHERTYPE_IPV6},
};

/// Redirects a path probe (a synthetic SYN with which the agent tests a VIP) from TC egress to the
/// ingress of the same interface, and gives it the EtherType of IPv4 or IPv6. Returns the TC
/// action, or `None` if the frame is not a probe.
#[inline(always)]
pub fn redirect_test_syn_to_ingress<F: Frame>(frame: &mut F) -> Option<i32> {
    let ctx = frame.context();
    if ctx.view.load::<u16>(12)? != path_probe::ETHER_TYPE.to_be() {
        return None;
    }
    let version = ctx.view.load::<u8>(ETH_HEADER_LEN)? >> 4;
    let ifindex = ctx.ifindex;
    let ether_type = if version == 4 {
        ETHERTYPE_IPV4
    } else {
        ETHERTYPE_IPV6
    };
    frame.write_and_update_skb_csum(12, ether_type).ok()?;
    // SAFETY: the helper takes only integers.
    Some(unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) } as i32)
}
