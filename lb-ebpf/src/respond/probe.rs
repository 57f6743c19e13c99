//! Round trips, see [`lb_common::trip`].

use aya_ebpf::{bindings::BPF_F_INGRESS, helpers::generated::bpf_redirect};
use lb_common::path_probe;

use crate::packet::{
    frame::Frame,
    protocol::{ETH_LEN, ETHERTYPE_IPV4, ETHERTYPE_IPV6},
};

/// Has a frame of the agent's come in by the interface that it was to leave by, as the IP packet that
/// it is. Gives the action; none for other frames.
#[inline(always)]
pub fn begin<F: Frame>(frame: &mut F) -> Option<i32> {
    let ctx = frame.context();
    if ctx.view.load::<u16>(12)? != path_probe::ETHER_TYPE.to_be() {
        return None;
    }
    let version = ctx.view.load::<u8>(ETH_LEN)? >> 4;
    let ifindex = ctx.ifindex;
    let ether_type = if version == 4 {
        ETHERTYPE_IPV4
    } else {
        ETHERTYPE_IPV6
    };
    frame.overwrite(12, ether_type).ok()?;
    // SAFETY: a helper on plain numbers.
    Some(unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) } as i32)
}
