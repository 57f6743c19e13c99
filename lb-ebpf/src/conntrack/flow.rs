//! Flows: which backend serves one, and which flow a reply belongs to.

use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_ktime_get_coarse_ns};
use lb_common::{
    Addr, Backend, BackendId, Ends, Entry, Flow, FlowState, Mode, Protocol, SnatSource, Tuple,
    device::LOW_PORTS,
    flow::{self, tcp_flag, tick},
};

use crate::{
    conntrack::{
        entry::{self, Yields},
        pod_ip, reply_filter, snat,
        table::{self, Found},
        vip_clients,
    },
    maps::{BACKENDS, CLOCK, FLOWS, LEAVE_GONE, NEAR_SOURCES, dry_run},
    packet::{headers::Headers, view::opaque},
    support::{
        block, counters,
        scratch::{Recorded, Work},
    },
};

/// The current tick of the flows' clock, as this CPU has read it in this jiffy, or in the one
/// before where the clock was about to move: jiffies need no call.
#[inline(always)]
pub fn now() -> u32 {
    // SAFETY: a helper without arguments.
    let jiffies = unsafe { bpf_jiffies64() } << 32;
    // SAFETY: as above.
    let ask = || tick(unsafe { bpf_ktime_get_coarse_ns() });
    let Some(read) = CLOCK.get_ptr_mut(0) else {
        return ask();
    };
    // SAFETY: this CPU's copy. A process that connects may be interrupted here: one word is read
    // and stored as a whole.
    let word = unsafe { read.read_volatile() };
    if word >> 32 << 32 == jiffies {
        return word as u32;
    }
    let now = ask();
    // SAFETY: as above.
    unsafe { read.write_volatile(jiffies | u64::from(now)) };
    now
}

/// What the flow table says of a packet from a client.
pub enum Known {
    /// A live flow's backend; how it is reached is in [`Work::mode`], the packet as it sees
    /// it in [`Work::to`].
    Live(&'static Backend),
    /// A flow whose backend is gone.
    Orphan,
    /// One that began at the node that had the VIP before.
    Former,
    /// Nothing, or nothing that still counts.
    Unknown,
}

/// A backend entry that serves flows of exactly this id.
#[inline(always)]
pub fn backend(id: BackendId) -> Option<&'static Backend> {
    BACKENDS
        .get(id.index())
        .filter(|backend| backend.serves(id))
}

/// The same, of those that answer as far as is known.
#[inline(always)]
pub fn answering_backend(id: BackendId) -> Option<&'static Backend> {
    BACKENDS
        .get(id.index())
        .filter(|backend| backend.answers(id))
}

/// The backend that a known flow goes on with, which may be gone where connections are
/// left to such: it is the one that they began with, and answers them as long as it can.
#[inline(always)]
pub fn kept_backend(id: BackendId, protocol: u8) -> Option<&'static Backend> {
    let left = LEAVE_GONE.load() != 0 && protocol == Protocol::Tcp as u8;
    BACKENDS
        .get(id.index())
        .filter(|backend| backend.serves(id) || left && backend.is(id) && !id.is_none())
}

/// Looks the client's packet up and keeps the flow it belongs to fresh: only if that has a port of its
/// own where `nat` says so.
#[inline(always)]
pub fn find(headers: &Headers, now: u32, nat: bool, work: &mut Work) -> Known {
    let Some((found, ends)) = entry::find(&headers.tuple) else {
        return Known::Unknown;
    };
    let flow = Flow::read(found.cell);
    if flow.is_expired(now) || nat && !flow.state.has(FlowState::NAT) {
        return Known::Unknown;
    }
    if headers.opens() && flow.state.is_closing() {
        return Known::Unknown;
    }
    if flow.backend == BackendId::FORMER && !headers.opens() {
        refresh(
            found,
            seen(flow.state, headers.tcp_flags, true),
            headers.is_tcp(),
            now,
        );
        return Known::Former;
    }
    // A client that tries to connect once more, or that has no connection, is better off
    // elsewhere than with a backend that does not answer.
    let kept = if headers.opens() || headers.tuple.protocol == Protocol::Udp as u8 {
        answering_backend(flow.backend)
    } else {
        kept_backend(flow.backend, headers.tuple.protocol)
    };
    let Some(backend) = kept else {
        return Known::Orphan;
    };
    let (mode, nat) = (mode(backend, flow.state), flow.state.has(FlowState::NAT));
    if nat {
        work.to = ends.to;
        if !table::is_still(&FLOWS, found) {
            return Known::Unknown;
        }
    } else {
        redirect(&mut work.to, &headers.tuple, backend, mode);
    }
    let restored = !nat && is_restored(backend, work.arrival.entry, &headers.tuple);
    let state = seen(flow.state, headers.tcp_flags, mode == Mode::Dsr || restored);
    refresh(found, state, headers.is_tcp(), now);
    work.mode = mode as u32;
    Known::Live(backend)
}

/// Notes that a packet in tick `now` has brought a flow to `state`; tells whether that is known now.
#[inline(always)]
pub fn refresh(found: Found, state: FlowState, tcp: bool, now: u32) -> bool {
    let flow = Flow::read(found.cell).refreshed(now, state, tcp);
    !dry_run() && table::change(&FLOWS, found, flow.cell(found.cell.0[0]))
}

/// How the packets of a flow in `state` reach its backend: `nat` where the flow was begun so,
/// though the backend is on a peer.
#[inline(always)]
pub fn mode(backend: &Backend, state: FlowState) -> Mode {
    match backend.mode() {
        Mode::Dsr if state.has(FlowState::NAT) => Mode::Nat,
        mode => mode,
    }
}

/// Whether replies of a local backend to what the `client` sends by `entry` are restored without a
/// record.
#[inline(always)]
pub fn is_restored(backend: &Backend, entry: Entry, client: &Tuple) -> bool {
    backend.restored != 0 && !entry.is_recorded() && client.src_port.get() >= LOW_PORTS
}

/// The state of a flow after a packet from its client, who is `alone` where nobody sees which
/// flow the replies are of.
#[inline(always)]
pub fn seen(state: FlowState, tcp_flags: u8, alone: bool) -> FlowState {
    if alone {
        state.after_client_alone(tcp_flags)
    } else {
        state.after_client(tcp_flags)
    }
}

/// Writes the client's packet to `to` as a backend shall see it, in a mode that leaves its source
/// as it is.
#[inline(always)]
pub fn redirect(to: &mut Tuple, client: &Tuple, backend: &Backend, mode: Mode) {
    *to = *client;
    if mode != Mode::Dsr {
        to.dst = backend.addr.by_words();
        to.dst_port = backend.port;
    }
}

/// Begins a flow to a `local` backend, or goes on with one that has no record; the packet as it
/// shall see it is in [`Work::to`]. It is recorded where `records` says so, or where its replies
/// need that. False where the backend might see two flows as one, since the client may use one port
/// towards two frontends of it, or towards a frontend and itself.
#[inline(always)]
pub fn create_local(
    headers: &Headers,
    entry: Entry,
    backend: &Backend,
    records: bool,
    now: u32,
    work: &mut Work,
) -> bool {
    let client = &headers.tuple;
    let restored = is_restored(backend, entry, client);
    vip_clients::greet(&client.src);
    // Of the primary frontend's flows from such a port there is no record.
    let unseen = backend.restored != 0 && client.src_port.get() >= LOW_PORTS;
    if headers.opens() && entry.is_recorded() && unseen {
        return false;
    }
    begin(headers, backend, restored, now, work);
    redirect(&mut work.to, client, backend, Mode::Local);
    // Where another's connection was closed, the backend's socket may be in TIME_WAIT: it would not
    // take this one, and the client would try again after a second.
    let free = entry::is_free(headers, now, Yields::Nothing as u32, work);
    if !free || headers.opens() && pod_ip::is_open(&work.reply_key, now) {
        return false;
    }
    if restored {
        pod_ip::forget(&work.reply_key);
    }
    if records || !restored {
        let ways = if restored {
            Recorded::OneWay
        } else {
            Recorded::BothWays
        };
        work.begun.records(ways, entry.service());
    } else {
        entry::forget_held(work);
        counters::begun(headers, entry.service(), backend.id);
    }
    true
}

/// Begins a flow to a `dsr` backend, and records it where `records` says so. Its replies do not
/// come by.
#[inline(always)]
pub fn create_dsr(
    headers: &Headers,
    service: u32,
    backend: &Backend,
    records: bool,
    now: u32,
    work: &mut Work,
) {
    if !records {
        counters::begun(headers, service, backend.id);
        return;
    }
    begin(headers, backend, true, now, work);
    work.begun.held = Ends::NONE;
    work.begun.records(Recorded::OneWay, service);
}

/// Begins a flow to a backend by a port of `source`, which [`snat::try_port`] then finds, and records it; the
/// packet as it shall see it is in [`Work::to`].
#[inline(always)]
pub fn create_nat(
    headers: &Headers,
    service: u32,
    backend: &Backend,
    source: &SnatSource,
    now: u32,
    work: &mut Work,
) {
    begin(headers, backend, false, now, work);
    work.begun.records(Recorded::BothWays, service);
    work.begun.flow.state.0 |= FlowState::NAT.0;
    redirect(&mut work.to, &headers.tuple, backend, Mode::Nat);
    work.to.src = source.addr;
    let here = backend.mode() == Mode::Local;
    if here {
        reply_filter::note(&headers.tuple);
    } else {
        work.begun.flow.source = near_source(&source.addr);
    }
    work.ports.here = here.into();
    work.ports
        .start_search(&headers.tuple, source.first_port, source.ports);
    if here {
        // One for each that clients use: where a connection is over, the next one from the same port
        // fits what the backend's socket knows of it (TIME_WAIT), and no other does.
        let mut offset = u32::from(headers.tuple.src_port.get()) & u32::from(LOW_PORTS - 1);
        if offset >= work.ports.count {
            offset -= work.ports.count;
        }
        work.ports.preferred = work.ports.first + offset;
    } else if headers.is_tcp() {
        // UDP has no TIME_WAIT, and its ports should stay hard to guess (RFC 6056).
        snat::prefer_oldest_port(backend.id, &mut work.ports);
    }
}

/// Where the address stands that a `nat` flow comes from; 0 where another one does.
#[inline(always)]
fn near_source(addr: &Addr) -> u8 {
    let place = flow::source(addr);
    let stands = block::entry(&NEAR_SOURCES, place.into()).unwrap_or_default();
    let differs = addr.difference(&stands);
    // 0 alone is less than 1; a branch would be one in all that follows.
    let same = opaque(u64::from(differs)).wrapping_sub(1) >> 63;
    place * same as u8
}

/// Records of a connection that it began at the node that had the VIP before.
#[inline(always)]
pub fn create_former(headers: &Headers, now: u32, work: &mut Work) {
    work.begun.flow = Flow::new(
        BackendId::FORMER,
        now,
        seen(FlowState::default(), headers.tcp_flags, true),
        headers.is_tcp(),
    );
    work.begun.held = Ends::NONE;
    work.begun.records(Recorded::OneWay, 0);
}

/// Fills [`Work::begun`] for one that begins, of whose replies nobody is told where it is `alone`.
#[inline(always)]
fn begin(headers: &Headers, backend: &Backend, alone: bool, now: u32, work: &mut Work) {
    let state = seen(FlowState::default(), headers.tcp_flags, alone);
    work.begun.flow = Flow::new(backend.id, now, state, headers.is_tcp());
}

/// Finds the flow that a backend's packet belongs to and keeps it fresh. The packet as its client
/// shall see it is in `to` then; service and backend are for the counters.
#[inline(always)]
pub fn find_reply(headers: &Headers, now: u32, to: &mut Tuple) -> Option<(u32, BackendId)> {
    let answer = entry::answer(&headers.tuple)?;
    let flags = headers.tcp_flags;
    if !answer.is_fresh(now) || tcp_flag::turns(flags) {
        let (found, ends) = entry::find_reply(&headers.tuple)?;
        let flow = Flow::read(found.cell);
        // A backend that opens a connection anew answers a client that reached it directly, by a
        // port that the flow had before: so is all that follows.
        let opens = flags & tcp_flag::SYN != 0;
        let over = flow.is_expired(now) && !flow.state.has(FlowState::NAT);
        if !dry_run() && opens && (flow.state.is_left() || over) {
            entry::forget_reply(ends.reply, found.place);
            return None;
        }
        let state = flow.state.after_backend(flags);
        if refresh(found, state, headers.is_tcp(), now) {
            answer.note(now, state, headers.is_tcp());
        }
    }
    let reply = answer.reply;
    *to = reply.from.reversed();
    let (service, backend) = (reply.service, reply.backend);
    answer.is_still().then_some((service, backend))
}
