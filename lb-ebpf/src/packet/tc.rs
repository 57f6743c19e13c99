//! Packet operations at TC. Bytes and checksums are changed through kernel helpers, because the
//! device may still have to complete a packet's checksum (`CHECKSUM_PARTIAL`).
//!
//! L3 interfaces use TC alone, because XDP would see their packets without a link header.

use aya_ebpf::{
    EbpfContext,
    bindings::{
        __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
        BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, BPF_F_MARK_MANGLED_0,
        BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM, TC_ACT_SHOT, bpf_adj_room_mode,
    },
    helpers::generated::{
        bpf_clone_redirect, bpf_l4_csum_replace, bpf_redirect, bpf_redirect_neigh,
        bpf_skb_adjust_room, bpf_skb_change_head, bpf_skb_change_tail, bpf_skb_change_type,
        bpf_skb_pull_data, bpf_skb_store_bytes, bpf_skb_vlan_pop,
    },
    programs::TcContext,
};
use lb_common::{Family, Hook, Tuple, Verdict, checksum::ChecksumDelta, tunnel};

use crate::packet::{
    frame::{Context, Frame, TcIndexFlag, has_transport_header, l4_checksum_offset},
    headers::{Headers, L3_WORDS},
    protocol::{
        ETH_HEADER_LEN, IPV4_TTL_OFFSET, TCP_CHECKSUM_OFFSET, TCP_HEADER_LEN, UDP_HEADER_LEN,
    },
    view::{PacketView, WireValue},
};

/// `PACKET_HOST`: the frame is addressed to this host.
const PACKET_HOST: u32 = 0;
const EALREADY: i64 = 114;
/// Number of bytes to pull into the linear area for parsing. Covers a link header, IPv6 with some
/// extension headers, and an ICMP error with its quoted headers. Longer headers are either linear
/// already or are treated as truncated.
const PULL_LEN: u32 = 14 + 4 + 40 + 64 + 8 + 40 + 20;

/// A packet at TC ingress, or at TC egress if `EGRESS` is true.
pub struct TcFrame<const EGRESS: bool> {
    ctx: TcContext,
    link_header_len: usize,
}

/// The word of `skb->cb` that holds [`Context::ifindex`] at ingress. The stages are separate BPF
/// functions, which get nothing but the `__sk_buff`.
const INGRESS_IFINDEX_WORD: usize = 4;

impl TcFrame<false> {
    /// Wraps the TC context at a program's entry point, and stores `skb->ifindex` in `skb->cb` as the
    /// packet's ingress interface. A program that runs the ingress stages must begin with this.
    #[inline(always)]
    pub fn from_program_entry(ctx: TcContext) -> Self {
        let mut frame = Self::from_ethernet(ctx);
        // SAFETY: the pointer is this program's context.
        frame.set_ingress_ifindex(unsafe { (*frame.skb_ptr()).ifindex });
        frame
    }

    /// Makes the stages treat a packet on a bridge port as if the bridge had delivered it to this
    /// host through `interface`.
    #[inline(always)]
    pub fn treat_as_delivered_by_bridge(&mut self, interface: u32) {
        self.set_ingress_ifindex(interface);
        self.mark_as_addressed_to_host();
    }

    /// Sets the packet's type to `PACKET_HOST`.
    #[inline(always)]
    pub fn mark_as_addressed_to_host(&mut self) {
        // SAFETY: the helper gets this program's context. It fails only for packet types that do
        // not occur at ingress.
        let _ = unsafe { bpf_skb_change_type(self.skb_ptr(), PACKET_HOST) };
    }

    #[inline(always)]
    fn set_ingress_ifindex(&mut self, ifindex: u32) {
        // SAFETY: the pointer is this program's context, and TC programs may write `cb`.
        unsafe { (*self.skb_ptr()).cb[INGRESS_IFINDEX_WORD] = ifindex };
    }
}

impl<const EGRESS: bool> TcFrame<EGRESS> {
    /// Wraps the TC context and pulls the packet's headers into the linear area.
    #[inline(always)]
    pub fn with_linear_headers(ctx: TcContext) -> Self {
        let mut frame = Self::from_ethernet(ctx);
        frame.pull_headers();
        frame
    }

    /// Pulls the packet's headers into the linear area if they are not there already. The fast path
    /// does not call this, because it would copy the headers of locally sent packets.
    ///
    /// GSO packets are skipped. Their headers are already linear, because segmentation reads them
    /// there. Pulling more could change a length in their fragment list and panic the kernel (in
    /// `skb_segment`, seen with SCTP on Linux 6.1).
    #[inline(always)]
    pub fn pull_headers(&mut self) {
        let ctx = &self.ctx;
        // SAFETY: the pointer is this program's context.
        let is_non_gso = unsafe { (*self.skb_ptr()).gso_size } == 0;
        let pull_len = PULL_LEN.min(ctx.len());
        if is_non_gso && ctx.data_end() - ctx.data() < pull_len as usize {
            // SAFETY: the helper gets this program's context, and no packet view is alive. If it
            // fails, the parser reports the frame as truncated.
            let _ = unsafe { bpf_skb_pull_data(self.skb_ptr(), pull_len) };
        }
    }

    /// Wraps a packet on an L3 interface, which has no link header. At ingress, prepends a zeroed
    /// Ethernet header so that the packet can be redirected to another interface. The kernel
    /// removes that header if the packet stays on this host.
    #[inline(always)]
    pub fn from_l3_device(ctx: TcContext) -> Self {
        if EGRESS {
            return Self {
                link_header_len: 0,
                ..Self::with_linear_headers(ctx)
            };
        }
        // SAFETY: the pointer is this program's context. If the header cannot be added, the parser
        // rejects the packet.
        let protocol = unsafe {
            let skb: *mut __sk_buff = ctx.as_ptr().cast();
            let _ = bpf_skb_change_head(skb, ETH_HEADER_LEN as u32, 0);
            (*skb).protocol as u16
        };
        let mut frame = Self::with_linear_headers(ctx);
        let _ = frame.store_value(12, &protocol, 0);
        frame
    }

    /// Wraps a packet that has an Ethernet header, without pulling any data into the linear area.
    #[inline(always)]
    pub fn from_ethernet(ctx: TcContext) -> Self {
        Self {
            ctx,
            link_header_len: ETH_HEADER_LEN,
        }
    }

    #[inline(always)]
    fn skb_ptr(&self) -> *mut __sk_buff {
        self.ctx.as_ptr().cast()
    }

    #[inline(always)]
    fn store_value<T: WireValue>(
        &mut self,
        offset: usize,
        value: &T,
        flags: u64,
    ) -> Result<(), Verdict> {
        self.store_bytes(offset, value, size_of::<T>(), flags)
    }

    /// Copies `len` bytes from `source` into the packet at `offset`, using `bpf_skb_store_bytes`.
    #[inline(always)]
    fn store_bytes<T: WireValue>(
        &mut self,
        offset: usize,
        source: *const T,
        len: usize,
        flags: u64,
    ) -> Result<(), Verdict> {
        // SAFETY: the helper gets this program's context and `len` readable bytes from the caller.
        check_helper_result(unsafe {
            bpf_skb_store_bytes(
                self.skb_ptr(),
                offset as u32,
                source.cast(),
                len as u32,
                flags,
            )
        })
    }

    #[inline(always)]
    fn read_at<T: WireValue>(&self, offset: usize) -> Result<T, Verdict> {
        self.context().view.load(offset).ok_or(Verdict::EmitFailed)
    }

    /// Updates the transport checksum at `offset` for a change of IP addresses. If the ports change
    /// too, returns the checksum that the caller must write along with the new ports.
    ///
    /// One call of `bpf_l4_csum_replace` covers both changes. The way in which that call changes the
    /// checksum field shows whether the checksum is offloaded (`CHECKSUM_PARTIAL`). If so, the device
    /// accounts for the new ports. If not, this function adds `port_delta` to the returned checksum.
    #[inline(always)]
    fn update_l4_checksum(
        &mut self,
        offset: usize,
        is_tcp: bool,
        address_delta: ChecksumDelta,
        port_delta: ChecksumDelta,
        ports_change: bool,
    ) -> Result<u16, Verdict> {
        let flags = if is_tcp { 0 } else { BPF_F_MARK_MANGLED_0 };
        let neutral = address_delta.leaves_checksum_unchanged();
        let (delta, flags) = match neutral {
            true => (port_delta, flags),
            false => (address_delta, flags | BPF_F_PSEUDO_HDR),
        };
        let before: u16 = self.read_at(offset)?;
        // SAFETY: the helper gets this program's context. A size of 0 in the flags means that the
        // value is a checksum difference.
        check_helper_result(unsafe {
            let sum = u64::from(delta.sum());
            bpf_l4_csum_replace(self.skb_ptr(), offset as u32, 0, sum, flags.into())
        })?;
        if !ports_change {
            return Ok(0);
        }
        let after = self.read_at(offset)?;
        Ok(
            if neutral || address_delta.indicates_checksum_offload(before, after) {
                after
            } else if is_tcp {
                port_delta.apply(after)
            } else {
                port_delta.apply_udp(after)
            },
        )
    }

    /// Assembles the rewritten transport header in [`Headers::header_rewrite_buffer`], up to and
    /// including the checksum word, with the ports of `to` and the given checksum. Returns its
    /// length in bytes.
    #[inline(always)]
    fn build_l4_header(
        &self,
        headers: &mut Headers,
        to: &Tuple,
        checksum: u16,
    ) -> Result<usize, Verdict> {
        let l4 = headers.l4_offset();
        let [a, b] = to.src_port.network_order().to_ne_bytes();
        let [c, d] = to.dst_port.network_order().to_ne_bytes();
        headers.header_rewrite_buffer[L3_WORDS] = u32::from_ne_bytes([a, b, c, d]);
        let [e, f] = checksum.to_ne_bytes();
        if headers.is_tcp() {
            let [_, seq, ack, window, last] = self.read_at::<[u32; 5]>(l4)?;
            let [.., g, h] = last.to_ne_bytes();
            headers.header_rewrite_buffer[L3_WORDS + 1] = seq;
            headers.header_rewrite_buffer[L3_WORDS + 2] = ack;
            headers.header_rewrite_buffer[L3_WORDS + 3] = window;
            headers.header_rewrite_buffer[L3_WORDS + 4] = u32::from_ne_bytes([e, f, g, h]);
            Ok(TCP_HEADER_LEN)
        } else {
            let [_, last] = self.read_at::<[u32; 2]>(l4)?;
            let [g, h, ..] = last.to_ne_bytes();
            headers.header_rewrite_buffer[L3_WORDS + 1] = u32::from_ne_bytes([g, h, e, f]);
            Ok(UDP_HEADER_LEN)
        }
    }
}

/// Size of a 32-bit word in bytes.
const WORD_LEN: usize = size_of::<u32>();
/// Offset of the 32-bit word that contains the hop limit in an IPv6 header.
const IPV6_HOP_LIMIT_WORD_OFFSET: usize = 4;

#[inline(always)]
fn check_helper_result(ret: i64) -> Result<(), Verdict> {
    if ret == 0 {
        Ok(())
    } else {
        Err(Verdict::EmitFailed)
    }
}

impl<const EGRESS: bool> Frame for TcFrame<EGRESS> {
    const HOOK: Hook = if EGRESS {
        Hook::TcEgress
    } else {
        Hook::TcIngress
    };
    const PASS: i32 = TC_ACT_UNSPEC;
    const DROP: i32 = TC_ACT_SHOT;

    #[inline(always)]
    fn log_context(&self) -> &impl EbpfContext {
        &self.ctx
    }

    #[inline(always)]
    fn context(&self) -> Context<'_> {
        // SAFETY: the pointers come from this program's context, and helpers that move the packet
        // take `&mut self`.
        let view = unsafe { PacketView::new(self.ctx.data(), self.ctx.data_end()) };
        // SAFETY: the pointer is this program's context.
        let (ifindex, pkt_type) = unsafe {
            let ifindex = match EGRESS {
                true => (*self.skb_ptr()).ifindex,
                false => (*self.skb_ptr()).cb[INGRESS_IFINDEX_WORD],
            };
            (ifindex, (*self.skb_ptr()).pkt_type)
        };
        Context {
            raw: self.ctx.as_ptr(),
            ifindex,
            hook: Self::HOOK,
            view,
            is_addressed_to_host: pkt_type == PACKET_HOST,
            link_header_len: self.link_header_len,
        }
    }

    #[inline(always)]
    fn write_bytes_at<T: WireValue>(&mut self, offset: usize, value: T) -> Result<(), Verdict> {
        self.store_value(offset, &value, 0)
    }

    #[inline(always)]
    fn write_and_update_skb_csum<T: WireValue>(
        &mut self,
        offset: usize,
        value: T,
    ) -> Result<(), Verdict> {
        self.store_value(offset, &value, BPF_F_RECOMPUTE_CSUM.into())
    }

    #[inline(always)]
    fn resize(&mut self, headroom: usize, len: usize) -> Result<(), Verdict> {
        // SAFETY: the helpers get this program's context, and no packet view is alive.
        unsafe {
            if headroom > 0 {
                check_helper_result(bpf_skb_change_head(self.skb_ptr(), headroom as u32, 0))?;
            }
            check_helper_result(bpf_skb_change_tail(self.skb_ptr(), len as u32, 0))?;
            // Linearise the packet, because the bytes that are read next may be in paged data.
            check_helper_result(bpf_skb_pull_data(self.skb_ptr(), len as u32))
        }
    }

    #[inline(always)]
    fn reinject_clone(&mut self) -> Result<(), Verdict> {
        let skb = self.skb_ptr();
        // SAFETY: the pointer is this program's context, and no packet view is alive.
        check_helper_result(unsafe {
            bpf_clone_redirect(skb, (*skb).ifindex, BPF_F_INGRESS.into())
        })
    }

    #[inline(always)]
    fn adjust_room_after_ip_header(&mut self, len_diff: i32) -> Result<(), Verdict> {
        let (skb, mode) = (self.skb_ptr(), bpf_adj_room_mode::BPF_ADJ_ROOM_NET);
        // SAFETY: the helper gets this program's context, and no packet view is alive.
        check_helper_result(unsafe { bpf_skb_adjust_room(skb, len_diff, mode, 0) })
    }

    #[inline(always)]
    fn clamp_mss(&mut self, l4: usize, max_mss: u32) -> Result<(), Verdict> {
        // Only the first TCP option is checked, because Linux puts the MSS option (RFC 9293 section
        // 3.2) first.
        let option: u32 = self.read_at(l4 + TCP_HEADER_LEN)?;
        let [kind, len, high, low] = option.to_ne_bytes();
        if (kind, len) != (2, 4) || u32::from(u16::from_be_bytes([high, low])) <= max_mss {
            return Ok(());
        }
        let [high, low] = (max_mss as u16).to_be_bytes();
        let clamped_option = u32::from_ne_bytes([kind, len, high, low]);
        let (offset, size) = ((l4 + TCP_CHECKSUM_OFFSET) as u32, size_of::<u32>() as u64);
        // SAFETY: the helper gets this program's context.
        check_helper_result(unsafe {
            bpf_l4_csum_replace(
                self.skb_ptr(),
                offset,
                option.into(),
                clamped_option.into(),
                size,
            )
        })?;
        self.write_bytes_at(l4 + TCP_HEADER_LEN, clamped_option)
    }

    #[inline(always)]
    fn adjust_room_for_outer_headers(
        &mut self,
        family: Family,
        is_encap: bool,
    ) -> Result<(), Verdict> {
        let len_diff = tunnel::encap_overhead(family) as i32;
        let l3_flag = match family {
            Family::V4 => BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
            Family::V6 => BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
        };
        // `BPF_F_ADJ_ROOM_FIXED_GSO` keeps the segment size of a GSO packet unchanged.
        let (len_diff, flags) = match is_encap {
            true => (
                len_diff,
                l3_flag | BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_FIXED_GSO,
            ),
            false => (-len_diff, BPF_F_ADJ_ROOM_FIXED_GSO),
        };
        let (skb, mode) = (self.skb_ptr(), bpf_adj_room_mode::BPF_ADJ_ROOM_MAC);
        // SAFETY: the helper gets this program's context, and no packet view is alive.
        let mut result = unsafe { bpf_skb_adjust_room(skb, len_diff, mode, flags.into()) };
        // A packet that came through a veth pair is still marked as encapsulated after it has been
        // decapsulated. The kernel refuses to mark it again, but its inner offsets still hold.
        if result == -EALREADY {
            // SAFETY: the helper gets this program's context, and no packet view is alive.
            result = unsafe {
                bpf_skb_adjust_room(skb, len_diff, mode, BPF_F_ADJ_ROOM_FIXED_GSO.into())
            };
        }
        check_helper_result(result)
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
        let port_delta = ChecksumDelta::NONE
            .replace_port(from.src_port, to.src_port)
            .replace_port(from.dst_port, to.dst_port);
        let ports_change = from.src_port != to.src_port || from.dst_port != to.dst_port;
        let (l3, l4) = (headers.l3_offset(), headers.l4_offset());
        // Update the transport checksum first, because the header written below includes the
        // result.
        let mut l4_len = 0;
        if let Some(offset) = l4_checksum_offset(headers).filter(|_| has_transport_header(headers))
        {
            let sum = self.update_l4_checksum(
                offset,
                headers.is_tcp(),
                address_delta,
                port_delta,
                ports_change,
            )?;
            if ports_change {
                l4_len = self.build_l4_header(headers, to, sum)?;
            }
        }
        let protocol = headers.tuple.protocol;
        let ttl = headers.ttl - u8::from(decrement_ttl);
        let (first_word, offset, flags) = match headers.tuple.family() {
            Family::V4 => {
                let offset = l3 + IPV4_TTL_OFFSET;
                let [.., low, high] = self.read_at::<u32>(offset)?.to_ne_bytes();
                let before = u16::from_ne_bytes([headers.ttl, protocol]);
                let after = u16::from_ne_bytes([ttl, protocol]);
                let delta = address_delta.replace_u16(before, after);
                let [low, high] = delta.apply(u16::from_ne_bytes([low, high])).to_ne_bytes();
                headers.header_rewrite_buffer[L3_WORDS - 3] =
                    u32::from_ne_bytes([ttl, protocol, low, high]);
                headers.header_rewrite_buffer[L3_WORDS - 2] = to.src.v4_word();
                headers.header_rewrite_buffer[L3_WORDS - 1] = to.dst.v4_word();
                (L3_WORDS - 3, offset, 0)
            }
            Family::V6 => {
                let offset = l3 + IPV6_HOP_LIMIT_WORD_OFFSET;
                let [high, low, next, _] = self.read_at::<u32>(offset)?.to_ne_bytes();
                headers.header_rewrite_buffer[0] = u32::from_ne_bytes([high, low, next, ttl]);
                let ([a, b, c, d], [e, f, g, h]) = (to.src.words(), to.dst.words());
                headers.header_rewrite_buffer[1..L3_WORDS]
                    .copy_from_slice(&[a, b, c, d, e, f, g, h]);
                // In `skb->csum`, the address change and the transport checksum change cancel out.
                // The checksum helper does not account for that with IPv6, so `skb->csum` must be
                // recomputed here. That is unnecessary if the address change is checksum-neutral,
                // because the helper then applied only the port change.
                let flags = match address_delta.leaves_checksum_unchanged() {
                    true => 0,
                    false => BPF_F_RECOMPUTE_CSUM,
                };
                (0, offset, flags)
            }
        };
        let l3_len = (L3_WORDS - first_word) * WORD_LEN;
        let flags = u64::from(flags);
        let words = headers.header_rewrite_buffer.as_ptr();
        // SAFETY: both offsets are within the array.
        let (network_words, transport_words) =
            unsafe { (words.add(first_word), words.add(L3_WORDS)) };
        if offset + l3_len == l4 {
            return self.store_bytes(offset, network_words, l3_len + l4_len, flags);
        }
        // IP options or extension headers lie between the two headers, so write them separately.
        self.store_bytes(offset, network_words, l3_len, flags)?;
        if l4_len > 0 {
            self.store_bytes(l4, transport_words, l4_len, 0)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn pop_vlan_tags(&mut self, headers: &Headers) -> Result<(), Verdict> {
        // SAFETY: the pointer is this program's context, and no packet view is alive.
        unsafe {
            if (*self.skb_ptr()).vlan_present != 0 {
                check_helper_result(bpf_skb_vlan_pop(self.skb_ptr()))?;
            }
            // A second VLAN tag was in the packet data. The first pop has moved it into the skb's
            // metadata.
            if headers.has_vlan_tag() {
                check_helper_result(bpf_skb_vlan_pop(self.skb_ptr()))?;
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn pop_priority_tag(&mut self) -> Result<(), Verdict> {
        // SAFETY: the helper gets this program's context, and no packet view is alive. It does
        // nothing to an untagged frame.
        check_helper_result(unsafe { bpf_skb_vlan_pop(self.skb_ptr()) })
    }

    #[inline(always)]
    fn send_through_neighbour_subsystem(&mut self, egress: u32) -> Result<i32, Verdict> {
        self.context().set_flag(TcIndexFlag::SkipHostTracking);
        // SAFETY: the helper takes only integers and a null pointer. It resolves the neighbour
        // itself.
        Ok(unsafe { bpf_redirect_neigh(egress, core::ptr::null_mut(), 0, 0) } as i32)
    }

    #[inline(always)]
    fn send_with_macs(&mut self, egress: u32, macs: &[[u8; 6]; 2]) -> Result<i32, Verdict> {
        // `bpf_redirect_neigh` is not used here, because it would overwrite the source MAC address.
        self.store_value(0, macs, 0)?;
        self.context().set_flag(TcIndexFlag::SkipHostTracking);
        // SAFETY: the helper takes only integers.
        Ok(unsafe { bpf_redirect(egress, 0) } as i32)
    }

    #[inline(always)]
    fn send_out_of_ingress_interface(&mut self) -> i32 {
        self.context().set_flag(TcIndexFlag::SkipHostTracking);
        let is_l3_device = self.context().is_from_l3_device();
        // SAFETY: the pointer is this program's context, and the helpers take only integers and a
        // null pointer.
        unsafe {
            let ifindex = (*self.skb_ptr()).ifindex;
            if is_l3_device {
                // This helper strips the placeholder link header, however many bytes were prepended
                // to the packet.
                return bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) as i32;
            }
            bpf_redirect(ifindex, 0) as i32
        }
    }
}

/// The TC action that continues with the next program. With TCX it is called `TCX_NEXT`.
const TC_ACT_UNSPEC: i32 = -1;
