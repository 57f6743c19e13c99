//! Answers to packets that cannot go on: TCP RST (RFC 9293 section 3.10.7.1), ICMP and
//! ICMPv6 errors (RFC 792, RFC 4443), made out of the packet itself.

use lb_common::{Family, Verdict, checksum, flow::tcp_flag};

use crate::{
    conntrack::flow,
    packet::{
        frame::Frame,
        headers::{Fragment, Headers, Payload},
        protocol::{ICMP_LEN, TCP_LEN, icmp_of, is_unicast, network_len, pseudo, sum},
    },
    support::{
        counters::{self, Answer},
        scratch::Work,
    },
};

/// Longest network header that an ICMP error quotes, extensions included.
const MAX_QUOTED: usize = 128;
/// Most 32-bit words of a quote, see [`room`].
const QUOTE_WORDS: usize = room(Family::V6) / 4;
/// Most 16-bit words of a link header behind the addresses: two tags and the EtherType.
const LINK_WORDS: usize = 5;

/// Turns a packet that nobody serves into the answer to it.
#[inline(always)]
pub fn refuse<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    may_answer(headers, Answer::Refusal)?;
    if headers.is_tcp() {
        return reset(frame, headers);
    }
    let type_code = match headers.tuple.family() {
        Family::V4 => [3, 3],
        Family::V6 => [1, 4],
    };
    error(frame, headers, type_code, 0)
}

/// Turns a packet into the answer that tells its sender the MTU that it does not fit.
#[inline(always)]
pub fn too_big<F: Frame>(frame: &mut F, headers: &Headers, work: &Work) -> Result<(), Verdict> {
    may_answer(headers, Answer::TooBig)?;
    // SAFETY: the kernel wrote it, since the packet is too big; any number is valid.
    let mtu = unsafe { work.fib.__bindgen_anon_1.mtu_result };
    // Both families have it in the low half of the word behind the checksum.
    let type_code = match headers.tuple.family() {
        Family::V4 => [3, 4],
        Family::V6 => [2, 0],
    };
    error(frame, headers, type_code, u32::from(mtu).to_be())
}

/// Whether this packet may be answered at all, and now. An ICMP error is never, nor an RST.
#[inline(always)]
fn may_answer(headers: &Headers, what: Answer) -> Result<(), Verdict> {
    if headers.payload != Payload::Ports
        || headers.tcp_flags & tcp_flag::RST != 0
        || headers.fragment == Fragment::Later
        || !is_unicast(&headers.tuple.src)
        || headers.l4() - headers.l3() > MAX_QUOTED
    {
        return Err(Verdict::RefusalSuppressed);
    }
    if !counters::may_answer(what, flow::now()) {
        return Err(Verdict::RefusalLimited);
    }
    Ok(())
}

/// How much of a packet an ICMP error may quote: the whole error has 576 bytes at most
/// (RFC 1812 section 4.3.2.3), or the least MTU of IPv6 (RFC 4443 section 2.4).
const fn room(family: Family) -> usize {
    let whole = match family {
        Family::V4 => 576,
        Family::V6 => 1280,
    };
    whole - network_len(family) - ICMP_LEN
}

#[inline(always)]
fn reset<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    let view = frame.context().view;
    let [dst, src]: [[u8; 6]; 2] = view.load(0).ok_or(Verdict::EmitFailed)?;
    let refused: [u32; 4] = view.load(headers.l4()).ok_or(Verdict::EmitFailed)?;
    let answer = headers.tuple.reversed();
    let flags = headers.tcp_flags;
    let (seq, ack, answer_flags) = if flags & tcp_flag::ACK != 0 {
        (refused[2], 0, tcp_flag::RST)
    } else {
        // Acknowledges everything that the segment occupies, SYN and FIN included.
        let headers_len = headers.l4() - headers.l3() + usize::from(headers.transport_len);
        let payload = headers.ip_len.saturating_sub(headers_len as u32);
        let length =
            payload + u32::from(flags & tcp_flag::SYN != 0) + u32::from(flags & tcp_flag::FIN != 0);
        let ack = u32::from_be(refused[1]).wrapping_add(length).to_be();
        (0, ack, tcp_flag::RST | tcp_flag::ACK)
    };
    let [a, b] = answer.src_port.word().to_ne_bytes();
    let [c, d] = answer.dst_port.word().to_ne_bytes();
    let mut tcp = [
        u32::from_ne_bytes([a, b, c, d]),
        seq,
        ack,
        u32::from_ne_bytes([(TCP_LEN as u8 / 4) << 4, answer_flags, 0, 0]),
        0,
    ];
    let total = sum(&tcp) + pseudo(&answer, answer.protocol, TCP_LEN);
    let [high, low] = checksum::finish(total).to_ne_bytes();
    tcp[4] = u32::from_ne_bytes([high, low, 0, 0]);

    // The link header stays, tags included, but for the addresses.
    let l4 = headers.l3() + network_len(answer.family());
    frame.reshape(0, l4 + TCP_LEN)?;
    frame.store(0, [src, dst])?;
    frame.network(headers.l3(), &answer, answer.protocol, TCP_LEN)?;
    frame.store(l4, tcp)
}

/// Answers with an ICMP error of this type and code, `word` behind its checksum.
#[inline(always)]
fn error<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    [kind, code]: [u8; 2],
    word: u32,
) -> Result<(), Verdict> {
    let answer = headers.tuple.reversed();
    let family = answer.family();
    let protocol = icmp_of(family);
    let (l3, new) = (headers.l3(), network_len(family) + ICMP_LEN);
    let quoted = (headers.ip_len as usize).min(room(family));
    // New headers go in front; the packet's own stay where they are.
    frame.reshape(new, l3 + new + quoted)?;
    let mut total = u64::from(u32::from_ne_bytes([kind, code, 0, 0])) + u64::from(word);
    if family == Family::V6 {
        total += pseudo(&answer, protocol, ICMP_LEN + quoted);
    }
    let quote = l3 + new;
    let view = frame.context().view;
    if view.len() != quote + quoted {
        return Err(Verdict::EmitFailed);
    }
    // Ends with the frame and not at `quoted`, and carries at once. So the verifier knows the same
    // after any number of words, and walks what follows only once.
    let mut words = 0_u32;
    for word in 0..QUOTE_WORDS {
        let Some(bytes) = view.load::<u32>(quote + word * 4) else {
            break;
        };
        let sum = u64::from(words) + u64::from(bytes);
        words = (sum + (sum >> 32)) as u32;
    }
    total += u64::from(words);
    // What is left of a packet that is quoted whole.
    let whole = quoted & !3;
    for byte in 0..3 {
        if whole + byte >= quoted {
            break;
        }
        let last: u8 = view.load(quote + whole + byte).ok_or(Verdict::EmitFailed)?;
        let mut bytes = [0; 4];
        bytes[byte] = last;
        total += u64::from(u32::from_ne_bytes(bytes));
    }
    let [a, b] = checksum::finish(total).to_ne_bytes();
    link(frame, l3, new)?;
    frame.network(l3, &answer, protocol, ICMP_LEN + quoted)?;
    let message = [u32::from_ne_bytes([kind, code, a, b]), word];
    frame.store(l3 + network_len(family), message)
}

/// Copies the link header of `len` bytes from `from` to the front, the addresses swapped.
#[inline(always)]
fn link<F: Frame>(frame: &mut F, len: usize, from: usize) -> Result<(), Verdict> {
    let [dst, src]: [[u8; 6]; 2] = frame.context().view.load(from).ok_or(Verdict::EmitFailed)?;
    frame.store(0, [src, dst])?;
    for word in 0..LINK_WORDS {
        let at = 12 + 2 * word;
        if at >= len {
            break;
        }
        let bytes: u16 = frame
            .context()
            .view
            .load(from + at)
            .ok_or(Verdict::EmitFailed)?;
        frame.store(at, bytes)?;
    }
    Ok(())
}
