//! Fragments IPv4 packets that exceed the MTU of their route or of the GUE tunnel (RFC 791).
//!
//! A program run sends one packet. It therefore re-injects a clone of the whole packet at ingress, and cuts
//! the original down to one fragment. The clone finds the same flow, and becomes the next fragment. A clone
//! has the reserved flag of the IP header set, and the offset of its fragment in place of the header
//! checksum.

use lb_common::{Protocol, Verdict, checksum};

use crate::packet::{
    frame::{Context, Frame, l4_checksum_offset},
    headers::{FragmentKind, Headers, PayloadKind},
    protocol::{ETH_HEADER_LEN, IPV4_HEADER_LEN, pseudo_header_sum, sum_words},
    view::WireValue,
};

const PAYLOAD_OFFSET: usize = ETH_HEADER_LEN + IPV4_HEADER_LEN;
const RESERVED_FLAG: u16 = 0x8000;
const MORE_FRAGMENTS_FLAG: u16 = 0x2000;
/// The largest multiple of 8 bytes that one call of `bpf_skb_adjust_room` removes.
const MAX_CUT_LEN: usize = 0xff8;
/// The number of such cuts that the last fragment of a jumbo frame needs.
const MAX_CUTS: usize = 3;

/// Returns whether [`cut_to_next_fragment`] can fragment the packet. It must not be a GRO aggregate, and
/// must have neither IP options nor a VLAN tag in its data.
#[inline(always)]
pub fn can_fragment(ctx: Context<'_>, headers: &Headers) -> bool {
    ctx.is_non_gso_skb()
        && headers.payload_kind == PayloadKind::Ports
        && headers.l4_offset() == PAYLOAD_OFFSET
        && headers.ip_len as usize <= MAX_CUTS * MAX_CUT_LEN
}

/// Cuts the packet down to its next fragment of at most `mtu` bytes, and updates `headers`. Re-injects a
/// clone if further fragments must follow.
#[inline(always)]
pub fn cut_to_next_fragment<F: Frame>(
    frame: &mut F,
    headers: &mut Headers,
    mtu: u32,
) -> Result<(), Verdict> {
    let [_, _, _, flags, _, clone_offset] = read_at::<F, [u16; 6]>(frame, ETH_HEADER_LEN)?;
    let flags = u16::from_be(flags);
    let offset = match flags & RESERVED_FLAG {
        0 => 0,
        _ => usize::from(clone_offset) & !7,
    };
    let rest = (headers.ip_len as usize).saturating_sub(IPV4_HEADER_LEN + offset);
    let len = rest.min((mtu as usize).saturating_sub(IPV4_HEADER_LEN) & !7);
    if len == 0 {
        return Err(Verdict::Uncut);
    }
    if offset == 0 {
        cancel_checksum_offload(frame, headers)?;
    }
    let mut fragment_flags = (flags & !RESERVED_FLAG) + (offset / 8) as u16;
    if len < rest {
        fragment_flags |= MORE_FRAGMENTS_FLAG;
        frame.write_bytes_at(ETH_HEADER_LEN + 6, (flags | RESERVED_FLAG).to_be())?;
        frame.write_bytes_at(ETH_HEADER_LEN + 10, (offset + len) as u16)?;
        frame.reinject_clone()?;
    }
    // The tail goes first. The cuts leave the transport header in front of the data, and before Linux
    // 6.13 `bpf_skb_change_tail` refuses such a packet.
    frame.resize(0, PAYLOAD_OFFSET + offset + len)?;
    for cut in 0..MAX_CUTS {
        let cut_len = offset.saturating_sub(cut * MAX_CUT_LEN).min(MAX_CUT_LEN);
        if cut_len != 0 {
            frame.adjust_room_after_ip_header(-(cut_len as i32))?;
            headers.fragment_kind = FragmentKind::Later;
        }
    }
    headers.ip_len = (IPV4_HEADER_LEN + len) as u32;
    frame.write_bytes_at(ETH_HEADER_LEN + 2, (headers.ip_len as u16).to_be())?;
    frame.write_bytes_at(ETH_HEADER_LEN + 6, fragment_flags.to_be())?;
    frame.write_bytes_at(ETH_HEADER_LEN + 10, 0_u16)?;
    let sum = sum_words(&read_at::<F, [u32; 5]>(frame, ETH_HEADER_LEN)?);
    frame.write_bytes_at(ETH_HEADER_LEN + 10, checksum::checksum_from_sum(sum))
}

/// Removes the UDP checksum of a packet whose sender has left it to the device (`CHECKSUM_PARTIAL`), as a
/// guest or container on the same machine does. The device would compute it over the first fragment alone.
#[inline(always)]
fn cancel_checksum_offload<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    let (FragmentKind::Unfragmented, Some(checksum_offset)) =
        (headers.fragment_kind, l4_checksum_offset(headers))
    else {
        return Ok(());
    };
    // An unfinished checksum is the sum of the pseudo-header.
    let (protocol, ip_len) = (headers.tuple.protocol, headers.ip_len as usize);
    let unfinished = pseudo_header_sum(&headers.tuple, protocol, ip_len - IPV4_HEADER_LEN);
    if read_at::<F, u16>(frame, checksum_offset)? != checksum::fold_sum_to_16_bits(unfinished) {
        return Ok(());
    }
    if protocol != Protocol::Udp as u8 {
        return Err(Verdict::Uncut);
    }
    frame.resize(0, ETH_HEADER_LEN + ip_len)?;
    frame.write_bytes_at(checksum_offset, 0_u16)?;
    // No helper cancels the offload. The kernel does when more bytes are removed than precede the
    // transport header, so remove that many and put them back.
    let head: [u32; 9] = read_at(frame, PAYLOAD_OFFSET)?;
    frame.adjust_room_after_ip_header(-(size_of_val(&head) as i32))?;
    frame.adjust_room_after_ip_header(size_of_val(&head) as i32)?;
    frame.write_bytes_at(PAYLOAD_OFFSET, head)
}

#[inline(always)]
fn read_at<F: Frame, T: WireValue>(frame: &F, offset: usize) -> Result<T, Verdict> {
    frame.context().view.load(offset).ok_or(Verdict::EmitFailed)
}
