//! Tracking of the stack's own connections, see [`lb_common::host_flow`].
//!
//! TC egress sees a connection after the socket layer or netfilter has chosen its source port. If a
//! `nat` flow already uses that tuple, the connection gets another port here, and TC ingress restores
//! the original one.

use lb_common::{
    AddressUse, Flow, FlowState, Frontend, Hook, HostFlow, Port, Tuple, Verdict,
    config::DEFAULT_SNAT_PORTS, flow::tcp_flag,
};

use crate::{
    conntrack::entry::{self, Yields},
    maps::{ADDRESSES, ADOPTIONS, FRONTENDS, HOST_FLOWS, HOST_PORTS, dry_run},
    packet::{
        frame::{Context, Tag},
        headers::Headers,
    },
    support::{
        atomic::exchange,
        plan::{Plan, Step},
        scratch::{Counted, Work},
    },
};

/// The result of looking up a packet that the stack sends.
pub enum Outbound {
    /// The packet leaves as it is.
    Unchanged,
    /// The packet leaves as [`Work::to`].
    Translated,
    /// The packet begins a connection, which needs a free port out of [`Work::ports`].
    NeedsPort,
}

/// A live entry of `HOST_FLOWS`.
struct Found {
    word: *mut u64,
    flow: HostFlow,
}

impl Found {
    /// Replaces the entry, unless another CPU has changed it since the lookup.
    #[inline(always)]
    fn update(&self, flow: HostFlow) {
        if flow != self.flow && !dry_run() {
            exchange(self.word, self.flow.0, flow.0);
        }
    }
}

#[inline(always)]
fn lookup(inbound: &Tuple, now: u32) -> Option<Found> {
    let word = HOST_FLOWS.get_ptr_mut(inbound)?.cast::<u64>();
    // SAFETY: an aligned word of a map value.
    let flow = HostFlow(unsafe { word.read_volatile() });
    (!flow.is_expired(now)).then_some(Found { word, flow })
}

#[inline(always)]
fn remove(inbound: &Tuple) {
    if !dry_run() {
        // The only failure is that the entry is gone already.
        let _ = HOST_FLOWS.remove(inbound);
    }
}

/// Finds the host flow of a packet that the stack sends. Leaves the packet's tuple on the wire in
/// [`Work::to`].
#[inline(always)]
fn lookup_outbound(outbound: &Tuple, now: u32, work: &mut Work) -> Option<Found> {
    work.to = *outbound;
    // SAFETY: the value is one aligned integer.
    if let Some(&wire_port) = unsafe { HOST_PORTS.get(outbound) } {
        work.to.src_port = Port::from_word(wire_port);
    }
    work.reply_key = work.to.reversed();
    lookup(&work.reply_key, now).filter(|found| found.flow.stack_port() == outbound.src_port)
}

/// Tracks a TCP, UDP or SCTP packet that the stack sends.
#[inline(always)]
pub fn track_outbound(headers: &Headers, now: u32, work: &mut Work) -> Outbound {
    let tuple = &headers.tuple;
    // SAFETY: the value is one word.
    let Some(&usage) = (unsafe { ADDRESSES.get(&tuple.src) }) else {
        return Outbound::Unchanged;
    };
    if usage == AddressUse::LOCAL_BACKEND {
        return Outbound::Unchanged;
    }
    work.arrival.now = now;
    let (flags, tcp) = (headers.tcp_flags, headers.is_tcp());
    match lookup_outbound(tuple, now, work) {
        // A SYN claims its port anew: a `nat` flow may have taken it in the meantime.
        Some(_) if headers.opens() => remove(&work.reply_key),
        Some(found) => {
            found.update(found.flow.after_outbound(flags, tcp, now));
            return match work.to.src_port == tuple.src_port {
                true => Outbound::Unchanged,
                false => Outbound::Translated,
            };
        }
        None if tcp && flags & tcp_flag::SYN == 0 => return Outbound::Unchanged,
        None => work.to.src_port = tuple.src_port,
    }
    if !headers.opens() {
        let source = Frontend::new(tuple.src, tuple.src_port, tuple.protocol);
        // SAFETY: the value is not read.
        if unsafe { FRONTENDS.get(source) }.is_some() {
            track_accepted(headers, now, work);
            return Outbound::Unchanged;
        }
        // A server's connection on another port cannot be mistaken for a flow of Naru's.
        if tcp {
            return Outbound::Unchanged;
        }
    }
    let (first, last) = (*DEFAULT_SNAT_PORTS.start(), *DEFAULT_SNAT_PORTS.end());
    work.ports.start_search(tuple, first, last - first + 1);
    work.ports.preferred = work.to.src_port.get().into();
    work.ports.here = 0;
    Outbound::NeedsPort
}

/// Tracks a packet that the stack sends from a frontend without opening a TCP connection. Mostly it
/// is kube-proxy's reply to a client, so its port must stay.
#[inline(always)]
fn track_accepted(headers: &Headers, now: u32, work: &mut Work) {
    work.reply_key = headers.tuple.reversed();
    if let Some((found, _)) = entry::find(&work.reply_key) {
        let flow = Flow::read(found.cell);
        if !flow.is_expired(now) && !flow.state.is_closing() {
            return;
        }
    }
    insert(headers, now, work);
}

#[inline(always)]
fn insert(headers: &Headers, now: u32, work: &Work) {
    let state = FlowState::NEW.after_client(headers.tcp_flags);
    let flow = HostFlow::new(headers.tuple.src_port, state, headers.is_tcp(), now);
    // An LRU map always makes room.
    let _ = HOST_FLOWS.insert(&work.reply_key, &flow, 0);
}

/// Records a new connection under the free port in [`Work::to`]. Returns whether that differs from
/// the port that the stack chose.
#[inline(always)]
pub fn record_outbound(headers: &Headers, work: &Work) -> Result<bool, Verdict> {
    entry::forget_held(work);
    let wire_port = work.to.src_port;
    let translated = wire_port != headers.tuple.src_port;
    if translated {
        let inserted = HOST_PORTS.insert(&headers.tuple, &wire_port.word(), 0);
        inserted.map_err(|_| Verdict::PortsExhausted)?;
    } else {
        // Mostly no earlier connection has left a translation.
        let _ = HOST_PORTS.remove(&headers.tuple);
    }
    insert(headers, work.arrival.now, work);
    Ok(translated)
}

/// Frees the tuple `inbound` for a new flow, unless a host flow needs it. `yields` is a [`Yields`].
#[inline(always)]
pub fn try_evict(inbound: &Tuple, now: u32, yields: u32) -> bool {
    let Some(found) = lookup(inbound, now) else {
        return true;
    };
    let state = found.flow.state();
    let assured = state.has(FlowState::REPLIED) && state.has(FlowState::CONFIRMED);
    let evicts = state.is_closed() && yields >= Yields::Closed as u32
        || !assured && yields >= Yields::Unassured as u32;
    if evicts {
        remove(inbound);
    }
    evicts
}

/// Tracks an inbound packet. Returns its plan if it belongs to a host flow and must not be processed
/// further.
#[inline(always)]
pub fn track_inbound(
    ctx: Context<'_>,
    headers: &Headers,
    to_frontend: bool,
    work: &mut Work,
) -> Option<Result<Plan, Verdict>> {
    let (tuple, now) = (&headers.tuple, work.arrival.now);
    let found = lookup(tuple, now)?;
    if to_frontend && headers.opens() {
        // The client reuses its port for a new connection, which is Naru's.
        remove(tuple);
        return None;
    }
    if ctx.hook == Hook::Xdp {
        return Some(Err(Verdict::NotOurs));
    }
    // A UDP flow that conntrack sends to a dead pod must time out, although its client goes on.
    if headers.is_tcp() || !to_frontend {
        let flags = headers.tcp_flags;
        found.update(found.flow.after_inbound(flags, headers.is_tcp(), now));
    }
    if found.flow.stack_port() == tuple.dst_port {
        return to_frontend.then_some(Err(Verdict::NotOurs));
    }
    work.to = *tuple;
    work.to.dst_port = found.flow.stack_port();
    Some(Ok(deliver_restored(ctx, work)))
}

/// Returns the plan for an inbound ICMP error if it quotes a packet of a host flow.
#[inline(always)]
pub fn plan_inbound_error(
    ctx: Context<'_>,
    headers: &Headers,
    work: &mut Work,
) -> Option<Result<Plan, Verdict>> {
    work.reply_key = headers.quoted.reversed();
    let stack_port = lookup(&work.reply_key, work.arrival.now)?.flow.stack_port();
    if ctx.hook == Hook::Xdp || stack_port == headers.quoted.src_port {
        return Some(Err(Verdict::NotOurs));
    }
    work.to = headers.tuple;
    work.quoted = headers.quoted;
    work.quoted.src_port = stack_port;
    Some(Ok(deliver_restored(ctx, work)))
}

/// Returns the plan for an outbound ICMP error if it quotes a packet whose port was restored.
#[inline(always)]
pub fn plan_outbound_error(headers: &Headers, now: u32, work: &mut Work) -> Option<Plan> {
    work.quoted = headers.quoted.reversed();
    let stack_port = work.quoted.src_port;
    // SAFETY: the value is one aligned integer.
    work.quoted.src_port = Port::from_word(*unsafe { HOST_PORTS.get(&work.quoted) }?);
    work.quoted = work.quoted.reversed();
    lookup(&work.quoted, now).filter(|found| found.flow.stack_port() == stack_port)?;
    work.to = headers.tuple;
    Some(Step::Deliver.with(Verdict::NotOurs))
}

/// Plans to deliver a packet with its original port. Only TC ingress does that: the restored tuple is
/// that of a `nat` flow's replies, and XDP could not tag the packet.
#[inline(always)]
fn deliver_restored(ctx: Context<'_>, work: &mut Work) -> Plan {
    ctx.set_tag(Tag::Restored);
    work.count.what = Counted::Not as u32;
    Step::Deliver.with(Verdict::NotOurs)
}

/// Returns whether a packet to a virtual IP may belong to a connection that netfilter carried before
/// Naru served the address.
#[inline(always)]
pub fn is_adopted(inbound: &Tuple) -> bool {
    if ADOPTIONS.get(0).is_none_or(|count| *count == 0) {
        return false;
    }
    // The key is in scratch memory, because the fast path has no room on the stack.
    let Ok(work) = Work::of(Hook::Xdp) else {
        return true;
    };
    work.reply_key = *inbound;
    HOST_FLOWS.get_ptr(&work.reply_key).is_some()
}
