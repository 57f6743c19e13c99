//! Error responses for packets that cannot be forwarded: TCP resets (RFC 9293 section 3.10.7.1) and
//! ICMP or ICMPv6 errors (RFC 792, RFC 4443). Each is built in place from the offending packet.

use lb_common::{Family, Verdict, checksum, flow::tcp_flag};

use crate::{
    conntrack::flow,
    packet::{
        frame::Frame,
        headers::{FragmentKind, Headers, PayloadKind},
        protocol::{
            ICMP_HEADER_LEN, TCP_HEADER_LEN, icmp_port_unreachable_type_and_code,
            icmp_protocol_for, icmp_too_big_type_and_code, ip_header_len, is_unicast,
            pseudo_header_sum, sum_words,
        },
        view::PacketView,
    },
    support::{
        addresses::is_translated_for_loopback_backend,
        counters::{self, ErrorResponse},
        scratch::Scratch,
    },
};

/// Maximum length in bytes of an IP header, including extension headers, for which an error
/// response is sent.
const MAX_QUOTED_IP_HEADER_LEN: usize = 128;
/// Maximum length of the quoted packet in an ICMP error, in 32-bit words.
const MAX_QUOTE_WORDS: usize = max_icmp_quote_len(Family::V6) / 4;
/// The number of words of the quote that one iteration sums. The verifier's work grows with the iterations.
const WORDS_PER_BLOCK: usize = 8;
/// Maximum number of 16-bit words after the MAC addresses in a link header: two VLAN tags and the
/// EtherType.
const MAX_LINK_HEADER_WORDS: usize = 5;

/// Rewrites a packet that no backend can serve into a TCP reset or an ICMP port unreachable error.
#[inline(always)]
pub fn write_reset_or_port_unreachable<F: Frame>(
    frame: &mut F,
    headers: &Headers,
) -> Result<(), Verdict> {
    check_error_response_allowed(headers, ErrorResponse::Refusal)?;
    if headers.is_tcp() {
        return write_tcp_reset(frame, headers);
    }
    let type_code = icmp_port_unreachable_type_and_code(headers.tuple.family());
    write_icmp_error(frame, headers, type_code, 0)
}

/// Rewrites a packet that exceeds the MTU into an ICMP "fragmentation needed" or ICMPv6 "packet too
/// big" error.
#[inline(always)]
pub fn write_packet_too_big<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<(), Verdict> {
    check_error_response_allowed(headers, ErrorResponse::TooBig)?;
    // SAFETY: the FIB lookup wrote this union field because the packet is too big, and any bit
    // pattern is valid.
    let mtu = unsafe { scratch.fib.__bindgen_anon_1.mtu_result };
    // In both ICMP and ICMPv6, the MTU goes into the low half of the word after the checksum.
    let type_code = icmp_too_big_type_and_code(headers.tuple.family());
    write_icmp_error(frame, headers, type_code, u32::from(mtu).to_be())
}

/// Checks that this packet may get an error response and that the rate limit allows one. ICMP
/// errors and TCP resets never get a response.
#[inline(always)]
fn check_error_response_allowed(headers: &Headers, kind: ErrorResponse) -> Result<(), Verdict> {
    if headers.payload_kind != PayloadKind::Ports
        || headers.tcp_flags & tcp_flag::RST != 0
        || headers.fragment_kind == FragmentKind::Later
        || !(is_unicast(&headers.tuple.src)
            || is_translated_for_loopback_backend(&headers.tuple.dst, &headers.tuple.src))
        || headers.l4_offset() - headers.l3_offset() > MAX_QUOTED_IP_HEADER_LEN
    {
        return Err(Verdict::RefusalSuppressed);
    }
    if !counters::try_consume_rate_limit(headers, kind, flow::flow_clock_now()) {
        return Err(Verdict::RefusalLimited);
    }
    Ok(())
}

/// Returns the maximum number of bytes that an ICMP error may quote. The whole error must fit in
/// 576 bytes for IPv4 (RFC 1812 section 4.3.2.3) or 1280 bytes for IPv6 (RFC 4443 section 2.4).
const fn max_icmp_quote_len(family: Family) -> usize {
    let max_error_len = match family {
        Family::V4 => 576,
        Family::V6 => 1280,
    };
    max_error_len - ip_header_len(family) - ICMP_HEADER_LEN
}

#[inline(always)]
fn write_tcp_reset<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    let view = frame.context().view;
    let [dst, src]: [[u8; 6]; 2] = view.load(0).ok_or(Verdict::EmitFailed)?;
    let original_header: [u32; 4] = view.load(headers.l4_offset()).ok_or(Verdict::EmitFailed)?;
    let response = headers.tuple.reversed();
    let flags = headers.tcp_flags;
    let (seq, ack, response_flags) = if flags & tcp_flag::ACK != 0 {
        (original_header[2], 0, tcp_flag::RST)
    } else {
        // Acknowledge the whole segment. SYN and FIN each count as one sequence number.
        let headers_len =
            headers.l4_offset() - headers.l3_offset() + usize::from(headers.l4_header_len);
        let payload = headers.ip_len.saturating_sub(headers_len as u32);
        let length =
            payload + u32::from(flags & tcp_flag::SYN != 0) + u32::from(flags & tcp_flag::FIN != 0);
        let ack = u32::from_be(original_header[1])
            .wrapping_add(length)
            .to_be();
        (0, ack, tcp_flag::RST | tcp_flag::ACK)
    };
    let [a, b] = response.src_port.network_order().to_ne_bytes();
    let [c, d] = response.dst_port.network_order().to_ne_bytes();
    let mut tcp = [
        u32::from_ne_bytes([a, b, c, d]),
        seq,
        ack,
        u32::from_ne_bytes([(TCP_HEADER_LEN as u8 / 4) << 4, response_flags, 0, 0]),
        0,
    ];
    let total = sum_words(&tcp) + pseudo_header_sum(&response, response.protocol, TCP_HEADER_LEN);
    let [high, low] = checksum::checksum_from_sum(total).to_ne_bytes();
    tcp[4] = u32::from_ne_bytes([high, low, 0, 0]);

    // Keep the link header, including VLAN tags, and only swap the MAC addresses.
    let l4 = headers.l3_offset() + ip_header_len(response.family());
    frame.resize(0, l4 + TCP_HEADER_LEN)?;
    frame.write_bytes_at(0, [src, dst])?;
    frame.write_ip_header(
        headers.l3_offset(),
        &response,
        response.protocol,
        TCP_HEADER_LEN,
    )?;
    frame.write_bytes_at(l4, tcp)
}

/// Rewrites the packet into an ICMP error with the given type and code. `rest_of_header` is the
/// word after the checksum.
#[inline(always)]
fn write_icmp_error<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    [icmp_type, code]: [u8; 2],
    rest_of_header: u32,
) -> Result<(), Verdict> {
    let response = headers.tuple.reversed();
    let family = response.family();
    let protocol = icmp_protocol_for(family);
    let (l3, added_len) = (headers.l3_offset(), ip_header_len(family) + ICMP_HEADER_LEN);
    let quote_len = (headers.ip_len as usize).min(max_icmp_quote_len(family));
    // Prepend the new headers. The original packet stays in place and becomes the quote.
    frame.resize(added_len, l3 + added_len + quote_len)?;
    let mut total =
        u64::from(u32::from_ne_bytes([icmp_type, code, 0, 0])) + u64::from(rest_of_header);
    if family == Family::V6 {
        total += pseudo_header_sum(&response, protocol, ICMP_HEADER_LEN + quote_len);
    }
    let quote_offset = l3 + added_len;
    let view = frame.context().view;
    if view.len() != quote_offset + quote_len {
        return Err(Verdict::EmitFailed);
    }
    total += u64::from(sum_blocks::<WORDS_PER_BLOCK>(
        view,
        quote_offset,
        MAX_QUOTE_WORDS / WORDS_PER_BLOCK,
    ));
    let rest_offset = quote_offset + (quote_len & !(4 * WORDS_PER_BLOCK - 1));
    total += u64::from(sum_blocks::<1>(view, rest_offset, WORDS_PER_BLOCK - 1));
    // Add the last one to three bytes if the quote's length is not a multiple of four.
    let aligned_len = quote_len & !3;
    for byte in 0..3 {
        if aligned_len + byte >= quote_len {
            break;
        }
        let last: u8 = view
            .load(quote_offset + aligned_len + byte)
            .ok_or(Verdict::EmitFailed)?;
        let mut bytes = [0; 4];
        bytes[byte] = last;
        total += u64::from(u32::from_ne_bytes(bytes));
    }
    let [a, b] = checksum::checksum_from_sum(total).to_ne_bytes();
    copy_link_header_swapping_macs(frame, l3, added_len)?;
    frame.write_ip_header(l3, &response, protocol, ICMP_HEADER_LEN + quote_len)?;
    let message = [u32::from_ne_bytes([icmp_type, code, a, b]), rest_of_header];
    frame.write_bytes_at(l3 + ip_header_len(family), message)
}

/// Returns the ones' complement sum of up to `max_count` blocks of `WORDS` words from `offset` on.
///
/// The loop stops at the end of the frame rather than at a length, and folds the carry at once. The verifier's state is
/// then the same after any number of iterations, so it checks the following code only once.
#[inline(always)]
fn sum_blocks<const WORDS: usize>(view: PacketView<'_>, offset: usize, max_count: usize) -> u32 {
    let mut total = 0_u32;
    for block in 0..max_count {
        let Some(words) = view.load::<[u32; WORDS]>(offset + block * WORDS * 4) else {
            break;
        };
        let sum = u64::from(total) + sum_words(&words);
        let sum = (sum & u64::from(u32::MAX)) + (sum >> 32);
        total = (sum + (sum >> 32)) as u32;
    }
    total
}

/// Copies the link header of `len` bytes from offset `from` to the start of the frame, and swaps
/// its MAC addresses.
#[inline(always)]
fn copy_link_header_swapping_macs<F: Frame>(
    frame: &mut F,
    len: usize,
    from: usize,
) -> Result<(), Verdict> {
    let [dst, src]: [[u8; 6]; 2] = frame.context().view.load(from).ok_or(Verdict::EmitFailed)?;
    frame.write_bytes_at(0, [src, dst])?;
    for word in 0..MAX_LINK_HEADER_WORDS {
        let offset = 12 + 2 * word;
        if offset >= len {
            break;
        }
        let bytes: u16 = frame
            .context()
            .view
            .load(from + offset)
            .ok_or(Verdict::EmitFailed)?;
        frame.write_bytes_at(offset, bytes)?;
    }
    Ok(())
}
