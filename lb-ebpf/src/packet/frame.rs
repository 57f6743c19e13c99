//! What a hook must offer: XDP and TC differ in how they change and send a packet,
//! and in nothing else.

use core::ffi::c_void;

use aya_ebpf::{EbpfContext, bindings::__sk_buff, helpers::generated::bpf_xdp_get_buff_len};
use lb_common::{
    Family, Hook, Tuple, Verdict,
    checksum::{self, Delta},
};

use crate::packet::{
    headers::{Fragment, Headers},
    protocol::{ETH_LEN, IPV4_LEN, IPV4_TTL, IPV6_HOPS, TTL, sum, transport_checksum},
    view::{View, Wire},
};

/// The facts of a program run that the shared stages need.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The context as helpers take it.
    pub raw: *mut c_void,
    /// Index of the interface that the packet came in by (TC egress: leaves by).
    pub ifindex: u32,
    /// Which hook runs.
    pub hook: Hook,
    /// The packet's bytes.
    pub view: View<'a>,
    /// TC only: the stack found the frame to be addressed to this host.
    pub host_frame: bool,
    /// Bytes before the network header, VLAN tags left out: 0 at TC egress of an interface without link
    /// headers.
    pub link_len: usize,
}

/// A note from one TC program to the next, in a high bit of the packet's `tc_index`. Netfilter and
/// routing rules ignore that field, and Cilium uses its low bits.
#[derive(Clone, Copy)]
pub enum Tag {
    /// The packet is Naru's own, or TC egress of an upper device has tracked it.
    Inspected = 1 << 15,
    /// TC ingress of a lower device has restored the port of a host flow.
    Restored = 1 << 14,
}

/// A packet at a hook.
pub trait Frame {
    /// Which hook.
    const HOOK: Hook;
    /// The action that leaves the packet to the stack.
    const PASS: i32;
    /// The action that drops it.
    const DROP: i32;

    /// The context for log lines.
    fn logger(&self) -> &impl EbpfContext;

    /// Facts and bytes; ends with the next change of the frame.
    fn context(&self) -> Context<'_>;

    /// Writes `value` in memory order at `offset`, where a checksum written as well makes
    /// up for it, or into a frame that is made anew.
    fn store<T: Wire>(&mut self, offset: usize, value: T) -> Result<(), Verdict>;

    /// The same for bytes that no checksum of the IP or transport header makes up for.
    fn overwrite<T: Wire>(&mut self, offset: usize, value: T) -> Result<(), Verdict>;

    /// Adds `head` bytes in front, then cuts or pads the frame to `len` bytes.
    fn reshape(&mut self, head: usize, len: usize) -> Result<(), Verdict>;

    /// Has the TCP header at `l4` ask for segments of `most` bytes where it asks for longer ones. XDP sees
    /// no such: only pods of this node answer for a frontend.
    #[inline(always)]
    fn limit(&mut self, _l4: usize, _most: u32) -> Result<(), Verdict> {
        Ok(())
    }

    /// Leaves only the first `len` bytes behind an IPv4 header without options, or only those after them;
    /// where there is to be a second half, the frame comes in once more. The header is to be
    /// written anew.
    #[inline(always)]
    fn halve(&mut self, _len: usize, _second: bool) -> Result<(), Verdict> {
        Err(Verdict::EmitFailed)
    }

    /// Makes room behind the link header for the headers that put the packet into one of the same
    /// family, or takes as much away; the link header is to be written anew.
    fn tunnel(&mut self, family: Family, wraps: bool) -> Result<(), Verdict>;

    /// Writes a network header without options around `len` bytes.
    #[inline(always)]
    fn network(
        &mut self,
        at: usize,
        tuple: &Tuple,
        protocol: u8,
        len: usize,
    ) -> Result<(), Verdict> {
        match tuple.family() {
            Family::V4 => {
                let [high, low] = ((IPV4_LEN + len) as u16).to_be_bytes();
                let mut words = [
                    u32::from_ne_bytes([0x45, 0, high, low]),
                    u32::from_ne_bytes([0, 0, 0x40, 0]),
                    u32::from_ne_bytes([TTL, protocol, 0, 0]),
                    tuple.src.v4_word(),
                    tuple.dst.v4_word(),
                ];
                let [a, b] = checksum::finish(sum(&words)).to_ne_bytes();
                words[2] = u32::from_ne_bytes([TTL, protocol, a, b]);
                self.store(at, words)
            }
            Family::V6 => {
                let [high, low] = (len as u16).to_be_bytes();
                let first = u32::from_ne_bytes([0x60, 0, 0, 0]);
                let second = u32::from_ne_bytes([high, low, protocol, TTL]);
                self.store(at, [first, second])?;
                self.store(at + 8, tuple.src.words())?;
                self.store(at + 24, tuple.dst.words())
            }
        }
    }

    /// Rewrites addresses and ports from `headers.tuple` to `to`, checksums included,
    /// and counts the TTL down where `hop` says so.
    fn rewrite(&mut self, headers: &mut Headers, to: &Tuple, hop: bool) -> Result<(), Verdict>;

    /// Counts the TTL down, which was this.
    #[inline(always)]
    fn hop(&mut self, family: Family, before: u8) -> Result<(), Verdict> {
        let ttl = before - 1;
        if family == Family::V6 {
            return self.overwrite(ETH_LEN + IPV6_HOPS, ttl);
        }
        let at = ETH_LEN + IPV4_TTL;
        let word: u32 = self.context().view.load(at).ok_or(Verdict::EmitFailed)?;
        let [_, protocol, low, high] = word.to_ne_bytes();
        let [before, after] = [before, ttl].map(|ttl| u16::from_ne_bytes([ttl, protocol]));
        let change = Delta::NONE.word16(before, after);
        let [low, high] = change.apply(u16::from_ne_bytes([low, high])).to_ne_bytes();
        self.store(at, u32::from_ne_bytes([ttl, protocol, low, high]))
    }

    /// Takes off the VLAN tags of a frame that leaves by another device than it came by.
    fn untag(&mut self, headers: &Headers) -> Result<(), Verdict>;

    /// Sends the rewritten packet out by the interface `egress`, to the link addresses
    /// `link` (destination, source) where the hook writes them itself; gives the action.
    fn send(&mut self, egress: u32, link: [[u8; 6]; 2]) -> Result<i32, Verdict>;

    /// Sends the packet as it is to the link addresses `link` (destination, source) by the
    /// interface `egress`; gives the action.
    fn hand_over(&mut self, egress: u32, link: &[[u8; 6]; 2]) -> Result<i32, Verdict>;

    /// Sends the frame out by the interface it came in by, link header as it stands.
    fn send_back(&mut self) -> i32;
}

// === impl Context ===

impl Context<'_> {
    /// The EtherType of what has no link header.
    #[inline(always)]
    pub fn protocol(&self) -> u16 {
        // SAFETY: a field of this run's context, which is TC's.
        unsafe { (*self.raw.cast::<__sk_buff>()).protocol as u16 }
    }

    /// Whether it came in without a link header, in whose place zeros stand.
    #[inline(always)]
    pub fn came_bare(&self) -> bool {
        self.hook == Hook::TcIngress && self.view.load::<[u16; 3]>(0) == Some([0; 3])
    }

    /// Bytes of the frame, also those that are not in its linear part.
    #[inline(always)]
    pub fn frame_len(&self) -> usize {
        match self.hook {
            // SAFETY: a helper on this run's context.
            Hook::Xdp => unsafe { bpf_xdp_get_buff_len(self.raw.cast()) as usize },
            // SAFETY: a field of this run's context.
            Hook::TcIngress | Hook::TcEgress => unsafe {
                (*self.raw.cast::<__sk_buff>()).len as usize
            },
        }
    }

    /// Length of the packets that this one leaves as, network header included: the stack
    /// puts several together (GRO), which the device parts again. 0 where that cannot be
    /// known, which the kernel takes for a packet that fits.
    #[inline(always)]
    pub fn packet_len(&self, headers: &Headers) -> u32 {
        if self.hook == Hook::Xdp {
            return headers.ip_len;
        }
        // SAFETY: a field of this run's context.
        let segment = unsafe { (*self.raw.cast::<__sk_buff>()).gso_size };
        if segment == 0 {
            return headers.ip_len;
        }
        if segment == BY_FRAGS {
            return 0;
        }
        (headers.l4() - headers.l3()) as u32 + u32::from(headers.transport_len) + segment
    }
}

impl Context<'_> {
    /// Returns whether the packet has a tag. At XDP none has.
    #[inline(always)]
    pub fn has_tag(&self, tag: Tag) -> bool {
        // SAFETY: a field of this run's context.
        let tags =
            || unsafe { (&raw const (*self.raw.cast::<__sk_buff>()).tc_index).read_volatile() };
        self.hook != Hook::Xdp && tags() & tag as u32 != 0
    }

    /// Tags a packet at TC, and removes the other tag.
    #[inline(always)]
    pub fn set_tag(&self, tag: Tag) {
        self.change_tags(Tag::Inspected as u32 | Tag::Restored as u32, tag as u32);
    }

    /// Removes a tag from a packet at TC.
    #[inline(always)]
    pub fn clear_tag(&self, tag: Tag) {
        self.change_tags(tag as u32, 0);
    }

    #[inline(always)]
    fn change_tags(&self, cleared: u32, set: u32) {
        if self.hook != Hook::Xdp {
            // SAFETY: a field of this run's context. Volatile, as the kernel allows no narrower access.
            unsafe {
                let tags = &raw mut (*self.raw.cast::<__sk_buff>()).tc_index;
                tags.write_volatile(tags.read_volatile() & !cleared | set);
            }
        }
    }

    /// Whether it is one packet, at TC.
    #[inline(always)]
    pub fn is_single(&self) -> bool {
        // SAFETY: a field of this run's context.
        self.hook != Hook::Xdp && unsafe { (*self.raw.cast::<__sk_buff>()).gso_size } == 0
    }
}

/// `GSO_BY_FRAGS`, in place of a size: each packet has its own, as SCTP's do.
const BY_FRAGS: u32 = 0xffff;

/// Offset of the transport checksum of a packet, if it has one.
#[inline(always)]
pub fn checksum_at(headers: &Headers) -> Option<usize> {
    let offset = transport_checksum(headers.tuple.protocol)?;
    Some(headers.l4() + offset)
}

/// Whether the packet has its transport header in it.
#[inline(always)]
pub fn has_transport(headers: &Headers) -> bool {
    headers.fragment != Fragment::Later
}
