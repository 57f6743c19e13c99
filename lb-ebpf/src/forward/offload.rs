//! Packets to and from pods of this node that go past its stack: as that has let one of their flow
//! through a moment ago. Those that open or end a connection never do.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_redirect_peer};
use lb_common::{
    Offload, Tuple,
    flow::tcp_flag,
    hash,
    offload::{self, Exit},
};

use crate::{
    forward::next_hop_cache,
    maps::{ADMISSIONS, DEVICES, OFFLOAD, OFFLOADS, PODS, SECRET},
    packet::{frame::Context, headers::Headers, protocol::ETH_LEN, simple::Plain},
    support::block,
};

/// Whether any packet may go past the stack.
#[inline(always)]
pub fn is_on() -> bool {
    OFFLOAD.load() != 0 && PODS.get(0).is_some_and(|it| *it != 0)
}

/// The key of a flow's packets in one direction, and where their entry stands.
#[inline(always)]
fn place(tuple: &Tuple) -> Option<(u64, *mut Offload)> {
    let key = hash::tuple_hash(tuple, SECRET.get(0).copied()?);
    let index = hash::reduce(key, offload::LEN as u32);
    Some((key, block::place(&OFFLOADS, index)?))
}

/// How a packet leaves past the stack, if it may.
#[inline(always)]
pub fn exit(ctx: Context<'_>, packet: &Plain) -> Option<Exit> {
    if !is_on() || packet.turns() {
        return None;
    }
    let (key, place) = place(&packet.tuple)?;
    // SAFETY: words of a map value; what they say tells whether they are of one moment.
    let known = unsafe { place.read_volatile() };
    known.exit(key, next_hop_cache::tag(), len(ctx, packet))
}

/// Bytes behind the link header, of the longest packet that this one leaves as.
#[inline(always)]
fn len(ctx: Context<'_>, packet: &Plain) -> u32 {
    // SAFETY: a field of this run's context, which is TC's.
    match unsafe { (*ctx.raw.cast::<__sk_buff>()).gso_size } {
        0 => (packet.end - ETH_LEN) as u32,
        segment => (packet.l4 + packet.header - ETH_LEN) as u32 + segment,
    }
}

/// Learns how a packet leaves that the stack has sent: a client's where it goes `to_pod`.
#[inline(always)]
pub fn learn(ctx: Context<'_>, headers: &Headers, to_pod: bool) -> Option<()> {
    if !is_on() || tcp_flag::turns(headers.tcp_flags) {
        return None;
    }
    let (key, place) = place(&headers.tuple)?;
    let [to, from] = [0, 6].map(|at| {
        let [a, b, c] = ctx.view.load::<[u16; 3]>(at)?.map(u16::from_le);
        Some(u64::from(a) | u64::from(b) << 16 | u64::from(c) << 32)
    });
    let seen = Exit {
        ifindex: ctx.ifindex,
        to: to?,
        from: from?,
        len: ctx.packet_len(headers),
    };
    // SAFETY: as above.
    let known = unsafe { place.read_volatile() };
    let learned = known.learn(key, next_hop_cache::tag(), &seen, !headers.is_tcp());
    if let Some(entry) = learned.entry {
        // SAFETY: as above.
        unsafe { place.write_volatile(entry) };
    }
    if learned.asks {
        let client = match to_pod {
            true => headers.tuple,
            false => headers.tuple.reversed(),
        };
        // Without room it asks again in the next tick.
        let _ = ADMISSIONS.output(client, 0);
    }
    Some(())
}

/// Forgets what was known of an earlier connection: of one that begins nobody knows yet whether it may.
#[inline(always)]
pub fn forget(packet: &Plain) {
    if !is_on() || packet.flags & tcp_flag::SYN == 0 {
        return;
    }
    if let Some((key, place)) = place(&packet.tuple) {
        // SAFETY: as above.
        if unsafe { place.read_volatile() }.is_of(key) {
            // SAFETY: as above.
            unsafe { place.write_volatile(Offload::default()) };
        }
    }
}

/// Whether a packet came in by an interface that Naru is attached to.
#[inline(always)]
pub fn is_from_outside(ctx: Context<'_>) -> bool {
    // SAFETY: a field of this run's context, which is TC's.
    let ifindex = unsafe { (*ctx.raw.cast::<__sk_buff>()).ingress_ifindex };
    // SAFETY: nothing of it is read.
    unsafe { DEVICES.get(ifindex) }.is_some()
}

/// Sends the frame to the pod behind an interface; gives the action.
#[inline(always)]
pub fn deliver(ifindex: u32) -> i32 {
    // SAFETY: a helper on plain numbers.
    unsafe { bpf_redirect_peer(ifindex, 0) as i32 }
}
