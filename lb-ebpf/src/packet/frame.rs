//! The interface that hides the differences between XDP and TC, which lie only in how a packet is
//! modified and sent.

use core::ffi::c_void;

use aya_ebpf::{
    EbpfContext,
    bindings::{__sk_buff, BPF_CSUM_LEVEL_QUERY},
    helpers::generated::{bpf_csum_level, bpf_xdp_get_buff_len},
};
use lb_common::{
    Family, Hook, Tuple, Verdict,
    checksum::{self, ChecksumDelta},
    firewall,
    trace::DRY_RUN_IFINDEX_BIT,
    vlan,
};

use crate::{
    packet::{
        headers::{FragmentKind, Headers},
        protocol::{
            DEFAULT_TTL, ETH_HEADER_LEN, IPV4_HEADER_LEN, IPV4_TTL_OFFSET, IPV6_HOP_LIMIT_OFFSET,
            checksum_offset_in_l4_header, sum_words,
        },
        view::{PacketView, WireValue},
    },
    permit::WritePermit,
};

/// The packet data and metadata that the stages shared by XDP and TC need.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The raw `xdp_md` or `__sk_buff` pointer, as passed to BPF helpers.
    pub raw: *mut c_void,
    /// Index of the ingress interface, or of the egress interface at TC egress. On a port of an
    /// attached bridge, it is that of the bridge.
    pub ifindex: u32,
    /// The hook at which the program is running.
    pub hook: Hook,
    /// Bounds-checked access to the packet's bytes.
    pub view: PacketView<'a>,
    /// Whether the frame is addressed to this host (`PACKET_HOST`). Always false at XDP.
    pub is_addressed_to_host: bool,
    /// Length of the link header in bytes, excluding VLAN tags. It is 0 at TC egress of an L3
    /// interface.
    pub link_header_len: usize,
}

/// A flag passed from one TC program to the next in a high bit of the packet's `tc_index`.
/// Netfilter and routing rules ignore that field, and Cilium uses its low bits.
#[derive(Clone, Copy)]
pub enum TcIndexFlag {
    /// The packet must not be tracked as one of the host's own connections: Naru itself sent it, or
    /// TC egress of an upper device (such as a VLAN or bond) has already tracked it.
    SkipHostTracking = 1 << 15,
    /// TC ingress of a lower device has already undone the port translation of this packet, which
    /// belongs to one of the host's own connections.
    HostPortRestored = 1 << 14,
    /// The node has forwarded this packet from another interface into the veth pair that translates the
    /// node's own traffic. No local process has sent it. Its source may have been masqueraded.
    Forwarded = 1 << 13,
    /// TC ingress has already handled this packet on a bridge port. When it sees the packet again on
    /// the bridge device, it must let it pass unchanged.
    HandledOnBridgePort = 1 << 12,
    /// A second copy of the programs, which serves the VIP of a Kubernetes API server, has already
    /// handled this packet on a bridge port. That copy must let it pass unchanged on the bridge device.
    HandledOnBridgePortForApiServer = 1 << 11,
    /// The packet is a question to the host's firewall, or its held copy.
    Question = firewall::TC_INDEX_FLAG as isize,
    /// The fast path of TC ingress has forwarded this packet, so TC egress has nothing to do.
    FastForwarded = 1 << 9,
    /// A client has sent this packet, and its destination is already translated to a local backend. The program on that
    /// backend's veth then need not look for a reply. While TC ingress is being moved between clsact and TCX, it runs
    /// twice for each packet, and the second run must not mistake the packet for one that is addressed to the pod IP.
    Translated = 1 << 8,
    /// The node has forwarded this packet into the veth pair for its own traffic, from an interface
    /// that may lead to a pod.
    MayBeFromPod = 1 << 7,
    /// The packet's destination was already a local backend when it entered the host stack. That
    /// address is thus not the result of netfilter's DNAT.
    AddressedToBackend = 1 << 6,
    /// TC egress has turned this frame of the host around. No switch has reflected it.
    TurnedAround = 1 << 5,
    /// The packet goes from one pod to another, and later packets of its connection may bypass the host stack.
    BetweenPods = 1 << 4,
}

/// A packet at an XDP or TC hook, with the operations to modify and send it.
pub trait Frame {
    /// The hook at which this type of frame is processed.
    const HOOK: Hook;
    /// The return code that passes the packet on to the network stack.
    const PASS: i32;
    /// The return code that drops the packet.
    const DROP: i32;

    /// Returns the program context that the `aya-log` macros need.
    fn log_context(&self) -> &impl EbpfContext;

    /// Returns the packet's data and metadata. The result is valid until the frame is next
    /// modified.
    fn context(&self) -> Context<'_>;

    /// Writes `value` at `offset` without byte swapping, and without updating `skb->csum`. Use it
    /// if a checksum field written as well compensates for the change, or if the packet is built
    /// from scratch.
    fn write_bytes_at<T: WireValue>(&mut self, offset: usize, value: T) -> Result<(), Verdict>;

    /// Writes `value` at `offset` and, at TC, updates `skb->csum`. Use it if no IP or transport
    /// checksum compensates for the change.
    fn write_and_update_skb_csum<T: WireValue>(
        &mut self,
        offset: usize,
        value: T,
    ) -> Result<(), Verdict>;

    /// Prepends `headroom` bytes, then truncates or pads the frame to `len` bytes.
    fn resize(&mut self, headroom: usize, len: usize) -> Result<(), Verdict>;

    /// Lowers the MSS option of the TCP header at offset `l4` to `max_mss` if it is larger. Does
    /// nothing at XDP, which never sees a local pod's SYN-ACK.
    #[inline(always)]
    fn clamp_mss(&mut self, _l4: usize, _max_mss: u32) -> Result<(), Verdict> {
        Ok(())
    }

    /// Queues a copy of the frame at the ingress of the interface on which it has arrived. XDP cannot do
    /// this.
    #[inline(always)]
    fn reinject_clone(&mut self) -> Result<(), Verdict> {
        Err(Verdict::EmitFailed)
    }

    /// Inserts `len_diff` bytes behind an IP header without options, or removes them if the number is
    /// negative. The caller must rewrite the IP header. XDP cannot do this.
    #[inline(always)]
    fn adjust_room_after_ip_header(&mut self, _len_diff: i32) -> Result<(), Verdict> {
        Err(Verdict::EmitFailed)
    }

    /// Inserts space for the outer IP and UDP headers after the link header, or removes it if
    /// `is_encap` is false. The caller must rewrite the link header.
    fn adjust_room_for_outer_headers(
        &mut self,
        family: Family,
        is_encap: bool,
    ) -> Result<(), Verdict>;

    /// Writes an IPv4 or IPv6 header without options at `offset`, for a payload of `len` bytes.
    #[inline(always)]
    fn write_ip_header(
        &mut self,
        offset: usize,
        tuple: &Tuple,
        protocol: u8,
        len: usize,
    ) -> Result<(), Verdict> {
        match tuple.family() {
            Family::V4 => {
                let [high, low] = ((IPV4_HEADER_LEN + len) as u16).to_be_bytes();
                let mut words = [
                    u32::from_ne_bytes([0x45, 0, high, low]),
                    u32::from_ne_bytes([0, 0, 0x40, 0]),
                    u32::from_ne_bytes([DEFAULT_TTL, protocol, 0, 0]),
                    tuple.src.v4_word(),
                    tuple.dst.v4_word(),
                ];
                let [a, b] = checksum::checksum_from_sum(sum_words(&words)).to_ne_bytes();
                words[2] = u32::from_ne_bytes([DEFAULT_TTL, protocol, a, b]);
                self.write_bytes_at(offset, words)
            }
            Family::V6 => {
                let [high, low] = (len as u16).to_be_bytes();
                let first = u32::from_ne_bytes([0x60, 0, 0, 0]);
                let second = u32::from_ne_bytes([high, low, protocol, DEFAULT_TTL]);
                self.write_bytes_at(offset, [first, second])?;
                self.write_bytes_at(offset + 8, tuple.src.words())?;
                self.write_bytes_at(offset + 24, tuple.dst.words())
            }
        }
    }

    /// Rewrites addresses and ports from `headers.tuple` to `to`, updates the checksums, and
    /// decrements the TTL if requested.
    fn rewrite_tuple(
        &mut self,
        headers: &mut Headers,
        to: &Tuple,
        decrement_ttl: bool,
    ) -> Result<(), Verdict>;

    /// Decrements the TTL or hop limit from `old_ttl`, and updates the IPv4 header checksum.
    #[inline(always)]
    fn decrement_ttl(&mut self, family: Family, old_ttl: u8) -> Result<(), Verdict> {
        let ttl = old_ttl - 1;
        if family == Family::V6 {
            return self.write_and_update_skb_csum(ETH_HEADER_LEN + IPV6_HOP_LIMIT_OFFSET, ttl);
        }
        let offset = ETH_HEADER_LEN + IPV4_TTL_OFFSET;
        let word: u32 = self
            .context()
            .view
            .load(offset)
            .ok_or(Verdict::EmitFailed)?;
        let [_, protocol, low, high] = word.to_ne_bytes();
        let [before, after] = [old_ttl, ttl].map(|ttl| u16::from_ne_bytes([ttl, protocol]));
        let delta = ChecksumDelta::NONE.replace_u16(before, after);
        let [low, high] = delta.apply(u16::from_ne_bytes([low, high])).to_ne_bytes();
        self.write_bytes_at(offset, u32::from_ne_bytes([ttl, protocol, low, high]))
    }

    /// Removes the VLAN tags from a frame that is about to be forwarded through another device.
    fn pop_vlan_tags(&mut self, headers: &Headers) -> Result<(), Verdict>;

    /// Removes the priority tag (VLAN ID 0) from an ARP request or neighbour solicitation, whose answer
    /// must be untagged. At XDP, the tag was already removed before the request was parsed.
    #[inline(always)]
    fn pop_priority_tag(&mut self) -> Result<(), Verdict> {
        Ok(())
    }

    /// Sends the packet out of interface `egress`, lets the kernel find the next hop and write the
    /// link header, and returns the action. XDP cannot do this.
    #[inline(always)]
    fn send_through_neighbour_subsystem(&mut self, _egress: u32) -> Result<i32, Verdict> {
        Err(Verdict::EmitFailed)
    }

    /// Sends the packet out of interface `egress` with exactly the given `macs` (destination,
    /// source), and returns the action.
    fn send_with_macs(&mut self, egress: u32, macs: &[[u8; 6]; 2]) -> Result<i32, Verdict>;

    /// Sends the frame back out of its ingress interface without changing its link header, and
    /// returns the action.
    fn send_out_of_ingress_interface(&mut self) -> i32;
}

// === impl Context ===

impl Context<'_> {
    /// Returns the EtherType from `skb->protocol`, for a packet that has no link header. TC only.
    #[inline(always)]
    pub fn skb_ethertype(&self) -> u16 {
        // SAFETY: `raw` is this program's context, which is an `__sk_buff` at TC.
        unsafe { (*self.raw.cast::<__sk_buff>()).protocol as u16 }
    }

    /// Returns whether the packet arrived on an L3 interface, which shows in an all-zero
    /// placeholder for its destination MAC address.
    #[inline(always)]
    pub fn is_from_l3_device(&self) -> bool {
        self.hook == Hook::TcIngress && self.view.load::<[u16; 3]>(0) == Some([0; 3])
    }

    /// Returns the total length of the frame in bytes, including data outside its linear part.
    #[inline(always)]
    pub fn frame_len(&self) -> usize {
        match self.hook {
            // SAFETY: `raw` is this program's context, which is an `xdp_md` at XDP.
            Hook::Xdp => unsafe { bpf_xdp_get_buff_len(self.raw.cast()) as usize },
            // SAFETY: `raw` is this program's context, which is an `__sk_buff` at TC.
            Hook::TcIngress | Hook::TcEgress => unsafe {
                (*self.raw.cast::<__sk_buff>()).len as usize
            },
        }
    }

    /// Returns the IP length of the packet on the wire. For a GRO or GSO packet this is the length
    /// of one segment. Returns 0 if the length is unknown, which the kernel's MTU check accepts.
    #[inline(always)]
    pub fn wire_ip_len(&self, headers: &Headers) -> u32 {
        let network_header_len = (headers.l4_offset() - headers.l3_offset()) as u32;
        let headers_len = network_header_len + u32::from(headers.l4_header_len);
        self.segment_ip_len(headers.ip_len, headers_len)
    }

    /// Returns the IP length on the wire of a packet of `ip_len` bytes: that of one segment for a GRO
    /// or GSO packet, or 0 if it is unknown. `headers_len` is the length of its IP and transport
    /// headers.
    #[inline(always)]
    pub fn segment_ip_len(&self, ip_len: u32, headers_len: u32) -> u32 {
        if self.hook == Hook::Xdp {
            return ip_len;
        }
        // SAFETY: `raw` is this program's context, which is an `__sk_buff` at TC.
        match unsafe { (*self.raw.cast::<__sk_buff>()).gso_size } {
            0 => ip_len,
            GSO_BY_FRAGS => 0,
            gso_size => headers_len + gso_size,
        }
    }

    /// Returns whether addresses, ports and checksums may be written directly, without the kernel's
    /// checksum helpers. This is always true at XDP. At TC, it is true if the NIC or GRO has verified
    /// the checksum (`CHECKSUM_UNNECESSARY`): the checksum field is then final, and there is no
    /// `skb->csum` to update.
    #[inline(always)]
    pub fn can_rewrite_in_place(&self) -> bool {
        // SAFETY: the helper is called only at TC, with this program's context. The query changes
        // nothing, and fails for every other checksum state.
        self.hook == Hook::Xdp
            || unsafe { bpf_csum_level(self.raw.cast(), BPF_CSUM_LEVEL_QUERY.into()) } >= 0
    }

    /// Returns whether the packet has a VLAN tag in its skb metadata. Always false at XDP, where a tag
    /// is part of the frame.
    #[inline(always)]
    pub fn has_vlan_tag_in_skb(&self) -> bool {
        // SAFETY: `raw` is read only at TC, where it is an `__sk_buff`.
        self.hook != Hook::Xdp && unsafe { (*self.raw.cast::<__sk_buff>()).vlan_present != 0 }
    }

    /// Returns the ID of the VLAN tag in the skb metadata, or 0 if there is no such tag.
    #[inline(always)]
    pub fn vlan_id_in_skb(&self) -> u16 {
        match self.has_vlan_tag_in_skb() {
            // SAFETY: only an `__sk_buff` has such a tag.
            true => (unsafe { (*self.raw.cast::<__sk_buff>()).vlan_tci }) as u16 & vlan::ID_MASK,
            false => 0,
        }
    }
}

impl Context<'_> {
    /// Returns whether a flag is set in the packet's `tc_index`. Always false at XDP.
    #[inline(always)]
    pub fn has_tc_index_flag(&self, flag: TcIndexFlag) -> bool {
        self.has_any_tc_index_flag(flag as u32)
    }

    /// Returns whether the packet's `tc_index` has any of the [`TcIndexFlag`] bits in `mask`. Always false at XDP.
    #[inline(always)]
    pub fn has_any_tc_index_flag(&self, mask: u32) -> bool {
        // SAFETY: the closure is called only at TC, where `raw` is an `__sk_buff`.
        let flags =
            || unsafe { (&raw const (*self.raw.cast::<__sk_buff>()).tc_index).read_volatile() };
        self.hook != Hook::Xdp && flags() & mask != 0
    }

    /// Sets `flag` in the packet's `tc_index`, after clearing `SkipHostTracking`, `HostPortRestored`,
    /// `Forwarded` and `Translated`. Does nothing at XDP.
    #[inline(always)]
    pub fn set_flag(&self, flag: TcIndexFlag) {
        self.update_tc_index(
            TcIndexFlag::SkipHostTracking as u32
                | TcIndexFlag::HostPortRestored as u32
                | TcIndexFlag::Forwarded as u32
                | TcIndexFlag::Translated as u32,
            flag as u32,
        );
    }

    /// Sets `flag` in the packet's `tc_index`, and keeps the other flags. Does nothing at XDP.
    #[inline(always)]
    pub fn add_tc_index_flag(&self, flag: TcIndexFlag) {
        self.update_tc_index(0, flag as u32);
    }

    /// Sets the `tc_index` flag which tells TC egress that the fast path has forwarded the packet. It
    /// also sets [`TcIndexFlag::SkipHostTracking`], because the programs on other kinds of
    /// device know only that flag.
    #[inline(always)]
    pub fn mark_as_fast_forwarded(&self) {
        let flags = TcIndexFlag::FastForwarded as u32 | TcIndexFlag::SkipHostTracking as u32;
        self.update_tc_index(0, flags);
    }

    /// Clears the flags that exempt a packet from the checks of TC egress. They survive a veth pair, so an incoming
    /// packet may carry those of another node, or those that a container has set.
    #[inline(always)]
    pub fn clear_flags_of_sender(&self) {
        let flags = TcIndexFlag::FastForwarded as u32 | TcIndexFlag::SkipHostTracking as u32;
        self.update_tc_index(flags, 0);
    }

    /// Clears a flag in the packet's `tc_index`. Does nothing at XDP.
    #[inline(always)]
    pub fn clear_tc_index_flag(&self, flag: TcIndexFlag) {
        self.update_tc_index(flag as u32, 0);
    }

    /// Clears and then sets [`TcIndexFlag`] bits in the packet's `tc_index`. Does nothing at XDP.
    #[inline(always)]
    pub fn update_tc_index(&self, clear_mask: u32, set_mask: u32) {
        if self.hook != Hook::Xdp {
            // SAFETY: `raw` is an `__sk_buff` at TC. The access is volatile because the kernel
            // allows only full-width access to this field.
            unsafe {
                let flags = &raw mut (*self.raw.cast::<__sk_buff>()).tc_index;
                flags.write_volatile(flags.read_volatile() & !clear_mask | set_mask);
            }
        }
    }

    /// Returns the interface on which the packet entered the host, or 0 if the host created it. TC
    /// only.
    #[inline(always)]
    pub fn ingress_ifindex(&self) -> u32 {
        // SAFETY: `raw` is this program's context, which is an `__sk_buff` at TC.
        unsafe { (*self.raw.cast::<__sk_buff>()).ingress_ifindex }
    }

    /// Returns the permit to write maps, unless the agent has passed the packet to TC ingress for a dry run.
    #[inline(always)]
    pub fn write_permit(&self) -> Option<WritePermit> {
        if self.hook == Hook::TcIngress && self.ingress_ifindex() & DRY_RUN_IFINDEX_BIT != 0 {
            return None;
        }
        // SAFETY: dry runs exist only at TC ingress, and all have that bit.
        Some(unsafe { WritePermit::new_unchecked() })
    }

    /// Returns whether the program runs at TC and the packet is not a GSO or GRO aggregate.
    #[inline(always)]
    pub fn is_non_gso_skb(&self) -> bool {
        // SAFETY: `raw` is read only at TC, where it is an `__sk_buff`.
        self.hook != Hook::Xdp && unsafe { (*self.raw.cast::<__sk_buff>()).gso_size } == 0
    }
}

/// The special `gso_size` value which means that each segment has its own size, as with SCTP.
const GSO_BY_FRAGS: u32 = 0xffff;

/// Returns the offset of the TCP or UDP checksum field in the frame, or `None` for other protocols.
#[inline(always)]
pub fn l4_checksum_offset(headers: &Headers) -> Option<usize> {
    let offset = checksum_offset_in_l4_header(headers.tuple.protocol)?;
    Some(headers.l4_offset() + offset)
}

/// Returns whether the packet contains its transport header, which non-first fragments do not.
#[inline(always)]
pub fn has_transport_header(headers: &Headers) -> bool {
    headers.fragment_kind != FragmentKind::Later
}
