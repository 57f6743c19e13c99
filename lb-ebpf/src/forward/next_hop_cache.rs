//! How frames left a moment ago: what the kernel's routing table has said need not be asked again.

use aya_ebpf::helpers::generated::bpf_jiffies64;
use lb_common::{
    BackendId, ClientHop, Hook, Hop, Mode, device::word, hash, next_hop, tunnel::overhead,
};

use crate::{
    forward::fib::{self, Way},
    maps::{BACKENDS, CLIENT_HOPS, EPOCH, FAST, HOPS, SECRET},
    packet::{frame::Context, headers::Headers, protocol::ETH_LEN, simple::Plain},
    support::{block, scratch::Work},
};

/// What a [`Hop`] must have been found under to count now. The kernel's coarsest clock needs no
/// call; its ticks take 1 to 10 ms, so that one of these lasts for 0.26 to 2.6 s.
#[inline(always)]
pub fn tag() -> u32 {
    // SAFETY: a helper without arguments.
    let jiffies = unsafe { bpf_jiffies64() };
    let epoch = EPOCH.get(0).copied().unwrap_or_default();
    next_hop::tag((jiffies >> 8) as u32, epoch)
}

/// Notes how a frame has left that went to the backend in [`Work::count`], if that has this
/// `mode`: by another one it may be reached another way.
#[inline(always)]
pub fn learn(ifindex: u32, mode: Mode, work: &Work) {
    learn_by(ifindex, mode, work, 0);
}

/// The same of a packet that has left inside another one.
#[inline(always)]
pub fn learn_tunnel(ifindex: u32, work: &Work) {
    learn_by(ifindex, Mode::Dsr, work, next_hop::TUNNEL);
}

#[inline(always)]
fn learn_by(ifindex: u32, mode: Mode, work: &Work, tunnel: u64) {
    let backend = work.count.backend.index();
    let of = BACKENDS.get(backend).map(|it| it.mode());
    if FAST.load() == 0 || work.fib.ifindex != ifindex || of != Some(mode) {
        return;
    }
    // SAFETY: any number is valid.
    let mtu = u32::from(unsafe { work.fib.__bindgen_anon_1.mtu_result });
    let room = match tunnel {
        0 => mtu,
        _ => mtu.saturating_sub(overhead(work.hop.family()) as u32),
    };
    let (Some(new), Some(hop)) = (
        Hop::new(
            word(work.fib.dmac) | tunnel,
            ifindex,
            room,
            work.arrival.tag,
        ),
        block::place(&HOPS, backend),
    ) else {
        return;
    };
    // SAFETY: two aligned words, each stored as a whole; half of a change does not count.
    unsafe { hop.write_volatile(new) };
}

/// The link address of the way to a backend that was looked up a moment ago.
#[inline(always)]
pub fn to_backend(ctx: Context<'_>, packet: &Plain, id: BackendId) -> Option<u64> {
    let len = (packet.end - ETH_LEN) as u32;
    block::entry(&HOPS, id.index())?.leads(tag(), ctx.ifindex, len)
}

/// The link address of the way that [`Work::to`] takes to a client, by the interface that it came by.
#[inline(always)]
pub fn to_client(ctx: Context<'_>, packet: &Plain, work: &mut Work) -> Option<u64> {
    let key = next_hop::client_key(&work.to, packet.tos, SECRET.get(0).copied()?);
    let place = block::place(
        &CLIENT_HOPS,
        hash::reduce(key, next_hop::CLIENT_HOPS as u32),
    )?;
    let (tag, len) = (tag(), packet.end - ETH_LEN);
    // SAFETY: words of a map value; what they say tells whether they are of one moment.
    let known = unsafe { place.read_volatile() }.leads(key, tag, ctx.ifindex, len as u32);
    if known.is_some() {
        return known;
    }
    let headers = Headers::of(Hook::Xdp).ok()?;
    headers.tos = packet.tos;
    let way = fib::lookup(ctx, headers, work, len as u16).ok()?;
    if way != Way::Resolved || work.fib.ifindex != ctx.ifindex {
        return None;
    }
    // SAFETY: any number is valid.
    let mtu = u32::from(unsafe { work.fib.__bindgen_anon_1.mtu_result });
    let to = word(work.fib.dmac);
    let hop = Hop::new(to, ctx.ifindex, mtu, tag)?;
    // SAFETY: as above.
    unsafe { place.write_volatile(ClientHop::new(key, hop)) };
    Some(to)
}
