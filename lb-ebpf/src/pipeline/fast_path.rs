//! The short way of most packets: those for nobody here, and those of flows that their slot or their
//! record says all about. Whatever is not plain takes the long way, which comes to the same.

use aya_ebpf::{bindings::xdp_action, programs::TcContext};
use lb_common::{
    Addr, Backend, BackendId, Entry, Flow, FlowState, Frontend, Hook, Mode, Near, Port, Verdict,
    device::{handing, is_handed},
    filter,
    frontend_cache::{Found, Place},
    next_hop, path_probe, tunnel,
};

use crate::{
    conntrack::{entry, flow, host_flow, pod_ip, reply_filter, table},
    forward::{fib, next_hop_cache, offload},
    maps::{FILTER, FLOWS, FRONTENDS, NEAR, NEAR_FRONTENDS, NEAR_SOURCES},
    packet::{
        frame::{Context, Frame, Tag},
        headers::Headers,
        simple::{Network, Plain, network, transport},
        view::View,
    },
    service::slots,
    support::{block, counters, scratch::Work},
};

/// In place of an action: [`wrap`] is to follow.
pub const WRAP: u32 = 0xfe;

/// How a packet goes on.
struct Course {
    id: BackendId,
    backend: &'static Backend,
    mode: Mode,
    /// The client's port as a backend on this node sees it.
    port: Port,
}

/// What comes in at XDP: its action if this is all about it.
#[inline(always)]
pub fn run(ctx: Context<'_>) -> Option<u32> {
    let network = network(ctx)?;
    if is_others(Hook::Xdp, &network.dst) {
        counters::verdict(Hook::Xdp, Verdict::NotOurs, network.end as u64);
        return Some(xdp_action::XDP_PASS);
    }
    let packet = transport(ctx.view, &network)?;
    let own = mac(ctx.view, 0)?;
    let near = block::entry(&NEAR, ctx.ifindex % Near::LEN as u32)?;
    if packet.ttl <= 1 || !near.takes(ctx.ifindex, own) {
        return None;
    }
    let tuple = &packet.tuple;
    let frontend = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
    let Some(entry) = entry(&frontend) else {
        return answer(ctx, &packet, own);
    };
    if !entry.is_plain() {
        return None;
    }
    let course = match by_slot(&packet, entry) {
        Some(course) => course,
        None => by_record(&packet, entry)?,
    };
    let Course {
        id,
        backend,
        mode,
        port,
    } = course;
    let (action, verdict) = match mode {
        Mode::Dsr => (
            hand_over(ctx, &packet, (id, backend), own)?,
            Verdict::ForwardDsr,
        ),
        Mode::Local if packet.redirect(ctx.view, port, backend) => {
            (xdp_action::XDP_PASS, Verdict::ForwardLocal)
        }
        Mode::Nat => (send(ctx, &packet, id, own)?, Verdict::ForwardNat),
        Mode::Local => return None,
    };
    let bytes = packet.end as u64;
    counters::verdict(Hook::Xdp, verdict, bytes);
    counters::request(entry.service(), id, bytes);
    if packet.opens() {
        counters::flow(entry.service(), id);
    }
    Some(action)
}

/// Sends a packet inside another one, by the link addresses that its frame has now; gives the action.
#[inline(always)]
pub fn wrap<F: Frame>(frame: &mut F) -> Option<u32> {
    let link: [u32; 3] = frame.context().view.load(0)?;
    let (headers, work) = (Headers::of(F::HOOK).ok()?, Work::of(F::HOOK).ok()?);
    crate::forward::gue::wrap(frame, headers, work).ok()?;
    frame.store(0, link).ok()?;
    Some(xdp_action::XDP_TX)
}

/// The way to the service of a frontend.
#[inline(always)]
fn entry(frontend: &Frontend) -> Option<Entry> {
    let place = Place::new(frontend);
    match block::entry(&NEAR_FRONTENDS, place.index)?.find(&place) {
        Found::Entry(entry) => Some(entry),
        // SAFETY: the value is one word.
        Found::Shared => unsafe { FRONTENDS.get(frontend) }.copied(),
        Found::Nothing => None,
    }
}

/// How a packet goes whose slot says all about it.
#[inline(always)]
fn by_slot(packet: &Plain, entry: Entry) -> Option<Course> {
    let place = slots::fixed(&packet.tuple, slots::table(entry.service()));
    if !place.slot.is_settled() || host_flow::is_adopted(&packet.tuple) {
        return None;
    }
    let id = place.slot.current();
    let backend = flow::backend(id)?;
    let mode = backend.mode();
    let unrecorded = match mode {
        Mode::Dsr => true,
        // Not even that is looked up which may be a record of another flow.
        Mode::Local => {
            packet.is_tcp()
                && !packet.opens()
                && flow::is_restored(backend, entry, &packet.tuple)
                && !reply_filter::may_be(&packet.tuple)
        }
        Mode::Nat => false,
    };
    unrecorded.then_some(Course {
        id,
        backend,
        mode,
        port: packet.tuple.src_port,
    })
}

/// How one goes that changes nothing in what its record says, but for how long that counts. By
/// `nat` it is in [`Work::to`] as the backend shall see it.
#[inline(always)]
fn by_record(packet: &Plain, entry: Entry) -> Option<Course> {
    if packet.turns() {
        return None;
    }
    let now = flow::now();
    let found = table::find(&FLOWS, &table::key(&packet.tuple))?;
    let flow = Flow::read(found.cell);
    if flow.is_expired(now) || flow.state.is_closing() {
        return None;
    }
    let backend = match packet.is_tcp() {
        true => flow::backend(flow.backend)?,
        false => flow::answering_backend(flow.backend)?,
    };
    let mode = flow::mode(backend, flow.state);
    if mode == Mode::Nat {
        // A flow to a peer may go by another way than what is handed over to it.
        if backend.mode() != Mode::Nat || flow.source == 0 {
            return None;
        }
        let to = &mut Work::of(Hook::Xdp).ok()?.to;
        flow::redirect(to, &packet.tuple, backend, Mode::Nat);
        let source = block::entry(&NEAR_SOURCES, flow.source.into())?;
        to.src = source.by_words();
        to.src_port = flow.port;
    }
    let nat = flow.state.has(FlowState::NAT);
    let restored = !nat && flow::is_restored(backend, entry, &packet.tuple);
    let state = flow::seen(flow.state, packet.flags, mode == Mode::Dsr || restored);
    if state != flow.state {
        return None;
    }
    flow::refresh(found, state, packet.is_tcp(), now);
    Some(Course {
        id: flow.backend,
        backend,
        mode,
        port: if nat {
            flow.port
        } else {
            packet.tuple.src_port
        },
    })
}

/// A packet that is for no frontend: the reply of a backend elsewhere becomes its frontend's.
#[inline(always)]
fn answer(ctx: Context<'_>, packet: &Plain, own: u64) -> Option<u32> {
    let is_wrapped = packet.tuple.dst_port == tunnel::PORT;
    if packet.turns() || is_wrapped || is_handed(mac(ctx.view, 6)?) {
        return None;
    }
    let answer = entry::answer(&packet.tuple)?;
    let now = flow::now();
    if !answer.is_fresh(now) {
        let (found, _) = entry::find_reply(&packet.tuple)?;
        let flow = Flow::read(found.cell);
        let state = flow.state.after_backend(packet.flags);
        if flow.is_expired(now) || flow.state.is_closing() || state != flow.state {
            return None;
        }
        if flow::refresh(found, state, packet.is_tcp(), now) {
            answer.note(now, state, packet.is_tcp());
        }
    }
    let work = Work::of(Hook::Xdp).ok()?;
    let reply = answer.reply;
    work.to = reply.from.reversed();
    work.hop = work.to.dst;
    let (service, backend) = (reply.service, reply.backend);
    // Not by nat: its destination is its client as it is.
    if !answer.is_still() || work.to.dst.difference(&packet.tuple.dst) == 0 {
        return None;
    }
    let hop = next_hop_cache::to_client(ctx, packet, work)?;
    if !packet.send(ctx.view, &work.to) || !link(ctx.view, hop, own) {
        return None;
    }
    let bytes = packet.end as u64;
    counters::verdict(Hook::Xdp, Verdict::ReplyNat, bytes);
    counters::reply(service, backend, bytes);
    Some(xdp_action::XDP_TX)
}

/// The action for a packet at TC ingress that is for nobody here, or for a pod that it goes to past the
/// stack; it is counted then.
#[inline(always)]
pub fn come<F: Frame>(frame: &mut F) -> Option<i32> {
    let network = network(frame.context())?;
    let action = match enter_by(frame, &network) {
        Some(action) => action,
        None if is_others(Hook::TcIngress, &network.dst) => F::PASS,
        None => return None,
    };
    counters::verdict(Hook::TcIngress, Verdict::NotOurs, network.end as u64);
    Some(action)
}

/// Sends what is for a backend on this node to it past the stack, if it may; gives the action.
#[inline(always)]
pub fn enter<F: Frame>(frame: &mut F) -> Option<i32> {
    let network = network(frame.context())?;
    enter_by(frame, &network)
}

#[inline(always)]
fn enter_by<F: Frame>(frame: &mut F, network: &Network) -> Option<i32> {
    if !offload::is_on() || network.ttl <= 1 || is_others(Hook::TcEgress, &network.dst) {
        return None;
    }
    let packet = transport(frame.context().view, network)?;
    let exit = offload::exit(frame.context(), &packet)?;
    frame.hop(network.dst.family(), network.ttl).ok()?;
    Some(offload::deliver(exit.ifindex))
}

/// Whether a packet that came in without a link header is for nobody here.
#[inline(always)]
pub fn passes_bare(ctx: &TcContext) -> bool {
    // SAFETY: of this run's context, and nothing moves the packet before the view ends.
    let view = unsafe { View::new(ctx.data(), ctx.data_end()) };
    let version = view.load::<u8>(0).unwrap_or_default() >> 4;
    let dst = match version {
        4 => view.load(16).map(Addr::from_v4_word),
        6 => view.load(24).map(Addr::from_words),
        _ => None,
    };
    dst.is_some_and(|dst| is_others(Hook::Xdp, &dst))
}

/// The next step for a packet after the fast path of TC egress.
pub enum Egress {
    /// The packet leaves.
    Pass = 1,
    /// The packet is a restored reply, whose route is to be checked or learned.
    CheckRoute = 2,
    /// The packet is the stack's, from an address that Naru may use too.
    Track = 3,
}

/// Handles a packet at TC egress, and restores it if it is a local backend's reply. Returns `None` if
/// it needs the slow path.
#[inline(always)]
pub fn reply<F: Frame>(frame: &mut F) -> Option<Egress> {
    let network = network(frame.context())?;
    if is_others(Hook::TcEgress, &network.src) {
        // The filter of XDP holds every address that Naru uses.
        let tracks =
            !frame.context().has_tag(Tag::Inspected) && !is_others(Hook::Xdp, &network.src);
        if tracks {
            let packet = transport(frame.context().view, &network)?;
            packet.describe(Headers::of(Hook::TcEgress).ok()?);
            Work::of(Hook::TcEgress).ok()?.from_stack = 1;
        }
        counters::verdict(Hook::TcEgress, Verdict::NotOurs, network.end as u64);
        return Some(if tracks { Egress::Track } else { Egress::Pass });
    }
    let packet = transport(frame.context().view, &network)?;
    if packet.turns() {
        offload::forget(&packet);
    }
    restore(frame, &packet, false)?;
    Some(match offload::is_on() || fib::is_by_source() {
        true => Egress::CheckRoute,
        false => Egress::Pass,
    })
}

/// Something if a local backend's reply has become its frontend's, on its next hop if `hop`.
#[inline(always)]
fn restore<F: Frame>(frame: &mut F, packet: &Plain, hop: bool) -> Option<()> {
    // By a connection that it opens itself the backend is a client.
    if packet.opens() {
        return None;
    }
    let primary = pod_ip::primary(&packet.tuple)?;
    let headers = Headers::of(F::HOOK).ok()?;
    packet.describe(headers);
    let (mut service, mut backend) = (primary.service, primary.backend);
    let mut to = packet.tuple;
    if reply_filter::may_be(&packet.tuple) {
        (service, backend) = flow::find_reply(headers, flow::now(), &mut to)?;
        if path_probe::has(to.dst_port) {
            return None;
        }
    } else if packet.is_tcp() && pod_ip::restores(primary) {
        to.src = primary.addr;
        to.src_port = primary.port;
    } else {
        return None;
    }
    // Where it stays a backend's own, it would be taken for another reply where it leaves.
    if hop && to.src.difference(&packet.tuple.src) == 0 {
        return None;
    }
    frame.rewrite(headers, &to, hop).ok()?;
    crate::forward::gue::limit(frame, headers);
    let bytes = packet.end as u64;
    counters::reply(service, backend, bytes);
    counters::verdict(Hook::TcEgress, Verdict::ReplyLocal, bytes);
    Some(())
}

/// Where a pod's packet comes in: sends a reply to its client, past the stack if it may; gives the
/// action.
#[inline(always)]
pub fn leave<F: Frame>(frame: &mut F) -> Option<i32> {
    let packet = of_backend(frame.context(), |it| it.src)?;
    if packet.ttl <= 1 {
        return None;
    }
    let exit = offload::exit(frame.context(), &packet)?;
    restore(frame, &packet, true)?;
    let work = Work::of(F::HOOK).ok()?;
    work.link = [exit.to, exit.from].map(|mac| {
        let [a, b, c, d, e, f, ..] = mac.to_le_bytes();
        [a, b, c, d, e, f]
    });
    frame.hand_over(exit.ifindex, &work.link).ok()
}

/// Where a client's packet leaves to a pod: learns how.
#[inline(always)]
pub fn delivered(ctx: Context<'_>) -> Option<()> {
    let packet = of_backend(ctx, |it| it.dst)?;
    if packet.turns() {
        offload::forget(&packet);
    } else if offload::is_from_outside(ctx) {
        let headers = Headers::of(Hook::TcEgress).ok()?;
        packet.describe(headers);
        offload::learn(ctx, headers, true)?;
    }
    Some(())
}

/// A plain packet of which one address is a local backend's.
#[inline(always)]
fn of_backend(ctx: Context<'_>, addr: impl Fn(&Network) -> Addr) -> Option<Plain> {
    let network = network(ctx).filter(|it| !is_others(Hook::TcEgress, &addr(it)))?;
    transport(ctx.view, &network)
}

/// Whether an address is surely nothing to a hook.
#[inline(always)]
fn is_others(hook: Hook, addr: &Addr) -> bool {
    let (word, bit) = filter::place(hook, addr);
    block::entry(&FILTER, word).is_some_and(|word| word & bit == 0)
}

/// The frame goes to the node of a `dsr` backend, by a way that was looked up a moment ago.
#[inline(always)]
fn hand_over(
    ctx: Context<'_>,
    packet: &Plain,
    (id, backend): (BackendId, &Backend),
    own: u64,
) -> Option<u32> {
    let hop = next_hop_cache::to_backend(ctx, packet, id)?;
    let from = mac(ctx.view, 6)?;
    if hop & next_hop::TUNNEL != 0 {
        let is_there = packet.tuple.src.difference(&backend.via) == 0;
        if is_there || is_handed(from) {
            return None;
        }
        packet.describe(Headers::of(Hook::Xdp).ok()?);
        let work = Work::of(Hook::Xdp).ok()?;
        (work.hop, work.returns) = (backend.via.by_words(), 0);
        return link(ctx.view, hop & !next_hop::TUNNEL, own).then_some(WRAP);
    }
    // To where it comes from it takes another way, and what a peer handed over stays here.
    if from == hop || is_handed(from) {
        return None;
    }
    link(ctx.view, hop, handing(own)).then_some(xdp_action::XDP_TX)
}

/// The packet goes to a backend elsewhere as one of this node's.
#[inline(always)]
fn send(ctx: Context<'_>, packet: &Plain, id: BackendId, own: u64) -> Option<u32> {
    let hop = next_hop_cache::to_backend(ctx, packet, id)?;
    if is_handed(mac(ctx.view, 6)?) {
        return None;
    }
    let sent = packet.send(ctx.view, &Work::of(Hook::Xdp).ok()?.to) && link(ctx.view, hop, own);
    sent.then_some(xdp_action::XDP_TX)
}

/// Writes the link addresses of a frame, each as a [`word`].
#[inline(always)]
#[must_use]
fn link(view: View<'_>, to: u64, from: u64) -> bool {
    let ([a, b, c], [d, e, f]) = (halves(to), halves(from));
    view.store(0, [a, b, c, d, e, f])
}

/// The hardware address at an offset, as a [`word`].
#[inline(always)]
fn mac(view: View<'_>, offset: usize) -> Option<u64> {
    let [a, b, c] = view.load::<[u16; 3]>(offset)?.map(u16::from_le);
    Some(u64::from(a) | u64::from(b) << 16 | u64::from(c) << 32)
}

/// A hardware address as it stands in frames.
#[inline(always)]
const fn halves(word: u64) -> [u16; 3] {
    [
        (word as u16).to_le(),
        ((word >> 16) as u16).to_le(),
        ((word >> 32) as u16).to_le(),
    ]
}
