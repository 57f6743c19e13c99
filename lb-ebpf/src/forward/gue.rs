//! Packets to and from nodes behind routers: each travels inside another one, see [`lb_common::tunnel`].

use lb_common::{
    Addr, AddressUse, Family, Port, Protocol, Tuple, Verdict,
    checksum::Delta,
    device::{HALF, sent_on},
    flow::tcp_flag,
    tunnel::{PORT, returns, segment, source_port},
};

use crate::{
    maps::{ADDRESSES, PEERS, SEGMENTS},
    packet::{
        frame::Frame,
        headers::Headers,
        protocol::{
            ETH_LEN, IPV4_LEN, TCP_LEN, UDP_LEN, address_offsets, ethertype_of, network_len,
        },
        simple,
    },
    support::{scratch::Work, trace},
};

/// Puts the packet into one to the node at [`Work::hop`].
#[inline(always)]
pub fn wrap<F: Frame>(frame: &mut F, headers: &Headers, work: &Work) -> Result<(), Verdict> {
    let peer = work.hop;
    // SAFETY: an entry changes with this node's own address.
    let own = unsafe { PEERS.get(&peer) }.ok_or(Verdict::NoPeer)?;
    let source = source_port(&headers.tuple, work.returns);
    let outer = Tuple::new(*own, source, peer, PORT, Protocol::Udp as u8);
    trace::wrapped(&outer);
    let (family, len) = (peer.family(), headers.ip_len as usize + UDP_LEN);
    frame.tunnel(family, true)?;
    frame.store(12, ethertype_of(family))?;
    frame.network(ETH_LEN, &outer, outer.protocol, len)?;
    // Without a checksum: the packet inside has its own (RFC 6935).
    let [a, b] = (len as u16).to_be_bytes();
    let length = u32::from_ne_bytes([a, b, 0, 0]);
    let ports = u32::from(source.word()) | u32::from(PORT.word()) << 16;
    frame.store(ETH_LEN + network_len(family), [ports, length])
}

/// Leaves a half of an IPv4 packet that is too long, as a router would that fragments it. First comes the
/// first one, whose length is most of what there is room for.
#[inline(always)]
pub fn halve<F: Frame>(frame: &mut F, headers: &mut Headers, work: &Work) -> Result<(), Verdict> {
    // SAFETY: any number is valid.
    let room = unsafe { work.fib.__bindgen_anon_1.mtu_result };
    // Offsets count in eights.
    let first = usize::from(room).saturating_sub(IPV4_LEN) & 0xff8;
    let from: [u8; 3] = frame.context().view.load(6).ok_or(Verdict::EmitFailed)?;
    let second = from == HALF;
    if first == 0 {
        return Err(Verdict::Uncut);
    }
    if !second {
        frame.store(6, HALF)?;
    }
    let whole = headers.ip_len as usize;
    frame.halve(first, second)?;
    let words: [u32; 3] = frame
        .context()
        .view
        .load(ETH_LEN)
        .ok_or(Verdict::EmitFailed)?;
    let [version, tos, a, b] = words[0].to_ne_bytes();
    let [c, d, e, f] = words[1].to_ne_bytes();
    let [ttl, protocol, g, h] = words[2].to_ne_bytes();
    let part = u16::from_be_bytes([e, f]);
    let (len, part_now) = match second {
        true => (whole.saturating_sub(first), part + (first / 8) as u16),
        false => (IPV4_LEN + first, part | 0x2000),
    };
    let [i, j] = (len as u16).to_be_bytes();
    let [k, l] = part_now.to_be_bytes();
    let change = Delta::NONE
        .word16(u16::from_ne_bytes([a, b]), u16::from_ne_bytes([i, j]))
        .word16(u16::from_ne_bytes([e, f]), u16::from_ne_bytes([k, l]));
    let [g, h] = change.apply(u16::from_ne_bytes([g, h])).to_ne_bytes();
    let words = [[version, tos, i, j], [c, d, k, l], [ttl, protocol, g, h]];
    frame.store(ETH_LEN, words.map(u32::from_ne_bytes))?;
    headers.ip_len = len as u32;
    Ok(())
}

/// Has a client that a pod here answers send no segments that do not fit into a packet between nodes: a
/// router may send them by another one at any time, and not everybody hears of the MTU by ICMP.
#[inline(always)]
pub fn limit<F: Frame>(frame: &mut F, headers: &Headers) {
    let has_options = usize::from(headers.transport_len) > TCP_LEN;
    if headers.tcp_flags & tcp_flag::SYN == 0 || !has_options {
        return;
    }
    let segments = SEGMENTS.get(0).copied().unwrap_or_default();
    let most = segment(segments, headers.tuple.family());
    if most != 0 {
        // Without that option, or where it is not the first one, ICMP has to do.
        let _ = frame.limit(headers.l4(), most);
    }
}

/// Takes a packet out of the one that a peer has sent it in: the frame is then as one that was handed
/// over. An error: it is no such packet.
#[inline(always)]
pub fn unwrap<F: Frame>(frame: &mut F) -> Result<(), Verdict> {
    let ctx = frame.context();
    let outer = simple::network(ctx).ok_or(Verdict::NotOurs)?;
    let [ports, _]: [u32; 2] = ctx.view.load(outer.l4).ok_or(Verdict::NotOurs)?;
    if outer.protocol != Protocol::Udp as u8 || (ports >> 16) as u16 != PORT.word() {
        return Err(Verdict::NotOurs);
    }
    // SAFETY: an entry changes with this node's own address.
    let own = unsafe { PEERS.get(&outer.src) }.ok_or(Verdict::NotOurs)?;
    let family = outer.dst.family();
    let inner: u8 = ctx.view.load(outer.l4 + UDP_LEN).unwrap_or_default();
    let [version, ..] = ctx.view.load::<[u8; 1]>(ETH_LEN).unwrap_or_default();
    if own.difference(&outer.dst) != 0 || inner >> 4 != version >> 4 || ctx.rewrites() != Some(true)
    {
        return Err(Verdict::NotOurs);
    }
    let (at, (_, to)) = (outer.l4 + UDP_LEN, address_offsets(family));
    let to = match family {
        Family::V4 => ctx.view.load(at + to).map(Addr::from_v4_word),
        Family::V6 => ctx.view.load(at + to).map(Addr::from_words),
    };
    // Nothing else gets past routers and firewalls this way.
    // SAFETY: the value is one word.
    let usage = to.and_then(|to| unsafe { ADDRESSES.get(&to) });
    if !usage.is_some_and(|it| it.contains(AddressUse::VIP)) {
        return Err(Verdict::NotOurs);
    }
    let [to, from]: [[u8; 6]; 2] = ctx.view.load(0).ok_or(Verdict::NotOurs)?;
    let returns = returns(Port::from_word(ports as u16));
    frame.tunnel(family, false)?;
    frame.store(0, [to, sent_on(from, returns)])?;
    frame.store(12, ethertype_of(family))
}
