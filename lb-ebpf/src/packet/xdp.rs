//! Packet operations at XDP. Bytes are changed in place, and checksums are updated incrementally
//! (RFC 1624).

use aya_ebpf::{
    EbpfContext,
    bindings::{xdp_action, xdp_md},
    helpers::generated::{bpf_redirect, bpf_xdp_adjust_head, bpf_xdp_adjust_tail},
    programs::XdpContext,
};
use lb_common::{Family, Hook, Tuple, Verdict, checksum::ChecksumDelta, tunnel};

use crate::packet::{
    frame::{Context, Frame, has_transport_header, l4_checksum_offset},
    headers::Headers,
    protocol::{
        ETH_HEADER_LEN, IPV4_CHECKSUM_OFFSET, IPV4_TTL_OFFSET, IPV6_HOP_LIMIT_OFFSET,
        address_offsets,
    },
    view::{PacketView, WireValue},
};

/// A packet at the XDP hook.
pub struct XdpFrame {
    ctx: XdpContext,
    ifindex: u32,
}

impl XdpFrame {
    /// Wraps the XDP context of the current packet.
    #[inline(always)]
    pub fn new(ctx: XdpContext) -> Self {
        let ifindex = ctx.ingress_ifindex() as u32;
        Self { ctx, ifindex }
    }

    #[inline(always)]
    fn xdp_md_ptr(&self) -> *mut xdp_md {
        self.ctx.as_ptr().cast()
    }

    #[inline(always)]
    fn view(&self) -> PacketView<'_> {
        // SAFETY: the pointers come from this program's context, and helpers that move the packet
        // take `&mut self`.
        unsafe { PacketView::new(self.ctx.data(), self.ctx.data_end()) }
    }

    /// Replaces the 16-bit checksum field at `offset` with the result of applying `update` to it.
    #[inline(always)]
    fn update_checksum_field(
        &mut self,
        offset: usize,
        update: impl Fn(u16) -> u16,
    ) -> Result<(), Verdict> {
        let field = self.view().load(offset).ok_or(Verdict::EmitFailed)?;
        self.write_bytes_at(offset, update(field))
    }
}

impl Frame for XdpFrame {
    const HOOK: Hook = Hook::Xdp;
    const PASS: i32 = xdp_action::XDP_PASS as i32;
    const DROP: i32 = xdp_action::XDP_DROP as i32;

    #[inline(always)]
    fn log_context(&self) -> &impl EbpfContext {
        &self.ctx
    }

    #[inline(always)]
    fn context(&self) -> Context<'_> {
        Context {
            raw: self.ctx.as_ptr(),
            ifindex: self.ifindex,
            hook: Hook::Xdp,
            view: self.view(),
            is_addressed_to_host: false,
            link_header_len: ETH_HEADER_LEN,
        }
    }

    #[inline(always)]
    fn write_bytes_at<T: WireValue>(&mut self, offset: usize, value: T) -> Result<(), Verdict> {
        if self.view().store(offset, value) {
            Ok(())
        } else {
            Err(Verdict::EmitFailed)
        }
    }

    #[inline(always)]
    fn write_and_update_skb_csum<T: WireValue>(
        &mut self,
        offset: usize,
        value: T,
    ) -> Result<(), Verdict> {
        self.write_bytes_at(offset, value)
    }

    #[inline(always)]
    fn resize(&mut self, headroom: usize, len: usize) -> Result<(), Verdict> {
        let current_len = self.context().frame_len() + headroom;
        // SAFETY: the helpers get this program's context, and no packet view is alive.
        unsafe {
            if headroom > 0 && bpf_xdp_adjust_head(self.xdp_md_ptr(), -(headroom as i32)) != 0 {
                return Err(Verdict::EmitFailed);
            }
            if bpf_xdp_adjust_tail(self.xdp_md_ptr(), len as i32 - current_len as i32) != 0 {
                return Err(Verdict::EmitFailed);
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn adjust_room_for_outer_headers(
        &mut self,
        family: Family,
        is_encap: bool,
    ) -> Result<(), Verdict> {
        let overhead = tunnel::encap_overhead(family) as i32;
        let head_delta = if is_encap { -overhead } else { overhead };
        // SAFETY: the helper gets this program's context, and no packet view is alive.
        match unsafe { bpf_xdp_adjust_head(self.xdp_md_ptr(), head_delta) } {
            0 => Ok(()),
            _ => Err(Verdict::EmitFailed),
        }
    }

    #[inline(always)]
    fn rewrite_tuple(
        &mut self,
        headers: &mut Headers,
        to: &Tuple,
        decrement_ttl: bool,
    ) -> Result<(), Verdict> {
        let from = &headers.tuple;
        let address_delta = ChecksumDelta::NONE
            .replace_addr(&from.src, &to.src)
            .replace_addr(&from.dst, &to.dst);
        let (src, dst) = address_offsets(from.family());
        match from.family() {
            Family::V4 => {
                let mut header_delta = address_delta;
                if decrement_ttl {
                    let old = u16::from_ne_bytes([headers.ttl, from.protocol]);
                    let new = u16::from_ne_bytes([headers.ttl - 1, from.protocol]);
                    header_delta = header_delta.replace_u16(old, new);
                    self.write_bytes_at(headers.l3_offset() + IPV4_TTL_OFFSET, new)?;
                }
                self.update_checksum_field(headers.l3_offset() + IPV4_CHECKSUM_OFFSET, |sum| {
                    header_delta.apply(sum)
                })?;
                self.write_bytes_at(headers.l3_offset() + src, to.src.v4_word())?;
                self.write_bytes_at(headers.l3_offset() + dst, to.dst.v4_word())?;
            }
            Family::V6 => {
                if decrement_ttl {
                    self.write_bytes_at(
                        headers.l3_offset() + IPV6_HOP_LIMIT_OFFSET,
                        headers.ttl - 1,
                    )?;
                }
                self.write_bytes_at(headers.l3_offset() + src, to.src.words())?;
                self.write_bytes_at(headers.l3_offset() + dst, to.dst.words())?;
            }
        }
        let tuple_delta = address_delta
            .replace_port(from.src_port, to.src_port)
            .replace_port(from.dst_port, to.dst_port);
        if !has_transport_header(headers) {
            return Ok(());
        }
        if let Some(checksum_offset) = l4_checksum_offset(headers) {
            let is_tcp = headers.is_tcp();
            self.update_checksum_field(checksum_offset, |sum| {
                if is_tcp {
                    tuple_delta.apply(sum)
                } else {
                    tuple_delta.apply_udp(sum)
                }
            })?;
        }
        self.write_bytes_at(
            headers.l4_offset(),
            [to.src_port.network_order(), to.dst_port.network_order()],
        )
    }

    #[inline(always)]
    fn pop_vlan_tags(&mut self, _: &Headers) -> Result<(), Verdict> {
        // XDP never forwards a VLAN-tagged frame. It leaves those to TC.
        Ok(())
    }

    #[inline(always)]
    fn send_with_macs(&mut self, egress: u32, macs: &[[u8; 6]; 2]) -> Result<i32, Verdict> {
        self.write_bytes_at(0, *macs)?;
        if egress == self.ifindex {
            return Ok(xdp_action::XDP_TX as i32);
        }
        // SAFETY: the helper takes only integers.
        Ok(unsafe { bpf_redirect(egress, 0) } as i32)
    }

    #[inline(always)]
    fn send_out_of_ingress_interface(&mut self) -> i32 {
        xdp_action::XDP_TX as i32
    }
}
